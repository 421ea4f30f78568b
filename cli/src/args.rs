//! The command line.

pub mod machines;
mod watch;

pub use watch::{EventsArgs, FetchArgs, PlotArgs, PlotSource, TensorboardArgs, UiArgs};

use crate::local::{Size, gpu_count};
use crate::output::json::status_name;
use clap::builder::{OsStringValueParser, PathBufValueParser, TypedValueParser};
use clap::{Args, Parser, Subcommand};
use evoring_jobs::job_file::refuse_tilde;
use evoring_protocol::WorkerId;
use evoring_protocol::client::JobStatus;
use evoring_protocol::limits::{LABEL_BYTES, LABEL_KEY_BYTES};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;

const AFTER: &str = "\
Exit codes: 0 done, 1 the job failed, 2 wrong arguments or job file, 3 the cluster cannot be
reached, 4 the cluster refused, 5 something on this machine (disk, damaged download),
130 interrupted, 143 terminated.

Examples:
  evoring run examples/prune-fashion.toml --workers 2
  evoring local --workers 2                  # in one terminal
  evoring submit JOB.toml --follow           # in another
  evoring events -f --json | jq .kind";

/// A compute cluster for search-driven machine learning.
#[derive(Debug, Parser)]
#[command(name = "evoring", version, about, after_help = AFTER)]
pub struct Cli {
    /// Options of every command.
    #[command(flatten)]
    pub global: Global,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// Options of every command.
#[derive(Debug, Clone, Args)]
pub struct Global {
    /// Print JSON with stable names instead of text (docs/formats.md)
    #[arg(long, global = true)]
    pub json: bool,
    /// Cluster to talk to: the name of one that runs on this machine (`evoring cluster list`), or a file
    /// with `{"announce": [FILE, ...], "identity": DIR}` or `{"coordinators": ["HOST:PORT", ...],
    /// "identity": DIR}` [default: the one that runs on this machine]
    #[arg(long, global = true, value_name = "NAME|FILE", env = "EVORING_CLUSTER", value_parser = cluster())]
    pub cluster: Option<PathBuf>,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run one job on a throw-away cluster on this machine and wait for it
    ///
    /// Starts a coordinator and workers as processes of their own, submits the job, shows its
    /// progress, writes what came out, and stops everything. Ctrl-C cancels; a second Ctrl-C stops
    /// at once.
    #[command(
        after_help = "Examples:\n  evoring run examples/prune-fashion.toml\n  evoring run JOB.toml --workers 4 --out result\n  evoring run JOB.toml --json > progress.jsonl"
    )]
    Run(RunArgs),
    /// Run a program for many items, on all workers
    ///
    /// Starts a cluster for it, as `run` does, or uses the one that --cluster names. The program finds its
    /// item on standard input, in $EVORING_ITEM and in place of {}; what it prints is its answer, and files
    /// that it writes into $EVORING_OUTPUT are kept. Answers: results.jsonl in the folder for the results.
    #[command(
        after_help = "Examples:\n  evoring map --array 1-100 -- ./simulate --seed {}\n  evoring map --each items.jsonl --timeout 60 -- python3 score.py\n  evoring map --each items.jsonl --once -- python3 server.py    # one line in, one line out"
    )]
    Map(MapArgs),
    /// Answer calls that another program writes: for the Python package
    #[command(hide = true)]
    Pipe,
    /// Keep a cluster on this machine until Ctrl-C
    ///
    /// With --dir, a cluster that was stopped goes on where it was.
    #[command(
        after_help = "Examples:\n  evoring local --workers 2\n  evoring local --workers 4 --dir ~/cluster    # later again with the same --dir"
    )]
    Local(LocalArgs),
    /// Make a cluster of several machines, with this one as its first
    ///
    /// Starts a coordinator and a worker, and prints the line that other machines type to join. Runs until
    /// Ctrl-C; the same command goes on where it was.
    #[command(
        after_help = "Examples:\n  evoring init\n  evoring init --address gpu1.example --slots 4\n  evoring init --service    # as a service of systemd"
    )]
    Init(machines::InitArgs),
    /// Let this machine compute for a cluster
    ///
    /// Runs until Ctrl-C; without a token, a machine that has joined goes on.
    #[command(
        after_help = "Examples:\n  evoring join gpu1 --token evoring-... --slots 4\n  evoring join gpu1 --token evoring-... --coordinator\n  evoring join"
    )]
    Join(machines::JoinArgs),
    /// Take this machine out of its cluster, and remove what it kept
    ///
    /// What its worker computes ends first, or goes on elsewhere. Its coordinator leaves the group.
    #[command(
        after_help = "Examples:\n  evoring leave\n  evoring leave --last    # ends the cluster"
    )]
    Leave(machines::LeaveArgs),
    /// Say whether this machine's processes are ready; exits with 3 if one is not
    #[command(after_help = "Example:\n  evoring health    # for containers and load balancers")]
    Health(machines::HealthArgs),
    /// Make a token with which others join, or list and revoke tokens
    #[command(
        after_help = "Examples:\n  evoring token --uses 1 --hours 1\n  evoring token --role submitter    # for a colleague's laptop\n  evoring token list\n  evoring token revoke 3f2a90bc"
    )]
    Token(machines::TokenArgs),
    /// Use a cluster from this machine, without computing for it
    #[command(after_help = "Example:\n  evoring login gpu1 --token evoring-...")]
    Login(machines::LoginArgs),
    /// End what a machine's or a person's certificate is good for, at once and everywhere
    #[command(
        after_help = "Examples:\n  evoring revoke gpu7-3f2a\n  evoring revoke laptop-90bc --role submitter"
    )]
    Revoke(machines::RevokeArgs),
    /// Show who uses how many slots, or say how many somebody counts on
    ///
    /// Everybody may use what is idle. When slots are short, those with a quota get as many back, and the others
    /// share the rest equally.
    #[command(
        after_help = "Examples:\n  evoring quota\n  evoring quota alice 16\n  evoring quota alice none"
    )]
    Quota(machines::QuotaArgs),
    /// Give a worker nothing new, and wait until it has finished, before maintenance
    #[command(
        after_help = "Examples:\n  evoring drain gpu7-3f2a\n  evoring drain gpu7-3f2a --undo"
    )]
    Drain(machines::DrainArgs),
    /// Hand a job to a cluster
    #[command(
        after_help = "Examples:\n  evoring submit JOB.toml\n  evoring submit JOB.toml --follow --cluster ~/cluster/cluster.json"
    )]
    Submit(SubmitArgs),
    /// List jobs, the latest last
    #[command(
        after_help = "Examples:\n  evoring jobs --status failed --since 2d\n  evoring jobs --json | jq '.[] | select(.slots > 0) | .job'"
    )]
    Jobs(JobsArgs),
    /// Show one job
    #[command(after_help = "Example:\n  evoring show latest")]
    Show(JobArgs),
    /// Print what a job's workers said
    #[command(after_help = "Examples:\n  evoring logs 1\n  evoring logs latest -f")]
    Logs(FollowJobArgs),
    /// Say why a job waits
    #[command(after_help = "Example:\n  evoring explain 3        # needs 4 slots, 2 present")]
    Explain(JobArgs),
    /// Stop jobs
    #[command(after_help = "Examples:\n  evoring cancel latest\n  evoring cancel 3 5 10-20")]
    Cancel(CancelArgs),
    /// Write what a job made into a folder: report, population, model, pictures
    #[command(after_help = "Example:\n  evoring fetch latest result")]
    Fetch(FetchArgs),
    /// Draw one picture of a job or of a folder written by `run` or `fetch`
    #[command(
        after_help = "Examples:\n  evoring plot latest -o fitness.svg\n  evoring plot evoring-out/prune-fashion --what comparison -o sizes.svg"
    )]
    Plot(PlotArgs),
    /// Take the decisions of a search again, from what it heard
    #[command(
        after_help = "Examples:\n  evoring replay latest             # what was decided, step by step\n  evoring replay latest --verify    # whether the same results lead to the same decisions"
    )]
    Replay(ReplayArgs),
    /// Print changes of state, one per line
    #[command(
        after_help = "Examples:\n  evoring events\n  evoring events -f --json | jq 'select(.kind.lease_granted?)'"
    )]
    Events(EventsArgs),
    /// Show the cluster in a browser: jobs with live curves, why something waits, logs, results, slots
    ///
    /// The page only reads, as whoever you are for the cluster.
    #[command(
        after_help = "Examples:\n  evoring ui\n  evoring ui --http 0.0.0.0:8080 --no-browser    # for colleagues: whoever reaches it may look"
    )]
    Ui(UiArgs),
    /// Write the curves of all jobs for TensorBoard, and go on with what is new until Ctrl-C
    #[command(
        after_help = "Example:\n  evoring tensorboard runs    # and: tensorboard --logdir runs"
    )]
    Tensorboard(TensorboardArgs),
    /// Jobs and workers on the whole terminal, until Ctrl-C
    #[command(after_help = "Example:\n  evoring top")]
    Top,
    /// List all workers
    #[command(after_help = "Example:\n  evoring workers --json")]
    Workers,
    /// Attach a label to a job, or replace its value; `show` prints labels
    #[command(
        after_help = "Examples:\n  evoring label latest dataset=v3\n  evoring label 7 note='learning rate halved'"
    )]
    Label(LabelArgs),
    /// Look at the group of coordinators, and change it
    Cluster(GroupArgs),
    /// A command of a kind of job
    #[command(skip)]
    OfKind(KindArgs),
    /// Print a completion script for a shell
    #[command(
        after_help = "Examples:\n  evoring completions bash > ~/.local/share/bash-completion/completions/evoring\n  evoring completions zsh > ~/.zfunc/_evoring"
    )]
    Completions {
        /// Which shell
        shell: clap_complete::Shell,
    },
}

