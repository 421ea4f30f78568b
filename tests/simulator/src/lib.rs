//! Deterministic simulator. Runs the production cores (consensus, replicated state, scheduler,
//! drivers, agent) on a simulated clock, network and disks. A seed fully determines a run.
//!
//! Each run has a fault phase, with fault rates drawn from the seed, and a recovery phase in which
//! all work must complete. [`run`] runs one seed; the `evoring-simulate` binary (`main.rs`) runs
//! many. `docs/simulation.md` lists the simulated components, faults and invariants.
//!
//! | Modules | Contents |
//! |---|---|
//! | `world`, `plan`, `rng`, [`random`], `trace` | clock and event queue; per-seed configuration; PRNG; trace hash |
//! | `hosts`, `process`, `disks` | coordinator machines; the cores of one process, wired as in production; log storage |
//! | `agents`, `executors`, `workload` | agent core; fake executors; synthetic jobs |
//! | `network`, `links`, `peers` | faulty network; agent connections; messages between coordinators |
//! | `clients`, `rogue` | client workload and membership changes; a compromised worker |
//! | `faults`, `outages` | fault injection and recovery |
//! | [`invariants`], [`linearizability`] | invariant checkers, one per file; linearizability checker for client histories |
//! | `counters` | coverage counters for rare events |
//! | `injected_bugs` | checks that the invariants catch deliberately injected bugs |

mod agents;
mod clients;
mod counters;
mod disks;
mod executors;
mod faults;
mod hosts;
#[cfg(evoring_injected_bugs)]
pub mod injected_bugs;
pub mod invariants;
pub mod linearizability;
mod links;
mod network;
mod outages;
mod peers;
mod plan;
mod process;
pub mod random;
mod rng;
mod rogue;
mod trace;
mod workload;
mod world;

pub use counters::{Counters, Sometimes};
pub use invariants::Violation;

use std::panic::{AssertUnwindSafe, catch_unwind};
use world::World;

/// Path of the binary built by `make simulate` and `make injected-bugs`.
const PROGRAM: &str = "target/injected-bugs/simulator/evoring-simulate";

/// Result of running one seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// Seed of the run.
    pub seed: u64,
    /// Hash of the run's event trace.
    pub trace: u64,
    /// Number of events in the trace.
    pub events: u64,
    /// Simulated duration in milliseconds.
    pub simulated_ms: u64,
    /// Number of injected faults, such as kills, partitions, stalls and corruptions. Dropped and
    /// delayed messages are not counted.
    pub faults: u64,
    /// Coverage counters of the run.
    pub counters: Counters,
    /// Invariant violation that ended the run, if any.
    pub violation: Option<Violation>,
}

/// Simulation options shared by all seeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Setup {
    /// Simulated duration of each seed, in minutes.
    pub minutes: u64,
    /// Whether to print simulation events to stderr.
    pub traces: bool,
    /// Whether disks acknowledge syncs without persisting the data. No group survives this, so the
    /// simulator must report a violation.
    pub disks_lie: bool,
    /// Every seed has changes of membership, power cuts, a rolling upgrade and drifting clocks.
    pub combined: bool,
    /// Number of the active injected bug. Used only to build the reproduction command.
    pub bug: Option<u64>,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            minutes: 10,
            traces: false,
            disks_lie: false,
            combined: false,
            bug: None,
        }
    }
}

/// Runs the simulation for one seed. A panic is reported as a violation.
pub fn run(seed: u64, setup: Setup) -> Report {
    let mut world = None;
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let world = world.insert(World::new(seed, setup)?);
        world.run()
    }));
    let violation = match outcome {
        Ok(outcome) => outcome.err(),
        Err(panic) => Some(Violation {
            invariant: "panic",
            what: panic_text(panic.as_ref()),
        }),
    };
    let mut report = Report {
        seed,
        trace: 0,
        events: 0,
        simulated_ms: 0,
        faults: 0,
        counters: Counters::default(),
        violation,
    };
    if let Some(world) = world {
        report.trace = world.checker.trace.hash();
        report.events = world.checker.trace.events();
        report.simulated_ms = world.now / world::MS;
        report.faults = world.faults.count;
        report.counters = world.checker.counters.clone();
    }
    report
}

/// Returns whether a seed is run twice to check determinism. One seed in each hundred is chosen, at
/// a varying offset so that all configurations are covered.
pub fn runs_twice(seed: u64) -> bool {
    seed % 100 == crate::random::mix(seed / 100) % 100
}

/// Formats a seed's failure together with the command that reproduces it.
pub fn failure_message(seed: u64, what: &str, setup: Setup) -> String {
    let minutes = setup.minutes;
    let options = [
        setup.bug.map(|bug| format!("--bug {bug}")),
        setup.disks_lie.then(|| "--lying-disks".to_owned()),
        setup.combined.then(|| "--combined".to_owned()),
    ];
    let options: Vec<String> = options.into_iter().flatten().collect();
    let again = match options.join(" ").as_str() {
        "" => format!("make simulate SEEDS=1 START={seed} MINUTES={minutes}"),
        options => format!("{PROGRAM} {options} --seeds 1 --start {seed} --minutes {minutes}"),
    };
    format!("seed {seed}: {what}\n  reproduce: {again}")
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied().map(str::to_owned);
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "panic without a message".to_owned())
}
