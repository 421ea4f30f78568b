//! Cleanup of task scratch directories.

use std::path::{Path, PathBuf};

/// Removes the files in a task's directories, except those in `kept`, which the agent now owns.
/// Also removes empty directories, including those of earlier tasks.
pub fn clean(scratch: &Path, folders: impl Iterator<Item = PathBuf>, kept: &[PathBuf]) {
    let left = folders.flat_map(|folder| entries(&folder).collect::<Vec<_>>());
    // Files that cannot be removed remain until the agent clears the scratch directory at the next
    // start.
    for path in left.filter(|path| !kept.contains(path)) {
        let _ = std::fs::remove_file(path);
    }
    for path in entries(scratch) {
        // Fails, as intended, for non-empty directories.
        let _ = std::fs::remove_dir(path);
    }
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}
