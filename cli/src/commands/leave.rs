//! `evoring leave`: removes this machine from its cluster.

use super::access::{drain_worker, until_idle};
use super::group::remove_member;
use super::machines::machine_folder;
use super::signals::Signals;
use super::{Context, service};
use crate::args::machines::LeaveArgs;
use crate::client::{Client, LONG_TIMEOUT};
use crate::exit::{Exit, Failure};
use crate::local::{Machine, StateDir};
use crate::output::{print, print_json, print_stderr};
use crate::upload::Upload;
use evoring_protocol::client::ClientRequest;
use evoring_protocol::{Digest, Role, WorkerId};
use rustix::process::{Signal, kill_process};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Timeout for the machine's processes to exit. Executors are killed at once; a coordinator first
/// transfers leadership.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval for polling whether this machine's coordinator and workers have exited.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs `evoring leave`: drains and removes this machine, stops its processes, deletes its state.
pub(super) async fn leave(context: &Context, arguments: LeaveArgs) -> Result<Exit, Failure> {
    let folder = machine_folder(arguments.dir.as_ref())?;
    let Some(machine) = Machine::read(&folder)? else {
        return Err(Failure::usage(format!(
            "this machine belongs to no cluster: no state in {} (use --dir for another directory)",
            folder.display()
        )));
    };
    let mut client = Client::new(machine.access(&folder)?, LONG_TIMEOUT);
    let is_last = match &machine.coordinator {
        Some(own) => {
            let view = client.cluster().await?;
            let others = view.members.iter().filter(|it| it.name != machine.name);
            let others: Vec<String> = others.map(|it| it.address.clone()).collect();
            let is_last = others.is_empty();
            if is_last && !arguments.last {
                return Err(Failure::new(
                    Exit::Refused,
                    format!(
                        "the coordinator at {own} is the cluster's only one: add another first (`evoring token --role coordinator`), or use --last to destroy the cluster with its jobs and results"
                    ),
                ));
            }
            if !is_last {
                // Use the other coordinators, since the local one is about to be removed.
                let access = machine.access_by(&folder, others)?;
                client = Client::new(access, LONG_TIMEOUT);
            }
            is_last
        }
        None => false,
    };
    if !is_last {
        let mut signals = Signals::new()?;
        tokio::select! {
            biased;
            exit = signals.next() => {
                let name = &machine.name;
                print_stderr(format_args!("evoring: {name} has not left; resume scheduling with `evoring drain {name} --undo`"));
                return Ok(exit);
            }
            gone = decommission(&mut client, &machine, &folder) => gone?,
        }
    }
    service::remove(&folder)?;
    stop(&folder).await?;
    if !is_last {
        revoke(&mut client, &machine).await;
    }
    client.close().await;
    std::fs::remove_dir_all(&folder).map_err(|error| Failure::local(folder.display(), error))?;
    let name = &machine.name;
    match context.style.json {
        true => print_json(&serde_json::json!({ "machine": name, "left": true }))?,
        false => print(&format!(
            "{name} has left its cluster, and {} is removed\n",
            folder.display()
        ))?,
    }
    Ok(Exit::Ok)
}

/// Drains the worker, copies this machine's blobs to the other coordinators, and removes its
/// coordinator from the group.
async fn decommission(
    client: &mut Client,
    machine: &Machine,
    folder: &Path,
) -> Result<(), Failure> {
    if machine.slots + machine.gpus > 0 {
        let worker = WorkerId::new(&machine.name);
        let worker = worker.map_err(|error| Failure::usage(error.to_string()))?;
        drain_worker(client, &worker, true).await?;
        until_idle(client, &worker).await?;
    }
    for blob in blobs(folder) {
        client.store(&Upload::from_file(&blob)?).await?;
    }
    let view = client.cluster().await?;
    let own = view.members.iter().find(|it| it.name == machine.name);
    match own.filter(|_| machine.coordinator.is_some()) {
        Some(own) => remove_member(client, own.id, &own.name, true).await,
        None => Ok(()),
    }
}

/// Lists the blob files of this machine's coordinator; none if the cluster uses a shared store.
fn blobs(folder: &Path) -> Vec<PathBuf> {
    let places = std::fs::read_dir(folder.join("blobs").join(Digest::BLOB_DIR));
    let places = places.into_iter().flatten().flatten();
    let files = places.flat_map(|place| std::fs::read_dir(place.path()).into_iter().flatten());
    let is_blob = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str());
        name.is_some_and(|name| name.parse::<Digest>().is_ok())
    };
    files
        .flatten()
        .map(|file| file.path())
        .filter(is_blob)
        .collect()
}

/// Revokes the machine's certificates, including any copies. Self-issued certificates may be
/// unknown to the cluster; their keys are deleted with the directory.
async fn revoke(client: &mut Client, machine: &Machine) {
    let name = || machine.name.clone();
    let request = |role| ClientRequest::Revoke { role, name: name() };
    if machine.coordinator.is_some() {
        for role in [Role::Worker, Role::Coordinator] {
            let _ = client.request(&request(role)).await;
        }
    }
    // Revoke the client's own certificate last: the connection may close before the reply arrives.
    let own = client.identity().peer().role;
    let _ = client.try_request(&request(own)).await;
}

/// Stops the `evoring init` or `evoring join` process that runs this machine, and waits for it.
async fn stop(folder: &Path) -> Result<(), Failure> {
    let began = Instant::now();
    if let Some(holder) = StateDir::holder(folder) {
        // Signal only once, since a second signal forces an unclean exit. The process may already
        // have exited.
        let _ = kill_process(holder, Signal::TERM);
    }
    while StateDir::is_in_use(folder) {
        if began.elapsed() >= STOP_TIMEOUT {
            return Err(Failure::new(
                Exit::Local,
                format!(
                    "{} is still in use after {} s: stop `evoring init` or `evoring join` on this machine and try again",
                    folder.display(),
                    STOP_TIMEOUT.as_secs()
                ),
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
