//! Batches state-machine commands into Raft log entries.

use super::Ticket;
use crate::scheduler::{ConnectionId, Now};
use crate::state::{BatchEncoder, Command, ItemReport};
use std::collections::BTreeMap;

/// Milliseconds for which item results are collected to share one Raft log entry and its fsync. If
/// no entry is in flight, they are proposed immediately.
pub const BATCH_MS: u64 = 5;
/// Maximum number of Raft log entries proposed but not yet applied. Further commands are queued for
/// the next entry.
pub const MAX_IN_FLIGHT: usize = 6;
/// Maximum number of commands batched into one Raft log entry.
const BATCH_COMMANDS: usize = 4_096;
/// Maximum bytes of commands per entry, so that it fits in one Raft message. A single command may
/// exceed it.
const BATCH_BYTES: usize = 1 << 20;
/// Maximum bytes of item results in one log command; larger reports are split.
const PART_BYTES: usize = 512 << 10;

/// The worker or client to notify once a command in the Raft log is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Waiter {
    /// No client or worker is waiting for the command to be applied.
    None,
    /// A worker, waiting for the acknowledgment of the report with this sequence number.
    Worker(ConnectionId, u64),
    /// A client, waiting for the reply to its request.
    Client(Ticket),
}

/// A command for the Raft log, and the worker or client waiting for it to be applied.
#[derive(Debug)]
struct Proposal {
    /// Sequence number that keeps commands in order when Raft refuses and they are requeued.
    number: u64,
    command: Command,
    waiter: Waiter,
}

/// Commands that are queued for the Raft log, or proposed to it but not yet applied.
#[derive(Debug, Default)]
pub(super) struct Proposals {
    /// Commands not yet proposed to the Raft log, in order of arrival.
    waiting: Vec<Proposal>,
    last_number: u64,
    /// Monotonic time in milliseconds at which the oldest queued command arrived.
    since_ms: u64,
    is_urgent: bool,
    /// Whether Raft refused the last proposed entry. The retry then waits for the batching window,
    /// to avoid another immediate refusal.
    was_refused: bool,
    in_flight: BTreeMap<u64, Vec<Proposal>>,
    last_token: u64,
}

/// Returns whether a command is proposed to Raft without waiting to be batched, because a user,
/// driver or gang is waiting for it.
fn is_urgent(command: &Command) -> bool {
    !matches!(
        command,
        Command::RecordItems { .. } | Command::BlobStored { .. } | Command::AdmitWorker { .. }
    )
}

/// Splits a command with many item results into commands that each fit in one Raft log entry. Error
/// messages count toward the size.
fn split_command(command: Command) -> Vec<Command> {
    let Command::RecordItems {
        job,
        demand,
        outcomes,
    } = command
    else {
        return vec![command];
    };
    let size = |report: &ItemReport| match &report.outcome {
        Ok(result) => 32 + result.len(),
        Err(error) => 32 + error.message.len(),
    };
    let mut parts: Vec<Vec<ItemReport>> = vec![Vec::new()];
    let mut bytes = 0;
    for report in outcomes {
        bytes += size(&report);
        if bytes > PART_BYTES {
            bytes = size(&report);
            parts.push(Vec::new());
        }
        if let Some(part) = parts.last_mut() {
            part.push(report);
        }
    }
    let part = |outcomes| Command::RecordItems {
        job,
        demand,
        outcomes,
    };
    parts.into_iter().map(part).collect()
}

impl Proposals {
    pub(super) fn add(&mut self, command: Command, waiter: Waiter, now: Now) {
        if self.waiting.is_empty() {
            self.since_ms = now.mono_ms;
        }
        self.is_urgent |= is_urgent(&command);
        let parts = split_command(command);
        let last = parts.len() - 1;
        for (part, command) in parts.into_iter().enumerate() {
            // Only the last part notifies the waiter, since it is applied last.
            let waiter = if part == last { waiter } else { Waiter::None };
            self.last_number += 1;
            self.waiting.push(Proposal {
                number: self.last_number,
                command,
                waiter,
            });
        }
    }

    /// Returns the monotonic time in milliseconds by which the queued commands should be proposed.
    pub(super) fn deadline_ms(&self) -> Option<u64> {
        let can_go = !self.waiting.is_empty() && self.in_flight.len() < MAX_IN_FLIGHT;
        can_go.then_some(self.since_ms + BATCH_MS)
    }

    /// Batches queued commands into a Raft log entry, if one is due; returns its ID and bytes.
    pub(super) fn take_batch(
        &mut self,
        now: Now,
        time_ms: u64,
        version: u16,
    ) -> Option<(u64, Vec<u8>)> {
        let is_due = self.is_urgent
            || self.in_flight.is_empty() && !self.was_refused
            || self
                .deadline_ms()
                .is_some_and(|deadline| now.mono_ms >= deadline);
        if self.waiting.is_empty() || self.in_flight.len() >= MAX_IN_FLIGHT || !is_due {
            return None;
        }
        let mut entry = BatchEncoder::default();
        let commands = self.waiting.iter().take(BATCH_COMMANDS);
        let fitting = commands.take_while(|one| entry.add(&one.command, BATCH_BYTES));
        let count = fitting.count();
        let proposed = self.waiting.drain(..count).collect();
        self.was_refused = false;
        self.is_urgent = self.waiting.iter().any(|one| is_urgent(&one.command));
        self.last_token += 1;
        let data = entry.finish(time_ms, version);
        self.in_flight.insert(self.last_token, proposed);
        Some((self.last_token, data))
    }

    /// Marks a proposed log entry as applied; returns the party to notify for each command.
    pub(super) fn applied(&mut self, token: u64) -> Option<Vec<Waiter>> {
        let applied = self.in_flight.remove(&token)?;
        Some(applied.into_iter().map(|one| one.waiter).collect())
    }

