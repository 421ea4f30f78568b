//! Failover benchmark: the write downtime that a client sees when the leader is killed.

use crate::cpu;
use crate::figures::Latencies;
use crate::load;
use crate::process::{self, Scratch};
use crate::target::{Cluster, Member, NODES, Programs, Writer};
use anyhow::{Context, Result, bail};
use std::collections::VecDeque;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// Time limit for one failover.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum restarts of one process within [`WINDOW`] before `evoring local` gives up on it.
const MOST_DEATHS: usize = 4;
/// Window in which `evoring local` counts restarts.
const WINDOW: Duration = Duration::from_secs(61);
/// Capacity of the queue of acknowledged writes.
const BACKLOG: usize = 1 << 16;

/// Parameters of the failover benchmark.
#[derive(Debug, Clone, Copy)]
pub struct Kills {
    /// Number of times that the leader is killed.
    pub count: u32,
    /// Bytes of each value that the client writes.
    pub value_bytes: usize,
    /// Duration of normal writes between a recovery and the next kill.
    pub pause: Duration,
}

/// Start and end time of an acknowledged write.
#[derive(Debug, Clone, Copy)]
struct Acknowledged {
    began: Instant,
    ended: Instant,
}

/// Repeatedly kills the leader of one cluster, and measures the time from SIGKILL to the
/// acknowledgment of the first write sent after the leader died.
pub async fn run<C: Cluster>(programs: &Programs, scratch: &Scratch, kills: Kills) -> Result<()> {
    let folder = scratch.fresh(&format!("{}-failover", C::NAME))?;
    let mut cluster = C::start(programs, &folder).await?;
    let (sender, mut acknowledged) = mpsc::channel(BACKLOG);
    let writer = Stop(tokio::spawn(write(
        cluster.writer().await?,
        kills.value_bytes,
        sender,
    )));
    let mut pace = Pace::default();
    let mut times_us = Vec::new();
    for number in 1..=kills.count {
        tokio::time::sleep(kills.pause).await;
        let leader = cluster.leader().await?;
        pace.wait_for(&leader).await;
        // The leader may have changed during the wait.
        let leader = cluster.leader().await?;
        let took = kill(&leader, &mut acknowledged)
            .await
            .with_context(|| format!("{} kill {number}", C::NAME))?;
        pace.note(&leader);
        times_us.push(u32::try_from(took.as_micros()).unwrap_or(u32::MAX));
        cluster.restored(&leader).await?;
        println!(
            "{:8} kill {number:3}/{}: {} killed, writes resumed after {:6.1} ms",
            C::NAME,
            kills.count,
            leader.name,
            took.as_secs_f64() * 1e3
        );
    }
    drop(writer);
    cluster.stop().await?;
    scratch.forget(&folder);
    let times = Latencies::new(times_us);
    println!(
        "\n{}: {} leader kills; SIGKILL to the next acknowledged write: p50 {:.0} ms, p99 {:.0} ms, max {:.0} ms\n",
        C::NAME,
        times.count(),
        times.percentile_ms(0.5),
        times.percentile_ms(0.99),
        times.max_ms(),
    );
    Ok(())
}

async fn kill(
    leader: &Member,
    acknowledged: &mut mpsc::Receiver<Acknowledged>,
) -> Result<Duration> {
    while acknowledged.try_recv().is_ok() {}
    let signal = Instant::now();
    process::kill(leader.process)?;
    while cpu::lives(leader.process) {
        tokio::task::yield_now().await;
        if signal.elapsed() > TIMEOUT {
            bail!("process {} survived SIGKILL", leader.process);
        }
    }
    // Ignore writes that the old leader may have acknowledged just before it died.
    let dead = Instant::now();
    let first = async {
        loop {
            match acknowledged.recv().await {
                Some(write) if write.began >= dead => return Ok(write.ended - signal),
                Some(_) => {}
                None => bail!("the client exited"),
            }
        }
    };
    tokio::time::timeout(TIMEOUT, first)
        .await
        .with_context(|| format!("nothing was acknowledged within {TIMEOUT:?}"))?
}

/// Writes continuously, retrying each value until it is acknowledged.
async fn write<W: Writer>(
    mut writer: W,
    value_bytes: usize,
    acknowledged: mpsc::Sender<Acknowledged>,
) {
    let key = load::key(0);
    for number in 0_u64.. {
        let value = load::value(number, value_bytes);
        loop {
            let began = Instant::now();
            if writer.attempt(&key, &value).await.is_err() {
                continue;
            }
            let ended = Instant::now();
            match acknowledged.try_send(Acknowledged { began, ended }) {
                // The queue is not read between kills, so dropping entries is harmless.
                Ok(()) | Err(mpsc::error::TrySendError::Full(_)) => break,
                Err(mpsc::error::TrySendError::Closed(_)) => return,
            }
        }
    }
}

/// Guard that aborts the client task on drop.
struct Stop(JoinHandle<()>);

impl Drop for Stop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Spaces out the kills of each process to stay within the restart limit of `evoring local`.
#[derive(Debug, Default)]
struct Pace {
    deaths: VecDeque<(String, Instant)>,
}

impl Pace {
    fn note(&mut self, killed: &Member) {
        if self.deaths.len() == NODES * MOST_DEATHS {
            self.deaths.pop_front();
        }
        self.deaths.push_back((killed.name.clone(), Instant::now()));
    }

    async fn wait_for(&self, leader: &Member) {
        let of_this = self.deaths.iter().filter(|(name, _)| *name == leader.name);
        let times: Vec<Instant> = of_this.map(|&(_, time)| time).collect();
        if let Some(oldest) = times.len().checked_sub(MOST_DEATHS) {
            let free = times[oldest] + WINDOW;
            tokio::time::sleep(free.saturating_duration_since(Instant::now())).await;
        }
    }
}
