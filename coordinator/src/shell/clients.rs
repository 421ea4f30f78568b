//! Serves client requests to the coordinator. Each uses a QUIC stream and gets one or more replies.

mod streams;

use super::blobs::{Blobs, Upload};
use super::curves::Curves;
use super::event_file::EventFile;
use super::inbox::{Inbox, Message, NodeStatus};
use super::issuer::Issuer;
use super::job_logs::JobLogs;
use super::owner_limits::{OwnerLimits, Uploaded};
use super::permissions::{JobScope, Kind, check_role, is_leaving};
use super::request_limits::RequestLimits;
use super::workers::is_kind;
use super::{pages, spans};
use crate::leader::{Denial, Query, QueryResult};
use crate::state::{AccessCommand, Command, Outcome, OwnerCommand, Submission};
use evoring_jobs::job_file::{Trust, parse_as};
use evoring_protocol::client::{ClientReply, ClientRequest, LeaderHint, WorkerView, is_address};
use evoring_protocol::codec::{CodecError, FrameKind};
use evoring_protocol::transport::{Connection, Receiver, Role, Sender, TransportError};
use evoring_protocol::worker::WorkerCommand;
use evoring_protocol::{Digest, ErrorCode, JobId, RemoteError, SubmissionKey, WorkerId, limits};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tracing::{Instrument as _, Span};

/// Time limit for a client to send its first request after it opens a QUIC stream.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for a client's read-only query, which blocks while Raft has no quorum.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit for a write to become durable; after it the outcome is reported as unknown.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// Time after which a client that does not read its response is dropped, since it counts toward the
/// limit on concurrent requests.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Send timeout for clients that follow a job, its log or the events; long, because the output may
/// be paused in a pager.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(600);
/// Interval at which a job's status is polled for a client that is watching it.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum length in bytes of a submitted job file's name; longer names are truncated.
const MAX_FILE_NAME_BYTES: usize = 512;

/// State shared by all client connections.
pub(super) struct Clients {
    pub(super) inbox: Inbox,
    pub(super) events: EventFile,
    pub(super) logs: JobLogs,
    pub(super) curves: Curves,
    pub(super) blobs: Blobs,
    pub(super) http: SocketAddr,
    /// This coordinator's name.
    pub(super) name: String,
    pub(super) request_limits: RequestLimits,
    pub(super) owner_limits: OwnerLimits,
    pub(super) status: watch::Receiver<Arc<NodeStatus>>,
    pub(super) issuer: Issuer,
}

/// Serves the requests on a client connection until it closes. `first` is a QUIC stream that was
/// already accepted.
pub(super) async fn serve(
    connection: Connection,
    mut first: Option<(Sender, Receiver)>,
    clients: Arc<Clients>,
    mut stopped: watch::Receiver<bool>,
) {
    loop {
        let accepted = match first.take() {
            Some(first) => Ok(first),
            None => tokio::select! {
                biased;
                _ = stopped.wait_for(|stopped| *stopped) => return,
                accepted = connection.accept() => accepted,
            },
        };
        let Ok((sender, receiver)) = accepted else {
            return;
        };
        let own = connection.clone();
        let (clients, mut stopped) = (Arc::clone(&clients), stopped.clone());
        let task = async move {
            let mut request = Request {
                clients,
                owned: None,
                sender,
                connection: own,
                upload: None,
            };
            let outcome = tokio::select! {
                biased;
                _ = stopped.wait_for(|stopped| *stopped) => Ok(()),
                outcome = request.serve(receiver) => outcome,
            };
            match outcome {
                Ok(()) => request.sender.finish(),
                // The client disconnected or violated the protocol, and reports that itself.
                Err(error) => tracing::debug!(%error, "client request aborted"),
            }
        };
        tokio::spawn(task.in_current_span());
    }
}

struct Request {
    clients: Arc<Clients>,
    /// Job that this client is already known to own, which saves repeating the ownership check.
    owned: Option<JobId>,
    sender: Sender,
    /// Connection that the request arrived on.
    connection: Connection,
    /// Blob upload in progress on this stream.
    upload: Option<Upload>,
}

