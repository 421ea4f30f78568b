//! Per-owner limits, summed over all of an owner's clients. Within a day, an owner may not upload
//! more than the disk space that remains for everyone else. Blobs that no job references are
//! deleted after that day ([`super::blob_gc`]).

use evoring_protocol::{ErrorCode, RemoteError};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Time window over which a user's uploaded bytes count toward their disk allowance.
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Maximum concurrent job submissions and job messages per user. Their memory cost is known only
/// once they are applied: a few bytes can request a million work items.
const MAX_CONCURRENT_ADDITIONS: usize = 4;

/// Per-user limits on uploaded bytes and on concurrent job submissions and job messages.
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

/// Size of a blob upload, or of one chunk of it, to charge to a user's disk allowance.
#[derive(Debug, Clone, Copy)]
pub(super) struct Uploaded {
    /// Bytes of the upload that were just received and written to disk.
    pub received_bytes: u64,
    /// Bytes that the client has declared it will upload but has not yet sent.
    pub announced_bytes: u64,
}

impl OwnerLimits {
    /// Waits for one of the limited permits that `owner` needs to submit a job or send it a
    /// message.
    pub(super) async fn addition(&self, owner: String) -> Option<OwnedSemaphorePermit> {
        let permits = {
            let mut owners = self
                .additions
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            owners.retain(|_, permits| Arc::strong_count(permits) > 1);
            let new = || Arc::new(Semaphore::new(MAX_CONCURRENT_ADDITIONS));
            Arc::clone(owners.entry(owner).or_insert_with(new))
        };
        permits.acquire_owned().await.ok()
    }

    /// Charges an upload to `owner`, given `free` bytes of disk space.
    ///
    /// # Errors
    /// Returns an error if the owner's total would exceed the remaining free space.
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
                "{owner}: this file would bring your uploads within a day to {} MB and leave only {} MB on the coordinator's disk for other users; put large data on storage that the workers can read, or ask an operator to submit the job",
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

    /// Concurrent job submissions are limited per user, so one user's backlog blocks no other.
    #[test]
    fn additions_wait_by_owner() {
        let limits = OwnerLimits::default();
        let add = |owner: &str| limits.addition(owner.to_owned()).now_or_never().flatten();
        let mut held: Vec<_> = (0..MAX_CONCURRENT_ADDITIONS)
            .map(|_| add("alice").unwrap())
            .collect();
        assert!(add("alice").is_none() && add("bob").is_some());
        held.pop();
        assert!(add("alice").is_some());
    }

    /// One user's uploads can fill half of the free disk space, whether or not their size is
    /// declared. A second user gets half of the rest, and the first can upload again after a day.
    #[test]
    fn one_owner_cannot_fill_the_disk() {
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
