//! Workers and their slots.

mod health;

use super::ConnectionId;
use super::shares::Shares;
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::numerics::{GpuNeed, NumericsClass};
use evoring_protocol::work::{HeldRank, KernelName};
use evoring_protocol::worker::Hello;
use evoring_protocol::{DemandId, JobId, SlotIndex, Term, WorkerId};
pub(super) use health::FAILURES_IN_ROW;
pub use health::{Failures, Pace, Unreached};
use indexmap::IndexMap;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

/// An executor that ended is back after this, or its slot is used all the same.
const RESTART_MS: u64 = 10_000;

/// Agents of one name that are remembered.
const REPLACED: usize = 8;
/// What an earlier job has just used is not given to a later job's gang for so long: between two steps
/// of its search, and while its last items run, a job has less to do than it will have in a moment, and a
/// gang holds its slots for hours.
const KEPT_MS: u64 = 5_000;

/// State of a slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SlotState {
    /// Nothing.
    Idle,
    /// It runs a job's lease of this name.
    Lease(JobId, Term, u64),
    /// A roster with it is proposed.
    Promised(JobId, DemandId),
    /// It runs a rank.
    Rank(HeldRank),
    /// Its executor ended and is being started again.
    Restarting {
        /// When it counts as back.
        until_ms: u64,
        /// The rank that the executor ran; its gang's end is on its way.
        ran: Option<HeldRank>,
    },
}

impl SlotState {
    /// The job that it computes for.
    pub(super) fn job(&self) -> Option<JobId> {
        match self {
            Self::Lease(job, ..) | Self::Promised(job, _) => Some(*job),
            Self::Rank(held) => Some(held.job),
            Self::Restarting { ran, .. } => ran.as_ref().map(|held| held.job),
            Self::Idle => None,
        }
    }
}

/// A slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slot {
    /// Process id of the executor; 0 = not known or starting.
    pub executor: u32,
    /// Its state.
    pub state: SlotState,
    /// Jobs that ran here lately, and until when gangs of later ones keep away.
    kept: BTreeMap<JobId, u64>,
}

impl Slot {
    fn new() -> Self {
        Self {
            executor: 0,
            state: SlotState::Idle,
            kept: BTreeMap::new(),
        }
    }

    /// Jobs for which the slot is kept at this time.
    pub(super) fn kept_for(&self, now_ms: u64) -> impl Iterator<Item = JobId> {
        let kept = self.kept.iter();
        kept.filter(move |(_, until_ms)| now_ms < **until_ms)
            .map(|(job, _)| *job)
    }
}

/// A worker.
#[derive(Debug, Clone, PartialEq)]
pub struct Worker {
    /// Its connection, while there is one.
    pub connection: Option<ConnectionId>,
    /// Random number of its process.
    pub incarnation: u64,
    /// Process id.
    pub process: u32,
    /// Host.
    pub host: String,
    /// Class.
    pub numerics: NumericsClass,
    /// What its executors can run.
    pub kernels: BTreeSet<KernelName>,
    /// Where it serves metrics.
    pub metrics: Option<SocketAddr>,
    /// Slots.
    pub slots: Vec<Slot>,
    /// Positions of its ability and host.
    ability: usize,
    host_number: usize,
    /// Monotonic time of the last message.
    pub heard_ms: u64,
    /// What failed here in a row.
    pub failures: Failures,
    /// How fast it is.
    pub pace: Pace,
    /// It gets nothing new.
    pub is_drained: bool,
    /// Where other agents reach it: its ranks can train with theirs.
    pub listens: Option<SocketAddr>,
    /// Whether other agents reach it there.
    pub unreached: Unreached,
    /// Incarnations of the same name whose place others took, the latest first.
    pub replaced: VecDeque<u64>,
}

impl Worker {
    /// Whether its ranks can train with those of other hosts.
    pub(super) fn is_linked(&self, now_ms: u64) -> bool {
        self.listens.is_some() && self.unreached.until_ms <= now_ms
    }

    /// Whether it may get something new.
    pub(super) fn is_open(&self) -> bool {
        let is_aside = self.pace.aside_until_ms.is_some();
        self.failures.quarantined_until_ms.is_none() && !is_aside && !self.is_drained
    }
}

/// What workers can do that have the same class and kernels.
#[derive(Debug)]
struct Ability {
    class: usize,
    kernels: BTreeSet<KernelName>,
    /// Connected workers.
    workers: usize,
    /// Their idle slots.
    idle: usize,
}

