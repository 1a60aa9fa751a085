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
//! The lower layers are the crates in `crates/`, which this one re-exports: `unanimity-core` has
//! [`model`] and [`protocol`], `unanimity-ports` has the ports, and the others have adapters. A
//! feature selects the adapters of each server.
//!
//! The Python bindings (`python/bindings`, layer 4) and the public package (`python/unanimity`,
//! layer 5) are built on top. `crates/unanimity-core/tests/rules/tidy.rs` enforces the layers.

pub mod consensus;
pub mod db;
pub mod engine;
pub mod events;
pub mod journal;
pub mod locks;
pub mod observe;
pub mod participants;

pub use unanimity_core::{model, protocol};
pub use unanimity_ports::{base, cluster, config};

/// The message for a server whose adapters are not part of this build.
pub fn not_built(server: &str) -> String {
    let feature = server.to_lowercase().replace("postgresql", "postgres");
    format!(
        "this build of unanimity does not support {server}; install the complete package with \
         `pip install .` or `make python`, or in Rust, enable the feature `{feature}`"
    )
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_missing_server_names_a_feature_that_exists() {
        for server in ["PostgreSQL", "Raft", "Redis", "MySQL", "NATS", "ZooKeeper"] {
            let message = super::not_built(server);
            let feature = message.rsplit('`').nth(1).unwrap();
            assert!(
                include_str!("../Cargo.toml").contains(&format!("\n{feature} = [")),
                "{message}"
            );
        }
    }
}
