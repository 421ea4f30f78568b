//! Which slots a gang can have: those of one host, or of several that are linked.

use crate::state::GangState;
use evoring_protocol::work::Member;
use evoring_protocol::{SlotIndex, WorkerId};
use std::cmp::Reverse;

/// A gang that could have more slots soon (they run short leases) waits this long for them, unless it was
/// interrupted.
pub(super) const SETTLE_MS: u64 = 1_000;
/// A gang that has waited for so long gets the slots that become free, though others would have their turn and they
/// stand idle until there are enough.
pub(super) const STARVED_MS: u64 = 60_000;

/// Slots of a class, host by host.
pub(super) type Hosts<'a> = Vec<HostSlots<'a>>;

/// Slots of one host and class.
#[derive(Debug, Default)]
pub(super) struct HostSlots<'a> {
    /// The host's name.
    pub name: &'a str,
    /// Idle and not reserved.
    pub idle: Vec<(&'a WorkerId, SlotIndex)>,
    /// All but those that other gangs hold and those that are reserved.
    pub usable: u32,
    /// All of them.
    pub present: u32,
    /// Those that will be idle as soon as their workers say something.
    pub unheard: u32,
    /// Agents of other hosts reach all workers here.
    pub is_linked: bool,
}

type Host<'a> = (&'a str, &'a HostSlots<'a>);

/// All hosts, and those that are linked, the ones with most idle slots first.
struct Places<'a> {
    hosts: Vec<Host<'a>>,
    linked: Vec<Host<'a>>,
}

/// Slots that a gang can have together: those of a host, or of all hosts that are linked.
struct Place<'a>(&'a [Host<'a>]);

impl<'a> Places<'a> {
    fn new(hosts: &'a Hosts<'a>) -> Self {
        let hosts: Vec<Host<'a>> = hosts.iter().map(|slots| (slots.name, slots)).collect();
        let linked = hosts.iter().filter(|(_, slots)| slots.is_linked);
        let mut linked: Vec<Host<'a>> = linked.copied().collect();
        linked.sort_by_key(|(name, slots)| (Reverse((slots.idle.len(), slots.usable)), *name));
        Self { hosts, linked }
    }

    fn all(&'a self) -> impl Iterator<Item = Place<'a>> {
        let linked = (self.linked.len() > 1).then_some(Place(&self.linked));
        self.hosts.chunks(1).map(Place).chain(linked)
    }
}

impl Place<'_> {
    fn sum(&self, count: impl Fn(&HostSlots<'_>) -> u32) -> u32 {
        self.0.iter().map(|(_, slots)| count(slots)).sum()
    }

    fn usable(&self) -> u32 {
        self.sum(|slots| slots.usable)
    }

    fn idle(&self) -> u32 {
        self.sum(|slots| slots.idle.len() as u32)
    }

    /// So many slots, of those that `count` counts, from as few hosts as can be.
    fn reserve(
        &self,
        mut needed: u32,
        count: impl Fn(&HostSlots<'_>) -> u32,
    ) -> Vec<(String, u32)> {
        let take = |(host, slots): &Host<'_>| {
            let taken = count(slots).min(needed);
            needed -= taken;
            (taken > 0).then(|| ((*host).to_owned(), taken))
        };
        self.0.iter().filter_map(take).collect()
    }
}

/// Most slots that a gang could have at once.
pub(super) fn most(hosts: &Hosts<'_>, count: impl Fn(&HostSlots<'_>) -> u32) -> u32 {
    let places = Places::new(hosts);
    let counts = places.all().map(|place| place.sum(&count));
    counts.max().unwrap_or(0)
}

/// What can be done for a waiting gang.
pub(super) enum Placement {
    /// These slots are its.
    Now(Vec<Member>),
    /// As many slots of these hosts will be its soon.
    Soon(Vec<(String, u32)>),
    /// Nothing.
    Never,
}

/// What can be done for a gang on these hosts, with at most `most` slots.
pub(super) fn placement(
    gang: &GangState,
    most: u32,
    hosts: &Hosts<'_>,
    siblings: u32,
    waited_ms: u64,
) -> Placement {
    let places = Places::new(hosts);
    let best = places.all().max_by_key(|place| {
        let usable = place.usable().min(most);
        (usable, Reverse(place.0.len()), place.idle(), place.0[0].0)
    });
    let Some(place) = best.filter(|place| place.usable() >= gang.min) else {
        // Gangs that need fewer slots would take each one that becomes free, for ever.
        let present = |slots: &HostSlots<'_>| slots.present;
        let large = places.all().find(|place| place.sum(present) >= gang.min);
        return match large {
            Some(place) if waited_ms >= STARVED_MS => {
                Placement::Soon(place.reserve(gang.min, present))
            }
            _ => Placement::Never,
        };
    };
    // Gangs of one job that wait together run side by side.
    let target = (place.usable() / siblings.max(1)).clamp(gang.min, most);
    let idle = place.idle();
    // Ranks that were interrupted go on at once, all together; a new executor joins them later.
    let is_settled = gang.is_interrupted && place.sum(|slots| slots.unheard) == 0;
    let take = if idle >= target {
        target
    } else if idle >= gang.min && (is_settled || waited_ms >= SETTLE_MS) {
        idle
    } else {
        return Placement::Soon(place.reserve(target, |slots| slots.usable));
    };
    let member = |(worker, slot): &(&WorkerId, SlotIndex)| Member {
        worker: (*worker).clone(),
        slot: *slot,
    };
    let idle = place.0.iter().flat_map(|(_, slots)| &slots.idle);
    Placement::Now(idle.take(take as usize).map(member).collect())
}
