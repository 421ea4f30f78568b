//! JSON types for `--json`, as documented in `docs/formats.md`. Fields may be added but are never
//! renamed or removed. Events are serialized directly from [`evoring_protocol::event::Event`].

use super::time::rfc3339;
use evoring_protocol::client::{ClusterView, JobStatus, JobView, LogLine, MemberView, WorkerView};
use evoring_protocol::job::{Policy, Resources};
use serde::Serialize;
use std::collections::BTreeMap;

/// Returns the name of a job status, as shown in JSON and in tables.
pub fn status_name(status: JobStatus) -> &'static str {
    match status {
        JobStatus::Queued => "queued",
        JobStatus::Running => "running",
        JobStatus::Finished => "finished",
        JobStatus::Failed => "failed",
        JobStatus::Cancelled => "cancelled",
    }
}

/// JSON representation of a job.
#[derive(Debug, Serialize)]
pub struct JobJson<'a> {
    job: u64,
    name: &'a str,
    kind: &'a str,
    owner: Option<&'a str>,
    resources: Resources,
    policy: Policy,
    status: &'static str,
    stage: &'a str,
    stages: &'a [String],
    submitted_ms: u64,
    started_ms: Option<u64>,
    ended_ms: Option<u64>,
    error: Option<&'a str>,
    slots: u32,
    items_recorded: u64,
    items_total: u64,
    evaluated: u64,
    cache_hits: u64,
    retries: u64,
    progress: Vec<ProgressJson<'a>>,
    metrics: BTreeMap<&'a str, f64>,
    artifacts: BTreeMap<&'a str, String>,
    labels: BTreeMap<&'a str, &'a str>,
}

#[derive(Debug, Serialize)]
struct ProgressJson<'a> {
    title: &'a str,
    done: u64,
    total: u64,
    values: BTreeMap<&'a str, f64>,
}

fn numbers(values: &[(String, f64)]) -> BTreeMap<&str, f64> {
    let named = values.iter();
    named.map(|(name, value)| (name.as_str(), *value)).collect()
}

impl<'a> From<&'a JobView> for JobJson<'a> {
    fn from(view: &'a JobView) -> Self {
        Self {
            job: view.job.0,
            name: &view.name,
            kind: &view.kind,
            owner: view.owner.as_deref(),
            resources: view.resources,
            policy: view.policy,
            status: status_name(view.status),
            stage: &view.stage,
            stages: &view.stages,
            submitted_ms: view.submitted_ms,
            started_ms: view.started_ms,
            ended_ms: view.ended_ms,
            error: view.error.as_deref(),
            slots: view.slots,
            items_recorded: view.items.0,
            items_total: view.items.1,
            evaluated: view.evaluated,
            cache_hits: view.cache_hits,
            retries: view.retries,
            progress: view
                .progress
                .iter()
                .map(|(title, progress)| ProgressJson {
                    title,
                    done: progress.done,
                    total: progress.total,
                    values: numbers(&progress.values),
                })
                .collect(),
            metrics: numbers(&view.metrics),
            artifacts: view
                .artifacts
                .iter()
                .map(|(name, digest)| (name.as_str(), digest.to_string()))
                .collect(),
            labels: view
                .labels
                .iter()
                .map(|(key, value)| (key.as_str(), value.as_str()))
                .collect(),
        }
    }
}

/// JSON representation of a worker.
#[derive(Debug, Serialize)]
pub struct WorkerJson<'a> {
    worker: &'a str,
    connected: bool,
    process: u32,
    executors: &'a [u32],
    host: &'a str,
    slots: u32,
    busy: u32,
    gpu: Option<String>,
    kernels: Vec<&'a str>,
    numerics: &'a str,
    metrics: Option<&'a str>,
}

impl<'a> From<&'a WorkerView> for WorkerJson<'a> {
    fn from(view: &'a WorkerView) -> Self {
        Self {
            worker: view.worker.as_str(),
            connected: view.connected,
            process: view.process,
            executors: &view.executors,
            host: &view.host,
            slots: view.slots,
            busy: view.busy,
            gpu: view.gpu().map(|gpu| gpu.to_string()),
            kernels: view.kernels.iter().map(|kernel| kernel.as_str()).collect(),
            numerics: &view.numerics,
            metrics: view.metrics.as_deref(),
        }
    }
}

/// JSON representation of the status of the coordinators' Raft group.
#[derive(Debug, Serialize)]
pub struct ClusterJson<'a> {
    group: &'a str,
    version: u16,
    term: u64,
    leader: Option<u64>,
    commit: u64,
    reported_by: &'a str,
    members: Vec<MemberJson<'a>>,
}

