//! Answers of programs: what jobs keep in pieces, put together as one file in the order of the items.

use super::{download, fetch_memory};
use crate::client::Client;
use crate::exit::{Exit, Failure};
use evoring_jobs::kinds::program::Answer;
use evoring_protocol::Digest;
use evoring_protocol::client::JobView;
use evoring_protocol::limits::BLOB_BYTES;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;

/// The file.
pub const RESULTS: &str = "results.jsonl";
/// Folder of the pieces among a job's artifacts.
const PIECES: &str = "results/";
/// Folder for files that programs left, with one for each item.
const FILES: &str = "files";
/// Blobs with long answers that are in memory at once.
const KEPT: usize = 8;

/// Whether this artifact is a piece of [`RESULTS`].
pub fn is_piece(name: &str) -> bool {
    name.starts_with(PIECES)
}

/// What has to be known of an answer as a job keeps it. Its value stays the text that it is: numbers may have more
/// digits than any type here.
#[derive(Deserialize)]
struct Line {
    item: i64,
    /// The name of its field, and where its text lies: blob, first byte, bytes.
    stored: Option<(String, String, u64, u64)>,
    /// A tar file.
    files: Option<String>,
    /// The item's earlier line does not count: its worker answers wrongly.
    #[serde(default)]
    retracted: bool,
}

/// Writes the answers, and the files that came with them; gives the names of what was written.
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
    let mut texts = Texts::default();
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

/// A long answer as a field of its line. It comes from a worker's blob, which no coordinator has checked.
fn stored_field(field: &str, text: &[u8]) -> String {
    match Answer::json_line(text) {
        Some(text) => format!("\"{field}\":{text}"),
        None => format!("\"error\":\"{}\"", Answer::MALFORMED),
    }
}

fn digest_of(text: &str) -> Result<Digest, Failure> {
    let parsed = text.parse();
    parsed.map_err(|_| Failure::new(Exit::Local, format!("{text:?} names no blob")))
}

/// Blobs with long answers, the last ones.
#[derive(Default)]
pub struct Texts {
    blobs: Vec<(Digest, Vec<u8>)>,
}

impl Texts {
    /// A part of a blob.
    pub async fn bytes(
        &mut self,
        client: &mut Client,
        digest: Digest,
        at: u64,
        bytes: u64,
    ) -> Result<&[u8], Failure> {
        if !self.blobs.iter().any(|(known, _)| *known == digest) {
            let mut blob = Vec::new();
            download::blob(client, "an answer", digest, BLOB_BYTES, &mut blob).await?;
            if self.blobs.len() == KEPT {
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

/// Unpacks the files of an item into a folder of its own.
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
        // Links could lead anywhere; folders come with their files.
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

    /// Claim: a long answer cannot pass for that of another item. Method: a text that ends its line and begins another.
    #[test]
    fn long_answers_stay_in_their_field() {
        assert_eq!(stored_field("value", b"[1]"), r#""value":[1]"#);
        let forged = stored_field("value", b"0}\n{\"item\":7,\"value\":6");
        assert!(forged.starts_with("\"error\":") && !forged.contains("item"));
    }
}
