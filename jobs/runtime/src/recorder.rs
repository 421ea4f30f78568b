//! A training observer for tests that records checkpoints.

use crate::KernelError;
use crate::step_loop::Observer;
use evoring_protocol::work::Progress;
use std::path::{Path, PathBuf};

/// An observer that records the step and path of each checkpoint.
#[derive(Default)]
pub struct Recorder(pub Vec<(u64, PathBuf)>);

impl Observer for Recorder {
    fn progress(&mut self, _: Progress) {}

    fn checkpoint(&mut self, step: u64, path: &Path) -> Result<(), KernelError> {
        self.0.push((step, path.to_owned()));
        Ok(())
    }

    fn wait_for_space(&mut self, _: &Path, _: u64) -> bool {
        true
    }

    fn should_stop(&self) -> bool {
        false
    }
}
