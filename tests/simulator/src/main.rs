//! `evoring-simulate`: runs simulator seeds and prints a reproduction command for each failure.

use evoring_simulator::{Counters, Report, Setup, Sometimes, failure_message, run, runs_twice};
use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

/// Faster allocator, because small allocations take much of a seed's run time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str = "usage: evoring-simulate [options]\n  --seeds N         number of seeds to run (default: 100)\n  --start N         first seed (default: 1)\n  --minutes N       simulated minutes per seed (default: 10)\n  --threads N       seeds to run in parallel (default: number of cores)\n  --quiet           do not print progress\n  --trace           print simulation events\n  --combined        membership changes, power cuts, upgrades and clock drift in every seed\n  --lying-disks     disks acknowledge writes they have not persisted (must cause a violation)\n  --bug N           enable injected bug N\n  --injected-bugs   search for every injected bug, or only the one given by --bug\n  --max-seeds N    maximum seeds per injected bug (default: 1000)";
/// Simulated hours after which every coverage counter must have been hit.
const ENOUGH_HOURS: u64 = 150;
/// Number of seeds within which each injected bug must be found. Equals the number that CI runs
/// without bugs.
const MAX_SEEDS: u64 = 1_000;
/// Maximum number of violations to print. Further ones are only counted.
const SHOWN: u64 = 20;

struct Settings {
    seeds: u64,
    start: u64,
    threads: usize,
    is_quiet: bool,
    setup: Setup,
    /// Whether to search for injected bugs, using at most `max_seeds` seeds for each.
    finds_bugs: bool,
    max_seeds: u64,
}

/// Parses the command line. Returns `None` if help was requested.
fn settings() -> Result<Option<Settings>, String> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut settings = Settings {
        seeds: 100,
        start: 1,
        threads: cores,
        is_quiet: false,
        setup: Setup::default(),
        finds_bugs: false,
        max_seeds: MAX_SEEDS,
    };
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        if argument == "--help" {
            return Ok(None);
        }
        if argument == "--lying-disks" {
            settings.setup.disks_lie = true;
            continue;
        }
        if argument == "--combined" {
            settings.setup.combined = true;
            continue;
        }
        if argument == "--quiet" {
            settings.is_quiet = true;
            continue;
        }
        if argument == "--injected-bugs" {
            settings.finds_bugs = true;
            continue;
        }
        if argument == "--trace" {
            settings.setup.traces = true;
            continue;
        }
        let value = arguments.next().and_then(|value| value.parse::<u64>().ok());
        let value = value.ok_or_else(|| format!("{argument}: expected a number\n{USAGE}"))?;
        match argument.as_str() {
            "--seeds" => settings.seeds = value,
            "--start" => settings.start = value,
            "--minutes" => settings.setup.minutes = value.max(1),
            "--bug" => settings.setup.bug = Some(value),
            "--max-seeds" => settings.max_seeds = value,
            "--threads" => settings.threads = usize::try_from(value).unwrap_or(1).max(1),
            _ => return Err(format!("{argument}: unknown option\n{USAGE}")),
        }
    }
    Ok(Some(settings))
}

/// Totals over all completed seeds.
#[derive(Default)]
struct Total {
    seeds: u64,
    simulated_ms: u64,
    events: u64,
    faults: u64,
    violations: u64,
    repeated: u64,
    busy: Duration,
    counters: Counters,
}

struct SeedResult {
    report: Report,
    took: Duration,
    /// Report of the determinism rerun, if there was one.
    again: Option<Report>,
}

/// Returns the CPU time of the current thread, which is unaffected by contention for cores.
fn thread_cpu_time() -> Option<Duration> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    let nanoseconds = text.split_whitespace().next()?.parse().ok()?;
    Some(Duration::from_nanos(nanoseconds))
}

fn work(next: &AtomicU64, end: u64, settings: &Settings, done: &Sender<SeedResult>) {
    let setup = settings.setup;
    let in_silence = Setup {
        traces: false,
        ..setup
    };
    loop {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= end {
            return;
        }
        let (began, computed_before) = (Instant::now(), thread_cpu_time());
        let report = run(seed, setup);
        let took = match (computed_before, thread_cpu_time()) {
            (Some(before), Some(after)) => after.saturating_sub(before),
            _ => began.elapsed(),
        };
        let again = runs_twice(seed).then(|| run(seed, in_silence));
        let done_one = SeedResult {
            report,
            took,
            again,
        };
        if done.send(done_one).is_err() {
            return;
        }
    }
}

impl Total {
    fn add(&mut self, done: SeedResult, settings: &Settings) {
        let SeedResult {
            report,
            took,
            again,
        } = done;
        self.seeds += 1;
        self.simulated_ms += report.simulated_ms;
        self.events += report.events;
        self.faults += report.faults;
        self.busy += took;
        self.counters.add(&report.counters);
        if let Some(violation) = &report.violation {
            self.violated(report.seed, &violation.to_string(), settings);
        }
        if let Some(again) = again {
            self.repeated += 1;
            if again != report {
                let what = format!(
                    "nondeterminism: the rerun has trace hash {:x} after {} events, the first run {:x} after {}",
                    again.trace, again.events, report.trace, report.events
                );
                self.violated(report.seed, &what, settings);
            }
        }
    }

    fn violated(&mut self, seed: u64, what: &str, settings: &Settings) {
        self.violations += 1;
        if self.violations <= SHOWN {
            eprintln!("\r{}", failure_message(seed, what, settings.setup));
        }
    }

    fn speed(&self) -> f64 {
        self.simulated_ms as f64 / self.busy.as_millis().max(1) as f64
    }

