//! Read-only client queries.

use super::proposals::Waiter;
use super::{Action, CoordinatorCore, Denial, Ticket};
use crate::scheduler::{Now, Reason};
use crate::state::Command;
use evoring_jobs::driver::Driver as _;
use evoring_protocol::client::{ClusterView, CoordinatorView, JobView, OwnerView, WorkerView};
use evoring_protocol::join::TokenView;
use evoring_protocol::limits::{CLIENT_REPLY_BYTES, LISTED_JOBS};
use evoring_protocol::version::build_id;
use evoring_protocol::{Digest, ErrorCode, JobId, RemoteError, WorkerId};
use std::collections::BTreeMap;

/// Maximum bytes of job responses returned by one query.
const ANSWER_BYTES: usize = CLIENT_REPLY_BYTES / 2;
/// Time in milliseconds without a client poll after which an interactive job is canceled.
const ABSENT_MS: u64 = 10_000;

/// Queries waiting for a linearizable read.
#[derive(Debug, Default)]
pub(super) struct Reads {
    last_token: u64,
    /// Queries waiting for their read index, by token.
    asked: BTreeMap<u64, (Ticket, Question)>,
    /// Queries waiting for their read index to be applied.
    ready: Vec<(u64, (Ticket, Question))>,
}

/// A read-only client query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Question {
    /// Lists the most recent jobs, without metrics and artifacts.
    Jobs,
    /// Gets the status of one job.
    Job(JobId),
    /// Explains why a job is pending.
    Explain(JobId),
    /// Lists all workers.
    Workers,
    /// Gets the status of this coordinator.
    Status,
    /// Gets the status of the group, as known to this coordinator.
    Cluster,
    /// Checks that this coordinator is the active leader.
    Leadership,
    /// Gets a blob that may not be in the blob store yet.
    PendingBlob(Digest),
    /// Lists usable join tokens and drained workers.
    Access,
    /// Lists slot usage by owner.
    Owners,
    /// Gets the owner of a job.
    Owner(JobId),
    /// Polls an interactive job for responses to its client.
    Answers {
        /// ID of the job.
        job: JobId,
        /// Sequence number of the last response that the client has received.
        after: u64,
    },
}

/// Result of a read-only client query.
#[derive(Debug, Clone, PartialEq)]
pub enum Answer {
    /// Status of the most recent jobs.
    Jobs(Vec<JobView>),
    /// Status of one job.
    Job(Box<JobView>),
    /// Reasons why a job is pending.
    Explanation(Vec<Reason>),
    /// Status of all workers.
    Workers(Vec<WorkerView>),
    /// Status of this coordinator.
    Status(CoordinatorView),
    /// Status of the coordinator group.
    Cluster(Box<ClusterView>),
    /// Usable join tokens and drained workers.
    Access {
        /// Tokens that can still be used.
        tokens: Vec<TokenView>,
        /// Workers that are drained.
        drained: Vec<WorkerId>,
    },
    /// Slot usage by owner.
    Owners(Vec<OwnerView>),
    /// Owner of a job, or `None` if an operator submitted it.
    Owner(Option<String>),
    /// This coordinator is the active leader.
    Leads,
    /// Contents of the blob, if it is still pending.
    PendingBlob(Option<Vec<u8>>),
    /// Sequence number of the first returned response, and the responses; `None` if the job has
    /// ended.
    Answers(Option<(u64, Vec<Vec<u8>>)>),
}

impl CoordinatorCore {
    /// Serves a query from the locally applied state.
    ///
    /// # Errors
    /// Returns [`ErrorCode::NotReady`] if this node is not yet the active leader, or
    /// [`ErrorCode::NotFound`] for an unknown job.
    pub fn answer(&self, question: Question, now: Now) -> Result<Answer, RemoteError> {
        let scheduler = || {
            self.scheduler().ok_or_else(|| {
                let message = "this coordinator is becoming the leader; try again".to_owned();
                RemoteError::new(ErrorCode::NotReady, message)
            })
        };
        let unknown = |job: JobId| {
            RemoteError::new(
                ErrorCode::NotFound,
                format!("no job {job}; `evoring jobs` lists them"),
            )
        };
        Ok(match question {
            Question::Status => Answer::Status(self.status()),
            Question::Cluster => Answer::Cluster(Box::new(self.cluster(now))),
            Question::Jobs => {
                let scheduler = scheduler()?;
                let ids: Vec<JobId> = self
                    .state()
                    .jobs()
                    .keys()
                    .rev()
                    .take(LISTED_JOBS)
                    .copied()
                    .collect();
                let view = |&id: &JobId| {
                    let mut view = scheduler.job(id, self.state())?;
                    view.metrics.clear();
                    view.artifacts.clear();
                    view.error = view.error.map(|error| error.chars().take(200).collect());
                    Some(view)
                };
                Answer::Jobs(ids.iter().rev().filter_map(view).collect())
            }
            Question::Job(id) => {
                let view = scheduler()?.job(id, self.state());
                Answer::Job(Box::new(view.ok_or_else(|| unknown(id))?))
            }
            Question::Explain(id) => {
                let scheduler = scheduler()?;
                if !self.state().jobs().contains_key(&id) {
                    return Err(unknown(id));
                }
                Answer::Explanation(scheduler.explain(id, self.state(), now))
            }
            Question::Workers => Answer::Workers(scheduler()?.worker_views()),
            Question::Access => {
                let access = self.state().access();
                Answer::Access {
                    tokens: access.tokens(now.wall_ms),
                    drained: access.drained().iter().cloned().collect(),
                }
            }
            Question::Owners => Answer::Owners(scheduler()?.owners(self.state())),
            Question::Owner(id) => {
                scheduler()?;
                let job = self.state().jobs().get(&id).ok_or_else(|| unknown(id))?;
                Answer::Owner(job.owner().map(str::to_owned))
            }
            Question::Leadership => {
                scheduler()?;
                Answer::Leads
            }
            Question::PendingBlob(digest) => {
                scheduler()?;
                Answer::PendingBlob(self.state().blobs().get(&digest).cloned())
            }
            Question::Answers { job, after } => {
                scheduler()?;
                let known = self.state().jobs().get(&job).ok_or_else(|| unknown(job))?;
                let Some(work) = known.work() else {
                    return Ok(Answer::Answers(None));
                };
                let conversation = work.driver.conversation().ok_or_else(|| {
                    let message = format!(
                        "job {job} is of kind {}, which does not accept calls",
                        known.kind
                    );
                    RemoteError::new(ErrorCode::Invalid, message)
                })?;
                Answer::Answers(Some(conversation.after(after, ANSWER_BYTES)))
            }
        })
    }

