//! Tests of multi-machine clusters: the commands in `docs/machines.md` work, training across
//! machines is bitwise reproducible despite lost ranks, and the first of three machines can be lost
//! permanently.
//!
//! Each machine is a network namespace with its own state directory, running the real binaries.

use evoring_tests::binaries::repository;
use evoring_tests::cluster::{exclusive, executors, kill, wait_for};
use evoring_tests::images;
use evoring_tests::machines::Machines;
use evoring_tests::namespace::not_run;
use evoring_tests::network::Cut;
use evoring_tests::process::Process;
use evoring_tests::python::python;
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::Stdio;

/// Every command in the guide works verbatim, apart from substituting addresses and the token.
#[test]
fn commands_in_the_guide_work() {
    let _alone = exclusive();
    let Some(mut machines) =
        Machines::new("commands_in_the_guide_work", &["gpu1", "gpu2", "laptop"])
    else {
        return;
    };
    let page = fs::read_to_string(repository().join("docs/machines.md")).expect("the guide");
    let lines: Vec<(&str, &str)> = page
        .lines()
        .filter_map(|line| line.split_once("$ "))
        .collect();
    assert!(lines.len() >= 8, "{lines:?}");
    for (machine, line) in lines {
        if line.starts_with("evoring init") || line.starts_with("evoring join") {
            machines.start(machine, line);
        } else {
            let said = machines.stdout_of(machine, line);
            if line == "evoring jobs" {
                assert!(
                    said.contains("shapes") && said.contains("finished"),
                    "{said}"
                );
            }
        }
    }
    assert!(machines.path("result/model.safetensors").exists());
}

/// Training with two ranks on each of two machines, one rank being killed, produces the same
/// artifacts as a single rank. Images present only on the first machine are transferred to the
/// second.
#[test]
fn two_machines_match_one_rank() {
    let _alone = exclusive();
    let Some(mut machines) = Machines::new("two_machines_match_one_rank", &["gpu1", "gpu2"]) else {
        return;
    };
    machines.start("gpu1", "evoring init --slots 2");
    machines.start("gpu2", "evoring join gpu1 --token evoring- --slots 2");
    machines.wait_for_workers("gpu1", 2);
    let place = machines.path("images");
    images::write(&place);
    let job = |ranks: &str| {
        let train = format!("ranks = \"{ranks}\"\nepochs = 15\ncheckpoint_steps = 50");
        images::job(&place).replace("ranks = \"1..4\"\nepochs = 1", &train)
    };
    for (name, ranks) in [("wide.toml", "3..4"), ("alone.toml", "1..1")] {
        fs::write(machines.path(name), job(ranks)).expect("a job file");
    }
    let wide = machines.path("wide.toml");
    machines.stdout_of("gpu1", &format!("evoring submit {}", wide.display()));
    // Remove the images, or the second machine would see them on the shared disk.
    fs::remove_dir_all(&place).expect("remove the images");
    let progress = |view: &Value| view["progress"].to_string();
    let victim = wait_for(|| {
        let view = machines.json("gpu1", "evoring show 1");
        let trains = view["slots"] == 4 && progress(&view).contains("loss");
        let workers = machines.json("gpu1", "evoring workers");
        let is_second = |worker: &&Value| {
            let name = worker["worker"].as_str().unwrap_or_default();
            machines.log("gpu2").contains(name)
        };
        let second = workers.as_array()?.iter().find(is_second)?;
        trains.then(|| executors(second)[0])
    });
    kill(victim.expect("training runs on four slots"));
    images::write(&place);
    machines.stdout_of(
        "gpu1",
        &format!(
            "evoring submit {} --follow",
            machines.path("alone.toml").display()
        ),
    );
    let [spread, alone] = [1, 2].map(|job| machines.artifacts("gpu1", job));
    assert!(spread.contains_key("model.safetensors"), "{spread:?}");
    assert_eq!(spread, alone);
    let view = machines.json("gpu1", "evoring show 1");
    assert!(view["retries"].as_u64() >= Some(1), "{view}");
    let log = machines.stdout_of("gpu1", "evoring logs 1");
    assert!(log.contains("resuming after step"), "{log}");
}

/// A minimal re-identification training job.
const REID: &str = r#"
name = "people"
kind = "reid.train"
[data]
set = "synthetic"
[encoder]
height = 16
width = 16
[train]
ranks = "1..4"
epochs = 1
steps_per_epoch = 4
num_identities = 4
num_instances = 4
num_views = 1
ghost_batch_size = 4
"#;

