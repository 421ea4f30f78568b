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

/// Maximum bytes of results that a client receives in one poll of an interactive job.
const MAX_RESPONSE_BYTES: usize = CLIENT_REPLY_BYTES / 2;
/// Time in milliseconds without a client poll after which an interactive job is canceled.
const CLIENT_TIMEOUT_MS: u64 = 10_000;

/// Queries waiting for a linearizable read.
#[derive(Debug, Default)]
pub(super) struct PendingQueries {
    last_token: u64,
    /// Client queries waiting for Raft to return their read index, by read ID.
    awaiting_index: BTreeMap<u64, (Ticket, Query)>,
    /// Client queries waiting until the Raft log is applied up to their read index.
    ready: Vec<(u64, (Ticket, Query))>,
}

/// A read-only client query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Query {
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
    /// Gets the status of the coordinators' Raft group, as known to this coordinator.
    Cluster,
    /// Checks that this coordinator is the active leader.
    Leadership,
    /// Gets a job's output blob from the replicated state, before it reaches the blob store.
    PendingBlob(Digest),
    /// Lists usable join tokens and drained workers.
    Access,
    /// Lists slot usage by owner.
    Owners,
    /// Gets the owner of a job.
    Owner(JobId),
    /// Polls an interactive job, to which a client submits function calls, for new responses.
    JobResponses {
        /// ID of the interactive job to poll for responses.
        job: JobId,
        /// Sequence number of the last response that the client has received.
        after: u64,
    },
}

/// Result of a read-only client query.
#[derive(Debug, Clone, PartialEq)]
pub enum QueryResult {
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
        /// Tokens with which a machine or user can still join the cluster.
        tokens: Vec<TokenView>,
        /// Workers that are drained, and so get no new work.
        drained: Vec<WorkerId>,
    },
    /// Slot usage by owner.
    Owners(Vec<OwnerView>),
    /// Owner of a job, or `None` if an operator submitted it.
    Owner(Option<String>),
    /// This coordinator is the active leader.
    IsLeader,
    /// Contents of the requested blob, if it is still waiting to be copied to the blob store.
    PendingBlob(Option<Vec<u8>>),
    /// Responses of an interactive job to its client, with the sequence number of the first; `None`
    /// if the job has ended.
    JobResponses(Option<(u64, Vec<Vec<u8>>)>),
}

