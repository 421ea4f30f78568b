//! Per-address limits for a listener, so that one source cannot lock out the others.

use super::settings::{MAX_HANDSHAKES_PER_ADDRESS, MAX_UNAUTHENTICATED, UNAUTHENTICATED_WINDOW};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::time::Instant;

/// Counts handshakes and unauthenticated connections per source address.
#[derive(Debug, Default, Clone)]
pub(super) struct AddressLimiter(Arc<Mutex<Counts>>);

#[derive(Debug, Default)]
struct Counts {
    /// Handshakes in progress, keyed by address and by whether it was validated. Unvalidated
    /// addresses can be spoofed.
    handshakes: BTreeMap<(IpAddr, bool), usize>,
    /// Unauthenticated connections per IP address in the rate-limit window that began at `since`.
    /// Addresses seen in the previous window start at 1.
    unauthenticated: BTreeMap<IpAddr, usize>,
    since: Option<Instant>,
}

impl Counts {
    fn begin_window(&mut self, now: Instant) {
        let is_over = |since: Instant| now.duration_since(since) >= UNAUTHENTICATED_WINDOW;
        if self.since.is_none_or(is_over) {
            self.since = Some(now);
            self.unauthenticated.retain(|_, count| *count > 1);
            self.unauthenticated
                .values_mut()
                .for_each(|count| *count = 1);
        }
    }
}

/// Permit for one handshake from an address, released on drop.
pub(super) struct HandshakePermit {
    addresses: AddressLimiter,
    key: (IpAddr, bool),
}

/// Returns the rate-limiting key of an address. IPv6 addresses are grouped by /64, because one
/// machine may own the whole prefix.
fn rate_limit_key(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(whole) => Ipv6Addr::from_bits(whole.to_bits() >> 64 << 64).into(),
    }
}

impl AddressLimiter {
    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Acquires a handshake permit, or returns `None` if the address has too many handshakes in
    /// progress.
    pub(super) fn try_acquire(&self, address: IpAddr, is_proved: bool) -> Option<HandshakePermit> {
        let of = (rate_limit_key(address), is_proved);
        let mut counts = self.lock();
        let count = counts.handshakes.entry(of).or_default();
        if is_proved && *count >= MAX_HANDSHAKES_PER_ADDRESS {
            return None;
        }
        *count += 1;
        let addresses = self.clone();
        Some(HandshakePermit { addresses, key: of })
    }

    /// Records a connection with a missing or rejected certificate.
    pub(super) fn record_unauthenticated(&self, address: IpAddr, now: Instant) {
        let mut counts = self.lock();
        counts.begin_window(now);
        *counts
            .unauthenticated
            .entry(rate_limit_key(address))
            .or_default() += 1;
    }

    /// Returns whether `address` has made too many unauthenticated connections and is temporarily
    /// blocked. Once it has made any, its handshakes in progress also count.
    pub(super) fn is_flooding(&self, address: IpAddr, now: Instant) -> bool {
        let address = rate_limit_key(address);
        let mut counts = self.lock();
        counts.begin_window(now);
        let Some(strangers) = counts.unauthenticated.get(&address) else {
            return false;
        };
        let on_the_way = [false, true].map(|is_proved| {
            let count = counts.handshakes.get(&(address, is_proved));
            count.copied().unwrap_or(0)
        });
        strangers + on_the_way.iter().sum::<usize>() >= MAX_UNAUTHENTICATED
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut counts = self.addresses.lock();
        if let Some(count) = counts.handshakes.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                counts.handshakes.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::settings::MAX_HANDSHAKES;
    use super::*;

    /// A validated IP address gets a limited number of concurrent handshakes and regains permits as
    /// they are released. Unvalidated addresses are counted separately.
    #[test]
    fn no_address_has_all_handshakes() {
        let addresses = AddressLimiter::default();
        let take = |address: &str, is_proved| -> Vec<HandshakePermit> {
            let address = address.parse().unwrap();
            let all = std::iter::from_fn(|| addresses.try_acquire(address, is_proved));
            all.take(MAX_HANDSHAKES).collect()
        };
        let held = take("2001:db8::1", true);
        assert_eq!(held.len(), MAX_HANDSHAKES_PER_ADDRESS);
        assert!(take("2001:db8::2:1", true).is_empty());
        assert_eq!(take("10.0.0.2", true).len(), MAX_HANDSHAKES_PER_ADDRESS);
        assert_eq!(take("2001:db8::1", false).len(), MAX_HANDSHAKES);
        drop(held);
        assert_eq!(take("2001:db8::1", true).len(), MAX_HANDSHAKES_PER_ADDRESS);
        assert!(addresses.lock().handshakes.is_empty());
    }

    /// An address that makes many unauthenticated connections is blocked temporarily, and other
    /// addresses are unaffected.
    #[test]
    fn flooding_address_is_blocked() {
        let addresses = AddressLimiter::default();
        let [one, other] = [1, 2].map(|last| IpAddr::from([10, 0, 0, last]));
        let now = Instant::now();
        for _ in 0..MAX_UNAUTHENTICATED {
            assert!(!addresses.is_flooding(one, now));
            addresses.record_unauthenticated(one, now);
        }
        assert!(addresses.is_flooding(one, now) && !addresses.is_flooding(other, now));
        let later = now + UNAUTHENTICATED_WINDOW;
        assert!(!addresses.is_flooding(one, later));
        // The address is remembered, so its next handshakes count immediately.
        let on_the_way = [(); MAX_UNAUTHENTICATED - 1].map(|()| addresses.try_acquire(one, false));
        assert!(addresses.is_flooding(one, later));
        drop(on_the_way);
        let much_later = later + UNAUTHENTICATED_WINDOW;
        assert!(!addresses.is_flooding(one, much_later));
        assert!(addresses.lock().unauthenticated.is_empty());
    }
}
