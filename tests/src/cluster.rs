//! A local cluster of real processes, driven through the CLI.

use crate::binaries;
use crate::namespace::{NamespaceUnavailable, with_tmpfs};
use crate::network::Network;
use crate::process::Process;
use evoring_protocol::event::{Event, EventKind};
use serde_json::Value;
use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Timeout for every wait on observable state; generous because test machines are slow and shared.
pub const TIMEOUT: Duration = Duration::from_secs(120);
/// Name of the network namespace that contains the workers and CLI commands.
pub const SHARED_NAMESPACE: &str = "others";
/// Name of the file that captures the output of `evoring local`.
const LOCAL_LOG: &str = "local.log";
/// Polling interval for observable state.
const POLL: Duration = Duration::from_millis(50);

/// Serializes cluster tests under `cargo test`, because a CPU-starved worker is declared lost. Under
/// nextest each test has its own process, and `.config/nextest.toml` limits the concurrency.
pub fn exclusive() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Kernels that the workers of a test cluster run for `evolve.prune`. Users' programs always run for real.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kernels {
    /// The built-in methods, on libtorch.
    Real,
    /// Fake kernels that sleep instead of computing (`evoring-executor-fake`).
    Fake,
    /// The same results as [`Kernels::Fake`], without the sleeps.
    FakeWithoutDelay,
}

/// An `evoring local`, stopped and reaped when dropped.
#[derive(Debug)]
pub struct Cluster {
    // Declared first so that it is dropped before the directory and the network.
    local: Process,
    dir: TempDir,
    size: Size,
    network: Option<Network>,
}

/// Number of coordinators and workers in a cluster.
#[derive(Debug, Clone, Copy)]
struct Size {
    coordinators: usize,
    workers: usize,
}

impl Cluster {
    /// Starts a coordinator and `workers` single-slot workers, and waits until all are ready.
    ///
    /// # Panics
    /// Panics if the cluster does not start.
    pub fn start(workers: usize) -> Self {
        Self::start_with_kernels(Kernels::Real, 1, workers)
    }

    /// Starts a group of coordinators and `workers` single-slot workers with fake kernels, and waits until every
    /// coordinator is a voter and every worker has an executor.
    ///
    /// # Panics
    /// If they do not come up.
    pub fn start_group(coordinators: usize, workers: usize) -> Self {
        Self::start_with_kernels(Kernels::Fake, coordinators, workers)
    }

    /// Like [`Cluster::start_group`], with a choice of kernels.
    ///
    /// # Panics
    /// Panics if the cluster does not start.
    pub fn start_with_kernels(kernels: Kernels, coordinators: usize, workers: usize) -> Self {
        let folder = temporary_dir();
        let mut command = Command::new(match kernels {
            Kernels::Real => binaries::binary("evoring"),
            Kernels::Fake | Kernels::FakeWithoutDelay => install_with_fake_kernels(folder.path()),
        });
        if kernels == Kernels::FakeWithoutDelay {
            command.env("EVORING_FAKE_NO_DELAY", "1");
        }
        let size = Size {
            coordinators,
            workers,
        };
        Self::start_by(command, folder, size, None)
    }

    /// Starts a coordinator and one worker with the given environment variables.
    ///
    /// # Panics
    /// Panics if the cluster does not start.
    pub fn start_with(variables: &[(&str, &str)]) -> Self {
        let mut command = Command::new(binaries::binary("evoring"));
        command.envs(variables.iter().copied());
        let size = Size {
            coordinators: 1,
            workers: 1,
        };
        Self::start_by(command, temporary_dir(), size, None)
    }

    /// Starts a cluster like [`Cluster::start_group`], with each coordinator in a network namespace
    /// named after it. All other processes, including CLI commands, run in [`SHARED_NAMESPACE`].
    ///
    /// # Errors
    /// Returns an error if the machine does not allow network namespaces.
    ///
    /// # Panics
    /// Panics if the cluster does not start.
    pub fn start_in_namespaces(
        coordinators: usize,
        workers: usize,
    ) -> Result<Self, NamespaceUnavailable> {
        let folder = temporary_dir();
        let names = coordinator_names(coordinators);
        let nodes = names.iter().map(String::as_str).chain([SHARED_NAMESPACE]);
        let network = Network::new(&nodes.collect::<Vec<_>>())?;
        let program = namespaced_binaries(folder.path(), &network, &names);
        let command = network.enter(SHARED_NAMESPACE, &program);
        let size = Size {
            coordinators,
            workers,
        };
        Ok(Self::start_by(command, folder, size, Some(network)))
    }

