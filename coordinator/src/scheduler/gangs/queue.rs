//! Places waiting gangs in fair-share order with backfill, and decides when running gangs resize.

use super::placement::{
    HostSlots, Placement, SETTLE_MS, STARVED_MS, find_shortage, largest_group, max_ranks, placement,
};
use super::table::GangTable;
use super::tracker::{GangStatus, GangTracker};
use crate::scheduler::classes::ClassAssigner;
use crate::scheduler::context::{Context, DemandKey};
use crate::scheduler::reservations::Reservations;
use crate::scheduler::shares::{Cursor, Queue, QueuePosition};
use crate::scheduler::table::{Slot, SlotState, WorkerTable};
use crate::state::GangState;
use evoring_protocol::event::RosterEnd;
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::work::{KernelName, Member};
use evoring_protocol::{JobId, RosterNumber, SlotIndex, WorkerId};
use std::collections::BTreeSet;

/// Interval between gang scheduling passes. A pass scans every slot, which is too expensive to do
/// after each worker report in a large cluster.
const PASS_INTERVAL_MS: u64 = 20;
/// Interval between scheduling passes after gangs or workers have changed.
const CHANGED_PASS_INTERVAL_MS: u64 = 2;
/// Maximum number of waiting gangs examined in one scheduling pass.
const GANGS_PER_PASS: usize = 64;
/// Fraction of its training steps after which a gang is no longer given more ranks.
const GROW_UNTIL: f64 = 0.8;

/// Runs scheduling passes over the waiting gangs and tracks the slots reserved for them.
#[derive(Debug)]
pub struct GangQueue {
    reservations: Reservations,
    last_pass_ms: u64,
    /// Whether gangs or workers have changed since the last gang scheduling pass.
    has_changed: bool,
}

/// The constraints on the slots that a gang may use.
#[derive(Clone, Copy)]
struct Request<'a> {
    gang: &'a GangState,
    class: &'a NumericsClass,
    position: QueuePosition,
}

impl GangQueue {
    pub fn new() -> Self {
        Self {
            reservations: Reservations::default(),
            last_pass_ms: 0,
            has_changed: true,
        }
    }

    pub fn reservations(&self) -> &Reservations {
        &self.reservations
    }

    /// Makes the next gang scheduling pass run sooner, because gangs or workers have changed.
    pub fn mark_changed(&mut self) {
        self.has_changed = true;
    }

    /// Returns the monotonic time of the next scheduling pass, if a waiting gang may start then.
    pub fn deadline_ms(&self, workers: &WorkerTable) -> Option<u64> {
        let has_gangs = || workers.shares().in_order(Queue::Gangs).next().is_some();
        let can_place = self.has_changed && workers.idle_count() > 0 && has_gangs();
        can_place.then_some(self.last_pass_ms + CHANGED_PASS_INTERVAL_MS)
    }

    /// Starts a gang scheduling pass if one is due, dropping the previous slot reservations.
    pub fn begin_pass(&mut self, workers: &WorkerTable, now_ms: u64) -> bool {
        let interval_ms = match self.has_changed {
            true => CHANGED_PASS_INTERVAL_MS,
            false => PASS_INTERVAL_MS,
        };
        // Without an idle slot nothing can start, and the reservations remain valid.
        if now_ms < self.last_pass_ms + interval_ms || workers.idle_count() == 0 {
            return false;
        }
        self.has_changed = false;
        self.last_pass_ms = now_ms;
        self.reservations.clear();
        true
    }

    /// Places waiting gangs in queue order and reserves slots for those that cannot start yet.
    ///
    /// `first_map` is the job and numerics class of the first runnable map, which later gangs must
    /// not overtake (`SCHED-8`).
    pub fn run_pass(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        gangs: &mut GangTable,
        classes: &mut ClassAssigner,
        first_map: Option<(JobId, NumericsClass)>,
    ) {
        let now_ms = cx.now.mono_ms;
        let mut cursor = Cursor::default();
        // Requests that found no slots; equal or larger ones need not be tried.
        let mut unschedulable: Vec<(&NumericsClass, &KernelName, u32)> = Vec::new();
        // Whether the idle slots are kept for a job that starts once its class is committed.
        let mut is_taken = false;
        for _ in 0..GANGS_PER_PASS {
            let shares = workers.shares();
            let next = shares.next(Queue::Gangs, &cursor);
            let Some(key @ (job, _)) = next.filter(|_| workers.idle_count() > 0) else {
                return;
            };
            shares.skip(&mut cursor, key);
            let tracker = gangs.get(key).filter(|gang| gang.is_ready(now_ms));
            let Some(since_ms) = tracker.and_then(GangTracker::waiting_since_ms) else {
                continue;
            };
            let Some(class) = cx.class(job) else {
                if !classes.is_proposed(job)
                    && let Some(class) = self.choose_class(cx, workers, key)
                {
                    classes.propose(cx, job, class.clone());
                }
                is_taken |= classes.is_proposed(job);
                if is_taken && workers.classes().count() > 1 {
                    return;
                }
                shares.count_unschedulable(&mut cursor, job);
                continue;
            };
            let Some(gang) = cx.gang(key).filter(|_| !is_taken) else {
                continue;
            };
            let kernel = &gang.call.kernel;
            let covers = |&(of_class, of_kernel, min): &(&NumericsClass, &KernelName, u32)| {
                of_class == class && of_kernel == kernel && gang.min >= min
            };
            if unschedulable.iter().any(covers) {
                shares.count_unschedulable(&mut cursor, job);
                continue;
            }
            let mut position = shares.position(job, gang.min);
            // A starved gang moves to the front, unless its owner exceeds its share while others wait.
            if now_ms >= since_ms + STARVED_MS
                && (shares.excess_of(job) == 0 || !shares.others_waiting(job))
            {
                position = position.starved();
            }
            let is_ahead = |(other, of_class): &(JobId, NumericsClass)| {
                of_class == class && shares.position(*other, 1).is_before(&position)
            };
            if first_map.as_ref().is_some_and(is_ahead) {
                continue;
            }
            let request = Request {
                gang,
                class,
                position,
            };
            if !self.place(cx, workers, gangs, key, request) {
                unschedulable.push((class, kernel, gang.min));
                workers.shares().count_unschedulable(&mut cursor, job);
            }
        }
    }

