//! Cache of task (map item) results, keyed by a hash of their inputs.

use evoring_jobs::driver::Call;
use evoring_protocol::Digest;
use evoring_protocol::bounded::map_to_bytes;
use evoring_protocol::numerics::NumericsClass;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;

/// Cache capacity in results, with FIFO eviction. At 300 bytes per entry, this adds at most 20 MB
/// of state.
pub const CACHE_ENTRIES: usize = 1 << 16;

/// Cache of item results. It is part of the replicated state, so its contents depend only on the
/// log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FitnessCache {
    #[serde(serialize_with = "map_to_bytes::serialize")]
    #[serde(deserialize_with = "map_to_bytes::at_most::<_, _, { usize::MAX }>")]
    results: BTreeMap<Digest, Vec<u8>>,
    /// Cache keys in insertion order, for FIFO eviction.
    order: BTreeMap<u64, Digest>,
    next: u64,
}

/// Hash of the inputs shared by all tasks of a parallel map; the prefix of their cache keys.
#[derive(Clone)]
pub struct KeyPrefix(Sha256);

impl KeyPrefix {
    /// Starts a result cache key from the kernel name, payload, inputs and the workers' numerics
    /// class (group of bit-identical workers).
    pub fn new(call: &Call, class: &NumericsClass) -> Self {
        let mut hash = Sha256::new();
        for part in [
            b"evoring fitness 1",
            call.kernel.as_str().as_bytes(),
            &call.payload,
            class.0.as_bytes(),
        ] {
            hash.update((part.len() as u64).to_le_bytes());
            hash.update(part);
        }
        hash.update((call.inputs.len() as u64).to_le_bytes());
        call.inputs.iter().for_each(|input| hash.update(input.0));
        Self(hash)
    }

    /// Returns the result cache key of one task, given its encoded input.
    pub fn key(&self, item: &[u8]) -> Digest {
        let mut hash = self.0.clone();
        hash.update(item);
        Digest(hash.finalize().into())
    }
}

impl FitnessCache {
    /// Returns the cached result for `key`.
    pub fn result(&self, key: &Digest) -> Option<&Vec<u8>> {
        self.results.get(key)
    }

    /// Returns the number of cached results.
    pub fn len(&self) -> usize {
        self.results.len()
    }

    /// Returns whether the cache is empty.
    pub fn is_empty(&self) -> bool {
        self.results.is_empty()
    }

    /// Evicts a cached task result that turned out to be wrong.
    pub(super) fn remove(&mut self, key: &Digest) {
        if self.results.remove(key).is_some() {
            self.order.retain(|_, other| other != key);
        }
    }

    /// Inserts a result unless the key is already cached, evicting the oldest entry if the cache is
    /// full.
    pub fn insert(&mut self, key: Digest, result: Vec<u8>) {
        if self.results.contains_key(&key) {
            return;
        }
        self.results.insert(key, result);
        self.order.insert(self.next, key);
        self.next += 1;
        while self.results.len() > CACHE_ENTRIES {
            let Some((_, oldest)) = self.order.pop_first() else {
                break;
            };
            self.results.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use evoring_protocol::work::KernelName;

    // The cache never exceeds its capacity and evicts the oldest entry first.
    #[test]
    fn oldest_goes_first() {
        let mut cache = FitnessCache::default();
        let key = |number: usize| Digest::of(&number.to_le_bytes());
        for number in 0..=CACHE_ENTRIES {
            cache.insert(key(number), vec![1]);
        }
        assert_eq!(cache.len(), CACHE_ENTRIES);
        assert_eq!(cache.result(&key(0)), None);
        assert_eq!(cache.result(&key(1)), Some(&vec![1]));
    }

    // Every input affects the key, and moving bytes between adjacent inputs changes it.
    #[test]
    fn every_part_of_the_key_counts() {
        let class = |name: &str| NumericsClass(name.to_owned());
        let key = |kernel, payload: &[u8], inputs: &[Digest], name: &str, item: &[u8]| {
            let call = Call {
                kernel: KernelName::new(kernel),
                payload: payload.to_vec(),
                inputs: inputs.to_vec(),
                runs_user_code: false,
            };
            KeyPrefix::new(&call, &class(name)).key(item)
        };
        let input = [Digest::of(b"weights")];
        let base = key("evaluate/1", b"ab", &input, "cpu", b"item");
        let others = [
            key("evaluate/2", b"ab", &input, "cpu", b"item"),
            key("evaluate/1", b"a", &input, "cpu", b"item"),
            key("evaluate/1", b"a", &input, "bcpu", b"item"),
            key("evaluate/1", b"ab", &[], "cpu", b"item"),
            key("evaluate/1", b"ab", &input, "gpu", b"item"),
            key("evaluate/1", b"ab", &input, "cpu", b"items"),
        ];
        assert!(others.iter().all(|other| *other != base));
        assert_eq!(base, key("evaluate/1", b"ab", &input, "cpu", b"item"));
    }
}
