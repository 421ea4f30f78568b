//! The event file: JSON lines in `events`, numbered across restarts and rotated into `events.1`.
//! The last [`RETAINED_EVENTS`] events, up to [`RETAINED_BYTES`], are also kept in memory, which roughly matches
//! the contents of both files.
//!
//! Events produced by a log entry carry the entry's index. Replaying the log after a restart
//! produces them again, and those already in the file are skipped.

use super::{pages, wall_clock_ms};
use anyhow::Context as _;
use evoring_protocol::event::{Event, EventKind};
use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::watch;

/// Number of events at which the event file is rotated; one older file is kept.
const MAX_FILE_EVENTS: u64 = 20_000;
/// Size in bytes at which the event file is rotated.
const MAX_FILE_BYTES: u64 = 64 << 20;
/// Maximum number of recent cluster events kept in memory for clients to read.
const RETAINED_EVENTS: usize = 2 * MAX_FILE_EVENTS as usize;
/// Maximum bytes of recent cluster events kept in memory for clients to read.
const RETAINED_BYTES: usize = 64 << 20;
/// Maximum length in bytes of a line in the event file; a longer line is treated as corrupt.
const MAX_LINE_BYTES: u64 = 1 << 20;
/// Delay before retrying a failed write of the event file.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Ring {
    lines: VecDeque<Event>,
    /// Approximate memory used by the buffered events, in bytes.
    bytes: usize,
    next_number: u64,
    /// Highest Raft log index in the event file at startup. Replaying earlier entries adds no
    /// events.
    replayed_to: u64,
    /// Number of events to skip when replaying Raft entry `replayed_to`, as the file already has
    /// them.
    skips: u64,
    is_closed: bool,
}

/// Estimates the memory used by an event, including its item lists and free-form text.
fn memory(event: &Event) -> usize {
    let more = match &event.kind {
        EventKind::LeaseGranted { items, .. } => size_of_val(items.as_slice()),
        EventKind::ItemsRetried { items, reason, .. } => {
            size_of_val(items.as_slice()) + reason.len()
        }
        EventKind::ItemsRecorded { items, .. } => size_of_val(items.as_slice()),
        EventKind::RosterBroken { cause, .. } => cause.reason().len(),
        EventKind::WorkerLost { reason, .. } => reason.len(),
        EventKind::ExecutorExited { status, .. } => status.len(),
        EventKind::JobFailed { error, .. } => error.len(),
        _ => 0,
    };
    size_of::<Event>() + more
}

impl Ring {
    fn push(&mut self, event: Event) {
        self.bytes += memory(&event);
        self.lines.push_back(event);
        while self.lines.len() > RETAINED_EVENTS || self.bytes > RETAINED_BYTES {
            let Some(oldest) = self.lines.pop_front() else {
                return;
            };
            self.bytes -= memory(&oldest);
        }
    }

    /// Returns the index in the in-memory buffer of the first event numbered `number` or higher.
    fn position(&self, number: u64) -> usize {
        self.lines.partition_point(|line| line.number < number)
    }

    /// Returns whether the next event of Raft entry `index` was written to the event file before a
    /// restart, and if so counts it as skipped.
    fn skip_if_recorded(&mut self, index: Option<u64>) -> bool {
        match index {
            Some(index) if index < self.replayed_to => true,
            Some(index) if index == self.replayed_to && self.skips > 0 => {
                self.skips -= 1;
                true
            }
            _ => false,
        }
    }
}

/// Handle to the coordinator's history of cluster events, kept in memory and in a file.
#[derive(Debug, Clone)]
pub(super) struct EventFile {
    ring: Arc<Mutex<Ring>>,
    last: watch::Sender<u64>,
    wake: SyncSender<()>,
    writer: Arc<Mutex<Option<JoinHandle<()>>>>,
}

