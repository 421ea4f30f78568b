//! `evoring run`: runs one job on a temporary cluster.

use super::fetch;
use super::local::stop;
use super::signals::Signals;
use super::start::{StartTimeouts, form_group, wait_for_workers};
use super::submit::{job_exit_code, send};
use super::{Context, suggest_dir_option};
use crate::args::RunOptions;
use crate::artifacts::output_dir::OutputDir;
use crate::artifacts::report::RunMetadata;
use crate::artifacts::{FetchOutput, fetch as fetch_artifacts};
use crate::client::{Access, Client};
use crate::exit::{Exit, Failure};
use crate::follow::{Screen, follow};
use crate::job_file::JobFile;
use crate::local::registry::{StartedBy, new_cluster_dir, register_if_possible, state_dir};
use crate::local::{
    Binaries, CLUSTER_FILE, ChildEvent, ClusterEvent, ClusterSize, LocalCluster, LocalCoordinator,
    StateDir, Stop,
};
use crate::output::json::JobJson;
use crate::output::table::count;
use crate::output::{print_json, print_stderr};
use evoring_protocol::JobId;
use evoring_protocol::client::{ClientReply, ClientRequest, JobStatus, JobView};
use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Client timeout while this process supervises the cluster; effectively unlimited.
const WHILE_SUPERVISED: Duration = Duration::from_secs(24 * 3600);
/// Time allowed for cancelling the job before the cluster is stopped anyway.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts a cluster, runs the job, saves its results and returns the exit code.
pub(super) async fn run(
    context: &Context,
    file: JobFile,
    arguments: RunOptions,
) -> Result<Exit, Failure> {
    let mut signals = Signals::new()?;
    if arguments.cluster.workers == 0 {
        let message = "--workers 0: a job needs at least one worker";
        return Err(Failure::usage(message));
    }
    file.check_paths()?;
    let binaries = Binaries::beside_this_program(1, arguments.cluster.workers)?;
    let mut size = arguments.cluster.size();
    check_slots(&file, size)?;
    if file.spec.resources.gpu.is_none() {
        size.gpus = 0;
    }
    let state = state_dir();
    let (root, is_fresh) = match &arguments.cluster.dir {
        Some(dir) => (dir.clone(), false),
        None => (
            new_cluster_dir(state.as_ref().map_err(suggest_dir_option)?, StartedBy::Run),
            true,
        ),
    };
    if root.join(CLUSTER_FILE).exists() {
        let root = root.display();
        return Err(Failure::usage(format!(
            "{root} holds a cluster already: choose another directory, or resume it with `evoring local --dir {root}`"
        )));
    }
    // After validation, so that a rejected run creates no directory.
    let place = arguments
        .out
        .clone()
        .unwrap_or_else(|| default_output_dir(&file.spec.name));
    let out = OutputDir::prepare(&place)?;
    let mut cluster = LocalCluster::start(&binaries, StateDir::open(&root)?, size, None)?;
    let registration =
        register_if_possible(state, &cluster.folder().cluster_file(), StartedBy::Run);
    let screen = Screen::new(context.style);
    let group = match cluster.coordinators().len() {
        1 => String::new(),
        several => format!("{several} coordinators and "),
    };
    screen.note(&format!(
        "cluster of {group}{} with {} each, in {}",
        count(u64::from(size.workers), "worker"),
        count(u64::from(size.slots_per_worker), "slot"),
        root.display()
    ));
    let run = Run {
        file,
        size,
        coordinators: cluster.coordinators().to_vec(),
        place: out.destination().to_owned(),
        screen,
        progress: Progress::default(),
    };
    let outcome = supervise(&mut cluster, &mut signals, &run, out).await;
    run.screen.finish();
    stop(&mut cluster, &mut signals).await;
    drop(registration);
    drop(cluster);
    let unfetched = run.unfetched(&outcome, &root);
    let is_done = match &outcome {
        Outcome::Ended(ended) => ended.view.status == JobStatus::Finished,
        // Unless the coordinator confirmed the cancellation, the job may still have results.
        Outcome::Stopped(_) => {
            let is_cancelled = run.progress.job.get().is_none() || run.progress.is_cancelled.get();
            unfetched.is_none() && is_cancelled
        }
        Outcome::Failed(_) => false,
    };
    clean_up(&root, is_fresh && is_done && !arguments.keep);
    run.report(context, outcome, unfetched)
}

/// State of one `evoring run` invocation.
struct Run {
    file: JobFile,
    size: ClusterSize,
    coordinators: Vec<LocalCoordinator>,
    /// Directory that the job's results are saved to.
    place: PathBuf,
    screen: Screen,
    progress: Progress,
}

