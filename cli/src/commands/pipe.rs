//! `evoring pipe`: a client program (the Python package) sends remote function calls on standard
//! input and reads their results on standard output.
//!
//! Input: one JSON line with [`Settings`]; then, once the cluster is ready, one line per call,
//! starting with `[`. `-3` cancels call 3, and `.` marks the end of the calls. Calls are numbered
//! from 0. End of input means that the client has died, and cancels its job.
//!
//! Output: `#{…}` once the cluster is ready; for each call its number, a marker (`=` value, `!`
//! error, `~` timeout, `?` no result) and JSON; `!{…}` with a `message` on a fatal error.

use super::Context;
use super::map::top_fields;
use super::signals::Signals;
use super::start::{StartTimeouts, form_group, wait_for_workers};
use super::submit::send;
use crate::artifacts::results::ResultBlobCache;
use crate::client::{Access, Client, LONG_TIMEOUT, RequestError, unexpected};
use crate::exit::{Exit, Failure};
use crate::job_file::JobFile;
use crate::local::registry::{StartedBy, new_cluster_dir, state_dir};
use crate::local::{Binaries, ClusterEvent, ClusterSize, LocalCluster, StateDir, Stop, gpu_count};
use crate::upload::{self, Upload};
use evoring_jobs::calls::{decode, encode};
use evoring_jobs::driver::ProgramOutcome;
use evoring_jobs::kinds::program::{
    CallRequest, Calls, ProgramResult, ProgramResultKind, Reply, Text,
};
use evoring_protocol::JobId;
use evoring_protocol::client::{ClientReply, ClientRequest, JobView};
use evoring_protocol::limits::MAP_ITEMS;
use serde::Deserialize;
use serde_json::{Value, json};
use std::io::{BufRead as _, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Target size of one message that batches Python function calls, below the request size limit.
const MESSAGE_BYTES: usize = 512 << 10;
/// Maximum size of a Python function call sent inline, below the item size limit. A batch with a
/// larger call is uploaded as a file.
const CALL_BYTES: usize = 32 << 10;
/// Approximate maximum size of a batch of Python function calls that is uploaded as a file.
const FILE_BYTES: usize = 64 << 20;
/// Time to wait for more large Python function calls before uploading a partial batch.
const LARGE_PAUSE: Duration = Duration::from_millis(20);
/// Maximum Python function calls per batch: half a job's item limit per map, since one more read of
/// standard input can overshoot it.
const MAX_CALLS: usize = MAP_ITEMS / 2;
/// Size of the buffer for reading standard input, in bytes.
const CHUNK: usize = 256 << 10;
/// Number of batches read from standard input that may queue before the Python client blocks.
const INPUT_QUEUE_DEPTH: usize = 16;
/// Maximum delay before acknowledging results delivered to Python, so that the job can free them.
const ACK_INTERVAL: Duration = Duration::from_millis(500);

/// Job settings that the Python client sends as the first line of standard input.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    /// Name of the job.
    name: String,
    /// Command that workers run to execute function calls, using the Python package's server
    /// protocol.
    command: Vec<String>,
    /// Project directory to upload as the working directory of the program on the workers.
    project: Option<PathBuf>,
    /// Extra files to add to the uploaded working directory, as (name, contents).
    #[serde(default)]
    files: Vec<(String, String)>,
    /// Additional keys for the job file's `[program]` section.
    #[serde(default)]
    program: serde_json::Map<String, Value>,
    /// Number of GPUs that each Python function call needs.
    #[serde(default)]
    gpus: u32,
    /// Whether to speculatively rerun slow Python function calls on idle slots.
    #[serde(default)]
    speculate: bool,
    /// Number of worker slots to start if no cluster is running.
    workers: u32,
}

/// Function calls and cancellations read together from the Python client on standard input.
#[derive(Debug, Default)]
struct InputBatch {
    calls: Vec<Vec<u8>>,
    cancelled: Vec<u64>,
    is_last: bool,
    /// Whether standard input was closed.
    is_eof: bool,
}

