//! Detects commits that overlap a read of the stores, by checking the replicated state before and
//! after the read.
//!
//! Invariant: every coordination that was open when the read began, or has begun since, is checked
//! after the read.

use std::collections::HashSet;
use std::sync::Arc;

use super::queue::Inner;
use crate::journal::{JournalReply, WatchedRead};
use crate::model::ids::CoordinationId;
use crate::model::record::Record;
use crate::protocol::replica::{Coordination, Replica};
use crate::protocol::whole_reads::{Conflict, ReadSet, changed, is_listed};

/// The state of the journal when a read began.
struct ReadMark {
    /// The sequence number of the latest coordination.
    order: u64,
    open: HashSet<CoordinationId>,
}

/// A read in progress.
struct ClusterRead {
    inner: Arc<Inner>,
    mark: Arc<ReadMark>,
}

/// Begins a read.
pub(super) fn begin_read(inner: &Arc<Inner>, reply: JournalReply<Box<dyn WatchedRead>>) {
    let inner = Arc::clone(inner);
    let log = Arc::clone(&inner.log);
    log.read(Box::new(move |replica| {
        let mark = replica.map(|replica| ReadMark {
            order: replica.last_order(),
            open: replica.open_coordinations().map(|it| it.request.id.clone()).collect(),
        });
        reply.send(match mark {
            Ok(mark) => Ok(Box::new(ClusterRead { inner, mark: Arc::new(mark) })),
            Err(error) => Err(inner.journal_error(error)),
        });
    }));
}

impl WatchedRead for ClusterRead {
    fn conflicts(&self, read: Arc<ReadSet>, reply: JournalReply<Vec<Conflict>>) {
        let (inner, mark) = (Arc::clone(&self.inner), Arc::clone(&self.mark));
        self.inner.log.read(Box::new(move |replica| {
            let found = crate::cluster::query(replica, |replica| mark.conflicts(replica, &read));
            reply.send(found.map_err(|error| inner.journal_error(error)));
        }));
    }
}

impl ReadMark {
    fn conflicts(&self, replica: &Replica, read: &ReadSet) -> Vec<Conflict> {
        let mut found = Vec::new();
        replica.visit_since(self.order, &mut |later| found.extend(conflict(later, read)));
        let open = self.open.iter().filter_map(|id| replica.coordination(id));
        // A removed id may have been reused, in which case it was already visited above.
        let open = open.filter(|it| it.order <= self.order);
        found.extend(open.filter_map(|it| conflict(&it, read)));
        found
    }
}

fn conflict(coordination: &Coordination, read: &ReadSet) -> Option<Conflict> {
    let request = &coordination.request;
    let mut records = coordination.records.iter().map(|(_, record)| record);
    let decision = records.clone().find_map(|record| match record {
        Record::Decision { decision, .. } => Some(*decision),
        _ => None,
    });
    let is_over = records.any(|record| matches!(record, Record::End { .. }));
    let store = read.overlap_with(&changed(request)).filter(|_| is_listed(request, decision))?;
    let began_at = coordination.records.first()?.0;
    Some(Conflict { id: Some(request.id.clone()), began_at, store: store.clone(), is_over })
}