/// Progress of `evoring run`, kept so that an interruption can be reported accurately.
#[derive(Debug, Default)]
struct Progress {
    /// ID of the submitted job, once the coordinator has accepted it.
    job: Cell<Option<JobId>>,
    /// Whether the job finished successfully.
    is_finished: Cell<bool>,
    /// Whether the coordinator confirmed that the job was cancelled.
    is_cancelled: Cell<bool>,
    /// Whether the job failed before it could be cancelled.
    has_failed: Cell<bool>,
    /// Number of times that the local cluster's processes crashed and were restarted.
    restarts: Cell<u64>,
}

impl Run {
    /// Returns instructions for fetching results that the cluster holds but that were not saved, if
    /// any.
    fn unfetched(&self, outcome: &Outcome, root: &Path) -> Option<String> {
        let job = self.progress.job.get()?;
        let what = match outcome {
            Outcome::Ended(ended)
                if ended.results.is_none() && !ended.view.artifacts.is_empty() =>
            {
                "has ended, and its partial results are"
            }
            Outcome::Stopped(_) | Outcome::Failed(_) if self.progress.is_finished.get() => {
                "is finished, and its results are"
            }
            _ => return None,
        };
        let (root, place) = (root.display(), self.place.display());
        Some(format!(
            "job {job} {what} kept in the cluster's directory: start it with `evoring local --dir {root}` and download them with `evoring fetch {job} {place}`"
        ))
    }

    /// Prints how `evoring run` ended (results, interruption or error) and returns the exit code.
    fn report(
        &self,
        context: &Context,
        outcome: Outcome,
        unfetched: Option<String>,
    ) -> Result<Exit, Failure> {
        match outcome {
            Outcome::Failed(failure) => Err(match unfetched {
                Some(hint) => Failure::new(failure.exit, format!("{failure}\n{hint}")),
                None => failure,
            }),
            Outcome::Stopped(exit) => {
                let what = match (unfetched, self.progress.job.get()) {
                    (Some(hint), _) => hint,
                    (None, Some(_)) if self.progress.is_cancelled.get() => {
                        "the job was cancelled and nothing was written".to_owned()
                    }
                    (None, Some(_)) if self.progress.has_failed.get() => {
                        "the job had already failed and nothing was written".to_owned()
                    }
                    (None, Some(_)) => {
                        "the job was stopped with its cluster and nothing was written".to_owned()
                    }
                    (None, None) => "no job was submitted and nothing was written".to_owned(),
                };
                print_stderr(format_args!("evoring: interrupted; {what}"));
                Ok(exit)
            }
            Outcome::Ended(ended) => {
                let told = self.print_results(context, &ended);
                // A job failure takes precedence over a closed standard output.
                let exit = job_exit_code(&ended.view).map_err(|failure| match unfetched {
                    Some(hint) => Failure::new(failure.exit, format!("{failure}\n{hint}")),
                    None => failure,
                })?;
                told.map(|()| exit)
            }
        }
    }

    /// Prints the job's final state and its results.
    fn print_results(&self, context: &Context, ended: &CompletedJob) -> Result<(), Failure> {
        if context.style.json {
            print_json(&serde_json::json!({ "type": "end", "view": JobJson::from(&ended.view) }))?;
        }
        match &ended.results {
            Some((written, replaced)) => {
                fetch::show(context.style, &ended.view, &self.place, written, *replaced)
            }
            None => Ok(()),
        }
    }
}

/// Final state of the job, and its saved results if it succeeded.
struct CompletedJob {
    view: JobView,
    results: Option<(FetchOutput, bool)>,
}

/// Reason that `evoring run` stopped: job completion, a signal or an error.
enum Outcome {
    Ended(Box<CompletedJob>),
    Stopped(Exit),
    Failed(Failure),
}

/// Runs the job until it completes, the cluster fails or a signal arrives.
async fn supervise(
    cluster: &mut LocalCluster,
    signals: &mut Signals,
    run: &Run,
    out: OutputDir,
) -> Outcome {
    let access = match cluster.access() {
        Ok(access) => access,
        Err(failure) => return Outcome::Failed(failure),
    };
    let mut client = Client::new(access.clone(), WHILE_SUPERVISED);
    let Run {
        screen, progress, ..
    } = run;
    let exit = {
        let mut work = std::pin::pin!(work(&mut client, run, out));
        loop {
            tokio::select! {
                biased;
                exit = signals.next() => break exit,
                event = cluster.next_event() => {
                    progress.restarts.set(cluster.deaths());
                    match event {
                        ClusterEvent::Child(ChildEvent::Started { .. }) => {}
                        ClusterEvent::Child(event) => screen.note(&event.to_string()),
                        ClusterEvent::Lost { message } => screen.note(&message),
                        ClusterEvent::Broken { message } => return Outcome::Failed(Failure::new(Exit::Unreachable, message)),
                    }
                }
                result = &mut work => return match result {
                    Ok(ended) => Outcome::Ended(Box::new(ended)),
                    Err(failure) => Outcome::Failed(failure),
                },
            }
        }
    };
    screen.note("stopping (press Ctrl-C again to force)");
    if let Some(job) = progress.job.get().filter(|_| !progress.is_finished.get()) {
        tokio::select! {
            biased;
            _ = signals.next() => cluster.request_stop(Stop::Now),
            // The cluster stops regardless; cancelling only records the fact in its event log.
            _ = tokio::time::timeout(CANCEL_TIMEOUT, cancel(access, job, progress)) => {}
        }
    }
    Outcome::Stopped(exit)
}

