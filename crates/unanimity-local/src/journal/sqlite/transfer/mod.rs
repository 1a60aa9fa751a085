//! Copies, moves and imports the files of a journal.

pub(super) mod backup;
pub(super) mod departure;
pub(super) mod legacy_log;
pub(super) mod origin;
