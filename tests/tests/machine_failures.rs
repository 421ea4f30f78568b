//! Failures between machines lose no work, do not change results, and are reported with their
//! cause.
//!
//! As in `machines.rs`, each machine is a network namespace running the real binaries.

use evoring_tests::cluster::{exclusive, executors, wait_for};
use evoring_tests::images;
use evoring_tests::machines::Machines;
use evoring_tests::namespace::{fill, not_run};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fs;
use std::process::Command;

/// Writes a small training job with the given `ranks` and returns the file's path.
fn training(machines: &Machines, ranks: &str, epochs: u32) -> String {
    let place = machines.path("images");
    if !place.exists() {
        images::write(&place);
    }
    let train = format!("ranks = \"{ranks}\"\nepochs = {epochs}\ncheckpoint_steps = 50");
    let job = images::job(&place).replace("ranks = \"1..4\"\nepochs = 1", &train);
    let file = machines.path("job.toml");
    fs::write(&file, job).expect("a job file");
    file.display().to_string()
}

/// Returns a machine's worker as listed by `evoring workers`.
fn worker_of(machines: &mut Machines, machine: &str) -> Value {
    let workers = machines.json("gpu1", "evoring workers");
    let mut workers = workers.as_array().expect("a list").iter();
    let log = machines.log(machine);
    let is_its = |worker: &&Value| log.contains(worker["worker"].as_str().unwrap_or("?"));
    workers
        .find(is_its)
        .expect("the machine's worker is listed")
        .clone()
}

/// Waits until a job is training on `slots` slots.
fn wait_for_ranks(machines: &mut Machines, job: u64, slots: u64) {
    let trains = wait_for(|| {
        let view = machines.json("gpu1", &format!("evoring show {job}"));
        let trains = view["slots"] == slots && view["progress"].to_string().contains("loss");
        trains.then_some(())
    });
    trains.unwrap_or_else(|| panic!("{}", machines.json("gpu1", &format!("evoring show {job}"))));
}

/// `explain` names a straggler. A suspended rank and a one-way partition between two workers delay
/// training without changing its results: it resumes on the connected ranks, and `explain` names
/// the unreachable machine.
#[test]
fn partitioned_ranks_do_not_change_results() {
    let _alone = exclusive();
    let names = ["gpu1", "gpu2", "gpu3"];
    let Some(mut machines) = Machines::new("partitioned_ranks_do_not_change_results", &names)
    else {
        return;
    };
    machines.start("gpu1", "evoring init --no-worker");
    for machine in ["gpu2", "gpu3"] {
        machines.start(machine, "evoring join gpu1 --token evoring- --slots 1");
    }
    machines.wait_for_workers("gpu1", 2);
    let alone = training(&machines, "1..1", 20);
    machines.stdout_of("gpu1", &format!("evoring submit {alone} --follow"));
    let both = training(&machines, "1..2", 20);
    machines.stdout_of("gpu1", &format!("evoring submit {both}"));
    wait_for_ranks(&mut machines, 2, 2);
    let third = worker_of(&mut machines, "gpu3");
    let victim = Pid::from_raw(executors(&third)[0] as i32).expect("an executor");
    let signal = |signal| kill_process(victim, signal).expect("the executor is running");
    let slow = format!(
        "of {}) is a straggler",
        third["worker"].as_str().expect("a name")
    );
    let named = wait_for(|| {
        // Let the executor run only between polls, to make it a straggler.
        signal(Signal::STOP);
        let said = machines.stdout_of("gpu1", "evoring explain 2");
        signal(Signal::CONT);
        said.contains(&slow).then_some(())
    });
    assert!(
        named.is_some(),
        "{}",
        machines.stdout_of("gpu1", "evoring explain 2")
    );
    machines.network.cut_between("gpu2", "gpu3");
    signal(Signal::STOP);
    let explained = wait_for(|| {
        let said = machines.stdout_of("gpu1", "evoring explain 2");
        said.contains("multi-host training paused").then_some(said)
    });
    let explained = explained.expect("`explain` reports the unreachable machine");
    assert!(explained.contains("is UDP blocked?"), "{explained}");
    let [expected, made] = [1, 2].map(|job| machines.artifacts("gpu1", job));
    assert_eq!(made, expected);
    let events = machines.stdout_of("gpu1", "evoring events");
    assert!(
        events.contains("killed after a heartbeat timeout"),
        "{events}"
    );
}

