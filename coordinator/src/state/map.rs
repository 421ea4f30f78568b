//! Replicated state of a parallel map: independent tasks (items), each with exactly one result.

use super::cache::{FitnessCache, KeyPrefix};
use super::command::ItemReport;
use evoring_jobs::calls::encode;
use evoring_jobs::driver::{Call, ItemRule, ProgramOutcome};
use evoring_protocol::bounded::{bytes, pieces};
#[cfg(evoring_injected_bugs)]
use evoring_protocol::injected_bugs::{InjectedBug, is_injected};
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::work::{FailureCause, WorkError};
use evoring_protocol::{Attempt, ItemIndex, limits};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// State of one task of a parallel map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ItemState {
    /// The item has no result yet.
    Open(AttemptCounters),
    /// The item is a duplicate of an earlier one and shares its result.
    Duplicate(ItemIndex),
    /// The item is complete, with this encoded result.
    Done(
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, { usize::MAX }>")]
        Vec<u8>,
    ),
}

/// Attempt and failure counts of a task that has no result yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptCounters {
    /// Number of the current attempt.
    pub attempt: Attempt,
    /// Number of earlier attempts that failed with an error, as opposed to losing their worker.
    pub failures: u32,
}

/// Replicated state of a parallel map, a set of independent tasks (items).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapState {
    /// Computation (kernel name, payload and inputs) that is run for each task.
    pub call: Call,
    /// Caching and retry policy for the items. The first two variants have the same encoding as a
    /// `bool`.
    pub rule: ItemRule,
    /// Whether the job can add tasks while this parallel map runs, and must close it explicitly.
    pub is_open: bool,
    /// Tasks whose results have yet to be streamed to the job. Always empty between log entries.
    undelivered: Vec<ItemIndex>,
    /// Encoded input of each task. Cleared once the task's result has been streamed to the job.
    #[serde(serialize_with = "pieces::serialize")]
    #[serde(deserialize_with = "pieces::at_most::<_, { usize::MAX }, { usize::MAX }>")]
    pub items: Vec<Vec<u8>>,
    /// State of each item, by index.
    pub states: Vec<ItemState>,
    /// Number of tasks without a result, excluding duplicates.
    pub open: u32,
    /// Number of tasks that workers computed, excluding cache hits.
    pub evaluated: u32,
    /// Number of tasks served from the result cache or from a duplicate task.
    pub cache_hits: u32,
}

/// Tasks completed, retried or failed by one batch of worker reports.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct MapChanges {
    /// Indices of the tasks that the worker reports completed.
    pub recorded: Vec<ItemIndex>,
    /// Items to retry, with their next attempt numbers.
    pub retried: Vec<(ItemIndex, Attempt)>,
    /// Error message of the first retried item.
    pub reason: String,
    /// Error that permanently failed the map, if any.
    pub failed: Option<WorkError>,
}

/// Decision on a worker's report for a task: accept the result, retry, fail or ignore.
enum Verdict<'a> {
    Result(&'a Vec<u8>),
    Retry(AttemptCounters, &'a str),
    Failed(String),
    /// A failure of an attempt that is no longer current.
    Stale,
}

fn judge(report: &ItemReport, tries: AttemptCounters, rule: ItemRule) -> Verdict<'_> {
    let ItemReport { index, outcome, .. } = report;
    let most_failures = match rule {
        ItemRule::Each | ItemRule::Reuse => limits::FAILURES,
        ItemRule::Program { retries } => retries.saturating_add(1),
    };
    match outcome {
        Ok(result) if result.len() <= limits::RESULT_BYTES => Verdict::Result(result),
        Ok(result) => Verdict::Failed(format!(
            "item {index}: result of {} bytes exceeds the limit of {} bytes",
            result.len(),
            limits::RESULT_BYTES
        )),
        Err(error) if !error.cause.can_retry() => Verdict::Failed(match rule {
            ItemRule::Each | ItemRule::Reuse => format!("item {index}: {}", error.message),
            ItemRule::Program { .. } => error.message.clone(),
        }),
        Err(_) if report.attempt != tries.attempt => Verdict::Stale,
        Err(error) => {
            let next = tries.after(error.cause);
            let lost = next.attempt.0 - 1 - next.failures;
            let (count, limit, what) = match error.cause {
                FailureCause::Lost => (lost, limits::LOSSES, "was lost"),
                FailureCause::Failed | FailureCause::Permanent => {
                    (next.failures, most_failures, "failed")
                }
            };
            if count < limit {
                Verdict::Retry(next, &error.message)
            } else if matches!(rule, ItemRule::Program { .. }) {
                // The program's author sees this message next to the item, so it needs no prefix.
                Verdict::Failed(error.message.clone())
            } else {
                Verdict::Failed(format!(
                    "item {index} {what} {count} times; last error: {}",
                    error.message
                ))
            }
        }
    }
}

