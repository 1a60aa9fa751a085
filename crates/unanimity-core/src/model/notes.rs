//! Entries that the package adds to a request's metadata: the last resource (the store whose
//! decision row determines the outcome), the locks held by the caller, and the workflow that the
//! request belongs to.
//!
//! Every journal, outbox and message already carries the metadata, so request options that have no
//! column in the original tables are stored here too. Invariants: the last resource is set before
//! the begin record is written and never changes. Keys matched by [`is_internal_key`] are ignored
//! when requests are compared.
//!
//! A waiting workflow run is neither stuck nor in doubt, and holds no permit.

use super::ids::{CoordinationId, StoreName};
use super::privacy::{OWNERS_KEY, PRIVATE_KEY};
use super::request::after_commit::AFTER_COMMIT_KEY;
use super::request::{ConsistencyLevel, CoordinationRequest, CoordinationType, TIMEOUT_MAX};
use super::trace::is_trace_key;
use super::value::Value;
use super::workflow::queue::RunOptions;

/// The `metadata` key for the name of the last resource. It is part of the begin record, so that
/// recovery can find the decision.
pub const LAST_RESOURCE_KEY: &str = "unanimity.last_resource";

/// The `metadata` key for the resources that the caller keeps exclusively locked while this request
/// runs. A process that resumes the request acquires these locks itself.
pub const HELD_LOCKS_KEY: &str = "unanimity.held_locks";

/// The `metadata` key for the locks that the caller acquired for reads before the request. Each
/// entry is a list `[store, key, is_shared]`. The locks are held until the request finishes.
pub const READ_LOCKS_KEY: &str = "unanimity.read_locks";

/// The `metadata` key that marks a request as a workflow run. Its value is the run's start time.
pub const WORKFLOW_KEY: &str = "unanimity.workflow";

/// The `metadata` key for the id of the workflow run that made this call.
pub const RUN_KEY: &str = "unanimity.run";

/// The `metadata` key for the [`CoordinationRequest::incarnation`] of the run that made this call.
pub const INCARNATION_KEY: &str = "unanimity.incarnation";

/// The `metadata` key for the labels of a workflow run, a map of strings.
pub const LABELS_KEY: &str = "unanimity.labels";

/// The `metadata` key for the [`RunOptions`] of a workflow run, as JSON.
pub const OPTIONS_KEY: &str = "unanimity.options";

/// The `metadata` key for the [`super::workflow::rerun::Inheritance`] of a rerun.
pub const RERUN_KEY: &str = "unanimity.rerun";

/// The `metadata` key for the messages that a transaction sends to a run which it starts, and which
/// may join another. Each is a map with a `message_id`, a `topic` and a `value`.
pub const MESSAGES_KEY: &str = "unanimity.messages";

/// The `metadata` key for the id of the original, in the transaction that starts its rerun. That
/// transaction is the link between the two, and has the original's [`INCARNATION_KEY`].
pub const ORIGINAL_KEY: &str = "unanimity.rerun_of";

/// The `metadata` key that marks a run which was open in a restored backup. Its value is a positive
/// number that identifies the latest restore. It also marks a run's transaction that is recorded
/// again after the journal has lost records.
pub const RESTORE_KEY: &str = "unanimity.restore";

/// The `metadata` key for the number of the call that started a child with a chosen id.
pub const CALL_KEY: &str = "unanimity.call";

/// The `metadata` key for the parameter to which a schedule has passed its time.
pub const TIME_PARAMETER_KEY: &str = "unanimity.time_parameter";

/// The `metadata` key for the name of the schedule that waits for this run to finish.
pub const SCHEDULE_KEY: &str = "unanimity.schedule";

/// The `metadata` key under which earlier releases stored the position of a call, and what the
/// workflow function had received before it.
pub const HISTORY_KEY: &str = "unanimity.told";

/// The `metadata` key that marks a transaction which applies a draft. A store rejects it if the
/// draft is outdated.
pub const DRAFT_KEY: &str = "unanimity.applies_draft";

/// The `metadata` key for the return value of a transaction function.
pub const RESULT_KEY: &str = "unanimity.answer";

/// The `metadata` key for the note in which an erasure leaves its unfinished work.
pub const ERASURE_NOTE_KEY: &str = "unanimity_erasure";

/// The field of an operation that has a message built from its other fields. It may contain times
/// and trace ids, so it is ignored when a repeated request is compared. If it has `parameters`, a
/// digest without the defaults that `SQLAlchemy` computes, that is compared instead of the field.
pub(crate) const RENDERED_KEY: &str = "unanimity.rendered";

