//! Gangs get all their slots at once, on one host or on several that are linked.

use super::placement::{HostSlots, Hosts, Placement, SETTLE_MS, STARVED_MS, most, placement};
use super::preemption::Notice;
use super::shares::{Passed, Turn, Waiting};
use super::table::Slot;
use super::{Action, Context, Scheduler, SlotState, gpu_need};
use crate::state::{Command, GangState};
use evoring_protocol::event::RosterEnd;
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::work::{
    Checkpoint, GangHost, HeldRank, KernelName, Member, Progress, Roster,
};
use evoring_protocol::worker::{EXPLAINED_MS, WorkerCommand};
use evoring_protocol::{DemandId, JobId, Rank, RosterNumber, SlotIndex, WorkerId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// While gangs wait, places are looked for this often: looking at every slot after each report would be too much for
/// many workers …
const RETRY_MS: u64 = 20;
/// … and so often when gangs or workers come and go.
pub(super) const PASS_MS: u64 = 2;
/// A gang is looked at this often whether it can have more slots: its ranks keep their state, so that it costs
/// only the time to meet again.
const GROW_MS: u64 = 2_000;
/// Gangs that are looked at in vain at once: those behind them wait for the next time.
const LOOKED_AT: usize = 64;
/// Rosters whose members are remembered.
const KEPT_ROSTERS: usize = 2;
/// A gang past this part of its steps does not grow any more.
const GROWS_UNTIL: f64 = 0.8;

/// A rank is slow if its shards take so many times as long as those of the others.
const SLOW: f64 = 1.5;
/// Part of the newest time in the mean of a rank's times; several come each second.
const NEWEST: f64 = 0.2;

/// Soft state of a gang.
#[derive(Debug)]
pub(super) struct GangWork {
    /// What it does.
    pub status: GangStatus,
    /// The last rosters, newest first, and their members: a failure that comes after a roster's end
    /// counts if one of them reports it.
    pub rosters: Vec<(RosterNumber, Vec<Member>)>,
    /// The last roster of which a rank said that its work failed.
    pub blamed: RosterNumber,
    /// Workers on which its work failed since its newest checkpoint.
    pub failed_on: BTreeSet<WorkerId>,
    /// Where its training stands.
    pub progress: Option<Progress>,
    /// When its newest roster was heard first, and the steps that were complete then.
    pub began: Option<(u64, u64)>,
    /// What one shard of a step takes each rank of the newest roster, in milliseconds.
    pub shard_ms: BTreeMap<Rank, f64>,
    /// When it is looked at next whether it can have more slots.
    pub grows_ms: u64,
    /// It is to give its slots to another owner.
    pub notice: Option<Notice>,
    /// It did so, and is not asked again before this time.
    pub stays_until_ms: u64,
}

/// Slots that wait for a gang, and its turn.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reserved {
    pub turn: Turn,
    pub slots: u32,
}

/// What a gang does. All times are monotonic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GangStatus {
    /// It waits for slots.
    Waiting {
        /// Since when.
        since_ms: u64,
        /// It gets no slots before this time, because its work failed.
        not_before_ms: u64,
        /// Only workers that were heard since this time get its ranks: a dead one may still count as
        /// connected.
        heard_since_ms: u64,
    },
    /// Its next roster is on its way into the log.
    Proposed {
        /// Since when it waits.
        since_ms: u64,
        /// Slots that are promised to it.
        slots: u32,
    },
    /// It has a roster.
    Running,
    /// The end of its roster is on its way into the log.
    Ending {
        /// A rank lost a peer and nobody said what became of that one: most likely its worker has just
        /// died, and counts as connected for a moment longer.
        cause_unknown: bool,
        /// It gets no slots before this time, because its work failed.
        not_before_ms: u64,
    },
}

