//! Renders the dashboard pages from coordinator responses, without doing any IO.

use super::curves;
use super::html::Html;
use crate::follow::describe::{self, number};
use crate::output::json::status_name;
use crate::output::table::{count, thousands};
use crate::output::time::{duration, minute, rfc3339};
use axum::http::StatusCode;
use evoring_protocol::JobId;
use evoring_protocol::client::{
    ClusterView, Curve, JobView, LogLine, OPERATORS, OwnerView, WorkerView,
};
use std::collections::BTreeMap;

/// Number of jobs per page of the job list.
const PAGE_JOBS: usize = 50;

/// Content of one dashboard page, without the surrounding layout.
pub struct Page {
    title: String,
    pub status: StatusCode,
    body: Html,
    /// URL from which the browser loads plots to show below the page, and whether it refreshes
    /// them.
    more: Option<(String, bool)>,
}

impl Page {
    pub fn new(title: impl Into<String>, status: StatusCode, body: Html) -> Self {
        Self {
            title: title.into(),
            status,
            body,
            more: None,
        }
    }

    /// Makes the browser load plots from the URL `from` into this page, refreshing them if
    /// `is_live`.
    pub fn with_more(mut self, from: String, is_live: bool) -> Self {
        self.more = Some((from, is_live));
        self
    }
}

/// Renders a page as a complete HTML document.
pub fn document(page: &Page, now_ms: u64) -> String {
    let mut html = Html::default();
    html.raw("<!doctype html><html lang=\"en\"><meta charset=\"utf-8\">")
        .raw("<meta name=\"viewport\" content=\"width=device-width\">")
        .element("title", format_args!("{} – Evoring", page.title))
        .raw("<link rel=\"stylesheet\" href=\"/page.css\"><script defer src=\"/page.js\"></script>")
        .raw("<body><header><b>Evoring</b><a href=\"/\">Jobs</a><a href=\"/cluster\">Cluster</a>")
        .element("time", format_args!("as of {} UTC", clock(now_ms)))
        .raw("</header><main>")
        .element("h1", &page.title)
        .raw(page.body.as_str())
        .raw("</main>");
    if let Some((from, is_live)) = &page.more {
        html.raw("<section id=\"more\" data-live=\"")
            .text(is_live)
            .raw("\" data-from=\"")
            .text(from)
            .raw("\"><a href=\"")
            .text(from)
            .raw("\">Plots</a></section>");
    }
    html.raw("</body></html>").as_str().to_owned()
}

/// Formats a timestamp as a UTC time of day, such as `21:24:33`.
fn clock(ms: u64) -> String {
    rfc3339(ms)[11..19].to_owned()
}

/// Renders a message as a single HTML paragraph.
pub fn message(text: &str) -> Html {
    let mut body = Html::default();
    body.element("p", text);
    body
}

fn heads(body: &mut Html, names: &[&str]) {
    body.raw("<div class=\"scroll\"><table><tr>");
    for name in names {
        body.element("th", name);
    }
    body.raw("</tr>");
}

const END: &str = "</table></div>";

fn status(body: &mut Html, view: &JobView) {
    let name = status_name(view.status);
    body.element(&format!("b class=\"{name}\""), name);
}

/// Formats the job's run time so far.
fn time(view: &JobView, now_ms: u64) -> String {
    let end = view.ended_ms.unwrap_or(now_ms);
    let time = |start| duration(end.saturating_sub(start));
    view.started_ms.map_or_else(String::new, time)
}

/// Renders the job list, newest first.
pub fn jobs(views: &[JobView], page: usize, now_ms: u64) -> Html {
    let mut body = Html::default();
    if views.is_empty() {
        return message("No jobs yet: evoring submit JOB.toml");
    }
    let pages = views.len().div_ceil(PAGE_JOBS);
    let page = page.clamp(1, pages);
    let names = [
        "Job",
        "Name",
        "Kind",
        "State",
        "Stage",
        "Slots",
        "Submitted (UTC)",
        "Time",
    ];
    heads(&mut body, &names);
    let shown = views.iter().rev().skip((page - 1) * PAGE_JOBS);
    for view in shown.take(PAGE_JOBS) {
        body.raw("<tr><td>").text(view.job).raw("</td><td>");
        body.element(&format!("a href=\"/jobs/{}\"", view.job), &view.name);
        body.raw("</td>").element("td", &view.kind).raw("<td>");
        status(&mut body, view);
        body.raw("</td>")
            .element("td", &view.stage)
            .element("td", view.slots)
            .element("td", minute(view.submitted_ms))
            .element("td", time(view, now_ms))
            .raw("</tr>");
    }
    body.raw(END);
    if pages > 1 {
        body.raw("<nav class=\"pages\">");
        if page > 1 {
            body.element(&format!("a href=\"/?page={}\"", page - 1), "Newer");
        }
        body.element("span", format_args!("page {page} of {pages}"));
        if page < pages {
            body.element(&format!("a href=\"/?page={}\"", page + 1), "Older");
        }
        body.raw("</nav>");
    }
    body
}

