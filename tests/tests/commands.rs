//! End-to-end tests of the inspection commands (`logs`, `plot`, `completions`) and the metrics.
//!
//! Their output for small jobs is compared with the events and artifacts. The rendering of plots
//! and tables is tested in `cli`.

use evoring_protocol::event::{Event, EventKind};
use evoring_tests::binaries;
use evoring_tests::cluster::{Cluster, ReproducibleArtifacts, exclusive, wait_for};
use evoring_tests::images;
use evoring_tests::job::PruneJob;
use evoring_tests::process::{Process, http_body};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Output, Stdio};

/// All commands in docs/cli.md except `completions`.
const COMMANDS: [&str; 12] = [
    "run", "local", "submit", "jobs", "show", "explain", "logs", "cancel", "fetch", "plot",
    "events", "workers",
];

/// A search that runs longer than any test.
const LONG_JOB: &str = r#"name = "long"
kind = "evolve.function"
seed = 1

[function]
name = "sphere"
dimensions = 3
delay_ms = 10

[search]
population_size = 10
generations = 10_000
"#;

/// Asserts that a command succeeded and returns its standard output.
fn stdout_of(output: &Output) -> String {
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}: {said}", output.status);
    String::from_utf8(output.stdout.clone()).expect("UTF-8")
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

fn json(file: &Path) -> Value {
    let bytes = std::fs::read(file).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
    serde_json::from_slice(&bytes).unwrap_or_else(|e| panic!("{}: {e}", file.display()))
}

/// Writes a synthetic dataset and submits a small job on it.
fn submit(cluster: &Cluster) -> u64 {
    let place = cluster.scratch().join("images");
    images::write(&place);
    cluster.submit(&images::job(&place))
}

/// Returns the worker and expected start log line of every rank in the events' rosters.
fn rank_start_lines(events: &[Event]) -> BTreeSet<(String, String)> {
    let rosters = events.iter().filter_map(|event| match &event.kind {
        EventKind::RosterCommitted {
            stage,
            members,
            resume_step,
            ..
        } => Some((stage, members, resume_step)),
        _ => None,
    });
    rosters
        .flat_map(|(stage, members, step)| {
            let size = members.len();
            members.iter().enumerate().map(move |(rank, (worker, _))| {
                let line = format!("{stage}: rank {rank} of {size} starts at step {step}");
                (worker.to_string(), line)
            })
        })
        .collect()
}

/// `logs` shows the coordinator's lines and each worker's lines under its name, as text and as
/// JSON. With `-f` it prints the same and exits when the job completes.
#[test]
fn logs_show_each_workers_output() {
    let _alone = exclusive();
    let cluster = Cluster::start(2);
    let job = submit(&cluster);
    let followed = stdout_of(&cluster.run(&["logs", "latest", "-f"]));
    let view = cluster.job(job).expect("a view");
    assert_eq!(view["status"], "finished", "{view}\n{}", cluster.logs());

    let number = job.to_string();
    let printed = stdout_of(&cluster.run(&["logs", &number]));
    assert_eq!(followed, printed, "-f must neither drop nor repeat lines");
    let lines: Vec<Value> = stdout_of(&cluster.run(&["logs", &number, "--json"]))
        .lines()
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect();
    let field = |line: &Value, name: &str| line[name].as_str().unwrap_or("-").to_owned();
    let as_text = |line: &Value| {
        let [time, worker, text] = ["time", "worker", "text"].map(|name| field(line, name));
        format!("{time} {worker:<4} {text}\n")
    };
    assert_eq!(printed, lines.iter().map(as_text).collect::<String>());

    let (of_workers, of_coordinator): (Vec<&Value>, Vec<&Value>) =
        lines.iter().partition(|line| line["worker"].is_string());
    let said: BTreeSet<_> = of_workers
        .iter()
        .map(|line| (field(line, "worker"), field(line, "text")))
        .collect();
    let expected = rank_start_lines(&cluster.events().expect("events"));
    let workers: BTreeSet<&str> = expected.iter().map(|(worker, _)| worker.as_str()).collect();
    assert_eq!(workers, BTreeSet::from(["w1", "w2"]), "{expected:?}");
    assert!(said.is_superset(&expected), "{said:?} lacks {expected:?}");
    let done: Vec<String> = of_coordinator
        .iter()
        .map(|line| field(line, "text"))
        .filter(|text| text.starts_with("stage ") || text == "finished")
        .collect();
    let stages = ["train", "search", "finetune", "evaluate"];
    let mut story: Vec<String> = stages
        .iter()
        .flat_map(|stage| ["started", "completed"].map(|what| format!("stage {stage} {what}")))
        .collect();
    story.push("finished".to_owned());
    assert_eq!(done, story);
}

