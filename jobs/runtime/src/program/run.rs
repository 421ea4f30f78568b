//! One batch of items on its way through a program.

use super::Site;
use super::answers::Answers;
use super::command::{command, launch};
use super::intermediate::{Intermediate, intermediate_value};
use super::process::{OUTPUT_BYTES, Process, Waited};
use crate::KernelError;
use crate::kernel::{Batch, Work};
use evoring_jobs::kinds::program::{AnswerKind, CALL_MARKS, Program, Start, Watch};
use evoring_protocol::{Digest, ItemIndex};
use serde_json::Value;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The time and whether to stop are looked at this often.
const LOOK: Duration = Duration::from_millis(50);
/// The memory of all processes and the disk, which takes longer.
const MEASURE: Duration = Duration::from_millis(500);
/// Lines ahead of the answers of [`Start::Ahead`], and their bytes.
const AHEAD: usize = 1_024;
const AHEAD_BYTES: usize = 64 << 10;
/// Bytes of a line that messages show.
const SHOWN: usize = 200;

/// An item for a program.
pub(super) struct Given {
    pub index: ItemIndex,
    pub text: Vec<u8>,
    /// If its program may say intermediate values.
    pub watch: Option<Watch>,
}

/// Why a program is killed.
enum Halt {
    /// Nobody wants its answers any more.
    Stopped,
    Timeout,
    /// An intermediate value was too bad.
    Early,
    Failed(String),
}

/// What a line says.
enum Line {
    Answer(AnswerKind, Vec<u8>),
    Intermediate(f64),
    /// The time of the call begins.
    Begins,
    /// Its time does not count until then.
    Pauses,
    Wrong(String),
}

/// A batch, and what it runs in.
pub(super) struct BatchRun<'a, 'w> {
    work: &'a Work<'w>,
    program: &'a Program,
    site: &'a mut Site,
    batch: &'a mut dyn Batch,
    answers: Answers,
    /// What the item that runs has said.
    said: Intermediate,
}

impl<'a, 'w> BatchRun<'a, 'w> {
    pub(super) fn new(
        work: &'a Work<'w>,
        program: &'a Program,
        site: &'a mut Site,
        batch: &'a mut dyn Batch,
    ) -> Self {
        Self {
            work,
            program,
            site,
            batch,
            answers: Answers::default(),
            said: Intermediate::default(),
        }
    }

    /// Starts the program for each item.
    pub(super) fn start_each(&mut self, items: &[Given]) -> Result<(), KernelError> {
        for item in items {
            let Given { index, text, .. } = item;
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
            let halt = self.attend(&mut process, item, &mut output)?;
            output.append(&mut process.rest());
            let ended = process.end();
            self.site.note_time(began.elapsed());
            match halt {
                Some(Halt::Stopped) => return Ok(()),
                None if ended.is_success() => {
                    let name = self.work.file(&format!("files-{index}.tar"))?;
                    match self.site.folder.pack(&name) {
                        Ok(files) => {
                            let (kind, text) = answer_of(&output);
                            self.answer(*index, kind, &text, files);
                        }
                        Err(error) => self.batch.fail(*index, error),
                    }
                }
                halt => self.failed(*index, halt, &ended.describe()),
            }
            // The next one may take long.
            self.tell()?;
        }
        Ok(())
    }

    /// Waits for the end of a program that runs for one item. Of one that is watched, `output` gets the lines
    /// that are no intermediate values; else all stays with the process.
    fn attend(
        &mut self,
        process: &mut Process,
        item: &Given,
        output: &mut Vec<u8>,
    ) -> Result<Option<Halt>, KernelError> {
        let since = Some(Instant::now());
        loop {
            let waited = self.wait(process, since)?;
            // The first bad value ends it, whatever came behind.
            while let Some(watch) = &item.watch
                && let Some(line) = process.line()
            {
                match intermediate_value(&line) {
                    Some(value) if self.said.add(value, watch) => return Ok(Some(Halt::Early)),
                    Some(_) => {}
                    None => output.extend(line.into_iter().chain(*b"\n")),
                }
            }
            match waited {
                Waited::Ended => return Ok(None),
                Waited::TooMuch => return Ok(Some(too_much())),
                Waited::Goes if output.len() > OUTPUT_BYTES => return Ok(Some(too_much())),
                Waited::Goes => {}
            }
            if let Some(halt) = self.halt(process, since) {
                return Ok(Some(halt));
            }
        }
    }