/// Runs `evoring pipe`: executes the Python client's function calls on a cluster until it is done.
pub(super) async fn pipe(context: &Context) -> Result<Exit, Failure> {
    match serve(context).await {
        Err(failure) => {
            let message = json!({ "message": failure.message, "kind": failure.exit.name() });
            // Ignore write errors: the client may already be gone.
            let _ = writeln!(std::io::stdout(), "!{message}");
            Ok(failure.exit)
        }
        ended => ended,
    }
}

async fn serve(context: &Context) -> Result<Exit, Failure> {
    let mut signals = Signals::new()?;
    let mut first = String::new();
    let read = std::io::stdin().lock().read_line(&mut first);
    read.map_err(|error| Failure::local("standard input", error))?;
    let settings: Settings = serde_json::from_str(&first)
        .map_err(|error| Failure::usage(format!("first line of the input: {error}")))?;
    let (mut own, access) = match context.running()? {
        Some(access) => (None, access),
        None => {
            let (cluster, access) = start(&settings).await?;
            (Some(cluster), access)
        }
    };
    let outcome = {
        let mut work = std::pin::pin!(work(&settings, access));
        loop {
            tokio::select! {
                biased;
                exit = signals.next() => break Ok(exit),
                event = next_event(&mut own) => if let ClusterEvent::Broken { message } = event {
                    break Err(Failure::new(Exit::Unreachable, message));
                },
                outcome = &mut work => break outcome,
            }
        }
    };
    if let Some((mut cluster, folder)) = own {
        cluster.request_stop(Stop::Graceful);
        cluster.wait_stopped().await;
        // Best effort: a leftover directory only wastes space.
        let _ = std::fs::remove_dir_all(folder);
    }
    outcome
}

async fn next_event(own: &mut Option<(LocalCluster, PathBuf)>) -> ClusterEvent {
    match own {
        Some((cluster, _)) => cluster.next_event().await,
        None => std::future::pending().await,
    }
}

/// Starts a temporary local cluster for a Python client that has none to connect to.
async fn start(settings: &Settings) -> Result<((LocalCluster, PathBuf), Access), Failure> {
    let binaries = Binaries::beside_this_program(1, settings.workers)?;
    let folder = new_cluster_dir(&state_dir()?, StartedBy::Run);
    let size = ClusterSize {
        coordinators: Some(1),
        workers: 1,
        slots_per_worker: settings.workers,
        gpus: match settings.gpus {
            0 => 0,
            _ => gpu_count(),
        },
    };
    let cluster = LocalCluster::start(&binaries, StateDir::open(&folder)?, size, None)?;
    let access = cluster.access()?;
    let mut client = Client::new(access.clone(), LONG_TIMEOUT);
    let timeouts = StartTimeouts::default();
    form_group(&mut client, cluster.coordinators(), timeouts, |_| {}).await?;
    wait_for_workers(&mut client, size, timeouts, |_| {}).await?;
    Ok(((cluster, folder), access))
}

/// Builds the job file of the job that executes the Python client's function calls.
fn job_file(settings: &Settings) -> Result<JobFile, Failure> {
    let mut text = format!(
        "name = {}\nkind = \"map.calls\"\n{}[program]\ncommand = {}\n",
        json!(settings.name),
        top_fields(settings.gpus, settings.speculate, None),
        json!(settings.command)
    );
    for (name, value) in &settings.program {
        let value = match value {
            Value::Object(variables) => {
                let pairs = variables
                    .iter()
                    .map(|(name, value)| format!("{} = {value}", json!(name)));
                format!("{{ {} }}", pairs.collect::<Vec<_>>().join(", "))
            }
            value => value.to_string(),
        };
        text += &format!("{name} = {value}\n");
    }
    let folder = match &settings.project {
        Some(project) => upload::pack_workdir(project, &settings.files)?,
        None => {
            let empty = tempfile::tempdir().map_err(|error| Failure::local("folder", error))?;
            upload::pack_workdir(empty.path(), &settings.files)?
        }
    };
    text += &format!("workdir = \"blob:{}\"\n", folder.digest);
    let mut file = JobFile::from_command("pipe", text)?;
    file.uploads.push(folder);
    Ok(file)
}

