//! Reads what earlier releases have stored.

pub mod texts;
