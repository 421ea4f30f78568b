//! Simulated executors: they produce fake results after a delay and can crash.

use super::agents::AgentEvent;
use super::counters::Sometimes;
use super::invariants::rosters::{Gang, RankStep};
use super::invariants::{CheckResult, slots};
use super::trace::hash_bytes;
use super::world::{MS, SECOND, SimEvent, World};
use crate::random::mix;
use evoring_jobs::fake::{compute, corrupt_result, trained};
use evoring_protocol::executor::{ExecutorCommand, ExecutorReport};
use evoring_protocol::work::{Assignment, FailureCause, ItemOutcome, Progress, WorkError};
use evoring_protocol::{DemandId, ItemIndex, JobId, Rank, RosterNumber, SlotIndex, Step};
use evoring_worker::agent::work::Event;
use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;

/// Training steps between checkpoints. The next constant is the number of steps per simulated
/// event.
const CHECKPOINT_STEPS: u64 = 10;
const STEPS_PER_EVENT: u64 = 5;
/// Minimum and maximum interval at which a rank polls for missing peers.
const WAIT_US: (u64, u64) = (20 * MS, 150 * MS);
/// Under heavy load, one in this many items hangs for longer than its initial lease.
const HANGS_EVERY: u64 = 400;
const HANGS_US: (u64, u64) = (65 * SECOND, 130 * SECOND);
/// Items do not hang when the recovery phase starts within this time.
const HANGS_UNTIL_US: u64 = 150 * SECOND;
/// Rendezvous timeout of a rank.
const TIMEOUT_US: u64 = 2 * SECOND;

/// The simulated executor process of one slot.
#[derive(Debug, Default)]
pub(super) struct Executor {
    pub starts: u32,
    pub process: u32,
    pub is_alive: bool,
    pub order: Option<ExecutorTask>,
}

/// The task that an executor is running.
#[derive(Debug)]
pub(super) enum ExecutorTask {
    Items {
        task: u64,
        assignment: Assignment,
        left: VecDeque<(ItemIndex, Vec<u8>)>,
    },
    Rank {
        task: u64,
        assignment: Assignment,
        rank: Rank,
        secret: [u8; 32],
        step: u64,
        since: u64,
    },
}

impl ExecutorTask {
    pub(super) fn task(&self) -> u64 {
        match self {
            Self::Items { task, .. } | Self::Rank { task, .. } => *task,
        }
    }
}

/// Rendezvous state of the ranks of one roster.
#[derive(Debug, Default)]
pub(super) struct Rendezvous {
    present: BTreeSet<Rank>,
    world_size: usize,
    /// Whether a rank has left the rendezvous.
    pub is_broken: bool,
    /// Gang and roster number that the rendezvous belongs to.
    pub roster: Option<(Gang, RosterNumber)>,
}

fn lost(message: &str) -> WorkError {
    WorkError {
        message: message.to_owned(),
        cause: FailureCause::Lost,
    }
}

impl World {
    /// Delivers a command to an executor.
    pub(super) fn deliver_to_executor(
        &mut self,
        index: usize,
        slot: SlotIndex,
        process: Option<u32>,
        command: ExecutorCommand,
    ) -> CheckResult {
        let (agent, now) = (&mut self.agents[index], self.now);
        let name = agent.name.clone();
        let Some(executor) = agent.executors.get_mut(slot.0 as usize) else {
            return Ok(());
        };
        let is_meant = process.is_none_or(|process| process == executor.process);
        if !executor.is_alive || !is_meant {
            return Ok(());
        }
        let order = match command {
            ExecutorCommand::Stop { task } => {
                let runs = executor.order.as_ref().is_some_and(|o| o.task() == task);
                let process = executor.process;
                if runs {
                    self.schedule_stop(index, slot, process, task);
                }
                return Ok(());
            }
            ExecutorCommand::RunItems {
                task,
                assignment,
                items,
                ..
            } => ExecutorTask::Items {
                task,
                assignment,
                left: items.into(),
            },
            ExecutorCommand::RunRank {
                task,
                assignment,
                rank,
                world_size,
                secret,
                resume,
                ..
            } => {
                let meeting = self.rendezvous.entry(secret).or_default();
                meeting.world_size = world_size as usize;
                meeting.present.insert(rank);
                ExecutorTask::Rank {
                    task,
                    assignment,
                    rank,
                    secret,
                    step: resume.map_or(0, |(step, _)| step.0),
                    since: now,
                }
            }
        };
        slots::check_idle(&name, slot, executor.order.as_ref(), &order)?;
        let (process, task) = (executor.process, order.task());
        executor.order = Some(order);
        let first = match &executor.order {
            Some(ExecutorTask::Items { left, .. }) => {
                left.front().map(|(_, bytes)| hash_bytes(bytes))
            }
            _ => None,
        };
        let takes = first.map_or(WAIT_US, |item| self.item_duration_us(item));
        self.next_step(index, slot.0 as usize, process, task, takes);
        Ok(())
    }