/// Reason that a client request ends without its normal response.
enum RequestError {
    /// The request was rejected; the error is sent to the client.
    Refused(RemoteError),
    /// The client is redirected to another coordinator.
    Redirect(Option<LeaderHint>),
    /// No reply can be sent to the client.
    Lost(ReplyError),
}

/// Failure to send a reply to a client.
#[derive(Debug, thiserror::Error)]
enum ReplyError {
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error("client did not read for {0:?}")]
    Slow(Duration),
}

impl From<ReplyError> for RequestError {
    fn from(lost: ReplyError) -> Self {
        match lost {
            ReplyError::Transport(error) => error.into(),
            ReplyError::Slow(_) => Self::Lost(lost),
        }
    }
}

/// Sends `message`, failing if the client does not read it within `limit`. The stream is unusable
/// after a timeout.
async fn send_within<M: evoring_protocol::codec::Message>(
    sender: &mut Sender,
    message: &M,
    limit: Duration,
) -> Result<(), ReplyError> {
    match tokio::time::timeout(limit, sender.send(message)).await {
        Ok(sent) => Ok(sent?),
        Err(_) => Err(ReplyError::Slow(limit)),
    }
}

impl From<RemoteError> for RequestError {
    fn from(error: RemoteError) -> Self {
        Self::Refused(error)
    }
}

impl From<Denial> for RequestError {
    fn from(denial: Denial) -> Self {
        match denial {
            Denial::Error(error) => Self::Refused(error),
            Denial::NotLeader(leader) => Self::Redirect(leader),
        }
    }
}

impl From<TransportError> for RequestError {
    fn from(error: TransportError) -> Self {
        match &error {
            TransportError::Codec { source, .. } => too_long(source),
            _ => None,
        }
        .map_or(Self::Lost(error.into()), Self::Refused)
    }
}

/// Converts a frame-too-large error into an error for the client. None of the response was sent, so
/// the stream is still usable.
fn too_long(error: &CodecError) -> Option<RemoteError> {
    matches!(error, CodecError::TooLarge { .. }).then(|| {
        RemoteError::new(
            ErrorCode::Internal,
            format!("response is too long to send: {error}"),
        )
    })
}

impl Request {
    /// Serves the client requests on one QUIC stream in order. The first must arrive within the
    /// request timeout, and only the last may have a streaming response.
    async fn serve(&mut self, mut receiver: Receiver) -> Result<(), ReplyError> {
        let first = receiver.receive::<ClientRequest>();
        let Ok(mut received) = tokio::time::timeout(REQUEST_TIMEOUT, first).await else {
            return Ok(());
        };
        loop {
            let has_more = matches!(&received, Ok(Some(request)) if !request.is_streaming());
            if received.as_ref().is_ok_and(Option::is_none) {
                return Ok(());
            }
            self.serve_one(received).await?;
            if !has_more {
                return Ok(());
            }
            received = receiver.receive::<ClientRequest>().await;
        }
    }

    /// Sends a response, or one part of a streamed response, to the client.
    async fn send<M: evoring_protocol::codec::Message>(
        &mut self,
        reply: &M,
    ) -> Result<(), ReplyError> {
        send_within(&mut self.sender, reply, RESPONSE_TIMEOUT).await
    }

    /// Sends the next update to a client that follows a job, a log or the events.
    async fn send_follower(&mut self, reply: &ClientReply) -> Result<(), ReplyError> {
        send_within(&mut self.sender, reply, FOLLOWER_TIMEOUT).await
    }

    async fn serve_one(
        &mut self,
        received: Result<Option<ClientRequest>, TransportError>,
    ) -> Result<(), ReplyError> {
        let mut span = Span::current();
        let outcome = match received {
            Ok(Some(request)) => {
                span = Kind::of(&request).job().map_or(span, spans::job);
                self.handle_request(request).instrument(span.clone()).await
            }
            Ok(None) => return Ok(()),
            Err(error) if is_kind(&error, FrameKind::WorkerReport) => {
                let message = format!(
                    "a certificate with role {} cannot run a worker; use one with role worker",
                    self.role()
                );
                let refusal =
                    WorkerCommand::Refuse(RemoteError::new(ErrorCode::Forbidden, message));
                return self.send(&refusal).await;
            }
            Err(error) => Err(RemoteError::new(ErrorCode::Invalid, error.to_string()).into()),
        };
        match outcome {
            Ok(()) => Ok(()),
            Err(RequestError::Refused(error)) => {
                tracing::debug!(parent: &span, %error, "request rejected");
                self.send(&ClientReply::Error(error)).await
            }
            Err(RequestError::Redirect(leader)) => {
                self.send(&ClientReply::NotLeader { leader }).await
            }
            Err(RequestError::Lost(error)) => Err(error),
        }
    }

