//! Seeds for messages between client and coordinator, and for a frame stream.

use super::Seed;
use super::events::all_events;
use super::fixtures::{bodies, class, leader, progress, worker};
use super::peers::health;
use evoring_coordinator::state::NEWEST_RECORDS;
use evoring_protocol::client::{
    ClientReply, ClientRequest, ClusterView, CoordinatorView, EventCursor, JobStatus, JobView,
    LogLine, MemberRole, MemberView, OwnerView, WorkerView,
};
use evoring_protocol::codec;
use evoring_protocol::join::{JoinRequest, Secret};
use evoring_protocol::peer::GroupId;
use evoring_protocol::{Digest, ErrorCode, JobId, RemoteError, RequestKey, Role, SubmissionKey};

fn submit() -> ClientRequest {
    ClientRequest::Submit {
        key: SubmissionKey([0xee; 16]),
        file: "job.toml".to_owned(),
        text: "name = \"a\"\n".to_owned(),
        refuse_unless_fits: true,
    }
}

pub fn client_requests() -> Vec<Seed> {
    bodies([
        ("submit", submit()),
        (
            "logs",
            ClientRequest::Logs {
                job: JobId(300),
                follow: true,
            },
        ),
        (
            "events",
            ClientRequest::Events {
                from: 1 << 40,
                follow: false,
                cursor: Some(EventCursor {
                    coordinator: "c1".to_owned(),
                    after: 300,
                }),
            },
        ),
        (
            "blob",
            ClientRequest::Blob {
                digest: Digest([0xdd; 32]),
            },
        ),
        (
            "priority",
            ClientRequest::SetPriority {
                job: JobId(300),
                priority: -3,
                request: RequestKey([0xee; 16]),
            },
        ),
        (
            "label",
            ClientRequest::Label {
                job: JobId(300),
                key: "team".to_owned(),
                value: "vision".to_owned(),
                request: RequestKey([0xee; 16]),
            },
        ),
        (
            "tell",
            ClientRequest::SendToJob {
                job: JobId(300),
                message: vec![1, 0, 0, 1, 2, 0x5b, 0x5d, 0, 0],
            },
        ),
        (
            "listen",
            ClientRequest::Subscribe {
                job: JobId(300),
                after: 4,
            },
        ),
        (
            "store",
            ClientRequest::Upload {
                digest: Digest::of(b"blob"),
                bytes: 4,
            },
        ),
        ("piece", ClientRequest::UploadChunk(b"blob".to_vec())),
        ("cluster", ClientRequest::Cluster),
        (
            "add",
            ClientRequest::AddMember {
                name: "c3".to_owned(),
                address: "127.0.0.1:7002".to_owned(),
            },
        ),
        ("remove", ClientRequest::RemoveMember { id: 3 }),
        ("transfer", ClientRequest::TransferLeadership),
        (
            "token",
            ClientRequest::CreateToken {
                secret: Digest([0xdd; 32]),
                role: Role::Worker,
                uses: Some(3),
                lifetime_ms: 3_600_000,
            },
        ),
        (
            "revoke",
            ClientRequest::Revoke {
                role: Role::Submitter,
                name: "laptop".to_owned(),
            },
        ),
        (
            "quota",
            ClientRequest::SetQuota {
                owner: "alice".to_owned(),
                slots: Some(8),
            },
        ),
        (
            "token-owner",
            ClientRequest::AssignToken {
                secret: Digest([0xdd; 32]),
                owner: "alice".to_owned(),
            },
        ),
    ])
}

pub fn join_requests() -> Vec<Seed> {
    bodies([(
        "worker",
        JoinRequest {
            secret: Secret([0x11; 16]),
            role: Role::Worker,
            name: "gpu7-3f2a".to_owned(),
            public_key: [vec![4], vec![7; 64]].concat(),
        },
    )])
}

