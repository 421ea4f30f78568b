//! Writes results as JSON Lines, in chunks while the job runs, since there may be a million of
//! them.

use super::call::{ProgramResult, ProgramResultKind, Text};
use crate::calls::encode;
use crate::driver::{DriverAction, DriverError, ProgramOutcome, ResultStatus};
use crate::step::result;
use evoring_protocol::bounded::bytes;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

/// Approximate initial chunk size in bytes. It doubles every [`DOUBLED`] chunks, up to 8 MiB,
/// because a job has at most 1,024 artifacts.
const PIECE_BYTES: usize = 512 << 10;
const DOUBLED: u32 = 128;

/// Writer that buffers a job's JSON Lines results and stores them as artifacts in chunks.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub(super) struct ResultWriter {
    #[serde(serialize_with = "bytes::serialize")]
    #[serde(deserialize_with = "bytes::at_most::<_, { usize::MAX }>")]
    lines: Vec<u8>,
    stored: u32,
}

impl ProgramResult {
    /// Error message for a result rejected by [`Self::json_line`].
    pub const MALFORMED: &str = "the worker's result is not one line of JSON";

    /// Returns `text` as a string if it is a single JSON value on one line.
    pub fn json_line(text: &[u8]) -> Option<&str> {
        let text = str::from_utf8(text).ok()?;
        // Python's universal newlines treat both as line breaks.
        let is_line = !text.contains(['\n', '\r']);
        (is_line && serde_json::from_str::<IgnoredAny>(text).is_ok()).then_some(text)
    }

    /// Returns whether a serialized program result is a value, error, timeout or early stop.
    fn kind_of(bytes: &[u8]) -> Option<ProgramResultKind> {
        Some(result::<Self>("answer", bytes).ok()?.kind)
    }

    /// Classifies a worker's result; one that does not decode is a failure.
    pub(super) fn status_of(bytes: &[u8]) -> ResultStatus {
        match Self::kind_of(bytes) {
            Some(ProgramResultKind::Value) => ResultStatus::Value,
            Some(ProgramResultKind::Timeout) => ResultStatus::Timeout,
            Some(ProgramResultKind::Error | ProgramResultKind::StoppedEarly) | None => {
                ResultStatus::Failure
            }
        }
    }

    /// Replaces a worker's result with a failure unless it is one line of JSON. Other text could
    /// forge the result lines of other items.
    pub(super) fn well_formed(bytes: Vec<u8>) -> Vec<u8> {
        match result::<Self>("answer", &bytes).map(|answer| answer.text) {
            Ok(Text::Stored { .. }) => bytes,
            Ok(Text::Inline(text)) if Self::json_line(&text).is_some() => bytes,
            _ => encode(&Self::failed(Self::MALFORMED)),
        }
    }

    /// Decodes a work item's outcome into a program result; a failed run becomes an error result.
    pub(super) fn read(bytes: &[u8]) -> Result<Self, DriverError> {
        match result("outcome", bytes)? {
            ProgramOutcome::Completed(bytes) => result("answer", &bytes),
            ProgramOutcome::Failed(message) => Ok(Self::failed(&message)),
        }
    }

    /// Creates an error result with `message`.
    pub(super) fn failed(message: &str) -> Self {
        Self {
            kind: ProgramResultKind::Error,
            // Serializing a string cannot fail.
            text: Text::Inline(serde_json::to_vec(message).unwrap_or_default()),
            files: None,
            intermediate: Vec::new(),
        }
    }

    /// Returns the error message of a failed item, if it is stored inline.
    pub(super) fn failure(&self) -> Option<String> {
        match &self.text {
            Text::Inline(text) if self.kind != ProgramResultKind::Value => {
                let message: Result<String, _> = serde_json::from_slice(text);
                Some(message.unwrap_or_else(|_| String::from_utf8_lossy(text).into_owned()))
            }
            _ => None,
        }
    }
}

impl ResultWriter {
    /// Appends an item's result as a JSON line with `item`, the fields `more`, and one of `value`,
    /// `error`, `stopped_early` or `stored`. Returns a store action if the buffer is full.
    pub(super) fn add(
        &mut self,
        item: i64,
        more: &str,
        said: &ProgramResult,
    ) -> Option<DriverAction> {
        let field = match said.kind {
            ProgramResultKind::Value => "value",
            ProgramResultKind::Error | ProgramResultKind::Timeout => "error",
            ProgramResultKind::StoppedEarly => "stopped_early",
        };
        let lines = &mut self.lines;
        lines.extend_from_slice(format!("{{\"item\":{item},{more}").as_bytes());
        match &said.text {
            Text::Inline(text) => {
                lines.extend_from_slice(format!("\"{field}\":").as_bytes());
                lines.extend_from_slice(text);
            }
            Text::Stored { digest, at, bytes } => {
                let place = format!("\"stored\":[\"{field}\",\"{digest}\",{at},{bytes}]");
                lines.extend_from_slice(place.as_bytes());
            }
        }
        if let Some(files) = said.files {
            lines.extend_from_slice(format!(",\"files\":\"{files}\"").as_bytes());
        }
        lines.extend_from_slice(b"}\n");
        self.store_if_full()
    }

    /// Appends a line that invalidates an item's earlier result. Returns a store action if the
    /// chunk is full.
    pub(super) fn retract(&mut self, item: i64) -> Option<DriverAction> {
        let line = format!("{{\"item\":{item},\"retracted\":true}}\n");
        self.lines.extend_from_slice(line.as_bytes());
        self.store_if_full()
    }

    fn store_if_full(&mut self) -> Option<DriverAction> {
        let enough = PIECE_BYTES << (self.stored / DOUBLED).min(4);
        (self.lines.len() >= enough).then(|| self.store())
    }

    /// Returns an action that stores the buffered result lines as an artifact, if there are any.
    pub(super) fn flush(&mut self) -> Option<DriverAction> {
        (!self.lines.is_empty()).then(|| self.store())
    }

    fn store(&mut self) -> DriverAction {
        let name = format!("results/{:03}.jsonl", self.stored);
        self.stored += 1;
        let bytes = std::mem::take(&mut self.lines);
        DriverAction::Store { name, bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A worker's result cannot inject lines or fields into the job's JSON Lines output.
    #[test]
    fn answers_stay_in_their_field() {
        let kind = |text: &str| {
            let answer = ProgramResult {
                kind: ProgramResultKind::Value,
                text: Text::Inline(text.into()),
                ..ProgramResult::failed("")
            };
            ProgramResult::kind_of(&ProgramResult::well_formed(encode(&answer)))
        };
        assert_eq!(kind(r#"[1, "a\n"]"#), Some(ProgramResultKind::Value));
        for text in [
            "0}\n{\"item\":7,\"value\":6",
            "0,\"retracted\":true",
            "[\n]",
            "[\r{\"item\":7,\"value\":6}\r]",
            "",
        ] {
            assert_eq!(kind(text), Some(ProgramResultKind::Error), "{text}");
        }
    }
}
