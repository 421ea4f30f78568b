//! Neural network building blocks: layers ([`Module`]), named backbones ([`backbone()`]), forward
//! passes ([`Pass`]) and custom backward passes ([`Trace`]).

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