/// `reid.train` and `evolve.prune` produce the same artifacts with four ranks on two machines (3 +
/// 1 or 2 + 2) as with one rank. An unmodified PyTorch script also trains across both.
#[test]
fn any_spread_gives_the_same_bytes() {
    let _alone = exclusive();
    let Some(mut machines) = Machines::new("any_spread_gives_the_same_bytes", &["gpu1", "gpu2"])
    else {
        return;
    };
    machines.start("gpu1", "evoring init --slots 3");
    machines.start("gpu2", "evoring join gpu1 --token evoring- --slots 1");
    let place = machines.path("images");
    images::write(&place);
    let prune = images::job(&place);
    let digests = |machines: &mut Machines, text: &str, ranks: u32| {
        let file = machines.path("job.toml");
        let text = text.replace("ranks = \"1..4\"", &format!("ranks = {ranks}"));
        fs::write(&file, text).expect("a job file");
        machines.stdout_of(
            "gpu1",
            &format!("evoring submit {} --follow", file.display()),
        );
        let job = machines.json("gpu1", "evoring show latest")["job"].as_u64();
        machines.artifacts("gpu1", job.expect("a number"))
    };
    machines.wait_for_workers("gpu1", 2);
    // Pretrain the encoder only once, since that takes longer than the rest of the test.
    digests(&mut machines, &REID.replace("epochs = 1", "epochs = 0"), 1);
    machines.stdout_of("gpu1", "evoring fetch latest result");
    let learned = machines.path("result/model.safetensors");
    let reid = REID.replace("[encoder]", &format!("[encoder]\nweights = {learned:?}"));
    let [expected, spread] =
        [1, 4].map(|ranks| [&prune, &reid].map(|text| digests(&mut machines, text, ranks)));
    assert_eq!(spread, expected, "3 + 1 ranks");
    machines.start("gpu1", "evoring init --slots 2");
    machines.start("gpu2", "evoring join --slots 2");
    machines.wait_for_workers("gpu1", 2);
    assert_eq!(digests(&mut machines, &reid, 4), expected[1], "2 + 2 ranks");

    let Some(python) = python("torch", "examples/ddp.toml on two machines") else {
        return;
    };
    let examples = repository().join("examples");
    let example = fs::read_to_string(examples.join("ddp.toml")).expect("the example");
    let example = example
        .replace("\"python3\"", &format!("{python:?}"))
        .replace("\".\"", &format!("{examples:?}"))
        .replace("ranks = 2", "ranks = \"1..4\"");
    digests(&mut machines, &example, 3);
    machines.stdout_of("gpu1", "evoring fetch latest trained");
    assert!(machines.path("trained/files/0/model.pt").exists());
}

/// After the first of three coordinator machines is lost permanently, the others continue, hold all
/// its blobs and admit a new machine. Revoked machines are disconnected, and an exhausted token is
/// reported as such.
#[test]
fn the_first_machine_may_be_lost() {
    let _alone = exclusive();
    let names = ["gpu1", "gpu2", "gpu3", "gpu4"];
    let Some(mut machines) = Machines::new("the_first_machine_may_be_lost", &names) else {
        return;
    };
    machines.start("gpu1", "evoring init --slots 1");
    machines.stdout_of("gpu1", "evoring submit examples/machines.toml --follow");
    machines.stdout_of("gpu1", "evoring token --role coordinator");
    let token = machines.token.clone();
    for machine in ["gpu2", "gpu3"] {
        machines.token.clone_from(&token);
        machines.start(
            machine,
            "evoring join gpu1 --coordinator --token evoring- --slots 1",
        );
    }
    machines.wait_for_workers("gpu1", 3);
    // Blobs written before the other machines joined must be replicated too.
    let all = machines.blobs("gpu1");
    let copied = wait_for(|| (machines.blobs("gpu2").is_superset(&all)).then_some(()));
    assert!(copied.is_some() && !all.is_empty(), "{all:?}");

    machines.network.cut("gpu1", Cut::Both);
    drop(machines.take("gpu1"));
    machines.stdout_of("gpu2", "evoring fetch latest result");
    assert!(machines.path("result/model.safetensors").exists());
    machines.stdout_of("gpu3", "evoring submit examples/machines.toml --follow");

    let line = machines.stdout_of("gpu2", "evoring token --uses 1");
    let lost = machines.network.address("gpu1").to_string();
    assert!(!line.contains(&lost), "{line}");
    machines.start("gpu4", "evoring join gpu3 --token evoring- --name late");
    machines.wait_for_workers("gpu2", 3);
    drop(machines.take("gpu4"));
    fs::remove_dir_all(machines.path("gpu4")).expect("remove the state directory");
    let again = machines.run("gpu4", "evoring join gpu3 --token evoring-");
    let said = String::from_utf8_lossy(&again.stderr);
    assert!(said.contains("no uses left"), "{said}");

    machines.stdout_of("gpu2", "evoring token");
    machines.start("gpu4", "evoring join gpu3 --token evoring- --name later");
    machines.wait_for_workers("gpu2", 3);
    machines.stdout_of("gpu2", "evoring revoke later");
    let mut shut_out = machines.take("gpu4");
    assert!(!shut_out.wait().success());
    let said = machines.log("gpu4");
    assert!(said.contains("was revoked"), "{said}");
}

