//! The notes in a request's metadata that the package adds: its last resource, which is the store
//! that decides by a row of its own, the locks that its caller holds, and the workflow to which it
//! belongs.
//!
//! Every journal, outbox and message has the metadata already, so an option of a request that has
//! no column of the original tables is a note, too. Invariants: the last resource is written before
//! the begin record and never changes; a note of [`is_added_key`] does not count when two requests
//! are compared.

use super::ids::{CoordinationId, StoreName};
use super::request::{CoordinationRequest, CoordinationType};
use super::trace::is_trace_key;
use super::value::Value;

/// The key of `metadata` with the name of the last resource. It is a part of the begin record, so
/// that recovery finds the decision.
pub const LAST_RESOURCE_KEY: &str = "unanimity.last_resource";

/// The key of `metadata` with the resources whose locks the caller holds exclusively for as long as
/// this request runs. The process that resumes it takes them itself.
pub const HELD_LOCKS_KEY: &str = "unanimity.held_locks";

/// The key of `metadata` with the locks that the caller took to read before the request: lists of a
/// store, a key and whether the lock is shared. They last until the request has ended.
pub const READ_LOCKS_KEY: &str = "unanimity.read_locks";

/// The key of `metadata` with the begin of a workflow's run. The only step of this saga calls the
/// function, and may last for years.
pub const WORKFLOW_KEY: &str = "unanimity.workflow";

/// The key of `metadata` with the id of the run that has called this step.
pub const RUN_KEY: &str = "unanimity.run";

/// The key of `metadata` with the place of a run's call, and what the function was told before it.
pub const NOTE_KEY: &str = "unanimity.told";

/// The key of `metadata` with what the function of a transaction has returned.
pub const ANSWER_KEY: &str = "unanimity.answer";

/// The participant by which a transaction starts runs and sends messages. It stages nothing: its
/// commit reads the operations from the journal.
pub const WORKFLOWS_STORE: &str = "workflows";

/// Whether a key of `metadata` does not count when two requests are compared: trace context, and
/// keys that the package adds.
pub(super) fn is_added_key(key: &str) -> bool {
    is_trace_key(key)
        || [LAST_RESOURCE_KEY, HELD_LOCKS_KEY, READ_LOCKS_KEY, WORKFLOW_KEY].contains(&key)
}

impl CoordinationRequest {
    /// The last resource, whose row is the decision: its index in [`Self::stores`].
    pub fn last_resource(&self) -> Option<usize> {
        let name = self.metadata.get(LAST_RESOURCE_KEY)?.as_text()?;
        self.stores.iter().position(|store| store.as_str() == name)
    }

    /// Whether it is a run of a workflow. The next process continues it, so that no service waits
    /// for its end.
    pub fn is_workflow_run(&self) -> bool {
        self.metadata.get(WORKFLOW_KEY).is_some()
    }

    /// Whether it is a run of a workflow, or a step of one. Code that does not fit it, or has a
    /// mistake, is no mistake of a caller: a better version may continue it.
    pub fn belongs_to_workflow(&self) -> bool {
        self.is_workflow_run() || self.metadata.get(RUN_KEY).is_some()
    }

    /// The run whose function has called this. It begins with the epoch of that run, so that only
    /// the run's owner can begin it. A message belongs to a run too, but comes from anywhere.
    pub fn calling_run(&self) -> Option<CoordinationId> {
        let run = self.metadata.get(RUN_KEY)?.as_text()?;
        let is_message = self.kind == CoordinationType::EventualConsistency;
        CoordinationId::new(run).ok().filter(|_| !is_message)
    }

    /// Whether it is a plain step of a run. The function has its result before the decision, and
    /// usually calls the next step at once.
    pub fn is_step_of_run(&self) -> bool {
        let work = self.operations.first().and_then(|operation| operation.body.get("work"));
        work.and_then(Value::as_text) == Some("step") && self.metadata.get(RUN_KEY).is_some()
    }

    /// Whether the caller holds the lock of this resource.
    pub fn is_held_by_caller(&self, resource: &str) -> bool {
        let Some(Value::List(held)) = self.metadata.get(HELD_LOCKS_KEY) else { return false };
        held.iter().any(|name| name.as_text() == Some(resource))
    }

    /// The locks that the caller took to read: store, key, and whether the lock is shared.
    pub fn read_locks(&self) -> impl Iterator<Item = (StoreName, &str, bool)> {
        let given = match self.metadata.get(READ_LOCKS_KEY) {
            Some(Value::List(given)) => given.as_slice(),
            _ => &[],
        };
        given.iter().filter_map(|lock| {
            let Value::List(parts) = lock else { return None };
            let [store, key, Value::Bool(is_shared)] = parts.as_slice() else { return None };
            Some((StoreName::new(store.as_text()?).ok()?, key.as_text()?, *is_shared))
        })
    }

    /// Sets the last resource. Only before the begin record.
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
        assert_eq!(of_run(CoordinationType::TwoPhaseCommit).calling_run(), run);
        assert_eq!(of_run(CoordinationType::SagaOrchestration).calling_run(), run);
        assert_eq!(of_run(CoordinationType::EventualConsistency).calling_run(), None);
        assert_eq!(request().calling_run(), None);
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
