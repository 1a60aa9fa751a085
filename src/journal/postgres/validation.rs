//! Decides which records may be written, based on this process's cached view of their
//! coordinations.
//!
//! Invariants: the first begin, the first decision and the highest epoch win; each change states
//! how many records its coordination had before it, so the server rejects the entire change if
//! another process has added any. The begin of a workflow call is paired with an empty change to
//! its run, so the server rejects it if the run has been taken over.

use std::collections::HashMap;
use std::sync::Arc;

use crate::journal::queue::Pending;
use crate::journal::{Answer, Append, JournalError, StoredCoordination, fold, rules, runs};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::record::Record;
use crate::model::time::Timestamp;

/// This process's cached copy of a coordination.
pub(super) struct CachedCoordination {
    pub(super) stored: Arc<StoredCoordination>,
    /// The number of records of the coordination.
    pub(super) version: i64,
}

/// The coordinations that this process may write records for.
pub(super) type View = HashMap<CoordinationId, CachedCoordination, foldhash::fast::RandomState>;

/// A row of `coordination_records`. It is kept while its coordination is open.
pub(super) struct RecordRow {
    pub(super) version: i64,
    pub(super) epoch: u32,
    pub(super) at: Timestamp,
    pub(super) kind: &'static str,
    pub(super) body: String,
}

/// A coordination row to insert or update, with its new records.
pub(super) struct RowChange {
    pub(super) stored: StoredCoordination,
    /// The coordination before the change; `None` for a new one.
    pub(super) before: Option<Arc<StoredCoordination>>,
    /// The number of records before the change.
    pub(super) version_before: i64,
    pub(super) version: i64,
    pub(super) begun_by: InstanceId,
    pub(super) begun_epoch: u32,
    /// The identities of the stores, from the begin record.
    pub(super) stores: Vec<Option<Timestamp>>,
    /// Excludes the begin, which is stored in the coordination's row.
    pub(super) records: Vec<RecordRow>,
    /// The rows for `workflow_records`. Their `version` is their number.
    pub(super) run_records: Vec<RecordRow>,
    /// Whether it adds a message to a run, or offers the run to other processes.
    pub(super) has_message: bool,
    /// Whether that message must be announced, because this process does not own the run.
    pub(super) notifies_others: bool,
    /// Whether it adds a value to a stream of a run.
    pub(super) publishes: bool,
}

impl RecordRow {
    /// The row of `workflow_records` for a record, if it has one.
    pub(super) fn of_run(at: Timestamp, record: &Record) -> serde_json::Result<Option<Self>> {
        let Some((kind, version)) = runs::key_of(record) else { return Ok(None) };
        Ok(Some(Self { version, epoch: 0, at, kind, body: serde_json::to_string(record)? }))
    }
}

impl RowChange {
    pub(super) fn is_ended(&self) -> bool {
        self.stored.completed_at.is_some()
    }

    pub(super) fn begin(stored: StoredCoordination) -> Self {
        let (begun_by, begun_epoch) = (stored.owner.clone(), stored.epoch);
        let (version_before, version, records) = (0, 1, Vec::new());
        Self {
            stored,
            before: None,
            version_before,
            version,
            begun_by,
            begun_epoch,
            stores: Vec::new(),
            records,
            run_records: Vec::new(),
            has_message: false,
            notifies_others: false,
            publishes: false,
        }
    }

    fn of_existing(existing: &CachedCoordination) -> Self {
        let before = Arc::clone(&existing.stored);
        let version = existing.version;
        let begun = Self::begin((*before).clone());
        Self { before: Some(before), version_before: version, version, ..begun }
    }

    fn add(&mut self, append: &Append) -> Result<(), serde_json::Error> {
        if append.record.is_of_run() {
            let mut record = append.record.clone();
            runs::number_message(&self.stored, &mut record);
            self.run_records.extend(RecordRow::of_run(append.at, &record)?);
            self.publishes |= record.publishes();
            self.has_message |= matches!(record, Record::Message { .. }) || record.offers_run();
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
pub(super) struct Validator<'a> {
    pub(super) view: &'a View,
    pub(super) own: &'a InstanceId,
    pub(super) label: &'a str,
    /// The changes to write, ordered by their first record.
    pub(super) changes: Vec<RowChange>,
    by_id: HashMap<CoordinationId, usize, foldhash::fast::RandomState>,
}

impl<'a> Validator<'a> {
    pub(super) fn new(view: &'a View, own: &'a InstanceId, label: &'a str) -> Self {
        Self { view, own, label, changes: Vec::new(), by_id: HashMap::default() }
    }

    /// Validates one record, and adds it to a change if it must be written. `is_written` says
    /// whether an earlier attempt has written it.
    pub(super) fn validate(&mut self, pending: &Pending, is_written: bool) -> Answer {
        let append = &pending.append;
        let stored = self.existing(&append.id);
        let Record::Begin { request, stores, .. } = &append.record else {
            let answer =
                rules::response_if_skipped(stored, (pending, is_written), self.own, self.label);
            return answer.unwrap_or_else(|| self.add(append));
        };
        let run = request.parent();
        let run_epoch = run.as_ref().and_then(|run| self.existing(run)).map(|run| run.epoch);
        if let Some(answer) = rules::response_to_begin(append, stored, run_epoch) {
            return answer;
        }
        if let Some(run) = run {
            self.change_of(&run);
        }
        if let Some(stored) = fold::from_begin(append.at, &append.record) {
            self.by_id.insert(append.id.clone(), self.changes.len());
            self.changes.push(RowChange { stores: stores.clone(), ..RowChange::begin(stored) });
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
        let own = self.own;
        let Some(change) = self.change_of(&append.id) else {
            return self.failed(format!("unknown coordination '{}'", append.id));
        };
        match change.add(append) {
            Ok(()) => {
                change.notifies_others = change.has_message && change.stored.owner != *own;
                Answer::Recorded
            }
            Err(error) => self.failed(format!("cannot serialize the record: {error}")),
        }
    }

    fn failed(&self, reason: String) -> Answer {
        Answer::Failed(JournalError::Unavailable { path: self.label.to_owned(), reason })
    }
}
