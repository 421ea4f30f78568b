//! The agent's sans-IO state machine: it takes an event and the current time, and returns actions.
//!
//! - `AGENT-1`: a report with a sequence number is retained until acknowledged, and resent on every
//!   new connection.
//! - `AGENT-2`: a slot runs one task at a time, in arrival order.
//! - `AGENT-3`: work whose executor dies can be retried: the item or rank in progress is reported
//!   as failed, and items not yet started as lost.
//! - `AGENT-4`: without a coordinator, work continues and reports are buffered.
//! - `AGENT-5`: every report is tagged with a session number and is only sent on that session.
//! - `AGENT-6`: every report fits in a frame, whatever an executor sends.

mod executor;
mod reports;

use super::outbox::Outbox;
use super::work::{Action, Capabilities, Event, Profile, RunningTask, SlotCounts, Work};
use evoring_protocol::SlotIndex;
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::limits::{HELLO_ITEMS, HELLO_LEASES, HELLO_RANKS, WORKER_REPORT_BYTES};
use evoring_protocol::version::build_id;
use evoring_protocol::work::{Assignment, FailureCause, HeldRank, Lease, WorkError};
use evoring_protocol::worker::{
    Hello, ROOT_CAUSE_GRACE_MS, RankEvent, WorkerCommand, WorkerReport,
};
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

/// Delay of the extra heartbeat after a rank is stopped. The coordinator waits for this heartbeat
/// before restarting the gang.
const STOP_HEARTBEAT_DELAY: Duration = Duration::from_millis(ROOT_CAUSE_GRACE_MS + 10);
/// Time that an executor gets to stop a task before it is killed.
const STOP_GRACE: Duration = Duration::from_secs(2);
/// Maximum number of queued tasks per slot.
const MAX_QUEUED_WORK: usize = 8;
/// Byte budget for the list of work leases in the worker's handshake message.
const HELLO_LEASE_BYTES: usize = WORKER_REPORT_BYTES / 2;
/// Upper bounds on a lease's encoded size: the fixed part, and each item.
const LEASE_BYTES: usize = 256;
const LEASED_ITEM_BYTES: usize = 10;
const _: () = assert!(HELLO_LEASE_BYTES / LEASE_BYTES <= HELLO_LEASES);
const _: () = assert!(HELLO_LEASE_BYTES / LEASED_ITEM_BYTES <= HELLO_ITEMS);

#[derive(Debug, Default)]
struct Slot {
    process: u32,
    is_ready: bool,
    /// Time at which the slot's executor reported a panic. It is about to exit.
    dying_since: Option<Duration>,
    running: Option<RunningTask>,
    queue: VecDeque<Work>,
    deaths: VecDeque<Duration>,
}

/// State machine of an agent.
#[derive(Debug)]
pub struct Core {
    profile: Profile,
    capabilities: Capabilities,
    slots: Vec<Slot>,
    outbox: Outbox,
    /// Finished training ranks whose result files are still being uploaded to the blob store.
    storing: Vec<HeldRank>,
    next_task: u64,
    /// Sequence number of the latest connection to a coordinator.
    session: u64,
    has_session: bool,
    heartbeat: Duration,
    next_heartbeat: Duration,
    actions: Vec<Action>,
}

impl Core {
    /// Creates the agent's state machine. The first actions that it returns start the executors.
    pub fn new(profile: Profile) -> Self {
        let slots: Vec<Slot> = (0..profile.slots).map(|_| Slot::default()).collect();
        let start = |slot| Action::Start {
            slot: SlotIndex(slot),
            wait: Duration::ZERO,
        };
        Self {
            actions: (0..profile.slots).map(start).collect(),
            profile,
            capabilities: None,
            slots,
            outbox: Outbox::default(),
            storing: Vec::new(),
            next_task: 1,
            session: 0,
            has_session: false,
            heartbeat: Duration::from_secs(1),
            next_heartbeat: Duration::ZERO,
        }
    }

    /// Returns whether an executor has reported its capabilities, which connecting requires.
    pub fn can_connect(&self) -> bool {
        self.capabilities.is_some()
    }

    /// Returns whether the agent is connected and the coordinator has accepted its handshake.
    pub fn has_session(&self) -> bool {
        self.has_session
    }

