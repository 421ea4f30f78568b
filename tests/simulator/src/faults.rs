//! Fault injection: which faults occur, when, and how they heal.

use super::agents::AgentEvent;
use super::counters::Sometimes;
use super::hosts::DownReason;
use super::invariants::CheckResult;
use super::network::{Conditions, NodeAddress};
use super::process::Input;
use super::world::{MS, SECOND, SimEvent, World};
use evoring_coordinator::consensus;
use evoring_coordinator::scheduler::{ConnectionId, HEARTBEAT_MS, LOST_MS};
use evoring_coordinator::storage;
use std::collections::{BTreeMap, BTreeSet};

/// Times at which a disk is corrupted, as percentages of the run.
const CORRUPTIONS_AT: [u64; 7] = [5, 13, 22, 31, 39, 48, 56];
/// Times at which all coordinators lose power, as percentages of the run.
const CUTS_AT: [u64; 3] = [18, 40, 62];
/// Probability (parts per million) that a group power cut is deferred until a write is in flight,
/// since little can be lost between writes.
const CUTS_IN_WRITES: u64 = 750_000;
/// Probability (parts per million) that a coordinator crash is deferred until it has a write in
/// flight.
const CRASHES_IN_WRITES: u64 = 500_000;
/// Start of the rolling coordinator upgrade, as a percentage of the run.
const UPGRADE_FROM: u64 = 15;
/// Times at which the first two workers restart with a peer address, in percent of the run.
const AGENT_LINKS_AT: [u64; 2] = [30, 36];

/// Pause length above which a coordinator detects the pause. Matches the production shell.
const NOTICED_PAUSE_US: u64 = (LOST_MS - 2 * HEARTBEAT_MS) * MS;

/// A scheduled fault or recovery action.
#[derive(Debug, Clone)]
pub(super) enum Fault {
    /// Draws and injects the next random fault.
    Next,
    Heal(Vec<(NodeAddress, NodeAddress)>),
    Flap(Vec<(NodeAddress, NodeAddress)>, u32),
    GoodConditions,
    DiskWorks(usize),
    /// Restarts a process whose store failed permanently: host index, boot ID.
    RestartFailedStore(usize, u64),
    CutAll,
    /// Cuts power to all coordinators immediately.
    CutAllNow,
    /// Crashes a coordinator: host index, and whether the machine also loses power.
    Crash(usize, bool),
    Corrupt,
    Upgrade(usize),
    LinkAgent(usize),
    /// Adds or removes a member.
    Churn,
    /// Wipes a member's disk.
    Wipe,
    /// Starts an outage of all coordinators.
    FullOutage,
    AgentDies(usize),
    LateJob,
    LosesConnection,
    /// Runs the periodic liveness and queue-bound checks.
    CheckInvariants,
}

/// State of the fault injector.
#[derive(Debug, Default)]
pub(super) struct Faults {
    /// Number of faults injected. Faults without effect, such as killing a dead process, are not
    /// counted.
    pub count: u64,
    is_calm: bool,
    /// Time before which no coordinator may start.
    pub outage_until: u64,
    /// Whether all coordinators lose power during the next write.
    cuts_next_write: bool,
    /// Hosts that crash during their next write, and whether they also lose power.
    crashes_next_write: BTreeMap<usize, bool>,
}

/// A kind of randomly injected fault.
#[derive(Debug, Clone, Copy)]
enum Kind {
    Kill,
    Partition,
    OneWay,
    Flap,
    Conditions,
    Pause,
    HandOver,
    KillAgent,
    PauseAgent,
    KillExecutor,
    BreakLink,
    ClockJump,
    DiskStall,
    DiskFull,
    SyncFails,
    Power,
}

const KINDS: [Kind; 11] = [
    Kind::Kill,
    Kind::Partition,
    Kind::OneWay,
    Kind::Flap,
    Kind::Conditions,
    Kind::Pause,
    Kind::HandOver,
    Kind::KillAgent,
    Kind::PauseAgent,
    Kind::KillExecutor,
    Kind::BreakLink,
];