    /// Starts a cluster like [`Cluster::start_group`], with the state directory of `process` on a
    /// tmpfs of `bytes` that only the cluster's processes can see.
    ///
    /// # Errors
    /// Returns an error if the machine does not allow mount namespaces.
    ///
    /// # Panics
    /// Panics if the cluster does not start.
    pub fn start_on_small_disk(
        process: &str,
        coordinators: usize,
        workers: usize,
        bytes: u64,
    ) -> Result<Self, NamespaceUnavailable> {
        let folder = TempDir::new().expect("create a temporary directory");
        let disk = folder.path().join("cluster").join(process);
        std::fs::create_dir_all(&disk).expect("create the mount point");
        let command = with_tmpfs(&disk, bytes, &install_with_fake_kernels(folder.path()))?;
        let size = Size {
            coordinators,
            workers,
        };
        Ok(Self::start_by(command, folder, size, None))
    }

    fn start_by(
        mut evoring: Command,
        folder: TempDir,
        size: Size,
        network: Option<Network>,
    ) -> Self {
        let Size {
            coordinators,
            workers,
        } = size;
        let cluster = Self {
            local: spawn(&mut evoring, folder.path(), size),
            dir: folder,
            size,
            network,
        };
        if coordinators > 1 {
            cluster.wait_for_group();
        }
        cluster.wait_for(&format!("{workers} workers with executors"), || {
            let views = cluster.workers()?;
            let ready = views
                .iter()
                .filter(|w| w["connected"] == true && executors(w).iter().all(|p| *p != 0));
            (ready.count() == workers).then_some(())
        });
        cluster
    }

    /// Stops `evoring local`, calls `meanwhile` with the cluster directory, and restarts the
    /// cluster there.
    ///
    /// # Panics
    /// Panics if the cluster does not stop.
    pub fn restart(&mut self, meanwhile: impl FnOnce(&Path)) {
        self.local.signal(rustix::process::Signal::TERM);
        self.local.wait();
        meanwhile(&self.dir());
        let mut evoring = Command::new(binaries::binary("evoring"));
        self.local = spawn(&mut evoring, self.dir.path(), self.size);
    }

    /// Returns the output of `evoring local` since its last start.
    pub fn supervisor_log(&self) -> String {
        let log = self.dir.path().join(LOCAL_LOG);
        std::fs::read_to_string(log).unwrap_or_default()
    }

    /// Returns the cluster's state directory.
    pub fn dir(&self) -> PathBuf {
        self.dir.path().join("cluster")
    }

    /// Returns the state directory of a coordinator or worker, resolved in the cluster's mount
    /// namespace.
    pub fn dir_of(&self, process: &str) -> PathBuf {
        let seen = format!("/proc/{}/root", self.local.id());
        let folder = self.dir().join(process);
        Path::new(&seen).join(folder.strip_prefix("/").expect("an absolute path"))
    }

    /// Returns the names of the coordinators.
    pub fn coordinators(&self) -> Vec<String> {
        coordinator_names(self.size.coordinators)
    }

