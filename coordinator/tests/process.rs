//! Tests of a real coordinator process with fake workers: client-visible behavior and crash
//! recovery.

use crate::support::{Client, Cluster, JOB, Plan, submission};
use evoring_jobs::history::is_chunk;
use evoring_protocol::client::{ClientReply, ClientRequest, JobStatus, JobView};
use evoring_protocol::event::EventKind;
use evoring_protocol::transport::Role;
use evoring_protocol::worker::{WorkerCommand, WorkerReport};
use evoring_protocol::{ErrorCode, JobId};
use std::time::Duration;

/// A job runs through all stages, its artifacts can be downloaded, and its events are complete.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_whole_job() {
    let mut cluster = Cluster::start();
    let _worker = cluster.worker("w1", 1, Plan::default());
    let client = cluster.client().await;
    let job = client.submit(1).await;
    let again = client.ask(submission(1, JOB, false)).await;
    assert_eq!(
        again,
        ClientReply::Submitted {
            job,
            already_known: true
        }
    );
    let view = client
        .wait(job, "the job ends", |view| view.status.is_final())
        .await;
    assert_eq!(view.status, JobStatus::Finished, "{:?}", view.error);
    assert!(!view.metrics.is_empty() && view.evaluated > 0 && view.retries == 0);
    for (name, digest) in &view.artifacts {
        // Only the driver's artifacts exist; the fake workers store no files.
        if name.ends_with(".json") && name != "classes.json" {
            assert!(!client.blob(*digest).await.is_empty(), "{name}");
        }
    }
    let events = client.events().await;
    let numbers: Vec<u64> = events.iter().map(|event| event.number).collect();
    assert_eq!(numbers, (1..=events.len() as u64).collect::<Vec<_>>());
    for stage in &view.stages {
        let is_start = |kind: &EventKind| matches!(kind, EventKind::StageStarted { stage: s, .. } if s == stage);
        assert_eq!(
            events.iter().filter(|event| is_start(&event.kind)).count(),
            1,
            "{stage}"
        );
    }
    assert!(matches!(
        events.last().unwrap().kind,
        EventKind::JobFinished { .. }
    ));
    let followed = client.replies(ClientRequest::Follow { job }).await;
    assert_eq!(followed, [ClientReply::Job(Box::new(view))]);
    let host = cluster.http.to_string();
    assert_eq!(cluster.get("/healthz", &host).0, 200);
    assert_eq!(cluster.get("/readyz", &host).0, 200);
    assert_eq!(cluster.get("/readyz", "evil.example").0, 421);
    assert!(
        cluster
            .get("/metrics", &host)
            .1
            .contains("evoring_coordinator_items_dispatched_total")
    );
    assert!(cluster.stop().success());
}

/// Invalid requests are rejected with a reason and have no side effects.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusals() {
    let cluster = Cluster::start();
    let client = cluster.client().await;
    let code = |reply: ClientReply| match reply {
        ClientReply::Error(error) => (error.code, error.message),
        other => panic!("{other:?}"),
    };
    assert_eq!(
        code(client.ask(ClientRequest::Show { job: JobId(9) }).await).0,
        ErrorCode::NotFound
    );
    assert_eq!(
        code(client.ask(ClientRequest::Cancel { job: JobId(9) }).await).0,
        ErrorCode::NotFound
    );
    let broken = code(client.ask(submission(1, "kind = 3", false)).await);
    assert!(
        broken.0 == ErrorCode::Invalid && broken.1.contains("job.toml"),
        "{broken:?}"
    );
    let text = format!("{JOB}\n[train]\nranks = \"4..4\"\nshards = 4\n");
    let refused = code(client.ask(submission(2, &text, true)).await);
    assert!(
        refused.0 == ErrorCode::Invalid && refused.1.contains("needs 4 slots, 0 present"),
        "{refused:?}"
    );
    let ClientReply::Submitted { job, .. } = client.ask(submission(3, &text, false)).await else {
        panic!()
    };
    let ClientReply::Explanation(why) = client.ask(ClientRequest::Explain { job }).await else {
        panic!()
    };
    assert!(
        why.iter()
            .any(|sentence| sentence.contains("needs 4 slots, 0 present")),
        "{why:?}"
    );
    let viewer = Client(cluster.connect(Role::Viewer, "guest").await);
    assert_eq!(
        code(viewer.ask(submission(4, JOB, false)).await).0,
        ErrorCode::Forbidden
    );
    assert!(
        matches!(viewer.ask(ClientRequest::Jobs).await, ClientReply::Jobs(jobs) if jobs.len() == 1)
    );
    assert_eq!(
        client.ask(ClientRequest::Cancel { job }).await,
        ClientReply::Done
    );
    assert_eq!(client.show(job).await.status, JobStatus::Cancelled);
}