    fn schedule_stop(&mut self, index: usize, slot: SlotIndex, process: u32, task: u64) {
        let incarnation = self.agents[index].incarnation;
        let event = AgentEvent::Stopped(slot.0 as usize, process, task);
        let delay = self.rng.between(MS, 300 * MS);
        self.after(delay, SimEvent::Agent(index, incarnation, event));
    }

    /// Returns the range of an item's duration in microseconds. Hangs depend on the item's hash, so
    /// they recur on every worker.
    fn item_duration_us(&mut self, item: u64) -> (u64, u64) {
        let load = self.plan.load;
        let may_hang = load.is_heavy && self.now + HANGS_UNTIL_US < self.plan.recovery_start_us;
        if may_hang && mix(item ^ self.plan.seed).is_multiple_of(HANGS_EVERY) {
            self.checker.counters.hit(Sometimes::ItemHung);
            return HANGS_US;
        }
        load.item_us
    }

    fn next_step(
        &mut self,
        index: usize,
        slot: usize,
        process: u32,
        task: u64,
        (least, most): (u64, u64),
    ) {
        let incarnation = self.agents[index].incarnation;
        let delay = self.rng.between(least, most);
        let event = AgentEvent::Step(slot, process, task);
        self.after(delay, SimEvent::Agent(index, incarnation, event));
    }

    fn report_to_agent(
        &mut self,
        index: usize,
        slot: usize,
        report: ExecutorReport,
    ) -> CheckResult {
        let slot = SlotIndex(slot as u32);
        self.feed_agent(index, Event::Report { slot, report })
    }

    fn executor(&mut self, index: usize, slot: usize, process: u32) -> Option<&mut Executor> {
        let executor = self.agents[index].executors.get_mut(slot)?;
        (executor.is_alive && executor.process == process).then_some(executor)
    }

    pub(super) fn executor_steps(
        &mut self,
        index: usize,
        slot: usize,
        process: u32,
        task: u64,
    ) -> CheckResult {
        let lies = self.checker.trust.liar.as_ref() == Some(&self.agents[index].name);
        let Some(executor) = self.executor(index, slot, process) else {
            return Ok(());
        };
        match &mut executor.order {
            Some(ExecutorTask::Items {
                task: running,
                assignment,
                left,
            }) if *running == task => {
                let Some((item, bytes)) = left.pop_front() else {
                    return Ok(());
                };
                let next = left.front().map(|(_, bytes)| hash_bytes(bytes));
                let mut result = compute(&assignment.kernel, &assignment.payload, &bytes);
                if lies {
                    result = result.map(|result| corrupt_result(&assignment.kernel, result));
                }
                let outcomes = vec![ItemOutcome {
                    index: item,
                    result,
                }];
                match next {
                    None => executor.order = None,
                    Some(item) => {
                        let takes = self.item_duration_us(item);
                        self.next_step(index, slot, process, task, takes);
                    }
                }
                self.report_to_agent(index, slot, ExecutorReport::Items { task, outcomes })?;
                match next {
                    None => self.report_to_agent(index, slot, ExecutorReport::ItemsDone { task }),
                    Some(_) => Ok(()),
                }
            }
            Some(ExecutorTask::Rank { task: running, .. }) if *running == task => {
                self.rank_steps(index, slot, process, task)
            }
            _ => Ok(()),
        }
    }

