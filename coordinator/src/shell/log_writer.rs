//! The thread that owns the Raft log file. It writes and syncs on behalf of consensus, with group
//! commit: writes that arrive during one sync share the next. The Raft thread never waits for the
//! disk, so a leader with a stalled disk still sends heartbeats and can transfer leadership.

use super::guarded;
use super::inbox::Inbox;
use super::metrics::Metrics;
use super::raft_inbox::{Input, RaftSender};
use crate::consensus::Event;
use crate::leader;
use crate::storage::{LogStore, LogWrite, StorageError, WriteQueue};
use anyhow::Context as _;
use raft::eraftpb;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Interval between retries of a Raft log write while the disk is full.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between checks of free disk space.
const SPACE_INTERVAL: Duration = Duration::from_millis(500);
/// New jobs are rejected when free space falls below this plus the size of two snapshots. Running
/// jobs need the log to grow, and a new snapshot is written before the old one is freed.
const LOW_SPACE_BYTES: u64 = 8 << 20;
/// Hysteresis: additional free bytes required before new jobs are accepted again.
const SPACE_MARGIN_BYTES: u64 = 4 << 20;
/// Free disk bytes above which the Raft log store skips its precautions against a full disk.
const AMPLE_SPACE_BYTES: u64 = 1 << 30;

/// A request to the thread that reads and writes the Raft log file.
#[derive(Debug)]
pub(super) enum LogRequest {
    /// Persists a Raft log write, then acknowledges it to the Raft thread by the given ID.
    Write(u64, Box<LogWrite>),
    /// Reads the latest Raft snapshot from disk, to be sent to a peer with the given message.
    ReadSnapshot(Box<eraftpb::Message>),
}

/// Handle to the thread that writes the Raft log to disk.
#[derive(Debug)]
pub(super) struct LogWriter {
    jobs: Sender<LogRequest>,
    thread: JoinHandle<()>,
}

/// Resources for starting the thread that writes the Raft log to disk.
pub(super) struct LogParts<S> {
    pub store: S,
    pub folder: PathBuf,
    pub inbox: Inbox,
    pub metrics: Arc<Metrics>,
    /// Size in bytes of the replicated state in the latest Raft snapshot on disk.
    pub snapshot_bytes: u64,
}

impl<S: LogStore + 'static> LogParts<S> {
    /// Starts the thread that writes the Raft log and reports completed writes to `raft`.
    pub(super) fn start(
        self,
        raft: RaftSender,
        failed: mpsc::Sender<anyhow::Error>,
    ) -> anyhow::Result<LogWriter> {
        let (jobs, inbox) = channel();
        let thread = std::thread::Builder::new()
            .name("evoring-log".to_owned())
            .spawn(move || {
                guarded("log", &failed, || EventLoop::new(self, raft).run(&inbox));
            })
            .context("cannot start the log thread")?;
        Ok(LogWriter { jobs, thread })
    }
}

impl LogWriter {
    pub(super) fn send(&self, job: LogRequest) {
        // The log thread exits only when the process is shutting down.
        let _ = self.jobs.send(job);
    }

    /// Stops the Raft log writer thread after its queued requests and waits for it to exit.
    pub(super) fn join(self) {
        drop(self.jobs);
        if self.thread.join().is_err() {
            tracing::error!("the log thread panicked");
        }
    }
}

struct EventLoop<S> {
    parts: LogParts<S>,
    raft: RaftSender,
    /// Raft log writes not yet on disk, in order: they arrived during an fsync or a disk failure.
    waiting: WriteQueue,
    /// Retry state of the Raft log store: `None` if healthy, `Some(Some(time))` to retry a failed
    /// write at that time, `Some(None)` after a permanent failure.
    retry_at: Option<Option<Instant>>,
    /// Time of the next check of free disk space.
    space_at: Instant,
    is_low: bool,
}

