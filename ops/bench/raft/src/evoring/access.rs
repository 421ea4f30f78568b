//! Client access to a local cluster through its cluster file and coordinator announcements.

use crate::cpu;
use anyhow::{Context, Result, bail};
use evoring_protocol::client::{ClientReply, ClientRequest, ClusterView};
use evoring_protocol::transport::{Connection, Connector, Identity, Role};
use serde::Deserialize;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Connection timeout, which is the only way to detect a dead coordinator on loopback.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// The connection file that `evoring local` writes. Relative paths are resolved against its
/// directory.
#[derive(Debug, Deserialize)]
struct ClusterFile {
    announce: Announce,
    identity: PathBuf,
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum Announce {
    One(PathBuf),
    Many(Vec<PathBuf>),
}

/// The announcement that a coordinator writes after each start.
#[derive(Debug, Clone, Copy, Deserialize)]
pub struct Announcement {
    /// Address that the coordinator listens at.
    pub listen: SocketAddr,
    /// PID of the coordinator.
    pub process: u32,
}

/// Announcement paths and credentials for connecting to a cluster's coordinators.
#[derive(Debug, Clone)]
pub struct Access {
    announce: Vec<PathBuf>,
    connector: Connector,
}

impl Access {
    /// Reads a cluster file and the identity that it names.
    pub fn read(path: &Path) -> Result<Self> {
        let text = std::fs::read(path).with_context(|| path.display().to_string())?;
        let file: ClusterFile =
            serde_json::from_slice(&text).with_context(|| path.display().to_string())?;
        let beside = path.parent().unwrap_or(Path::new("."));
        let announce = match file.announce {
            Announce::One(path) => vec![path],
            Announce::Many(paths) => paths,
        };
        let identity = Identity::load(&beside.join(&file.identity))?;
        Ok(Self {
            announce: announce.iter().map(|path| beside.join(path)).collect(),
            connector: Connector::new(&identity)?,
        })
    }

    /// Returns the available announcements, in the order of the cluster file.
    pub fn announced(&self) -> Vec<Announcement> {
        let read = |path: &PathBuf| serde_json::from_slice(&std::fs::read(path).ok()?).ok();
        self.announce.iter().filter_map(read).collect()
    }

    /// Connects to one coordinator.
    pub async fn connect(&self, address: SocketAddr) -> Result<Connection> {
        let connecting =
            self.connector
                .connect_timeout(CONNECT_TIMEOUT, address, Role::Coordinator);
        Ok(connecting.await?)
    }

    /// Returns a connection to the leader and its view of the group.
    pub async fn leader(&self) -> Result<(Connection, ClusterView)> {
        let mut problem = "no live coordinator has announced itself".to_owned();
        // Skip dead processes, whose connection timeouts would distort the measurement.
        let announced = self.announced().into_iter();
        for Announcement { listen, .. } in announced.filter(|one| cpu::lives(one.process)) {
            let asked = async {
                let connection = self.connect(listen).await?;
                match ask(&connection, &ClientRequest::Cluster).await? {
                    ClientReply::Cluster(view) => Ok((connection, *view)),
                    other => Err(refusal(&other)),
                }
            };
            match asked.await {
                Ok((connection, view)) if leads(&view) => return Ok((connection, view)),
                Ok((connection, view)) => {
                    connection.close("asked the wrong coordinator");
                    problem = format!("{} is not the leader", view.reported_by);
                }
                Err(error) => problem = format!("{listen}: {error:#}"),
            }
        }
        bail!("no leader; {problem}")
    }
}

/// Returns whether `view` came from the leader.
fn leads(view: &ClusterView) -> bool {
    view.members
        .iter()
        .any(|member| Some(member.id) == view.leader && member.name == view.reported_by)
}

/// Sends one request on a new stream and returns the reply.
pub async fn ask(connection: &Connection, request: &ClientRequest) -> Result<ClientReply> {
    let (mut sender, mut receiver) = connection.open().await?;
    sender.send(request).await?;
    sender.finish();
    receiver
        .receive()
        .await?
        .context("the coordinator closed the stream without a reply")
}

/// Converts an unexpected reply into an error.
pub fn refusal(reply: &ClientReply) -> anyhow::Error {
    match reply {
        ClientReply::Error(error) => anyhow::anyhow!("{}: {error}", error.code.name()),
        ClientReply::NotLeader { leader } => anyhow::anyhow!("not the leader; leader: {leader:?}"),
        _ => anyhow::anyhow!("unexpected reply"),
    }
}
