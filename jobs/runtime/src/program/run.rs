//! Runs one batch of items through a program.

use super::ProgramInstance;
use super::command::{command, launch};
use super::intermediate::{Intermediate, intermediate_value};
use super::process::{OUTPUT_BYTES, PollOutcome, Process};
use super::results::ResultBuffer;
use crate::KernelError;
use crate::kernel::{Batch, Work};
use evoring_jobs::kinds::program::{CALL_MARKS, Program, ProgramResultKind, Start, StopRule};
use evoring_protocol::{Digest, ItemIndex};
use serde_json::Value;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Interval between timeout and cancellation checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between the more expensive memory and disk usage checks.
const USAGE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of items sent to a [`Start::Pipelined`] program before their results arrive.
const AHEAD: usize = 1_024;
const AHEAD_BYTES: usize = 64 << 10;
/// Maximum bytes of a program's output line that are quoted in an error message.
const SHOWN: usize = 200;

/// An input item for a program.
pub(super) struct InputItem {
    pub index: ItemIndex,
    pub text: Vec<u8>,
    /// Early-stopping rule, if the program may report intermediate values.
    pub watch: Option<StopRule>,
}

/// Reason for killing a program.
enum Halt {
    /// The agent asked to stop the batch of items that the program is running.
    Stopped,
    Timeout,
    /// An intermediate value triggered early stopping.
    Early,
    Failed(String),
}

/// A parsed output line of a persistent program.
enum Line {
    Answer(ProgramResultKind, Vec<u8>),
    Intermediate(f64),
    /// The Python function call has begun, which starts its timeout.
    Begins,
    /// The Python process asks to suspend the timeout until its next function call begins.
    Pauses,
    Wrong(String),
}

/// State of a user program's run over one batch of input items.
pub(super) struct BatchRun<'a, 'w> {
    work: &'a Work<'w>,
    program: &'a Program,
    site: &'a mut ProgramInstance,
    batch: &'a mut dyn Batch,
    answers: ResultBuffer,
    /// Intermediate objective values that the program has reported for its current item.
    intermediate: Intermediate,
}

impl<'a, 'w> BatchRun<'a, 'w> {
    pub(super) fn new(
        work: &'a Work<'w>,
        program: &'a Program,
        site: &'a mut ProgramInstance,
        batch: &'a mut dyn Batch,
    ) -> Self {
        Self {
            work,
            program,
            site,
            batch,
            answers: ResultBuffer::default(),
            intermediate: Intermediate::default(),
        }
    }

    /// Starts a new process of the user program for each input item.
    pub(super) fn start_each(&mut self, items: &[InputItem]) -> Result<(), KernelError> {
        for item in items {
            let InputItem { index, text, .. } = item;
            if let Err(error) = self.site.folder.clear() {
                self.batch.fail(*index, error);
                continue;
            }
            let began = Instant::now();
            let mut process = match self.start(Some(text)) {
                Ok(process) => process,
                Err(error) => {
                    self.batch.fail(*index, error);
                    continue;
                }
            };
            process.add_line(text);
            process.close_input();
            let mut output = Vec::new();
            let halt = self.wait_for_exit(&mut process, item, &mut output)?;
            output.append(&mut process.rest());
            let ended = process.end();
            self.site.note_time(began.elapsed());
            match halt {
                Some(Halt::Stopped) => return Ok(()),
                None if ended.is_success() => {
                    let name = self.work.file(&format!("files-{index}.tar"))?;
                    match self.site.folder.pack(&name) {
                        Ok(files) => {
                            let (kind, text) = parse_output(&output);
                            self.answer(*index, kind, &text, files);
                        }
                        Err(error) => self.batch.fail(*index, error),
                    }
                }
                halt => self.failed(*index, halt, &ended.describe()),
            }
            // Flush now, since the next item may take long.
            self.flush()?;
        }
        Ok(())
    }

    /// Waits for a program that handles one item to exit. With early stopping, lines other than
    /// intermediate values are moved to `output`; otherwise all output stays buffered in `process`.
    fn wait_for_exit(
        &mut self,
        process: &mut Process,
        item: &InputItem,
        output: &mut Vec<u8>,
    ) -> Result<Option<Halt>, KernelError> {
        let since = Some(Instant::now());
        loop {
            let waited = self.wait(process, since)?;
            // Stop at the first bad value, ignoring later output.
            while let Some(watch) = &item.watch
                && let Some(line) = process.line()
            {
                match intermediate_value(&line) {
                    Some(value) if self.intermediate.add(value, watch) => {
                        return Ok(Some(Halt::Early));
                    }
                    Some(_) => {}
                    None => output.extend(line.into_iter().chain(*b"\n")),
                }
            }
            match waited {
                PollOutcome::Exited => return Ok(None),
                PollOutcome::OutputOverflow => return Ok(Some(output_overflow())),
                PollOutcome::Running if output.len() > OUTPUT_BYTES => {
                    return Ok(Some(output_overflow()));
                }
                PollOutcome::Running => {}
            }
            if let Some(halt) = self.halt(process, since) {
                return Ok(Some(halt));
            }
        }
    }