impl AttemptCounters {
    /// Counters of an item that has not been attempted.
    const NONE: Self = Self {
        attempt: Attempt(1),
        failures: 0,
    };

    /// Returns the counters after one more unsuccessful attempt.
    fn after(self, cause: FailureCause) -> Self {
        Self {
            attempt: Attempt(self.attempt.0 + 1),
            failures: self.failures + u32::from(cause != FailureCause::Lost),
        }
    }
}

impl MapState {
    /// Creates a parallel map's state, deduplicating identical tasks if results may be reused.
    pub(super) fn new(call: Call, items: Vec<Vec<u8>>, rule: ItemRule, is_open: bool) -> Self {
        let mut first: BTreeMap<&[u8], ItemIndex> = BTreeMap::new();
        let mut states = Vec::with_capacity(items.len());
        for (item, index) in items.iter().zip(0u32..) {
            states.push(match first.get(item.as_slice()) {
                // Open maps are not deduplicated: their driver receives each item's result
                // separately.
                Some(&earlier) if rule == ItemRule::Reuse && !is_open => {
                    ItemState::Duplicate(earlier)
                }
                _ => {
                    first.insert(item, ItemIndex(index));
                    ItemState::Open(AttemptCounters::NONE)
                }
            });
        }
        let same = states
            .iter()
            .filter(|state| matches!(state, ItemState::Duplicate(_)))
            .count() as u32;
        let open = states.len() as u32 - same;
        Self {
            call,
            rule,
            is_open,
            undelivered: Vec::new(),
            items,
            states,
            open,
            evaluated: 0,
            cache_hits: same,
        }
    }

    fn prefix(&self, class: &NumericsClass) -> KeyPrefix {
        KeyPrefix::new(&self.call, class)
    }

    /// Completes unfinished tasks from the result cache, starting at index `first`.
    pub(super) fn resolve_from_cache(
        &mut self,
        cache: &FitnessCache,
        class: &NumericsClass,
        first: ItemIndex,
    ) {
        if self.rule != ItemRule::Reuse {
            return;
        }
        let prefix = self.prefix(class);
        let items = self.items.iter().zip(&mut self.states).zip(0u32..);
        for ((item, state), index) in items.skip(first.0 as usize) {
            if let ItemState::Open(_) = state
                && let Some(result) = cache.result(&prefix.key(item))
            {
                *state = ItemState::Done(result.clone());
                self.open -= 1;
                self.cache_hits += 1;
                self.undelivered
                    .extend(self.is_open.then_some(ItemIndex(index)));
            }
        }
    }

    /// Applies workers' task results and errors, caching the results if they may be reused.
    pub(super) fn record(
        &mut self,
        reports: &[ItemReport],
        cache: &mut FitnessCache,
        class: Option<&NumericsClass>,
    ) -> MapChanges {
        let prefix = class
            .filter(|_| self.rule == ItemRule::Reuse)
            .map(|class| self.prefix(class));
        let mut changes = MapChanges::default();
        for report in reports {
            let position = report.index.0 as usize;
            let Some(state) = self.states.get_mut(position) else {
                continue;
            };
            #[cfg(evoring_injected_bugs)]
            if matches!(state, ItemState::Done(_)) && is_injected(InjectedBug::ResultRecordedTwice)
            {
                changes.recorded.push(report.index);
            }
            let ItemState::Open(tries) = *state else {
                continue;
            };
            match judge(report, tries, self.rule) {
                Verdict::Result(result) => {
                    if let (Some(prefix), Some(item)) = (&prefix, self.items.get(position)) {
                        cache.insert(prefix.key(item), result.clone());
                    }
                    *state = ItemState::Done(match self.rule {
                        ItemRule::Program { .. } => {
                            encode(&ProgramOutcome::Completed(result.clone()))
                        }
                        ItemRule::Each | ItemRule::Reuse => result.clone(),
                    });
                    self.done(report.index, &mut changes);
                }
                Verdict::Failed(message) if matches!(self.rule, ItemRule::Program { .. }) => {
                    *state = ItemState::Done(encode(&ProgramOutcome::Failed(message)));
                    self.done(report.index, &mut changes);
                }
                Verdict::Retry(next, reason) => {
                    *state = ItemState::Open(next);
                    changes.retried.push((report.index, next.attempt));
                    if changes.reason.is_empty() {
                        reason.clone_into(&mut changes.reason);
                    }
                }
                Verdict::Failed(message) => {
                    changes.failed.get_or_insert(WorkError {
                        message,
                        cause: FailureCause::Permanent,
                    });
                }
                Verdict::Stale => {}
            }
        }
        changes
    }

    /// Updates the counters for an item that received its result.
    fn done(&mut self, index: ItemIndex, changes: &mut MapChanges) {
        self.open -= 1;
        self.evaluated += 1;
        self.undelivered.extend(self.is_open.then_some(index));
        changes.recorded.push(index);
    }

