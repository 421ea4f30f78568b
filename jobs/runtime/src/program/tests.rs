use super::*;
use evoring_jobs::kinds::program::{Program, ProgramResult, ProgramResultKind, StopRule, Text};
use evoring_protocol::Digest;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Recorded results, failures and logs of a batch.
#[derive(Default)]
struct RecordedBatch {
    answers: Vec<(u32, ProgramResultKind, String, bool)>,
    failures: Vec<(u32, String)>,
    lines: Vec<String>,
    stops_after: Option<Instant>,
}

impl Batch for RecordedBatch {
    fn complete(&mut self, results: Vec<(ItemIndex, Vec<u8>)>, files: Vec<PathBuf>) {
        let files: Vec<(Digest, Vec<u8>)> = files
            .iter()
            .map(|path| std::fs::read(path).unwrap())
            .map(|bytes| (Digest::of(&bytes), bytes))
            .collect();
        let find = |digest: Digest| files.iter().find(|(known, _)| *known == digest).unwrap();
        for (index, result) in results {
            // The result must fit the agent's limit, including its envelope.
            assert!(result.len() + 8 <= evoring_protocol::limits::RESULT_BYTES);
            let answer: ProgramResult = decode(&result).unwrap();
            let text = match answer.text {
                Text::Inline(text) => text,
                Text::Stored { digest, at, bytes } => {
                    find(digest).1[at as usize..][..bytes as usize].to_vec()
                }
            };
            let has_files = answer.files.map(&find).is_some();
            let text = String::from_utf8(text).unwrap();
            self.answers.push((index.0, answer.kind, text, has_files));
        }
    }
    fn fail(&mut self, index: ItemIndex, error: KernelError) {
        self.failures.push((index.0, error.to_string()));
    }
    fn log(&mut self, line: String) {
        self.lines.push(line);
    }
    fn should_stop(&self) -> bool {
        self.stops_after.is_some_and(|end| Instant::now() >= end)
    }
}

struct Bench {
    kernel: Programs,
    scratch: tempfile::TempDir,
}

impl Bench {
    fn new() -> Self {
        Self {
            kernel: Programs::new(),
            scratch: tempfile::tempdir().unwrap(),
        }
    }

    fn run(&mut self, program: Program, items: &[&str], heard: &mut RecordedBatch) {
        self.run_watched(program, items, None, heard);
    }

    fn run_watched(
        &mut self,
        program: Program,
        items: &[&str],
        watch: Option<&StopRule>,
        heard: &mut RecordedBatch,
    ) {
        let call = encode(&RunCall {
            program,
            has_folder: false,
        });
        let folder = self.scratch.path().join("task-1");
        let work = Work {
            kernel: &program::RUN,
            payload: &call,
            inputs: &[],
            digests: &[],
            scratch: &folder,
        };
        let item = |text: &&str| {
            let text = text.as_bytes().to_vec();
            encode(&match watch {
                Some(watch) => Item::Watched {
                    text,
                    watch: watch.clone(),
                },
                None => Item::Text(text),
            })
        };
        let items: Vec<(ItemIndex, Vec<u8>)> =
            (0..).map(ItemIndex).zip(items.iter().map(item)).collect();
        self.kernel.run(&work, &items, heard).unwrap();
    }
}

fn shell(start: Start, script: &str) -> Program {
    Program {
        command: ["sh", "-c", script].map(str::to_owned).to_vec(),
        start,
        environment: vec![("COLOUR".to_owned(), "blue".to_owned())],
        timeout_ms: None,
        memory_bytes: None,
        threads: 3,
    }
}

fn run(program: Program, items: &[&str]) -> RecordedBatch {
    let mut heard = RecordedBatch::default();
    Bench::new().run(program, items, &mut heard);
    heard
}

/// A per-item program receives the item on stdin, in its arguments and in its environment, and
/// inherits no secrets. JSON output is preserved, other output becomes a string, and output files
/// are kept.
#[test]
fn one_process_for_each_item() {
    let script =
        "read line; echo \"$line|{}|$EVORING_ITEM|$COLOUR|$OMP_NUM_THREADS|$CARGO_PKG_NAME\"";
    let heard = run(shell(Start::Each, script), &["\"a b\"", "7"]);
    let texts: Vec<&str> = heard.answers.iter().map(|answer| &*answer.2).collect();
    assert_eq!(
        texts,
        ["\"\\\"a b\\\"|a b|a b|blue|3|\"", "\"7|7|7|blue|3|\""]
    );
    let script = "printf '[1,\\n2]'; echo x > \"$EVORING_OUTPUT/$EVORING_ITEM\"";
    let heard = run(shell(Start::Each, script), &["1"]);
    assert_eq!(
        heard.answers,
        [(0, ProgramResultKind::Value, "[1,2]".to_owned(), true)]
    );
}

