//! Publishes the events of requests. Counters, collectors and alert rules all count these events.
//!
//! A coordination's state machine supplies its events. A request that never became a coordination
//! is reported when its result is final: for a caller immediately, and for an outbox only if the
//! row is not submitted again. Invariant: a request that receives an earlier request's result is
//! not reported again.

use std::sync::Arc;
use std::time::Duration;

use crate::model::event::CoordinationEvent;
use crate::model::outcome::{CoordinationResult, OutcomeKind};
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;

use crate::engine::Waiter;
use crate::engine::core::Core;
use crate::engine::error::EngineError;

impl Core {
    pub(crate) fn publish(&self, event: CoordinationEvent, request: Option<&CoordinationRequest>) {
        if let Some(bus) = &self.ports.bus {
            bus.emit(event, request);
        }
    }

    /// Wraps a caller's waiter, so that the result is reported even if the caller has left.
    pub(crate) fn reporting(&self, request: &Arc<CoordinationRequest>, waiter: Waiter) -> Waiter {
        let this = self.this.clone();
        let request = Arc::clone(request);
        waiter.from_answer(move |answer: Result<CoordinationResult, EngineError>| {
            if let Ok(result) = &answer
                && let Some(core) = this.upgrade()
            {
                core.report_result(Some(&request), result);
            }
            answer
        })
    }

    /// Publishes a final result that has no events yet. A malformed request is `None`.
    pub(crate) fn report_result(
        &self,
        request: Option<&CoordinationRequest>,
        result: &CoordinationResult,
    ) {
        if !result.is_unreported {
            return;
        }
        if let Some(request) = request {
            self.note_refusal(request, result);
        }
        let outcome = &result.outcome;
        let now = self.clock.now();
        let Some(aborted) = request.filter(|_| outcome.kind != OutcomeKind::Refused) else {
            return self.publish(CoordinationEvent::rejected(&result.id, outcome, now), request);
        };
        let duration = Duration::from_millis(result.duration_ms);
        let began_at = Timestamp(now.0 - i64::try_from(duration.as_micros()).unwrap_or_default());
        // Consumers subtract completions from starts.
        self.publish(CoordinationEvent::started(aborted, began_at), request);
        self.publish(CoordinationEvent::completed(aborted, outcome, duration), request);
    }
}
