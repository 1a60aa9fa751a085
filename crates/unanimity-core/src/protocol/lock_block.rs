//! The rule of a lock block, which is the same whether its process is alive or dead.
//!
//! A request that is submitted while its block is open is rejected if the lock was lost. The next
//! holder waits until that request has finished or is parked, unless [`is_awaited`] says otherwise.
//!
//! A block's lock ends with its session. Each lock name therefore has a *guard*, a second resource
//! whose intent locks outlive their session. Just before its begin record, a request
//!
//! 1. locks the guard twice: under its id, and under a *ticket* that names this one submission;
//! 2. asks the lock server whether the block still holds its lock, if possible in the same request;
//! 3. writes the begin record, which names the ticket, and then releases the ticket.
//!
//! The next holder lists the guard's holders, and so finds every request that has passed step 2.
//! One that has no record may be frozen before step 3. Its ticket is then *revoked* with a
//! tombstone, after which the journal rejects that begin. The request's id stays free.
//!
//! A transaction's own locks do not look at guards. A request that uses its block's lock as its own
//! therefore also *pins* it in step 1, so that the lock itself outlives the session.
//!
//! Invariants: the guard of an unrecorded request is ignored or released by others only after its
//! ticket has been revoked. The journal gets the name of a lock, which may identify a person, only
//! if the request uses that lock as its own.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::ids::{CoordinationId, InstanceId, StoreName};
use crate::model::key::Keys;
use crate::model::lock::{LockId, LockMode, RequesterId, ResourceId};
use crate::model::notes::{HELD_LOCKS_KEY, WORKFLOWS_STORE};
use crate::model::request::{ConsistencyLevel, CoordinationRequest, CoordinationType};
use crate::model::time::Timestamp;
use crate::model::value::{Entry, Value};

use super::lock_plan::PlannedLock;

/// The `metadata` key under which the package passes an [`Origin`]. It is never recorded.
pub const ORIGIN_KEY: &str = "unanimity.origin";
/// Begins the name of a guard.
pub const GUARD_PREFIX: &str = "unanimity.block.";
/// Begins a ticket, which is also the id of the tombstone that revokes it.
pub const TICKET_PREFIX: &str = ".unanimity/erased/ticket-";

/// The field of an origin, and of a record, that lists the pinned locks with their requesters.
const PINS: &str = "pins";

/// Whether the next holder waits for such a request. It does not wait for the deliveries that the
/// caller has chosen not to await, or cannot await because it is a projection itself.
pub fn is_awaited(kind: CoordinationType, level: ConsistencyLevel, is_projection: bool) -> bool {
    match kind {
        CoordinationType::EventSourcing if is_projection => false,
        CoordinationType::EventSourcing | CoordinationType::EventualConsistency => {
            level != ConsistencyLevel::Eventual
        }
        CoordinationType::TwoPhaseCommit
        | CoordinationType::SagaOrchestration
        | CoordinationType::SagaChoreography => true,
    }
}

/// The keys or streams on which a request is ordered by its begin record.
pub fn ordered_names(request: &CoordinationRequest) -> impl Iterator<Item = Cow<'_, str>> {
    let keys = request.operations.iter().map(move |operation| match request.kind {
        CoordinationType::EventualConsistency => operation.keys(),
        CoordinationType::EventSourcing => Keys::from_fields(None, operation.body.entry("stream")),
        CoordinationType::TwoPhaseCommit
        | CoordinationType::SagaOrchestration
        | CoordinationType::SagaChoreography => Keys::default(),
    });
    keys.flat_map(Keys::names)
}

/// Whether a requester has the form that `service.lock` generates: `host:pid:<16 hex digits>`.
pub fn is_block(requester: &str) -> bool {
    let parts: Vec<&str> = requester.rsplitn(3, ':').collect();
    let [random, pid, _] = parts.as_slice() else { return false };
    random.len() == 16 && u64::from_str_radix(random, 16).is_ok() && pid.parse::<u32>().is_ok()
}

/// The guard of a lock.
pub fn guard_of(name: &str) -> ResourceId {
    let guard = format!("{GUARD_PREFIX}{}", &Value::from(name).digest()[..32]);
    ResourceId::new(&guard).expect("the name is short")
}

/// Whether a resource is a guard.
pub fn is_guard(resource: &str) -> bool {
    resource.starts_with(GUARD_PREFIX)
}

/// Whether an id is a ticket.
pub fn is_ticket(id: &CoordinationId) -> bool {
    id.as_str().starts_with(TICKET_PREFIX)
}

/// The ticket of a submission. An engine never uses the same time twice.
pub fn ticket_for(id: &CoordinationId, owner: &InstanceId, at: Timestamp) -> CoordinationId {
    let digest = Value::List(vec![id.as_str().into(), owner.as_str().into(), at.0.into()]).digest();
    CoordinationId::new(&format!("{TICKET_PREFIX}{}", &digest[..32])).expect("the id is short")
}

