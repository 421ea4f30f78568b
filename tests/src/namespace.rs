//! Private file systems in mount namespaces, and skip notices for machines that do not allow
//! namespaces.

use std::fmt::{self, Display, Formatter};
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};

/// Alternative `unshare` options for creating a mount namespace: unprivileged with user namespaces,
/// or as root without them.
const UNSHARE_OPTIONS: [&[&str]; 2] = [&["--user", "--map-root-user", "--mount"], &["--mount"]];
/// Shell script that mounts a tmpfs of `$0` bytes at `$1` and executes the remaining arguments.
const SCRIPT: &str = "mount -t tmpfs -o size=\"$0\" none \"$1\" && shift && exec \"$@\"";

/// Error indicating that this machine cannot create a namespace. Lists the attempts and how to
/// enable support.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamespaceUnavailable {
    kind: &'static str,
    needed: &'static str,
    capability: &'static str,
    tried: Vec<String>,
}

impl NamespaceUnavailable {
    fn mount(tried: Vec<String>) -> Self {
        Self {
            kind: "a mount namespace",
            needed: "`unshare` and `mount` (package util-linux)",
            capability: "the capability SYS_ADMIN",
            tried,
        }
    }

    pub(crate) fn network(tried: Vec<String>) -> Self {
        Self {
            kind: "a network namespace with veth links",
            needed: "`unshare` and `nsenter` (package util-linux), `ip` (package iproute2)",
            capability: "the capabilities SYS_ADMIN and NET_ADMIN",
            tried,
        }
    }
}

/// Prints a notice that a test was skipped, bypassing output capture, in the format that
/// `ops/test.py` reports.
///
/// # Panics
/// Panics if standard error cannot be written.
pub fn not_run(test: &str, reason: &dyn Display) {
    // Use a single write so that output from other tests cannot interleave.
    let notice = format!("\nnot run: {test} ({reason})\n");
    let written = std::io::stderr().write_all(notice.as_bytes());
    written.expect("standard error");
}

impl Display for NamespaceUnavailable {
    /// Formats the error on a single line.
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "cannot create {}: {}; requires {}, and user namespaces (as root: sysctl user.max_user_namespaces above 0, kernel.unprivileged_userns_clone=1 on Debian, kernel.apparmor_restrict_unprivileged_userns=0 on Ubuntu) or, in a container, {}",
            self.kind,
            self.tried.join("; "),
            self.needed,
            self.capability
        )
    }
}

/// Returns a command that mounts a private tmpfs of `bytes` at `place` and then executes `program`
/// in the same process. Arguments added to the command are passed to `program`.
///
/// # Errors
/// Returns an error if the machine does not allow mount namespaces.
pub fn with_tmpfs(
    place: &Path,
    bytes: u64,
    program: &Path,
) -> Result<Command, NamespaceUnavailable> {
    let command = |way: &[&str], program: &Path| {
        let mut command = Command::new("unshare");
        command.args(way).args(["sh", "-c", SCRIPT]);
        command.arg(bytes.to_string()).arg(place).arg(program);
        command
    };
    let mut tried = Vec::new();
    for way in UNSHARE_OPTIONS {
        match attempt(command(way, Path::new("true"))) {
            Ok(()) => return Ok(command(way, program)),
            Err(said) => tried.push(format!("`unshare {}`: {said}", way.join(" "))),
        }
    }
    Err(NamespaceUnavailable::mount(tried))
}

/// Creates a file and writes to it until its file system is full.
///
/// # Panics
/// Panics if the file already exists or cannot be created.
pub fn fill(path: &Path) {
    let mut file = File::create_new(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let chunk = vec![1u8; 64 << 10];
    let mut size = chunk.len();
    while size > 0 {
        match file.write(&chunk[..size]) {
            Ok(written) if written > 0 => {}
            _ => size /= 2,
        }
    }
}

/// Runs the command and returns a one-line error message if it fails.
pub(crate) fn attempt(mut command: Command) -> Result<(), String> {
    let output = command.stdin(Stdio::null()).output();
    let output = output.map_err(|error| error.to_string())?;
    match output.status.success() {
        true => Ok(()),
        false => Err(one_line(&output)),
    }
}

/// Formats a command's exit status and standard error on one line.
pub(crate) fn one_line(output: &Output) -> String {
    let said = String::from_utf8_lossy(&output.stderr);
    let words: Vec<&str> = said.split_whitespace().collect();
    format!("{}, {}", output.status, words.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    // A namespace error is a single line with the cause and the remedy, both for a denied and for a
    // missing command.
    #[test]
    fn errors_are_formatted_on_one_line() {
        let mut refused = Command::new("sh");
        refused.args(["-c", "echo 'unshare failed:\nNot permitted' >&2; exit 1"]);
        let said = attempt(refused).expect_err("the command should fail");
        assert_eq!(said, "exit status: 1, unshare failed: Not permitted");
        let absent =
            attempt(Command::new("evoring-absent")).expect_err("the command should not exist");
        let text = NamespaceUnavailable::mount(vec![said, absent]).to_string();
        for part in [
            "Not permitted",
            "No such file",
            "user.max_user_namespaces",
            "util-linux",
        ] {
            assert!(text.contains(part), "{text}");
        }
        assert!(!text.contains('\n'), "{text}");
    }
}