/// A certificate cannot act outside its role or name, and an invalid frame fails only its own
/// stream.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_roles() {
    let cluster = Cluster::start();
    let worker = Client(cluster.connect(Role::Worker, "w1").await);
    let ClientReply::Error(error) = worker.ask(ClientRequest::Jobs).await else {
        panic!()
    };
    assert_eq!(error.code, ErrorCode::Forbidden);
    let hello = crate::support::hello("w2");
    for (role, name) in [(Role::Submitter, "w2"), (Role::Worker, "w1")] {
        let connection = cluster.connect(role, name).await;
        let (mut sender, mut receiver) = connection.open().await.unwrap();
        sender
            .send(&WorkerReport::Hello(hello.clone()))
            .await
            .unwrap();
        let reply = receiver.receive::<WorkerCommand>().await.unwrap().unwrap();
        let WorkerCommand::Refuse(error) = reply else {
            panic!("{reply:?}")
        };
        assert_eq!(error.code, ErrorCode::Forbidden, "{error}");
    }
    let client = cluster.client().await;
    let (mut sender, mut receiver) = client.0.open().await.unwrap();
    sender.send(&ClientReply::Done).await.unwrap();
    sender.finish();
    let reply = receiver.receive::<ClientReply>().await.unwrap().unwrap();
    assert!(
        matches!(&reply, ClientReply::Error(error) if error.code == ErrorCode::Invalid),
        "{reply:?}"
    );
    assert!(matches!(
        client.ask(ClientRequest::Status).await,
        ClientReply::Status(_)
    ));
}

/// The coordinator itself rejects TorchScript models and worker-local paths from non-operators.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_operators_submit_torchscript_and_worker_paths() {
    let cluster = Cluster::start();
    let alice = Client(cluster.connect(Role::Submitter, "alice").await);
    let operator = cluster.client().await;
    let uploaded = format!("evoring-files/{}/x", "0".repeat(64));
    let cases = [
        (format!("folder = \"{uploaded}\""), true),
        ("folder = \"/etc\"".to_owned(), false),
        (
            format!("set = \"shapes\"\n[network]\nscript = \"{uploaded}\""),
            false,
        ),
    ];
    for (number, (keys, is_allowed)) in (1..).zip(cases) {
        let text = format!("name = \"x\"\nkind = \"train.classify\"\n[data]\n{keys}\n");
        match alice.ask(submission(number, &text, false)).await {
            ClientReply::Submitted { .. } if is_allowed => {}
            ClientReply::Error(error)
                if !is_allowed && error.message.contains("only operators") => {}
            reply => panic!("{keys}: {reply:?}"),
        }
        let reply = operator.ask(submission(100 + number, &text, false)).await;
        assert!(matches!(reply, ClientReply::Submitted { .. }), "{reply:?}");
    }
}

