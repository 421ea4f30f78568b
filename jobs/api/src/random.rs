//! Counter-based random numbers: a value depends on its key and counter alone, never on what was
//! drawn before, so any process can draw any part of a stream.
//!
//! The generator is SplitMix64's finalizer (Steele, Lea, Flood 2014, §4) applied to a hash of the
//! key and the counter.

/// One stream of random numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stream {
    key: u64,
    counter: u64,
}

const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

impl Stream {
    /// Creates the stream keyed by (`seed`, `purpose`, `a`, `b`).
    ///
    /// `purpose` is a stream number declared by the job kind; it keeps the kind's streams
    /// independent.
    pub fn new(seed: u64, purpose: impl Into<u64>, a: u64, b: u64) -> Self {
        let mut key = mix(seed.wrapping_add(GOLDEN));
        for part in [purpose.into(), a, b] {
            key = mix(key.wrapping_add(GOLDEN) ^ mix(part.wrapping_add(GOLDEN)));
        }
        Self { key, counter: 0 }
    }

    /// Returns 64 random bits.
    pub fn bits(&mut self) -> u64 {
        self.counter = self.counter.wrapping_add(1);
        mix(self.key.wrapping_add(self.counter.wrapping_mul(GOLDEN)))
    }

    /// Samples uniformly from `[0, 1)`, in multiples of 2⁻⁵³.
    pub fn uniform(&mut self) -> f64 {
        (self.bits() >> 11) as f64 * (1.0 / (1u64 << 53) as f64)
    }

    /// Samples uniformly from `low..high`.
    pub fn between(&mut self, low: f64, high: f64) -> f64 {
        low + (high - low) * self.uniform()
    }

    /// Samples from the standard normal distribution (Box and Muller 1958).
    pub fn normal(&mut self) -> f64 {
        // libm gives bit-identical results on every machine.
        let radius = (-2.0 * libm::log(1.0 - self.uniform())).sqrt();
        radius * libm::cos(std::f64::consts::TAU * self.uniform())
    }

    /// Samples an unbiased integer from `0..bound` (Lemire 2019, §3). Returns 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 {
            return 0;
        }
        loop {
            let product = u128::from(self.bits()) * u128::from(bound);
            if (product as u64) >= bound.wrapping_neg() % bound {
                return (product >> 64) as u64;
            }
        }
    }

    /// Shuffles `values` (Fisher–Yates).
    pub fn shuffle<T>(&mut self, values: &mut [T]) {
        for last in (1..values.len()).rev() {
            let other = self.below(last as u64 + 1) as usize;
            values.swap(last, other);
        }
    }
}
