//! The coordinator's data directory: its lock, and files that record the listen addresses.

use anyhow::{Context as _, bail};
use evoring_protocol::saved_address;
use evoring_protocol::transport::{Announcement, Identity, Listener, TransportError};
use rustix::fs::{FlockOperation, flock};
use std::fs::{self, File, OpenOptions};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// The coordinator's data directory, locked against other processes until this is dropped.
#[derive(Debug)]
pub(super) struct DataDir {
    path: PathBuf,
    _lock: File,
}

impl DataDir {
    /// Creates the coordinator's data directory if necessary and locks it exclusively.
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        fs::create_dir_all(path)
            .with_context(|| format!("cannot create directory {}", path.display()))?;
        let file = path.join("lock");
        let lock = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&file)
            .with_context(|| format!("cannot open {}", file.display()))?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self {
                path: path.to_owned(),
                _lock: lock,
            }),
            Err(rustix::io::Errno::WOULDBLOCK) => {
                bail!(
                    "{} is in use by another coordinator process; stop it or choose another --dir",
                    path.display()
                )
            }
            Err(errno) => Err(errno).with_context(|| format!("cannot lock {}", file.display())),
        }
    }

    /// Listens at `address`. With port 0, reuses the previous process's port if it is free: peers
    /// of a killed process then get a reset from its successor instead of waiting for their idle
    /// timeout.
    pub(super) fn listen(
        &self,
        address: SocketAddr,
        identity: &Identity,
    ) -> Result<Listener, TransportError> {
        let file = self.path.join("address");
        let listener = match saved_address::load(&file, address) {
            Some(last) => {
                Listener::bind(last, identity).or_else(|_| Listener::bind(address, identity))
            }
            None => Listener::bind(address, identity),
        }?;
        if let Err(error) = saved_address::save(&file, listener.local_addr()) {
            // Not fatal: peers only reconnect more slowly after the next restart.
            tracing::warn!(%error, file = %file.display(), "cannot save the listen address");
        }
        Ok(listener)
    }

    /// Atomically writes the file from which other processes learn this one's addresses and PID.
    pub(super) fn announce(
        &self,
        path: &Path,
        listen: SocketAddr,
        http: SocketAddr,
    ) -> anyhow::Result<()> {
        let announcement = Announcement {
            listen,
            http: Some(http),
            process: std::process::id(),
        };
        let written = announcement.write(path);
        written.with_context(|| format!("cannot write {}", path.display()))
    }
}
