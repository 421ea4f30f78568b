//! Coordinator addresses and client credentials, read from the cluster file (`cluster.json`) and
//! from the files in which local coordinators publish their addresses.

use crate::exit::Failure;
use crate::output::print_stderr;
use evoring_jobs::job_file::reject_tilde;
use evoring_protocol::client::{ClientReply, ClientRequest, is_address};
use evoring_protocol::transport::{
    Announcement, Connection, Connector, Identity, Role, is_renewal_due, look_up, read_small_file,
    renew,
};
use serde::{Deserialize, Deserializer, Serialize};
use std::fs::Permissions;
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::timeout;

/// Maximum size of a cluster file, which lists coordinator addresses and credentials.
const FILE_BYTES: u64 = 64 << 10;
/// Age at which the saved list of coordinators is refreshed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Refresh age for a list with a single coordinator: others may have just joined, and the client
/// needs them to survive its loss.
const SINGLE_REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for refreshing the list of coordinators.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of coordinators in a cluster file.
const MAX_COORDINATORS: usize = 16;

/// Connection settings for a cluster (`cluster.json`), written by `evoring local` or by an
/// operator. Relative paths are resolved against the file's directory.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterFile {
    /// Cluster ID as 16 hexadecimal digits, used for display and to restart `local`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// Files in which the coordinators announce their addresses; a single path need not be in a
    /// list.
    #[serde(
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "one_or_several"
    )]
    pub announce: Vec<PathBuf>,
    /// Addresses of coordinators, `HOST:PORT`; used when there is no `announce`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub coordinators: Vec<String>,
    /// Directory containing the certificate and private key.
    pub identity: PathBuf,
}

fn one_or_several<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<PathBuf>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "the path of a file, or a list of paths")]
    enum Files {
        One(PathBuf),
        Several(Vec<PathBuf>),
    }
    Ok(match Files::deserialize(deserializer)? {
        Files::One(path) => vec![path],
        Files::Several(paths) => paths,
    })
}

impl ClusterFile {
    /// Writes the cluster file atomically.
    pub fn write(&self, path: &Path) -> Result<(), Failure> {
        // Other commands may write the file concurrently.
        let write = || -> std::io::Result<()> {
            let folder = path.parent().unwrap_or(Path::new("."));
            let readable = Permissions::from_mode(0o644);
            let mut whole = tempfile::Builder::new();
            let mut whole = whole.permissions(readable).tempfile_in(folder)?;
            whole.write_all(&serde_json::to_vec_pretty(self)?)?;
            whole.persist(path)?;
            Ok(())
        };
        write().map_err(|error| Failure::local(path.display(), error))
    }
}

/// Addresses and credentials for connecting to a cluster.
#[derive(Debug, Clone)]
pub struct Access {
    /// Source of each coordinator's address: a static entry, or a file that the coordinator writes.
    places: Vec<CoordinatorSource>,
    connector: Connector,
    identity: Identity,
    /// Directory containing the client's certificate and private key.
    folder: PathBuf,
    /// Cluster file to keep updated; set only if `evoring` wrote it with a list of addresses.
    listed_in: Option<PathBuf>,
}

#[derive(Debug, Clone)]
enum CoordinatorSource {
    Announced(PathBuf),
    Listed(String),
}

impl CoordinatorSource {
    fn announcement(&self) -> Option<Announcement> {
        match self {
            Self::Announced(path) => Announcement::read(path).ok(),
            Self::Listed(_) => None,
        }
    }
}

/// Address that each coordinator has published in its announcement file, if any.
pub type Announcements = Vec<Option<Announcement>>;