/// All workers that this leader has seen.
#[derive(Debug, Default)]
pub(super) struct Workers {
    /// Sorted by name.
    workers: IndexMap<WorkerId, Worker>,
    connections: IndexMap<ConnectionId, WorkerId>,
    /// What workers can do; they name it by its position, as they do with hosts and classes.
    abilities: Vec<Ability>,
    classes: Vec<NumericsClass>,
    /// With the number of connected workers; a position without any is given again.
    hosts: Vec<(String, usize)>,
    /// Positions in `hosts`.
    host_numbers: BTreeMap<String, usize>,
    /// Idle slots of connected workers, by class and host; no set is empty.
    idle: BTreeMap<(usize, usize), BTreeSet<(WorkerId, SlotIndex)>>,
    /// Owners and jobs that use the slots, or wait for some.
    pub(super) shares: Shares,
    /// Slots of connected workers.
    slots: u32,
    /// Workers or slots wait for a time to pass; none before this one.
    due_ms: Option<u64>,
    /// Monotonic time of the current event.
    pub(super) now_ms: u64,
}

/// Puts something at a position, which is at most one behind the last.
fn put<T>(all: &mut Vec<T>, position: usize, item: T) {
    match all.get_mut(position) {
        Some(place) => *place = item,
        None => all.push(item),
    }
}

impl Workers {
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

    /// Whether the executors of a worker can run this.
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

    pub(super) fn heard(&mut self, connection: ConnectionId, now_ms: u64) {
        if let Some(worker) = self
            .connections
            .get(&connection)
            .and_then(|name| self.workers.get_mut(name))
        {
            worker.heard_ms = now_ms;
        }
    }

    /// Connections of workers that were last heard before `since_ms`.
    pub(super) fn silent_since(&self, since_ms: u64) -> Vec<ConnectionId> {
        self.workers
            .values()
            .filter(|worker| worker.heard_ms < since_ms)
            .filter_map(|worker| worker.connection)
            .collect()
    }

