//! Invariant 15: only workers that return wrong results are distrusted, and distrusted workers
//! receive no more items.

use super::{CheckResult, Violation};
use evoring_coordinator::leader::Action;
use evoring_coordinator::state::State;
use evoring_protocol::WorkerId;
use evoring_protocol::worker::WorkerCommand;

const NAME: &str = "trust";

/// Checker that knows which worker, if any, returns wrong results.
#[derive(Debug, Default)]
pub(in super::super) struct Trust {
    pub liar: Option<WorkerId>,
}

impl Trust {
    /// Checks that the committed state distrusts no honest worker.
    pub(super) fn changed(&self, state: &State) -> CheckResult {
        let mut distrusted = state.distrusted().iter();
        match distrusted.find(|worker| Some(*worker) != self.liar.as_ref()) {
            Some(worker) => {
                let what = format!(
                    "{worker} is distrusted, but the faulty worker is {:?}",
                    self.liar
                );
                Err(Violation::new(NAME, what))
            }
            None => Ok(()),
        }
    }
}

/// Checks that `actions` grant no lease to a worker that the resulting `state` distrusts.
///
/// Within one batch, an entry may cause a grant and a later entry may distrust its worker. That is
/// allowed if the same actions also stop the lease.
pub(in super::super) fn check_actions(actions: &[Action], state: &State) -> CheckResult {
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
            let what = format!("distrusted worker {} was granted items", lease.worker);
            return Err(Violation::new(NAME, what));
        }
    }
    Ok(())
}
