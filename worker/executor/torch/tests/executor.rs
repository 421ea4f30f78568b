//! Tests of the agent protocol against the real executor binary and real data.
#![expect(clippy::unwrap_used, reason = "tests")]

use command_fds::{CommandFdExt as _, FdMapping};
use evoring_jobs::calls::{self, Classifier, Recipe, Score, TrainCall, TrainResult};
use evoring_jobs::data::{DataSource, DataSpec, DataSubset};
use evoring_jobs::evolution::Chromosome;
use evoring_jobs::kinds::prune::calls::{EVALUATE, PruneEvaluateCall};
use evoring_jobs::network::NetworkSpec;
use evoring_protocol::codec::{read_frame, write_frame};
use evoring_protocol::executor::{ExecutorCommand, ExecutorReport};
use evoring_protocol::numerics::EXECUTOR_ENVIRONMENT;
use evoring_protocol::work::{Assignment, ItemOutcome, KernelName};
use evoring_protocol::{DemandId, Digest, ItemIndex, JobId, Rank, Step};
use std::io::PipeWriter;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;
use tempfile::TempDir;

/// An executor process, driven by the test in the role of the agent.
struct Executor {
    child: Child,
    socket: UnixStream,
    lifeline: Option<PipeWriter>,
    scratch: TempDir,
}

impl Executor {
    fn start() -> Self {
        let scratch = TempDir::new().unwrap();
        let (socket, theirs) = UnixStream::pair().unwrap();
        socket
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        let (lifeline, writer) = std::io::pipe().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_evoring-executor-torch"));
        command
            .args(["--slot", "0", "--scratch"])
            .arg(scratch.path());
        command.envs(EXECUTOR_ENVIRONMENT).stdin(Stdio::null());
        let mappings = vec![
            FdMapping {
                parent_fd: OwnedFd::from(theirs),
                child_fd: 3,
            },
            FdMapping {
                parent_fd: OwnedFd::from(lifeline),
                child_fd: 4,
            },
        ];
        let child = command.fd_mappings(mappings).unwrap().spawn().unwrap();
        // The command still holds the executor's ends of the socket and pipe; drop them so that EOF
        // is delivered.
        drop(command);
        let mut executor = Self {
            child,
            socket,
            lifeline: Some(writer),
            scratch,
        };
        assert!(
            matches!(executor.next(), ExecutorReport::Ready { numerics, .. } if numerics.0.contains("avx2"))
        );
        executor
    }

    fn send(&mut self, command: &ExecutorCommand) {
        write_frame(&mut self.socket, command).unwrap();
    }

    fn next(&mut self) -> ExecutorReport {
        read_frame(&mut self.socket)
            .unwrap()
            .expect("the executor closed the socket instead of sending a report")
    }

    /// Reads the executor's reports up to and including the one that completes a task.
    fn until_end(&mut self) -> Vec<ExecutorReport> {
        let mut reports = Vec::new();
        loop {
            reports.push(self.next());
            let last = reports.last().unwrap();
            if matches!(
                last,
                ExecutorReport::ItemsDone { .. }
                    | ExecutorReport::RankFinished { .. }
                    | ExecutorReport::RankFailed { .. }
            ) {
                return reports;
            }
        }
    }

