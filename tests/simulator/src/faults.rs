//! Fault injection: which faults occur, when, and how they heal.

use super::agents::AgentEvent;
use super::counters::Sometimes;
use super::hosts::Absence;
use super::invariants::Checked;
use super::network::{Conditions, Place};
use super::process::Input;
use super::world::{MS, SECOND, SimEvent, World};
use evoring_coordinator::consensus;
use evoring_coordinator::scheduler::{ConnectionId, HEARTBEAT_MS, LOST_MS};
use evoring_coordinator::storage;
use std::collections::{BTreeMap, BTreeSet};

/// Times at which a disk is corrupted, as percentages of the run.
const DAMAGES_AT: [u64; 7] = [5, 13, 22, 31, 39, 48, 56];
/// Times at which all coordinators lose power, as percentages of the run.
const CUTS_AT: [u64; 3] = [18, 40, 62];
/// Probability (parts per million) that a group power cut is deferred until a write is in flight,
/// since little can be lost between writes.
const CUTS_IN_WRITES: u64 = 750_000;
/// Probability (parts per million) that a coordinator crash is deferred until it has a write in
/// flight.
const ENDS_IN_WRITES: u64 = 500_000;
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
    Mend(Vec<(Place, Place)>),
    Flap(Vec<(Place, Place)>, u32),
    GoodConditions,
    DiskWorks(usize),
    /// Restarts a process whose store failed permanently: host index, boot ID.
    Replug(usize, u64),
    CutAll,
    /// Cuts power to all coordinators immediately.
    CutAllNow,
    /// Crashes a coordinator: host index, and whether the machine also loses power.
    Ends(usize, bool),
    Damage,
    Upgrade(usize),
    LinkAgent(usize),
    /// Adds or removes a member.
    Churn,
    /// Wipes a member's disk.
    Wipe,
    /// Starts an outage of all coordinators.
    AllAway,
    AgentDies(usize),
    LateJob,
    LosesConnection,
    /// Runs the periodic liveness and queue-bound checks.
    Look,
}