/// `plot` matches the job's artifacts and renders the same from the cluster as from a fetched
/// directory. It reports an error for a job that has no results yet.
#[test]
fn plots_show_the_results() {
    let _alone = exclusive();
    let cluster = Cluster::start(1);
    let job = submit(&cluster);
    let view = cluster.wait_for_end(job);
    assert_eq!(view["status"], "finished", "{view}\n{}", cluster.logs());
    let job = job.to_string();
    let fetched = cluster.scratch().join("fetched");
    stdout_of(&cluster.run(&["fetch", &job, text(&fetched)]));
    let model = json(&fetched.join("model.json"));
    let report = json(&fetched.join("report.json"));
    let population = json(&fetched.join("population.json"));
    let generations = population["generations"].as_array().expect("generations");
    let expected = [
        (
            "fitness",
            vec![
                "tiny: fitness".to_owned(),
                format!("; {} generations, ", generations.len()),
                "best of the generation".to_owned(),
            ],
        ),
        (
            "pareto",
            vec![
                "tiny: size and accuracy".to_owned(),
                format!(
                    "{} parameters, ",
                    thousands(&report["result"]["winner"]["parameters"])
                ),
                "Pareto front".to_owned(),
            ],
        ),
        (
            "filters",
            vec![
                "tiny: filters".to_owned(),
                format!(
                    "lenet: {} of {} parameters kept",
                    thousands(&model["parameters"]),
                    thousands(&model["full_parameters"])
                ),
                format!("convolution: {} of 20 filters kept", kept(&model)),
            ],
        ),
    ];
    for (what, texts) in expected {
        let [of_job, of_folder] = [job.as_str(), text(&fetched)].map(|source| {
            let file = cluster.scratch().join("picture.svg");
            let arguments = ["plot", source, "--name", what, "-o", text(&file), "--json"];
            let reply = stdout_of(&cluster.run(&arguments));
            let reply: Value = serde_json::from_str(&reply).expect("JSON");
            assert_eq!(reply["file"], text(&file));
            std::fs::read_to_string(&file).expect("read the plot")
        });
        let name = format!("{what}.svg");
        let made = std::fs::read_to_string(fetched.join(&name)).expect("read the plot");
        assert!(of_job == of_folder && of_job == made, "{what} differs");
        assert!(
            of_job.starts_with("<svg") && of_job.trim_end().ends_with("</svg>"),
            "{what} is not a complete SVG document"
        );
        for text in texts {
            assert!(of_job.contains(&text), "{what} lacks {text:?}:\n{of_job}");
        }
        // Without --name, the file name selects the plot.
        let file = cluster.scratch().join(&name);
        stdout_of(&cluster.run(&["plot", "latest", "-o", text(&file)]));
        assert_eq!(std::fs::read_to_string(&file).expect("read the plot"), made);
    }

    let large = PruneJob {
        ranks: "4",
        ..PruneJob::default()
    };
    let queued = cluster.submit(&large.text()).to_string();
    let file = cluster.scratch().join("none.svg");
    let refused = cluster.run(&["plot", &queued, "-o", text(&file)]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert_eq!(refused.status.code(), Some(4), "{said}");
    assert!(said.contains("nothing to draw yet"), "{said}");
    assert!(!file.exists(), "an empty plot was written");
}

/// Returns the number of filters remaining in the first convolution.
fn kept(model: &Value) -> usize {
    let layers = model["layers"].as_array().expect("layers");
    let first = layers.iter().find_map(|layer| layer["kept"].as_array());
    first.expect("a layer with filters").len()
}

/// Formats a count with thousands separators.
fn thousands(count: &Value) -> String {
    let mut text = count.as_u64().expect("a count").to_string();
    let mut at = text.len();
    while at > 3 {
        at -= 3;
        text.insert(at, ',');
    }
    text
}

/// Every shell's completion script contains every command, and the bash script completes commands
/// and options when loaded.
#[test]
fn completions_complete() {
    let script = |shell: &str| {
        let mut command = Command::new(binaries::binary("evoring"));
        command.args(["completions", shell]).stdin(Stdio::null());
        stdout_of(&command.output().expect("evoring starts"))
    };
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = script(shell);
        for word in COMMANDS.iter().chain(&["completions"]) {
            assert!(script.contains(word), "{shell}: no {word}");
        }
    }
    let bash = script("bash");
    let completed = |words: &[&str]| -> BTreeSet<String> {
        let ask = "eval \"$EVORING_SCRIPT\"\n\
            COMP_WORDS=(\"$@\"); COMP_CWORD=$(($# - 1))\n\
            function=$(complete -p evoring | sed 's/.*-F \\([^ ]*\\).*/\\1/')\n\
            \"$function\" evoring \"${COMP_WORDS[COMP_CWORD]}\" \"${COMP_WORDS[COMP_CWORD - 1]}\"\n\
            printf '%s\\n' \"${COMPREPLY[@]}\"";
        let mut command = Command::new("bash");
        command.args(["--norc", "-c", ask, "bash"]).args(words);
        let output = command.env("EVORING_SCRIPT", &bash).output();
        let printed = stdout_of(&output.expect("bash starts"));
        printed.lines().map(str::to_owned).collect()
    };
    let set = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
    let commands = completed(&["evoring", ""]);
    assert!(commands.is_superset(&set(&COMMANDS)), "{commands:?}");
    assert_eq!(completed(&["evoring", "can"]), set(&["cancel"]));
    assert_eq!(
        completed(&["evoring", "local", "--work"]),
        set(&["--workers"])
    );
}