    async fn handle_request(&mut self, request: ClientRequest) -> Result<(), RequestError> {
        let peer = self.connection.peer();
        if !is_leaving(peer, &request) {
            check_role(peer.role, &request)?;
        }
        let _permit = self.clients.request_limits.enter(peer, &request)?;
        let kind = Kind::of(&request);
        if let Some(job) = kind.job() {
            self.check_owner(kind, job).await?;
        }
        let reply = match request {
            ClientRequest::Submit {
                key,
                file,
                text,
                refuse_unless_fits,
            } => self.submit(key, file, text, refuse_unless_fits).await?,
            ClientRequest::Cancel { job } => self.write(Command::Cancel { job }).await?,
            ClientRequest::SetPriority {
                job,
                priority,
                request,
            } => {
                self.write(Command::SetPriority {
                    job,
                    priority,
                    request,
                })
                .await?
            }
            ClientRequest::Label {
                job,
                key,
                value,
                request,
            } => {
                self.write(Command::Label {
                    job,
                    key,
                    value,
                    request,
                })
                .await?
            }
            ClientRequest::AddMember { name, address } => {
                check_member(&name, &address)?;
                self.write(Command::AddMember { name, address }).await?
            }
            ClientRequest::RemoveMember { id } => self.write(Command::RemoveMember { id }).await?,
            ClientRequest::TransferLeadership => {
                self.query(Query::Leadership).await?;
                if self.clients.status.borrow().members.len() < 2 {
                    let message = "cannot transfer leadership: the group has only one member";
                    return Err(RemoteError::new(ErrorCode::Invalid, message).into());
                }
                self.clients.inbox.send(Message::TransferLeader).await;
                ClientReply::Done
            }
            ClientRequest::Cluster => self.query(Query::Cluster).await?,
            ClientRequest::Jobs => self.query(Query::Jobs).await?,
            ClientRequest::Show { job } => self.query(Query::Job(job)).await?,
            ClientRequest::Explain { job } => self.query(Query::Explain(job)).await?,
            ClientRequest::Workers => self.query(Query::Workers).await?,
            ClientRequest::Status => self.query(Query::Status).await?,
            ClientRequest::Logs { job, follow } => return self.logs(job, follow).await,
            ClientRequest::Events {
                from,
                follow,
                cursor: of,
            } => {
                return self.events(from, follow, of).await;
            }
            ClientRequest::Follow { job } => return self.follow(job).await,
            ClientRequest::Blob { digest } => return self.blob(digest).await,
            ClientRequest::SendToJob { job, message } => {
                let command = Command::SendToJob { job, message };
                self.await_addition(self.clients.inbox.write(command))
                    .await?
            }
            ClientRequest::Subscribe { job, after } => return self.subscribe(job, after).await,
            ClientRequest::Upload { digest, bytes } => self.store(digest, bytes).await?,
            ClientRequest::UploadChunk(piece) => self.upload_chunk(piece).await?,
            ClientRequest::Access => self.query(Query::Access).await?,
            ClientRequest::CreateToken {
                secret,
                role,
                uses,
                lifetime_ms,
            } => {
                self.change_access(AccessCommand::CreateToken {
                    secret,
                    role,
                    uses,
                    lifetime_ms,
                })
                .await?
            }
            ClientRequest::RevokeToken { secret } => {
                self.change_access(AccessCommand::RevokeToken { secret })
                    .await?
            }
            ClientRequest::Revoke { role, name } => {
                self.change_access(AccessCommand::Revoke { role, name })
                    .await?
            }
            ClientRequest::Drain { worker, is_drained } => {
                self.change_access(AccessCommand::Drain { worker, is_drained })
                    .await?
            }
            ClientRequest::Renew { public_key } => {
                let peer = self.connection.peer();
                let signed = self
                    .clients
                    .issuer
                    .certify(peer.role, &peer.name, &public_key);
                ClientReply::Certificate(signed?)
            }
            ClientRequest::Owners => self.query(Query::Owners).await?,
            ClientRequest::SetQuota { owner, slots } => {
                check_owner_name(&owner)?;
                let command = OwnerCommand::SetQuota { owner, slots };
                self.write(Command::Owners(command)).await?
            }
            ClientRequest::AssignToken { secret, owner } => {
                check_owner_name(&owner)?;
                let command = OwnerCommand::AssignToken { secret, owner };
                self.write(Command::Owners(command)).await?
            }
            ClientRequest::Curves { job } => {
                // Only the leader receives the progress of gangs.
                self.query(Query::Leadership).await?;
                ClientReply::Curves(self.clients.curves.of(job))
            }
        };
        Ok(self.send(&reply).await?)
    }