impl GangWork {
    /// A gang that has waited for slots since now, or runs the roster that an earlier leader made.
    pub(super) fn new(roster: Option<&Roster>, now_ms: u64) -> Self {
        let mut work = Self {
            status: GangStatus::Waiting {
                since_ms: now_ms,
                not_before_ms: 0,
                heard_since_ms: 0,
            },
            rosters: Vec::new(),
            blamed: RosterNumber(0),
            failed_on: BTreeSet::new(),
            progress: None,
            began: None,
            shard_ms: BTreeMap::new(),
            grows_ms: now_ms + GROW_MS,
            notice: None,
            stays_until_ms: 0,
        };
        if let Some(roster) = roster {
            work.status = GangStatus::Running;
            work.note(roster);
        }
        work
    }

    /// Notes that the end of the roster is proposed; false if it was already, or if there is none.
    pub(super) fn end(&mut self, is_cause_unknown: bool) -> bool {
        match &mut self.status {
            GangStatus::Running => {
                self.status = GangStatus::Ending {
                    cause_unknown: is_cause_unknown,
                    not_before_ms: 0,
                };
                true
            }
            GangStatus::Ending { cause_unknown, .. } => {
                *cause_unknown |= is_cause_unknown;
                false
            }
            GangStatus::Waiting { .. } | GangStatus::Proposed { .. } => false,
        }
    }

    /// Its roster has ended.
    pub(super) fn wait_again(&mut self, now_ms: u64) {
        let (not_before_ms, heard_since_ms) = match self.status {
            GangStatus::Ending {
                cause_unknown: true,
                not_before_ms,
            } => (not_before_ms, now_ms + EXPLAINED_MS),
            GangStatus::Ending { not_before_ms, .. } => (not_before_ms, 0),
            _ => (0, 0),
        };
        self.notice = None;
        self.status = GangStatus::Waiting {
            since_ms: now_ms,
            not_before_ms,
            heard_since_ms,
        };
    }

    /// Its work failed: its next roster waits until this time.
    pub(super) fn delay(&mut self, until_ms: u64) {
        if let GangStatus::Waiting { not_before_ms, .. }
        | GangStatus::Ending { not_before_ms, .. } = &mut self.status
        {
            *not_before_ms = until_ms;
        }
    }

    /// Since when it has waited for slots, while it has none.
    pub(super) fn waits_since_ms(&self) -> Option<u64> {
        match self.status {
            GangStatus::Waiting { since_ms, .. } | GangStatus::Proposed { since_ms, .. } => {
                Some(since_ms)
            }
            GangStatus::Running | GangStatus::Ending { .. } => None,
        }
    }

    /// Notes the newest roster.
    pub(super) fn note(&mut self, roster: &Roster) {
        self.shard_ms.clear();
        self.began = None;
        self.rosters.truncate(KEPT_ROSTERS - 1);
        self.rosters
            .insert(0, (roster.number, roster.members.clone()));
    }

    /// Notes what a shard took a rank lately.
    pub(super) fn took(&mut self, rank: Rank, shard_ms: f64) {
        let mean_ms = self.shard_ms.entry(rank).or_insert(shard_ms);
        *mean_ms += (shard_ms - *mean_ms) * NEWEST;
    }

    /// The rank that the others wait for, and how many times as long as for them a shard takes there, if that is
    /// much longer.
    pub(super) fn slow_rank(&self) -> Option<(Rank, f64)> {
        let mut ranks: Vec<(f64, Rank)> = self
            .shard_ms
            .iter()
            .map(|(rank, ms)| (*ms, *rank))
            .collect();
        ranks.sort_by(|a, b| a.0.total_cmp(&b.0));
        let (slowest_ms, rank) = ranks.pop()?;
        let (usual_ms, _) = ranks.get(ranks.len() / 2)?;
        let times = slowest_ms / usual_ms;
        (times.is_finite() && times >= SLOW).then_some((rank, times))
    }

    /// Whether a worker is the rank that it says it is, of one of the last rosters.
    pub(super) fn was_member(&self, worker: &WorkerId, held: &HeldRank) -> bool {
        self.rosters.iter().any(|(number, members)| {
            let member = members.get(held.rank.0 as usize);
            *number == held.roster
                && member.is_some_and(|member| member.worker == *worker && member.slot == held.slot)
        })
    }
}

