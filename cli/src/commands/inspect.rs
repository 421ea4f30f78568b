//! Short commands on jobs and workers: `jobs`, `show`, `explain`, `cancel`, `label` and `workers`.

use super::{Context, resolve};
use crate::args::{JobRange, JobRef, JobsArgs, Label, LabelArgs};
use crate::client::unexpected;
use crate::exit::{Exit, Failure};
use crate::follow::describe;
use crate::local::{random, registry::now_ms};
use crate::output::json::{JobJson, WorkerJson, status_name};
use crate::output::table::{Align, Table, count, thousands};
use crate::output::time::{duration, minute, rfc3339};
use crate::output::{one_line, print, print_json};
use evoring_jobs::calls::TRAIN_CLASSIFY;
use evoring_jobs::kinds::program;
use evoring_protocol::RequestKey;
use evoring_protocol::client::{ClientReply, ClientRequest, JobView, WorkerView};

/// Runs `evoring jobs`.
pub(super) async fn jobs(context: &Context, arguments: JobsArgs) -> Result<Exit, Failure> {
    let mut client = context.client()?;
    let mut views = match client.request(&ClientRequest::Jobs).await? {
        ClientReply::Jobs(views) => views,
        other => return Err(unexpected("Jobs", &other)),
    };
    let all = views.len();
    views.retain(|view| is_wanted(view, &arguments, now_ms()));
    if context.style.json {
        print_json(&views.iter().map(JobJson::from).collect::<Vec<_>>())?;
    } else if views.is_empty() && all > 0 {
        print(&format!(
            "none of {} matches the filters\n",
            count(all as u64, "job")
        ))?;
    } else if views.is_empty() {
        print("no jobs; submit one with `evoring submit JOB.toml`\n")?;
    } else {
        print(&jobs_table(&views, now_ms()).render(context.style.color))?;
    }
    client.close().await;
    Ok(Exit::Ok)
}

fn is_wanted(view: &JobView, wanted: &JobsArgs, now_ms: u64) -> bool {
    let JobsArgs {
        status,
        name,
        since,
    } = wanted;
    let is_named = |text: &String| view.name.contains(text) || view.kind.contains(text);
    (status.is_empty() || status.contains(&view.status))
        && name.as_ref().is_none_or(is_named)
        && since.is_none_or(|since| view.submitted_ms >= now_ms.saturating_sub(since))
}

pub(super) fn jobs_table(views: &[JobView], now_ms: u64) -> Table {
    // Omit the owner column if all jobs belong to operators.
    let has_owners = views.iter().any(|view| view.owner.is_some());
    let mut columns = vec![
        ("job", Align::Right),
        ("name", Align::Left),
        ("kind", Align::Left),
        ("status", Align::Left),
        ("stage", Align::Left),
        ("slots", Align::Right),
        ("submitted (UTC)", Align::Left),
        ("time", Align::Right),
    ];
    if has_owners {
        columns.push(("owner", Align::Left));
    }
    let mut table = Table::new(columns);
    for view in views {
        let mut row = vec![
            view.job.to_string(),
            view.name.clone(),
            view.kind.clone(),
            status_name(view.status).to_owned(),
            view.stage.clone(),
            view.slots.to_string(),
            minute(view.submitted_ms),
            time_text(view, now_ms),
        ];
        if has_owners {
            row.push(view.owner.clone().unwrap_or_default());
        }
        table.row(row);
    }
    table
}

/// Formats the job's run time so far.
fn time_text(view: &JobView, now_ms: u64) -> String {
    let end = view.ended_ms.unwrap_or(now_ms);
    view.started_ms.map_or_else(
        || "-".to_owned(),
        |start| duration(end.saturating_sub(start)),
    )
}

/// Runs `evoring show`.
pub(super) async fn show(context: &Context, job: JobRef) -> Result<Exit, Failure> {
    let mut client = context.client()?;
    let job = resolve(&mut client, job).await?;
    let view = match client.request(&ClientRequest::Show { job }).await? {
        ClientReply::Job(view) => view,
        other => return Err(unexpected("Show", &other)),
    };
    if context.style.json {
        print_json(&JobJson::from(&*view))?;
    } else {
        print(&job_text(&view, now_ms()))?;
    }
    client.close().await;
    Ok(Exit::Ok)
}

