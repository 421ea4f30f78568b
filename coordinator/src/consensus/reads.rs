//! Batching of linearizable reads (ReadIndex), which wait for a quorum to confirm leadership.
//!
//! `raft` drops a request if the leader has not committed in its term yet, or if the responses are
//! lost. Requests that time out are therefore retried with a new context.

use super::NodeConfig;
use std::collections::BTreeMap;

/// Maximum concurrent ReadIndex requests. Reads that arrive meanwhile share the next request.
const MAX_IN_FLIGHT: usize = 2;
/// Ticks after which a ReadIndex request is retried (100 ms).
const TIMEOUT_TICKS: u64 = 5;

/// Pending linearizable reads of one node.
#[derive(Debug)]
pub(super) struct ReadIndexQueue {
    config: NodeConfig,
    /// IDs of linearizable reads that wait for the next ReadIndex request.
    waiting: Vec<u64>,
    in_flight: BTreeMap<u64, Request>,
    next_number: u64,
    ticks: u64,
}

#[derive(Debug)]
struct Request {
    since: u64,
    tokens: Vec<u64>,
}

impl ReadIndexQueue {
    pub(super) fn new(config: NodeConfig) -> Self {
        Self {
            config,
            waiting: Vec::new(),
            in_flight: BTreeMap::new(),
            next_number: 1,
            ticks: 0,
        }
    }

    pub(super) fn add(&mut self, token: u64) {
        self.waiting.push(token);
    }

    /// Advances the clock and requeues the reads of timed-out requests.
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        let overdue: Vec<u64> = self
            .in_flight
            .iter()
            .filter(|(_, request)| self.ticks - request.since > TIMEOUT_TICKS)
            .map(|(number, _)| *number)
            .collect();
        for number in overdue {
            let request = self.in_flight.remove(&number);
            self.waiting
                .extend(request.into_iter().flat_map(|request| request.tokens));
        }
    }

    /// Starts a ReadIndex request for the waiting reads, if one is due, and returns its unique ID.
    pub(super) fn begin(&mut self) -> Option<Vec<u8>> {
        if self.waiting.is_empty() || self.in_flight.len() >= MAX_IN_FLIGHT {
            return None;
        }
        let number = self.next_number;
        self.next_number += 1;
        let tokens = std::mem::take(&mut self.waiting);
        let since = self.ticks;
        self.in_flight.insert(number, Request { since, tokens });
        Some(self.context(number))
    }

    fn context(&self, number: u64) -> Vec<u8> {
        let parts = [self.config.id, self.config.boot, number];
        parts.iter().flat_map(|part| part.to_le_bytes()).collect()
    }

    /// Completes the ReadIndex request identified by `context` and returns the IDs of its reads.
    pub(super) fn complete(&mut self, context: &[u8]) -> impl Iterator<Item = u64> + use<> {
        let number = context.get(16..).and_then(|bytes| bytes.first_chunk::<8>());
        let number = number.map(|bytes| u64::from_le_bytes(*bytes));
        let number = number.filter(|number| self.context(*number) == context);
        let request = number.and_then(|number| self.in_flight.remove(&number));
        request.into_iter().flat_map(|request| request.tokens)
    }

    /// Drops all unconfirmed linearizable reads and returns their IDs.
    pub(super) fn abandon(&mut self) -> impl Iterator<Item = u64> + use<> {
        let in_flight = std::mem::take(&mut self.in_flight).into_values();
        let waiting = std::mem::take(&mut self.waiting).into_iter();
        waiting.chain(in_flight.flat_map(|request| request.tokens))
    }
}
