//! Unprivileged bubblewrap sandbox for user programs: a read-only root, a separate PID namespace,
//! and no access to the worker's directories and keys. If the worker is root, programs run as the
//! user `nobody`.
//!
//! [`RULE`] selects whether the sandbox is required. See `docs/security.md` for its limitations.

use super::directory::ProgramDir;
use crate::KernelError;
use evoring_jobs::kinds::program::NO_NETWORK;
use rustix::process::{Resource, getrlimit};
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

/// Environment variable for the sandbox mode: `off`, `auto` (if bubblewrap works) or `required`.
const RULE: &str = "EVORING_SANDBOX";
/// Environment variable listing directories hidden from programs.
const PRIVATE: &str = "EVORING_PRIVATE";
/// Environment variable listing additional writable directories.
const WRITABLE: &str = "EVORING_WRITABLE";
/// Environment variable limiting a program's processes and threads.
const PROCESSES: &str = "EVORING_PROCESSES";
/// Mount point of the program's directory inside the sandbox.
const INSIDE: &str = "/tmp/evoring";
/// UID and GID of programs when the worker is root.
const NOBODY: u32 = 65_534;

/// Credential directories under the home directory, hidden from programs.
const KEYS: [&str; 7] = [
    ".ssh",
    ".gnupg",
    ".aws",
    ".kube",
    ".docker",
    ".config/gcloud",
    ".local/state/evoring",
];
/// Name prefixes of the GPU and InfiniBand devices exposed from `/dev`. Other devices, such as
/// terminals, are hidden.
const DEVICES: [&str; 6] = ["nvidia", "gdrdrv", "dri", "kfd", "dxg", "infiniband"];
/// Prefixes of variables that affect the dynamic loader. A job's values are withheld from the tools
/// that set up the sandbox.
const LOADED: [&str; 6] = ["LD_", "GLIBC_", "GCONV_", "LOCPATH", "NLSPATH", "MALLOC_"];

/// Sandbox executables, resolved once against the worker's `PATH`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Tools {
    bwrap: PathBuf,
    env: PathBuf,
    /// Whether programs run as the user `nobody`.
    is_nobody: bool,
    /// Command prefix that drops privileges and limits the process count inside the sandbox.
    starter: Vec<OsString>,
}

/// Sandbox availability on this worker.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Sandbox {
    /// The sandbox is disabled.
    Off,
    Available(Tools),
    /// The sandbox is unavailable for the given reason, so programs run without it.
    Missing(String),
    /// The sandbox is required but unavailable for the given reason, so programs are rejected.
    Refused(String),
}

fn sandbox() -> &'static Sandbox {
    static FOUND: OnceLock<Sandbox> = OnceLock::new();
    FOUND.get_or_init(|| match std::env::var(RULE).as_deref() {
        Ok("auto") => probe().map_or_else(Sandbox::Missing, Sandbox::Available),
        Ok("required") => probe().map_or_else(Sandbox::Refused, Sandbox::Available),
        _ => Sandbox::Off,
    })
}

/// Probes whether the sandbox works on this machine.
fn probe() -> Result<Tools, String> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let find = |name: &str| {
        let mut places = std::env::split_paths(&path).map(|folder| folder.join(name));
        let place = places.find(|place| place.is_file());
        place.ok_or_else(|| format!("{name} was not found: install bubblewrap and util-linux"))
    };
    let is_root = rustix::process::getuid().is_root();
    let is_nobody = is_root && has_nobody();
    let attempt = |unshares: bool| {
        let tools = Tools {
            bwrap: find("bwrap")?,
            env: find("env")?,
            is_nobody,
            starter: starter(find, is_nobody, unshares)?,
        };
        let mut command = tools.command();
        command.arg("--").args(&tools.starter).arg("true");
        match command.stdin(Stdio::null()).output() {
            Ok(output) if output.status.success() => Ok(tools),
            Ok(output) => {
                let said = String::from_utf8_lossy(&output.stderr);
                Err(format!("bubblewrap cannot run here: {}", said.trim()))
            }
            Err(error) => Err(format!("bubblewrap cannot be started: {error}")),
        }
    };
    // Linux counts processes per user namespace. Bubblewrap creates one unless it runs as root; if
    // user namespaces are disabled, root's programs share one process limit.
    match is_root {
        true => attempt(true).or_else(|_| attempt(false)),
        false => attempt(false),
    }
}

