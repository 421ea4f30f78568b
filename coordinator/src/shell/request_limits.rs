//! Concurrency limits for client connections and requests. Each request class has its own limit, so
//! that long-lived streams cannot starve short queries, and one client may use at most half of a
//! class.

use evoring_protocol::client::ClientRequest;
use evoring_protocol::transport::Peer;
use evoring_protocol::{ErrorCode, RemoteError, Role};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Maximum concurrent client requests of one category, such as writes; each may use a few MiB.
const MAX_REQUESTS: usize = 512;
/// Maximum concurrent requests of one category, such as writes, from a single client.
const MAX_REQUESTS_PER_CLIENT: usize = MAX_REQUESTS / 2;

/// Maximum connections per client; the listener accepts sixteen times as many in total.
const MAX_CONNECTIONS_PER_CLIENT: usize = 1_024;

/// Category of client requests that share a concurrency limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    /// A request that changes the cluster state and has a small reply.
    Write,
    /// A read-only request that gets a single reply.
    Question,
    /// A query that needs no quorum, so that operators can diagnose why other queries block.
    Diagnosis,
    /// A request with a streaming response, such as following a job's log.
    Stream,
    /// A blob upload.
    Upload,
    /// A blob download.
    Download,
    /// An open client connection, which is counted whether or not it carries requests.
    Connection,
}

impl Class {
    fn of(request: &ClientRequest) -> Self {
        match request {
            ClientRequest::Submit { .. }
            | ClientRequest::Cancel { .. }
            | ClientRequest::SetPriority { .. }
            | ClientRequest::Label { .. }
            | ClientRequest::AddMember { .. }
            | ClientRequest::RemoveMember { .. }
            | ClientRequest::TransferLeadership
            | ClientRequest::SendToJob { .. }
            | ClientRequest::Drain { .. }
            | ClientRequest::CreateToken { .. }
            | ClientRequest::AssignToken { .. }
            | ClientRequest::RevokeToken { .. }
            | ClientRequest::Revoke { .. }
            | ClientRequest::SetQuota { .. } => Self::Write,
            ClientRequest::Upload { .. } | ClientRequest::UploadChunk(_) => Self::Upload,
            ClientRequest::Jobs
            | ClientRequest::Show { .. }
            | ClientRequest::Explain { .. }
            | ClientRequest::Workers
            | ClientRequest::Owners
            | ClientRequest::Curves { .. }
            | ClientRequest::Access => Self::Question,
            ClientRequest::Status | ClientRequest::Cluster | ClientRequest::Renew { .. } => {
                Self::Diagnosis
            }
            ClientRequest::Logs { .. }
            | ClientRequest::Events { .. }
            | ClientRequest::Follow { .. }
            | ClientRequest::Subscribe { .. } => Self::Stream,
            ClientRequest::Blob { .. } => Self::Download,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Write => "writes",
            Self::Question => "queries",
            Self::Diagnosis => "status queries",
            Self::Stream => "streams",
            Self::Upload => "uploads",
            Self::Download => "downloads",
            Self::Connection => "connections",
        }
    }

    /// Returns this request category's concurrency limits: for all clients together, and for one.
    fn limits(self) -> (usize, usize) {
        match self {
            Self::Connection => (usize::MAX, MAX_CONNECTIONS_PER_CLIENT),
            _ => (MAX_REQUESTS, MAX_REQUESTS_PER_CLIENT),
        }
    }
}

/// Concurrency limiter for client connections and requests.
#[derive(Debug, Default)]
pub(super) struct RequestLimits(Arc<Mutex<Counts>>);

/// Counts of the requests in progress, per request category and per client.
#[derive(Debug, Default)]
struct Counts {
    all: BTreeMap<Class, usize>,
    per_client: BTreeMap<(Class, Role, String), usize>,
}

/// Counts one client request or connection toward the concurrency limits until it is dropped.
#[derive(Debug)]
pub(super) struct Permit {
    counts: Arc<Mutex<Counts>>,
    client: (Class, Role, String),
}