impl Scheduler {
    /// Places waiting gangs in their turns, and reserves slots for those that must wait; none before items whose
    /// turn is earlier (`SCHED-8`).
    pub(super) fn place_gangs(&mut self, context: Context<'_>) {
        let now_ms = context.now.mono_ms;
        let pause_ms = match self.gangs_changed {
            true => PASS_MS,
            false => RETRY_MS,
        };
        let is_tried = now_ms < self.gangs_tried_ms + pause_ms;
        // Without an idle slot nothing changes, and what is reserved stays so.
        if is_tried || self.workers.idle_count() == 0 {
            return;
        }
        self.gangs_changed = false;
        self.gangs_tried_ms = now_ms;
        self.reserved.clear();
        let first = self.first_waiting(context);
        let mut passed = Passed::default();
        // What was looked for in vain: those that need as much find nothing either.
        let mut missed: Vec<(NumericsClass, KernelName, u32)> = Vec::new();
        // What is idle now belongs to a job that begins in a moment.
        let mut is_taken = false;
        for _ in 0..LOOKED_AT {
            let next = self.workers.shares.next(Waiting::Gangs, &passed);
            let Some(key) = next.filter(|_| self.workers.idle_count() > 0) else {
                return;
            };
            self.workers.shares.pass(&mut passed, key.0, key.1);
            let status = self.gangs.get(&key).map(|gang| gang.status);
            let Some(GangStatus::Waiting {
                since_ms,
                not_before_ms,
                ..
            }) = status
            else {
                continue;
            };
            if not_before_ms > now_ms {
                continue;
            }
            let Some(class) = self.class_for_gang(context, key) else {
                is_taken |= self.classes_proposed.contains(&key.0);
                if is_taken && self.workers.classes().count() > 1 {
                    return;
                }
                self.workers.shares.in_vain(&mut passed, key.0);
                continue;
            };
            if is_taken {
                continue;
            }
            let gang = context
                .state
                .demand(key.0, key.1)
                .and_then(|state| state.gang());
            let Some(gang) = gang else { continue };
            let shares = &self.workers.shares;
            let turn = shares.turn(key.0, gang.min);
            // Who has more than its share already waits for the end of that.
            let is_overdue = now_ms >= since_ms + STARVED_MS
                && (shares.excess_of(key.0) == 0 || !shares.others_wait(key.0));
            let turn = match is_overdue {
                true => turn.overdue(),
                false => turn,
            };
            let goes_first = |(job, of_class): &(JobId, NumericsClass)| {
                let first = self.workers.shares.turn(*job, 1);
                *of_class == class && first.is_before(&turn)
            };
            let kernel = &gang.call.kernel;
            let is_missed = |(of_class, of_kernel, needed): &(NumericsClass, KernelName, u32)| {
                *of_class == class && of_kernel == kernel && gang.min >= *needed
            };
            if missed.iter().any(is_missed) {
                self.workers.shares.in_vain(&mut passed, key.0);
                continue;
            }
            if first.as_ref().is_some_and(goes_first) {
                continue;
            }
            if !self.place_gang(context, key, gang, &class, turn) {
                missed.push((class, kernel.clone(), gang.min));
                self.workers.shares.in_vain(&mut passed, key.0);
            }
        }
    }

    /// Class of a gang's job; proposes one that has a host large enough for a job that has none.
    fn class_for_gang(
        &mut self,
        context: Context<'_>,
        (job, demand): (JobId, DemandId),
    ) -> Option<NumericsClass> {
        if let Some(class) = &context.state.jobs().get(&job)?.numerics {
            return Some(class.clone());
        }
        if self.classes_proposed.contains(&job) {
            return None;
        }
        let gang = context.state.demand(job, demand)?.gang()?;
        let need = gpu_need(context.state, job);
        let classes = self.workers.classes().filter(|class| class.has(need));
        let classes: Vec<NumericsClass> = classes.cloned().collect();
        // Where there is one, jobs that come later get it at once, so that none waits for the log before it begins.
        if let ([class], 1) = (&classes[..], self.workers.classes().count())
            && self.shortage(Some(class), need, gang.min).is_none()
            && self.workers.any_runs(&gang.call.kernel)
        {
            let class = class.clone();
            self.classes_proposed.insert(job);
            self.propose(Command::AssignClass { job, class });
            return None;
        }
        let largest = |class: &NumericsClass| {
            let hosts = self.host_slots(
                context,
                self.workers.shares.turn(job, gang.min),
                (class, &gang.call.kernel),
                0,
                &BTreeSet::new(),
            );
            most(&hosts, |host| host.usable)
        };
        let (_, class) = classes
            .into_iter()
            .map(|class| (largest(&class), class))
            .filter(|(slots, _)| *slots >= gang.min)
            .max_by_key(|(slots, _)| *slots)?;
        self.classes_proposed.insert(job);
        self.propose(Command::AssignClass { job, class });
        None
    }