    fn role(&self) -> Role {
        self.connection.peer().role
    }

    /// Returns the set of jobs that the client may modify and read the output of.
    fn job_scope(&self) -> JobScope {
        let peer = self.connection.peer();
        if peer.role == Role::Operator {
            return JobScope::All;
        }
        let status = self.clients.status.borrow();
        let owner = status.owners.get(&(peer.role, peer.name.clone()));
        JobScope::OwnedBy(owner.unwrap_or(&peer.name).clone())
    }

    /// Checks that the client may modify the job or read its output.
    async fn check_owner(&mut self, kind: Kind, job: JobId) -> Result<(), RequestError> {
        let reach = self.job_scope();
        if reach == JobScope::All || self.owned == Some(job) {
            return Ok(());
        }
        if let QueryResult::Owner(owner) = self.clients.inbox.query(Query::Owner(job)).await? {
            reach.check(kind, job, owner.as_deref())?;
            if reach.contains(owner.as_deref()) {
                self.owned = Some(job);
            }
        }
        Ok(())
    }

    async fn query(&self, question: Query) -> Result<ClientReply, RequestError> {
        let asked = self.clients.inbox.query(question);
        let answer = tokio::time::timeout(QUERY_TIMEOUT, asked).await.map_err(|_| {
            let message = format!(
                "no majority of the coordinators confirmed this leader within {} s; see `evoring cluster status`",
                QUERY_TIMEOUT.as_secs()
            );
            RemoteError::new(ErrorCode::NotReady, message)
        })?;
        Ok(match answer? {
            QueryResult::Jobs(jobs) => ClientReply::Jobs(pages::newest(jobs)),
            QueryResult::Job(mut job) => {
                if !self.job_scope().can_read(job.owner.as_deref()) {
                    job.artifacts.clear();
                }
                ClientReply::Job(job)
            }
            QueryResult::Owners(owners) => ClientReply::Owners(owners),
            QueryResult::Explanation(reasons) => {
                ClientReply::Explanation(reasons.iter().map(ToString::to_string).collect())
            }
            QueryResult::Workers(workers) => ClientReply::Workers(fit_into_reply(workers)),
            QueryResult::Status(mut status) => {
                status.metrics = Some(format!("http://{}/metrics", self.clients.http));
                ClientReply::Status(status)
            }
            QueryResult::Cluster(view) => ClientReply::Cluster(view),
            QueryResult::Access { tokens, drained } => ClientReply::Access { tokens, drained },
            QueryResult::IsLeader
            | QueryResult::PendingBlob(_)
            | QueryResult::JobResponses(_)
            | QueryResult::Owner(_) => ClientReply::Done,
        })
    }