/// Submits a job, then relays function calls from standard input to it and its results back.
async fn work(settings: &Settings, access: Access) -> Result<Exit, Failure> {
    let mut client = Client::new(access.clone(), LONG_TIMEOUT);
    let job = send(&mut client, &job_file(settings)?, false).await?;
    write_line(&format!("#{}", json!({ "job": job.0 })))?;
    let mut input = read_input();
    let (written, progress) = tokio::sync::watch::channel(0);
    let answers = ResultReceiver {
        client: Client::new(access, LONG_TIMEOUT),
        job,
        texts: ResultBlobCache::default(),
        written,
    };
    let mut answers = std::pin::pin!(answers.run());
    let mut teller = CallSender {
        client,
        job,
        number: 0,
        read: 0,
        progress,
    };
    let ended = tokio::select! {
        told = teller.run(&mut input) => told.map(|()| None),
        ended = &mut answers => ended.map(Some),
    };
    match ended? {
        Some(view) => super::submit::job_exit_code(&view),
        // The client is gone, so the results are no longer needed.
        None => {
            teller
                .client
                .request(&ClientRequest::Cancel { job })
                .await?;
            Ok(Exit::Interrupted)
        }
    }
}

/// Reads standard input on a dedicated thread, batching the lines that are available together.
fn read_input() -> mpsc::Receiver<InputBatch> {
    let (sender, receiver) = mpsc::channel(INPUT_QUEUE_DEPTH);
    std::thread::spawn(move || {
        let mut chunk = vec![0; CHUNK];
        let mut rest: Vec<u8> = Vec::new();
        loop {
            // Bypass the standard library's buffer, which is empty after the first line.
            let taken = match rustix::io::read(std::io::stdin(), &mut chunk[..]) {
                Ok(taken) => taken,
                Err(rustix::io::Errno::INTR) => continue,
                Err(_) => 0,
            };
            let mut asked = InputBatch {
                is_eof: taken == 0,
                ..InputBatch::default()
            };
            let new = &chunk[..taken];
            match new.iter().rposition(|byte| *byte == b'\n') {
                Some(end) => {
                    rest.extend_from_slice(&new[..end]);
                    rest.split(|byte| *byte == b'\n')
                        .for_each(|line| asked.add(line));
                    rest.clear();
                    rest.extend_from_slice(&new[end + 1..]);
                }
                None => rest.extend_from_slice(new),
            }
            let is_over = asked.is_eof;
            if sender.blocking_send(asked).is_err() || is_over {
                return;
            }
        }
    });
    receiver
}

impl InputBatch {
    fn add(&mut self, line: &[u8]) {
        match line.first() {
            Some(b'.') => self.is_last = true,
            Some(b'-') => {
                let number = std::str::from_utf8(&line[1..]).ok();
                self.cancelled
                    .extend(number.and_then(|text| text.parse::<u64>().ok()));
            }
            Some(_) => self.calls.push(line.to_vec()),
            None => {}
        }
    }

    fn append(&mut self, more: Self) {
        self.calls.extend(more.calls);
        self.cancelled.extend(more.cancelled);
        self.is_last |= more.is_last;
        self.is_eof |= more.is_eof;
    }

    fn bytes(&self) -> usize {
        self.calls.iter().map(Vec::len).sum()
    }

    /// Returns whether any function call in the batch is too large to send inline in a message.
    fn is_large(&self) -> bool {
        self.calls.iter().any(|call| call.len() > CALL_BYTES)
    }
}

/// Adds queued standard input to a batch of function calls. Waits briefly for more if the batch
/// needs a file upload, which costs more than a message.
async fn gather(asked: &mut InputBatch, input: &mut mpsc::Receiver<InputBatch>) {
    let mut bytes = asked.bytes();
    loop {
        let is_large = asked.is_large();
        let most = if is_large { FILE_BYTES } else { MESSAGE_BYTES };
        let is_full = bytes >= most || asked.calls.len() >= MAX_CALLS;
        let more = match is_full {
            false if is_large => {
                let next = tokio::time::timeout(LARGE_PAUSE, input.recv());
                next.await.ok().flatten()
            }
            false => input.try_recv().ok(),
            true => None,
        };
        let Some(more) = more else { return };
        bytes += more.bytes();
        asked.append(more);
    }
}

