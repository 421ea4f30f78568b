//! Invariant: replicated time is monotonic.

use super::{CheckResult, Violation};
use evoring_coordinator::state::State;

/// Latest replicated time observed, in milliseconds.
pub(in super::super) struct Time(u64);

impl Time {
    pub(super) fn since(first: &State) -> Self {
        Self(first.time_ms())
    }

    /// Checks that newly applied entries did not move replicated time backward.
    pub(super) fn passed(&mut self, state: &State) -> CheckResult {
        let before = std::mem::replace(&mut self.0, state.time_ms());
        if self.0 < before {
            let what = format!("replicated time went back to {} from {before}", self.0);
            return Err(Violation::new("time", what));
        }
        Ok(())
    }
}
