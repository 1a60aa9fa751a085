//! unanimity: atomic transactions across data stores, and durable workflows.
//!
//! This crate is the engine and does not depend on Python. Its modules, from the bottom up:
//!
//! - [`model`] (layer 0): the plain data types that all layers share.
//! - [`base`] (layer 0): replies, failpoints and histograms, used by all higher layers.
//! - [`protocol`] (layer 1): the protocols, as pure state machines. Read its module documentation
//!   first.
//! - [`db`] (layer 1): database connections and migrations.
//! - [`config`] (layer 0): YAML parsing and redaction of secrets.
//! - [`cluster`] (layer 1): the port (interface) for a replicated log.
//! - [`journal`], [`locks`], [`participants`], [`consensus`], [`events`] (layer 2): ports and their
//!   adapters. These modules never import each other.
//! - [`engine`] (layer 3): the driver. It alone steps the state machines and executes their
//!   effects.
//!
//! [`model`] and [`protocol`] are the crate `unanimity-core`, which has no I/O.
//!
//! The Python bindings (`python/bindings`, layer 4) and the public package (`python/unanimity`,
//! layer 5) are built on top. `unanimity-core/tests/rules/tidy.rs` enforces the layers.

/// Lets files that are shared between unit and integration tests refer to this crate by name.
#[cfg(test)]
extern crate self as unanimity;

pub mod base;
pub mod cluster;
pub mod config;
pub mod consensus;
pub mod db;
pub mod engine;
pub mod events;
pub mod journal;
pub mod locks;
pub mod observe;
pub mod participants;
#[cfg(test)]
mod simulated_cluster;

pub use unanimity_core::{model, protocol};