    fn rank_steps(&mut self, index: usize, slot: usize, process: u32, task: u64) -> CheckResult {
        let now = self.now;
        let executor = self.agents[index].executors.get_mut(slot);
        let Some(ExecutorTask::Rank {
            assignment,
            rank,
            secret,
            step,
            since,
            ..
        }) = executor.and_then(|executor| executor.order.as_mut())
        else {
            return Ok(());
        };
        let meeting = self.rendezvous.entry(*secret).or_default();
        let is_complete = meeting.present.len() == meeting.world_size;
        let is_vain = !is_complete && now - *since > TIMEOUT_US;
        if meeting.is_broken || is_vain {
            self.leave_rendezvous(index, slot);
            let error = lost("peer rank disconnected");
            return self.report_to_agent(index, slot, ExecutorReport::RankFailed { task, error });
        }
        if !is_complete {
            self.next_step(index, slot, process, task, WAIT_US);
            return Ok(());
        }
        *step += STEPS_PER_EVENT;
        let (step, rank) = (*step, *rank);
        let result = trained(&assignment.payload);
        let roster = meeting.roster;
        self.rank_stepped(index, roster)?;
        let load = &self.plan.load;
        let is_first = roster.is_some_and(|(gang, _)| gang == (JobId(1), DemandId(1)));
        let steps = if is_first {
            load.first_steps
        } else {
            load.steps
        };
        if step >= steps {
            if let Some(executor) = self.executor(index, slot, process) {
                executor.order = None;
            }
            let blobs = if rank == Rank(0) {
                vec![PathBuf::from("weights")]
            } else {
                Vec::new()
            };
            let report = ExecutorReport::RankFinished {
                task,
                result,
                blobs,
            };
            return self.report_to_agent(index, slot, report);
        }
        let takes = self.plan.load.steps_us;
        self.next_step(index, slot, process, task, takes);
        let progress = Progress {
            done: step,
            total: steps,
            values: Vec::new(),
        };
        self.report_to_agent(index, slot, ExecutorReport::Progress { task, progress })?;
        if rank == Rank(0) && step.is_multiple_of(CHECKPOINT_STEPS) {
            let report = ExecutorReport::Checkpoint {
                task,
                step: Step(step),
                path: PathBuf::from("checkpoint"),
            };
            return self.report_to_agent(index, slot, report);
        }
        Ok(())
    }

    /// Checks the roster invariant after a rank has taken a step.
    fn rank_stepped(&mut self, index: usize, roster: Option<(Gang, RosterNumber)>) -> CheckResult {
        let Some((gang, roster)) = roster else {
            return Ok(());
        };
        let agent = &self.agents[index];
        let steps = RankStep {
            worker: &agent.name,
            gang,
            roster,
            told: agent.rosters.get(&gang).copied(),
            now: self.now,
        };
        self.checker
            .rosters
            .steps(&steps, &mut self.checker.counters)
    }

    pub(super) fn executor_stopped(
        &mut self,
        index: usize,
        slot: usize,
        process: u32,
        task: u64,
    ) -> CheckResult {
        let Some(executor) = self.executor(index, slot, process) else {
            return Ok(());
        };
        let Some(order) = executor.order.as_ref().filter(|order| order.task() == task) else {
            return Ok(());
        };
        let report = match order {
            ExecutorTask::Items { .. } => ExecutorReport::ItemsDone { task },
            ExecutorTask::Rank { .. } => ExecutorReport::RankFailed {
                task,
                error: lost("stopped"),
            },
        };
        self.leave_rendezvous(index, slot);
        self.report_to_agent(index, slot, report)
    }

    pub(super) fn executor_dies(&mut self, index: usize, slot: usize, process: u32) -> CheckResult {
        if self.executor(index, slot, process).is_none() {
            return Ok(());
        }
        self.leave_rendezvous(index, slot);
        if let Some(executor) = self.executor(index, slot, process) {
            executor.is_alive = false;
        }
        let event = Event::ExecutorExited {
            slot: SlotIndex(slot as u32),
            process,
            status: "signal: 9 (SIGKILL)".to_owned(),
            last_lines: String::new(),
        };
        self.feed_agent(index, event)
    }
}
