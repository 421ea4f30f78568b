//! Simulated clients that submit, cancel, label and query jobs, and record the responses. The last
//! client is the operator, which adds and removes members.

use super::counters::Sometimes;
use super::invariants::{CheckResult, Violation};
use super::network::NodeAddress;
use super::process::Input;
use super::workload;
use super::world::{MS, SECOND, SimEvent, World};
use evoring_coordinator::leader::{self, Denial, Query, QueryResult, Ticket};
use evoring_coordinator::state::{Command, Outcome, OwnerCommand};
use evoring_protocol::client::JobView;
use evoring_protocol::{ErrorCode, JobId, RemoteError};
use std::collections::VecDeque;

/// Duration of a request burst.
const BURST_US: u64 = 1_500 * MS;
/// Minimum and maximum think time between requests during a burst.
const BURST_THINK_TIME_US: (u64, u64) = (MS, 20 * MS);
/// Probability (parts per million) that a request in a burst goes to a random coordinator.
const BURST_RETARGET_PPM: u64 = 400_000;
/// Percentage of the run during which jobs are submitted.
const SUBMITTING_PERCENT: u64 = 50;
/// Key of the only label that clients set.
const LABEL: &str = "note";

/// A client request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Request {
    Submit {
        key: u64,
    },
    Cancel {
        job: JobId,
        key: u64,
    },
    Label {
        job: JobId,
        value: u64,
    },
    Show {
        job: JobId,
        key: u64,
    },
    AddMember {
        host: usize,
    },
    RemoveMember {
        id: u64,
    },
    /// Sets the slot quota for the jobs of `client`.
    Quota {
        client: u64,
        slots: u32,
    },
}

/// A coordinator's response to a client.
#[derive(Debug)]
pub(super) enum Response {
    Done(Result<Outcome, Denial>),
    Answer(Result<Box<JobView>, Denial>),
}

/// State of a simulated client.
pub(super) struct Client {
    /// In-flight request and its operation ID in the history.
    pub in_flight: Option<(Request, usize)>,
    /// Time at which the current request was first sent.
    pub since_us: u64,
    /// Whether the first queued request is a retry.
    is_retry: bool,
    /// Whether the current request has been sent to more than one coordinator.
    has_copies: bool,
    /// Attempt counter. Responses to earlier attempts are discarded.
    number: u64,
    target: usize,
    /// Queue of requests that must be sent, in order.
    pub tasks: VecDeque<Request>,
}

/// A job whose submission was acknowledged to a client.
#[derive(Debug, Clone, Copy)]
pub(super) struct KnownJob {
    pub key: u64,
    pub job: JobId,
}

/// Returns the owner name under which a client submits jobs.
fn owner(client: u64) -> String {
    format!("client-{client}")
}

impl World {
    pub(super) fn make_clients(&mut self) {
        // The extra client is the operator.
        for index in 0..=self.plan.clients as usize {
            self.clients.push(Client {
                in_flight: None,
                since_us: 0,
                is_retry: false,
                has_copies: false,
                number: 0,
                target: index % self.hosts.len().max(1),
                tasks: VecDeque::new(),
            });
            let delay = self.rng.between(SECOND / 2, 3 * SECOND);
            self.after(delay, SimEvent::ClientWakes(index));
        }
    }

    /// Returns the operator, the client that adds and removes members.
    pub(super) fn operator(&mut self) -> Option<&mut Client> {
        self.clients.last_mut()
    }

    pub(super) fn client_wakes(&mut self, index: usize) {
        if self.clients[index].in_flight.is_some() {
            return;
        }
        let is_operator = index + 1 == self.clients.len();
        let is_again = std::mem::take(&mut self.clients[index].is_retry);
        let request = match self.clients[index].tasks.pop_front() {
            None if !is_operator => self.draw_request(),
            task => task,
        };
        let Some(request) = request else {
            self.after(500 * MS, SimEvent::ClientWakes(index));
            return;
        };
        if !is_again {
            self.clients[index].since_us = self.now;
        }
        let operation = self.checker.history.invoke(index, &request, self.now);
        self.clients[index].in_flight = Some((request, operation));
        self.clients[index].has_copies = false;
        self.send_attempt(index);
    }

