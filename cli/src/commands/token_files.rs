//! Token files, which let containers and machines with a shared directory join automatically.

use super::access::make_token;
use crate::args::machines::TokenSource;
use crate::client::Client;
use crate::exit::Failure;
use crate::output::print_stderr;
use evoring_protocol::join::Token;
use evoring_protocol::transport::{Role, read_small_file};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

/// Roles that get a `ROLE/token` file. Each has its own directory so that a container can mount
/// just one.
const ROLES: [Role; 4] = [
    Role::Worker,
    Role::Coordinator,
    Role::Submitter,
    Role::Viewer,
];
/// Lifetime of join tokens written to files, in hours: ten years, like coordinator certificates.
const HOURS: u64 = 10 * 365 * 24;
/// Maximum size of a token file.
const FILE_BYTES: u64 = 4 << 10;
/// Interval for polling a token file that does not exist yet.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl TokenSource {
    /// Returns the token, waiting for its file to be written by the cluster's first machine if
    /// necessary.
    pub(super) async fn read(&self) -> Result<Token, Failure> {
        let path = match self {
            Self::Token(token) => return Ok(*token),
            Self::File(path) => path,
        };
        let mut has_told = false;
        loop {
            match read(path) {
                Ok(Some(token)) => return Ok(token),
                Ok(None) if !has_told => {
                    has_told = true;
                    print_stderr(format_args!(
                        "evoring: waiting for the token in {}",
                        path.display()
                    ));
                }
                Ok(None) => {}
                Err(failure) => return Err(failure),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Job owner shared by all users who log in with a token file, so they see each other's results.
const TEAM: &str = "team";

/// Reads a token file, or returns `None` if it does not exist.
fn read(path: &Path) -> Result<Option<Token>, Failure> {
    let text = match read_small_file(path, FILE_BYTES) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Failure::local(path.display(), error)),
    };
    let token = String::from_utf8_lossy(&text).trim().parse();
    token
        .map(Some)
        .map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
}

/// Ensures that `folder` has a join token file for each role, keeping this cluster's existing ones.
pub(super) async fn ensure_tokens(client: &mut Client, folder: &Path) -> Result<(), Failure> {
    for role in ROLES {
        let folder = folder.join(role.name());
        let path = folder.join("token");
        let cluster = client.identity().peer().cluster;
        let known = read(&path).ok().flatten();
        if known.is_none_or(|token| token.cluster != cluster) {
            let owner = matches!(role, Role::Submitter | Role::Viewer).then_some(TEAM);
            let token = make_token(client, role, owner, None, HOURS).await?;
            std::fs::create_dir_all(&folder)
                .map_err(|error| Failure::local(folder.display(), error))?;
            write(&path, &token).map_err(|error| Failure::local(path.display(), error))?;
        }
    }
    Ok(())
}

/// Writes a token file atomically with mode 0600.
fn write(path: &Path, token: &Token) -> std::io::Result<()> {
    let whole = path.with_extension("new");
    let _ = std::fs::remove_file(&whole);
    let mut options = std::fs::OpenOptions::new();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&whole)?;
    writeln!(file, "{token}")?;
    file.sync_all()?;
    std::fs::rename(&whole, path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use evoring_protocol::ClusterId;
    use evoring_protocol::join::Secret;

    /// Reading a token file waits until the file exists, and rejects invalid contents.
    #[tokio::test]
    async fn waits_for_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("worker");
        let token = Token {
            cluster: ClusterId([7; 8]),
            authority: [1; 16],
            secret: Secret([2; 16]),
        };
        let source = path.display().to_string().parse::<TokenSource>().unwrap();
        let (read, ()) = tokio::join!(source.read(), async {
            tokio::time::sleep(3 * POLL_INTERVAL).await;
            write(&path, &token).unwrap();
        });
        assert_eq!(read.unwrap().to_string(), token.to_string());
        std::fs::write(&path, "no token").unwrap();
        let failure = source.read().await.unwrap_err();
        assert!(failure.message.contains("worker: "), "{failure}");
    }
}
