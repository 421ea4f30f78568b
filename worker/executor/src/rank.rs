//! Runs one rank of a gang.

use crate::backend::Backend;
use crate::compute_time::{ComputeTimer, TimedGang};
use crate::outbox::Outbox;
use crate::panic;
use crate::scratch::clean;
use evoring_protocol::Step;
use evoring_protocol::executor::ExecutorReport;
use evoring_protocol::limits::{INPUTS, PROGRESS_VALUES, RESULT_BYTES};
use evoring_protocol::tree::shards_of;
use evoring_protocol::work::{
    Assignment, COMMUNICATION_PERCENT, FailureCause, GangHost, Progress, SHARD_MS, WorkError,
};
use evoring_runtime::KernelError;
use evoring_runtime::kernel::{BufferLayout, Output, Work, gang_kernel};
use evoring_runtime::process_group::{
    ProcessGroup, ProcessGroupError, RankTopology, SingleProcess,
};
use evoring_runtime::step_loop::{self, Observer, RetainedState};
use evoring_worker::collective::hosts::{GangHosts, MultiHostCollective};
use evoring_worker::collective::shm::{Settings, ShmCollective};
use evoring_worker::collective::{Collective, CollectiveError};
use evoring_worker::text::truncate_error;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Minimum interval between progress reports; 5 Hz is enough for display.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Disk space to leave free for other writers, in bytes.
const SPARE_BYTES: u64 = 1 << 20;
/// Polling interval while waiting for free disk space.
const DISK_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A rank's position in its training gang, and the details needed to connect to its peers.
#[derive(Debug, Clone, Copy)]
pub struct Member<'a> {
    /// Rank of this process, in `0..world_size`.
    pub rank: u32,
    /// Number of ranks in the gang.
    pub world_size: u32,
    /// Secret with which the gang's ranks find and authenticate each other.
    pub secret: [u8; 32],
    /// Hosts of the gang in rank order; empty for a single-host gang.
    pub hosts: &'a [GangHost],
    /// Name of the socket at which the local agent relays connections to the gang's other hosts.
    pub links: &'a str,
}

/// A task that runs one rank of a gang.
#[derive(Debug, Clone, Copy)]
pub struct RankTask<'a> {
    /// Task ID assigned by the agent.
    pub task: u64,
    /// Coordinator's description of the work, naming its job, gang and job stage.
    pub assignment: &'a Assignment,
    /// Kernel, payload and inputs to run.
    pub work: Work<'a>,
    /// Rank index, world size and rendezvous details needed to join the gang.
    pub member: Member<'a>,
    /// Step and path of the checkpoint to resume from.
    pub resume: Option<&'a (Step, PathBuf)>,
}

/// Runs a training rank and reports its result to the agent, or returns the kernel's panic message.
/// `kept` holds in-memory training state from before the gang restarted.
pub fn run(
    piece: RankTask<'_>,
    backend: Backend,
    scratch: &Path,
    outbox: &Outbox,
    kept: &mut Option<RetainedState>,
    stop: &Arc<AtomicBool>,
) -> Result<(), String> {
    let RankTask {
        task,
        member,
        assignment,
        work,
        ..
    } = piece;
    let mut reporter = Reporter::new(task, outbox, stop);
    let result = panic::catch(|| train(piece, backend, kept, &mut reporter));
    let (result, panicked) = match result {
        Ok(result) => (result, Ok(())),
        Err(message) => {
            let error = WorkError {
                message: format!("panic: {message}"),
                cause: FailureCause::Failed,
            };
            (Err(error), Err(message))
        }
    };
    let mut kept = reporter.files;
    kept.extend(
        result
            .iter()
            .flat_map(|output| output.files.iter().cloned()),
    );
    // Clean up before reporting completion, so that the agent finds only the reported files.
    clean(scratch, std::iter::once(work.scratch.to_owned()), &kept);
    match result {
        Ok(Output { value, files }) => {
            outbox.report(ExecutorReport::RankFinished {
                task,
                result: value,
                blobs: files,
            });
        }
        Err(error) => {
            let place = format!(
                "job {}: {}: rank {} of {}",
                assignment.job, assignment.stage, member.rank, member.world_size
            );
            let error = truncate_error(WorkError {
                message: format!("{place}: {}", error.message),
                cause: error.cause,
            });
            eprintln!("executor: {}", error.message);
            if panicked.is_err() {
                outbox.report(ExecutorReport::Panicked { task });
            }
            outbox.report(ExecutorReport::RankFailed { task, error });
        }
    }
    panicked
}