impl World {
    pub(super) fn make_faults(&mut self) {
        let end_us = self.plan.end_us;
        let share = |percent: u64| end_us / 100 * percent;
        let mut planned: Vec<(u64, Fault)> = Vec::new();
        if self.plan.uses_redb {
            planned.extend(CUTS_AT.map(|percent| (share(percent), Fault::CutAll)));
        }
        if self.plan.corruption {
            planned.extend(CORRUPTIONS_AT.map(|percent| (share(percent), Fault::Corrupt)));
        }
        if self.plan.upgrade {
            let hosts = 0..self.plan.members as usize;
            planned.extend(hosts.map(|host| {
                let percent = UPGRADE_FROM + 6 * host as u64;
                (share(percent), Fault::Upgrade(host))
            }));
            // Two workers then restart with a peer address; a third one never gets one.
            let agents = AGENT_LINKS_AT.into_iter().enumerate();
            planned.extend(agents.map(|(agent, at)| (share(at), Fault::LinkAgent(agent))));
        }
        if self.plan.membership {
            let times = [5, 15, 25, 35, 45, 55];
            planned.extend(times.map(|percent| (share(percent), Fault::Churn)));
            planned.push((share(self.rng.between(10, 60)), Fault::Wipe));
        }
        if self.plan.load.is_heavy {
            self.make_outages();
        }
        for (time, fault) in planned {
            let time = time + self.rng.below(5 * SECOND);
            self.after(time, SimEvent::Fault(fault));
        }
        if let Some(mean) = self.plan.fault_every_us {
            let wait = self.rng.exponential(mean);
            self.after(wait, SimEvent::Fault(Fault::Next));
        }
        self.after(SECOND, SimEvent::Fault(Fault::CheckInvariants));
        self.after(self.plan.recovery_start_us, SimEvent::StartRecovery);
    }

    pub(super) fn fault(&mut self, fault: Fault) -> CheckResult {
        match fault {
            Fault::Next if !self.faults.is_calm => {
                if let Some(mean) = self.plan.fault_every_us {
                    let wait = self.rng.exponential(mean);
                    self.after(wait, SimEvent::Fault(Fault::Next));
                }
                self.next_fault()
            }
            Fault::Next => Ok(()),
            Fault::Heal(paths) => {
                for (from, to) in paths {
                    self.network.heal(from, to);
                }
                Ok(())
            }
            Fault::Flap(paths, left) => {
                self.flap(paths, left);
                Ok(())
            }
            Fault::GoodConditions => {
                self.network.conditions = Conditions::CALM;
                Ok(())
            }
            Fault::DiskWorks(host) => {
                self.set_disk(host, storage::Fault::None);
                Ok(())
            }
            Fault::RestartFailedStore(host, boot) => {
                if self.hosts[host].boot() == boot {
                    self.end_process(host, None);
                    self.set_disk(host, storage::Fault::None);
                    self.after(SECOND, SimEvent::Start(host));
                }
                Ok(())
            }
            Fault::CutAll if !self.faults.is_calm && self.rng.chance(CUTS_IN_WRITES) => {
                self.faults.cuts_next_write = true;
                Ok(())
            }
            Fault::CutAll | Fault::CutAllNow if !self.faults.is_calm => self.cut_all(),
            Fault::Corrupt if !self.faults.is_calm => self.corrupt_disk(),
            Fault::Wipe if !self.faults.is_calm => {
                self.wipe_one();
                Ok(())
            }
            Fault::Crash(host, with_power) if !self.faults.is_calm => {
                self.crash_host(host, with_power);
                Ok(())
            }
            Fault::CutAll | Fault::CutAllNow | Fault::Crash(..) => Ok(()),
            Fault::Corrupt | Fault::Wipe => Ok(()),
            Fault::Upgrade(host) => self.upgrade(host),
            Fault::LinkAgent(index) => {
                self.link_agent(index);
                Ok(())
            }
            Fault::Churn => {
                self.churn();
                Ok(())
            }
            Fault::FullOutage | Fault::AgentDies(_) | Fault::LateJob | Fault::LosesConnection => {
                self.outage(&fault);
                Ok(())
            }
            Fault::CheckInvariants => {
                self.after(SECOND, SimEvent::Fault(Fault::CheckInvariants));
                super::invariants::liveness::check(self)?;
                super::invariants::bounds::check(self)
            }
        }
    }

    /// Counts an injected fault.
    pub(super) fn record_fault(&mut self, what: Sometimes) {
        self.checker.counters.hit(what);
        self.faults.count += 1;
    }

