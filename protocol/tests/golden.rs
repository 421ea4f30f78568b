//! Golden encodings of frames. Different binaries with the same protocol version must interoperate,
//! so a failure here means that the wire format changed. Raise `PROTOCOL_VERSION` (or
//! `FRAME_VERSION`), then update the bytes from the failure output.

#![expect(clippy::unwrap_used, reason = "test helpers")]

use evoring_protocol::client::{
    ClientReply, ClientRequest, ClusterView, Curve, LeaderHint, MemberRole, MemberView, OwnerView,
};
use evoring_protocol::codec::{FRAME_VERSION, Message, encode, read_frame};
use evoring_protocol::event::{Event, EventKind};
use evoring_protocol::executor::{ExecutorCommand, ExecutorReport};
use evoring_protocol::join::{Certificate, JoinReply, JoinRequest, Secret, TokenView};
use evoring_protocol::numerics::NumericsClass;
use evoring_protocol::peer::{GroupId, PeerHealth, PeerHello, PeerMessage, PeerRefusal, PeerReply};
use evoring_protocol::version::PROTOCOL_VERSION;
use evoring_protocol::work::*;
use evoring_protocol::worker::{
    Hello, LinkReady, LinkRequest, RankEvent, RunningWork, WorkerCommand, WorkerReport,
};
use evoring_protocol::*;
use std::fmt::Debug;
use std::io::Cursor;

/// Pins the frame and protocol versions for which the expected encodings were recorded.
#[test]
fn versions() {
    assert_eq!((FRAME_VERSION, PROTOCOL_VERSION), (4, 10));
}

/// Asserts that `message` encodes to the given bytes and decodes back from them.
fn pinned<M: Message + PartialEq + Debug>(message: &M, hexadecimal: &str) {
    let expected: String = hexadecimal.split_whitespace().collect();
    let frame = encode(message).unwrap();
    let got: String = frame.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(got, expected, "{message:?}");
    assert_eq!(
        read_frame::<M>(&mut Cursor::new(frame)).unwrap().as_ref(),
        Some(message)
    );
}

fn worker() -> WorkerId {
    WorkerId::new("w-1").unwrap()
}

fn lease() -> Lease {
    Lease {
        job: JobId(300),
        demand: DemandId(2),
        items: vec![LeasedItem {
            index: ItemIndex(7),
            attempt: Attempt(1),
        }],
        worker: worker(),
        slot: SlotIndex(3),
        term: Term(4),
        number: 5,
        expiry_ms: 1_800_000_000_000,
        mac: [0xaa; 32],
    }
}

fn assignment() -> Assignment {
    Assignment {
        job: JobId(300),
        demand: DemandId(2),
        stage: "search".to_owned(),
        kernel: KernelName::new("prune.evaluate/1"),
        payload: vec![1, 2, 3],
        inputs: vec![Digest([0xdd; 32])],
    }
}

fn held() -> HeldRank {
    HeldRank {
        job: JobId(1),
        demand: DemandId(2),
        roster: RosterNumber(3),
        rank: Rank(4),
        slot: SlotIndex(5),
    }
}

#[test]
fn worker_reports() {
    let hello = Hello {
        build: "0.1.0+protocol.1".to_owned(),
        worker: worker(),
        incarnation: u64::MAX,
        process: 1234,
        host: "h".to_owned(),
        slots: 2,
        numerics: NumericsClass("cpu".to_owned()),
        kernels: vec![KernelName::new("k/1")],
        metrics: Some("127.0.0.1:9000".parse().unwrap()),
        leases: vec![lease()],
        ranks: vec![held()],
    };
    pinned(
        &WorkerReport::Hello(hello),
        "70000000 01 04 \
         0010302e312e302b70726f746f636f6c2e3103772d31ffffffffffffffffff01 \
         d2090168020363707501036b2f3101007f000001a84601ac020201070103772d \
         3103040580a0f1c2b134aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa \
         aaaaaaaaaaaaaaaaaaaa010102030405",
    );
    pinned(
        &WorkerReport::Heartbeat {
            executors: vec![0, 70000],
        },
        "06000000 01 04 010200f0a204",
    );
    let outcomes = vec![
        ItemOutcome {
            index: ItemIndex(7),
            result: Ok(vec![9, 8]),
        },
        ItemOutcome {
            index: ItemIndex(8),
            result: Err(WorkError {
                message: "no".to_owned(),
                cause: FailureCause::Failed,
            }),
        },
    ];
    pinned(
        &WorkerReport::Results {
            sequence: 6,
            lease: lease(),
            outcomes,
        },
        "41000000 01 04 \
         0206ac020201070103772d3103040580a0f1c2b134aaaaaaaaaaaaaaaaaaaaaa \
         aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa0207000209080801026e6f \
         01",
    );
    let exited = WorkerReport::ExecutorExited {
        slot: SlotIndex(5),
        process: 1234,
        status: "x".to_owned(),
        last_lines: String::new(),
        running: Some(RunningWork::Lease {
            term: Term(4),
            number: 5,
        }),
    };
    pinned(&exited, "0b000000 01 04 0505d20901780001000405");
}

