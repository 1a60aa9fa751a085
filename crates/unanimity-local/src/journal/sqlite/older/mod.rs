//! Reads what earlier releases have stored.

pub(super) mod legacy_log;
pub(super) mod runs;
