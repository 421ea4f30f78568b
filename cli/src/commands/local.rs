//! `evoring local`: runs a local cluster in the foreground.

use super::signals::Signals;
use super::start::{StartTimeouts, form_group};
use super::{Context, suggest_dir_option};
use crate::args::LocalArgs;
use crate::client::{Client, LONG_TIMEOUT};
use crate::exit::{Exit, Failure};
use crate::local::registry::{StartedBy, new_cluster_dir, register_if_possible, state_dir};
use crate::local::{
    Binaries, ClusterEvent, ClusterSize, LocalCluster, LocalCoordinator, StateDir, Stop, group,
};
use crate::output::{print, print_json, print_stderr};
use std::path::Path;

/// Runs the cluster until a signal arrives or a process crashes too often.
pub(super) async fn local(context: &Context, arguments: LocalArgs) -> Result<Exit, Failure> {
    let mut signals = Signals::new()?;
    let binaries = Binaries::beside_this_program(1, arguments.cluster.workers)?;
    let state = state_dir();
    let (root, is_fresh) = match &arguments.cluster.dir {
        Some(dir) => (dir.clone(), false),
        None => (
            new_cluster_dir(
                state.as_ref().map_err(suggest_dir_option)?,
                StartedBy::Local,
            ),
            true,
        ),
    };
    let size = arguments.cluster.size();
    let mut cluster = LocalCluster::start(&binaries, StateDir::open(&root)?, size, arguments.http)?;
    let file = cluster.folder().cluster_file();
    let registration = register_if_possible(state, &file, StartedBy::Local);
    let coordinators = cluster.coordinators().to_vec();
    let mut client = Client::new(cluster.access()?, LONG_TIMEOUT);
    let begin = async {
        let note = |text: &str| print_stderr(format_args!("evoring: {text}"));
        form_group(&mut client, &coordinators, StartTimeouts::default(), note).await?;
        announce(context, &file, &coordinators, size)
    };
    let outcome = supervise(&mut cluster, &mut signals, begin).await;
    stop(&mut cluster, &mut signals).await;
    drop(registration);
    if is_fresh {
        print_stderr(format_args!(
            "evoring: cluster state kept in {} (resume with `evoring local --dir`, or delete it)",
            root.display()
        ));
    }
    // Ctrl-C is the documented way to stop this command.
    outcome.map(|exit| {
        if exit == Exit::Interrupted {
            Exit::Ok
        } else {
            exit
        }
    })
}

/// Runs the startup future `begin` and supervises the cluster until a signal arrives or the cluster
/// fails.
pub(super) async fn supervise(
    cluster: &mut LocalCluster,
    signals: &mut Signals,
    begin: impl Future<Output = Result<(), Failure>>,
) -> Result<Exit, Failure> {
    let mut begin = std::pin::pin!(begin);
    let mut has_begun = false;
    loop {
        tokio::select! {
            biased;
            exit = signals.next() => return Ok(exit),
            event = cluster.next_event() => match event {
                ClusterEvent::Child(event) => print_stderr(format_args!("evoring: {event}")),
                ClusterEvent::Lost { message } => print_stderr(format_args!("evoring: {message}")),
                ClusterEvent::Broken { message } => return Err(Failure::new(Exit::Unreachable, message)),
            },
            begun = &mut begin, if !has_begun => {
                begun?;
                has_begun = true;
            }
        }
    }
}

fn announce(
    context: &Context,
    file: &Path,
    coordinators: &[LocalCoordinator],
    size: ClusterSize,
) -> Result<(), Failure> {
    if context.style.json {
        return print_json(&serde_json::json!({
            "cluster": file, "workers": size.workers, "slots_per_worker": size.slots_per_worker,
            "coordinators": coordinators.len(),
        }));
    }
    let mut text = format!("cluster file: {}\n", file.display());
    if coordinators.len() > 1 {
        let names = coordinators.iter().map(|one| match group::announced(one) {
            Some(address) => format!("{} at {address}", one.name),
            None => format!("{} (not running)", one.name),
        });
        let names: Vec<String> = names.collect();
        text.push_str(&format!("coordinators: {}\n", names.join(", ")));
    }
    text.push_str(
        "other commands find this cluster automatically, or with --cluster; Ctrl-C stops it\n",
    );
    print(&text)
}

/// Stops a local cluster's processes gracefully; a second signal kills them.
pub(super) async fn stop(cluster: &mut LocalCluster, signals: &mut Signals) {
    cluster.request_stop(Stop::Graceful);
    tokio::select! {
        () = cluster.wait_stopped() => return,
        _ = signals.next() => {}
    }
    cluster.request_stop(Stop::Now);
    cluster.wait_stopped().await;
}
