//! Detects the exit of other ranks by watching their connections for EOF.

use super::CollectiveError;
use super::barrier::abort;
use super::mapping::Header;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

/// A background thread that waits for a rank to disconnect and then aborts the gang through the
/// shared header.
#[derive(Debug)]
pub struct PeerMonitor {
    connections: Arc<Vec<(u32, UnixStream)>>,
    is_over: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl PeerMonitor {
    /// Starts a thread that aborts the gang when a peer in `connections` disconnects, if there are
    /// any.
    pub fn start(
        header: Arc<Header>,
        connections: Vec<(u32, UnixStream)>,
    ) -> Result<Self, CollectiveError> {
        let (connections, is_over) = (Arc::new(connections), Arc::new(AtomicBool::new(false)));
        let mut watch = Self {
            connections: connections.clone(),
            is_over: is_over.clone(),
            thread: None,
        };
        if !connections.is_empty() {
            let thread = std::thread::Builder::new().name("gang-watch".to_owned());
            let run = move || {
                if let Some(gone) = wait_for_disconnect(&connections)
                    && !is_over.load(Ordering::Acquire)
                {
                    abort(&header, gone);
                }
            };
            watch.thread = Some(
                thread
                    .spawn(run)
                    .map_err(CollectiveError::io("spawn the gang's monitor thread"))?,
            );
        }
        Ok(watch)
    }
}

impl Drop for PeerMonitor {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Release);
        for (_, stream) in self.connections.iter() {
            // This also wakes our own thread. It fails if the peer has already disconnected.
            let _ = stream.shutdown(Shutdown::Both);
        }
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Blocks until one of the peers' sockets closes and returns that peer's rank.
fn wait_for_disconnect(connections: &[(u32, UnixStream)]) -> Option<u32> {
    loop {
        let mut files: Vec<PollFd<'_>> = connections
            .iter()
            .map(|(_, stream)| PollFd::new(stream, PollFlags::IN))
            .collect();
        match poll(&mut files, None) {
            // Ranks send nothing on these connections, so any event means EOF.
            Ok(_) => {
                let ended = files.iter().position(|file| !file.revents().is_empty());
                if let Some(ended) = ended {
                    return connections.get(ended).map(|(rank, _)| *rank);
                }
            }
            Err(Errno::INTR) => {}
            // Polling failed. Report the first peer as disconnected rather than risk hanging
            // forever.
            Err(_) => return connections.first().map(|(rank, _)| *rank),
        }
    }
}