/// The coordinator and agents serve exactly the metrics in docs/metrics.md, with the documented
/// types, and counters increase.
#[test]
fn metrics_are_those_documented() {
    let _alone = exclusive();
    let cluster = Cluster::start(2);
    let job = submit(&cluster);
    let view = cluster.wait_for_end(job);
    assert_eq!(view["status"], "finished", "{view}\n{}", cluster.logs());
    let document = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/metrics.md");
    let document = std::fs::read_to_string(document).expect("docs/metrics.md");
    let documented: BTreeSet<(&str, &str)> = document
        .lines()
        .filter_map(|line| {
            let (name, rest) = line.strip_prefix("| `evoring_")?.split_once('`')?;
            let kind = rest.strip_prefix(" | ")?.split(' ').next()?;
            Some((name.split('{').next()?, kind))
        })
        .collect();
    let announced = json(&cluster.dir().join("coordinator.json"));
    let workers = cluster.workers().expect("workers");
    let field = |value: &Value| value.as_str().expect("an address").to_owned();
    let pages_of = workers.iter().map(|worker| {
        let address = field(&worker["metrics"]);
        let address = address.trim_start_matches("http://");
        http_body(address.trim_end_matches("/metrics"), "/metrics")
    });
    cluster.submit(LONG_JOB);
    let of_coordinator = cluster.wait_for("the progress of a running job", || {
        let page = http_body(&field(&announced["http"]), "/metrics");
        // The two metrics are updated independently.
        let has = |name| page.contains(&format!("evoring_coordinator_{name}{{"));
        (has("job_progress") && has("owner_slots")).then_some(page)
    });
    let mut pages = vec![of_coordinator];
    pages.extend(pages_of);
    let served: BTreeSet<(&str, &str)> = pages
        .iter()
        .flat_map(|page| page.lines())
        .filter_map(|line| line.strip_prefix("# TYPE evoring_")?.split_once(' '))
        .collect();
    let is_of_gpus = |(name, _): &(&str, &str)| name.starts_with("worker_gpu_");
    let here = documented.into_iter().filter(|it| !is_of_gpus(it));
    assert_eq!(served, here.collect());
    let value = |page: &str, name: &str| -> f64 {
        let line = page.lines().find_map(|line| line.strip_prefix(name));
        let text = line.unwrap_or_else(|| panic!("{name} in {page}"));
        text.trim().parse().expect("a number")
    };
    let ended = "evoring_coordinator_jobs_completed_total{status=\"finished\"}";
    assert_eq!(value(&pages[0], ended), 1.0);
    for name in [
        "evoring_coordinator_items_dispatched_total",
        "evoring_coordinator_gang_starts_total",
    ] {
        assert!(value(&pages[0], name) > 0.0, "{name}");
    }
    // The scheduler may have assigned the work to either worker.
    for name in [
        "evoring_worker_items_succeeded_total",
        "evoring_worker_ranks_succeeded_total",
    ] {
        let sum: f64 = pages[1..].iter().map(|page| value(page, name)).sum();
        assert!(sum > 0.0, "{name}");
    }
}