/// Machines can connect by host name or IPv6 address, and reconnect when a name resolves to a new
/// address. Joining with a duplicate name is reported, as is running two agents from copies of one
/// state directory.
#[test]
fn host_names_are_resolved_again() {
    let _alone = exclusive();
    const TEST: &str = "host_names_are_resolved_again";
    let Some(mut machines) = Machines::new(TEST, &["gpu1", "gpu2", "gpu3"]) else {
        return;
    };
    let addresses = match machines.network.add_ipv6() {
        Ok(addresses) => addresses,
        Err(reason) => return not_run(TEST, &reason),
    };
    machines.set_host_names(&[("gpu1", addresses[0].into()), ("gpu2", addresses[1].into())]);
    machines.start(
        "gpu1",
        "evoring init --address gpu1:7400 --slots 1 --name one",
    );
    let twice = machines.run("gpu2", "evoring join gpu1 --token evoring- --name one");
    let said = String::from_utf8_lossy(&twice.stderr);
    assert!(said.contains("named one already exists"), "{said}");
    machines.start(
        "gpu2",
        "evoring join gpu1 --token evoring- --slots 1 --name two",
    );
    machines.wait_for_workers("gpu1", 2);
    machines.stdout_of("gpu1", "evoring token --role submitter");
    let login = format!("evoring login {} --token evoring-", addresses[0]);
    machines.stdout_of("gpu2", &login);
    let both = training(&machines, "2", 1);
    machines.stdout_of("gpu1", &format!("evoring submit {both} --follow"));

    let addresses = ["gpu1", "gpu2"].map(|name| (name, machines.network.address(name).into()));
    machines.set_host_names(&addresses);
    machines.network.remove_ipv6("gpu1");
    let is_back = |events: &str| {
        let mut joined = events.lines().filter(|line| line.contains("worker_joined"));
        joined.any(|line| line.contains("\"two\"")) && joined.any(|line| line.contains("\"two\""))
    };
    let back = wait_for(|| is_back(&machines.stdout_of("gpu1", "evoring events")).then_some(()));
    assert!(back.is_some(), "{}", machines.log("gpu2"));
    machines.wait_for_workers("gpu1", 2);

    let copy = Command::new("cp")
        .arg("-a")
        .args(["gpu2", "gpu3"].map(|name| machines.path(name)))
        .status();
    assert!(copy.expect("cp starts").success());
    machines.spawn("gpu3", "evoring join");
    let ended = machines.take("gpu2").wait();
    let said = machines.log("gpu2");
    assert!(
        !ended.success() && said.contains("two agents run as worker two"),
        "{said}"
    );
    machines.wait_for_workers("gpu1", 2);
}

/// A machine with a full disk does not fail the job, and the job's log names it.
#[test]
fn a_full_disk_does_not_fail_the_job() {
    let _alone = exclusive();
    let Some(mut machines) = Machines::new("a_full_disk_does_not_fail_the_job", &["gpu1", "gpu2"])
    else {
        return;
    };
    machines.start("gpu1", "evoring init --slots 1");
    machines.limit_disk("gpu2", 4 << 20);
    machines.start("gpu2", "evoring join gpu1 --token evoring- --slots 1");
    machines.wait_for_workers("gpu1", 2);
    fill(&machines.state_of("gpu2").join("filler"));
    let both = training(&machines, "1..2", 2);
    machines.stdout_of("gpu1", &format!("evoring submit {both} --follow"));
    let second = worker_of(&mut machines, "gpu2");
    let blamed = format!("worker {}: ", second["worker"].as_str().expect("a name"));
    let logs = machines.stdout_of("gpu1", "evoring logs 1");
    let is_why = |line: &str| line.contains(&blamed) && line.contains("No space left on device");
    assert!(logs.lines().any(is_why), "{logs}");
}
