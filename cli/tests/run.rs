//! Tests of how `evoring run` handles results and output streams, with the real binary, scripts as
//! child processes, and an in-process fake coordinator with a single job.

use crate::stage::{DYING, JOB, Stage, WELL_BEHAVED, signal, spawn, wait_for};
use evoring_protocol::client::{ClientReply, ClientRequest, JobStatus, JobView, WorkerView};
use evoring_protocol::transport::{Connection, Identity, Listener, TransportError};
use evoring_protocol::{Digest, ErrorCode, JobId, RemoteError, WorkerId};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};

/// Name of the fake job's only artifact.
const ARTIFACT: &str = "model.txt";

/// In-process fake coordinator that serves `evoring run`, whose own coordinator is a stub script.
struct Coordinator {
    /// Runtime on which the fake coordinator serves requests until dropped.
    _runtime: tokio::runtime::Runtime,
}

/// Behavior of the fake job.
#[derive(Clone)]
enum Scenario {
    /// The fake job finishes with one artifact that has these contents.
    Made(Vec<u8>),
    /// The job finishes with an artifact whose download never completes.
    Withheld,
    /// The fake job fails without artifacts.
    Failed,
    /// The job runs forever and cannot be cancelled.
    Running,
}

impl Coordinator {
    /// Starts the fake coordinator once the cluster directory is initialized.
    fn of_cluster(folder: &Path, story: Scenario) -> Self {
        let cluster = folder.join("cluster.json");
        wait_for("the cluster file", || {
            let text = fs::read(&cluster).ok()?;
            serde_json::from_slice::<serde_json::Value>(&text).ok()
        });
        let identity = Identity::load(&folder.join("identity/coordinator")).unwrap();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let mut listener = {
            let _guard = runtime.enter();
            Listener::bind("127.0.0.1:0".parse().unwrap(), &identity).unwrap()
        };
        let announcement =
            serde_json::json!({ "listen": listener.local_addr(), "process": std::process::id() });
        fs::write(folder.join("coordinator.json"), announcement.to_string()).unwrap();
        runtime.spawn(async move {
            while let Some(accepted) = listener.accept().await {
                if let Ok(connection) = accepted {
                    tokio::spawn(serve(connection, story.clone()));
                }
            }
        });
        Self { _runtime: runtime }
    }
}

async fn serve(connection: Connection, story: Scenario) -> Result<(), TransportError> {
    loop {
        let (mut sender, mut receiver) = connection.accept().await?;
        let Some(request) = receiver.receive::<ClientRequest>().await? else {
            continue;
        };
        for reply in replies(&request, &story) {
            sender.send(&reply).await?;
        }
        match (&request, &story) {
            (ClientRequest::Blob { .. }, Scenario::Withheld)
            | (ClientRequest::Follow { .. }, Scenario::Running) => {
                tokio::spawn(async move {
                    std::future::pending::<()>().await;
                    drop(sender);
                });
            }
            _ => sender.finish(),
        }
    }
}

fn replies(request: &ClientRequest, story: &Scenario) -> Vec<ClientReply> {
    match request {
        ClientRequest::Workers => vec![ClientReply::Workers(vec![worker()])],
        ClientRequest::Logs { .. } => vec![ClientReply::LogLines(Vec::new())],
        ClientRequest::Submit { .. } => vec![ClientReply::Submitted {
            job: JobId(1),
            already_known: false,
        }],
        ClientRequest::Follow { .. } | ClientRequest::Show { .. } => {
            vec![ClientReply::Job(Box::new(job(story)))]
        }
        ClientRequest::Blob { .. } => match story {
            Scenario::Withheld | Scenario::Failed | Scenario::Running => {
                vec![ClientReply::BlobStart { bytes: 1 }]
            }
            Scenario::Made(bytes) => vec![
                ClientReply::BlobStart {
                    bytes: bytes.len() as u64,
                },
                ClientReply::BlobChunk(bytes.clone()),
            ],
        },
        other => {
            let message = format!("unexpected request: {other:?}");
            vec![ClientReply::Error(RemoteError::new(
                ErrorCode::Internal,
                message,
            ))]
        }
    }
}

