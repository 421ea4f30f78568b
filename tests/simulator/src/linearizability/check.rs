//! Entry point and verdict of the linearizability checker.

use super::search::{Search, SearchOutcome, Task};
use super::{History, Model};
use std::fmt::{self, Debug, Display};

/// Number of trailing prefix operations to display. The relevant ones are near the end.
const SHOWN: usize = 20;

/// Result of a linearizability check.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum Verdict<K> {
    /// Every key has a linearization that the model accepts.
    Linearizable,
    /// The operations on `key` have no linearization. Later keys were not checked.
    NotLinearizable {
        /// Key whose operations are not linearizable.
        key: K,
        /// Longest partial linearization that the model accepts.
        prefix: Vec<String>,
        /// Model state after `prefix`.
        state: String,
        /// Completed operations that could come next but that the model rejects, ordered by
        /// response time.
        stuck: Vec<String>,
    },
    /// No violation was found, but the search for `key` exceeded the step limit.
    Undecided {
        /// First key that exceeded the step limit.
        key: K,
    },
}

impl<K> Verdict<K> {
    /// Returns whether every key is linearizable.
    pub fn is_linearizable(&self) -> bool {
        matches!(self, Self::Linearizable)
    }
}

impl<K: Debug> Display for Verdict<K> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Linearizable => write!(out, "linearizable"),
            Self::Undecided { key } => write!(
                out,
                "undecided for key {key:?}; raise the step limit or use fewer clients per key"
            ),
            Self::NotLinearizable {
                key,
                prefix,
                state,
                stuck,
            } => {
                let hidden = prefix.len().saturating_sub(SHOWN);
                writeln!(out, "not linearizable for key {key:?}")?;
                writeln!(
                    out,
                    "longest linearizable prefix ({} operations, {hidden} not shown):",
                    prefix.len()
                )?;
                for operation in &prefix[hidden..] {
                    writeln!(out, "  {operation}")?;
                }
                writeln!(
                    out,
                    "in state {state}, the model rejects every possible next operation:"
                )?;
                for operation in stuck {
                    writeln!(out, "  {operation}")?;
                }
                Ok(())
            }
        }
    }
}

/// Checks a history against a model, one key at a time in key order, stopping at the first
/// violation.
///
/// Each key gets at most `most_steps` attempts to linearize an operation. A few per operation
/// suffice unless the history is not linearizable or many operations overlap. Time and memory grow
/// with the number of attempts.
///
/// # Panics
///
/// Panics if the model is not deterministic.
pub fn check<K, M>(
    history: &History<K, M::Input, M::Output>,
    model: &M,
    most_steps: u64,
) -> Verdict<K>
where
    K: Clone + Ord,
    M: Model,
{
    let mut undecided = None;
    for (key, operations) in history.by_key() {
        let mut search = Search::new(model, &operations);
        match search.run(most_steps) {
            SearchOutcome::Linearizable => {}
            SearchOutcome::NotLinearizable => return not_linearizable(key.clone(), model, &search),
            SearchOutcome::StepLimitReached => undecided = undecided.or_else(|| Some(key.clone())),
        }
    }
    match undecided {
        None => Verdict::Linearizable,
        Some(key) => Verdict::Undecided { key },
    }
}

fn not_linearizable<K, M: Model>(key: K, model: &M, search: &Search<'_, M>) -> Verdict<K> {
    let step = |state: M::State, task: &Task<'_, M>| task.step(model, &state);
    let state = search.prefix().try_fold(model.initial(), step);
    let state = state.expect("the model should be deterministic");
    let describe = |task: &Task<'_, M>| describe(model, task);
    Verdict::NotLinearizable {
        key,
        prefix: search.prefix().map(describe).collect(),
        state: format!("{state:?}"),
        stuck: search.stuck().into_iter().map(describe).collect(),
    }
}

/// Formats an operation, for example `client 3 [10, 20]: read -> 5`.
fn describe<M: Model>(model: &M, task: &Task<'_, M>) -> String {
    let answered = match task.answer {
        Some((_, at)) => at.to_string(),
        None => "never".to_owned(),
    };
    let what = model.describe(task.input, task.answer.map(|(output, _)| output));
    format!(
        "client {} [{}, {answered}]: {what}",
        task.client, task.called
    )
}
