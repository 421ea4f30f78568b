//! Seeds for log entries and the states that they produce.

use super::Seed;
use super::fixtures::{checkpoint, class, work_error, worker};
use crate::fuzz::driver::JOB;
use evoring_coordinator::state::{
    Batch, Command, ItemReport, NEWEST_RECORDS, OwnerCommand, State, Submission, WorkerRegistration,
};
use evoring_jobs::driver::UncheckedResult;
use evoring_jobs::job_file;
use evoring_protocol::event::RosterEnd;
use evoring_protocol::peer::GroupId;
use evoring_protocol::work::Member;
use evoring_protocol::{
    Attempt, DemandId, Digest, ItemIndex, JobId, Rank, RequestKey, RosterNumber, SlotIndex,
    SubmissionKey,
};

const JOB_ID: JobId = JobId(1);

fn commands() -> Vec<Command> {
    [job_begins(), work_is_done(), group_changes()].concat()
}

fn submission(key: u8, owner: Option<String>) -> Box<Submission> {
    let spec = job_file::parse("job.toml", JOB).expect("job file should be valid");
    Box::new(Submission::new(SubmissionKey([key; 16]), spec, owner))
}

fn job_begins() -> Vec<Command> {
    let admission = WorkerRegistration {
        host: "host".to_owned(),
        slots: 2,
        numerics: class(),
    };
    vec![
        Command::SetLeaseKey { key: [0x11; 32] },
        Command::AdmitWorker {
            worker: worker(),
            admission,
        },
        Command::Submit(submission(0xee, None)),
        Command::AssignClass {
            job: JOB_ID,
            class: class(),
        },
    ]
}

fn work_is_done() -> Vec<Command> {
    let (job, demand, number) = (JOB_ID, DemandId(1), RosterNumber(1));
    let report = |index, outcome| ItemReport {
        index: ItemIndex(index),
        attempt: Attempt(1),
        outcome,
    };
    vec![
        Command::CommitRoster {
            job,
            demand,
            number,
            members: vec![Member {
                worker: worker(),
                slot: SlotIndex(0),
            }],
            secret: [0x55; 32],
        },
        Command::Checkpoint {
            job,
            demand,
            number,
            checkpoint: checkpoint(),
        },
        Command::RecordItems {
            job,
            demand,
            outcomes: vec![report(0, Ok(vec![1])), report(1, Err(work_error()))],
        },
        Command::RankFailed {
            job,
            demand,
            number,
            rank: Rank(0),
            error: work_error(),
        },
        Command::RankFinished {
            job,
            demand,
            number,
            rank: Rank(0),
            result: vec![1, 2],
        },
        Command::BreakRoster {
            job,
            demand,
            number,
            end: RosterEnd::MemberLost {
                reason: "w-1 is lost".to_owned(),
            },
        },
        Command::BlobStored {
            digest: Digest([0xdd; 32]),
        },
    ]
}

/// Returns commands that cancel the job and change membership, labels, quotas and worker trust.
fn group_changes() -> Vec<Command> {
    let job = JOB_ID;
    vec![
        Command::Cancel { job },
        Command::AddMember {
            name: "c2".to_owned(),
            address: "127.0.0.1:7001".to_owned(),
        },
        Command::MemberJoined { id: 2 },
        Command::RaiseVersion {
            version: NEWEST_RECORDS,
        },
        Command::SetPriority {
            job,
            priority: -3,
            request: RequestKey([0xed; 16]),
        },
        Command::Label {
            job,
            key: "team".to_owned(),
            value: "vision".to_owned(),
            request: RequestKey([0xee; 16]),
        },
        Command::Owners(OwnerCommand::SetQuota {
            owner: "alice".to_owned(),
            slots: Some(8),
        }),
        Command::Submit(submission(0xef, Some("alice".to_owned()))),
        Command::Distrust {
            worker: worker(),
            answers: vec![(job, DemandId(1), vec![ItemIndex(0)])],
        },
        Command::Retract {
            job,
            demand: DemandId(1),
            results: vec![UncheckedResult {
                index: ItemIndex(0),
                is_failure: true,
            }],
        },
        Command::RemoveMember { id: 2 },
    ]
}

pub fn batches() -> Vec<Seed> {
    let batch = |commands| {
        Batch {
            time_ms: 1_800_000_000_000,
            commands,
        }
        .encode(NEWEST_RECORDS)
    };
    let [first, second] = [5, 0].map(|from| batch(commands().split_off(from)));
    vec![("late", first), ("all", second)]
}

pub fn states() -> Vec<Seed> {
    let group = GroupId([0xbb; 16]);
    let mut state = State::bootstrap(group, "c1".to_owned(), "127.0.0.1:7000".to_owned());
    let empty = state.encode();
    let mut commands = commands();
    commands.pop();
    let group = commands.split_off(commands.len() - 8);
    for (index, command) in (1..).zip(commands.into_iter().take(6).chain(group)) {
        let batch = Batch {
            time_ms: 1_800_000_000_000,
            commands: vec![command],
        };
        let entry = batch.encode(NEWEST_RECORDS);
        state.apply(index, &entry).expect("seed entry should apply");
    }
    vec![("empty", empty), ("gang", state.encode())]
}
