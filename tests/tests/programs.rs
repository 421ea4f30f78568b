//! Unmodified user programs run on a cluster, survive process failures and leave nothing behind.
//!
//! Covers shell scripts, the Python package's test suite, three optimization libraries and a
//! PyTorch script. Misbehaving programs are tested with their kernel.

mod sandbox;
mod verify;

use evoring_tests::binaries;
use evoring_tests::cluster::{Cluster, exclusive, kill, wait_for};
use evoring_tests::process::Process;
use evoring_tests::python::python;
use rustix::process::Signal;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

fn stdout_of(output: &Output) -> String {
    let said = String::from_utf8_lossy(&output.stderr);
    let told = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{}: {told}\n{said}", output.status);
    told.into_owned()
}

/// Reads `results.jsonl`, which has one value per item.
fn results(folder: &Path) -> Vec<Value> {
    let lines = std::fs::read_to_string(folder.join("results.jsonl")).expect("results");
    let lines = lines
        .lines()
        .map(|line| serde_json::from_str(line).expect("JSON"));
    lines.collect()
}

/// Returns a Python command that uses this checkout's package and the binaries under test.
fn with_package(python: &Path, state: &Path) -> Command {
    let mut command = Command::new(python);
    command
        .env("PYTHONPATH", root().join("python"))
        .env("EVORING", binaries::binary("evoring"))
        .env("XDG_STATE_HOME", state);
    command
}

/// `map` runs a program for each item of an array or file and returns the results in order, with
/// output files. A missing program fails the job promptly and is named in the error.
#[test]
fn a_program_processes_every_item() {
    let _alone = exclusive();
    let cluster = Cluster::start(2);
    let out = cluster.scratch().join("out");
    let empty = cluster.scratch().join("empty");
    std::fs::create_dir(&empty).expect("create a directory");
    let options = ["--workdir", text(&empty), "--out", text(&out), "--"];
    let script = "echo $(( {} * 2 )); test {} = 7 && echo seven > $EVORING_OUTPUT/it; true";
    let map = |first: &[&str], program: &[&str]| cluster.run(&[first, &options, program].concat());
    stdout_of(&map(&["map", "--array", "1-300"], &["sh", "-c", script]));
    let found = results(&out);
    assert_eq!(found.len(), 300);
    for (number, line) in (1..).zip(&found) {
        assert_eq!(
            (&line["item"], &line["value"]),
            (&number.into(), &(2 * number).into())
        );
    }
    let file = found[6]["files"][0].as_str().expect("a file");
    assert_eq!(
        std::fs::read_to_string(out.join(file)).expect("read the output file"),
        "seven\n"
    );

    let items = cluster.scratch().join("items.jsonl");
    std::fs::write(&items, "\"a b\"\n[1,2]\n").expect("items");
    stdout_of(&map(&["map", "--each", text(&items)], &["sh", "-c", "cat"]));
    let values: Vec<Value> = results(&out)
        .iter()
        .map(|line| line["value"].clone())
        .collect();
    assert_eq!(values, [Value::from("a b"), serde_json::json!([1, 2])]);

    let output = map(&["map", "--array", "1-1000"], &["no-such-program"]);
    assert_eq!(output.status.code(), Some(1));
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("\"no-such-program\" was not found"), "{said}");
}

/// The Python package passes its test suite and runs unmodified DEAP, pymoo and Nevergrad searches.
/// It starts a cluster if there is none, and shuts it down afterwards.
#[test]
fn python_calls() {
    let _alone = exclusive();
    let state = tempfile::tempdir().expect("create a directory");
    let tests = root().join("python/tests");
    let Some(interpreter) = python("deap, pymoo, nevergrad", "the Python package") else {
        return;
    };
    let mut command = with_package(&interpreter, state.path());
    stdout_of(
        &command
            .args(["-m", "unittest"])
            .current_dir(&tests)
            .output()
            .expect("python"),
    );
    let examples = root().join("examples/programs");
    let mut command = with_package(&interpreter, state.path());
    let output = command.arg("libraries.py").current_dir(&examples).output();
    let said = stdout_of(&output.expect("python"));
    let expected = "DEAP: 20 of 20 ones\n";
    assert!(
        said.starts_with(expected) && said.contains("Nevergrad: [1. 1.]"),
        "{said}"
    );
    let clusters = std::fs::read_dir(state.path().join("evoring/clusters"));
    assert_eq!(clusters.map_or(0, Iterator::count), 0);
}