    /// Draws a client's next request.
    fn draw_request(&mut self) -> Option<Request> {
        let jobs = self.submitted;
        let may_submit = self.now < self.plan.end_us / 100 * SUBMITTING_PERCENT;
        // In upgrade runs, spread submissions before, during and after the upgrade.
        let is_due = !self.plan.upgrade
            || self.now * 100
                >= self.plan.end_us * (SUBMITTING_PERCENT - 5) * jobs / (self.plan.jobs - 1);
        if may_submit && is_due && jobs < self.plan.jobs && self.rng.chance(250_000) {
            self.submitted += 1;
            return Some(Request::Submit { key: jobs });
        }
        // Resubmit a key that may already be known.
        if may_submit && jobs > 0 && self.rng.chance(80_000) {
            let key = self.rng.below(jobs);
            return Some(Request::Submit { key });
        }
        let index = self.rng.below(self.known_jobs.len() as u64) as usize;
        let KnownJob { key, job } = *self.known_jobs.get(index)?;
        let cancels = if self.is_in_burst() {
            0
        } else {
            self.plan.load.cancels
        };
        Some(match self.rng.below(1_000) {
            choice if choice < cancels => Request::Cancel { job, key },
            ..=310 => {
                self.labels += 1;
                Request::Label {
                    job,
                    value: self.labels,
                }
            }
            311..=330 => Request::Quota {
                client: self.rng.below(self.plan.clients),
                slots: self.rng.below(4) as u32,
            },
            _ => Request::Show { job, key },
        })
    }

    /// Sends a client's current request as a new attempt.
    fn send_attempt(&mut self, index: usize) {
        let client = &mut self.clients[index];
        let Some((request, _)) = client.in_flight.clone() else {
            return;
        };
        client.number += 1;
        let (number, host) = (client.number, client.target);
        self.after(self.plan.timeout_us, SimEvent::Timeout(index, number));
        let (from, to) = (NodeAddress::client(index), NodeAddress::host(host));
        let [time, _] = self
            .network
            .route(from, to, &mut self.rng, &mut self.checker.counters);
        if let Some(time) = time {
            self.after(time, SimEvent::Request(host, index, number, request));
        }
    }

    pub(super) fn time_out(&mut self, index: usize, number: u64) {
        let hosts = self.hosts.len();
        let client = &mut self.clients[index];
        if client.number != number || client.in_flight.is_none() {
            return;
        }
        client.target = (client.target + 1) % hosts.max(1);
        self.checker.counters.hit(Sometimes::RequestTimedOut);
        let is_label = matches!(client.in_flight, Some((Request::Label { .. }, _)));
        if is_label && self.rng.chance(700_000) {
            // Resend with the same request key, as the CLI does: the first copy to arrive takes
            // effect.
            self.clients[index].has_copies = true;
            self.checker.counters.hit(Sometimes::LabelResent);
            return self.send_attempt(index);
        }
        self.abandon_request(index);
    }

    /// Abandons the current request with an unknown outcome. Submissions and membership changes are
    /// queued for retry.
    fn abandon_request(&mut self, index: usize) {
        let client = &mut self.clients[index];
        let Some((request, operation)) = client.in_flight.take() else {
            return;
        };
        client.number += 1;
        let must = matches!(
            request,
            Request::AddMember { .. } | Request::RemoveMember { .. } | Request::Submit { .. }
        );
        if must {
            let client = &mut self.clients[index];
            client.tasks.push_front(request);
            client.is_retry = true;
        }
        self.checker.history.unknown(operation);
        self.schedule_next_request(index);
    }

    /// Starts a burst of reads and label writes from all clients when a fault is injected, if the
    /// plan enables bursts.
    pub(super) fn maybe_start_burst(&mut self) {
        if !self.plan.bursts || self.now < self.burst_until || self.rng.chance(500_000) {
            return;
        }
        self.checker.counters.hit(Sometimes::ClientBurst);
        self.burst_until = self.now + BURST_US;
        for index in 0..self.plan.clients as usize {
            let wait = self.rng.below(BURST_THINK_TIME_US.1);
            self.after(wait, SimEvent::ClientWakes(index));
        }
    }

