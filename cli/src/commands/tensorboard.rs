//! `evoring tensorboard`: exports the curves of all jobs as TensorBoard event files.

use super::Context;
use super::signals::Signals;
use crate::args::TensorboardArgs;
use crate::client::{Client, LONG_TIMEOUT, unexpected};
use crate::exit::{Exit, Failure};
use crate::local::registry::now_ms;
use crate::output::print_stderr;
use crc32c::crc32c;
use evoring_protocol::JobId;
use evoring_protocol::client::{ClientReply, ClientRequest, JobView};
use prost::Message;
use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

/// Interval for polling the cluster for new metric values.
const PAUSE: Duration = Duration::from_secs(5);
/// File name prefix that TensorBoard looks for. Each invocation writes new files, since the
/// coordinators may have dropped points that an earlier one exported.
const FILE: &str = "events.out.tfevents";

/// Open TensorBoard event file of one job.
struct Run {
    file: File,
    /// Last step written for each TensorBoard tag (metric name).
    written: BTreeMap<String, u64>,
}

/// Exports all jobs' new metric values to TensorBoard event files until a signal arrives.
pub(super) async fn tensorboard(
    context: &Context,
    arguments: TensorboardArgs,
) -> Result<Exit, Failure> {
    let mut signals = Signals::new()?;
    let mut client = context.client()?;
    client.set_timeout(LONG_TIMEOUT);
    let (mut runs, mut ended) = (BTreeMap::new(), BTreeSet::new());
    print_stderr(format_args!(
        "in another terminal: tensorboard --logdir {}",
        arguments.dir.display()
    ));
    loop {
        tokio::select! {
            biased;
            _ = signals.next() => return Ok(Exit::Ok),
            looked = export_jobs(&mut client, &arguments.dir, &mut runs, &mut ended) => looked?,
        }
        if arguments.once {
            return Ok(Exit::Ok);
        }
        tokio::select! {
            biased;
            _ = signals.next() => return Ok(Exit::Ok),
            () = tokio::time::sleep(PAUSE) => {}
        }
    }
}

async fn export_jobs(
    client: &mut Client,
    folder: &Path,
    runs: &mut BTreeMap<JobId, Run>,
    ended: &mut BTreeSet<JobId>,
) -> Result<(), Failure> {
    let mut views = match client.request(&ClientRequest::Jobs).await? {
        ClientReply::Jobs(views) => views,
        other => return Err(unexpected("Jobs", &other)),
    };
    views.retain(|view| !ended.contains(&view.job));
    for view in views {
        let job = view.job;
        let curves = match client.request(&ClientRequest::Curves { job }).await? {
            ClientReply::Curves(curves) => curves,
            other => return Err(unexpected("Curves", &other)),
        };
        let mut points: Vec<(String, u64, f64)> = Vec::new();
        for curve in curves {
            let tag = format!("{}/{}", curve.title, curve.value);
            let each = curve.points.into_iter();
            points.extend(each.map(|(step, value)| (tag.clone(), step, value)));
        }
        let results = view.metrics.iter();
        points.extend(results.map(|(name, value)| (format!("result/{name}"), 1, *value)));
        if !points.is_empty() {
            write(folder, &view, points, runs)?;
        }
        if view.status.is_final() {
            runs.remove(&job);
            ended.insert(job);
        }
    }
    Ok(())
}

