//! `evoring top`: a live, full-screen view of jobs and workers.

use super::Context;
use super::inspect::{jobs_table, workers_table};
use super::signals::Signals;
use crate::client::{Client, LONG_TIMEOUT, unexpected};
use crate::exit::{Exit, Failure};
use crate::follow::describe;
use crate::local::registry::now_ms;
use crate::output::table::count;
use crate::output::time::rfc3339;
use crate::output::{one_line, print, print_screen};
use evoring_protocol::client::{ClientReply, ClientRequest, JobView};
use std::time::Duration;

/// Interval between redraws of `evoring top`.
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum number of jobs shown: active ones first, then the most recent others.
const JOBS: usize = 15;

/// Redraws the job and worker tables until a signal arrives; prints once without a terminal.
pub(super) async fn top(context: &Context) -> Result<Exit, Failure> {
    let mut signals = Signals::new()?;
    let mut client = context.client()?;
    client.set_timeout(LONG_TIMEOUT);
    loop {
        let text = tokio::select! {
            biased;
            _ = signals.next() => return Ok(Exit::Ok),
            text = render(&mut client, context.style.color) => text?,
        };
        if !context.style.live {
            print(&text)?;
            return Ok(Exit::Ok);
        }
        print_screen(&text)?;
        tokio::select! {
            biased;
            _ = signals.next() => return Ok(Exit::Ok),
            () = tokio::time::sleep(PAUSE) => {}
        }
    }
}

async fn render(client: &mut Client, colour: bool) -> Result<String, Failure> {
    let mut jobs = match client.request(&ClientRequest::Jobs).await? {
        ClientReply::Jobs(views) => views,
        other => return Err(unexpected("Jobs", &other)),
    };
    let workers = match client.request(&ClientRequest::Workers).await? {
        ClientReply::Workers(workers) => workers,
        other => return Err(unexpected("Workers", &other)),
    };
    let now_ms = now_ms();
    let connected = || workers.iter().filter(|worker| worker.connected);
    let slots: u32 = connected().map(|worker| worker.slots).sum();
    let busy: u32 = connected().map(|worker| worker.busy).sum();
    let active = jobs.iter().filter(|view| !view.status.is_final()).count();
    let mut text = format!(
        "{} UTC   {busy} of {} busy   {}\n\n",
        &rfc3339(now_ms)[11..19],
        count(slots.into(), "slot"),
        count(active as u64, "job"),
    );
    // Active jobs come first, oldest first, as in the queue.
    jobs.sort_by_key(|view| match view.status.is_final() {
        true => (1, u64::MAX - view.job.0),
        false => (0, view.job.0),
    });
    jobs.truncate(JOBS);
    text.push_str(&jobs_table(&jobs, now_ms).render(colour));
    let line = |view: &JobView, title: &str, progress| {
        let progress = describe::progress(title, progress);
        format!("  job {}: {}\n", view.job, one_line(&progress))
    };
    for view in jobs.iter().filter(|view| !view.status.is_final()) {
        for (title, progress) in &view.progress {
            text.push_str(&line(view, title, progress));
        }
    }
    text.push('\n');
    text.push_str(&workers_table(&workers).render(colour));
    Ok(text)
}
