//! The read-only web dashboard, covering `jobs`, `show`, `explain`, `logs`, `plot`, `fetch`,
//! `workers` and `cluster status`. It is an ordinary client, so it works with any coordinator, from
//! any machine, with the user's certificate (`docs/decisions`).
//!
//! Pages work without JavaScript; `page.js` only reloads them. No external resources are loaded.

mod curves;
mod html;
mod pages;

use crate::artifacts::report::RunMetadata;
use crate::artifacts::{fetch, generations_read, plots};
use crate::client::{Access, Client, LONG_TIMEOUT, SHORT_TIMEOUT, unexpected};
use crate::exit::{Exit, Failure};
use crate::local::registry::now_ms;
use crate::plot;
use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Path, Query, Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use evoring_protocol::JobId;
use evoring_protocol::client::{ClientReply, ClientRequest, JobView, LogLine};
use html::Html;
use pages::Page;
use serde::Deserialize;
use std::io::{Seek as _, SeekFrom};
use std::sync::Arc;
use tokio::io::AsyncReadExt as _;
use tokio::sync::Mutex;

const STYLE: &str = include_str!("page.css");
const SCRIPT: &str = include_str!("page.js");
/// Number of a job's most recent log lines shown in the dashboard.
const LOG_LINES: usize = 500;
/// Maximum number of generations plotted; longer searches are sampled.
const GENERATIONS: usize = 32;
/// Chunk size for streaming a download.
const PIECE_BYTES: usize = 256 << 10;
/// Content security policy: same-origin resources only, and no framing.
const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// State shared by the dashboard's HTTP handlers.
struct Site {
    /// Cluster client shared by the HTTP handlers for short requests.
    client: Mutex<Client>,
    /// Lock that serializes result downloads, which could otherwise fill the disk.
    packing: Mutex<()>,
}

type Shared = State<Arc<Site>>;

/// Returns the dashboard's router for the cluster at `access`.
pub fn router(access: Access) -> Router {
    let site = Site {
        client: Mutex::new(Client::new(access, SHORT_TIMEOUT)),
        packing: Mutex::default(),
    };
    Router::new()
        .route("/", get(jobs))
        .route("/cluster", get(cluster))
        .route("/jobs/{job}", get(job))
        .route("/jobs/{job}/plots", get(job_plots))
        .route("/jobs/{job}/log", get(log))
        .route("/jobs/{job}/results.tar", get(results))
        .route("/page.css", get(|| file("text/css", STYLE)))
        .route("/page.js", get(|| file("text/javascript", SCRIPT)))
        .fallback(|| async { no_page("there is no such page").into_response() })
        .with_state(Arc::new(site))
        .layer(middleware::from_fn(guarded))
}

async fn file(kind: &'static str, text: &'static str) -> Response {
    ([(header::CONTENT_TYPE, kind)], text).into_response()
}

