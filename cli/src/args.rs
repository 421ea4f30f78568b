//! Command-line argument definitions.

pub mod machines;
mod watch;

pub use watch::{EventsArgs, FetchArgs, PlotArgs, PlotSource, TensorboardArgs, UiArgs};

use crate::local::{ClusterSize, gpu_count};
use crate::output::json::status_name;
use clap::builder::{OsStringValueParser, PathBufValueParser, TypedValueParser};
use clap::{Args, Parser, Subcommand};
use evoring_jobs::job_file::reject_tilde;
use evoring_protocol::WorkerId;
use evoring_protocol::client::JobStatus;
use evoring_protocol::limits::{LABEL_BYTES, LABEL_KEY_BYTES};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;

const AFTER: &str = "\
Exit codes: 0 success, 1 job failed, 2 invalid arguments or job file, 3 cluster unreachable,
4 request rejected by the cluster, 5 local error (disk, corrupt download), 130 interrupted,
143 terminated.

Examples:
  evoring run examples/prune-fashion.toml --workers 2
  evoring local --workers 2                  # in one terminal
  evoring submit JOB.toml --follow           # in another
  evoring events -f --json | jq .kind";

/// A compute cluster for search-driven machine learning.
#[derive(Debug, Parser)]
#[command(name = "evoring", version, about, after_help = AFTER)]
pub struct Cli {
    /// Options shared by all commands.
    #[command(flatten)]
    pub global: Global,
    /// Subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

/// Options shared by all commands.
#[derive(Debug, Clone, Args)]
pub struct Global {
    /// Print machine-readable JSON instead of text (see docs/formats.md)
    #[arg(long, global = true)]
    pub json: bool,
    /// Cluster to connect to: the name of a local cluster (`evoring cluster list`), or a file
    /// containing `{"announce": [FILE, ...], "identity": DIR}` or `{"coordinators": ["HOST:PORT",
    /// ...], "identity": DIR}` [default: the cluster running on this machine]
    #[arg(long, global = true, value_name = "NAME|FILE", env = "EVORING_CLUSTER", value_parser = cluster())]
    pub cluster: Option<PathBuf>,
}

/// Top-level subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a job on a temporary local cluster and wait for it
    ///
    /// Starts coordinator and worker processes, submits the job, shows its progress, saves the
    /// results and shuts down. Ctrl-C cancels the job; a second Ctrl-C exits immediately.
    #[command(
        after_help = "Examples:\n  evoring run examples/prune-fashion.toml\n  evoring run JOB.toml --workers 4 --out result\n  evoring run JOB.toml --json > progress.jsonl"
    )]
    Run(RunArgs),
    /// Run a program once per item, in parallel across workers
    ///
    /// Starts a temporary cluster like `run`, unless --cluster is given. The item is passed on
    /// standard input, in $EVORING_ITEM and in place of {}. The program's output is its result, and
    /// files written to $EVORING_OUTPUT are collected. Results are saved to results.jsonl in the
    /// output directory.
    #[command(
        after_help = "Examples:\n  evoring map --array 1-100 -- ./simulate --seed {}\n  evoring map --each items.jsonl --timeout 60 -- python3 score.py\n  evoring map --each items.jsonl --once -- python3 server.py    # one line in, one line out"
    )]
    Map(MapArgs),
    /// Serve calls from the Python package over standard input and output
    #[command(hide = true)]
    Pipe,
    /// Run a local cluster until Ctrl-C
    ///
    /// With --dir, a stopped cluster resumes from its saved state.
    #[command(
        after_help = "Examples:\n  evoring local --workers 2\n  evoring local --workers 4 --dir ~/cluster    # resume later with the same --dir"
    )]
    Local(LocalArgs),
    /// Create a multi-node cluster with this machine as its first node
    ///
    /// Starts a coordinator and a worker, and prints the join command for other machines. Runs
    /// until Ctrl-C; run the same command again to resume.
    #[command(
        after_help = "Examples:\n  evoring init\n  evoring init --address gpu1.example --slots 4\n  evoring init --service    # install as a systemd service"
    )]
    Init(machines::InitArgs),
    /// Join this machine to a cluster as a worker
    ///
    /// Runs until Ctrl-C. A machine that has already joined can resume without a token.
    #[command(
        after_help = "Examples:\n  evoring join gpu1 --token evoring-... --slots 4\n  evoring join gpu1 --token evoring-... --coordinator\n  evoring join"
    )]
    Join(machines::JoinArgs),
    /// Remove this machine from its cluster and delete its state
    ///
    /// Running work finishes or is rescheduled first. A coordinator on this machine leaves the Raft
    /// group.
    #[command(
        after_help = "Examples:\n  evoring leave\n  evoring leave --last    # destroys the cluster"
    )]
    Leave(machines::LeaveArgs),
    /// Check that this machine's processes are ready (exit code 3 if not)
    #[command(after_help = "Example:\n  evoring health    # for containers and load balancers")]
    Health(machines::HealthArgs),
    /// Create, list or revoke join tokens
    #[command(
        after_help = "Examples:\n  evoring token --uses 1 --hours 1\n  evoring token --role submitter    # for a colleague's laptop\n  evoring token list\n  evoring token revoke 3f2a90bc"
    )]
    Token(machines::TokenArgs),
    /// Log in to a cluster as a client, without running a worker
    #[command(after_help = "Example:\n  evoring login gpu1 --token evoring-...")]
    Login(machines::LoginArgs),
    /// Revoke a node or user certificate, effective immediately
    #[command(
        after_help = "Examples:\n  evoring revoke gpu7-3f2a\n  evoring revoke laptop-90bc --role submitter"
    )]
    Revoke(machines::RevokeArgs),
    /// Show slot usage per owner, or set an owner's quota
    ///
    /// Any owner may use idle slots. Under contention, owners with a quota reclaim up to that many
    /// slots, and the others share the remainder equally.
    #[command(
        after_help = "Examples:\n  evoring quota\n  evoring quota alice 16\n  evoring quota alice none"
    )]
    Quota(machines::QuotaArgs),
    /// Stop scheduling work on a worker and wait until it is idle
    #[command(
        after_help = "Examples:\n  evoring drain gpu7-3f2a\n  evoring drain gpu7-3f2a --undo"
    )]
    Drain(machines::DrainArgs),
    /// Submit a job to a cluster
    #[command(
        after_help = "Examples:\n  evoring submit JOB.toml\n  evoring submit JOB.toml --follow --cluster ~/cluster/cluster.json"
    )]
    Submit(SubmitArgs),
    /// List jobs, oldest first
    #[command(
        after_help = "Examples:\n  evoring jobs --status failed --since 2d\n  evoring jobs --json | jq '.[] | select(.slots > 0) | .job'"
    )]
    Jobs(JobsArgs),
    /// Show the details of a job
    #[command(after_help = "Example:\n  evoring show latest")]
    Show(JobArgs),
    /// Print the worker logs of a job
    #[command(after_help = "Examples:\n  evoring logs 1\n  evoring logs latest -f")]
    Logs(FollowJobArgs),
    /// Explain why a job is pending
    #[command(after_help = "Example:\n  evoring explain 3        # needs 4 slots, 2 present")]
    Explain(JobArgs),
    /// Cancel jobs
    #[command(after_help = "Examples:\n  evoring cancel latest\n  evoring cancel 3 5 10-20")]
    Cancel(CancelArgs),
    /// Download a job's results (report, model, plots) to a directory
    #[command(after_help = "Example:\n  evoring fetch latest result")]
    Fetch(FetchArgs),
    /// Plot a job, or a directory written by `run` or `fetch`
    #[command(
        after_help = "Examples:\n  evoring plot latest -o fitness.svg\n  evoring plot evoring-out/prune-fashion --name comparison -o sizes.svg"
    )]
    Plot(PlotArgs),
    /// Replay a search from its recorded results
    #[command(
        after_help = "Examples:\n  evoring replay latest             # print each decision\n  evoring replay latest --verify    # check that the decisions are reproducible"
    )]
    Replay(ReplayArgs),
    /// Print cluster events, one per line
    #[command(
        after_help = "Examples:\n  evoring events\n  evoring events -f --json | jq 'select(.kind.lease_granted?)'"
    )]
    Events(EventsArgs),
    /// Open the web dashboard: jobs, live curves, logs, results and slots
    ///
    /// The dashboard is read-only and uses your cluster credentials.
    #[command(
        after_help = "Examples:\n  evoring ui\n  evoring ui --http 0.0.0.0:8080 --no-browser    # visible to anyone who can reach the port"
    )]
    Ui(UiArgs),
    /// Export the curves of all jobs to TensorBoard, updating until Ctrl-C
    #[command(
        after_help = "Example:\n  evoring tensorboard runs    # then: tensorboard --logdir runs"
    )]
    Tensorboard(TensorboardArgs),
    /// Show a live, full-screen view of jobs and workers
    #[command(after_help = "Example:\n  evoring top")]
    Top,
    /// List workers
    #[command(after_help = "Example:\n  evoring workers --json")]
    Workers,
    /// Add or update a label on a job
    #[command(
        after_help = "Examples:\n  evoring label latest dataset=v3\n  evoring label 7 note='learning rate halved'"
    )]
    Label(LabelArgs),
    /// Inspect and manage the coordinator group
    Cluster(GroupArgs),
    /// Run a command provided by a job kind
    #[command(skip)]
    OfKind(KindArgs),
    /// Generate a shell completion script
    #[command(
        after_help = "Examples:\n  evoring completions bash > ~/.local/share/bash-completion/completions/evoring\n  evoring completions zsh > ~/.zfunc/_evoring"
    )]
    Completions {
        /// Shell to generate completions for
        shell: clap_complete::Shell,
    },
}

