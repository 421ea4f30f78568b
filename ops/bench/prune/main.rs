//! How much faster a fitness evaluation is than running the masked full net (`make bench-prune`).
//!
//! Runs a job file's driver up to the end of its search, with the real kernels in this process, on
//! one thread. Every chromosome that the job evaluates is timed once (the cluster answers repeated
//! ones from its cache); beside it the full net with masks, by libtorch, at the fastest of four
//! batches. The result is the sum of the second over the sum of the first.
//!
//! ```text
//! cargo bench -p evoring-torch --bench prune -- [JOB.toml] [--all]
//! ```
//! The masked net multiplies the same numbers whatever the chromosome is, so a few chromosomes of
//! each map stand for the others; `--all` times every one (several minutes). Times are of the
//! processor, not of the wall, so other programs disturb little. The training of the full net takes
//! minutes and is kept below the target folder.

mod clock;
mod masked_net;

use clock::Clock;
use evoring_jobs::calls::{decode, encode};
use evoring_jobs::driver::{Call, DriverAction};
use evoring_jobs::evolution::Chromosome;
use evoring_jobs::kinds::prune::calls::{EVALUATE, PruneEvaluateCall};
use evoring_protocol::work::Progress;
use evoring_torch::data::prepare;
use evoring_torch::local::{Local, MapResults, Runner, drive, enter_executor_environment};
use evoring_torch::nn::weights::{Weights, float_values};
use evoring_torch::prune::engine::Engine;
use masked_net::MaskedNet;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::error::Error;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

/// Job whose chromosomes are timed.
const EXAMPLE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../examples/prune-fashion.toml"
);
/// Number of chromosomes per map on which the masked network is timed.
const SAMPLE: usize = 2;
/// Required speedup.
const GOAL: f64 = 6.0;

/// Accumulated times in milliseconds and multiplications in millions.
#[derive(Debug, Clone, Copy, Default)]
struct Sums {
    chromosomes: usize,
    ours: f64,
    plain: f64,
    channels_last: f64,
    /// Multiplications that the pruned networks would need.
    small: f64,
    /// Multiplications actually performed, excluding those reused from other chromosomes.
    made: f64,
}

impl Sums {
    fn add(&mut self, other: &Self) {
        self.chromosomes += other.chromosomes;
        self.ours += other.ours;
        self.plain += other.plain;
        self.channels_last += other.channels_last;
        self.small += other.small;
        self.made += other.made;
    }

    /// Prints one table row. `rate` is the peak throughput in millions of multiplications per
    /// millisecond.
    fn print(&self, name: &str, rate: f64) {
        let each = |value: f64| value / self.chromosomes.max(1) as f64;
        println!(
            "{name:<34} {:>5} {:>9.2} {:>9.1} {:>9.1} {:>8.1} {:>8.1} {:>7.0}% {:>7.0}%",
            self.chromosomes,
            each(self.ours),
            each(self.plain),
            self.plain / self.ours,
            self.channels_last / self.ours,
            self.plain / (self.made / rate),
            100.0 * self.made / self.small,
            100.0 * self.made / rate / self.ours,
        );
    }
}

/// The implementations that are compared on one data split.
struct Bench {
    engine: Engine,
    plain: MaskedNet,
    channels_last: MaskedNet,
}

/// A job runner that times the evaluations of the search.
struct Timer {
    local: Local,
    is_all: bool,
    benches: BTreeMap<Vec<u8>, Bench>,
    known: BTreeMap<Vec<u8>, Vec<u8>>,
    total: Sums,
    /// Peak throughput of the CPU in millions of multiplications per millisecond.
    rate: f64,
}

fn main() -> Result<(), Box<dyn Error>> {
    enter_executor_environment()?;
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let file = arguments
        .iter()
        .find(|argument| !argument.starts_with("--"));
    let file = file.map_or(EXAMPLE, String::as_str);
    let mut driver = evoring_jobs::job_file::parse(file, &std::fs::read_to_string(file)?)?.driver;
    let mut timer = Timer {
        local: Local::new(&target_dir()?, print)?,
        is_all: arguments.iter().any(|argument| argument == "--all"),
        benches: BTreeMap::new(),
        known: BTreeMap::new(),
        total: Sums::default(),
        rate: clock::multiplications_per_millisecond() / 1e6,
    };
    println!(
        "one thread; peak {:.1} billion multiplications per second",
        timer.rate
    );
    println!(
        "{:<34} {:>5} {:>9} {:>9} {:>9} {:>8} {:>8} {:>8} {:>8}",
        "", "new", "ours ms", "masked ms", "ratio", "(ch.l.)", "limit", "made", "of peak"
    );
    match drive(&mut driver, &mut timer)? {
        ControlFlow::Break(()) => timer.finish(),
        ControlFlow::Continue(()) => Err("the job ended before its search did".into()),
    }
}

fn print(progress: &Progress) {
    let (step, steps) = (progress.done, progress.total);
    if step.is_multiple_of(500) {
        eprintln!("training the full network: step {step} of {steps}");
    }
}

/// Returns `bench-prune` in the Cargo target directory that contains this executable.
fn target_dir() -> Result<PathBuf, Box<dyn Error>> {
    let program = std::env::current_exe()?;
    Ok(program
        .ancestors()
        .nth(3)
        .ok_or("the executable is not in a Cargo target directory")?
        .join("bench-prune"))
}