async fn guarded(request: Request, next: Next) -> Response {
    let mut response = next.run(request).await;
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

fn no_page(reason: &str) -> Page {
    Page::new("Not found", StatusCode::NOT_FOUND, pages::message(reason))
}

impl IntoResponse for Page {
    fn into_response(self) -> Response {
        let kind = "text/html; charset=utf-8";
        let text = pages::document(&self, now_ms());
        (self.status, [(header::CONTENT_TYPE, kind)], text).into_response()
    }
}

impl From<Failure> for Page {
    fn from(failure: Failure) -> Self {
        let (title, status) = match failure.exit {
            Exit::Refused | Exit::Usage => ("Refused", StatusCode::NOT_FOUND),
            _ => ("Cluster unavailable", StatusCode::SERVICE_UNAVAILABLE),
        };
        Self::new(title, status, pages::message(&failure.message))
    }
}

impl Site {
    async fn ask(&self, request: &ClientRequest) -> Result<ClientReply, Failure> {
        self.client.lock().await.request(request).await
    }

    async fn show(&self, job: JobId) -> Result<Box<JobView>, Failure> {
        match self.ask(&ClientRequest::Show { job }).await? {
            ClientReply::Job(view) => Ok(view),
            other => Err(unexpected("Show", &other)),
        }
    }

    /// Returns a dedicated cluster client, so that a slow request does not block the shared one.
    async fn client(&self) -> Client {
        let access = self.client.lock().await.access().clone();
        Client::new(access, LONG_TIMEOUT)
    }
}

#[derive(Deserialize)]
struct JobsQuery {
    /// Page number of the job list; page 1 has the newest jobs.
    page: Option<usize>,
}

async fn jobs(State(site): Shared, Query(wanted): Query<JobsQuery>) -> Result<Page, Page> {
    let views = match site.ask(&ClientRequest::Jobs).await? {
        ClientReply::Jobs(views) => views,
        other => return Err(unexpected("Jobs", &other).into()),
    };
    let body = pages::jobs(&views, wanted.page.unwrap_or(1), now_ms());
    Ok(Page::new("Jobs", StatusCode::OK, body))
}

async fn job(State(site): Shared, Path(job): Path<u64>) -> Result<Page, Page> {
    let job = JobId(job);
    let view = site.show(job).await?;
    let reasons = match view.status.is_final() {
        true => Vec::new(),
        false => match site.ask(&ClientRequest::Explain { job }).await? {
            ClientReply::Explanation(sentences) => sentences,
            other => return Err(unexpected("Explain", &other).into()),
        },
    };
    let curves = match site.ask(&ClientRequest::Curves { job }).await? {
        ClientReply::Curves(curves) => curves,
        other => return Err(unexpected("Curves", &other).into()),
    };
    let title = format!("Job {job}: {}", view.name);
    let body = pages::job(&view, &reasons, &curves, now_ms());
    let page = Page::new(title, StatusCode::OK, body);
    let plots_url = format!("/jobs/{job}/plots");
    Ok(page.with_more(plots_url, !view.status.is_final()))
}

async fn job_plots(State(site): Shared, Path(job): Path<u64>) -> Result<Page, Page> {
    let view = site.show(JobId(job)).await?;
    let mut client = site.client().await;
    let drawn = plots(&mut client, &view, GENERATIONS).await?;
    client.close().await;
    let mut body = Html::default();
    let (generations, read) = generations_read(&view, GENERATIONS);
    if read < generations {
        let note = format!(
            "From {read} of {generations} generations; evoring plot {job} draws all of them."
        );
        body.element("figure", note);
    }
    for each in &drawn {
        // The plotting library escapes all text.
        body.raw("<figure>")
            .raw(&plot::draw(each)?)
            .raw("</figure>");
    }
    let title = format!("Plots of job {job}");
    Ok(Page::new(title, StatusCode::OK, body))
}

async fn log(State(site): Shared, Path(job): Path<u64>) -> Result<Page, Page> {
    let mut client = site.client().await;
    let request = ClientRequest::Logs {
        job: JobId(job),
        follow: false,
    };
    let mut replies = client.open(&request).await?;
    let mut lines: Vec<LogLine> = Vec::new();
    while let Some(reply) = replies.next().await.map_err(|error| error.into_failure())? {
        match reply {
            ClientReply::LogLines(more) => lines.extend(more),
            other => return Err(unexpected("Logs", &other).into()),
        }
        let surplus = lines.len().saturating_sub(LOG_LINES);
        lines.drain(..surplus);
    }
    client.close().await;
    let title = format!("Log of job {job}");
    let body = pages::log(JobId(job), &lines);
    Ok(Page::new(title, StatusCode::OK, body))
}

/// Serves the output of `evoring fetch` as a tar archive.
async fn results(State(site): Shared, Path(job): Path<u64>) -> Result<Response, Page> {
    let view = site.show(JobId(job)).await?;
    if !view.status.is_final() {
        return Err(no_page("results are available once the job completes"));
    }
    let local = |error| Failure::local("results", error);
    let _alone = site.packing.lock().await;
    let folder = tempfile::tempdir().map_err(local)?;
    let mut client = site.client().await;
    fetch(&mut client, &view, &RunMetadata::default(), folder.path()).await?;
    client.close().await;
    let packed = tokio::task::spawn_blocking(move || {
        let mut archive = tar::Builder::new(tempfile::tempfile()?);
        archive.append_dir_all(format!("job-{job}"), folder.path())?;
        let mut file = archive.into_inner()?;
        file.seek(SeekFrom::Start(0))?;
        Ok(file)
    });
    let packed = packed
        .await
        .map_err(|error| Failure::local("results", error))?;
    let file = tokio::fs::File::from_std(packed.map_err(local)?);
    let pieces = futures::stream::try_unfold(file, |mut file| async {
        let mut piece = Vec::with_capacity(PIECE_BYTES);
        let bytes = file.read_buf(&mut piece).await?;
        std::io::Result::Ok((bytes > 0).then(|| (Bytes::from(piece), file)))
    });
    let name = format!("attachment; filename=\"job-{job}.tar\"");
    let headers = [
        (header::CONTENT_TYPE, "application/x-tar".to_owned()),
        (header::CONTENT_DISPOSITION, name),
    ];
    let body = Body::from_stream(pieces);
    Ok((headers, body).into_response())
}

async fn cluster(State(site): Shared) -> Result<Page, Page> {
    let view = match site.ask(&ClientRequest::Cluster).await? {
        ClientReply::Cluster(view) => view,
        other => return Err(unexpected("Cluster", &other).into()),
    };
    let workers = match site.ask(&ClientRequest::Workers).await? {
        ClientReply::Workers(workers) => workers,
        other => return Err(unexpected("Workers", &other).into()),
    };
    let owners = match site.ask(&ClientRequest::Owners).await? {
        ClientReply::Owners(owners) => owners,
        other => return Err(unexpected("Owners", &other).into()),
    };
    let body = pages::cluster(&view, &owners, &workers);
    Ok(Page::new("Cluster", StatusCode::OK, body))
}