/// Arguments of a command provided by a job kind ([`crate::kind_commands`]).
#[derive(Debug)]
pub struct KindArgs {
    /// Name of the command.
    pub name: &'static str,
    /// Contents of the job file generated from the arguments.
    pub job_file: String,
    /// Cluster and output options.
    pub options: RunOptions,
}

/// Default number of worker processes in a local cluster.
const DEFAULT_WORKERS: u32 = 2;

/// Size and state directory of a local cluster.
#[derive(Debug, Clone, Args)]
pub struct ClusterArgs {
    /// Number of coordinators; 3 tolerate one failure, 5 tolerate two [default: as saved in --dir,
    /// else 1]
    #[arg(long, value_name = "1|3|5", value_parser = coordinators)]
    pub coordinators: Option<u32>,
    /// Number of worker processes; 0 starts only coordinators (`local` only)
    #[arg(long, default_value_t = DEFAULT_WORKERS, value_parser = clap::value_parser!(u32).range(0..=256), value_name = "N")]
    pub workers: u32,
    /// Number of slots (concurrent executors) per worker
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=i64::from(evoring_protocol::limits::WORKER_SLOTS)), value_name = "N")]
    pub slots_per_worker: u32,
    /// Number of GPU slots; GPUs are shared if there are more slots than GPUs [default: one per
    /// GPU]
    #[arg(long, value_parser = clap::value_parser!(u32).range(0..=i64::from(evoring_protocol::limits::WORKER_SLOTS)), value_name = "N")]
    pub gpu_slots: Option<u32>,
    /// State directory of the cluster [default: a new directory under
    /// ${XDG_STATE_HOME:-~/.local/state}/evoring/clusters]
    #[arg(long, value_name = "DIR", value_parser = path())]
    pub dir: Option<PathBuf>,
}