/// State of the fault injector.
#[derive(Debug, Default)]
pub(super) struct Faults {
    /// Number of faults injected. Faults without effect, such as killing a dead process, are not
    /// counted.
    pub count: u64,
    is_calm: bool,
    /// Time before which no coordinator may start.
    pub away_until: u64,
    /// Whether all coordinators lose power during the next write.
    cuts_next_write: bool,
    /// Hosts that crash during their next write, and whether they also lose power.
    ends_next_write: BTreeMap<usize, bool>,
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
        if self.plan.damages {
            planned.extend(DAMAGES_AT.map(|percent| (share(percent), Fault::Damage)));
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
            planned.push((share(self.dice.between(10, 60)), Fault::Wipe));
        }
        if self.plan.load.is_heavy {
            self.make_outages();
        }
        for (time, fault) in planned {
            let time = time + self.dice.below(5 * SECOND);
            self.after(time, SimEvent::Fault(fault));
        }
        if let Some(mean) = self.plan.fault_every_us {
            let wait = self.dice.wait(mean);
            self.after(wait, SimEvent::Fault(Fault::Next));
        }
        self.after(SECOND, SimEvent::Fault(Fault::Look));
        self.after(self.plan.calm_us, SimEvent::Calm);
    }

    pub(super) fn fault(&mut self, fault: Fault) -> Checked {
        match fault {
            Fault::Next if !self.faults.is_calm => {
                if let Some(mean) = self.plan.fault_every_us {
                    let wait = self.dice.wait(mean);
                    self.after(wait, SimEvent::Fault(Fault::Next));
                }
                self.next_fault()
            }
            Fault::Next => Ok(()),
            Fault::Mend(paths) => {
                for (from, to) in paths {
                    self.network.mend(from, to);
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
            Fault::Replug(host, boot) => {
                if self.hosts[host].boot() == boot {
                    self.end_process(host, None);
                    self.set_disk(host, storage::Fault::None);
                    self.after(SECOND, SimEvent::Start(host));
                }
                Ok(())
            }
            Fault::CutAll if !self.faults.is_calm && self.dice.chance(CUTS_IN_WRITES) => {
                self.faults.cuts_next_write = true;
                Ok(())
            }
            Fault::CutAll | Fault::CutAllNow if !self.faults.is_calm => self.cut_all(),
            Fault::Damage if !self.faults.is_calm => self.damage(),
            Fault::Wipe if !self.faults.is_calm => {
                self.wipe_one();
                Ok(())
            }
            Fault::Ends(host, with_power) if !self.faults.is_calm => {
                self.ends(host, with_power);
                Ok(())
            }
            Fault::CutAll | Fault::CutAllNow | Fault::Ends(..) => Ok(()),
            Fault::Damage | Fault::Wipe => Ok(()),
            Fault::Upgrade(host) => self.upgrade(host),
            Fault::LinkAgent(index) => {
                self.link_agent(index);
                Ok(())
            }
            Fault::Churn => {
                self.churn();
                Ok(())
            }
            Fault::AllAway | Fault::AgentDies(_) | Fault::LateJob | Fault::LosesConnection => {
                self.outage(&fault);
                Ok(())
            }
            Fault::Look => {
                self.after(SECOND, SimEvent::Fault(Fault::Look));
                super::invariants::liveness::now(self)?;
                super::invariants::bounds::now(self)
            }
        }
    }

    /// Counts an injected fault.
    pub(super) fn strikes(&mut self, what: Sometimes) {
        self.watch.counters.hit(what);
        self.faults.count += 1;
    }

    fn next_fault(&mut self) -> Checked {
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
        let host = self.dice.below(self.hosts.len() as u64) as usize;
        let length = self.dice.wait(4 * SECOND);
        let kind = self.dice.pick(&kinds).unwrap_or(Kind::Kill);
        if matches!(kind, Kind::Partition | Kind::OneWay | Kind::Pause) {
            self.clients_hurry();
        }
        match kind {
            Kind::Kill | Kind::Power if self.dice.chance(ENDS_IN_WRITES) => {
                let with_power = matches!(kind, Kind::Power);
                self.faults.ends_next_write.insert(host, with_power);
            }
            Kind::Kill | Kind::Power => self.ends(host, matches!(kind, Kind::Power)),
            Kind::Partition => self.partition(length),
            Kind::OneWay => {
                self.strikes(Sometimes::OneWayPartition);
                let to_all = self.dice.chance(500_000);
                let paths = self.paths_of(host, to_all, !to_all);
                self.cut_paths(paths, length);
            }
            Kind::Flap => {
                self.strikes(Sometimes::FlappingPath);
                let paths = self.paths_of(host, true, true);
                let times = self.dice.between(4, 30) as u32;
                self.flap(paths, times);
            }
            Kind::Conditions => self.bad_conditions(length),
            Kind::Pause => self.pause(host),
            Kind::HandOver => {
                self.watch.counters.hit(Sometimes::HandOver);
                for host in 0..self.hosts.len() {
                    if self.hosts[host].backlog.is_none() {
                        self.feed(host, Input::Raft(consensus::Event::HandOver))?;
                    }
                }
            }
            Kind::KillAgent => {
                let agent = self.dice.below(self.agents.len() as u64) as usize;
                self.agent_dies(agent);
            }
            Kind::PauseAgent => {
                let agent = self.dice.below(self.agents.len() as u64) as usize;
                if self.pause_agent(agent, length.min(30 * SECOND)) {
                    self.strikes(Sometimes::AgentPaused);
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
        if let Some(connection) = self.dice.pick(&links) {
            self.faults.count += 1;
            self.break_link(connection);
        }
    }

    /// Injects a clock or disk fault.
    fn machine_fault(&mut self, kind: Kind, host: usize, length: u64) {
        match kind {
            Kind::ClockJump => {
                self.strikes(Sometimes::ClockJumped);
                let jump = self.dice.between(0, 7_200_000) as i64 - 3_600_000;
                self.hosts[host].wall_offset_ms = jump;
            }
            Kind::DiskStall => {
                self.strikes(Sometimes::DiskStalled);
                let stall = self.dice.wait(5 * SECOND).min(60 * SECOND);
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
    fn ends(&mut self, host: usize, with_power: bool) {
        if with_power {
            let seed = self.dice.next();
            self.strikes(Sometimes::PowerCut);
            self.end_process(host, Some(seed));
        } else if self.hosts[host].process.is_some() {
            self.strikes(Sometimes::ProcessKilled);
            self.end_process(host, None);
        }
        self.start_soon(host);
    }

    fn start_soon(&mut self, host: usize) {
        let wait = self.dice.wait(1_500 * MS);
        self.after(wait, SimEvent::Start(host));
    }

    fn kill_executor(&mut self) -> Checked {
        let agent = self.dice.below(self.agents.len() as u64) as usize;
        let slot = self.dice.below(u64::from(self.plan.slots)) as usize;
        let incarnation = self.agents[agent].incarnation;
        let Some(executor) = self.agents[agent].executors.get(slot) else {
            return Ok(());
        };
        let process = executor.process;
        self.strikes(Sometimes::ExecutorKilled);
        self.agent_event(agent, incarnation, AgentEvent::ExecutorDies(slot, process))
    }

    /// Returns the network paths from a host to all other nodes (`there`) and from them to the host
    /// (`back`).
    fn paths_of(&self, host: usize, there: bool, back: bool) -> Vec<(Place, Place)> {
        let place = Place::host(host);
        let mut paths = Vec::new();
        for other in self.places().into_iter().filter(|other| *other != place) {
            paths.extend(there.then_some((place, other)));
            paths.extend(back.then_some((other, place)));
        }
        paths
    }

    fn places(&self) -> Vec<Place> {
        let hosts = (0..self.hosts.len()).map(Place::host);
        let agents = (0..self.agents.len()).map(Place::agent);
        let clients = (0..self.clients.len()).map(Place::client);
        hosts.chain(agents).chain(clients).collect()
    }

    fn partition(&mut self, length: u64) {
        self.strikes(Sometimes::Partition);
        let places = self.places();
        let side: BTreeSet<Place> = places
            .iter()
            .copied()
            .filter(|_| self.dice.chance(500_000))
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

    fn cut_paths(&mut self, paths: Vec<(Place, Place)>, length: u64) {
        for (from, to) in &paths {
            self.network.cut(*from, *to);
        }
        self.after(length, SimEvent::Fault(Fault::Mend(paths)));
    }

    /// Cuts and heals the given paths `left` more times.
    fn flap(&mut self, paths: Vec<(Place, Place)>, left: u32) {
        if left == 0 || self.faults.is_calm {
            return;
        }
        let length = self.dice.between(50 * MS, 500 * MS);
        self.cut_paths(paths.clone(), length);
        let wait = length + self.dice.between(50 * MS, 500 * MS);
        self.after(wait, SimEvent::Fault(Fault::Flap(paths, left - 1)));
    }

    fn bad_conditions(&mut self, length: u64) {
        self.strikes(Sometimes::BadConditions);
        self.network.conditions = Conditions {
            loss: self.dice.below(200_000),
            doubling: self.dice.below(100_000),
            slowness: self.dice.below(200_000),
            latency_us: self.dice.between(100, 20_000),
            jitter_us: self.dice.between(100, 60_000),
        };
        self.after(2 * length, SimEvent::Fault(Fault::GoodConditions));
    }

    /// Pauses a coordinator for a random time. Its events are queued until it resumes.
    fn pause(&mut self, mut host: usize) {
        let mut length = self.dice.wait(4 * SECOND).min(30 * SECOND);
        if self.plan.hurry && self.dice.chance(500_000) {
            // Pause the leader long enough to trigger an election, but so briefly that it may not
            // detect the pause.
            host = self.leads().unwrap_or(host);
            length = self.dice.between(300 * MS, 1_200 * MS);
        }
        if self.pause_for(host, length) {
            self.strikes(Sometimes::ProcessPaused);
        }
    }

    fn leads(&self) -> Option<usize> {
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
    pub(super) fn held_back(&mut self, what: SimEvent) -> Option<SimEvent> {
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

    pub(super) fn resume(&mut self, host: usize) -> Checked {
        let Some(machine) = self.hosts.get_mut(host) else {
            return Ok(());
        };
        let paused = self.now.saturating_sub(machine.paused_at);
        let mut backlog = machine.backlog.take().unwrap_or_default();
        if paused > NOTICED_PAUSE_US {
            let process = machine.process.as_ref();
            if process.is_some_and(|process| process.consensus.is_leader()) {
                self.watch.counters.hit(Sometimes::PausedResigned);
            }
            self.feed(host, Input::Raft(consensus::Event::Paused))?;
        }
        // Connections are not ordered relative to each other: client requests may arrive before
        // peer messages.
        if self.dice.chance(500_000) {
            backlog.sort_by_key(|what| matches!(what, SimEvent::Peer(..)));
        }
        for what in backlog {
            self.happen(what)?;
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
        if let Some(with_power) = self.faults.ends_next_write.remove(&host) {
            let wait = self.dice.below(takes_us);
            self.after(wait, SimEvent::Fault(Fault::Ends(host, with_power)));
        }
        if std::mem::take(&mut self.faults.cuts_next_write) {
            let wait = self.dice.below(takes_us);
            self.after(wait, SimEvent::Fault(Fault::CutAllNow));
        }
    }

    /// Cuts power to all coordinators at once.
    fn cut_all(&mut self) -> Checked {
        self.strikes(Sometimes::GroupPowerCut);
        let mut processes = self.hosts.iter().filter_map(|host| host.process.as_ref());
        if processes.any(super::process::Process::is_writing) {
            self.watch
                .counters
                .hit(Sometimes::GroupPowerCutWhileWriting);
        }
        for host in 0..self.hosts.len() {
            let seed = self.dice.next();
            self.hosts[host].backlog = None;
            self.end_process(host, Some(seed));
            self.start_soon(host);
        }
        Ok(())
    }

    /// Injects a bit flip or misdirected write on one host while all others are healthy.
    fn damage(&mut self) -> Checked {
        let Some(host) = self.expendable().filter(|_| self.has_spare()) else {
            // Retry once the group is healthy.
            self.after(2 * SECOND, SimEvent::Fault(Fault::Damage));
            return Ok(());
        };
        self.end_process(host, None);
        let seed = self.dice.next();
        if let Some(damage) = self.hosts[host].disk.damage(seed) {
            self.strikes(damage);
            self.hosts[host].was_damaged = true;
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
                || host.absence == Absence::Retired
                || (host.process.is_some() && !host.is_suspect)
                || (host.absence == Absence::Corrupt && host.is_replaced)
        };
        let members: Vec<usize> = (0..self.hosts.len())
            .filter(|host| self.hosts[*host].process.is_some())
            .collect();
        let wanted = self.watch.log.reference().members();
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
            .is_some_and(|operator| operator.tasks.is_empty() && operator.asking.is_none());
        if !self.hosts.iter().all(is_well) || members.len() < 3 || !is_settled || !is_idle {
            return None;
        }
        self.dice.pick(&members)
    }

    fn has_spare(&self) -> bool {
        let is_spare =
            |host: &super::hosts::Host| host.absence == Absence::Spare && !host.is_reserved;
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
        self.strikes(Sometimes::DiskLost);
        self.wipe(host);
        self.tell_operator(super::clients::Request::RemoveMember { id });
        self.tell_operator(super::clients::Request::AddMember { host });
    }

    /// Has the operator replace a corrupt member with a spare machine.
    pub(super) fn replace(&mut self, host: usize) {
        let Some(id) = self.hosts[host].id else {
            return;
        };
        self.watch.counters.hit(Sometimes::MemberReplaced);
        self.hosts[host].is_replaced = true;
        let spare = self.spare();
        self.tell_operator(super::clients::Request::RemoveMember { id });
        if let Some(host) = spare {
            self.tell_operator(super::clients::Request::AddMember { host });
        }
    }

    /// Reserves a spare machine and returns its index.
    fn spare(&mut self) -> Option<usize> {
        let host = (0..self.hosts.len()).find(|host| {
            let host = &self.hosts[*host];
            host.absence == Absence::Spare && host.id.is_none() && !host.is_reserved
        })?;
        self.hosts[host].is_reserved = true;
        Some(host)
    }

    /// Restarts a coordinator with the latest build.
    fn upgrade(&mut self, host: usize) -> Checked {
        self.hosts[host].reads = self.plan.final_records();
        self.end_process(host, None);
        self.start_soon(host);
        Ok(())
    }

    /// Has the operator add or remove a member.
    fn churn(&mut self) {
        let members = self.watch.log.reference().members().clone();
        let is_small = members.len() < 3;
        if is_small || (members.len() < 6 && self.dice.chance(500_000)) {
            if let Some(host) = self.spare() {
                self.tell_operator(super::clients::Request::AddMember { host });
            }
            return;
        }
        let ids: Vec<u64> = members.keys().copied().collect();
        if let Some(id) = self.dice.pick(&ids) {
            self.tell_operator(super::clients::Request::RemoveMember { id });
        }
    }

    fn tell_operator(&mut self, request: super::clients::Request) {
        if let Some(operator) = self.operator() {
            operator.tasks.push_back(request);
        }
    }

    /// Starts the recovery phase: stops injecting faults and heals the active ones.
    pub(super) fn calm_down(&mut self) {
        self.faults.is_calm = true;
        self.network.mend_all();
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
            let is_old = |process: &super::process::Process| process.birth.reads < newest;
            self.hosts[host].reads = newest;
            if self.hosts[host].process.as_ref().is_some_and(is_old) {
                self.after(0, SimEvent::Fault(Fault::Upgrade(host)));
            }
        }
    }
}
