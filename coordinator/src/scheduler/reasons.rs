//! Why a job waits: values to compare, and sentences for people.

use super::Exclusion;
use super::GRACE_MS;
use super::table::FAILURES_IN_ROW;
use crate::state::DemandState;
use evoring_protocol::numerics::{GpuNeed, NumericsClass};
use evoring_protocol::work::{KernelName, Member};
use evoring_protocol::{DemandId, JobId, Rank, RosterNumber, WorkerId};
use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};
use std::net::SocketAddr;

/// One reason why a job waits, or what it does.
#[derive(Debug, Clone, PartialEq)]
pub enum Reason {
    /// It has its results.
    Finished(JobId),
    /// It ended without results.
    Failed {
        /// The job.
        job: JobId,
        /// The error.
        error: String,
    },
    /// Somebody cancelled it.
    Cancelled(JobId),
    /// Results could not be recorded, so nothing new is granted.
    LogNotWritable,
    /// The leader is new and waits for the workers that the cluster knows.
    AwaitsWorkers {
        /// Those that are back.
        back: usize,
        /// All of them.
        known: usize,
    },
    /// No worker is connected.
    NoWorker,
    /// Work failed on these workers again and again: they get nothing for so many more milliseconds.
    Quarantine(Vec<(WorkerId, u64)>),
    /// Items take these workers so many times as long as others: they get nothing for so many more milliseconds.
    Slow(Vec<(WorkerId, f64, u64)>),
    /// These workers gave wrong results.
    Distrusted(Vec<WorkerId>),
    /// These workers are set aside for this job alone.
    Excluded(Vec<(WorkerId, Exclusion)>),
    /// Other workers did not reach these, where they listen: no gang spans them for so many more milliseconds.
    Unreached(Vec<(WorkerId, SocketAddr, u64)>),
    /// Workers whose results would differ from those that the job has.
    OtherClass {
        /// The job's class.
        class: NumericsClass,
        /// The workers and their classes.
        workers: Vec<(WorkerId, NumericsClass)>,
    },
    /// No worker that could run the job has the kernel.
    NoKernel {
        /// The gang or map.
        name: DemandName,
        /// What it runs.
        kernel: KernelName,
        /// Whether only workers with GPUs count.
        is_for_gpus: bool,
    },
    /// A gang or a map needs more slots than there are.
    Lacks {
        /// The gang or map.
        name: DemandName,
        /// What is missing.
        shortage: Shortage,
    },
    /// A gang waits for slots that others use.
    GangWaits {
        /// The gang.
        gang: DemandName,
        /// Fewest and most slots.
        slots: (u32, u32),
        /// Idle slots that it could have together.
        idle: usize,
        /// Slots that run other gangs.
        held: usize,
        /// When it can begin at the earliest, if that can be said.
        starts_in_ms: Option<f64>,
        /// For how long it has waited.
        waited_ms: u64,
    },
    /// A gang has its slots.
    GangRuns {
        /// The gang.
        gang: DemandName,
        /// Its roster.
        roster: RosterNumber,
        /// By rank.
        members: Vec<Member>,
        /// The roster's end is on its way into the log.
        is_ending: bool,
    },
    /// The ranks of a gang wait for one of them.
    SlowRank {
        /// The gang.
        gang: DemandName,
        /// That one.
        rank: Rank,
        /// Where it is.
        member: Member,
        /// How many times as long as for others a shard takes there.
        times: f64,
    },
    /// What became of a map's items.
    Map {
        /// The map.
        map: DemandName,
        /// Items that have results.
        done: usize,
        /// All items.
        total: usize,
        /// Items that wait for a slot.
        waiting: usize,
        /// Slots that run its items.
        slots: usize,
        /// Where items wait and none runs: why.
        others: Option<BlockedMap>,
    },
    /// Others wait, too: what a job's owner uses, and may use.
    Share {
        /// The owner; absent for operators.
        owner: Option<String>,
        /// Slots that compute for it.
        slots: u32,
        /// Slots that are its.
        entitled: u32,
    },
    /// A gang gives its slots to somebody who waits with less than its share.
    GangLeaves {
        /// The gang.
        gang: DemandName,
        /// To whom; empty for operators.
        by: String,
        /// It has so many more milliseconds to save its state.
        left_ms: u64,
    },
}

