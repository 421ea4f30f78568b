//! All-reduce between GPUs using NCCL: over NVLink within a host and, where available, RDMA between
//! hosts, unencrypted. All other communication between ranks, including the communicator ID, uses
//! the regular collectives.
//!
//! The result depends on the world size and on the algorithm that NCCL selects, so GPU training is
//! not bitwise reproducible.

use cudarc::driver::{CudaContext, CudaSlice, CudaStream, DriverError};
use cudarc::nccl::{Comm, Id, ReduceOp, result::NcclError};
use evoring_executor::GpuAllReduce;
use evoring_protocol::tree::tree_sum;
use evoring_protocol::work::FailureCause;
use evoring_runtime::process_group::{ProcessGroup, ProcessGroupError, RankTopology};
use evoring_torch::device::device;
use std::ffi::c_char;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Minimum buffer length for NCCL; smaller buffers are reduced faster on the CPU.
const MIN_VALUES: usize = 1 << 16;
/// Size of an NCCL communicator ID, in bytes.
const ID_BYTES: usize = 128;
/// Polling interval for all-reduce completion; a fraction of a typical all-reduce.
const POLL_INTERVAL: Duration = Duration::from_micros(20);

/// A process group that uses NCCL for all-reduce.
pub struct NcclGang {
    inner: Box<dyn ProcessGroup>,
    comm: Comm,
    stream: Arc<CudaStream>,
    /// Host-memory gradient buffer of each local shard.
    parts: Vec<Vec<f32>>,
    sum: Vec<f32>,
    on_gpu: CudaSlice<f32>,
    stop: Arc<AtomicBool>,
}

/// The NCCL implementation of [`GpuAllReduce`].
pub struct Nccl;

impl GpuAllReduce for Nccl {
    /// Returns whether a gang uses NCCL: it must have several ranks on GPUs and a large enough
    /// buffer.
    fn is_used(&self, ranks: u32, values: usize) -> bool {
        // The NCCL library ships with CUDA builds of libtorch.
        device().is_cuda() && ranks > 1 && values >= MIN_VALUES
    }

    /// Wraps `inner` so that all-reduce uses NCCL.
    ///
    /// # Errors
    /// Returns an error if a rank is lost or NCCL initialization fails.
    fn join(
        &self,
        mut inner: Box<dyn ProcessGroup>,
        ranks: u32,
        values: usize,
        stop: &Arc<AtomicBool>,
    ) -> Result<Box<dyn ProcessGroup>, ProcessGroupError> {
        let mut id = [0.0; ID_BYTES];
        if inner.rank() == 0 {
            let made = Id::new().map_err(|error| failed(&error))?;
            id = made.internal().map(|byte| f32::from(byte.cast_unsigned()));
        }
        inner.broadcast(0, &mut id)?;
        let id = Id::uninit(id.map(|byte| (byte as u8).cast_signed() as c_char));
        let gang = NcclGang::new(inner, ranks, values, id, stop);
        Ok(Box::new(gang.map_err(|error| failed(&error))?))
    }
}

/// Converts a GPU error to a retryable failure, since it may be transient.
fn failed(error: &dyn std::fmt::Debug) -> ProcessGroupError {
    ProcessGroupError {
        message: format!(
            "NCCL: {error:?} (set NCCL_DEBUG=WARN in the worker's environment for details)"
        ),
        cause: FailureCause::Failed,
    }
}

/// A CUDA driver or NCCL error.
#[derive(Debug)]
enum GpuError {
    Driver(#[expect(dead_code, reason = "shown by Debug")] DriverError),
    Nccl(#[expect(dead_code, reason = "shown by Debug")] cudarc::nccl::sys::ncclResult_t),
}

impl From<DriverError> for GpuError {
    fn from(error: DriverError) -> Self {
        Self::Driver(error)
    }
}

impl From<NcclError> for GpuError {
    fn from(error: NcclError) -> Self {
        Self::Nccl(error.0)
    }
}

impl NcclGang {
    fn new(
        inner: Box<dyn ProcessGroup>,
        ranks: u32,
        values: usize,
        id: Id,
        stop: &Arc<AtomicBool>,
    ) -> Result<Self, GpuError> {
        // Device 0 is the only GPU visible to this process. The context is shared with libtorch.
        let stream = CudaContext::new(0)?.new_stream()?;
        Ok(Self {
            comm: Comm::from_rank(
                Arc::clone(&stream),
                inner.rank() as usize,
                ranks as usize,
                id,
            )?,
            parts: vec![vec![0.0; values]; inner.shards().len()],
            sum: vec![0.0; values],
            on_gpu: stream.alloc_zeros(values)?,
            stop: Arc::clone(stop),
            stream,
            inner,
        })
    }

    /// Runs the all-reduce. Returns `false` if stopped, as when a rank is lost and the operation
    /// can never complete.
    fn reduce_on_gpu(&mut self) -> Result<bool, GpuError> {
        let parts: Vec<&[f32]> = self.parts.iter().map(Vec::as_slice).collect();
        tree_sum(&parts, 0..self.sum.len(), &mut self.sum);
        self.stream.memcpy_htod(&self.sum, &mut self.on_gpu)?;
        self.comm
            .all_reduce_in_place(&mut self.on_gpu, &ReduceOp::Sum)?;
        let end = self.stream.record_event(None)?;
        while !end.try_is_complete()? {
            if self.stop.load(Ordering::Relaxed) {
                return Ok(false);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        self.stream.memcpy_dtoh(&self.on_gpu, &mut self.sum)?;
        self.stream.synchronize()?;
        Ok(true)
    }
}

impl ProcessGroup for NcclGang {
    fn rank(&self) -> u32 {
        self.inner.rank()
    }

    fn place(&self) -> RankTopology {
        self.inner.place()
    }

    fn shards(&self) -> Range<u32> {
        self.inner.shards()
    }

    fn shard_count(&self) -> u32 {
        self.inner.shard_count()
    }

    fn shard_buffer(&mut self, shard: u32) -> &mut [f32] {
        &mut self.parts[(shard - self.inner.shards().start) as usize]
    }

    fn all_reduce(&mut self) -> Result<&[f32], ProcessGroupError> {
        match self.reduce_on_gpu() {
            Ok(true) => Ok(&self.sum),
            Ok(false) => Err(ProcessGroupError {
                message: "stop requested during all-reduce".to_owned(),
                cause: FailureCause::Lost,
            }),
            Err(error) => Err(failed(&error)),
        }
    }

    fn gather(&mut self, own: &[Vec<f32>]) -> Result<Vec<Vec<f32>>, ProcessGroupError> {
        self.inner.gather(own)
    }

    fn broadcast(&mut self, from: u32, values: &mut [f32]) -> Result<(), ProcessGroupError> {
        self.inner.broadcast(from, values)
    }
}
