//! The file in which a coordinator publishes its addresses after each start.

use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Maximum size of the file in which a coordinator publishes its addresses.
const FILE_BYTES: u64 = 64 << 10;

/// Addresses and PID of a running coordinator. Readers ignore unknown fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// QUIC address for workers and clients.
    pub listen: SocketAddr,
    /// Address of the metrics and health endpoints.
    #[serde(default)]
    pub http: Option<SocketAddr>,
    /// PID of the coordinator. A new PID means that existing connections are dead.
    pub process: u32,
}

impl Announcement {
    /// Reads a coordinator's published addresses and PID from `path`.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read, is too large, or is malformed.
    pub fn read(path: &Path) -> io::Result<Self> {
        Ok(serde_json::from_slice(&read_small_file(path, FILE_BYTES)?)?)
    }

    /// Publishes the coordinator's addresses and PID by writing them to `path` atomically.
    ///
    /// # Errors
    /// Returns an error if the file cannot be created or renamed.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        let unfinished = format!("{}.{}.unfinished", path.display(), self.process);
        let unfinished = PathBuf::from(unfinished);
        let mut text = serde_json::to_vec(self)?;
        text.push(b'\n');
        File::create(&unfinished)?.write_all(&text)?;
        fs::rename(&unfinished, path)
    }
}

/// Reads a file of at most `most` bytes. A larger file is not read in full.
///
/// # Errors
/// Returns an error if the file cannot be read or exceeds the limit.
pub fn read_small_file(path: &Path, most: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = File::open(path)?;
    file.take(most.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > most {
        return Err(io::Error::other(format!("more than {most} bytes")));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    // An announcement round-trips through its file. Missing, malformed and oversized files give
    // distinct errors.
    #[test]
    fn written_and_read() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("c1.json");
        assert_eq!(
            Announcement::read(&path).unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
        let announcement = Announcement {
            listen: SocketAddr::from(([127, 0, 0, 1], 7000)),
            http: Some(SocketAddr::from(([127, 0, 0, 1], 7001))),
            process: 42,
        };
        announcement.write(&path).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        assert_eq!(
            text,
            "{\"listen\":\"127.0.0.1:7000\",\"http\":\"127.0.0.1:7001\",\"process\":42}\n"
        );
        assert_eq!(Announcement::read(&path).unwrap(), announcement);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
        fs::write(&path, "{\"process\": 42}").unwrap();
        let error = Announcement::read(&path).unwrap_err().to_string();
        assert!(error.contains("listen"), "{error}");
        fs::write(&path, vec![b' '; FILE_BYTES as usize + 1]).unwrap();
        let error = Announcement::read(&path).unwrap_err().to_string();
        assert!(error.contains("65536"), "{error}");
    }
}
