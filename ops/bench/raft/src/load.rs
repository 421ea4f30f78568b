//! Closed-loop load generator: each client sends its next command once the previous one is durable.

use crate::cpu::Clock;
use crate::figures::Latencies;
use crate::target::Target;
use anyhow::{Result, bail};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Delay after a failed command, so that a leaderless cluster is not flooded.
const AFTER_FAILURE: Duration = Duration::from_millis(10);
/// Consecutive failures after which a client aborts the run.
const MOST_FAILURES: u32 = 500;

const WARM_UP: u8 = 0;
const MEASURE: u8 = 1;
const END: u8 = 2;

/// Parameters of a load run.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    /// Number of concurrent clients.
    pub clients: usize,
    /// Bytes of each value.
    pub value_bytes: usize,
    /// Duration of the unmeasured warm-up.
    pub warm_up: Duration,
    /// Duration of the measurement.
    pub measure: Duration,
}

/// Result of a load run.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// Acknowledged commands per second.
    pub per_second: f64,
    /// Latencies of the commands acknowledged during the measurement.
    pub latencies: Latencies,
    /// Number of commands that failed.
    pub failed: u64,
    /// CPU time of the load generator per command, in microseconds.
    pub client_us: f64,
    /// CPU time of the cluster per command, in microseconds.
    pub cluster_us: f64,
}

/// Latencies and failures recorded by one client.
#[derive(Debug, Default)]
struct Seen {
    latencies_us: Vec<u32>,
    failed: u64,
}

/// Runs the load against `target`. `processes` are the cluster's PIDs, for measuring CPU time.
pub async fn run<T: Target>(target: Arc<T>, load: Load, processes: &[u32]) -> Result<Outcome> {
    let phase = Arc::new(AtomicU8::new(WARM_UP));
    let mut clients = JoinSet::new();
    for client in 0..load.clients {
        let (target, phase) = (Arc::clone(&target), Arc::clone(&phase));
        clients.spawn(async move { client_loop(&*target, client, load.value_bytes, &phase).await });
    }
    tokio::time::sleep(load.warm_up).await;
    let ours = Clock::start(&[std::process::id()]);
    let theirs = Clock::start(processes);
    let begin = Instant::now();
    phase.store(MEASURE, Ordering::Relaxed);
    tokio::time::sleep(load.measure).await;
    phase.store(END, Ordering::Relaxed);
    let seconds = begin.elapsed().as_secs_f64();
    let (ours, theirs) = (ours.used(), theirs.used());

    let mut all = Seen::default();
    while let Some(seen) = clients.join_next().await {
        let seen = seen??;
        all.latencies_us.extend(seen.latencies_us);
        all.failed += seen.failed;
    }
    if all.latencies_us.is_empty() {
        bail!("no command was acknowledged in {seconds:.1} s");
    }
    let commands = all.latencies_us.len() as f64;
    Ok(Outcome {
        per_second: commands / seconds,
        latencies: Latencies::new(all.latencies_us),
        failed: all.failed,
        client_us: ours.as_secs_f64() * 1e6 / commands,
        cluster_us: theirs.as_secs_f64() * 1e6 / commands,
    })
}

async fn client_loop<T: Target>(
    target: &T,
    client: usize,
    value_bytes: usize,
    phase: &AtomicU8,
) -> Result<Seen> {
    let key = key(client);
    let mut seen = Seen::default();
    let mut failures = 0;
    for number in 0_u64.. {
        let value = value(number, value_bytes);
        let begin = Instant::now();
        let outcome = target.put(client, &key, &value).await;
        let now = phase.load(Ordering::Relaxed);
        if now == END {
            break;
        }
        match outcome {
            Ok(()) => {
                failures = 0;
                if now == MEASURE {
                    let us = begin.elapsed().as_micros();
                    seen.latencies_us
                        .push(u32::try_from(us).unwrap_or(u32::MAX));
                }
            }
            Err(error) => {
                failures += 1;
                seen.failed += 1;
                if failures == MOST_FAILURES {
                    return Err(error.context(format!(
                        "{failures} consecutive commands of a client failed"
                    )));
                }
                tokio::time::sleep(AFTER_FAILURE).await;
            }
        }
    }
    Ok(seen)
}

/// Returns the key that `client` writes.
pub fn key(client: usize) -> String {
    format!("bench-{client:04}")
}

/// Returns a distinct value of `bytes` characters for each `number`.
pub fn value(number: u64, bytes: usize) -> String {
    format!("{number:0>bytes$}")
}
