//! Each GPU slot is assigned one GPU, and its programs see only that one. Jobs that request no GPU
//! never run on such a slot, and unsatisfiable requests are rejected immediately.
//!
//! The test machines have no GPUs, so a fake NVML library reports two. Computation on real GPUs is
//! tested by `ops/gpu/check.sh`.

use evoring_tests::binaries::binary;
use evoring_tests::cluster::exclusive;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Output};
use tempfile::TempDir;

/// C source of a fake NVML with the functions that workers call.
const LIBRARY: &str = r#"
#include <string.h>
struct memory { unsigned version; unsigned long long total, reserved, free, used; };
int nvmlInit_v2(void) { return 0; }
int nvmlShutdown(void) { return 0; }
int nvmlDeviceGetCount_v2(unsigned *count) { *count = 2; return 0; }
int nvmlDeviceGetHandleByIndex_v2(unsigned index, void **device) { *device = (void *)(index + 1L); return 0; }
int nvmlDeviceGetMemoryInfo_v2(void *device, struct memory *info) { info->total = 24ULL << 30; return 0; }
int nvmlDeviceGetName(void *device, char *name, unsigned length) { strncpy(name, "Test 1000", length); return 0; }
int nvmlDeviceGetUUID(void *device, char *uuid, unsigned length) {
    strncpy(uuid, device == (void *)1 ? "GPU-a" : "GPU-b", length);
    return 0;
}
"#;

struct Machine(TempDir);

impl Machine {
    fn new() -> Self {
        let folder = TempDir::new().expect("create a directory");
        let source = folder.path().join("nvml.c");
        std::fs::write(&source, LIBRARY).expect("a source");
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-o"]);
        compiler.arg(folder.path().join("libnvidia-ml.so.1"));
        let built = compiler.arg(source).status().expect("a C compiler");
        assert!(built.success());
        Self(folder)
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    /// Runs `evoring` on a temporary cluster with one CPU slot and two GPU slots.
    fn run(&self, command: &[&str], more: &[&str]) -> Output {
        let empty = self.path("empty");
        std::fs::create_dir_all(&empty).expect("create a directory");
        Command::new(binary("evoring"))
            .args(command)
            .args([
                "--workers",
                "1",
                "--gpu-slots",
                "2",
                "--out",
                &self.path("out"),
            ])
            .args(more)
            .current_dir(empty)
            .env("EVORING_CLUSTER", "")
            .env("XDG_STATE_HOME", self.path("state"))
            .env("LD_LIBRARY_PATH", self.0.path())
            .output()
            .expect("evoring starts")
    }
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn slots_have_their_gpu() {
    let _alone = exclusive();
    let machine = Machine::new();
    let script = "echo \"\\\"${CUDA_VISIBLE_DEVICES-all}\\\"\"; sleep 0.2";
    let seen = |gpus: &str| {
        let map = ["map", "--array", "1-8", "--gpus", gpus];
        let output = machine.run(&map, &["--", "sh", "-c", script]);
        assert!(output.status.success(), "{}", stderr(&output));
        let lines = std::fs::read_to_string(machine.path("out/results.jsonl")).expect("results");
        let value =
            |line: &str| serde_json::from_str::<Value>(line).expect("JSON")["value"].clone();
        let values = lines.lines().map(value);
        values
            .map(|value| value.as_str().expect("a string").to_owned())
            .collect::<BTreeSet<_>>()
    };
    assert_eq!(
        seen("1"),
        BTreeSet::from(["GPU-a".to_owned(), "GPU-b".to_owned()])
    );
    assert_eq!(seen("0"), BTreeSet::from([String::new()]));
}

/// A program's ranks see their machine's GPUs in `LOCAL_RANK` order. Requests for too many GPUs or
/// too much GPU memory are rejected, with the available resources in the message.
#[test]
fn ranks_have_their_gpus() {
    let _alone = exclusive();
    let machine = Machine::new();
    let job = |text: &str| {
        let program =
            "[program]\ncommand = [\"sh\", \"-c\", \"test $CUDA_VISIBLE_DEVICES = GPU-a,GPU-b\"]\n";
        let file = machine.path("job.toml");
        let text =
            format!("name = \"ranks\"\nkind = \"train.command\"\ngpus = 1\n{text}\n{program}");
        std::fs::write(Path::new(&file), text).expect("a job file");
        machine.run(&["run", &file], &[])
    };
    let output = job("[train]\nranks = 2");
    assert!(output.status.success(), "{}", stderr(&output));
    let output = job("[train]\nranks = 3");
    assert!(
        stderr(&output).contains("3 slots with a GPU at once, 2 present"),
        "{}",
        stderr(&output)
    );
    let output = job("gpu_memory = \"32 GB\"\n[train]\nranks = 2");
    let expected = "needs 2 slots with a GPU of 30518 MiB or more, 0 present";
    assert!(stderr(&output).contains(expected), "{}", stderr(&output));
}
