//! Runs of the real engine that each exercise one protocol with generated requests: two-phase
//! commit, sagas, eventual consistency, event sourcing or choreography.
//!
//! The processes, journal, locks and faults are those of the parent module. `requests` generates
//! the requests, `play` submits them, and `ports` connects the engines to a `Model` of the stores,
//! the consensus service and the bus. `atomicity`, `steps`, `events` and `routes` check every call
//! against the journal at the moment when the engine makes it.

mod atomicity;
mod bus;
mod chains;
mod events;
mod journal;
mod model;
mod operator;
mod play;
mod ports;
mod power;
mod requests;
mod routes;
mod rows;
mod scripts_test;
mod seeds_test;
mod steps;
mod transactions;

pub(super) use journal::WrappedJournal;
pub(super) use model::Model;