impl<S: LogStore> EventLoop<S> {
    fn new(parts: LogParts<S>, raft: RaftSender) -> Self {
        Self {
            parts,
            raft,
            waiting: WriteQueue::default(),
            retry_at: None,
            space_at: Instant::now(),
            is_low: false,
        }
    }

    fn run(mut self, jobs: &Receiver<LogRequest>) -> anyhow::Result<()> {
        loop {
            match jobs.recv_timeout(SPACE_INTERVAL) {
                Ok(job) => {
                    self.handle_request(job)?;
                    // Collect everything that arrived during the last sync into the next one.
                    while let Ok(job) = jobs.try_recv() {
                        self.handle_request(job)?;
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
            self.write_all()?;
            self.check_free_space()?;
        }
    }

    fn handle_request(&mut self, job: LogRequest) -> anyhow::Result<()> {
        match job {
            LogRequest::Write(token, write) => {
                if let Some(snapshot) = &write.snapshot {
                    self.parts.snapshot_bytes = snapshot.data.len() as u64;
                }
                self.waiting.push(token, *write);
            }
            LogRequest::ReadSnapshot(message) => match self.parts.store.snapshot() {
                Ok(record) => self.raft.send(Input::Snapshot { message, record }),
                Err(error @ StorageError::Corrupt { .. }) => return Err(error.into()),
                Err(error) => {
                    tracing::error!(%error, "cannot read the snapshot for a peer");
                    let record = None;
                    self.raft.send(Input::Snapshot { message, record });
                }
            },
        }
        Ok(())
    }

    fn notify_leader(&self, event: leader::Event) -> anyhow::Result<()> {
        self.parts
            .inbox
            .send_priority(event)
            .context("the leader thread has exited")
    }

    fn persisted(&self, token: u64) {
        self.raft.send(Input::Core(Event::Persisted { token }));
    }

    /// Checks free disk space and notifies the leader thread when it becomes low or recovers.
    fn check_free_space(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        if now < self.space_at {
            return Ok(());
        }
        self.space_at = now + SPACE_INTERVAL;
        let log = self.parts.folder.join(crate::storage::LOG_FILE);
        if let Ok(file) = std::fs::metadata(log) {
            self.parts.metrics.log_bytes(file.len());
        }
        let Ok(device) = rustix::fs::statvfs(&self.parts.folder) else {
            return Ok(());
        };
        let free_bytes = device.f_bavail.saturating_mul(device.f_frsize);
        self.parts.metrics.set_free_bytes(free_bytes);
        self.parts
            .store
            .expect_space(free_bytes >= AMPLE_SPACE_BYTES);
        let (low, enough) = space_limits(self.parts.snapshot_bytes);
        let is_low = free_bytes < if self.is_low { enough } else { low };
        if is_low == self.is_low {
            return Ok(());
        }
        self.is_low = is_low;
        let reason = is_low.then(|| {
            format!(
                "{}: {} KiB free, but new jobs need {} KiB; free up space and the coordinator resumes automatically",
                self.parts.folder.display(),
                free_bytes >> 10,
                enough >> 10
            )
        });
        match &reason {
            Some(reason) => tracing::error!(reason, "disk space is low"),
            None => tracing::info!(free_bytes, "disk space recovered"),
        }
        self.notify_leader(leader::Event::Space(reason))
    }

    fn write_all(&mut self) -> anyhow::Result<()> {
        if !self.may_write()? {
            return Ok(());
        }
        while let Some((token, write)) = self.waiting.merge_front() {
            let token = *token;
            let is_snapshot = write.snapshot.is_some();
            let started = Instant::now();
            match self.parts.store.write(write) {
                Ok(()) => {
                    let took = started.elapsed();
                    match is_snapshot {
                        true => self.parts.metrics.snapshot_write(took),
                        false => self.parts.metrics.log_write(took),
                    }
                    self.waiting.pop();
                    self.persisted(token);
                }
                Err(error) => return self.fail(error),
            }
        }
        Ok(())
    }

    /// Returns whether the Raft log accepts writes, reopening it after a retryable failure.
    fn may_write(&mut self) -> anyhow::Result<bool> {
        let Some(retry_at) = self.retry_at else {
            return Ok(true);
        };
        let Some(retry_at) = retry_at else {
            return Ok(false);
        };
        if Instant::now() < retry_at {
            return Ok(false);
        }
        if let Err(error) = self.parts.store.reopen() {
            self.fail(error)?;
            return Ok(false);
        }
        // The failed write is still at the front of the queue.
        if let Some((_, write)) = self.waiting.first()
            && let Err(error) = self.parts.store.write(write)
        {
            self.fail(error)?;
            return Ok(false);
        }
        self.retry_at = None;
        if let Some((token, _)) = self.waiting.pop() {
            self.persisted(token);
        }
        tracing::info!("the log is writable again");
        self.notify_leader(leader::Event::Store(Ok(())))?;
        Ok(true)
    }

    fn fail(&mut self, error: StorageError) -> anyhow::Result<()> {
        match error {
            StorageError::Corrupt { .. }
            | StorageError::NotContiguous { .. }
            | StorageError::InvalidWrite(_) => {
                return Err(error.into());
            }
            _ => {}
        }
        if self.retry_at.is_none() {
            tracing::error!(%error, "the log is not writable");
        }
        self.retry_at = Some(error.can_retry().then(|| Instant::now() + RETRY_INTERVAL));
        self.notify_leader(leader::Event::Store(Err(error.to_string())))
    }
}

/// Returns the free bytes below which disk space counts as low and above which it has recovered.
fn space_limits(snapshot_bytes: u64) -> (u64, u64) {
    let low = LOW_SPACE_BYTES.saturating_add(snapshot_bytes.saturating_mul(2));
    (low, low.saturating_add(SPACE_MARGIN_BYTES))
}

#[cfg(test)]
mod tests {
    use super::super::raft_inbox::input_channel;
    use super::*;
    use crate::storage::{MemoryStore, SnapshotRecord, TRANSACTION_BYTES};
    use raft::eraftpb::{Entry, HardState};

    /// Test harness: the Raft log writer's event loop and its messages to the Raft thread.
    struct Bench {
        event_loop: EventLoop<MemoryStore>,
        inputs: Receiver<Input>,
        last: u64,
    }

    fn bench() -> Bench {
        let mut store = MemoryStore::new();
        store
            .write(&crate::consensus::bootstrap_write(1, Vec::new()))
            .unwrap();
        let (inbox, _) = mpsc::channel(1);
        let (raft, inputs) = input_channel();
        let parts = LogParts {
            store,
            folder: PathBuf::from("/"),
            inbox: Inbox::new(inbox),
            metrics: Arc::new(Metrics::new().unwrap()),
            snapshot_bytes: 0,
        };
        Bench {
            event_loop: EventLoop::new(parts, raft),
            inputs,
            last: 1,
        }
    }

    impl Bench {
        /// Queues a write of one Raft entry and returns its index, which also identifies the write.
        fn write(&mut self, bytes: usize) -> u64 {
            self.last += 1;
            let entry = Entry {
                index: self.last,
                term: 1,
                data: vec![1; bytes],
                ..Entry::default()
            };
            let write = LogWrite {
                entries: vec![entry],
                ..LogWrite::default()
            };
            let job = LogRequest::Write(self.last, write.into());
            self.event_loop.handle_request(job).unwrap();
            self.last
        }

        fn persisted(&self) -> Vec<u64> {
            let mut tokens = Vec::new();
            while let Ok(input) = self.inputs.try_recv() {
                if let Input::Core(Event::Persisted { token }) = input {
                    tokens.push(token);
                }
            }
            tokens
        }
    }

    // Queued writes share one synced transaction, and reporting the last token covers them all.
    #[test]
    fn waiting_writes_share_a_sync() {
        let mut bench = bench();
        let before = bench.event_loop.parts.store.writes();
        let last = (0..100).map(|_| bench.write(100)).last().unwrap();
        assert!(bench.persisted().is_empty(), "nothing is durable yet");
        bench.event_loop.write_all().unwrap();
        assert_eq!(bench.event_loop.parts.store.writes() - before, 1);
        assert_eq!(bench.persisted(), [last]);
        let stored = bench.event_loop.parts.store.load().unwrap();
        assert_eq!(stored.entries.len(), 100);
    }

    // Transactions are bounded in size, and a snapshot keeps its position among the writes.
    #[test]
    fn transactions_are_bounded() {
        let mut bench = bench();
        let before = bench.event_loop.parts.store.writes();
        for _ in 0..4 {
            bench.write(TRANSACTION_BYTES / 2);
        }
        bench.event_loop.write_all().unwrap();
        assert_eq!(bench.event_loop.parts.store.writes() - before, 2);
        assert_eq!(bench.persisted(), [3, 5]);
        let index = bench.last;
        bench.write(10);
        let snapshot = SnapshotRecord {
            index,
            term: 1,
            membership: Default::default(),
            data: vec![1; 1_000],
        };
        let hard_state = HardState {
            term: 1,
            vote: 1,
            commit: index,
        };
        let write = LogWrite {
            snapshot: Some(snapshot),
            hard_state: Some(hard_state),
            ..LogWrite::default()
        };
        let job = LogRequest::Write(100, write.into());
        bench.event_loop.handle_request(job).unwrap();
        bench.write(10);
        bench.event_loop.write_all().unwrap();
        assert_eq!(bench.persisted(), [6, 100, 7]);
        let stored = bench.event_loop.parts.store.load().unwrap();
        assert_eq!((stored.snapshot_index(), stored.entries.len()), (index, 2));
        assert_eq!(bench.event_loop.parts.snapshot_bytes, 1_000);
    }

    // Writes delayed by a full disk are persisted once there is space again.
    #[test]
    fn a_full_disk_delays() {
        let mut bench = bench();
        bench
            .event_loop
            .parts
            .store
            .set_fault(crate::storage::Fault::Full);
        for _ in 0..3 {
            bench.write(10);
            bench.event_loop.write_all().unwrap();
        }
        assert!(bench.persisted().is_empty());
        bench
            .event_loop
            .parts
            .store
            .set_fault(crate::storage::Fault::None);
        bench.event_loop.retry_at = Some(Some(Instant::now()));
        bench.event_loop.write_all().unwrap();
        assert_eq!(bench.persisted().last(), Some(&bench.last));
    }

    // After a failed sync nothing is written until a restart, even if the store works again,
    // because unsynced data may be lost and must never be reported as durable.
    #[test]
    fn a_failed_sync_ends_all_writes() {
        let mut bench = bench();
        let works = bench.event_loop.parts.store.fork();
        let store = &mut bench.event_loop.parts.store;
        store.set_fault(crate::storage::Fault::Sync);
        bench.write(10);
        bench.event_loop.write_all().unwrap();
        assert_eq!(bench.event_loop.retry_at, Some(None));
        let before = works.writes();
        bench.event_loop.parts.store = works;
        for _ in 0..3 {
            bench.write(10);
            bench.event_loop.write_all().unwrap();
        }
        assert!(bench.persisted().is_empty());
        assert_eq!(bench.event_loop.parts.store.writes(), before);
        assert_eq!(bench.event_loop.retry_at, Some(None));
    }

    // The low-space threshold leaves room for another snapshot of the current size.
    #[test]
    fn space_follows_the_snapshot() {
        let (low, enough) = space_limits(100 << 20);
        assert!(low >= (200 << 20) && enough > low);
        assert_eq!(space_limits(0).0, LOW_SPACE_BYTES);
        assert!(space_limits(u64::MAX).0 > 0);
    }
}
