//! Per-seed configuration drawn before a run starts: group size, workload, and the kinds and rates
//! of faults.

use super::Setup;
use super::invariants::Violation;
use super::rng::SimRng;
use super::world::{MS, SECOND};
use evoring_coordinator::state::{Batch, Command, NEWEST_RECORDS, State, TEST_NEXT_RECORDS};
use evoring_protocol::peer::GroupId;

/// Length of the fault phase as a percentage of the run. The remainder is the recovery phase.
const FAULTY_PERCENT: u64 = 75;

/// One in this many seeds uses the production redb store, with power loss and disk corruption.
const REDB_EVERY: u64 = 10;

/// One in this many seeds has a compromised worker.
const ROGUE_EVERY: u64 = 4;

/// One in this many seeds has a worker that returns wrong results, and enables result verification.
const LIAR_EVERY: u64 = 4;

/// One in this many redb seeds combines membership changes, upgrades and clock faults. These seeds
/// get no disk corruption, which could cause loss of quorum.
const COMBINED_EVERY: u64 = 3;

/// One in this many seeds adds scheduling delays to coordinator threads.
const SLOW_EVERY: u64 = 3;

/// One in this many seeds uses the heavy load, so that work is in progress whenever a fault occurs.
const HEAVY_EVERY: u64 = 3;
/// Minimum run length for the heavy load, so that work can complete in the recovery phase.
const HEAVY_MINUTES: u64 = 10;

/// Client timeouts to choose from. Clients with long timeouts observe little of a leader change.
const TIMEOUT_US: [u64; 4] = [100 * MS, 400 * MS, SECOND, 3 * SECOND];

/// One in this many seeds has extra clients and request bursts during faults.
const BURST_EVERY: u64 = 2;
const BURST_EXTRA_CLIENTS: u64 = 2;

/// Derives a number from `seed` for the decision `what`, independently of the main PRNG stream.
fn derive_number(seed: u64, what: u64) -> u64 {
    crate::random::mix(seed ^ what << 56)
}

/// Workload parameters. Durations are (minimum, maximum) pairs in microseconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    pub is_heavy: bool,
    /// Duration of one item.
    pub item_us: (u64, u64),
    /// Duration of five training steps, the unit that the simulator advances by.
    pub steps_us: (u64, u64),
    /// Number of steps per training run.
    pub steps: u64,
    /// Number of steps of the first training run. Under heavy load it is long enough for other
    /// owners to preempt it.
    pub first_steps: u64,
    /// Cancellations per thousand client requests.
    pub cancels: u64,
}

const LIGHT: Load = Load {
    is_heavy: false,
    item_us: (20 * MS, 150 * MS),
    steps_us: (220 * MS, 350 * MS),
    steps: 40,
    first_steps: 40,
    cancels: 20,
};

const HEAVY: Load = Load {
    is_heavy: true,
    item_us: (100 * MS, 1_200 * MS),
    steps_us: (400 * MS, 1_000 * MS),
    steps: 80,
    first_steps: 640,
    cancels: 2,
};

/// Configuration of one run, derived from its seed.
#[derive(Debug, Clone)]
pub(super) struct Plan {
    pub seed: u64,
    pub end_us: u64,
    pub recovery_start_us: u64,
    /// Initial number of group members.
    pub members: u64,
    /// Number of spare hosts that can be added to the group.
    pub spares: u64,
    pub agents: u64,
    pub slots: u32,
    pub clients: u64,
    /// Client request timeout.
    pub timeout_us: u64,
    /// Whether clients send request bursts during faults.
    pub bursts: bool,
    pub jobs: u64,
    pub load: Load,
    /// Whether logs use the production redb store on simulated disks instead of an in-memory store.
    pub uses_redb: bool,
    /// Mean time between random faults. `None` disables them.
    pub fault_every_us: Option<u64>,
    /// Whether members are added and removed.
    pub membership: bool,
    /// Whether coordinators are upgraded to the test-only next record version during the run.
    pub upgrade: bool,
    /// Whether disks fill up, fail and stall.
    pub disk_faults: bool,
    /// Whether clocks jump and drift.
    pub clock_faults: bool,
    /// Whether bit flips and misdirected writes are injected.
    pub corruption: bool,
    pub disks_lie: bool,
    /// Whether a compromised worker forges reports.
    pub rogue: bool,
    /// Whether the last worker returns wrong results.
    pub liar: bool,
    /// Whether coordinator threads have scheduling delays.
    pub slow_threads: bool,
    /// Whether stores assume ample free space, which may be untrue.
    pub expects_space: bool,
    pub snapshot_entries: u64,
    pub write_us: u64,
}

