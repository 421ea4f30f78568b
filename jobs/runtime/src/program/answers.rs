//! Answers on their way out: short ones as they are, the texts of long ones together in one file.

use crate::KernelError;
use crate::kernel::{Batch, Work};
use evoring_jobs::kinds::program::{Answer, AnswerKind, TEXT_BYTES, Text};
use evoring_jobs_api::payload::encode;
use evoring_protocol::{Digest, ItemIndex};
use std::path::PathBuf;

/// Long texts that are in memory before they are written.
const LONG_BYTES: usize = 8 << 20;

/// An answer whose text may be long.
struct Open {
    index: ItemIndex,
    kind: AnswerKind,
    /// The text, or its place among the long ones.
    text: Result<Vec<u8>, (u64, u64)>,
    files: Option<Digest>,
    intermediate: Vec<f32>,
}

/// Answers that are not told yet.
#[derive(Default)]
pub(super) struct Answers {
    open: Vec<Open>,
    long: Vec<u8>,
    /// Files of answers, to become blobs.
    files: Vec<PathBuf>,
    written: u32,
}

impl Answers {
    /// Adds one; `file` is what the program left, with its digest, `intermediate` what it said before.
    pub(super) fn add(
        &mut self,
        index: ItemIndex,
        kind: AnswerKind,
        text: &[u8],
        file: Option<(PathBuf, Digest)>,
        intermediate: Vec<f32>,
    ) {
        let room = TEXT_BYTES.saturating_sub(size_of_val(&intermediate[..]));
        let text = match text.len() <= room {
            true => Ok(text.to_vec()),
            false => {
                let at = self.long.len() as u64;
                self.long.extend_from_slice(text);
                Err((at, text.len() as u64))
            }
        };
        let files = file.map(|(path, digest)| {
            self.files.push(path);
            digest
        });
        self.open.push(Open {
            index,
            kind,
            text,
            files,
            intermediate,
        });
    }

    /// Whether so much waits that it should go.
    pub(super) fn is_full(&self) -> bool {
        self.long.len() >= LONG_BYTES || self.files.len() >= evoring_protocol::limits::INPUTS - 1
    }

    /// Tells all of them.
    pub(super) fn tell(
        &mut self,
        work: &Work<'_>,
        batch: &mut dyn Batch,
    ) -> Result<(), KernelError> {
        if self.open.is_empty() {
            return Ok(());
        }
        let digest = Digest::of(&self.long);
        if !self.long.is_empty() {
            self.written += 1;
            let path = work.file(&format!("texts-{}", self.written))?;
            std::fs::write(&path, &self.long).map_err(KernelError::io(&path))?;
            self.files.push(path);
            self.long.clear();
        }
        let results = std::mem::take(&mut self.open).into_iter().map(|open| {
            let text = match open.text {
                Ok(text) => Text::Here(text),
                Err((at, bytes)) => Text::Stored { digest, at, bytes },
            };
            let answer = Answer {
                kind: open.kind,
                text,
                files: open.files,
                intermediate: open.intermediate,
            };
            (open.index, encode(&answer))
        });
        batch.answer(results.collect(), std::mem::take(&mut self.files));
        Ok(())
    }
}