    fn next_fault(&mut self) -> CheckResult {
        let mut kinds = KINDS.to_vec();
        if self.plan.clock_faults {
            kinds.push(Kind::ClockJump);
        }
        if self.plan.disk_faults {
            kinds.extend([Kind::DiskStall, Kind::DiskFull, Kind::SyncFails]);
        }
        if self.plan.uses_redb {
            kinds.push(Kind::Power);
        }
        let host = self.rng.below(self.hosts.len() as u64) as usize;
        let length = self.rng.exponential(4 * SECOND);
        let kind = self.rng.pick(&kinds).unwrap_or(Kind::Kill);
        if matches!(kind, Kind::Partition | Kind::OneWay | Kind::Pause) {
            self.maybe_start_burst();
        }
        match kind {
            Kind::Kill | Kind::Power if self.rng.chance(CRASHES_IN_WRITES) => {
                let with_power = matches!(kind, Kind::Power);
                self.faults.crashes_next_write.insert(host, with_power);
            }
            Kind::Kill | Kind::Power => self.crash_host(host, matches!(kind, Kind::Power)),
            Kind::Partition => self.partition(length),
            Kind::OneWay => {
                self.record_fault(Sometimes::OneWayPartition);
                let to_all = self.rng.chance(500_000);
                let paths = self.paths_of(host, to_all, !to_all);
                self.cut_paths(paths, length);
            }
            Kind::Flap => {
                self.record_fault(Sometimes::FlappingPath);
                let paths = self.paths_of(host, true, true);
                let times = self.rng.between(4, 30) as u32;
                self.flap(paths, times);
            }
            Kind::Conditions => self.bad_conditions(length),
            Kind::Pause => self.pause(host),
            Kind::HandOver => {
                self.checker
                    .counters
                    .hit(Sometimes::LeaderTransferRequested);
                for host in 0..self.hosts.len() {
                    if self.hosts[host].backlog.is_none() {
                        self.feed(host, Input::Raft(consensus::Event::TransferLeader))?;
                    }
                }
            }
            Kind::KillAgent => {
                let agent = self.rng.below(self.agents.len() as u64) as usize;
                self.agent_dies(agent);
            }
            Kind::PauseAgent => {
                let agent = self.rng.below(self.agents.len() as u64) as usize;
                if self.pause_agent(agent, length.min(30 * SECOND)) {
                    self.record_fault(Sometimes::AgentPaused);
                }
            }
            Kind::KillExecutor => return self.kill_executor(),
            Kind::BreakLink => {
                self.loses_connection();
            }
            kind if self.hosts[host].process.is_some() => self.machine_fault(kind, host, length),
            _ => {}
        }
        Ok(())
    }

    /// Breaks a random worker connection, dropping in-flight messages.
    pub(super) fn loses_connection(&mut self) {
        let links: Vec<ConnectionId> = self.links.keys().copied().collect();
        if let Some(connection) = self.rng.pick(&links) {
            self.faults.count += 1;
            self.break_link(connection);
        }
    }

    /// Injects a clock or disk fault.
    fn machine_fault(&mut self, kind: Kind, host: usize, length: u64) {
        match kind {
            Kind::ClockJump => {
                self.record_fault(Sometimes::ClockJumped);
                let jump = self.rng.between(0, 7_200_000) as i64 - 3_600_000;
                self.hosts[host].wall_offset_ms = jump;
            }
            Kind::DiskStall => {
                self.record_fault(Sometimes::DiskStalled);
                let stall = self.rng.exponential(5 * SECOND).min(60 * SECOND);
                self.hosts[host].stalled_until = self.now + stall;
            }
            Kind::DiskFull => {
                self.faults.count += 1;
                self.set_disk(host, storage::Fault::Full);
                self.after(length, SimEvent::Fault(Fault::DiskWorks(host)));
            }
            Kind::SyncFails => {
                self.faults.count += 1;
                self.set_disk(host, storage::Fault::Sync);
                self.after(length, SimEvent::Fault(Fault::DiskWorks(host)));
            }
            _ => {}
        }
    }

    /// Kills a coordinator or cuts its power, and schedules a restart.
    fn crash_host(&mut self, host: usize, with_power: bool) {
        if with_power {
            let seed = self.rng.next();
            self.record_fault(Sometimes::PowerCut);
            self.end_process(host, Some(seed));
        } else if self.hosts[host].process.is_some() {
            self.record_fault(Sometimes::ProcessKilled);
            self.end_process(host, None);
        }
        self.start_soon(host);
    }

