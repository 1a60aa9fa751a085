//! Runs the requests that programs write to the outboxes of stores.
//!
//! `participants/outbox.rs` defines the outbox port. A request is accepted once its commit decision
//! is in the journal. It is rejected if it is invalid or its coordination was aborted. After any
//! other result, such as a journal outage, the store resubmits it to the engine. Invariant: the
//! engine owns its stores, so an outbox holds only a weak reference to the engine.

use std::sync::{Arc, Weak};

use crate::base::reply::Reply;
use crate::base::waits::Waits;
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::notes::REFERENCES_KEY;
use crate::model::outcome::{CoordinationResult, OutcomeKind};
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::participants::Participant;
use crate::participants::outbox::{Acceptance, OutboxSink};

use crate::engine::core::{Core, Message};
use crate::engine::error::EngineError;
use crate::engine::{Found, Waiter};

/// Rejections that are caused by this service rather than by the request.
const CAUSED_BY_SERVICE: [&str; 8] = [
    "request.overloaded",
    "request.journal_unavailable",
    "request.unknown_store",
    "request.missing_method",
    "request.no_durable_bus",
    "request.unsupported_type",
    "request.other_lock_manager",
    "store.paused",
];

/// An abort before the begin record that would recur on every retry, because streams only grow.
const FINAL_ABORT: &str = "transaction.aborted.version";

struct Sink(Weak<Core>);

pub(crate) fn open(core: &Arc<Core>, store: &dyn Participant) {
    store.open_outbox(Arc::new(Sink(Arc::downgrade(core))));
}

fn service_gone() -> Acceptance {
    Acceptance::Later("the service has shut down".to_owned())
}

impl OutboxSink for Sink {
    fn stores(&self) -> Option<Vec<StoreName>> {
        let core = self.0.upgrade()?;
        Some(core.ports.stores.iter().map(|(name, ..)| name.clone()).collect())
    }

    fn waits(&self) -> Arc<Waits> {
        self.0.upgrade().map_or_default(|core| Arc::clone(&core.waits))
    }

    fn accept(
        &self,
        mut request: CoordinationRequest,
        written_at: Timestamp,
        reply: Reply<Acceptance>,
    ) {
        let Some(core) = self.0.upgrade() else { return reply.send(service_gone()) };
        for (store, path) in &core.ports.options.closed_stores {
            if request.stores.iter().any(|it| it.as_str() == store) && path.exists() {
                let reason =
                    format!("'{store}' accepts no changes while {} exists", path.display());
                return reply.send(Acceptance::Later(reason));
            }
        }
        // The writer may lack the request's stores, or may have used plain SQL.
        let checked =
            if core.checks_fields_at(written_at) { core.check_new(&request) } else { Ok(false) };
        if checked == Ok(true) {
            request.set_note(REFERENCES_KEY, Some(Value::Bool(true)));
        }
        let request = Arc::new(request);
        let waiter = acceptance_waiter(Arc::downgrade(&core), Arc::clone(&request), reply);
        match checked {
            Ok(_) => core.submit(request, (None, None), waiter, false),
            Err(invalid) => core.reject_fields(request, waiter, &invalid),
        }
    }
}

/// Returns a waiter that accepts or rejects the request based on its first certain result.
fn acceptance_waiter(
    core: Weak<Core>,
    request: Arc<CoordinationRequest>,
    reply: Reply<Acceptance>,
) -> Waiter {
    Reply::new(move |answer: Result<CoordinationResult, EngineError>| {
        let result = match answer {
            Ok(result) => result,
            Err(error) => return reply.send(Acceptance::Later(error.to_string())),
        };
        let id = request.id.clone();
        let outcome = result.outcome.clone();
        let reply = reporting_rejection(Weak::clone(&core), Arc::clone(&request), result, reply);
        let reason = outcome.message.unwrap_or_default();
        let code = outcome.code.as_deref().unwrap_or_default();
        let is_caused_by_service = CAUSED_BY_SERVICE.contains(&code);
        match outcome.kind {
            OutcomeKind::Refused if is_caused_by_service => reply.send(Acceptance::Later(reason)),
            OutcomeKind::Refused => reply.send(Acceptance::Refused(reason)),
            // A parked request is in the journal and appears among the dead letters.
            OutcomeKind::Committed | OutcomeKind::Heuristic => reply.send(Acceptance::Accepted),
            OutcomeKind::Aborted if code == FINAL_ABORT => reply.send(Acceptance::Refused(reason)),
            OutcomeKind::Aborted => defer_or_reject(&core, id, reason, reply),
            OutcomeKind::Unknown => {
                let Some(engine) = core.upgrade() else { return reply.send(service_gone()) };
                let waiter = acceptance_waiter(core, request, reply);
                engine.post(Message::Wait { id, waiter });
            }
        }
    })
}

/// Reports a result once the outbox is told not to submit the request again.
fn reporting_rejection(
    core: Weak<Core>,
    request: Arc<CoordinationRequest>,
    result: CoordinationResult,
    reply: Reply<Acceptance>,
) -> Reply<Acceptance> {
    if !result.is_unreported {
        return reply;
    }
    reply.from_answer(move |acceptance: Acceptance| {
        if let (Acceptance::Refused(_), Some(core)) = (&acceptance, core.upgrade()) {
            core.report_result(Some(&request), &result);
        }
        acceptance
    })
}

/// Rejects a request whose abort is in the journal, because that is final. A request that was
/// aborted before its begin record (because the service closed or its locks were held) may succeed
/// later.
fn defer_or_reject(
    core: &Weak<Core>,
    id: CoordinationId,
    reason: String,
    reply: Reply<Acceptance>,
) {
    let Some(core) = core.upgrade() else { return reply.send(service_gone()) };
    let found = Reply::new(move |found: Result<Option<Found>, EngineError>| {
        reply.send(match found {
            Ok(Some(_)) => Acceptance::Refused(reason),
            Ok(None) => Acceptance::Later(reason),
            Err(error) => Acceptance::Later(error.to_string()),
        });
    });
    core.describe(id, found);
}