    fn line(&self, settings: &Settings) -> String {
        format!(
            "{} of {} seeds, {:.1} simulated hours, {} faults, {} violations, {:.0} times real time per core",
            self.seeds,
            settings.seeds,
            self.simulated_ms as f64 / 3_600_000.0,
            self.faults,
            self.violations,
            self.speed()
        )
    }

    fn show_counters(&self) {
        for what in Sometimes::ALL {
            println!("{:>12}  {what:?}", self.counters.count(*what));
        }
    }
}

fn collect(reports: &Receiver<SeedResult>, settings: &Settings) -> Total {
    let mut total = Total::default();
    let is_terminal = std::io::stderr().is_terminal();
    let interval = if is_terminal {
        Duration::from_millis(200)
    } else {
        Duration::from_secs(10)
    };
    let mut shown = Instant::now();
    loop {
        match reports.recv_timeout(interval) {
            Ok(done) => total.add(done, settings),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
        if shown.elapsed() >= interval && !settings.is_quiet {
            shown = Instant::now();
            if is_terminal {
                eprint!("\r{}\x1b[K", total.line(settings));
                // Keep running if the terminal is closed.
                let _ = std::io::stderr().flush();
            } else {
                eprintln!("{}", total.line(settings));
            }
        }
    }
    if is_terminal && !settings.is_quiet {
        eprint!("\r\x1b[K");
    }
    total
}

/// Enables the requested injected bug, or searches for injected bugs and returns the exit code.
#[cfg(evoring_injected_bugs)]
fn injected_bugs(settings: &Settings) -> Result<Option<ExitCode>, String> {
    use evoring_protocol::injected_bugs::{InjectedBug, inject};
    use evoring_simulator::injected_bugs::{Limits, numbered, search_all};
    let chosen = settings.setup.bug.map(numbered).transpose()?;
    if !settings.finds_bugs {
        if let Some(bug) = chosen {
            println!("injected bug {}: {}", bug.number(), bug.what());
        }
        inject(chosen);
        return Ok(None);
    }
    // Silence the panic hook, since panics are reported as violations.
    std::panic::set_hook(Box::new(|_| {}));
    let limits = Limits {
        max_seeds: settings.max_seeds,
        setup: settings.setup,
        threads: settings.threads,
    };
    let bugs = chosen.map_or(InjectedBug::ALL.to_vec(), |bug| vec![bug]);
    let searches = search_all(&bugs, limits, |search| {
        let (bug, seconds) = (search.bug, search.took.as_secs_f64());
        let found = match &search.found {
            Some((seed, violation)) => format!("seed {seed}, {}", violation.invariant),
            None => "NOT FOUND".to_owned(),
        };
        println!(
            "{:>3}  {}  {found}, {seconds:.1} s",
            bug.number(),
            bug.what()
        );
        if let Some((_, violation)) = search.found.as_ref().filter(|_| !settings.is_quiet) {
            println!("     {violation:.200}");
        }
    });
    let found = searches.iter().filter_map(|search| search.found.as_ref());
    let seeds: Vec<u64> = found.map(|(seed, _)| *seed).collect();
    println!(
        "{} of {} injected bugs found, at most {} seeds",
        seeds.len(),
        searches.len(),
        seeds.iter().max().unwrap_or(&0)
    );
    Ok(Some(match seeds.len() == searches.len() {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    }))
}

#[cfg(not(evoring_injected_bugs))]
fn injected_bugs(settings: &Settings) -> Result<Option<ExitCode>, String> {
    match settings.finds_bugs || settings.setup.bug.is_some() {
        true => Err("this build has no injected bugs; use `make injected-bugs`".to_owned()),
        false => Ok(None),
    }
}

fn main() -> ExitCode {
    let settings = match settings() {
        Ok(Some(settings)) => settings,
        Ok(None) => {
            println!("{USAGE}");
            return ExitCode::SUCCESS;
        }
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::from(2);
        }
    };
    match injected_bugs(&settings) {
        Ok(None) => {}
        Ok(Some(status)) => return status,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::from(2);
        }
    }
    let next = AtomicU64::new(settings.start);
    let end = settings.start.saturating_add(settings.seeds);
    let (sender, reports) = channel();
    let total = std::thread::scope(|scope| {
        for _ in 0..settings.threads {
            let (sender, next, settings) = (sender.clone(), &next, &settings);
            scope.spawn(move || work(next, end, settings, &sender));
        }
        drop(sender);
        collect(&reports, &settings)
    });
    if !settings.is_quiet {
        total.show_counters();
    }
    let missing: Vec<String> = total
        .counters
        .missing()
        .map(|it| format!("{it:?}"))
        .collect();
    let is_enough = total.simulated_ms >= ENOUGH_HOURS * 3_600_000;
    // Combined runs inject no disk corruption, so they cannot hit every counter.
    let is_thin = is_enough && !settings.setup.combined && !missing.is_empty();
    let count = |what| total.counters.count(what);
    if is_thin {
        println!("coverage counters never hit: {}", missing.join(", "));
    }
    println!(
        "{}; {} group power cuts ({} during a write); {} bit flips and {} misdirected writes ({} detected, {} harmless); {} seeds run twice",
        total.line(&settings),
        count(Sometimes::GroupPowerCut),
        count(Sometimes::GroupPowerCutWhileWriting),
        count(Sometimes::BitFlipped),
        count(Sometimes::WriteMisdirected),
        count(Sometimes::CorruptionDetected),
        count(Sometimes::HarmlessCorruption),
        total.repeated
    );
    if total.violations > 0 || is_thin {
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}
