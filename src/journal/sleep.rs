//! Runs that sleep: what every journal does in the same way. Pure.
//!
//! A run of a workflow is a saga of one step, which calls the function again from its begin. So
//! what was recorded before it slept is not needed to continue it. Invariant: while it sleeps, it
//! gets no record but that of a new owner.

use std::sync::Arc;

use super::StoredCoordination;
use crate::model::record::Record;
use crate::model::time::Timestamp;

impl StoredCoordination {
    /// Whether it is a run that sleeps, without a process.
    pub fn is_asleep(&self) -> bool {
        self.completed_at.is_none() && self.owner.is_asleep()
    }
}

/// The begin of a coordination, from its row.
pub(super) fn begin_of(stored: &StoredCoordination) -> Record {
    Record::Begin {
        request: Arc::clone(&stored.request),
        owner: stored.owner.clone(),
        epoch: stored.epoch,
        locks: stored.locks.clone(),
    }
}

fn is_sleep(record: &Record) -> bool {
    matches!(record, Record::Adopted { owner, .. } if owner.is_asleep())
}

/// The records by which a process continues a coordination: all, or those since it slept last.
pub(super) fn since_sleep(
    stored: &StoredCoordination,
    mut records: Vec<(Timestamp, Record)>,
) -> Vec<(Timestamp, Record)> {
    let first = records.iter().rposition(|(_, record)| is_sleep(record)).map_or(0, |last| last + 1);
    let has_begin = matches!(records.first(), Some((_, Record::Begin { .. })));
    if first == 0 && has_begin {
        return records;
    }
    records.drain(..first);
    records.insert(0, (stored.created_at, begin_of(stored)));
    records
}