    /// Handles a client query. The leader first confirms its leadership with a quorum (`LEAD-4`);
    /// any coordinator serves status queries about itself.
    pub(super) fn ask(&mut self, ticket: Ticket, question: Question, now: Now) {
        if let Question::Answers { job, .. } = question {
            self.listeners.insert(job, now.mono_ms);
        }
        // A job's responses and owner never change once committed, so they need no quorum check.
        let is_lasting = matches!(question, Question::Answers { .. } | Question::Owner(_));
        let is_lasting = is_lasting && !self.is_elsewhere();
        if is_lasting || matches!(question, Question::Status | Question::Cluster) {
            let answer = self.answer(question, now).map_err(Denial::from);
            self.out.push(Action::Answer { ticket, answer });
        } else if self.is_elsewhere() {
            let answer = Err(Denial::NotLeader(self.leader_hint()));
            self.out.push(Action::Answer { ticket, answer });
        } else {
            self.reads.last_token += 1;
            let token = self.reads.last_token;
            self.reads.asked.insert(token, (ticket, question));
            self.out.push(Action::Read { token });
        }
    }

    /// Cancels interactive jobs whose client has stopped polling. After a failover, clients get a
    /// full timeout to reconnect.
    pub(super) fn end_abandoned(&mut self, now: Now) {
        if self.scheduler().is_none() {
            self.listeners.clear();
            return;
        }
        let active = self.state.active_jobs();
        let talking = active.filter(|(_, _, work)| work.driver.conversation().is_some());
        let talking: Vec<JobId> = talking.map(|(job, ..)| job).collect();
        self.listeners.retain(|job, _| talking.contains(job));
        for job in talking {
            let heard_ms = self.listeners.entry(job).or_insert(now.mono_ms);
            if now.mono_ms.saturating_sub(*heard_ms) > ABSENT_MS {
                // Reset the timer so that the cancellation is proposed only once.
                *heard_ms = now.mono_ms;
                self.proposals
                    .add(Command::Cancel { job }, Waiter::Nobody, now);
            }
        }
    }

    pub(super) fn read_ready(&mut self, token: u64, index: u64, now: Now) {
        if let Some(asked) = self.reads.asked.remove(&token) {
            self.reads.ready.push((index, asked));
        }
        self.answer_reads(now);
    }

    pub(super) fn read_failed(&mut self, token: u64) {
        if let Some((ticket, _)) = self.reads.asked.remove(&token) {
            let answer = Err(Denial::NotLeader(self.leader_hint()));
            self.out.push(Action::Answer { ticket, answer });
        }
    }

    /// Fails all queries that are waiting for their read index to be applied.
    pub(super) fn abandon_reads(&mut self) {
        for (_, (ticket, _)) in std::mem::take(&mut self.reads.ready) {
            let answer = Err(Denial::NotLeader(self.leader_hint()));
            self.out.push(Action::Answer { ticket, answer });
        }
    }

    /// Serves the queries whose read index has been applied.
    pub(super) fn answer_reads(&mut self, now: Now) {
        let applied = self.state().applied();
        let ready = std::mem::take(&mut self.reads.ready);
        for (index, (ticket, question)) in ready {
            if index > applied {
                self.reads.ready.push((index, (ticket, question)));
                continue;
            }
            let answer = self.answer(question, now).map_err(Denial::from);
            self.out.push(Action::Answer { ticket, answer });
        }
    }

    fn status(&self) -> CoordinatorView {
        CoordinatorView {
            build: build_id(),
            process: self.config.process,
            term: self.term(),
            applied: self.state().applied(),
            read_only: self.read_only().map(str::to_owned),
            metrics: None,
        }
    }
}