fn job_text(view: &JobView, now_ms: u64) -> String {
    let mut text = format!(
        "job {}: {} ({})\n",
        view.job,
        one_line(&view.name),
        view.kind
    );
    let mut line = |name: &str, value: String| text.push_str(&format!("  {name:<12}{value}\n"));
    line("status", status_name(view.status).to_owned());
    if let Some(error) = &view.error {
        line("error", error.replace('\n', "\n              "));
    }
    for (name, value) in &view.metrics {
        line("result", format!("{name} {}", describe::number(*value)));
    }
    line(
        "stages",
        view.stages
            .iter()
            .map(|stage| {
                if *stage == view.stage {
                    format!("[{stage}]")
                } else {
                    stage.clone()
                }
            })
            .collect::<Vec<_>>()
            .join(" → "),
    );
    line("submitted", rfc3339(view.submitted_ms));
    line("time", time_text(view, now_ms));
    line("slots", view.slots.to_string());
    for (title, progress) in &view.progress {
        line("progress", describe::progress(title, progress));
    }
    line(
        "evaluations",
        format!(
            "{} computed, {} from the cache",
            thousands(view.evaluated),
            thousands(view.cache_hits)
        ),
    );
    line("retries", view.retries.to_string());
    for (name, value) in describe::settings(view) {
        line(name, one_line(&value));
    }
    for (key, value) in &view.labels {
        line("label", one_line(&format!("{key}={value}")));
    }
    // Summarize chunked artifacts by count, and leave digests to `--json`.
    let names = view.artifacts.iter().map(|(name, _)| name.as_str());
    let (parts, files): (Vec<&str>, Vec<&str>) = names.partition(|name| name.contains('/'));
    if !files.is_empty() {
        line(
            "files",
            format!("{} (`evoring fetch {} DIR`)", files.join(", "), view.job),
        );
    }
    if !parts.is_empty() {
        line(
            "",
            format!(
                "and {} in subdirectories",
                count(parts.len() as u64, "part")
            ),
        );
    }
    text
}

/// Runs `evoring explain`.
pub(super) async fn explain(context: &Context, job: JobRef) -> Result<Exit, Failure> {
    let mut client = context.client()?;
    let job = resolve(&mut client, job).await?;
    let sentences = match client.request(&ClientRequest::Explain { job }).await? {
        ClientReply::Explanation(sentences) => sentences,
        other => return Err(unexpected("Explain", &other)),
    };
    if context.style.json {
        print_json(&serde_json::json!({ "job": job.0, "explanation": sentences }))?;
    } else {
        print(&format!("{}\n", sentences.join("\n")))?;
    }
    client.close().await;
    Ok(Exit::Ok)
}

/// Runs `evoring cancel`. A range of job IDs selects only the jobs that are still active.
pub(super) async fn cancel(context: &Context, wanted: Vec<JobRange>) -> Result<Exit, Failure> {
    let mut client = context.client_for_changes()?;
    let mut jobs = Vec::new();
    for wanted in wanted {
        match wanted {
            JobRange::One(job) => jobs.push(resolve(&mut client, job).await?),
            JobRange::Range(range) => match client.request(&ClientRequest::Jobs).await? {
                ClientReply::Jobs(views) => {
                    let in_range = views.iter().filter(|view| range.contains(&view.job.0));
                    let active = in_range.filter(|view| !view.status.is_final());
                    jobs.extend(active.map(|view| view.job));
                }
                other => return Err(unexpected("Jobs", &other)),
            },
        }
    }
    jobs.sort_unstable();
    jobs.dedup();
    if jobs.is_empty() {
        return Err(Failure::new(Exit::Refused, "none of these jobs is active"));
    }
    // A job that has completed in the meantime must not prevent cancelling the others.
    let mut refusals = Vec::new();
    for job in jobs {
        match client.request(&ClientRequest::Cancel { job }).await {
            Ok(ClientReply::Done) if context.style.json => {
                print_json(&serde_json::json!({ "job": job.0, "cancelled": true }))?
            }
            Ok(ClientReply::Done) => print(&format!("job {job} is cancelled\n"))?,
            Ok(other) => return Err(unexpected("Cancel", &other)),
            Err(failure) if failure.exit == Exit::Refused => refusals.push(failure.message),
            Err(failure) => return Err(failure),
        }
    }
    client.close().await;
    match refusals.is_empty() {
        true => Ok(Exit::Ok),
        false => Err(Failure::new(Exit::Refused, refusals.join("\n"))),
    }
}