    /// Counts the worker's slots that are ready, running map items, and running training ranks.
    pub fn slot_counts(&self) -> SlotCounts {
        let running = self.slots.iter().filter_map(|slot| slot.running.as_ref());
        let (ranks, items): (Vec<_>, Vec<_>) =
            running.partition(|running| matches!(running.work, Work::Rank { .. }));
        SlotCounts {
            ready: self.slots.iter().filter(|slot| slot.is_ready).count(),
            items: items.len(),
            ranks: ranks.len(),
        }
    }

    /// Returns the number of reports that the coordinator has not yet acknowledged.
    pub fn outbox_len(&self) -> usize {
        self.outbox.len()
    }

    /// Returns whether a slot is still running `task`.
    pub fn has_task(&self, task: u64) -> bool {
        let mut running = self.slots.iter().filter_map(|slot| slot.running.as_ref());
        running.any(|running| running.task == task)
    }

    /// Feeds one event to the agent's state machine and returns the I/O actions to perform.
    pub fn handle(&mut self, event: Event, now: Duration) -> Vec<Action> {
        match event {
            Event::Connected { session } => {
                (self.session, self.has_session) = (session, false);
                self.send_hello();
            }
            Event::Disconnected => self.has_session = false,
            Event::PeerUnreachable { address } if self.has_session => {
                self.send(WorkerReport::PeerUnreachable { address });
            }
            Event::PeerUnreachable { .. } => {}
            Event::Command(command) => self.command(command, now),
            Event::ExecutorStarted { slot, process } => {
                if let Some(slot) = self.slots.get_mut(slot.0 as usize) {
                    slot.process = process;
                }
            }
            Event::Report { slot, report } => self.on_executor_report(slot, report, now),
            Event::ExecutorExited {
                slot,
                process,
                status,
                last_lines,
            } => {
                let exit = executor::Exit {
                    slot,
                    process,
                    status: &status,
                    last_lines,
                };
                self.executor_exited(exit, now);
            }
            Event::RestartDue { slot } => self.actions.push(Action::Start {
                slot,
                wait: Duration::ZERO,
            }),
            Event::Prepared {
                slot,
                process,
                command,
            } => self.on_prepared(slot, process, command),
            Event::PrepareFailed { task, error } => self.on_prepare_failed(task, error),
            Event::Stored { purpose, outcome } => self.on_stored(purpose, outcome),
            Event::Tick => self.tick(now),
        }
        std::mem::take(&mut self.actions)
    }

    fn send_hello(&mut self) {
        let Some((numerics, kernels)) = self.capabilities.clone() else {
            return;
        };
        let leases = self.held_leases();
        let hello = Hello {
            build: build_id(),
            worker: self.profile.worker.clone(),
            incarnation: self.profile.incarnation,
            process: self.profile.process,
            host: self.profile.host.clone(),
            slots: self.profile.slots,
            numerics,
            kernels,
            metrics: self.profile.metrics,
            leases,
            ranks: self.held_ranks(),
        };
        self.send(WorkerReport::Hello(hello));
    }

    /// Iterates over the work of all slots, with each slot's running work before its queue.
    fn all_work(&self) -> impl Iterator<Item = &Work> {
        self.slots.iter().flat_map(|slot| {
            slot.running
                .iter()
                .map(|running| &running.work)
                .chain(&slot.queue)
        })
    }

    /// Returns the leases to declare when connecting to a coordinator: running and queued ones,
    /// then those with unacknowledged results, up to a size limit. Items of omitted leases are
    /// reassigned, but their results are still delivered.
    fn held_leases(&mut self) -> Vec<Lease> {
        let running = self.all_work().filter_map(|work| match work {
            Work::Items { lease, .. } => Some(lease),
            Work::Rank { .. } => None,
        });
        let reported = self.outbox.reports().filter_map(|report| match report {
            WorkerReport::Results { lease, .. } => Some(lease),
            _ => None,
        });
        let (mut known, mut bytes) = (BTreeSet::new(), 0);
        let leases: Vec<Lease> = running
            .chain(reported)
            .filter(|lease| known.insert((lease.term, lease.number)))
            .take_while(|lease| {
                bytes += LEASE_BYTES + lease.items.len() * LEASED_ITEM_BYTES;
                bytes <= HELLO_LEASE_BYTES
            })
            .cloned()
            .collect();
        if bytes > HELLO_LEASE_BYTES {
            self.actions.push(Action::Log(format!(
                "hello truncated: only {} of this worker's leases fit",
                leases.len()
            )));
        }
        leases
    }