fn worker() -> WorkerView {
    WorkerView {
        worker: WorkerId::new("w1").unwrap(),
        connected: true,
        process: 1,
        executors: vec![1],
        host: "here".to_owned(),
        slots: 1,
        busy: 0,
        numerics: "n".to_owned(),
        metrics: None,
        kernels: Vec::new(),
    }
}

fn job(story: &Scenario) -> JobView {
    let artifact = |digest| (ARTIFACT.to_owned(), digest);
    let (status, artifacts) = match story {
        Scenario::Made(bytes) => (JobStatus::Finished, vec![artifact(Digest::of(bytes))]),
        Scenario::Withheld => (JobStatus::Finished, vec![artifact(Digest([7; 32]))]),
        Scenario::Failed => (JobStatus::Failed, Vec::new()),
        Scenario::Running => (JobStatus::Running, Vec::new()),
    };
    JobView {
        job: JobId(1),
        name: "x".to_owned(),
        kind: "evolve.prune".to_owned(),
        owner: None,
        resources: Default::default(),
        policy: Default::default(),
        status,
        stage: "evaluate".to_owned(),
        stages: vec!["evaluate".to_owned()],
        submitted_ms: 0,
        started_ms: Some(0),
        ended_ms: Some(1),
        error: None,
        slots: 0,
        items: (0, 0),
        evaluated: 0,
        cache_hits: 0,
        retries: 0,
        progress: Vec::new(),
        metrics: Vec::new(),
        artifacts,
        labels: Vec::new(),
    }
}

/// Returns the state directory that `evoring run` created.
fn cluster_folder(stage: &Stage) -> PathBuf {
    let clusters = stage.path("state/evoring/clusters");
    wait_for("a cluster", || {
        let mut entries = fs::read_dir(&clusters).ok()?;
        Some(entries.next()?.unwrap().path())
    })
}

/// Runs `evoring run` on a fake job that produces the artifact `bytes`; returns the exit code.
fn run_to_the_end(stage: &Stage, stderr: Stdio, bytes: &[u8]) -> Option<i32> {
    fs::write(stage.path("job.toml"), JOB).unwrap();
    let mut command = stage.command(&["run", "job.toml", "--workers", "1", "--out", "out"]);
    let mut child = spawn(command.stdout(Stdio::null()).stderr(stderr));
    let story = Scenario::Made(bytes.to_owned());
    let _coordinator = Coordinator::of_cluster(&cluster_folder(stage), story);
    wait_for("the end of the run", || child.try_wait().unwrap()).code()
}

/// Runs the job and sends SIGINT once `text` is printed. Returns the cluster directory, exit status
/// and standard error.
fn interrupt_after_output(
    stage: &Stage,
    story: Scenario,
    text: &str,
) -> (PathBuf, ExitStatus, String) {
    fs::write(stage.path("job.toml"), JOB).unwrap();
    let log = stage.path("stderr");
    let mut command = stage.command(&["run", "job.toml", "--workers", "1", "--out", "out"]);
    command
        .stdout(Stdio::null())
        .stderr(fs::File::create(&log).unwrap());
    let mut child = spawn(&mut command);
    let folder = cluster_folder(stage);
    let _coordinator = Coordinator::of_cluster(&folder, story);
    let said = || fs::read_to_string(&log).unwrap();
    wait_for(text, || said().contains(text).then_some(()));
    signal(&child, "-INT");
    let status = wait_for("the end of the run", || child.try_wait().unwrap());
    (folder, status, said())
}

// A second run replaces only the files of the first, and survives a closed standard error
// (`2>&1 | head`).
#[test]
fn runs_into_one_folder() {
    let stage = Stage::new(WELL_BEHAVED, WELL_BEHAVED);
    let out = stage.path("out");
    let text = |name: &str| fs::read_to_string(out.join(name)).unwrap();
    assert_eq!(run_to_the_end(&stage, Stdio::null(), b"first"), Some(0));
    assert_eq!(text(ARTIFACT), "first");
    fs::write(out.join("notes.txt"), "mine").unwrap();
    let code = run_to_the_end(&stage, Stage::closed_pipe(), b"second");
    assert_eq!(code, Some(0));
    assert_eq!(
        (text(ARTIFACT), text("notes.txt")),
        ("second".to_owned(), "mine".to_owned())
    );
    assert_eq!(fs::read_dir(&out).unwrap().count(), 3);
    assert_eq!(
        fs::read_dir(stage.path("state/evoring/clusters"))
            .unwrap()
            .count(),
        0
    );
}

