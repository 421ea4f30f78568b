//! The `evoring submit` command.

use super::Context;
use super::signals::Signals;
use crate::args::SubmitArgs;
use crate::client::{Client, LONG_TIMEOUT, unexpected};
use crate::exit::{Exit, Failure};
use crate::follow::{Screen, follow};
use crate::job_file::JobFile;
use crate::local::random;
use crate::output::json::JobJson;
use crate::output::{print, print_json, print_stderr};
use evoring_protocol::client::{ClientReply, ClientRequest, JobStatus, JobView};
use evoring_protocol::{JobId, Role, SubmissionKey};

/// Runs `evoring submit`: submits a job file and, with `--follow`, shows the job's progress.
pub(super) async fn submit(context: &Context, arguments: SubmitArgs) -> Result<Exit, Failure> {
    let file = JobFile::read(&arguments.job)?;
    let mut client = context.client_for_changes()?;
    if client.is_on_this_machine() {
        file.check_paths()?;
    }
    let job = send(&mut client, &file, false).await?;
    if context.style.json {
        print_json(
            &serde_json::json!({ "type": "submitted", "job": job.0, "name": file.spec.name }),
        )?;
    } else {
        print(&format!("job {job} is accepted\n"))?;
    }
    if !arguments.follow {
        client.close().await;
        return Ok(Exit::Ok);
    }
    let view = match follow_until_signal(context, &mut client, job, &mut Signals::new()?).await? {
        Ok(view) => view,
        Err(exit) => return Ok(exit),
    };
    let told = if context.style.json {
        print_json(&serde_json::json!({ "type": "end", "view": JobJson::from(&view) }))
    } else if view.status == JobStatus::Finished {
        print(&format!(
            "job {job} is finished; get its results with `evoring fetch {job} DIR`\n"
        ))
    } else {
        Ok(())
    };
    client.close().await;
    // A job failure takes precedence over a closed standard output.
    let exit = job_exit_code(&view)?;
    told.map(|()| exit)
}

/// Shows a job's progress until it completes. On a signal, leaves the job running and returns the
/// exit code as the inner error.
pub(super) async fn follow_until_signal(
    context: &Context,
    client: &mut Client,
    job: JobId,
    signals: &mut Signals,
) -> Result<Result<JobView, Exit>, Failure> {
    client.set_timeout(LONG_TIMEOUT);
    let screen = Screen::new(context.style);
    let followed = tokio::select! {
        biased;
        exit = signals.next() => Err(exit),
        view = follow(client, job, &screen) => Ok(view),
    };
    screen.finish();
    if followed.is_err() {
        print_stderr(format_args!(
            "evoring: job {job} keeps running; stop it with `evoring cancel {job}`, or get its results with `evoring fetch {job} DIR`"
        ));
    }
    match followed {
        Ok(view) => view.map(Ok),
        Err(exit) => Ok(Err(exit)),
    }
}

/// Submits a job with a fresh idempotency key, so that a retry cannot create a duplicate.
pub(super) async fn send(
    client: &mut Client,
    file: &JobFile,
    refuse_unless_fits: bool,
) -> Result<JobId, Failure> {
    // Only operators may refer to paths on the workers.
    let is_operator = client.identity().peer().role == Role::Operator;
    let (text, more) = match is_operator && client.is_on_this_machine() {
        true => (file.text.clone(), Vec::new()),
        false => file.with_files()?,
    };
    for upload in file.uploads.iter().chain(&more) {
        client.store(upload).await?;
    }
    let request = ClientRequest::Submit {
        key: SubmissionKey(random()?),
        file: file.file.clone(),
        text,
        refuse_unless_fits,
    };
    match client.request(&request).await? {
        ClientReply::Submitted { job, .. } => Ok(job),
        other => Err(unexpected("Submit", &other)),
    }
}

/// Maps a job's final status to an exit code.
pub(super) fn job_exit_code(view: &JobView) -> Result<Exit, Failure> {
    match view.status {
        JobStatus::Finished => Ok(Exit::Ok),
        JobStatus::Failed => {
            let error = view.error.as_deref().unwrap_or("no reason given");
            Err(Failure::new(
                Exit::JobFailed,
                format!("job {} failed: {error}", view.job),
            ))
        }
        JobStatus::Cancelled => Err(Failure::new(
            Exit::JobFailed,
            format!("job {} was cancelled", view.job),
        )),
        JobStatus::Queued | JobStatus::Running => Err(Failure::new(
            Exit::Unreachable,
            format!("job {} has not completed", view.job),
        )),
    }
}
