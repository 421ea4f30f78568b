//! Stress inputs of maximum size with as many small elements as fit. They expose memory
//! amplification and superlinear run time.

use super::strings::CUT;
use evoring_protocol::codec::encode;
use evoring_protocol::peer::PeerMessage;

/// Size of most stress inputs, large enough for per-byte costs to outweigh a target's constant
/// allowance.
const BYTES: usize = 1 << 20;

/// A stress input: target name, description of the repeated element, and bytes.
pub type StressInput = (&'static str, &'static str, Vec<u8>);

/// Returns all stress inputs.
pub fn all() -> Vec<StressInput> {
    let mut crowds = messages();
    crowds.extend(job_files());
    crowds.extend(files());
    let url = [&b"file:///"[..], &[0xff; 1 << 16]].concat();
    crowds.push(("text", "bytes that a URL must encode", url));
    crowds
}

/// Encodes a postcard sequence of identical elements between a prefix and a suffix.
fn list(before: &[u8], element: &[u8], after: &[u8]) -> Vec<u8> {
    let count = BYTES / element.len();
    let mut bytes = before.to_vec();
    bytes.extend(super::mutate::varint(count as u64));
    bytes.extend(element.repeat(count));
    bytes.extend(after);
    bytes
}

/// Returns stress inputs for wire messages. Variant tags are pinned in `protocol/tests/golden.rs`.
fn messages() -> Vec<StressInput> {
    // Job, demand, no items, worker "w", slot, term, number, expiry; the MAC.
    let lease = [&[1, 1, 0, 1, b'w', 0, 1, 1, 1][..], &[0xaa; 32]].concat();
    // Build, worker "w", incarnation, process, host, slots, class, no metrics.
    let hello = [0, 0, 1, b'w', 1, 1, 0, 1, 0, 0];
    let leased = list(&[&hello[..], &[1, 1, 1]].concat(), &[1, 1], &lease[3..]);
    // Maximum number of items in a lease.
    let items = [&[0x80, 0x20][..], &[1, 1].repeat(4_096)].concat();
    // Job, demand, stage, kernel, payload, inputs.
    let assignment = [1, 1, 0, 0, 0, 0];
    let grant = [&[2][..], &lease, &assignment].concat();
    let view = [
        1, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
    ];
    // Name, connected, process, executors, host, slots, busy, class, metrics.
    let worker = [1, b'w', 1, 1, 0, 0, 1, 1, 0, 0];
    // The rank, then the roster's number.
    let roster = [3, 1, 1, 1, 1, 1, 1];
    // An append after entry 1 of term 1, with enough empty entries to nearly reach a step's maximum
    // message length.
    let appends = [&[8, 3, 40, 1, 48, 1][..], &[58, 0].repeat(30_000)].concat();
    let length = (appends.len() as u16).to_le_bytes();
    let entries = [&[1][..], &length, &appends].concat();
    let network = [0, 1, 1, 1];
    vec![
        ("worker_report", "executors", list(&[1], &[1], &[])),
        ("worker_report", "leases", list(&hello, &lease, &[0])),
        ("worker_report", "leased items", [leased, vec![0]].concat()),
        (
            "worker_report",
            "items of many leases",
            list(&hello, &[&[1, 1], &items[..], &lease[3..]].concat(), &[0]),
        ),
        (
            "worker_report",
            "ranks",
            list(&[&hello[..], &[0]].concat(), &[1; 5], &[]),
        ),
        (
            "worker_report",
            "outcomes",
            list(&[&[2, 1], &lease[..]].concat(), &[1, 0, 0], &[]),
        ),
        ("worker_report", "lines", list(&[6, 1], &[0], &[])),
        ("worker_command", "items", list(&grant, &[0], &[])),
        ("client_reply", "sentences", list(&[3], &[0], &[])),
        ("client_reply", "events", list(&[6, 0], &[1, 1, 0, 2], &[])),
        ("client_reply", "jobs", list(&[1], &view, &[])),
        ("client_reply", "workers", list(&[7], &worker, &[])),
        (
            "client_reply",
            "members",
            list(&[13, 0, 0, 3, 1, 0, 1], &[1, 0, 0, 1, 0, 0, 0, 0], &[]),
        ),
        (
            "client_reply",
            "labels",
            list(&[&[2], &view[..20]].concat(), &[0, 0], &[]),
        ),
        (
            "worker_command",
            "leases",
            list(&[0, 1, 1, 0], &[1, 1], &[0]),
        ),
        (
            "worker_command",
            "ranks",
            list(&[0, 1, 1, 0, 0], &[1; 5], &[]),
        ),
        (
            "worker_command",
            "members",
            list(&roster, &[1, b'w', 1], &[]),
        ),
        ("peer_message", "messages", list(&[2], &[0], &[])),
        ("snapshot_chunks", "pieces", empty_pieces()),
        ("raft_message", "entries", entries),
        (
            "executor_command",
            "inputs",
            list(&[&[0, 1], &assignment[..]].concat(), &[0], &[0]),
        ),
        (
            "executor_command",
            "items",
            list(&[&[0, 1], &assignment[..], &[0]].concat(), &[1, 0], &[]),
        ),
        (
            "executor_report",
            "outcomes",
            list(&[1, 1], &[1, 0, 0], &[]),
        ),
        ("executor_report", "blobs", list(&[5, 1, 0], &[0], &[])),
        ("call", "ranks", list(&[9], &[1], &[])),
        (
            "call",
            "layers",
            list(&[&[2], &network[..]].concat(), &[1], &[]),
        ),
    ]
}

