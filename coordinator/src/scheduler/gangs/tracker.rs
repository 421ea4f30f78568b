//! Lifecycle, failure history and progress of one gang.

use evoring_protocol::work::{HeldRank, Member, Progress, Roster, SHARD_MS};
use evoring_protocol::worker::ROOT_CAUSE_GRACE_MS;
use evoring_protocol::{Rank, RosterNumber, WorkerId};
use std::collections::{BTreeMap, BTreeSet};

/// Interval at which a running gang is checked for room to add ranks. Growing is cheap: ranks keep
/// their state in memory and only repeat the rendezvous.
const RESIZE_INTERVAL_MS: u64 = 2_000;
/// Number of a gang's recent rank lists that are kept to validate late failure reports.
const ROSTER_HISTORY: usize = 2;
/// A rank is a straggler if its time per batch shard is this multiple of the others' median.
const STRAGGLER_FACTOR: f64 = 1.5;
/// Weight of the newest sample in the EMA of a rank's compute time per batch shard.
const EMA_WEIGHT: f64 = 0.2;

/// Lifecycle state of a gang. All times are monotonic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GangStatus {
    /// The gang is queued for slots.
    Waiting {
        since_ms: u64,
        /// Earliest time at which the gang may restart after a failure.
        not_before_ms: u64,
        /// The gang uses only workers seen since this time, because a dead worker may still count
        /// as connected.
        seen_since_ms: u64,
    },
    /// The gang's placement is proposed to the Raft log but not yet applied.
    Proposed {
        /// Time at which the gang started waiting.
        since_ms: u64,
        /// Number of slots set aside for the gang's ranks.
        slots: u32,
    },
    /// The gang's placement is committed and its ranks are running.
    Running,
    /// Stopping the gang's ranks is proposed to the Raft log but not yet applied.
    Ending {
        /// Whether a rank lost contact with another for an unknown reason. Most likely the other
        /// rank's worker has just died and has not timed out yet.
        cause_unknown: bool,
        /// Earliest time at which the gang may restart after a failure.
        not_before_ms: u64,
    },
}

/// Scheduling state of one gang.
#[derive(Debug)]
pub struct GangTracker {
    status: GangStatus,
    /// The gang's recent rank lists, newest first, whose ranks may still report failures.
    rosters: Vec<(RosterNumber, Vec<Member>)>,
    /// Number of the gang's latest attempt whose failure has been attributed to a worker.
    blamed: RosterNumber,
    /// Workers on which the gang has failed since its last checkpoint.
    failed_on: BTreeSet<WorkerId>,
    progress: Option<Progress>,
    /// Time and step count of the first progress report since the gang last started.
    first_progress: Option<(u64, u64)>,
    /// EMA of the compute time per batch shard for each of the gang's current ranks.
    shard_ms: BTreeMap<Rank, f64>,
    next_resize_ms: u64,
}

impl GangTracker {
    /// Starts tracking a gang: as waiting, or as running if an earlier leader placed its ranks.
    pub fn new(roster: Option<&Roster>, now_ms: u64) -> Self {
        let mut gang = Self {
            status: GangStatus::Waiting {
                since_ms: now_ms,
                not_before_ms: 0,
                seen_since_ms: 0,
            },
            rosters: Vec::new(),
            blamed: RosterNumber(0),
            failed_on: BTreeSet::new(),
            progress: None,
            first_progress: None,
            shard_ms: BTreeMap::new(),
            next_resize_ms: now_ms + RESIZE_INTERVAL_MS,
        };
        if let Some(roster) = roster {
            gang.status = GangStatus::Running;
            gang.record_roster(roster);
        }
        gang
    }

    pub fn status(&self) -> GangStatus {
        self.status
    }

    pub fn is_running(&self) -> bool {
        self.status == GangStatus::Running
    }

    pub fn is_ending(&self) -> bool {
        matches!(self.status, GangStatus::Ending { .. })
    }

    /// Returns whether the gang is waiting for slots and not in backoff.
    pub fn is_ready(&self, now_ms: u64) -> bool {
        matches!(self.status, GangStatus::Waiting { not_before_ms, .. } if not_before_ms <= now_ms)
    }

    /// Returns the time at which a gang started waiting for slots; `None` once it has them.
    pub fn waiting_since_ms(&self) -> Option<u64> {
        match self.status {
            GangStatus::Waiting { since_ms, .. } | GangStatus::Proposed { since_ms, .. } => {
                Some(since_ms)
            }
            GangStatus::Running | GangStatus::Ending { .. } => None,
        }
    }

    /// Returns the workers on which the gang has failed since its last checkpoint.
    pub fn failed_on(&self) -> &BTreeSet<WorkerId> {
        &self.failed_on
    }

    pub fn progress(&self) -> Option<&Progress> {
        self.progress.as_ref()
    }

    /// Returns the training steps that the gang has completed, as last reported.
    pub fn steps_done(&self) -> u64 {
        self.progress().map_or(0, |progress| progress.done)
    }

