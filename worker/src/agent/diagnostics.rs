//! Diagnoses executor exits and computes the restart backoff.

#[cfg(any(feature = "shell", test))]
use std::path::PathBuf;
use std::time::Duration;

/// Returns the dynamic loader's "missing library" line from an executor's output, if any. A restart
/// cannot fix this error.
pub fn missing_library(last_lines: &str) -> Option<&str> {
    let is_loader = |line: &&str| {
        line.contains("error while loading shared libraries")
            && line.contains("cannot open shared object file")
    };
    last_lines.lines().find(is_loader)
}

/// Message suffix for a library directory that exists but that this user cannot access.
pub const INACCESSIBLE_SUFFIX: &str = "contains libtorch but is not accessible to this user";

/// Extracts the libtorch search directories (the rpath) from the bytes of an executable.
#[cfg(any(feature = "shell", test))]
pub fn library_dirs(program: &[u8]) -> Vec<PathBuf> {
    const PART: &[u8] = b"libtorch/lib";
    let mut places = (0..program.len()).filter(|at| program[*at..].starts_with(PART));
    let found = places.find_map(|at| {
        let start = program[..at].iter().rposition(|byte| *byte == 0)? + 1;
        let end = at + program[at..].iter().position(|byte| *byte == 0)?;
        let text = std::str::from_utf8(&program[start..end]).ok()?;
        text.starts_with('/').then_some(text)
    });
    let folders = found.into_iter().flat_map(|text| text.split(':'));
    folders.map(PathBuf::from).collect()
}

/// Describes an executor's exit for logs and reports.
pub fn describe_exit(status: &str, last_lines: &str) -> String {
    if let Some(line) = missing_library(last_lines) {
        // Skip the program's own path, which may contain one of these names.
        let library = line.rsplit("shared libraries:").next().unwrap_or(line);
        let is_libtorch = ["libtorch", "libc10", "libgomp"]
            .iter()
            .any(|name| library.contains(name));
        let closed = last_lines
            .lines()
            .find(|line| line.ends_with(INACCESSIBLE_SUFFIX));
        let what_to_do = match (closed, is_libtorch) {
            (Some(closed), _) => closed,
            (None, true) => {
                "A libtorch library is missing: run `make setup` or `pip install 'evoring[worker]'`"
            }
            (None, false) => "Install the system package that provides this library",
        };
        return format!("{status}: {line}. {what_to_do}");
    }
    // Skip Rust's backtrace hint, the uninformative last line of a panic.
    let mut lines = last_lines.lines();
    match lines.rfind(|line| !line.starts_with("note: run with")) {
        Some(line) => format!("{status}: {line}"),
        None => status.to_owned(),
    }
}

/// Returns the restart delay after an executor's `deaths`-th crash in a minute: 0, 0.5, 1, 2 s, …
pub fn restart_backoff(deaths: usize) -> Duration {
    match deaths {
        0 | 1 => Duration::ZERO,
        more => Duration::from_millis(500) * 2u32.pow((more - 2).min(6) as u32),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The description of a missing libtorch names the library and the fix.
    #[test]
    fn a_missing_library_is_explained() {
        let line = "evoring-executor: error while loading shared libraries: libtorch_cpu.so: cannot open shared object file: No such file";
        let text = describe_exit("exit status: 127", line);
        assert!(
            text.contains("libtorch_cpu.so") && text.contains("make setup"),
            "{text}"
        );
        let text = describe_exit("exit status: 127", &line.replace("torch_cpu", "ssl"));
        assert!(
            text.contains("libssl.so") && !text.contains("make setup"),
            "{text}"
        );
        assert_eq!(
            missing_library("panic: cannot open shared object file"),
            None
        );
        let closed = format!("{line}\n/opt/x {INACCESSIBLE_SUFFIX}");
        let text = describe_exit("exit status: 127", &closed);
        assert!(
            text.ends_with(&format!("/opt/x {INACCESSIBLE_SUFFIX}")),
            "{text}"
        );
        let program = b"\x7fELF\0libtorch/lib\0/a/.libtorch/lib:/opt/x/lib\0rest";
        let folders = ["/a/.libtorch/lib", "/opt/x/lib"].map(PathBuf::from);
        assert_eq!(library_dirs(program), folders);
        let abort = "memory allocation of 8 bytes failed\nnote: run with `RUST_BACKTRACE=1`";
        assert!(describe_exit("signal: 6 (SIGABRT)", abort).ends_with("8 bytes failed"));
        assert_eq!(
            describe_exit("signal: 9 (SIGKILL)", ""),
            "signal: 9 (SIGKILL)"
        );
    }

    /// An executor's first restart is immediate; later ones back off exponentially up to a limit.
    #[test]
    fn waits_grow() {
        let waits: Vec<u64> = [1, 2, 3, 4, 100]
            .map(|deaths| restart_backoff(deaths).as_millis() as u64)
            .to_vec();
        assert_eq!(waits, [0, 500, 1000, 2000, 32_000]);
    }
}