/// A persistent program is started once and returns results in order, including long ones.
#[test]
fn one_process_for_all_items() {
    let long = format!("\"{}\"", "x".repeat(5_000));
    let script = "while read line; do echo \"{\\\"value\\\": [$$,$line]}\"; done";
    let mut bench = Bench::new();
    let mut heard = RecordedBatch::default();
    let program = shell(Start::Once, script);
    bench.run(program.clone(), &["1", &long, "3"], &mut heard);
    bench.run(program, &["4"], &mut heard);
    let pid = heard.answers[0].2.split(',').next().unwrap().to_owned();
    let texts: Vec<String> = heard
        .answers
        .iter()
        .map(|answer| answer.2.clone())
        .collect();
    let expected = ["1", &long, "3", "4"].map(|item| format!("{pid},{item}]"));
    assert_eq!(texts, expected);
}

/// A program's error, crash, stray line or endless output fails only its current item; the
/// remaining items still run.
#[test]
fn failures_cost_one_item() {
    let script = "while read line; do case $line in \
        2) echo broken pump >&2; exit 3;; 3) echo 0.5;; 4) echo '{\"error\": \"odd\"}';; \
        5) yes 1234567 | tr -d '\\n';; *) echo \"{\\\"value\\\": $line}\";; esac; done";
    let heard = run(shell(Start::Once, script), &["1", "2", "3", "4", "5", "6"]);
    let answered: Vec<u32> = heard.answers.iter().map(|answer| answer.0).collect();
    assert_eq!(answered, [0, 3, 5]);
    assert_eq!(heard.answers[1].1, ProgramResultKind::Error);
    let expected = [
        (1, "exit status: 3): broken pump"),
        (2, "got \"0.5\"; print everything else"),
        (4, "wrote more than 64 MiB"),
    ];
    assert_eq!(heard.failures.len(), expected.len());
    for ((index, message), (item, part)) in heard.failures.iter().zip(expected) {
        assert!(
            *index == item && message.contains(part),
            "{index}: {message}"
        );
    }
    assert!(heard.lines.contains(&"broken pump".to_owned()));
}

/// Returns whether a process exists and is not a zombie.
fn is_alive(pid: &str) -> bool {
    let state = std::fs::read_to_string(format!("/proc/{pid}/stat"));
    state.is_ok_and(|state| !state.contains(") Z "))
}

/// A timeout kills the whole process tree, including processes in other sessions, and becomes the
/// item's result. Cancellation also kills the tree but reports no result.
#[test]
fn nothing_outlives_its_time() {
    let folder = tempfile::tempdir().unwrap();
    let pids = folder.path().join("pids");
    let script = format!(
        "sleep 600 & echo $! >> {0}; setsid sh -c 'echo $$ >> {0}; exec sleep 600' & sleep 600",
        pids.display()
    );
    for start in [Start::Each, Start::Once] {
        for is_stopped in [false, true] {
            std::fs::write(&pids, "").unwrap();
            let mut heard = RecordedBatch::default();
            let mut program = shell(start, &script);
            match is_stopped {
                true => heard.stops_after = Some(Instant::now() + Duration::from_millis(400)),
                false => program.timeout_ms = Some(400),
            }
            let mut bench = Bench::new();
            bench.run(program, &["1"], &mut heard);
            let left = std::fs::read_to_string(&pids).unwrap();
            assert_eq!(left.lines().count(), 2, "{left}");
            assert!(!left.lines().any(is_alive), "{start:?}");
            assert!(heard.failures.is_empty());
            match is_stopped {
                true => assert!(heard.answers.is_empty()),
                false => {
                    let (_, kind, text, _) = &heard.answers[0];
                    assert_eq!(
                        (*kind, &**text),
                        (ProgramResultKind::Timeout, "\"over 0.4 s, killed\"")
                    );
                }
            }
        }
    }
}

/// A user program that exceeds its memory limit or cannot start gets a descriptive error.
#[test]
fn limits_and_names() {
    let greedy = Program {
        command: [
            "python3",
            "-c",
            "import time; x = b'1' * 200_000_000; time.sleep(60)",
        ]
        .map(str::to_owned)
        .to_vec(),
        memory_bytes: Some(100_000_000),
        ..shell(Start::Each, "")
    };
    let heard = run(greedy, &["1"]);
    assert!(
        heard.failures[0].1.contains("more than 100 MB of memory"),
        "{:?}",
        heard.failures
    );
    for (name, expected) in [
        ("no-such-program", "was not found"),
        ("/", "is not executable"),
    ] {
        let program = Program {
            command: vec![name.to_owned()],
            ..shell(Start::Once, "")
        };
        let heard = run(program, &["1", "2"]);
        assert_eq!(heard.failures.len(), 2);
        assert!(
            heard.failures[0].1.contains(expected),
            "{:?}",
            heard.failures
        );
    }
}

