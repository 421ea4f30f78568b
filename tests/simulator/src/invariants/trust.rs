//! 15: only workers that answer wrongly are distrusted, and those get no more items.

use super::{Checked, Violation};
use evoring_coordinator::state::State;
use evoring_protocol::WorkerId;
use evoring_protocol::worker::WorkerCommand;

const NAME: &str = "trust";

/// Who answers wrongly.
#[derive(Debug, Default)]
pub(in super::super) struct Trust {
    pub liar: Option<WorkerId>,
}

impl Trust {
    /// The committed state has changed.
    pub(super) fn changed(&self, state: &State) -> Checked {
        let mut distrusted = state.distrusted().iter();
        match distrusted.find(|worker| Some(*worker) != self.liar.as_ref()) {
            Some(worker) => {
                let what = format!(
                    "{worker} is distrusted, and {:?} answers wrongly",
                    self.liar
                );
                Err(Violation::new(NAME, what))
            }
            None => Ok(()),
        }
    }

    /// A coordinator with this state hands something out.
    pub(super) fn commands(&self, command: &WorkerCommand, state: &State) -> Checked {
        match command {
            WorkerCommand::Grant { lease, .. } if state.distrusted().contains(&lease.worker) => {
                let what = format!("{} is distrusted, and gets items", lease.worker);
                Err(Violation::new(NAME, what))
            }
            _ => Ok(()),
        }
    }
}
