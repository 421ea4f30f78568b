//! History of client operations with their call and response times.

use std::collections::BTreeMap;

/// Operations of one run, in recording order.
///
/// Timestamps come from one monotonic clock, in any unit. Take the call time before sending the
/// request and the response time after receiving the response.
#[derive(Debug, Clone)]
pub struct History<K, I, O> {
    operations: Vec<Operation<K, I, O>>,
}

/// Handle to an in-flight operation.
#[derive(Debug, PartialEq, Eq, Hash)]
#[must_use = "an operation that is never completed counts as indeterminate"]
pub struct Handle(usize);

/// A recorded client operation.
#[derive(Debug, Clone)]
pub(super) struct Operation<K, I, O> {
    pub(super) client: u64,
    pub(super) key: K,
    pub(super) input: I,
    pub(super) called: u64,
    pub(super) outcome: Outcome<O>,
}

/// Outcome of a recorded operation.
#[derive(Debug, Clone)]
pub(super) enum Outcome<O> {
    Completed { output: O, at: u64 },
    Unknown,
    NotExecuted,
}

impl<K, I, O> Default for History<K, I, O> {
    fn default() -> Self {
        Self {
            operations: Vec::new(),
        }
    }
}

impl<K, I, O> History<K, I, O> {
    /// Creates an empty history.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of invoked operations.
    pub fn len(&self) -> usize {
        self.operations.len()
    }

    /// Returns whether no operation has been invoked.
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// Records that `client` invoked `input` on `key` at `time`. The operation is indeterminate
    /// until an outcome is recorded.
    pub fn invoke(&mut self, client: u64, key: K, input: I, time: u64) -> Handle {
        self.operations.push(Operation {
            client,
            key,
            input,
            called: time,
            outcome: Outcome::Unknown,
        });
        Handle(self.operations.len() - 1)
    }

    /// Records that the operation returned `output` at `time`.
    ///
    /// # Panics
    ///
    /// Panics if `time` is before the call or the handle belongs to another history.
    pub fn complete(&mut self, handle: Handle, output: O, time: u64) {
        let operation = self.operation(&handle);
        let called = operation.called;
        assert!(
            called <= time,
            "operation {} returned at {time}, before its call at {called}",
            handle.0
        );
        operation.outcome = Outcome::Completed { output, at: time };
    }

    /// Marks the operation as indeterminate, for example after a timeout or client crash. It may
    /// still take effect at any later time.
    ///
    /// # Panics
    ///
    /// Panics if the handle belongs to another history.
    pub fn unknown(&mut self, handle: Handle) {
        self.operation(&handle).outcome = Outcome::Unknown;
    }

    /// Records that the operation definitely has no effect: it was never sent, or was rejected
    /// before reaching the log.
    ///
    /// # Panics
    ///
    /// Panics if the handle belongs to another history.
    pub fn failed(&mut self, handle: Handle) {
        self.operation(&handle).outcome = Outcome::NotExecuted;
    }

    fn operation(&mut self, handle: &Handle) -> &mut Operation<K, I, O> {
        let count = self.operations.len();
        self.operations.get_mut(handle.0).unwrap_or_else(|| {
            panic!(
                "operation {} not found in a history of {count} operations",
                handle.0
            )
        })
    }
}

impl<K: Ord, I, O> History<K, I, O> {
    /// Groups the operations that may have taken effect by key.
    pub(super) fn by_key(&self) -> BTreeMap<&K, Vec<&Operation<K, I, O>>> {
        let mut keys: BTreeMap<&K, Vec<&Operation<K, I, O>>> = BTreeMap::new();
        for operation in &self.operations {
            if !matches!(operation.outcome, Outcome::NotExecuted) {
                keys.entry(&operation.key).or_default().push(operation);
            }
        }
        keys
    }
}
