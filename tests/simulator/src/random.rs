//! The SplitMix64 generator (Steele, Lea and Flood 2014, "Fast splittable pseudorandom number
//! generators"). All seeds are equally good.

/// Increment added to the state for each output.
const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// Applies the SplitMix64 finalizer, a bijective 64-bit mixing function.
pub fn mix(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// A SplitMix64 pseudorandom number generator.
#[derive(Debug, Clone)]
pub struct SplitMix(pub u64);

impl SplitMix {
    /// Returns the next pseudorandom `u64`.
    pub fn number(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(STEP);
        mix(self.0)
    }

    /// Returns a number in `0..end`, or 0 if `end` is 0.
    pub fn below(&mut self, end: u64) -> u64 {
        self.number() % end.max(1)
    }
}
