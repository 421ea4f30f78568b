//! Lists the files of the blob store on disk.

use evoring_protocol::Digest;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::SystemTime;

/// A file in a local blob directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StoredFile {
    pub path: PathBuf,
    /// Blob digest parsed from the file name; `None` for an unfinished or interrupted upload.
    pub digest: Option<Digest>,
    pub bytes: u64,
    pub modified: SystemTime,
}

/// Lists all files in a local blob directory.
pub(super) fn stored_files(folder: &std::path::Path) -> std::io::Result<Vec<StoredFile>> {
    let mut files = Vec::new();
    let folders = match std::fs::read_dir(folder.join(Digest::BLOB_DIR)) {
        // The directory is created when the first blob is written.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(files),
        folders => folders?,
    };
    for folder in folders {
        for entry in std::fs::read_dir(folder?.path())? {
            let entry = entry?;
            // The file was renamed because its upload has just completed.
            let Ok(metadata) = entry.metadata() else {
                continue;
            };
            let name = entry.file_name();
            files.push(StoredFile {
                path: entry.path(),
                digest: name.to_str().and_then(|name| name.parse().ok()),
                bytes: metadata.len(),
                modified: metadata.modified()?,
            });
        }
    }
    Ok(files)
}
