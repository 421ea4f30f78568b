//! A map: independent items, each computed until it has one result.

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

/// Where an item stands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ItemState {
    /// It has no result.
    Open(Tries),
    /// It equals an earlier item of the map and gets that one's result.
    Same(ItemIndex),
    /// Its one result.
    Done(
        #[serde(serialize_with = "bytes::serialize")]
        #[serde(deserialize_with = "bytes::at_most::<_, { usize::MAX }>")]
        Vec<u8>,
    ),
}

/// How often an open item was tried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tries {
    /// Its current attempt.
    pub attempt: Attempt,
    /// Earlier attempts that failed; all others were lost.
    pub failures: u32,
}

/// A map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapState {
    /// What its items run.
    pub call: Call,
    /// What may be done with its items. The first two rules are written as the truth values that stood here
    /// before there were others.
    pub rule: ItemRule,
    /// Items are added while it runs, and its end is the driver's to say.
    pub is_open: bool,
    /// Items of an open map whose results the driver has not heard; none between two entries.
    unheard: Vec<ItemIndex>,
    /// The items; of an open map those without a result.
    #[serde(serialize_with = "pieces::serialize")]
    #[serde(deserialize_with = "pieces::at_most::<_, { usize::MAX }, { usize::MAX }>")]
    pub items: Vec<Vec<u8>>,
    /// Where each stands.
    pub states: Vec<ItemState>,
    /// Items without a result, equal ones not counted.
    pub open: u32,
    /// Items that were computed for this map.
    pub evaluated: u32,
    /// Items answered from the cache or from an equal item.
    pub cache_hits: u32,
}

/// What reports changed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Changes {
    /// Items that got their result.
    pub recorded: Vec<ItemIndex>,
    /// Items that wait for another attempt, with its number.
    pub retried: Vec<(ItemIndex, Attempt)>,
    /// Why the first of them failed.
    pub reason: String,
    /// The map failed for good.
    pub failed: Option<WorkError>,
}

/// What a report means for an open item.
enum Verdict<'a> {
    Result(&'a Vec<u8>),
    Again(Tries, &'a str),
    Failed(String),
    /// A failure of an attempt that was given up before.
    Stale,
}

fn judge(report: &ItemReport, tries: Tries, rule: ItemRule) -> Verdict<'_> {
    let ItemReport { index, outcome, .. } = report;
    let most_failures = match rule {
        ItemRule::Each | ItemRule::Reuse => limits::FAILURES,
        ItemRule::Program { retries } => retries.saturating_add(1),
    };
    match outcome {
        Ok(result) if result.len() <= limits::RESULT_BYTES => Verdict::Result(result),
        Ok(result) => Verdict::Failed(format!(
            "item {index}: a result of {} bytes, at most {} are allowed",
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
                FailureCause::Failed | FailureCause::Final => {
                    (next.failures, most_failures, "failed")
                }
            };
            if count < limit {
                Verdict::Again(next, &error.message)
            } else if matches!(rule, ItemRule::Program { .. }) {
                // It is read by whoever wrote the program, beside the item itself.
                Verdict::Failed(error.message.clone())
            } else {
                Verdict::Failed(format!(
                    "item {index} {what} {count} times; the last time: {}",
                    error.message
                ))
            }
        }
    }
}

impl Tries {
    /// Before the first attempt.
    const NONE: Self = Self {
        attempt: Attempt(1),
        failures: 0,
    };

    /// With one more attempt that gave no result.
    fn after(self, cause: FailureCause) -> Self {
        Self {
            attempt: Attempt(self.attempt.0 + 1),
            failures: self.failures + u32::from(cause != FailureCause::Lost),
        }
    }
}

impl MapState {
    /// A map with nothing computed.
    pub(super) fn new(call: Call, items: Vec<Vec<u8>>, rule: ItemRule, is_open: bool) -> Self {
        let mut first: BTreeMap<&[u8], ItemIndex> = BTreeMap::new();
        let mut states = Vec::with_capacity(items.len());
        for (item, index) in items.iter().zip(0u32..) {
            states.push(match first.get(item.as_slice()) {
                // The driver of an open map hears each item once, whenever it is ready.
                Some(&earlier) if rule == ItemRule::Reuse && !is_open => ItemState::Same(earlier),
                _ => {
                    first.insert(item, ItemIndex(index));
                    ItemState::Open(Tries::NONE)
                }
            });
        }
        let same = states
            .iter()
            .filter(|state| matches!(state, ItemState::Same(_)))
            .count() as u32;
        let open = states.len() as u32 - same;
        Self {
            call,
            rule,
            is_open,
            unheard: Vec::new(),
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

    /// Answers what the cache knows, from an item on.
    pub(super) fn answer_from(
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
                self.unheard
                    .extend(self.is_open.then_some(ItemIndex(index)));
            }
        }
    }