    /// Returns the network of a cluster started with [`Cluster::start_in_namespaces`].
    ///
    /// # Panics
    /// Panics if the cluster has no virtual network.
    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("a cluster with a network")
    }

    /// Signals `evoring local`, for example to suspend its restarting of dead processes.
    pub fn signal_supervisor(&self, signal: rustix::process::Signal) {
        self.local.signal(signal);
    }

    /// Returns a scratch directory for job files and results.
    pub fn scratch(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the path of the cluster file that CLI commands use to connect.
    pub fn cluster_file(&self) -> PathBuf {
        self.dir().join("cluster.json")
    }

    /// Runs a CLI command against this cluster and waits for it to exit.
    pub fn run(&self, arguments: &[&str]) -> Output {
        self.run_at(&self.cluster_file(), arguments)
    }

    /// Runs a CLI command with the given cluster file and waits for it to exit.
    pub fn run_at(&self, file: &Path, arguments: &[&str]) -> Output {
        let program = binaries::binary("evoring");
        let command = match &self.network {
            None => Command::new(program),
            Some(network) => network.enter(SHARED_NAMESPACE, &program),
        };
        output_of(command, file, arguments)
    }

    /// Runs a CLI command with `--json`. Returns `None` if it fails, for example while the
    /// coordinator is down.
    pub fn json(&self, arguments: &[&str]) -> Option<Value> {
        self.json_at(&self.cluster_file(), arguments)
    }

    /// Runs a command like [`Cluster::json`], with the given cluster file.
    pub fn json_at(&self, file: &Path, arguments: &[&str]) -> Option<Value> {
        let mut arguments = arguments.to_vec();
        arguments.push("--json");
        let output = self.run_at(file, &arguments);
        output
            .status
            .success()
            .then(|| serde_json::from_slice(&output.stdout).ok())
            .flatten()
    }

    /// Returns the output of `evoring workers --json`.
    pub fn workers(&self) -> Option<Vec<Value>> {
        self.json(&["workers"])?.as_array().cloned()
    }

    /// Submits a job file and returns the job ID.
    ///
    /// # Panics
    /// Panics if the job is rejected.
    pub fn submit(&self, text: &str) -> u64 {
        let output = self.try_submit(text);
        assert!(
            output.status.success(),
            "submit: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        let reply: Value =
            serde_json::from_slice(&output.stdout).expect("submit --json prints JSON");
        reply["job"].as_u64().expect("a job ID")
    }

    /// Submits a job file and returns the command's output, whether or not the job is accepted.
    pub fn try_submit(&self, text: &str) -> Output {
        let file = self.scratch().join("job.toml");
        std::fs::write(&file, text).expect("the job file is written");
        self.run(&["submit", file.to_str().expect("UTF-8"), "--json"])
    }

    /// Returns the output of `evoring show JOB --json`.
    pub fn job(&self, job: u64) -> Option<Value> {
        self.json(&["show", &job.to_string()])
    }

    /// Returns all events so far, or `None` while the coordinator is unreachable.
    pub fn events(&self) -> Option<Vec<Event>> {
        let output = self.run(&["events", "--json"]);
        let text = String::from_utf8(output.stdout).ok()?;
        output
            .status
            .success()
            .then(|| text.lines().map(parse_event).collect())
    }

    /// Polls `look` until it returns a value.
    ///
    /// # Panics
    /// Panics with the cluster's logs after [`TIMEOUT`].
    pub fn wait_for<T>(&self, what: &str, look: impl FnMut() -> Option<T>) -> T {
        match wait_for(look) {
            Some(seen) => seen,
            None => panic!(
                "timed out after {TIMEOUT:?} waiting for {what}\n{}",
                self.logs()
            ),
        }
    }

    /// Waits until the job reaches a terminal state and returns its view.
    pub fn wait_for_end(&self, job: u64) -> Value {
        self.wait_for(&format!("job {job} to complete"), || {
            self.job(job).filter(|view| {
                ["finished", "failed", "cancelled"].contains(&view["status"].as_str().unwrap_or(""))
            })
        })
    }

    /// Fetches the artifacts of a finished job that must be reproducible byte for byte.
    ///
    /// # Panics
    /// Panics if they cannot be fetched.
    pub fn reproducible_artifacts(&self, job: u64) -> ReproducibleArtifacts {
        let out = self.scratch().join(format!("out-{job}"));
        let output = self.run(&["fetch", &job.to_string(), out.to_str().expect("UTF-8")]);
        assert!(
            output.status.success(),
            "fetch: {}\n{}",
            String::from_utf8_lossy(&output.stderr),
            self.logs()
        );
        ReproducibleArtifacts::read(&out)
    }

    /// Returns the PID of the only coordinator, from its announcement file.
    pub fn coordinator_process(&self) -> Option<i32> {
        self.process_of("coordinator")
    }

    /// Returns the PID of the named coordinator, from its announcement file.
    pub fn process_of(&self, coordinator: &str) -> Option<i32> {
        let file = self.dir().join(format!("{coordinator}.json"));
        let text = std::fs::read_to_string(file).ok()?;
        let value: Value = serde_json::from_str(&text).ok()?;
        i32::try_from(value["process"].as_i64()?).ok()
    }

    /// Returns the tail of every log, for failure messages.
    pub fn logs(&self) -> String {
        let mut text = String::new();
        let folders = [self.scratch().to_owned(), self.dir()];
        let files = folders
            .iter()
            .filter_map(|f| std::fs::read_dir(f).ok())
            .flatten()
            .flatten();
        for path in files
            .map(|entry| entry.path())
            .filter(|p| p.extension().is_some_and(|e| e == "log"))
        {
            let log = std::fs::read_to_string(&path).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let tail = &lines[lines.len().saturating_sub(30)..];
            text.push_str(&format!("--- {}\n{}\n", path.display(), tail.join("\n")));
        }
        text
    }
}

/// Starts `evoring local` for a cluster in `folder`.
fn spawn(evoring: &mut Command, folder: &Path, size: Size) -> Process {
    let log = File::create(folder.join(LOCAL_LOG)).expect("a log file");
    evoring
        .args(["local", "--workers", &size.workers.to_string()])
        .args(["--coordinators", &size.coordinators.to_string(), "--dir"])
        .arg(folder.join("cluster"))
        // Keep test clusters out of the user's list of running clusters.
        .env("XDG_STATE_HOME", folder)
        .stdin(Stdio::null())
        .stdout(log.try_clone().expect("duplicate the log handle"))
        .stderr(log);
    Process::spawn(evoring)
}

/// Job artifacts that must be byte-identical across runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReproducibleArtifacts {
    /// Contents of `population.json`.
    pub population: Vec<u8>,
    /// Contents of `model.safetensors`.
    pub model: Vec<u8>,
    /// Raw bytes of the `result` object in `report.json`.
    pub result: Vec<u8>,
}