impl EventFile {
    /// Loads past cluster events from the event file and starts the thread that appends new ones.
    pub(super) fn open(folder: &Path) -> anyhow::Result<Self> {
        let mut lines: VecDeque<Event> = VecDeque::new();
        read(&old_path(folder), &mut lines)?;
        let in_old = lines.len();
        let good_bytes = read(&path(folder), &mut lines)?;
        let in_current = (lines.len() - in_old) as u64;
        let next_number = lines.back().map_or(1, |line| line.number + 1);
        let replayed_to = lines
            .iter()
            .filter_map(|line| line.entry)
            .max()
            .unwrap_or(0);
        let skips = lines
            .iter()
            .filter(|line| line.entry == Some(replayed_to))
            .count() as u64;
        let mut ring = Ring {
            lines: VecDeque::new(),
            bytes: 0,
            next_number,
            replayed_to,
            skips,
            is_closed: false,
        };
        lines.into_iter().for_each(|line| ring.push(line));
        let ring = Arc::new(Mutex::new(ring));
        let (wake, woken) = sync_channel(1);
        let writer = Writer {
            folder: folder.to_owned(),
            ring: Arc::clone(&ring),
            written: next_number - 1,
            in_current,
            good_bytes,
            file: None,
        };
        let thread = std::thread::Builder::new()
            .name("evoring-events".to_owned())
            .spawn(move || writer.run(&woken))
            .context("cannot start the event writer thread")?;
        Ok(Self {
            ring,
            last: watch::Sender::new(next_number - 1),
            wake,
            writer: Arc::new(Mutex::new(Some(thread))),
        })
    }

    /// Appends an event; `index` is the log entry that produced it. Returns `false` if the event
    /// was already recorded before a restart.
    pub(super) fn append(&self, index: Option<u64>, kind: EventKind) -> bool {
        let time_ms = wall_clock_ms();
        let mut ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
        if ring.skip_if_recorded(index) {
            return false;
        }
        let number = ring.next_number;
        ring.next_number += 1;
        ring.push(Event {
            number,
            time_ms,
            entry: index,
            kind,
        });
        drop(ring);
        self.last.send_replace(number);
        // A full channel means that a wake-up is already pending.
        let _ = self.wake.try_send(());
        true
    }

    /// Returns the recent cluster events that are still held in memory.
    pub(super) fn all(&self) -> Vec<Event> {
        let ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
        ring.lines.iter().cloned().collect()
    }

    /// Returns as many cluster events as fit in one page of a reply, starting at number `from`.
    pub(super) fn page(&self, from: u64) -> Vec<Event> {
        let ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
        let lines = ring.lines.range(ring.position(from)..);
        pages::page(lines)
    }

    /// Returns the number of the first event caused by a Raft entry after index `entry`, or the
    /// next unused event number if there is none.
    pub(super) fn first_after(&self, entry: u64) -> u64 {
        let ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
        let mut lines = ring.lines.iter();
        lines
            .find(|line| line.entry.is_some_and(|index| index > entry))
            .map_or(ring.next_number, |line| line.number)
    }

    /// Returns a watch channel that holds the sequence number of the latest cluster event.
    pub(super) fn last(&self) -> watch::Receiver<u64> {
        self.last.subscribe()
    }

    /// Flushes buffered events to the event file and stops its writer thread. Other handles keep
    /// working in memory only.
    pub(super) fn close(self) {
        let thread = self
            .writer
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        let Self { wake, ring, .. } = self;
        // Other handles may keep the channel open, so signal the writer with a flag.
        ring.lock()
            .unwrap_or_else(PoisonError::into_inner)
            .is_closed = true;
        let _ = wake.try_send(());
        drop(wake);
        if let Some(thread) = thread
            && thread.join().is_err()
        {
            tracing::error!("event writer thread panicked");
        }
    }
}

fn path(folder: &Path) -> PathBuf {
    folder.join("events")
}

fn old_path(folder: &Path) -> PathBuf {
    folder.join("events.1")
}

/// Reads the events of a file and returns the byte offset of the end of the last complete line.
fn read(path: &Path, lines: &mut VecDeque<Event>) -> anyhow::Result<u64> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(0),
        Err(error) => return Err(error).with_context(|| format!("cannot open {}", path.display())),
    };
    let mut reader = BufReader::new(file);
    let (mut good_bytes, mut number) = (0, 0u64);
    loop {
        let mut text = Vec::new();
        let bytes = std::io::Read::take(&mut reader, MAX_LINE_BYTES)
            .read_until(b'\n', &mut text)
            .with_context(|| format!("cannot read {}", path.display()))?;
        // A line without a newline was truncated by a crash and will be overwritten.
        if bytes == 0 || text.last() != Some(&b'\n') {
            return Ok(good_bytes);
        }
        number += 1;
        good_bytes += bytes as u64;
        match serde_json::from_slice::<Event>(&text) {
            Ok(line) => lines.push_back(line),
            Err(error) => {
                tracing::warn!(file = %path.display(), line = number, %error, "skipping unreadable event")
            }
        }
    }
}

