//! Samples executor CPU and memory usage, GPU usage and certificate expiry for the worker's
//! metrics.

use super::gpus::GpuMeter;
use super::metrics::Metrics;
use evoring_protocol::transport::{CERTIFICATE_FILE, CERTIFICATE_LIFETIME};
use procfs::process::Process;
use procfs::{WithCurrentSystemInfo as _, ticks_per_second};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

/// Interval between samples of CPU, memory and GPU usage.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// Periodic sampler of resource usage.
#[derive(Debug)]
pub(super) struct UsageSampler {
    next: Instant,
    certificate: PathBuf,
    gpus: Option<GpuMeter>,
    /// PID and CPU seconds of each slot's executor at the previous sample.
    last: Vec<(u32, f64)>,
}

impl UsageSampler {
    /// Creates a resource usage sampler; `identity` is the directory of the worker's certificate.
    pub(super) fn new(identity: &Path, has_gpus: bool) -> Self {
        Self {
            next: Instant::now(),
            certificate: identity.join(CERTIFICATE_FILE),
            gpus: has_gpus.then(GpuMeter::new).flatten(),
            last: Vec::new(),
        }
    }

    /// Updates the resource usage metrics if a sample is due. `executors` yields PIDs by slot.
    pub(super) fn update_metrics(
        &mut self,
        metrics: &Metrics,
        executors: impl Iterator<Item = Option<u32>>,
    ) {
        if Instant::now() < self.next {
            return;
        }
        self.next = Instant::now() + SAMPLE_INTERVAL;
        for (slot, process) in executors.enumerate() {
            let used = process.and_then(|process| Some((process, process_usage(process)?)));
            let label = [slot.to_string()];
            let memory = used.map_or(0, |(_, (bytes, _))| bytes);
            let memory = i64::try_from(memory).unwrap_or(i64::MAX);
            metrics.memory.with_label_values(&label).set(memory);
            self.last.resize(self.last.len().max(slot + 1), (0, 0.0));
            if let Some((process, (_, seconds))) = used {
                let before = match self.last[slot] {
                    (known, before) if known == process => before,
                    _ => 0.0,
                };
                let more = (seconds - before).max(0.0);
                metrics.cpu_seconds.with_label_values(&label).inc_by(more);
                self.last[slot] = (process, seconds);
            }
        }
        for (gpu, busy, bytes) in self.gpus.iter().flat_map(GpuMeter::read) {
            metrics.gpu_busy.with_label_values(&[&gpu]).set(busy);
            let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
            metrics.gpu_memory.with_label_values(&[&gpu]).set(bytes);
        }
        let made = std::fs::metadata(&self.certificate).and_then(|file| file.modified());
        if let Ok(made) = made {
            let ends = (made + CERTIFICATE_LIFETIME).duration_since(UNIX_EPOCH);
            let ends = ends.unwrap_or_default().as_secs_f64();
            metrics.certificate_expiry.set(ends);
        }
    }
}

/// Returns the resident memory in bytes and the CPU time in seconds of a process, if it still
/// exists.
fn process_usage(process: u32) -> Option<(u64, f64)> {
    let stat = Process::new(i32::try_from(process).ok()?)
        .ok()?
        .stat()
        .ok()?;
    // Child processes count once they have exited.
    let programs = (stat.cutime + stat.cstime).max(0).cast_unsigned();
    let ticks = stat.utime + stat.stime + programs;
    Some((
        stat.rss_bytes().get(),
        ticks as f64 / ticks_per_second() as f64,
    ))
}
