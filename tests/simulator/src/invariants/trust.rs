//! 15: only workers that answer wrongly are distrusted, and those get no more items.

use super::{Checked, Violation};
use evoring_coordinator::leader::Action;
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
}

/// A coordinator wants these actions, and has this state after them. Of entries that it applies at once, one may lead to a
/// lease and a later one distrust its worker: then the lease is stopped among the same actions.
pub(in super::super) fn acts(actions: &[Action], state: &State) -> Checked {
    let commands = actions.iter().filter_map(|action| match action {
        Action::Send { command, .. } => Some(command),
        _ => None,
    });
    for command in commands.clone() {
        if let WorkerCommand::Grant { lease, .. } = command
            && state.distrusted().contains(&lease.worker)
            && let (term, number) = (lease.term, lease.number)
            && !commands
                .clone()
                .any(|it| *it == WorkerCommand::StopLease { term, number })
        {
            let what = format!("{} is distrusted, and gets items", lease.worker);
            return Err(Violation::new(NAME, what));
        }
    }
    Ok(())
}