/// The field that marks an event whose `expected_version` was derived from those of later events.
/// Both are ignored when a repeated request is compared.
pub(crate) const DERIVED_VERSION_KEY: &str = "unanimity.derived_version";

/// The `metadata` key that marks a saga whose references to results are resolved for every store.
/// In a saga of version 0.5.0 or earlier, they are data for a store that is written in Python.
pub const REFERENCES_KEY: &str = "unanimity.references";

/// The `metadata` key for the [`crate::protocol::store_identity`] of a saga's stores, by name.
pub const STORES_KEY: &str = "unanimity.stores";

/// The `metadata` key that marks a saga whose pivot is compensated by its store.
pub const REVERSIBLE_PIVOT_KEY: &str = "unanimity.reversible_pivot";

/// The `metadata` key with which 0.4.0 and 0.5.0 marked a request of a protected block.
const UNDOABLE_KEY: &str = "unanimity.undoable";

/// The `metadata` key that marks a [`CoordinationRequest::withdrawn`] request.
const WITHDRAWN_KEY: &str = "unanimity.withdrawn";

/// The participant through which a transaction starts workflow runs and sends messages. It stages
/// nothing: its commit reads the operations from the journal.
pub const WORKFLOWS_STORE: &str = "workflows";

/// Whether a `metadata` key is ignored when requests are compared. This applies to trace context
/// and to keys that the package adds.
pub(crate) fn is_internal_key(key: &str) -> bool {
    is_trace_key(key)
        || [LAST_RESOURCE_KEY, HELD_LOCKS_KEY, READ_LOCKS_KEY, OWNERS_KEY, PRIVATE_KEY]
            .contains(&key)
        || [WORKFLOW_KEY, LABELS_KEY, OPTIONS_KEY, HISTORY_KEY, RESTORE_KEY].contains(&key)
        || key == TIME_PARAMETER_KEY
        || key == MESSAGES_KEY
        || key == AFTER_COMMIT_KEY
        || [REVERSIBLE_PIVOT_KEY, REFERENCES_KEY, STORES_KEY].contains(&key)
        || key == UNDOABLE_KEY
}

impl CoordinationRequest {
    /// Sets or removes an entry of the metadata.
    pub fn set_note(&mut self, key: &str, value: Option<Value>) {
        if let Value::Map(notes) = &mut self.metadata {
            notes.retain(|(name, _)| name != key);
            notes.extend(value.map(|value| (key.into(), value)));
        }
    }

    /// The index in [`Self::stores`] of the last resource, whose row is the decision.
    pub fn last_resource(&self) -> Option<usize> {
        let name = self.metadata.get(LAST_RESOURCE_KEY)?.as_text()?;
        self.stores.iter().position(|store| store.as_str() == name)
    }

    /// Whether this is a workflow run. The next process resumes a run, so a service never waits for
    /// one to finish.
    pub fn is_workflow_run(&self) -> bool {
        self.kind == CoordinationType::SagaOrchestration
            && self.operations.len() == 1
            && self.metadata.get(WORKFLOW_KEY).is_some()
    }

    /// The run whose call this is: a transaction or a child workflow. The request begins with the
    /// parent's epoch, so only the parent's owner can begin it, and it is kept while the parent is
    /// open. The messages of earlier releases name a run too, but any process could send them.
    pub fn parent(&self) -> Option<CoordinationId> {
        let run = self.metadata.get(RUN_KEY)?.as_text()?;
        let is_message = self.kind == CoordinationType::EventualConsistency;
        CoordinationId::new(run).ok().filter(|_| !is_message)
    }

    /// Whether the request is the only record of a function's result, which a repeated call must
    /// get. A workflow's history has the results of its own transactions.
    pub fn has_own_result(&self) -> bool {
        self.metadata.get(RESULT_KEY).is_some() && self.metadata.get(RUN_KEY).is_none()
    }

    /// The start time of a workflow run, which tells it from other runs that have had its id.
    pub fn incarnation(&self) -> Option<i64> {
        self.metadata.get(WORKFLOW_KEY)?.as_int()
    }

    /// Prepares a saga or a run that is open in a backup, and may have made more steps since.
    /// A timeout would compensate only the steps in the backup, so it no longer applies.
    pub fn mark_restored(&mut self, restore: i64) {
        self.timeout = TIMEOUT_MAX;
        if self.is_workflow_run()
            && let Value::Map(entries) = &mut self.metadata
        {
            entries.retain(|(key, _)| key != RESTORE_KEY);
            entries.insert(0, (RESTORE_KEY.into(), restore.into()));
        }
    }