/// Whether a program is per-item or persistent, an intermediate value that triggers early stopping
/// kills it and becomes the result; otherwise its final value is returned.
#[test]
fn ends_early() {
    let watch = StopRule {
        maximize: false,
        report_values: true,
        limits: vec![9.0, 5.0],
    };
    let steps = |item: &str| {
        format!(
            "echo \"{{\\\"intermediate\\\": 8}}\"; echo \"{{\\\"intermediate\\\": {item}}}\"; if [ {item} -gt 5 ]; then sleep 1000; fi; echo \"{{\\\"value\\\": {item}}}\""
        )
    };
    let once = format!("while read -r x; do {}; done", steps("$x"));
    let each = steps("{}");
    for (start, script) in [(Start::Each, each), (Start::Once, once)] {
        let mut heard = RecordedBatch::default();
        let program = shell(start, &script);
        Bench::new().run_watched(program, &["3", "7", "4"], Some(&watch), &mut heard);
        assert_eq!(heard.failures, [], "{start:?}");
        let answers: Vec<(ProgramResultKind, &str)> = heard
            .answers
            .iter()
            .map(|answer| (answer.1, &*answer.2))
            .collect();
        let expected = [
            (ProgramResultKind::Value, "3"),
            (ProgramResultKind::StoppedEarly, "7.0"),
            (ProgramResultKind::Value, "4"),
        ];
        assert_eq!(answers, expected, "{start:?}");
    }
    // More intermediate values than are reported, followed by a maximum-length number.
    let line = "{\"intermediate\": NaN}";
    let script = format!("for n in $(seq 200); do echo '{line}'; done; echo 0.12345678901234567");
    let mut heard = RecordedBatch::default();
    let watch = StopRule {
        report_values: true,
        ..StopRule::default()
    };
    Bench::new().run_watched(
        shell(Start::Each, &script),
        &["1"],
        Some(&watch),
        &mut heard,
    );
    assert_eq!(heard.answers[0].2, "0.12345678901234567");
}

/// Without a cgroup, a program's memory is polled, including children outside its process group.
#[test]
fn memory_is_measured_without_a_cgroup() {
    for (bytes, is_exceeded) in [(100_000_000, true), (400_000_000, false)] {
        let limit = Arc::new(MemoryLimit {
            bytes,
            source: "the test",
            cgroup: Err("none is wanted".to_owned()),
        });
        let greedy = "x = b'1' * 200_000_000; print(flush=True); input()";
        let mut command = std::process::Command::new("setsid");
        command.args(["--fork", "--wait", "python3", "-c", greedy]);
        let mut process = Process::start(command, Some(&limit), false).unwrap();
        while !process.has_line() {
            assert_eq!(
                process.wait(Duration::from_secs(1)).unwrap(),
                process::PollOutcome::Running
            );
        }
        assert_eq!(process.excess_memory().is_some(), is_exceeded);
    }
}

/// Only small regular files are read from a program's directory; symlinks are not followed.
#[test]
fn links_are_not_read() {
    let scratch = tempfile::tempdir().unwrap();
    let folder = ProgramDir::new(&scratch.path().join("program"), None).unwrap();
    std::fs::write(folder.root().join("file"), "abc").unwrap();
    std::os::unix::fs::symlink("file", folder.root().join("link")).unwrap();
    assert_eq!(folder.read("file", 3).unwrap(), b"abc");
    assert_eq!(folder.read("file", 2), None);
    assert_eq!(folder.read("link", 100), None);
}

/// A cgroup catches even a brief allocation over a program's memory limit; without one, the job log
/// contains a warning.
#[test]
fn a_cgroup_holds_at_once() {
    let program = Program {
        memory_bytes: Some(20_000_000),
        ..shell(
            Start::Each,
            "dd if=/dev/zero of=/dev/null bs=$EVORING_ITEM count=1; echo 1",
        )
    };
    let heard = run(program, &["80000000", "1"]);
    let may_write =
        rustix::fs::access("/sys/fs/cgroup/memory", rustix::fs::Access::WRITE_OK).is_ok();
    if may_write
        || !heard
            .lines
            .iter()
            .any(|line| line.contains("twice a second"))
    {
        assert!(heard.failures[0].1.contains("more than 20 MB"));
        assert_eq!(heard.answers.len(), 1, "the next item is not blamed");
    }
}

/// Output files that would fill the worker's disk (here 160 TB of sparse files) are rejected.
#[test]
fn huge_outputs_are_refused() {
    let script = "cd $EVORING_OUTPUT; truncate -s 1T $(seq 160)";
    let heard = run(shell(Start::Each, script), &["1"]);
    assert!(
        heard.failures[0].1.contains("MB left"),
        "{:?}",
        heard.failures
    );
}
