//! Logic for suspended workflow runs, shared by all journals. Does no I/O.
//!
//! Invariant: a run is resumed from its begin record and its history alone, so a journal need not
//! keep its other records.

use std::sync::Arc;

use super::StoredCoordination;
use crate::model::record::Record;
use crate::model::time::Timestamp;

/// Rebuilds a coordination's begin record from its row.
pub fn begin_record_of(stored: &StoredCoordination) -> Record {
    Record::begin(
        Arc::clone(&stored.request),
        stored.owner.clone(),
        stored.epoch,
        stored.locks.clone(),
    )
}

/// The records from which a coordination is resumed.
pub fn records_to_resume(
    stored: &StoredCoordination,
    records: impl FnOnce() -> Vec<(Timestamp, Record)>,
) -> Vec<(Timestamp, Record)> {
    if stored.request.is_workflow_run() {
        return vec![(stored.created_at, begin_record_of(stored))];
    }
    records()
}