impl Plan {
    pub(super) fn draw(seed: u64, setup: Setup, dice: &mut SimRng) -> Self {
        let uses_redb = setup.combined || seed.is_multiple_of(REDB_EVERY);
        let end_us = setup.minutes * 60 * SECOND;
        let combined =
            setup.combined || uses_redb && derive_number(seed, 8).is_multiple_of(COMBINED_EVERY);
        // Corrupt members get replaced, so additional membership changes could cause loss of
        // quorum.
        let membership = dice.chance(300_000) && !uses_redb || combined;
        let liar = derive_number(seed, 9).is_multiple_of(LIAR_EVERY);
        let starts_alone = membership && dice.chance(300_000);
        let members = match dice.below(10) {
            _ if starts_alone => 1,
            0 => 5,
            _ => 3,
        };
        // One in ten seeds has no random faults; the others average one every 2 to 12 seconds.
        let fault_every_us = (!dice.chance(100_000)).then(|| dice.between(2, 12) * SECOND);
        let is_heavy = derive_number(seed, 5).is_multiple_of(HEAVY_EVERY);
        let load = match is_heavy && setup.minutes >= HEAVY_MINUTES {
            true => HEAVY,
            false => LIGHT,
        };
        let hurry = derive_number(seed, 7).is_multiple_of(BURST_EVERY);
        let most_jobs = if load.is_heavy { 3 } else { u64::MAX };
        Self {
            seed,
            end_us,
            recovery_start_us: end_us / 100 * FAULTY_PERCENT,
            members,
            spares: match (uses_redb, membership) {
                (true, _) => 8,
                (false, true) => 4,
                (false, false) => 0,
            },
            // With only two workers, a disagreement cannot identify the faulty one.
            agents: dice.between(2, 3).max(if liar { 3 } else { 0 }),
            slots: dice.between(1, 2) as u32,
            clients: dice.between(2, 3) + if hurry { BURST_EXTRA_CLIENTS } else { 0 },
            timeout_us: TIMEOUT_US[(derive_number(seed, 6) % TIMEOUT_US.len() as u64) as usize],
            bursts: hurry,
            jobs: dice.between(2, 5).min(most_jobs),
            load,
            uses_redb,
            fault_every_us,
            membership,
            upgrade: dice.chance(200_000) || combined,
            // Always expose the redb store to disk faults as well as power loss.
            disk_faults: dice.chance(400_000) || uses_redb,
            clock_faults: dice.chance(300_000) || combined,
            corruption: uses_redb && !combined,
            disks_lie: setup.disks_lie,
            liar,
            rogue: derive_number(seed, 1).is_multiple_of(ROGUE_EVERY),
            expects_space: derive_number(seed, 3).is_multiple_of(2),
            slow_threads: derive_number(seed, 2).is_multiple_of(SLOW_EVERY),
            snapshot_entries: dice.pick(&[16, 64, 256, 4_096]).unwrap_or(256),
            write_us: dice.pick(&[100, 500, 2_000, 8_000]).unwrap_or(500),
        }
    }

    /// Record version that coordinators read at the end of the run; all start with [`NEWEST_RECORDS`].
    pub(super) fn final_records(&self) -> u16 {
        match self.upgrade {
            true => TEST_NEXT_RECORDS,
            false => NEWEST_RECORDS,
        }
    }
}

/// Returns the name of the host with the given index.
pub(super) fn name(host: usize) -> String {
    format!("n{}", host + 1)
}

/// Returns the listen address of the host with the given index.
pub(super) fn address(host: usize) -> String {
    format!("n{}:1", host + 1)
}

/// Builds the group's initial state, in which all members have joined.
pub(super) fn first_state(plan: &Plan) -> Result<State, Violation> {
    let group = GroupId([plan.seed as u8; 16]);
    let mut state = State::bootstrap(group, name(0), address(0));
    state.read_up_to(plan.final_records());
    let others = 1..plan.members as usize;
    let commands = others.flat_map(|host| {
        let (name, address) = (name(host), address(host));
        let id = host as u64 + 1;
        [
            Command::AddMember { name, address },
            Command::MemberJoined { id },
        ]
    });
    let batch = Batch {
        time_ms: 0,
        commands: commands.collect(),
    };
    let entry = batch.encode(state.version());
    let applied = state.apply(super::invariants::FIRST_INDEX, &entry);
    applied.map_err(|error| Violation::new("start", error.to_string()))?;
    Ok(state)
}