fn cluster() -> ClusterView {
    ClusterView {
        reported_by: "c1".to_owned(),
        group: GroupId([0xbb; 16]).to_string(),
        version: NEWEST_RECORDS,
        term: 4,
        leader: Some(1),
        commit: 300,
        members: vec![MemberView {
            id: 1,
            name: "c1".to_owned(),
            address: "127.0.0.1:7000".to_owned(),
            role: MemberRole::Leader,
            matched: Some(300),
            health: Some(health()),
            last_contact_ms: Some(250),
            problem: None,
        }],
    }
}

fn job_view() -> JobView {
    JobView {
        job: JobId(7),
        name: "small".to_owned(),
        kind: "evolve.prune".to_owned(),
        owner: None,
        resources: Default::default(),
        policy: Default::default(),
        status: JobStatus::Running,
        stage: "search".to_owned(),
        stages: vec!["train".to_owned(), "search".to_owned()],
        submitted_ms: 1,
        started_ms: Some(2),
        ended_ms: None,
        error: None,
        slots: 4,
        items: (1, 2),
        evaluated: 3,
        cache_hits: 4,
        retries: 5,
        progress: vec![("full".to_owned(), progress())],
        metrics: vec![("accuracy".to_owned(), 0.75)],
        artifacts: vec![("result.json".to_owned(), Digest([1; 32]))],
        labels: vec![("team".to_owned(), "vision".to_owned())],
    }
}

fn worker_view() -> WorkerView {
    WorkerView {
        worker: worker(),
        connected: true,
        process: 1,
        executors: vec![2, 3],
        host: "host".to_owned(),
        slots: 2,
        busy: 1,
        numerics: class().0,
        metrics: Some("127.0.0.1:9000".to_owned()),
        kernels: vec![super::fixtures::kernel()],
    }
}

fn coordinator_view() -> CoordinatorView {
    CoordinatorView {
        build: "0.1.0".to_owned(),
        process: 1,
        term: 2,
        applied: 3,
        read_only: Some("disk full".to_owned()),
        metrics: None,
    }
}

pub fn client_replies() -> Vec<Seed> {
    let line = LogLine {
        time_ms: 1,
        worker: Some(worker()),
        text: "line".to_owned(),
    };
    let owner = OwnerView {
        owner: Some("alice".to_owned()),
        quota: Some(8),
        fair_share: 8,
        slots: 3,
        jobs: 2,
    };
    bodies([
        ("jobs", ClientReply::Jobs(vec![job_view()])),
        (
            "explanation",
            ClientReply::Explanation(vec!["a".to_owned(), "b".to_owned()]),
        ),
        ("lines", ClientReply::LogLines(vec![line])),
        (
            "events",
            ClientReply::Events {
                coordinator: "c1".to_owned(),
                events: all_events(),
            },
        ),
        ("workers", ClientReply::Workers(vec![worker_view()])),
        ("chunk", ClientReply::BlobChunk(vec![1, 2, 3])),
        ("status", ClientReply::Status(coordinator_view())),
        (
            "error",
            ClientReply::Error(RemoteError::new(ErrorCode::Busy, "later")),
        ),
        (
            "elsewhere",
            ClientReply::NotLeader {
                leader: Some(leader()),
            },
        ),
        ("cluster", ClientReply::Cluster(Box::new(cluster()))),
        ("added", ClientReply::MemberAdded { id: 3 }),
        (
            "answers",
            ClientReply::JobResponses {
                first: 3,
                responses: vec![b"one".to_vec(), Vec::new()],
            },
        ),
        ("wanted", ClientReply::ContinueUpload),
        ("owners", ClientReply::Owners(vec![owner])),
    ])
}

pub fn frames() -> Vec<Seed> {
    let mut stream = Vec::new();
    for request in [
        submit(),
        ClientRequest::Jobs,
        ClientRequest::Show { job: JobId(7) },
    ] {
        codec::write_frame(&mut stream, &request).expect("seed should fit in a frame");
    }
    vec![("three", stream)]
}