/// The tombstone that revokes a ticket.
pub fn revocation(ticket: CoordinationId) -> CoordinationRequest {
    CoordinationRequest {
        id: ticket,
        kind: CoordinationType::TwoPhaseCommit,
        stores: StoreName::new(WORKFLOWS_STORE).into_iter().collect(),
        operations: Vec::new(),
        timeout: Duration::from_secs(1),
        consistency: ConsistencyLevel::Session,
        metadata: Value::Map(Vec::new()),
        root: None,
    }
}

/// Where in a program a request was submitted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// The locks of the open blocks around it.
    pub locks: Vec<LockId>,
    /// The locks under which its transaction has read. They must last until it has its own.
    pub read_locks: Vec<LockId>,
    /// The locks that its caller holds, each with the name under which it can join that lock.
    pub lenders: BTreeMap<ResourceId, RequesterId>,
    /// The coordination whose step has submitted it.
    pub parent: Option<CoordinationId>,
    /// Why it must not begin, if the caller has asked another lock manager about a lock.
    pub problem: Option<String>,
    /// Whether a projection is waiting for it, so that it must not wait for projections.
    pub is_projection: bool,
    /// Whether its caller holds a lock under its id, apart from the `read_locks`.
    pub is_holder: bool,
    /// Whether the engine has found that it may change a store that accepts no new changes.
    pub is_exempt: bool,
}

impl Origin {
    /// Whether [`Self::take`] would change a request.
    pub fn is_in(request: &CoordinationRequest) -> bool {
        [ORIGIN_KEY, HELD_LOCKS_KEY].iter().any(|key| request.metadata.entry(key).is_some())
    }

    /// Removes the origin from a request's metadata, and records the locks that it has borrowed.
    pub fn take(request: &mut CoordinationRequest) -> Self {
        let Value::Map(notes) = &mut request.metadata else { return Self::default() };
        let index = notes.iter().position(|(key, _)| key == ORIGIN_KEY);
        let note = index.map_or(Value::Null, |index| notes.remove(index).1);
        // Metadata that was copied from an earlier request names the locks of that one's block.
        notes.retain(|(key, _)| key != HELD_LOCKS_KEY);
        let mut held = note.get("borrowed").and_then(Value::as_list).unwrap_or_default().to_vec();
        if let Some(pins @ Value::List(pairs)) = note.get(PINS)
            && !pairs.is_empty()
        {
            held.push(Value::Map(vec![(PINS.into(), pins.clone())]));
        }
        if !held.is_empty() {
            notes.push((HELD_LOCKS_KEY.into(), Value::List(held)));
        }
        let ids = |field| {
            let ids = note.get(field).and_then(Value::as_list).unwrap_or_default();
            ids.iter().filter_map(Value::as_text).map(LockId::from_text).collect()
        };
        let lenders = note.get("lenders").and_then(Value::as_list).unwrap_or_default();
        let parent = note.get("parent").and_then(Value::as_text);
        Self {
            lenders: lenders.iter().filter_map(lender).collect(),
            parent: parent.and_then(|id| CoordinationId::new(id).ok()),
            locks: ids("locks"),
            read_locks: ids("read_locks"),
            problem: note.get("problem").and_then(Value::as_text).map(str::to_owned),
            is_projection: note.get("is_projection") == Some(&Value::Bool(true)),
            is_holder: note.get("is_holder") == Some(&Value::Bool(true)),
            is_exempt: false,
        }
    }

    /// Whether a busy lock may be its caller's own, which it can share.
    pub fn shares_locks(&self) -> bool {
        self.is_holder || !self.read_locks.is_empty() || !self.lenders.is_empty()
    }

    /// The locks on the blocks' guards. A shared block waits only for the exclusive intents.
    pub fn guards(&self) -> Vec<PlannedLock> {
        let guard = |(name, mode, _): (&str, LockMode, u64)| {
            guard_lock(guard_of(name), mode.is_compatible_with(LockMode::Shared))
        };
        let mut guards: Vec<_> = self.locks.iter().filter_map(LockId::parts).map(guard).collect();
        guards.sort_by(|a, b| (&a.resource, a.mode).cmp(&(&b.resource, b.mode)));
        guards.dedup();
        guards
    }

    /// Whether the request keeps its guards after its begin record.
    pub fn keeps_guards(&self, request: &CoordinationRequest) -> bool {
        is_awaited(request.kind, request.consistency, self.is_projection)
    }

    /// Adds the ticket and the guards to the request of a begin record. They are an element of
    /// [`HELD_LOCKS_KEY`], because earlier releases ignore that key when they compare requests.
    pub fn record_in(&self, request: &mut CoordinationRequest, ticket: &CoordinationId) {
        let guards = if self.keeps_guards(request) { self.guards() } else { Vec::new() };
        let entry = |lock: &PlannedLock| {
            let is_shared = Value::Bool(lock.mode == LockMode::IntentShared);
            Value::List(vec![lock.resource.as_str().into(), is_shared])
        };
        let note = Value::Map(vec![
            ("ticket".into(), ticket.as_str().into()),
            ("guards".into(), Value::List(guards.iter().map(entry).collect())),
        ]);
        let held = request.metadata.get(HELD_LOCKS_KEY).and_then(Value::as_list);
        let held = held.unwrap_or_default().iter().cloned().chain([note]).collect();
        if let Value::Map(notes) = &mut request.metadata {
            notes.retain(|(key, _)| key != HELD_LOCKS_KEY);
            notes.push((HELD_LOCKS_KEY.into(), Value::List(held)));
        }
    }
}

