//! Invariants 2 and 8: all members apply the same entry at each index, committed entries stay
//! committed, and a snapshot plus the entries after it yields the same state as replaying the full
//! log.

use super::super::trace::hash_bytes;
use super::{CheckResult, Violation};
use evoring_coordinator::consensus::{CommittedEntry, Consensus};
use evoring_coordinator::state::{ApplyResult, State};
use evoring_coordinator::storage::{SnapshotRecord, StoredLog};
use evoring_protocol::Digest;
use std::collections::BTreeMap;

const NAME: &str = "log";

/// Log index of a group's initial snapshot.
pub(in super::super) const FIRST_INDEX: u64 = 1;
/// Interval, in log entries, at which full state encodings are compared.
const COMPARED_EVERY: u64 = 64;

/// Record of an applied log entry.
struct AppliedEntry {
    term: u64,
    /// Hash of the entry's data.
    digest: u64,
    /// Hash of the state after the entry.
    state: Digest,
    /// Term by which the entry was certainly committed: the current term of the first process that
    /// applied it.
    committed_in: u64,
}

/// The canonical log and a reference state that has applied all of it.
pub(in super::super) struct AppliedLog {
    /// Applied entries, starting at [`FIRST_INDEX`].
    entries: Vec<AppliedEntry>,
    /// Hash of the encoded state at selected log indices.
    encoding_hashes: BTreeMap<u64, u64>,
    reference: State,
    /// Commit index of each host's process.
    committed: BTreeMap<usize, u64>,
    /// Index, data and effects of newly applied entries that the other checkers have not seen yet.
    pub newly_applied: Vec<(u64, Vec<u8>, ApplyResult)>,
}

impl AppliedLog {
    pub(super) fn new(first: State) -> Self {
        Self {
            entries: vec![AppliedEntry {
                term: 1,
                digest: 0,
                state: first.hash(),
                committed_in: 1,
            }],
            encoding_hashes: BTreeMap::new(),
            reference: first,
            committed: BTreeMap::new(),
            newly_applied: Vec::new(),
        }
    }

    /// Returns the reference state, which includes every committed entry.
    pub(in super::super) fn reference(&self) -> &State {
        &self.reference
    }

    /// Returns the index of the last committed entry.
    pub(in super::super) fn last(&self) -> u64 {
        FIRST_INDEX + self.entries.len() as u64 - 1
    }