fn train(
    piece: RankTask<'_>,
    backend: Backend,
    kept: &mut Option<RetainedState>,
    reporter: &mut Reporter<'_>,
) -> Result<Output, WorkError> {
    let fail = |error: KernelError| WorkError::from(&error);
    let RankTask { work, member, .. } = piece;
    let kernel = gang_kernel(backend.kernels, work.kernel).map_err(fail)?;
    let exchange = kernel.exchange(&work).map_err(fail)?;
    reporter.outbox.report(ExecutorReport::Log {
        task: piece.task,
        line: starting(piece),
    });
    let mut gang = gang(exchange, member, reporter.stop)?;
    if let Some(nccl) = backend.gpu_all_reduce
        && nccl.is_used(member.world_size, exchange.values)
    {
        let joined = nccl.join(gang, member.world_size, exchange.values, reporter.stop);
        gang = joined.map_err(|lost| fail(KernelError::lost(0, lost)))?;
        reporter.log(format!("rank {} uses NCCL for all-reduce", member.rank));
    }
    let (mut gang, own_time) = TimedGang::new(gang);
    reporter.compute_timer = (member.world_size > 1).then_some(own_time);
    let resume = piece.resume.map(|(step, path)| (step.0, path.as_path()));
    let output = step_loop::run(kernel, &work, resume, kept, &mut gang, reporter).map_err(fail)?;
    reporter.flush_progress();
    let (bytes, files) = (output.value.len(), output.files.len());
    if bytes > RESULT_BYTES || files > INPUTS {
        let message = format!(
            "result too large: {bytes} bytes and {files} files (limits: {RESULT_BYTES} bytes, {INPUTS} files)"
        );
        return Err(WorkError {
            message,
            cause: FailureCause::Permanent,
        });
    }
    // All ranks wrote the same bytes; one copy is enough.
    let files = if member.rank == 0 {
        output.files
    } else {
        Vec::new()
    };
    Ok(Output { files, ..output })
}

fn starting(piece: RankTask<'_>) -> String {
    let RankTask {
        member,
        assignment,
        resume,
        ..
    } = piece;
    let step = resume.map_or(0, |(step, _)| step.0);
    format!(
        "{}: rank {} of {} starts at step {step}",
        assignment.stage, member.rank, member.world_size
    )
}

/// Joins the gang using the backend that fits its layout: single process, shared memory or
/// multi-host.
fn gang(
    BufferLayout { shards, values }: BufferLayout,
    member: Member<'_>,
    stop: &Arc<AtomicBool>,
) -> Result<Box<dyn ProcessGroup>, WorkError> {
    // A gang of one needs no shared memory.
    if member.world_size == 1 && member.rank == 0 && shards.is_power_of_two() {
        return Ok(Box::new(SingleProcess::new(shards, values)));
    }
    let settings = Settings {
        rank: member.rank,
        world_size: member.world_size,
        stop: stop.clone(),
        ..Settings::new(shards, values, member.secret)
    };
    let failed = |error: CollectiveError| WorkError {
        cause: cause_of(&error),
        message: error.to_string(),
    };
    let place = place(member);
    if member.hosts.is_empty() {
        let collective = ShmCollective::join(&settings).map_err(failed)?;
        return Ok(Box::new(RankGang {
            collective,
            shards,
            place,
        }));
    }
    let hosts = GangHosts {
        ranks: member.hosts.iter().map(|host| host.ranks).collect(),
        links: member.links.to_owned(),
    };
    let collective = MultiHostCollective::join(&settings, &hosts).map_err(failed)?;
    Ok(Box::new(RankGang {
        collective,
        shards,
        place,
    }))
}

/// Returns the position of this rank within the hosts of its gang.
fn place(member: Member<'_>) -> RankTopology {
    let mut start = 0;
    for (host, of_host) in (0u32..).zip(member.hosts) {
        if member.rank < start + of_host.ranks {
            let address = |host: usize| member.hosts.get(host).map(|host| host.address.ip());
            return RankTopology {
                host,
                hosts: member.hosts.len() as u32,
                local_rank: member.rank - start,
                local_ranks: of_host.ranks,
                first: address(0),
                other: address(usize::from(host == 0)),
            };
        }
        start += of_host.ranks;
    }
    RankTopology {
        local_rank: member.rank,
        local_ranks: member.world_size,
        ..RankTopology::default()
    }
}

/// Classifies a failed collective operation as a retryable loss or a permanent failure.
fn cause_of(error: &CollectiveError) -> FailureCause {
    if error.can_retry() {
        FailureCause::Lost
    } else {
        FailureCause::Permanent
    }
}

