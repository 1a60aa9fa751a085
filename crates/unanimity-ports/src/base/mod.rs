//! Utilities for all layers above the model: replies, the wall clock, mutexes, failpoints,
//! histograms, tasks, and platform abstractions.
//!
//! Each module is self-contained, and does not depend on protocols, stores or databases.

pub mod cancellation;
pub mod clock;
pub mod failpoint;
pub mod histogram;
#[cfg(test)]
#[allow(dead_code, reason = "shared by several test programs")]
#[path = "../../../../tests/engine/support/random.rs"]
pub(crate) mod random;
pub mod reply;
#[cfg(test)]
#[allow(dead_code, reason = "shared by several test programs")]
#[path = "../../../../tests/engine/support/seed.rs"]
pub(crate) mod seed;
#[doc(hidden)]
pub mod simulated;
pub mod stamps;
pub mod sync;
pub mod system;
pub mod tasks;
pub mod waits;