/// Other submitters can see a job but cannot modify it or read its logs and artifacts. Operators
/// can.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_ownership_is_enforced() {
    let cluster = Cluster::start();
    let _worker = cluster.worker("w1", 1, Plan::default());
    let [alice, bob] = [
        Client(cluster.connect(Role::Submitter, "alice").await),
        Client(cluster.connect(Role::Submitter, "bob").await),
    ];
    // Only operators may name a path on the workers.
    let text = JOB.replace("/images", &format!("evoring-files/{}/x", "0".repeat(64)));
    let job = match alice.ask(submission(1, &text, false)).await {
        ClientReply::Submitted { job, .. } => job,
        other => panic!("{other:?}"),
    };
    let label = |key: &str, value: &str| ClientRequest::Label {
        job,
        key: key.to_owned(),
        value: value.to_owned(),
        request: evoring_protocol::RequestKey([1; 16]),
    };
    let priority = || ClientRequest::SetPriority {
        job,
        priority: 7,
        request: evoring_protocol::RequestKey([2; 16]),
    };
    let logs = || ClientRequest::Logs { job, follow: false };
    for request in [
        ClientRequest::Cancel { job },
        label("note", "x"),
        priority(),
        logs(),
    ] {
        let reply = bob.ask(request).await;
        let is_refused = matches!(&reply, ClientReply::Error(error) if error.code == ErrorCode::Forbidden && error.message.contains("belongs to alice, and you are bob"));
        assert!(is_refused, "{reply:?}");
    }
    assert_eq!(alice.ask(priority()).await, ClientReply::Done);
    let reply = alice.ask(label("owner", "bob")).await;
    assert!(matches!(reply, ClientReply::Error(_)), "{reply:?}");
    let ended = alice
        .wait(job, "the end", |view| view.status.is_final())
        .await;
    assert_eq!(ended.owner.as_deref(), Some("alice"));
    assert_eq!(ended.policy.priority, 7);
    assert_eq!(ended.labels, []);
    assert!(!ended.artifacts.is_empty());
    assert_eq!(bob.show(job).await.artifacts, []);
    let operator = cluster.client().await;
    assert_eq!(operator.show(job).await.artifacts, ended.artifacts);
    assert!(matches!(
        &operator.replies(logs()).await[..],
        [] | [ClientReply::LogLines(_)]
    ));
}

/// A coordinator that is killed in each stage resumes with the same result as an undisturbed run.
/// Events have no gaps or duplicates, and no acknowledged work is repeated.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_in_every_stage() {
    let mut cluster = Cluster::start();
    let plan = Plan {
        item: Duration::from_millis(2),
        training: Duration::from_millis(150),
    };
    let _workers = [cluster.worker("w1", 1, plan), cluster.worker("w2", 1, plan)];
    let mut client = cluster.client().await;
    let job = client.submit(1).await;
    for stage in ["train", "search", "finetune", "evaluate"] {
        client
            .wait(job, stage, |view| {
                view.stage == stage && (view.slots > 0 || view.status.is_final())
            })
            .await;
        cluster.kill();
        cluster.start_process();
        client = cluster.client().await;
        wait_ready(&cluster).await;
    }
    let disturbed = client
        .wait(job, "the job ends", |view| view.status.is_final())
        .await;
    assert_eq!(
        disturbed.status,
        JobStatus::Finished,
        "{:?}",
        disturbed.error
    );
    let events = client.events().await;
    let numbers: Vec<u64> = events.iter().map(|event| event.number).collect();
    assert_eq!(numbers, (1..=events.len() as u64).collect::<Vec<_>>());
    for stage in &disturbed.stages {
        let is_start = |kind: &EventKind| matches!(kind, EventKind::StageStarted { stage: s, .. } if s == stage);
        assert_eq!(
            events.iter().filter(|event| is_start(&event.kind)).count(),
            1,
            "{stage}"
        );
    }
    let starts = events
        .iter()
        .filter(|event| matches!(event.kind, EventKind::CoordinatorStarted { .. }))
        .count();
    assert_eq!(starts, 5);

    let calm = Cluster::start();
    let _worker = calm.worker("w1", 1, Plan::default());
    let other = calm.client().await;
    let job = other.submit(1).await;
    let undisturbed = other
        .wait(job, "the job ends", |view| view.status.is_final())
        .await;
    assert_eq!(undisturbed.evaluated, disturbed.evaluated);
    assert_eq!(undisturbed.cache_hits, disturbed.cache_hits);
    // Skip the search history, which also records failed trainings.
    let made = |view: JobView| {
        let artifacts = view.artifacts.into_iter();
        artifacts
            .filter(|(name, _)| !is_chunk(name))
            .collect::<Vec<_>>()
    };
    assert_eq!(made(undisturbed), made(disturbed));
}

