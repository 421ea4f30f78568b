//! `evoring replay`: replays a search from its recorded results.

use super::{Context, resolve};
use crate::args::ReplayArgs;
use crate::artifacts::download;
use crate::client::unexpected;
use crate::exit::{Exit, Failure};
use crate::output::table::{count, thousands};
use crate::output::{print, print_json};
use evoring_jobs::driver::{DriverAction, DriverEvent};
use evoring_jobs::history::{Replay, describe, is_chunk};
use evoring_protocol::client::{ClientReply, ClientRequest};
use evoring_protocol::limits::BLOB_BYTES;

/// Runs `evoring replay`.
pub(super) async fn replay(context: &Context, arguments: ReplayArgs) -> Result<Exit, Failure> {
    let mut client = context.client()?;
    let job = resolve(&mut client, arguments.job).await?;
    let view = match client.request(&ClientRequest::Show { job }).await? {
        ClientReply::Job(view) => view,
        other => return Err(unexpected("Show", &other)),
    };
    let pieces: Vec<_> = view
        .artifacts
        .iter()
        .filter(|(name, _)| is_chunk(name))
        .collect();
    if pieces.is_empty() {
        let message = format!(
            "no history available for job {job}: only searches are recorded, and only their owners and operators can read the history"
        );
        return Err(Failure::new(Exit::Refused, message));
    }
    let mut replay = Replay::default();
    for (name, digest) in pieces {
        let mut bytes = Vec::new();
        download::blob(&mut client, name, *digest, BLOB_BYTES, &mut bytes).await?;
        let mut lines = Vec::new();
        let taken = replay.replay_chunk(name, &bytes, |step, event, actions| {
            if !arguments.verify {
                lines.push(line(step, event, actions));
            }
        });
        if !lines.is_empty() && !context.style.json {
            print(&format!("{}\n", lines.join("\n")))?;
        }
        taken.map_err(|error| Failure::new(Exit::JobFailed, format!("job {job}: {error}")))?;
    }
    client.close().await;
    let Replay {
        steps,
        results,
        outcome: ended,
        ..
    } = replay;
    if context.style.json {
        print_json(
            &serde_json::json!({ "job": job.0, "steps": steps, "results": results, "ended": ended, "equal": true }),
        )?;
    } else {
        let ended = ended.map_or_else(
            || "it is still running".to_owned(),
            |how| format!("it {how}"),
        );
        let results = thousands(results);
        print(&format!(
            "job {job}: {} from {results} results, all as recorded; {ended}\n",
            count(steps, "decision")
        ))?;
    }
    Ok(Exit::Ok)
}

/// Formats one step of a replayed search as a line: the event and the actions that it caused.
fn line(step: u64, event: &DriverEvent, actions: &[DriverAction]) -> String {
    let action = |action: &DriverAction| {
        Some(match action {
            DriverAction::Run { title, .. } => title.clone(),
            DriverAction::Extend { items, .. } => count(items.len() as u64, "evaluation"),
            DriverAction::Cancel { items, .. } => format!("{} abandoned", items.len()),
            DriverAction::Finish { .. } => "finished".to_owned(),
            DriverAction::Fail { error } => format!("failed: {error}"),
            _ => return None,
        })
    };
    let actions: Vec<String> = actions.iter().filter_map(action).collect();
    format!("{step:>6}  {} → {}", describe(event), actions.join(", "))
}