fn lost(error: CollectiveError) -> ProcessGroupError {
    ProcessGroupError {
        cause: cause_of(&error),
        message: error.to_string(),
    }
}

/// Adapts the collective backend `C` to the process group interface that kernels use.
struct RankGang<C> {
    collective: C,
    shards: u32,
    place: RankTopology,
}

impl<C: Collective> ProcessGroup for RankGang<C> {
    fn place(&self) -> RankTopology {
        self.place
    }

    fn rank(&self) -> u32 {
        self.collective.rank()
    }

    fn shards(&self) -> Range<u32> {
        self.collective.shards()
    }

    fn shard_count(&self) -> u32 {
        self.shards
    }

    fn shard_buffer(&mut self, shard: u32) -> &mut [f32] {
        self.collective.shard_buffer(shard)
    }

    fn all_reduce(&mut self) -> Result<&[f32], ProcessGroupError> {
        self.collective.all_reduce().map_err(lost)
    }

    fn gather(&mut self, own: &[Vec<f32>]) -> Result<Vec<Vec<f32>>, ProcessGroupError> {
        let (ranks, shards) = (self.collective.world_size(), self.shards);
        let of_rank = |rank| shards_of(rank, ranks, shards);
        let most = (0..ranks).map(|rank| of_rank(rank).len()).max();
        let most = most.unwrap_or_default();
        // Gather the lengths first, bit-cast to `f32`. A rank has at most `most` shards.
        let mut lengths = vec![0.0; most];
        for (length, values) in lengths.iter_mut().zip(own) {
            *length = f32::from_bits(values.len() as u32);
        }
        let mut all = vec![0.0; most * ranks as usize];
        self.collective
            .all_gather(&lengths, &mut all)
            .map_err(lost)?;
        let lengths: Vec<Vec<usize>> = (0..ranks)
            .map(|rank| {
                let of_rank = of_rank(rank).len();
                let lengths = &all[rank as usize * most..][..of_rank];
                lengths
                    .iter()
                    .map(|length| length.to_bits() as usize)
                    .collect()
            })
            .collect();
        // Then gather each rank's concatenated values.
        let longest = lengths.iter().map(|lengths| lengths.iter().sum()).max();
        let longest: usize = longest.unwrap_or_default();
        let mut values = own.concat();
        values.resize(longest, 0.0);
        let mut all = vec![0.0; longest * ranks as usize];
        self.collective
            .all_gather(&values, &mut all)
            .map_err(lost)?;
        let mut gathered = Vec::with_capacity(shards as usize);
        for (rank, lengths) in lengths.iter().enumerate() {
            let mut rest = &all[rank * longest..][..longest];
            for &length in lengths {
                let (values, behind) = rest.split_at(length);
                gathered.push(values.to_vec());
                rest = behind;
            }
        }
        Ok(gathered)
    }

    fn broadcast(&mut self, from: u32, values: &mut [f32]) -> Result<(), ProcessGroupError> {
        self.collective.broadcast(from, values).map_err(lost)
    }
}

/// Forwards training progress, logs and checkpoints to the agent.
struct Reporter<'a> {
    task: u64,
    outbox: &'a Outbox,
    stop: &'a Arc<AtomicBool>,
    /// Time of the last progress report.
    last_report: Option<Instant>,
    /// Unreported progress: the latest step, with the sum and sample count of each metric since the
    /// last report.
    pending: Option<(Progress, Vec<u32>)>,
    /// Compute timer; set only if the gang has more than one rank.
    compute_timer: Option<ComputeTimer>,
    /// Checkpoint files already reported to the agent, which scratch cleanup must not delete.
    files: Vec<PathBuf>,
}

impl<'a> Reporter<'a> {
    fn new(task: u64, outbox: &'a Outbox, stop: &'a Arc<AtomicBool>) -> Self {
        Self {
            task,
            outbox,
            stop,
            last_report: None,
            pending: None,
            compute_timer: None,
            files: Vec::new(),
        }
    }

    /// Sends accumulated training progress to the agent, averaging each metric since the last
    /// report.
    fn flush_progress(&mut self) {
        if let Some((mut progress, counts)) = self.pending.take() {
            for ((_, value), count) in progress.values.iter_mut().zip(counts) {
                *value /= f64::from(count);
            }
            let own_time = self.compute_timer.as_mut();
            if let Some((shard_ms, exchanged)) =
                own_time.and_then(|time| time.measure(progress.done))
                && progress.values.len() + 1 < PROGRESS_VALUES
            {
                progress.values.push((SHARD_MS.to_owned(), shard_ms));
                progress
                    .values
                    .push((COMMUNICATION_PERCENT.to_owned(), exchanged));
            }
            self.outbox.report(ExecutorReport::Progress {
                task: self.task,
                progress,
            });
            self.last_report = Some(Instant::now());
        }
    }
}