    fn start_soon(&mut self, host: usize) {
        let wait = self.rng.exponential(1_500 * MS);
        self.after(wait, SimEvent::Start(host));
    }

    fn kill_executor(&mut self) -> CheckResult {
        let agent = self.rng.below(self.agents.len() as u64) as usize;
        let slot = self.rng.below(u64::from(self.plan.slots)) as usize;
        let incarnation = self.agents[agent].incarnation;
        let Some(executor) = self.agents[agent].executors.get(slot) else {
            return Ok(());
        };
        let process = executor.process;
        self.record_fault(Sometimes::ExecutorKilled);
        self.agent_event(agent, incarnation, AgentEvent::ExecutorDies(slot, process))
    }

    /// Returns the network paths from a host to all other nodes (`there`) and from them to the host
    /// (`back`).
    fn paths_of(&self, host: usize, there: bool, back: bool) -> Vec<(NodeAddress, NodeAddress)> {
        let place = NodeAddress::host(host);
        let mut paths = Vec::new();
        for other in self.places().into_iter().filter(|other| *other != place) {
            paths.extend(there.then_some((place, other)));
            paths.extend(back.then_some((other, place)));
        }
        paths
    }

    fn places(&self) -> Vec<NodeAddress> {
        let hosts = (0..self.hosts.len()).map(NodeAddress::host);
        let agents = (0..self.agents.len()).map(NodeAddress::agent);
        let clients = (0..self.clients.len()).map(NodeAddress::client);
        hosts.chain(agents).chain(clients).collect()
    }

    fn partition(&mut self, length: u64) {
        self.record_fault(Sometimes::Partition);
        let places = self.places();
        let side: BTreeSet<NodeAddress> = places
            .iter()
            .copied()
            .filter(|_| self.rng.chance(500_000))
            .collect();
        let mut paths = Vec::new();
        for from in &places {
            for to in &places {
                if side.contains(from) != side.contains(to) {
                    paths.push((*from, *to));
                }
            }
        }
        self.cut_paths(paths, length);
    }

    fn cut_paths(&mut self, paths: Vec<(NodeAddress, NodeAddress)>, length: u64) {
        for (from, to) in &paths {
            self.network.cut(*from, *to);
        }
        self.after(length, SimEvent::Fault(Fault::Heal(paths)));
    }

    /// Cuts and heals the given paths `left` more times.
    fn flap(&mut self, paths: Vec<(NodeAddress, NodeAddress)>, left: u32) {
        if left == 0 || self.faults.is_calm {
            return;
        }
        let length = self.rng.between(50 * MS, 500 * MS);
        self.cut_paths(paths.clone(), length);
        let wait = length + self.rng.between(50 * MS, 500 * MS);
        self.after(wait, SimEvent::Fault(Fault::Flap(paths, left - 1)));
    }

    fn bad_conditions(&mut self, length: u64) {
        self.record_fault(Sometimes::NetworkDegraded);
        self.network.conditions = Conditions {
            loss: self.rng.below(200_000),
            duplication: self.rng.below(100_000),
            reordering: self.rng.below(200_000),
            latency_us: self.rng.between(100, 20_000),
            jitter_us: self.rng.between(100, 60_000),
        };
        self.after(2 * length, SimEvent::Fault(Fault::GoodConditions));
    }

    /// Pauses a coordinator for a random time. Its events are queued until it resumes.
    fn pause(&mut self, mut host: usize) {
        let mut length = self.rng.exponential(4 * SECOND).min(30 * SECOND);
        if self.plan.bursts && self.rng.chance(500_000) {
            // Pause the leader long enough to trigger an election, but so briefly that it may not
            // detect the pause.
            host = self.leader_host().unwrap_or(host);
            length = self.rng.between(300 * MS, 1_200 * MS);
        }
        if self.pause_for(host, length) {
            self.record_fault(Sometimes::ProcessPaused);
        }
    }

    fn leader_host(&self) -> Option<usize> {
        let leads = |host: &super::hosts::Host| {
            let process = host.process.as_ref();
            process.is_some_and(|process| process.consensus.is_leader())
        };
        self.hosts.iter().position(leads)
    }

