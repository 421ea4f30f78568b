//! Chooses the size and the slots of a gang: on one host, or across linked hosts, whose agents can
//! reach each other (`SCHED-6`).

use crate::scheduler::reasons::Shortage;
use crate::scheduler::shares::FairShares;
use crate::scheduler::table::WorkerTable;
use crate::state::GangState;
use evoring_protocol::numerics::{GpuRequirement, NumericsClass};
use evoring_protocol::work::{KernelName, Member};
use evoring_protocol::{JobId, SlotIndex, WorkerId};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Time that a gang which could start waits for busy slots, to start with more ranks. A gang that
/// resumes after an interruption does not wait.
pub const SETTLE_MS: u64 = 1_000;
/// Waiting time after which a gang is starved: it reserves slots as they become free, ahead of
/// other work, even though they stay idle until there are enough.
pub const STARVED_MS: u64 = 60_000;

/// The slots of one host that match a gang's request.
#[derive(Debug, Default)]
pub struct HostSlots<'a> {
    pub name: &'a str,
    /// Slots of this host that are idle and not reserved for another gang.
    pub idle: Vec<(&'a WorkerId, SlotIndex)>,
    /// Number of this host's slots that are neither reserved for nor used by other gangs.
    pub usable: u32,
    /// Number of this host's slots that suit the gang, whether busy or idle.
    pub present: u32,
    /// Number of free slots that a gang may use only after their worker's next heartbeat.
    pub unconfirmed: u32,
    /// Whether agents on other hosts can reach all workers of this host.
    pub is_linked: bool,
}

/// The groups of hosts on which a gang can run.
struct Groups<'a> {
    hosts: Vec<&'a HostSlots<'a>>,
    /// Hosts that can join a multi-host gang, in descending order of idle slots.
    linked: Vec<&'a HostSlots<'a>>,
}

/// Hosts that one gang can span: a single host, or all mutually reachable hosts.
struct Group<'a>(&'a [&'a HostSlots<'a>]);

impl<'a> Groups<'a> {
    fn new(hosts: &'a [HostSlots<'a>]) -> Self {
        let mut linked: Vec<_> = hosts.iter().filter(|host| host.is_linked).collect();
        linked.sort_by_key(|host| (Reverse((host.idle.len(), host.usable)), host.name));
        let hosts = hosts.iter().collect();
        Self { hosts, linked }
    }

    fn all(&'a self) -> impl Iterator<Item = Group<'a>> {
        let linked = (self.linked.len() > 1).then_some(Group(&self.linked));
        self.hosts.chunks(1).map(Group).chain(linked)
    }
}

impl Group<'_> {
    fn sum(&self, count: impl Fn(&HostSlots<'_>) -> u32) -> u32 {
        self.0.iter().map(|host| count(host)).sum()
    }

    fn usable(&self) -> u32 {
        self.sum(|host| host.usable)
    }

    fn idle(&self) -> u32 {
        self.sum(|host| host.idle.len() as u32)
    }

    /// Distributes `needed` slots over as few hosts as possible, up to `count` slots on each.
    fn reserve(
        &self,
        mut needed: u32,
        count: impl Fn(&HostSlots<'_>) -> u32,
    ) -> Vec<(String, u32)> {
        let take = |host: &&HostSlots<'_>| {
            let taken = count(host).min(needed);
            needed -= taken;
            (taken > 0).then(|| (host.name.to_owned(), taken))
        };
        self.0.iter().filter_map(take).collect()
    }
}

/// Returns the largest sum of `count` over any group of hosts that a gang can use together.
pub fn largest_group(hosts: &[HostSlots<'_>], count: impl Fn(&HostSlots<'_>) -> u32) -> u32 {
    let groups = Groups::new(hosts);
    let counts = groups.all().map(|group| group.sum(&count));
    counts.max().unwrap_or(0)
}

/// The placement decision for a waiting gang.
pub enum Placement {
    /// Start the gang now, with one rank on each of these slots.
    Now(Vec<Member>),
    /// The gang must wait; reserve this many slots for it on each of these hosts.
    Soon(Vec<(String, u32)>),
    /// The gang cannot get enough slots at present and reserves none.
    Never,
}