impl Access {
    /// Loads coordinator addresses and client credentials from the cluster file at `path`.
    pub fn from_file(path: &Path) -> Result<Self, Failure> {
        let wrong =
            |reason: String| Failure::usage(format!("cluster file {}: {reason}", path.display()));
        let text = read_small_file(path, FILE_BYTES).map_err(|error| {
            wrong(format!(
                "{error}; `evoring local` prints the path of its cluster file"
            ))
        })?;
        let file: ClusterFile = serde_json::from_slice(&text).map_err(|error| {
            wrong(format!("{error}; expected {{\"announce\": FILE, \"identity\": DIR}} or {{\"coordinators\": [\"HOST:PORT\"], \"identity\": DIR}}"))
        })?;
        let count = file.coordinators.len().max(file.announce.len());
        if count > MAX_COORDINATORS {
            return Err(wrong(format!(
                "{count} coordinators: at most {MAX_COORDINATORS}"
            )));
        }
        for path in [&file.identity].into_iter().chain(&file.announce) {
            reject_tilde(path).map_err(wrong)?;
        }
        if let Some(address) = file.coordinators.iter().find(|text| !is_address(text)) {
            return Err(wrong(format!(
                "coordinator {address:?}: expected HOST:PORT or [IPV6]:PORT"
            )));
        }
        let is_ours = file.cluster.is_some() && file.announce.is_empty();
        let beside = path.parent().unwrap_or(Path::new("."));
        let announced = file.announce.iter().map(|path| beside.join(path));
        let mut places: Vec<CoordinatorSource> =
            announced.map(CoordinatorSource::Announced).collect();
        if places.is_empty() {
            places = file
                .coordinators
                .into_iter()
                .map(CoordinatorSource::Listed)
                .collect();
        }
        if places.is_empty() {
            return Err(wrong(
                "neither \"announce\" nor \"coordinators\"".to_owned(),
            ));
        }
        let folder = beside.join(&file.identity);
        let loaded =
            Identity::load(&folder).and_then(|identity| Ok((Connector::new(&identity)?, identity)));
        let (connector, identity) = loaded.map_err(|error| wrong(error.to_string()))?;
        let connector = match places.len() {
            1 => connector,
            _ => connector.with_fast_failover(),
        };
        Ok(Self {
            places,
            connector,
            identity,
            folder,
            listed_in: is_ours.then(|| path.to_owned()),
        })
    }

    /// Returns the connector that dials coordinators with the client's certificate.
    pub fn connector(&self) -> &Connector {
        &self.connector
    }

    /// Returns the client's TLS identity: its certificate and private key.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns how long the list of coordinators stays fresh.
    pub(super) fn refresh_interval(&self) -> Duration {
        match self.is_group() {
            true => REFRESH_INTERVAL,
            false => SINGLE_REFRESH_INTERVAL,
        }
    }

    /// Refreshes the list of coordinators over `connection`, and renews the certificate once half
    /// its lifetime has passed.
    pub(super) async fn refresh(&mut self, connection: &Connection) {
        if let Some(path) = &self.listed_in {
            // An unresponsive coordinator must not delay the user's request.
            let learned = timeout(
                REFRESH_TIMEOUT,
                refresh_coordinators(connection, path, self.refresh_interval()),
            );
            match learned
                .await
                .unwrap_or(Ok(()))
                .and_then(|()| Self::from_file(path))
            {
                Ok(access) => *self = access,
                Err(failure) => print_stderr(format_args!("evoring: {failure}")),
            }
        }
        // Operator certificates effectively never expire.
        let is_operator = self.identity.peer().role == Role::Operator;
        if !is_operator
            && is_renewal_due(&self.folder).unwrap_or(false)
            && let Err(error) = renew(connection, &self.folder).await
        {
            print_stderr(format_args!(
                "evoring: the certificate in {} expires soon and could not be renewed: {error}",
                self.folder.display()
            ));
        }
    }

    /// Returns the number of known coordinators.
    pub fn coordinators(&self) -> usize {
        self.places.len()
    }

    /// Returns whether there are several coordinators to fail over between.
    pub fn is_group(&self) -> bool {
        self.places.len() > 1
    }

    /// Reads the address file of each coordinator; `None` where it is missing or the address is
    /// static.
    pub fn announced(&self) -> Announcements {
        self.places
            .iter()
            .map(CoordinatorSource::announcement)
            .collect()
    }

    /// Reads the address that coordinator `index` has published in its announcement file.
    pub fn announced_at(&self, index: usize) -> Option<Announcement> {
        self.places.get(index)?.announcement()
    }

    /// Returns whether coordinators publish their addresses in files, so that a stale address may
    /// soon be updated.
    pub fn is_announced(&self) -> bool {
        matches!(self.places[..], [CoordinatorSource::Announced(_), ..])
    }

