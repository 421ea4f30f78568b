//! Runs a user program on each rank of a gang, with the environment that `torchrun` provides.

use super::command::{command, launch};
use super::directory::ProgramDir;
use super::memory::MemoryLimit;
use super::process::{PollOutcome, Process};
use super::{notices, sandbox};
use crate::KernelError;
use crate::checkpoint::State;
use crate::device::{GpuUse, slot_gpu};
use crate::kernel::{BufferLayout, GangKernel, Kernel, Output, Run, Task, Work};
use crate::process_group::ProcessGroup;
use evoring_jobs::kinds::program::{self, TrainCall, TrainResult};
use evoring_protocol::Digest;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

/// Kernel that runs a user's distributed training program.
pub const TRAIN: Kernel = Kernel {
    name: program::TRAIN,
    run: Run::Gang(&Train),
    gpu: GpuUse::ByProgram,
};

/// Interval at which ranks exchange whether their user program is still running.
const ROUND: Duration = Duration::from_millis(500);
/// Environment variable that selects the visible GPUs.
const GPUS: &str = "CUDA_VISIBLE_DEVICES";
/// File in the program's directory to which PyTorch writes a rank's traceback.
const ERROR_FILE: &str = "error.json";
/// Maximum size of the traceback file that PyTorch writes for a failed rank, in bytes.
const ERROR_BYTES: u64 = 1 << 20;
/// Number of 32-bit words in a digest.
const WORDS: usize = 8;

struct Train;

/// One rank of a user training program.
struct ProgramTask {
    call: TrainCall,
    folder: ProgramDir,
    began: Instant,
    process: Option<Process>,
    /// Digest of rank 0's output archive, if any; set once all ranks have exited.
    files: Option<Option<Digest>>,
    packed: Option<PathBuf>,
    pack_as: PathBuf,
    log_lines: Vec<String>,
    rounds: u64,
}

impl GangKernel for Train {
    fn exchange(&self, work: &Work<'_>) -> Result<BufferLayout, KernelError> {
        let call: TrainCall = work.call()?;
        Ok(BufferLayout {
            shards: call.max_ranks.next_power_of_two(),
            values: 1,
        })
    }

    fn begin(&self, work: &Work<'_>, _: Option<State>) -> Result<Box<dyn Task>, KernelError> {
        let call: TrainCall = work.call()?;
        let contents = match call.has_folder {
            true => Some(work.input(0)?.0),
            false => None,
        };
        let folder = ProgramDir::new(&work.file("program")?, contents)?;
        Ok(Box::new(ProgramTask {
            began: Instant::now(),
            folder,
            pack_as: work.file("files.tar")?,
            call,
            process: None,
            files: None,
            packed: None,
            log_lines: Vec::new(),
            rounds: 0,
        }))
    }
}

impl ProgramTask {
    /// Agrees with other ranks on the world size and rendezvous address, then starts the program.
    fn start(&mut self, gang: &mut dyn ProcessGroup) -> Result<(), KernelError> {
        let rank = gang.rank();
        let (place, gpus) = (gang.place(), gpus_by_rank(gang)?);
        let ranks = gpus.len() as u32;
        let master = place.first.unwrap_or(Ipv4Addr::LOCALHOST.into());
        let mut port = [0.0];
        if rank == 0 {
            // Pick a new free port for each attempt, since the previous one may still be in use.
            let free = TcpListener::bind((master, 0)).and_then(|it| it.local_addr());
            let error = |error| KernelError::Program(format!("no port is free: {error}"));
            port = [f32::from(free.map_err(error)?.port())];
        }
        gang.broadcast(0, &mut port)
            .map_err(|lost| KernelError::lost(0, lost))?;
        let program = &self.call.program;
        let is_torchrun = |name: &String| name.ends_with("torchrun");
        let is_launcher = program.command.first().is_some_and(is_torchrun)
            || program
                .command
                .windows(2)
                .any(|pair| pair == ["-m", "torch.distributed.run"]);
        if is_launcher && place.local_rank > 0 {
            // The launcher starts all ranks on its host.
            return Ok(());
        }
        let port = port[0] as u16;
        let mut command = command(program, &self.folder, None)?;
        let numbers = [
            ("RANK", rank),
            ("WORLD_SIZE", ranks),
            ("LOCAL_RANK", place.local_rank),
            ("LOCAL_WORLD_SIZE", place.local_ranks),
            ("GROUP_RANK", place.host),
            ("GROUP_WORLD_SIZE", place.hosts),
            ("MASTER_PORT", port.into()),
            ("TORCHELASTIC_RESTART_COUNT", 0),
            ("TORCHELASTIC_MAX_RESTARTS", 0),
        ];
        let of_launcher = [
            ("PET_NNODES", place.hosts),
            ("PET_NPROC_PER_NODE", place.local_ranks),
            ("PET_NODE_RANK", place.host),
            ("PET_MASTER_PORT", port.into()),
        ];
        let numbers = if is_launcher {
            &of_launcher[..]
        } else {
            &numbers[..]
        };
        command
            .envs(
                numbers
                    .iter()
                    .map(|(name, number)| (name, number.to_string())),
            )
            .env("MASTER_ADDR", master.to_string())
            .env("PET_MASTER_ADDR", master.to_string())
            .env("TORCHELASTIC_RUN_ID", "evoring")
            .env("TORCHELASTIC_USE_AGENT_STORE", "False")
            .env(
                "TORCHELASTIC_ERROR_FILE",
                self.folder.root().join(ERROR_FILE),
            );
        let of_host = (rank - place.local_rank) as usize..;
        let of_host = &gpus[of_host][..place.local_ranks as usize];
        let different: BTreeSet<&String> = of_host.iter().collect();
        if different.len() < of_host.len() && !of_host[0].is_empty() {
            let message = "ranks share a GPU, which PyTorch and NCCL do not support: set `--gpu-slots` to at most the number of GPUs";
            return Err(KernelError::InvalidArgument(message.to_owned()));
        }
        match of_host.iter().any(String::is_empty) {
            // Without this, Accelerate runs independent single-process copies.
            true => command.env("ACCELERATE_USE_CPU", "true"),
            // Programs index the visible GPUs by LOCAL_RANK.
            false => command.env(GPUS, of_host.join(",")),
        };
        // Otherwise Gloo resolves the local hostname, which may be unreachable.
        let interface = match place.other {
            None => Some("lo".to_owned()),
            Some(other) => interface_towards(other),
        };
        command.envs(interface.map(|name| ("GLOO_SOCKET_IFNAME", name)));
        self.launch(command, if is_launcher { place.local_ranks } else { 1 })
    }

