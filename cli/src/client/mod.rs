//! Cluster client: sends requests to the leader and retries across restarts and failovers.
//!
//! CLIENT-1: all requests except those of [`Client::request_at_most_once`] are idempotent (a submission
//! carries a key), so they are retried if the response is lost.
//! CLIENT-2: a coordinator that restarts at a new address is detected from its announcement,
//! without waiting for the old connection to time out.
//! CLIENT-3: leader discovery is transparent: the client follows a follower's hint, or else tries
//! the next coordinator.
//! CLIENT-4: a request to an unresponsive coordinator stays open and is hedged to another leader
//! (`hedge.rs`).

mod access;
mod group;
mod hedge;
mod request_error;
mod store;

pub use access::{Access, ClusterFile};
pub use group::{is_from_leader, leader};
pub use request_error::{RequestError, unexpected};

use crate::exit::{Exit, Failure};
use access::Announcements;
use evoring_protocol::client::{ClientReply, ClientRequest};
use evoring_protocol::transport::{
    Announcement, CONNECT_TIMEOUT, Connection, Identity, LeaderDiscovery, Role, TransportError,
    look_up,
};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Timeout for an unresponsive cluster: long enough for a coordinator restart, but shorter than one
/// connection attempt so that no second one is wasted.
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for an unresponsive cluster in long-running commands.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum timeout with several coordinators: an election takes one or two seconds, more under
/// load, and a stream detects a frozen leader after three.
const GROUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Connect timeout per coordinator when there are others to try.
const GROUP_CONNECT: Duration = Duration::from_secs(2);
/// Delay between retries of a failed request to the cluster.
const RETRY: Duration = Duration::from_millis(150);
/// Shorter delay for a request's first retries, since a Raft election takes about half a second.
const FIRST_RETRY: Duration = Duration::from_millis(40);
const FIRST_RETRIES: u32 = 15;
/// Interval for checking whether a coordinator has published a new address during a request.
const ANNOUNCEMENT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A client of one cluster.
#[derive(Debug)]
pub struct Client {
    access: Access,
    timeout: Duration,
    current: Option<ActiveConnection>,
    /// Time of the last refresh of the coordinator list.
    refreshed_at: Instant,
    search: LeaderDiscovery,
    /// Whether to retry a failed request at once, because another coordinator can be tried.
    retry_immediately: bool,
    /// Number of consecutive failed request attempts.
    errors: u32,
}

#[derive(Debug, Clone)]
struct ActiveConnection {
    connection: Connection,
    seen: SourceAnnouncement,
}

/// Index and published address of the connected coordinator; `None` if its address is static.
type SourceAnnouncement = Option<(usize, Announcement)>;

impl Client {
    /// Creates a client that fails if the cluster is unresponsive for `timeout`.
    pub fn new(access: Access, timeout: Duration) -> Self {
        Self {
            access,
            timeout,
            current: None,
            refreshed_at: Instant::now(),
            search: LeaderDiscovery::default(),
            retry_immediately: false,
            errors: 0,
        }
    }

    /// Returns the connection settings, for creating further clients.
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// Returns the client's TLS identity: its certificate and private key.
    pub fn identity(&self) -> &Identity {
        self.access.identity()
    }

    /// Returns whether the cluster is local, meaning that its coordinators publish addresses in
    /// files.
    pub fn is_on_this_machine(&self) -> bool {
        self.access.is_announced()
    }

    /// Sets the timeout for an unresponsive cluster.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// Sends a request with retries and returns its reply. An error reply becomes a `Failure`.
    pub async fn request(&mut self, request: &ClientRequest) -> Result<ClientReply, Failure> {
        let began = Instant::now();
        loop {
            match self.try_request(request).await {
                Ok(reply) => return Ok(reply),
                Err(error) => self.wait_or_fail(error, began).await?,
            }
        }
    }

    /// Sends a request once, ignoring the client's timeout. Errors must be passed to
    /// [`Client::handle_error`]. Cancel-safe, because requests are idempotent (CLIENT-1).
    pub async fn try_request(
        &mut self,
        request: &ClientRequest,
    ) -> Result<ClientReply, RequestError> {
        let current = self.connection().await?;
        let access = self.access.clone();
        let asked = current.clone();
        let (current, answer) = tokio::select! {
            biased;
            answer = self.request_on(current, request) => return answer,
            answered = hedge::hedge_request(&access, &asked, request) => answered,
        };
        self.current = Some(current);
        if answer.is_ok() {
            self.record_success();
        }
        answer
    }