/// A named dataset needs to exist only on the submitting machine, and the job produces the same
/// model as when workers have it locally.
#[test]
fn named_datasets_are_uploaded() {
    let _alone = exclusive();
    let names = ["gpu1", "gpu2", "gpu3"];
    let Some(mut machines) = Machines::new("named_datasets_are_uploaded", &names) else {
        return;
    };
    machines.start("gpu1", "evoring init --no-worker");
    let join = "evoring join gpu1 --token evoring- --slots 2";
    machines.start("gpu2", &format!("EVORING_DATA=/nowhere {join}"));
    let job = r#"name = "named"
kind = "train.classify"
[data]
set = "fashion-mnist"
train_images = 640
validation_images = 200
[network]
input_size = [1, 28, 28]
layers = [{ type = "flatten" }, { type = "dense", units = 16 }, { type = "relu" }, { type = "dense", units = 10 }]
[train]
epochs = 1
batch_size = 64
shards = 2
"#;
    let file = machines.path("named.toml");
    fs::write(&file, job).expect("a job file");
    let file = file.display();
    machines.stdout_of("gpu1", &format!("evoring submit {file} --follow"));
    let sent = machines.artifacts("gpu1", 1);
    machines.stdout_of(
        "gpu3",
        &format!("evoring run {file} --workers 1 --out result"),
    );
    let model = fs::read(machines.path("result/model.safetensors")).expect("a model");
    let own = format!("\"{}\"", evoring_protocol::Digest::of(&model));
    assert_eq!(sent["model.safetensors"], own, "{sent:?}");
}

/// A machine that leaves releases its work, is removed from the cluster and deletes its state. The
/// first machine can leave too, but the last coordinator requires `--last`.
#[test]
fn machines_leave() {
    let _alone = exclusive();
    let names = ["gpu1", "gpu2", "gpu3"];
    let Some(mut machines) = Machines::new("machines_leave", &names) else {
        return;
    };
    machines.start("gpu1", "evoring init --slots 1");
    machines.start("gpu3", "evoring join gpu1 --token evoring- --slots 1");
    machines.stdout_of("gpu1", "evoring token --role coordinator");
    let join = "evoring join gpu1 --coordinator --token evoring- --slots 1";
    machines.start("gpu2", join);
    machines.wait_for_workers("gpu1", 3);
    let job = fs::read_to_string(repository().join("examples/machines.toml")).expect("a job");
    let file = machines.path("long.toml");
    fs::write(&file, job.replace("epochs = 2", "epochs = 20")).expect("a job file");
    machines.stdout_of("gpu1", &format!("evoring submit {}", file.display()));
    for machine in ["gpu3", "gpu1"] {
        let said = machines.stdout_of(machine, "evoring leave");
        assert!(said.contains("has left its cluster"), "{said}");
        assert!(!machines.path(machine).join("evoring/machine").exists());
        machines.take(machine).wait();
    }
    machines.wait_for_workers("gpu2", 1);
    let view = machines.json("gpu2", "evoring cluster status");
    assert_eq!(view["members"].as_array().map(Vec::len), Some(1), "{view}");
    machines.artifacts("gpu2", 1);
    machines.stdout_of("gpu2", "evoring fetch latest result");
    let refused = machines.run("gpu2", "evoring leave");
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("the cluster's only one"), "{said}");
    machines.stdout_of("gpu2", "evoring leave --last");
    let again = machines.run("gpu2", "evoring leave");
    let said = String::from_utf8_lossy(&again.stderr);
    assert!(said.contains("belongs to no cluster"), "{said}");
}

