//! Mutation testing of the simulator: each injected bug must make some seed violate an invariant.
//! The bugs exist only in builds with `--cfg evoring_injected_bugs`.

use super::invariants::Violation;
use super::{Setup, run};
use evoring_protocol::injected_bugs::{InjectedBug, inject};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Result of the search for one injected bug.
#[derive(Debug, Clone)]
pub struct Search {
    /// The injected bug that was searched for.
    pub bug: InjectedBug,
    /// First seed that exposed the bug and the violation it caused. `None` if the bug was not
    /// found.
    pub found: Option<(u64, Violation)>,
    /// Wall-clock duration of the search.
    pub took: Duration,
}

/// Search settings shared by all bugs.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum number of seeds per bug, starting at seed 1.
    pub max_seeds: u64,
    /// Simulation options applied to every seed.
    pub setup: Setup,
    /// Number of seeds to run in parallel.
    pub threads: usize,
}

/// Returns the injected bug with the given number.
///
/// # Errors
/// Returns an error if no bug has that number.
pub fn numbered(number: u64) -> Result<InjectedBug, String> {
    let found = usize::try_from(number).ok().and_then(InjectedBug::of);
    found.ok_or_else(|| {
        let last = InjectedBug::ALL.len();
        format!("unknown injected bug {number}; expected a number from 1 to {last}")
    })
}

/// Searches for each bug in turn and passes each result to `report`. No bug is active on return.
pub fn search_all(
    bugs: &[InjectedBug],
    limits: Limits,
    mut report: impl FnMut(&Search),
) -> Vec<Search> {
    // Caches whether each seed passes without a bug. A seed that fails anyway does not expose the
    // bug.
    let mut holds = BTreeMap::new();
    let searches = bugs.iter().map(|&bug| {
        let search = search(bug, limits, &mut holds);
        report(&search);
        search
    });
    searches.collect()
}

fn search(bug: InjectedBug, limits: Limits, holds: &mut BTreeMap<u64, bool>) -> Search {
    let began = Instant::now();
    let mut first = 1;
    let mut found = None;
    while found.is_none() && first <= limits.max_seeds {
        inject(Some(bug));
        let violation = first_violation(first, limits);
        inject(None);
        let Some((seed, violation)) = violation else {
            break;
        };
        first = seed + 1;
        let holds_without = *holds
            .entry(seed)
            .or_insert_with(|| run(seed, limits.setup).violation.is_none());
        found = holds_without.then_some((seed, violation));
    }
    Search {
        bug,
        found,
        took: began.elapsed(),
    }
}

/// Returns the lowest failing seed at or above `first`, independent of thread timing.
fn first_violation(first: u64, limits: Limits) -> Option<(u64, Violation)> {
    let next = AtomicU64::new(first);
    let lowest: Mutex<Option<(u64, Violation)>> = Mutex::new(None);
    let known = || lowest.lock().unwrap_or_else(PoisonError::into_inner);
    let work = || loop {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        let is_over = known().as_ref().is_some_and(|(found, _)| *found < seed);
        if seed > limits.max_seeds || is_over {
            return;
        }
        let Some(violation) = run(seed, limits.setup).violation else {
            continue;
        };
        let mut lowest = known();
        if lowest.as_ref().is_none_or(|(found, _)| seed < *found) {
            *lowest = Some((seed, violation));
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..limits.threads {
            scope.spawn(work);
        }
    });
    lowest.into_inner().unwrap_or_else(PoisonError::into_inner)
}
