//! The locks that a coordination acquires, as a pure function of its request.
//!
//! Only "strong" requests take locks. Each operation locks `<store>/<key>` for its keys (see
//! `model/key.rs`), in shared mode if its `access` is "read" and in exclusive mode otherwise. A
//! saga's step also locks those of its compensation, and then locks all of them exclusively. Each
//! operation takes the matching intent lock on its store. A keyless operation therefore conflicts
//! only with coordinations that lock the entire store.
//!
//! A *change*, which is an application's eventual request, locks its keys in the exclusive intent
//! mode instead. That excludes transactions and lock blocks, but neither other changes, which
//! `key_order` orders, nor consistent reads. Its intent on a store is split for the same reason
//! ([`changes_of`]). Its keyless operations lock nothing.
//!
//! Invariants: a given request always yields the same locks in the same order, so recovery acquires
//! the same ones. Each resource has at most one intent lock and at most one other lock.

use std::cmp::Reverse;

use crate::model::ids::StoreName;
use crate::model::key::Keys;
use crate::model::lock::{LockMode, ResourceId};
use crate::model::operation::Operation;
use crate::model::request::{ConsistencyLevel, CoordinationRequest, CoordinationType};
use crate::model::value::Value;

/// Begins the name of [`changes_of`].
pub const CHANGES_PREFIX: &str = "unanimity.changes.";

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

/// Whether a request is a change. A choreographed compensation has the same type, but is a step.
pub fn is_change(request: &CoordinationRequest) -> bool {
    request.kind == CoordinationType::EventualConsistency && request.root.is_none()
}

/// The resource on which changes take the exclusive intent. A shared block on the store locks it,
/// and a consistent read of the store does not.
pub fn changes_of(store: &StoreName) -> ResourceId {
    ResourceId::new(&format!("{CHANGES_PREFIX}{store}")).expect("the name is short")
}

/// The locks for a request. Empty if the request is not strong or does nothing.
pub fn locks_of(request: &CoordinationRequest) -> Vec<PlannedLock> {
    plan(request, &request.operations)
}

/// The locks for some of a request's operations, and for what its caller has read.
pub fn plan<'a>(
    request: &CoordinationRequest,
    operations: impl IntoIterator<Item = &'a Operation>,
) -> Vec<PlannedLock> {
    if request.consistency != ConsistencyLevel::Strong {
        return Vec::new();
    }
    let operations = operations.into_iter();
    let mut planned = Vec::with_capacity(2 * operations.size_hint().0);
    let mut add = |store: &StoreName, resource, mode| {
        // A store that was only read is never called and receives no token.
        let participant = request.stores.iter().position(|it| it == store).unwrap_or(usize::MAX);
        planned.push(PlannedLock { resource, mode, participant });
    };
    let kind =
        if request.root.is_some() { CoordinationType::SagaChoreography } else { request.kind };
    for operation in operations {
        for_each_lock(kind, operation, |resource, mode| add(&operation.store, resource, mode));
    }
    // The begin record of a change is its decision, and the caller holds these locks until then.
    for (store, key, is_shared) in request.read_locks().filter(|_| !is_change(request)) {
        let (intent, mode) = modes(is_shared);
        add(&store, (&store).into(), intent);
        add(&store, ResourceId::of_key(&store, key), mode);
    }
    // Sort the strongest lock of each kind first, so that deduplication keeps it.
    planned.sort_by(|a, b| (&a.resource, Reverse(a.mode)).cmp(&(&b.resource, Reverse(b.mode))));
    planned.dedup_by(|later, kept| {
        later.resource == kept.resource && later.mode.is_intent() == kept.mode.is_intent()
    });
    planned
}

/// The locks with which a request has begun, given the number of tokens in its begin record. Up to
/// 0.5.0, a change had none, and a `resource` that is text stood for the keys of its operation.
pub fn recorded_locks(request: &CoordinationRequest, tokens: usize) -> Vec<PlannedLock> {
    let planned = locks_of(request);
    if planned.len() == tokens {
        return planned;
    }
    if request.kind == CoordinationType::EventualConsistency {
        return Vec::new();
    }
    let without_replaced_keys = |operation: &Operation| {
        let mut operation = operation.clone();
        remove_replaced_keys(&mut operation.body);
        operation
    };
    plan(request, &request.operations.iter().map(without_replaced_keys).collect::<Vec<_>>())
}

