//! Fake workers that compute synthetic results in simulated time.

use crate::scheduler::ConnectionId;
use evoring_jobs::fake::{KERNELS, compute, corrupt_result, trained};
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::version::build_id;
use evoring_protocol::work::{Assignment, HeldRank, ItemOutcome, Lease, WorkError};
use evoring_protocol::worker::{Hello, RankEvent, RunningWork, WorkerReport};
use evoring_protocol::{ItemIndex, Rank, SlotIndex, WorkerId};
use std::collections::{BTreeMap, VecDeque};

/// Number of steps in every simulated training run, which checkpoints after each quarter.
pub(super) const STEPS: u64 = 100;

/// Configuration of a simulated worker.
#[derive(Debug, Clone)]
pub(crate) struct Spec {
    pub host: &'static str,
    pub class: &'static str,
    pub slots: u32,
    pub item_ms: u64,
    pub training_ms: u64,
    /// Name of a kernel that the worker does not support.
    pub missing_kernel: &'static str,
    /// Error with which every item fails, if set.
    pub item_error: Option<WorkError>,
    /// Result returned for every item, if set.
    pub item_result: Option<Vec<u8>>,
    /// Whether the worker returns wrong item results.
    pub corrupts_results: bool,
    /// Whether the worker's ranks other than rank 0 return a different training result.
    pub disagrees: bool,
    /// Port on which the worker accepts connections for multi-host gangs, or 0 for none.
    pub port: u16,
}

impl Default for Spec {
    fn default() -> Self {
        Self {
            host: "h1",
            class: "cpu",
            slots: 1,
            item_ms: 10,
            training_ms: 2_000,
            missing_kernel: "",
            item_error: None,
            item_result: None,
            corrupts_results: false,
            disagrees: false,
            port: 0,
        }
    }
}

#[derive(Debug, Clone)]
pub(super) enum Task {
    Items {
        lease: Lease,
        assignment: Assignment,
        left: VecDeque<(ItemIndex, Vec<u8>)>,
    },
    Rank {
        held: HeldRank,
        assignment: Assignment,
        step: u64,
    },
}

impl Task {
    /// Returns the lease or rank ID of this simulated task, for the report of an executor exit.
    pub(super) fn ran(&self) -> RunningWork {
        match self {
            Self::Items { lease, .. } => RunningWork::Lease {
                term: lease.term,
                number: lease.number,
            },
            Self::Rank { held, .. } => RunningWork::Rank(held.clone()),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct SimSlot {
    pub(super) queue: VecDeque<Task>,
    /// Time in milliseconds at which the running task completes its next item or training quarter.
    pub(super) due_ms: u64,
    pub(super) is_running: bool,
}

#[derive(Debug)]
pub(crate) struct SimWorker {
    pub(super) spec: Spec,
    pub(super) incarnation: u64,
    pub(super) connection: Option<ConnectionId>,
    pub(super) slots: Vec<SimSlot>,
    pub(super) outbox: BTreeMap<u64, WorkerReport>,
    pub(super) next_sequence: u64,
    pub(super) next_beat_ms: u64,
    /// Whether the worker's reports are held back while it keeps computing.
    pub(super) is_mute: bool,
    pub(super) held_back: Vec<WorkerReport>,
}

/// Builds the message with which a worker reports that an executor process was killed.
pub(crate) fn exited(slot: u32, ran: Option<RunningWork>) -> WorkerReport {
    WorkerReport::ExecutorExited {
        slot: SlotIndex(slot),
        process: 100,
        status: "signal 9".to_owned(),
        last_lines: String::new(),
        running: ran,
    }
}

pub(super) enum Done {
    Item(Lease, ItemOutcome),
    Step(HeldRank, u64),
    Rank(HeldRank, RankEvent),
}

impl SimSlot {
    pub(super) fn stop(&mut self, is_unwanted: impl Fn(&Task) -> bool) {
        if self.queue.front().is_some_and(&is_unwanted) {
            self.is_running = false;
        }
        self.queue.retain(|task| !is_unwanted(task));
    }

    pub(super) fn start(&mut self, now_ms: u64, spec: &Spec) {
        if let (Some(task), false) = (self.queue.front(), self.is_running) {
            self.is_running = true;
            self.due_ms = now_ms
                + match task {
                    Task::Items { .. } => spec.item_ms,
                    Task::Rank { .. } => spec.training_ms / 4,
                };
        }
    }
}

impl SimWorker {
    pub fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    pub(super) fn hello(&self, worker: &WorkerId) -> Hello {
        let tasks = || self.slots.iter().flat_map(|slot| &slot.queue);
        let running = tasks().filter_map(|task| {
            if let Task::Items { lease, .. } = task {
                Some(lease.clone())
            } else {
                None
            }
        });
        let waiting = self.outbox.values().filter_map(|report| match report {
            WorkerReport::Results { lease, .. } => Some(lease.clone()),
            _ => None,
        });
        let ranks = tasks().filter_map(|task| {
            if let Task::Rank { held, .. } = task {
                Some(held.clone())
            } else {
                None
            }
        });
        let ended = self.outbox.values().filter_map(|report| match report {
            WorkerReport::Rank {
                held,
                event: RankEvent::Finished { .. },
                ..
            } => Some(held.clone()),
            _ => None,
        });
        Hello {
            build: build_id(),
            worker: worker.clone(),
            incarnation: self.incarnation,
            process: 10,
            host: self.spec.host.to_owned(),
            slots: self.spec.slots,
            numerics: NumericsClass(self.spec.class.to_owned()),
            kernels: KERNELS
                .into_iter()
                .chain([evoring_jobs::kinds::program::TRAIN])
                .filter(|kernel| kernel.to_string() != self.spec.missing_kernel)
                .collect(),
            metrics: None,
            leases: running.chain(waiting).collect(),
            ranks: ranks.chain(ended).collect(),
        }
    }

    /// Advances a slot and returns the unit of work that it has completed by `now_ms`, if any.
    pub(super) fn step(&mut self, index: usize, now_ms: u64) -> Option<Done> {
        let slot = &mut self.slots[index];
        if !slot.is_running || now_ms < slot.due_ms {
            return None;
        }
        let spec = self.spec.clone();
        let task = slot.queue.front_mut()?;
        let (done, is_over) = match task {
            Task::Items {
                lease,
                assignment,
                left,
            } => {
                let (index, item) = left.pop_front()?;
                let result = match &spec.item_error {
                    Some(error) => Err(error.clone()),
                    None => compute(&assignment.kernel, &assignment.payload, &item).map(|result| {
                        match spec.corrupts_results {
                            true => corrupt_result(&assignment.kernel, result),
                            false => spec.item_result.clone().unwrap_or(result),
                        }
                    }),
                };
                (
                    Done::Item(lease.clone(), ItemOutcome { index, result }),
                    left.is_empty(),
                )
            }
            Task::Rank {
                held,
                step,
                assignment,
            } => {
                *step += STEPS / 4;
                if *step < STEPS {
                    (Done::Step(held.clone(), *step), false)
                } else {
                    let mut result = trained(&assignment.payload);
                    if spec.disagrees && held.rank != Rank(0) {
                        result.push(1);
                    }
                    (
                        Done::Rank(held.clone(), RankEvent::Finished { result }),
                        true,
                    )
                }
            }
        };
        slot.is_running = false;
        if is_over {
            slot.queue.pop_front();
        }
        slot.start(now_ms, &spec);
        Some(done)
    }
}
