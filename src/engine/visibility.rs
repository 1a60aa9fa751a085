//! Defines what may be reported to callers about an entry in the table.
//!
//! **The rule: until the journal has accepted its begin record, an entry is only a request.** The
//! journal may have another coordination with the same id, or may never receive this one. Until
//! then, the entry is visible only to the callers that submitted it. All other callers get their
//! response from the journal, or wait for it.
//!
//! Code that responds to a caller must look up ids with [`Table::lookup`], whose result must be
//! matched, or with [`Table::recorded`]. [`Table::slot_of`] is only for the engine's internal
//! bookkeeping.

use crate::model::ids::CoordinationId;

use super::progress::Standing;
use super::table::{Entry, SlotKey, Table};

/// The entry for an id, classified by its [`Standing`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lookup {
    Absent,
    Waiting(SlotKey),
    Beginning(SlotKey),
    Recorded(SlotKey),
}

impl Entry {
    pub(crate) fn is_recorded(&self) -> bool {
        self.progress.standing() == Standing::Recorded
    }
}

impl Table {
    pub(crate) fn lookup(&self, id: &CoordinationId) -> Lookup {
        let Some(key) = self.slot_of(id) else { return Lookup::Absent };
        match self.get(key).map(|entry| entry.progress.standing()) {
            None => Lookup::Absent,
            Some(Standing::Waiting) => Lookup::Waiting(key),
            Some(Standing::Beginning) => Lookup::Beginning(key),
            Some(Standing::Recorded) => Lookup::Recorded(key),
        }
    }

    /// The coordination with this id, if this process drives it.
    pub(crate) fn recorded(&self, id: &CoordinationId) -> Option<SlotKey> {
        match self.lookup(id) {
            Lookup::Recorded(key) => Some(key),
            Lookup::Absent | Lookup::Waiting(_) | Lookup::Beginning(_) => None,
        }
    }

    /// The coordinations that this process drives.
    pub(crate) fn recorded_entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries().filter(|entry| entry.is_recorded())
    }
}
