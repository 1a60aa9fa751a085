//! What a journal keeps of a request with personal data, before and after an erasure.
//!
//! A *tombstone* is an empty transaction whose id has the digest of an erased request's id.
//! Until retention removes it, the journal rejects every begin with that id, because a release can
//! change what a redelivered request contains. Invariant: the digest is a stored format, and a rule
//! on which the nodes of a cluster must agree.

use std::borrow::Cow;

use super::ids::{CoordinationId, StoreName};
use super::notes::{
    CALL_KEY, ERASURE_NOTE_KEY, ORIGINAL_KEY, RUN_KEY, WORKFLOWS_STORE, is_internal_key,
};
use super::operation::Operation;
use super::request::{ConsistencyLevel, CoordinationRequest, CoordinationType};
use super::time::Timestamp;
use super::value::Value;

/// The label, and the `metadata` key, that says whose a run, a transaction or an event is.
pub const SUBJECT_KEY: &str = "subject";
/// Begins the id of a tombstone. It sorts before generated ids, which SQLite expects to be last.
pub const TOMBSTONE_PREFIX: &str = ".unanimity/erased/";
/// The `metadata` key for the sorted `[start, end]` ranges of operations with unjournaled values.
pub const PRIVATE_KEY: &str = "unanimity.private";
/// The `metadata` key for the digests of the subjects whose data a request has inherited.
pub const OWNERS_KEY: &str = "unanimity.owners";
/// The name of the operations that record owners. A repeat finds them recorded, and may omit them.
const OWNERS_NAME: &str = ".unanimity/owners";

impl CoordinationId {
    /// Whether this is the id of a tombstone.
    pub fn is_tombstone(&self) -> bool {
        self.as_str().starts_with(TOMBSTONE_PREFIX)
    }

    /// Whether the package has generated this id within an hour of a time.
    fn is_generated(&self, at: Timestamp) -> bool {
        let digits = self.as_str().get(..14).filter(|_| self.as_str().len() == 32);
        let time = digits.and_then(|it| i64::from_str_radix(it, 16).ok());
        time.is_some_and(|time| time.abs_diff(at.0) < 3_600_000_000)
    }
}

impl CoordinationRequest {
    fn is_private(&self, index: usize) -> bool {
        let ranges = self.metadata.get(PRIVATE_KEY).and_then(Value::as_list).unwrap_or_default();
        let bound = |it: &Value, at: usize| usize::try_from(it.as_list()?.get(at)?.as_int()?).ok();
        let before = ranges.partition_point(|it| bound(it, 0) <= Some(index));
        ranges[..before].last().is_some_and(|it| Some(index) < bound(it, 1))
    }

    /// The operations with digests for their private values, or `None` if they have no such values.
    pub fn without_private_values(&self) -> Option<Vec<Operation>> {
        let mut operations = self.metadata.get(PRIVATE_KEY).map(|_| self.operations.clone())?;
        for (_, operation) in operations.iter_mut().enumerate().filter(|it| self.is_private(it.0)) {
            let Value::Map(entries) = &mut operation.body else { continue };
            for (key, value) in entries {
                if matches!(key.as_str(), "parameters" | "value") {
                    *value = value.omitted();
                }
            }
        }
        Some(operations)
    }