impl ReproducibleArtifacts {
    /// Reads the artifacts from a directory.
    ///
    /// # Panics
    /// Panics if an artifact is missing.
    pub fn read(folder: &Path) -> Self {
        let read = |name: &str| {
            std::fs::read(folder.join(name))
                .unwrap_or_else(|e| panic!("{}: {e}", folder.join(name).display()))
        };
        Self {
            population: read("population.json"),
            model: read("model.safetensors"),
            result: raw_result(&read("report.json")).to_vec(),
        }
    }

    /// Asserts that two runs produced identical artifacts.
    ///
    /// # Panics
    /// Panics with the name of the first artifact that differs.
    pub fn assert_equals(&self, other: &Self, what: &str) {
        assert!(
            self.population == other.population,
            "{what}: population.json differs"
        );
        assert!(
            self.result == other.result,
            "{what}: report.json's result differs:\n{}\n{}",
            String::from_utf8_lossy(&self.result),
            String::from_utf8_lossy(&other.result)
        );
        assert!(
            self.model == other.model,
            "{what}: model.safetensors differs"
        );
    }
}

/// Returns the raw bytes of the report's `result` value. Reserializing would hide differences in
/// whitespace, field order and number formatting.
fn raw_result(report: &[u8]) -> &[u8] {
    let whole: Value = serde_json::from_slice(report).expect("report.json is JSON");
    let key = b"\"result\":";
    let key_at = report.windows(key.len()).position(|bytes| bytes == key);
    let begin = key_at.expect("report.json has a result") + key.len();
    let mut values = serde_json::Deserializer::from_slice(&report[begin..]).into_iter::<Value>();
    let value = values
        .next()
        .expect("a value")
        .expect("a complete JSON value");
    assert_eq!(
        value, whole["result"],
        "the first `result` key is not the top-level one"
    );
    report[begin..begin + values.byte_offset()].trim_ascii()
}

/// Returns the coordinator names that `evoring local` assigns.
fn coordinator_names(count: usize) -> Vec<String> {
    match count {
        1 => vec!["coordinator".to_owned()],
        count => (1..=count).map(|number| format!("c{number}")).collect(),
    }
}

/// Runs an `evoring` command with the cluster file `file` and waits for it to exit.
pub fn run_at(file: &Path, arguments: &[&str]) -> Output {
    let command = Command::new(binaries::binary("evoring"));
    output_of(command, file, arguments)
}

fn output_of(mut command: Command, file: &Path, arguments: &[&str]) -> Output {
    // Pass `--cluster` first, since arguments after `--` go to the user program.
    command.arg("--cluster").arg(file).args(arguments);
    command.stdin(Stdio::null());
    command.output().expect("evoring starts")
}

/// Creates a temporary directory with a space in its name, to exercise path quoting.
fn temporary_dir() -> TempDir {
    let folder = tempfile::Builder::new().prefix("evoring tests ").tempdir();
    folder.expect("create a temporary directory")
}