    async fn submit(
        &self,
        key: SubmissionKey,
        file: String,
        text: String,
        refuse_unless_fits: bool,
    ) -> Result<ClientReply, RequestError> {
        if text.len() > limits::JOB_FILE_BYTES {
            let message = format!(
                "the job file has {} bytes; the limit is {}",
                text.len(),
                limits::JOB_FILE_BYTES
            );
            return Err(RemoteError::new(ErrorCode::Invalid, message).into());
        }
        let file = file[..file.floor_char_boundary(MAX_FILE_NAME_BYTES)].to_owned();
        let trust = match self.role() {
            Role::Operator => Trust::Operator,
            _ => Trust::Submitter,
        };
        let parsed = tokio::task::spawn_blocking(move || parse_as(&file, &text, trust)).await;
        let spec = parsed
            .map_err(|_| {
                RemoteError::new(
                    ErrorCode::Internal,
                    "the job file parser panicked; this is a bug",
                )
            })?
            .map_err(|error| RemoteError::new(ErrorCode::Invalid, error.to_string()))?;
        let owner = match self.job_scope() {
            JobScope::OwnedBy(owner) => Some(owner),
            JobScope::All => None,
        };
        let submission = Box::new(Submission::new(key, spec, owner));
        let inbox = &self.clients.inbox;
        self.await_addition(inbox.submit(submission, refuse_unless_fits))
            .await
    }

    async fn change_access(&self, command: AccessCommand) -> Result<ClientReply, RequestError> {
        self.write(Command::Access(command)).await
    }

    async fn write(&self, command: Command) -> Result<ClientReply, RequestError> {
        self.await_write(self.clients.inbox.write(command)).await
    }

    /// Waits for a job submission or job message to commit, limiting how many run at once per user.
    async fn await_addition(
        &self,
        outcome: impl Future<Output = Result<Outcome, Denial>>,
    ) -> Result<ClientReply, RequestError> {
        let _permit = match self.job_scope() {
            JobScope::OwnedBy(owner) => self.clients.owner_limits.addition(owner).await,
            _ => None,
        };
        self.await_write(outcome).await
    }

    /// Waits for a client's write to commit through Raft, and converts the outcome into a reply.
    async fn await_write(
        &self,
        outcome: impl Future<Output = Result<Outcome, Denial>>,
    ) -> Result<ClientReply, RequestError> {
        let outcome = tokio::time::timeout(WRITE_TIMEOUT, outcome)
            .await
            .map_err(|_| {
                let message = format!(
                    "the write was not committed within {} s, so its outcome is unknown; retry it",
                    WRITE_TIMEOUT.as_secs()
                );
                RemoteError::new(ErrorCode::NotReady, message)
            })?;
        match outcome? {
            Outcome::Done => Ok(ClientReply::Done),
            Outcome::Submitted { job, already_known } => {
                Ok(ClientReply::Submitted { job, already_known })
            }
            Outcome::MemberAdded { id } => Ok(ClientReply::MemberAdded { id }),
            Outcome::Refused { code, message } => Err(RemoteError::new(code, message).into()),
        }
    }

    /// Starts receiving a blob from a client, unless the blob store already has it.
    async fn store(&mut self, digest: Digest, bytes: u64) -> Result<ClientReply, RequestError> {
        let internal = |error: anyhow::Error| {
            RemoteError::new(ErrorCode::Internal, format!("blob {digest}: {error:#}"))
        };
        if bytes > limits::BLOB_BYTES {
            let message = format!(
                "the blob has {bytes} bytes; the limit is {}",
                limits::BLOB_BYTES
            );
            return Err(RemoteError::new(ErrorCode::Invalid, message).into());
        }
        if let ClientReply::Status(status) = self.query(Query::Status).await?
            && let Some(reason) = status.read_only
        {
            let message = format!("the coordinator is read-only: {reason}");
            return Err(RemoteError::new(ErrorCode::ReadOnly, message).into());
        }
        self.upload = None;
        let is_there = self.clients.blobs.has(digest, bytes).await;
        if is_there.map_err(internal)? {
            return self.finish_upload(digest).await;
        }
        if bytes == 0 && digest == Digest::of(&[]) {
            self.clients
                .blobs
                .put_until_stored(digest, Vec::new())
                .await;
            return Ok(ClientReply::Done);
        }
        self.count_upload(Uploaded {
            received_bytes: 0,
            announced_bytes: bytes,
        })?;
        let upload = self.clients.blobs.upload(digest, bytes).await;
        self.upload = Some(upload.map_err(internal)?);
        Ok(ClientReply::ContinueUpload)
    }