#[test]
fn rank_reports() {
    let finished = RankEvent::Finished { result: vec![1] };
    pinned(
        &WorkerReport::Rank {
            sequence: 7,
            held: held(),
            event: finished,
        },
        "0a000000 01 04 03070102030405020101",
    );
    let progress = Progress {
        done: 10,
        total: 20,
        values: vec![("loss".to_owned(), 0.5)],
    };
    pinned(
        &WorkerReport::Progress {
            held: held(),
            progress,
        },
        "16000000 01 04 0401020304050a1401046c6f7373000000000000e03f",
    );
    pinned(
        &WorkerReport::Log {
            job: JobId(1),
            lines: vec!["ä".to_owned()],
        },
        "06000000 01 04 06010102c3a4",
    );
}

#[test]
fn worker_commands() {
    let grant = WorkerCommand::Grant {
        lease: lease(),
        assignment: assignment(),
        items: vec![vec![0xff]],
    };
    pinned(
        &grant,
        "77000000 02 04 \
         02ac020201070103772d3103040580a0f1c2b134aaaaaaaaaaaaaaaaaaaaaaaa \
         aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaac0202067365617263681070 \
         72756e652e6576616c756174652f310301020301dddddddddddddddddddddddd \
         dddddddddddddddddddddddddddddddddddddddd0101ff",
    );
    let roster = Roster {
        number: RosterNumber(3),
        members: vec![Member {
            worker: worker(),
            slot: SlotIndex(5),
        }],
        secret: [0x55; 32],
        resume: Some(Checkpoint {
            step: Step(100),
            digest: Digest([0xdd; 32]),
        }),
    };
    pinned(
        &WorkerCommand::StartRank {
            held: held(),
            roster,
            assignment: assignment(),
        },
        "8f000000 02 04 \
         030102030405030103772d310555555555555555555555555555555555555555 \
         555555555555555555555555550164dddddddddddddddddddddddddddddddddd \
         ddddddddddddddddddddddddddddddac020206736561726368107072756e652e \
         6576616c756174652f310301020301dddddddddddddddddddddddddddddddddd \
         dddddddddddddddddddddddddddddd",
    );
    pinned(
        &WorkerCommand::Acknowledge { sequence: 128 },
        "03000000 02 04 068001",
    );
    pinned(
        &WorkerCommand::Refuse(RemoteError::new(ErrorCode::VersionMismatch, "old")),
        "06000000 02 04 0103036f6c64",
    );
}

#[test]
fn clients() {
    let submit = ClientRequest::Submit {
        key: SubmissionKey([0x11; 16]),
        file: "a.toml".to_owned(),
        text: "kind = \"x\"".to_owned(),
        refuse_unless_fits: true,
    };
    pinned(
        &submit,
        "24000000 03 04 \
         001111111111111111111111111111111106612e746f6d6c0a6b696e64203d20 \
         22782201",
    );
    pinned(&ClientRequest::Status, "01000000 03 04 0a");
    let event = Event {
        number: 1,
        time_ms: 2,
        entry: Some(9),
        kind: EventKind::JobCancelled { job: JobId(3) },
    };
    pinned(
        &ClientReply::Events {
            coordinator: "c".to_owned(),
            events: vec![event],
        },
        "0a000000 04 04 06016301010201091203",
    );
    pinned(
        &ClientReply::BlobChunk(vec![1, 2]),
        "04000000 04 04 09020102",
    );
    pinned(
        &ClientReply::Error(RemoteError::new(ErrorCode::Internal, "x")),
        "04000000 04 04 0b070178",
    );
}

