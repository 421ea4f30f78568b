//! Simulated network with partitions, latency, and message loss, duplication and reordering.

use super::counters::{Counters, Sometimes};
use super::rng::SimRng;
use std::collections::BTreeMap;

/// Network address of a simulated coordinator, agent or client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NodeAddress(pub u32);

impl NodeAddress {
    pub(super) fn host(index: usize) -> Self {
        Self(index as u32)
    }

    pub(super) fn agent(index: usize) -> Self {
        Self(1_000 + index as u32)
    }

    pub(super) fn client(index: usize) -> Self {
        Self(2_000 + index as u32)
    }
}

/// Network conditions. Rates are per million messages.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Conditions {
    pub loss: u64,
    pub duplication: u64,
    /// Rate of messages delayed enough to be reordered.
    pub reordering: u64,
    pub latency_us: u64,
    pub jitter_us: u64,
}

impl Conditions {
    pub(super) const CALM: Self = Self {
        loss: 0,
        duplication: 0,
        reordering: 0,
        latency_us: 200,
        jitter_us: 300,
    };
}

/// State of the simulated network.
#[derive(Debug)]
pub(super) struct Network {
    pub conditions: Conditions,
    /// Partitioned directed paths, with the number of active faults that cut each.
    cuts: BTreeMap<(NodeAddress, NodeAddress), u32>,
}

impl Network {
    pub(super) fn new() -> Self {
        Self {
            conditions: Conditions::CALM,
            cuts: BTreeMap::new(),
        }
    }

    pub(super) fn cut(&mut self, from: NodeAddress, to: NodeAddress) {
        *self.cuts.entry((from, to)).or_default() += 1;
    }

    pub(super) fn heal(&mut self, from: NodeAddress, to: NodeAddress) {
        if let Some(count) = self.cuts.get_mut(&(from, to)) {
            *count -= 1;
            if *count == 0 {
                self.cuts.remove(&(from, to));
            }
        }
    }

    pub(super) fn heal_all(&mut self) {
        self.cuts.clear();
        self.conditions = Conditions::CALM;
    }

    pub(super) fn is_cut(&self, from: NodeAddress, to: NodeAddress) -> bool {
        !self.cuts.is_empty() && self.cuts.contains_key(&(from, to))
    }

    /// Draws the latency of a message on a working path, in microseconds.
    pub(super) fn delay(&self, dice: &mut SimRng) -> u64 {
        self.conditions.latency_us + dice.below(self.conditions.jitter_us + 1)
    }

    /// Returns the delivery delays of a datagram: none if it is dropped, two if it is duplicated.
    pub(super) fn route(
        &self,
        from: NodeAddress,
        to: NodeAddress,
        dice: &mut SimRng,
        counters: &mut Counters,
    ) -> [Option<u64>; 2] {
        let conditions = self.conditions;
        if self.is_cut(from, to) || dice.chance(conditions.loss) {
            counters.hit(Sometimes::MessageLost);
            return [None, None];
        }
        let mut delay = self.delay(dice);
        if dice.chance(conditions.reordering) {
            counters.hit(Sometimes::MessageReordered);
            delay += dice.below(400_000);
        }
        let twin = dice.chance(conditions.duplication).then(|| {
            counters.hit(Sometimes::MessageDuplicated);
            delay + dice.below(100_000)
        });
        [Some(delay), twin]
    }
}