fn lock(counts: &Mutex<Counts>) -> MutexGuard<'_, Counts> {
    counts.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut counts = lock(&self.counts);
        counts
            .all
            .entry(self.client.0)
            .and_modify(|count| *count -= 1);
        if let Some(count) = counts.per_client.get_mut(&self.client) {
            *count -= 1;
            if *count == 0 {
                counts.per_client.remove(&self.client);
            }
        }
    }
}

impl RequestLimits {
    /// Admits a client's request and returns a permit to hold while it is served.
    ///
    /// # Errors
    /// Returns [`ErrorCode::Busy`] if too many requests of its category are in progress.
    pub(super) fn enter(
        &self,
        peer: &Peer,
        request: &ClientRequest,
    ) -> Result<Permit, RemoteError> {
        self.take(peer, Class::of(request))
    }

    /// Acquires a permit for a client's connection.
    ///
    /// # Errors
    /// Returns [`ErrorCode::Busy`] if the client has too many connections.
    pub(super) fn connect(&self, peer: &Peer) -> Result<Permit, RemoteError> {
        self.take(peer, Class::Connection)
    }

    fn take(&self, peer: &Peer, class: Class) -> Result<Permit, RemoteError> {
        let (most, most_of_one) = class.limits();
        let client = (class, peer.role, peer.name.clone());
        let mut counts = lock(&self.0);
        let all = counts.all.get(&class).copied().unwrap_or(0);
        let own = counts.per_client.get(&client).copied().unwrap_or(0);
        let problem = match () {
            () if own >= most_of_one => Some(format!("{own} {} from this client", class.name())),
            () if all >= most => Some(format!("{all} {}", class.name())),
            () => None,
        };
        if let Some(many) = problem {
            let message = format!("the coordinator is already handling {many}; try again");
            return Err(RemoteError::new(ErrorCode::Busy, message));
        }
        *counts.all.entry(class).or_default() += 1;
        *counts.per_client.entry(client.clone()).or_default() += 1;
        let counts = Arc::clone(&self.0);
        Ok(Permit { counts, client })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use evoring_protocol::{ClusterId, JobId};

    // Exhausting one request class does not affect the others, one client cannot exhaust a class,
    // and requests over a limit get a retryable error.
    #[test]
    fn classes_and_clients_are_isolated() {
        let job = JobId(1);
        let follow = ClientRequest::Follow { job };
        let cancel = ClientRequest::Cancel { job };
        let show = ClientRequest::Show { job };
        let all = [&follow, &cancel, &show, &ClientRequest::Cluster];
        let [alice, bob, carol] = ["alice", "bob", "carol"].map(|name| Peer {
            role: Role::Submitter,
            name: name.to_owned(),
            cluster: ClusterId([1; 8]),
        });
        for full in all {
            let limits = RequestLimits::default();
            let take = |peer: &Peer| -> Vec<Permit> {
                std::iter::from_fn(|| limits.enter(peer, full).ok()).collect()
            };
            let held = take(&alice);
            assert_eq!(held.len(), MAX_REQUESTS_PER_CLIENT);
            let error = limits.enter(&alice, full).unwrap_err();
            assert!(error.code == ErrorCode::Busy && error.code.can_retry());
            let others = take(&bob);
            assert_eq!(held.len() + others.len(), MAX_REQUESTS);
            for request in all {
                let is_let_in = limits.enter(&carol, request).is_ok();
                assert_eq!(is_let_in, request != full, "{full:?}");
            }
            drop(held);
            assert!(limits.enter(&alice, full).is_ok());
            drop(others);
            assert!(lock(&limits.0).per_client.is_empty());
            let held: Vec<Permit> = std::iter::from_fn(|| limits.connect(&alice).ok()).collect();
            assert_eq!(held.len(), MAX_CONNECTIONS_PER_CLIENT);
            assert!(limits.connect(&bob).is_ok() && limits.enter(&alice, full).is_ok());
        }
    }
}