/// Returns an empty snapshot sent as the maximum number of empty chunks.
fn empty_pieces() -> Vec<u8> {
    let mut stream = super::seeds::for_target("snapshot_chunks")
        .into_iter()
        .find_map(|(name, bytes)| (name == "empty").then_some(bytes))
        .expect("seed `empty` should exist");
    let piece = PeerMessage::SnapshotChunk(Vec::new());
    let piece = encode(&piece).expect("empty chunk should fit in a frame");
    let count = BYTES / piece.len();
    stream.extend(piece.repeat(count));
    stream
}

fn job_files() -> Vec<StressInput> {
    let numbered =
        |line: fn(usize) -> String, count: usize| (0..count).map(line).collect::<String>();
    // Inputs up to and beyond the token limit of job files.
    let texts = [
        (
            "dotted keys",
            numbered(|n| format!("{n:x}.a.a.a.a.a.a.a.a=1\n"), 1_400),
        ),
        (
            "deep keys",
            numbered(|n| format!("{n:x}{}=1\n", ".a".repeat(60)), 250),
        ),
        (
            "deep tables",
            numbered(|n| format!("[{n:x}.a.a.a.a.a.a.a.a]\n"), 1_350),
        ),
        ("keys", numbered(|n| format!("{n:x}=1\n"), 5_000)),
        ("inline tables", format!("a=[{}]", "{a=1},".repeat(3_000))),
        ("arrays", format!("a={}", "[".repeat(16_000))),
        ("dots", ".".repeat(16_000)),
        ("many keys", numbered(|n| format!("{n:x}=1\n"), 100_000)),
        ("words", "a ".repeat(BYTES / 2)),
        ("lines", "\n".repeat(BYTES)),
        ("letters", format!("a=\"{}\"", "x".repeat(BYTES - 5))),
        ("escapes", format!("a=\"{}\"", "\\q".repeat(BYTES / 2 - 3))),
        ("control characters", "\u{1}".repeat(BYTES)),
    ];
    let crowd = |(what, text): (_, String)| ("job_file", what, text.into_bytes());
    texts.into_iter().map(crowd).collect()
}

fn files() -> Vec<StressInput> {
    let many = |part: &str| part.repeat(BYTES / part.len());
    let tensors: Vec<String> = (0..18_000)
        .map(|n| format!(r#""{n:x}":{{"dtype":"F32","shape":[0],"data_offsets":[0,0]}}"#))
        .collect();
    let header = |text: String| [&(text.len() as u64).to_le_bytes(), text.as_bytes()].concat();
    let tensors = header(format!("{{{}}}", tensors.join(",")));
    let sizes = format!(
        r#"{{"a":{{"dtype":"F32","shape":[{}1],"data_offsets":[0,0]}}}}"#,
        many("1,")
    );
    let individual = r#"{"correct":1,"total":1,"parameters":1,"fitness":1}"#;
    let individuals = format!("[{}{individual}]", many(&format!("{individual},")));
    let layer = r#"{"index":1,"kind":"","full_filters":9,"kept":[1]}"#;
    let model = format!(
        r#"{CUT}{CUT}{CUT}{{"name":"","parameters":1,"full_parameters":1,"layers":[{}{layer}]}}"#,
        many(&format!("{layer},"))
    );
    let recorded = format!(
        r#"{{"number":1,"time_ms":1,"kind":{{"items_recorded":{{"job":1,"demand":1,"stage":"","items":[{}1]}}}}}}"#,
        many("1,")
    );
    let names = format!(
        r#"{{"identity":"","coordinators":[{}""]}}"#,
        "\"\",".repeat(20_000)
    );
    let report = format!(
        r#"{{"format":"evoring-report/1","run":{{"files":[{}"a"]}}}}"#,
        many("\"a\",")
    );
    vec![
        ("event", "items", recorded.into()),
        ("event", "brackets", many("[").into()),
        ("cluster_file", "names", names.into()),
        ("report_file", "files", report.into()),
        ("report_file", "brackets", many("[").into()),
        (
            "population",
            "individuals",
            format!("{individuals}{CUT}[]").into(),
        ),
        (
            "result_plots",
            "individuals",
            format!(r#"{{"generations":[{individuals}]}}"#).into(),
        ),
        (
            "result_plots",
            "generations",
            format!(r#"{{"generations":[{}[]]}}"#, many("[],")).into(),
        ),
        ("result_plots", "layers", model.into()),
        ("weights", "tensors", tensors.clone()),
        ("weights", "sizes", header(sizes)),
        ("checkpoint", "tensors", tensors),
        ("text", "genes", many("1").into()),
        ("text", "escapes", format!("file:///{}", many("%41")).into()),
        (
            "identity",
            "lines",
            format!(
                "-----BEGIN CERTIFICATE-----\n{}-----END CERTIFICATE-----\n",
                many("AAAA\n")
            )
            .into(),
        ),
    ]
}
