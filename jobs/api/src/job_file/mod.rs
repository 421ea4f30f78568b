//! The job-file reader: typed access to TOML fields that collects all errors, each with its line.

pub mod input;
pub mod reader;
mod suggest;
pub mod words;

pub use reader::Section;
pub use suggest::did_you_mean;
