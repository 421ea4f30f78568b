//! Warnings in a job's log, such as what `verify` has found. Nobody reads the log of a job that has finished, and that
//! of `evoring run` is gone with its cluster.

use super::Screen;
use crate::client::{Client, RequestError, unexpected};
use crate::exit::Failure;
use evoring_protocol::JobId;
use evoring_protocol::client::{ClientReply, ClientRequest};
use std::time::Duration;

/// Warnings that are shown; further ones are counted.
const SHOWN: usize = 8;
/// For reading a log, of at most 4 MiB.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Shows a job's warnings, or why they cannot be read: that is no reason to do without its results.
pub(super) async fn show(client: &mut Client, job: JobId, screen: &Screen) {
    let cause = match tokio::time::timeout(TIMEOUT, read(client, job)).await {
        Ok(Ok(lines)) => return lines.iter().for_each(|line| screen.note(line)),
        Ok(Err(failure)) => failure.to_string(),
        Err(_) => format!("no answer within {TIMEOUT:?}"),
    };
    screen.note(&format!(
        "the log of job {job} could not be searched for warnings: {cause}"
    ));
}

async fn read(client: &mut Client, job: JobId) -> Result<Vec<String>, Failure> {
    let request = ClientRequest::Logs { job, follow: false };
    let mut replies = client.open(&request).await?;
    let (mut shown, mut more) = (Vec::new(), 0u64);
    while let Some(reply) = replies.next().await.map_err(RequestError::into_failure)? {
        let ClientReply::LogLines(lines) = reply else {
            return Err(unexpected("Logs", &reply));
        };
        for line in lines {
            if !line.is_warning() || shown.contains(&line.text) {
                continue;
            }
            match shown.len() < SHOWN {
                true => shown.push(line.text),
                false => more += 1,
            }
        }
    }
    shown.extend((more > 0).then(|| format!("further warnings in the job's log: {more}")));
    Ok(shown)
}
