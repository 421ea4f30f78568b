//! Invariant 7: a checkpoint is committed only after it is fully stored and matches its step. The
//! next roster resumes from the latest committed checkpoint, and all its ranks receive that
//! checkpoint.

use super::rosters::Gang;
use super::{CheckResult, Violation};
use evoring_coordinator::state::{ApplyResult, Command, Effect};
use evoring_protocol::event::EventKind;
use evoring_protocol::work::{Checkpoint, Roster};
use evoring_protocol::{Digest, RosterNumber, Step};
use std::collections::{BTreeMap, BTreeSet};

const NAME: &str = "checkpoints";

/// Checker for the checkpoints of all gangs.
#[derive(Debug, Default)]
pub(in super::super) struct Checkpoints {
    /// Digests of the checkpoint files that workers have stored.
    stored: BTreeSet<Digest>,
    /// Latest committed checkpoint of each gang.
    committed: BTreeMap<Gang, Checkpoint>,
    /// Checkpoint that each committed roster must resume from.
    resumes: BTreeMap<(Gang, RosterNumber), Option<Checkpoint>>,
}

/// Returns the digest of a gang's checkpoint at `step`. Training is deterministic, so it does not
/// depend on the worker.
pub(in super::super) fn file(gang: Gang, step: Step) -> Digest {
    Digest::of(format!("{gang:?} {step:?}").as_bytes())
}

impl Checkpoints {
    /// Records that a worker stored the checkpoint of `step`, and returns its digest.
    pub(in super::super) fn stored(&mut self, gang: Gang, step: Step) -> Digest {
        let digest = file(gang, step);
        self.stored.insert(digest);
        digest
    }

    /// Checks a log entry when it is first applied.
    pub(super) fn applied(&mut self, commands: &[Command], applied: &ApplyResult) -> CheckResult {
        for effect in &applied.effects {
            let Effect::Event(event) = effect else {
                continue;
            };
            match event {
                EventKind::Checkpointed {
                    job, demand, step, ..
                } => self.check_commit((*job, *demand), Step(*step), commands)?,
                EventKind::RosterCommitted {
                    job,
                    demand,
                    roster,
                    resume_step,
                    ..
                } => {
                    let gang = (*job, *demand);
                    let newest = self.committed.get(&gang).copied();
                    let expected = newest.map_or(0, |newest| newest.step.0);
                    if *resume_step != expected {
                        let what = format!(
                            "roster {roster} of gang {gang:?} resumes at step {resume_step}, but the latest checkpoint is at step {expected}"
                        );
                        return Err(Violation::new(NAME, what));
                    }
                    self.resumes.insert((gang, *roster), newest);
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn check_commit(&mut self, gang: Gang, step: Step, commands: &[Command]) -> CheckResult {
        let named = commands.iter().find_map(|command| match command {
            Command::Checkpoint {
                job,
                demand,
                checkpoint,
                ..
            } if (*job, *demand) == gang && checkpoint.step == step => Some(*checkpoint),
            _ => None,
        });
        let is_whole = named.is_some_and(|checkpoint| {
            checkpoint.digest == file(gang, step) && self.stored.contains(&checkpoint.digest)
        });
        let Some(checkpoint) = named.filter(|_| is_whole) else {
            let what = format!(
                "checkpoint {named:?} of gang {gang:?} was committed for step {step:?}, but no matching file was stored"
            );
            return Err(Violation::new(NAME, what));
        };
        self.committed.insert(gang, checkpoint);
        Ok(())
    }

    /// Checks that a roster sent to a worker resumes from the committed checkpoint.
    pub(in super::super) fn resumes(&self, gang: Gang, roster: &Roster) -> CheckResult {
        let committed = self.resumes.get(&(gang, roster.number));
        if committed == Some(&roster.resume) {
            return Ok(());
        }
        let what = format!(
            "a rank of roster {} of gang {gang:?} resumes from {:?}, expected {committed:?}",
            roster.number, roster.resume
        );
        Err(Violation::new(NAME, what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use evoring_protocol::{DemandId, JobId};

    const GANG: Gang = (JobId(1), DemandId(1));

    fn commits(checkpoints: &mut Checkpoints, step: u64, digest: Digest) -> CheckResult {
        let command = Command::Checkpoint {
            job: GANG.0,
            demand: GANG.1,
            number: RosterNumber(1),
            checkpoint: Checkpoint {
                step: Step(step),
                digest,
            },
        };
        let event = EventKind::Checkpointed {
            job: GANG.0,
            demand: GANG.1,
            step,
            digest,
        };
        checkpoints.applied(&[command], &told(event))
    }

    fn told(event: EventKind) -> ApplyResult {
        ApplyResult {
            effects: vec![Effect::Event(event)],
            ..ApplyResult::default()
        }
    }

    fn forms(checkpoints: &mut Checkpoints, resume_step: u64) -> CheckResult {
        let event = EventKind::RosterCommitted {
            job: GANG.0,
            demand: GANG.1,
            stage: "train".into(),
            roster: RosterNumber(2),
            members: Vec::new(),
            resume_step,
        };
        checkpoints.applied(&[], &told(event))
    }

    // The checker rejects a checkpoint that is not stored or has the wrong step, a roster that does
    // not resume from the latest checkpoint, and a rank that receives a different checkpoint.
    #[test]
    fn bad_histories_are_found() {
        let mut checkpoints = Checkpoints::default();
        let ten = file(GANG, Step(10));
        assert!(commits(&mut checkpoints, 10, ten).is_err());
        assert_eq!(checkpoints.stored(GANG, Step(10)), ten);
        assert!(commits(&mut checkpoints, 20, ten).is_err());
        assert!(forms(&mut checkpoints, 10).is_err());
        commits(&mut checkpoints, 10, ten).unwrap();
        assert!(forms(&mut checkpoints, 0).is_err());
        forms(&mut checkpoints, 10).unwrap();
        let mut roster = Roster {
            number: RosterNumber(2),
            members: Vec::new(),
            secret: [0; 32],
            resume: None,
        };
        assert!(checkpoints.resumes(GANG, &roster).is_err());
        roster.resume = Some(Checkpoint {
            step: Step(10),
            digest: ten,
        });
        checkpoints.resumes(GANG, &roster).unwrap();
        roster.number = RosterNumber(3);
        assert!(checkpoints.resumes(GANG, &roster).is_err());
    }
}
