//! The `evoring fetch` command.

use super::signals::Signals;
use super::{Context, resolve};
use crate::args::{FetchArgs, JobRef};
use crate::artifacts::output_dir::OutputDir;
use crate::artifacts::report::RunMetadata;
use crate::artifacts::{FetchOutput, fetch as fetch_artifacts};
use crate::client::{Client, unexpected};
use crate::exit::{Exit, Failure};
use crate::output::json::status_name;
use crate::output::table::Table;
use crate::output::{Style, print, print_json};
use evoring_protocol::client::{ClientReply, ClientRequest, JobStatus, JobView, WorkerView};
use std::path::Path;

/// Downloads a job's results, or the partial results of a failed job.
pub(super) async fn fetch(context: &Context, arguments: FetchArgs) -> Result<Exit, Failure> {
    // Install the handlers first, so that a signal during the transfer removes the staging
    // directory.
    let mut signals = Signals::new()?;
    let out = OutputDir::prepare(&arguments.dir)?;
    let (view, written) = tokio::select! {
        biased;
        exit = signals.next() => {
            return Err(Failure::new(exit, "interrupted; nothing was written"));
        }
        transferred = transfer(context, arguments.job, &out) => transferred?,
    };
    let place = out.destination().to_owned();
    let replaced = out.commit(&written.files)?;
    show(context.style, &view, &place, &written, replaced)?;
    Ok(Exit::Ok)
}

/// Downloads a job's results into the staging directory of `out`.
async fn transfer(
    context: &Context,
    job: JobRef,
    out: &OutputDir,
) -> Result<(Box<JobView>, FetchOutput), Failure> {
    let mut client = context.client()?;
    let job = resolve(&mut client, job).await?;
    let view = match client.request(&ClientRequest::Show { job }).await? {
        ClientReply::Job(view) => view,
        other => return Err(unexpected("Show", &other)),
    };
    let is_hidden = view.artifacts.is_empty() && view.status == JobStatus::Finished;
    if let Some(owner) = view.owner.as_ref().filter(|_| is_hidden) {
        let message = format!(
            "job {job} belongs to {owner}: only {owner} and operators can read its results"
        );
        return Err(Failure::new(Exit::Refused, message));
    }
    let refusal = match view.status {
        JobStatus::Finished => None,
        status if !status.is_final() => Some("results are available once it completes"),
        _ if view.artifacts.is_empty() => Some("it produced no results"),
        _ => None,
    };
    if let Some(reason) = refusal {
        let message = format!("job {job} is {}: {reason}", status_name(view.status));
        return Err(Failure::new(Exit::Refused, message));
    }
    let facts = RunMetadata {
        workers: workers(&mut client).await?,
        ..RunMetadata::default()
    };
    let written = fetch_artifacts(&mut client, &view, &facts, out.staging()).await?;
    client.close().await;
    Ok((view, written))
}

/// Fetches the cluster's list of workers, to record in `report.json`.
pub(super) async fn workers(client: &mut Client) -> Result<Vec<WorkerView>, Failure> {
    match client.request(&ClientRequest::Workers).await? {
        ClientReply::Workers(workers) => Ok(workers),
        other => Err(unexpected("Workers", &other)),
    }
}

/// Prints the result tables and the paths of the output files.
pub(super) fn show(
    style: Style,
    view: &JobView,
    place: &Path,
    written: &FetchOutput,
    replaced: bool,
) -> Result<(), Failure> {
    if style.json {
        return print_json(&serde_json::json!({
            "type": "result", "job": view.job.0, "status": status_name(view.status), "out": place,
            "files": written.files, "replaced": replaced,
        }));
    }
    let mut text = String::new();
    for table in &written.tables {
        let rendered = Table::from(table).render(style.color);
        text.push_str(&format!("\n{rendered}{}", table.note));
    }
    if !written.tables.is_empty() {
        text.push('\n');
    }
    text.push_str(&format!(
        "results in {}{}\n",
        place.display(),
        if replaced {
            " (previous results replaced)"
        } else {
            ""
        }
    ));
    for name in &written.files {
        text.push_str(&format!("  {}\n", place.join(name).display()));
    }
    print(&text)
}