/// Renders the details of a job.
pub fn job(view: &JobView, reasons: &[String], curves: &[Curve], now_ms: u64) -> Html {
    let mut body = Html::default();
    body.raw("<p>");
    status(&mut body, view);
    body.text(format_args!(
        " · {} · submitted {} UTC · {}",
        view.kind,
        minute(view.submitted_ms),
        time(view, now_ms)
    ));
    if view.slots > 0 {
        body.text(format_args!(" · {}", count(view.slots.into(), "slot")));
    }
    body.raw("</p>");
    if let Some(error) = &view.error {
        body.element("pre class=\"failed\"", error);
    }
    body.raw("<p>");
    for stage in &view.stages {
        let is_current = *stage == view.stage;
        body.element(
            if is_current {
                "b"
            } else {
                "span class=\"faint\""
            },
            stage,
        )
        .raw(" ");
    }
    body.raw("</p>");
    for reason in reasons {
        body.element("p", reason);
    }
    for (title, progress) in &view.progress {
        body.element("div", describe::progress(title, progress));
        if progress.total > 0 && !view.status.is_final() {
            let tag = format!(
                "progress max=\"{}\" value=\"{}\"",
                progress.total, progress.done
            );
            body.element(&tag, "");
        }
    }
    if !view.metrics.is_empty() {
        body.element("h2", "Result");
        heads(&mut body, &["Metric", "Value"]);
        for (name, value) in &view.metrics {
            body.row(&[name, &number(*value)]);
        }
        body.raw(END);
    }
    if !curves.is_empty() {
        body.element("h2", "Curves").raw("<div class=\"curves\">");
        for curve in curves {
            curves::draw(&mut body, curve);
        }
        body.raw("</div>");
    }
    let computed = thousands(view.evaluated);
    let (cached, again) = (thousands(view.cache_hits), thousands(view.retries));
    body.element("h2", "Evaluations").element(
        "p",
        format_args!("{computed} computed, {cached} from the cache, {again} retried"),
    );
    for (name, value) in describe::settings(view) {
        body.element("div", format_args!("{name}: {value}"));
    }
    if !view.labels.is_empty() {
        body.element("h2", "Labels");
        heads(&mut body, &["Name", "Value"]);
        for (key, value) in &view.labels {
            body.row(&[key, value]);
        }
        body.raw(END);
    }
    body.raw("<nav class=\"pages\">");
    body.element(&format!("a href=\"/jobs/{}/log\"", view.job), "Log");
    if view.status.is_final() && !view.artifacts.is_empty() {
        let tag = format!("a href=\"/jobs/{}/results.tar\"", view.job);
        body.element(&tag, "Download results");
    }
    body.raw("</nav>");
    body
}

/// Renders the most recent worker log lines of a job.
pub fn log(job: JobId, lines: &[LogLine]) -> Html {
    let mut body = Html::default();
    body.raw("<p>")
        .element(
            &format!("a href=\"/jobs/{job}\""),
            format_args!("Job {job}"),
        )
        .raw("</p>");
    if lines.is_empty() {
        body.element("p", "No log output.");
        return body;
    }
    body.raw("<pre>");
    for line in lines {
        let worker = line.worker.as_ref().map_or("-", |worker| worker.as_str());
        body.text(format_args!(
            "{} {worker} {}\n",
            clock(line.time_ms),
            line.text
        ));
    }
    body.raw("</pre>");
    body
}

/// Renders the coordinators, job owners and workers.
pub fn cluster(view: &ClusterView, owners: &[OwnerView], workers: &[WorkerView]) -> Html {
    let mut body = Html::default();
    if view.leader.is_none() {
        body.element(
            "p class=\"failed\"",
            "No leader is elected: no changes are possible until a majority of the coordinators are connected.",
        );
    }
    body.element("h2", "Coordinators");
    let names = ["Name", "Role", "Address", "Lag", "Free disk", "Problem"];
    heads(&mut body, &names);
    for member in &view.members {
        let known = |value: Option<String>| value.unwrap_or_else(|| "–".to_owned());
        let behind = member
            .matched
            .map(|matched| thousands(view.commit.saturating_sub(matched)));
        let health = member.health.as_ref();
        let free = health.and_then(|health| health.free_bytes);
        let free = free.map(|bytes| format!("{:.1} GB", bytes as f64 / 1e9));
        let read_only = health.and_then(|health| health.read_only_reason.clone());
        let problem = member.problem.clone().or(read_only).unwrap_or_default();
        body.row(&[
            &member.name,
            &member.role.name(),
            &member.address,
            &known(behind),
            &known(free),
            &problem,
        ]);
    }
    body.raw(END);
    if !owners.is_empty() {
        body.element("h2", "Job owners");
        heads(&mut body, &["Owner", "Slots", "Share", "Quota", "Jobs"]);
        for view in owners {
            let quota = view
                .quota
                .map_or_else(String::new, |quota| quota.to_string());
            let owner = view.owner.as_deref().unwrap_or(OPERATORS);
            body.row(&[&owner, &view.slots, &view.fair_share, &quota, &view.jobs]);
        }
        body.raw(END);
    }
    body.element("h2", "Workers");
    let mut hosts: BTreeMap<&str, Vec<&WorkerView>> = BTreeMap::new();
    for worker in workers {
        hosts.entry(&worker.host).or_default().push(worker);
    }
    if hosts.is_empty() {
        body.element("p", "None: evoring join HOST --token …");
        return body;
    }
    heads(&mut body, &["Worker", "Slots", "Per slot"]);
    for worker in hosts.into_values().flatten() {
        body.raw("<tr>").element("td", &worker.worker);
        body.raw("<td>");
        if worker.connected {
            body.text(format_args!("{} of {} busy", worker.busy, worker.slots));
        } else {
            body.element("b class=\"failed\"", "lost");
        }
        body.raw("<div class=\"slots\" aria-hidden=\"true\">");
        for slot in 0..worker.slots {
            let is_busy = worker.connected && slot < worker.busy;
            body.raw(if is_busy {
                "<i class=\"busy\"></i>"
            } else {
                "<i></i>"
            });
        }
        let gpu = worker.gpu().map_or("a core".to_owned(), |gpu| gpu.name);
        body.raw("</div></td>").element("td", gpu).raw("</tr>");
    }
    body.raw(END);
    body
}