/// With an S3 blob store, two machines train on images from one of them and the model can be
/// fetched. No blobs are stored with the coordinator.
#[test]
fn files_in_an_object_store() {
    let _alone = exclusive();
    let test = "files_in_an_object_store";
    let Some(python) = python("moto.server, boto3", test) else {
        return;
    };
    let Some(mut machines) = Machines::new(test, &["gpu1", "gpu2"]) else {
        return;
    };
    let address = machines.network.address("gpu1");
    let variables = format!(
        "AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b AWS_DEFAULT_REGION=us-east-1 \
         AWS_ENDPOINT_URL=http://{address}:7480 AWS_ALLOW_HTTP=true"
    );
    let python = |machines: &Machines, arguments: &[&str]| {
        let mut command = machines.network.enter("gpu1", Path::new("env"));
        command
            .args(variables.split(' '))
            .arg(&python)
            .args(arguments);
        command.stdin(Stdio::null()).stderr(Stdio::null());
        command
    };
    let host = address.to_string();
    let mut server = python(&machines, &["-m", "moto.server", "-H", &host, "-p", "7480"]);
    let _server = Process::spawn(server.stdout(Stdio::null()));
    let ask = |machines: &Machines, what: &str| {
        let script = format!("import boto3; files = boto3.resource('s3').Bucket('files'); {what}");
        let output = python(machines, &["-c", &script]).output().expect("python");
        output.status.success().then_some(output.stdout)
    };
    wait_for(|| ask(&machines, "files.create()")).expect("a server");
    let with_store = format!("{variables} evoring");
    let url = "--blobs s3://files/evoring";
    machines.start("gpu1", &format!("{with_store} init --slots 1 {url}"));
    let join = "join gpu1 --token evoring- --slots 1";
    machines.start("gpu2", &format!("{with_store} {join}"));
    machines.wait_for_workers("gpu1", 2);
    let place = machines.path("images");
    images::write(&place);
    let file = machines.path("job.toml");
    fs::write(&file, images::job(&place)).expect("a job file");
    machines.stdout_of(
        "gpu1",
        &format!("evoring submit {} --follow", file.display()),
    );
    machines.stdout_of("gpu1", "evoring fetch latest result");
    assert!(machines.path("result/model.safetensors").exists());
    assert!(machines.blobs("gpu1").is_empty());
    let count = ask(
        &machines,
        "print(len(list(files.objects.filter(Prefix='evoring/sha256/'))))",
    );
    let count = String::from_utf8(count.expect("a list")).expect("a number");
    assert!(
        count.trim().parse::<usize>().is_ok_and(|count| count > 3),
        "{count}"
    );
}

/// Path of the library from Debian's `faketime` package.
const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1";

/// Machines with clocks hours behind or weeks ahead train together. A machine that is months behind
/// gets an error that points to its clock.
#[test]
fn clocks_may_be_off() {
    let _alone = exclusive();
    let test = "clocks_may_be_off";
    if !Path::new(FAKETIME).exists() {
        return not_run(
            test,
            &format!("{FAKETIME} is not there: ops/setup/setup.sh --deploy"),
        );
    }
    let Some(mut machines) = Machines::new(test, &["gpu1", "gpu2", "gpu3"]) else {
        return;
    };
    let off =
        |by: &str| format!("LD_PRELOAD={FAKETIME} FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME={by}");
    machines.start("gpu1", "evoring init --no-worker");
    for (machine, by) in [("gpu2", "-5h"), ("gpu3", "+20d")] {
        let join = "evoring join gpu1 --token evoring- --slots 1";
        machines.start(machine, &format!("{} {join}", off(by)));
    }
    machines.wait_for_workers("gpu1", 2);
    let job = fs::read_to_string(repository().join("examples/machines.toml")).expect("a job");
    let file = machines.path("together.toml");
    let job = job
        .replace("\"1..4\"", "2")
        .replace("epochs = 2", "epochs = 1");
    fs::write(&file, job).expect("a job file");
    let submit = format!("evoring submit {} --follow", file.display());
    machines.stdout_of("gpu1", &submit);
    drop(machines.take("gpu3"));
    fs::remove_dir_all(machines.path("gpu3")).expect("remove the images");
    let join = format!("{} evoring join gpu1 --token evoring-", off("-60d"));
    machines.spawn("gpu3", &join);
    let is_told = || {
        machines
            .log("gpu3")
            .contains("check the clocks of both machines")
    };
    assert!(
        wait_for(|| is_told().then_some(())).is_some(),
        "{}",
        machines.log("gpu3")
    );
}
