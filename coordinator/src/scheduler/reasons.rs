//! Structured explanations of a job's scheduling state, and their messages.

use super::table::MAX_CONSECUTIVE_FAILURES;
use super::timers::GRACE_MS;
use crate::state::DemandState;
use evoring_protocol::numerics::{GpuRequirement, NumericsClass};
use evoring_protocol::work::{KernelName, Member};
use evoring_protocol::{DemandId, JobId, Rank, RosterNumber, WorkerId};
use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};
use std::net::SocketAddr;

/// One fact about why a job is pending or where it is running.
#[derive(Debug, Clone, PartialEq)]
pub enum Reason {
    /// The job has finished successfully.
    Finished(JobId),
    /// The job has failed.
    Failed {
        /// ID of the job that failed.
        job: JobId,
        /// The job's error message.
        error: String,
    },
    /// The job was cancelled.
    Cancelled(JobId),
    /// Scheduling is paused because the Raft log is not writable, so results cannot be recorded.
    LogNotWritable,
    /// A new leader is waiting for the known workers to reconnect.
    WaitingForWorkers {
        /// Number of workers that have reconnected to the new leader.
        back: usize,
        /// Number of registered workers that the new leader expects to reconnect.
        known: usize,
    },
    /// No worker is connected.
    NoWorker,
    /// Workers quarantined after repeated failures, with the remaining milliseconds.
    Quarantine(Vec<(WorkerId, u64)>),
    /// Workers paused as stragglers, with their slowdown factor and the remaining milliseconds.
    Stragglers(Vec<(WorkerId, f64, u64)>),
    /// Workers that failed result verification.
    Distrusted(Vec<WorkerId>),
    /// Workers that this job avoids, with the cause; other jobs may still use them.
    Excluded(Vec<(WorkerId, Exclusion)>),
    /// Workers left out of multi-host gangs because a peer could not reach them, with their address
    /// and the remaining milliseconds.
    Unreachable(Vec<(WorkerId, SocketAddr, u64)>),
    /// Workers that are not used because their numerics class differs from the job's.
    NumericsMismatch {
        /// Numerics class (workers with bit-identical results) to which the job is pinned.
        class: NumericsClass,
        /// Workers that the job cannot use, each with its own numerics class.
        workers: Vec<(WorkerId, NumericsClass)>,
    },
    /// No suitable worker provides the compute kernel that the job needs.
    NoKernel {
        /// Name of the gang or map that needs the missing kernel.
        name: DemandName,
        /// Name of the compute kernel that no suitable worker provides.
        kernel: KernelName,
        /// Whether the job needs a GPU, so that only GPU workers were checked for the kernel.
        is_for_gpus: bool,
    },
    /// A gang or map needs more slots than the cluster has.
    InsufficientSlots {
        /// Name of the gang or map that needs more slots than the cluster has.
        name: DemandName,
        /// Numbers of slots that the work requires and that the cluster has.
        shortage: Shortage,
    },
    /// A gang is waiting for slots that are in use.
    GangPending {
        /// Name of the gang that is waiting for slots.
        gang: DemandName,
        /// Minimum and maximum number of slots that the gang requests.
        slots: (u32, u32),
        /// Number of idle slots that the gang could use together.
        idle: usize,
        /// Number of slots occupied by other gangs.
        held: usize,
        /// Estimated time until the gang can start, if known.
        starts_in_ms: Option<f64>,
        /// Time in milliseconds that the gang has waited for slots so far.
        waited_ms: u64,
    },
    /// A gang has its slots and is running on them.
    GangRunning {
        /// Name of the running gang.
        gang: DemandName,
        /// Sequence number of the gang's current roster (list of ranks); grows with each restart.
        roster: RosterNumber,
        /// Worker and slot of each rank of the gang, in rank order.
        members: Vec<Member>,
        /// Whether the gang's current ranks are about to be stopped for a restart.
        is_ending: bool,
    },
    /// One rank of a gang is a straggler and slows down the others.
    StragglerRank {
        /// Name of the gang that a slow rank is holding back.
        gang: DemandName,
        /// Index of the rank that is slower than the rest of its gang.
        rank: Rank,
        /// Worker and slot on which the slow rank runs.
        member: Member,
        /// Slow rank's compute time per batch shard divided by the median of the other ranks.
        times: f64,
    },
    /// Progress of a map, which is a set of independent items.
    Map {
        /// Name of the map (set of independent items) whose progress is reported.
        map: DemandName,
        /// Number of the map's items that have a result.
        done: usize,
        /// Total number of items in the map, finished or not.
        total: usize,
        /// Number of items waiting for a slot.
        waiting: usize,
        /// Number of slots running the map's items.
        slots: usize,
        /// Other work that occupies the slots, if this map has items waiting and none running.
        others: Option<BlockedMap>,
    },
    /// Slot usage and fair share of the job's owner; reported while other owners are waiting.
    FairShare {
        /// User who owns the job; `None` for cluster operators.
        owner: Option<String>,
        /// Number of slots that the owner uses.
        slots: u32,
        /// Number of slots to which the job's owner is entitled under contention.
        fair_share: u32,
    },
    /// A gang is being preempted in favor of an owner below its fair share of slots.
    GangPreempting {
        /// Name of the gang that is being preempted.
        gang: DemandName,
        /// User who gets the preempted gang's slots; empty for cluster operators.
        by: String,
        /// Milliseconds left for the gang to write a checkpoint before it is stopped.
        left_ms: u64,
    },
}

