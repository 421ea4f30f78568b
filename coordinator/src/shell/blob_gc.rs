//! Garbage collection of unreferenced blobs in this coordinator's blob directory.
//!
//! The scan is conservative: a blob is live if its digest appears anywhere in the replicated state,
//! in binary or hex, so no job kind can forget to declare a reference. Live JSON blobs (such as
//! result lists) are scanned for further digests.
//!
//! No consensus is needed, because a file is kept until it is a day older than the state:
//! - *This coordinator lags.* Its state is equally old. Blobs referenced by later entries were
//!   stored or touched ([`Blobs::has`] refreshes the time) at most a day before those entries, so
//!   they are kept.
//! - *A result or job that references a blob is in flight.* It has a day to commit. Nothing is
//!   deleted in the first hour after startup, during which workers report their buffered results.
//! - *An upload finds its blob during deletion.* The upload refreshes the time and then checks that
//!   the file exists; the collector renames the file and then checks its time. One of them always
//!   sees the other.

use super::blob_files::{StoredFile, stored_files};
use super::blobs::Blobs;
use super::inbox::Inbox;
use super::metrics::Metrics;
use anyhow::Context as _;
use evoring_protocol::Digest;
use evoring_protocol::limits::DRIVER_BLOB_BYTES;
use evoring_protocol::peer::GroupId;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Interval between garbage collection passes.
const INTERVAL: Duration = Duration::from_secs(3600);
/// Grace period: a blob is kept if modified less than this before the replicated state's clock.
const GRACE_PERIOD: Duration = Duration::from_secs(24 * 3600);
/// Nice value of the blob garbage collector's thread (lowest priority).
const NICE: i32 = 19;
/// Length of a digest in bytes.
const DIGEST_BYTES: usize = 32;
const DIGITS: usize = 2 * DIGEST_BYTES;

/// The blob garbage collector.
pub(super) struct BlobCollector {
    pub blobs: Blobs,
    /// Directory of the blob store.
    pub folder: PathBuf,
    pub group: GroupId,
    pub inbox: Inbox,
    pub metrics: Arc<Metrics>,
    pub runtime: tokio::runtime::Handle,
}

impl BlobCollector {
    /// Starts the blob garbage collector's thread. It is never joined; interrupting it is safe.
    ///
    /// # Errors
    /// Returns an error if the blob directory belongs to another cluster, because each would delete
    /// the other's blobs.
    pub(super) fn start(self) -> anyhow::Result<()> {
        self.check_folder()?;
        let run = move || {
            // Best effort: on failure the thread runs at normal priority.
            let _ = rustix::process::nice(NICE);
            loop {
                std::thread::sleep(INTERVAL);
                if let Err(error) = self.clean() {
                    tracing::warn!("blob garbage collection failed: {error:#}");
                }
            }
        };
        let thread = std::thread::Builder::new().name("evoring-blobs".to_owned());
        thread
            .spawn(run)
            .context("cannot start the blob garbage collector thread")?;
        Ok(())
    }

    fn check_folder(&self) -> anyhow::Result<()> {
        let folder = self.folder.display();
        if !is_of_group(&self.folder, self.group).with_context(|| folder.to_string())? {
            anyhow::bail!(
                "{folder} holds the blobs of another cluster; give each cluster its own directory, or delete {folder}/group if the other cluster no longer exists"
            );
        }
        Ok(())
    }

    /// Runs one garbage collection pass.
    fn clean(&self) -> anyhow::Result<()> {
        self.check_folder()?;
        let naming = self
            .inbox
            .blob_references()
            .context("the leader thread has exited")?;
        for artifact in &naming.artifacts {
            // Fetch missing artifacts from peers, because they may reference local blobs.
            self.runtime.block_on(self.blobs.find(*artifact))?;
        }
        let spared = naming.time.min(SystemTime::now()) - GRACE_PERIOD;
        let files = stored_files(&self.folder)?;
        let (mut count, mut bytes) = (0, 0);
        for file in unused(&files, spared, naming.state, text_of) {
            if delete(&file.path, spared)? {
                count += 1;
                bytes += file.bytes;
            }
        }
        if count > 0 {
            self.metrics.blobs_deleted(bytes);
            let mb = bytes.div_ceil(1_000_000);
            tracing::info!(count, mb, "deleted unused blobs");
        }
        Ok(())
    }
}

/// Returns whether the blob directory belongs to `group`, claiming it if it has no owner. Another
/// group's blobs would look unreferenced.
fn is_of_group(folder: &Path, group: GroupId) -> std::io::Result<bool> {
    let path = folder.join("group");
    if !path.exists() {
        // Claim atomically with a hard link, since several coordinators may start at once.
        let own = folder.join(format!("group-{}", std::process::id()));
        std::fs::write(&own, group.to_string())?;
        match std::fs::hard_link(&own, &path) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ => std::fs::remove_file(&own)?,
        }
    }
    Ok(std::fs::read_to_string(&path)? == group.to_string())
}

