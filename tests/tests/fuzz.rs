//! Runs every fuzz target on its corpus and on mutated inputs. A target must not panic, hang or
//! exceed its memory limit, and decoded values must round-trip.
//!
//! A failure prints the path of the input and a reproduction command. See `docs/fuzzing.md`.
//! Environment variables:
//! - `EVORING_FUZZ_SEED`: seed for all mutations.
//! - `EVORING_FUZZ_ROUNDS`: multiplier for the number of mutated inputs.
//! - `EVORING_FUZZ_INPUT`: runs only this input file.
//! - `EVORING_FUZZ_WRITE`: if set to 1, regenerates the seed files instead of only comparing them.

#![expect(clippy::unwrap_used, reason = "test helpers")]

use evoring_tests::fuzz::campaign::{self, Corpus, Fault, Finding, MemoryMeter, Plan};
use evoring_tests::fuzz::seeds::{self, PREFIX};
use evoring_tests::fuzz::{PER_BYTE, TARGETS, Target, stress, target};
use peak_alloc::PeakAlloc;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, Once, PoisonError};

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// Default mutation seed.
const SEED: u64 = 1;
/// Address space limit of the test process, so that an unbounded allocation aborts it before
/// exhausting the machine's memory.
const ADDRESS_BYTES: u64 = 16 << 30;
/// Maximum total size of the checked-in corpora in bytes.
const CORPUS_BYTES: usize = 300_000;

struct Process;

impl MemoryMeter for Process {
    fn begin(&self) -> usize {
        MEMORY.reset_peak_usage();
        MEMORY.current_usage()
    }

    fn peak(&self) -> usize {
        MEMORY.peak_usage()
    }
}

/// Serializes the tests, because allocation tracking is process-wide. Also sets the address space
/// limit.
fn serialize_tests() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    static BOUND: Once = Once::new();
    let guard = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    BOUND.call_once(|| {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
        let maximum = getrlimit(Resource::As).maximum;
        let current = Some(maximum.unwrap_or(u64::MAX).min(ADDRESS_BYTES));
        setrlimit(Resource::As, Rlimit { current, maximum }).unwrap();
    });
    guard
}

fn checkout() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn corpus_dir(name: &str) -> PathBuf {
    checkout().join("fuzz/corpus").join(name)
}

/// Returns the path of the file that holds a target's current input.
fn last_path(name: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("fuzz");
    fs::create_dir_all(&folder).unwrap();
    folder.join(name)
}

fn number(variable: &str, default: u64) -> u64 {
    match std::env::var(variable) {
        Ok(text) => text
            .parse()
            .unwrap_or_else(|e| panic!("{variable}={text}: {e}")),
        Err(_) => default,
    }
}

/// Fuzzes a target with the settings from the environment.
fn check(name: &str) {
    let _alone = serialize_tests();
    let target = target(name).unwrap();
    let plan = Plan {
        seed: number("EVORING_FUZZ_SEED", SEED),
        executions: target.executions * number("EVORING_FUZZ_ROUNDS", 1),
    };
    let (corpus, plan) = match std::env::var("EVORING_FUZZ_INPUT") {
        Ok(path) => (
            vec![(path.clone(), fs::read(path).unwrap())],
            Plan {
                executions: 0,
                ..plan
            },
        ),
        Err(_) => (campaign::corpus(&corpus_dir(name)).unwrap(), plan),
    };
    let path = last_path(name);
    // If an input aborts the process (out of memory, stack overflow), it remains in this file.
    let last = File::create(&path).unwrap();
    if let Some(finding) = campaign::run(&target, &corpus, plan, &last, &Process).unwrap() {
        panic!("{}", failure_message(name, plan.seed, &finding, &path));
    }
}

fn failure_message(name: &str, seed: u64, finding: &Finding, path: &Path) -> String {
    let hexadecimal =
        |bytes: &[u8]| -> String { bytes.iter().map(|byte| format!("{byte:02x}")).collect() };
    let Finding {
        input,
        origin,
        what,
    } = finding;
    let shown = &input[..input.len().min(256)];
    let cut = if shown.len() < input.len() { "…" } else { "" };
    let test =
        format!("cargo test --locked -p evoring-tests --test fuzz -- --exact campaigns::{name}");
    let path = path.display();
    format!(
        "{name}: {origin} ({} bytes): {what:?}\ninput: {}{cut}\n  reproduce: EVORING_FUZZ_INPUT={path} {test}\n  repeat the full run: EVORING_FUZZ_SEED={seed} {test}\nAfter fixing it, add the input to the corpus: cp {path} fuzz/corpus/{name}/found-WORD",
        input.len(),
        hexadecimal(shown),
    )
}