    /// Moves a waiting gang to [`GangStatus::Proposed`].
    pub fn propose(&mut self, slots: u32) {
        if let GangStatus::Waiting { since_ms, .. } = self.status {
            self.status = GangStatus::Proposed { since_ms, slots };
        }
    }

    /// Moves the gang to [`GangStatus::Running`].
    pub fn start(&mut self, now_ms: u64) {
        self.status = GangStatus::Running;
        self.next_resize_ms = now_ms + RESIZE_INTERVAL_MS;
    }

    /// Moves a running gang to [`GangStatus::Ending`]. Returns `false` if it was not running.
    pub fn end(&mut self, is_cause_unknown: bool) -> bool {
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

    /// Moves the gang back to [`GangStatus::Waiting`] after its ranks were stopped.
    pub fn requeue(&mut self, now_ms: u64) {
        let (not_before_ms, seen_since_ms) = match self.status {
            GangStatus::Ending {
                cause_unknown: true,
                not_before_ms,
            } => (not_before_ms, now_ms + ROOT_CAUSE_GRACE_MS),
            GangStatus::Ending { not_before_ms, .. } => (not_before_ms, 0),
            _ => (0, 0),
        };
        self.status = GangStatus::Waiting {
            since_ms: now_ms,
            not_before_ms,
            seen_since_ms,
        };
    }

    /// Records the first failure of a gang's attempt and delays its restart until `until_ms`.
    /// Returns `false`, and changes nothing, for further failures of that or an older attempt.
    pub fn record_failure(&mut self, roster: RosterNumber, until_ms: u64) -> bool {
        if self.blamed >= roster {
            return false;
        }
        self.blamed = roster;
        if let GangStatus::Waiting { not_before_ms, .. }
        | GangStatus::Ending { not_before_ms, .. } = &mut self.status
        {
            *not_before_ms = until_ms;
        }
        true
    }

    /// Keeps the gang off a worker, where possible, until the gang's next checkpoint.
    pub fn avoid(&mut self, worker: &WorkerId) {
        self.failed_on.insert(worker.clone());
    }

    /// Notes that the gang saved a checkpoint, so it may again use workers on which it failed.
    pub fn record_checkpoint(&mut self) {
        self.failed_on.clear();
    }

    /// Records the gang's new list of ranks and resets its speed statistics.
    pub fn record_roster(&mut self, roster: &Roster) {
        self.shard_ms.clear();
        self.first_progress = None;
        self.rosters.truncate(ROSTER_HISTORY - 1);
        self.rosters
            .insert(0, (roster.number, roster.members.clone()));
    }

    /// Records a rank's training progress and updates the EMA of its time per batch shard.
    pub fn record_progress(&mut self, rank: Rank, mut progress: Progress, now_ms: u64) {
        let values = &mut progress.values;
        if let Some(at) = values.iter().position(|(name, _)| name == SHARD_MS) {
            let (_, sample_ms) = values.remove(at);
            let mean_ms = self.shard_ms.entry(rank).or_insert(sample_ms);
            *mean_ms += (sample_ms - *mean_ms) * EMA_WEIGHT;
        }
        self.first_progress.get_or_insert((now_ms, progress.done));
        self.progress = Some(progress);
    }

    /// Returns whether a running gang is due to be checked for more ranks; if so, resets the timer.
    pub fn begin_resize_check(&mut self, now_ms: u64) -> bool {
        let is_due = self.is_running() && self.next_resize_ms <= now_ms;
        if is_due {
            self.next_resize_ms = now_ms + RESIZE_INTERVAL_MS;
        }
        is_due
    }

    /// Returns the slowest rank and its slowdown relative to the others, if it is a straggler.
    pub fn straggler(&self) -> Option<(Rank, f64)> {
        let ranks = self.shard_ms.iter().map(|(rank, ms)| (*ms, *rank));
        let mut ranks: Vec<(f64, Rank)> = ranks.collect();
        ranks.sort_by(|a, b| a.0.total_cmp(&b.0));
        let (slowest_ms, rank) = ranks.pop()?;
        let (median_ms, _) = ranks.get(ranks.len() / 2)?;
        let factor = slowest_ms / median_ms;
        (factor.is_finite() && factor >= STRAGGLER_FACTOR).then_some((rank, factor))
    }

    /// Estimates the time until the gang finishes, from its throughput since it last started.
    pub fn remaining_ms(&self, now_ms: u64) -> Option<f64> {
        let (progress, (since_ms, from)) = (self.progress()?, self.first_progress?);
        let done = progress.done.checked_sub(from).filter(|done| *done > 0)?;
        let left = progress.total.checked_sub(progress.done)?;
        let step_ms = now_ms.saturating_sub(since_ms) as f64 / done as f64;
        (progress.total > 0).then_some(left as f64 * step_ms)
    }

    /// Returns whether a worker ran this rank in one of the gang's recent attempts.
    pub fn was_member(&self, worker: &WorkerId, held: &HeldRank) -> bool {
        self.rosters.iter().any(|(number, members)| {
            let member = members.get(held.rank.0 as usize);
            *number == held.roster
                && member.is_some_and(|member| member.worker == *worker && member.slot == held.slot)
        })
    }
}