    /// Takes a worker up with idle slots; whatever it was before is forgotten.
    pub(super) fn connect(&mut self, connection: ConnectionId, hello: &Hello, now_ms: u64) {
        self.disconnect(&hello.worker);
        let mut replaced = VecDeque::new();
        if let Some(old) = self.workers.get_mut(&hello.worker) {
            replaced = std::mem::take(&mut old.replaced);
            if old.incarnation != hello.incarnation {
                replaced.truncate(REPLACED - 1);
                replaced.push_front(old.incarnation);
            }
        }
        let slots = (0..hello.slots).map(|_| Slot::new()).collect();
        let kernels: BTreeSet<KernelName> = hello.kernels.iter().cloned().collect();
        let ability = self.ability(&hello.numerics, &kernels);
        self.abilities[ability].workers += 1;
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
            ability,
            host_number,
            heard_ms: now_ms,
            failures: Failures::default(),
            pace: Pace::default(),
            is_drained: false,
            listens: None,
            unreached: Unreached::default(),
            replaced,
        };
        self.workers.insert_sorted(hello.worker.clone(), worker);
        self.connections.insert(connection, hello.worker.clone());
        #[cfg(evoring_injected_bugs)]
        if is_injected(InjectedBug::UnlinkedWorkerSpansHosts) {
            self.listens(&hello.worker, ([10, 0, 0, 1], 7_402).into());
        }
        for slot in 0..hello.slots {
            self.set(&hello.worker, SlotIndex(slot), SlotState::Idle);
        }
    }

    /// Forgets a worker's connection; its slots do nothing any more.
    pub(super) fn disconnect(&mut self, name: &WorkerId) {
        let Some(worker) = self.workers.get_mut(name) else {
            return;
        };
        if let Some(connection) = worker.connection.take() {
            self.connections.swap_remove(&connection);
            self.abilities[worker.ability].workers -= 1;
            self.hosts[worker.host_number].1 -= 1;
            self.slots -= worker.slots.len() as u32;
        }
        for slot in &mut worker.slots {
            if let Some(job) = std::mem::replace(slot, Slot::new()).state.job() {
                self.shares.leaves_slot(job);
            }
        }
        let at = (worker.ability, worker.host_number);
        for index in 0..worker.slots.len() as u32 {
            self.note(at, (name, SlotIndex(index)), false);
        }
    }

    /// Position of an ability; there are few, as many as builds and machines differ.
    fn ability(&mut self, class: &NumericsClass, kernels: &BTreeSet<KernelName>) -> usize {
        let is_used = |number: usize| {
            let mut abilities = self.abilities.iter();
            abilities.any(|ability| ability.class == number && ability.workers > 0)
        };
        let known = self.classes.iter().position(|known| known == class);
        let free = || (0..self.classes.len()).find(|number| !is_used(*number));
        let number = known.or_else(free).unwrap_or(self.classes.len());
        put(&mut self.classes, number, class.clone());
        let is_it = |known: &Ability| known.class == number && known.kernels == *kernels;
        if let Some(known) = self.abilities.iter().position(is_it) {
            return known;
        }
        let free = self
            .abilities
            .iter()
            .position(|ability| ability.workers == 0);
        let ability = free.unwrap_or(self.abilities.len());
        let new = Ability {
            class: number,
            kernels: kernels.clone(),
            workers: 0,
            idle: 0,
        };
        put(&mut self.abilities, ability, new);
        ability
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

    /// Keeps the sets of idle slots and their numbers.
    fn note(
        &mut self,
        (ability, host): (usize, usize),
        (worker, slot): (&WorkerId, SlotIndex),
        is_idle: bool,
    ) {
        let ability = &mut self.abilities[ability];
        let key = (ability.class, host);
        if is_idle {
            let idle = self.idle.entry(key).or_default();
            ability.idle += usize::from(idle.insert((worker.clone(), slot)));
        } else if let Some(idle) = self.idle.get_mut(&key)
            && idle.remove(&(worker.clone(), slot))
        {
            ability.idle -= 1;
            if idle.is_empty() {
                self.idle.remove(&key);
            }
        }
    }

    pub(super) fn slot(&self, worker: &WorkerId, slot: SlotIndex) -> Option<&Slot> {
        self.workers.get(worker)?.slots.get(slot.0 as usize)
    }

    /// Changes the state of a slot.
    pub(super) fn set(&mut self, name: &WorkerId, index: SlotIndex, state: SlotState) {
        let Some(worker) = self.workers.get_mut(name) else {
            return;
        };
        let is_idle = state == SlotState::Idle && worker.connection.is_some() && worker.is_open();
        let Some(slot) = worker.slots.get_mut(index.0 as usize) else {
            return;
        };
        let (before, after) = (slot.state.job(), state.job());
        if before != after {
            if let Some(job) = before {
                slot.kept.retain(|_, until_ms| self.now_ms < *until_ms);
                slot.kept.insert(job, self.now_ms + KEPT_MS);
                self.shares.leaves_slot(job);
            }
            if let Some(job) = after {
                self.shares.takes_slot(job);
            }
        }
        slot.state = state;
        let at = (worker.ability, worker.host_number);
        self.note(at, (name, index), is_idle);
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

    /// Notes an executor's process; true if it is a new one.
    pub(super) fn executor(&mut self, name: &WorkerId, index: SlotIndex, process: u32) -> bool {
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

    /// Notes that an executor ended, which ran a rank perhaps. A slot that is booked for other work
    /// stays so: the agent keeps that work until the next executor is there.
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
            self.wait_until(until_ms);
            self.set(name, index, SlotState::Restarting { until_ms, ran });
        }
    }

    /// All connected workers count as heard now.
    pub(super) fn all_heard(&mut self, now_ms: u64) {
        for worker in self.workers.values_mut() {
            worker.heard_ms = now_ms;
        }
    }

    /// Notes where other agents reach a worker.
    pub(super) fn listens(&mut self, name: &WorkerId, address: SocketAddr) {
        if let Some(worker) = self.workers.get_mut(name) {
            worker.listens = Some(address);
        }
    }

    /// Gives a worker nothing new, or ends that.
    pub(super) fn drain(&mut self, name: &WorkerId, is_drained: bool) {
        if let Some(worker) = self.workers.get_mut(name) {
            worker.is_drained = is_drained;
            self.set_again(name);
        }
    }

    /// Notes anew which slots of a worker are idle.
    fn set_again(&mut self, name: &WorkerId) {
        let slots = self.by_name(name).map(|worker| worker.slots.clone());
        for (slot, index) in slots.unwrap_or_default().into_iter().zip(0u32..) {
            self.set(name, SlotIndex(index), slot.state);
        }
    }

    /// Frees slots whose waiting time is over.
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

    /// Idle slots of a class, host by host.
    pub(super) fn idle(
        &self,
        class: &NumericsClass,
    ) -> impl Iterator<Item = (&String, &BTreeSet<(WorkerId, SlotIndex)>)> {
        let class = self.class_number(class).into_iter();
        let hosts = class.flat_map(|class| self.idle.range((class, 0)..(class + 1, 0)));
        hosts.map(|((_, host), slots)| (&self.hosts[*host].0, slots))
    }

    /// Number of idle slots of a class on one host.
    pub(super) fn idle_on(&self, class: &NumericsClass, host: &str) -> usize {
        let key = self
            .class_number(class)
            .zip(self.host_numbers.get(host).copied());
        let idle = key.and_then(|key| self.idle.get(&key));
        idle.map_or(0, BTreeSet::len)
    }

    /// Number of idle slots of a class.
    pub(super) fn idle_of(&self, class: &NumericsClass) -> usize {
        let number = self.class_number(class);
        let abilities = self
            .abilities
            .iter()
            .filter(|ability| Some(ability.class) == number);
        abilities.map(|ability| ability.idle).sum()
    }

    /// Classes of connected workers.
    pub(super) fn classes(&self) -> impl Iterator<Item = &NumericsClass> {
        let classes = self.classes.iter().enumerate();
        classes.filter_map(|(number, class)| {
            let mut abilities = self.abilities.iter();
            let is_here = abilities.any(|ability| ability.class == number && ability.workers > 0);
            is_here.then_some(class)
        })
    }

    /// Whether a connected worker can run this.
    pub(super) fn any_runs(&self, kernel: &KernelName) -> bool {
        let mut abilities = self.abilities.iter();
        abilities.any(|ability| ability.workers > 0 && ability.kernels.contains(kernel))
    }

    /// Number of all slots that are connected.
    pub(super) fn slot_count(&self) -> u32 {
        self.slots
    }

    fn wait_until(&mut self, until_ms: u64) {
        let due_ms = self.due_ms.map_or(until_ms, |due_ms| due_ms.min(until_ms));
        self.due_ms = Some(due_ms);
    }

    /// Ends what waited for a time that has passed.
    pub(super) fn end_waits(&mut self, now_ms: u64) {
        if self.due_ms.is_none_or(|due_ms| now_ms < due_ms) {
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
                worker.pace.aside_until_ms,
            ];
            own.into_iter().chain([slots(worker)]).flatten().min()
        };
        self.due_ms = self.workers.values().filter_map(of_worker).min();
    }

    /// Number of idle slots of any class.
    pub(super) fn idle_count(&self) -> usize {
        self.abilities.iter().map(|ability| ability.idle).sum()
    }

    /// Whether some idle slot of a class can run a kernel.
    pub(super) fn is_able(&self, class: &NumericsClass, kernel: &KernelName) -> bool {
        let mut abilities = self.abilities.iter().filter(|ability| ability.idle > 0);
        abilities.any(|ability| {
            self.classes[ability.class] == *class && ability.kernels.contains(kernel)
        })
    }

    /// Class of some idle slot that can run a kernel and has the GPU that is needed, the one with the most of
    /// them.
    pub(super) fn class_of_most_idle(
        &self,
        kernel: &KernelName,
        need: Option<GpuNeed>,
    ) -> Option<&NumericsClass> {
        let idle = |class: &&NumericsClass| {
            let number = self.class_number(class);
            let abilities = self.abilities.iter();
            let able = abilities.filter(|ability| {
                Some(ability.class) == number && ability.kernels.contains(kernel)
            });
            able.map(|ability| ability.idle).sum::<usize>()
        };
        let classes = self
            .classes()
            .filter(|class| class.has(need) && idle(class) > 0);
        classes.max_by_key(idle)
    }

    /// Connected workers of a class that can run a kernel, with the positions of their hosts.
    pub(super) fn able<'a>(
        &'a self,
        class: &NumericsClass,
        kernel: &KernelName,
    ) -> impl Iterator<Item = (&'a WorkerId, &'a Worker, usize)> {
        let is_able = |ability: &Ability| {
            self.classes[ability.class] == *class && ability.kernels.contains(kernel)
        };
        let able: Vec<bool> = self.abilities.iter().map(is_able).collect();
        let workers = self
            .connected()
            .filter(move |(_, worker)| able[worker.ability]);
        workers.map(|(name, worker)| (name, worker, worker.host_number))
    }

    /// Number of hosts that were ever seen.
    pub(super) fn host_count(&self) -> usize {
        self.hosts.len()
    }
}
