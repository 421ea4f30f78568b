//! Sequential model of a job label as a read/write register.

use super::Model;

/// Model of one job label, initially unset. The history key identifies both job and label.
#[derive(Debug, Clone, Copy, Default)]
pub struct LabelModel;

/// An operation on a label.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum LabelInput {
    /// Sets the label's value.
    Put(String),
    /// Reads the label's value.
    Read,
}

/// Response to a label operation.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum LabelOutput {
    /// The label was set.
    Put,
    /// The label's value, or `None` if it was never set.
    Read(Option<String>),
}

impl Model for LabelModel {
    type State = Option<String>;
    type Input = LabelInput;
    type Output = LabelOutput;

    fn initial(&self) -> Option<String> {
        None
    }

    fn step(
        &self,
        state: &Option<String>,
        input: &LabelInput,
        output: &LabelOutput,
    ) -> Option<Option<String>> {
        match (input, output) {
            (LabelInput::Put(value), LabelOutput::Put) => Some(Some(value.clone())),
            (LabelInput::Read, LabelOutput::Read(value)) => (value == state).then(|| state.clone()),
            (LabelInput::Put(_), LabelOutput::Read(_)) | (LabelInput::Read, LabelOutput::Put) => {
                None
            }
        }
    }

    fn step_unknown(&self, _: &Option<String>, input: &LabelInput) -> Option<Option<String>> {
        match input {
            LabelInput::Put(value) => Some(Some(value.clone())),
            LabelInput::Read => None,
        }
    }

    fn is_observation(&self, input: &LabelInput, _: &LabelOutput) -> bool {
        *input == LabelInput::Read
    }
}