macro_rules! targets {
    ($($name:ident)*) => {
        mod campaigns {
            $(
                /// The fuzz target passes on its corpus and on deterministic mutations of it.
                #[test]
                fn $name() {
                    super::check(stringify!($name));
                }
            )*
        }

        /// Names of the targets that have a test.
        const TESTED: &[&str] = &[$(stringify!($name)),*];
    };
}

targets! {
    worker_report worker_command client_request join_request client_reply executor_command executor_report
    peer_message peer_reply snapshot_chunks frames raft_message log_record call driver job_file identity batch state event text cluster_file report_file population
    result_plots npy npz idx image_file weights checkpoint
}

/// Every target has a test, a libFuzzer binary, a corpus and a row in `docs/fuzzing.md`.
#[test]
fn targets_are_complete() {
    let _alone = serialize_tests();
    let names: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
    assert_eq!(TESTED, names);
    let manifest = fs::read_to_string(checkout().join("fuzz/Cargo.toml")).unwrap();
    let guide = fs::read_to_string(checkout().join("docs/fuzzing.md")).unwrap();
    for Target { name, per_byte, .. } in TARGETS {
        let program = fs::read_to_string(checkout().join(format!("fuzz/fuzz_targets/{name}.rs")));
        let expected = format!(
            "#![no_main]\nlibfuzzer_sys::fuzz_target!(|data: &[u8]| evoring_tests::fuzz::{name}(data));\n"
        );
        assert_eq!(program.unwrap(), expected, "{name}");
        let entry = format!("[[bin]]\nname = \"{name}\"\npath = \"fuzz_targets/{name}.rs\"\n");
        assert!(
            manifest.contains(&entry),
            "fuzz/Cargo.toml has no entry for {name}"
        );
        let row = guide
            .lines()
            .find(|line| line.starts_with(&format!("| `{name}` |")));
        let limit = format!("| {per_byte} × ");
        assert!(
            row.is_some_and(|row| row.contains(&limit)),
            "docs/fuzzing.md: {name}: {limit}"
        );
    }
    let listed = |folder: &str, end: &str| -> BTreeSet<String> {
        let entries = fs::read_dir(checkout().join("fuzz").join(folder)).unwrap();
        let name = |entry: std::io::Result<fs::DirEntry>| {
            let name = entry.unwrap().file_name().into_string().unwrap();
            name.strip_suffix(end).unwrap_or(&name).to_owned()
        };
        entries.map(name).collect()
    };
    let all: BTreeSet<String> = names.iter().map(|name| (*name).to_owned()).collect();
    assert_eq!(listed("fuzz_targets", ".rs"), all);
    assert_eq!(listed("corpus", ""), all);
}

/// The checked-in seeds match the generated ones, and the corpus is small. `EVORING_FUZZ_WRITE=1`
/// regenerates them.
#[test]
fn seeds_are_current() {
    let _alone = serialize_tests();
    let mut bytes = 0;
    for Target { name, .. } in TARGETS {
        let folder = corpus_dir(name);
        let made = seeds::for_target(name);
        let mut made: Corpus = made
            .into_iter()
            .map(|(word, bytes)| (format!("{PREFIX}{word}"), bytes))
            .collect();
        made.sort();
        if std::env::var_os("EVORING_FUZZ_WRITE").is_some() {
            fs::create_dir_all(&folder).unwrap();
            let old = campaign::corpus(&folder).unwrap();
            for (file, _) in old.iter().filter(|(file, _)| file.starts_with(PREFIX)) {
                fs::remove_file(folder.join(file)).unwrap();
            }
            for (file, bytes) in &made {
                fs::write(folder.join(file), bytes).unwrap();
            }
        }
        let corpus = campaign::corpus(&folder).unwrap();
        assert!(!corpus.is_empty(), "{name}");
        // Inputs added by libFuzzer are named by their hash and are not checked in.
        let is_kept = |file: &str| file.contains('-');
        let kept = corpus.iter().filter(|(file, _)| is_kept(file));
        bytes += kept.map(|(_, bytes)| bytes.len()).sum::<usize>();
        let kept: Corpus = corpus
            .into_iter()
            .filter(|(file, _)| file.starts_with(PREFIX))
            .collect();
        let names = |corpus: &Corpus| -> Vec<String> {
            corpus.iter().map(|(file, _)| file.clone()).collect()
        };
        assert_eq!(names(&kept), names(&made), "fuzz/corpus/{name}");
        for ((file, kept), (_, made)) in kept.iter().zip(&made) {
            assert!(
                kept == made,
                "fuzz/corpus/{name}/{file} is out of date. If the format changed, bump its version, then run: EVORING_FUZZ_WRITE=1 cargo test --locked -p evoring-tests --test fuzz -- --exact seeds_are_current"
            );
        }
    }
    assert!(bytes < CORPUS_BYTES, "corpora are too large: {bytes} bytes");
}

