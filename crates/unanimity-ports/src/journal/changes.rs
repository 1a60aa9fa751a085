//! The open eventual coordinations (*changes*) of all processes, in the journal's order.
//!
//! Duty of an adapter: if two changes have a key in common, a read that returns the later one
//! returns the earlier one before it, unless that has finished or was returned by an earlier read.

use super::StoredCoordination;
use crate::model::record::Record;
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::step::StepState;
use crate::model::time::Timestamp;
use crate::protocol::key_order::OrderingKey;

/// The changes that earlier reads have not returned.
#[derive(Default)]
pub struct NewChanges {
    /// Each change, with the identities of its stores.
    pub changes: Vec<(StoredCoordination, Vec<Option<Timestamp>>)>,
    /// The argument for the next read. Only the adapter interprets it.
    pub seen: Vec<i64>,
}

/// Whether a request must keep its order with others.
pub fn is_ordered(request: &CoordinationRequest) -> bool {
    request.kind == CoordinationType::EventualConsistency
        && request.operations.iter().any(|operation| !operation.keys().is_empty())
}

/// Whether a record begins a change.
pub fn begins_change(record: &Record) -> bool {
    matches!(record, Record::Begin { request, .. } if is_ordered(request))
}

/// The identities of the stores in a begin record.
pub fn identities_in(record: &Record) -> Vec<Option<Timestamp>> {
    if let Record::Begin { stores, .. } = record { stores.clone() } else { Vec::new() }
}

/// The sorted keys on which a change has operations that are neither done nor abandoned.
pub fn unsettled_keys(stored: &StoredCoordination) -> Vec<OrderingKey> {
    let is_settled = |step: usize| {
        let state = stored.steps.get(step).map(|it| &it.state);
        stored.completed_at.is_some()
            || matches!(state, Some(StepState::Completed | StepState::Failed))
    };
    let open = stored.request.operations.iter().enumerate().filter(|(step, _)| !is_settled(*step));
    let keys = open.flat_map(|(_, operation)| OrderingKey::of(operation));
    let mut keys: Vec<_> = keys.filter(|it| it.key.is_some()).collect();
    keys.sort_unstable();
    keys.dedup();
    keys
}