#[derive(Debug, Serialize)]
struct MemberJson<'a> {
    id: u64,
    name: &'a str,
    address: &'a str,
    role: &'static str,
    process: Option<u32>,
    matched: Option<u64>,
    lag: Option<u64>,
    read_only_reason: Option<&'a str>,
    log_bytes: Option<u64>,
    free_bytes: Option<u64>,
    records_version: Option<u16>,
    build: Option<&'a str>,
    last_contact_ms: Option<u64>,
    problem: Option<&'a str>,
}

/// Returns the number of committed Raft log entries that a coordinator lacks, if known.
pub fn lag(view: &ClusterView, member: &MemberView) -> Option<u64> {
    member
        .matched
        .map(|matched| view.commit.saturating_sub(matched))
}

impl<'a> From<&'a ClusterView> for ClusterJson<'a> {
    fn from(view: &'a ClusterView) -> Self {
        let member = |member: &'a MemberView| {
            let health = member.health.as_ref();
            MemberJson {
                id: member.id,
                name: &member.name,
                address: &member.address,
                role: member.role.name(),
                process: health.map(|health| health.process),
                matched: member.matched,
                lag: lag(view, member),
                read_only_reason: health.and_then(|health| health.read_only_reason.as_deref()),
                log_bytes: health.map(|health| health.log_bytes),
                free_bytes: health.and_then(|health| health.free_bytes),
                records_version: health.map(|health| health.version),
                build: health.map(|health| health.build.as_str()),
                last_contact_ms: member.last_contact_ms,
                problem: member.problem.as_deref(),
            }
        };
        Self {
            group: &view.group,
            version: view.version,
            term: view.term,
            leader: view.leader,
            commit: view.commit,
            reported_by: &view.reported_by,
            members: view.members.iter().map(member).collect(),
        }
    }
}

/// JSON representation of a job's log line.
#[derive(Debug, Serialize)]
pub struct LogLineJson<'a> {
    time_ms: u64,
    time: String,
    worker: Option<&'a str>,
    text: &'a str,
}