// Exit codes still report failures when standard error is closed.
#[test]
fn closed_standard_error_keeps_exit_codes() {
    let stage = Stage::new(WELL_BEHAVED, DYING);
    fs::write(stage.path("job.toml"), JOB).unwrap();
    for (arguments, code) in [
        (&["run", "absent.toml"][..], 2),
        (&["run", "absent.toml", "--json"], 2),
        (&["run", "job.toml", "--workers", "1"], 3),
    ] {
        let mut command = stage.command(arguments);
        command.stdout(Stdio::null()).stderr(Stage::closed_pipe());
        let mut child = spawn(&mut command);
        let status = wait_for("the end", || child.try_wait().unwrap());
        assert_eq!(status.code(), Some(code), "{arguments:?}");
    }
}

// The exit code still reports a failed job when standard output is closed.
#[test]
fn closed_standard_output_keeps_the_verdict() {
    let stage = Stage::new(WELL_BEHAVED, WELL_BEHAVED);
    fs::write(stage.path("job.toml"), JOB).unwrap();
    let mut command = stage.command(&["run", "job.toml", "--workers", "1", "--json"]);
    let mut child = spawn(command.stdout(Stage::closed_pipe()).stderr(Stdio::null()));
    let _coordinator = Coordinator::of_cluster(&cluster_folder(&stage), Scenario::Failed);
    let status = wait_for("the end of the run", || child.try_wait().unwrap());
    assert_eq!(status.code(), Some(1));
}

// An interrupted `fetch` exits with 130 and leaves nothing behind, whether it was connecting or
// downloading.
#[test]
fn interrupted_fetch_leaves_nothing() {
    let stage = Stage::new(WELL_BEHAVED, WELL_BEHAVED);
    let _local = stage.local("cluster");
    let folder = stage.path("cluster");
    let partial = || {
        let entries = fs::read_dir(stage.folder.path()).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.contains("fetched")).count()
    };
    let interrupted = || {
        let mut command = stage.command(&["fetch", "1", "fetched"]);
        command
            .env("EVORING_CLUSTER", folder.join("cluster.json"))
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let mut child = spawn(&mut command);
        wait_for("the partial folder", || (partial() == 1).then_some(()));
        signal(&child, "-INT");
        wait_for("the end of fetch", || child.try_wait().unwrap()).code()
    };
    assert_eq!((interrupted(), partial()), (Some(130), 0));
    let _coordinator = Coordinator::of_cluster(&folder, Scenario::Withheld);
    assert_eq!((interrupted(), partial()), (Some(130), 0));
}

// If the coordinator does not confirm the cancellation, Ctrl-C keeps the cluster directory and does
// not report the job as cancelled.
#[test]
fn an_unconfirmed_cancellation_keeps_the_folder() {
    let stage = Stage::new(WELL_BEHAVED, WELL_BEHAVED);
    let (folder, status, said) = interrupt_after_output(&stage, Scenario::Running, "job 1");
    assert_eq!(status.code(), Some(130), "{said}");
    assert!(
        said.contains("stopped with its cluster") && !said.contains("cancelled"),
        "{said}"
    );
    assert!(folder.join("cluster.json").exists());
}

// Ctrl-C during the download keeps the finished job in the cluster directory and prints how to
// fetch it.
#[test]
fn interrupt_while_fetching_keeps_the_job() {
    let stage = Stage::new(WELL_BEHAVED, WELL_BEHAVED);
    let (folder, status, said) =
        interrupt_after_output(&stage, Scenario::Withheld, "fetching results");
    assert_eq!(status.code(), Some(130), "{said}");
    let hint = format!(
        "`evoring local --dir {}` and download them with `evoring fetch 1 {}`",
        folder.display(),
        stage.path("out").display()
    );
    assert!(
        said.contains("job 1 is finished") && said.contains(&hint) && !said.contains("cancelled"),
        "{said}"
    );
    assert!(folder.join("coordinator.json").exists());
    assert!(!stage.path("out").exists());
}
