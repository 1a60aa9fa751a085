//! Decides which records may be written, based on this process's cached view of their
//! coordinations.
//!
//! Invariants: the first begin, the first decision and the highest epoch win; each change states
//! how many records its coordination had before it, so the server rejects the entire change if
//! another process has added any. The begin of a workflow call is paired with an empty change to
//! its run, so the server rejects it if the run has been taken over.

use std::collections::HashMap;
use std::sync::Arc;

use super::operations::OperationRows;
use super::tails;
use crate::journal::postgres::table::StoredRow;
use crate::journal::queue::Pending;
use crate::journal::{Answer, Append, JournalError, StoredCoordination, fold, rules, runs};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::record::{Durability, Record};
use crate::model::time::Timestamp;
use crate::model::workflow::run::Message;
use crate::protocol::lock_block::tombstones_against;

/// This process's cached copy of a coordination.
pub(crate) struct CachedCoordination {
    pub(crate) stored: Arc<StoredCoordination>,
    /// The number of records of the coordination.
    pub(crate) version: i64,
    pub(crate) operations: OperationRows,
}

impl CachedCoordination {
    /// The copy of a row that has just been read.
    pub(crate) fn loaded(stored: StoredCoordination, version: i64) -> Self {
        Self { operations: OperationRows::of_loaded(&stored), stored: Arc::new(stored), version }
    }
}

/// The coordinations that this process may write records for.
pub(crate) type View = HashMap<CoordinationId, CachedCoordination, foldhash::fast::RandomState>;

/// A row of `coordination_records`. It is kept while its coordination is open.
pub(crate) struct RecordRow {
    pub(crate) version: i64,
    pub(crate) epoch: u32,
    pub(crate) at: Timestamp,
    pub(crate) kind: &'static str,
    pub(crate) body: String,
}

/// A coordination row to insert or update, with its new records.
pub(crate) struct RowChange {
    pub(crate) stored: StoredCoordination,
    /// The coordination before the change; `None` for a new one.
    pub(crate) before: Option<Arc<StoredCoordination>>,
    /// The number of records before the change.
    pub(crate) version_before: i64,
    pub(crate) version: i64,
    /// The rows of `coordination_operations` before the change, or after a begin.
    pub(crate) operations: OperationRows,
    pub(crate) begun_by: InstanceId,
    pub(crate) begun_epoch: u32,
    /// The identities of the stores, from the begin record.
    pub(crate) stores: Vec<Option<Timestamp>>,
    /// Excludes the begin, which is stored in the coordination's row.
    pub(crate) records: Vec<RecordRow>,
    /// The rows for `workflow_records`. Their `version` is their number.
    pub(crate) run_records: Vec<RecordRow>,
    /// The messages that it adds to a run.
    pub(crate) messages: Vec<Arc<Message>>,
    /// Whether it only appends to the tail of a queue, and leaves the row as it is.
    pub(crate) is_tail: bool,
    /// Whether the coordination is finished, or another process's, after the change.
    pub(crate) is_last: bool,
    /// For a tail: the location of the row, if it is known.
    pub(crate) place: Option<String>,
}

impl RecordRow {
    pub(crate) fn is_message(&self) -> bool {
        self.kind == "message"
    }

    /// The row of `workflow_records` for a record, if it has one.
    pub(crate) fn of_run(at: Timestamp, record: &Record) -> serde_json::Result<Option<Self>> {
        let Some((kind, version)) = runs::key_of(record) else { return Ok(None) };
        Ok(Some(Self { version, epoch: 0, at, kind, body: serde_json::to_string(record)? }))
    }
}

impl RowChange {
    pub(crate) fn is_ended(&self) -> bool {
        self.stored.completed_at.is_some()
    }

    pub(crate) fn begin(stored: StoredCoordination) -> Self {
        let (begun_by, begun_epoch) = (stored.owner.clone(), stored.epoch);
        let (version_before, version, records) = (0, 1, Vec::new());
        Self {
            stored,
            operations: OperationRows::WithBegin,
            before: None,
            version_before,
            version,
            begun_by,
            begun_epoch,
            stores: Vec::new(),
            records,
            run_records: Vec::new(),
            messages: Vec::new(),
            is_tail: false,
            is_last: false,
            place: None,
        }
    }

    fn of_existing(existing: &CachedCoordination) -> Self {
        let before = Arc::clone(&existing.stored);
        let version = existing.version;
        let begun = Self::begin((*before).clone());
        let operations = existing.operations;
        Self { before: Some(before), version_before: version, version, operations, ..begun }
    }

    fn add(&mut self, append: &Append) -> Result<(), serde_json::Error> {
        if append.record.is_of_run() {
            let mut record = append.record.clone();
            runs::number_message(&self.stored, &mut record);
            self.run_records.extend(RecordRow::of_run(append.at, &record)?);
            if let Record::Message { message, .. } = &record {
                self.messages.push(Arc::clone(message));
            }
            self.version += 1;
            fold::apply(&mut self.stored, append.at, &record);
            return Ok(());
        }
        let body = serde_json::to_string(&append.record)?;
        self.version += 1;
        fold::apply(&mut self.stored, append.at, &append.record);
        let (version, kind) = (self.version, append.record.kind());
        self.records.push(RecordRow { version, epoch: append.epoch, at: append.at, kind, body });
        Ok(())
    }
}

