//! Benchmarks Evoring's coordinators against etcd, each as three processes on this machine.
//! docs/benchmarks.md describes the method; ops/bench/raft/etcd.sh downloads etcd.

mod commands;
mod cpu;
mod etcd;
mod evoring;
mod failover;
mod figures;
mod load;
mod process;
mod restart;
mod target;

use anyhow::{Result, bail, ensure};
use clap::{Args, Parser, Subcommand, ValueEnum};
use commands::Rounds;
use etcd::Etcd;
use evoring::Evoring;
use failover::Kills;
use load::Load;
use process::Scratch;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use target::{Cluster, Programs};

#[derive(Debug, Parser)]
#[command(version, about)]
struct Cli {
    #[command(subcommand)]
    what: What,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
struct Common {
    /// Path of the etcd binary, as printed by ops/bench/raft/etcd.sh
    #[arg(long, global = true, default_value = "etcd", value_name = "FILE")]
    etcd: PathBuf,
    /// Path of a release build of the evoring binary
    #[arg(
        long,
        global = true,
        default_value = "target/release/evoring",
        value_name = "FILE"
    )]
    evoring: PathBuf,
    /// Directory for cluster data, on the file system to be measured
    #[arg(
        long,
        global = true,
        default_value = "target/bench-raft",
        value_name = "DIR"
    )]
    dir: PathBuf,
    /// Keep data and logs
    #[arg(long, global = true)]
    keep: bool,
    /// Benchmark only this system
    #[arg(long, global = true, value_name = "SYSTEM")]
    only: Option<System>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum System {
    /// The etcd baseline
    Etcd,
    /// Evoring's coordinators
    Evoring,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Measure durable commands per second
    Commands {
        #[command(flatten)]
        load: LoadArgs,
        /// Number of rounds per system, run alternately
        #[arg(long, default_value_t = 5, value_name = "N")]
        rounds: u32,
        /// Total client connections; each value is measured for both systems
        #[arg(long, value_delimiter = ',', default_values_t = [10, 50, 500], value_name = "N,…")]
        connections: Vec<usize>,
    },
    /// Measure write downtime by repeatedly killing the leader
    Failover {
        /// Number of times to kill Evoring's leader
        #[arg(long, default_value_t = 100, value_name = "N")]
        kills: u32,
        /// Number of times to kill etcd's leader
        #[arg(long, default_value_t = 20, value_name = "N")]
        etcd_kills: u32,
        /// Bytes of each value
        #[arg(long, default_value_t = 256, value_name = "N")]
        value_bytes: usize,
        /// Seconds of writing before each kill
        #[arg(long, default_value_t = 2.0, value_name = "SECONDS", value_parser = seconds)]
        pause: f64,
    },
    /// Measure the recovery time after killing all Evoring coordinators with many stored jobs
    Restart {
        /// Number of ended jobs to store
        #[arg(long, default_value_t = 100_000, value_name = "N")]
        jobs: u64,
        /// Number of restarts
        #[arg(long, default_value_t = 3, value_name = "N")]
        times: u32,
    },
}

#[derive(Debug, Args)]
struct LoadArgs {
    /// Number of concurrent clients, each with one command in flight
    #[arg(long, default_value_t = 500, value_name = "N")]
    clients: usize,
    /// Bytes of each value
    #[arg(long, default_value_t = 256, value_name = "N")]
    value_bytes: usize,
    /// Warm-up time in seconds
    #[arg(long, default_value_t = 3.0, value_name = "SECONDS", value_parser = seconds)]
    warm_up: f64,
    /// Measurement time in seconds
    #[arg(long, default_value_t = 10.0, value_name = "SECONDS", value_parser = seconds)]
    measure: f64,
}

impl LoadArgs {
    fn load(&self) -> Load {
        Load {
            clients: self.clients,
            value_bytes: self.value_bytes,
            warm_up: Duration::from_secs_f64(self.warm_up),
            measure: Duration::from_secs_f64(self.measure),
        }
    }
}