    /// Gives a gang its slots, or reserves some; false if it can have none.
    fn place_gang(
        &mut self,
        context: Context<'_>,
        key: (JobId, DemandId),
        gang: &GangState,
        class: &NumericsClass,
        turn: Turn,
    ) -> bool {
        let Some(work) = self.gangs.get(&key) else {
            return true;
        };
        let GangStatus::Waiting {
            since_ms,
            heard_since_ms,
            ..
        } = work.status
        else {
            return true;
        };
        let waited_ms = context.now.mono_ms.saturating_sub(since_ms);
        let siblings = self.workers.shares.waiting_gangs(key.0, key.1);
        let most = self.most_ranks(key.0, gang, 0);
        let place = |avoided: &BTreeSet<WorkerId>| {
            let kernel = &gang.call.kernel;
            let hosts = self.host_slots(context, turn, (class, kernel), heard_since_ms, avoided);
            placement(gang, most, &hosts, siblings, waited_ms)
        };
        let placement = match place(&work.failed_on) {
            // Better where it failed than nowhere.
            Placement::Never if !work.failed_on.is_empty() => place(&BTreeSet::new()),
            placement => placement,
        };
        match placement {
            Placement::Now(members) => {
                for member in &members {
                    self.workers.set(
                        &member.worker,
                        member.slot,
                        SlotState::Promised(key.0, key.1),
                    );
                }
                if let Some(work) = self.gangs.get_mut(&key) {
                    let slots = members.len() as u32;
                    work.status = GangStatus::Proposed { since_ms, slots };
                }
                let shares = &mut self.workers.shares;
                shares.waits_no_more(Waiting::Gangs, key.0, key.1);
                let number = RosterNumber(gang.last_roster.0 + 1);
                self.out.push(Action::ProposeRoster {
                    job: key.0,
                    demand: key.1,
                    number,
                    members,
                });
            }
            Placement::Soon(hosts) => {
                for (host, slots) in hosts {
                    let gangs = self.reserved.entry(host).or_default();
                    gangs.push(Reserved { turn, slots });
                }
            }
            Placement::Never => return false,
        }
        true
    }

    /// Most ranks that a gang may have now, which holds `held` slots: while others wait, an owner takes no more than
    /// it is entitled to for a gang that can do with less.
    pub(super) fn most_ranks(&self, job: JobId, gang: &GangState, held: u32) -> u32 {
        let shares = &self.workers.shares;
        let share = shares.share_of(job).filter(|_| shares.others_wait(job));
        share.map_or(gang.max, |(_, slots, entitled)| {
            let others = slots.saturating_sub(held);
            entitled.saturating_sub(others).clamp(gang.min, gang.max)
        })
    }