/// Chooses up to `max` slots for a gang. `siblings` is the number of waiting gangs of its job,
/// including this one.
pub fn placement(
    gang: &GangState,
    max: u32,
    hosts: &[HostSlots<'_>],
    siblings: u32,
    waited_ms: u64,
) -> Placement {
    let groups = Groups::new(hosts);
    let best = groups.all().max_by_key(|group| {
        let usable = group.usable().min(max);
        (
            usable,
            Reverse(group.0.len()),
            group.idle(),
            group.0[0].name,
        )
    });
    let Some(group) = best.filter(|group| group.usable() >= gang.min) else {
        // Without a reservation, smaller gangs could take every freed slot indefinitely.
        let present = |host: &HostSlots<'_>| host.present;
        let large = groups.all().find(|group| group.sum(present) >= gang.min);
        return match large {
            Some(group) if waited_ms >= STARVED_MS => {
                Placement::Soon(group.reserve(gang.min, present))
            }
            _ => Placement::Never,
        };
    };
    // Waiting gangs of one job split the slots and run concurrently.
    let target = (group.usable() / siblings.max(1)).clamp(gang.min, max);
    let idle = group.idle();
    // The survivors of an interruption resume at once; a restarted executor joins them later.
    let is_settled = gang.is_interrupted && group.sum(|host| host.unconfirmed) == 0;
    let take = if idle >= target {
        target
    } else if idle >= gang.min && (is_settled || waited_ms >= SETTLE_MS) {
        idle
    } else {
        return Placement::Soon(group.reserve(target, |host| host.usable));
    };
    let member = |(worker, slot): &(&WorkerId, SlotIndex)| Member {
        worker: (*worker).clone(),
        slot: *slot,
    };
    let idle = group.0.iter().flat_map(|host| &host.idle);
    Placement::Now(idle.take(take as usize).map(member).collect())
}

/// Returns the largest size allowed for a gang that currently holds `held` slots. While other
/// owners wait, an elastic gang is limited to the rest of its owner's share.
pub fn max_ranks(shares: &FairShares, job: JobId, gang: &GangState, held: u32) -> u32 {
    let share = shares.share_of(job).filter(|_| shares.others_waiting(job));
    share.map_or(gang.max, |(_, slots, fair_share)| {
        let others = slots.saturating_sub(held);
        fair_share.saturating_sub(others).clamp(gang.min, gang.max)
    })
}

/// Returns the slot shortage if the connected workers could not provide `needed` slots together
/// even when idle. Only workers of numerics class `class` count or, without one, workers that
/// satisfy `gpu`. If `kernel` is given, they must also have it.
pub fn find_shortage(
    workers: &WorkerTable,
    class: Option<&NumericsClass>,
    gpu: Option<GpuRequirement>,
    kernel: Option<&KernelName>,
    needed: u32,
) -> Option<Shortage> {
    let mut hosts: BTreeMap<(&str, &NumericsClass), (u32, bool)> = BTreeMap::new();
    for (_, worker) in workers.connected() {
        if class.map_or_else(
            || worker.numerics.satisfies(gpu),
            |it| *it == worker.numerics,
        ) && kernel.is_none_or(|kernel| worker.kernels.contains(kernel))
        {
            let host = hosts.entry((&worker.host, &worker.numerics));
            let (slots, is_linked) = host.or_insert((0, true));
            *slots += worker.slots.len() as u32;
            if *slots >= needed {
                return None;
            }
            *is_linked &= worker.peer_address.is_some();
        }
    }
    let mut groups: BTreeMap<(Option<&str>, &NumericsClass), u32> = BTreeMap::new();
    for ((host, class), (slots, is_linked)) in hosts {
        // Linked hosts form one group.
        let host = (!is_linked).then_some(host);
        *groups.entry((host, class)).or_default() += slots;
    }
    let shortage = Shortage {
        needed,
        gpu,
        together: groups.values().copied().max().unwrap_or(0),
        present: groups.values().sum(),
    };
    (shortage.together < needed).then_some(shortage)
}