/// Arguments of a command that a kind of job brings ([`crate::kind_commands`]).
#[derive(Debug)]
pub struct KindArgs {
    /// Name of the command.
    pub name: &'static str,
    /// The job file that it filled in.
    pub job_file: String,
    /// Where it runs and what stays of it.
    pub options: RunOptions,
}

/// Worker processes of a local cluster, if nothing else is said.
const WORKERS: u32 = 2;

/// How large a local cluster is, and where it lives.
#[derive(Debug, Clone, Args)]
pub struct ClusterArgs {
    /// Coordinator processes: with 3 one may fail, with 5 two [default: as many as the folder has,
    /// else 1]
    #[arg(long, value_name = "1|3|5", value_parser = coordinators)]
    pub coordinators: Option<u32>,
    /// Worker processes; 0, for `local` alone, starts coordinators only
    #[arg(long, default_value_t = WORKERS, value_parser = clap::value_parser!(u32).range(0..=256), value_name = "N")]
    pub workers: u32,
    /// Slots of each worker: how many executors compute at once in it
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=i64::from(evoring_protocol::limits::WORKER_SLOTS)), value_name = "N")]
    pub slots_per_worker: u32,
    /// Slots that have a GPU each; more than there are GPUs share them [default: one for each of this machine's]
    #[arg(long, value_parser = clap::value_parser!(u32).range(0..=i64::from(evoring_protocol::limits::WORKER_SLOTS)), value_name = "N")]
    pub gpu_slots: Option<u32>,
    /// Folder for all state of the cluster [default: a fresh one below
    /// ${XDG_STATE_HOME:-~/.local/state}/evoring/clusters]
    #[arg(long, value_name = "DIR", value_parser = path())]
    pub dir: Option<PathBuf>,
}

