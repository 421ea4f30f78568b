//! Simulated machines of a multi-machine cluster, each in its own network namespace.

use crate::binaries::{binary, repository};
use crate::cluster::wait_for;
use crate::namespace::not_run;
use crate::network::Network;
use crate::process::Process;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use tempfile::TempDir;

/// Shell script that bind-mounts the file `$0` over `/etc/hosts` and executes the remaining
/// arguments.
const WITH_HOSTS: &str = "mount --bind \"$0\" /etc/hosts && exec env \"$@\"";

/// Shell script that mounts a tmpfs of `$1` bytes at `$0` and executes the remaining arguments.
const WITH_DISK: &str = "mount -t tmpfs -o size=\"$1\" none \"$0\" && shift && exec env \"$@\"";

/// Simulated machines and their foreground processes, which are terminated on drop.
#[derive(Debug)]
pub struct Machines {
    // Declared first so that it is dropped before the directory and the network.
    running: BTreeMap<String, Process>,
    folder: TempDir,
    /// Virtual network that connects the machines.
    pub network: Network,
    /// Join token most recently printed by a command.
    pub token: String,
    /// Size of the state file system, in bytes, for machines with a disk limit.
    disks: BTreeMap<String, u64>,
    /// Hosts file, if the machines address each other by name.
    hosts: Option<PathBuf>,
}

impl Machines {
    /// Creates an empty machine for each name. If network namespaces are unavailable, reports
    /// `test` as skipped and returns `None`.
    ///
    /// # Panics
    /// Panics if a temporary directory cannot be created.
    pub fn new(test: &str, names: &[&str]) -> Option<Self> {
        match Network::new(names) {
            Ok(network) => Some(Self {
                running: BTreeMap::new(),
                folder: TempDir::new().expect("create a temporary directory"),
                network,
                token: String::new(),
                disks: BTreeMap::new(),
                hosts: None,
            }),
            Err(reason) => {
                not_run(test, &reason);
                None
            }
        }
    }

    /// Returns the path of a file or directory shared by all machines.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Builds a command from a command line to run on `machine`, substituting addresses for machine
    /// names.
    ///
    /// # Panics
    /// Panics if the machine's directory cannot be created.
    pub fn command(&self, machine: &str, line: &str) -> Command {
        let state = self.path(machine);
        fs::create_dir_all(&state).expect("create the state directory");
        let disk = self.disks.get(machine);
        let is_apart = disk.is_some() || self.hosts.is_some();
        let program = Path::new(if is_apart { "unshare" } else { "env" });
        let mut command = self.network.enter(machine, program);
        if let Some(hosts) = &self.hosts {
            command.args(["--mount", "sh", "-c", WITH_HOSTS]).arg(hosts);
        } else if let Some(bytes) = disk {
            command.args(["--mount", "sh", "-c", WITH_DISK]).arg(&state);
            command.arg(bytes.to_string());
        }
        command
            .arg(format!("XDG_STATE_HOME={}", state.display()))
            .arg("EVORING_CLUSTER=")
            .current_dir(repository())
            .stdin(Stdio::null());
        for word in line.split_whitespace() {
            let word = match word {
                "evoring" => binary("evoring").display().to_string(),
                "result" | "trained" => self.path(word).display().to_string(),
                word if word.starts_with("evoring-") => self.token.clone(),
                word if word.starts_with("gpu") && self.hosts.is_none() => {
                    self.network.address(word).to_string()
                }
                word => word.to_owned(),
            };
            command.arg(word);
        }
        command
    }

    /// Gives each subsequent command on `machine` its own state file system of `bytes`.
    pub fn limit_disk(&mut self, machine: &str, bytes: u64) {
        self.disks.insert(machine.to_owned(), bytes);
    }

    /// Returns a machine's state directory, resolved in the mount namespace of its foreground
    /// process.
    ///
    /// # Panics
    /// Panics if the machine has no foreground process.
    pub fn state_of(&self, machine: &str) -> PathBuf {
        let seen = format!("/proc/{}/root", self.running[machine].id());
        let folder = self.path(machine);
        Path::new(&seen).join(folder.strip_prefix("/").expect("an absolute path"))
    }

    /// Makes the machines address each other by host names that resolve to `addresses`.
    ///
    /// # Panics
    /// Panics if the hosts file cannot be written.
    pub fn set_host_names(&mut self, addresses: &[(&str, IpAddr)]) {
        let lines = addresses
            .iter()
            .map(|(name, address)| format!("{address} {name}\n"));
        let file = self.path("hosts");
        // Overwrite in place, because running machines have this inode bind-mounted.
        fs::write(&file, lines.collect::<String>()).expect("write the hosts file");
        self.hosts = Some(file);
    }

    /// Returns the output of the machine's foreground process.
    pub fn log(&self, machine: &str) -> String {
        fs::read_to_string(self.path(&format!("{machine}.log"))).unwrap_or_default()
    }

    /// Returns the logs of all of the machine's processes.
    fn all_logs(&self, machine: &str) -> String {
        let folder = self.path(machine).join("evoring/machine");
        let own = [self.path(&format!("{machine}.log"))];
        let others = ["coordinator.log", "worker.log"].map(|name| folder.join(name));
        let logs = own.iter().chain(&others);
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        let logs = logs.map(|path| format!("{}:\n{}\n", path.display(), read(path)));
        logs.collect()
    }

