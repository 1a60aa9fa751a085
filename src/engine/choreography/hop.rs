//! Executes one hop of a choreographed saga, and finds the message that follows it.
//!
//! An operation is executed as a single-step saga, and compensated as a single-operation eventual
//! coordination. Both are therefore recorded, retried, parked and resumed like any other
//! coordination, and a redelivered slip gets the original outcome. Invariant: the slip reverses
//! direction only once the operation's failure is in the journal.

use std::sync::Arc;

use sha2::{Digest, Sha256};

use crate::base::reply::{Lost, Reply};
use crate::events::BusEvent;
use crate::journal::{JournalError, StoredCoordination};
use crate::model::ids::{CoordinationId, ID_CHARACTERS_MAX, hex};
use crate::model::notes::REFERENCES_KEY;
use crate::model::operation::Operation;
use crate::model::outcome::{CoordinationResult, OutcomeKind, TransactionState};
use crate::model::request::{ConsistencyLevel, CoordinationRequest, CoordinationType, HOP_KEY};
use crate::model::step::Work;
use crate::model::time::Timestamp;
use crate::model::trace::{event_trace, trace_entries};
use crate::model::value::{Entry, Value};
use crate::protocol::choreography::Route;
use crate::protocol::fields::check_for_store;
use crate::protocol::lock_block::origin_of_hop;

use super::slip::{Failure, NO_REASON, Next, RoutingSlip};
use crate::engine::Found;
use crate::engine::core::{Core, Message};
use crate::engine::drive::EngineState;
use crate::engine::error::EngineError;
use crate::engine::planted::Bug;
use crate::engine::table::{Entry as TableEntry, SlotKey};

/// The operation keys that are used only for routing.
const ROUTE_KEYS: [&str; 4] = ["on", "emits", "depends_on", "pivot"];

/// Rejections that the operation did not cause. The bus redelivers the slip.
const BUSY: [&str; 4] = [
    "request.other_lock_manager",
    "request.overloaded",
    "request.journal_unavailable",
    "store.paused",
];

/// The code of a compensation that an operator has abandoned under version 0.4.0.
const ABANDONED: &str = "transaction.resolved";

/// What has become of a hop.
#[expect(clippy::large_enum_variant, reason = "nearly every hop finishes")]
pub(super) enum HopEnd {
    /// The message that follows, and the event that the operation emits before it.
    Finished(Next, Option<BusEvent>),
    /// The slip must be delivered again, for this reason.
    Unfinished(String),
    /// The slip must not be executed.
    Outdated,
}

impl Lost for HopEnd {
    fn lost() -> Self {
        failed("the service was closed")
    }
}

/// A slip that this process is handling.
struct Hop {
    slip: RoutingSlip,
    route: Arc<Route>,
    operation: usize,
    /// The slot of the saga, if the slip has not come from the bus.
    carried_for: Option<SlotKey>,
    reply: Reply<HopEnd>,
}

impl Hop {
    fn operation_id(&self) -> String {
        self.slip.request.operations[self.operation].id.clone()
    }

    fn fail(self, failure: Failure) {
        let next = match self.slip.work {
            Work::Execute => self.slip.failed(failure),
            // Only an operator can abort a compensation, before it has begun.
            Work::Compensate => self.slip.back(),
        };
        self.reply.send(HopEnd::Finished(next, None));
    }
}

fn failed(message: impl std::fmt::Display) -> HopEnd {
    HopEnd::Unfinished(message.to_string())
}

impl Core {
    /// Executes or compensates a slip's operation.
    pub(super) fn start_hop(
        self: &Arc<Self>,
        (slip, route): (RoutingSlip, Arc<Route>),
        carried_for: Option<SlotKey>,
        reply: Reply<HopEnd>,
    ) {
        let operation = match slip.operation(&route) {
            Ok(operation) => operation,
            Err(message) => return reply.send(failed(message)),
        };
        if slip.skips(operation) {
            return reply.send(HopEnd::Finished(slip.back(), None));
        }
        let can_compensate = |operation: &Operation| self.can_compensate(operation);
        let request = match hop_request(&slip, operation, can_compensate) {
            Ok(request) => Arc::new(request),
            Err(message) => return reply.send(failed(message)),
        };
        let step = id_of_hop(&slip.request.id, operation, Work::Execute, slip.hashes_hop_ids);
        let step = step.ok().filter(|_| slip.work == Work::Compensate);
        let hop = Hop { slip, route, operation, carried_for, reply };
        let submit = self.reply(move |core, request: Result<_, EngineError>| match request {
            Ok(request) => core.submit_unless_outdated(hop, request),
            Err(error) => hop.reply.send(failed(error)),
        });
        self.inherit_stores(request, step, submit);
    }