/// Builds the command prefix that optionally switches to `nobody` and enters a new user namespace.
fn starter(
    find: impl Fn(&str) -> Result<PathBuf, String>,
    is_nobody: bool,
    unshares: bool,
) -> Result<Vec<OsString>, String> {
    let mut words = Vec::new();
    let mut add = |name: &str, arguments: &str| {
        words.push(find(name)?.into_os_string());
        words.extend(arguments.split(' ').map(OsString::from));
        Ok::<(), String>(())
    };
    if is_nobody {
        add(
            "setpriv",
            &format!("--reuid={NOBODY} --regid={NOBODY} --clear-groups --no-new-privs"),
        )?;
    }
    if unshares {
        add("unshare", "--user")?;
    }
    if let Some(most) = std::env::var(PROCESSES)
        .ok()
        .and_then(|it| it.parse::<u64>().ok())
    {
        // The limit cannot exceed the worker's hard limit.
        let most = most.min(getrlimit(Resource::Nproc).maximum.unwrap_or(most));
        add("prlimit", &format!("--nproc={most} --"))?;
    }
    Ok(words)
}

impl Tools {
    /// Returns the bubblewrap command common to all programs. A new session prevents input
    /// injection into the worker's terminal; `/run` is hidden because its service sockets allow
    /// escapes.
    fn command(&self) -> Command {
        let words = "--die-with-parent --new-session --unshare-pid --unshare-ipc --unshare-uts --ro-bind / / --dev /dev --proc /proc --tmpfs /run \
            --ro-bind-try /run/systemd/resolve /run/systemd/resolve --ro-bind-try /run/current-system /run/current-system";
        let mut command = Command::new(&self.bwrap);
        command.args(words.split_whitespace());
        for device in std::fs::read_dir("/dev").into_iter().flatten().flatten() {
            let name = device.file_name();
            if DEVICES
                .iter()
                .any(|it| name.to_string_lossy().starts_with(it))
            {
                command
                    .arg("--dev-bind-try")
                    .args([device.path(), device.path()]);
            }
        }
        for folder in ["/tmp", "/dev/shm"] {
            if self.is_nobody {
                command.args(["--perms", "1777"]);
            }
            command.args(["--tmpfs", folder]);
        }
        if rustix::process::getuid().is_root() && !self.is_nobody {
            // Root in a user namespace is an ordinary user outside it.
            command.args(["--cap-drop", "ALL"]);
        }
        command
    }
}

/// Adds sandbox mounts for writable directories, then hides private ones, which may be nested.
fn mount_folders(bwrap: &mut Command) {
    let folders = |name: &str| {
        let all = std::env::var_os(name).unwrap_or_default();
        let all = std::env::split_paths(&all).filter(|path| path.is_dir());
        all.collect::<Vec<PathBuf>>()
    };
    for writable in folders(WRITABLE) {
        bwrap.arg("--bind").arg(&writable).arg(&writable);
    }
    let home = std::env::var_os("HOME").map(PathBuf::from);
    let keys = home
        .iter()
        .flat_map(|home| KEYS.map(|name| home.join(name)));
    let private = folders(PRIVATE).into_iter().chain(keys);
    let private = private.flat_map(|path| path.canonicalize());
    let private: BTreeSet<PathBuf> = private
        .filter(|path| path.is_dir() && path != "/tmp")
        .collect();
    // Innermost first. Read-only, because files in these tmpfs mounts would escape memory
    // accounting.
    for path in private.iter().rev() {
        bwrap.arg("--tmpfs").arg(path).arg("--remount-ro").arg(path);
    }
    bwrap.args(["--remount-ro", "/run", "--remount-ro", "/dev"]);
}

