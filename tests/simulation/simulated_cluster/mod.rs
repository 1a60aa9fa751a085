//! A deterministic simulation of the entire cluster. The seed is printed.
//!
//! Three processes run the real Raft node, journal, lock manager and engine, with two-phase commits
//! that lock resources in the cluster. The stores are simulated, and `network` implements the port
//! `consensus::raft::transport`.
//!
//! Each process has a single-threaded runtime with a paused clock. The world runs them in turn, for
//! one tick each. A process crashes when its runtime is dropped, and stalls when it is not run.
//! (turmoil works the same way. It would add simulated sockets, which the port makes unnecessary.)
//! The network, the disk cache, the wall clocks and all random numbers depend on the seed
//! (`crate::base::simulated`). Tokio and futures seed their generators once per OS process, so
//! every seed runs in a separate process.
//!
//! `engines` is a second simulation, which replaces Raft in order to cover more of the engine.
//!
//! Read `world` first. Invariant: the same seed produces a byte-identical trace.

mod audit;
mod bugs;
mod clients;
mod engines;
mod faults;
mod final_checks;
mod host;
mod log;
mod monitor;
mod network;
mod process;
mod run;
mod seeds_test;
mod store;
mod world;

use crate::base::random;