/// The cause for which a job avoids a worker.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Exclusion {
    /// Items failed on the worker and then succeeded elsewhere.
    Fails,
    /// The worker is a straggler, slower than usual by this factor.
    Straggler(f64),
    /// The worker's result for an item differed from one on which two other workers agreed.
    Wrong,
}

impl Display for Exclusion {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fails => f.write_str("the program fails there but succeeds elsewhere"),
            Self::Straggler(factor) => write!(
                f,
                "straggler, {factor:.1}x slower; gets none of the last items"
            ),
            Self::Wrong => f.write_str("its result differs from that of two other workers"),
        }
    }
}

/// The work that occupies the slots for which a map is waiting.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct BlockedMap {
    /// Number of slots occupied by gangs.
    pub held: usize,
    /// Number of leases (running batches of items) of other maps, each occupying a slot.
    pub leases: usize,
    /// Estimated milliseconds until the waiting map's first item can start, if known.
    pub starts_in_ms: Option<f64>,
}

/// Metric labels for the reasons why a job waits; see [`Reason::waits_for`].
pub const WAITS_FOR: [&str; 6] = [
    "log_not_writable",
    "workers_reconnecting",
    "no_workers",
    "kernel_unavailable",
    "insufficient_slots",
    "slots_busy",
];

impl Reason {
    /// Returns this reason's metric label from [`WAITS_FOR`], if the reason keeps a job from
    /// starting.
    pub fn waits_for(&self) -> Option<&'static str> {
        let [not_writable, known, no_worker, no_kernel, too_few, in_use] = WAITS_FOR;
        Some(match self {
            Self::LogNotWritable => not_writable,
            Self::WaitingForWorkers { .. } => known,
            Self::NoWorker => no_worker,
            Self::NoKernel { .. } => no_kernel,
            Self::InsufficientSlots { .. } => too_few,
            Self::GangPending { .. } | Self::Map { .. } => in_use,
            _ => return None,
        })
    }
}

/// Display name of a gang or map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DemandName {
    /// ID of the gang or map within its job.
    pub demand: DemandId,
    /// Job stage, such as `train` or `search`, that the gang or map belongs to.
    pub stage: String,
    /// Short description of the gang's or map's work, shown to users.
    pub title: String,
}

impl DemandName {
    pub(super) fn new(demand: DemandId, state: &DemandState) -> Self {
        let (stage, title) = (state.stage.clone(), state.title.clone());
        Self {
            demand,
            stage,
            title,
        }
    }
}

/// A request for more slots than the connected workers have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortage {
    /// Number of slots that the work requires at the same time.
    pub needed: u32,
    /// GPU required for each slot.
    pub gpu: Option<GpuRequirement>,
    /// Most slots that one gang could use: on one host, or across mutually reachable hosts.
    pub together: u32,
    /// Number of slots in the whole cluster that suit the work, whether busy or idle.
    pub present: u32,
}

