//! Lists the files of the blob store on disk.

use evoring_protocol::Digest;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::SystemTime;

/// A file among the blobs of a folder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StoredFile {
    pub path: PathBuf,
    /// Absent if it is still written, or an upload broke off.
    pub digest: Option<Digest>,
    pub bytes: u64,
    pub modified: SystemTime,
}

/// All files among the blobs of a folder.
pub(super) fn stored_files(folder: &std::path::Path) -> std::io::Result<Vec<StoredFile>> {
    let mut files = Vec::new();
    let folders = match std::fs::read_dir(folder.join(Digest::BLOB_FOLDER)) {
        // It is made with the first blob.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(files),
        folders => folders?,
    };
    for folder in folders {
        for entry in std::fs::read_dir(folder?.path())? {
            let entry = entry?;
            // A file whose upload has ended meanwhile has another name.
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
