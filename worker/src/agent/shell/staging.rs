//! Staging area for executor output files that are waiting to be uploaded.
//!
//! An executor's scratch directory is cleared when the executor restarts, so the agent immediately
//! moves reported files here. They are removed once the upload succeeds or fails.

use super::blobs::BlobError;
use std::path::{Path, PathBuf};

/// Directory that holds executors' output files until the agent has uploaded them.
#[derive(Debug)]
pub struct StagingArea {
    folder: PathBuf,
    next_id: u64,
}

/// An executor's output file awaiting upload, deleted on drop.
#[derive(Debug)]
pub struct StagedFile(PathBuf);

impl StagingArea {
    /// Opens the staging directory and clears files left by an earlier agent. It must be on the
    /// same file system as the executors' scratch directories.
    pub fn open(folder: PathBuf) -> std::io::Result<Self> {
        match std::fs::remove_dir_all(&folder) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        std::fs::create_dir_all(&folder)?;
        Ok(Self { folder, next_id: 0 })
    }

    /// Moves `files` into the staging directory, preserving their order.
    pub fn stage(&mut self, files: &[PathBuf]) -> Result<Vec<StagedFile>, BlobError> {
        files.iter().map(|file| self.stage_one(file)).collect()
    }

    fn stage_one(&mut self, file: &Path) -> Result<StagedFile, BlobError> {
        let path = self.folder.join(self.next_id.to_string());
        self.next_id += 1;
        std::fs::rename(file, &path).map_err(|source| BlobError::File {
            path: file.to_owned(),
            source,
        })?;
        Ok(StagedFile(path))
    }
}

impl StagedFile {
    /// Returns the path of the staged file.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        // The upload may already have removed it. A leftover only wastes space until the next
        // start.
        let _ = std::fs::remove_file(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A staged file outlives its executor's directory and is deleted on drop. The error for a
    /// missing file names its path.
    #[test]
    fn files_outlive_their_executor() {
        let room = tempfile::tempdir().unwrap();
        let scratch = room.path().join("slot-0");
        std::fs::create_dir(&scratch).unwrap();
        let (kept, missing) = (scratch.join("weights"), scratch.join("none"));
        std::fs::write(&kept, b"w").unwrap();
        let mut handed = StagingArea::open(room.path().join("handed")).unwrap();
        let files = handed.stage(std::slice::from_ref(&kept)).unwrap();
        std::fs::remove_dir_all(&scratch).unwrap();
        assert_eq!(std::fs::read(files[0].path()).unwrap(), b"w");
        let path = files[0].path().to_owned();
        drop(files);
        assert!(!path.exists());
        let error = handed.stage(&[missing]).unwrap_err().to_string();
        assert!(error.contains("slot-0/none"), "{error}");
    }

    /// Opening the staging directory removes files left by an earlier agent.
    #[test]
    fn leftovers_are_removed() {
        let room = tempfile::tempdir().unwrap();
        let folder = room.path().join("handed");
        std::fs::create_dir(&folder).unwrap();
        std::fs::write(folder.join("0"), b"old").unwrap();
        StagingArea::open(folder.clone()).unwrap();
        assert_eq!(std::fs::read_dir(&folder).unwrap().count(), 0);
    }
}
