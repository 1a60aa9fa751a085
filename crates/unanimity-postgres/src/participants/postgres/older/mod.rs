//! Reads what earlier releases have stored.

pub(super) mod receipt;
