//! Per-address limits for a listener, so that one source cannot lock out the others.

use super::settings::{HANDSHAKES_OF_ONE, STRANGERS, STRANGERS_WINDOW};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::time::Instant;

/// Counts handshakes and unauthenticated connections per source address.
#[derive(Debug, Default, Clone)]
pub(super) struct Addresses(Arc<Mutex<Counts>>);

#[derive(Debug, Default)]
struct Counts {
    /// Handshakes in progress, keyed by address and by whether it was validated. Unvalidated
    /// addresses can be spoofed.
    handshakes: BTreeMap<(IpAddr, bool), usize>,
    /// Unauthenticated connections in the window that began at `since`. Addresses seen in the
    /// previous window start at 1.
    strangers: BTreeMap<IpAddr, usize>,
    since: Option<Instant>,
}

impl Counts {
    fn begin_window(&mut self, now: Instant) {
        let is_over = |since: Instant| now.duration_since(since) >= STRANGERS_WINDOW;
        if self.since.is_none_or(is_over) {
            self.since = Some(now);
            self.strangers.retain(|_, count| *count > 1);
            self.strangers.values_mut().for_each(|count| *count = 1);
        }
    }
}

/// Permit for one handshake from an address, released on drop.
pub(super) struct Place {
    addresses: Addresses,
    of: (IpAddr, bool),
}

/// Returns the rate-limiting key of an address. IPv6 addresses are grouped by /64, because one
/// machine may own the whole prefix.
fn site(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(whole) => Ipv6Addr::from_bits(whole.to_bits() >> 64 << 64).into(),
    }
}

impl Addresses {
    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Acquires a handshake permit, or returns `None` if the address has too many handshakes in
    /// progress.
    pub(super) fn take(&self, address: IpAddr, is_proved: bool) -> Option<Place> {
        let of = (site(address), is_proved);
        let mut counts = self.lock();
        let count = counts.handshakes.entry(of).or_default();
        if is_proved && *count >= HANDSHAKES_OF_ONE {
            return None;
        }
        *count += 1;
        let addresses = self.clone();
        Some(Place { addresses, of })
    }

    /// Records a connection with a missing or rejected certificate.
    pub(super) fn stranger(&self, address: IpAddr, now: Instant) {
        let mut counts = self.lock();
        counts.begin_window(now);
        *counts.strangers.entry(site(address)).or_default() += 1;
    }

    /// Returns whether `address` has made too many unauthenticated connections and is temporarily
    /// blocked. Once it has made any, its handshakes in progress also count.
    pub(super) fn is_flooding(&self, address: IpAddr, now: Instant) -> bool {
        let address = site(address);
        let mut counts = self.lock();
        counts.begin_window(now);
        let Some(strangers) = counts.strangers.get(&address) else {
            return false;
        };
        let on_the_way = [false, true].map(|is_proved| {
            let count = counts.handshakes.get(&(address, is_proved));
            count.copied().unwrap_or(0)
        });
        strangers + on_the_way.iter().sum::<usize>() >= STRANGERS
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut counts = self.addresses.lock();
        if let Some(count) = counts.handshakes.get_mut(&self.of) {
            *count -= 1;
            if *count == 0 {
                counts.handshakes.remove(&self.of);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::settings::HANDSHAKES;
    use super::*;

    /// A validated address is limited to its share of handshakes and regains permits as they are
    /// released. Unvalidated addresses are counted separately.
    #[test]
    fn no_address_has_all_handshakes() {
        let addresses = Addresses::default();
        let take = |address: &str, is_proved| -> Vec<Place> {
            let address = address.parse().unwrap();
            let all = std::iter::from_fn(|| addresses.take(address, is_proved));
            all.take(HANDSHAKES).collect()
        };
        let held = take("2001:db8::1", true);
        assert_eq!(held.len(), HANDSHAKES_OF_ONE);
        assert!(take("2001:db8::2:1", true).is_empty());
        assert_eq!(take("10.0.0.2", true).len(), HANDSHAKES_OF_ONE);
        assert_eq!(take("2001:db8::1", false).len(), HANDSHAKES);
        drop(held);
        assert_eq!(take("2001:db8::1", true).len(), HANDSHAKES_OF_ONE);
        assert!(addresses.lock().handshakes.is_empty());
    }

    /// An address that makes many unauthenticated connections is blocked temporarily, and other
    /// addresses are unaffected.
    #[test]
    fn floods_end_at_the_door() {
        let addresses = Addresses::default();
        let [one, other] = [1, 2].map(|last| IpAddr::from([10, 0, 0, last]));
        let now = Instant::now();
        for _ in 0..STRANGERS {
            assert!(!addresses.is_flooding(one, now));
            addresses.stranger(one, now);
        }
        assert!(addresses.is_flooding(one, now) && !addresses.is_flooding(other, now));
        let later = now + STRANGERS_WINDOW;
        assert!(!addresses.is_flooding(one, later));
        // The address is remembered, so its next handshakes count immediately.
        let on_the_way = [(); STRANGERS - 1].map(|()| addresses.take(one, false));
        assert!(addresses.is_flooding(one, later));
        drop(on_the_way);
        let much_later = later + STRANGERS_WINDOW;
        assert!(!addresses.is_flooding(one, much_later));
        assert!(addresses.lock().strangers.is_empty());
    }
}
