//! The worker table: workers, the state of their slots, and an index of idle slots.

mod health;

use super::context::SlotId;
use super::events::ConnectionId;
use super::shares::FairShares;
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::numerics::{GpuRequirement, NumericsClass};
use evoring_protocol::work::{HeldRank, KernelName};
use evoring_protocol::worker::Hello;
use evoring_protocol::{DemandId, JobId, SlotIndex, Term, WorkerId};
pub(super) use health::MAX_CONSECUTIVE_FAILURES;
pub use health::{Failures, Slowdown, Unreachable};
use indexmap::IndexMap;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

/// Time after which a slot is used again even if its restarted executor has not been reported.
const RESTART_MS: u64 = 10_000;

/// Number of earlier agent processes remembered per worker name, to detect duplicate agents.
const REPLACED_HISTORY: usize = 8;
/// Time for which a slot that a job has just used is withheld from the gangs of later jobs. A
/// search has brief gaps between its steps, whereas a gang may occupy the slot for hours.
const HOLD_MS: u64 = 5_000;

/// Current use of a worker's slot, which is the capacity for one executor process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SlotState {
    /// The slot has no work assigned.
    Idle,
    /// The slot runs a batch of a job's items, under the lease with this Raft term and number.
    Lease(JobId, Term, u64),
    /// The slot is set aside for a gang whose placement is not yet committed.
    Promised(JobId, DemandId),
    /// The slot runs one rank of a gang.
    Rank(HeldRank),
    /// The slot's executor process has exited and is being restarted.
    Restarting {
        /// Monotonic time at which the slot becomes idle at the latest.
        until_ms: u64,
        /// Gang rank that the exited executor was running, kept until the gang's stop is committed.
        ran: Option<HeldRank>,
    },
}

impl SlotState {
    /// Returns whether the slot runs a gang's rank or is set aside for one.
    pub(super) fn is_gang(&self) -> bool {
        matches!(self, Self::Rank(_) | Self::Promised(..))
    }

    /// Returns the job toward whose fair-share usage the slot counts.
    pub(super) fn job(&self) -> Option<JobId> {
        match self {
            Self::Lease(job, ..) | Self::Promised(job, _) => Some(*job),
            Self::Rank(held) => Some(held.job),
            Self::Restarting { ran, .. } => ran.as_ref().map(|held| held.job),
            Self::Idle => None,
        }
    }
}

/// A unit of capacity on a worker, served by one executor process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slot {
    /// Process id of the executor; 0 if unknown or starting.
    pub executor: u32,
    /// Current use of the slot: idle, assigned to a lease or gang, or restarting.
    pub state: SlotState,
    /// Jobs that recently used the slot, with the time until which it is withheld from later gangs.
    held_until_ms: BTreeMap<JobId, u64>,
}

impl Slot {
    fn new() -> Self {
        Self {
            executor: 0,
            state: SlotState::Idle,
            held_until_ms: BTreeMap::new(),
        }
    }

    /// Returns the jobs that used the slot so recently that gangs of later jobs may not take it.
    pub(super) fn held_for(&self, now_ms: u64) -> impl Iterator<Item = JobId> {
        let held_until_ms = self.held_until_ms.iter();
        held_until_ms
            .filter(move |(_, until_ms)| now_ms < **until_ms)
            .map(|(job, _)| *job)
    }
}

/// A worker known to this leader.
#[derive(Debug, Clone, PartialEq)]
pub struct Worker {
    /// The worker's connection to this leader; `None` while disconnected.
    pub connection: Option<ConnectionId>,
    /// Random identifier of the agent process, which changes when the agent restarts.
    pub incarnation: u64,
    /// Process id of the agent.
    pub process: u32,
    /// Identifier of the machine; workers with the same value share memory.
    pub host: String,
    /// Numerics class: workers of one class compute bit-identical results.
    pub numerics: NumericsClass,
    /// Compute kernels (named, versioned computations) that the worker can run.
    pub kernels: BTreeSet<KernelName>,
    /// Address of the worker's metrics endpoint.
    pub metrics: Option<SocketAddr>,
    /// State of each of the worker's slots, by slot index.
    pub slots: Vec<Slot>,
    /// Index of the worker's numerics class and kernel set in `WorkerTable::profiles`.
    profile: usize,
    host_number: usize,
    /// Monotonic time in milliseconds of the last message received from the worker.
    pub last_seen_ms: u64,
    /// The worker's count of consecutive failures, and its resulting quarantine, if any.
    pub failures: Failures,
    /// This worker's speed relative to other workers, used to detect stragglers.
    pub slowdown: Slowdown,
    /// Whether the worker is drained, and so gets no new work.
    pub is_drained: bool,
    /// Address at which other agents connect to this one, required for multi-host gangs.
    pub peer_address: Option<SocketAddr>,
    /// Failed attempts of other agents to connect to `peer_address`.
    pub unreachable: Unreachable,
    /// IDs of earlier agent processes that ran under this worker name, newest first.
    pub replaced: VecDeque<u64>,
}

