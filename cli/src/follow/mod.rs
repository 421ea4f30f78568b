//! Following a job across coordinator restarts, and the views that display its progress.

mod curves;
pub(crate) mod describe;
mod lines;
mod live;
mod rate;
mod warnings;

use crate::client::{Client, RequestError, unexpected};
use crate::exit::{Exit, Failure};
use crate::output::json::JobJson;
use crate::output::{Style, print_json};
use evoring_protocol::JobId;
use evoring_protocol::client::{ClientReply, ClientRequest, JobView};
use std::cell::RefCell;
use std::time::{Duration, Instant};

/// Interval for redrawing a job's elapsed time, so that the display does not look frozen.
const TICK: Duration = Duration::from_secs(1);
/// Time without job updates after which the client checks whether the coordinator is read-only.
const QUIET: Duration = Duration::from_secs(5);

/// Notice shown when the connection to the coordinator is lost.
const LOST: &str = "lost the coordinator, reconnecting; the job keeps running";

/// Display of a job's progress. `now` is the time since the view was created.
pub trait View {
    /// Displays the job's latest state.
    fn update(&mut self, now: Duration, view: &JobView);
    /// Displays a one-line notice.
    fn note(&mut self, now: Duration, text: &str);
    /// Redraws the elapsed time when no job update has arrived.
    fn tick(&mut self, _now: Duration) {}
    /// Cleans up the progress display after the last job update.
    fn finish(&mut self) {}
}

/// A job's progress display together with the clock for its elapsed time.
pub struct Screen {
    began: Instant,
    view: RefCell<Box<dyn View>>,
}

impl Screen {
    /// Creates a progress display in the given style: JSON lines, progress bars or plain text.
    pub fn new(style: Style) -> Self {
        let view: Box<dyn View> = if style.json {
            Box::new(JsonView::default())
        } else if style.live {
            Box::new(live::LiveView::new())
        } else {
            Box::new(lines::LineView::default())
        };
        Self {
            began: Instant::now(),
            view: RefCell::new(view),
        }
    }

    /// Displays the job's latest state.
    pub fn update(&self, view: &JobView) {
        self.view.borrow_mut().update(self.began.elapsed(), view);
    }

    /// Displays a one-line notice.
    pub fn note(&self, text: &str) {
        self.view.borrow_mut().note(self.began.elapsed(), text);
    }

    /// Redraws the elapsed time when no job update has arrived.
    pub fn tick(&self) {
        self.view.borrow_mut().tick(self.began.elapsed());
    }

    /// Clears the progress bars.
    pub fn finish(&self) {
        self.view.borrow_mut().finish();
    }

    /// Returns the time since the progress display was created.
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }
}

/// Follows a job to completion, shows its warnings, and returns its final state.
pub async fn follow(client: &mut Client, job: JobId, screen: &Screen) -> Result<JobView, Failure> {
    let mut silence_began = None;
    let mut health = Health::default();
    loop {
        let mut replies = client.open(&ClientRequest::Follow { job }).await?;
        let mut news = Instant::now();
        let error = loop {
            let Ok(received) = tokio::time::timeout(TICK, replies.next()).await else {
                screen.tick();
                if news.elapsed() >= QUIET {
                    news = Instant::now();
                    health.check(client, screen).await;
                }
                continue;
            };
            match received {
                Ok(Some(ClientReply::Job(view))) => {
                    silence_began = None;
                    news = Instant::now();
                    screen.update(&view);
                    if view.status.is_final() {
                        warnings::show(client, job, screen).await;
                        return Ok(*view);
                    }
                }
                Ok(Some(other)) => return Err(unexpected("Follow", &other)),
                Ok(None) => break closed_early(job),
                Err(error) => break error,
            }
        };
        let began = *silence_began.get_or_insert_with(|| {
            // Leader changes are handled transparently.
            if !matches!(error, RequestError::NotLeader { .. }) {
                screen.note(LOST);
            }
            Instant::now()
        });
        client.wait_or_fail(error, began).await?;
    }
}

fn closed_early(job: JobId) -> RequestError {
    RequestError::Temporary(Failure::new(
        Exit::Unreachable,
        format!("job {job}: the coordinator closed the stream early"),
    ))
}

/// Tracks whether the coordinator is read-only, which would otherwise stall the job without
/// explanation.
#[derive(Debug, Default)]
struct Health {
    read_only: Option<String>,
}

impl Health {
    async fn check(&mut self, client: &mut Client, screen: &Screen) {
        // An unresponsive coordinator is detected by the stream instead.
        let Ok(Ok(ClientReply::Status(status))) =
            tokio::time::timeout(QUIET, client.request(&ClientRequest::Status)).await
        else {
            return;
        };
        if status.read_only != self.read_only {
            match &status.read_only {
                Some(reason) => screen.note(&format!(
                    "the coordinator is read-only until this is fixed: {reason}"
                )),
                None => screen.note("the coordinator is writable again"),
            }
            self.read_only = status.read_only;
        }
    }
}

/// View that prints job changes and notices to standard output as JSON Lines.
#[derive(Debug, Default)]
struct JsonView {
    last: Option<JobView>,
}

impl View for JsonView {
    fn update(&mut self, _now: Duration, view: &JobView) {
        if self.last.as_ref() != Some(view) {
            let value = serde_json::json!({ "type": "job", "view": JobJson::from(view) });
            // Write errors are detected by the command's final print.
            let _ = print_json(&value);
            self.last = Some(view.clone());
        }
    }

    fn note(&mut self, now: Duration, text: &str) {
        let _ = print_json(
            &serde_json::json!({ "type": "note", "elapsed_ms": now.as_millis() as u64, "text": text }),
        );
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use evoring_protocol::JobId;
    use evoring_protocol::client::{JobStatus, JobView};

    /// Returns a test fixture: a running job that has reported no progress.
    pub fn view() -> JobView {
        JobView {
            job: JobId(1),
            name: "small".to_owned(),
            kind: "evolve.prune".to_owned(),
            owner: None,
            resources: Default::default(),
            policy: Default::default(),
            status: JobStatus::Running,
            stage: String::new(),
            stages: ["train", "search", "finetune", "evaluate"]
                .map(str::to_owned)
                .to_vec(),
            submitted_ms: 0,
            started_ms: Some(0),
            ended_ms: None,
            error: None,
            slots: 2,
            items: (0, 0),
            evaluated: 0,
            cache_hits: 0,
            retries: 0,
            progress: Vec::new(),
            metrics: Vec::new(),
            artifacts: Vec::new(),
            labels: Vec::new(),
        }
    }
}