    /// Slots by host of a class whose workers can run the kernel, less what is reserved and those of
    /// avoided workers; idle ones of workers that are in quarantine or were not heard since a moment, or
    /// that are kept for an earlier job, are usable, but not yet.
    pub(super) fn host_slots<'a>(
        &'a self,
        context: Context<'_>,
        turn: Turn,
        (class, kernel): (&NumericsClass, &KernelName),
        heard_since_ms: u64,
        avoided: &BTreeSet<WorkerId>,
    ) -> Hosts<'a> {
        // By positions of hosts, as this looks at every worker.
        let mut by_host: Vec<Option<HostSlots<'a>>> = Vec::new();
        by_host.resize_with(self.workers.host_count(), || None);
        let is_earlier = |other: JobId| {
            let its = self.workers.shares.turn(other, 1);
            its.keeps_away(&turn) && !turn.is_of(other)
        };
        let is_kept = |slot: &Slot| {
            let mut kept = slot.kept_for(context.now.mono_ms);
            kept.any(|other| context.state.is_active(other) && is_earlier(other))
        };
        for (name, worker, host) in self.workers.able(class, kernel) {
            if worker.is_drained || avoided.contains(name) {
                continue;
            }
            let is_ready = worker.heard_ms >= heard_since_ms && worker.is_open();
            let host = by_host[host].get_or_insert_with(|| HostSlots {
                name: &worker.host,
                is_linked: true,
                ..HostSlots::default()
            });
            host.is_linked &= worker.is_linked(context.now.mono_ms);
            host.present += worker.slots.len() as u32;
            for (slot, index) in worker.slots.iter().zip(0u32..) {
                match slot.state {
                    SlotState::Idle if !is_ready || is_kept(slot) => {
                        host.usable += 1;
                        host.unheard += u32::from(worker.heard_ms < heard_since_ms);
                    }
                    SlotState::Idle => {
                        host.usable += 1;
                        host.idle.push((name, SlotIndex(index)));
                    }
                    SlotState::Lease(..) | SlotState::Restarting { .. } => host.usable += 1,
                    SlotState::Rank(_) | SlotState::Promised(..) => {}
                }
            }
        }
        let mut hosts: Hosts<'a> = by_host.into_iter().flatten().collect();
        for slots in &mut hosts {
            if let Some(gangs) = self.reserved.get(slots.name) {
                let reserved: u32 = gangs.iter().map(|reserved| reserved.slots).sum();
                slots.usable = slots.usable.saturating_sub(reserved);
                let left = slots.idle.len().saturating_sub(reserved as usize);
                slots.idle.truncate(left);
            }
        }
        hosts
    }

    /// Tells the members of a committed roster to start.
    pub(super) fn start_roster(&mut self, context: Context<'_>, job: JobId, demand: DemandId) {
        if let Some(work) = self.gangs.get_mut(&(job, demand)) {
            work.status = GangStatus::Running;
            work.notice = None;
            work.grows_ms = context.now.mono_ms + GROW_MS;
        }
        let Some(state) = context.state.demand(job, demand) else {
            return;
        };
        let Some(roster) = state.gang().and_then(|gang| gang.roster.as_ref()) else {
            return;
        };
        let promised = SlotState::Promised(job, demand);
        let is_ready = |member: &Member| {
            self.workers
                .slot(&member.worker, member.slot)
                .is_some_and(|slot| slot.state == promised)
                && self.workers.is_connected(&member.worker)
        };
        if let Some(absent) = roster.members.iter().find(|member| !is_ready(member)) {
            let reason = format!("worker {} was lost before the gang started", absent.worker);
            self.free_promised(job, demand);
            self.void(job, demand, roster.number, RosterEnd::MemberLost { reason });
            return;
        }
        if let Some(work) = self.gangs.get_mut(&(job, demand)) {
            work.note(roster);
        }
        let hosts = self.hosts_of(&roster.members);
        let Some(hosts) = hosts.filter(|hosts| !hosts.is_empty()) else {
            let reason = "a worker cannot be reached by the others any more".to_owned();
            self.free_promised(job, demand);
            self.void(job, demand, roster.number, RosterEnd::MemberLost { reason });
            return;
        };
        let assignment = state.assignment(job, demand);
        for (member, rank) in roster.members.iter().zip(0u32..) {
            let held = HeldRank {
                job,
                demand,
                roster: roster.number,
                rank: Rank(rank),
                slot: member.slot,
            };
            self.workers
                .set(&member.worker, member.slot, SlotState::Rank(held.clone()));
            if let Some(connection) = self.workers.connection(&member.worker) {
                let (roster, assignment) = (roster.clone(), assignment.clone());
                let command = match &hosts[..] {
                    [_] => WorkerCommand::StartRank {
                        held,
                        roster,
                        assignment,
                    },
                    hosts => WorkerCommand::StartRankAcrossHosts {
                        held,
                        roster,
                        assignment,
                        hosts: hosts.iter().map(|(_, host)| host.clone()).collect(),
                    },
                };
                self.send(connection, command);
            }
        }
    }

    /// The hosts of a roster, in the order of ranks; `None` if there are several and one cannot be reached.
    fn hosts_of(&self, members: &[Member]) -> Option<Vec<(String, GangHost)>> {
        let nowhere = SocketAddr::from(([0; 4], 0));
        let mut hosts: Vec<(String, GangHost)> = Vec::new();
        for member in members {
            let worker = self.workers.by_name(&member.worker)?;
            match hosts.last_mut() {
                Some((name, host)) if *name == worker.host => host.ranks += 1,
                _ => {
                    let address = worker.listens.unwrap_or(nowhere);
                    hosts.push((worker.host.clone(), GangHost { ranks: 1, address }));
                }
            }
        }
        let is_reached = |(_, host): &(String, GangHost)| host.address != nowhere;
        (hosts.len() == 1 || hosts.iter().all(is_reached)).then_some(hosts)
    }

    fn free_promised(&mut self, job: JobId, demand: DemandId) {
        let promised = SlotState::Promised(job, demand);
        for (name, slot) in self.slots_that(|slot_state| *slot_state == promised) {
            self.workers.set(&name, slot, SlotState::Idle);
        }
    }

    fn slots_that(&self, condition: impl Fn(&SlotState) -> bool) -> Vec<(WorkerId, SlotIndex)> {
        let mut found = Vec::new();
        for (name, worker) in self.workers.connected() {
            for (slot, index) in worker.slots.iter().zip(0u32..) {
                if condition(&slot.state) {
                    found.push((name.clone(), SlotIndex(index)));
                }
            }
        }
        found
    }

    /// Proposes the end of a roster, once.
    pub(super) fn void(
        &mut self,
        job: JobId,
        demand: DemandId,
        number: RosterNumber,
        end: RosterEnd,
    ) {
        let Some(work) = self.gangs.get_mut(&(job, demand)) else {
            return;
        };
        if work.end(false) {
            self.propose(Command::BreakRoster {
                job,
                demand,
                number,
                end,
            });
        }
    }

    /// Stops what still runs of a gang (`SCHED-5`).
    pub(super) fn stop_ranks(&mut self, job: JobId, demand: DemandId) {
        self.free_promised(job, demand);
        let is_of_gang = |slot_state: &SlotState| match slot_state {
            SlotState::Rank(held)
            | SlotState::Restarting {
                ran: Some(held), ..
            } => (held.job, held.demand) == (job, demand),
            _ => false,
        };
        for (name, slot) in self.slots_that(is_of_gang) {
            let (next, held) = match self
                .workers
                .slot(&name, slot)
                .map(|slot| slot.state.clone())
            {
                // The agent ends the rank before it starts what comes next on this slot.
                Some(SlotState::Rank(held)) => (SlotState::Idle, held),
                // It may have kept the rank for its next executor.
                Some(SlotState::Restarting {
                    until_ms,
                    ran: Some(held),
                }) => (
                    SlotState::Restarting {
                        until_ms,
                        ran: None,
                    },
                    held,
                ),
                _ => continue,
            };
            self.workers.set(&name, slot, next);
            if let Some(connection) = self.workers.connection(&name) {
                self.send(connection, WorkerCommand::StopRank { held });
            }
        }
    }

    /// A gang's checkpoint is durable.
    pub(super) fn checkpointed(&mut self, context: Context<'_>, job: JobId, demand: DemandId) {
        if let Some(work) = self.gangs.get_mut(&(job, demand)) {
            // Where it failed before, it may come this far next time.
            work.failed_on.clear();
            if work.notice.is_some() {
                return self.preempt(context, job, demand);
            }
        }
        self.grow(context, job, demand, true);
    }

    /// Looks at running gangs whose time it is.
    pub(super) fn grow_gangs(&mut self, context: Context<'_>) {
        if self.workers.idle_count() == 0 {
            return;
        }
        let now_ms = context.now.mono_ms;
        let is_due =
            |work: &GangWork| work.status == GangStatus::Running && work.grows_ms <= now_ms;
        let gangs = self.gangs.iter().filter(|(_, work)| is_due(work));
        let due: Vec<(JobId, DemandId)> = gangs.map(|(key, _)| *key).collect();
        for (job, demand) in due {
            if let Some(work) = self.gangs.get_mut(&(job, demand)) {
                work.grows_ms = now_ms + GROW_MS;
            }
            self.grow(context, job, demand, false);
        }
    }

    /// Ends a gang's roster if the next one can be larger, or must leave a worker. Ranks keep their state, and
    /// those that stay hand it over; if none does, this waits until the gang's state `is_saved`.
    fn grow(&mut self, context: Context<'_>, job: JobId, demand: DemandId, is_saved: bool) {
        let state = context.state;
        // A roster that lost a member does not end as one that merely grows.
        let work = self.gangs.get(&(job, demand));
        let Some(work) = work.filter(|work| work.status == GangStatus::Running) else {
            return;
        };
        let Some(gang) = state.demand(job, demand).and_then(|demand| demand.gang()) else {
            return;
        };
        let numerics = state.jobs().get(&job).and_then(|job| job.numerics.as_ref());
        let (Some(roster), Some(Checkpoint { step, .. }), Some(class)) =
            (&gang.roster, gang.checkpoint, numerics)
        else {
            return;
        };
        let done = work.progress.as_ref().map_or(0, |progress| progress.done);
        let step = step.0.max(done);
        let next = self.next_members(context, (job, gang), (class, work));
        let size = roster.members.len();
        let is_drained = |member: &Member| state.is_drained(&member.worker);
        let must_leave = roster.members.iter().any(is_drained);
        let is_late = work.progress.as_ref().is_none_or(|progress| {
            progress.total == 0 || step as f64 > GROWS_UNTIL * progress.total as f64
        });
        let shares = &self.workers.shares;
        let own = shares.turn(job, 1);
        let is_earlier = |other: JobId| shares.turn(other, 1).keeps_away(&own);
        let mut maps = self.maps.iter();
        let mut reserved = self.reserved.values().flatten();
        let others_wait = maps.any(|((other, _), map)| map.waiting() > 0 && is_earlier(*other))
            || reserved.any(|other| other.turn.keeps_away(&own));
        let can_grow = next.len() > size && !is_late && !others_wait && !self.in_grace;
        let is_handed_over = roster.members.iter().any(|member| next.contains(member));
        if (must_leave || can_grow) && (is_saved || is_handed_over) {
            let from = size as u32;
            self.void(job, demand, roster.number, RosterEnd::Grows { from, step });
        }
    }

    /// What a gang would get if its slots were idle.
    fn next_members(
        &self,
        context: Context<'_>,
        (job, gang): (JobId, &GangState),
        (class, work): (&NumericsClass, &GangWork),
    ) -> Vec<Member> {
        let kernel = &gang.call.kernel;
        let turn = self.workers.shares.turn(job, gang.min);
        let mut hosts = self.host_slots(context, turn, (class, kernel), 0, &work.failed_on);
        for member in gang.roster.iter().flat_map(|roster| &roster.members) {
            let worker = self.workers.by_name(&member.worker);
            let worker = worker.filter(|worker| worker.is_open());
            let host =
                worker.and_then(|worker| hosts.iter_mut().find(|host| host.name == worker.host));
            if let Some(host) = host.filter(|_| !work.failed_on.contains(&member.worker)) {
                host.usable += 1;
                host.idle.push((&member.worker, member.slot));
                host.idle.sort();
            }
        }
        let held = gang
            .roster
            .as_ref()
            .map_or(0, |roster| roster.members.len());
        let most = self.most_ranks(job, gang, held as u32);
        match placement(gang, most, &hosts, 1, SETTLE_MS) {
            Placement::Now(members) => members,
            Placement::Soon(_) | Placement::Never => Vec::new(),
        }
    }
}