/// Why no item of a map runs.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct BlockedMap {
    /// Slots that run gangs.
    pub held: usize,
    /// Leases of other maps.
    pub leases: usize,
    /// When the first item can begin at the earliest, if that can be said.
    pub starts_in_ms: Option<f64>,
}

/// What [`Reason::waits_for`] can say.
pub const WAITS_FOR: [&str; 6] = [
    "log_not_writable",
    "workers_reconnecting",
    "no_workers",
    "kernel_unavailable",
    "insufficient_slots",
    "slots_busy",
];

impl Reason {
    /// For what a job without slots waits, in the words of [`WAITS_FOR`]; none if this is not what it waits for.
    pub fn waits_for(&self) -> Option<&'static str> {
        let [not_writable, known, no_worker, no_kernel, too_few, in_use] = WAITS_FOR;
        Some(match self {
            Self::LogNotWritable => not_writable,
            Self::AwaitsWorkers { .. } => known,
            Self::NoWorker => no_worker,
            Self::NoKernel { .. } => no_kernel,
            Self::Lacks { .. } => too_few,
            Self::GangWaits { .. } | Self::Map { .. } => in_use,
            _ => return None,
        })
    }
}

/// A gang or a map, as people are told of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DemandName {
    /// Its number.
    pub demand: DemandId,
    /// The stage that it belongs to.
    pub stage: String,
    /// What it does.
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

/// Slots that no waiting brings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortage {
    /// Slots that are needed at once.
    pub needed: u32,
    /// What each of them must have.
    pub gpu: Option<GpuNeed>,
    /// Slots of the host that has most of them, or of all hosts that are linked.
    pub together: u32,
    /// Slots of all hosts.
    pub present: u32,
}