    /// The options of a workflow run.
    pub fn run_options(&self) -> serde_json::Result<RunOptions> {
        let text = self.metadata.get(OPTIONS_KEY).and_then(Value::as_text);
        text.map_or_else(|| Ok(RunOptions::default()), serde_json::from_str)
    }

    /// The labels of a workflow run.
    pub fn labels(&self) -> impl Iterator<Item = (&str, &str)> {
        let labels = match self.metadata.get(LABELS_KEY) {
            Some(Value::Map(labels)) => labels.as_slice(),
            _ => &[],
        };
        labels.iter().filter_map(|(name, value)| Some((name.as_str(), value.as_text()?)))
    }

    /// Whether the caller holds the lock on this resource.
    pub fn is_held_by_caller(&self, resource: &str) -> bool {
        let Some(Value::List(held)) = self.metadata.get(HELD_LOCKS_KEY) else { return false };
        held.iter().any(|name| name.as_text() == Some(resource))
    }

    /// The locks that the caller acquired for reads, as `(store, key, is_shared)`.
    pub fn read_locks(&self) -> impl Iterator<Item = (StoreName, &str, bool)> {
        let given = self.metadata.get(READ_LOCKS_KEY).and_then(Value::as_list).unwrap_or_default();
        given.iter().filter_map(|lock| {
            let Value::List(parts) = lock else { return None };
            let [store, key, Value::Bool(is_shared)] = parts.as_slice() else { return None };
            Some((StoreName::new(store.as_text()?).ok()?, key.as_text()?, *is_shared))
        })
    }

    /// What the journal records for a request that is aborted before it has begun. It is a
    /// two-phase commit without operations, whatever the request's type, so its begin record alone
    /// takes the id and can only lead to an abort.
    #[must_use]
    pub fn withdrawn(&self) -> Self {
        let mut withdrawn = self.with_operations(Vec::new());
        withdrawn.kind = CoordinationType::TwoPhaseCommit;
        withdrawn.consistency = ConsistencyLevel::Session;
        if let Value::Map(notes) = &mut withdrawn.metadata {
            notes.retain(|(key, _)| !is_internal_key(key.as_str()));
            notes.push((WITHDRAWN_KEY.into(), Value::Bool(true)));
            // A hop remains a part of its saga.
            notes.extend(self.root.iter().map(|saga| {
                let hop = vec![("coordination_id".into(), saga.as_str().into())];
                (super::request::HOP_KEY.into(), Value::Map(hop))
            }));
        }
        withdrawn
    }

    /// Whether this is the result of [`Self::withdrawn`].
    pub fn is_withdrawn(&self) -> bool {
        self.operations.is_empty() && self.metadata.get(WITHDRAWN_KEY).is_some()
    }

    /// Sets the last resource. Must be called before the begin record is written.
    pub fn set_last_resource(&mut self, store: &StoreName) {
        if let Value::Map(notes) = &mut self.metadata {
            notes.push((LAST_RESOURCE_KEY.into(), store.as_str().into()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::request::RequestParts;

    fn request() -> CoordinationRequest {
        CoordinationRequest::check(RequestParts {
            id: "c".into(),
            kind: "two_phase_commit".into(),
            stores: vec!["a".into(), "b".into()],
            operations: Vec::new(),
            timeout_seconds: 1.0,
            consistency: "session".into(),
            metadata: Value::Map(vec![("user".into(), 7.into())]),
        })
        .unwrap()
    }

    #[test]
    fn everything_of_a_run_but_a_message_is_called_by_it() {
        let of_run = |kind| CoordinationRequest {
            kind,
            metadata: Value::Map(vec![(RUN_KEY.into(), "order".into())]),
            ..request()
        };
        let run = CoordinationId::new("order").ok();
        assert_eq!(of_run(CoordinationType::TwoPhaseCommit).parent(), run);
        assert_eq!(of_run(CoordinationType::SagaOrchestration).parent(), run);
        assert_eq!(of_run(CoordinationType::EventualConsistency).parent(), None);
        assert_eq!(request().parent(), None);
    }

    #[test]
    fn a_last_resource_is_journaled_and_ignored_by_is_same_work() {
        let plain = request();
        let mut named = request();
        named.set_last_resource(&StoreName::new("b").unwrap());
        let json = serde_json::to_string(&named).unwrap();
        let read: CoordinationRequest = serde_json::from_str(&json).unwrap();
        assert_eq!((read.last_resource(), plain.last_resource()), (Some(1), None));
        assert!(read.is_same_work(&plain) && plain.is_same_work(&read));
        let mut other = request();
        other.metadata = Value::Map(Vec::new());
        assert!(!other.is_same_work(&read));
    }
}
