//! Copies and moves the files of a journal.

pub(super) mod backup;
pub(super) mod departure;
pub(super) mod origin;
