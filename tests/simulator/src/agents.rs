//! Simulated workers: the real agent core driven by a model of its I/O shell.

use super::counters::Sometimes;
use super::executors::{Executor, ExecutorTask, Rendezvous};
use super::invariants::rosters::Gang;
use super::invariants::{CheckResult, Violation};
use super::network::NodeAddress;
use super::world::{MS, SECOND, SimEvent, World};
use evoring_coordinator::scheduler::ConnectionId;
use evoring_jobs::fake::KERNELS;
use evoring_protocol::executor::ExecutorCommand;
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::work::{FailureCause, WorkError};
use evoring_protocol::worker::{CONNECT_TIMEOUT_MS, RECONNECT_MS, WorkerCommand};
use evoring_protocol::{Digest, RosterNumber, SlotIndex, WorkerId};
use evoring_worker::agent::core::Core;
use evoring_worker::agent::work::{Action, Event, Profile, UploadPurpose, Work};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Interval between agent ticks.
const TICK_US: u64 = 100 * MS;
/// Initial reconnect backoff.
const FIRST_WAIT_US: u64 = 50 * MS;

/// A message or close notification sent from a coordinator to an agent.
#[derive(Debug)]
pub(super) enum Downstream {
    Command(Box<WorkerCommand>),
    Close,
}

/// An event delivered to an agent process.
#[derive(Debug)]
pub(super) enum AgentEvent {
    Tick,
    Dial,
    Dialed(usize),
    Disconnected(ConnectionId),
    Commanded(ConnectionId, Box<WorkerCommand>),
    /// The restart delay of a slot's executor has elapsed.
    Restart(SlotIndex),
    Ready(SlotIndex, u32),
    Prepared(SlotIndex, u32, u64, Box<Work>),
    Stored(UploadPurpose),
    /// An executor advances its task by one step: slot, process ID, task ID.
    Step(usize, u32, u64),
    /// An executor has stopped a task: slot, process ID, task ID.
    Stopped(usize, u32, u64),
    ExecutorDies(usize, u32),
}

/// A simulated worker machine.
pub(super) struct Agent {
    pub name: WorkerId,
    pub core: Option<Core>,
    /// Whether the agent has a peer address, which multi-host gangs require.
    is_linked: bool,
    pub incarnation: u64,
    pub executors: Vec<Executor>,
    pub connection: Option<ConnectionId>,
    /// Latest roster received for each gang, with the time of receipt in microseconds.
    pub rosters: BTreeMap<Gang, (RosterNumber, u64)>,
    started_us: u64,
    /// Clock rate as a percentage of simulated time.
    clock_percent: u64,
    session: u64,
    /// Start time of the current pause and the events queued during it. `None` if not paused.
    backlog: Option<(u64, Vec<AgentEvent>)>,
    /// Index of the coordinator to dial next.
    target: usize,
    wait_us: u64,
    is_dialing: bool,
}

impl Agent {
    fn clock(&self, now: u64) -> Duration {
        Duration::from_micros(now.saturating_sub(self.started_us) * self.clock_percent / 100)
    }
}

impl World {
    pub(super) fn make_agents(&mut self) {
        for index in 0..self.plan.agents as usize {
            let name = format!("w{}", index + 1);
            let Ok(name) = WorkerId::new(&name) else {
                continue;
            };
            self.agents.push(Agent {
                name,
                core: None,
                is_linked: false,
                incarnation: 0,
                executors: Vec::new(),
                connection: None,
                rosters: BTreeMap::new(),
                started_us: 0,
                clock_percent: match self.plan.clock_faults {
                    true => self.rng.between(90, 110),
                    false => 100,
                },
                session: 0,
                backlog: None,
                target: index,
                wait_us: FIRST_WAIT_US,
                is_dialing: false,
            });
            let delay = self.rng.below(2 * SECOND);
            self.after(delay, SimEvent::AgentStart(index));
        }
    }