impl CoordinatorCore {
    /// Serves a query from the locally applied state.
    ///
    /// # Errors
    /// Returns [`ErrorCode::NotReady`] if this node is not yet the active leader, or
    /// [`ErrorCode::NotFound`] for an unknown job.
    pub fn query(&self, question: Query, now: Now) -> Result<QueryResult, RemoteError> {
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
            Query::Status => QueryResult::Status(self.status()),
            Query::Cluster => QueryResult::Cluster(Box::new(self.cluster(now))),
            Query::Jobs => {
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
                QueryResult::Jobs(ids.iter().rev().filter_map(view).collect())
            }
            Query::Job(id) => {
                let view = scheduler()?.job(id, self.state());
                QueryResult::Job(Box::new(view.ok_or_else(|| unknown(id))?))
            }
            Query::Explain(id) => {
                let scheduler = scheduler()?;
                if !self.state().jobs().contains_key(&id) {
                    return Err(unknown(id));
                }
                QueryResult::Explanation(scheduler.explain(id, self.state(), now))
            }
            Query::Workers => QueryResult::Workers(scheduler()?.worker_views()),
            Query::Access => {
                let access = self.state().access();
                QueryResult::Access {
                    tokens: access.tokens(now.wall_ms),
                    drained: access.drained().iter().cloned().collect(),
                }
            }
            Query::Owners => QueryResult::Owners(scheduler()?.owners(self.state())),
            Query::Owner(id) => {
                scheduler()?;
                let job = self.state().jobs().get(&id).ok_or_else(|| unknown(id))?;
                QueryResult::Owner(job.owner().map(str::to_owned))
            }
            Query::Leadership => {
                scheduler()?;
                QueryResult::IsLeader
            }
            Query::PendingBlob(digest) => {
                scheduler()?;
                QueryResult::PendingBlob(self.state().blobs().get(&digest).cloned())
            }
            Query::JobResponses { job, after } => {
                scheduler()?;
                let known = self.state().jobs().get(&job).ok_or_else(|| unknown(job))?;
                let Some(work) = known.work() else {
                    return Ok(QueryResult::JobResponses(None));
                };
                let conversation = work.driver.conversation().ok_or_else(|| {
                    let message = format!(
                        "job {job} is of kind {}, which does not accept calls",
                        known.kind
                    );
                    RemoteError::new(ErrorCode::Invalid, message)
                })?;
                QueryResult::JobResponses(Some(conversation.after(after, MAX_RESPONSE_BYTES)))
            }
        })
    }

    /// Handles a client query. The leader first confirms its leadership with a quorum (`LEAD-4`);
    /// any coordinator serves status queries about itself.
    pub(super) fn handle_query(&mut self, ticket: Ticket, question: Query, now: Now) {
        if let Query::JobResponses { job, .. } = question {
            self.last_client_poll_ms.insert(job, now.mono_ms);
        }
        // A job's responses and owner never change once committed, so they need no quorum check.
        let is_lasting = matches!(question, Query::JobResponses { .. } | Query::Owner(_));
        let is_lasting = is_lasting && !self.should_redirect();
        if is_lasting || matches!(question, Query::Status | Query::Cluster) {
            let answer = self.query(question, now).map_err(Denial::from);
            self.out.push(Action::QueryResponse { ticket, answer });
        } else if self.should_redirect() {
            let answer = Err(Denial::NotLeader(self.leader_hint()));
            self.out.push(Action::QueryResponse { ticket, answer });
        } else {
            self.reads.last_token += 1;
            let token = self.reads.last_token;
            self.reads.awaiting_index.insert(token, (ticket, question));
            self.out.push(Action::Read { token });
        }
    }

    /// Cancels interactive jobs whose client has stopped polling. After a failover, clients get a
    /// full timeout to reconnect.
    pub(super) fn cancel_abandoned_jobs(&mut self, now: Now) {
        if self.scheduler().is_none() {
            self.last_client_poll_ms.clear();
            return;
        }
        let active = self.state.active_jobs();
        let talking = active.filter(|(_, _, work)| work.driver.conversation().is_some());
        let talking: Vec<JobId> = talking.map(|(job, ..)| job).collect();
        self.last_client_poll_ms
            .retain(|job, _| talking.contains(job));
        for job in talking {
            let last_poll_ms = self.last_client_poll_ms.entry(job).or_insert(now.mono_ms);
            if now.mono_ms.saturating_sub(*last_poll_ms) > CLIENT_TIMEOUT_MS {
                // Reset the timer so that the cancellation is proposed only once.
                *last_poll_ms = now.mono_ms;
                self.proposals
                    .add(Command::Cancel { job }, Waiter::None, now);
            }
        }
    }

    pub(super) fn read_ready(&mut self, token: u64, index: u64, now: Now) {
        if let Some(asked) = self.reads.awaiting_index.remove(&token) {
            self.reads.ready.push((index, asked));
        }
        self.serve_reads(now);
    }

    pub(super) fn read_failed(&mut self, token: u64) {
        if let Some((ticket, _)) = self.reads.awaiting_index.remove(&token) {
            let answer = Err(Denial::NotLeader(self.leader_hint()));
            self.out.push(Action::QueryResponse { ticket, answer });
        }
    }

    /// Fails the client queries that wait for the log to be applied, because leadership was lost.
    pub(super) fn abandon_reads(&mut self) {
        for (_, (ticket, _)) in std::mem::take(&mut self.reads.ready) {
            let answer = Err(Denial::NotLeader(self.leader_hint()));
            self.out.push(Action::QueryResponse { ticket, answer });
        }
    }

    /// Responds to the client queries for which the Raft log is applied up to their read index.
    pub(super) fn serve_reads(&mut self, now: Now) {
        let applied = self.state().applied();
        let ready = std::mem::take(&mut self.reads.ready);
        for (index, (ticket, question)) in ready {
            if index > applied {
                self.reads.ready.push((index, (ticket, question)));
                continue;
            }
            let answer = self.query(question, now).map_err(Denial::from);
            self.out.push(Action::QueryResponse { ticket, answer });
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
