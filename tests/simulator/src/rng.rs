//! The simulator's only source of randomness.

use crate::random::SplitMix;

/// A deterministic, seeded pseudorandom number generator.
#[derive(Debug, Clone)]
pub(super) struct SimRng(SplitMix);

impl SimRng {
    pub(super) fn new(seed: u64) -> Self {
        let mut dice = Self(SplitMix(seed ^ 0x5eed_0fe0_0b1a_5e00));
        dice.next();
        dice
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0.number()
    }

    /// Returns a number in `0..end`, or 0 if `end` is 0.
    pub(super) fn below(&mut self, end: u64) -> u64 {
        self.next() % end.max(1)
    }

    /// Returns a number in `first..=last`.
    pub(super) fn between(&mut self, first: u64, last: u64) -> u64 {
        first + self.below(last.saturating_sub(first) + 1)
    }

    /// Returns `true` with probability `millionths / 1_000_000`.
    pub(super) fn chance(&mut self, millionths: u64) -> bool {
        millionths > 0 && self.below(1_000_000) < millionths
    }

    /// Picks a random element, or `None` if the slice is empty.
    pub(super) fn pick<T: Copy>(&mut self, things: &[T]) -> Option<T> {
        let index = self.below(things.len() as u64) as usize;
        things.get(index).copied()
    }

    /// Draws an exponentially distributed interval with the given mean.
    pub(super) fn exponential(&mut self, mean: u64) -> u64 {
        let share = (self.below(1 << 24) + 1) as f64 / (1u64 << 24) as f64;
        // Cap at seven times the mean so that no seed waits forever.
        ((-share.ln()).min(7.0) * mean as f64) as u64 + 1
    }
}