/// Creates a copy of the installation in `folder` whose libtorch executor has fake kernels. Returns the path of
/// its `evoring`.
fn install_with_fake_kernels(folder: &Path) -> PathBuf {
    let programs = folder.join("programs");
    std::fs::create_dir(&programs).expect("create the directory");
    for (source, name) in [
        ("evoring", "evoring"),
        ("evoring-coordinator", "evoring-coordinator"),
        ("evoring-worker", "evoring-worker"),
        ("evoring-executor", "evoring-executor"),
        ("evoring-executor-fake", "evoring-executor-torch"),
    ] {
        // A binary looks for the others next to its resolved path, so a symbolic link would not work.
        let (source, target) = (binaries::binary(source), programs.join(name));
        if std::fs::hard_link(&source, &target).is_err() {
            // In a child process: a file that this one has open for writing while another test forks cannot be executed.
            let status = Command::new("cp").args([&source, &target]).status();
            assert!(status.expect("start cp").success(), "cannot copy {name}");
        }
    }
    programs.join("evoring")
}

/// Like [`install_with_fake_kernels`], with a wrapper that starts each coordinator in the network namespace of its
/// name.
fn namespaced_binaries(folder: &Path, network: &Network, coordinators: &[String]) -> PathBuf {
    let evoring = install_with_fake_kernels(folder);
    let program = binaries::binary("evoring-coordinator");
    let cases = coordinators.iter().map(|name| {
        let address = network.address(name);
        let entered = shell_words(&network.cross(name, &program));
        format!("    */{name}.json) listen={address}:0; enter() {{ exec {entered} \"$@\"; }} ;;\n")
    });
    let text = format!(
        r#"#!/bin/sh
# The announcement says which coordinator this is.
for argument; do
    case $argument in
{}    esac
done
# The same arguments, with another address to listen at.
previous=
for argument; do
    shift
    case $previous in --listen) set -- "$@" "$listen" ;; *) set -- "$@" "$argument" ;; esac
    previous=$argument
done
enter "$@"
"#,
        cases.collect::<String>()
    );
    let script = evoring.with_file_name("evoring-coordinator");
    // Writing through the hard link would overwrite the real binary.
    std::fs::remove_file(&script).expect("remove the link");
    std::fs::write(&script, text).expect("a script");
    std::fs::set_permissions(&script, Permissions::from_mode(0o755)).expect("an executable");
    evoring
}

/// Formats the command as quoted shell words.
fn shell_words(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let quoted = words.map(|word| {
        let word = word.to_str().expect("UTF-8");
        format!("'{}'", word.replace('\'', "'\\''"))
    });
    quoted.collect::<Vec<_>>().join(" ")
}

/// Polls `look` until it returns a value. Returns `None` after [`TIMEOUT`].
pub fn wait_for<T>(mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let begin = Instant::now();
    loop {
        if let Some(seen) = look() {
            return Some(seen);
        }
        if begin.elapsed() > TIMEOUT {
            return None;
        }
        std::thread::sleep(POLL);
    }
}

/// Returns the PIDs of a worker's executors.
pub fn executors(worker: &Value) -> Vec<i64> {
    worker["executors"]
        .as_array()
        .map(|a| a.iter().filter_map(Value::as_i64).collect())
        .unwrap_or_default()
}

/// Sends SIGKILL.
pub fn kill(process: i64) {
    let process = i32::try_from(process)
        .ok()
        .and_then(rustix::process::Pid::from_raw);
    let process = process.expect("a process id");
    rustix::process::kill_process(process, rustix::process::Signal::KILL)
        .expect("the process to kill is running");
}

fn parse_event(line: &str) -> Event {
    serde_json::from_str(line).unwrap_or_else(|e| panic!("events --json printed {line:?}: {e}"))
}

/// Returns the stage of a lease or roster event.
pub fn stage_of(kind: &EventKind) -> Option<&str> {
    match kind {
        EventKind::LeaseGranted { stage, .. }
        | EventKind::ItemsRetried { stage, .. }
        | EventKind::RosterCommitted { stage, .. }
        | EventKind::RosterBroken { stage, .. } => Some(stage),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Results that are equal as JSON but differ in whitespace, field order or number formatting
    // compare unequal.
    #[test]
    fn results_are_compared_as_bytes() {
        let report = |result: &str| {
            format!("{{\n\"format\": \"a\",\n\"result\": {result},\n\"run\": {{\"b\": 2}}\n}}\n")
        };
        let written = r#"{"x": 1.50, "y": [ ]}"#;
        assert_eq!(raw_result(report(written).as_bytes()), written.as_bytes());
        for other in [
            r#"{"x":1.50,"y":[]}"#,
            r#"{"y": [ ], "x": 1.50}"#,
            r#"{"x": 1.5, "y": [ ]}"#,
        ] {
            assert_ne!(raw_result(report(other).as_bytes()), written.as_bytes());
        }
    }
}
