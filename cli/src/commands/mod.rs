//! Command implementations and dispatch.

mod access;
mod fetch;
mod group;
mod health;
mod inspect;
mod leave;
mod local;
mod machines;
mod map;
mod pipe;
mod plot;
mod quota;
mod replay;
mod run;
mod service;
mod signals;
mod start;
mod stream;
mod submit;
mod tensorboard;
mod token_files;
mod top;
mod ui;

use crate::args::{Cli, Command, Global, JobRef};
use crate::client::{Access, Client, SHORT_TIMEOUT, unexpected};
use crate::exit::{Exit, Failure};
use crate::job_file::JobFile;
use crate::kind_commands;
use crate::local::CLUSTER_FILE;
use crate::local::registry::{self, Entry, StartedBy};
use crate::output::{Style, print, print_stderr};
use evoring_protocol::JobId;
use evoring_protocol::client::{ClientReply, ClientRequest};
use std::path::{Path, PathBuf};

/// Global options available to every command.
#[derive(Debug, Clone)]
struct Context {
    style: Style,
    cluster: Option<PathBuf>,
}

/// Runs a command to completion.
pub fn execute(cli: Cli) -> Result<Exit, Failure> {
    if let Command::Completions { shell } = cli.command {
        // Generate into memory, because the library panics on write errors.
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut kind_commands::command(), "evoring", &mut script);
        print(&String::from_utf8_lossy(&script))?;
        return Ok(Exit::Ok);
    }
    let Global { json, cluster } = cli.global;
    // Treat empty as unset: a shell cannot always unset a variable for one command.
    let cluster = cluster.filter(|path| !path.as_os_str().is_empty());
    let context = Context {
        style: Style::detect(json),
        cluster,
    };
    // One thread is enough: this process only waits on IO.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::local("runtime", error))?;
    runtime.block_on(dispatch(&context, cli.command))
}

async fn dispatch(context: &Context, command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Run(arguments) => {
            let file = JobFile::read(&arguments.job)?;
            run::run(context, file, arguments.options).await
        }
        Command::OfKind(arguments) => {
            let file = JobFile::from_command(arguments.name, arguments.job_file)?;
            run::run(context, file, arguments.options).await
        }
        Command::Map(arguments) => map::map(context, arguments).await,
        Command::Pipe => pipe::pipe(context).await,
        Command::Local(arguments) => local::local(context, arguments).await,
        Command::Init(arguments) => machines::init(context, arguments).await,
        Command::Join(arguments) => machines::join(context, arguments).await,
        Command::Leave(arguments) => leave::leave(context, arguments).await,
        Command::Health(arguments) => health::health(context, arguments).await,
        Command::Token(arguments) => access::token(context, arguments).await,
        Command::Login(arguments) => access::login(context, arguments).await,
        Command::Revoke(arguments) => access::revoke(context, arguments).await,
        Command::Drain(arguments) => access::drain(context, arguments).await,
        Command::Quota(arguments) => quota::quota(context, arguments).await,
        Command::Submit(arguments) => submit::submit(context, arguments).await,
        Command::Jobs(arguments) => inspect::jobs(context, arguments).await,
        Command::Show(arguments) => inspect::show(context, arguments.job).await,
        Command::Explain(arguments) => inspect::explain(context, arguments.job).await,
        Command::Cancel(arguments) => inspect::cancel(context, arguments.jobs).await,
        Command::Label(arguments) => inspect::label(context, arguments).await,
        Command::Cluster(arguments) => group::group(context, arguments.command).await,
        Command::Workers => inspect::workers(context).await,
        Command::Tensorboard(arguments) => tensorboard::tensorboard(context, arguments).await,
        Command::Top => top::top(context).await,
        Command::Ui(arguments) => ui::ui(context, arguments).await,
        Command::Logs(arguments) => stream::logs(context, arguments).await,
        Command::Events(arguments) => stream::events(context, arguments).await,
        Command::Fetch(arguments) => fetch::fetch(context, arguments).await,
        Command::Plot(arguments) => plot::plot(context, arguments).await,
        Command::Replay(arguments) => replay::replay(context, arguments).await,
        // Handled before the runtime is created.
        Command::Completions { .. } => Ok(Exit::Ok),
    }
}

