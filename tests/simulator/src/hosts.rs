//! Simulated coordinator machines: their processes, disks and clocks.

use super::agents::Downstream;
use super::counters::Sometimes;
use super::disks::Disk;
use super::invariants::{CheckResult, Violation};
use super::peers::PeerPacket;
use super::plan;
use super::process::{Input, Output, Process, ProcessConfig, StoreFailure, Thread};
use super::rng::SimRng;
use super::world::{MS, ProcessEvent, SECOND, SimEvent, World};
use evoring_coordinator::consensus::{self, StopReason};
use evoring_coordinator::leader;
use evoring_coordinator::scheduler::Now;
use evoring_coordinator::state::{NEWEST_RECORDS, State};
use evoring_coordinator::storage::{Fault, LogWrite, StorageError};
use raft::eraftpb::ConfState;

/// Wall-clock time at the start of a run, in milliseconds since the Unix epoch.
const EPOCH_MS: u64 = 1_700_000_000_000;
/// Interval at which a coordinator sends its health to its peers.
const HEALTH_US: u64 = 500 * MS;
/// Interval between write retries on a full disk.
const RETRY_US: u64 = 500 * MS;
/// Delay before the supervisor restarts a failed process.
const SUPERVISOR_US: u64 = 5 * SECOND;

/// Reason why a host has no running process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DownReason {
    /// The host has not been added to the group.
    Spare,
    /// The process is down and will be restarted.
    Down,
    /// The host was removed from the group.
    Retired,
    /// The host's store is corrupt and the operator must replace it.
    Corrupt,
}

/// A simulated coordinator machine.
pub(super) struct Host {
    pub name: String,
    pub address: String,
    pub id: Option<u64>,
    pub process: Option<Process>,
    pub absence: DownReason,
    pub disk: Disk,
    pub records_version: u16,
    /// Whether corruption was injected into the disk.
    pub was_corrupted: bool,
    /// Whether the store has not been opened since the last injected corruption.
    pub is_suspect: bool,
    /// Clock drift in parts per million. Positive values run fast.
    pub drift: i64,
    pub wall_offset_ms: i64,
    /// Events queued during the current pause. `None` if not paused.
    pub backlog: Option<Vec<SimEvent>>,
    /// Start time of the latest pause.
    pub paused_at: u64,
    /// Time until which the disk is stalled.
    pub stalled_until: u64,
    /// Whether the host has been chosen to join the group.
    pub is_reserved: bool,
    /// Whether the operator has been asked to replace this host.
    pub is_replaced: bool,
}

impl Host {
    /// Returns the milliseconds elapsed on the host's monotonic clock between two simulated times.
    fn elapsed_ms(&self, since: u64, now: u64) -> u64 {
        let real = now.saturating_sub(since) as i128;
        (real * (1_000_000 + i128::from(self.drift)) / 1_000_000_000) as u64
    }

    pub(super) fn clock(&self, now: u64) -> Now {
        let started = self
            .process
            .as_ref()
            .map_or(0, |process| process.started_us);
        let wall = (EPOCH_MS + self.elapsed_ms(0, now)) as i64 + self.wall_offset_ms;
        Now {
            mono_ms: self.elapsed_ms(started, now),
            wall_ms: wall.max(0) as u64,
        }
    }

    pub(super) fn boot(&self) -> u64 {
        self.process
            .as_ref()
            .map_or(0, |process| process.config.boot)
    }
}

impl World {
    pub(super) fn make_hosts(&mut self, first: &State) -> CheckResult {
        let count = self.plan.members + self.plan.spares;
        for index in 0..count as usize {
            let is_member = (index as u64) < self.plan.members;
            let mut host = Host {
                name: plan::name(index),
                address: plan::address(index),
                id: is_member.then_some(index as u64 + 1),
                process: None,
                absence: if is_member {
                    DownReason::Down
                } else {
                    DownReason::Spare
                },
                disk: Disk::new(self.plan.uses_redb),
                // Spare machines run the latest build.
                records_version: if is_member {
                    NEWEST_RECORDS
                } else {
                    self.plan.final_records()
                },
                was_corrupted: false,
                is_suspect: false,
                drift: 0,
                wall_offset_ms: 0,
                backlog: None,
                paused_at: 0,
                stalled_until: 0,
                is_reserved: false,
                is_replaced: false,
            };
            if self.plan.clock_faults {
                host.drift = self.rng.between(0, 200_000) as i64 - 100_000;
            }
            if is_member {
                let write = first_write(self.plan.members, first.encode());
                let stored = host.disk.open().and_then(|mut store| store.write(&write));
                stored.map_err(|error| Violation::new("store", error.to_string()))?;
                self.checker.stores.initialize(index, &write)?;
                host.disk.end_process(None);
                host.disk.settle();
                host.disk.set_fault(Fault::None, self.plan.disks_lie);
                let delay = self.rng.below(300 * MS);
                self.after(delay, SimEvent::Start(index));
            }
            self.hosts.push(host);
        }
        Ok(())
    }

