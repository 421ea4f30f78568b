//! The job-file reader: typed access to TOML fields that collects all errors, each with its line.

pub mod input;
pub mod reader;
pub mod words;

pub use reader::Section;
