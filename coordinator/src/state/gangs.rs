//! State machine handlers for gang placement, failures, results and checkpoints.

use super::{Command, Effect, GangState, Job, Phase, State};
use evoring_jobs::driver::DriverEvent;
use evoring_protocol::event::{EventKind, RosterEnd};
use evoring_protocol::work::{Checkpoint, FailureCause, Member, WorkError};
use evoring_protocol::{DemandId, JobId, Rank, RosterNumber, Step, limits};

/// Job, gang and attempt that a command refers to, along with the command's log index.
#[derive(Clone, Copy)]
struct RosterRef {
    index: u64,
    job: JobId,
    demand: DemandId,
    number: RosterNumber,
}

impl State {
    /// Applies a command about a gang's placement, failure, result, checkpoint or progress.
    pub(super) fn gang_command(&mut self, index: u64, command: Command, effects: &mut Vec<Effect>) {
        let at = |job, demand, number| RosterRef {
            index,
            job,
            demand,
            number,
        };
        match command {
            Command::CommitRoster {
                job,
                demand,
                number,
                members,
                secret,
            } => {
                self.commit_roster(at(job, demand, number), &members, secret, effects);
            }
            Command::BreakRoster {
                job,
                demand,
                number,
                end,
            } => {
                self.break_roster(at(job, demand, number), end, effects);
            }
            Command::RankFailed {
                job,
                demand,
                number,
                rank,
                error,
            } => {
                self.rank_failed(at(job, demand, number), rank, error, effects);
            }
            Command::RankFinished {
                job,
                demand,
                number,
                rank,
                result,
            } => {
                self.rank_finished(at(job, demand, number), rank, &result, effects);
            }
            Command::Checkpoint {
                job,
                demand,
                number,
                checkpoint,
            } => {
                self.checkpoint(at(job, demand, number), checkpoint, effects);
            }
            Command::GangProgress { job, demand, step } => {
                if step > self.reached(job, demand)
                    && let Some(gang) = self.gang_mut(job, demand)
                {
                    (gang.failures, gang.losses) = (0, 0);
                    self.reached.insert((job, demand), step);
                }
            }
            // Other commands are dispatched elsewhere.
            _ => {}
        }
    }

    /// Returns the highest training step that any ended attempt of a gang reached.
    pub fn reached(&self, job: JobId, demand: DemandId) -> Step {
        let reached = self.reached.get(&(job, demand));
        reached.copied().unwrap_or_default()
    }

    fn gang_mut(&mut self, job: JobId, demand: DemandId) -> Option<&mut GangState> {
        self.jobs
            .get_mut(&job)?
            .work_mut()?
            .demands
            .get_mut(&demand)?
            .gang_mut()
    }

    fn commit_roster(
        &mut self,
        at: RosterRef,
        members: &[Member],
        secret: [u8; 32],
        effects: &mut Vec<Effect>,
    ) {
        let RosterRef {
            job: id,
            demand,
            number,
            ..
        } = at;
        let time_ms = self.time_ms;
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        let Some(state) = job
            .work_mut()
            .and_then(|work| work.demands.get_mut(&demand))
        else {
            return;
        };
        let stage = state.stage.clone();
        let Some(gang) = state.gang_mut() else { return };
        let is_retry = gang.is_interrupted;
        let Some(roster) = gang.commit(number, members, secret) else {
            return;
        };
        effects.push(Effect::Event(EventKind::RosterCommitted {
            job: id,
            demand,
            stage,
            roster: number,
            members: members
                .iter()
                .map(|member| (member.worker.clone(), member.slot))
                .collect(),
            resume_step: roster.resume.map_or(0, |checkpoint| checkpoint.step.0),
        }));
        effects.push(Effect::RosterCommitted { job: id, demand });
        job.started_ms.get_or_insert(time_ms);
        job.retries += u64::from(is_retry);
    }

