//! Users' programs see the machine read-only, without the worker's folders and keys, in a process tree of their own: through
//! bubblewrap, which needs no privilege. Where the worker is root its programs are nobody.
//!
//! The worker says by [`RULE`] whether that must be so. What is not contained is in `docs/security.md`.

use super::folder::Folder;
use crate::KernelError;
use evoring_jobs::kinds::program::NO_NETWORK;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

/// Variable of the executor: `off`, `auto` (where bubblewrap can do it) or `required`.
const RULE: &str = "EVORING_SANDBOX";
/// Folders that programs do not see.
const PRIVATE: &str = "EVORING_PRIVATE";
/// Folders that they may write to, beside their own.
const WRITABLE: &str = "EVORING_WRITABLE";
/// How many processes and threads one program may have.
const PROCESSES: &str = "EVORING_PROCESSES";
/// So many unless that says otherwise.
const MOST_PROCESSES: &str = "4096";
/// Where a program finds its folder.
const INSIDE: &str = "/tmp/evoring";
/// User and group of programs where the worker is root.
const NOBODY: u32 = 65_534;

/// Folders with keys below a user's home, which programs do not see where they are that user.
const KEYS: [&str; 7] = [
    ".ssh",
    ".gnupg",
    ".aws",
    ".kube",
    ".docker",
    ".config/gcloud",
    ".local/state/evoring",
];
/// Variables by which a program loads code before it begins: those of a job do not reach what builds its sandbox.
const LOADED: [&str; 6] = ["LD_", "GLIBC_", "GCONV_", "LOCPATH", "NLSPATH", "MALLOC_"];

/// What builds a sandbox. They are looked up once, by the worker's own path.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Tools {
    bwrap: PathBuf,
    env: PathBuf,
    /// What starts a program inside, without the worker's rights and with a bound on its processes.
    starter: Vec<OsString>,
}

/// What can be done here.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Sandbox {
    /// The worker wants none.
    Off,
    Works(Tools),
    /// There is none, and the worker wants one if there is: for this reason.
    Missing(String),
    /// There is none, and no program runs without.
    Refused(String),
}

fn sandbox() -> &'static Sandbox {
    static FOUND: OnceLock<Sandbox> = OnceLock::new();
    FOUND.get_or_init(|| match std::env::var(RULE).as_deref() {
        Ok("auto") => try_out().map_or_else(Sandbox::Missing, Sandbox::Works),
        Ok("required") => try_out().map_or_else(Sandbox::Refused, Sandbox::Works),
        _ => Sandbox::Off,
    })
}

/// Whether a program can be contained on this machine.
fn try_out() -> Result<Tools, String> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let find = |name: &str| {
        let mut places = std::env::split_paths(&path).map(|folder| folder.join(name));
        let place = places.find(|place| place.is_file());
        place.ok_or_else(|| format!("{name} was not found: install bubblewrap"))
    };
    let tools = Tools {
        bwrap: find("bwrap")?,
        env: find("env")?,
        starter: starter(find)?,
    };
    let mut command = Command::new(&tools.bwrap);
    command
        .args(walls())
        .arg("--")
        .args(&tools.starter)
        .arg("true");
    match command.stdin(Stdio::null()).output() {
        Ok(output) if output.status.success() => Ok(tools),
        Ok(output) => {
            let said = String::from_utf8_lossy(&output.stderr);
            Err(format!("bubblewrap cannot run here: {}", said.trim()))
        }
        Err(error) => Err(format!("bubblewrap cannot be started: {error}")),
    }
}

/// What starts a program inside. The kernel counts the processes of a user in each namespace of users by itself: bubblewrap
/// makes one for each program, unless it runs as root.
fn starter(find: impl Fn(&str) -> Result<PathBuf, String>) -> Result<Vec<OsString>, String> {
    let mut words = Vec::new();
    let mut add = |name: &str, arguments: &[&str]| {
        words.push(find(name)?.into_os_string());
        words.extend(arguments.iter().map(OsString::from));
        Ok::<(), String>(())
    };
    if rustix::process::getuid().is_root() {
        if has_nobody() {
            let nobody = NOBODY.to_string();
            let (user, group) = (format!("--reuid={nobody}"), format!("--regid={nobody}"));
            let rights = ["--clear-groups", "--no-new-privs"];
            add("setpriv", &[&user, &group, rights[0], rights[1]])?;
            add("unshare", &["--user"])?;
        } else {
            add("unshare", &["--user", "--map-root-user"])?;
        }
    }
    let most = std::env::var(PROCESSES).unwrap_or_else(|_| MOST_PROCESSES.to_owned());
    add("prlimit", &[&format!("--nproc={most}")])?;
    Ok(words)
}