/// A job finishes although a worker is killed in both its training and its search stage.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_worker() {
    let cluster = Cluster::start();
    let plan = Plan {
        item: Duration::from_millis(10),
        training: Duration::from_millis(300),
    };
    let _w1 = cluster.worker("w1", 1, plan);
    let mut w2 = cluster.worker("w2", 1, plan);
    let client = cluster.client().await;
    let job = client.submit(1).await;
    client
        .wait(job, "train", |view| {
            view.stage == "train" && view.slots == 2
        })
        .await;
    let lost = |kind: &EventKind| matches!(kind, EventKind::WorkerLost { held_items, held_ranks, .. } if held_items + held_ranks > 0);
    let mut incarnation = 1;
    for kills in 1..=2 {
        while client
            .events()
            .await
            .iter()
            .filter(|event| lost(&event.kind))
            .count()
            < kills
        {
            incarnation += 1;
            drop(w2);
            w2 = cluster.worker("w2", incarnation, plan);
            client
                .wait(job, "search", |view| {
                    view.stage == "search" && view.slots == 2
                })
                .await;
        }
    }
    let view = client
        .wait(job, "the job ends", |view| view.status.is_final())
        .await;
    assert_eq!(view.status, JobStatus::Finished, "{:?}", view.error);
    assert!(view.retries >= 2, "{view:?}");
    let events = client.events().await;
    assert!(
        events
            .iter()
            .any(|event| matches!(event.kind, EventKind::RosterBroken { .. }))
    );
    assert!(
        events
            .iter()
            .any(|event| matches!(event.kind, EventKind::ItemsRetried { .. }))
    );
}

/// The coordinator exits when the pipe inherited from its parent (`--lifeline-fd`) is closed.
#[tokio::test]
async fn lifeline() {
    use rustix::io::{FdFlags, fcntl_setfd};
    use std::os::fd::AsRawFd as _;
    let mut cluster = Cluster::start();
    cluster.kill();
    let (read, write) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC).unwrap();
    fcntl_setfd(&read, FdFlags::empty()).unwrap();
    let mut command = cluster.command();
    command
        .arg("--lifeline-fd")
        .arg(read.as_raw_fd().to_string());
    let announce = cluster.folder.path().join("announce");
    std::fs::remove_file(&announce).unwrap();
    let mut child = command.spawn().unwrap();
    drop(read);
    let began = std::time::Instant::now();
    while !announce.exists() {
        assert!(began.elapsed() < crate::support::TIMEOUT && child.try_wait().unwrap().is_none());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    drop(write);
    let status = child.wait().unwrap();
    assert!(status.success(), "{status}");
}

/// A second coordinator refuses to start in a data directory that is in use.
#[tokio::test]
async fn one_process_per_directory() {
    let cluster = Cluster::start();
    let output = cluster.command().output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success());
    assert!(
        text.contains("in use by another coordinator process"),
        "{text}"
    );
}

async fn wait_ready(cluster: &Cluster) {
    let began = std::time::Instant::now();
    while cluster.get("/readyz", "localhost").0 != 200 {
        assert!(began.elapsed() < crate::support::TIMEOUT, "not ready");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
