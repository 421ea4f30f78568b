//! Replicated state of a gang: a set of ranks that are scheduled all together or not at all.

use evoring_jobs::driver::Call;
use evoring_protocol::bounded::map_to_bytes;
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::work::{Checkpoint, FailureCause, Member, Roster};
use evoring_protocol::{Digest, Rank, RosterNumber, limits};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// Replicated state of a gang.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GangState {
    /// Minimum world size.
    pub min: u32,
    /// Maximum world size.
    pub max: u32,
    /// Computation (kernel name, payload and inputs) that every rank of the gang runs.
    pub call: Call,
    /// Sequence number of the gang's latest assignment of ranks to workers; 0 before the first.
    pub last_roster: RosterNumber,
    /// Current assignment of ranks to worker slots; `None` while the gang waits for slots.
    pub roster: Option<Roster>,
    /// Latest durable checkpoint.
    pub checkpoint: Option<Checkpoint>,
    /// Number of failed attempts since the latest checkpoint.
    pub failures: u32,
    /// Number of attempts ended by a lost process or connection since the latest checkpoint.
    pub losses: u32,
    /// Latest gang attempt, if blamed on a lost peer. It may be reclassified as failed, because the
    /// failing rank can report after its peers.
    pub lost: Option<RosterNumber>,
    /// Whether the gang's last attempt failed or lost a worker, so that the next is a retry.
    pub is_interrupted: bool,
    /// Results returned so far by the ranks of the gang's current attempt.
    #[serde(serialize_with = "map_to_bytes::serialize")]
    #[serde(deserialize_with = "map_to_bytes::at_most::<_, _, { usize::MAX }>")]
    pub results: BTreeMap<Rank, Vec<u8>>,
}

impl GangState {
    /// Creates the state of a gang whose ranks are not yet assigned to workers.
    pub(super) fn new(ranks: &RangeInclusive<u32>, call: Call) -> Self {
        Self {
            min: *ranks.start(),
            max: *ranks.end(),
            call,
            last_roster: RosterNumber(0),
            roster: None,
            checkpoint: None,
            failures: 0,
            losses: 0,
            lost: None,
            is_interrupted: false,
            results: BTreeMap::new(),
        }
    }

    /// Returns the gang's current assignment of ranks to workers, if it has this sequence number.
    pub fn current(&self, number: RosterNumber) -> Option<&Roster> {
        #[cfg(evoring_injected_bugs)]
        if is_injected(InjectedBug::StaleRosterAccepted) {
            return self.roster.as_ref();
        }
        self.roster
            .as_ref()
            .filter(|roster| roster.number == number)
    }

    /// Assigns a waiting gang's ranks to workers, if the sequence number and world size are valid.
    pub(super) fn commit(
        &mut self,
        number: RosterNumber,
        members: &[Member],
        secret: [u8; 32],
    ) -> Option<&Roster> {
        let size = u32::try_from(members.len()).ok()?;
        let fits = self.roster.is_none()
            && number.0 == self.last_roster.0.checked_add(1)?
            && (self.min..=self.max).contains(&size);
        if !fits {
            return None;
        }
        self.last_roster = number;
        self.is_interrupted = false;
        self.results.clear();
        #[cfg(evoring_injected_bugs)]
        if is_injected(InjectedBug::CheckpointIgnored) {
            self.checkpoint = None;
        }
        Some(self.roster.insert(Roster {
            number,
            members: members.to_vec(),
            secret,
            resume: self.checkpoint,
        }))
    }

    /// Ends the gang's current attempt. Returns an error message if no retries are left.
    pub(super) fn invalidate_roster(
        &mut self,
        cause: Option<FailureCause>,
        reason: &str,
    ) -> Option<String> {
        let number = self.roster.take().map(|roster| roster.number);
        self.results.clear();
        self.is_interrupted = cause.is_some();
        self.lost = number.filter(|_| cause == Some(FailureCause::Lost));
        self.count_retry(cause, reason)
    }

    /// Counts a gang attempt as failed instead of lost, when a rank reports its error after a peer
    /// reported the disconnect. Returns an error message if no retries are left.
    pub(super) fn reclassify_as_failed(
        &mut self,
        number: RosterNumber,
        reason: &str,
    ) -> Option<String> {
        if self.lost != Some(number) {
            return None;
        }
        self.lost = None;
        self.losses = self.losses.saturating_sub(1);
        self.count_retry(Some(FailureCause::Failed), reason)
    }

    fn count_retry(&mut self, cause: Option<FailureCause>, reason: &str) -> Option<String> {
        let (count, limit, what) = match cause? {
            FailureCause::Lost => (&mut self.losses, limits::LOSSES, "was lost"),
            FailureCause::Failed | FailureCause::Permanent => {
                (&mut self.failures, limits::FAILURES, "failed")
            }
        };
        *count += 1;
        let is_given_up = *count >= limit;
        is_given_up.then(|| {
            format!("the gang {what} {count} times without a new checkpoint; last error: {reason}")
        })
    }

    /// Records a checkpoint if it is newer and from the gang's current attempt; returns whether it
    /// did.
    pub(super) fn checkpoint(&mut self, number: RosterNumber, checkpoint: Checkpoint) -> bool {
        let is_newer = self
            .checkpoint
            .is_none_or(|last| checkpoint.step > last.step);
        let is_taken = self.current(number).is_some() && is_newer;
        if is_taken {
            self.checkpoint = Some(checkpoint);
            self.failures = 0;
            self.losses = 0;
        }
        is_taken
    }

    /// Records a rank's result. Once all ranks have reported, returns the common result, or an
    /// error if they disagree.
    pub(super) fn finish(
        &mut self,
        number: RosterNumber,
        rank: Rank,
        result: &[u8],
    ) -> Option<Result<Vec<u8>, String>> {
        let world_size = self.current(number)?.members.len();
        if rank.0 as usize >= world_size {
            return None;
        }
        self.results.entry(rank).or_insert_with(|| result.to_vec());
        if self.results.len() < world_size {
            return None;
        }
        let mut groups: BTreeMap<&[u8], Vec<String>> = BTreeMap::new();
        for (rank, result) in &self.results {
            groups.entry(result).or_default().push(rank.to_string());
        }
        if groups.len() == 1 {
            return groups.into_keys().next().map(|result| Ok(result.to_vec()));
        }
        let sides: Vec<String> = groups
            .iter()
            .map(|(result, ranks)| {
                format!(
                    "ranks {} returned {}",
                    ranks.join(", "),
                    short_digest(result)
                )
            })
            .collect();
        Some(Err(format!(
            "the ranks of roster {number} disagree on the result: {}",
            sides.join("; ")
        )))
    }
}

/// Returns a short prefix of a result's digest, for error messages.
fn short_digest(result: &[u8]) -> String {
    Digest::of(result).to_string().chars().take(12).collect()
}