impl ClusterArgs {
    /// Returns whether any local cluster option differs from its default.
    pub fn is_customized(&self) -> bool {
        let sizes = (self.workers, self.slots_per_worker);
        sizes != (DEFAULT_WORKERS, 1)
            || self.gpu_slots.is_some()
            || self.coordinators.is_some()
            || self.dir.is_some()
    }

    /// Returns the numbers of processes and slots to start in the local cluster.
    pub fn size(&self) -> ClusterSize {
        ClusterSize {
            coordinators: self.coordinators,
            workers: self.workers,
            slots_per_worker: self.slots_per_worker,
            gpus: self.gpu_slots.unwrap_or_else(gpu_count),
        }
    }
}

/// Arguments of `run`.
#[derive(Debug, Args)]
pub struct RunArgs {
    /// Path to the job file (see docs/job-file.md)
    pub job: PathBuf,
    /// Cluster and output options.
    #[command(flatten)]
    pub options: RunOptions,
}

/// Options shared by `run` and the commands that generate a job file.
#[derive(Debug, Args)]
pub struct RunOptions {
    /// Local cluster options.
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Output directory; previous results are replaced, other files are kept [default:
    /// evoring-out/JOB]
    #[arg(long, value_name = "DIR", value_parser = path())]
    pub out: Option<PathBuf>,
    /// Keep the cluster's state directory after success (always kept with --dir)
    #[arg(long)]
    pub keep: bool,
}

/// Arguments of `map`.
#[derive(Debug, Args)]
pub struct MapArgs {
    /// Read items from a JSON Lines file
    #[arg(long, value_name = "FILE", conflicts_with = "array", required_unless_present = "array", value_parser = path())]
    pub each: Option<PathBuf>,
    /// Use a range of integers as items, e.g. 1-100
    #[arg(long, value_name = "FIRST-LAST")]
    pub array: Option<String>,
    /// Start the program once per slot; it reads items and writes results, one per line
    #[arg(long)]
    pub once: bool,
    /// Time limit per item, in seconds
    #[arg(long, value_name = "SECONDS")]
    pub timeout: Option<f64>,
    /// Number of retries if the program fails
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub retries: u32,
    /// Speculatively rerun slow items on idle slots; the first result wins
    #[arg(long)]
    pub speculate: bool,
    /// Fraction of items to recompute on another worker and compare, e.g. 0.01
    #[arg(long, value_name = "FRACTION", value_parser = fraction)]
    pub verify: Option<f64>,
    /// Disable network access (requires sandboxed workers)
    #[arg(long)]
    pub no_network: bool,
    /// Memory limit, e.g. "2 GB"
    #[arg(long, value_name = "SIZE")]
    pub memory: Option<String>,
    /// Number of threads the program should use
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub cpus: u32,
    /// Number of GPUs per item (0 or 1)
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub gpus: u32,
    /// Set an environment variable (repeatable)
    #[arg(long, value_name = "NAME=VALUE")]
    pub env: Vec<Label>,
    /// Working directory to upload, excluding hidden and .gitignore'd files
    #[arg(long, value_name = "DIR", default_value = ".", value_parser = path())]
    pub workdir: PathBuf,
    /// Cluster and output options.
    #[command(flatten)]
    pub options: RunOptions,
    /// Program to run, followed by its arguments
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    pub program: Vec<String>,
}

/// Arguments of `local`.
#[derive(Debug, Args)]
pub struct LocalArgs {
    /// Local cluster options.
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Metrics and health address of the first coordinator; other coordinators, then workers, use
    /// the following ports [default: free ports, saved in the state directory]
    #[arg(long, value_name = "IP:PORT")]
    pub http: Option<SocketAddr>,
}

/// Arguments of `replay`.
#[derive(Debug, Args)]
pub struct ReplayArgs {
    /// Job ID, or `latest`
    pub job: JobRef,
    /// Only check that each replayed search decision matches the recorded one
    #[arg(long)]
    pub verify: bool,
}

/// Arguments of `submit`.
#[derive(Debug, Args)]
pub struct SubmitArgs {
    /// Path to the job file (see docs/job-file.md)
    pub job: PathBuf,
    /// Show progress until the job completes, and exit with its status
    #[arg(long, short)]
    pub follow: bool,
}

/// Arguments of `jobs`.
#[derive(Debug, Args)]
pub struct JobsArgs {
    /// Filter by status: queued, running, finished, failed or cancelled (comma-separated)
    #[arg(long, value_name = "STATUS", value_delimiter = ',', value_parser = status)]
    pub status: Vec<JobStatus>,
    /// Filter by a substring of the job's name or kind
    #[arg(long, value_name = "TEXT")]
    pub name: Option<String>,
    /// Show only jobs submitted within this duration, e.g. 90m, 12h or 7d
    #[arg(long, value_name = "TIME", value_parser = age_ms)]
    pub since: Option<u64>,
}

/// Arguments of `cancel`.
#[derive(Debug, Args)]
pub struct CancelArgs {
    /// Job IDs, ranges such as 10-20, or `latest`
    #[arg(value_name = "JOB", required = true)]
    pub jobs: Vec<JobRange>,
}

/// Arguments of commands that take a single job.
#[derive(Debug, Args)]
pub struct JobArgs {
    /// Job ID, or `latest`
    pub job: JobRef,
}

/// Arguments of commands that take a single job and can follow it.
#[derive(Debug, Args)]
pub struct FollowJobArgs {
    /// Job ID, or `latest`
    pub job: JobRef,
    /// Keep streaming output until the job completes
    #[arg(long, short)]
    pub follow: bool,
}

/// Arguments of `label`.
#[derive(Debug, Args)]
pub struct LabelArgs {
    /// Job ID, or `latest`
    pub job: JobRef,
    /// Label to set
    #[arg(value_name = "KEY=VALUE")]
    pub label: Label,
}

/// Arguments of `cluster`.
#[derive(Debug, Args)]
pub struct GroupArgs {
    /// Subcommand to run.
    #[command(subcommand)]
    pub command: GroupCommand,
}

/// Subcommands of `cluster`.
#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// List the clusters running on this machine
    #[command(
        after_help = "Example:\n  evoring cluster list    # then: evoring jobs --cluster NAME"
    )]
    List,
    /// Show each coordinator's role, replication progress and problems
    #[command(
        after_help = "Examples:\n  evoring cluster status\n  evoring cluster status --json | jq '.members[] | select(.problem)'"
    )]
    Status,
    /// Add a running coordinator to the group and wait until it is a voter
    #[command(after_help = "Example:\n  evoring cluster add c4 host-d:4433")]
    Add(AddMemberArgs),
    /// Remove a coordinator from the group and wait for the change to commit
    #[command(after_help = "Example:\n  evoring cluster remove c2")]
    Remove(RemoveMemberArgs),
    /// Transfer leadership to another coordinator
    #[command(after_help = "Example:\n  evoring cluster transfer")]
    Transfer,
}