impl Context {
    /// Returns a client for read-only requests. If several clusters are running and none is
    /// specified, uses the newest and prints a notice.
    fn client(&self) -> Result<Client, Failure> {
        let others = |running: &[Entry]| {
            let used = running.first().map(Entry::name).unwrap_or_default();
            let others = names(running.get(1..).unwrap_or_default());
            if !self.style.json {
                print_stderr(format_args!(
                    "evoring: using cluster {used}; also running here: {others} (--cluster NAME)"
                ));
            }
            Ok(())
        };
        self.client_of(others)
    }

    /// Returns a client for requests that change state. If several clusters are running, one must
    /// be specified.
    fn client_for_changes(&self) -> Result<Client, Failure> {
        self.client_of(|running| {
            let message = format!(
                "{} clusters run on this machine: select one with --cluster NAME: {}",
                running.len(),
                names(running)
            );
            Err(Failure::usage(message))
        })
    }

    /// Returns connection settings for the `--cluster` argument, or else for the newest
    /// `evoring local` cluster on this machine, if any.
    fn running(&self) -> Result<Option<Access>, Failure> {
        let path = match &self.cluster {
            Some(named) => Some(named_cluster(named)?),
            None => {
                let running = registry::state_dir().map(|state| registry::running(&state));
                let mut running = running.unwrap_or_default().into_iter();
                let kept = running.find(|entry| entry.started_by == StartedBy::Local);
                kept.map(|entry| entry.cluster)
            }
        };
        path.map(|path| Access::from_file(&path)).transpose()
    }

    fn client_of(
        &self,
        on_several: impl FnOnce(&[Entry]) -> Result<(), Failure>,
    ) -> Result<Client, Failure> {
        let path = match &self.cluster {
            Some(named) => named_cluster(named)?,
            None => {
                let running = registry::running(&registry::state_dir().map_err(|failure| {
                    Failure::usage(format!("{failure}: specify a cluster with --cluster FILE"))
                })?);
                if running.len() > 1 {
                    on_several(&running)?;
                }
                let first = running.into_iter().next();
                first.map(|entry| entry.cluster).ok_or_else(|| {
                    Failure::new(
                        Exit::Unreachable,
                        "no cluster runs on this machine: start one with `evoring local`, connect to a remote one with `evoring login`, or specify one with --cluster FILE or EVORING_CLUSTER",
                    )
                })?
            }
        };
        Ok(Client::new(Access::from_file(&path)?, SHORT_TIMEOUT))
    }
}

/// Adds a hint to use `--dir` when there is no default state directory.
fn suggest_dir_option(failure: &Failure) -> Failure {
    Failure::usage(format!("{failure}: specify a state directory with --dir"))
}

/// Resolves `--cluster` to a cluster file. It may be the file, its directory, or the name of a
/// running cluster.
fn named_cluster(named: &Path) -> Result<PathBuf, Failure> {
    let in_folder = named.join(CLUSTER_FILE);
    if named.is_file() || in_folder.is_file() {
        let file = if named.is_file() { named } else { &in_folder };
        return Ok(file.to_owned());
    }
    let running = registry::state_dir().map(|state| registry::running(&state));
    let mut found = running.unwrap_or_default();
    found.retain(|entry| Path::new(&entry.name()) == named);
    match &found[..] {
        [] => Ok(named.to_owned()),
        [entry] => Ok(entry.cluster.clone()),
        several => {
            let files = several
                .iter()
                .map(|entry| entry.cluster.display().to_string());
            Err(Failure::usage(format!(
                "{} clusters are called {}: select one by its file: {}",
                several.len(),
                named.display(),
                files.collect::<Vec<_>>().join(", ")
            )))
        }
    }
}

fn names(clusters: &[Entry]) -> String {
    clusters
        .iter()
        .map(Entry::name)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Resolves a job argument to a job ID.
async fn resolve(client: &mut Client, job: JobRef) -> Result<JobId, Failure> {
    match job {
        JobRef::Number(number) => Ok(JobId(number)),
        JobRef::Latest => match client.request(&ClientRequest::Jobs).await? {
            ClientReply::Jobs(jobs) => {
                let latest = jobs.iter().map(|view| view.job).max();
                latest.ok_or_else(|| Failure::new(Exit::Refused, "this cluster has no job yet"))
            }
            other => Err(unexpected("Jobs", &other)),
        },
    }
}
