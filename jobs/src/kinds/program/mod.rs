//! Job kinds that run an arbitrary user executable.
//!
//! - `map.command` runs a program on many items ([`MapDriver`]).
//! - `map.calls` serves calls that a client submits while the job runs; the Python package uses it
//!   ([`CallsDriver`]).
//! - `train.command` runs a program on each rank of a gang ([`TrainDriver`]).
//! - `evolve.command` uses a program as the fitness function of a search ([`SearchDriver`]).

mod call;
mod calls;
mod items;
mod job_file;
mod map;
mod result_writer;
mod search;
mod train;

pub use call::{
    CALL_MARKS, INTERMEDIATE_VALUES, Item, Program, ProgramResult, ProgramResultKind, RUN, RunCall,
    Start, StopRule, TEXT_BYTES, TRAIN, Text, TrainCall, TrainResult,
};
pub use calls::{CallRequest, Calls, CallsDriver, Reply};
pub use job_file::NO_NETWORK;
pub use map::MapDriver;
pub use search::SearchDriver;
pub use train::TrainDriver;