/// Arguments of `cluster add`.
#[derive(Debug, Args)]
pub struct AddMemberArgs {
    /// Name of the coordinator, as in its certificate
    #[arg(value_parser = member_name)]
    pub name: String,
    /// Address at which the other coordinators can reach the new one
    #[arg(value_name = "HOST:PORT", value_parser = host_and_port)]
    pub address: String,
    /// Return once the request is accepted, without waiting for the coordinator to become a voter
    #[arg(long)]
    pub no_wait: bool,
}

/// Arguments of `cluster remove`.
#[derive(Debug, Args)]
pub struct RemoveMemberArgs {
    /// ID or name of the coordinator (see `evoring cluster status`)
    #[arg(value_name = "ID|NAME")]
    pub member: String,
    /// Return once the request is accepted, without waiting for the removal to commit
    #[arg(long)]
    pub no_wait: bool,
}

/// A `KEY=VALUE` argument.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Label {
    /// Key of a `KEY=VALUE` argument: the text before the first `=`.
    pub key: String,
    /// Value of a `KEY=VALUE` argument: the text after the first `=`.
    pub value: String,
}

impl FromStr for Label {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (key, value) = text
            .split_once('=')
            .filter(|(key, _)| !key.is_empty())
            .ok_or("expected KEY=VALUE")?;
        for (what, part, limit) in [
            ("name", key, LABEL_KEY_BYTES),
            ("value", value, LABEL_BYTES),
        ] {
            if part.len() > limit {
                return Err(format!(
                    "the label's {what} has {} bytes: at most {limit}",
                    part.len()
                ));
            }
        }
        Ok(Self {
            key: key.to_owned(),
            value: value.to_owned(),
        })
    }
}