    pub(super) fn start_host(&mut self, index: usize) -> CheckResult {
        let (seed, snapshot_entries) = (self.plan.seed, self.plan.snapshot_entries);
        self.last_boot += 1;
        let boot = self.last_boot;
        let Some(host) = self.hosts.get_mut(index) else {
            return Ok(());
        };
        let Some(id) = host.id.filter(|_| host.process.is_none()) else {
            return Ok(());
        };
        let is_away = self.now < self.faults.outage_until;
        if is_away || matches!(host.absence, DownReason::Retired | DownReason::Corrupt) {
            return Ok(());
        }
        let birth = ProcessConfig {
            host: index,
            id,
            boot,
            seed,
            name: host.name.clone(),
            address: host.address.clone(),
            records_version: host.records_version,
            snapshot_entries,
            is_slow: self.plan.slow_threads,
        };
        let mut store = match host.disk.open() {
            Ok(store) => store,
            Err(StorageError::Corrupt { .. }) if host.was_corrupted => {
                return self.found_corrupt(index);
            }
            Err(StorageError::Io { .. } | StorageError::Full { .. }) if host.disk.fails() => {
                // The supervisor restarts the process.
                host.disk.end_process(None);
                self.after(SUPERVISOR_US, SimEvent::Start(index));
                return Ok(());
            }
            Err(error) => return Err(Violation::new("store", error.to_string())),
        };
        store.expect_space(self.plan.expects_space);
        let process = match Process::start(birth, store, self.now, &mut self.checker) {
            Ok(process) => process,
            Err(violation) if host.was_corrupted && violation.invariant == "corrupt" => {
                return self.found_corrupt(index);
            }
            Err(violation) => return Err(violation),
        };
        if std::mem::take(&mut host.is_suspect) {
            // The corruption hit no live data: all acknowledged writes are intact.
            self.checker.counters.hit(Sometimes::HarmlessCorruption);
        }
        host.process = Some(process);
        host.absence = DownReason::Down;
        let phase = self.rng.below(20 * MS);
        self.schedule_for_process(phase, index, boot, ProcessEvent::RaftTick);
        self.schedule_for_process(0, index, boot, ProcessEvent::SendHealth);
        let is_alone = |process: &Process| process.consensus.membership().voters == [id];
        match &self.hosts[index].process {
            Some(process) if is_alone(process) => {
                self.feed(index, Input::Raft(consensus::Event::Campaign))
            }
            _ => self.feed(index, Input::Raft(consensus::Event::Tick)),
        }
    }

    /// Handles detected store corruption: the host stays down and is replaced.
    fn found_corrupt(&mut self, index: usize) -> CheckResult {
        if !self.hosts[index].was_corrupted {
            let what = format!("host {index} detected corruption although none was injected");
            return Err(Violation::new("stores", what));
        }
        self.checker.counters.hit(Sometimes::CorruptionDetected);
        self.hosts[index].absence = DownReason::Corrupt;
        self.hosts[index].is_suspect = false;
        self.replace(index);
        Ok(())
    }

    /// Feeds an input to a host's process and executes the resulting outputs.
    pub(super) fn feed(&mut self, index: usize, input: Input) -> CheckResult {
        let mut outputs = std::mem::take(&mut self.outputs);
        if let Some(host) = self.hosts.get_mut(index) {
            let clock = host.clock(self.now);
            if let Some(process) = &mut host.process {
                process.feed(input, clock, &mut self.checker, &mut outputs)?;
            }
        }
        let outcome = self.execute_outputs(index, &mut outputs);
        self.outputs = outputs;
        outcome?;
        self.schedule(index);
        Ok(())
    }

    /// Runs one turn of a process's thread and executes the resulting outputs.
    fn turn(&mut self, index: usize, thread: Thread) -> CheckResult {
        let mut outputs = std::mem::take(&mut self.outputs);
        if let Some(host) = self.hosts.get_mut(index) {
            let clock = host.clock(self.now);
            if let Some(process) = &mut host.process {
                process.turn_planned[thread as usize] = false;
                process.turn(thread, clock, &mut self.checker, &mut outputs)?;
            }
        }
        let outcome = self.execute_outputs(index, &mut outputs);
        self.outputs = outputs;
        outcome?;
        self.schedule(index);
        Ok(())
    }

