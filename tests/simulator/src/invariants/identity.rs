//! Invariant 12: a worker's reports about another worker's work have no effect.

use super::super::rogue::FORGED;
use super::{CheckResult, Violation};

/// Checks that a newly applied log entry contains no forged data.
pub(super) fn applied(index: u64, data: &[u8]) -> CheckResult {
    match data.windows(FORGED.len()).any(|part| part == FORGED) {
        true => {
            let what =
                format!("entry {index} contains a forged report about another worker's work");
            Err(Violation::new("identity", what))
        }
        false => Ok(()),
    }
}
