//! Closes the engine: rejects new requests, waits for running coordinations, and closes the
//! journal.
//!
//! Invariants: a coordination that does not finish in time stays in the journal, and the next
//! process adopts it. While steps are being drained, all other runs are handed over. Stores are
//! closed after the last call to them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::base::reply::Reply;
use crate::model::request::CoordinationType;
use crate::participants::Participant;
use crate::protocol::workflow::RunInput;

use super::Coordinator;
use super::core::{Core, Message};
use super::drive::EngineState;
use super::error::EngineError;
use super::table::Entry;

impl Core {
    /// Whether a step that is being drained may be waiting for this request.
    pub(super) fn is_drained(&self, entry: &Entry) -> bool {
        entry.is_nested && self.attempts_running() > 0
    }
}

impl EngineState {
    pub(super) fn close(&mut self, core: &Core, reply: Reply<Result<(), EngineError>>) {
        for key in self.queued_keys() {
            if self.table.get(key).is_some_and(|entry| core.is_drained(entry)) {
                continue;
            }
            let message = "the service was closed while the request was queued".to_owned();
            self.abort_queued(core, key, "transaction.aborted.closed", message);
        }
        self.abort_lock_waits(core);
        if !core.is_closing.swap(true, Ordering::SeqCst) && core.attempts_running() > 0 {
            core.register();
        }
        self.step_all_runs(core, &RunInput::Closing);
        self.closing = Some(reply);
        self.is_closing = true;
        self.close_when_idle();
    }

    /// Lets other processes continue what does not have to wait for the steps that are running.
    pub(super) fn release_idle_runs(&mut self, core: &Core) {
        if self.is_closing && core.attempts_running() > 0 && core.shares_runs() {
            self.hand_over_runs(core, |_| true);
        }
    }

    /// Records whether the engine is idle. The response to `close` is sent only after this batch's
    /// records have gone to the journal, because the caller then closes the journal.
    pub(super) fn close_when_idle(&mut self) {
        if self.closing.is_none() {
            return;
        }
        let is_busy = self.table.entries().any(|entry| {
            if entry.machine.run().is_some() {
                // A run resumes in the next process, so only its running calls are awaited.
                return !entry.machine.is_quiet() || entry.pending_record.is_some();
            }
            let request = entry.machine.request();
            // Projections continue independently of the coordination that appended the events.
            let is_delivering_events = request.kind == CoordinationType::EventSourcing
                && !entry.machine.awaits_response()
                && entry.pending_record.is_none();
            // A choreographed saga continues in other processes.
            let continues_elsewhere = !request.needs_stores_here();
            let needs_help =
                entry.machine.is_parked() || entry.machine.is_held() || entry.is_foreign;
            !needs_help && !continues_elsewhere && !is_delivering_events
        });
        self.is_idle = !is_busy && !self.senders.is_waiting();
    }

    /// Responds to the caller of `close` if the engine is idle.
    pub(super) fn respond_to_close(&mut self) {
        if std::mem::take(&mut self.is_idle)
            && let Some(reply) = self.closing.take()
        {
            reply.send(Ok(()));
        }
    }
}

impl Coordinator {
    /// Rejects new requests and responds once the engine is idle. The caller must limit the wait,
    /// and [`Coordinator::shut_down`] stops the engine regardless.
    pub fn close(&self, reply: Reply<Result<(), EngineError>>) {
        self.core.post(Message::Close(reply));
    }

    /// The number of attempts of steps that have not ended. Shutting down would release their runs.
    pub fn attempts_running(&self) -> usize {
        self.core.attempts_running()
    }

    /// Stops the engine's timers and tasks. The journal stays open, so that no other process takes
    /// over its coordinations.
    pub fn halt(&self) {
        self.core.closed.store(true, Ordering::SeqCst);
        // `notify_waiters` would miss a timer task that is just about to wait, which would keep the
        // engine and its stores alive for up to an hour.
        self.core.timer.notify_one();
        self.core.attendance.wanted.notify_one();
        // A task that registers later sees that the engine is closed.
        self.core.signals.appended.notify_waiters();
        self.core.unsubscribe_from_sagas();
    }

    /// Stops the engine: the journal flushes its queue, waiting callers receive
    /// [`EngineError::Closed`], and the stores are closed. This call blocks.
    pub fn shut_down(&self) {
        self.shut_down_beside(&[]);
    }

    /// Like [`Self::shut_down`], but leaves the stores open that one of these engines still uses.
    pub fn shut_down_beside(&self, others: &[&Self]) {
        self.halt();
        self.core.deregister();
        self.core.ports.journal.close();
        self.core.post_work(|state, core| {
            state.release_at_shutdown(core);
            state.fail_callers(&EngineError::Closed);
        });
        self.core.close_own_bus();
        for (_, store, _) in &self.core.ports.stores {
            if !others.iter().any(|other| other.uses(store)) {
                store.close();
            }
        }
    }

    fn uses(&self, store: &Arc<dyn Participant>) -> bool {
        !self.core.closed.load(Ordering::SeqCst)
            && self.core.ports.stores.iter().any(|(_, own, _)| Arc::ptr_eq(own, store))
    }

    /// The default timeout for closing. It is shorter than the 10 seconds after which `docker stop`
    /// kills a process. The next process finishes any coordinations that are still open.
    pub const CLOSE_WAIT: Duration = Duration::from_secs(8);
}
