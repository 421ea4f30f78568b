//! Registry of running clusters: small files in the user's state directory, which let commands find
//! a cluster without `--cluster`.

use super::state_dir::StateDir;
use crate::exit::Failure;
use crate::output::print_stderr;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// Command that registered a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StartedBy {
    /// A remote cluster, registered by `evoring login`.
    Login,
    /// `evoring run`: a cluster that stops with its job.
    Run,
    /// `evoring local`: a long-lived cluster, preferred as the default.
    Local,
}

/// Entry in the per-user registry of running clusters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Path of the `cluster.json` file with the cluster's addresses and credentials.
    pub cluster: PathBuf,
    /// Command that registered the cluster.
    pub started_by: StartedBy,
    /// Start time, in milliseconds since the Unix epoch.
    pub started_ms: u64,
}

impl Entry {
    /// Returns the cluster's name, which is that of its directory.
    pub fn name(&self) -> String {
        let folder = self.cluster.parent().and_then(Path::file_name);
        folder.unwrap_or_default().to_string_lossy().into_owned()
    }
}

/// Returns `$XDG_STATE_HOME/evoring`, or else `~/.local/state/evoring`.
pub fn state_dir() -> Result<PathBuf, Failure> {
    let absolute = |name: &str| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    absolute("XDG_STATE_HOME")
        .or_else(|| absolute("HOME").map(|home| home.join(".local/state")))
        .map(|state| state.join("evoring"))
        .ok_or_else(|| {
            Failure::usage(
                "neither XDG_STATE_HOME nor HOME is set, so the cluster registry cannot be found",
            )
        })
}

/// Returns a unique directory path for a new cluster.
pub fn new_cluster_dir(state: &Path, started_by: StartedBy) -> PathBuf {
    let name = match started_by {
        StartedBy::Login => "login",
        StartedBy::Run => "run",
        StartedBy::Local => "local",
    };
    state.join("clusters").join(format!(
        "{name}-{}-{}",
        crate::output::time::compact(now_ms()),
        std::process::id()
    ))
}

/// Guard that removes a cluster from the registry of running clusters when dropped.
#[derive(Debug)]
pub struct Registration(PathBuf);

impl Drop for Registration {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Registers a running cluster until the returned guard is dropped.
pub fn register(
    state: &Path,
    cluster: &Path,
    started_by: StartedBy,
) -> Result<Registration, Failure> {
    let path = state
        .join("running")
        .join(format!("{}.json", std::process::id()));
    write(&path, cluster, started_by)?;
    Ok(Registration(path))
}

/// Adds a remote cluster to the registry permanently, so commands find it without `--cluster`.
pub fn log_in(state: &Path, cluster: &Path, name: &str) -> Result<(), Failure> {
    let path = state.join("running").join(format!("login-{name}.json"));
    write(&path, cluster, StartedBy::Login)
}

fn write(path: &Path, cluster: &Path, started_by: StartedBy) -> Result<(), Failure> {
    let entry = Entry {
        cluster: cluster.to_owned(),
        started_by,
        started_ms: now_ms(),
    };
    let folder = path.parent().unwrap_or(Path::new("/"));
    std::fs::create_dir_all(folder)
        .and_then(|()| std::fs::write(path, serde_json::to_vec(&entry)?))
        .map_err(|error| Failure::local(path.display(), error))
}

/// Registers a running cluster; on failure, only warns that other commands will need `--cluster`.
pub fn register_if_possible(
    state: Result<PathBuf, Failure>,
    cluster: &Path,
    started_by: StartedBy,
) -> Option<Registration> {
    match state.and_then(|state| register(&state, cluster, started_by)) {
        Ok(registration) => Some(registration),
        Err(failure) => {
            print_stderr(format_args!(
                "evoring: other commands need `--cluster {}`: {failure}",
                cluster.display()
            ));
            None
        }
    }
}

/// Lists the running clusters in order of preference: `evoring local` before `evoring run`, newest
/// first. Removes entries left by killed processes.
pub fn running(state: &Path) -> Vec<Entry> {
    let files = std::fs::read_dir(state.join("running"))
        .into_iter()
        .flatten();
    let entries = files.flatten().filter_map(|file| {
        let path = file.path();
        let entry: Entry = serde_json::from_slice(&std::fs::read(&path).ok()?).ok()?;
        let is_there = match entry.started_by {
            StartedBy::Login => entry.cluster.is_file(),
            StartedBy::Run | StartedBy::Local => StateDir::is_in_use(entry.cluster.parent()?),
        };
        if is_there {
            Some(entry)
        } else {
            let _ = std::fs::remove_file(path);
            None
        }
    });
    let mut entries: Vec<Entry> = entries.collect();
    entries.sort_by_key(|entry| Reverse((entry.started_by, entry.started_ms)));
    // A killed process's entry looks alive again once another process locks the same directory.
    let mut seen = BTreeSet::new();
    entries.retain(|entry| seen.insert(entry.cluster.clone()));
    entries
}

/// Returns the wall-clock time in milliseconds since the Unix epoch, for names and messages.
pub fn now_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |time| time.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    // `local` clusters come before `run` clusters, and stale or duplicate entries are dropped. The
    // registrations share a PID, so the test renames their files.
    #[test]
    fn locals_come_first() {
        let state = tempfile::tempdir().unwrap();
        let mut held = Vec::new();
        for (index, (started_by, is_held)) in [
            (StartedBy::Run, true),
            (StartedBy::Local, true),
            (StartedBy::Local, false),
        ]
        .into_iter()
        .enumerate()
        {
            let root = state.path().join(format!("c{index}"));
            let folder = StateDir::open(&root).unwrap();
            let cluster = folder.cluster_file();
            let registration = register(state.path(), &cluster, started_by).unwrap();
            std::fs::rename(
                &registration.0,
                state.path().join("running").join(format!("x{index}.json")),
            )
            .unwrap();
            if is_held {
                held.push(folder);
            }
        }
        let names = || {
            running(state.path())
                .iter()
                .map(Entry::name)
                .collect::<Vec<_>>()
        };
        let again = state.path().join("running/again.json");
        std::fs::copy(state.path().join("running/x1.json"), again).unwrap();
        assert_eq!(names(), ["c1", "c0"]);
        assert!(!state.path().join("running/x2.json").exists());
        held.clear();
        assert!(names().is_empty());
    }
}