/// Whether programs run in a sandbox.
pub(super) fn is_active() -> bool {
    matches!(sandbox(), Sandbox::Available(_))
}

/// Returns a job-log warning if the sandbox is enabled but unavailable.
pub(super) fn notice() -> Option<String> {
    match sandbox() {
        Sandbox::Missing(reason) => Some(format!(
            "this worker runs programs without a sandbox: {reason}"
        )),
        _ => None,
    }
}

/// Returns whether the user `nobody` is mapped; a user namespace may map only root.
fn has_nobody() -> bool {
    let users = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    users.lines().any(|line| {
        let numbers: Vec<u64> = line.split_whitespace().flat_map(str::parse).collect();
        let nobody = u64::from(NOBODY);
        matches!(numbers[..], [first, _, count] if first <= nobody && nobody - first < count)
    })
}

/// Wraps `command` in the sandbox, if enabled, with `folder` as its private directory.
///
/// # Errors
/// Returns an error if a sandbox is required but unavailable.
pub(super) fn contain(command: Command, folder: &ProgramDir) -> Result<Command, KernelError> {
    let variables: Vec<(OsString, OsString)> = command
        .get_envs()
        .filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned())))
        .collect();
    let is_offline = variables
        .iter()
        .any(|(name, value)| [name, value] == NO_NETWORK);
    let tools = match sandbox() {
        Sandbox::Available(tools) => tools,
        Sandbox::Refused(reason) => {
            return Err(KernelError::Program(format!(
                "this worker runs programs in a sandbox only, and has none: {reason}"
            )));
        }
        Sandbox::Off | Sandbox::Missing(_) if is_offline => {
            let message =
                "running without a network requires the worker's sandbox: see docs/security.md";
            return Err(KernelError::Program(message.to_owned()));
        }
        Sandbox::Off | Sandbox::Missing(_) => return Ok(command),
    };
    let program = Path::new(command.get_program());
    // Bubblewrap's own error would be less helpful.
    if program.is_absolute() && !program.exists() {
        let name = program.display();
        let message = format!(
            "\"{name}\" was not found on this worker: use an absolute path, or upload it with `workdir`"
        );
        return Err(KernelError::Program(message));
    }
    let root = folder.root();
    let mut contained = tools.command();
    mount_folders(&mut contained);
    contained.arg("--bind").arg(root).arg(INSIDE);
    if is_offline {
        contained.arg("--unshare-net");
    }
    let inside = |path: &OsStr| match Path::new(path).strip_prefix(root) {
        Ok(rest) => Path::new(INSIDE).join(rest).into_os_string(),
        Err(_) => path.to_owned(),
    };
    let place = command
        .get_current_dir()
        .map(|place| inside(place.as_os_str()));
    contained.args(
        place
            .map(|place| [OsString::from("--chdir"), place])
            .into_iter()
            .flatten(),
    );
    contained.arg("--");
    if tools.is_nobody {
        folder.chown(NOBODY)?;
    }
    contained.args(&tools.starter);
    let is_loaded = |(name, _): &(OsString, OsString)| {
        let name = name.to_string_lossy();
        LOADED.iter().any(|prefix| name.starts_with(prefix))
    };
    let (late, variables): (Vec<_>, Vec<_>) = variables.into_iter().partition(is_loaded);
    if !late.is_empty() {
        contained.arg(&tools.env);
    }
    for (mut assignment, value) in late {
        assignment.push("=");
        assignment.push(inside(&value));
        contained.arg(assignment);
    }
    contained
        .arg(command.get_program())
        .args(command.get_args());
    contained.env_clear();
    contained.envs(variables.iter().map(|(name, value)| (name, inside(value))));
    if rustix::process::getuid().is_root() {
        contained.env("HOME", INSIDE);
    }
    Ok(contained)
}