impl Observer for Reporter<'_> {
    fn progress(&mut self, progress: Progress) {
        let is_last = progress.done >= progress.total;
        let (open, counts) = self.pending.get_or_insert_default();
        (open.done, open.total) = (progress.done, progress.total);
        // A step may report only some of the metrics.
        for (name, value) in progress.values {
            match open.values.iter().position(|(known, _)| *known == name) {
                Some(at) => {
                    open.values[at].1 += value;
                    counts[at] += 1;
                }
                None => {
                    open.values.push((name, value));
                    counts.push(1);
                }
            }
        }
        if is_last
            || self
                .last_report
                .is_none_or(|told| told.elapsed() >= PROGRESS_INTERVAL)
        {
            self.flush_progress();
        }
    }

    fn wait_for_space(&mut self, path: &Path, bytes: u64) -> bool {
        let wanted = bytes + SPARE_BYTES;
        let mut is_told = false;
        // If `statvfs` fails, proceed and let the write report any error.
        while let Ok(disk) = rustix::fs::statvfs(path.parent().unwrap_or(path)) {
            let free = disk.f_bavail.saturating_mul(disk.f_frsize);
            if free >= wanted {
                break;
            }
            if self.should_stop() {
                return false;
            }
            if !std::mem::replace(&mut is_told, true) {
                let path = path.display();
                let line = format!(
                    "the disk is full: {path} needs {wanted} bytes, {free} are free; training is paused until space is available"
                );
                let task = self.task;
                self.outbox.report(ExecutorReport::Log { task, line });
            }
            std::thread::sleep(DISK_POLL_INTERVAL);
        }
        true
    }

    fn checkpoint(&mut self, step: u64, path: &Path) -> Result<(), KernelError> {
        self.files.push(path.to_owned());
        let (task, step, path) = (self.task, Step(step), path.to_owned());
        self.outbox
            .report(ExecutorReport::Checkpoint { task, step, path });
        Ok(())
    }

    fn should_stop(&self) -> bool {
        self.stop.load(Ordering::Acquire)
    }

    fn log(&mut self, line: String) {
        let task = self.task;
        self.outbox.report(ExecutorReport::Log { task, line });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For any world size, every rank gathers variable-length values in shard order and receives a
    /// broadcast. Ranks are threads; shard `s` of 8 contributes `s % 3` values.
    #[test]
    fn shards_are_gathered_in_their_order() {
        let values = |shard: u32| vec![shard as f32; shard as usize % 3];
        let expected: Vec<Vec<f32>> = (0..8).map(values).collect();
        for world_size in 1..=5 {
            let run = |rank: u32| {
                let member = Member {
                    rank,
                    world_size,
                    secret: [world_size as u8; 32],
                    hosts: &[],
                    links: "",
                };
                let exchange = BufferLayout {
                    shards: 8,
                    values: 3,
                };
                let mut gang = gang(exchange, member, &Arc::default()).unwrap();
                let own: Vec<Vec<f32>> = gang.shards().map(values).collect();
                let gathered = gang.gather(&own).unwrap();
                let mut named = [rank as f32; 5];
                gang.broadcast(world_size - 1, &mut named).unwrap();
                (gathered, named)
            };
            std::thread::scope(|scope| {
                let ranks: Vec<_> = (0..world_size)
                    .map(|rank| scope.spawn(move || run(rank)))
                    .collect();
                for rank in ranks {
                    let (gathered, named) = rank.join().unwrap();
                    assert_eq!(gathered, expected, "{world_size} ranks");
                    assert_eq!(named, [(world_size - 1) as f32; 5]);
                }
            });
        }
    }

    /// A mismatch between ranks is a permanent failure, whereas a lost rank is retryable.
    #[test]
    fn mismatched_all_reduce_is_final() {
        let gone = CollectiveError::Aborted {
            reason: "rank 0 is gone".to_owned(),
        };
        let refused = CollectiveError::Refused("another length".to_owned());
        for (error, expected) in [
            (gone, FailureCause::Lost),
            (refused, FailureCause::Permanent),
        ] {
            let error = WorkError::from(&KernelError::lost(3, lost(error)));
            assert_eq!(error.cause, expected, "{error}");
        }
    }
}