    /// Starts the training program, multiplying its memory limit by the `ranks` that it runs.
    fn launch(&mut self, command: Command, ranks: u32) -> Result<(), KernelError> {
        let program = &self.call.program;
        let memory = MemoryLimit::of(program, ranks);
        let mut process = launch(program, &self.folder, memory.as_ref(), command, false)?;
        self.log_lines.extend(notices(memory.as_deref()));
        process.close_input();
        self.process = Some(process);
        Ok(())
    }

    /// Fails if the program exceeded its time, memory or disk limit.
    fn check_limits(&self, rank: u32) -> Result<(), KernelError> {
        let Some(process) = &self.process else {
            return Ok(());
        };
        let timeout = self.call.program.timeout_ms.map(Duration::from_millis);
        if let Some(timeout) = timeout.filter(|timeout| self.began.elapsed() > *timeout) {
            let seconds = timeout.as_secs_f64();
            // Not retryable: another attempt would take as long.
            return Err(KernelError::InvalidArgument(format!(
                "rank {rank}: the program ran for more than {seconds} s, the job's `timeout`"
            )));
        }
        match process.excess_memory().or_else(|| self.folder.excess()) {
            Some(problem) => Err(KernelError::Program(format!("rank {rank}: {problem}"))),
            None => Ok(()),
        }
    }

    /// Waits on the training program for up to `ROUND`, collecting its output as log lines.
    fn poll(&mut self, rank: u32) -> Result<(), KernelError> {
        self.check_limits(rank)?;
        let began = Instant::now();
        while let Some(process) = &mut self.process
            && began.elapsed() < ROUND
        {
            let talking =
                |error| KernelError::Program(format!("I/O error on the program's pipes: {error}"));
            let waited = process
                .wait(ROUND.saturating_sub(began.elapsed()))
                .map_err(talking)?;
            self.log_lines.append(&mut process.take_stderr());
            while let Some(line) = process.line() {
                self.log_lines
                    .push(String::from_utf8_lossy(&line).into_owned());
            }
            if waited == PollOutcome::Running {
                continue;
            }
            let ended = self.process.take().map(Process::end);
            if let Some(ended) = ended.filter(|ended| !ended.is_success()) {
                let message = self.first_error().unwrap_or_else(|| ended.describe());
                return Err(KernelError::Program(format!("rank {rank}: {message}")));
            }
        }
        Ok(())
    }

    /// Reads the traceback written by `torch.distributed.elastic`'s `record`.
    fn first_error(&self) -> Option<String> {
        let text = self.folder.read(ERROR_FILE, ERROR_BYTES)?;
        let error: serde_json::Value = serde_json::from_slice(&text).ok()?;
        let message = &error["message"];
        let traceback = message["extraInfo"]["py_callstack"].as_str();
        traceback
            .or(message["message"].as_str())
            .or(message.as_str())
            .map(str::to_owned)
    }
}

