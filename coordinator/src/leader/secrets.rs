//! Derivation of secrets from a random seed.

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use std::fmt;

/// Generator of secrets that are unpredictable without its seed.
pub struct SecretGenerator {
    seed: [u8; 32],
    given: u64,
}

impl fmt::Debug for SecretGenerator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secrets")
            .field("given", &self.given)
            .finish_non_exhaustive()
    }
}

impl SecretGenerator {
    /// Creates a generator of secrets. Outside of tests, `seed` must come from the system's random
    /// number generator.
    pub fn new(seed: [u8; 32]) -> Self {
        Self { seed, given: 0 }
    }

    /// Returns the next secret: HMAC-SHA-256 of a counter, keyed with the seed.
    pub fn next_secret(&mut self) -> [u8; 32] {
        self.given += 1;
        let mut hash = <Hmac<Sha256> as KeyInit>::new_from_slice(&self.seed)
            .unwrap_or_else(|e| panic!("invalid HMAC key: {e}"));
        hash.update(&self.given.to_le_bytes());
        hash.finalize().into_bytes().into()
    }
}
