//! Scheduling of gangs: all ranks get their slots at once, on one host or on several linked hosts.

mod placement;
mod queue;
mod table;
mod tracker;

pub use placement::{find_shortage, max_ranks};
pub use queue::GangQueue;
pub use table::{GangTable, is_current};
pub use tracker::{GangStatus, GangTracker};