    fn is_in_burst(&self) -> bool {
        self.now < self.burst_until
    }

    fn schedule_next_request(&mut self, index: usize) {
        let delay = match self.is_in_burst() {
            true => self
                .rng
                .between(BURST_THINK_TIME_US.0, BURST_THINK_TIME_US.1),
            false => self.rng.exponential(SECOND).max(20 * MS),
        };
        if self.is_in_burst() && self.rng.chance(BURST_RETARGET_PPM) {
            self.clients[index].target = self.rng.below(self.hosts.len() as u64) as usize;
        }
        self.after(delay, SimEvent::ClientWakes(index));
    }

    pub(super) fn request_arrives(
        &mut self,
        host: usize,
        client: usize,
        number: u64,
        request: Request,
    ) -> CheckResult {
        let members: Vec<(String, String)> = match &request {
            Request::AddMember { host } => {
                let host = &self.hosts[*host];
                vec![(host.name.clone(), host.address.clone())]
            }
            _ => Vec::new(),
        };
        let Some(process) = &mut self.hosts[host].process else {
            return Ok(());
        };
        process.last_ticket += 1;
        let ticket = Ticket(process.last_ticket);
        process.tickets.insert(ticket, (client, number));
        let command = match request {
            Request::Submit { key } => {
                let submission =
                    workload::submission(key, self.plan.load.is_heavy, owner(client as u64));
                let Some(mut submission) = submission else {
                    return Ok(());
                };
                if self.plan.liar {
                    // With partial verification, wrong results are accepted before the faulty
                    // worker is detected.
                    submission.policy.verify = [1.0, 0.4][(self.plan.seed % 2) as usize];
                }
                let event = leader::Event::Submit {
                    ticket,
                    submission: Box::new(submission),
                    refuse_unless_fits: false,
                };
                return self.feed(host, Input::Lead(event));
            }
            Request::Show { job, .. } => {
                let question = Query::Job(job);
                let event = leader::Event::Query { ticket, question };
                return self.feed(host, Input::Lead(event));
            }
            Request::Cancel { job, .. } => Command::Cancel { job },
            Request::Label { job, value } => Command::Label {
                job,
                key: LABEL.to_owned(),
                value: value.to_string(),
                request: workload::request_key(value),
            },
            Request::RemoveMember { id } => Command::RemoveMember { id },
            Request::Quota { client, slots } => Command::Owners(OwnerCommand::SetQuota {
                owner: owner(client),
                slots: Some(slots),
            }),
            Request::AddMember { .. } => {
                let Some((name, address)) = members.into_iter().next() else {
                    return Ok(());
                };
                Command::AddMember { name, address }
            }
        };
        self.feed(host, Input::Lead(leader::Event::Write { ticket, command }))
    }

    pub(super) fn reply(&mut self, host: usize, ticket: Ticket, outcome: Result<Outcome, Denial>) {
        self.send_response(host, ticket, Response::Done(outcome));
    }

    pub(super) fn answer(
        &mut self,
        host: usize,
        ticket: Ticket,
        answer: Result<QueryResult, Denial>,
    ) {
        let response = match answer {
            Ok(QueryResult::Job(view)) => Response::Answer(Ok(view)),
            Ok(_) => return,
            Err(denial) => Response::Answer(Err(denial)),
        };
        self.send_response(host, ticket, response);
    }

    fn send_response(&mut self, host: usize, ticket: Ticket, response: Response) {
        let Some(process) = &mut self.hosts[host].process else {
            return;
        };
        let Some((client, number)) = process.tickets.remove(&ticket) else {
            return;
        };
        let (from, to) = (NodeAddress::host(host), NodeAddress::client(client));
        let [time, _] = self
            .network
            .route(from, to, &mut self.rng, &mut self.checker.counters);
        if let Some(time) = time {
            self.after(time, SimEvent::Response(client, number, response));
        }
    }

