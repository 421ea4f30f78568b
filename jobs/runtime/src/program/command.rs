//! Builds a program's command: arguments, working directory, and an environment without the
//! worker's secrets.

use super::directory::ProgramDir;
use super::memory::MemoryLimit;
use super::process::Process;
use super::sandbox::contain;
use crate::KernelError;
use evoring_jobs::kinds::program::Program;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

/// Environment variables inherited from the worker, in addition to `LC_*`.
const INHERITED_VARIABLES: [&str; 16] = [
    "PATH",
    "HOME",
    "USER",
    "LOGNAME",
    "SHELL",
    "LANG",
    "TZ",
    "LD_LIBRARY_PATH",
    "PYTHONPATH",
    "VIRTUAL_ENV",
    "CONDA_PREFIX",
    "CUDA_VISIBLE_DEVICES",
    "XDG_RUNTIME_DIR",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
];
/// Environment variables that set the thread count of numerical libraries.
const THREAD_VARIABLES: [&str; 4] = [
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
];

/// Maximum size in bytes of an input item passed to a program as an argument or variable.
const ARGUMENT_BYTES: usize = 100 << 10;

/// Builds the command that runs `program` in `folder`, for `item` if given.
pub(super) fn command(
    program: &Program,
    folder: &ProgramDir,
    item: Option<&[u8]>,
) -> Result<Command, KernelError> {
    let is_named = || program.command.iter().any(|word| word.contains("{}"));
    if let Some(bytes) = item
        .map(<[u8]>::len)
        .filter(|bytes| *bytes > ARGUMENT_BYTES)
        && is_named()
    {
        return Err(KernelError::Program(format!(
            "an item of {bytes} bytes is too long for {{}} in an argument, at most {ARGUMENT_BYTES} are allowed: read it from standard input"
        )));
    }
    let item = item.filter(|item| item.len() <= ARGUMENT_BYTES);
    let item = item.map(plain_text);
    let filled = |argument: &String| match &item {
        Some(item) => argument.replace("{}", item),
        None => argument.clone(),
    };
    let mut words = program.command.iter().map(filled);
    let mut command = Command::new(resolve_executable(
        program,
        words.next().unwrap_or_default(),
    ));
    let is_kept = |name: &str| INHERITED_VARIABLES.contains(&name) || name.starts_with("LC_");
    let kept = std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_kept));
    command
        .args(words)
        .current_dir(folder.work())
        .env_clear()
        .envs(kept)
        .envs(THREAD_VARIABLES.map(|name| (name, program.threads.to_string())))
        .env("PYTHONUNBUFFERED", "1")
        .env("TMPDIR", folder.temporary())
        .env("EVORING_OUTPUT", folder.output());
    if let Some(item) = &item {
        command.env("EVORING_ITEM", item);
    }
    Ok(command)
}

/// Resolves a program name against `PATH` up front, avoiding one failed `exec` per directory.
fn resolve_executable(program: &Program, name: String) -> PathBuf {
    let own = program.environment.iter().find(|(name, _)| name == "PATH");
    let path = own
        .map(|(_, path)| path.into())
        .or_else(|| std::env::var_os("PATH"));
    let path = path.filter(|_| !name.contains('/'));
    let folders = path.iter().flat_map(std::env::split_paths);
    let is_program = |path: &PathBuf| {
        let found = std::fs::metadata(path);
        found.is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
    };
    let mut places = folders.map(|folder| folder.join(&name));
    places.find(is_program).unwrap_or_else(|| name.into())
}

/// Spawns a user program, applying the job's environment variables last. `is_brief` selects a
/// faster spawn, after which the process may outlive the executor.
pub(super) fn launch(
    program: &Program,
    folder: &ProgramDir,
    memory: Option<&Arc<MemoryLimit>>,
    mut command: Command,
    is_brief: bool,
) -> Result<Process, KernelError> {
    let variables = program.environment.iter();
    command.envs(variables.map(|(name, value)| (name, value)));
    let command = contain(command, folder)?;
    let name = command.get_program().to_owned();
    Process::start(command, memory, is_brief).map_err(|error| {
        let reason = match error.kind() {
            std::io::ErrorKind::NotFound => {
                "was not found on this worker: use an absolute path, or upload it with `workdir`"
                    .to_owned()
            }
            std::io::ErrorKind::PermissionDenied => {
                "is not executable: `chmod +x` it, or name its interpreter first".to_owned()
            }
            _ => format!("cannot be started: {error}"),
        };
        KernelError::Program(format!("{name:?} {reason}"))
    })
}

/// Formats an item for an argument or environment variable: strings unquoted, other values as JSON.
fn plain_text(item: &[u8]) -> String {
    let text: Result<String, _> = serde_json::from_slice(item);
    text.unwrap_or_else(|_| String::from_utf8_lossy(item).into_owned())
        .replace('\0', "")
}
