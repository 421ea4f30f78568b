//! Buffers program results. Short results are sent inline; long ones are packed into one blob.

use crate::KernelError;
use crate::kernel::{Batch, Work};
use evoring_jobs::kinds::program::{ProgramResult, ProgramResultKind, TEXT_BYTES, Text};
use evoring_jobs_api::payload::encode;
use evoring_protocol::{Digest, ItemIndex};
use std::path::PathBuf;

/// Bytes of program results, too long to send inline, that are buffered before a blob is written.
const LONG_BYTES: usize = 8 << 20;

/// A user program's result for one item, not yet reported to the agent.
struct PendingResult {
    index: ItemIndex,
    kind: ProgramResultKind,
    /// Result text if short (`Ok`), or its offset and length in the blob of long results (`Err`).
    text: Result<Vec<u8>, (u64, u64)>,
    files: Option<Digest>,
    intermediate: Vec<f32>,
}

/// A user program's results that have not yet been reported to the agent.
#[derive(Default)]
pub(super) struct ResultBuffer {
    open: Vec<PendingResult>,
    long: Vec<u8>,
    /// Output files to upload as blobs.
    files: Vec<PathBuf>,
    written: u32,
}

impl ResultBuffer {
    /// Buffers a program's result for one item, with its output archive and intermediate values.
    pub(super) fn add(
        &mut self,
        index: ItemIndex,
        kind: ProgramResultKind,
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
        self.open.push(PendingResult {
            index,
            kind,
            text,
            files,
            intermediate,
        });
    }

    /// Returns whether enough result bytes or output files are buffered to require a flush.
    pub(super) fn is_full(&self) -> bool {
        self.long.len() >= LONG_BYTES || self.files.len() >= evoring_protocol::limits::INPUTS - 1
    }

    /// Reports all buffered results to `batch`.
    pub(super) fn flush(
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
                Ok(text) => Text::Inline(text),
                Err((at, bytes)) => Text::Stored { digest, at, bytes },
            };
            let answer = ProgramResult {
                kind: open.kind,
                text,
                files: open.files,
                intermediate: open.intermediate,
            };
            (open.index, encode(&answer))
        });
        batch.complete(results.collect(), std::mem::take(&mut self.files));
        Ok(())
    }
}
