//! The operations of a two-phase commit that do not vote, and run after its commit.
//!
//! They are moved into the request's metadata, so the protocol, the locks and the readers see only
//! the voters. After the commit they become the request's *follow-ups*: one eventual coordination
//! for the changes, and one event sourcing coordination for the events. Invariant: the follow-ups
//! are a function of the begin record, so every process submits the same ones.

use super::{ConsistencyLevel, CoordinationRequest, CoordinationType, in_operation};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::operation::{Invalid, Operation};
use crate::model::privacy::{OWNERS_KEY, PRIVATE_KEY};
use crate::model::stream::EventDraft;
use crate::model::time::Timestamp;
use crate::model::value::Value;

/// The field that marks such an operation.
pub const AFTER_COMMIT: &str = "after_commit";
/// The `metadata` key for a map with their `operations`, and the time of admission, `at`.
pub const AFTER_COMMIT_KEY: &str = "unanimity.after_commit";
/// The `metadata` key for the id of the transaction that a follow-up belongs to.
pub const FOLLOWS_KEY: &str = "unanimity.follows";

/// How much of a transaction's id fits into those of its follow-ups.
const ID_PREFIX_MAX: usize = 70;

/// Whether the body of an operation is marked to run after the commit.
pub fn is_after_commit(body: &Value) -> bool {
    body.get(AFTER_COMMIT) == Some(&Value::Bool(true))
}

fn is_event(body: &Value) -> bool {
    !matches!(body.get("stream"), None | Some(Value::Null))
}

/// Writes a generated id into the body, because the operation's position is about to change.
fn pin_id(operation: &mut Operation) {
    if let Value::Map(entries) = &mut operation.body
        && CoordinationId::new(&operation.id).is_ok()
    {
        entries.retain(|(name, _)| name != "operation_id");
        entries.push(("operation_id".into(), operation.id.as_str().into()));
    }
}

impl CoordinationRequest {
    /// Moves the marked operations into the metadata, and drops the stores that have no others.
    pub(super) fn set_aside_after_commit(&mut self) -> Result<(), Invalid> {
        let is_marked = |it: &Operation| is_after_commit(&it.body);
        let Some(first) = self.operations.iter().position(is_marked) else { return Ok(()) };
        for (index, operation) in self.operations.iter().enumerate().filter(|it| is_marked(it.1)) {
            if !matches!(operation.body.get("expected_version"), None | Some(Value::Null)) {
                let problem = "has both 'after_commit' and 'expected_version', but it cannot be \
                    rejected once the transaction has committed; remove 'expected_version'";
                return Err(in_operation(index, problem));
            }
            if is_event(&operation.body) {
                EventDraft::of(operation).map_err(|reason| in_operation(index, reason))?;
            }
        }
        self.renumber_private();
        self.operations[first..].iter_mut().for_each(pin_id);
        let later: Vec<Operation> = self.operations.extract_if(.., |it| is_marked(it)).collect();
        let has = |all: &[Operation], store: &StoreName| all.iter().any(|it| it.store == *store);
        self.stores.retain(|store| has(&self.operations, store) || !has(&later, store));
        let bodies = Value::List(later.into_iter().map(|it| it.body).collect());
        self.set_note(AFTER_COMMIT_KEY, Some(Value::Map(vec![("operations".into(), bodies)])));
        Ok(())
    }

    /// Makes the ranges of private operations count only the voters.
    fn renumber_private(&mut self) {
        let Some(ranges) = self.metadata.get(PRIVATE_KEY).and_then(Value::as_list) else { return };
        let renumber = |bound: &Value| {
            let bound = bound.as_int().and_then(|it| usize::try_from(it).ok()).unwrap_or_default();
            let voters = self.operations.iter().take(bound).filter(|it| !is_after_commit(&it.body));
            Value::Int(i64::try_from(voters.count()).unwrap_or(i64::MAX))
        };
        let ranges = ranges.iter().map(|range| {
            Value::List(range.as_list().unwrap_or_default().iter().map(renumber).collect())
        });
        self.set_note(PRIVATE_KEY, Some(Value::List(ranges.collect())));
    }

    /// The bodies of the operations that run after the commit.
    pub fn after_commit(&self) -> &[Value] {
        let bodies = self.metadata.get(AFTER_COMMIT_KEY).and_then(|it| it.get("operations"));
        bodies.and_then(Value::as_list).unwrap_or_default()
    }