/// Stress inputs stay within each target's memory limit and the one-second time limit.
#[test]
fn stress_inputs_stay_within_limits() {
    let _alone = serialize_tests();
    for (name, what, input) in stress::all() {
        let path = last_path(name);
        let last = File::create(&path).unwrap();
        let fault = campaign::attempt(&target(name).unwrap(), &input, &last, &Process).unwrap();
        if let Some(fault) = fault {
            let origin = format!("stress input ({what})");
            let finding = Finding {
                input,
                origin,
                what: fault,
            };
            panic!("{}", failure_message(name, SEED, &finding, &path));
        }
    }
}

/// Fuzzes a test decoder and returns the harness's finding, if any.
fn findings_of(run: fn(&[u8]), corpus: &[u8]) -> Option<Finding> {
    let target = Target {
        name: "injected",
        run,
        per_byte: PER_BYTE,
        constant: 1 << 16,
        executions: 20_000,
    };
    let last = File::create(last_path("injected")).unwrap();
    let corpus = vec![("seed".to_owned(), corpus.to_vec())];
    let plan = Plan {
        seed: SEED,
        executions: target.executions,
    };
    let finding = campaign::run(&target, &corpus, plan, &last, &Process).unwrap();
    if let Some(finding) = &finding {
        // The finding must be reproducible.
        let again = campaign::attempt(&target, &finding.input, &last, &Process).unwrap();
        assert!(again.is_some(), "{finding:?}");
        assert_eq!(fs::read(last_path("injected")).unwrap(), finding.input);
    }
    finding
}

/// The harness finds a panic, an allocation sized by an untrusted length and a slow decoder, none
/// of which the seed input triggers. It reports nothing for a correct decoder.
#[test]
fn injected_defects_are_found() {
    /// A valid record: tag, length (4 bytes), content.
    const RECORD: &[u8] = &[7, 3, 0, 0, 0, 1, 2, 3];
    fn parts(data: &[u8]) -> Option<(u8, usize, &[u8])> {
        let ([tag, a, b, c, d], content) = data.split_first_chunk()?;
        Some((*tag, u32::from_le_bytes([*a, *b, *c, *d]) as usize, content))
    }
    fn good(data: &[u8]) {
        if let Some((_, length, content)) = parts(data) {
            assert!(content.get(..length).unwrap_or_default().to_vec().len() <= data.len());
        }
    }
    fn panics(data: &[u8]) {
        if let Some((tag, _, [1, content @ ..])) = parts(data) {
            assert!(!(tag > 7 && content.len() == 3), "injected");
        }
    }
    fn reserves(data: &[u8]) {
        if let Some((7, length, content)) = parts(data) {
            let mut kept = Vec::with_capacity(length.min(1 << 30));
            kept.extend_from_slice(content);
            assert!(kept.capacity() >= content.len());
        }
    }
    fn is_slow(data: &[u8]) {
        if let Some((_, length, _)) = parts(data)
            && length > 1 << 16
        {
            let began = std::time::Instant::now();
            while began.elapsed().as_millis() < 1_100 {
                std::hint::black_box(length);
            }
        }
    }
    let _alone = serialize_tests();
    assert_eq!(findings_of(good, RECORD), None);
    let panic = findings_of(panics, RECORD).unwrap();
    assert_eq!(panic.what, Fault::Panic("injected".to_owned()));
    let memory = findings_of(reserves, RECORD).unwrap();
    assert!(
        matches!(memory.what, Fault::Memory { peak, most } if peak > most),
        "{memory:?}"
    );
    let slow = findings_of(is_slow, RECORD).unwrap();
    assert!(matches!(slow.what, Fault::Slow(_)), "{slow:?}");
    let told = failure_message("injected", SEED, &panic, Path::new("last"));
    assert!(told.contains("EVORING_FUZZ_INPUT=last cargo test") && told.contains("input: "));
}