    async fn request_on(
        &mut self,
        current: ActiveConnection,
        request: &ClientRequest,
    ) -> Result<ClientReply, RequestError> {
        let mut replies = self.open_on(current, request).await?;
        let reply = replies.first().await?;
        self.record_success();
        Ok(reply)
    }

    fn record_success(&mut self) {
        self.search.on_leader_found();
        self.errors = 0;
    }

    /// Opens a stream of replies. The caller handles connection loss after the first reply, since
    /// only it knows where to resume.
    pub async fn open(&mut self, request: &ClientRequest) -> Result<Replies, Failure> {
        let began = Instant::now();
        loop {
            match self.open_once(request).await {
                Ok(replies) => return Ok(replies),
                Err(error) => self.wait_or_fail(error, began).await?,
            }
        }
    }

    /// Fails if `error` is permanent or the timeout has expired. Otherwise waits before the retry,
    /// unless another coordinator can be tried at once.
    pub async fn wait_or_fail(
        &mut self,
        error: RequestError,
        began: Instant,
    ) -> Result<(), Failure> {
        let timeout = match self.access.is_group() {
            true => self.timeout.max(GROUP_TIMEOUT),
            false => self.timeout,
        };
        if matches!(error, RequestError::Permanent(_)) || began.elapsed() >= timeout {
            return Err(error.into_failure());
        }
        tokio::time::sleep(self.handle_error(&error).await).await;
        Ok(())
    }

    /// Picks the next coordinator to try after a failed request, and returns the retry delay.
    pub async fn handle_error(&mut self, error: &RequestError) -> Duration {
        if let RequestError::NotLeader { asked, leader } = error {
            let hinted = match leader {
                // If the hint does not resolve, try the other coordinators.
                Some(leader) => look_up(&leader.address).await.unwrap_or_default(),
                None => Vec::new(),
            };
            self.leave(*asked, hinted);
        }
        self.leave_lost();
        self.errors = self.errors.saturating_add(1);
        match std::mem::take(&mut self.retry_immediately) {
            true => Duration::ZERO,
            false if self.errors <= FIRST_RETRIES => FIRST_RETRY,
            false => RETRY,
        }
    }

    /// Closes the connection gracefully, so that the coordinator need not wait for a timeout.
    pub async fn close(self) {
        if let Some(current) = self.current {
            current.connection.close_and_wait("done").await;
        }
    }

    async fn open_once(&mut self, request: &ClientRequest) -> Result<Replies, RequestError> {
        let current = self.connection().await?;
        self.open_on(current, request).await
    }

    async fn open_on(
        &mut self,
        current: ActiveConnection,
        request: &ClientRequest,
    ) -> Result<Replies, RequestError> {
        let access = self.access.clone();
        let seen = current.seen.clone();
        tokio::select! {
            biased;
            opened = Replies::open(access.clone(), current, request) => {
                opened.map_err(|error| self.lost(&error))
            }
            () = moved(&access, &seen) => Err(has_moved()),
        }
    }

    /// Returns the open coordinator connection, or connects to the likeliest leader that responds.
    async fn connection(&mut self) -> Result<ActiveConnection, RequestError> {
        self.leave_lost();
        if let Some(current) = self.current.clone() {
            if self.refreshed_at.elapsed() >= self.access.refresh_interval() {
                self.refreshed_at = Instant::now();
                self.access.refresh(&current.connection).await;
            }
            return Ok(current);
        }
        let announced = self.access.announced();
        let known = self.access.addresses(&announced).await;
        let order = self
            .search
            .order(&known.map_err(RequestError::unreachable)?);
        let limit = match self.access.is_group() {
            true => GROUP_CONNECT,
            false => CONNECT_TIMEOUT,
        };
        let connector = self.access.connector();
        let connected = tokio::select! {
            biased;
            connected = connector.connect_first(limit, &order, Role::Coordinator) => connected,
            () = changed(&self.access, &announced) => return Err(has_moved()),
        };
        match connected {
            Ok(connection) => {
                self.refreshed_at = Instant::now();
                self.access.refresh(&connection).await;
                let current = ActiveConnection {
                    seen: seen(announced, connection.remote_address()),
                    connection,
                };
                Ok(self.current.insert(current).clone())
            }
            Err(failures) => {
                self.search.on_unreachable();
                Err(RequestError::from_attempts(
                    &failures,
                    self.access.is_announced(),
                ))
            }
        }
    }

