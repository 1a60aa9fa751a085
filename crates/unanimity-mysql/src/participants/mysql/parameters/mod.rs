//! Binds and converts the values of statements.

pub(super) mod binding;
pub(super) mod containers;
pub(super) mod kinds;
pub(super) mod slots;
pub(super) mod strings;
pub(super) mod time_zone;
pub(super) mod values;