impl<'a> From<&'a LogLine> for LogLineJson<'a> {
    fn from(line: &'a LogLine) -> Self {
        Self {
            time_ms: line.time_ms,
            time: rfc3339(line.time_ms),
            worker: line.worker.as_ref().map(|worker| worker.as_str()),
            text: &line.text,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use evoring_protocol::client::MemberRole;
    use evoring_protocol::event::{Event, EventKind, RosterEnd};
    use evoring_protocol::peer::PeerHealth;
    use evoring_protocol::work::Progress;
    use evoring_protocol::{
        DemandId, Digest, ItemIndex, JobId, Rank, RosterNumber, SlotIndex, WorkerId,
    };
    use serde_json::json;

    /// Returns a job view with every field populated.
    fn full_view() -> JobView {
        JobView {
            job: JobId(3),
            name: "prune".to_owned(),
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
            slots: 2,
            items: (3, 32),
            evaluated: 40,
            cache_hits: 5,
            retries: 1,
            progress: vec![(
                "full net".to_owned(),
                Progress {
                    done: 10,
                    total: 20,
                    values: vec![("loss".to_owned(), 0.5)],
                },
            )],
            metrics: vec![("accuracy".to_owned(), 0.9)],
            artifacts: vec![("model.safetensors".to_owned(), Digest([0x11; 32]))],
            labels: vec![("data".to_owned(), "v3".to_owned())],
        }
    }

    // The JSON format of a job is stable.
    #[test]
    fn job_form_is_pinned() {
        let value = serde_json::to_value(JobJson::from(&full_view())).unwrap();
        let expected = json!({
            "job": 3, "name": "prune", "kind": "evolve.prune", "status": "running", "stage": "search",
            "stages": ["train", "search"], "submitted_ms": 1, "started_ms": 2, "ended_ms": null, "error": null,
            "slots": 2, "items_recorded": 3, "items_total": 32, "evaluated": 40, "cache_hits": 5, "retries": 1,
            "progress": [{"title": "full net", "done": 10, "total": 20, "values": {"loss": 0.5}}],
            "metrics": {"accuracy": 0.9},
            "owner": null, "resources": {"gpu": null}, "policy": {"priority": 0, "verify": 0.0, "speculate": false},
            "artifacts": {"model.safetensors": "11".repeat(32)}, "labels": {"data": "v3"},
        });
        assert_eq!(value, expected);
    }

    /// Returns a test Raft status with two coordinators: a leader with all fields set, one
    /// unreachable.
    pub fn cluster_view() -> ClusterView {
        let health = PeerHealth {
            build: "b".to_owned(),
            version: 3,
            kinds: Vec::new(),
            process: 1234,
            applied: 300,
            log_bytes: 4096,
            free_bytes: Some(9_000_000_000),
            read_only_reason: Some("space is low".to_owned()),
        };
        let member = |id: u64, role| MemberView {
            id,
            name: format!("c{id}"),
            address: format!("h{id}:1"),
            role,
            matched: None,
            health: None,
            last_contact_ms: None,
            problem: None,
        };
        ClusterView {
            reported_by: "c1".to_owned(),
            group: "g".to_owned(),
            version: 3,
            term: 4,
            leader: Some(1),
            commit: 300,
            members: vec![
                MemberView {
                    matched: Some(290),
                    health: Some(health),
                    last_contact_ms: Some(7),
                    ..member(1, MemberRole::Leader)
                },
                MemberView {
                    problem: Some("no answer".to_owned()),
                    ..member(2, MemberRole::Joining)
                },
            ],
        }
    }

    // The JSON format of the coordinator group is stable.
    #[test]
    fn cluster_form_is_pinned() {
        let value = serde_json::to_value(ClusterJson::from(&cluster_view())).unwrap();
        let expected = json!({
            "group": "g", "version": 3, "term": 4, "leader": 1, "commit": 300, "reported_by": "c1",
            "members": [
                {"id": 1, "name": "c1", "address": "h1:1", "role": "leader", "process": 1234, "matched": 290,
                    "lag": 10, "read_only_reason": "space is low", "log_bytes": 4096, "free_bytes": 9_000_000_000u64,
                    "records_version": 3, "build": "b", "last_contact_ms": 7,
                    "problem": null},
                {"id": 2, "name": "c2", "address": "h2:1", "role": "joining", "process": null, "matched": null,
                    "lag": null, "read_only_reason": null, "log_bytes": null, "free_bytes": null,
                    "records_version": null, "build": null, "last_contact_ms": null,
                    "problem": "no answer"},
            ],
        });
        assert_eq!(value, expected);
    }

    // The JSON format of events is stable and round-trips.
    #[test]
    fn event_form_is_pinned() {
        let kinds = [
            (
                EventKind::CoordinatorWritable,
                json!("coordinator_writable"),
            ),
            (
                EventKind::LeaseGranted {
                    job: JobId(1),
                    demand: DemandId(2),
                    stage: "search".to_owned(),
                    worker: WorkerId::new("w1").unwrap(),
                    slot: SlotIndex(0),
                    items: vec![(ItemIndex(7), evoring_protocol::Attempt(1))],
                    is_speculative: false,
                },
                json!({"lease_granted": {"job": 1, "demand": 2, "stage": "search", "worker": "w1", "slot": 0, "items": [[7, 1]], "is_speculative": false}}),
            ),
            (
                EventKind::ItemsRetried {
                    job: JobId(1),
                    demand: DemandId(2),
                    stage: "search".to_owned(),
                    items: vec![(ItemIndex(7), evoring_protocol::Attempt(2))],
                    reason: "lost".to_owned(),
                },
                json!({"items_retried": {"job": 1, "demand": 2, "stage": "search", "items": [[7, 2]], "reason": "lost"}}),
            ),
            (
                EventKind::RosterBroken {
                    job: JobId(1),
                    demand: DemandId(2),
                    stage: "train".to_owned(),
                    roster: RosterNumber(3),
                    cause: RosterEnd::PeerLost {
                        rank: Rank(1),
                        reason: "a peer is gone".to_owned(),
                    },
                },
                json!({"roster_broken": {"job": 1, "demand": 2, "stage": "train", "roster": 3, "cause": {"peer_lost": {"rank": 1, "reason": "a peer is gone"}}}}),
            ),
            (
                EventKind::Checkpointed {
                    job: JobId(1),
                    demand: DemandId(2),
                    step: 50,
                    digest: Digest([0x22; 32]),
                },
                json!({"checkpointed": {"job": 1, "demand": 2, "step": 50, "digest": "22".repeat(32)}}),
            ),
        ];
        for (kind, expected) in kinds {
            let event = Event {
                number: 9,
                time_ms: 8,
                entry: Some(5),
                kind,
            };
            let value = serde_json::to_value(&event).unwrap();
            assert_eq!(
                value,
                json!({"number": 9, "time_ms": 8, "entry": 5, "kind": expected})
            );
            assert_eq!(serde_json::from_value::<Event>(value).unwrap(), event);
        }
    }
}