    fn break_roster(&mut self, at: RosterRef, end: RosterEnd, effects: &mut Vec<Effect>) {
        let RosterRef {
            job: id,
            demand,
            number,
            ..
        } = at;
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        let Some(state) = job
            .work_mut()
            .and_then(|work| work.demands.get_mut(&demand))
        else {
            return;
        };
        let stage = state.stage.clone();
        let Some(gang) = state.gang_mut() else { return };
        if gang.current(number).is_none() {
            return;
        }
        let cause = end.cause();
        let given_up = gang.invalidate_roster(cause, &end.to_string());
        effects.push(Effect::Event(EventKind::RosterBroken {
            job: id,
            demand,
            stage,
            roster: number,
            cause: end,
        }));
        effects.push(Effect::RosterBroken { job: id, demand });
        if let Some(message) = given_up {
            self.fail_demand(
                at.index,
                id,
                demand,
                WorkError {
                    message,
                    cause: FailureCause::Permanent,
                },
                effects,
            );
        }
    }

    fn rank_failed(
        &mut self,
        at: RosterRef,
        rank: Rank,
        error: WorkError,
        effects: &mut Vec<Effect>,
    ) {
        let reason = error.message;
        let message = format!("rank {rank}: {reason}");
        let Some(gang) = self.gang_mut(at.job, at.demand) else {
            return;
        };
        let given_up = match error.cause {
            // Also accepted from an older roster, which a peer that noticed the loss first may have
            // invalidated.
            FailureCause::Permanent => Some(message),
            FailureCause::Failed if gang.current(at.number).is_none() => {
                gang.reclassify_as_failed(at.number, &message)
            }
            FailureCause::Failed | FailureCause::Lost => {
                let end = match error.cause {
                    FailureCause::Lost => RosterEnd::PeerLost { rank, reason },
                    _ => RosterEnd::RankFailed { rank, reason },
                };
                return self.break_roster(at, end, effects);
            }
        };
        if let Some(message) = given_up {
            let cause = FailureCause::Permanent;
            let error = WorkError { message, cause };
            self.fail_demand(at.index, at.job, at.demand, error, effects);
        }
    }

    fn rank_finished(
        &mut self,
        at: RosterRef,
        rank: Rank,
        result: &[u8],
        effects: &mut Vec<Effect>,
    ) {
        let RosterRef {
            index,
            job: id,
            demand,
            number,
        } = at;
        if result.len() > limits::RESULT_BYTES {
            let message = format!(
                "result of {} bytes exceeds the limit of {} bytes",
                result.len(),
                limits::RESULT_BYTES
            );
            return self.rank_failed(
                at,
                rank,
                WorkError {
                    message,
                    cause: FailureCause::Permanent,
                },
                effects,
            );
        }
        let Some(agreed) = self
            .gang_mut(id, demand)
            .and_then(|gang| gang.finish(number, rank, result))
        else {
            return;
        };
        match agreed {
            Ok(result) => {
                if let Some(work) = self.jobs.get_mut(&id).and_then(Job::work_mut) {
                    work.demands.remove(&demand);
                }
                effects.push(Effect::DemandEnded { job: id, demand });
                self.step(
                    index,
                    id,
                    DriverEvent::GangFinished { demand, result },
                    effects,
                );
            }
            Err(message) => {
                // Fail the job without consulting the driver: nondeterministic results indicate a
                // bug.
                let error = format!("gang {demand} of job {id}: {message}");
                self.end(id, Phase::Failed { error }, effects);
            }
        }
    }

    fn checkpoint(&mut self, at: RosterRef, checkpoint: Checkpoint, effects: &mut Vec<Effect>) {
        let RosterRef {
            job,
            demand,
            number,
            ..
        } = at;
        if self
            .gang_mut(job, demand)
            .is_some_and(|gang| gang.checkpoint(number, checkpoint))
        {
            let (step, digest) = (checkpoint.step.0, checkpoint.digest);
            effects.push(Effect::Event(EventKind::Checkpointed {
                job,
                demand,
                step,
                digest,
            }));
            effects.push(Effect::Checkpointed { job, demand });
        }
    }
}