    fn position(index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(FIRST_INDEX)?).ok()
    }

    pub(super) fn started(
        &mut self,
        host: usize,
        stored: &StoredLog,
        state: &State,
    ) -> CheckResult {
        self.committed.remove(&host);
        match stored.snapshot {
            Some(_) => self.state(host, state),
            None => Ok(()),
        }
    }

    pub(super) fn committed(&mut self, host: usize, index: u64) -> CheckResult {
        let known = self.committed.entry(host).or_default();
        if index < *known {
            let what = format!("commit index of host {host} went back from {known} to {index}");
            return Err(Violation::new(NAME, what));
        }
        *known = index;
        Ok(())
    }

    /// Checks an entry that a process in `term` is about to apply against the canonical log, and
    /// returns its hash.
    pub(super) fn applies(
        &mut self,
        host: usize,
        term: u64,
        entry: &CommittedEntry,
    ) -> Result<u64, Violation> {
        let digest = hash_bytes(&entry.data);
        let known = Self::position(entry.index).map(|position| self.entries.get(position));
        match known {
            Some(Some(known)) if (known.term, known.digest) == (entry.term, digest) => Ok(digest),
            Some(None) if entry.index == self.last() + 1 => {
                let applied = self.reference.apply(entry.index, &entry.data);
                let applied = applied.map_err(|error| Violation::new(NAME, error.to_string()))?;
                self.entries.push(AppliedEntry {
                    term: entry.term,
                    digest,
                    state: self.reference.hash(),
                    committed_in: term,
                });
                self.newly_applied
                    .push((entry.index, entry.data.clone(), applied));
                if entry.index.is_multiple_of(COMPARED_EVERY) {
                    self.encoding_hashes
                        .insert(entry.index, hash_bytes(&self.reference.encode()));
                }
                Ok(digest)
            }
            other => {
                let what = format!(
                    "host {host} applied entry {} of term {} with digest {digest:x}, but other hosts {}",
                    entry.index,
                    entry.term,
                    match other {
                        Some(Some(known)) => format!(
                            "applied an entry of term {} with digest {:x} at that index",
                            known.term, known.digest
                        ),
                        _ => format!("have applied entries up to {}", self.last()),
                    }
                );
                Err(Violation::new(NAME, what))
            }
        }
    }

    /// Checks a process's state against the reference state at the same index.
    pub(super) fn state(&mut self, host: usize, state: &State) -> CheckResult {
        let index = state.applied();
        let known = Self::position(index).and_then(|position| self.entries.get(position));
        if known.is_none_or(|known| known.state != state.hash()) {
            let what = format!("state of host {host} diverged at index {index}");
            return Err(Violation::new(NAME, what));
        }
        if index.is_multiple_of(COMPARED_EVERY) {
            return self.encoding(host, index, &state.encode());
        }
        Ok(())
    }

    pub(super) fn snapshot(&mut self, host: usize, index: u64, data: &[u8]) -> CheckResult {
        self.encoding(host, index, data)
    }

    /// Checks that a stored snapshot has the term of the log entry at its index.
    pub(super) fn stored(&self, host: usize, snapshot: &SnapshotRecord) -> CheckResult {
        let position = Self::position(snapshot.index);
        let known = position.and_then(|position| self.entries.get(position));
        if known.is_none_or(|known| known.term == snapshot.term) {
            return Ok(());
        }
        let what = format!(
            "host {host} stored a snapshot at index {} with term {}, but that entry has a different term",
            snapshot.index, snapshot.term
        );
        Err(Violation::new(NAME, what))
    }

    /// Checks that all hosts encode the state at `index` identically. The first encoding is the
    /// reference, since its state hash was already verified.
    fn encoding(&mut self, host: usize, index: u64, data: &[u8]) -> CheckResult {
        let digest = hash_bytes(data);
        if *self.encoding_hashes.entry(index).or_insert(digest) == digest {
            return Ok(());
        }
        let what = format!("state encoding of host {host} diverged at index {index}");
        Err(Violation::new(NAME, what))
    }

    /// Checks leader completeness: a new leader has every entry committed in earlier terms. Entries
    /// committed in later terms are excluded, because a delayed leader may already be deposed.
    pub(super) fn elected(&mut self, host: usize, consensus: &Consensus) -> CheckResult {
        let is_earlier = |entry: &AppliedEntry| entry.committed_in < consensus.term();
        let last = self.entries.iter().rposition(is_earlier);
        let last = last.map_or(0, |position| FIRST_INDEX + position as u64);
        if consensus.last_index() >= last {
            return Ok(());
        }
        let what = format!(
            "host {host} became leader in term {} with last index {}, but index {last} was already committed",
            consensus.term(),
            consensus.last_index(),
        );
        Err(Violation::new(NAME, what))
    }

    /// Checks at the end of a run that a fully caught-up state equals the reference state.
    pub(in super::super) fn equals(&self, host: usize, state: &State) -> CheckResult {
        // Also compare fields directly: a field missing from the encoding would be missing on both
        // sides.
        let is_equal = state.encode() == self.reference.encode()
            && state.owners() == self.reference.owners()
            && state.distrusted() == self.reference.distrusted();
        if state.applied() != self.last() || is_equal {
            return Ok(());
        }
        let what = format!(
            "final state of host {host} diverged at index {}",
            self.last()
        );
        Err(Violation::new(NAME, what))
    }
}