/// Parses a coordinator count. An even count tolerates no more failures than the odd one below it,
/// and groups larger than five are slower.
fn coordinators(text: &str) -> Result<u32, String> {
    match text {
        "1" => Ok(1),
        "3" => Ok(3),
        "5" => Ok(5),
        _ => Err("expected 1, 3 or 5".to_owned()),
    }
}

/// Parses a name that is valid in a certificate; the rules are those of worker IDs.
fn member_name(text: &str) -> Result<String, String> {
    match WorkerId::new(text) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err(
            "expected 1 to 63 characters from a-z, 0-9 and `-`, not starting or ending with `-`"
                .to_owned(),
        ),
    }
}

fn host_and_port(text: &str) -> Result<String, String> {
    let is_valid = text.rsplit_once(':').is_some_and(|(host, port)| {
        // IPv6 addresses contain colons themselves.
        let is_host = !host.is_empty() && (!host.contains(':') || host.ends_with(']'));
        is_host && port.parse::<u16>().is_ok_and(|port| port > 0)
    });
    match is_valid {
        true => Ok(text.to_owned()),
        false => Err("expected HOST:PORT or [IPV6]:PORT".to_owned()),
    }
}

/// A job argument on the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobRef {
    /// A job given by its numeric ID.
    Number(u64),
    /// The most recently submitted job.
    Latest,
}