    /// Picks, for a gang whose job has no numerics class, the fitting one with the most slots.
    fn choose_class<'a>(
        &self,
        cx: &Context<'_>,
        workers: &'a WorkerTable,
        key: DemandKey,
    ) -> Option<&'a NumericsClass> {
        let (gang, need) = (cx.gang(key)?, cx.gpu_need(key.0));
        let mut classes = workers
            .classes()
            .filter(|class| class.satisfies(need))
            .peekable();
        // With a single class, assign it while the gang is still queued, so that the gang does not
        // wait for a commit once slots are free.
        if workers.classes().count() == 1
            && let Some(&class) = classes.peek()
            && find_shortage(
                workers,
                Some(class),
                need,
                Some(&gang.call.kernel),
                gang.min,
            )
            .is_none()
        {
            return Some(class);
        }
        let position = workers.shares().position(key.0, gang.min);
        let usable = |class| {
            let request = Request {
                gang,
                class,
                position,
            };
            let hosts = self.host_slots(cx, workers, request, 0, &BTreeSet::new());
            largest_group(&hosts, |host| host.usable)
        };
        let fitting = classes
            .map(|class| (usable(class), class))
            .filter(|(slots, _)| *slots >= gang.min);
        Some(fitting.max_by_key(|(slots, _)| *slots)?.1)
    }

    /// Assigns slots to a gang's ranks, or reserves some; returns `false` if neither is possible.
    fn place(
        &mut self,
        cx: &mut Context<'_>,
        workers: &mut WorkerTable,
        gangs: &mut GangTable,
        key: DemandKey,
        request: Request<'_>,
    ) -> bool {
        let Some(tracker) = gangs.get(key) else {
            return true;
        };
        let GangStatus::Waiting {
            since_ms,
            seen_since_ms,
            ..
        } = tracker.status()
        else {
            return true;
        };
        let waited_ms = cx.now.mono_ms.saturating_sub(since_ms);
        let siblings = workers.shares().waiting_gangs(key);
        let max = max_ranks(workers.shares(), key.0, request.gang, 0);
        let avoiding = |avoided: &BTreeSet<WorkerId>| {
            let hosts = self.host_slots(cx, workers, request, seen_since_ms, avoided);
            placement(request.gang, max, &hosts, siblings, waited_ms)
        };
        let placement = match avoiding(tracker.failed_on()) {
            // Fall back to workers on which the gang has failed.
            Placement::Never if !tracker.failed_on().is_empty() => avoiding(&BTreeSet::new()),
            placement => placement,
        };
        match placement {
            Placement::Now(members) => {
                let number = RosterNumber(request.gang.last_roster.0 + 1);
                gangs.propose_roster(cx, workers, key, number, members);
            }
            Placement::Soon(hosts) => {
                for (host, slots) in hosts {
                    self.reservations.add(host, request.position, slots);
                }
            }
            Placement::Never => return false,
        }
        true
    }

    /// Returns the number of idle slots of a numerics class that one gang could use together.
    pub fn idle_together(
        &self,
        cx: &Context<'_>,
        workers: &WorkerTable,
        job: JobId,
        gang: &GangState,
        class: &NumericsClass,
    ) -> u32 {
        let position = workers.shares().position(job, gang.min);
        let request = Request {
            gang,
            class,
            position,
        };
        let hosts = self.host_slots(cx, workers, request, 0, &BTreeSet::new());
        largest_group(&hosts, |host| host.idle.len() as u32)
    }

    /// Returns, by host, the slots that a gang may use, except reserved and `avoided` ones.
    ///
    /// An idle slot counts as usable but not as idle if its worker is paused or has not been seen
    /// since `seen_since_ms`, or if a job that is ahead in the queue has just used it.
    fn host_slots<'a>(
        &self,
        cx: &Context<'_>,
        workers: &'a WorkerTable,
        Request {
            gang,
            class,
            position,
        }: Request<'_>,
        seen_since_ms: u64,
        avoided: &BTreeSet<WorkerId>,
    ) -> Vec<HostSlots<'a>> {
        // Indexed by host number rather than by name, because this scans every worker.
        let mut by_host: Vec<Option<HostSlots<'a>>> = Vec::new();
        by_host.resize_with(workers.host_count(), || None);
        let is_ahead = |other: JobId| {
            workers.shares().position(other, 1).blocks(&position) && !position.is_of(other)
        };
        let is_held = |slot: &Slot| {
            let mut jobs = slot.held_for(cx.now.mono_ms);
            jobs.any(|other| cx.state.is_active(other) && is_ahead(other))
        };
        for (name, worker, host) in workers.eligible(class, &gang.call.kernel) {
            if worker.is_drained || avoided.contains(name) {
                continue;
            }
            let is_ready = worker.last_seen_ms >= seen_since_ms && worker.is_schedulable();
            let host = by_host[host].get_or_insert_with(|| HostSlots {
                name: &worker.host,
                is_linked: true,
                ..HostSlots::default()
            });
            host.is_linked &= worker.is_linked(cx.now.mono_ms);
            host.present += worker.slots.len() as u32;
            for (slot, index) in worker.slots.iter().zip(0u32..) {
                match slot.state {
                    SlotState::Idle if !is_ready || is_held(slot) => {
                        host.usable += 1;
                        host.unconfirmed += u32::from(worker.last_seen_ms < seen_since_ms);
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
        let mut hosts: Vec<HostSlots<'a>> = by_host.into_iter().flatten().collect();
        for host in &mut hosts {
            let reserved = self.reservations.total_on(host.name);
            host.usable = host.usable.saturating_sub(reserved);
            let unreserved = host.idle.len().saturating_sub(reserved as usize);
            host.idle.truncate(unreserved);
        }
        hosts
    }

    /// Decides whether to restart a running gang with more ranks or off a drained worker. Returns
    /// the number of the roster (list of ranks) to end, and the cause.
    ///
    /// Ranks that stay hand their state over to the next roster. If none stays, the gang is resized
    /// only `at_checkpoint`. `waiting_maps` are the jobs with items that wait for slots.
    pub fn plan_resize(
        &self,
        cx: &Context<'_>,
        workers: &WorkerTable,
        (key, tracker): (DemandKey, &GangTracker),
        mut waiting_maps: impl Iterator<Item = JobId>,
        at_checkpoint: bool,
        may_grow: bool,
    ) -> Option<(RosterNumber, RosterEnd)> {
        // A roster that lost a member must end as a failure, not as a resize.
        let gang = cx.gang(key).filter(|_| tracker.is_running())?;
        let (roster, class) = (gang.roster.as_ref()?, cx.class(key.0)?);
        let step = gang.checkpoint?.step.0.max(tracker.steps_done());
        let next = self.next_members(cx, workers, (key.0, gang), class, tracker.failed_on());
        let size = roster.members.len();
        let is_drained = |member: &Member| cx.state.is_drained(&member.worker);
        let must_leave = roster.members.iter().any(is_drained);
        let is_late = tracker.progress().is_none_or(|progress| {
            progress.total == 0 || step as f64 > GROW_UNTIL * progress.total as f64
        });
        let shares = workers.shares();
        let own = shares.position(key.0, 1);
        let others_wait = waiting_maps.any(|other| shares.position(other, 1).blocks(&own))
            || self.reservations.any_blocks(&own);
        let can_grow = may_grow && next.len() > size && !is_late && !others_wait;
        let has_survivor = roster.members.iter().any(|member| next.contains(member));
        let end = RosterEnd::Resized {
            from: size as u32,
            step,
        };
        ((must_leave || can_grow) && (at_checkpoint || has_survivor))
            .then_some((roster.number, end))
    }

    /// Returns the slots that a running gang would get if it were placed again now.
    fn next_members(
        &self,
        cx: &Context<'_>,
        workers: &WorkerTable,
        (job, gang): (JobId, &GangState),
        class: &NumericsClass,
        avoided: &BTreeSet<WorkerId>,
    ) -> Vec<Member> {
        let position = workers.shares().position(job, gang.min);
        let request = Request {
            gang,
            class,
            position,
        };
        let mut hosts = self.host_slots(cx, workers, request, 0, avoided);
        let members = gang.roster.as_ref().map_or(&[][..], |it| &it.members);
        for member in members.iter().filter(|it| !avoided.contains(&it.worker)) {
            if let Some(worker) = workers.by_name(&member.worker)
                && worker.is_schedulable()
                && let Some(host) = hosts.iter_mut().find(|host| host.name == worker.host)
            {
                host.usable += 1;
                host.idle.push((&member.worker, member.slot));
                host.idle.sort();
            }
        }
        let max = max_ranks(workers.shares(), job, gang, members.len() as u32);
        match placement(gang, max, &hosts, 1, SETTLE_MS) {
            Placement::Now(members) => members,
            Placement::Soon(_) | Placement::Never => Vec::new(),
        }
    }
}