/// Reads the PIDs that the test's Python functions wrote to `file`.
fn pids(file: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// When a Python program is killed, its job is cancelled and its running calls are terminated, even
/// if its helper process is killed too and cannot notify the cluster.
#[test]
fn calls_are_cancelled_when_the_caller_dies() {
    let _alone = exclusive();
    let cluster = Cluster::start(2);
    let Some(interpreter) = python("json", "calls of a killed program") else {
        return;
    };
    for (job, kills_child) in [(1, false), (2, true)] {
        let file = cluster.scratch().join(format!("pids-{job}"));
        let program = format!(
            "import evoring, functions, os; pool = evoring.Executor({:?}); calls = [pool.submit(functions.forever, {:?}) for _ in range(2)]; print(pool._child.pid, flush=True); calls[0].result()",
            text(&root().join("python/tests")),
            text(&file)
        );
        let mut command = with_package(&interpreter, cluster.scratch());
        command
            .env("EVORING_CLUSTER", cluster.cluster_file())
            .current_dir(root().join("python/tests"))
            .args(["-c", &program])
            .stdout(Stdio::piped());
        let caller = Process::spawn(&mut command);
        let running = cluster.wait_for("two running calls", || {
            let running = pids(&file);
            (running.len() == 2).then_some(running)
        });
        if kills_child {
            let children = format!("/proc/{0}/task/{0}/children", caller.id());
            let children = std::fs::read_to_string(children).expect("children");
            for child in children.split_whitespace() {
                let child = child.parse().ok().and_then(rustix::process::Pid::from_raw);
                rustix::process::kill_process(child.expect("a number"), Signal::KILL)
                    .expect("kill the helper process");
            }
        }
        caller.signal(Signal::KILL);
        let view = cluster.wait_for_end(job);
        assert_eq!(view["status"], "cancelled", "{view}");
        let gone = || {
            let is_gone = |pid: &String| !Path::new("/proc").join(pid).exists();
            running.iter().all(is_gone).then_some(())
        };
        wait_for(gone).unwrap_or_else(|| panic!("processes {running:?} are still running"));
    }
}

/// Each of 100,000 calls returns exactly one correct result while the coordinator is killed several
/// times.
#[test]
fn calls_outlive_the_coordinator() {
    let _alone = exclusive();
    let cluster = Cluster::start(2);
    let Some(interpreter) = python("json", "calls while the coordinator is killed") else {
        return;
    };
    let program = format!(
        "import evoring, functions; pool = evoring.Executor({:?}); assert list(pool.map(functions.same, range(100_000))) == list(range(100_000)); pool.shutdown()",
        text(&root().join("python/tests"))
    );
    let mut command = with_package(&interpreter, cluster.scratch());
    command
        .env("EVORING_CLUSTER", cluster.cluster_file())
        .current_dir(root().join("python/tests"))
        .args(["-c", &program])
        .stderr(Stdio::piped());
    let caller = command.spawn().expect("python");
    let evaluated = || cluster.job(1)?["evaluated"].as_u64();
    for least in [1, 30_000, 60_000] {
        cluster.wait_for("answers", || evaluated().filter(|count| *count >= least));
        let process = cluster
            .coordinator_process()
            .and_then(rustix::process::Pid::from_raw);
        rustix::process::kill_process(process.expect("a coordinator"), Signal::KILL)
            .expect("kill the coordinator");
    }
    stdout_of(&caller.wait_with_output().expect("the caller exits"));
    assert_eq!(cluster.wait_for_end(1)["status"], "finished");
}

/// Returns the PID of a process's parent.
fn parent(process: &str) -> String {
    let stat =
        std::fs::read_to_string(format!("/proc/{process}/stat")).expect("read the process status");
    let (_, fields) = stat.rsplit_once(')').expect("a name");
    fields
        .split_whitespace()
        .nth(1)
        .expect("a parent")
        .to_owned()
}

/// Killing the executor or the agent under a running program loses no item, and terminates the
/// program's child processes.
#[test]
fn items_outlive_their_worker() {
    let _alone = exclusive();
    let cluster = Cluster::start(2);
    for kills_agent in [false, true] {
        let marker = cluster.scratch().join(format!("kills-agent-{kills_agent}"));
        let script = format!(
            "mkdir '{0}' 2>/dev/null && {{ sleep 600 & echo $! > '{0}/new'; mv '{0}/new' '{0}/pid'; wait; }}; echo $(( {{}} * 2 ))",
            marker.display()
        );
        let job = cluster.submit(&format!(
            "name = \"killed\"\nkind = \"map.command\"\n[program]\ncommand = [\"sh\", \"-c\", {script:?}]\n[items]\narray = \"1-50\"\n"
        ));
        let sleeper = cluster.wait_for("the first item", || {
            pids(&marker.join("pid")).into_iter().next()
        });
        let executor = parent(&parent(&sleeper));
        let victim = match kills_agent {
            true => parent(&executor),
            false => executor,
        };
        kill(victim.parse().expect("a number"));
        let view = cluster.wait_for_end(job);
        assert_eq!(view["status"], "finished", "{view}");
        let out = cluster.scratch().join(format!("results-{job}"));
        stdout_of(&cluster.run(&["fetch", &job.to_string(), text(&out)]));
        let values: Vec<Value> = results(&out)
            .iter()
            .map(|line| line["value"].clone())
            .collect();
        let expected: Vec<Value> = (1..=50).map(|item| Value::from(2 * item)).collect();
        assert_eq!(values, expected);
        let is_gone = || (!Path::new("/proc").join(&sleeper).exists()).then_some(());
        wait_for(is_gone).unwrap_or_else(|| panic!("process {sleeper} is still running"));
    }
}

/// Jobs with a million items can be cancelled promptly, whether running or queued, and the next job
/// then starts.
#[test]
fn jobs_of_a_million_items() {
    let _alone = exclusive();
    let cluster = Cluster::start(2);
    let text = "name = \"million\"\nkind = \"map.command\"\n[program]\ncommand = [\"sed\", \"-u\", \"s/.*/{\\\"value\\\": &}/\"]\nstart = \"once\"\n[items]\narray = \"1-1000000\"\n";
    let jobs = [1, 2, 3].map(|_| cluster.submit(text));
    let cancel = |job: u64| {
        stdout_of(&cluster.run(&["cancel", &job.to_string()]));
        assert_eq!(cluster.wait_for_end(job)["status"], "cancelled");
    };
    cancel(jobs[1]);
    for job in [jobs[0], jobs[2]] {
        cluster.wait_for("answers", || {
            let evaluated = cluster.job(job)?["evaluated"].as_u64();
            evaluated.filter(|count| *count > 1_000)
        });
        cancel(job);
    }
}

/// An unmodified PyTorch script trains on two ranks and rank 0's output is kept. One rank failure
/// restarts all ranks; a persistent failure fails the job with the program's error output.
#[test]
fn a_program_as_ranks() {
    let _alone = exclusive();
    let cluster = Cluster::start(2);
    let program = |script: &str| {
        format!(
            "name = \"ranks\"\nkind = \"train.command\"\n[program]\ncommand = [\"sh\", \"-c\", {script:?}]\n[train]\nranks = 2\n"
        )
    };
    let marker = cluster.scratch().join("marker");
    let fails_once = format!(
        "echo rank $RANK of $WORLD_SIZE at $MASTER_ADDR; test $RANK = 0 || test -e '{0}' || {{ touch '{0}'; exit 3; }}",
        marker.display()
    );
    let job = cluster.submit(&program(&fails_once));
    let view = cluster.wait_for_end(job);
    assert_eq!(view["status"], "finished", "{view}");
    assert_eq!(view["retries"], 1);
    let logs = stdout_of(&cluster.run(&["logs", &job.to_string()]));
    assert!(logs.contains("rank 1 of 2 at 127.0.0.1"), "{logs}");
    let job = cluster.submit(&program(
        "test $RANK = 0 || { echo no memory >&2; exit 1; }; sleep 60",
    ));
    let view = cluster.wait_for_end(job);
    let error = view["error"].as_str().unwrap_or_default();
    assert!(
        error.contains("rank 1") && error.contains("no memory"),
        "{view}"
    );

    let Some(interpreter) = python("torch", "examples/ddp.toml") else {
        return;
    };
    let example = std::fs::read_to_string(root().join("examples/ddp.toml")).expect("the example");
    let folder = root().join("examples");
    let example = example
        .replace("\"python3\"", &format!("{:?}", text(&interpreter)))
        .replace("workdir = \".\"", &format!("workdir = {:?}", text(&folder)));
    let view = cluster.wait_for_end(cluster.submit(&example));
    assert_eq!(view["status"], "finished", "{view}");
    let out = cluster.scratch().join("trained");
    stdout_of(&cluster.run(&["fetch", "latest", text(&out)]));
    assert!(out.join("files/0/model.pt").exists());
}

/// Runs a job file from `folder` on a temporary cluster and returns its report and results.
fn run_file(folder: &Path, file: &str) -> (Value, Vec<Value>) {
    let out = tempfile::tempdir().expect("create a directory");
    let state = out.path().join("state");
    std::fs::create_dir(&state).expect("create a directory");
    let mut command = Command::new(binaries::binary("evoring"));
    command
        .args(["run", file, "--json", "--out"])
        .arg(out.path().join("results"))
        .current_dir(folder)
        .env("XDG_STATE_HOME", state);
    stdout_of(&command.output().expect("evoring"));
    let folder = out.path().join("results");
    let report = std::fs::read_to_string(folder.join("report.json")).expect("a report");
    let report: Value = serde_json::from_str(&report).expect("JSON");
    (report["result"].clone(), results(&folder))
}

/// The example search with a program as fitness function finds both light and stiff springs.
#[test]
fn a_program_as_fitness() {
    let _alone = exclusive();
    let (result, lines) = run_file(&root().join("examples"), "evolve-program.toml");
    let best = result["best"].as_array().expect("solutions");
    let values = |at: usize| best[at]["values"].as_array().expect("values").clone();
    let value = |solution: usize, goal: usize| values(solution)[goal].as_f64().expect("a number");
    assert!(best.len() > 50 && value(0, 0) < 1.0 && value(best.len() - 1, 1) > 40_000.0);
    assert_eq!(lines.len(), 4_000);
}

/// Evaluations that report poor intermediate values are stopped early, and a search can be
/// warm-started from any number of earlier results. The program simulates eight epochs with the
/// genome as learning rate.
#[test]
fn searches_support_early_stopping_and_warm_start() {
    let _alone = exclusive();
    let folder = tempfile::tempdir().expect("create a directory");
    let write = |name: &str, text: &str| {
        std::fs::write(folder.path().join(name), text).expect("a file");
    };
    write(
        "train.py",
        r#"import json, sys
for line in sys.stdin:
    loss = 1.0
    for epoch in range(8):
        loss *= abs(1 - json.loads(line)["rate"])
        print(json.dumps({"intermediate": loss}), flush=True)
    print(json.dumps({"value": loss}), flush=True)
"#,
    );
    let job = |search: &str| {
        format!(
            "name = \"x\"\nkind = \"evolve.command\"\n[program]\ncommand = [\"python3\", \"train.py\"]\nstart = \"once\"\nworkdir = \".\"\n[genome]\nrate = {{ real = [0.0, 2.0] }}\n[search]\npopulation_size = 20\n{search}\n"
        )
    };
    write("first.toml", &job("evaluations = 3000"));
    let (_, lines) = run_file(folder.path(), "first.toml");
    let lines: Vec<String> = lines.iter().map(Value::to_string).collect();
    write("earlier.jsonl", &lines.join("\n"));
    write(
        "second.toml",
        &job("evaluations = 20\nwarm_start = \"earlier.jsonl\""),
    );
    let (_, lines) = run_file(folder.path(), "second.toml");
    let value = lines[0]["value"].as_f64();
    assert!(value.expect("a value") < 1e-9, "{}", lines[0]);
    write("third.toml", &job("evaluations = 100\nearly_stop = 2"));
    let (result, lines) = run_file(folder.path(), "third.toml");
    let ended = lines.iter().filter(|line| !line["stopped_early"].is_null());
    let ended = ended.count();
    assert!(
        (10..80).contains(&ended),
        "{ended} evaluations stopped early"
    );
    assert_eq!(result["stopped_early"], ended);
    assert_eq!(result["failed"], 0);
}