impl FromStr for JobRef {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "latest" => Ok(Self::Latest),
            number => number
                .parse()
                .map(Self::Number)
                .map_err(|_| "expected a job ID (see `evoring jobs`) or `latest`".to_owned()),
        }
    }
}

/// A command-line argument that selects one or more jobs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobRange {
    /// A single job, given by ID or as `latest`.
    One(JobRef),
    /// All existing jobs with an ID in this range.
    Range(RangeInclusive<u64>),
}

impl FromStr for JobRange {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let Some((first, last)) = text.split_once('-') else {
            return text.parse().map(Self::One);
        };
        match (first.parse(), last.parse()) {
            (Ok(first), Ok(last)) if first <= last => Ok(Self::Range(first..=last)),
            _ => Err("expected FIRST-LAST, as in 10-20".to_owned()),
        }
    }
}

fn status(text: &str) -> Result<JobStatus, String> {
    let all = [
        JobStatus::Queued,
        JobStatus::Running,
        JobStatus::Finished,
        JobStatus::Failed,
        JobStatus::Cancelled,
    ];
    let found = all.into_iter().find(|status| status_name(*status) == text);
    found.ok_or_else(|| format!("expected one of {}", all.map(status_name).join(", ")))
}

/// Parses a duration such as `90m`, `12h` or `7d` into milliseconds.
fn age_ms(text: &str) -> Result<u64, String> {
    let units = [("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];
    let parsed = units.into_iter().find_map(|(unit, ms)| {
        let count: u64 = text.strip_suffix(unit)?.parse().ok()?;
        count.checked_mul(ms)
    });
    parsed.ok_or_else(|| "expected a time like 90m, 12h or 7d".to_owned())
}

/// Parser for `--cluster`. Accepts an empty value, because an empty environment variable counts as
/// unset.
fn cluster() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().try_map(|text| {
        let path = PathBuf::from(text);
        reject_tilde(&path).map(|()| path)
    })
}

/// Parser for paths; rejects an unexpanded `~`.
fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| reject_tilde(&path).map(|()| path))
}