    /// Starts a foreground process and waits until it reports that it is ready.
    ///
    /// # Panics
    /// Panics on timeout.
    pub fn start(&mut self, machine: &str, line: &str) {
        self.spawn(machine, line);
        let said = wait_for(|| Some(self.log(machine)).filter(|log| log.contains("Ctrl-C")));
        let said = said.unwrap_or_else(|| panic!("{machine}$ {line}\n{}", self.log(machine)));
        self.note_token(&said);
    }

    /// Terminates the machine's foreground process, if any, and starts a new one without waiting
    /// for it.
    ///
    /// # Panics
    /// Panics if the process cannot be spawned.
    pub fn spawn(&mut self, machine: &str, line: &str) {
        drop(self.running.remove(machine));
        let log = File::create(self.path(&format!("{machine}.log"))).expect("a log");
        let mut command = self.command(machine, line);
        command
            .stderr(log.try_clone().expect("a descriptor"))
            .stdout(log);
        let process = Process::spawn(&mut command);
        self.running.insert(machine.to_owned(), process);
    }

    /// Takes ownership of a machine's foreground process, which is terminated on drop.
    ///
    /// # Panics
    /// Panics if the machine has no foreground process.
    pub fn take(&mut self, machine: &str) -> Process {
        let process = self.running.remove(machine);
        process.unwrap_or_else(|| panic!("nothing runs on {machine}"))
    }

    fn note_token(&mut self, said: &str) {
        let is_token = |word: &&str| word.starts_with("evoring-") && word.len() == 90;
        if let Some(token) = said.split_whitespace().rfind(is_token) {
            token.clone_into(&mut self.token);
        }
    }

    /// Runs a command and waits for it to exit.
    ///
    /// # Panics
    /// Panics if the process cannot be spawned.
    pub fn run(&self, machine: &str, line: &str) -> Output {
        self.command(machine, line)
            .output()
            .expect("evoring starts")
    }

    /// Runs a command and returns its standard output.
    ///
    /// # Panics
    /// Panics if the command fails.
    pub fn stdout_of(&mut self, machine: &str, line: &str) -> String {
        let output = self.run(machine, line);
        let said = String::from_utf8_lossy(&output.stderr);
        let logs: String = self.running.keys().map(|name| self.log(name)).collect();
        assert!(output.status.success(), "{machine}$ {line}\n{said}\n{logs}");
        let text = String::from_utf8(output.stdout).expect("UTF-8");
        self.note_token(&text);
        text
    }

    /// Runs a command with `--json` and parses its output.
    ///
    /// # Panics
    /// Panics if the command fails.
    pub fn json(&mut self, machine: &str, line: &str) -> Value {
        let text = self.stdout_of(machine, &format!("{line} --json"));
        serde_json::from_str(&text).unwrap_or_else(|e| panic!("{line}: {e}: {text}"))
    }

    /// Waits until `count` workers are connected, as seen from `machine`.
    ///
    /// # Panics
    /// Panics on timeout.
    pub fn wait_for_workers(&mut self, machine: &str, count: usize) {
        let connected = |workers: &Value| {
            let workers = workers.as_array().expect("a list").iter();
            workers.filter(|worker| worker["connected"] == true).count()
        };
        let all =
            wait_for(|| (connected(&self.json(machine, "evoring workers")) == count).then_some(()));
        if all.is_none() {
            let found = self.json(machine, "evoring workers");
            let logs: String = self
                .running
                .keys()
                .map(|name| self.all_logs(name))
                .collect();
            panic!("expected {count} connected workers, found: {found}\n{logs}");
        }
    }

    /// Returns the names of the blobs stored by a machine's coordinator.
    pub fn blobs(&self, machine: &str) -> BTreeSet<String> {
        let folder = self.path(machine).join("evoring/machine/blobs/sha256");
        let folders = fs::read_dir(folder).into_iter().flatten().flatten();
        let files = folders.flat_map(|folder| fs::read_dir(folder.path()).into_iter().flatten());
        let names = files.flatten().map(|file| file.file_name());
        names
            .map(|name| name.to_string_lossy().into_owned())
            .collect()
    }

    /// Waits for a job to finish and returns its artifact digests by name, excluding artifacts that
    /// contain timings.
    ///
    /// # Panics
    /// Panics if the job fails or times out.
    pub fn artifacts(&mut self, machine: &str, job: u64) -> BTreeMap<String, String> {
        let ended = wait_for(|| {
            let view = self.json(machine, &format!("evoring show {job}"));
            (!view["ended_ms"].is_null()).then_some(view)
        });
        let view = ended.expect("the job completes");
        assert_eq!(view["status"], "finished", "{view}");
        let made = view["artifacts"]
            .as_object()
            .expect("digests by name")
            .iter();
        let made = made.filter(|(name, _)| {
            *name != "measured.json" && *name != "result.json" && !name.starts_with("history/")
        });
        made.map(|(name, digest)| (name.clone(), digest.to_string()))
            .collect()
    }
}
