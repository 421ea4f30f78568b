//! What submitters store: within a day nobody may bring more than the disk has left for all others. What no job names is
//! deleted after that day ([`super::unused_blobs`]).

use evoring_protocol::{ErrorCode, RemoteError};
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// What was brought counts for so long.
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Bytes that owners have brought.
#[derive(Debug, Default)]
pub(super) struct UploadLimits(Mutex<BTreeMap<String, Brought>>);

#[derive(Debug)]
struct Brought {
    since: Instant,
    bytes: u64,
}

/// Bytes of an owner's upload.
#[derive(Debug, Clone, Copy)]
pub(super) struct Uploaded {
    /// Here now.
    pub here: u64,
    /// Still to come.
    pub coming: u64,
}

impl UploadLimits {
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
        let mut owners = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        owners.retain(|_, brought| now.duration_since(brought.since) < DAY);
        let known = owners.get(owner).map_or(0, |brought| brought.bytes);
        let here = known.saturating_add(upload.here);
        let (all, left) = (
            here.saturating_add(upload.coming),
            free.saturating_sub(upload.coming),
        );
        if all > left {
            let message = format!(
                "{owner}: with this file you would have stored {} MB within a day, and the coordinator's disk would have {} MB left for all others; put large data where the workers read it, or ask an operator to submit it",
                all / 1_000_000,
                left / 1_000_000
            );
            return Err(RemoteError::new(ErrorCode::Invalid, message));
        }
        if upload.here > 0 {
            let first = || Brought {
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

    /// Claim: one owner fills half of what is free, whether it announces that or not; then another one has half of the
    /// rest, and the first one more after a day.
    /// Method: a disk of 1,000 MB, and uploads of 10 MB in pieces.
    #[test]
    fn nobody_fills_the_disk() {
        const MB: u64 = 1_000_000;
        let limits = UploadLimits::default();
        let mut free = 1_000 * MB;
        let mut fill = |owner: &str, now: Instant| {
            let before = free;
            while free > 0 {
                let announced = Uploaded {
                    here: 0,
                    coming: 10 * MB,
                };
                let piece = Uploaded {
                    here: MB,
                    coming: 0,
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
            here: 200 * MB,
            coming: 0,
        };
        let error = limits.add("carol", unannounced, 130 * MB, now).unwrap_err();
        assert!(error.message.starts_with("carol: "), "{error}");
    }
}