fn guard_lock(resource: ResourceId, is_shared: bool) -> PlannedLock {
    let mode = if is_shared { LockMode::IntentShared } else { LockMode::IntentExclusive };
    PlannedLock { resource, mode, participant: usize::MAX }
}

fn recorded<'a>(request: &'a CoordinationRequest, field: &str) -> Option<&'a Value> {
    request.metadata.get(HELD_LOCKS_KEY)?.as_list()?.iter().rev().find_map(|it| it.get(field))
}

fn lender(pair: &Value) -> Option<(ResourceId, RequesterId)> {
    let [resource, name] = pair.as_list()? else { return None };
    ResourceId::new(resource.as_text()?).ok().zip(RequesterId::new(name.as_text()?).ok())
}

/// The locks of blocks that a request uses as its own, each with the requester of its block.
pub fn pins_in(request: &CoordinationRequest) -> Vec<(ResourceId, RequesterId)> {
    let pins = recorded(request, PINS).and_then(Value::as_list).unwrap_or_default();
    pins.iter().filter_map(lender).collect()
}

/// The entry of the metadata through which a hop inherits the pins of its saga.
pub fn origin_of_hop(saga: &CoordinationRequest) -> Option<Entry> {
    let pins = recorded(saga, PINS)?;
    Some((ORIGIN_KEY.into(), Value::Map(vec![(PINS.into(), pins.clone())])))
}

/// The ticket in a begin record.
pub fn ticket_in(request: &CoordinationRequest) -> Option<CoordinationId> {
    CoordinationId::new(recorded(request, "ticket")?.as_text()?).ok().filter(is_ticket)
}

/// The guards that a recorded request holds until it has finished.
pub fn guards_in(request: &CoordinationRequest) -> Vec<PlannedLock> {
    let guard = |entry: &Value| {
        let [name, Value::Bool(is_shared)] = entry.as_list()? else { return None };
        Some(guard_lock(ResourceId::new(name.as_text()?).ok()?, *is_shared))
    };
    let guards = recorded(request, "guards").and_then(Value::as_list).unwrap_or_default();
    guards.iter().filter_map(guard).collect()
}

/// The ids of the tombstones that would reject a begin: those of an erasure and of its ticket.
pub fn tombstones_against(
    request: &CoordinationRequest,
    at: Timestamp,
) -> impl Iterator<Item = CoordinationId> + use<> {
    request.tombstone_ids(at).chain(ticket_in(request))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pins_are_stored_with_their_requesters_and_reach_a_hop() {
        let mut saga = revocation(CoordinationId::new("order").unwrap());
        let mut hop = saga.clone();
        let origin = r#"{"unanimity.origin":{"borrowed":["s/k"],"pins":[["s/k","ann"]]}}"#;
        saga.metadata = serde_json::from_str(origin).unwrap();
        Origin::take(&mut saga);
        let stored = r#"{"unanimity.held_locks":["s/k",{"pins":[["s/k","ann"]]}]}"#;
        assert_eq!(serde_json::to_string(&saga.metadata).unwrap(), stored);
        let ticket = CoordinationId::new(".unanimity/erased/ticket-1").unwrap();
        Origin::default().record_in(&mut saga, &ticket);
        hop.metadata = Value::Map(origin_of_hop(&saga).into_iter().collect());
        Origin::take(&mut hop);
        let pins = [(ResourceId::new("s/k").unwrap(), RequesterId::new("ann").unwrap())];
        assert_eq!([pins_in(&saga), pins_in(&hop)], [pins.clone(), pins]);
        assert_eq!(ticket_in(&saga), Some(ticket));
    }

    #[test]
    fn the_stored_form_has_no_lock_name_and_is_the_same_work() {
        let ticket = CoordinationId::new(".unanimity/erased/ticket-1").unwrap();
        let plain = revocation(CoordinationId::new("order").unwrap());
        let origin = Origin { locks: vec![LockId::from_text("abc:shared:7")], ..Origin::default() };
        let mut request = plain.clone();
        origin.record_in(&mut request, &ticket);
        let stored = concat!(
            r#"{"unanimity.held_locks":[{"ticket":".unanimity/erased/ticket-1","guards":"#,
            r#"[["unanimity.block.ba7816bf8f01cfea414140de5dae2223",true]]}]}"#
        );
        assert_eq!(serde_json::to_string(&request.metadata).unwrap(), stored);
        assert_eq!(guards_in(&request), origin.guards());
        assert!(request.is_same_work(&plain) && ticket.is_tombstone());
        let against: Vec<_> = tombstones_against(&request, Timestamp(0)).skip(1).collect();
        assert_eq!(against, plain.tombstone_ids(Timestamp(0)).chain([ticket]).collect::<Vec<_>>());
    }
}