    /// Whether the request has such operations.
    pub fn has_follow_ups(&self) -> bool {
        !self.after_commit().is_empty()
    }

    /// The transaction that this request follows, if it is a follow-up.
    pub fn follows(&self) -> Option<CoordinationId> {
        CoordinationId::new(self.metadata.get(FOLLOWS_KEY)?.as_text()?).ok()
    }

    /// Records the time of admission. It is part of the ids of the follow-ups, because they may
    /// outlive their transaction, whose id can then be used again.
    pub fn stamp_follow_ups(&mut self, at: Timestamp) {
        let Value::Map(notes) = &mut self.metadata else { return };
        if let Some((_, Value::Map(note))) = notes.iter_mut().find(|it| it.0 == AFTER_COMMIT_KEY) {
            note.retain(|(name, _)| name != "at");
            note.push(("at".into(), at.0.into()));
        }
    }

    /// The voting stores, followed by those that only the follow-ups use.
    pub fn all_stores(&self) -> Vec<StoreName> {
        let mut stores = self.stores.clone();
        let names = self.after_commit().iter().filter_map(|it| it.get("store")?.as_text());
        for store in names.filter_map(|name| StoreName::new(name).ok()) {
            if !stores.contains(&store) {
                stores.push(store);
            }
        }
        stores
    }

    /// The ids of the follow-ups, each with whether it has the events.
    pub fn follow_up_ids(&self) -> impl Iterator<Item = (CoordinationId, bool)> {
        let is_needed =
            |events: &bool| self.after_commit().iter().any(|it| is_event(it) == *events);
        [true, false].into_iter().filter(is_needed).filter_map(|events| {
            let at = self.metadata.get(AFTER_COMMIT_KEY)?.get("at").and_then(Value::as_int);
            let mut prefix: String = self.id.as_str().chars().take(ID_PREFIX_MAX).collect();
            if prefix != self.id.as_str() {
                prefix.extend(Value::from(self.id.as_str()).digest().chars().rev().take(24));
            }
            let part = if events { "events" } else { "changes" };
            let id = format!("{prefix}/{part}@{}", at.unwrap_or_default());
            Some((CoordinationId::new(&id).ok()?, events))
        })
    }

    /// The requests that run the operations after the commit. They take no locks.
    pub fn follow_ups(&self) -> Vec<Self> {
        self.follow_up_ids().map(|(id, events)| self.follow_up(id, events)).collect()
    }

    fn follow_up(&self, id: CoordinationId, events: bool) -> Self {
        let mut notes = if let Value::Map(all) = &self.metadata { &all[..] } else { &[] }
            .iter()
            .filter(|(key, _)| !key.starts_with("unanimity") || key == OWNERS_KEY)
            .cloned()
            .collect::<Vec<_>>();
        notes.push((FOLLOWS_KEY.into(), self.id.as_str().into()));
        let mut request = Self {
            id,
            kind: if events {
                CoordinationType::EventSourcing
            } else {
                CoordinationType::EventualConsistency
            },
            stores: Vec::new(),
            operations: Vec::new(),
            timeout: self.timeout,
            consistency: ConsistencyLevel::Eventual,
            metadata: Value::Map(notes),
            root: None,
        };
        for (index, body) in
            self.after_commit().iter().filter(|it| is_event(it) == events).enumerate()
        {
            let mut body = body.clone();
            if let (true, Value::Map(entries)) = (events, &mut body) {
                entries.retain(|(name, _)| name != AFTER_COMMIT);
            }
            // It was validated before it was set aside.
            let Ok(operation) = Operation::from_value(&request.id, index, body) else { continue };
            if !request.stores.contains(&operation.store) {
                request.stores.push(operation.store.clone());
            }
            request.operations.push(request.with_subject(&operation).unwrap_or(operation));
        }
        request
    }

    /// Whether `other` has the same operations after its commit.
    pub(super) fn has_same_follow_ups(&self, other: &Self) -> bool {
        let parsed = |body: &Value| Operation::from_value(&self.id, 0, body.clone()).ok();
        let is_same = |(own, theirs)| {
            parsed(own).zip(parsed(theirs)).is_some_and(|(own, theirs)| own.is_same_work(&theirs))
        };
        let (own, theirs) = (self.after_commit(), other.after_commit());
        own.len() == theirs.len() && own.iter().zip(theirs).all(is_same)
    }
}