    /// Charges an upload to the submitter's disk allowance. Workers, which store the output of all
    /// jobs, and operators are exempt.
    fn count_upload(&self, upload: Uploaded) -> Result<(), RemoteError> {
        let Clients {
            blobs,
            owner_limits,
            ..
        } = &*self.clients;
        match (self.role(), self.job_scope(), blobs.free_bytes()) {
            (Role::Submitter, JobScope::OwnedBy(owner), Some(free)) => {
                owner_limits.add(&owner, upload, free, Instant::now())
            }
            _ => Ok(()),
        }
    }

    /// Copies an uploaded blob to the other coordinators, then acknowledges the upload.
    async fn finish_upload(&self, digest: Digest) -> Result<ClientReply, RequestError> {
        if self.role() != Role::Coordinator {
            let spread = self.clients.blobs.replicate(digest).await;
            spread.map_err(|error| {
                let message = format!("blob {digest} is not replicated yet: {error:#}");
                RemoteError::new(ErrorCode::NotReady, message)
            })?;
        }
        Ok(ClientReply::Done)
    }

    /// Appends a chunk to the blob that the client is uploading on this QUIC stream.
    async fn upload_chunk(&mut self, piece: Vec<u8>) -> Result<ClientReply, RequestError> {
        let refused = |message: String| RemoteError::new(ErrorCode::Invalid, message);
        let Some(upload) = self.upload.take() else {
            return Err(
                refused("received a blob chunk without an upload in progress".to_owned()).into(),
            );
        };
        let digest = upload.digest();
        self.count_upload(Uploaded {
            received_bytes: piece.len() as u64,
            announced_bytes: 0,
        })?;
        let rest = upload.add(piece).await;
        self.upload = rest.map_err(|error| refused(format!("{error:#}")))?;
        match self.upload {
            Some(_) => Ok(ClientReply::ContinueUpload),
            None => self.finish_upload(digest).await,
        }
    }
}

/// Validates a new coordinator's name and address before they enter the Raft log. Validating on
/// apply would be too late, since all replicas, including older builds, must agree on the outcome.
fn check_member(name: &str, address: &str) -> Result<(), RemoteError> {
    const SHOWN: usize = 80;
    let invalid = |what: &str, got: &str, expected: &str| {
        let got: String = got.chars().take(SHOWN).collect();
        let message = format!("{what} {got:?}: expected {expected}");
        Err(RemoteError::new(ErrorCode::Invalid, message))
    };
    // Names in certificates follow the same rule as worker names.
    if WorkerId::new(name).is_err() {
        let expected = "1 to 63 characters of a-z, 0-9 and '-', not starting or ending with '-'";
        return invalid("name", name, expected);
    }
    if !is_address(address) {
        return invalid("address", address, "HOST:PORT or [IPV6]:PORT");
    }
    Ok(())
}

/// Validates a job owner's name by the rule for certificate names, which also serve as owners.
fn check_owner_name(name: &str) -> Result<(), RemoteError> {
    if WorkerId::new(name).is_ok() {
        return Ok(());
    }
    let got: String = name.chars().take(80).collect();
    let message = format!(
        "owner {got:?}: expected 1 to 63 characters of a-z, 0-9 and '-', not starting or ending with '-'"
    );
    Err(RemoteError::new(ErrorCode::Invalid, message))
}

/// Shrinks a worker list that exceeds one reply by dropping executor PIDs and then kernel lists, so
/// that no worker is omitted.
fn fit_into_reply(mut workers: Vec<WorkerView>) -> Vec<WorkerView> {
    if pages::exceeds_reply(&workers) {
        workers
            .iter_mut()
            .for_each(|worker| worker.executors.clear());
    }
    if pages::exceeds_reply(&workers) {
        workers.iter_mut().for_each(|worker| worker.kernels.clear());
    }
    workers
}

#[cfg(test)]
mod tests {
    use super::*;
    use evoring_protocol::codec::encode;