    /// Gives the items to a program that keeps running, a line for each.
    pub(super) fn converse(&mut self, items: &[Given]) -> Result<(), KernelError> {
        let ahead = match self.program.start {
            Start::Ahead => AHEAD,
            Start::Each | Start::Once => 1,
        };
        let (mut written, mut answered, mut is_new) = (0, 0, false);
        // When the first item without an answer began, unless its time does not count.
        let mut since = Some(Instant::now());
        while answered < items.len() {
            let Given { index, watch, .. } = &items[answered];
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
                    // The package's server says when it has started and imported what it needs.
                    let says_when = is_new && self.program.start == Start::Ahead;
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
                            self.tell()?;
                        }
                        None
                    }
                    Line::Intermediate(value) => {
                        let watch = watch.as_ref();
                        let is_bad = watch.is_some_and(|watch| self.said.add(value, watch));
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
                    // Nothing more is there at the moment, and what comes next may take long.
                    self.tell()?;
                    match self.wait(&mut process, since)? {
                        Waited::Ended if !process.has_line() => Some(Halt::Failed(String::new())),
                        Waited::TooMuch => Some(too_much()),
                        Waited::Ended | Waited::Goes => self.halt(&process, since),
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
        self.tell()
    }

    /// Starts the program, for one item or to keep running.
    fn start(&self, item: Option<&[u8]>) -> Result<Process, KernelError> {
        let Site { folder, memory, .. } = &*self.site;
        let command = command(self.program, folder, item)?;
        let is_brief = item.is_some() && self.site.is_brief();
        launch(self.program, folder, memory.as_ref(), command, is_brief)
    }

    /// What a line of a program that keeps running means.
    fn read(&self, line: &[u8], is_watched: bool) -> Line {
        let shown = |line: &[u8]| {
            let text = String::from_utf8_lossy(&line[..line.len().min(SHOWN)]).into_owned();
            format!("{text:?}")
        };
        if self.program.start == Start::Ahead {
            return match line.split_first() {
                Some((mark, text)) if *mark == CALL_MARKS[0] => {
                    Line::Answer(AnswerKind::Value, text.to_vec())
                }
                Some((mark, text)) if *mark == CALL_MARKS[1] => {
                    Line::Answer(AnswerKind::Error, text.to_vec())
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

    /// Time that an item has left, if it is limited and counts.
    fn left(&self, since: Option<Instant>) -> Option<Duration> {
        let timeout = Duration::from_millis(self.program.timeout_ms?);
        Some(timeout.saturating_sub(since?.elapsed()))
    }

    fn wait(
        &mut self,
        process: &mut Process,
        since: Option<Instant>,
    ) -> Result<Waited, KernelError> {
        let left = self.left(since);
        let limit = left.map_or(LOOK, |left| left.min(LOOK));
        let waited = process.wait(limit);
        for line in process.take_said() {
            self.batch.log(line);
        }
        waited.map_err(|error| KernelError::Program(format!("talking to the program: {error}")))
    }

    /// Whether the program has to end now.
    fn halt(&mut self, process: &Process, since: Option<Instant>) -> Option<Halt> {
        if self.batch.should_stop() {
            return Some(Halt::Stopped);
        }
        if self.left(since).is_some_and(|left| left.is_zero()) {
            return Some(Halt::Timeout);
        }
        if self.site.measured.elapsed() < MEASURE {
            return None;
        }
        self.site.measured = Instant::now();
        let problem = process
            .excess_memory()
            .or_else(|| self.site.folder.excess());
        problem.map(Halt::Failed)
    }

    /// Enters an answer with what its program said before.
    fn answer(
        &mut self,
        index: ItemIndex,
        kind: AnswerKind,
        text: &[u8],
        files: Option<(PathBuf, Digest)>,
    ) {
        let intermediate = std::mem::take(&mut self.said).values;
        self.answers.add(index, kind, text, files, intermediate);
    }

    /// Tells that an item has no value.
    fn failed(&mut self, index: ItemIndex, halt: Option<Halt>, ended: &str) {
        let message = match halt {
            Some(Halt::Timeout) => {
                let seconds = self.program.timeout_ms.unwrap_or_default() as f64 / 1e3;
                let text = json_text(&format!("over {seconds} s, killed"));
                self.answer(index, AnswerKind::Timeout, &text, None);
                return;
            }
            Some(Halt::Early) => {
                // What is no number is `null`.
                let text = serde_json::to_vec(&self.said.last).unwrap_or_default();
                self.answer(index, AnswerKind::EndedEarly, &text, None);
                return;
            }
            Some(Halt::Failed(message)) if !message.is_empty() => message,
            _ => ended.to_owned(),
        };
        // What it said belongs to this attempt.
        self.said = Intermediate::default();
        self.batch.fail(index, KernelError::Program(message));
    }

    fn tell(&mut self) -> Result<(), KernelError> {
        self.answers.tell(self.work, self.batch)
    }
}

fn too_much() -> Halt {
    let most = OUTPUT_BYTES >> 20;
    Halt::Failed(format!(
        "the program wrote more than {most} MiB; put large results into files in $EVORING_OUTPUT"
    ))
}

/// `{"value": …}` or `{"error": …}`, as JSON on one line. The name keeps what a program prints for people from
/// being taken for an answer.
fn marked(text: &[u8]) -> Option<(AnswerKind, Vec<u8>)> {
    let fields: serde_json::Map<String, Value> = serde_json::from_slice(text).ok()?;
    let kind = match fields.keys().collect::<Vec<_>>()[..] {
        [name] if name == "value" => AnswerKind::Value,
        [name] if name == "error" => AnswerKind::Error,
        _ => return None,
    };
    // The text itself, whose numbers may have more digits than any type here.
    let first = text.iter().position(|byte| *byte == b':')? + 1;
    let last = text.iter().rposition(|byte| *byte == b'}')?;
    let text = text[first..last].trim_ascii();
    // A name that came twice has left something else there.
    serde_json::from_slice::<Value>(text).ok()?;
    Some((kind, on_one_line(text)))
}

/// JSON without line ends, which are never part of its texts.
fn on_one_line(json: &[u8]) -> Vec<u8> {
    let is_end = |byte: &u8| matches!(byte, b'\n' | b'\r');
    json.iter().copied().filter(|byte| !is_end(byte)).collect()
}

/// The whole output of a program that ran for one item: marked as above, or its value as JSON or text.
fn answer_of(output: &[u8]) -> (AnswerKind, Vec<u8>) {
    let output = output.trim_ascii();
    if let Some(marked) = marked(output) {
        return marked;
    }
    let text = match serde_json::from_slice::<Value>(output) {
        Ok(_) => on_one_line(output),
        Err(_) if output.is_empty() => b"null".to_vec(),
        Err(_) => json_text(&String::from_utf8_lossy(output)),
    };
    (AnswerKind::Value, text)
}

fn json_text(text: &str) -> Vec<u8> {
    serde_json::to_vec(text).unwrap_or_default()
}