    /// The operations that a repeat must have too.
    pub(crate) fn compared_operations(&self) -> impl Iterator<Item = Cow<'_, Operation>> {
        let is_of_owners =
            |it: &Operation| it.listed_as() == Some(OWNERS_NAME) && it.keys().is_empty();
        let own = self.operations.iter().filter(move |it| !is_of_owners(it));
        // Earlier releases did not pass the subject on.
        own.map(|it| self.with_subject(it).map_or(Cow::Borrowed(it), Cow::Owned))
    }

    /// Gives an event without a subject that of its request, which the event outlives.
    pub(crate) fn with_subject(&self, event: &Operation) -> Option<Operation> {
        let is_event = self.kind == CoordinationType::EventSourcing;
        let subject = self.metadata.entry(SUBJECT_KEY).filter(|_| is_event)?;
        let mut metadata = match event.body.get("metadata") {
            Some(own) if own.get(SUBJECT_KEY).is_some() => return None,
            Some(Value::Map(entries)) => entries.clone(),
            _ => Vec::new(),
        };
        metadata.push((SUBJECT_KEY.into(), subject.clone()));
        let mut event = event.clone();
        let Value::Map(body) = &mut event.body else { return None };
        body.retain(|(key, _)| key != "metadata");
        body.push(("metadata".into(), Value::Map(metadata)));
        Some(event)
    }

    /// The digest in the tombstones of 0.5.0. It leaves out what a memory has added, because that
    /// depends on the erased facts.
    fn former_digest(&self) -> String {
        let mut parts = vec![Value::from(self.id.as_str()), Value::from(self.kind.as_str())];
        // A function is repeated by its id alone: its operations and its result may differ.
        if self.has_own_result() {
            return Value::List(parts).digest();
        }
        for (index, it) in self.operations.iter().enumerate() {
            if !self.is_private(index) && it.body.get("listed_as").is_none() {
                let event = self.with_subject(it);
                parts.push(Value::from(it.store.as_str()));
                parts.push(event.as_ref().unwrap_or(it).compared_body().omitting(0));
            }
        }
        if let Value::Map(entries) = &self.metadata {
            let is_own = |key: &str| !is_internal_key(key) && key != "unanimity_ids";
            let own = entries.iter().filter(|(key, _)| is_own(key.as_str()));
            parts.push(Value::Map(own.cloned().collect()));
        }
        Value::List(parts).digest()
    }

    /// The id of this request's tombstone, if a caller can repeat the request.
    fn tombstone_id(&self) -> Option<CoordinationId> {
        let is_note = self.metadata.get(ERASURE_NOTE_KEY).is_some();
        // Any caller can repeat the id that a workflow has chosen for its child.
        let is_named_child = self.is_workflow_run() && self.metadata.get(CALL_KEY).is_some();
        let can_repeat = !is_note && (is_named_child || !self.is_internal());
        let digest = can_repeat.then(|| Value::from(self.id.as_str()).digest())?;
        CoordinationId::new(&format!("{TOMBSTONE_PREFIX}id-{digest}")).ok()
    }

    /// The ids of the tombstones that reject this request at `at`, in either format.
    pub fn tombstone_ids(&self, at: Timestamp) -> impl Iterator<Item = CoordinationId> + use<> {
        let may_have_former = !self.is_internal() && !self.id.is_generated(at);
        let former = may_have_former.then(|| format!("{TOMBSTONE_PREFIX}{}", self.former_digest()));
        // An erasure may record an empty transaction under the id, until its stores are cleared.
        let is_empty = self.operations.is_empty() && self.metadata == Value::Map(Vec::new());
        self.tombstone_id()
            .filter(|_| !is_empty)
            .into_iter()
            .chain(former.and_then(|id| CoordinationId::new(&id).ok()))
    }

    fn is_internal(&self) -> bool {
        self.id.is_tombstone()
            || self.is_dispatcher()
            || self.root.is_some()
            || [RUN_KEY, ORIGINAL_KEY].into_iter().any(|key| self.metadata.get(key).is_some())
    }

    /// The tombstone with that id.
    pub fn to_tombstone(&self) -> Option<Self> {
        let inbox = StoreName::new(WORKFLOWS_STORE).ok().filter(|_| self.is_workflow_run());
        let stores = inbox.iter().chain(&self.stores).take(1).cloned().collect();
        Some(self.emptied(self.tombstone_id()?, stores))
    }

    /// A transaction with this id and these stores, and none of this request's content.
    #[must_use]
    pub fn emptied(&self, id: CoordinationId, stores: Vec<StoreName>) -> Self {
        Self {
            id,
            kind: CoordinationType::TwoPhaseCommit,
            stores,
            metadata: Value::Map(Vec::new()),
            consistency: ConsistencyLevel::Session,
            ..self.with_operations(Vec::new())
        }
    }
}
