//! Traits that abstract over the three-node clusters under test.

use anyhow::Result;
use std::future::Future;
use std::path::{Path, PathBuf};

/// Number of nodes in each cluster.
pub const NODES: usize = 3;

/// Paths of the binaries under test.
#[derive(Debug, Clone)]
pub struct Programs {
    /// Path of `etcd`.
    pub etcd: PathBuf,
    /// Path of `evoring`; the coordinator binary is in the same directory.
    pub evoring: PathBuf,
}

/// One process of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Name of the member in the cluster.
    pub name: String,
    /// PID of the member.
    pub process: u32,
}

/// A cluster of three local processes. Dropping it kills them.
pub trait Cluster: Sized {
    /// Display name of the system.
    const NAME: &'static str;
    /// Load-generating clients of this system.
    type Target: Target;
    /// Client of this system that survives leader changes.
    type Writer: Writer;

    /// Starts three processes with their data under `folder`, and returns once there is a leader.
    async fn start(programs: &Programs, folder: &Path) -> Result<Self>;
    /// Returns the PIDs of the cluster's nodes, for measuring CPU time.
    async fn processes(&self) -> Result<Vec<u32>>;
    /// Returns the current leader.
    async fn leader(&self) -> Result<Member>;
    /// Creates clients `0..clients`, which share `connections` connections to the leader.
    async fn target(&self, clients: usize, connections: usize) -> Result<Self::Target>;
    /// Creates a client for the failover benchmark.
    async fn writer(&self) -> Result<Self::Writer>;
    /// Waits until `killed` is replaced and all nodes have caught up, restarting it if the system
    /// does not.
    async fn restored(&mut self, killed: &Member) -> Result<()>;
    /// Stops all processes.
    async fn stop(self) -> Result<()>;
}

/// A set of clients, each with one request in flight.
pub trait Target: Send + Sync + 'static {
    /// Stores `value`; returns once a majority has it on disk. A failure may be retried.
    fn put(&self, client: usize, key: &str, value: &str)
    -> impl Future<Output = Result<()>> + Send;
}

/// A client that knows all nodes and can fail over between them.
pub trait Writer: Send + 'static {
    /// Makes one attempt to store `value`. After a failure the next attempt may use another node.
    fn attempt(&mut self, key: &str, value: &str) -> impl Future<Output = Result<()>> + Send;
}