    /// Closes the socket, as an agent does on shutdown, and waits for the executor to exit.
    fn dismiss(mut self) -> ExitStatus {
        self.socket.shutdown(std::net::Shutdown::Both).unwrap();
        self.child.wait().unwrap()
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn data() -> DataSpec {
    DataSpec {
        source: DataSource::Named("fashion-mnist".to_owned()),
        shape: [1, 28, 28],
        num_classes: 10,
        split_seed: 7,
        fitness_images: 128,
        validation_images: 0,
        train_images: Some(256),
        digest: None,
    }
}

fn train_call(checkpoint_steps: u32) -> TrainCall {
    let recipe = Recipe {
        epochs: 1,
        batch_size: 32,
        learning_rate: 0.05,
        warmup_steps: 2,
        momentum: 0.9,
        weight_decay: 1e-4,
        horizontal_flip: false,
        crop_padding: 1,
    };
    let network = NetworkSpec::lenet(10);
    TrainCall {
        network: Classifier::Layers(network),
        chromosome: None,
        data: data(),
        left_out: None,
        recipe,
        seed: 3,
        shards: 4,
        checkpoint_steps,
        is_scored: false,
    }
}

fn assignment(kernel: KernelName, payload: Vec<u8>, inputs: Vec<Digest>) -> Assignment {
    Assignment {
        job: JobId(1),
        demand: DemandId(1),
        stage: "test".to_owned(),
        kernel,
        payload,
        inputs,
    }
}

fn run_rank(
    call: &TrainCall,
    task: u64,
    rank: u32,
    world_size: u32,
    secret: u8,
    resume: Option<(Step, PathBuf)>,
) -> ExecutorCommand {
    let assignment = assignment(calls::TRAIN_CLASSIFY, calls::encode(call), Vec::new());
    let (rank, secret) = (Rank(rank), [secret; 32]);
    ExecutorCommand::RunRank {
        task,
        assignment,
        inputs: Vec::new(),
        rank,
        world_size,
        secret,
        resume,
        hosts: Vec::new(),
        links: String::new(),
    }
}

fn finished(reports: &[ExecutorReport]) -> (TrainResult, Vec<PathBuf>) {
    match reports.last() {
        Some(ExecutorReport::RankFinished { result, blobs, .. }) => {
            (calls::decode(result).unwrap(), blobs.clone())
        }
        other => panic!("expected the rank's result, got {other:?}"),
    }
}

/// Returns a training result's weight digest, step count and loss bits, for exact comparison.
fn bits(result: &TrainResult) -> (Digest, u64, u64) {
    (result.weights, result.steps, result.final_loss.to_bits())
}

/// An executor trains, writes the checkpoint and weight files that it reports, scores a pruning
/// mask on those weights, and exits when its socket closes.
#[test]
fn trains_and_evaluates() {
    let mut executor = Executor::start();
    let call = train_call(3);
    executor.send(&run_rank(&call, 1, 0, 1, 1, None));
    let reports = executor.until_end();
    let (result, blobs) = finished(&reports);
    assert_eq!(result.steps, 8);
    assert_eq!(blobs.len(), 1);
    assert!(blobs[0].starts_with(executor.scratch.path()));
    assert_eq!(
        Digest::of(&std::fs::read(&blobs[0]).unwrap()),
        result.weights
    );
    let progress = reports.iter().rev().find_map(|report| match report {
        ExecutorReport::Progress { progress, .. } => Some(progress.clone()),
        _ => None,
    });
    assert_eq!(
        progress.map(|progress| (progress.done, progress.total)),
        Some((8, 8))
    );
    let checkpoints = reports.iter().filter_map(|report| match report {
        ExecutorReport::Checkpoint { step, path, .. } => Some((*step, path.clone())),
        _ => None,
    });
    let checkpoints: Vec<(Step, PathBuf)> = checkpoints.collect();
    assert_eq!(
        checkpoints
            .iter()
            .map(|(step, _)| step.0)
            .collect::<Vec<u64>>(),
        [3, 6]
    );
    // Resuming from a checkpoint gives a bit-identical result.
    executor.send(&run_rank(&call, 2, 0, 1, 1, Some(checkpoints[0].clone())));
    let (resumed, _) = finished(&executor.until_end());
    assert_eq!(bits(&resumed), bits(&result));

    let evaluate = PruneEvaluateCall {
        network: NetworkSpec::lenet(10),
        data: data(),
        split: DataSubset::Fitness,
    };
    let all = Chromosome::ones(NetworkSpec::lenet(10).genes());
    let items: Vec<(ItemIndex, Vec<u8>)> = vec![
        (ItemIndex(4), calls::encode(&all)),
        (ItemIndex(9), calls::encode(&all)),
        (ItemIndex(2), vec![0xff]),
    ];
    let assignment = assignment(EVALUATE, calls::encode(&evaluate), vec![result.weights]);
    executor.send(&ExecutorCommand::RunItems {
        task: 3,
        assignment,
        inputs: blobs,
        items,
    });
    let reports = executor.until_end();
    assert_eq!(reports.last(), Some(&ExecutorReport::ItemsDone { task: 3 }));
    let outcomes = reports.into_iter().filter_map(|report| match report {
        ExecutorReport::Items { task: 3, outcomes } => Some(outcomes),
        _ => None,
    });
    let outcomes: Vec<ItemOutcome> = outcomes.flatten().collect();
    assert_eq!(
        outcomes
            .iter()
            .map(|outcome| outcome.index.0)
            .collect::<Vec<u32>>(),
        [4, 9, 2]
    );
    let score: Score = calls::decode(outcomes[0].result.as_ref().unwrap()).unwrap();
    assert!(
        score.total == 128 && score.correct > 12,
        "expected better than chance: {score:?}"
    );
    assert_eq!(outcomes[0].result, outcomes[1].result);
    assert!(
        !outcomes[2].result.as_ref().unwrap_err().cause.can_retry(),
        "an invalid chromosome must not be retryable"
    );
    assert!(executor.dismiss().success());
}

/// Two ranks in separate processes match a single rank bit for bit, and only rank 0 outputs files.
/// When one is killed, the other fails promptly with a retryable error and can train again.
#[test]
fn two_ranks_match_one_and_detect_a_lost_peer() {
    let (mut first, mut second) = (Executor::start(), Executor::start());
    let call = train_call(1000);
    first.send(&run_rank(&call, 1, 0, 1, 1, None));
    let (alone, _) = finished(&first.until_end());
    first.send(&run_rank(&call, 2, 0, 2, 2, None));
    second.send(&run_rank(&call, 1, 1, 2, 2, None));
    let (of_first, files) = finished(&first.until_end());
    let (of_second, no_files) = finished(&second.until_end());
    assert_eq!(
        (bits(&of_first), bits(&of_second)),
        (bits(&alone), bits(&alone))
    );
    assert_eq!((files.len(), no_files.len()), (1, 0));

    // Train long enough that the kill arrives before completion.
    let mut long = call.clone();
    long.recipe.epochs = 1000;
    first.send(&run_rank(&long, 3, 0, 2, 3, None));
    second.send(&run_rank(&long, 2, 1, 2, 3, None));
    while !matches!(first.next(), ExecutorReport::Progress { .. }) {}
    second.child.kill().unwrap();
    let begin = std::time::Instant::now();
    let reports = first.until_end();
    assert!(
        begin.elapsed() < Duration::from_secs(2),
        "{:?}",
        begin.elapsed()
    );
    assert!(
        matches!(reports.last(), Some(ExecutorReport::RankFailed { task: 3, error }) if error.cause.can_retry() && error.message.contains("rank 1 disconnected")),
        "{reports:?}"
    );
    // The survivor is ready for the next roster.
    first.send(&run_rank(&call, 4, 0, 1, 4, None));
    assert_eq!(bits(&finished(&first.until_end()).0), bits(&alone));
}

/// A stop command affects only the named task, even while a rank waits for its peers, and the
/// stopped task's files are removed.
#[test]
fn stops_only_the_named_task() {
    let mut executor = Executor::start();
    let call = train_call(1000);
    // The second rank never joins.
    executor.send(&run_rank(&call, 5, 0, 2, 5, None));
    executor.send(&ExecutorCommand::Stop { task: 4 });
    assert!(matches!(
        executor.next(),
        ExecutorReport::Log { task: 5, .. }
    ));
    let begin = std::time::Instant::now();
    executor.send(&ExecutorCommand::Stop { task: 5 });
    let reports = executor.until_end();
    assert!(
        begin.elapsed() < Duration::from_secs(2),
        "{:?}",
        begin.elapsed()
    );
    assert!(
        matches!(reports.last(), Some(ExecutorReport::RankFailed { task: 5, error }) if error.cause.can_retry()),
        "{reports:?}"
    );
    // A later task with a different ID runs to completion.
    executor.send(&run_rank(&call, 6, 0, 1, 6, None));
    finished(&executor.until_end());
    assert!(!executor.scratch.path().join("task-5").exists());
}

/// An executor exits on EOF of its parent-exit pipe, even mid-training with its socket open.
#[test]
fn exits_with_its_agent() {
    let mut executor = Executor::start();
    let mut call = train_call(1000);
    call.recipe.epochs = 1000;
    executor.send(&run_rank(&call, 1, 0, 1, 7, None));
    while !matches!(executor.next(), ExecutorReport::Progress { .. }) {}
    drop(executor.lifeline.take());
    assert!(!executor.child.wait().unwrap().success());
}

/// Started by hand, without the agent's socket and pipe, the executor fails with a message that
/// points to `evoring-worker`.
#[test]
fn explains_how_it_is_started() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_evoring-executor-torch"));
    let null = |child_fd| FdMapping {
        parent_fd: OwnedFd::from(std::fs::File::open("/dev/null").unwrap()),
        child_fd,
    };
    command.fd_mappings(vec![null(3), null(4)]).unwrap();
    let output = command
        .args(["--slot", "0", "--scratch", "."])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && message.contains("evoring-worker"),
        "{message}"
    );
}