/// Returns the blob files last modified before `spared` that the replicated state does not
/// reference, directly or through JSON blobs.
fn unused(
    files: &[StoredFile],
    spared: SystemTime,
    state: Vec<u8>,
    text_of: impl Fn(&StoredFile) -> Option<Vec<u8>>,
) -> Vec<&StoredFile> {
    if files.iter().all(|file| file.modified >= spared) {
        return Vec::new();
    }
    let names = DigestScanner::new(files.iter().filter_map(|file| file.digest));
    let mut used = names.in_bytes(&state);
    // Free the encoded state early; it may be large.
    drop(state);
    let mut unread = used.clone();
    while !unread.is_empty() {
        let texts = files
            .iter()
            .filter(|file| file.digest.is_some_and(|it| unread.contains(&it)));
        let named = texts
            .filter_map(&text_of)
            .flat_map(|text| names.in_bytes(&text));
        unread = named.filter(|digest| !used.contains(digest)).collect();
        used.extend(&unread);
    }
    let is_unused = |file: &&StoredFile| {
        file.modified < spared && file.digest.is_none_or(|digest| !used.contains(&digest))
    };
    files.iter().filter(is_unused).collect()
}

/// Reads a blob if it may reference other blobs: it looks like JSON and is no larger than a blob
/// that a job can create on the coordinator.
fn text_of(file: &StoredFile) -> Option<Vec<u8>> {
    if file.bytes > DRIVER_BLOB_BYTES as u64 {
        return None;
    }
    let mut opened = File::open(&file.path).ok()?;
    let mut text = vec![0];
    opened.read_exact(&mut text).ok()?;
    if !b"{[".contains(&text[0]) {
        return None;
    }
    opened.read_to_end(&mut text).ok()?;
    Some(text)
}

/// A set of digests to search for in raw bytes.
struct DigestScanner {
    digests: BTreeSet<Digest>,
    /// Search prefilter: for each two-byte prefix, whether any wanted digest starts with it.
    prefixes: Vec<bool>,
}

impl DigestScanner {
    fn new(digests: impl Iterator<Item = Digest>) -> Self {
        let digests: BTreeSet<Digest> = digests.collect();
        let mut beginnings = vec![false; 1 << 16];
        for digest in &digests {
            beginnings[beginning(&digest.0)] = true;
        }
        Self {
            digests,
            prefixes: beginnings,
        }
    }

    /// Returns which of the wanted blob digests occur anywhere in `bytes`, in binary or hex.
    fn in_bytes(&self, bytes: &[u8]) -> BTreeSet<Digest> {
        let mut found = BTreeSet::new();
        let mut look = |digest: Digest| {
            if self.digests.contains(&digest) {
                found.insert(digest);
            }
        };
        for window in bytes.windows(DIGEST_BYTES) {
            if self.prefixes[beginning(window)]
                && let Ok(digest) = window.try_into()
            {
                look(Digest(digest));
            }
        }
        let mut digits = 0;
        for (index, byte) in bytes.iter().enumerate() {
            digits = if byte.is_ascii_hexdigit() {
                digits + 1
            } else {
                0
            };
            if digits >= DIGITS {
                let text = std::str::from_utf8(&bytes[index + 1 - DIGITS..=index]);
                if let Some(digest) = text.ok().and_then(|text| text.parse().ok()) {
                    look(digest);
                }
            }
        }
        found
    }
}

fn beginning(bytes: &[u8]) -> usize {
    usize::from(bytes[0]) << 8 | usize::from(bytes[1])
}