    /// Writes items to the stdin of a long-lived user program, one per line, and reads its results.
    pub(super) fn run_persistent(&mut self, items: &[InputItem]) -> Result<(), KernelError> {
        let ahead = match self.program.start {
            Start::Pipelined => AHEAD,
            Start::Each | Start::Once => 1,
        };
        let (mut written, mut answered, mut is_new) = (0, 0, false);
        // Start time of the oldest unfinished item; `None` while its timeout is suspended.
        let mut since = Some(Instant::now());
        while answered < items.len() {
            let InputItem { index, watch, .. } = &items[answered];
            let mut process = match self.site.process.take() {
                Some(process) => process,
                None => match self.start(None) {
                    Ok(process) => {
                        written = answered;
                        is_new = true;
                        process
                    }
                    Err(error) => {
                        self.batch.fail(*index, error);
                        answered += 1;
                        continue;
                    }
                },
            };
            while written < items.len()
                && written - answered < ahead
                && process.waiting() < AHEAD_BYTES
            {
                if written == answered {
                    // The Python server signals when startup and imports are complete.
                    let says_when = is_new && self.program.start == Start::Pipelined;
                    since = (!says_when).then(Instant::now);
                    is_new = false;
                }
                process.add_line(&items[written].text);
                written += 1;
            }
            process.write();
            let halt = match process.line() {
                Some(line) => match self.read(&line, watch.is_some()) {
                    Line::Answer(kind, text) => {
                        self.answer(*index, kind, &text, None);
                        answered += 1;
                        since = Some(Instant::now());
                        if self.answers.is_full() {
                            self.flush()?;
                        }
                        None
                    }
                    Line::Intermediate(value) => {
                        let watch = watch.as_ref();
                        let is_bad = watch.is_some_and(|watch| self.intermediate.add(value, watch));
                        is_bad.then_some(Halt::Early)
                    }
                    Line::Begins => {
                        since = Some(Instant::now());
                        None
                    }
                    Line::Pauses => {
                        since = None;
                        None
                    }
                    Line::Wrong(message) => Some(Halt::Failed(message)),
                },
                None => {
                    // Flush before blocking, since the next result may take long.
                    self.flush()?;
                    match self.wait(&mut process, since)? {
                        PollOutcome::Exited if !process.has_line() => {
                            Some(Halt::Failed(String::new()))
                        }
                        PollOutcome::OutputOverflow => Some(output_overflow()),
                        PollOutcome::Exited | PollOutcome::Running => self.halt(&process, since),
                    }
                }
            };
            match halt {
                None => self.site.process = Some(process),
                Some(Halt::Stopped) => {
                    process.end();
                    return Ok(());
                }
                Some(halt) => {
                    let ended = process.end().describe();
                    self.failed(*index, Some(halt), &ended);
                    answered += 1;
                }
            }
        }
        self.flush()
    }

    /// Spawns the program for one item, or as a persistent process if `item` is `None`.
    fn start(&self, item: Option<&[u8]>) -> Result<Process, KernelError> {
        let ProgramInstance { folder, memory, .. } = &*self.site;
        let command = command(self.program, folder, item)?;
        let is_brief = item.is_some() && self.site.is_brief();
        launch(self.program, folder, memory.as_ref(), command, is_brief)
    }

    /// Parses an output line of a persistent program.
    fn read(&self, line: &[u8], is_watched: bool) -> Line {
        let shown = |line: &[u8]| {
            let text = String::from_utf8_lossy(&line[..line.len().min(SHOWN)]).into_owned();
            format!("{text:?}")
        };
        if self.program.start == Start::Pipelined {
            return match line.split_first() {
                Some((mark, text)) if *mark == CALL_MARKS[0] => {
                    Line::Answer(ProgramResultKind::Value, text.to_vec())
                }
                Some((mark, text)) if *mark == CALL_MARKS[1] => {
                    Line::Answer(ProgramResultKind::Error, text.to_vec())
                }
                Some((mark, _)) if *mark == CALL_MARKS[2] => Line::Begins,
                Some((mark, _)) if *mark == CALL_MARKS[3] => Line::Pauses,
                _ => Line::Wrong(format!("expected a marked line, got {}", shown(line))),
            };
        }
        if let Some((kind, text)) = marked(line) {
            return Line::Answer(kind, text);
        }
        match intermediate_value(line).filter(|_| is_watched) {
            Some(value) => Line::Intermediate(value),
            None => Line::Wrong(format!(
                "expected {{\"value\": …}} or {{\"error\": …}} on one line for each item, got {}; print everything else to standard error",
                shown(line)
            )),
        }
    }

    /// Returns the time until the current item times out, or `None` if no timeout is running.
    fn left(&self, since: Option<Instant>) -> Option<Duration> {
        let timeout = Duration::from_millis(self.program.timeout_ms?);
        Some(timeout.saturating_sub(since?.elapsed()))
    }