/// `submit --follow` survives a restart of `evoring local` in the same directory, and the
/// Prometheus addresses do not change.
#[test]
fn follow_survives_a_restart() {
    let _alone = exclusive();
    let mut cluster = Cluster::start(1);
    let job = cluster.scratch().join("job.toml");
    std::fs::write(&job, LONG_JOB.replace("10_000", "20")).expect("a job file");
    let metrics = |cluster: &Cluster| {
        let announced = json(&cluster.dir().join("coordinator.json"));
        let worker = cluster.wait_for("the worker", || {
            let worker = cluster.workers()?.pop()?;
            (worker["connected"] == true).then_some(worker)
        });
        [announced["http"].clone(), worker["metrics"].clone()]
    };
    let before = metrics(&cluster);
    let file = cluster.cluster_file();
    let follower = Command::new(binaries::binary("evoring"))
        .args(["submit", text(&job), "--follow", "--cluster", text(&file)])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("evoring starts");
    cluster.wait_for("the search", || {
        (cluster.job(1)?["evaluated"].as_u64()? > 0).then_some(())
    });
    cluster.restart(|_| {});
    let followed = follower.wait_with_output().expect("the follower exits");
    stdout_of(&followed);
    assert_eq!(metrics(&cluster), before);
}

/// With two local clusters, both are listed, queries print which cluster they use, and mutating
/// commands require one to be selected by name, directory or cluster file. `--http` sets the
/// metrics address.
#[test]
fn two_local_clusters_are_distinguished() {
    let _alone = exclusive();
    let folder = tempfile::TempDir::new().expect("create a temporary directory");
    let command = |arguments: &[&str]| {
        let mut command = binaries::evoring(folder.path());
        command.args(arguments);
        command
    };
    let evoring = |arguments: &[&str]| command(arguments).output().expect("evoring starts");
    let port = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let http = port.local_addr().expect("the local address").to_string();
    drop(port);
    let places = ["x/first", "x/second"];
    let _clusters = places.map(|place| {
        let mut local = command(&["local", "--workers", "0", "--dir", place]);
        if place == places[0] {
            local.args(["--http", &http]);
        }
        local.stdout(Stdio::null()).stderr(Stdio::null());
        let process = Process::spawn(&mut local);
        let answers = || evoring(&["jobs", "--cluster", place]).status.success();
        wait_for(|| answers().then_some(())).expect("the cluster comes up");
        process
    });
    // Gauges are refreshed periodically, so they lag behind the first served request.
    let is_leader = || http_body(&http, "/metrics").contains("evoring_coordinator_is_leader 1");
    wait_for(|| is_leader().then_some(())).expect("the leader gauge is set");
    let listed = stdout_of(&evoring(&["cluster", "list"]));
    assert!(
        listed.contains("first") && listed.contains("second"),
        "{listed}"
    );

    let asked = evoring(&["jobs"]);
    assert!(stdout_of(&asked).contains("no jobs"));
    let said = String::from_utf8_lossy(&asked.stderr);
    assert!(
        said.contains("using cluster second; also running here: first"),
        "{said}"
    );
    let job = folder.path().join("job.toml");
    std::fs::write(&job, LONG_JOB).expect("a job file");
    let refused = evoring(&["submit", "job.toml"]);
    assert_eq!(refused.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("second, first"));
    for cluster in ["first", "x/first", "x/first/cluster.json"] {
        stdout_of(&evoring(&["submit", "job.toml", "--cluster", cluster]));
    }
    stdout_of(&evoring(&["cancel", "1-2", "latest", "--cluster", "first"]));
    let ended = stdout_of(&evoring(&[
        "jobs",
        "--status",
        "cancelled",
        "--cluster",
        "first",
    ]));
    assert_eq!(ended.lines().count(), 4, "{ended}");
    assert!(stdout_of(&evoring(&["jobs", "--cluster", "second"])).contains("no jobs"));
}