#[test]
fn executors() {
    let run = ExecutorCommand::RunItems {
        task: 1,
        assignment: assignment(),
        inputs: vec!["/in".into()],
        items: vec![(ItemIndex(0), vec![5])],
    };
    pinned(
        &run,
        "4b000000 05 04 \
         0001ac020206736561726368107072756e652e6576616c756174652f31030102 \
         0301dddddddddddddddddddddddddddddddddddddddddddddddddddddddddddd \
         dddd01032f696e01000105",
    );
    pinned(&ExecutorCommand::Stop { task: 2 }, "02000000 05 04 0202");
    pinned(
        &ExecutorReport::Ready {
            numerics: NumericsClass("cpu".to_owned()),
            kernels: vec![KernelName::new("k/1")],
        },
        "0a000000 06 04 000363707501036b2f31",
    );
    let error = WorkError {
        message: "no".to_owned(),
        cause: FailureCause::Permanent,
    };
    pinned(
        &ExecutorReport::RankFailed { task: 3, error },
        "06000000 06 04 0703026e6f02",
    );
}

fn health() -> PeerHealth {
    PeerHealth {
        build: "b".to_owned(),
        version: 3,
        kinds: vec!["a/1".to_owned()],
        process: 1234,
        applied: 300,
        log_bytes: 4096,
        free_bytes: Some(4096),
        read_only_reason: Some("full".to_owned()),
    }
}

#[test]
fn groups() {
    let priority = ClientRequest::SetPriority {
        job: JobId(300),
        priority: -3,
        request: RequestKey([0x22; 16]),
    };
    pinned(
        &priority,
        "14000000 03 04 0bac020522222222222222222222222222222222",
    );
    pinned(&ClientRequest::Cluster, "01000000 03 04 0c");
    let add = ClientRequest::AddMember {
        name: "c2".to_owned(),
        address: "h:1".to_owned(),
    };
    pinned(&add, "08000000 03 04 0d02633203683a31");
    pinned(
        &ClientRequest::RemoveMember { id: 300 },
        "03000000 03 04 0eac02",
    );
    pinned(&ClientRequest::TransferLeadership, "01000000 03 04 0f");
    let label = ClientRequest::Label {
        job: JobId(300),
        key: "k".to_owned(),
        value: "v".to_owned(),
        request: RequestKey([0x22; 16]),
    };
    pinned(
        &label,
        "17000000 03 04 10ac02016b017622222222222222222222222222222222",
    );
    let tell = ClientRequest::SendToJob {
        job: JobId(300),
        message: vec![9],
    };
    pinned(&tell, "05000000 03 04 11ac020109");
    let listen = ClientRequest::Subscribe {
        job: JobId(300),
        after: 5,
    };
    pinned(&listen, "04000000 03 04 12ac0205");
    pinned(
        &ClientRequest::UploadChunk(vec![9]),
        "03000000 03 04 140109",
    );
    let answers = ClientReply::JobResponses {
        first: 6,
        responses: vec![vec![9]],
    };
    pinned(&answers, "05000000 04 04 0f06010109");
    pinned(&ClientReply::ContinueUpload, "01000000 04 04 10");
    let leader = Some(LeaderHint {
        name: "c2".to_owned(),
        address: "h:1".to_owned(),
    });
    pinned(
        &ClientReply::NotLeader {
            leader: leader.clone(),
        },
        "09000000 04 04 0c0102633203683a31",
    );
    let member = MemberView {
        id: 2,
        name: "c2".to_owned(),
        address: "h:1".to_owned(),
        role: MemberRole::Learner,
        matched: Some(9),
        health: Some(health()),
        last_contact_ms: Some(7),
        problem: None,
    };
    let view = ClusterView {
        reported_by: "c1".to_owned(),
        group: "g".to_owned(),
        version: 3,
        term: 4,
        leader: Some(1),
        commit: 5,
        members: vec![member],
    };
    pinned(
        &ClientReply::Cluster(Box::new(view)),
        "32000000 04 04 \
         0d02633101670304010105010202633203683a31020109010162030103612f31 \
         d209ac028020018020010466756c6c010700",
    );
    pinned(
        &ClientReply::MemberAdded { id: 300 },
        "03000000 04 04 0eac02",
    );
    pinned(
        &WorkerCommand::NotLeader { leader },
        "09000000 02 04 070102633203683a31",
    );
}