/// Validates the records of a batch in order.
pub(crate) struct Validator<'a> {
    pub(crate) view: &'a View,
    pub(crate) own: &'a InstanceId,
    pub(crate) label: &'a str,
    /// The tombstones of the batch's begins. They are read only after a conflict.
    pub(crate) tombstones: Vec<StoredRow>,
    /// The changes to write, ordered by their first record.
    changes: Vec<RowChange>,
    by_id: HashMap<CoordinationId, usize, foldhash::fast::RandomState>,
}

impl<'a> Validator<'a> {
    pub(crate) fn new(view: &'a View, own: &'a InstanceId, label: &'a str) -> Self {
        Self {
            view,
            own,
            label,
            tombstones: Vec::new(),
            changes: Vec::new(),
            by_id: HashMap::default(),
        }
    }

    /// Returns the response to each record. `written` has the positions of those that an earlier
    /// attempt has written.
    pub(crate) fn validate_all(&mut self, batch: &[&Pending], written: &[usize]) -> Vec<Answer> {
        let mut rest_of_chain: Option<Answer> = None;
        let respond = |(position, pending): (usize, &&Pending)| {
            rest_of_chain.take_if(|_| !pending.is_chained);
            if let Some(answer) = &rest_of_chain {
                return answer.clone();
            }
            let answer = self.validate(pending, written.contains(&position));
            rest_of_chain = match &answer {
                _ if pending.append.durability == Durability::Lazy => None,
                Answer::Recorded | Answer::Closed => None,
                Answer::Failed(_) => Some(answer.clone()),
                _ => Some(Answer::Skipped),
            };
            answer
        };
        batch.iter().enumerate().map(respond).collect()
    }

    /// Returns the changes in the order in which all processes lock their rows. New rows stay in
    /// the order of their begins. Unless the rows are locked already, queues only get a tail.
    pub(crate) fn into_changes(mut self, are_locked: bool) -> Vec<RowChange> {
        for change in &mut self.changes {
            change.is_tail =
                !are_locked && change.before.as_deref().is_some_and(tails::may_have_tail);
            change.is_last = change.is_ended() || change.stored.owner != *self.own;
        }
        self.changes.sort_by_key(|it| it.before.as_ref().map(|before| before.request.id.clone()));
        self.changes
    }

    /// Validates one record, and adds it to a change if it must be written.
    fn validate(&mut self, pending: &Pending, is_written: bool) -> Answer {
        let append = &pending.append;
        let stored = self.existing(&append.id);
        let Record::Begin { request, stores, .. } = &append.record else {
            let answer =
                rules::response_if_skipped(stored, (pending, is_written), self.own, self.label);
            return answer.unwrap_or_else(|| self.add(append));
        };
        let stored = stored.or_else(|| {
            let mut ids =
                self.tombstones.first().map(|_| tombstones_against(request, append.at))?;
            let all = self.tombstones.iter().map(|it| &it.stored);
            ids.find_map(|id| all.clone().find(|it| it.request.id == id))
        });
        let run = request.parent();
        let caller = run.as_ref().and_then(|run| self.existing(run));
        if let Some(answer) = rules::response_to_begin(append, stored, caller) {
            return answer;
        }
        if let Some(run) = run {
            self.change_of(&run);
        }
        if let Some(stored) = fold::from_begin(append.at, &append.record) {
            self.by_id.insert(append.id.clone(), self.changes.len());
            let (stores, operations) = (stores.clone(), OperationRows::of_new(&stored));
            self.changes.push(RowChange { operations, stores, ..RowChange::begin(stored) });
        }
        Answer::Recorded
    }

    fn existing(&self, id: &CoordinationId) -> Option<&StoredCoordination> {
        match self.by_id.get(id) {
            Some(index) => Some(&self.changes[*index].stored),
            None => self.view.get(id).map(|existing| &*existing.stored),
        }
    }

    /// Returns this batch's change for a coordination, creating it if needed. `None` if the
    /// coordination is unknown.
    fn change_of(&mut self, id: &CoordinationId) -> Option<&mut RowChange> {
        if let Some(index) = self.by_id.get(id) {
            return self.changes.get_mut(*index);
        }
        let change = RowChange::of_existing(self.view.get(id)?);
        self.by_id.insert(id.clone(), self.changes.len());
        self.changes.push(change);
        self.changes.last_mut()
    }

    fn add(&mut self, append: &Append) -> Answer {
        let Some(change) = self.change_of(&append.id) else {
            return self.failed(format!("unknown coordination '{}'", append.id));
        };
        match change.add(append) {
            Ok(()) => Answer::Recorded,
            Err(error) => self.failed(format!("cannot serialize the record: {error}")),
        }
    }

    fn failed(&self, reason: String) -> Answer {
        Answer::Failed(JournalError::Unavailable { path: self.label.to_owned(), reason })
    }
}