impl ClusterArgs {
    /// Whether anything but the defaults is said about it.
    pub fn is_given(&self) -> bool {
        let sizes = (self.workers, self.slots_per_worker);
        sizes != (WORKERS, 1)
            || self.gpu_slots.is_some()
            || self.coordinators.is_some()
            || self.dir.is_some()
    }

    /// What to start.
    pub fn size(&self) -> Size {
        Size {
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
    /// Job file (docs/job-file.md)
    pub job: PathBuf,
    /// Where it runs and what stays of it.
    #[command(flatten)]
    pub options: RunOptions,
}

/// Options of `run`, and of commands that fill in a job file.
#[derive(Debug, Args)]
pub struct RunOptions {
    /// The cluster.
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Folder for the results; earlier results there are replaced, other files of yours stay
    /// [default: evoring-out/JOB]
    #[arg(long, value_name = "DIR", value_parser = path())]
    pub out: Option<PathBuf>,
    /// Keep the cluster's folder also after success (a folder named by --dir is always kept)
    #[arg(long)]
    pub keep: bool,
}

/// Arguments of `map`.
#[derive(Debug, Args)]
pub struct MapArgs {
    /// File with the items: JSON, one on each line
    #[arg(long, value_name = "FILE", conflicts_with = "array", required_unless_present = "array", value_parser = path())]
    pub each: Option<PathBuf>,
    /// Whole numbers as items, as 1-100
    #[arg(long, value_name = "FIRST-LAST")]
    pub array: Option<String>,
    /// Start the program once in each slot: it reads an item a line and writes an answer a line
    #[arg(long)]
    pub once: bool,
    /// Most seconds for one item
    #[arg(long, value_name = "SECONDS")]
    pub timeout: Option<f64>,
    /// Further attempts if the program fails
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub retries: u32,
    /// Run slow items a second time where slots are idle; the first answer counts
    #[arg(long)]
    pub speculate: bool,
    /// Part of the items that run again on another worker and are compared, as 0.01
    #[arg(long, value_name = "PART", value_parser = part)]
    pub verify: Option<f64>,
    /// Run it without a network; needs workers with a sandbox
    #[arg(long)]
    pub no_network: bool,
    /// Most memory, as "2 GB"
    #[arg(long, value_name = "SIZE")]
    pub memory: Option<String>,
    /// Threads that the program is told to use
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub cpus: u32,
    /// GPUs for each item: 0 or 1
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub gpus: u32,
    /// Variable of its environment; can be given several times
    #[arg(long, value_name = "NAME=VALUE")]
    pub env: Vec<Label>,
    /// Folder to run it in; it is sent without hidden files and what .gitignore names
    #[arg(long, value_name = "DIR", default_value = ".", value_parser = path())]
    pub workdir: PathBuf,
    /// Where it runs and what stays of it.
    #[command(flatten)]
    pub options: RunOptions,
    /// The program and its arguments
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    pub program: Vec<String>,
}

/// Arguments of `local`.
#[derive(Debug, Args)]
pub struct LocalArgs {
    /// The cluster.
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Where the first coordinator serves metrics and health; the other processes, coordinators first,
    /// take the next ports [default: free ports, which the folder keeps]
    #[arg(long, value_name = "IP:PORT")]
    pub http: Option<SocketAddr>,
}

/// Arguments of `replay`.
#[derive(Debug, Args)]
pub struct ReplayArgs {
    /// Number of the job, or `latest`
    pub job: JobRef,
    /// Only say whether each decision is as recorded
    #[arg(long)]
    pub verify: bool,
}

/// Arguments of `submit`.
#[derive(Debug, Args)]
pub struct SubmitArgs {
    /// Job file (docs/job-file.md)
    pub job: PathBuf,
    /// Wait for the job's end, show its progress, and exit with its status
    #[arg(long, short)]
    pub follow: bool,
}

/// Arguments of `jobs`.
#[derive(Debug, Args)]
pub struct JobsArgs {
    /// Only those that are queued, running, finished, failed or cancelled; several with commas
    #[arg(long, value_name = "STATUS", value_delimiter = ',', value_parser = status)]
    pub status: Vec<JobStatus>,
    /// Only those with this text in their name or kind
    #[arg(long, value_name = "TEXT")]
    pub name: Option<String>,
    /// Only those submitted in the last so many minutes (90m), hours (12h) or days (7d)
    #[arg(long, value_name = "TIME", value_parser = age_ms)]
    pub since: Option<u64>,
}

/// Arguments of `cancel`.
#[derive(Debug, Args)]
pub struct CancelArgs {
    /// Numbers of jobs, ranges like 10-20, or `latest`
    #[arg(value_name = "JOB", required = true)]
    pub jobs: Vec<JobRange>,
}

/// One job.
#[derive(Debug, Args)]
pub struct JobArgs {
    /// Number of the job, or `latest`
    pub job: JobRef,
}

/// One job, once or for as long as it lives.
#[derive(Debug, Args)]
pub struct FollowJobArgs {
    /// Number of the job, or `latest`
    pub job: JobRef,
    /// Go on until the job ends
    #[arg(long, short)]
    pub follow: bool,
}

/// Arguments of `label`.
#[derive(Debug, Args)]
pub struct LabelArgs {
    /// Number of the job, or `latest`
    pub job: JobRef,
    /// Name and value of the label
    #[arg(value_name = "KEY=VALUE")]
    pub label: Label,
}

/// Arguments of `cluster`.
#[derive(Debug, Args)]
pub struct GroupArgs {
    /// What to do.
    #[command(subcommand)]
    pub command: GroupCommand,
}

/// The commands about the group of coordinators.
#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// List the clusters that run on this machine
    #[command(
        after_help = "Example:\n  evoring cluster list    # then: evoring jobs --cluster NAME"
    )]
    List,
    /// Show every coordinator: who leads, how far the others are, what is wrong
    #[command(
        after_help = "Examples:\n  evoring cluster status\n  evoring cluster status --json | jq '.members[] | select(.problem)'"
    )]
    Status,
    /// Take a coordinator in that runs and waits for it, and wait until it has a vote
    #[command(after_help = "Example:\n  evoring cluster add c4 host-d:4433")]
    Add(AddMemberArgs),
    /// Remove a coordinator, and wait until the group does without it
    #[command(after_help = "Example:\n  evoring cluster remove c2")]
    Remove(RemoveMemberArgs),
    /// Hand the leadership to another coordinator, before maintenance
    #[command(after_help = "Example:\n  evoring cluster transfer")]
    Transfer,
}

