//! Locating the other Evoring binaries next to this one.

use crate::exit::{Exit, Failure};
use std::path::{Path, PathBuf};

/// Paths of the programs that a local cluster starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binaries {
    /// Path of `evoring-coordinator`.
    pub coordinator: PathBuf,
    /// `evoring-worker`, which finds `evoring-executor` and the optional `evoring-executor-torch` beside itself.
    pub worker: PathBuf,
}

impl Binaries {
    /// Finds the binaries needed for the given numbers of coordinators and workers next to the
    /// current executable.
    pub fn beside_this_program(coordinators: u32, workers: u32) -> Result<Self, Failure> {
        let program = std::env::current_exe()
            .map_err(|error| Failure::local("path of the current executable", error))?;
        let folder = program.parent().unwrap_or(Path::new("/"));
        Self::in_folder(folder, coordinators, workers)
    }

    /// Finds the Evoring binaries in `folder`. The error lists missing ones and how to build them.
    fn in_folder(folder: &Path, coordinators: u32, workers: u32) -> Result<Self, Failure> {
        let names = ["evoring-coordinator", "evoring-worker", "evoring-executor"];
        let missing: Vec<&str> = names
            .into_iter()
            .zip([coordinators, workers, workers])
            .filter(|(name, needed)| *needed > 0 && !folder.join(name).is_file())
            .map(|(name, _)| name)
            .collect();
        if missing.is_empty() {
            return Ok(Self {
                coordinator: folder.join(names[0]),
                worker: folder.join(names[1]),
            });
        }
        let release = if cfg!(debug_assertions) {
            ""
        } else {
            " --release"
        };
        Err(Failure::new(
            Exit::Local,
            format!(
                "{} not found in {}: a local cluster starts programs that stand beside `evoring`, and `cargo run --bin evoring` builds that one alone; build all of them with `cargo build --workspace{release}` (after `make setup`)",
                missing.join(", "),
                folder.display()
            ),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // The error lists the missing binaries and the build command.
    #[test]
    fn missing_programs_are_named() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("evoring-worker"), "").unwrap();
        let failure = Binaries::in_folder(folder.path(), 1, 1).unwrap_err();
        assert!(
            failure
                .message
                .starts_with("evoring-coordinator, evoring-executor not found in"),
            "{failure}"
        );
        assert!(
            failure.message.contains("cargo build --workspace"),
            "{failure}"
        );
        std::fs::write(folder.path().join("evoring-coordinator"), "").unwrap();
        assert!(Binaries::in_folder(folder.path(), 1, 1).is_err());
        assert!(Binaries::in_folder(folder.path(), 1, 0).is_ok());
        assert!(Binaries::in_folder(folder.path(), 0, 1).is_err());
    }
}
