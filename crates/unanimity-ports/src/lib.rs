//! The ports of unanimity, which are the interfaces between the engine and its adapters, and the
//! code that adapters share.
//!
//! Modules that are hidden from the documentation are public only for the adapters' crates.
//!
//! The crate `unanimity` re-exports these modules under the same paths.

/// Lets files that are shared with other test programs refer to this crate by the same name.
#[cfg(test)]
extern crate self as unanimity;

pub mod base;
pub mod cluster;
pub mod config;
pub mod consensus;
pub mod db;
pub mod events;
pub mod journal;
pub mod locks;
pub mod participants;

pub use unanimity_core::{model, protocol};