struct Writer {
    folder: PathBuf,
    ring: Arc<Mutex<Ring>>,
    /// Sequence number of the last event written to the event file.
    written: u64,
    in_current: u64,
    /// Byte offset of the end of the last complete line in the event file.
    good_bytes: u64,
    file: Option<File>,
}

impl Writer {
    fn run(mut self, woken: &Receiver<()>) {
        let mut has_failed = false;
        loop {
            let is_last = match woken.recv_timeout(if has_failed {
                RETRY_INTERVAL
            } else {
                Duration::MAX
            }) {
                Ok(()) | Err(RecvTimeoutError::Timeout) => false,
                Err(RecvTimeoutError::Disconnected) => true,
            };
            // Read the flag before writing, so that all events appended before the close are
            // flushed.
            let is_closed = self
                .ring
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .is_closed;
            let outcome = self.write_new();
            match &outcome {
                Err(error) if !has_failed => {
                    tracing::warn!(%error, "cannot write the event file; buffering events in memory");
                }
                Ok(_) if has_failed => tracing::info!("event file is writable again"),
                _ => {}
            }
            has_failed = outcome.is_err();
            if is_last || is_closed {
                return;
            }
        }
    }

    fn write_new(&mut self) -> std::io::Result<()> {
        let mut text = Vec::new();
        let (mut last, mut count) = (self.written, 0);
        {
            let ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
            for line in ring.lines.range(ring.position(self.written + 1)..) {
                serde_json::to_writer(&mut text, line).map_err(std::io::Error::other)?;
                text.push(b'\n');
                last = line.number;
                count += 1;
            }
        }
        if text.is_empty() {
            return Ok(());
        }
        if self.in_current >= MAX_FILE_EVENTS || self.good_bytes >= MAX_FILE_BYTES {
            self.file = None;
            fs::rename(path(&self.folder), old_path(&self.folder))?;
            (self.in_current, self.good_bytes) = (0, 0);
        }
        if let Err(error) = self.append(&text) {
            // Reopen on the next attempt, which truncates any partial line.
            self.file = None;
            return Err(error);
        }
        self.good_bytes += text.len() as u64;
        self.in_current += count;
        self.written = last;
        Ok(())
    }

