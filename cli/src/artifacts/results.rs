//! Merges the result chunks of a job that runs a program per item into one file, in item order.

use super::{download, fetch_memory};
use crate::client::Client;
use crate::exit::{Exit, Failure};
use evoring_jobs::kinds::program::ProgramResult;
use evoring_protocol::Digest;
use evoring_protocol::client::JobView;
use evoring_protocol::limits::BLOB_BYTES;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;

/// Name of the file that holds the results of all of a job's items, one per line.
pub const RESULTS: &str = "results.jsonl";
/// Name prefix of the artifacts that hold result chunks.
const PIECES: &str = "results/";
/// Directory for output files of programs, with one subdirectory per item.
const FILES: &str = "files";
/// Maximum number of downloaded blobs, holding results too large to inline, cached in memory.
const MAX_CACHED_BLOBS: usize = 8;

/// Returns whether the artifact is a chunk of [`RESULTS`].
pub fn is_piece(name: &str) -> bool {
    name.starts_with(PIECES)
}

/// Metadata of a stored result line. The value itself is not parsed, because its numbers may exceed
/// the precision of any Rust type.
#[derive(Deserialize)]
struct Line {
    item: i64,
    /// Location of a large result: field name, blob digest, offset and length in bytes.
    stored: Option<(String, String, u64, u64)>,
    /// Digest of a tar archive of the item's output files.
    files: Option<String>,
    /// Whether this line retracts the item's earlier result, because its worker returned wrong
    /// results.
    #[serde(default)]
    retracted: bool,
}

/// Writes a job's per-item results and output files to `to`, and returns the file names.
pub async fn write(client: &mut Client, view: &JobView, to: &Path) -> Result<Vec<String>, Failure> {
    let mut lines: BTreeMap<i64, String> = BTreeMap::new();
    let wrong = |name: &str, error: &dyn std::fmt::Display| {
        Failure::new(Exit::Local, format!("{name}: {error}"))
    };
    for (name, digest) in view.artifacts.iter().filter(|(name, _)| is_piece(name)) {
        let piece = String::from_utf8(fetch_memory(client, name, *digest).await?);
        for line in piece.map_err(|error| wrong(name, &error))?.lines() {
            let parsed: Line = serde_json::from_str(line).map_err(|error| wrong(name, &error))?;
            match parsed.retracted {
                true => lines.remove(&parsed.item),
                false => lines.insert(parsed.item, line.to_owned()),
            };
        }
    }
    if lines.is_empty() {
        return Ok(Vec::new());
    }
    let path = to.join(RESULTS);
    let error = |error| Failure::local(path.display(), error);
    let mut file = BufWriter::new(File::create(&path).map_err(error)?);
    let mut written = vec![RESULTS.to_owned()];
    let mut texts = ResultBlobCache::default();
    for (item, mut line) in lines {
        let parsed: Line = serde_json::from_str(&line).map_err(|error| wrong(RESULTS, &error))?;
        if let Some((field, digest, at, bytes)) = parsed.stored {
            let text = texts.bytes(client, digest_of(&digest)?, at, bytes).await?;
            let place = format!("\"stored\":[\"{field}\",\"{digest}\",{at},{bytes}]");
            line = line.replace(&place, &stored_field(&field, text));
        }
        if let Some(digest) = parsed.files {
            let names = unpack(client, &digest, to, item).await?;
            let place = format!("\"files\":\"{digest}\"");
            let named = format!("\"files\":{}", serde_json::json!(names));
            line = line.replace(&place, &named);
            written.extend(names);
        }
        writeln!(file, "{line}").map_err(error)?;
    }
    file.into_inner()
        .map_err(std::io::IntoInnerError::into_error)
        .and_then(|file| file.sync_all())
        .map_err(error)?;
    Ok(written)
}

/// Formats a large result as a JSON field. The bytes are untrusted: no coordinator has validated
/// the worker's blob.
fn stored_field(field: &str, text: &[u8]) -> String {
    match ProgramResult::json_line(text) {
        Some(text) => format!("\"{field}\":{text}"),
        None => format!("\"error\":\"{}\"", ProgramResult::MALFORMED),
    }
}

fn digest_of(text: &str) -> Result<Digest, Failure> {
    let parsed = text.parse();
    parsed.map_err(|_| Failure::new(Exit::Local, format!("{text:?} is not a valid blob digest")))
}

/// Cache of the most recently downloaded blobs that hold large results.
#[derive(Default)]
pub struct ResultBlobCache {
    blobs: Vec<(Digest, Vec<u8>)>,
}

impl ResultBlobCache {
    /// Returns a byte range of a blob, downloading the blob if it is not cached.
    pub async fn bytes(
        &mut self,
        client: &mut Client,
        digest: Digest,
        at: u64,
        bytes: u64,
    ) -> Result<&[u8], Failure> {
        if !self.blobs.iter().any(|(known, _)| *known == digest) {
            let mut blob = Vec::new();
            download::blob(client, "result blob", digest, BLOB_BYTES, &mut blob).await?;
            if self.blobs.len() == MAX_CACHED_BLOBS {
                self.blobs.remove(0);
            }
            self.blobs.push((digest, blob));
        }
        let blob = self.blobs.iter().find(|(known, _)| *known == digest);
        let end = at.saturating_add(bytes);
        blob.and_then(|(_, blob)| blob.get(at as usize..end as usize))
            .ok_or_else(|| Failure::new(Exit::Local, format!("blob {digest} is too short")))
    }
}

/// Downloads an item's tar archive of output files and unpacks it into `files/ITEM`.
async fn unpack(
    client: &mut Client,
    digest: &str,
    to: &Path,
    item: i64,
) -> Result<Vec<String>, Failure> {
    let folder = to.join(FILES).join(item.to_string());
    let error = |error| Failure::local(folder.display(), error);
    std::fs::create_dir_all(&folder).map_err(error)?;
    let mut blob = tempfile::tempfile().map_err(error)?;
    download::blob(client, "files", digest_of(digest)?, BLOB_BYTES, &mut blob).await?;
    std::io::Seek::rewind(&mut blob).map_err(error)?;
    let mut names = Vec::new();
    let mut archive = tar::Archive::new(std::io::BufReader::new(blob));
    for entry in archive.entries().map_err(error)? {
        let mut entry = entry.map_err(error)?;
        // Skip links, which could point anywhere. Directories are created along with their files.
        if !entry.header().entry_type().is_file() {
            continue;
        }
        let inner = entry.path().map_err(error)?.into_owned();
        if entry.unpack_in(&folder).map_err(error)? {
            let inner = inner.strip_prefix(".").unwrap_or(&inner);
            names.push(format!("{FILES}/{item}/{}", inner.display()));
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::stored_field;

    /// A large result with an embedded newline cannot forge another item's result.
    #[test]
    fn long_answers_stay_in_their_field() {
        assert_eq!(stored_field("value", b"[1]"), r#""value":[1]"#);
        let forged = stored_field("value", b"0}\n{\"item\":7,\"value\":6");
        assert!(forged.starts_with("\"error\":") && !forged.contains("item"));
    }
}