/// Parses a duration in seconds, up to one hour.
fn seconds(text: &str) -> Result<f64, String> {
    text.parse()
        .ok()
        .filter(|seconds| (0.0..=3600.0).contains(seconds))
        .ok_or_else(|| "expected seconds, 0 to 3600".to_owned())
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Cli::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(Cli { what, common }: Cli) -> Result<()> {
    let scratch = Scratch::new(&common.dir, common.keep)?;
    let run = async {
        let programs = common.programs(&what)?;
        match what {
            What::Commands {
                load,
                rounds,
                connections,
            } => compare(&common, &programs, &scratch, &load, rounds, &connections).await,
            What::Failover {
                kills,
                etcd_kills,
                value_bytes,
                pause,
            } => {
                let plan = |count| Kills {
                    count,
                    value_bytes,
                    pause: Duration::from_secs_f64(pause),
                };
                if common.wants(System::Etcd) {
                    failover::run::<Etcd>(&programs, &scratch, plan(etcd_kills)).await?;
                }
                if common.wants(System::Evoring) {
                    failover::run::<Evoring>(&programs, &scratch, plan(kills)).await?;
                }
                Ok(())
            }
            What::Restart { jobs, times } => restart::run(&programs, &scratch, jobs, times).await,
        }
    };
    // Returning drops the clusters, which kills their processes.
    tokio::select! {
        outcome = run => outcome,
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
    }
}

impl Common {
    fn wants(&self, system: System) -> bool {
        self.only.is_none_or(|only| only == system)
    }

    /// Checks that the required binaries run, and returns their paths.
    fn programs(&self, what: &What) -> Result<Programs> {
        if self.wants(System::Etcd) && !matches!(what, What::Restart { .. }) {
            runs(
                &self.etcd,
                "pass the path that ops/bench/raft/etcd.sh prints with --etcd",
            )?;
        }
        if self.wants(System::Evoring) {
            runs(
                &self.evoring,
                "build it (cargo build --release --bins), or pass its path with --evoring",
            )?;
        }
        Ok(Programs {
            etcd: self.etcd.clone(),
            evoring: self.evoring.clone(),
        })
    }
}

/// Checks that `program --version` succeeds; the error includes the hint `otherwise`.
fn runs(program: &Path, otherwise: &str) -> Result<()> {
    let answer = std::process::Command::new(program)
        .arg("--version")
        .output();
    let problem = match answer {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => output.status.to_string(),
        Err(error) => error.to_string(),
    };
    bail!(
        "{} does not run ({problem}); {otherwise}",
        program.display()
    )
}

/// Runs the rounds of both systems for each connection count and prints the table.
async fn compare(
    common: &Common,
    programs: &Programs,
    scratch: &Scratch,
    load: &LoadArgs,
    rounds: u32,
    connections: &[usize],
) -> Result<()> {
    ensure!(load.clients > 0 && rounds > 0, "nothing to measure");
    ensure!(
        connections.iter().all(|&count| count > 0),
        "--connections: at least 1"
    );
    println!(
        "{} clients in a closed loop, values of {} bytes, 3 nodes on {} cores; all clients talk to the leader; {rounds} rounds of {} s, each on a fresh cluster\n",
        load.clients,
        load.value_bytes,
        std::thread::available_parallelism()?,
        load.measure,
    );
    let all = |name| -> Vec<Rounds> {
        let each = connections.iter();
        each.map(|&count| Rounds::new(name, count)).collect()
    };
    let (mut rival, mut ours) = (all(Etcd::NAME), all(Evoring::NAME));
    for _ in 0..rounds {
        for (rival, ours) in rival.iter_mut().zip(&mut ours) {
            if common.wants(System::Etcd) {
                commands::round::<Etcd>(programs, scratch, load.load(), rival).await?;
            }
            if common.wants(System::Evoring) {
                commands::round::<Evoring>(programs, scratch, load.load(), ours).await?;
            }
        }
    }
    commands::print(&rival, &ours);
    Ok(())
}
