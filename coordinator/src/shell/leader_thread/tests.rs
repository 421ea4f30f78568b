//! Tests that step the leader thread's event loop one batch at a time.

use super::super::raft_inbox::input_channel;
use super::*;
use crate::consensus::CommittedEntry;
use crate::leader::{LeaderConfig, SecretGenerator};
use crate::state::{Batch, Command, OLDEST_RECORDS, State};
use evoring_protocol::JobId;
use evoring_protocol::peer::GroupId;
use std::sync::mpsc::Receiver;
use tokio::sync::oneshot;

/// Capacity of the leader thread's message queue in these tests.
const INBOX: usize = 256;

/// Test harness: the event loop of an elected coordinator, its inbox and its output to Raft.
struct Bench {
    event_loop: EventLoop,
    inputs: Receiver<Input>,
    inbox: Inbox,
    runtime: tokio::runtime::Runtime,
    _blobs_runtime: tokio::runtime::Runtime,
    _folder: tempfile::TempDir,
}

impl Bench {
    fn elected() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let others = tokio::runtime::Runtime::new().unwrap();
        let state = State::bootstrap(GroupId([1; 16]), "a".into(), "a:1".into());
        let config = LeaderConfig::for_test("a", "a:1");
        let (sender, messages) = mpsc::channel(INBOX);
        let inbox = Inbox::new(sender);
        let (raft, inputs) = input_channel();
        let parts = LeaderThread {
            leader: CoordinatorCore::new(config, state, SecretGenerator::new([1; 32])),
            messages,
            raft,
            events: EventFile::open(folder.path()).unwrap(),
            logs: JobLogs::default(),
            blobs: Blobs::open(&format!("file://{}", folder.path().display())).unwrap(),
            inbox: inbox.clone(),
            metrics: Arc::new(Metrics::new().unwrap()),
            runtime: others.handle().clone(),
            status: watch::channel(Arc::default()).0,
        };
        let mut bench = Self {
            event_loop: EventLoop::new(parts).unwrap(),
            inputs,
            inbox,
            runtime: tokio::runtime::Builder::new_current_thread()
                .enable_time()
                .build()
                .unwrap(),
            _blobs_runtime: others,
            _folder: folder,
        };
        let batch = Batch {
            time_ms: 0,
            commands: vec![Command::SetLeaseKey { key: [2; 32] }],
        };
        let entry = CommittedEntry {
            index: 2,
            term: 1,
            proposal: None,
            data: batch.encode(OLDEST_RECORDS),
        };
        bench.first(Event::Elected { term: 1 });
        bench.first(Event::Committed(vec![entry]));
        assert!(bench.turn());
        assert!(bench.event_loop.parts.leader.scheduler().is_some());
        bench
    }

    fn turn(&mut self) -> bool {
        self.event_loop.turn(&self.runtime).unwrap()
    }

    fn first(&self, event: Event) {
        assert!(self.inbox.try_send_priority(event).unwrap().is_none());
    }

    /// Queues a client request to set a job label, as a sample write.
    fn label(&self, number: u64) -> oneshot::Receiver<Result<Outcome, Denial>> {
        let (reply, outcome) = oneshot::channel();
        let command = Command::Label {
            job: JobId(1),
            key: "key".into(),
            value: number.to_string(),
            request: evoring_protocol::RequestKey(u128::from(number).to_le_bytes()),
        };
        let message = Message::Write { command, reply };
        assert!(self.inbox.try_send(message));
        outcome
    }

    /// Returns the number of commands in each Raft entry proposed since this was last called.
    fn proposed(&self) -> Vec<usize> {
        let data = self.inputs.try_iter().filter_map(|input| match input {
            Input::Core(consensus::Event::Propose { data, .. }) => Some(data),
            _ => None,
        });
        let version = self.event_loop.parts.leader.state().version();
        data.map(|data| Batch::decode(&data, version).unwrap().commands.len())
            .collect()
    }
}

/// Queued client writes are batched into one Raft log entry and so share one fsync.
#[test]
fn queued_writes_share_an_entry() {
    let mut bench = Bench::elected();
    bench.proposed();
    let _outcomes: Vec<_> = (0..100).map(|number| bench.label(number)).collect();
    bench.turn();
    assert_eq!(bench.proposed(), [100]);
}

/// Consensus events overtake a full queue of client writes: after a step-down, none is proposed and
/// all fail.
#[test]
fn consensus_events_have_priority() {
    let mut bench = Bench::elected();
    bench.proposed();
    let outcomes: Vec<_> = (0..INBOX as u64)
        .map(|number| bench.label(number))
        .collect();
    let waits = bench.inbox.clone();
    let waiting = bench
        .event_loop
        .parts
        .runtime
        .spawn(async move { waits.send(Message::TransferLeader).await });
    bench.first(Event::SteppedDown);
    while bench.turn() && !bench.event_loop.parts.messages.is_empty() {}
    assert!(bench.event_loop.parts.leader.scheduler().is_none());
    assert!(bench.proposed().is_empty());
    for mut outcome in outcomes {
        assert!(outcome.try_recv().unwrap().is_err());
    }
    waiting.abort();
}

/// The leader thread handles the messages queued before a stop request, but not later ones.
#[test]
fn stop_handles_earlier_messages() {
    let mut bench = Bench::elected();
    bench.proposed();
    let _before = bench.label(1);
    assert!(bench.inbox.try_send(Message::Stop));
    let _after = bench.label(2);
    assert!(!bench.turn());
    assert_eq!(bench.proposed(), [1]);
}
