//! Leader discovery for workers and clients.

use std::net::SocketAddr;

/// State of the search for the current Raft leader. Performs no network I/O.
///
/// Callers connect to the first responsive address in [`Self::order`], then report the outcome with
/// [`Self::on_not_leader`] or [`Self::on_leader_found`].
#[derive(Debug, Clone, Default)]
pub struct LeaderDiscovery {
    /// Leader addresses from the most recent redirect.
    hinted: Vec<SocketAddr>,
    /// Address most recently found not to be the leader.
    last_tried: Option<SocketAddr>,
    /// Number of redirects since the leader was last found or all addresses were unreachable.
    redirects: usize,
}

impl LeaderDiscovery {
    /// Returns the addresses in the order to try: the leader hint, then `known`, rotated so that
    /// the most recently tried address comes last.
    pub fn order(&self, known: &[SocketAddr]) -> Vec<SocketAddr> {
        let begin = self
            .last_tried
            .and_then(|left| known.iter().position(|address| *address == left))
            .map_or(0, |index| index + 1);
        let (first, last) = known.split_at(begin);
        let mut order: Vec<SocketAddr> = Vec::new();
        for address in self.hinted.iter().chain(last).chain(first) {
            if !order.contains(address) {
                order.push(*address);
            }
        }
        order
    }

    /// Records that the coordinator at `left` is not the leader or is gone; `hinted` is its leader
    /// hint.
    ///
    /// Returns whether to retry immediately. After one round over all `known` coordinators there is
    /// probably no leader, and the caller must back off.
    pub fn on_not_leader(
        &mut self,
        left: SocketAddr,
        hinted: Vec<SocketAddr>,
        known: usize,
    ) -> bool {
        self.hinted = hinted.into_iter().filter(|hint| *hint != left).collect();
        self.last_tried = Some(left);
        self.redirects += 1;
        // Allow one extra attempt, to follow the last coordinator's hint.
        self.redirects <= known && known > 1
    }

    /// Records that no coordinator responded. Forgets the suggested leader address and allows
    /// another round of attempts without backoff.
    pub fn on_unreachable(&mut self) {
        self.hinted.clear();
        self.redirects = 0;
    }

    /// Records that the leader was found.
    pub fn on_leader_found(&mut self) {
        self.hinted.clear();
        self.redirects = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    // The hint is tried first, then the remaining addresses in rotation, and the most recently
    // tried one last.
    #[test]
    fn hint_then_next() {
        let known = [at(1), at(2), at(3)];
        let mut search = LeaderDiscovery::default();
        assert_eq!(search.order(&known), known);
        search.on_not_leader(at(2), Vec::new(), known.len());
        assert_eq!(search.order(&known), [at(3), at(1), at(2)]);
        search.on_not_leader(at(2), vec![at(1)], known.len());
        assert_eq!(search.order(&known), [at(1), at(3), at(2)]);
        // A hint outside the known list is followed; a coordinator's hint at itself is ignored.
        search.on_not_leader(at(1), vec![at(9)], known.len());
        assert_eq!(search.order(&known), [at(9), at(2), at(3), at(1)]);
        search.on_not_leader(at(1), vec![at(1)], known.len());
        assert_eq!(search.order(&known), [at(2), at(3), at(1)]);
        search.on_not_leader(at(1), vec![at(9)], known.len());
        search.on_unreachable();
        assert_eq!(search.order(&known), [at(2), at(3), at(1)]);
    }

    // Two coordinators that redirect to each other trigger backoff, and a single coordinator always
    // does.
    #[test]
    fn a_circle_of_hints_is_paced() {
        let mut search = LeaderDiscovery::default();
        let step = |search: &mut LeaderDiscovery, left: u16, hint: u16| {
            search.on_not_leader(at(left), vec![at(hint)], 2)
        };
        for _ in 0..2 {
            assert!(step(&mut search, 1, 2) && step(&mut search, 2, 1));
            assert!(!step(&mut search, 1, 2) && !step(&mut search, 2, 1));
            search.on_leader_found();
        }
        assert!(step(&mut search, 1, 2) && step(&mut search, 2, 1));
        assert!(!step(&mut search, 1, 2));
        // After all addresses were unreachable, the first hint is followed immediately.
        search.on_unreachable();
        assert!(search.on_not_leader(at(1), vec![at(2)], 2));
        assert!(!LeaderDiscovery::default().on_not_leader(at(1), Vec::new(), 1));
    }
}