/// Sender of the Python client's function calls, cancellations and result acknowledgments.
struct CallSender {
    client: Client,
    job: JobId,
    /// Number of messages sent to the job so far, used as their sequence number.
    number: u64,
    /// Number of result messages that the job has been notified were delivered to Python.
    read: u64,
    /// Number of results written to standard output.
    progress: tokio::sync::watch::Receiver<u64>,
}

impl CallSender {
    /// Sends function calls and result acknowledgments to the job until the Python client exits.
    async fn run(&mut self, input: &mut mpsc::Receiver<InputBatch>) -> Result<(), Failure> {
        let mut is_last = false;
        loop {
            let received = tokio::select! {
                received = input.recv() => received,
                // The job completes once all results are acknowledged.
                _ = self.progress.changed(), if is_last => Some(InputBatch::default()),
                () = tokio::time::sleep(ACK_INTERVAL) => Some(InputBatch::default()),
            };
            let Some(mut asked) = received else {
                return Ok(());
            };
            gather(&mut asked, input).await;
            if asked.is_eof {
                return Ok(());
            }
            is_last |= asked.is_last;
            let told = self.send_batch(asked).await;
            if told.is_err() && is_last {
                // The job may have completed; the receiving side reports its final state.
                std::future::pending::<()>().await;
            }
            told?;
        }
    }

    /// Sends a batch of function calls to the job, in size-limited messages or as a file, followed
    /// by any cancellations and result acknowledgments.
    async fn send_batch(&mut self, asked: InputBatch) -> Result<(), Failure> {
        if asked.is_large() {
            let count = asked.calls.len() as u32;
            let upload = Upload::from_bytes(&asked.calls.join(&b'\n'))?;
            self.client.store(&upload).await?;
            let calls = Calls::Lines(upload.digest, count);
            self.send_message(calls, Vec::new(), false).await?;
        } else {
            let mut waiting = Vec::new();
            let mut bytes = 0;
            for call in asked.calls {
                bytes += call.len();
                waiting.push(call);
                if bytes >= MESSAGE_BYTES {
                    let calls = Calls::Texts(std::mem::take(&mut waiting));
                    self.send_message(calls, Vec::new(), false).await?;
                    bytes = 0;
                }
            }
            if !waiting.is_empty() {
                self.send_message(Calls::Texts(waiting), Vec::new(), false)
                    .await?;
            }
        }
        let is_behind = *self.progress.borrow_and_update() > self.read;
        if !asked.cancelled.is_empty() || asked.is_last || is_behind {
            let none = Calls::Texts(Vec::new());
            self.send_message(none, asked.cancelled, asked.is_last)
                .await?;
        }
        Ok(())
    }

    async fn send_message(
        &mut self,
        calls: Calls,
        cancelled: Vec<u64>,
        is_last: bool,
    ) -> Result<(), Failure> {
        self.number += 1;
        self.read = *self.progress.borrow();
        let telling = CallRequest {
            number: self.number,
            read: self.read,
            calls,
            cancelled,
            is_last,
        };
        let request = ClientRequest::SendToJob {
            job: self.job,
            message: encode(&telling),
        };
        match self.client.request(&request).await? {
            ClientReply::Done => Ok(()),
            other => Err(unexpected("Tell", &other)),
        }
    }
}

/// Receiver that streams function call results from the job to standard output, for Python.
struct ResultReceiver {
    client: Client,
    job: JobId,
    texts: ResultBlobCache,
    /// Number of results written to standard output.
    written: tokio::sync::watch::Sender<u64>,
}