    /// Requeues the commands of a log entry that Raft refused, in their original order.
    pub(super) fn requeue(&mut self, token: u64, now: Now) {
        let Some(refused) = self.in_flight.remove(&token) else {
            return;
        };
        let Some(first) = refused.first().map(|one| one.number) else {
            return;
        };
        self.was_refused = true;
        if self.waiting.is_empty() {
            self.since_ms = now.mono_ms;
        }
        // Earlier entries may already have been refused and requeued.
        let at = self.waiting.partition_point(|one| one.number < first);
        self.waiting.splice(at..at, refused);
    }

    /// Detaches and returns the clients that wait for uncommitted commands. The commands stay
    /// queued but no longer trigger a reply.
    pub(super) fn take_clients(&mut self) -> Vec<Ticket> {
        let mut tickets = Vec::new();
        let in_flight = self.in_flight.values_mut().flatten();
        for one in self.waiting.iter_mut().chain(in_flight) {
            if let Waiter::Client(ticket) = one.waiter {
                tickets.push(ticket);
                one.waiter = Waiter::None;
            }
        }
        tickets
    }

    /// Drops all unapplied commands when leadership is lost; returns the clients waiting for them.
    pub(super) fn abandon(&mut self) -> Vec<Ticket> {
        let tickets = self.take_clients();
        self.waiting.clear();
        self.in_flight.clear();
        self.is_urgent = false;
        tickets
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Batch, NEWEST_RECORDS};
    use evoring_protocol::peer::RAFT_MESSAGE_BYTES;
    use evoring_protocol::work::{FailureCause, WorkError};
    use evoring_protocol::{Attempt, DemandId, ItemIndex, JobId};

    const NOW: Now = Now {
        mono_ms: 0,
        wall_ms: 0,
    };

    fn record(items: std::ops::Range<u32>, text: usize) -> Command {
        let report = |index| ItemReport {
            index: ItemIndex(index),
            attempt: Attempt(1),
            outcome: Err(WorkError {
                message: "x".repeat(text),
                cause: FailureCause::Failed,
            }),
        };
        Command::RecordItems {
            job: JobId(1),
            demand: DemandId(2),
            outcomes: items.map(report).collect(),
        }
    }

    // Every entry fits in one Raft message. Splitting neither loses nor reorders outcomes, and a
    // waiter is notified with its command's last part.
    #[test]
    fn entries_fit_messages() {
        let mut proposals = Proposals::default();
        let small = Command::Cancel { job: JobId(7) };
        let commands = [
            record(0..3_000, 4 << 10),
            small.clone(),
            record(3_000..5_000, 4 << 10),
        ];
        for (command, number) in commands.into_iter().zip(0u64..) {
            let waiter = Waiter::Worker(ConnectionId(1), number);
            proposals.add(command, waiter, NOW);
        }
        let (mut items, mut waiters, mut order) = (Vec::new(), Vec::new(), Vec::new());
        let later = Now {
            mono_ms: BATCH_MS,
            ..NOW
        };
        while let Some((token, entry)) = proposals.take_batch(later, 5, NEWEST_RECORDS) {
            assert!(
                entry.len() < RAFT_MESSAGE_BYTES / 2,
                "{} bytes",
                entry.len()
            );
            let batch = Batch::decode(&entry, NEWEST_RECORDS).unwrap();
            assert_eq!(batch.encode(NEWEST_RECORDS), entry);
            let waiting = proposals.applied(token).unwrap();
            assert_eq!(waiting.len(), batch.commands.len());
            for (command, waiter) in batch.commands.into_iter().zip(waiting) {
                match command {
                    Command::RecordItems { outcomes, .. } => {
                        items.extend(outcomes.iter().map(|report| report.index.0));
                    }
                    other => assert_eq!(other, small),
                }
                if let Waiter::Worker(_, number) = waiter {
                    waiters.push(number);
                    order.push(items.len());
                }
            }
        }
        assert_eq!(items, (0..5_000).collect::<Vec<_>>());
        assert_eq!((waiters, order), (vec![0, 1, 2], vec![3_000, 3_000, 5_000]));
    }

    // Commands keep their order regardless of the order in which their entries are refused.
    #[test]
    fn refused_commands_keep_their_order() {
        let mut proposals = Proposals::default();
        let mut tokens = Vec::new();
        for job in 1..=3 {
            proposals.add(Command::Cancel { job: JobId(job) }, Waiter::None, NOW);
            let (token, _) = proposals.take_batch(NOW, 5, NEWEST_RECORDS).unwrap();
            tokens.push(token);
        }
        proposals.add(Command::Cancel { job: JobId(4) }, Waiter::None, NOW);
        for order in [[2, 0, 1], [0, 1, 2], [2, 1, 0]] {
            for refused in order {
                proposals.requeue(tokens[refused], NOW);
            }
            let later = Now {
                mono_ms: BATCH_MS,
                ..NOW
            };
            let (token, entry) = proposals.take_batch(later, 5, NEWEST_RECORDS).unwrap();
            let batch = Batch::decode(&entry, NEWEST_RECORDS).unwrap();
            let jobs: Vec<Command> = (1..=4)
                .map(|job| Command::Cancel { job: JobId(job) })
                .collect();
            assert_eq!(batch.commands, jobs);
            proposals.requeue(token, NOW);
            // Split the commands back into three in-flight entries.
            let mut waiting = std::mem::take(&mut proposals.waiting);
            for token in &mut tokens {
                *token += 10;
                proposals.in_flight.insert(*token, vec![waiting.remove(0)]);
            }
            proposals.waiting = waiting;
        }
    }
}
