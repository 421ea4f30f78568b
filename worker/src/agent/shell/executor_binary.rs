//! Selects the executor binary: `evoring-executor-torch` if it can be loaded, otherwise `evoring-executor`.
//!
//! The first start of the executors is the test. A separate probe would load libtorch once more on every node.

use crate::agent::diagnostics::describe_exit;
use std::path::{Path, PathBuf};

const WITH_LIBTORCH: &str = "evoring-executor-torch";
const WITHOUT_LIBTORCH: &str = "evoring-executor";

/// Messages of the dynamic loader: a library is missing, or has the wrong version.
const LOADER_ERRORS: [&str; 3] = [
    "error while loading shared libraries",
    "symbol lookup error",
    "not found (required by",
];

/// The executor binary, with or without libtorch, that all slots of this worker run.
#[derive(Debug)]
pub struct ExecutorBinary {
    path: PathBuf,
    /// Whether the choice of binary is fixed, because a ready executor's kernels were advertised.
    is_final: bool,
}

impl ExecutorBinary {
    /// Selects the executor binary in the agent binary's directory, preferring the one with
    /// libtorch.
    pub fn next_to(agent: &Path) -> Self {
        let path = agent.with_file_name(WITH_LIBTORCH);
        let mut binary = Self {
            path,
            is_final: false,
        };
        if !binary.path.exists() {
            binary.drop_libtorch(&format!("{} is not installed", binary.path.display()));
        }
        binary
    }

    /// Returns the path of the selected executor binary.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Fixes the choice of executor binary, once an executor has started successfully.
    pub fn confirm(&mut self) {
        self.is_final = true;
    }

    /// Handles the exit of an executor that ran `program`. Returns true if it could not load libtorch, and the slot
    /// should be restarted with [`Self::path`] without counting a crash.
    pub fn falls_back(&mut self, program: &Path, status: &str, stderr: &str) -> bool {
        // Another slot has already caused the fallback.
        if program != self.path {
            return true;
        }
        let is_loader_error = LOADER_ERRORS.iter().any(|error| stderr.contains(error));
        let falls_back = is_loader_error && !self.is_final && program.ends_with(WITH_LIBTORCH);
        if falls_back {
            self.drop_libtorch(&describe_exit(status, stderr));
        }
        falls_back
    }

    fn drop_libtorch(&mut self, reason: &str) {
        tracing::warn!(
            "built-in methods are unavailable on this worker; it runs programs and Python calls. Reason: {reason}"
        );
        self.path.set_file_name(WITHOUT_LIBTORCH);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_LIBRARY: &str = "error while loading shared libraries: libtorch_cpu.so";

    /// The agent switches to the executor without libtorch only on a loader error at first startup.
    #[test]
    fn falls_back_only_if_libtorch_cannot_be_loaded() {
        let folder = tempfile::tempdir().unwrap();
        let [agent, torch, plain] = ["evoring-worker", WITH_LIBTORCH, WITHOUT_LIBTORCH]
            .map(|name| folder.path().join(name));
        assert_eq!(ExecutorBinary::next_to(&agent).path(), plain);

        std::fs::write(&torch, "").unwrap();
        let mut binary = ExecutorBinary::next_to(&agent);
        assert!(!binary.falls_back(&torch, "signal: 9", ""));
        assert_eq!(binary.path(), torch);
        for _slot in 0..2 {
            assert!(binary.falls_back(&torch, "exit status: 127", NO_LIBRARY));
            assert_eq!(binary.path(), plain);
        }
        assert!(!binary.falls_back(&plain, "exit status: 127", NO_LIBRARY));

        let mut binary = ExecutorBinary::next_to(&agent);
        binary.confirm();
        assert!(!binary.falls_back(&torch, "exit status: 127", NO_LIBRARY));
    }
}