/// Deletes a blob file unless an upload has just touched it. Returns whether it was deleted.
fn delete(path: &Path, spared: SystemTime) -> std::io::Result<bool> {
    // The new name is not a digest, so if the process exits now, the next pass deletes the file.
    let aside = path.with_extension(format!("unused-{}", std::process::id()));
    match std::fs::rename(path, &aside) {
        // Another coordinator that shares the directory deleted it first.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        renamed => renamed?,
    }
    if std::fs::metadata(&aside)?.modified()? >= spared {
        std::fs::rename(&aside, path)?;
        return Ok(false);
    }
    std::fs::remove_file(&aside)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::super::inbox::{BlobReferences, Message};
    use super::*;

    const GROUP: GroupId = GroupId([1; 16]);

    /// Test harness: a blob directory and a garbage collector that sees a fake replicated state.
    struct Bench {
        folder: tempfile::TempDir,
        runtime: tokio::runtime::Runtime,
        cleaner: BlobCollector,
    }

    impl Bench {
        fn new(named: Vec<u8>) -> Self {
            let folder = tempfile::tempdir().unwrap();
            let runtime = tokio::runtime::Runtime::new().unwrap();
            let (sender, mut messages) = tokio::sync::mpsc::channel(1);
            runtime.spawn(async move {
                while let Some(Message::BlobReferences(reply)) = messages.recv().await {
                    let naming = BlobReferences {
                        time: SystemTime::now(),
                        state: named.clone(),
                        artifacts: vec![Digest::of(b"nobody has it")],
                    };
                    reply.send(naming).unwrap();
                }
            });
            let cleaner = BlobCollector {
                blobs: Blobs::open(&format!("file://{}", folder.path().display())).unwrap(),
                folder: folder.path().to_owned(),
                group: GROUP,
                inbox: Inbox::new(sender),
                metrics: Arc::new(Metrics::new().unwrap()),
                runtime: runtime.handle().clone(),
            };
            Self {
                folder,
                runtime,
                cleaner,
            }
        }

        /// Stores a blob and backdates it by `hours`.
        fn put(&self, bytes: &[u8], hours: u64) -> Digest {
            let digest = Digest::of(bytes);
            let blobs = &self.cleaner.blobs;
            let is_first = blobs.put_until_stored(digest, bytes.to_vec());
            assert!(self.runtime.block_on(is_first));
            let time = SystemTime::now() - Duration::from_secs(3600 * hours);
            let file = File::open(self.folder.path().join(digest.blob_path()));
            file.unwrap().set_modified(time).unwrap();
            digest
        }

        fn left(&self) -> BTreeSet<Digest> {
            let files = stored_files(self.folder.path()).unwrap();
            files.iter().filter_map(|file| file.digest).collect()
        }
    }

    /// Blobs that are referenced (in binary, in hex or through a JSON blob), less than a day old,
    /// or touched by an upload are kept. All other files are deleted, including partial uploads.
    #[test]
    fn only_old_unreferenced_blobs_are_deleted() {
        let [program, weights] = [b"program", b"weights"].map(|bytes| Digest::of(bytes));
        let answers = format!("{{\"item\":0,\"files\":\"{}\"}}\n", Digest::of(b"files"));
        let named = Digest::of(answers.as_bytes());
        let mut state = format!("evoring-files/{program}/x").into_bytes();
        state.extend(named.0);
        state.push(7);
        let bench = Bench::new(state);
        let mut kept = BTreeSet::from([program, named, Digest::of(b"files"), weights]);
        for bytes in [b"program", answers.as_bytes(), b"files", b"weights", b"old"] {
            bench.put(bytes, 48);
        }
        kept.insert(bench.put(b"recent", 23));
        let broken = bench.folder.path().join(program.blob_path() + "#1");
        std::fs::write(&broken, b"prog").unwrap();
        let time = SystemTime::now() - 2 * GRACE_PERIOD;
        File::open(&broken).unwrap().set_modified(time).unwrap();
        let has = |bytes| bench.cleaner.blobs.has(weights, bytes);
        assert!(bench.runtime.block_on(has(7)).unwrap());
        assert!(!bench.runtime.block_on(has(8)).unwrap());
        bench.cleaner.clean().unwrap();
        assert_eq!(bench.left(), kept);
        assert!(!broken.exists());
    }

    /// A coordinator whose state lags deletes no blob that later log entries may reference.
    #[test]
    fn old_states_delete_little() {
        let bench = Bench::new(Vec::new());
        let ages = [(1, true), (47, true), (71, true), (73, false)];
        let blobs = ages.map(|(hours, stays)| (bench.put(&[hours], hours.into()), stays));
        let files = stored_files(bench.folder.path()).unwrap();
        let spared = SystemTime::now() - 2 * GRACE_PERIOD - GRACE_PERIOD;
        let unused = unused(&files, spared, Vec::new(), text_of);
        let unused: Vec<_> = unused.iter().filter_map(|file| file.digest).collect();
        let gone = blobs.iter().filter(|(_, stays)| !stays);
        assert_eq!(unused, gone.map(|(digest, _)| *digest).collect::<Vec<_>>());
    }

    /// A blob touched by an upload after it was selected for deletion is kept, and nothing is
    /// deleted in another cluster's directory.
    #[test]
    fn touched_blob_is_kept() {
        let bench = Bench::new(Vec::new());
        let digest = bench.put(b"again", 48);
        let path = bench.folder.path().join(digest.blob_path());
        let spared = SystemTime::now() - GRACE_PERIOD;
        assert!(
            bench
                .runtime
                .block_on(bench.cleaner.blobs.has(digest, 5))
                .unwrap()
        );
        assert!(!delete(&path, spared).unwrap() && path.exists());
        bench.put(b"other", 48);
        std::fs::write(bench.folder.path().join("group"), "another").unwrap();
        bench.cleaner.clean().unwrap_err();
        assert_eq!(bench.left().len(), 2);
    }
}