    /// Discards wrong task results that the job has not received yet. Returns the tasks to rerun
    /// with their next attempt numbers.
    pub(super) fn reopen(
        &mut self,
        items: &[ItemIndex],
        cache: &mut FitnessCache,
        class: &NumericsClass,
    ) -> Vec<(ItemIndex, Attempt)> {
        let prefix = self.prefix(class);
        let mut reopened = Vec::new();
        for &index in items {
            if !self.is_open
                && let Some((item, attempt)) = self.discard_result(index)
            {
                cache.remove(&prefix.key(item));
                reopened.push((index, attempt));
            }
        }
        reopened
    }

    /// Requeues tasks whose results the job already received; returns their next attempt numbers.
    pub(super) fn repeat(&mut self, items: Vec<(ItemIndex, Vec<u8>)>) -> Vec<(ItemIndex, Attempt)> {
        let repeat = |(index, content)| {
            let (item, attempt) = self.discard_result(index)?;
            *item = content;
            Some((index, attempt))
        };
        items.into_iter().filter_map(repeat).collect()
    }

    /// Discards a task's result, and returns the task's input and next attempt number.
    fn discard_result(&mut self, index: ItemIndex) -> Option<(&mut Vec<u8>, Attempt)> {
        let item = self.items.get_mut(index.0 as usize)?;
        let state @ ItemState::Done(_) = self.states.get_mut(index.0 as usize)? else {
            return None;
        };
        let tries = AttemptCounters::NONE.after(FailureCause::Lost);
        *state = ItemState::Open(tries);
        self.open += 1;
        self.evaluated = self.evaluated.saturating_sub(1);
        Some((item, tries.attempt))
    }

    /// Cancels tasks by giving each an empty result, and returns those that were still unfinished.
    pub(super) fn cancel_items(&mut self, items: &[ItemIndex]) -> Vec<ItemIndex> {
        let mut given_up = Vec::new();
        for &index in items {
            if let Some(state @ ItemState::Open(_)) = self.states.get_mut(index.0 as usize) {
                *state = ItemState::Done(Vec::new());
                self.open -= 1;
                self.undelivered.push(index);
                given_up.push(index);
            }
        }
        given_up
    }

    /// Appends tasks to a running parallel map and returns the index of the first.
    pub(super) fn extend(&mut self, items: Vec<Vec<u8>>) -> ItemIndex {
        let first = ItemIndex(self.items.len() as u32);
        self.open += items.len() as u32;
        self.states
            .extend(items.iter().map(|_| ItemState::Open(AttemptCounters::NONE)));
        self.items.extend(items);
        first
    }

    /// Takes the task results not yet streamed to the job, and frees those tasks' inputs to save
    /// memory.
    pub(super) fn take_undelivered(&mut self) -> Vec<(ItemIndex, Vec<u8>)> {
        let mut results = Vec::new();
        for index in std::mem::take(&mut self.undelivered) {
            let at = index.0 as usize;
            if let (Some(ItemState::Done(result)), Some(item)) =
                (self.states.get_mut(at), self.items.get_mut(at))
            {
                results.push((index, std::mem::take(result)));
                *item = Vec::new();
            }
        }
        results
    }

    /// Returns whether every item has a result and no more can be added.
    pub(super) fn is_complete(&self) -> bool {
        self.open == 0 && !self.is_open
    }

    /// Returns a task's current attempt number, or `None` unless it still has to run.
    pub fn attempt(&self, index: ItemIndex) -> Option<Attempt> {
        self.tries(index).map(|tries| tries.attempt)
    }

    /// Returns a task's attempt and failure counts, or `None` unless it still has to run.
    pub fn tries(&self, index: ItemIndex) -> Option<AttemptCounters> {
        match self.states.get(index.0 as usize) {
            Some(ItemState::Open(tries)) => Some(*tries),
            _ => None,
        }
    }

    /// Iterates over the indices of the tasks that still have to run, in order.
    pub fn open_items(&self) -> impl Iterator<Item = ItemIndex> + '_ {
        let is_open = |(state, index): (&ItemState, u32)| {
            matches!(state, ItemState::Open(_)).then_some(ItemIndex(index))
        };
        self.states.iter().zip(0u32..).filter_map(is_open)
    }

    /// Returns all results in task order, or `None` if any task is unfinished.
    pub(super) fn results(&self) -> Option<Vec<Vec<u8>>> {
        self.states
            .iter()
            .map(|state| match state {
                ItemState::Done(result) => Some(result.clone()),
                ItemState::Duplicate(earlier) => match self.states.get(earlier.0 as usize) {
                    Some(ItemState::Done(result)) => Some(result.clone()),
                    _ => None,
                },
                ItemState::Open(_) => None,
            })
            .collect()
    }
}
