//! Issues certificates, if this coordinator holds the key of the certificate authority (CA).

use super::inbox::{Inbox, NodeStatus};
use super::log_limit::LogLimit;
use crate::leader::Denial;
use crate::state::{AccessCommand, Command, Outcome};
use evoring_protocol::join::{Certificate, JoinReply, JoinRequest};
use evoring_protocol::limits::MEMBERS;
use evoring_protocol::transport::{Authority, Connection, Identity, TransportError};
use evoring_protocol::{Digest, ErrorCode, RemoteError, Role, WorkerId};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::{Semaphore, watch};

/// Time limit for serving a machine's or user's request to join the cluster with a token.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of requests to join the cluster that are served concurrently.
const MAX_CONCURRENT_JOINS: usize = 64;

static REFUSED: LogLimit = LogLimit::new();

/// Certificate issuer. Rejects all requests if this coordinator has no CA key.
#[derive(Debug, Clone)]
pub(super) struct Issuer {
    authority: Option<Arc<Authority>>,
    join_permits: Arc<Semaphore>,
}

impl Issuer {
    /// Loads the certificate authority from `folder`, if given, and checks that it issued
    /// `identity`.
    pub(super) fn open(folder: Option<&Path>, identity: &Identity) -> anyhow::Result<Self> {
        let open = |folder: &Path| {
            let authority =
                Authority::load_or_create(folder, identity.peer().cluster, SystemTime::now())?;
            anyhow::ensure!(
                authority.is_issuer_of(identity),
                "--authority {}: this CA did not issue the coordinator's certificate, so the certificates that it issues would not be trusted",
                folder.display()
            );
            Ok(Arc::new(authority))
        };
        Ok(Self {
            authority: folder.map(open).transpose()?,
            join_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_JOINS)),
        })
    }

    fn authority(&self) -> Result<&Authority, RemoteError> {
        self.authority.as_deref().ok_or_else(|| {
            let message = "this coordinator has no CA key and cannot issue certificates; start it with --authority, as `evoring init` does";
            RemoteError::new(ErrorCode::Forbidden, message)
        })
    }

    /// Issues a certificate for `public_key`.
    pub(super) fn certify(
        &self,
        role: Role,
        name: &str,
        public_key: &[u8],
    ) -> Result<Certificate, RemoteError> {
        let signed = self
            .authority()?
            .certify(role, name, public_key, SystemTime::now());
        signed.map_err(|error| RemoteError::new(ErrorCode::Invalid, error.to_string()))
    }

    /// Serves one request to join the cluster with a token: replies with a certificate or an error.
    pub(super) async fn serve(
        self,
        connection: Connection,
        inbox: Inbox,
        status: watch::Receiver<Arc<NodeStatus>>,
    ) {
        let Ok(_permit) = self.join_permits.try_acquire() else {
            return connection.close("too many concurrent join requests; try again");
        };
        let served = async {
            let (mut sender, mut receiver) = connection.accept().await?;
            let Some(request) = receiver.receive::<JoinRequest>().await? else {
                return Ok(());
            };
            let (role, name) = (request.role, request.name.clone());
            let reply = self.join(request, &inbox, &status).await;
            let address = connection.remote_address();
            match &reply {
                JoinReply::Joined { .. } => tracing::info!(%role, name, %address, "joined"),
                JoinReply::Refused(error) => {
                    if let Some(suppressed) = REFUSED.enter() {
                        tracing::warn!(%role, name, %address, %error, suppressed, "join request rejected");
                    }
                }
                JoinReply::NotLeader { .. } => {}
            }
            sender.send(&reply).await?;
            sender.finish_and_wait().await
        };
        let outcome: Result<Result<(), TransportError>, _> =
            tokio::time::timeout(TIMEOUT, served).await;
        if let Ok(Err(error)) = outcome {
            tracing::debug!(%error, "join connection closed");
        }
        connection.close("done");
    }

    async fn join(
        &self,
        request: JoinRequest,
        inbox: &Inbox,
        status: &watch::Receiver<Arc<NodeStatus>>,
    ) -> JoinReply {
        let JoinRequest {
            secret,
            role,
            name,
            public_key,
        } = request;
        if name.ends_with(WorkerId::GPU_SUFFIX) {
            let message = format!(
                "name {name}: the suffix {} is reserved for GPU workers",
                WorkerId::GPU_SUFFIX
            );
            return JoinReply::Refused(RemoteError::new(ErrorCode::Invalid, message));
        }
        // Sign first, so that an invalid name does not consume a use of the token.
        let certificate = match self.certify(role, &name, &public_key) {
            Ok(certificate) => certificate,
            Err(error) => return JoinReply::Refused(error),
        };
        let command = Command::Access(AccessCommand::Join {
            secret: secret.digest(),
            role,
            name,
            key: Digest::of(&public_key),
        });
        match inbox.write(command).await {
            Ok(Outcome::Refused { code, message }) => {
                JoinReply::Refused(RemoteError::new(code, message))
            }
            Ok(_) => {
                let members = &status.borrow().members;
                let addresses = members.values().map(|member| member.address.clone());
                let key = || self.authority.as_deref().map(Authority::key_pem);
                JoinReply::Joined {
                    certificate,
                    coordinators: addresses.take(MEMBERS).collect(),
                    authority_key: (role == Role::Coordinator).then(key).flatten(),
                }
            }
            Err(Denial::NotLeader(leader)) => JoinReply::NotLeader { leader },
            Err(Denial::Error(error)) => JoinReply::Refused(error),
        }
    }
}