    /// Takes reports; results go to the cache as well.
    pub(super) fn record(
        &mut self,
        reports: &[ItemReport],
        cache: &mut FitnessCache,
        class: Option<&NumericsClass>,
    ) -> Changes {
        let prefix = class
            .filter(|_| self.rule == ItemRule::Reuse)
            .map(|class| self.prefix(class));
        let mut changes = Changes::default();
        for report in reports {
            let position = report.index.0 as usize;
            let Some(state) = self.states.get_mut(position) else {
                continue;
            };
            #[cfg(evoring_injected_bugs)]
            if matches!(state, ItemState::Done(_)) && is_injected(InjectedBug::ResultCountsTwice) {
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
                            encode(&ProgramOutcome::Answered(result.clone()))
                        }
                        ItemRule::Each | ItemRule::Reuse => result.clone(),
                    });
                    self.done(report.index, &mut changes);
                }
                Verdict::Failed(message) if matches!(self.rule, ItemRule::Program { .. }) => {
                    *state = ItemState::Done(encode(&ProgramOutcome::Failed(message)));
                    self.done(report.index, &mut changes);
                }
                Verdict::Again(next, reason) => {
                    *state = ItemState::Open(next);
                    changes.retried.push((report.index, next.attempt));
                    if changes.reason.is_empty() {
                        reason.clone_into(&mut changes.reason);
                    }
                }
                Verdict::Failed(message) => {
                    changes.failed.get_or_insert(WorkError {
                        message,
                        cause: FailureCause::Final,
                    });
                }
                Verdict::Stale => {}
            }
        }
        changes
    }

    /// Counts an item that got its result.
    fn done(&mut self, index: ItemIndex, changes: &mut Changes) {
        self.open -= 1;
        self.evaluated += 1;
        self.unheard.extend(self.is_open.then_some(index));
        changes.recorded.push(index);
    }

    /// Forgets results of a map whose driver has not heard them: they were wrong. Gives the items with their next
    /// attempts.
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
                && let Some((item, attempt)) = self.forget_result(index)
            {
                cache.forget(&prefix.key(item));
                reopened.push((index, attempt));
            }
        }
        reopened
    }

    /// Puts items back into an open map whose driver has heard their results. Gives them with their next attempts.
    pub(super) fn repeat(&mut self, items: Vec<(ItemIndex, Vec<u8>)>) -> Vec<(ItemIndex, Attempt)> {
        let repeat = |(index, content)| {
            let (item, attempt) = self.forget_result(index)?;
            *item = content;
            Some((index, attempt))
        };
        items.into_iter().filter_map(repeat).collect()
    }

    /// Opens an item that has a result; gives its content and its next attempt.
    fn forget_result(&mut self, index: ItemIndex) -> Option<(&mut Vec<u8>, Attempt)> {
        let item = self.items.get_mut(index.0 as usize)?;
        let state @ ItemState::Done(_) = self.states.get_mut(index.0 as usize)? else {
            return None;
        };
        let tries = Tries::NONE.after(FailureCause::Lost);
        *state = ItemState::Open(tries);
        self.open += 1;
        self.evaluated = self.evaluated.saturating_sub(1);
        Some((item, tries.attempt))
    }

    /// Gives up items of an open map: the driver hears an empty result. Gives those that had none.
    pub(super) fn give_up(&mut self, items: &[ItemIndex]) -> Vec<ItemIndex> {
        let mut given_up = Vec::new();
        for &index in items {
            if let Some(state @ ItemState::Open(_)) = self.states.get_mut(index.0 as usize) {
                *state = ItemState::Done(Vec::new());
                self.open -= 1;
                self.unheard.push(index);
                given_up.push(index);
            }
        }
        given_up
    }

    /// Adds items to an open map; gives the index of the first.
    pub(super) fn extend(&mut self, items: Vec<Vec<u8>>) -> ItemIndex {
        let first = ItemIndex(self.items.len() as u32);
        self.open += items.len() as u32;
        self.states
            .extend(items.iter().map(|_| ItemState::Open(Tries::NONE)));
        self.items.extend(items);
        first
    }

    /// Results of an open map that its driver has not heard. They are given once; the items and their
    /// results are forgotten, so that a long search takes little memory.
    pub(super) fn hear(&mut self) -> Vec<(ItemIndex, Vec<u8>)> {
        let mut results = Vec::new();
        for index in std::mem::take(&mut self.unheard) {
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

    /// Whether every item has its result, and none will be added.
    pub(super) fn is_complete(&self) -> bool {
        self.open == 0 && !self.is_open
    }

    /// Current attempt of an item, while it has no result.
    pub fn attempt(&self, index: ItemIndex) -> Option<Attempt> {
        self.tries(index).map(|tries| tries.attempt)
    }

    /// How often an item was tried, while it has no result.
    pub fn tries(&self, index: ItemIndex) -> Option<Tries> {
        match self.states.get(index.0 as usize) {
            Some(ItemState::Open(tries)) => Some(*tries),
            _ => None,
        }
    }

    /// Items without a result, in order.
    pub fn open_items(&self) -> impl Iterator<Item = ItemIndex> + '_ {
        let is_open = |(state, index): (&ItemState, u32)| {
            matches!(state, ItemState::Open(_)).then_some(ItemIndex(index))
        };
        self.states.iter().zip(0u32..).filter_map(is_open)
    }

    /// All results in order, once none is open.
    pub(super) fn results(&self) -> Option<Vec<Vec<u8>>> {
        self.states
            .iter()
            .map(|state| match state {
                ItemState::Done(result) => Some(result.clone()),
                ItemState::Same(earlier) => match self.states.get(earlier.0 as usize) {
                    Some(ItemState::Done(result)) => Some(result.clone()),
                    _ => None,
                },
                ItemState::Open(_) => None,
            })
            .collect()
    }
}