    /// Returns the coordinator addresses to try, in order, or the reason that there are none.
    pub async fn addresses(&self, announced: &Announcements) -> Result<Vec<SocketAddr>, String> {
        let mut addresses = Vec::new();
        let mut problems = Vec::new();
        for (place, announcement) in self.places.iter().zip(announced) {
            match (place, announcement) {
                (CoordinatorSource::Announced(_), Some(announcement)) => {
                    addresses.push(announcement.listen)
                }
                (CoordinatorSource::Announced(path), None) => {
                    problems.push(path.display().to_string())
                }
                (CoordinatorSource::Listed(name), _) => match look_up(name).await {
                    Ok(found) => addresses.extend(found),
                    Err(error) => problems.push(format!("{name}: {error}")),
                },
            }
        }
        if !addresses.is_empty() {
            Ok(addresses)
        } else if self.is_announced() {
            Err(format!(
                "no coordinator has announced itself in {}: is the cluster running?",
                problems.join(", ")
            ))
        } else {
            Err(problems.join("; "))
        }
    }
}

/// Updates the coordinator list in a cluster file if the file is older than `after`.
async fn refresh_coordinators(
    connection: &Connection,
    path: &Path,
    after: Duration,
) -> Result<(), Failure> {
    let written = std::fs::metadata(path).and_then(|file| file.modified());
    let age = written.map(|time| time.elapsed().unwrap_or_default());
    if age.is_ok_and(|age| age < after) {
        return Ok(());
    }
    let asked = async {
        let (mut sender, mut receiver) = connection.open().await?;
        sender.send(&ClientRequest::Cluster).await?;
        sender.finish();
        receiver.receive().await
    };
    // Ignore errors here: the user's own request will report them.
    let Ok(Some(ClientReply::Cluster(view))) = asked.await else {
        return Ok(());
    };
    let local = |error: std::io::Error| Failure::local(path.display(), error);
    let text = read_small_file(path, FILE_BYTES).map_err(local)?;
    let file = serde_json::from_slice(&text).map_err(|error| local(error.into()))?;
    let members = view.members.into_iter().map(|member| member.address);
    let coordinators: Vec<String> = members.filter(|address| is_address(address)).collect();
    match coordinators.is_empty() {
        true => Ok(()),
        false => ClusterFile {
            coordinators,
            ..file
        }
        .write(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(text: &str) -> String {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("cluster.json");
        std::fs::write(&path, text).unwrap();
        Access::from_file(&path).unwrap_err().message
    }

    // Each kind of invalid cluster file is rejected with a specific error.
    #[test]
    fn wrong_files() {
        assert!(refusal("{").contains("expected {\"announce\""));
        assert!(refusal(r#"{"identity": "x"}"#).contains("neither"));
        let nowhere = r#"{"identity": "x", "coordinators": ["h:1", "nowhere"]}"#;
        assert!(refusal(nowhere).contains(r#"coordinator "nowhere": expected HOST:PORT"#));
        assert!(refusal(r#"{"identity": "x", "announce": "a"}"#).contains("certificate.pem"));
        assert!(
            refusal(r#"{"identity": "x", "anounce": "a"}"#).contains("unknown field `anounce`")
        );
        for file in [
            r#"{"identity": "~/x", "announce": "a"}"#,
            r#"{"identity": "x", "announce": "~/a"}"#,
        ] {
            assert!(refusal(file).contains("without `~`"));
        }
        assert!(refusal(&" ".repeat(100_000)).contains("more than 65536 bytes"));
    }

    // `announce` accepts a single path or a list and round-trips.
    #[test]
    fn announcements() {
        for (announce, count) in [
            (r#""a.json""#, 1),
            (r#"["a.json"]"#, 1),
            (r#"["a.json","b.json"]"#, 2),
        ] {
            let text = format!(r#"{{"announce":{announce},"identity":"x"}}"#);
            let file: ClusterFile = serde_json::from_str(&text).unwrap();
            assert_eq!(file.announce.len(), count);
            let written = serde_json::to_string(&file).unwrap();
            assert_eq!(serde_json::from_str::<ClusterFile>(&written).unwrap(), file);
        }
        assert!(refusal(r#"{"identity": "x", "announce": 3}"#).contains("or a list of paths"));
        assert!(refusal(r#"{"identity": "x", "announce": []}"#).contains("neither"));
        assert!(refusal(r#"{"identity": "x", "announce": ["a", "~/b"]}"#).contains("without `~`"));
        let many = vec![r#""h:1""#; 17].join(",");
        let many = format!(r#"{{"identity": "x", "coordinators": [{many}]}}"#);
        assert!(refusal(&many).contains("17 coordinators: at most 16"));
    }
}