    pub(super) fn start_agent(&mut self, index: usize) -> CheckResult {
        let slots = self.plan.slots;
        let now = self.now;
        let Some(agent) = self.agents.get_mut(index) else {
            return Ok(());
        };
        if agent.core.is_some() {
            return Ok(());
        }
        agent.incarnation += 1;
        agent.started_us = now;
        agent.session = 0;
        agent.wait_us = FIRST_WAIT_US;
        agent.is_dialing = false;
        agent.executors = (0..slots).map(|_| Executor::default()).collect();
        let incarnation = agent.incarnation;
        // Upgrade runs also cover multi-host gangs, so each worker gets its own host.
        let host = if self.plan.upgrade { index } else { 0 };
        agent.core = Some(Core::new(Profile {
            worker: agent.name.clone(),
            incarnation: incarnation * 1_000 + index as u64,
            process: incarnation as u32,
            host: format!("host{host}"),
            slots,
            metrics: None,
            link_address: agent
                .is_linked
                .then(|| ([10, 0, 0, host as u8], 7_402).into()),
        }));
        self.after(0, SimEvent::Agent(index, incarnation, AgentEvent::Tick));
        self.after(0, SimEvent::Agent(index, incarnation, AgentEvent::Dial));
        Ok(())
    }

    /// Restarts an agent with a peer address.
    pub(super) fn link_agent(&mut self, index: usize) {
        self.agents[index].is_linked = true;
        self.kill_agent(index);
    }

    /// Kills an agent process and its executors, and schedules a restart.
    pub(super) fn kill_agent(&mut self, index: usize) {
        for slot in 0..self.agents[index].executors.len() {
            self.leave_rendezvous(index, slot);
        }
        let agent = &mut self.agents[index];
        agent.core = None;
        agent.executors.clear();
        agent.rosters.clear();
        agent.backlog = None;
        if let Some(connection) = agent.connection.take() {
            self.agent_gone(connection);
        }
        let wait = self.rng.between(SECOND, 4 * SECOND);
        self.after(wait, SimEvent::AgentStart(index));
    }

    /// Pauses a worker and its executors for `length` microseconds. Returns `false` if it is down
    /// or already paused.
    pub(super) fn pause_agent(&mut self, index: usize, length: u64) -> bool {
        let agent = &mut self.agents[index];
        if agent.core.is_none() || agent.backlog.is_some() {
            return false;
        }
        agent.backlog = Some((self.now, Vec::new()));
        let incarnation = agent.incarnation;
        self.after(length, SimEvent::AgentResume(index, incarnation));
        true
    }

    pub(super) fn resume_agent(&mut self, index: usize, incarnation: u64) -> CheckResult {
        let agent = &mut self.agents[index];
        let backlog = match agent.incarnation == incarnation {
            true => agent.backlog.take(),
            false => None,
        };
        let Some((since, backlog)) = backlog else {
            return Ok(());
        };
        // Time spent paused does not count toward the deadline for stopping stale ranks.
        for (_, told) in agent.rosters.values_mut() {
            *told += self.now - since;
        }
        for event in backlog {
            self.agent_event(index, incarnation, event)?;
        }
        Ok(())
    }