    /// Returns the address of the currently connected coordinator.
    fn address(&self) -> Option<SocketAddr> {
        let current = self.current.as_ref()?;
        Some(current.connection.remote_address())
    }

    fn lost(&mut self, error: &TransportError) -> RequestError {
        if let Some(address) = self.address() {
            self.leave(address, Vec::new());
        }
        RequestError::from_transport(error, self.access.is_announced())
    }

    /// Drops the connection if it is closed or its coordinator has restarted or changed address.
    fn leave_lost(&mut self) {
        let is_lost = self.current.as_ref().is_some_and(|current| {
            current.connection.is_closed() || is_moved(&self.access, &current.seen)
        });
        if let Some(address) = self.address().filter(|_| is_lost) {
            self.leave(address, Vec::new());
        }
    }

    /// Stops using the coordinator at `left`, and tries the `hinted` leader addresses next.
    fn leave(&mut self, left: SocketAddr, hinted: Vec<SocketAddr>) {
        if self.address() == Some(left) {
            self.current = None;
        }
        let known = self.access.coordinators();
        self.retry_immediately = self.search.on_not_leader(left, hinted, known);
    }
}

/// Ordered stream of replies to one request.
#[derive(Debug)]
pub struct Replies {
    queue: mpsc::Receiver<Result<ClientReply, TransportError>>,
    access: Access,
    current: ActiveConnection,
}

impl Replies {
    async fn open(
        access: Access,
        current: ActiveConnection,
        request: &ClientRequest,
    ) -> Result<Self, TransportError> {
        let (mut sender, receiver) = current.connection.open().await?;
        sender.send(request).await?;
        sender.finish();
        Ok(Self {
            queue: receiver.into_queue::<ClientReply>(8),
            access,
            current,
        })
    }

    /// Receives the first reply to a request; a stream that closes without one is an error.
    async fn first(&mut self) -> Result<ClientReply, RequestError> {
        self.next().await?.ok_or_else(|| {
            RequestError::unreachable("the coordinator closed the stream without a response")
        })
    }

    /// Receives the next reply, or `None` at the end of the stream. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<ClientReply>, RequestError> {
        let received = tokio::select! {
            biased;
            received = self.queue.recv() => received,
            () = moved(&self.access, &self.current.seen) => return Err(has_moved()),
        };
        match received {
            None => Ok(None),
            Some(Ok(ClientReply::Error(error))) => {
                Err(RequestError::refused(&error, self.access.is_group()))
            }
            Some(Ok(ClientReply::NotLeader { leader })) => Err(RequestError::NotLeader {
                asked: self.current.connection.remote_address(),
                leader,
            }),
            Some(Ok(reply)) => Ok(Some(reply)),
            Some(Err(error)) => Err(RequestError::from_transport(
                &error,
                self.access.is_announced(),
            )),
        }
    }
}

fn has_moved() -> RequestError {
    RequestError::Temporary(Failure::new(Exit::Unreachable, "the coordinator has moved"))
}

/// Finds which coordinator has published `address` in its announcement file.
fn seen(announced: Announcements, address: SocketAddr) -> SourceAnnouncement {
    let mut numbered = announced.into_iter().enumerate();
    numbered.find_map(|(index, announcement)| {
        let announcement = announcement.filter(|announcement| announcement.listen == address)?;
        Some((index, announcement))
    })
}

/// Returns whether the connected coordinator now announces a different process or address.
fn is_moved(access: &Access, seen: &SourceAnnouncement) -> bool {
    seen.as_ref()
        .is_some_and(|(index, seen)| access.announced_at(*index).is_some_and(|now| now != *seen))
}

/// Waits until the connected coordinator restarts or changes address; forever if that is static.
async fn moved(access: &Access, seen: &SourceAnnouncement) {
    while !is_moved(access, seen) {
        tokio::time::sleep(ANNOUNCEMENT_POLL_INTERVAL).await;
    }
}

/// Waits until any coordinator publishes a new address or process ID in its announcement file.
async fn changed(access: &Access, announced: &Announcements) {
    loop {
        tokio::time::sleep(ANNOUNCEMENT_POLL_INTERVAL).await;
        let mut pairs = access.announced().into_iter().zip(announced);
        if pairs.any(|(now, before)| now.is_some() && now != *before) {
            return;
        }
    }
}

#[cfg(test)]
mod tests;