    /// Returns the training ranks to declare when connecting to a coordinator: running, queued, or
    /// with an unacknowledged result, up to `HELLO_RANKS`.
    fn held_ranks(&self) -> Vec<HeldRank> {
        let running = self.all_work().filter_map(|work| match work {
            Work::Rank { held, .. } => Some(held),
            Work::Items { .. } => None,
        });
        let reported = self.outbox.reports().filter_map(|report| match report {
            WorkerReport::Rank {
                held,
                event: RankEvent::Finished { .. },
                ..
            } => Some(held),
            _ => None,
        });
        let mut ranks: Vec<HeldRank> = running
            .chain(&self.storing)
            .chain(reported)
            .cloned()
            .collect();
        ranks.sort();
        ranks.dedup();
        ranks.truncate(HELLO_RANKS);
        ranks
    }

    fn command(&mut self, command: WorkerCommand, now: Duration) {
        match command {
            WorkerCommand::Welcome {
                heartbeat_ms,
                blobs,
                leases_to_keep,
                ranks_to_keep,
                ..
            } => {
                self.heartbeat = Duration::from_millis(heartbeat_ms.clamp(10, 60_000));
                self.actions.push(Action::SetBlobStore(blobs));
                self.on_welcome(&leases_to_keep, &ranks_to_keep, now);
            }
            WorkerCommand::Refuse(error) if error.code.can_retry() => {
                self.actions.push(Action::Log(format!(
                    "the coordinator refused this worker temporarily: {error}"
                )));
            }
            WorkerCommand::Refuse(error) => {
                self.actions.push(Action::Exit {
                    message: format!("the coordinator refused this worker: {error}"),
                    is_config_error: true,
                });
            }
            WorkerCommand::Grant {
                lease,
                assignment,
                items,
            } => self.grant(lease, assignment, items),
            WorkerCommand::StartRank {
                held,
                roster,
                assignment,
            } => {
                let work = Work::Rank {
                    held: held.clone(),
                    roster,
                    assignment,
                    hosts: Vec::new(),
                };
                self.start_rank(held, work, now);
            }
            WorkerCommand::StartRankAcrossHosts {
                held,
                roster,
                assignment,
                hosts,
            } => {
                let work = Work::Rank {
                    held: held.clone(),
                    roster,
                    assignment,
                    hosts,
                };
                self.start_rank(held, work, now);
            }
            WorkerCommand::StopRank { held: stopped } => {
                // Send a heartbeat early: the gang's next roster waits for any failure report about
                // this one.
                self.next_heartbeat = self.next_heartbeat.min(now + STOP_HEARTBEAT_DELAY);
                self.stop_where(
                    now,
                    |work| matches!(work, Work::Rank { held, .. } if *held == stopped),
                );
            }
            WorkerCommand::StopLease { term, number } => self.stop_where(now, |work| {
                matches!(work, Work::Items { lease, .. } if (lease.term, lease.number) == (term, number))
            }),
            // The session task finds the leader; running work continues (AGENT-4).
            WorkerCommand::NotLeader { .. } => {}
            WorkerCommand::Acknowledge { sequence } => {
                self.outbox.acknowledge(sequence);
                self.flush_outbox();
            }
        }
    }

    /// Handles the coordinator's handshake reply: resends buffered reports and stops work that the
    /// coordinator no longer wants.
    fn on_welcome(
        &mut self,
        leases_to_keep: &[(evoring_protocol::Term, u64)],
        ranks_to_keep: &[HeldRank],
        now: Duration,
    ) {
        self.has_session = true;
        if let Some(address) = self.profile.link_address {
            self.send(WorkerReport::LinkAddress { address });
        }
        self.next_heartbeat = now;
        self.outbox.rewind();
        self.flush_outbox();
        self.stop_where(now, |work| match work {
            Work::Items { lease, .. } => !leases_to_keep.contains(&(lease.term, lease.number)),
            Work::Rank { held, .. } => !ranks_to_keep.contains(held),
        });
        self.tick(now);
    }

    /// Queues a rank, first stopping ranks of earlier starts of its gang, whose stop may be lost.
    fn start_rank(&mut self, held: HeldRank, work: Work, now: Duration) {
        self.stop_where(now, |work| {
            matches!(work, Work::Rank { held: old, .. }
                if (old.job, old.demand) == (held.job, held.demand) && old.roster < held.roster)
        });
        self.enqueue(held.slot, work);
    }