/// Runs `evoring label`.
pub(super) async fn label(context: &Context, arguments: LabelArgs) -> Result<Exit, Failure> {
    let mut client = context.client_for_changes()?;
    let job = resolve(&mut client, arguments.job).await?;
    let Label { key, value } = arguments.label;
    let request = RequestKey(random()?);
    let request = if key == "priority" {
        let priority = value.parse().map_err(|_| {
            Failure::new(
                Exit::Usage,
                format!("priority must be an integer, got {value:?}"),
            )
        })?;
        ClientRequest::SetPriority {
            job,
            priority,
            request,
        }
    } else {
        let (key, value) = (key.clone(), value.clone());
        ClientRequest::Label {
            job,
            key,
            value,
            request,
        }
    };
    match client.request(&request).await? {
        ClientReply::Done if context.style.json => {
            print_json(&serde_json::json!({ "job": job.0, "label": { key: value } }))?
        }
        ClientReply::Done => {
            let label = one_line(&format!("{key}={value}"));
            print(&format!("job {job} is labelled {label}\n"))?;
        }
        other => return Err(unexpected("Label", &other)),
    }
    client.close().await;
    Ok(Exit::Ok)
}

/// Runs `evoring workers`.
pub(super) async fn workers(context: &Context) -> Result<Exit, Failure> {
    let mut client = context.client()?;
    let views = match client.request(&ClientRequest::Workers).await? {
        ClientReply::Workers(views) => views,
        other => return Err(unexpected("Workers", &other)),
    };
    if context.style.json {
        print_json(&views.iter().map(WorkerJson::from).collect::<Vec<_>>())?;
    } else if views.is_empty() {
        print("no workers\n")?;
    } else {
        print(&workers_table(&views).render(context.style.color))?;
    }
    client.close().await;
    Ok(Exit::Ok)
}

pub(super) fn workers_table(views: &[WorkerView]) -> Table {
    let mut table = Table::new(vec![
        ("worker", Align::Left),
        ("state", Align::Left),
        ("busy", Align::Right),
        ("slots", Align::Right),
        ("runs", Align::Left),
        ("gpu per slot", Align::Left),
        ("host", Align::Left),
        ("process", Align::Right),
        ("numerics", Align::Left),
        ("metrics", Align::Left),
    ]);
    for view in views {
        table.row(vec![
            view.worker.to_string(),
            if view.connected { "connected" } else { "lost" }.to_owned(),
            view.busy.to_string(),
            view.slots.to_string(),
            capabilities(view),
            view.gpu().map_or_else(String::new, |gpu| {
                format!("{}, {} MiB", gpu.name, gpu.memory_mib)
            }),
            view.host.chars().take(24).collect(),
            view.process.to_string(),
            view.numerics
                .split('/')
                .take(2)
                .collect::<Vec<_>>()
                .join("/"),
            view.metrics.clone().unwrap_or_default(),
        ]);
    }
    table
}

/// Summarizes what a worker can run (programs, built-in methods) for the `workers` table.
fn capabilities(view: &WorkerView) -> String {
    let groups = [
        (program::RUN, "programs"),
        (TRAIN_CLASSIFY, "built-in methods"),
    ];
    let present = groups
        .iter()
        .filter(|(kernel, _)| view.kernels.contains(kernel));
    present
        .map(|(_, name)| *name)
        .collect::<Vec<_>>()
        .join(", ")
}
