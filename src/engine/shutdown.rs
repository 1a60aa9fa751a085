//! Closes the engine: refuses new requests, waits for running coordinations, and closes the
//! journal.
//!
//! Invariants: a coordination that does not end in time stays in the journal, and the next process
//! adopts it; stores are closed after the last call to them.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::base::reply::Reply;
use crate::model::request::CoordinationType;

use super::Coordinator;
use super::core::{Core, Message};
use super::drive::EngineState;
use super::error::EngineError;

impl EngineState {
    pub(super) fn close(&mut self, core: &Core, reply: Reply<Result<(), EngineError>>) {
        for key in self.queued_keys() {
            let message = "the service was closed before its turn came".to_owned();
            self.give_up_waiting(core, key, "transaction.aborted.closed", message);
        }
        self.abort_lock_waits(core);
        self.closing = Some(reply);
        self.is_closing = true;
        self.close_when_idle();
    }

    /// Notes whether nothing is running any more. The caller of `close` is answered after the
    /// records of this batch have gone to the journal, because it closes the journal then.
    pub(super) fn close_when_idle(&mut self) {
        if self.closing.is_none() {
            return;
        }
        let is_busy = self.table.entries().any(|entry| {
            let request = entry.machine.request();
            // Projections continue without the coordination that appended the events.
            let is_delivering_events = request.kind == CoordinationType::EventSourcing
                && !entry.machine.awaits_answer()
                && entry.pending_record.is_none();
            // A choreographed saga continues in other processes, and a workflow in the next one.
            let continues_elsewhere = !request.needs_stores_here() || request.is_workflow_run();
            let needs_help = entry.machine.is_parked() || entry.machine.is_held();
            !needs_help && !continues_elsewhere && !is_delivering_events
        });
        self.is_idle = !is_busy;
    }

    /// Answers the caller of `close` if nothing is running any more.
    pub(super) fn answer_close(&mut self) {
        if std::mem::take(&mut self.is_idle)
            && let Some(reply) = self.closing.take()
        {
            reply.send(Ok(()));
        }
    }
}

impl Coordinator {
    /// Refuses new requests, and answers when nothing is running any more. The caller limits the
    /// wait: [`Coordinator::shut_down`] ends the engine in any case.
    pub fn close(&self, reply: Reply<Result<(), EngineError>>) {
        self.core.post(Message::Close(reply));
    }

    /// Ends the engine: the journal writes its queue, waiting callers get [`EngineError::Closed`],
    /// and stores are closed. Blocks.
    pub fn shut_down(&self) {
        self.core.closed.store(true, Ordering::SeqCst);
        // `notify_waiters` would miss a timer that is just about to wait. It would keep the engine
        // and its stores for up to an hour.
        self.core.timer.notify_one();
        // Whoever registers later finds the engine closed.
        self.core.signals.appended.notify_waiters();
        self.core.unsubscribe_from_sagas();
        self.core.ports.journal.close();
        self.core.post(Message::ShutDown);
        self.core.close_own_bus();
        for (_, store, _) in &self.core.ports.stores {
            store.close();
        }
    }

    /// The default limit for a close: less than the 10 seconds after which `docker stop` kills a
    /// process. The next process finishes what is open then.
    pub const CLOSE_WAIT: Duration = Duration::from_secs(8);
}