impl Worker {
    /// Returns whether the worker can take part in multi-host gangs.
    pub(super) fn is_linked(&self, now_ms: u64) -> bool {
        self.peer_address.is_some() && self.unreachable.until_ms <= now_ms
    }

    /// Returns whether the worker may get new work: it is not quarantined, paused or drained.
    pub(super) fn is_schedulable(&self) -> bool {
        let is_paused = self.slowdown.paused_until_ms.is_some();
        self.failures.quarantined_until_ms.is_none() && !is_paused && !self.is_drained
    }
}

/// A set of interchangeable workers: same numerics class and same kernels.
#[derive(Debug)]
struct Profile {
    class: usize,
    kernels: BTreeSet<KernelName>,
    /// Number of connected workers with this numerics class and kernel set.
    workers: usize,
    /// Number of idle slots on workers with this numerics class and kernel set.
    idle: usize,
}

/// All workers that this leader has seen. Every change of a slot's state also updates the
/// fair-share accounting.
#[derive(Debug, Default)]
pub(super) struct WorkerTable {
    /// Connected and disconnected workers, sorted by name.
    workers: IndexMap<WorkerId, Worker>,
    connections: IndexMap<ConnectionId, WorkerId>,
    /// Distinct combinations of numerics class and kernel set, which workers refer to by index.
    profiles: Vec<Profile>,
    classes: Vec<NumericsClass>,
    /// Host names with their number of connected workers; entries without workers are reused.
    hosts: Vec<(String, usize)>,
    /// Index into `hosts` for each host name.
    host_numbers: BTreeMap<String, usize>,
    /// Idle slots of connected workers, by numerics class and host; no set is empty.
    idle: BTreeMap<(usize, usize), BTreeSet<SlotId>>,
    /// Fair-share accounting: slot usage and queued work of each owner and job.
    shares: FairShares,
    /// Total number of slots of connected workers.
    slots: u32,
    /// Earliest time at which a worker's quarantine, straggler pause or executor restart expires.
    next_timer_ms: Option<u64>,
    /// Monotonic time of the event that the scheduler is handling.
    now_ms: u64,
}

/// Replaces the element at `position`, or appends it if `position` is the length.
fn put<T>(all: &mut Vec<T>, position: usize, item: T) {
    match all.get_mut(position) {
        Some(place) => *place = item,
        None => all.push(item),
    }
}