/// The artifacts of a cancelled job can be fetched, and its report records the cancellation.
#[test]
fn an_unfinished_job_can_be_fetched() {
    let _alone = exclusive();
    let cluster = Cluster::start(2);
    let job = cluster
        .submit(&PruneJob::for_fault_injection(900).text())
        .to_string();
    cluster.wait_for("the trained model", || {
        let view = cluster.json(&["show", &job])?;
        view["artifacts"].get("full.safetensors").map(drop)
    });
    stdout_of(&cluster.run(&["cancel", &job]));
    let fetched = cluster.scratch().join("fetched");
    stdout_of(&cluster.run(&["fetch", &job, text(&fetched)]));
    let report = json(&fetched.join("report.json"));
    assert_eq!(report["run"]["status"], "cancelled", "{report}");
    assert!(report["result"].is_null() && fetched.join("full.safetensors").exists());
}

/// `run` with three coordinators forms one group and produces the same artifacts as with a single
/// coordinator.
#[test]
fn run_with_several_coordinators() {
    let _alone = exclusive();
    let folder = tempfile::TempDir::new().expect("create a temporary directory");
    let place = folder.path().join("images");
    images::write(&place);
    let job = folder.path().join("job.toml");
    std::fs::write(&job, images::job(&place)).expect("a job file");
    let made = |coordinators: &str| {
        let [cluster, out] = ["cluster", "out"].map(|what| {
            let name = format!("{what}-{coordinators}");
            folder.path().join(name)
        });
        let run = binaries::evoring(folder.path())
            .args(["run", text(&job), "--coordinators", coordinators])
            .args(["--workers", "2", "--dir", text(&cluster)])
            .args(["--out", text(&out)])
            .output()
            .expect("evoring starts");
        stdout_of(&run);
        (cluster, ReproducibleArtifacts::read(&out))
    };
    let (cluster, of_three) = made("3");
    let knew = ["c1", "c2", "c3"].map(|name| {
        let file = cluster.join(name).join("events");
        let lines = std::fs::read_to_string(&file);
        let lines = lines.unwrap_or_else(|e| panic!("{}: {e}", file.display()));
        // The last line may be partially written.
        let mut events = lines
            .lines()
            .filter_map(|line| serde_json::from_str(line).ok());
        events.any(|event: Event| matches!(event.kind, EventKind::JobSubmitted { .. }))
    });
    assert_eq!(knew, [true; 3], "each coordinator has the job in its log");
    let (cluster, of_one) = made("1");
    assert!(
        !cluster.join("c1").exists(),
        "a single coordinator must not form a group"
    );
    of_three.assert_equals(&of_one, "three coordinators");
}
