//! Writing and reading `report.json`.

use super::is_plain;
use crate::exit::{Exit, Failure};
use crate::output::json::{WorkerJson, status_name};
use crate::output::time::rfc3339;
use evoring_protocol::client::{JobView, WorkerView};
use evoring_protocol::limits::DRIVER_BLOB_BYTES;
use serde::Deserialize;
use serde_json::{Value, json};
use std::fs::File;
use std::io::{BufReader, Read};
use std::path::Path;

/// Value of the `format` field in `report.json`.
pub const FORMAT: &str = "evoring-report/1";
/// Maximum size of `report.json`: the two JSON artifacts that it embeds, plus run metadata.
const REPORT_BYTES: u64 = 3 * DRIVER_BLOB_BYTES as u64;

/// Run metadata: everything that may differ between two runs of the same job.
#[derive(Debug, Clone, Default)]
pub struct RunMetadata {
    /// Workers known to the cluster when the job completed.
    pub workers: Vec<WorkerView>,
    /// Number of process restarts in a local cluster; `None` for other clusters.
    pub restarts: Option<u64>,
    /// Wall time from command start to job completion in milliseconds, if the command waited for
    /// the job.
    pub wall_ms: Option<u64>,
}

/// Builds the contents of `report.json`. `result` is the driver's `result.json`, embedded verbatim;
/// `files` lists all output files.
pub fn report(
    view: &JobView,
    result: &[u8],
    measured: Option<&[u8]>,
    facts: &RunMetadata,
    files: &[String],
) -> Result<Vec<u8>, Failure> {
    let check = |name: &str, bytes: &[u8]| {
        let parsed: Result<Value, _> = serde_json::from_slice(bytes);
        parsed.map_err(|error| Failure::new(Exit::Local, format!("artifact {name}: {error}")))
    };
    check("result.json", result)?;
    let measured = measured
        .map(|bytes| check("measured.json", bytes))
        .transpose()?;
    let run = serde_json::to_string_pretty(&run(view, measured, facts, files))
        .map_err(|error| Failure::local("report.json", error))?;
    let mut text = format!("{{\n\"format\": \"{FORMAT}\",\n\"result\": ").into_bytes();
    text.extend_from_slice(result.trim_ascii());
    text.extend_from_slice(b",\n\"run\": ");
    text.extend_from_slice(run.as_bytes());
    text.extend_from_slice(b"\n}\n");
    Ok(text)
}

/// Returns the files listed in the `report.json` at `path`, or `None` if Evoring did not write it.
pub fn files_of(path: &Path) -> Option<Vec<String>> {
    #[derive(Deserialize)]
    struct Report {
        format: String,
        run: Run,
    }
    #[derive(Deserialize)]
    struct Run {
        files: Vec<String>,
    }
    let reader = BufReader::new(File::open(path).ok()?.take(REPORT_BYTES));
    let report: Report = serde_json::from_reader(reader).ok()?;
    let files = report.run.files;
    (report.format == FORMAT && files.iter().all(|name| is_plain(name))).then_some(files)
}

fn run(view: &JobView, measured: Option<Value>, facts: &RunMetadata, files: &[String]) -> Value {
    let seconds =
        |from: Option<u64>, to: Option<u64>| Some(to?.saturating_sub(from?) as f64 / 1_000.0);
    json!({
        "job": view.job.0,
        "name": view.name,
        "kind": view.kind,
        "status": status_name(view.status),
        "error": view.error,
        "build": evoring_protocol::version::build_id(),
        "submitted": rfc3339(view.submitted_ms),
        "started": view.started_ms.map(rfc3339),
        "ended": view.ended_ms.map(rfc3339),
        "job_seconds": seconds(view.started_ms, view.ended_ms),
        "wall_seconds": facts.wall_ms.map(|wall| wall as f64 / 1_000.0),
        "evaluated": view.evaluated,
        "cache_hits": view.cache_hits,
        "retries": view.retries,
        "restarts": facts.restarts,
        "workers": facts.workers.iter().map(WorkerJson::from).collect::<Vec<_>>(),
        "files": files,
        "measured": measured,
        "artifacts": view.artifacts.iter().map(|(name, digest)| (name.clone(), digest.to_string())).collect::<std::collections::BTreeMap<_, _>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::follow::tests::view;

    // The report is valid JSON, embeds the driver's result verbatim, and lists its files.
    #[test]
    fn result_is_verbatim() {
        let result = b"{\n  \"z\": 1.50,\n  \"a\": [ ]\n}\n";
        let text = report(
            &view(),
            result,
            Some(b"{\"rows\":[]}"),
            &RunMetadata {
                restarts: Some(2),
                ..RunMetadata::default()
            },
            &["report.json".to_owned(), "deep/model.json".to_owned()],
        )
        .unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), &text).unwrap();
        let files = files_of(file.path()).unwrap();
        assert_eq!(files, ["report.json", "deep/model.json"]);
        let text = String::from_utf8(text).unwrap();
        assert!(
            text.contains("\"result\": {\n  \"z\": 1.50,\n  \"a\": [ ]\n},\n"),
            "{text}"
        );
        let value: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(value["run"]["restarts"], 2);
        assert_eq!(value["run"]["measured"]["rows"], json!([]));
        assert!(report(&view(), b"{", None, &RunMetadata::default(), &[]).is_err());
    }
}