    fn workers(count: usize, slots: u32) -> Vec<WorkerView> {
        let view = |number| WorkerView {
            worker: WorkerId::new(&format!("w{number}")).unwrap(),
            connected: true,
            process: 4_000_000,
            executors: vec![4_000_000; slots as usize],
            host: "a1b2c3d4-e5f6-7890-abcd-ef0123456789/net:[4026531840]".to_owned(),
            slots,
            busy: slots,
            numerics: "libtorch 2.13.0, cpu, avx2".to_owned(),
            metrics: Some("127.0.0.1:65535".to_owned()),
            kernels: vec![evoring_jobs::calls::TRAIN_CLASSIFY; 32],
        };
        (0..count).map(view).collect()
    }

    // Ten thousand workers with many slots all fit in one reply, and a short list keeps every
    // detail.
    #[test]
    fn all_workers_fit() {
        let many = workers(10_000, 256);
        assert!(encode(&ClientReply::Workers(many.clone())).is_err());
        let fitted = fit_into_reply(many);
        assert_eq!(fitted.len(), 10_000);
        encode(&ClientReply::Workers(fitted)).unwrap();
        assert_eq!(fit_into_reply(workers(3, 8)), workers(3, 8));
    }

    // An invalid member name or address is rejected with the matching reason.
    #[test]
    fn members_are_checked() {
        assert_eq!(check_member("c2", "10.0.0.2:7400"), Ok(()));
        let long = "a".repeat(5_000);
        for (name, address, expected) in [
            ("c2", "10.0.0.2", "address \"10.0.0.2\": expected HOST:PORT"),
            ("C2", "10.0.0.2:7400", "name \"C2\": expected 1 to 63"),
            (&long, "10.0.0.2:7400", "expected 1 to 63"),
            ("c2", &format!("{long}:1"), "expected HOST:PORT"),
        ] {
            let error = check_member(name, address).unwrap_err();
            assert!(error.message.contains(expected), "{error}");
            assert!(error.message.len() < 300);
        }
    }

    // A response that is too large to encode becomes an error for the client instead of closing the
    // stream.
    #[test]
    fn oversized_response_is_reported() {
        let reply = ClientReply::Explanation(vec!["x".repeat(limits::CLIENT_REPLY_BYTES + 1)]);
        let source = encode(&reply).unwrap_err();
        let error = too_long(&source).unwrap();
        assert!(error.message.contains("too long"), "{error}");
    }

    // Sending to a client that does not read times out once the flow-control window is full, while
    // a client that reads receives everything.
    #[tokio::test(flavor = "multi_thread")]
    async fn stalled_clients_time_out() {
        use evoring_protocol::ClusterId;
        use evoring_protocol::transport::{Authority, Connector, Listener};
        let now = std::time::SystemTime::now();
        let authority = Authority::create(ClusterId(*b"made-up!"), now).unwrap();
        let identity = authority.issue(Role::Coordinator, "c1", now).unwrap();
        let mut listener = Listener::bind("127.0.0.1:0".parse().unwrap(), &identity).unwrap();
        let client = authority.issue(Role::Viewer, "someone", now).unwrap();
        let connector = Connector::new(&client).unwrap();
        let address = listener.local_addr();
        let connecting =
            connector.connect_timeout(FOLLOW_INTERVAL * 50, address, Role::Coordinator);
        let (connected, accepted) = tokio::join!(connecting, listener.accept());
        let (connection, accepted) = (connected.unwrap(), accepted.unwrap().unwrap());
        let piece = ClientReply::BlobChunk(vec![1; limits::BLOB_CHUNK_BYTES]);
        for reads in [true, false] {
            let (mut asks, mut receiver) = connection.open().await.unwrap();
            asks.send(&ClientRequest::Status).await.unwrap();
            let (mut sender, _requests) = accepted.accept().await.unwrap();
            let reading = tokio::spawn(async move {
                while reads && matches!(receiver.receive::<ClientReply>().await, Ok(Some(_))) {}
                receiver
            });
            let limit = if reads {
                FOLLOW_INTERVAL * 50
            } else {
                FOLLOW_INTERVAL
            };
            let mut outcome = Ok(());
            for _ in 0..16 {
                outcome = send_within(&mut sender, &piece, limit).await;
                if outcome.is_err() {
                    break;
                }
            }
            match outcome {
                Ok(()) => assert!(reads),
                Err(error) => assert!(!reads && matches!(error, ReplyError::Slow(_)), "{error}"),
            }
            drop(sender);
            drop(reading.await);
        }
    }
}
