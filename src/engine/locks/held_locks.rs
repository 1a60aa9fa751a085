//! Lists the locks of a journal's open coordinations, for programs that have access only to the
//! journal.
//!
//! A coordination acquires its locks before writing its begin record, so waiting coordinations are
//! not listed. Invariant: the list is derived from the begin records, using the same lock plan as
//! the engine.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::journal::{HistoryFilter, Journal, StoredCoordination};
use crate::model::lock::{LockId, LockInfo, RequesterId};
use crate::protocol::lock_plan::recorded_locks;

use super::step_locks::locks_of_open;
use crate::engine::error::EngineError;
use crate::engine::operator::offline::query;

/// The maximum number of coordinations to list.
const OPEN_MAX: usize = 100_000;
/// The number of coordinations per query.
const QUERIES_MAX: usize = 256;

/// Lists the held locks by resource and mode. This call blocks.
pub fn held_locks(journal: &Arc<dyn Journal>) -> Result<Vec<LockInfo>, EngineError> {
    let (open, limit, outline) = (true, OPEN_MAX, true);
    let filter = HistoryFilter { open, limit, outline, ..HistoryFilter::default() };
    let known: Vec<StoredCoordination> = query(|reply| journal.history(filter, reply))?;
    let mut infos = Vec::new();
    // The history has no fencing tokens, so read the coordinations again.
    for chunk in known.chunks(QUERIES_MAX) {
        let ids = chunk.iter().map(|open| open.request.id.clone()).collect();
        infos.extend(query(|reply| journal.find_all(ids, reply))?.iter().flat_map(locks_held_by));
    }
    infos.sort_by(|a, b| (&a.resource, a.mode, a.since).cmp(&(&b.resource, b.mode, b.since)));
    for index in 1..infos.len() {
        let is_same = infos[index].resource == infos[index - 1].resource;
        infos[index].position = if is_same { infos[index - 1].position + 1 } else { 0 };
    }
    Ok(infos)
}

fn locks_held_by(stored: &StoredCoordination) -> Vec<LockInfo> {
    if stored.completed_at.is_some() {
        return Vec::new();
    }
    let planned = recorded_locks(&stored.request, stored.locks.len());
    let kept = locks_of_open(stored, &BTreeSet::new());
    let is_kept = |resource| kept.contains(&resource);
    let held = planned.into_iter().zip(&stored.locks);
    let held = held.filter(|(lock, _)| is_kept((lock.resource.clone(), lock.mode)));
    held.map(|(lock, token)| LockInfo {
        lock_id: Some(LockId::new(&lock.resource, lock.mode, *token)),
        resource: lock.resource,
        mode: lock.mode,
        requester: RequesterId::from(&stored.request.id),
        position: 0,
        since: stored.created_at,
        expires_at: None,
        fencing_token: Some(*token),
    })
    .collect()
}