impl Display for Reason {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Finished(job) => write!(f, "job {job} has finished"),
            Self::Failed { job, error } => write!(f, "job {job} has failed: {error}"),
            Self::Cancelled(job) => write!(f, "job {job} was cancelled"),
            Self::LogNotWritable => {
                f.write_str("nothing new is granted: the coordinator's log is not writable")
            }
            Self::AwaitsWorkers { back, known } => write!(
                f,
                "nothing is granted yet: the coordinator has just started and waits up to {GRACE_MS} ms for its workers, {back} of {known} are back"
            ),
            Self::NoWorker => f.write_str("no worker is connected"),
            Self::Quarantine(workers) => write!(
                f,
                "not used for a while, because work failed there {FAILURES_IN_ROW} times in a row and more: {}; `evoring logs JOB` says why",
                list(workers, |(name, left_ms)| format!(
                    "{name} (for {left_ms} ms more)"
                ))
            ),
            Self::Slow(workers) => write!(
                f,
                "not used for a while, because items take much longer there than elsewhere (does something else run there?): {}",
                list(workers, |(name, times, left_ms)| format!(
                    "{name} ({times:.1} times as long; for {} more)",
                    duration(*left_ms as f64)
                ))
            ),
            Self::Distrusted(workers) => write!(
                f,
                "not used any more, because results from there were wrong, as two other workers said: {}; check their memory, then `evoring drain WORKER --undo`",
                list(workers, ToString::to_string)
            ),
            Self::Excluded(workers) => write!(
                f,
                "set aside for this job: {}",
                list(workers, |(name, cause)| format!("{name} ({cause})"))
            ),
            Self::Unreached(workers) => write!(
                f,
                "no training spans these machines for a while, because another one could not reach them (does UDP get there?): {}",
                list(workers, |(name, address, left_ms)| format!(
                    "{name} at {address} (for {left_ms} ms more)"
                ))
            ),
            Self::OtherClass { class, workers } => write!(
                f,
                "not used, because the job began on workers of class {class} and its numbers must repeat: {}",
                list(workers, |(name, other)| format!("{name} ({other})"))
            ),
            Self::NoKernel {
                name,
                kernel,
                is_for_gpus: true,
            } => write!(
                f,
                "{name} needs the kernel {kernel}, which no worker with GPUs has: on their machines `make setup CUDA=1`, build again, and restart"
            ),
            Self::NoKernel { name, kernel, .. } => write!(
                f,
                "{name} needs the kernel {kernel}, which no worker of the job's class has. Built-in methods need workers with libtorch; `evoring workers` shows what each one can run"
            ),
            Self::Lacks { name, shortage } => write!(f, "{name} {shortage}"),
            Self::GangWaits {
                gang,
                slots: (min, max),
                idle,
                held,
                starts_in_ms,
                waited_ms,
            } => {
                let waited = duration(*waited_ms as f64);
                write!(
                    f,
                    "{gang} has waited {waited} for {min} to {max} free slots: {idle} are free, {held} train for others; {}",
                    outlook(*starts_in_ms)
                )?;
                match idle {
                    0 => f.write_str(". More slots help (`evoring join`)"),
                    _ => write!(
                        f,
                        ". More slots help (`evoring join`), or fewer ranks: {idle} could begin now"
                    ),
                }
            }
            Self::GangRuns {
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
                        "{gang} starts again: roster {roster}, on {workers}, has ended"
                    ),
                    false => write!(f, "{gang} runs on {slots} slots of {workers}"),
                }
            }
            Self::Share {
                owner,
                slots,
                entitled,
            } => write!(
                f,
                "jobs of {} use {slots} slots, and their share is {entitled}: while others wait, slots go first to those who use less of theirs (`evoring quota`)",
                owner.as_deref().unwrap_or("the operators")
            ),
            Self::GangLeaves { gang, by, left_ms } => write!(
                f,
                "{gang} gives its slots to {}, who waits with less than its share: at its next checkpoint, at the latest in {}; it goes on from there later",
                if by.is_empty() { "the operators" } else { by },
                duration(*left_ms as f64)
            ),
            Self::SlowRank {
                gang,
                rank,
                member: Member { worker, slot },
                times,
            } => write!(
                f,
                "{gang}: the other ranks wait for rank {rank}, on slot {slot} of {worker}, which takes {times:.1} times as long for the same work: does something else run there? `evoring drain {worker}` takes it out"
            ),
            Self::Map {
                map,
                done,
                total,
                waiting,
                slots,
                others,
            } => {
                write!(f, "{map}: {done} of {total} are done, ")?;
                match others {
                    Some(BlockedMap {
                        held,
                        leases,
                        starts_in_ms,
                    }) => write!(
                        f,
                        "{waiting} wait for a slot: {held} slots train, {leases} evaluate for others; {}",
                        outlook(*starts_in_ms)
                    ),
                    None => write!(f, "{slots} slots work on it, {waiting} wait"),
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
            Some(GpuNeed { memory_mib: 0 }) => write!(f, " with a GPU")?,
            Some(GpuNeed { memory_mib }) => {
                write!(f, " with a GPU of {memory_mib} MiB or more")?;
            }
            None => {}
        }
        if present < needed {
            return write!(f, ", {present} present");
        }
        write!(
            f,
            ", {together} present together ({present} in all): the ranks of a gang must be of one \
             numerics class, and on one host or on several whose workers reach each other (`evoring join`, or \
             `evoring-worker --listen`)"
        )
    }
}

/// When something can begin, for people.
fn outlook(starts_in_ms: Option<f64>) -> String {
    match starts_in_ms {
        Some(ms) if ms < 1_000.0 => "it begins in a moment".to_owned(),
        Some(ms) => format!(
            "it can begin in about {} if nothing changes",
            duration(ms)
        ),
        None => "when it begins cannot be said: what runs or waits before it has not shown how long it takes".to_owned(),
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
