//! The locks that a coordination acquires, as a pure function of its request.
//!
//! Only "strong" requests take locks. Each operation locks `<store>/<key>` for its keys (see
//! `model/key.rs`), in shared mode if its `access` is "read" and in exclusive mode otherwise. A
//! saga's step also locks those of its compensation. Each operation takes the matching intent lock
//! on its store. A keyless operation therefore conflicts only with coordinations that lock the
//! entire store.
//!
//! Invariants: a given request always yields the same locks in the same order, so recovery acquires
//! the same ones. Each resource has at most one intent lock and at most one other lock.

use std::cmp::Reverse;

use crate::model::ids::StoreName;
use crate::model::key::Keys;
use crate::model::lock::{LockMode, ResourceId};
use crate::model::operation::Operation;
use crate::model::request::{ConsistencyLevel, CoordinationRequest, CoordinationType};

/// One lock that a coordination needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedLock {
    /// The resource to lock.
    pub resource: ResourceId,
    /// The mode.
    pub mode: LockMode,
    /// The index of the store in the request, or `usize::MAX` for a store that is only read.
    pub participant: usize,
}

/// The locks for a request. Empty if the request is not strong or does nothing.
pub fn locks_of(request: &CoordinationRequest) -> Vec<PlannedLock> {
    if request.consistency != ConsistencyLevel::Strong {
        return Vec::new();
    }
    let mut planned = Vec::with_capacity(2 * request.operations.len());
    let mut add = |store: &StoreName, key: Option<&str>, is_shared: bool| {
        let mode = match (key, is_shared) {
            (None, true) => LockMode::IntentShared,
            (None, false) => LockMode::IntentExclusive,
            (Some(_), true) => LockMode::Shared,
            (Some(_), false) => LockMode::Exclusive,
        };
        // A store that was only read is never called and receives no token.
        let participant = request.stores.iter().position(|it| it == store).unwrap_or(usize::MAX);
        let resource = key.map_or_else(|| store.into(), |key| ResourceId::of_key(store, key));
        planned.push(PlannedLock { resource, mode, participant });
    };
    for operation in &request.operations {
        for_each_lock(request.kind, operation, |key, is_shared| {
            add(&operation.store, key, is_shared);
        });
    }
    for (store, key, is_shared) in request.read_locks() {
        add(&store, None, is_shared);
        add(&store, Some(key), is_shared);
    }
    // Sort the strongest lock of each kind first, so that deduplication keeps it.
    planned.sort_by(|a, b| (&a.resource, Reverse(a.mode)).cmp(&(&b.resource, Reverse(b.mode))));
    planned.dedup_by(|later, kept| {
        later.resource == kept.resource && later.mode.is_intent() == kept.mode.is_intent()
    });
    planned
}

/// Calls `add(key, is_shared)` for each lock of an operation. No key stands for its store.
pub fn for_each_lock(
    kind: CoordinationType,
    operation: &Operation,
    mut add: impl FnMut(Option<&str>, bool),
) {
    let (keys, is_shared) = (operation.keys(), operation.is_read());
    let is_covered = !kind.is_saga() || keys.replaces_key();
    add(None, is_shared);
    keys.locked().for_each(|key| add(Some(&key), is_shared));
    if !is_covered && let Some(compensation) = operation.body.get("compensation") {
        Keys::of(compensation).locked().for_each(|key| add(Some(&key), is_shared));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::notes::READ_LOCKS_KEY;
    use crate::model::request::RequestParts;
    use crate::model::value::{Text, Value};

    fn operation(fields: &[(&str, &str)]) -> Value {
        let fields = fields.iter().chain(&[("type", "put")]);
        Value::Map(fields.map(|(key, text)| ((*key).into(), Value::from(*text))).collect())
    }

    fn locks(consistency: &str, operations: Vec<Value>) -> Vec<String> {
        locks_with(consistency, operations, Vec::new())
    }

    fn locks_with(
        consistency: &str,
        operations: Vec<Value>,
        metadata: Vec<(Text, Value)>,
    ) -> Vec<String> {
        let request = CoordinationRequest::check(RequestParts {
            id: "c1".into(),
            kind: "two_phase_commit".into(),
            stores: vec!["b".into(), "a".into(), "idle".into()],
            operations,
            timeout_seconds: 1.0,
            consistency: consistency.into(),
            metadata: Value::Map(metadata),
        });
        let shown =
            |lock: &PlannedLock| format!("{} {} {}", lock.participant, lock.resource, lock.mode);
        locks_of(&request.unwrap()).iter().map(shown).collect()
    }

    #[test]
    fn a_strong_request_locks_its_keys_with_intents_on_its_stores_in_a_fixed_order() {
        let operations = vec![
            operation(&[("store", "b"), ("key", "k"), ("access", "read")]),
            operation(&[("store", "b"), ("key", "k")]),
            operation(&[("store", "b"), ("key", "j"), ("access", "read")]),
            operation(&[("store", "a"), ("resource", "r"), ("key", "k"), ("access", "read")]),
        ];
        let expected = [
            "1 a intent_shared",
            "1 a/r shared",
            "0 b intent_exclusive",
            "0 b/j shared",
            "0 b/k exclusive",
        ];
        assert_eq!(locks("strong", operations.clone()), expected);
        assert!(locks("session", operations.clone()).is_empty());
        assert!(locks("eventual", operations).is_empty());
    }

    #[test]
    fn what_was_locked_to_read_stays_locked_also_in_a_store_that_takes_no_part() {
        let lock = |store: &str, is_shared| {
            Value::List(vec![store.into(), "k".into(), Value::Bool(is_shared)])
        };
        let read = Value::List(vec![lock("a", false), lock("elsewhere", true)]);
        let metadata = vec![(READ_LOCKS_KEY.into(), read)];
        let planned = locks_with("strong", vec![operation(&[("store", "a")])], metadata);
        let beyond = usize::MAX;
        let expected = [
            "1 a intent_exclusive".to_owned(),
            "1 a/k exclusive".to_owned(),
            format!("{beyond} elsewhere intent_shared"),
            format!("{beyond} elsewhere/k shared"),
        ];
        assert_eq!(planned, expected);
    }

    #[test]
    fn an_operation_without_a_key_takes_only_an_intent_lock_on_its_store() {
        let read = operation(&[("store", "a"), ("access", "read")]);
        assert_eq!(locks("strong", vec![read.clone()]), ["1 a intent_shared"]);
        let write = operation(&[("store", "a")]);
        assert_eq!(locks("strong", vec![read, write]), ["1 a intent_exclusive"]);
        assert!(locks("strong", Vec::new()).is_empty());
    }
}
