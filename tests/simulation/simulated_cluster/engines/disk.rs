//! Tracks which entries of the log are on disk, so that a power failure can lose the others.
//!
//! This gives the log the durability of a journal in a file. Invariant: a forced record or an
//! adoption is on disk, with every earlier entry, before anybody can read it. So is a record that
//! causes the rejection of another.

use std::collections::BTreeSet;

use crate::model::ids::CoordinationId;
use crate::model::record::Record;
use crate::model::time::Timestamp;

#[derive(Default)]
pub(super) struct Disk {
    /// The number of entries that are on disk.
    pub(super) synced: usize,
    /// The records that their writers want on disk before they are acknowledged.
    forced: BTreeSet<(CoordinationId, Timestamp, &'static str)>,
    /// The kinds of the records in the other entries.
    unsynced: BTreeSet<(CoordinationId, &'static str)>,
}

impl Disk {
    pub(super) fn force(&mut self, id: &CoordinationId, at: Timestamp, record: &Record) {
        self.forced.insert((id.clone(), at, record.kind()));
    }

    pub(super) fn is_forced(&self, id: &CoordinationId, at: Timestamp, record: &Record) -> bool {
        self.forced.contains(&(id.clone(), at, record.kind()))
    }

    pub(super) fn write(&mut self, id: &CoordinationId, record: &Record) {
        self.unsynced.insert((id.clone(), record.kind()));
    }

    pub(super) fn sync(&mut self, entries: usize) {
        self.synced = entries;
        self.unsynced.clear();
    }

    pub(super) fn is_unsynced(&self, id: &CoordinationId, kind: &'static str) -> bool {
        self.unsynced.contains(&(id.clone(), kind))
    }

    /// Whether a power failure could lose a record that has been acknowledged.
    pub(super) fn has_accepted(&self) -> bool {
        self.unsynced.iter().any(|(_, kind)| matches!(*kind, "begin" | "decision"))
    }
}
