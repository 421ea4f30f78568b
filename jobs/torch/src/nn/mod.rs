//! Networks that train: what they are made of ([`Module`]), those that have a name ([`backbone()`]), and
//! how they run ([`Pass`]) and answer for their input ([`Trace`]).

mod backbone;
mod backward;
pub mod forward;
mod module;
mod pass;
pub mod weights;

pub use backbone::backbone;
pub use backward::{Activation, Trace};
pub use module::{Module, layers, tensors};
pub use pass::{BATCH_NORM_EPSILON, Pass};