/// What is the same for all programs. Below `/run` are the sockets of services that would start something outside.
fn walls() -> impl Iterator<Item = &'static str> {
    let words = "--die-with-parent --unshare-pid --unshare-ipc --unshare-uts --ro-bind / / --dev-bind /dev /dev --proc /proc --tmpfs /tmp --tmpfs /dev/shm --tmpfs /run \
        --ro-bind-try /run/systemd/resolve /run/systemd/resolve --ro-bind-try /run/current-system /run/current-system";
    words.split_whitespace()
}

/// What is to be said to whoever reads a job's log, where its programs are not contained although the worker wants that.
pub(super) fn notice() -> Option<String> {
    match sandbox() {
        Sandbox::Missing(reason) => Some(format!(
            "this worker runs programs without a sandbox: {reason}"
        )),
        _ => None,
    }
}

/// Whether there is such a user here: a user namespace may have root alone.
fn has_nobody() -> bool {
    let users = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    users.lines().any(|line| {
        let numbers: Vec<u64> = line.split_whitespace().flat_map(str::parse).collect();
        let nobody = u64::from(NOBODY);
        matches!(numbers[..], [first, _, count] if first <= nobody && nobody - first < count)
    })
}

/// Puts a program that runs in `folder` into a sandbox, if there shall be one.
///
/// # Errors
/// If there must be one, and none can be had.
pub(super) fn contain(command: Command, folder: &Folder) -> Result<Command, KernelError> {
    let variables: Vec<(OsString, OsString)> = command
        .get_envs()
        .filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned())))
        .collect();
    let is_offline = variables
        .iter()
        .any(|(name, value)| [name, value] == NO_NETWORK);
    let tools = match sandbox() {
        Sandbox::Works(tools) => tools,
        Sandbox::Refused(reason) => {
            return Err(KernelError::Program(format!(
                "this worker runs programs in a sandbox only, and has none: {reason}"
            )));
        }
        Sandbox::Off | Sandbox::Missing(_) if is_offline => {
            let message = "the program shall run without a network, which needs the worker's sandbox: see docs/security.md";
            return Err(KernelError::Program(message.to_owned()));
        }
        Sandbox::Off | Sandbox::Missing(_) => return Ok(command),
    };
    let program = Path::new(command.get_program());
    // What bubblewrap would say of it tells less.
    if program.is_absolute() && !program.exists() {
        let name = program.display();
        let message = format!(
            "\"{name}\" was not found on this worker: give its whole path, or `workdir` if it is yours"
        );
        return Err(KernelError::Program(message));
    }
    let root = folder.root();
    let mut contained = Command::new(&tools.bwrap);
    contained.args(walls());
    let folders = |name: &str| {
        let all = std::env::var_os(name).unwrap_or_default();
        let all = std::env::split_paths(&all).filter(|path| path.is_dir());
        all.collect::<Vec<PathBuf>>()
    };
    let home = std::env::var_os("HOME").map(PathBuf::from);
    let keys = home
        .iter()
        .flat_map(|home| KEYS.map(|name| home.join(name)));
    let keys = keys.filter(|path| path.is_dir());
    for private in folders(PRIVATE).into_iter().chain(keys) {
        contained.arg("--tmpfs").arg(private);
    }
    for writable in folders(WRITABLE) {
        contained.arg("--bind").arg(&writable).arg(&writable);
    }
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
    let is_root = rustix::process::getuid().is_root();
    if is_root && !has_nobody() {
        // Root of a namespace of its own is an ordinary user outside.
        contained.args(["--cap-drop", "ALL"]);
    }
    contained.arg("--");
    if is_root && has_nobody() {
        folder.give_to(NOBODY)?;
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
    if is_root {
        contained.env("HOME", INSIDE);
    }
    Ok(contained)
}
