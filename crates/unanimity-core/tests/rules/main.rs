//! Tests of the rules through their public interface, and of the project's house rules. They need
//! no driver and no server.

#![allow(missing_docs)]

mod coverage;
mod joins;
mod kept_locks;
mod lock_matrix;
mod lock_table;
mod protocols_page;
#[allow(dead_code, reason = "shared with the engine's tests")]
#[path = "../../../../tests/engine/support/random.rs"]
mod random;
mod recorded_votes;
mod scenarios;
#[allow(dead_code, reason = "shared with the engine's tests")]
#[path = "../../../../tests/engine/support/seed.rs"]
mod seed;
mod tidy;