    pub(super) fn agent_event(
        &mut self,
        index: usize,
        incarnation: u64,
        event: AgentEvent,
    ) -> CheckResult {
        let Some(agent) = self.agents.get_mut(index) else {
            return Ok(());
        };
        if agent.incarnation != incarnation || agent.core.is_none() {
            return Ok(());
        }
        if let Some((_, backlog)) = &mut agent.backlog {
            backlog.push(event);
            return Ok(());
        }
        match event {
            AgentEvent::Tick => {
                let next = SimEvent::Agent(index, incarnation, AgentEvent::Tick);
                self.after(TICK_US, next);
                self.feed_agent(index, Event::Tick)
            }
            AgentEvent::Dial => {
                self.start_dial(index);
                Ok(())
            }
            AgentEvent::Dialed(host) => self.dialed(index, host),
            AgentEvent::Disconnected(connection) => self.agent_disconnected(index, connection),
            AgentEvent::Commanded(connection, command) => {
                if agent.connection != Some(connection) {
                    return Ok(());
                }
                self.agent_commanded(index, *command)
            }
            AgentEvent::Restart(slot) => self.feed_agent(index, Event::RestartDue { slot }),
            AgentEvent::Ready(slot, process) => self.executor_ready(index, slot, process),
            AgentEvent::Prepared(slot, process, task, work) => {
                let event = prepared(slot, process, task, *work);
                self.feed_agent(index, event)
            }
            AgentEvent::Stored(purpose) => {
                let outcome = match self.rng.chance(20_000) {
                    true => Err(WorkError {
                        message: "blob store unavailable".to_owned(),
                        cause: FailureCause::Lost,
                    }),
                    false => Ok(Some(match &purpose {
                        UploadPurpose::Checkpoint(held, step) => {
                            let gang = (held.job, held.demand);
                            self.checker.checkpoints.stored(gang, *step)
                        }
                        UploadPurpose::Result(held, _) => Digest::of(&[held.rank.0 as u8]),
                        UploadPurpose::Items(_, results) => {
                            Digest::of(&results[0].0.0.to_le_bytes())
                        }
                    })),
                };
                self.feed_agent(index, Event::Stored { purpose, outcome })
            }
            AgentEvent::Step(slot, process, task) => {
                self.executor_steps(index, slot, process, task)
            }
            AgentEvent::Stopped(slot, process, task) => {
                self.executor_stopped(index, slot, process, task)
            }
            AgentEvent::ExecutorDies(slot, process) => self.executor_dies(index, slot, process),
        }
    }

