//! Calls a store for consecutive events.
//!
//! Each call is made by the reply to the previous one, in the thread that has responded. A store
//! on a busy event loop would otherwise often wait a whole turn of that loop for each event.
//!
//! Invariant: calls never overlap, and none follows a failure.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::Instant;

use crate::base::failpoint;
use crate::base::reply::Reply;
use crate::model::ids::StoreName;
use crate::model::step::StepAnswer;
use crate::model::stream::StreamEvent;
use crate::participants::{EventCall, Participant};

use super::super::core::Core;

/// The store that receives the events.
pub(super) struct Callee {
    pub(super) core: Weak<Core>,
    pub(super) store: StoreName,
    pub(super) participant: Arc<dyn Participant>,
    pub(super) timeout: Duration,
}

impl Callee {
    /// Calls the store for the first event, and for each following one until a call fails, the
    /// store is paused, the engine stops or `until` has passed. The channel has the responses, and
    /// is closed after the last one.
    pub(super) fn call(
        self: &Arc<Self>,
        events: &[Arc<StreamEvent>],
        attempt: u32,
        until: Instant,
    ) -> UnboundedReceiver<StepAnswer> {
        let (answers, received) = unbounded_channel();
        let events = events.iter().cloned().collect();
        Calls { callee: Arc::clone(self), events, until, answers }.next(attempt);
        received
    }
}

struct Calls {
    callee: Arc<Callee>,
    events: VecDeque<Arc<StreamEvent>>,
    until: Instant,
    answers: UnboundedSender<StepAnswer>,
}

impl Calls {
    fn next(mut self, attempt: u32) {
        let Some(event) = self.events.pop_front() else { return };
        let callee = Arc::clone(&self.callee);
        failpoint::hit("before_apply", callee.store.as_str());
        let call = EventCall {
            event: Arc::clone(&event),
            store: callee.store.clone(),
            attempt,
            timeout: callee.timeout,
        };
        let started_at = callee.core.upgrade().and_then(|core| core.event_started_at());
        let reply = Reply::new(move |answer: StepAnswer| {
            let store = &self.callee.store;
            failpoint::hit("after_apply", store.as_str());
            let core = self.callee.core.upgrade();
            if let (Some(started_at), Some(core)) = (started_at, &core) {
                core.observe_event(&event, store, attempt, started_at, &answer);
            }
            let continues = matches!(answer, StepAnswer::Done { .. })
                && Instant::now() < self.until
                && core.is_some_and(|core| !core.is_stopped() && core.pauses.of(store).is_none());
            if self.answers.send(answer).is_ok() && continues {
                self.next(1);
            }
        });
        callee.participant.apply_event(call, reply);
    }
}