    /// Schedules a turn for each thread that has pending events.
    fn schedule_turns(&mut self, index: usize) {
        for thread in Thread::ALL {
            let Some(process) = self
                .hosts
                .get_mut(index)
                .and_then(|host| host.process.as_mut())
            else {
                return;
            };
            let (boot, is_planned) = (process.config.boot, process.turn_planned[thread as usize]);
            if process.config.is_slow && !is_planned && process.has_work(thread) {
                process.turn_planned[thread as usize] = true;
                let is_late = self.rng.chance(50_000);
                let longest = if is_late { 20 * MS } else { MS };
                let wait = self.rng.below(longest);
                self.schedule_for_process(wait, index, boot, ProcessEvent::Turn(thread));
            }
        }
    }

    /// Schedules thread turns, the next pending write and the leader's next tick.
    fn schedule(&mut self, index: usize) {
        self.schedule_turns(index);
        let Some(host) = self.hosts.get_mut(index) else {
            return;
        };
        let (now, drift) = (self.now, host.drift);
        let stalled = host.stalled_until.saturating_sub(now);
        let mono_ms = host.clock(now).mono_ms;
        let Some(process) = &mut host.process else {
            return;
        };
        let boot = process.config.boot;
        let begins = process.begin_write();
        let tick_at = process.leader.deadline_ms();
        // Do not schedule another tick while the leader thread has pending events.
        let is_idle = !process.has_work(Thread::Leader);
        let must_tick = is_idle && (tick_at < process.tick_at_ms || process.tick_at_ms == 0);
        if must_tick {
            process.tick_at_ms = tick_at;
            let wait_us = tick_at.saturating_sub(mono_ms) * MS;
            let real = (i128::from(wait_us) * 1_000_000 / (1_000_000 + i128::from(drift))) as u64;
            self.schedule_for_process(real + 1, index, boot, ProcessEvent::LeaderTick(tick_at));
        }
        if begins {
            let delay = stalled + self.plan.write_us / 2 + self.rng.below(self.plan.write_us);
            self.schedule_for_process(delay, index, boot, ProcessEvent::WriteEnds);
            self.write_begins(index, delay);
        }
    }

    pub(super) fn handle_process_event(
        &mut self,
        index: usize,
        boot: u64,
        what: ProcessEvent,
    ) -> CheckResult {
        let Some(host) = self.hosts.get_mut(index) else {
            return Ok(());
        };
        if host.boot() != boot {
            return Ok(());
        }
        let drift = host.drift;
        let Some(process) = &mut host.process else {
            return Ok(());
        };
        match what {
            ProcessEvent::RaftTick => {
                let tick = i128::from(consensus::TICK_MS * MS) * 1_000_000;
                let next = (tick / (1_000_000 + i128::from(drift))) as u64;
                self.schedule_for_process(next, index, boot, ProcessEvent::RaftTick);
                self.feed(index, Input::Raft(consensus::Event::Tick))
            }
            ProcessEvent::LeaderTick(at) if process.tick_at_ms == at => {
                process.tick_at_ms = 0;
                self.feed(index, Input::Lead(leader::Event::Tick))
            }
            ProcessEvent::LeaderTick(_) => Ok(()),
            ProcessEvent::Turn(thread) => self.turn(index, thread),
            ProcessEvent::WriteEnds => {
                let input = process.end_write(&mut self.checker)?;
                self.after_write(index, boot)?;
                match input {
                    Some(input) => self.feed(index, input),
                    None => Ok(()),
                }
            }
            ProcessEvent::RetryStore => {
                let inputs = process.retry(&mut self.checker)?;
                self.after_write(index, boot)?;
                inputs
                    .into_iter()
                    .try_for_each(|input| self.feed(index, input))
            }
            ProcessEvent::SendHealth => {
                let report = process.report();
                self.schedule_for_process(HEALTH_US, index, boot, ProcessEvent::SendHealth);
                self.feed(index, Input::Lead(report))?;
                self.broadcast_health(index);
                Ok(())
            }
            ProcessEvent::BlobStored(digest) => {
                self.feed(index, Input::Lead(leader::Event::BlobStored(digest)))
            }
            ProcessEvent::SnapshotSent(to, arrived) => self.feed(
                index,
                Input::Raft(consensus::Event::SnapshotSent { to, arrived }),
            ),
            ProcessEvent::Unreachable(id) => {
                self.feed(index, Input::Raft(consensus::Event::Unreachable { id }))
            }
            ProcessEvent::Disconnected(connection) => {
                if !process.links.remove(&connection) {
                    return Ok(());
                }
                let reason = "connection lost".to_owned();
                let event = leader::Event::Disconnected { connection, reason };
                self.feed(index, Input::Lead(event))
            }
        }
    }