/// Gathers each rank's CUDA device ID, which is empty for a rank without a GPU.
fn gpus_by_rank(gang: &mut dyn ProcessGroup) -> Result<Vec<String>, KernelError> {
    let own = std::env::var(GPUS).ok().filter(|_| slot_gpu().is_some());
    let bytes = own.unwrap_or_default().into_bytes();
    let mut told = vec![gang.rank() as f32];
    told.extend(bytes.into_iter().map(f32::from));
    let all = gang
        .gather(&vec![told; gang.shards().len()])
        .map_err(|lost| KernelError::lost(0, lost))?;
    let by_rank: BTreeMap<u32, String> = all
        .iter()
        .filter_map(|told| {
            let (rank, name) = told.split_first()?;
            let name = name.iter().map(|byte| char::from(*byte as u8));
            Some((*rank as u32, name.collect()))
        })
        .collect();
    Ok(by_rank.into_values().collect())
}

/// Returns the network interface that routes to `address`, from the IPv4 routing table.
fn interface_towards(address: IpAddr) -> Option<String> {
    let IpAddr::V4(address) = address else {
        return None;
    };
    let routes = std::fs::read_to_string("/proc/net/route").ok()?;
    route(&routes, address)
}

/// Returns the interface of the longest-prefix route to `address`, breaking ties by lowest metric.
fn route(routes: &str, address: Ipv4Addr) -> Option<String> {
    // The routing table prints addresses in native byte order.
    let address = u32::from_ne_bytes(address.octets());
    let route = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let number = |at: usize| u32::from_str_radix(fields.get(at)?, 16).ok();
        let (to, mask) = (number(1)?, number(7)?);
        let metric: u32 = fields.get(6)?.parse().ok()?;
        (address & mask == to).then(|| ((mask.count_ones(), Reverse(metric)), fields[0].to_owned()))
    };
    let routes = routes.lines().skip(1).filter_map(route);
    routes.max_by_key(|(order, _)| *order).map(|(_, name)| name)
}

impl Task for ProgramTask {
    fn steps(&self) -> u64 {
        // The step count is unknown until the program exits.
        match self.files {
            Some(_) => self.rounds,
            None => 0,
        }
    }

    fn checkpoint_steps(&self) -> u64 {
        // The program manages its own checkpoints.
        u64::MAX
    }

    fn state(&self) -> Result<State, KernelError> {
        Ok(State::default())
    }

    fn step(
        &mut self,
        number: u64,
        gang: &mut dyn ProcessGroup,
    ) -> Result<Vec<(&'static str, f64)>, KernelError> {
        if number == 0 {
            self.start(gang)?;
        }
        self.poll(gang.rank())?;
        self.rounds = number + 1;
        let lost = |lost| KernelError::lost(number, lost);
        let runs = f32::from(u8::from(self.process.is_some()));
        let all = gang
            .gather(&vec![vec![runs]; gang.shards().len()])
            .map_err(lost)?;
        if all.iter().flatten().any(|runs| *runs > 0.0) {
            return Ok(Vec::new());
        }
        // All ranks return the digest of rank 0's output.
        let mut words = [0.0; WORDS + 1];
        if gang.rank() == 0
            && let Some((path, digest)) = self.folder.pack(&self.pack_as)?
        {
            words[0] = 1.0;
            for (word, bytes) in words[1..].iter_mut().zip(digest.0.chunks_exact(4)) {
                *word =
                    f32::from_bits(u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]));
            }
            self.packed = Some(path);
        }
        gang.broadcast(0, &mut words).map_err(lost)?;
        let bytes = words[1..]
            .iter()
            .flat_map(|word| word.to_bits().to_le_bytes());
        let mut digest = Digest([0; 32]);
        digest
            .0
            .iter_mut()
            .zip(bytes)
            .for_each(|(to, byte)| *to = byte);
        self.files = Some((words[0] > 0.0).then_some(digest));
        Ok(Vec::new())
    }

    fn take_logs(&mut self) -> Vec<String> {
        std::mem::take(&mut self.log_lines)
    }

    fn finish(mut self: Box<Self>, _: &Work<'_>) -> Result<Output, KernelError> {
        let result = TrainResult {
            files: self.files.flatten(),
        };
        Ok(Output {
            files: self.packed.take().into_iter().collect(),
            ..Output::of(&result)
        })
    }
}

impl Drop for ProgramTask {
    fn drop(&mut self) {
        if let Some(process) = self.process.take() {
            process.stop(sandbox::is_active());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Interface lookup picks the longest-prefix route and falls back to the default route.
    #[test]
    fn interfaces() {
        let routes = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
                      eth0\t00000000\t0101A8C0\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
                      ib0\t0000090A\t00000000\t0001\t0\t0\t5\t0000FFFF\t0\t0\t0\n\
                      wlan0\t0000090A\t00000000\t0001\t0\t0\t600\t0000FFFF\t0\t0\t0\n";
        let towards = |address: [u8; 4]| route(routes, address.into());
        assert_eq!(towards([10, 9, 0, 2]).as_deref(), Some("ib0"));
        assert_eq!(towards([8, 8, 8, 8]).as_deref(), Some("eth0"));
        assert_eq!(route("", Ipv4Addr::LOCALHOST), None);
    }
}
