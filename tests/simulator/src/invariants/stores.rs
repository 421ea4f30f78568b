//! Invariant 11 (durability): a reopened store contains exactly the acknowledged writes or reports
//! corruption. State that a message depends on is durable before it is sent (`RAFT-1`), and the
//! stored commit index covers the stored snapshot (`RAFT-2`).

use super::{CheckResult, Violation};
use evoring_coordinator::storage::{LogWrite, StoredLog};
use raft::eraftpb::{Message, MessageType};
use std::collections::BTreeMap;

const NAME: &str = "stores";

/// Checker that tracks the expected contents of each disk.
#[derive(Debug, Default)]
pub(in super::super) struct Stores {
    mirrors: BTreeMap<usize, Mirror>,
}

#[derive(Debug, Default)]
struct Mirror {
    confirmed: StoredLog,
    /// Write that was in flight when the process exited.
    maybe: Option<LogWrite>,
}

impl Stores {
    /// Sets the initial contents of a host's disk.
    pub(in super::super) fn initialize(&mut self, host: usize, write: &LogWrite) -> CheckResult {
        let mirror = self.mirrors.entry(host).or_default();
        *mirror = Mirror::default();
        apply_write(&mut mirror.confirmed, write)
    }

    /// Records that a host's disk was replaced with an empty one.
    pub(in super::super) fn wiped(&mut self, host: usize) {
        self.mirrors.insert(host, Mirror::default());
    }

    /// Returns whether `write` overwrites existing log entries on the host's disk.
    pub(super) fn overwrites_entries(&self, host: usize, write: &LogWrite) -> bool {
        let last = self
            .mirrors
            .get(&host)
            .map(|mirror| mirror.confirmed.last_index());
        let first = write.entries.first().map(|entry| entry.index);
        !write.replaces_log && first.is_some_and(|first| last.is_some_and(|last| first <= last))
    }

    pub(super) fn durable(&mut self, host: usize, write: &LogWrite) -> CheckResult {
        let Some(Mirror { confirmed, .. }) = self.mirrors.get_mut(&host) else {
            return Ok(());
        };
        apply_write(confirmed, write)?;
        let commit = confirmed
            .hard_state
            .as_ref()
            .map_or(0, |hard_state| hard_state.commit);
        if write.snapshot.is_none() || commit >= confirmed.snapshot_index() {
            return Ok(());
        }
        let index = confirmed.snapshot_index();
        let what =
            format!("host {host} stored a snapshot at index {index} with commit index {commit}");
        Err(Violation::new(NAME, what))
    }

    /// Checks that a vote or append acknowledgment is durable before it is sent.
    pub(super) fn sends(&self, host: usize, message: &Message) -> CheckResult {
        let Some(Mirror { confirmed, .. }) = self.mirrors.get(&host) else {
            return Ok(());
        };
        let stored = confirmed.hard_state.clone().unwrap_or_default();
        // The sender has since reached a later term, so the message is merely stale.
        if stored.term > message.term {
            return Ok(());
        }
        let has_voted = |vote: u64| (stored.term, stored.vote) == (message.term, vote);
        let is_durable = match message.msg_type() {
            MessageType::MsgRequestVoteResponse if !message.reject => has_voted(message.to),
            MessageType::MsgRequestVote => has_voted(message.from),
            MessageType::MsgAppendResponse if !message.reject => {
                message.index <= confirmed.last_index()
            }
            _ => true,
        };
        if is_durable {
            return Ok(());
        }
        let what = format!(
            "host {host} sent {:?} with term {} and index {}, but its disk has last index {} and {stored:?}",
            message.msg_type(),
            message.term,
            message.index,
            confirmed.last_index(),
        );
        Err(Violation::new(NAME, what))
    }

    pub(super) fn ended(&mut self, host: usize, written: Option<LogWrite>) {
        if let Some(mirror) = self.mirrors.get_mut(&host) {
            mirror.maybe = written;
        }
    }

    pub(super) fn opened(&mut self, host: usize, stored: &StoredLog) -> CheckResult {
        let Some(mirror) = self.mirrors.get_mut(&host) else {
            return Ok(());
        };
        if let Some(write) = mirror.maybe.take()
            && mirror.confirmed != *stored
        {
            apply_write(&mut mirror.confirmed, &write)?;
        }
        if mirror.confirmed == *stored {
            return Ok(());
        }
        let confirmed = &mirror.confirmed;
        let what = format!(
            "host {host} acknowledged last index {}, snapshot index {} and {:?}, but reopened with last index {}, snapshot index {} and {:?}",
            confirmed.last_index(),
            confirmed.snapshot_index(),
            confirmed.hard_state,
            stored.last_index(),
            stored.snapshot_index(),
            stored.hard_state
        );
        Err(Violation::new(NAME, what))
    }
}

fn apply_write(stored: &mut StoredLog, write: &LogWrite) -> CheckResult {
    let outcome = stored.apply(write);
    outcome.map_err(|error| Violation::new(NAME, error.to_string()))
}