fn remove_replaced_keys(body: &mut Value) {
    let is_replaced = body.entry("resource").is_some_and(|it| it.plain().as_text().is_some());
    let Value::Map(entries) = body else { return };
    entries.retain(|(name, _)| !is_replaced || name != "key" && name != "compensation");
    if let Some((_, compensation)) = entries.iter_mut().find(|(name, _)| name == "compensation") {
        remove_replaced_keys(compensation);
    }
}

/// Whether an operation can share its locks. The operation that compensates a step may write.
fn only_reads(operation: &Operation, is_step: bool) -> bool {
    let is_undone = || matches!(operation.body.get("compensation"), Some(Value::Map(_)));
    operation.is_read() && !(is_step && is_undone())
}

/// The modes on a store and on its key.
fn modes(is_shared: bool) -> (LockMode, LockMode) {
    if is_shared {
        (LockMode::IntentShared, LockMode::Shared)
    } else {
        (LockMode::IntentExclusive, LockMode::Exclusive)
    }
}

/// Calls `add` for each lock of an operation in a strong request of this type.
pub fn for_each_lock(
    kind: CoordinationType,
    operation: &Operation,
    mut add: impl FnMut(ResourceId, LockMode),
) {
    let (store, keys) = (&operation.store, operation.keys());
    let (mut intent, mut mode) = modes(only_reads(operation, kind.is_saga()));
    if kind == CoordinationType::EventualConsistency {
        if keys.is_empty() {
            return;
        }
        (intent, mode) = (LockMode::IntentShared, LockMode::IntentExclusive);
        add(changes_of(store), mode);
    }
    add(store.into(), intent);
    let compensation = kind.is_saga().then(|| operation.body.get("compensation")).flatten();
    let undone = compensation.map_or_default(Keys::of);
    for key in keys.names().chain(undone.names()) {
        add(ResourceId::of_key(store, &key), mode);
    }
}

/// The fields that name the keys of a saga's step and of its compensation.
pub fn key_fields(operation: &Operation) -> impl Iterator<Item = &Value> {
    let bodies = [Some(&operation.body), operation.body.get("compensation")].into_iter().flatten();
    bodies.flat_map(|body| [body.entry("resource"), body.entry("key")]).flatten()
}

/// The lock of a *late key*, which only the result of an earlier step reveals.
pub fn late_lock(operation: &Operation, key: &str) -> (ResourceId, LockMode) {
    (ResourceId::of_key(&operation.store, key), modes(only_reads(operation, true)).1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::notes::READ_LOCKS_KEY;
    use crate::model::request::RequestParts;
    use crate::model::value::Text;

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
        shown(&locks_of(&request("two_phase_commit", consistency, operations, metadata)))
    }

    fn shown(locks: &[PlannedLock]) -> Vec<String> {
        locks.iter().map(|it| format!("{} {} {}", it.participant, it.resource, it.mode)).collect()
    }

    fn request(
        kind: &str,
        consistency: &str,
        operations: Vec<Value>,
        metadata: Vec<(Text, Value)>,
    ) -> CoordinationRequest {
        let request = CoordinationRequest::check(RequestParts {
            id: "c1".into(),
            kind: kind.into(),
            stores: vec!["b".into(), "a".into(), "idle".into()],
            operations,
            timeout_seconds: 1.0,
            consistency: consistency.into(),
            metadata: Value::Map(metadata),
        });
        request.unwrap()
    }

    #[test]
    fn a_change_takes_intents_and_only_for_its_keys() {
        let operations =
            vec![operation(&[("store", "a"), ("key", "k")]), operation(&[("store", "b")])];
        let change = request("eventual_consistency", "strong", operations, Vec::new());
        let expected = [
            "1 a intent_shared",
            "1 a/k intent_exclusive",
            "1 unanimity.changes.a intent_exclusive",
        ];
        assert_eq!(shown(&locks_of(&change)), expected);
        assert_eq!(shown(&recorded_locks(&change, 3)), expected);
        assert!(recorded_locks(&change, 0).is_empty());
    }

    #[test]
    fn a_request_that_began_without_the_key_beside_its_resource_continues_without_it() {
        let operations = vec![operation(&[("store", "a"), ("resource", "r"), ("key", "k")])];
        let request = request("two_phase_commit", "strong", operations, Vec::new());
        assert_eq!(recorded_locks(&request, 3), locks_of(&request));
        assert_eq!(
            shown(&recorded_locks(&request, 2)),
            ["1 a intent_exclusive", "1 a/r exclusive"]
        );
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
            "1 a/k shared",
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
