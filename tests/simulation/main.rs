//! The deterministic simulations (`tests/simulation/README.md`).
//!
//! They are a program of their own, because `entropy` replaces a function of the C library.

use unanimity::{
    cluster, consensus, engine, events, journal, locks, model, participants, protocol,
};

mod entropy;
#[path = "../engine/support/random.rs"]
mod random;
#[allow(dead_code, reason = "shared by several test programs")]
#[path = "../engine/support/seed.rs"]
mod seed;
mod simulated_cluster;

mod base {
    pub(crate) use unanimity::base::*;

    pub(crate) use crate::{random, seed};
}