    fn grant(&mut self, lease: Lease, assignment: Assignment, items: Vec<Vec<u8>>) {
        if items.len() != lease.items.len() {
            let line = format!(
                "ignoring a lease of {} items that came with {} payloads",
                lease.items.len(),
                items.len()
            );
            self.actions.push(Action::Log(line));
            return;
        }
        let pending = lease.items.iter().map(|item| item.index).collect();
        self.enqueue(
            lease.slot,
            Work::Items {
                lease,
                assignment,
                items,
                pending,
            },
        );
    }

    fn enqueue(&mut self, index: SlotIndex, work: Work) {
        let is_known = self.all_work().any(|known| match (known, &work) {
            (Work::Items { lease: a, .. }, Work::Items { lease: b, .. }) => {
                (a.term, a.number) == (b.term, b.number)
            }
            (Work::Rank { held: a, .. }, Work::Rank { held: b, .. }) => a == b,
            _ => false,
        });
        match self.slots.get_mut(index.0 as usize) {
            Some(slot) if !is_known && slot.queue.len() < MAX_QUEUED_WORK => {
                slot.queue.push_back(work);
                self.start_next(index);
            }
            Some(_) if is_known => {}
            _ => {
                let message = format!(
                    "worker {}: slot {index} cannot take more work",
                    self.profile.worker
                );
                self.fail(
                    work,
                    WorkError {
                        message,
                        cause: FailureCause::Lost,
                    },
                );
            }
        }
    }

    /// Starts the slot's next queued work if its executor is ready and idle.
    fn start_next(&mut self, index: SlotIndex) {
        let Some(slot) = self.slots.get_mut(index.0 as usize) else {
            return;
        };
        if !slot.is_ready || slot.running.is_some() {
            return;
        }
        let Some(work) = slot.queue.pop_front() else {
            return;
        };
        let task = self.next_task;
        self.next_task += 1;
        slot.running = Some(RunningTask {
            task,
            work: work.clone(),
            is_delivered: false,
            has_panicked: false,
            has_reported_panic: false,
            stopping_since: None,
        });
        let process = slot.process;
        if let Work::Rank { held, .. } = &work {
            let held = held.clone();
            self.rank_event(held, RankEvent::Started);
        }
        self.actions.push(Action::Run {
            slot: index,
            process,
            task,
            work: Box::new(work),
        });
    }

    /// Stops running work and drops queued work that matches `is_unwanted`. Work not yet sent to
    /// the executor is discarded, which frees the slot immediately.
    fn stop_where(&mut self, now: Duration, is_unwanted: impl Fn(&Work) -> bool) {
        let mut free = Vec::new();
        for (index, slot) in (0u32..).map(SlotIndex).zip(&mut self.slots) {
            slot.queue.retain(|work| !is_unwanted(work));
            let Some(running) = &mut slot.running else {
                continue;
            };
            if running.stopping_since.is_some() || !is_unwanted(&running.work) {
                continue;
            }
            #[cfg(evoring_injected_bugs)]
            if is_injected(InjectedBug::StartsBeforeStopped) {
                running.is_delivered = false;
            }
            if running.is_delivered {
                running.stopping_since = Some(now);
                let task = running.task;
                self.actions.push(Action::Stop { slot: index, task });
            } else {
                slot.running = None;
                free.push(index);
            }
        }
        free.into_iter().for_each(|index| self.start_next(index));
    }

    fn tick(&mut self, now: Duration) {
        for (index, slot) in self.slots.iter_mut().enumerate() {
            let stopping = slot
                .running
                .as_mut()
                .map(|running| &mut running.stopping_since);
            let mut is_overdue = false;
            for since in [stopping, Some(&mut slot.dying_since)]
                .into_iter()
                .flatten()
                .flatten()
            {
                if now.saturating_sub(*since) > STOP_GRACE {
                    // Restart the timer so that the kill is not repeated on every tick.
                    *since = now;
                    is_overdue = true;
                }
            }
            if is_overdue {
                self.actions.push(Action::Kill {
                    slot: SlotIndex(index as u32),
                });
            }
        }
        if self.has_session && now >= self.next_heartbeat {
            self.next_heartbeat = now + self.heartbeat;
            self.heartbeat_now();
        }
    }
}