/// Cancels the job, or records its final status if it completed first.
async fn cancel(access: Access, job: JobId, progress: &Progress) {
    let mut client = Client::new(access, CANCEL_TIMEOUT);
    if client.request(&ClientRequest::Cancel { job }).await.is_ok() {
        progress.is_cancelled.set(true);
        return;
    }
    if let Ok(ClientReply::Job(view)) = client.request(&ClientRequest::Show { job }).await {
        progress.is_finished.set(view.status == JobStatus::Finished);
        progress
            .is_cancelled
            .set(view.status == JobStatus::Cancelled);
        progress.has_failed.set(view.status == JobStatus::Failed);
    }
}

/// Submits the job, follows it and fetches its results.
async fn work(client: &mut Client, run: &Run, out: OutputDir) -> Result<CompletedJob, Failure> {
    let Run {
        screen, progress, ..
    } = run;
    let note = |text: &str| screen.note(text);
    form_group(client, &run.coordinators, StartTimeouts::default(), note).await?;
    wait_for_workers(client, run.size, StartTimeouts::default(), note).await?;
    let job = send(client, &run.file, true).await?;
    progress.job.set(Some(job));
    let view = follow(client, job, screen).await?;
    if view.status != JobStatus::Finished {
        return Ok(CompletedJob {
            view,
            results: None,
        });
    }
    progress.is_finished.set(true);
    screen.note("fetching results");
    let facts = RunMetadata {
        workers: fetch::workers(client).await?,
        restarts: Some(progress.restarts.get()),
        wall_ms: Some(screen.elapsed().as_millis() as u64),
    };
    let written = fetch_artifacts(client, &view, &facts, out.staging()).await?;
    let replaced = out.commit(&written.files)?;
    Ok(CompletedJob {
        view,
        results: Some((written, replaced)),
    })
}

/// Rejects a job that needs more slots than the cluster would have.
fn check_slots(file: &JobFile, size: ClusterSize) -> Result<(), Failure> {
    if file.spec.resources.gpu.is_some() {
        let needed = file.spec.min_ranks.max(1);
        let message = format!(
            "{}: the job needs {needed} slots with a GPU at once, {} present: check `nvidia-smi`, or share GPUs between slots with --gpu-slots",
            file.file, size.gpus
        );
        let is_short = needed > size.gpus;
        return match is_short {
            true => Err(Failure::new(Exit::Refused, message)),
            false => Ok(()),
        };
    }
    let slots = u64::from(size.workers) * u64::from(size.slots_per_worker);
    if u64::from(file.spec.min_ranks) <= slots {
        return Ok(());
    }
    let message = format!(
        "{}: the job needs {} slots at once, {slots} present: raise --workers or --slots-per-worker, or lower `ranks` in the job file",
        file.file, file.spec.min_ranks
    );
    Err(Failure::new(Exit::Refused, message))
}

/// Returns the default output directory, `evoring-out/JOB`.
pub(super) fn default_output_dir(name: &str) -> PathBuf {
    let plain = |c: char| {
        if c.is_ascii_alphanumeric() || "._-".contains(c) {
            c
        } else {
            '-'
        }
    };
    let name: String = name.chars().take(64).map(plain).collect();
    let name = name.trim_start_matches('.');
    Path::new("evoring-out").join(if name.is_empty() { "job" } else { name })
}

/// Removes the cluster's state directory, or prints where it is kept, for example to debug a
/// failure.
fn clean_up(root: &Path, may_remove: bool) {
    let shown = root.display();
    if !may_remove {
        print_stderr(format_args!(
            "evoring: state and logs of the cluster are kept in {shown}"
        ));
    } else if let Err(error) = std::fs::remove_dir_all(root) {
        print_stderr(format_args!(
            "evoring: {shown} could not be removed: {error}"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Any job name maps to a single directory under `evoring-out`.
    #[test]
    fn default_places() {
        for (name, folder) in [
            ("prune-fashion", "prune-fashion"),
            ("a/../b c", "a-..-b-c"),
            ("..", "job"),
            ("λ", "-"),
        ] {
            assert_eq!(
                default_output_dir(name),
                Path::new("evoring-out").join(folder)
            );
        }
    }
}
