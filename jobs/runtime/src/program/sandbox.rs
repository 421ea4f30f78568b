//! Users' programs see the machine read-only, without the worker's folders and keys, in a process tree of their own: through
//! bubblewrap, which needs no privilege. Where the worker is root its programs are nobody.
//!
//! The worker says by [`RULE`] whether that must be so. What is not contained is in `docs/security.md`.

use super::folder::Folder;
use crate::KernelError;
use evoring_jobs::kinds::program::NO_NETWORK;
use rustix::process::{Resource, getrlimit};
use std::collections::BTreeSet;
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
/// How the names of GPUs and fast networks begin in `/dev`; other devices, such as terminals, are not seen.
const DEVICES: [&str; 6] = ["nvidia", "gdrdrv", "dri", "kfd", "dxg", "infiniband"];
/// Variables by which a program loads code before it begins: those of a job do not reach what builds its sandbox.
const LOADED: [&str; 6] = ["LD_", "GLIBC_", "GCONV_", "LOCPATH", "NLSPATH", "MALLOC_"];

/// What builds a sandbox. They are looked up once, by the worker's own path.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Tools {
    bwrap: PathBuf,
    env: PathBuf,
    /// Whether programs become another user.
    is_nobody: bool,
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
    // The kernel counts processes in each user namespace by itself. Bubblewrap makes one unless it runs as root; where
    // the system allows none, root's programs share their number.
    match is_root {
        true => attempt(true).or_else(|_| attempt(false)),
        false => attempt(false),
    }
}

/// What starts a program inside: as nobody or not, in a new user namespace or not.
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
        // Nobody can raise it beyond the worker's own.
        let most = most.min(getrlimit(Resource::Nproc).maximum.unwrap_or(most));
        add("prlimit", &format!("--nproc={most} --"))?;
    }
    Ok(words)
}

impl Tools {
    /// Bubblewrap with what is the same for all programs. In a new session they cannot type into the worker's terminal;
    /// below `/run` are the sockets of services that would start something outside.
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
            // Root of a namespace of its own is an ordinary user outside.
            command.args(["--cap-drop", "ALL"]);
        }
        command
    }
}

/// Opens the folders that programs may write to, then hides the private ones, which may lie in these.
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
    // Inner ones first; read-only, since files there would be memory that nobody counts.
    for path in private.iter().rev() {
        bwrap.arg("--tmpfs").arg(path).arg("--remount-ro").arg(path);
    }
    bwrap.args(["--remount-ro", "/run", "--remount-ro", "/dev"]);
}

/// Whether programs run in a sandbox.
pub(super) fn is_active() -> bool {
    matches!(sandbox(), Sandbox::Works(_))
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
    if rustix::process::getuid().is_root() {
        contained.env("HOME", INSIDE);
    }
    Ok(contained)
}