    /// Pauses a coordinator for `length` microseconds. Returns `false` if it is down or already
    /// paused.
    pub(super) fn pause_for(&mut self, host: usize, length: u64) -> bool {
        let machine = &mut self.hosts[host];
        if machine.backlog.is_some() || machine.process.is_none() {
            return false;
        }
        machine.backlog = Some(Vec::new());
        machine.paused_at = self.now;
        self.after(length, SimEvent::Resume(host));
        true
    }

    /// Queues an event addressed to a paused host, and returns any other event unchanged.
    pub(super) fn queue_if_paused(&mut self, what: SimEvent) -> Option<SimEvent> {
        let host = match &what {
            SimEvent::Process(host, ..) | SimEvent::Peer(host, _) | SimEvent::Request(host, ..) => {
                *host
            }
            SimEvent::Link(connection, true) => self.links.get(connection)?.host,
            _ => return Some(what),
        };
        match self
            .hosts
            .get_mut(host)
            .and_then(|host| host.backlog.as_mut())
        {
            Some(backlog) => {
                backlog.push(what);
                None
            }
            None => Some(what),
        }
    }

    pub(super) fn resume(&mut self, host: usize) -> CheckResult {
        let Some(machine) = self.hosts.get_mut(host) else {
            return Ok(());
        };
        let paused = self.now.saturating_sub(machine.paused_at);
        let mut backlog = machine.backlog.take().unwrap_or_default();
        if paused > NOTICED_PAUSE_US {
            let process = machine.process.as_ref();
            if process.is_some_and(|process| process.consensus.is_leader()) {
                self.checker.counters.hit(Sometimes::SteppedDownAfterPause);
            }
            self.feed(host, Input::Raft(consensus::Event::Paused))?;
        }
        // Connections are not ordered relative to each other: client requests may arrive before
        // peer messages.
        if self.rng.chance(500_000) {
            backlog.sort_by_key(|what| matches!(what, SimEvent::Peer(..)));
        }
        for what in backlog {
            self.dispatch(what)?;
        }
        Ok(())
    }

    /// Sets the fault injected into a host's disk.
    fn set_disk(&mut self, host: usize, fault: storage::Fault) {
        self.hosts[host].disk.set_fault(fault, self.plan.disks_lie);
    }

    /// Schedules any deferred crash or power cut within a write that has just started and lasts
    /// `takes_us`.
    pub(super) fn write_begins(&mut self, host: usize, takes_us: u64) {
        if let Some(with_power) = self.faults.crashes_next_write.remove(&host) {
            let wait = self.rng.below(takes_us);
            self.after(wait, SimEvent::Fault(Fault::Crash(host, with_power)));
        }
        if std::mem::take(&mut self.faults.cuts_next_write) {
            let wait = self.rng.below(takes_us);
            self.after(wait, SimEvent::Fault(Fault::CutAllNow));
        }
    }

    /// Cuts power to all coordinators at once.
    fn cut_all(&mut self) -> CheckResult {
        self.record_fault(Sometimes::GroupPowerCut);
        let mut processes = self.hosts.iter().filter_map(|host| host.process.as_ref());
        if processes.any(super::process::Process::is_writing) {
            self.checker
                .counters
                .hit(Sometimes::GroupPowerCutWhileWriting);
        }
        for host in 0..self.hosts.len() {
            let seed = self.rng.next();
            self.hosts[host].backlog = None;
            self.end_process(host, Some(seed));
            self.start_soon(host);
        }
        Ok(())
    }

    /// Injects a bit flip or misdirected write on one host while all others are healthy.
    fn corrupt_disk(&mut self) -> CheckResult {
        let Some(host) = self.expendable().filter(|_| self.has_spare()) else {
            // Retry once the group is healthy.
            self.after(2 * SECOND, SimEvent::Fault(Fault::Corrupt));
            return Ok(());
        };
        self.end_process(host, None);
        let seed = self.rng.next();
        if let Some(damage) = self.hosts[host].disk.corrupt(seed) {
            self.record_fault(damage);
            self.hosts[host].was_corrupted = true;
            self.hosts[host].is_suspect = true;
        }
        self.start_soon(host);
        Ok(())
    }

