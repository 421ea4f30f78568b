//! Shows the warnings in a job's log, such as `verify` mismatches. Users rarely read a finished
//! job's log, and `evoring run` deletes it with its cluster.

use super::Screen;
use crate::client::{Client, RequestError, unexpected};
use crate::exit::Failure;
use evoring_protocol::JobId;
use evoring_protocol::client::{ClientReply, ClientRequest};
use std::time::Duration;

/// Timeout for downloading a job's log, which is at most 4 MiB.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Shows a job's warnings. A failure to read them is reported but not fatal.
pub(super) async fn show(client: &mut Client, job: JobId, screen: &Screen) {
    let cause = match tokio::time::timeout(TIMEOUT, try_show(client, job, screen)).await {
        Ok(Ok(())) => return,
        Ok(Err(failure)) => failure.to_string(),
        Err(_) => format!("no response within {TIMEOUT:?}"),
    };
    screen.note(&format!(
        "the log of job {job} could not be searched for warnings: {cause}"
    ));
}

async fn try_show(client: &mut Client, job: JobId, screen: &Screen) -> Result<(), Failure> {
    let request = ClientRequest::Logs { job, follow: false };
    let mut replies = client.open(&request).await?;
    while let Some(reply) = replies.next().await.map_err(RequestError::into_failure)? {
        let ClientReply::LogLines(lines) = reply else {
            return Err(unexpected("Logs", &reply));
        };
        for line in lines.iter().filter(|line| line.is_warning()) {
            screen.note(&line.text);
        }
    }
    Ok(())
}