    fn wait(
        &mut self,
        process: &mut Process,
        since: Option<Instant>,
    ) -> Result<PollOutcome, KernelError> {
        let left = self.left(since);
        let limit = left.map_or(POLL_INTERVAL, |left| left.min(POLL_INTERVAL));
        let waited = process.wait(limit);
        for line in process.take_stderr() {
            self.batch.log(line);
        }
        waited.map_err(|error| {
            KernelError::Program(format!("I/O error on the program's pipes: {error}"))
        })
    }

    /// Returns the reason to kill the program now, if any.
    fn halt(&mut self, process: &Process, since: Option<Instant>) -> Option<Halt> {
        if self.batch.should_stop() {
            return Some(Halt::Stopped);
        }
        if self.left(since).is_some_and(|left| left.is_zero()) {
            return Some(Halt::Timeout);
        }
        if self.site.measured.elapsed() < USAGE_CHECK_INTERVAL {
            return None;
        }
        self.site.measured = Instant::now();
        let problem = process
            .excess_memory()
            .or_else(|| self.site.folder.excess());
        problem.map(Halt::Failed)
    }

    /// Buffers a program's result for one item, with the intermediate values that it reported.
    fn answer(
        &mut self,
        index: ItemIndex,
        kind: ProgramResultKind,
        text: &[u8],
        files: Option<(PathBuf, Digest)>,
    ) {
        let intermediate = std::mem::take(&mut self.intermediate).values;
        self.answers.add(index, kind, text, files, intermediate);
    }

    /// Reports an item that timed out, stopped early or failed.
    fn failed(&mut self, index: ItemIndex, halt: Option<Halt>, ended: &str) {
        let message = match halt {
            Some(Halt::Timeout) => {
                let seconds = self.program.timeout_ms.unwrap_or_default() as f64 / 1e3;
                let text = json_text(&format!("over {seconds} s, killed"));
                self.answer(index, ProgramResultKind::Timeout, &text, None);
                return;
            }
            Some(Halt::Early) => {
                // Non-finite values serialize as `null`.
                let text = serde_json::to_vec(&self.intermediate.last).unwrap_or_default();
                self.answer(index, ProgramResultKind::StoppedEarly, &text, None);
                return;
            }
            Some(Halt::Failed(message)) if !message.is_empty() => message,
            _ => ended.to_owned(),
        };
        // Discard the intermediate values of the failed attempt.
        self.intermediate = Intermediate::default();
        self.batch.fail(index, KernelError::Program(message));
    }

    fn flush(&mut self) -> Result<(), KernelError> {
        self.answers.flush(self.work, self.batch)
    }
}

fn output_overflow() -> Halt {
    let most = OUTPUT_BYTES >> 20;
    Halt::Failed(format!(
        "the program wrote more than {most} MiB; put large results into files in $EVORING_OUTPUT"
    ))
}

/// Parses `{"value": …}` or `{"error": …}` into single-line JSON. The wrapper keeps log output from
/// being mistaken for a result.
fn marked(text: &[u8]) -> Option<(ProgramResultKind, Vec<u8>)> {
    let fields: serde_json::Map<String, Value> = serde_json::from_slice(text).ok()?;
    let kind = match fields.keys().collect::<Vec<_>>()[..] {
        [name] if name == "value" => ProgramResultKind::Value,
        [name] if name == "error" => ProgramResultKind::Error,
        _ => return None,
    };
    // Keep the raw text: its numbers may exceed the precision of `f64`.
    let first = text.iter().position(|byte| *byte == b':')? + 1;
    let last = text.iter().rposition(|byte| *byte == b'}')?;
    let text = text[first..last].trim_ascii();
    // A duplicate key makes the slice invalid JSON.
    serde_json::from_slice::<Value>(text).ok()?;
    Some((kind, on_one_line(text)))
}

/// Strips newlines from JSON, which cannot occur unescaped inside its strings.
fn on_one_line(json: &[u8]) -> Vec<u8> {
    let is_end = |byte: &u8| matches!(byte, b'\n' | b'\r');
    json.iter().copied().filter(|byte| !is_end(byte)).collect()
}

/// Parses the stdout of a per-item process: a `value` or `error` object, bare JSON, or plain text.
fn parse_output(output: &[u8]) -> (ProgramResultKind, Vec<u8>) {
    let output = output.trim_ascii();
    if let Some(marked) = marked(output) {
        return marked;
    }
    let text = match serde_json::from_slice::<Value>(output) {
        Ok(_) => on_one_line(output),
        Err(_) if output.is_empty() => b"null".to_vec(),
        Err(_) => json_text(&String::from_utf8_lossy(output)),
    };
    (ProgramResultKind::Value, text)
}

fn json_text(text: &str) -> Vec<u8> {
    serde_json::to_vec(text).unwrap_or_default()
}