    fn append(&mut self, text: &[u8]) -> std::io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            None => {
                let file = OpenOptions::new()
                    .write(true)
                    .create(true)
                    .truncate(false)
                    .open(path(&self.folder))?;
                file.set_len(self.good_bytes)?;
                let mut file = file;
                std::io::Seek::seek(&mut file, std::io::SeekFrom::End(0))?;
                self.file.insert(file)
            }
        };
        file.write_all(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use evoring_protocol::JobId;

    fn ended(job: u64) -> EventKind {
        EventKind::JobFinished { job: JobId(job) }
    }

    fn numbers(file: &EventFile) -> Vec<u64> {
        file.all().iter().map(|event| event.number).collect()
    }

    // Numbering continues after a restart, and replayed events are not duplicated, even if the file
    // was truncated in the middle of one entry's events.
    #[test]
    fn restart_and_replay() {
        let folder = tempfile::tempdir().unwrap();
        let file = EventFile::open(folder.path()).unwrap();
        file.append(Some(7), ended(1));
        file.append(None, ended(2));
        file.append(Some(8), ended(3));
        file.append(Some(8), ended(4));
        file.close();
        // Simulate a crash while writing the last line.
        let path = path(folder.path());
        let text = fs::read_to_string(&path).unwrap();
        assert_eq!(text.lines().count(), 4);
        fs::write(&path, &text[..text.len() - 5]).unwrap();
        let file = EventFile::open(folder.path()).unwrap();
        assert_eq!(numbers(&file), [1, 2, 3]);
        for (index, job) in [(7, 1), (8, 3), (8, 4), (9, 5)] {
            file.append(Some(index), ended(job));
        }
        let jobs: Vec<EventKind> = file.page(4).into_iter().map(|event| event.kind).collect();
        assert_eq!(jobs, [ended(4), ended(5)]);
        file.close();
        let file = EventFile::open(folder.path()).unwrap();
        assert_eq!(numbers(&file), [1, 2, 3, 4, 5]);
        assert_eq!(*file.last().borrow(), 5);
        file.close();
    }

    // Disk and memory use are bounded, and the latest events stay readable.
    #[test]
    fn bounded() {
        let folder = tempfile::tempdir().unwrap();
        let file = EventFile::open(folder.path()).unwrap();
        let total = 3 * MAX_FILE_EVENTS + 10;
        for job in 1..=total {
            file.append(None, ended(job));
            // The writer flushes in batches; wait for it so that the files fill gradually.
            if job % (MAX_FILE_EVENTS / 4) == 0 {
                let began = std::time::Instant::now();
                while !fs::read_to_string(path(folder.path()))
                    .unwrap_or_default()
                    .contains(&format!("\"number\":{job},"))
                {
                    assert!(began.elapsed() < Duration::from_secs(10));
                    std::thread::yield_now();
                }
            }
        }
        file.close();
        let file = EventFile::open(folder.path()).unwrap();
        let kept = numbers(&file);
        assert_eq!(kept.last(), Some(&total));
        assert!(
            (MAX_FILE_EVENTS as usize..=RETAINED_EVENTS).contains(&kept.len()),
            "{}",
            kept.len()
        );
        assert!(kept.windows(2).all(|pair| pair[1] == pair[0] + 1));
        let page = file.page(total - 3);
        assert_eq!(
            page.iter().map(|event| event.number).collect::<Vec<_>>(),
            [total - 3, total - 2, total - 1, total]
        );
        file.close();
        let count = fs::read_dir(folder.path()).unwrap().count();
        assert_eq!(count, 2);
    }

    // Events with many items use bounded memory and disk space, and the latest ones are kept.
    #[test]
    fn events_of_many_items() {
        let event = |number| Event {
            number,
            time_ms: 1,
            entry: None,
            kind: EventKind::ItemsRecorded {
                job: JobId(1),
                demand: evoring_protocol::DemandId(1),
                stage: "search".to_owned(),
                items: (0..4_096).map(evoring_protocol::ItemIndex).collect(),
            },
        };
        let total = 2 * (RETAINED_BYTES / memory(&event(1))) as u64;
        let mut ring = Ring {
            lines: VecDeque::new(),
            bytes: 0,
            next_number: total + 1,
            replayed_to: 0,
            skips: 0,
            is_closed: false,
        };
        (1..=total).for_each(|number| ring.push(event(number)));
        let failed = |text: &str| Event {
            kind: EventKind::JobFailed {
                job: JobId(1),
                error: text.to_owned(),
            },
            ..event(1)
        };
        assert_eq!(memory(&failed("twelve bytes")), memory(&failed("")) + 12);
        let counted: usize = ring.lines.iter().map(memory).sum();
        assert_eq!(ring.bytes, counted);
        assert!((RETAINED_BYTES / 2..=RETAINED_BYTES).contains(&counted));
        assert_eq!(ring.lines.back().map(|line| line.number), Some(total));

        let folder = tempfile::tempdir().unwrap();
        let mut writer = Writer {
            folder: folder.path().to_owned(),
            ring: Arc::new(Mutex::new(ring)),
            written: total - 1,
            in_current: 1,
            good_bytes: MAX_FILE_BYTES - 1,
            file: None,
        };
        writer.write_new().unwrap();
        assert!(!old_path(folder.path()).exists());
        writer.written -= 1;
        writer.write_new().unwrap();
        assert!(old_path(folder.path()).exists());
    }

    // While the file is unwritable, events stay in memory, and they are written once it recovers.
    #[test]
    fn survives_a_failing_disk() {
        let folder = tempfile::tempdir().unwrap();
        let file = EventFile::open(folder.path()).unwrap();
        fs::create_dir(path(folder.path())).unwrap();
        file.append(None, ended(1));
        assert_eq!(numbers(&file), [1]);
        fs::remove_dir(path(folder.path())).unwrap();
        file.append(None, ended(2));
        file.close();
        let file = EventFile::open(folder.path()).unwrap();
        assert_eq!(numbers(&file), [1, 2]);
        file.close();
    }
}
