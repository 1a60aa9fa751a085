//! The real engine in a deterministic simulation (`tests/simulation/README.md`).
//!
//! Up to three processes run a real `Coordinator` with the real replicated journal and lock
//! manager, over real memory stores. Only the communication between them is simulated: `log`
//! replaces Raft, and `store` and `network` delay, drop and reorder calls. `clients` repeats
//! requests, runs queries and issues commands, and `checks` compares every response with the
//! journal at that moment. `protocols` has runs with generated requests of one protocol each, and
//! `workflows` has generated workflows.
//!
//! Read `world` first. Invariant: the same seed produces a byte-identical trace.

mod after_commit_test;
mod checks;
mod clients;
mod dependencies;
mod disk;
mod log;
mod network;
mod process;
mod protocols;
mod retention_test;
mod schedule;
mod scripts_test;
mod seeds_test;
mod stepping_aside_test;
mod store;
mod timeouts_test;
mod work;
mod workflows;
mod world;