impl ResultReceiver {
    /// Writes a job's results to standard output until it completes, and returns its final state.
    async fn run(mut self) -> Result<JobView, Failure> {
        let mut silence_began = None;
        loop {
            let after = *self.written.borrow();
            let job = self.job;
            let mut replies = self
                .client
                .open(&ClientRequest::Subscribe { job, after })
                .await?;
            let error = loop {
                match replies.next().await {
                    Ok(Some(ClientReply::JobResponses {
                        first,
                        responses: answers,
                    })) => {
                        silence_began = None;
                        self.write(first, &answers).await?;
                    }
                    Ok(Some(ClientReply::Job(view))) => return Ok(*view),
                    Ok(Some(other)) => return Err(unexpected("Listen", &other)),
                    Ok(None) => {
                        let message = "the coordinator closed the result stream early";
                        let failure = Failure::new(Exit::Unreachable, message);
                        break RequestError::Temporary(failure);
                    }
                    Err(error) => break error,
                }
            };
            let began = *silence_began.get_or_insert_with(Instant::now);
            self.client.wait_or_fail(error, began).await?;
        }
    }

    async fn write(&mut self, first: u64, answers: &[Vec<u8>]) -> Result<(), Failure> {
        let wrong = |error| {
            Failure::new(
                Exit::Refused,
                format!("invalid result from the job: {error}"),
            )
        };
        let mut out = Vec::new();
        for (number, answer) in (first..).zip(answers) {
            // Skip results already received before a reconnect.
            if number <= *self.written.borrow() {
                continue;
            }
            let reply: Reply = decode(answer).map_err(wrong)?;
            for (call, outcome) in reply.calls.iter().zip(&reply.outcomes) {
                out.extend_from_slice(call.to_string().as_bytes());
                let start = out.len();
                match decode(outcome).map_err(wrong)? {
                    ProgramOutcome::Failed(message) => {
                        out.extend_from_slice(format!("?{}", json!(message)).as_bytes());
                    }
                    ProgramOutcome::Completed(bytes) => {
                        let answer: ProgramResult = decode(&bytes).map_err(wrong)?;
                        out.push(match answer.kind {
                            ProgramResultKind::Value => b'=',
                            ProgramResultKind::Error => b'!',
                            // Only the trials of a search can be stopped early.
                            ProgramResultKind::StoppedEarly => {
                                let message =
                                    "invalid result from the job: a call cannot be stopped early";
                                return Err(Failure::new(Exit::Refused, message));
                            }
                            ProgramResultKind::Timeout => b'~',
                        });
                        match answer.text {
                            Text::Inline(text) => out.extend_from_slice(&text),
                            Text::Stored { digest, at, bytes } => {
                                let text = self.texts.bytes(&mut self.client, digest, at, bytes);
                                out.extend_from_slice(text.await?);
                            }
                        }
                    }
                }
                end_answer(&mut out, start);
            }
            self.written.send_replace(number);
        }
        write_bytes(&out)
    }
}

fn write_line(text: &str) -> Result<(), Failure> {
    write_bytes(format!("{text}\n").as_bytes())
}

fn write_bytes(bytes: &[u8]) -> Result<(), Failure> {
    let mut output = std::io::stdout().lock();
    let written = output.write_all(bytes).and_then(|()| output.flush());
    written.map_err(|error| Failure::local("standard output", error))
}

/// Terminates the result line that begins at `start`. A result containing a newline is replaced by
/// an error, since it could forge results of other calls.
fn end_answer(out: &mut Vec<u8>, start: usize) {
    if out[start..].contains(&b'\n') {
        out.truncate(start);
        out.extend_from_slice(format!("?{}", json!(ProgramResult::MALFORMED)).as_bytes());
    }
    out.push(b'\n');
}

#[cfg(test)]
mod tests {
    /// A result sent to the Python client may be non-strict JSON (`NaN`), but cannot span lines.
    #[test]
    fn answers_stay_on_their_line() {
        for (line, expected) in [("0=NaN", "0=NaN\n"), ("0=1\n7=2", "0?\"the worker")] {
            let mut out = line.as_bytes().to_vec();
            super::end_answer(&mut out, 1);
            assert!(out.starts_with(expected.as_bytes()));
        }
    }
}