    /// A slip may have outlasted its saga, and then no hop's id would show that it has run. If the
    /// id has been reused, it would also change the data of the later saga.
    fn submit_unless_outdated(&self, hop: Hop, request: Arc<CoordinationRequest>) {
        let most = self.unseen_max();
        let is_old = |at: Timestamp| most.is_some_and(|most| self.clock.now().since(at) > most);
        let is_in_question =
            |at: &Timestamp| self.has_all_hops() && (hop.carried_for.is_none() || is_old(*at));
        let Some(began_at) = hop.slip.began_at.filter(is_in_question) else {
            return self.submit_hop(hop, request);
        };
        let (saga, is_old) = (hop.slip.request.id.clone(), is_old(began_at));
        let is_outdated = move |saga: Option<&StoredCoordination>| {
            let is_open = saga.is_some_and(|it| it.completed_at.is_none());
            // A recent saga that the journal has lost still runs to its end.
            saga.is_some_and(|it| it.created_at > began_at) || (is_old && !is_open)
        };
        let reply = self.reply(move |core, found: Result<Vec<_>, JournalError>| match found {
            Ok(found) if is_outdated(found.first()) => hop.reply.send(HopEnd::Outdated),
            Ok(_) => core.submit_hop(hop, request),
            Err(error) => hop.reply.send(failed(error)),
        });
        self.ports.journal.find_states(vec![saga], reply);
    }

    fn submit_hop(&self, hop: Hop, request: Arc<CoordinationRequest>) {
        // The service that has accepted the saga may lack this store.
        let (slip, stores) = (&hop.slip, &self.ports.options.store_fields);
        if slip.work == Work::Execute
            && slip.began_at.is_some_and(|at| self.checks_fields_at(at))
            && let Err(invalid) =
                check_for_store(slip.request.kind, &slip.request.operations[hop.operation], stores)
        {
            let id = request.id.clone();
            let waiter = self.reply(move |core, result| core.hop_answered(hop, id, result));
            return self.reject_fields(request, waiter, &invalid);
        }
        self.post_work(move |state, core| {
            let RoutingSlip { request: saga, began_at, .. } = &hop.slip;
            // It would take the ids of the new saga's hops, and block its slips.
            let is_replaced = core.has_all_hops() && state.is_other_saga(&saga.id, *began_at);
            // The next owner sends its own slip, unless the journal has lost the saga.
            let has_left = hop.carried_for.is_some_and(|key| state.table.get(key).is_none());
            if is_replaced || has_left {
                return hop.reply.send(HopEnd::Outdated);
            }
            let id = request.id.clone();
            let waiter = core.reply(move |core, result| core.hop_answered(hop, id, result));
            core.submit(request, (None, None), waiter, false);
        });
    }

    /// Handles the initial response of the hop's coordination or, after waiting for it, the final
    /// outcome.
    fn hop_answered(
        self: &Arc<Self>,
        hop: Hop,
        id: CoordinationId,
        result: Result<CoordinationResult, EngineError>,
    ) {
        let outcome = match result {
            Ok(result) => result.outcome,
            Err(error) => return hop.reply.send(failed(error)),
        };
        let is_busy = outcome.code.as_deref().is_some_and(|code| BUSY.contains(&code));
        match (outcome.kind, outcome.state) {
            (OutcomeKind::Refused, _) if is_busy => {
                hop.reply.send(failed(outcome.message.unwrap_or_default()));
            }
            (OutcomeKind::Committed, TransactionState::Committed) => self.hop_done(hop, id),
            (OutcomeKind::Heuristic, _)
                if hop.slip.work == Work::Compensate
                    && outcome.code.as_deref() == Some(ABANDONED) =>
            {
                self.hop_done(hop, id);
            }
            (OutcomeKind::Aborted, TransactionState::Aborted) => {
                self.hop_aborted(hop, id, outcome.message.unwrap_or_default());
            }
            // An invalid operation would fail on every attempt.
            (OutcomeKind::Refused, _) if hop.slip.work == Work::Execute => {
                let operation = hop.operation_id();
                let cause = outcome.failure();
                let message = outcome.message.unwrap_or_else(|| NO_REASON.to_owned());
                hop.fail(Failure { operation, message, traceback: None, cause });
            }
            // The bus redelivers the slip, which continues once an operator has redriven the parked
            // operation.
            (OutcomeKind::Heuristic | OutcomeKind::Refused, _) => {
                hop.reply.send(failed(outcome.message.unwrap_or_default()));
            }
            _ => {
                let same = id.clone();
                let waiter = self.reply(move |core, result| core.hop_answered(hop, same, result));
                self.post(Message::Wait { id, waiter });
            }
        }
    }