/// Arguments of `cluster add`.
#[derive(Debug, Args)]
pub struct AddMemberArgs {
    /// Name of the coordinator, as in its certificate
    #[arg(value_parser = member_name)]
    pub name: String,
    /// Where it listens, as the other coordinators reach it
    #[arg(value_name = "HOST:PORT", value_parser = host_and_port)]
    pub address: String,
    /// Return as soon as it is accepted
    #[arg(long)]
    pub no_wait: bool,
}

/// Arguments of `cluster remove`.
#[derive(Debug, Args)]
pub struct RemoveMemberArgs {
    /// Number or name of the coordinator (`evoring cluster status`)
    #[arg(value_name = "ID|NAME")]
    pub member: String,
    /// Return as soon as it is accepted
    #[arg(long)]
    pub no_wait: bool,
}

/// A label as people write it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Label {
    /// Before the first `=`.
    pub key: String,
    /// After it.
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

/// An even number of coordinators survives no more than one fewer, and more than five are slower.
fn coordinators(text: &str) -> Result<u32, String> {
    match text {
        "1" => Ok(1),
        "3" => Ok(3),
        "5" => Ok(5),
        _ => Err("expected 1, 3 or 5".to_owned()),
    }
}

/// What a certificate can name; the same rule as for workers.
fn member_name(text: &str) -> Result<String, String> {
    match WorkerId::new(text) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err(
            "expected 1 to 63 characters of a-z, 0-9 and `-`, neither first nor last `-`"
                .to_owned(),
        ),
    }
}