    /// Feeds an event to the agent core and executes the resulting actions.
    pub(super) fn feed_agent(&mut self, index: usize, event: Event) -> CheckResult {
        let now = self.now;
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            let Some(agent) = self.agents.get_mut(index) else {
                return Ok(());
            };
            let clock = agent.clock(now);
            let Some(core) = &mut agent.core else {
                return Ok(());
            };
            for action in core.handle(event, clock) {
                events.extend(self.execute_agent_action(index, action)?);
            }
        }
        Ok(())
    }

    fn execute_agent_action(
        &mut self,
        index: usize,
        action: Action,
    ) -> Result<Option<Event>, Violation> {
        let agent = &self.agents[index];
        let incarnation = agent.incarnation;
        let happens = |event| SimEvent::Agent(index, incarnation, event);
        match action {
            Action::Send { session, report } => {
                let connection = agent.connection.filter(|_| agent.session == session);
                if let Some(connection) = connection {
                    self.report(index, connection, report);
                }
            }
            Action::Start { slot, wait } if wait > Duration::ZERO => {
                self.after(wait.as_micros() as u64, happens(AgentEvent::Restart(slot)));
            }
            Action::Start { slot, .. } => return Ok(self.executor_starts(index, slot)),
            Action::Run {
                slot,
                process,
                task,
                work,
            } => {
                let delay = self.rng.between(MS, 30 * MS);
                self.after(
                    delay,
                    happens(AgentEvent::Prepared(slot, process, task, work)),
                );
            }
            Action::Deliver {
                slot,
                process,
                command,
            } => self.deliver_to_executor(index, slot, Some(process), *command)?,
            Action::Stop { slot, task } => {
                self.deliver_to_executor(index, slot, None, ExecutorCommand::Stop { task })?;
            }
            Action::Kill { slot } => {
                let process = self.agents[index].process(slot);
                let event = AgentEvent::ExecutorDies(slot.0 as usize, process);
                self.after(MS, happens(event));
            }
            Action::Store { purpose, .. } => {
                // Some uploads are slow enough for the gang's roster to change before they
                // complete.
                let is_slow = self.rng.chance(200_000);
                let longest = if is_slow { 8 * SECOND } else { 100 * MS };
                let delay = self.rng.between(5 * MS, longest);
                self.after(delay, happens(AgentEvent::Stored(purpose)));
            }
            Action::Exit { .. } => self.kill_agent(index),
            Action::SetBlobStore(_) | Action::Count(_) | Action::Log(_) => {}
        }
        Ok(None)
    }

    /// Starts a connection attempt to the agent's target coordinator.
    fn start_dial(&mut self, index: usize) {
        let agent = &mut self.agents[index];
        let incarnation = agent.incarnation;
        let can_connect = agent.core.as_ref().is_some_and(Core::can_connect);
        let happens = |event| SimEvent::Agent(index, incarnation, event);
        if agent.connection.is_some() || agent.is_dialing {
            return;
        }
        if !can_connect {
            self.after(TICK_US, happens(AgentEvent::Dial));
            return;
        }
        agent.is_dialing = true;
        let host = agent.target;
        let is_there = self.hosts.get(host).is_some_and(|h| h.process.is_some());
        let (there, back) = (NodeAddress::agent(index), NodeAddress::host(host));
        let is_cut = self.network.is_cut(there, back) || self.network.is_cut(back, there);
        let wait = match is_there && !is_cut {
            true => 2 * self.network.delay(&mut self.rng),
            false => CONNECT_TIMEOUT_MS * MS,
        };
        self.after(wait, happens(AgentEvent::Dialed(host)));
    }

    fn dialed(&mut self, index: usize, host: usize) -> CheckResult {
        let incarnation = self.agents[index].incarnation;
        self.agents[index].is_dialing = false;
        let connection = self.dial(index, incarnation, host);
        let agent = &mut self.agents[index];
        match connection {
            Some(_) => {
                agent.connection = connection;
                agent.session += 1;
                agent.wait_us = FIRST_WAIT_US;
                let session = agent.session;
                self.feed_agent(index, Event::Connected { session })
            }
            None => {
                self.schedule_redial(index, None);
                Ok(())
            }
        }
    }

    /// Schedules a reconnect with backoff, to the hinted leader if there is one.
    fn schedule_redial(&mut self, index: usize, leader: Option<&str>) {
        let hosts = self.hosts.len();
        let named = leader.and_then(|address| self.host_at(address));
        let agent = &mut self.agents[index];
        agent.target = named.unwrap_or((agent.target + 1) % hosts.max(1));
        let wait = agent.wait_us;
        agent.wait_us = (wait * 2).min(RECONNECT_MS * MS);
        let incarnation = agent.incarnation;
        self.after(wait, SimEvent::Agent(index, incarnation, AgentEvent::Dial));
    }

    fn agent_disconnected(&mut self, index: usize, connection: ConnectionId) -> CheckResult {
        let agent = &mut self.agents[index];
        if agent.connection != Some(connection) {
            return Ok(());
        }
        agent.connection = None;
        let incarnation = agent.incarnation;
        let wait = agent.wait_us;
        agent.wait_us = (wait * 2).min(RECONNECT_MS * MS);
        self.feed_agent(index, Event::Disconnected)?;
        self.after(wait, SimEvent::Agent(index, incarnation, AgentEvent::Dial));
        Ok(())
    }

    fn agent_commanded(&mut self, index: usize, command: WorkerCommand) -> CheckResult {
        if matches!(command, WorkerCommand::StartRankAcrossHosts { .. }) {
            self.checker.counters.hit(Sometimes::GangSpansHosts);
            let Agent {
                name, is_linked, ..
            } = &self.agents[index];
            if !is_linked {
                let what =
                    format!("{name} has no peer address but got a rank of a multi-host gang");
                return Err(Violation::new("protocol", what));
            }
        }
        if let WorkerCommand::StartRank { held, roster, .. }
        | WorkerCommand::StartRankAcrossHosts { held, roster, .. } = &command
        {
            let (gang, now) = ((held.job, held.demand), self.now);
            self.checker.checkpoints.resumes(gang, roster)?;
            self.rendezvous.entry(roster.secret).or_default().roster = Some((gang, roster.number));
            let newest = self.agents[index].rosters.entry(gang);
            let newest = newest.or_insert((roster.number, now));
            if newest.0 < roster.number {
                *newest = (roster.number, now);
            }
        }
        let WorkerCommand::NotLeader { leader } = &command else {
            return self.feed_agent(index, Event::Command(command));
        };
        self.checker.counters.hit(Sometimes::AgentRedirected);
        let address = leader.as_ref().map(|leader| leader.address.clone());
        if let Some(connection) = self.agents[index].connection.take() {
            self.agent_gone(connection);
        }
        self.feed_agent(index, Event::Disconnected)?;
        self.schedule_redial(index, address.as_deref());
        Ok(())
    }

    fn executor_starts(&mut self, index: usize, slot: SlotIndex) -> Option<Event> {
        let delay = self.rng.between(100 * MS, 800 * MS);
        let agent = self.agents.get_mut(index)?;
        let incarnation = agent.incarnation;
        let executor = agent.executors.get_mut(slot.0 as usize)?;
        executor.starts += 1;
        executor.process = incarnation as u32 * 10_000 + slot.0 * 1_000 + executor.starts;
        executor.is_alive = true;
        executor.order = None;
        let process = executor.process;
        let event = AgentEvent::Ready(slot, process);
        self.after(delay, SimEvent::Agent(index, incarnation, event));
        Some(Event::ExecutorStarted { slot, process })
    }

    fn executor_ready(&mut self, index: usize, slot: SlotIndex, process: u32) -> CheckResult {
        if self.agents[index].process(slot) != process {
            return Ok(());
        }
        let report = evoring_protocol::executor::ExecutorReport::Ready {
            numerics: NumericsClass("cpu".to_owned()),
            kernels: KERNELS.to_vec(),
        };
        self.feed_agent(index, Event::Report { slot, report })
    }

    /// Clears a slot's task. If the task was a rank, marks its rendezvous as broken.
    pub(super) fn leave_rendezvous(&mut self, index: usize, slot: usize) {
        let executor = self.agents[index].executors.get_mut(slot);
        let order = executor.and_then(|executor| executor.order.take());
        if let Some(ExecutorTask::Rank { secret, .. }) = order
            && let Some(meeting) = self.rendezvous.get_mut(&secret)
        {
            meeting.is_broken = true;
        }
    }
}