    /// The slip reverses direction only if the failed coordination is in the journal. A
    /// coordination that could not start because another holds its locks may succeed when the slip
    /// is redelivered, and another delivery may already have started it under the same id.
    fn hop_aborted(self: &Arc<Self>, hop: Hop, id: CoordinationId, message: String) {
        let reply = self.reply(move |_, found: Result<Option<Found>, _>| match found {
            Ok(Some(Found { stored, .. }))
                if stored.state == TransactionState::Aborted
                    || Bug::HopTurnsBackEarly.is_planted() =>
            {
                let failure = Failure::of(hop.operation_id(), &stored);
                hop.fail(failure);
            }
            Ok(_) => hop.reply.send(failed(message)),
            Err(error) => hop.reply.send(failed(error)),
        });
        self.describe(id, reply);
    }

    fn hop_done(self: &Arc<Self>, hop: Hop, id: CoordinationId) {
        if hop.slip.work == Work::Compensate {
            return hop.reply.send(HopEnd::Finished(hop.slip.back(), None));
        }
        let reply = self.reply(move |_, found: Result<Option<Value>, EngineError>| {
            let result = match found {
                Ok(result) => result.unwrap_or_default(),
                Err(error) => return hop.reply.send(failed(error)),
            };
            let operation = hop.operation_id();
            let event = emitted(&hop.slip, &hop.route, hop.operation, &result);
            let next = hop.slip.done(&hop.route, &operation, result);
            hop.reply.send(HopEnd::Finished(next, Some(event)));
        });
        self.post_request(reply, move |state, core, reply| match state.hop_results.get(&id) {
            Some(result) => reply.send(Ok(Some(result.clone()))),
            None => {
                let result_of = |found: Result<Option<Found>, EngineError>| {
                    Ok(found?.and_then(|it| it.stored.steps.into_iter().next()?.result))
                };
                state.find(core, &id, reply.from_answer(result_of));
            }
        });
    }
}

impl EngineState {
    /// Keeps the result of a hop that has just responded, until its slips have taken it.
    pub(crate) fn keep_hop_result(&mut self, core: &Core, key: SlotKey) {
        let is_hop = |entry: &&TableEntry| entry.machine.request().root.is_some();
        let Some(entry) = self.table.get(key).filter(is_hop) else { return };
        let step = entry.machine.view().steps.into_iter().next();
        let id = entry.id().clone();
        self.hop_results.insert(id.clone(), step.and_then(|it| it.result).unwrap_or_default());
        // The responses have already queued their work.
        core.post_work(move |state, _| drop(state.hop_results.remove(&id)));
    }
}

/// The event that the operation emits, for other subscribers.
pub(super) fn emitted(slip: &RoutingSlip, route: &Route, index: usize, result: &Value) -> BusEvent {
    let kind = route.event_of(index).to_owned();
    let id = &slip.request.id;
    let mut entries = vec![
        ("type".into(), kind.as_str().into()),
        ("coordination_id".into(), id.as_str().into()),
        ("operation_id".into(), slip.request.operations[index].id.as_str().into()),
        ("result".into(), result.clone()),
    ];
    entries.extend(event_trace(&slip.request.metadata));
    // Use the operation's index, because its name may contain the separator.
    let event_id = slip.message_id(format_args!("{index}/emitted"));
    BusEvent { id: event_id, kind, stream: id.to_string(), body: Value::Map(entries) }
}

/// The key in a hop's metadata that says the store can compensate the operation itself.
const COMPENSATED_BY_STORE: &str = "is_undoing_left";

/// Whether the saga delegates an operation's compensation to its store.
fn is_compensated_by_store(operation: &Operation) -> bool {
    operation.body.get("compensation") == Some(&Value::Bool(true))
}

/// Returns a hop's operation with the saga's `compensation` key restored, if the saga delegates
/// compensation to the store. The hop's own operation omits the key, which stores treat the same
/// way.
pub(crate) fn operation_with_compensation(
    request: &CoordinationRequest,
    operation: &Operation,
) -> Option<Operation> {
    request.metadata.get(HOP_KEY)?.get(COMPENSATED_BY_STORE)?;
    let Value::Map(mut body) = operation.body.clone() else { return None };
    body.push(("compensation".into(), Value::Bool(true)));
    Some(Operation { body: Value::Map(body), ..operation.clone() })
}

