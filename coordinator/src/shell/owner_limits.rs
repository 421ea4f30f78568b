//! Limits for each owner, over all its clients. Of files: within a day nobody may bring more than the disk has left for all others. What no job names is
//! deleted after that day ([`super::unused_blobs`]).

use evoring_protocol::{ErrorCode, RemoteError};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// What was brought counts for so long.
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Requests of one owner that add work and are on their way into the log. What they take of the coordinators' memory is
/// known only afterwards: a few bytes can ask for a million items.
const ADDITIONS: usize = 4;

/// What owners use.
#[derive(Debug, Default)]
pub(super) struct OwnerLimits {
    uploads: Mutex<BTreeMap<String, Received>>,
    additions: Mutex<BTreeMap<String, Arc<Semaphore>>>,
}

#[derive(Debug)]
struct Received {
    since: Instant,
    bytes: u64,
}

/// Bytes of an owner's upload.
#[derive(Debug, Clone, Copy)]
pub(super) struct Uploaded {
    /// Here now.
    pub received_bytes: u64,
    /// Still to come.
    pub announced_bytes: u64,
}

impl OwnerLimits {
    /// Waits until an owner may add work; it may while the permit lives.
    pub(super) async fn addition(&self, owner: String) -> Option<OwnedSemaphorePermit> {
        let permits = {
            let mut owners = self
                .additions
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            owners.retain(|_, permits| Arc::strong_count(permits) > 1);
            let new = || Arc::new(Semaphore::new(ADDITIONS));
            Arc::clone(owners.entry(owner).or_insert_with(new))
        };
        permits.acquire_owned().await.ok()
    }

    /// Counts what an owner brings, on a disk with so many bytes free.
    ///
    /// # Errors
    /// If the owner would have brought more than is left then.
    pub(super) fn add(
        &self,
        owner: &str,
        upload: Uploaded,
        free: u64,
        now: Instant,
    ) -> Result<(), RemoteError> {
        let mut owners = self.uploads.lock().unwrap_or_else(PoisonError::into_inner);
        owners.retain(|_, brought| now.duration_since(brought.since) < DAY);
        let known = owners.get(owner).map_or(0, |brought| brought.bytes);
        let here = known.saturating_add(upload.received_bytes);
        let (all, left) = (
            here.saturating_add(upload.announced_bytes),
            free.saturating_sub(upload.announced_bytes),
        );
        if all > left {
            let message = format!(
                "{owner}: with this file you would have stored {} MB within a day, and the coordinator's disk would have {} MB left for all others; put large data where the workers read it, or ask an operator to submit it",
                all / 1_000_000,
                left / 1_000_000
            );
            return Err(RemoteError::new(ErrorCode::Invalid, message));
        }
        if upload.received_bytes > 0 {
            let first = || Received {
                since: now,
                bytes: 0,
            };
            owners.entry(owner.to_owned()).or_insert_with(first).bytes = here;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    /// Claim: an owner's additions wait for its earlier ones, and for nobody else's. Method: one more than allowed.
    #[test]
    fn additions_wait_by_owner() {
        let limits = OwnerLimits::default();
        let add = |owner: &str| limits.addition(owner.to_owned()).now_or_never().flatten();
        let mut held: Vec<_> = (0..ADDITIONS).map(|_| add("alice").unwrap()).collect();
        assert!(add("alice").is_none() && add("bob").is_some());
        held.pop();
        assert!(add("alice").is_some());
    }

    /// Claim: one owner fills half of what is free, whether it announces that or not; then another one has half of the
    /// rest, and the first one more after a day.
    /// Method: a disk of 1,000 MB, and uploads of 10 MB in pieces.
    #[test]
    fn nobody_fills_the_disk() {
        const MB: u64 = 1_000_000;
        let limits = OwnerLimits::default();
        let mut free = 1_000 * MB;
        let mut fill = |owner: &str, now: Instant| {
            let before = free;
            while free > 0 {
                let announced = Uploaded {
                    received_bytes: 0,
                    announced_bytes: 10 * MB,
                };
                let piece = Uploaded {
                    received_bytes: MB,
                    announced_bytes: 0,
                };
                if limits.add(owner, announced, free, now).is_err() {
                    break;
                }
                for _ in 0..10 {
                    free -= MB;
                    limits.add(owner, piece, free, now).unwrap();
                }
            }
            (before - free) / MB
        };
        let now = Instant::now();
        assert_eq!(fill("alice", now), 500);
        assert_eq!(fill("alice", now), 0);
        assert_eq!(fill("bob", now), 250);
        assert_eq!(fill("alice", now + DAY), 120);
        let unannounced = Uploaded {
            received_bytes: 200 * MB,
            announced_bytes: 0,
        };
        let error = limits.add("carol", unannounced, 130 * MB, now).unwrap_err();
        assert!(error.message.starts_with("carol: "), "{error}");
    }
}
