//! Implements the engine's ports by calling the methods of Python objects.

pub(super) mod answers;
pub(super) mod call;
pub(super) mod enlisted;
pub(crate) mod failures;
pub(super) mod ports;
mod prepare_health;
pub(super) mod python_store;
