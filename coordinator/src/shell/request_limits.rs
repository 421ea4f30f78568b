//! How many connections and requests there are at once: each class of them has a bound of its own, so that streams that follow
//! something for hours cannot keep short questions from being answered; and of each class one client has half at most,
//! so that nobody keeps all others out.

use evoring_protocol::client::ClientRequest;
use evoring_protocol::transport::Peer;
use evoring_protocol::{ErrorCode, RemoteError, Role};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Requests of one class that are worked on at once. Each may hold a reply of a few MiB.
const REQUESTS: usize = 512;
/// Those of them that one client may have.
const REQUESTS_OF_ONE: usize = REQUESTS / 2;

/// Connections that one client may have; a listener takes sixteen times as many.
const CONNECTIONS_OF_ONE: usize = 1_024;

/// The classes of requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    /// Changes something; small replies.
    Write,
    /// One reply.
    Question,
    /// One reply, which waits for no other coordinator: for people who ask why questions wait.
    Diagnosis,
    /// Many replies, as fast as the client reads them.
    Stream,
    /// A blob comes.
    Upload,
    /// A blob goes.
    Download,
    /// None yet, but any may come.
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
            | ClientRequest::Tell { .. }
            | ClientRequest::Drain { .. }
            | ClientRequest::MakeToken { .. }
            | ClientRequest::AssignToken { .. }
            | ClientRequest::RevokeToken { .. }
            | ClientRequest::Revoke { .. }
            | ClientRequest::SetQuota { .. } => Self::Write,
            ClientRequest::Store { .. } | ClientRequest::Piece(_) => Self::Upload,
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
            | ClientRequest::Listen { .. } => Self::Stream,
            ClientRequest::Blob { .. } => Self::Download,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Write => "submissions and other changes",
            Self::Question => "questions",
            Self::Diagnosis => "questions about the group",
            Self::Stream => "streams",
            Self::Upload => "uploads",
            Self::Download => "downloads",
            Self::Connection => "connections",
        }
    }

    /// How many there may be at once of all clients, and of one.
    fn most(self) -> (usize, usize) {
        match self {
            Self::Connection => (usize::MAX, CONNECTIONS_OF_ONE),
            _ => (REQUESTS, REQUESTS_OF_ONE),
        }
    }
}

/// The bounds.
#[derive(Debug, Default)]
pub(super) struct RequestLimits(Arc<Mutex<Counts>>);

/// Requests that are worked on: all of a class, and those of each client.
#[derive(Debug, Default)]
struct Counts {
    all: BTreeMap<Class, usize>,
    of_one: BTreeMap<(Class, Role, String), usize>,
}

/// The right to work on a request until this is dropped.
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
        if let Some(count) = counts.of_one.get_mut(&self.client) {
            *count -= 1;
            if *count == 0 {
                counts.of_one.remove(&self.client);
            }
        }
    }
}

impl RequestLimits {
    /// The right to work on a client's request.
    ///
    /// # Errors
    /// [`ErrorCode::Busy`] if there are too many of its class, or too many of this client's.
    pub(super) fn enter(
        &self,
        peer: &Peer,
        request: &ClientRequest,
    ) -> Result<Permit, RemoteError> {
        self.take(peer, Class::of(request))
    }

    /// The right to keep a connection.
    ///
    /// # Errors
    /// [`ErrorCode::Busy`] if this client has too many.
    pub(super) fn connect(&self, peer: &Peer) -> Result<Permit, RemoteError> {
        self.take(peer, Class::Connection)
    }

    fn take(&self, peer: &Peer, class: Class) -> Result<Permit, RemoteError> {
        let (most, most_of_one) = class.most();
        let client = (class, peer.role, peer.name.clone());
        let mut counts = lock(&self.0);
        let all = counts.all.get(&class).copied().unwrap_or(0);
        let own = counts.of_one.get(&client).copied().unwrap_or(0);
        let problem = match () {
            () if own >= most_of_one => Some(format!("{own} {} of yours", class.name())),
            () if all >= most => Some(format!("{all} {}", class.name())),
            () => None,
        };
        if let Some(many) = problem {
            let message = format!("the coordinator works on {many} already; ask again");
            return Err(RemoteError::new(ErrorCode::Busy, message));
        }
        *counts.all.entry(class).or_default() += 1;
        *counts.of_one.entry(client.clone()).or_default() += 1;
        let counts = Arc::clone(&self.0);
        Ok(Permit { counts, client })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use evoring_protocol::{ClusterId, JobId};

    // Claim: any number of followers leaves room for submissions and questions, and the other way round,
    // and whatever waits for a majority leaves room for asking why; nobody takes all places of a class, and beyond a
    // bound the client is told to ask again.
    // Method: take all permits that one client gets of one class, then another's; then ask for each of the others.
    #[test]
    fn nobody_blocks_the_others() {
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
            assert_eq!(held.len(), REQUESTS_OF_ONE);
            let error = limits.enter(&alice, full).unwrap_err();
            assert!(error.code == ErrorCode::Busy && error.code.can_retry());
            let others = take(&bob);
            assert_eq!(held.len() + others.len(), REQUESTS);
            for request in all {
                let is_let_in = limits.enter(&carol, request).is_ok();
                assert_eq!(is_let_in, request != full, "{full:?}");
            }
            drop(held);
            assert!(limits.enter(&alice, full).is_ok());
            drop(others);
            assert!(lock(&limits.0).of_one.is_empty());
            let held: Vec<Permit> = std::iter::from_fn(|| limits.connect(&alice).ok()).collect();
            assert_eq!(held.len(), CONNECTIONS_OF_ONE);
            assert!(limits.connect(&bob).is_ok() && limits.enter(&alice, full).is_ok());
        }
    }
}
