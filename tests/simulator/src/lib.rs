//! The simulator: the real cores (consensus, replicated state, scheduler, drivers, the agent's core)
//! on a simulated clock, network and disks. One seed decides everything.
//!
//! Each seed has a part in which things fail, at rates that it draws, and a calm one in which all must end
//! well. [`run`] runs one; the program `evoring-simulate` (`main.rs`) many of them. What is real, what
//! fails and what must hold is in `docs/simulation.md`.
//!
//! | Modules | Hold |
//! |---|---|
//! | `world`, `plan`, `dice`, [`random`], `trace` | the clock with its queue of events; what a seed decides beforehand; chance; a hash over all that happened |
//! | `hosts`, `process`, `disks` | machines of coordinators; the cores of one process, glued as the shell glues them; what logs lie on |
//! | `agents`, `executors`, `made_up` | the agent's core; executors and their made-up results |
//! | `network`, `links`, `peers` | paths that fail; connections of agents; messages between coordinators |
//! | `clients`, `rogue` | people who submit, ask, label, add and remove members; somebody who broke into a worker |
//! | `faults`, `outages` | what fails, when, and how it is mended |
//! | [`invariants`], [`linearizability`] | what must hold, a file for each; the checker of clients' histories |
//! | `counters` | how often each rare event happened |
//! | `injected_bugs` | whether the invariants find mistakes that were made on purpose |

mod agents;
mod clients;
mod counters;
mod dice;
mod disks;
mod executors;
mod faults;
mod hosts;
#[cfg(evoring_injected_bugs)]
pub mod injected_bugs;
pub mod invariants;
pub mod linearizability;
mod links;
mod made_up;
mod network;
mod outages;
mod peers;
mod plan;
mod process;
pub mod random;
mod rogue;
mod trace;
mod world;

pub use counters::{Counters, Sometimes};
pub use invariants::Violation;

use std::panic::{AssertUnwindSafe, catch_unwind};
use world::World;

/// Where `make simulate` and `make injected-bugs` build the program.
const PROGRAM: &str = "target/injected-bugs/simulator/evoring-simulate";

/// What became of one seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// A hash over all that happened.
    pub trace: u64,
    /// Events.
    pub events: u64,
    /// Simulated milliseconds.
    pub simulated_ms: u64,
    /// Faults: what was killed, cut off, stalled, damaged; messages that were lost or late do not
    /// count.
    pub faults: u64,
    /// What happened how often.
    pub counters: Counters,
    /// What must not have happened, and did.
    pub violation: Option<Violation>,
}

/// What is the same for all seeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Setup {
    /// Simulated time of each seed.
    pub minutes: u64,
    /// Prints everything that happens.
    pub traces: bool,
    /// All disks say that they have written what they have not: no group survives that, so that the
    /// simulator must find it out.
    pub disks_lie: bool,
    /// Every seed has changes of membership, power cuts, a rolling upgrade and drifting clocks.
    pub combined: bool,
    /// Number of the injected bug of this process, for the command that runs a seed again.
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

/// Runs one seed.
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
        report.trace = world.watch.trace.hash();
        report.events = world.watch.trace.events();
        report.simulated_ms = world.now / world::MS;
        report.faults = world.faults.count;
        report.counters = world.watch.counters.clone();
    }
    report
}

/// Whether a seed is run twice, and must do the same: one of each hundred, another one in each, so that
/// all kinds are.
pub fn runs_twice(seed: u64) -> bool {
    seed % 100 == crate::random::mix(seed / 100) % 100
}

/// What is wrong with a seed, and the one command that runs it again.
pub fn complaint(seed: u64, what: &str, setup: Setup) -> String {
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
    format!("seed {seed}: {what}\n  again: {again}")
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied().map(str::to_owned);
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "without a message".to_owned())
}