    /// Picks a member that can be lost safely: the group has at least three members, all are
    /// healthy, and no membership change is in progress.
    fn expendable(&mut self) -> Option<usize> {
        let is_well = |host: &super::hosts::Host| {
            host.id.is_none()
                || host.absence == DownReason::Retired
                || (host.process.is_some() && !host.is_suspect)
                || (host.absence == DownReason::Corrupt && host.is_replaced)
        };
        let members: Vec<usize> = (0..self.hosts.len())
            .filter(|host| self.hosts[*host].process.is_some())
            .collect();
        let wanted = self.checker.log.reference().members();
        let is_settled = members.len() == wanted.len()
            && members.iter().all(|host| {
                let process = self.hosts[*host].process.as_ref();
                process.is_some_and(|process| {
                    let conf = process.consensus.membership();
                    conf.voters.len() == wanted.len() && conf.voters_outgoing.is_empty()
                })
            });
        let is_idle = self
            .clients
            .last()
            .is_some_and(|operator| operator.tasks.is_empty() && operator.in_flight.is_none());
        if !self.hosts.iter().all(is_well) || members.len() < 3 || !is_settled || !is_idle {
            return None;
        }
        self.rng.pick(&members)
    }

    fn has_spare(&self) -> bool {
        let is_spare =
            |host: &super::hosts::Host| host.absence == DownReason::Spare && !host.is_reserved;
        self.hosts.iter().any(is_spare)
    }

    /// Wipes a member's disk. The operator then removes the member and adds the machine again.
    fn wipe_one(&mut self) {
        let Some(host) = self.expendable() else {
            self.after(2 * SECOND, SimEvent::Fault(Fault::Wipe));
            return;
        };
        let Some(id) = self.hosts[host].id else {
            return;
        };
        self.record_fault(Sometimes::DiskLost);
        self.wipe(host);
        self.enqueue_for_operator(super::clients::Request::RemoveMember { id });
        self.enqueue_for_operator(super::clients::Request::AddMember { host });
    }

    /// Has the operator replace a corrupt member with a spare machine.
    pub(super) fn replace(&mut self, host: usize) {
        let Some(id) = self.hosts[host].id else {
            return;
        };
        self.checker.counters.hit(Sometimes::MemberReplaced);
        self.hosts[host].is_replaced = true;
        let spare = self.spare();
        self.enqueue_for_operator(super::clients::Request::RemoveMember { id });
        if let Some(host) = spare {
            self.enqueue_for_operator(super::clients::Request::AddMember { host });
        }
    }

    /// Reserves a spare machine and returns its index.
    fn spare(&mut self) -> Option<usize> {
        let host = (0..self.hosts.len()).find(|host| {
            let host = &self.hosts[*host];
            host.absence == DownReason::Spare && host.id.is_none() && !host.is_reserved
        })?;
        self.hosts[host].is_reserved = true;
        Some(host)
    }

    /// Restarts a coordinator with the latest build.
    fn upgrade(&mut self, host: usize) -> CheckResult {
        self.hosts[host].records_version = self.plan.final_records();
        self.end_process(host, None);
        self.start_soon(host);
        Ok(())
    }

    /// Has the operator add or remove a member.
    fn churn(&mut self) {
        let members = self.checker.log.reference().members().clone();
        let is_small = members.len() < 3;
        if is_small || (members.len() < 6 && self.rng.chance(500_000)) {
            if let Some(host) = self.spare() {
                self.enqueue_for_operator(super::clients::Request::AddMember { host });
            }
            return;
        }
        let ids: Vec<u64> = members.keys().copied().collect();
        if let Some(id) = self.rng.pick(&ids) {
            self.enqueue_for_operator(super::clients::Request::RemoveMember { id });
        }
    }

    fn enqueue_for_operator(&mut self, request: super::clients::Request) {
        if let Some(operator) = self.operator() {
            operator.tasks.push_back(request);
        }
    }

    /// Starts the recovery phase: stops injecting faults and heals the active ones.
    pub(super) fn start_recovery(&mut self) {
        self.faults.is_calm = true;
        self.network.heal_all();
        for host in 0..self.hosts.len() {
            self.set_disk(host, storage::Fault::None);
            let machine = &mut self.hosts[host];
            machine.stalled_until = 0;
            machine.wall_offset_ms = 0;
            if machine.backlog.is_some() {
                self.after(0, SimEvent::Resume(host));
            }
            self.start_soon(host);
            let newest = self.plan.final_records();
            let is_old =
                |process: &super::process::Process| process.config.records_version < newest;
            self.hosts[host].records_version = newest;
            if self.hosts[host].process.as_ref().is_some_and(is_old) {
                self.after(0, SimEvent::Fault(Fault::Upgrade(host)));
            }
        }
    }
}