/// Appends a job's not yet exported metric values to its TensorBoard event file.
fn write(
    folder: &Path,
    view: &JobView,
    points: Vec<(String, u64, f64)>,
    runs: &mut BTreeMap<JobId, Run>,
) -> Result<(), Failure> {
    let folder = folder.join(format!("{}-{}", view.job, view.name));
    let path = folder.join(format!("{FILE}.{}.evoring", std::process::id()));
    let failed = |error| Failure::local(path.display(), error);
    let now = now_ms() as f64 / 1e3;
    let run = match runs.entry(view.job) {
        Entry::Occupied(run) => run.into_mut(),
        Entry::Vacant(run) => {
            std::fs::create_dir_all(&folder).map_err(failed)?;
            let mut file = File::create(&path).map_err(failed)?;
            file.write_all(&record(&first_event(now))).map_err(failed)?;
            let written = BTreeMap::new();
            run.insert(Run { file, written })
        }
    };
    let mut bytes = Vec::new();
    for (tag, step, value) in points {
        if run.written.get(&tag).is_none_or(|last| step > *last) {
            bytes.extend(record(&scalar(now, step, &tag, value as f32)));
            run.written.insert(tag, step);
        }
    }
    run.file.write_all(&bytes).map_err(failed)
}

/// The fields of `Event` in `tensorflow/core/util/event.proto` that are written here.
#[derive(Message)]
struct Event {
    #[prost(double, tag = "1")]
    wall_time: f64,
    #[prost(uint64, tag = "2")]
    step: u64,
    #[prost(string, optional, tag = "3")]
    file_version: Option<String>,
    #[prost(message, optional, tag = "5")]
    summary: Option<Summary>,
}

/// `Summary` in `tensorflow/core/framework/summary.proto`.
#[derive(Message)]
struct Summary {
    #[prost(message, repeated, tag = "1")]
    values: Vec<SummaryValue>,
}

/// TensorBoard's protobuf message `Summary.Value`, limited to scalars.
#[derive(Message)]
struct SummaryValue {
    #[prost(string, tag = "1")]
    tag: String,
    /// Value of the scalar. It is part of a protobuf `oneof`, so zero must be encoded too.
    #[prost(float, optional, tag = "2")]
    simple_value: Option<f32>,
}

/// Encodes the first event of a TensorBoard file, which declares its format version.
fn first_event(wall_time: f64) -> Vec<u8> {
    let event = Event {
        wall_time,
        file_version: Some("brain.Event:2".to_owned()),
        ..Event::default()
    };
    event.encode_to_vec()
}

/// Encodes one scalar metric value as a TensorBoard event.
fn scalar(wall_time: f64, step: u64, tag: &str, value: f32) -> Vec<u8> {
    let values = vec![SummaryValue {
        tag: tag.to_owned(),
        simple_value: Some(value),
    }];
    let event = Event {
        wall_time,
        step,
        file_version: None,
        summary: Some(Summary { values }),
    };
    event.encode_to_vec()
}

/// Frames an event as a TFRecord, with length and checksums.
fn record(event: &[u8]) -> Vec<u8> {
    let length = (event.len() as u64).to_le_bytes();
    let masked = |bytes: &[u8]| crc32c(bytes).rotate_right(15).wrapping_add(0xa282_ead8);
    let mut record = length.to_vec();
    record.extend(masked(&length).to_le_bytes());
    record.extend(event);
    record.extend(masked(event).to_le_bytes());
    record
}

#[cfg(test)]
mod tests {
    use super::*;

    /// TFRecord encoding matches the RFC 3720 CRC-32C vector and events from `tensorboard` 2.22.
    #[test]
    fn known_bytes() {
        assert_eq!(crc32c(&[0; 32]), 0x8a91_36aa);
        let hexadecimal =
            |bytes: &[u8]| -> String { bytes.iter().map(|byte| format!("{byte:02x}")).collect() };
        assert_eq!(hexadecimal(&record(&first_event(1.5))), FIRST);
        assert_eq!(hexadecimal(&record(&scalar(1.5, 300, "a/b", 0.25))), SCALAR);
    }

    const FIRST: &str =
        "1800000000000000a37f4b2209000000000000f83f1a0d627261696e2e4576656e743a322a28646c";
    const SCALAR: &str =
        "1a00000000000000129bd82d09000000000000f83f10ac022a0c0a0a0a03612f62150000803ef9cde7ed";
}
