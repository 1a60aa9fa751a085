//! The queries and commands of callers and operators.

pub mod board;
pub(super) mod commands;
pub mod dead_letters;
mod forwarding;
pub mod offline;
pub mod open_work;
pub(super) mod queries;

pub use self::queries::open_outcome;