impl Runner for Timer {
    type Error = Box<dyn Error>;

    fn gang(&mut self, _: &str, call: &Call) -> Result<Vec<u8>, Self::Error> {
        Ok(self.local.gang(call)?)
    }

    fn map(
        &mut self,
        title: &str,
        call: &Call,
        items: &[Vec<u8>],
        reuse: bool,
    ) -> Result<MapResults, Self::Error> {
        if call.kernel == EVALUATE {
            return self.evaluate(title, call, items);
        }
        Ok(self.local.map(call, items, reuse)?)
    }

    /// Stops the job at the end of its search.
    fn handle_action(&mut self, action: DriverAction) -> Result<ControlFlow<()>, Self::Error> {
        match action {
            DriverAction::StageStarted(stage) if stage == "finetune" => Ok(ControlFlow::Break(())),
            DriverAction::Fail { error } => Err(error.into()),
            _ => Ok(ControlFlow::Continue(())),
        }
    }
}

impl Timer {
    /// Scores chromosomes and times the new ones.
    fn evaluate(
        &mut self,
        title: &str,
        call: &Call,
        items: &[Vec<u8>],
    ) -> Result<MapResults, Box<dyn Error>> {
        let (payload, inputs) = (&call.payload, &call.inputs);
        let call: PruneEvaluateCall = decode(payload)?;
        if !self.benches.contains_key(payload) {
            let weights = self.local.blob_path(inputs.first().ok_or("no weights")?);
            let bench = Bench::new(&call, &weights)?;
            println!(
                "{:?} images: masked net in batches of {}, channels last {}",
                call.split,
                bench.plain.batch(),
                bench.channels_last.batch()
            );
            self.benches.insert(payload.clone(), bench);
        }
        let bench = self
            .benches
            .get_mut(payload)
            .ok_or("missing benchmark state")?;
        let (mut new, mut sums) = (Vec::new(), Sums::default());
        let made = bench.engine.multiplications();
        let clock = Clock::start();
        for item in items {
            let key = encode(&(payload, item));
            if let Entry::Vacant(unknown) = self.known.entry(key) {
                let chromosome: Chromosome = decode(item)?;
                unknown.insert(encode(&bench.engine.score(&chromosome)));
                new.push(chromosome);
            }
        }
        sums.ours = clock.milliseconds();
        sums.chromosomes = new.len();
        sums.made = (bench.engine.multiplications() - made) as f64 / 1e6;
        let images = bench.engine.images() as f64;
        let small =
            |chromosome: &Chromosome| call.network.pruned(chromosome).macs() as f64 * images / 1e6;
        sums.small = new.iter().map(small).sum();
        let step = if self.is_all {
            1
        } else {
            new.len().div_ceil(SAMPLE).max(1)
        };
        let sample: Vec<&Chromosome> = new.iter().step_by(step).collect();
        let share = new.len() as f64 / sample.len().max(1) as f64;
        sums.plain = share
            * sample
                .iter()
                .map(|chromosome| bench.plain.milliseconds(chromosome))
                .sum::<f64>();
        sums.channels_last = share
            * sample
                .iter()
                .map(|chromosome| bench.channels_last.milliseconds(chromosome))
                .sum::<f64>();
        if !new.is_empty() {
            sums.print(&title.chars().take(34).collect::<String>(), self.rate);
            self.total.add(&sums);
        }
        let result = |item: &Vec<u8>| self.known.get(&encode(&(payload, item))).cloned();
        let results: Option<Vec<Vec<u8>>> = items.iter().map(result).collect();
        Ok(MapResults {
            results: results.ok_or("missing score")?,
            cache_hits: 0,
        })
    }

    fn finish(&self) -> Result<(), Box<dyn Error>> {
        self.total.print("all", self.rate);
        println!(
            "ratio = masked network / ours; (ch.l.) = the same ratio with the channels-last memory format;\nlimit = ratio if the performed multiplications ran at peak throughput; made = share of the pruned\nnetworks' multiplications that could not be reused from another chromosome."
        );
        let ratio = self.total.plain / self.total.ours;
        println!(
            "bench-prune: {ratio:.1} times faster, goal {GOAL}: {}",
            if ratio >= GOAL { "reached" } else { "missed" }
        );
        if ratio >= GOAL {
            Ok(())
        } else {
            Err(format!("{ratio:.1} is below the goal of {GOAL}").into())
        }
    }
}

impl Bench {
    fn new(call: &PruneEvaluateCall, weights: &Path) -> Result<Self, Box<dyn Error>> {
        let weights = Weights::load(weights, &call.network)?;
        let prepared = prepare(&call.data, call.split)?;
        let tensor = |layer: usize, name: &str| float_values(weights.tensor(layer, name));
        let engine = Engine::new(&call.network, tensor, &prepared.images, &prepared.labels);
        let plain = MaskedNet::new(&call.network, weights.with_channels_first(), &prepared);
        let channels_last = MaskedNet::new(&call.network, weights.with_channels_last(), &prepared);
        Ok(Self {
            engine,
            plain,
            channels_last,
        })
    }
}
