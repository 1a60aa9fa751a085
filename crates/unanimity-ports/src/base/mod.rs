//! Utilities for all layers above the model: replies, the wall clock, mutexes, failpoints,
//! histograms, tasks, and platform abstractions.
//!
//! Each module is self-contained, and does not depend on protocols, stores or databases.

pub mod clock;
pub mod failpoint;
pub mod histogram;
#[cfg(test)]
#[path = "../../tests/engine/support/port.rs"]
pub(crate) mod port;
#[cfg(test)]
#[path = "../../tests/engine/support/random.rs"]
pub(crate) mod random;
pub mod reply;
#[cfg(test)]
#[path = "../../tests/engine/support/seed.rs"]
pub(crate) mod seed;
#[cfg(test)]
pub(crate) mod simulated;
pub mod stamps;
pub mod sync;
pub mod system;
pub mod tasks;
pub mod waits;
