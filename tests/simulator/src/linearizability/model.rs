//! The sequential specification that histories are checked against.

use std::fmt::Debug;
use std::hash::Hash;

/// Sequential specification of the object behind one key.
///
/// A nondeterministic model (a job may finish at any time) uses its state to represent the set of
/// possible states, and narrows that set with each response.
pub trait Model {
    /// Model state after a sequence of operations.
    type State: Clone + Eq + Hash + Debug;
    /// Request of an operation.
    type Input: Eq + Hash + Debug;
    /// Response of an operation.
    type Output: Debug;

    /// Returns the state before the first operation.
    fn initial(&self) -> Self::State;

    /// Returns the state after `input` returned `output` in `state`, or `None` if that response is
    /// invalid there.
    fn step(
        &self,
        state: &Self::State,
        input: &Self::Input,
        output: &Self::Output,
    ) -> Option<Self::State>;

    /// Returns the state after an indeterminate operation takes effect in `state`, or `None` if it
    /// has no effect there. The checker itself handles the case where it never takes effect.
    fn step_unknown(&self, state: &Self::State, input: &Self::Input) -> Option<Self::State>;

    /// Returns whether the operation is read-only for the purposes of the search: wherever it is
    /// accepted without changing the state, any valid order that has it later stays valid if it is
    /// moved to that point.
    ///
    /// This holds for reads and for any operation that stays a no-op once it is one. It does not
    /// hold for writes, which overwrite intervening operations.
    ///
    /// Always returning `false` is correct but makes the search much slower.
    fn is_observation(&self, input: &Self::Input, output: &Self::Output) -> bool {
        let _ = (input, output);
        false
    }

    /// Formats the operation for diagnostics.
    fn describe(&self, input: &Self::Input, output: Option<&Self::Output>) -> String {
        match output {
            Some(output) => format!("{input:?} -> {output:?}"),
            None => format!("{input:?} -> no response"),
        }
    }
}
