//! The list of transactions that are being delivered, derived from a journal's records.
//!
//! Invariant: a transaction that has left the list is remembered for as long as a reader needs it.
//! If that is not possible, every read that started earlier fails validation.

use std::collections::{BTreeMap, VecDeque};

use super::names::{Names, ReadSet, changed};
use super::{Conflict, is_listed};
use crate::model::ids::CoordinationId;
use crate::model::outcome::Decision;
use crate::model::record::Record;
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::time::Timestamp;

/// The maximum number of transactions to remember after they have left the list.
const LEFT_MAX: usize = 100_000;

/// A transaction that has started but not finished.
#[derive(Clone)]
struct Open {
    began_at: Timestamp,
    names: Names,
    is_listed: bool,
}

/// A transaction that has left the list.
#[derive(Clone)]
struct Left {
    id: CoordinationId,
    open: Open,
}

/// The list of transactions that are being delivered.
#[derive(Clone, Default)]
pub struct DeliveryList {
    open: BTreeMap<CoordinationId, Open>,
    /// The transactions that most recently left the list. Kept only while reads are in progress.
    left: VecDeque<Left>,
    /// The total number of transactions that have left the list.
    count: u64,
    /// The marks of the reads in progress, with the number of reads at each mark.
    reads: BTreeMap<u64, usize>,
}

impl DeliveryList {
    /// Adds a transaction for which only the current state is known.
    pub fn add(
        &mut self,
        request: &CoordinationRequest,
        began_at: Timestamp,
        decision: Option<Decision>,
    ) {
        if request.kind == CoordinationType::TwoPhaseCommit {
            self.begun(
                request.id.clone(),
                began_at,
                changed(request),
                is_listed(request, decision),
            );
        }
    }

    /// Handles the start of a two-phase commit. One with a last resource is listed immediately.
    pub fn begun(
        &mut self,
        id: CoordinationId,
        began_at: Timestamp,
        names: Names,
        is_listed: bool,
    ) {
        self.open.insert(id, Open { began_at, names, is_listed });
    }

    /// Handles the journal's next record.
    pub fn record(&mut self, id: &CoordinationId, at: Timestamp, record: &Record) {
        match record {
            Record::Begin { request, .. } => self.add(request, at, None),
            Record::Decision { decision, .. } => self.decided(id, *decision),
            Record::End { .. } => self.ended(id),
            _ => {}
        }
    }

    /// Handles a decision record.
    pub fn decided(&mut self, id: &CoordinationId, decision: Decision) {
        if let Some(open) = self.open.get_mut(id) {
            open.is_listed = decision == Decision::Commit;
        }
    }

    /// Handles an end record.
    pub fn ended(&mut self, id: &CoordinationId) {
        let Some(open) = self.open.remove(id).filter(|open| open.is_listed) else { return };
        self.count += 1;
        if self.reads.is_empty() {
            return;
        }
        self.left.push_back(Left { id: id.clone(), open });
        if self.left.len() > LEFT_MAX {
            self.left.pop_front();
        }
    }

    /// Starts a read and returns its mark.
    pub fn begin_read(&mut self) -> u64 {
        *self.reads.entry(self.count).or_default() += 1;
        self.count
    }

    /// Ends a read.
    pub fn end_read(&mut self, mark: u64) {
        if let Some(readers) = self.reads.get_mut(&mark) {
            *readers -= 1;
            if *readers == 0 {
                self.reads.remove(&mark);
            }
        }
        let needed = self.reads.keys().next().map_or(0, |oldest| self.count - oldest);
        while self.left.len() as u64 > needed {
            self.left.pop_front();
        }
    }

    /// Whether no read is in progress.
    pub fn is_idle(&self) -> bool {
        self.reads.is_empty()
    }

    /// Resets the list because records were missed. Reads in progress fail validation.
    pub fn restart(&mut self) {
        self.open.clear();
        self.left.clear();
        self.count += 1;
    }

    /// The transactions that a read started at `mark` may have seen in only some of their stores.
    pub fn conflicts(&self, mark: u64, read: &ReadSet) -> Vec<Conflict> {
        let conflict = |id: &CoordinationId, open: &Open, is_over| {
            let store = read.overlap_with(&open.names)?.clone();
            Some(Conflict { id: Some(id.clone()), began_at: open.began_at, store, is_over })
        };
        let listed = self.open.iter().filter(|(_, open)| open.is_listed);
        let mut found: Vec<Conflict> =
            listed.filter_map(|(id, open)| conflict(id, open, false)).collect();
        let since = self.count - mark;
        let known = self.left.len() as u64;
        if since > known
            && let Some(store) = read.stores().next()
        {
            let (began_at, store) = (Timestamp::PAST, store.clone());
            found.push(Conflict { id: None, began_at, store, is_over: true });
        }
        let later = self.left.iter().rev().take(usize::try_from(since).unwrap_or(usize::MAX));
        found.extend(later.filter_map(|left| conflict(&left.id, &left.open, true)));
        found
    }
}