impl Display for Reason {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Finished(job) => write!(f, "job {job} has finished"),
            Self::Failed { job, error } => write!(f, "job {job} has failed: {error}"),
            Self::Cancelled(job) => write!(f, "job {job} was cancelled"),
            Self::LogNotWritable => {
                f.write_str("scheduling paused: the coordinator's log is not writable")
            }
            Self::WaitingForWorkers { back, known } => write!(
                f,
                "scheduling paused: the new leader waits up to {GRACE_MS} ms for workers to reconnect ({back} of {known} connected)"
            ),
            Self::NoWorker => f.write_str("no worker is connected"),
            Self::Quarantine(workers) => write!(
                f,
                "quarantined after {MAX_CONSECUTIVE_FAILURES} or more consecutive failures: {}; see `evoring logs JOB` for the errors",
                list(workers, |(name, left_ms)| format!(
                    "{name} ({left_ms} ms left)"
                ))
            ),
            Self::Stragglers(workers) => write!(
                f,
                "scheduling paused on stragglers (check for other load on them): {}",
                list(workers, |(name, slowdown, left_ms)| format!(
                    "{name} ({slowdown:.1}x slower, {} left)",
                    duration(*left_ms as f64)
                ))
            ),
            Self::Distrusted(workers) => write!(
                f,
                "workers disabled because they failed result verification: {}; test their memory, then run `evoring drain WORKER --undo`",
                list(workers, ToString::to_string)
            ),
            Self::Excluded(workers) => write!(
                f,
                "excluded from this job: {}",
                list(workers, |(name, cause)| format!("{name} ({cause})"))
            ),
            Self::Unreachable(workers) => write!(
                f,
                "multi-host training paused on workers that a peer could not reach (is UDP blocked?): {}",
                list(workers, |(name, address, left_ms)| format!(
                    "{name} at {address} ({left_ms} ms left)"
                ))
            ),
            Self::NumericsMismatch { class, workers } => write!(
                f,
                "the job is pinned to numerics class {class} for reproducibility, so it does not use: {}",
                list(workers, |(name, other)| format!("{name} ({other})"))
            ),
            Self::NoKernel {
                name,
                kernel,
                is_for_gpus: true,
            } => write!(
                f,
                "{name} needs the kernel {kernel}, which no GPU worker provides; run `make setup CUDA=1` on the GPU machines, rebuild, and restart the workers"
            ),
            Self::NoKernel { name, kernel, .. } => write!(
                f,
                "{name} needs the kernel {kernel}, which no eligible worker provides. Built-in methods need workers with libtorch; `evoring workers` shows what each one can run"
            ),
            Self::InsufficientSlots { name, shortage } => write!(f, "{name} {shortage}"),
            Self::GangPending {
                gang,
                slots: (min, max),
                idle,
                held,
                starts_in_ms,
                waited_ms,
            } => {
                let waited = duration(*waited_ms as f64);
                let needed = match min == max {
                    true => min.to_string(),
                    false => format!("{min} to {max}"),
                };
                write!(
                    f,
                    "{gang} pending for {waited}: needs {needed} slots, {idle} are idle, {held} run other gangs; {}. Add workers (`evoring join`)",
                    outlook(*starts_in_ms)
                )?;
                match idle {
                    0 => Ok(()),
                    _ => write!(f, " or request fewer ranks: {idle} could start now"),
                }
            }
            Self::GangRunning {
                gang,
                roster,
                members,
                is_ending,
            } => {
                let workers: BTreeSet<&WorkerId> = members.iter().map(|m| &m.worker).collect();
                let workers = list(&Vec::from_iter(workers), |worker| worker.to_string());
                let slots = members.len();
                match is_ending {
                    true => write!(
                        f,
                        "{gang} is restarting: roster {roster} on {workers} has ended"
                    ),
                    false => write!(f, "{gang} runs on {slots} slots of {workers}"),
                }
            }
            Self::FairShare {
                owner,
                slots,
                fair_share,
            } => write!(
                f,
                "jobs of {} use {slots} slots of a fair share of {fair_share}; owners with lower relative usage are scheduled first (see `evoring quota`)",
                owner.as_deref().unwrap_or("the operators")
            ),
            Self::GangPreempting { gang, by, left_ms } => write!(
                f,
                "{gang} will be preempted at its next checkpoint, or in {} at the latest, to restore the fair share of {}; it resumes later",
                duration(*left_ms as f64),
                if by.is_empty() { "the operators" } else { by }
            ),
            Self::StragglerRank {
                gang,
                rank,
                member: Member { worker, slot },
                times,
            } => write!(
                f,
                "{gang}: rank {rank} (slot {slot} of {worker}) is a straggler, {times:.1}x slower than the other ranks; check for other load, or remove it with `evoring drain {worker}`"
            ),
            Self::Map {
                map,
                done,
                total,
                waiting,
                slots,
                others,
            } => {
                write!(f, "{map}: {done}/{total} done, {waiting} pending")?;
                match others {
                    Some(BlockedMap {
                        held,
                        leases,
                        starts_in_ms,
                    }) => write!(
                        f,
                        "; {held} slots run gangs, {leases} run other maps; {}",
                        outlook(*starts_in_ms)
                    ),
                    None => write!(f, ", running on {slots} slots"),
                }
            }
        }
    }
}

impl Display for DemandName {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.stage, self.title)
    }
}

impl Display for Shortage {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self {
            needed,
            gpu,
            together,
            present,
        } = self;
        write!(f, "needs {needed} slots")?;
        match gpu {
            Some(GpuRequirement { memory_mib: 0 }) => write!(f, " with a GPU")?,
            Some(GpuRequirement { memory_mib }) => {
                write!(f, " with a GPU of {memory_mib} MiB or more")?;
            }
            None => {}
        }
        if present < needed {
            return write!(f, ", {present} present");
        }
        write!(
            f,
            ", at most {together} usable together ({present} present): all ranks must have the same \
             numerics class, and run on one host or on hosts whose workers can reach each other \
             (`evoring join`, or `evoring-worker --listen`)"
        )
    }
}

/// Formats an estimated start time.
fn outlook(starts_in_ms: Option<f64>) -> String {
    match starts_in_ms {
        Some(ms) if ms < 1_000.0 => "expected to start shortly".to_owned(),
        Some(ms) => format!(
            "expected to start in about {} if nothing changes",
            duration(ms)
        ),
        None => "start time unknown: the work ahead of it has no duration estimate yet".to_owned(),
    }
}

fn duration(ms: f64) -> String {
    let seconds = ms / 1e3;
    match seconds {
        ..120.0 => format!("{seconds:.0} s"),
        120.0..7_200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.0} h", seconds / 3_600.0),
    }
}

fn list<T>(items: &[T], text: impl Fn(&T) -> String) -> String {
    items.iter().map(text).collect::<Vec<_>>().join(", ")
}