/// Gang rendezvous points, keyed by roster secret.
pub(super) type RendezvousMap = BTreeMap<[u8; 32], Rendezvous>;

impl Agent {
    /// Returns the process ID of a slot's executor, or 0 if none is running.
    pub(super) fn process(&self, slot: SlotIndex) -> u32 {
        let executor = self.executors.get(slot.0 as usize);
        executor.map_or(0, |executor| {
            if executor.is_alive {
                executor.process
            } else {
                0
            }
        })
    }
}

fn prepared(slot: SlotIndex, process: u32, task: u64, work: Work) -> Event {
    let command = match work {
        Work::Items {
            lease,
            assignment,
            items,
            ..
        } => ExecutorCommand::RunItems {
            task,
            assignment,
            inputs: Vec::new(),
            items: lease
                .items
                .iter()
                .map(|item| item.index)
                .zip(items)
                .collect(),
        },
        Work::Rank {
            held,
            roster,
            assignment,
            hosts,
        } => ExecutorCommand::RunRank {
            task,
            assignment,
            inputs: Vec::new(),
            rank: held.rank,
            world_size: roster.members.len() as u32,
            secret: roster.secret,
            resume: roster
                .resume
                .map(|checkpoint| (checkpoint.step, std::path::PathBuf::new())),
            hosts,
            links: String::new(),
        },
    };
    Event::Prepared {
        slot,
        process,
        command: Box::new(command),
    }
}