    fn after_write(&mut self, index: usize, boot: u64) -> CheckResult {
        let broken = self.hosts[index]
            .process
            .as_ref()
            .and_then(|process| process.broken);
        match broken {
            None => {}
            Some(StoreFailure::Full) => {
                self.checker.counters.hit(Sometimes::DiskFull);
                self.schedule_for_process(RETRY_US, index, boot, ProcessEvent::RetryStore);
            }
            Some(StoreFailure::Corrupt) => {
                self.end_process(index, None);
                return self.found_corrupt(index);
            }
            Some(StoreFailure::Permanent) => {
                self.checker.counters.hit(Sometimes::SyncFailed);
                let replug = super::faults::Fault::RestartFailedStore(index, boot);
                self.after(SUPERVISOR_US, SimEvent::Fault(replug));
            }
        }
        Ok(())
    }

    fn execute_outputs(&mut self, index: usize, outputs: &mut Vec<Output>) -> CheckResult {
        let boot = self.hosts[index].boot();
        let mut stop = None;
        for output in outputs.drain(..) {
            match output {
                Output::Send(message) => self.send_raft(index, message),
                Output::SendSnapshot(message) => self.send_snapshot(index, message),
                Output::Command(connection, command) => {
                    self.link_down(connection, Downstream::Command(Box::new(command)));
                }
                Output::Close(connection) => {
                    if let Some(process) = &mut self.hosts[index].process {
                        process.links.remove(&connection);
                    }
                    self.link_down(connection, Downstream::Close);
                }
                Output::Reply(ticket, outcome) => self.reply(index, ticket, outcome),
                Output::Answer(ticket, answer) => self.answer(index, ticket, answer),
                Output::StoreBlob(digest) => {
                    let delay = self.rng.between(MS, 50 * MS);
                    self.schedule_for_process(delay, index, boot, ProcessEvent::BlobStored(digest));
                }
                Output::Stop(reason) => stop = Some(reason),
            }
        }
        match stop {
            Some(reason) => self.stopped(index, &reason),
            None => Ok(()),
        }
    }

    /// Handles a process that stops itself.
    pub(super) fn stopped(&mut self, index: usize, reason: &StopReason) -> CheckResult {
        match reason {
            StopReason::Removed => {
                self.checker.counters.hit(Sometimes::RemovedMemberStopped);
                self.end_process(index, None);
                self.hosts[index].absence = DownReason::Retired;
                Ok(())
            }
            StopReason::LogLost(_) => {
                let what = format!("host {index} stopped: {reason}");
                Err(Violation::new("stores", what))
            }
            StopReason::Membership { .. } => {
                let what = format!("host {index} stopped: {reason}");
                Err(Violation::new("membership", what))
            }
        }
    }

    /// Kills a host's process. If `power` is set, the machine also loses power, and that seed
    /// selects which unsynced writes survive.
    pub(super) fn end_process(&mut self, index: usize, power: Option<u64>) {
        let mut dice = SimRng::new(self.rng.next());
        let Some(host) = self.hosts.get_mut(index) else {
            return;
        };
        let links = host.process.as_ref().map(|process| process.links.clone());
        if let Some(process) = host.process.take() {
            let (writing, store) = process.end();
            if writing.is_some() {
                self.checker.counters.hit(Sometimes::KilledWhileWriting);
            }
            host.disk.kill(store, writing.as_ref(), power, &mut dice);
            self.checker.ended(index, writing);
        } else {
            host.disk.end_process(power);
        }
        for connection in links.into_iter().flatten() {
            self.host_gone(connection);
        }
    }

    /// Replaces a host's disk with an empty one. The host then waits to be added to the group.
    pub(super) fn wipe(&mut self, index: usize) {
        self.end_process(index, None);
        self.checker.stores.wiped(index);
        let host = &mut self.hosts[index];
        host.disk = Disk::new(self.plan.uses_redb);
        host.was_corrupted = false;
        host.is_suspect = false;
        host.id = None;
        host.records_version = self.plan.final_records();
        host.absence = DownReason::Spare;
        host.is_reserved = true;
    }

    pub(super) fn send_note(&mut self, from: usize, to: usize, make: impl Fn() -> PeerPacket) {
        let (from, to_place) = (self.node_address(from), self.node_address(to));
        let times = self
            .network
            .route(from, to_place, &mut self.rng, &mut self.checker.counters);
        for time in times.into_iter().flatten() {
            self.after(time, SimEvent::Peer(to, make()));
        }
    }
}

/// Returns the initial store contents for a group of `members` voters.
fn first_write(members: u64, state: Vec<u8>) -> LogWrite {
    let mut write = consensus::bootstrap_write(1, state);
    if let Some(snapshot) = &mut write.snapshot {
        snapshot.membership = ConfState {
            voters: (1..=members).collect(),
            ..ConfState::default()
        };
    }
    write
}