#[test]
fn peers() {
    let hello = PeerHello {
        group: GroupId([0x22; 16]),
        from: 1,
        to: 2,
        address: "h:1".to_owned(),
    };
    pinned(
        &PeerMessage::Hello(hello.clone()),
        "17000000 07 04 0022222222222222222222222222222222010203683a31",
    );
    pinned(
        &PeerMessage::Join(hello),
        "17000000 07 04 0122222222222222222222222222222222010203683a31",
    );
    pinned(
        &PeerMessage::Raft(vec![vec![1, 2], Vec::new()]),
        "06000000 07 04 020202010200",
    );
    pinned(
        &PeerMessage::Health(health()),
        "18000000 07 04 030162030103612f31d209ac028020018020010466756c6c",
    );
    let start = PeerMessage::SnapshotStart {
        message: vec![1],
        bytes: 300,
        digest: Digest([0xdd; 32]),
    };
    pinned(
        &start,
        "25000000 07 04 \
         040101ac02dddddddddddddddddddddddddddddddddddddddddddddddddddddd \
         dddddddddd",
    );
    pinned(
        &PeerMessage::SnapshotChunk(vec![9]),
        "03000000 07 04 050109",
    );
    pinned(&PeerReply::Welcome, "01000000 08 04 00");
    let refused = PeerReply::Refused {
        refusal: PeerRefusal::WrongId,
        message: "no".to_owned(),
    };
    pinned(&refused, "05000000 08 04 0101026e6f");
    pinned(&PeerReply::SnapshotReceived, "01000000 08 04 02");
}

#[test]
fn joining() {
    let request = JoinRequest {
        secret: Secret([0x11; 16]),
        role: Role::Worker,
        name: "a".to_owned(),
        public_key: vec![4, 2],
    };
    pinned(
        &request,
        "16000000 09 04 11111111111111111111111111111111010161020402",
    );
    let certificate = Certificate {
        own: "o".to_owned(),
        authority: "a".to_owned(),
    };
    let reply = JoinReply::Joined {
        certificate: certificate.clone(),
        coordinators: vec!["h:1".to_owned()],
        authority_key: Some("k".to_owned()),
    };
    pinned(&reply, "0d000000 0a 04 00016f01610103683a3101016b");
    pinned(
        &ClientReply::Certificate(certificate),
        "05000000 04 04 12016f0161",
    );
    let token = TokenView {
        secret: Digest([0xdd; 32]),
        role: Role::Viewer,
        uses: Some(3),
        expires_ms: 300,
    };
    let access = ClientReply::Access {
        tokens: vec![token],
        drained: vec![worker()],
    };
    pinned(
        &access,
        "2c000000 04 04 \
         1101dddddddddddddddddddddddddddddddddddddddddddddddddddddddddddd \
         dddd030103ac020103772d31",
    );
    let make = ClientRequest::CreateToken {
        secret: Digest([0xdd; 32]),
        role: Role::Coordinator,
        uses: None,
        lifetime_ms: 300,
    };
    pinned(
        &make,
        "25000000 03 04 \
         16dddddddddddddddddddddddddddddddddddddddddddddddddddddddddddddd \
         dd0000ac02",
    );
    let worker = worker();
    let is_drained = true;
    pinned(
        &ClientRequest::Drain { worker, is_drained },
        "06000000 03 04 1903772d3101",
    );
}

#[test]
fn gangs_across_hosts() {
    let address = "10.0.0.1:7401".parse().unwrap();
    pinned(
        &WorkerReport::LinkAddress { address },
        "08000000 01 04 07000a000001e939",
    );
    let request = LinkRequest {
        gang: Digest([0xdd; 32]),
        from: 0,
        to: 300,
    };
    pinned(
        &request,
        "23000000 0b 04 \
         dddddddddddddddddddddddddddddddddddddddddddddddddddddddddddddddd \
         00ac02",
    );
    pinned(&LinkReady, "00000000 0c 04 ");
}

#[test]
fn curves() {
    pinned(
        &ClientRequest::Curves { job: JobId(7) },
        "02000000 03 04 1b07",
    );
    let curve = Curve {
        title: "t".to_owned(),
        value: "v".to_owned(),
        points: vec![(300, 1.0)],
    };
    pinned(
        &ClientReply::Curves(vec![curve]),
        "11000000 04 04 13010174017601ac02000000000000f03f",
    );
}

#[test]
fn owners() {
    pinned(&ClientRequest::Owners, "01000000 03 04 1c");
    let owner = || "a".to_owned();
    let quota = ClientRequest::SetQuota {
        owner: owner(),
        slots: Some(300),
    };
    pinned(&quota, "06000000 03 04 1d016101ac02");
    let assign = ClientRequest::AssignToken {
        secret: Digest([0xdd; 32]),
        owner: owner(),
    };
    pinned(
        &assign,
        "23000000 03 04 \
         1edddddddddddddddddddddddddddddddddddddddddddddddddddddddddddddd \
         dd0161",
    );
    let view = OwnerView {
        owner: Some(owner()),
        quota: None,
        fair_share: 3,
        slots: 300,
        jobs: 1,
    };
    pinned(
        &ClientReply::Owners(vec![view]),
        "0a000000 04 04 14010101610003ac0201",
    );
}