    pub(super) fn response_arrives(
        &mut self,
        index: usize,
        number: u64,
        response: Response,
    ) -> CheckResult {
        let client = &self.clients[index];
        if client.number != number {
            return Ok(());
        }
        let Some((request, operation)) = client.in_flight.clone() else {
            return Ok(());
        };
        let denial = match response {
            Response::Done(Ok(outcome)) => {
                return self.on_outcome(index, &request, operation, outcome);
            }
            Response::Answer(Ok(view)) => {
                self.checker
                    .history
                    .shown(operation, &view, LABEL, self.now)?;
                self.checker.counters.hit(Sometimes::JobStatusRead);
                self.finish_request(index);
                return Ok(());
            }
            Response::Done(Err(denial)) | Response::Answer(Err(denial)) => denial,
        };
        self.on_denial(index, &request, denial)
    }

    fn finish_request(&mut self, index: usize) {
        let client = &mut self.clients[index];
        client.in_flight = None;
        client.number += 1;
        self.schedule_next_request(index);
    }

    fn on_outcome(
        &mut self,
        index: usize,
        request: &Request,
        operation: usize,
        outcome: Outcome,
    ) -> CheckResult {
        self.checker.history.done(operation, &outcome, self.now)?;
        match (request, outcome) {
            (Request::Submit { key }, Outcome::Submitted { job, already_known }) => {
                if already_known {
                    self.checker.counters.hit(Sometimes::DuplicateSubmission);
                }
                self.checker.jobs.acknowledged(*key, job)?;
                if !self.known_jobs.iter().any(|known| known.job == job) {
                    self.known_jobs.push(KnownJob { key: *key, job });
                }
            }
            (Request::Cancel { .. }, Outcome::Done) => {
                self.checker.counters.hit(Sometimes::JobCancelled);
            }
            (Request::Label { .. }, Outcome::Done) => {
                self.checker.counters.hit(Sometimes::LabelSet);
            }
            (
                Request::Cancel { job, .. },
                Outcome::Refused {
                    code: ErrorCode::NotFound,
                    message,
                },
            ) => {
                let what = format!("job {job} was acknowledged but is not found: {message}");
                return Err(Violation::new("jobs", what));
            }
            (Request::AddMember { .. }, Outcome::MemberAdded { .. }) => {}
            (Request::Quota { .. }, Outcome::Done) => {
                self.checker.counters.hit(Sometimes::QuotaSet);
            }
            (Request::RemoveMember { .. }, Outcome::Done) => {
                self.checker.counters.hit(Sometimes::MemberRemoved);
            }
            _ => {}
        }
        self.finish_request(index);
        Ok(())
    }

    /// Handles a redirect or error from a coordinator.
    fn on_denial(&mut self, index: usize, request: &Request, denial: Denial) -> CheckResult {
        let hosts = self.hosts.len();
        match denial {
            Denial::NotLeader(hint) => {
                self.checker.counters.hit(Sometimes::ClientRedirected);
                if self.clients[index].has_copies {
                    // Another copy of the request may still take effect.
                    self.abandon_request(index);
                    return Ok(());
                }
                let named = hint.and_then(|hint| self.host_at(&hint.address));
                let client = &mut self.clients[index];
                client.target = named.unwrap_or((client.target + 1) % hosts.max(1));
                // The request had no effect: drop it from the history and retry on another
                // coordinator.
                client.number += 1;
                let (request, operation) = match client.in_flight.take() {
                    Some(asking) => asking,
                    None => return Ok(()),
                };
                self.checker.history.failed(operation);
                self.retry_later(index, request);
                Ok(())
            }
            Denial::Error(error) => self.on_remote_error(index, request, &error),
        }
    }

    /// Retries a request after a short delay, as a new operation in the history.
    fn retry_later(&mut self, index: usize, request: Request) {
        self.clients[index].tasks.push_front(request);
        let delay = self.rng.between(20 * MS, 200 * MS);
        self.after(delay, SimEvent::ClientWakes(index));
    }

    fn on_remote_error(
        &mut self,
        index: usize,
        request: &Request,
        error: &RemoteError,
    ) -> CheckResult {
        if let (Request::Show { job, .. }, ErrorCode::NotFound) = (request, error.code) {
            let what = format!("job {job} was acknowledged but is not found: {error}");
            return Err(Violation::new("jobs", what));
        }
        self.abandon_request(index);
        Ok(())
    }
}