fn host_and_port(text: &str) -> Result<String, String> {
    let is_valid = text.rsplit_once(':').is_some_and(|(host, port)| {
        // An address of IPv6 has colons of its own.
        let is_host = !host.is_empty() && (!host.contains(':') || host.ends_with(']'));
        is_host && port.parse::<u16>().is_ok_and(|port| port > 0)
    });
    match is_valid {
        true => Ok(text.to_owned()),
        false => Err("expected HOST:PORT or [IPV6]:PORT".to_owned()),
    }
}

/// A job as people name it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobRef {
    /// By number.
    Number(u64),
    /// The one submitted last.
    Latest,
}

impl FromStr for JobRef {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "latest" => Ok(Self::Latest),
            number => number.parse().map(Self::Number).map_err(|_| {
                "expected the number of a job (see `evoring jobs`) or `latest`".to_owned()
            }),
        }
    }
}

/// Some jobs as people name them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobRange {
    /// One.
    One(JobRef),
    /// All from the first to the last, as far as they exist.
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

/// Milliseconds of `90m`, `12h` or `7d`.
fn age_ms(text: &str) -> Result<u64, String> {
    let units = [("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];
    let parsed = units.into_iter().find_map(|(unit, ms)| {
        let count: u64 = text.strip_suffix(unit)?.parse().ok()?;
        count.checked_mul(ms)
    });
    parsed.ok_or_else(|| "expected a time like 90m, 12h or 7d".to_owned())
}

/// A variable that is empty counts as unset, so an empty value is let through.
fn cluster() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().try_map(|text| {
        let path = PathBuf::from(text);
        refuse_tilde(&path).map(|()| path)
    })
}

/// Paths that something is written to or looked up in.
fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| refuse_tilde(&path).map(|()| path))
}

/// A part of a whole.
fn part(text: &str) -> Result<f64, String> {
    let number = text.parse().ok().filter(|it| (0.0..=1.0).contains(it));
    number.ok_or_else(|| "expected a number from 0 to 1, as 0.01".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    // Claim: the definition has no contradictions. Method: clap's own check.
    #[test]
    fn definition_is_consistent() {
        Cli::command().debug_assert();
    }
    // Claim: a folder can be plotted whatever it is called. Method: names of jobs, and the same
    // with a separator.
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
            assert_eq!(folder.parse(), Ok(PlotSource::Folder(folder.into())));
        }
    }

    // Claim: a `~` that no shell replaced is refused wherever a path is given, before a folder of
    // that name is made. Method: each option.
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

    // Claim: sizes of groups that make no sense are refused with those that do; without a number the
    // folder decides. Method: both commands that start clusters.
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

    // Claim: names and addresses that no coordinator can have are refused before anybody is asked.
    // Method: right and wrong ones.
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

    // Claim: filters and ranges are read as documented, and others are refused with what is expected.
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

    // Claim: a label is cut at its first `=`, and is bounded. Method: texts around the rules.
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