/// Parses a fraction in `[0, 1]`.
fn fraction(text: &str) -> Result<f64, String> {
    let number = text.parse().ok().filter(|it| (0.0..=1.0).contains(it));
    number.ok_or_else(|| "expected a number from 0 to 1, e.g. 0.01".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    // The command definition passes clap's consistency checks.
    #[test]
    fn definition_is_consistent() {
        Cli::command().debug_assert();
    }
    // A directory named like a job can be plotted by including a path separator.
    #[test]
    fn plot_sources() {
        let job = |job| Ok(PlotSource::Job(job));
        assert_eq!("latest".parse(), job(JobRef::Latest));
        assert_eq!("7".parse(), job(JobRef::Number(7)));
        for folder in [
            "./latest",
            "./7",
            "7/",
            "latest/",
            "evoring-out/7",
            "result",
        ] {
            assert_eq!(folder.parse(), Ok(PlotSource::Directory(folder.into())));
        }
    }

    // Every path option rejects an unexpanded `~`, so no directory of that name is created.
    #[test]
    fn tilde_is_refused() {
        for line in [
            "run job.toml --out=~/x",
            "run job.toml --dir=~/x",
            "local --dir=~/x",
            "jobs --cluster=~/x",
            "fetch 1 ~/x",
            "plot ~/x -o x.svg",
            "plot 1 --output=~/x.svg",
        ] {
            let words = std::iter::once("evoring").chain(line.split(' '));
            let error = Cli::try_parse_from(words).unwrap_err().to_string();
            assert!(
                error.contains("expected a path without `~`"),
                "{line}: {error}"
            );
        }
    }

    fn parse(line: &str) -> Result<Cli, String> {
        let words = std::iter::once("evoring").chain(line.split(' '));
        Cli::try_parse_from(words).map_err(|error| error.to_string())
    }

    // `local` and `run` accept only 1, 3 or 5 coordinators, and leave the count unset by default.
    #[test]
    fn numbers_of_coordinators() {
        for line in ["local", "run job.toml"] {
            let size = |line: &str| match parse(line).unwrap().command {
                Command::Local(arguments) => arguments.cluster.size(),
                Command::Run(arguments) => arguments.options.cluster.size(),
                other => panic!("{other:?}"),
            };
            assert_eq!(size(line).coordinators, None);
            for number in [1, 3, 5] {
                let line = format!("{line} --coordinators {number}");
                assert_eq!(size(&line).coordinators, Some(number));
            }
            for number in ["0", "2", "7", "x"] {
                let error = parse(&format!("{line} --coordinators {number}")).unwrap_err();
                assert!(error.contains("expected 1, 3 or 5"), "{error}");
            }
        }
    }

    // Invalid coordinator names and addresses are rejected during argument parsing.
    #[test]
    fn members() {
        for line in ["c4 host:1", "c4 127.0.0.1:4433", "c-4 [fd00::2]:4433"] {
            parse(&format!("cluster add {line}")).unwrap();
        }
        for line in [
            "C4 host:1",
            "c4 host",
            "c4 host:0",
            "c4 host:70000",
            "c4 :1",
            "c4 fd00::2:4433",
        ] {
            let error = parse(&format!("cluster add {line}")).unwrap_err();
            assert!(error.contains("expected"), "{line}: {error}");
        }
        parse("cluster remove 3 --no-wait").unwrap();
        parse("cluster transfer --json").unwrap();
        assert!(parse("cluster").is_err());
    }

    // Job filters and ranges parse as documented; errors state the expected format.
    #[test]
    fn filters_and_ranges() {
        assert_eq!("3".parse(), Ok(JobRange::One(JobRef::Number(3))));
        assert_eq!("latest".parse(), Ok(JobRange::One(JobRef::Latest)));
        assert_eq!("3-5".parse(), Ok(JobRange::Range(3..=5)));
        for text in ["5-3", "3-", "-", "a-b"] {
            assert!(text.parse::<JobRange>().is_err(), "{text}");
        }
        assert_eq!(
            ["90m", "2h", "1d"].map(age_ms),
            [5_400_000, 7_200_000, 86_400_000].map(Ok)
        );
        for text in ["", "3", "1w", "99999999999999999999d"] {
            assert!(age_ms(text).unwrap_err().contains("like 90m"), "{text}");
        }
        let Command::Jobs(jobs) = parse("jobs --status failed,queued").unwrap().command else {
            panic!("jobs expected")
        };
        assert_eq!(jobs.status, [JobStatus::Failed, JobStatus::Queued]);
        assert!(
            parse("jobs --status lost")
                .unwrap_err()
                .contains("queued, running")
        );
        assert!(
            parse("plot 1 -o x.png")
                .unwrap_err()
                .contains("ends with .svg")
        );
        parse("plot 1 -o X.SVG").unwrap();
    }

    // A label is split at its first `=`, and its key and value have length limits.
    #[test]
    fn labels() {
        let label = |key: &str, value: &str| {
            Ok(Label {
                key: key.to_owned(),
                value: value.to_owned(),
            })
        };
        assert_eq!("a=b=c".parse(), label("a", "b=c"));
        assert_eq!("a=".parse(), label("a", ""));
        for text in ["a", "=b", ""] {
            assert_eq!(text.parse::<Label>().unwrap_err(), "expected KEY=VALUE");
        }
        let long = format!("{}=b", "k".repeat(65));
        assert!(long.parse::<Label>().unwrap_err().contains("at most 64"));
        let long = format!("a={}", "v".repeat(1025));
        assert!(long.parse::<Label>().unwrap_err().contains("at most 1024"));
    }
}
