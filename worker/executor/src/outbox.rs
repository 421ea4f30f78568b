//! Writes reports to the agent on a background thread, batching item outcomes that complete close
//! together into one frame.

use anyhow::Context as _;
use evoring_protocol::codec::write_frame;
use evoring_protocol::executor::{EXECUTOR_HEARTBEAT_INTERVAL, ExecutorReport};
use evoring_protocol::limits::{EXECUTOR_FRAME_BYTES, LEASE_ITEMS, TEXT_BYTES};
use evoring_protocol::work::ItemOutcome;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Maximum time that an item's outcome waits to be batched with others before it is sent.
const BATCH_TIME: Duration = Duration::from_millis(50);
/// Maximum item outcomes per message to the agent, given that each may hold an error string.
const BATCH_OUTCOMES: usize = EXECUTOR_FRAME_BYTES / (2 * TEXT_BYTES);
/// A frame must not contain more outcomes than the agent accepts.
const _: () = assert!(BATCH_OUTCOMES <= LEASE_ITEMS);
/// Capacity of the executor's queue of reports to the agent; kernels block when it is full.
const WAITING_REPORTS: usize = 1024;

/// Handle for sending reports to the agent. Reports are dropped if the agent has exited, as this
/// process is then about to exit too.
#[derive(Debug, Clone)]
pub struct Outbox {
    sender: SyncSender<Entry>,
}

#[derive(Debug)]
enum Entry {
    Outcome(u64, ItemOutcome),
    Report(ExecutorReport),
}

impl Outbox {
    /// Queues a report for the agent, preserving send order.
    pub fn report(&self, report: ExecutorReport) {
        let _ = self.sender.send(Entry::Report(report));
    }

    /// Queues a map item's outcome for the agent; it is sent within [`BATCH_TIME`].
    pub fn outcome(&self, task: u64, outcome: ItemOutcome) {
        let _ = self.sender.send(Entry::Outcome(task, outcome));
    }
}

/// Spawns the thread that sends reports to the agent, until EOF or all handles are dropped.
pub fn open(socket: UnixStream) -> anyhow::Result<(Outbox, JoinHandle<()>)> {
    let (sender, receiver) = sync_channel(WAITING_REPORTS);
    let thread = std::thread::Builder::new().name("outbox".to_owned());
    let writer = thread
        .spawn(move || write(socket, &receiver))
        .context("cannot spawn the report writer thread")?;
    Ok((Outbox { sender }, writer))
}

fn write(mut socket: UnixStream, receiver: &Receiver<Entry>) {
    loop {
        let reports = match receiver.recv_timeout(EXECUTOR_HEARTBEAT_INTERVAL) {
            Ok(entry) => gather(entry, receiver),
            Err(RecvTimeoutError::Timeout) => vec![ExecutorReport::Alive],
            Err(RecvTimeoutError::Disconnected) => return,
        };
        for report in reports {
            if let Err(error) = write_frame(&mut socket, &report) {
                eprintln!("executor: cannot send reports to the agent: {error}");
                return;
            }
        }
    }
}

/// Returns the next reports to write: a single report, or the outcomes of one task that arrive
/// within [`BATCH_TIME`] followed by the entry that ended the batch.
fn gather(entry: Entry, receiver: &Receiver<Entry>) -> Vec<ExecutorReport> {
    let (task, outcome) = match entry {
        Entry::Report(report) => return vec![report],
        Entry::Outcome(task, outcome) => (task, outcome),
    };
    let (begin, mut outcomes) = (Instant::now(), vec![outcome]);
    while outcomes.len() < BATCH_OUTCOMES {
        match receiver.recv_timeout(BATCH_TIME.saturating_sub(begin.elapsed())) {
            Ok(Entry::Outcome(next, outcome)) if next == task => outcomes.push(outcome),
            Ok(entry) => {
                let mut reports = vec![ExecutorReport::Items { task, outcomes }];
                reports.extend(gather(entry, receiver));
                return reports;
            }
            Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => break,
        }
    }
    vec![ExecutorReport::Items { task, outcomes }]
}

#[cfg(test)]
mod tests {
    use super::*;
    use evoring_protocol::ItemIndex;
    use evoring_protocol::codec::read_frame;

    /// Reports stay in order, only outcomes of the same task share a frame, and dropping the outbox
    /// flushes it.
    #[test]
    fn outcomes_share_frames_in_order() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let (outbox, writer) = open(ours).unwrap();
        let outcome = |index| ItemOutcome {
            index: ItemIndex(index),
            result: Ok(vec![1]),
        };
        for (task, index) in [(1, 0), (1, 1), (2, 2)] {
            outbox.outcome(task, outcome(index));
        }
        outbox.report(ExecutorReport::ItemsDone { task: 2 });
        outbox.outcome(3, outcome(3));
        drop(outbox);
        writer.join().unwrap();
        let mut items = Vec::new();
        while let Some(report) = read_frame::<ExecutorReport>(&mut theirs).unwrap() {
            match report {
                ExecutorReport::Items { task, outcomes } => {
                    items.extend(outcomes.iter().map(|outcome| (task, outcome.index.0)))
                }
                ExecutorReport::ItemsDone { task } => items.push((task, u32::MAX)),
                other => panic!("unexpected {other:?}"),
            }
        }
        assert_eq!(items, [(1, 0), (1, 1), (2, 2), (2, u32::MAX), (3, 3)]);
    }
}
