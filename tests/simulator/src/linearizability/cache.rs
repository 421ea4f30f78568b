//! Memoization for the search: visited pairs of linearized operations and model state.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::Hash;

/// A bit set of operation indices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct BitSet {
    words: Vec<u64>,
}

impl BitSet {
    /// Creates an empty set with capacity for `size` members.
    pub(super) fn new(size: usize) -> Self {
        Self {
            words: vec![0; size.div_ceil(64)],
        }
    }

    pub(super) fn insert(&mut self, member: usize) {
        self.words[member / 64] |= 1 << (member % 64);
    }

    pub(super) fn remove(&mut self, member: usize) {
        self.words[member / 64] &= !(1 << (member % 64));
    }

    pub(super) fn contains(&self, member: usize) -> bool {
        self.words[member / 64] & (1 << (member % 64)) != 0
    }

    fn is_subset(&self, other: &Self) -> bool {
        let mut words = self.words.iter().zip(&other.words);
        words.all(|(mine, theirs)| mine & !theirs == 0)
    }

    /// Returns a compact copy of the set, which must contain every index below `lowest` and none
    /// above `highest`. The copy grows with the number of overlapping operations, not with the
    /// history.
    pub(super) fn window(&self, lowest: usize, highest: usize) -> Window {
        let first = lowest / 64;
        let end = (highest / 64 + 1).max(first);
        let words = self.words.get(first..end).unwrap_or_default();
        Window {
            first,
            words: words.into(),
        }
    }
}

/// A compact bit set: all ones before word `first`, then `words`, then all zeros.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Window {
    first: usize,
    words: Box<[u64]>,
}

/// Maps each pair of linearized completed operations and state to the minimal sets of indeterminate
/// operations used to reach it. A smaller set allows every continuation that its supersets allow.
pub(super) struct Cache<S> {
    seen: HashMap<(Window, S), Vec<BitSet>>,
}

impl<S: Eq + Hash> Cache<S> {
    pub(super) fn new() -> Self {
        Self {
            seen: HashMap::new(),
        }
    }

    /// Records a search state. Returns `false` if a cached state already subsumes it.
    pub(super) fn insert(&mut self, placed: Window, state: S, used: &BitSet) -> bool {
        match self.seen.entry((placed, state)) {
            Entry::Vacant(entry) => {
                entry.insert(vec![used.clone()]);
                true
            }
            Entry::Occupied(mut entry) => {
                let sets = entry.get_mut();
                if sets.iter().any(|set| set.is_subset(used)) {
                    return false;
                }
                sets.retain(|set| !used.is_subset(set));
                sets.push(used.clone());
                true
            }
        }
    }
}
