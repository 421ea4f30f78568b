//! Slots held back for waiting gangs. Only work that is ahead of a gang in the queue may use them.

use super::shares::{FairShares, QueuePosition};
use evoring_protocol::JobId;
use std::collections::BTreeMap;

/// Numbers of slots reserved for waiting gangs, by host; rebuilt in every scheduling pass.
#[derive(Debug, Default)]
pub struct Reservations {
    by_host: BTreeMap<String, Vec<Reservation>>,
}

#[derive(Debug, Clone, Copy)]
struct Reservation {
    /// Queue position of the waiting gang for which the slots are reserved.
    position: QueuePosition,
    slots: u32,
}

impl Reservations {
    pub fn clear(&mut self) {
        self.by_host.clear();
    }

    pub fn add(&mut self, host: String, position: QueuePosition, slots: u32) {
        let reservations = self.by_host.entry(host).or_default();
        reservations.push(Reservation { position, slots });
    }

    /// Returns the hosts on which slots are reserved for waiting gangs.
    pub fn hosts(&self) -> impl Iterator<Item = &String> {
        self.by_host.keys()
    }

    /// Returns the number of slots on a host that are reserved for waiting gangs.
    pub fn total_on(&self, host: &str) -> u32 {
        let reservations = self.by_host.get(host).into_iter().flatten();
        reservations.map(|reservation| reservation.slots).sum()
    }

    /// Returns how many slots on a host the items of `job` must leave idle for waiting gangs.
    pub fn withheld_from(&self, host: &str, job: JobId, shares: &FairShares) -> usize {
        let Some(reservations) = self.by_host.get(host) else {
            return 0;
        };
        let own = shares.position(job, 1);
        let ahead = reservations.iter().filter(|it| it.position.blocks(&own));
        ahead.map(|it| it.slots as usize).sum()
    }

    /// Returns whether slots are reserved for a gang that takes precedence over work at `position`.
    pub fn any_blocks(&self, position: &QueuePosition) -> bool {
        let mut reservations = self.by_host.values().flatten();
        reservations.any(|reservation| reservation.position.blocks(position))
    }
}