/// The id of a hop's coordination. It combines the saga's id, the hop and a hash, so that it cannot
/// collide with a user's coordination.
fn hop_id(saga: &CoordinationId, hop: &str, has_hash: bool) -> Result<CoordinationId, String> {
    let mut tail = hop.to_owned();
    if has_hash {
        let digest = Sha256::digest(format!("{saga}\0{hop}").as_bytes());
        tail.push('~');
        tail.push_str(&hex(&digest[..8]));
    }
    let room = ID_CHARACTERS_MAX - tail.len();
    // The hash keeps a truncated id unique.
    let prefix: String =
        saga.as_str().chars().take(if has_hash { room } else { usize::MAX }).collect();
    CoordinationId::new(&format!("{prefix}{tail}")).map_err(|error| error.to_string())
}

/// The id of the hop that executes or compensates the operation with this index.
pub(super) fn id_of_hop(
    saga: &CoordinationId,
    operation: usize,
    work: Work,
    has_hash: bool,
) -> Result<CoordinationId, String> {
    let suffix = if work == Work::Compensate { "~undo" } else { "" };
    hop_id(saga, &format!("~{operation}{suffix}"), has_hash)
}

/// Builds the request for the hop's coordination in this process's journal.
pub(super) fn hop_request(
    slip: &RoutingSlip,
    operation: usize,
    can_compensate: impl Fn(&Operation) -> bool,
) -> Result<CoordinationRequest, String> {
    let saga = &slip.request;
    let hop = &saga.operations[operation];
    let Value::Map(keys) = &hop.body else {
        return Err(format!(
            "the saga's message on the event bus is damaged: operation '{}' has no fields; abort \
             the saga, and start it again",
            hop.id
        ));
    };
    let mut body: Vec<Entry> = keys
        .iter()
        .filter(|(key, _)| !ROUTE_KEYS.contains(&key.as_str()) && key != "operation_id")
        .filter(|(key, _)| !(key == "compensation" && is_compensated_by_store(hop)))
        .cloned()
        .collect();
    body.push(("operation_id".into(), hop.id.as_str().into()));
    let is_compensation = slip.work == Work::Compensate;
    let id = id_of_hop(&saga.id, operation, slip.work, slip.hashes_hop_ids);
    let mut notes = vec![
        ("coordination_id".into(), saga.id.as_str().into()),
        ("results".into(), Value::Map(slip.results.clone())),
    ];
    let operation = Operation { body: Value::Map(body), ..hop.clone() };
    // A store that lists the operation as compensable does not need the key.
    if is_compensated_by_store(hop) && !is_compensation && !can_compensate(&operation) {
        notes.push((COMPENSATED_BY_STORE.into(), Value::Bool(true)));
    }
    // The hop continues the saga's trace.
    let trace = trace_entries(&saga.metadata).cloned();
    let references =
        saga.metadata.get(REFERENCES_KEY).map(|it| (REFERENCES_KEY.into(), it.clone()));
    let inherited = trace.chain(references).chain(origin_of_hop(saga));
    let metadata = inherited.chain([(HOP_KEY.into(), Value::Map(notes))]).collect();
    Ok(CoordinationRequest {
        id: id?,
        kind: match slip.work {
            Work::Execute => CoordinationType::SagaOrchestration,
            Work::Compensate => CoordinationType::EventualConsistency,
        },
        stores: vec![hop.store.clone()],
        operations: vec![operation],
        timeout: saga.timeout,
        // The slip continues only once the compensation has finished.
        consistency: match saga.consistency {
            ConsistencyLevel::Eventual if is_compensation => ConsistencyLevel::Session,
            level => level,
        },
        metadata: Value::Map(metadata),
        root: Some(saga.id.clone()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_user_and_no_other_saga_has_the_id_of_a_hop() {
        let saga = |name: &str| CoordinationId::new(name).unwrap();
        let id = |name: &str, hop: &str| hop_id(&saga(name), hop, true).unwrap();
        assert!(id("order-1", "~1").as_str().starts_with("order-1~1~"));
        assert_ne!(id("order-1", "~1"), saga("order-1~1"));
        assert_ne!(id("a~1", "~0"), id("a", "~1~0"));
        let (long, other) = ("o".repeat(128), format!("{}x", "o".repeat(127)));
        assert_ne!(id(&long, "~1~undo"), id(&other, "~1~undo"));
        // A slip of version 0.1.0 finds the hops that were made before the update.
        assert_eq!(hop_id(&saga("order-1"), "~1", false).unwrap(), saga("order-1~1"));
    }
}