impl WorkerTable {
    /// Sets the monotonic time of the event that is being handled.
    pub(super) fn set_time(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    pub(super) fn shares(&self) -> &FairShares {
        &self.shares
    }

    pub(super) fn shares_mut(&mut self) -> &mut FairShares {
        &mut self.shares
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&WorkerId, &Worker)> {
        self.workers.iter()
    }

    pub(super) fn connected(&self) -> impl Iterator<Item = (&WorkerId, &Worker)> {
        self.workers
            .iter()
            .filter(|(_, worker)| worker.connection.is_some())
    }

    pub(super) fn by_name(&self, worker: &WorkerId) -> Option<&Worker> {
        self.workers.get(worker)
    }

    pub(super) fn by_connection(&self, connection: ConnectionId) -> Option<(&WorkerId, &Worker)> {
        self.workers
            .get_key_value(self.connections.get(&connection)?)
    }

    /// Returns whether a worker provides a kernel.
    pub(super) fn runs(&self, worker: &WorkerId, kernel: &KernelName) -> bool {
        let worker = self.workers.get(worker);
        worker.is_some_and(|worker| worker.kernels.contains(kernel))
    }

    pub(super) fn is_connected(&self, worker: &WorkerId) -> bool {
        self.connection(worker).is_some()
    }

    pub(super) fn connection(&self, worker: &WorkerId) -> Option<ConnectionId> {
        self.workers.get(worker)?.connection
    }

    pub(super) fn mark_seen(&mut self, connection: ConnectionId, now_ms: u64) {
        if let Some(worker) = self
            .connections
            .get(&connection)
            .and_then(|name| self.workers.get_mut(name))
        {
            worker.last_seen_ms = now_ms;
        }
    }

    /// Returns the connections of workers that were last seen before `since_ms`.
    pub(super) fn silent_since(&self, since_ms: u64) -> Vec<ConnectionId> {
        self.workers
            .values()
            .filter(|worker| worker.last_seen_ms < since_ms)
            .filter_map(|worker| worker.connection)
            .collect()
    }

    /// Registers a worker with all slots idle, discarding its previous state.
    pub(super) fn connect(&mut self, connection: ConnectionId, hello: &Hello, now_ms: u64) {
        self.disconnect(&hello.worker);
        let mut replaced = VecDeque::new();
        if let Some(old) = self.workers.get_mut(&hello.worker) {
            replaced = std::mem::take(&mut old.replaced);
            if old.incarnation != hello.incarnation {
                replaced.truncate(REPLACED_HISTORY - 1);
                replaced.push_front(old.incarnation);
            }
        }
        let slots = (0..hello.slots).map(|_| Slot::new()).collect();
        let kernels: BTreeSet<KernelName> = hello.kernels.iter().cloned().collect();
        let profile = self.profile(&hello.numerics, &kernels);
        self.profiles[profile].workers += 1;
        self.slots += hello.slots;
        let host_number = self.host_number(&hello.host);
        let worker = Worker {
            connection: Some(connection),
            incarnation: hello.incarnation,
            process: hello.process,
            host: hello.host.clone(),
            numerics: hello.numerics.clone(),
            kernels,
            metrics: hello.metrics,
            slots,
            profile,
            host_number,
            last_seen_ms: now_ms,
            failures: Failures::default(),
            slowdown: Slowdown::default(),
            is_drained: false,
            peer_address: None,
            unreachable: Unreachable::default(),
            replaced,
        };
        self.workers.insert_sorted(hello.worker.clone(), worker);
        self.connections.insert(connection, hello.worker.clone());
        #[cfg(evoring_injected_bugs)]
        if is_injected(InjectedBug::RankWithoutPeerAddress) {
            self.set_peer_address(&hello.worker, ([10, 0, 0, 1], 7_402).into());
        }
        for slot in 0..hello.slots {
            self.set(&hello.worker, SlotIndex(slot), SlotState::Idle);
        }
    }

    /// Marks a worker as disconnected and clears its slots.
    pub(super) fn disconnect(&mut self, name: &WorkerId) {
        let Some(worker) = self.workers.get_mut(name) else {
            return;
        };
        if let Some(connection) = worker.connection.take() {
            self.connections.swap_remove(&connection);
            self.profiles[worker.profile].workers -= 1;
            self.hosts[worker.host_number].1 -= 1;
            self.slots -= worker.slots.len() as u32;
        }
        for slot in &mut worker.slots {
            if let Some(job) = std::mem::replace(slot, Slot::new()).state.job() {
                self.shares.release_slot(job);
            }
        }
        let at = (worker.profile, worker.host_number);
        for index in 0..worker.slots.len() as u32 {
            self.index_slot(at, (name, SlotIndex(index)), false);
        }
    }

    /// Returns the index of the worker profile with this numerics class and kernel set, adding it
    /// if needed. There are few: one per build and machine type.
    fn profile(&mut self, class: &NumericsClass, kernels: &BTreeSet<KernelName>) -> usize {
        let is_used = |number: usize| {
            let mut profiles = self.profiles.iter();
            profiles.any(|profile| profile.class == number && profile.workers > 0)
        };
        let known = self.classes.iter().position(|known| known == class);
        let free = || (0..self.classes.len()).find(|number| !is_used(*number));
        let number = known.or_else(free).unwrap_or(self.classes.len());
        put(&mut self.classes, number, class.clone());
        let is_same = |known: &Profile| known.class == number && known.kernels == *kernels;
        if let Some(known) = self.profiles.iter().position(is_same) {
            return known;
        }
        let free = self
            .profiles
            .iter()
            .position(|profile| profile.workers == 0);
        let profile = free.unwrap_or(self.profiles.len());
        let new = Profile {
            class: number,
            kernels: kernels.clone(),
            workers: 0,
            idle: 0,
        };
        put(&mut self.profiles, profile, new);
        profile
    }

    fn host_number(&mut self, host: &str) -> usize {
        let known = self.host_numbers.get(host).copied();
        let free = || self.hosts.iter().position(|(_, workers)| *workers == 0);
        let number = known.or_else(free).unwrap_or(self.hosts.len());
        if let Some((before, 0)) = self.hosts.get(number) {
            self.host_numbers.remove(before);
        }
        self.host_numbers.insert(host.to_owned(), number);
        let workers = self.hosts.get(number).map_or(0, |(_, workers)| *workers);
        put(&mut self.hosts, number, (host.to_owned(), workers + 1));
        number
    }

    /// Adds a slot to the index of idle slots, or removes it.
    fn index_slot(
        &mut self,
        (profile, host): (usize, usize),
        (worker, slot): (&WorkerId, SlotIndex),
        is_idle: bool,
    ) {
        let profile = &mut self.profiles[profile];
        let key = (profile.class, host);
        if is_idle {
            let idle = self.idle.entry(key).or_default();
            profile.idle += usize::from(idle.insert((worker.clone(), slot)));
        } else if let Some(idle) = self.idle.get_mut(&key)
            && idle.remove(&(worker.clone(), slot))
        {
            profile.idle -= 1;
            if idle.is_empty() {
                self.idle.remove(&key);
            }
        }
    }

    pub(super) fn slot(&self, worker: &WorkerId, slot: SlotIndex) -> Option<&Slot> {
        self.workers.get(worker)?.slots.get(slot.0 as usize)
    }

    /// Returns the slots of connected workers whose state satisfies `predicate`.
    pub(super) fn find_slots(&self, predicate: impl Fn(&SlotState) -> bool) -> Vec<SlotId> {
        let mut found = Vec::new();
        for (name, worker) in self.connected() {
            for (slot, index) in worker.slots.iter().zip(0u32..) {
                if predicate(&slot.state) {
                    found.push((name.clone(), SlotIndex(index)));
                }
            }
        }
        found
    }

    /// Returns the ranks that a worker is running.
    pub(super) fn ranks_of(&self, name: &WorkerId) -> impl Iterator<Item = &HeldRank> {
        let slots = self.by_name(name).into_iter().flat_map(|it| &it.slots);
        slots.filter_map(|slot| match &slot.state {
            SlotState::Rank(held) => Some(held),
            _ => None,
        })
    }

    /// Returns whether a worker is running this rank.
    pub(super) fn holds(&self, name: &WorkerId, held: &HeldRank) -> bool {
        let slot = self.slot(name, held.slot);
        slot.is_some_and(|slot| matches!(&slot.state, SlotState::Rank(other) if other == held))
    }

    /// Changes a slot's state, updating the fair-share usage and the index of idle slots.
    pub(super) fn set(&mut self, name: &WorkerId, index: SlotIndex, state: SlotState) {
        let Some(worker) = self.workers.get_mut(name) else {
            return;
        };
        let is_idle =
            state == SlotState::Idle && worker.connection.is_some() && worker.is_schedulable();
        let Some(slot) = worker.slots.get_mut(index.0 as usize) else {
            return;
        };
        let (before, after) = (slot.state.job(), state.job());
        if before != after {
            if let Some(job) = before {
                slot.held_until_ms
                    .retain(|_, until_ms| self.now_ms < *until_ms);
                slot.held_until_ms.insert(job, self.now_ms + HOLD_MS);
                self.shares.release_slot(job);
            }
            if let Some(job) = after {
                self.shares.charge_slot(job);
            }
        }
        slot.state = state;
        let at = (worker.profile, worker.host_number);
        self.index_slot(at, (name, index), is_idle);
    }

    /// Frees a slot if it is still in `state`.
    pub(super) fn free(&mut self, name: &WorkerId, index: SlotIndex, state: &SlotState) {
        if self
            .slot(name, index)
            .is_some_and(|slot| slot.state == *state)
        {
            self.set(name, index, SlotState::Idle);
        }
    }

    /// Records the process id of a slot's executor, and returns whether it is a new process.
    pub(super) fn record_executor(
        &mut self,
        name: &WorkerId,
        index: SlotIndex,
        process: u32,
    ) -> bool {
        let Some(slot) = self
            .workers
            .get_mut(name)
            .and_then(|worker| worker.slots.get_mut(index.0 as usize))
        else {
            return false;
        };
        let is_new = process != 0 && slot.executor != process;
        slot.executor = process;
        if is_new && matches!(slot.state, SlotState::Restarting { .. }) {
            self.set(name, index, SlotState::Idle);
        }
        is_new
    }

    /// Marks a slot as restarting after its executor process exited; `ran` is its rank, if any. A
    /// slot with other work assigned keeps its state, because the next executor runs that work.
    pub(super) fn restart(
        &mut self,
        name: &WorkerId,
        index: SlotIndex,
        now_ms: u64,
        ran: Option<HeldRank>,
    ) {
        let Some(slot) = self
            .workers
            .get_mut(name)
            .and_then(|worker| worker.slots.get_mut(index.0 as usize))
        else {
            return;
        };
        slot.executor = 0;
        let is_free = match &slot.state {
            SlotState::Idle => true,
            SlotState::Rank(held) => ran.as_ref() == Some(held),
            SlotState::Lease(..) | SlotState::Promised(..) | SlotState::Restarting { .. } => false,
        };
        if is_free {
            let until_ms = now_ms + RESTART_MS;
            self.schedule_timer(until_ms);
            self.set(name, index, SlotState::Restarting { until_ms, ran });
        }
    }

    /// Resets the heartbeat timeout of all workers.
    pub(super) fn mark_all_seen(&mut self, now_ms: u64) {
        for worker in self.workers.values_mut() {
            worker.last_seen_ms = now_ms;
        }
    }

    /// Records the address at which other agents can connect to a worker.
    pub(super) fn set_peer_address(&mut self, name: &WorkerId, address: SocketAddr) {
        if let Some(worker) = self.workers.get_mut(name) {
            worker.peer_address = Some(address);
        }
    }

    /// Sets whether a worker is drained, that is, gets no new work.
    pub(super) fn drain(&mut self, name: &WorkerId, is_drained: bool) {
        if let Some(worker) = self.workers.get_mut(name) {
            worker.is_drained = is_drained;
            self.reindex(name);
        }
    }

    /// Updates the index of idle slots after a worker has become schedulable or unschedulable.
    fn reindex(&mut self, name: &WorkerId) {
        let slots = self.by_name(name).map(|worker| worker.slots.clone());
        for (slot, index) in slots.unwrap_or_default().into_iter().zip(0u32..) {
            self.set(name, SlotIndex(index), slot.state);
        }
    }

    /// Frees slots whose executor restart has timed out.
    fn end_restarting(&mut self, now_ms: u64) {
        let is_over = |slot: &Slot| match slot.state {
            SlotState::Restarting { until_ms, .. } => now_ms >= until_ms,
            _ => false,
        };
        let mut over = Vec::new();
        for (name, worker) in &self.workers {
            for (slot, index) in worker.slots.iter().zip(0u32..) {
                if is_over(slot) {
                    over.push((name.clone(), SlotIndex(index)));
                }
            }
        }
        for (name, index) in over {
            self.set(&name, index, SlotState::Idle);
        }
    }

    fn class_number(&self, class: &NumericsClass) -> Option<usize> {
        self.classes.iter().position(|known| known == class)
    }

    /// Returns the idle slots of workers in a numerics class, by host.
    pub(super) fn idle(
        &self,
        class: &NumericsClass,
    ) -> impl Iterator<Item = (&String, &BTreeSet<SlotId>)> {
        let class = self.class_number(class).into_iter();
        let hosts = class.flat_map(|class| self.idle.range((class, 0)..(class + 1, 0)));
        hosts.map(|((_, host), slots)| (&self.hosts[*host].0, slots))
    }

    /// Returns the number of idle slots of a numerics class on one host.
    pub(super) fn idle_on(&self, class: &NumericsClass, host: &str) -> usize {
        let key = self
            .class_number(class)
            .zip(self.host_numbers.get(host).copied());
        let idle = key.and_then(|key| self.idle.get(&key));
        idle.map_or(0, BTreeSet::len)
    }

    /// Returns the number of idle slots on all workers of a numerics class.
    pub(super) fn idle_of(&self, class: &NumericsClass) -> usize {
        let number = self.class_number(class);
        let profiles = self
            .profiles
            .iter()
            .filter(|profile| Some(profile.class) == number);
        profiles.map(|profile| profile.idle).sum()
    }

    /// Returns the distinct numerics classes of the connected workers.
    pub(super) fn classes(&self) -> impl Iterator<Item = &NumericsClass> {
        let classes = self.classes.iter().enumerate();
        classes.filter_map(|(number, class)| {
            let mut profiles = self.profiles.iter();
            let is_here = profiles.any(|profile| profile.class == number && profile.workers > 0);
            is_here.then_some(class)
        })
    }

    /// Returns whether any connected worker provides a kernel.
    pub(super) fn any_runs(&self, kernel: &KernelName) -> bool {
        let mut profiles = self.profiles.iter();
        profiles.any(|profile| profile.workers > 0 && profile.kernels.contains(kernel))
    }

    /// Returns the total number of slots of connected workers.
    pub(super) fn slot_count(&self) -> u32 {
        self.slots
    }

    fn schedule_timer(&mut self, until_ms: u64) {
        let next_timer_ms = self
            .next_timer_ms
            .map_or(until_ms, |next_timer_ms| next_timer_ms.min(until_ms));
        self.next_timer_ms = Some(next_timer_ms);
    }

    /// Ends the worker quarantines, straggler pauses and executor restarts that have expired.
    pub(super) fn expire_timers(&mut self, now_ms: u64) {
        if self
            .next_timer_ms
            .is_none_or(|next_timer_ms| now_ms < next_timer_ms)
        {
            return;
        }
        self.end_restarting(now_ms);
        self.end_quarantines(now_ms);
        let slots = |worker: &Worker| {
            let until_ms = |slot: &Slot| match slot.state {
                SlotState::Restarting { until_ms, .. } => Some(until_ms),
                _ => None,
            };
            worker.slots.iter().filter_map(until_ms).min()
        };
        let of_worker = |worker: &Worker| {
            let own = [
                worker.failures.quarantined_until_ms,
                worker.slowdown.paused_until_ms,
            ];
            own.into_iter().chain([slots(worker)]).flatten().min()
        };
        self.next_timer_ms = self.workers.values().filter_map(of_worker).min();
    }

    /// Returns the number of idle slots in the whole cluster.
    pub(super) fn idle_count(&self) -> usize {
        self.profiles.iter().map(|profile| profile.idle).sum()
    }

    /// Returns whether a worker of this numerics class has an idle slot and can run `kernel`.
    pub(super) fn has_idle_slot_for(&self, class: &NumericsClass, kernel: &KernelName) -> bool {
        let mut profiles = self.profiles.iter().filter(|profile| profile.idle > 0);
        profiles.any(|profile| {
            self.classes[profile.class] == *class && profile.kernels.contains(kernel)
        })
    }

    /// Returns the numerics class with the most idle slots that can run `kernel` and satisfy the
    /// GPU requirement.
    pub(super) fn class_of_most_idle(
        &self,
        kernel: &KernelName,
        need: Option<GpuRequirement>,
    ) -> Option<&NumericsClass> {
        let idle = |class: &&NumericsClass| {
            let number = self.class_number(class);
            let profiles = self.profiles.iter();
            let eligible = profiles.filter(|profile| {
                Some(profile.class) == number && profile.kernels.contains(kernel)
            });
            eligible.map(|profile| profile.idle).sum::<usize>()
        };
        let classes = self
            .classes()
            .filter(|class| class.satisfies(need) && idle(class) > 0);
        classes.max_by_key(idle)
    }

    /// Returns the connected workers of a numerics class that have `kernel`, with their host index.
    pub(super) fn eligible<'a>(
        &'a self,
        class: &NumericsClass,
        kernel: &KernelName,
    ) -> impl Iterator<Item = (&'a WorkerId, &'a Worker, usize)> {
        let is_eligible = |profile: &Profile| {
            self.classes[profile.class] == *class && profile.kernels.contains(kernel)
        };
        let eligible: Vec<bool> = self.profiles.iter().map(is_eligible).collect();
        let workers = self
            .connected()
            .filter(move |(_, worker)| eligible[worker.profile]);
        workers.map(|(name, worker)| (name, worker, worker.host_number))
    }

    /// Returns the size of the host table, an exclusive upper bound of the workers' host indices.
    pub(super) fn host_count(&self) -> usize {
        self.hosts.len()
    }
}
