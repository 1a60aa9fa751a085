//! The pure core of unanimity: no clock, thread, socket, file or randomness.
//!
//! - [`model`]: the plain data types that all layers share.
//! - [`protocol`]: the protocols, as state machines. Read its module documentation first.
//!
//! The crate `unanimity` re-exports both modules, and executes the effects of the machines.

pub mod model;
pub mod protocol;
