//! Closes the engine in three stages.
//!
//! 1. [`Coordinator::close`] rejects new requests, and lets running coordinations continue.
//! 2. [`Coordinator::stop`] starts no more calls, except for the requests of running attempts, and
//!    hands over each coordination that has no call in flight.
//! 3. [`Coordinator::shut_down`] closes the journal, and gives up the locks and the stores.
//!
//! Invariants: a coordination that does not finish in time stays in the journal, and the next
//! process adopts it. A call that fails after the second stage has no outcome, as in a crash.

use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::time::Duration;

use crate::model::outcome::Acknowledgement;
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::step::{StepAnswer, TransientCause};
use crate::protocol::workflow::RunInput;
use crate::protocol::{Effect, Input};

use super::Coordinator;
use super::core::{Core, Message};
use super::departure::Handover;
use super::drive::EngineState;
use super::error::{EngineError, EngineReply};
use super::progress::Standing;
use super::recovery::followers::Follower;
use super::table::{Entry, SlotKey, unknown_outcome};

impl Core {
    /// Whether a step that is being drained may be waiting for this request.
    pub(crate) fn is_drained(&self, entry: &Entry) -> bool {
        entry.is_nested && self.attempts_running() > 0
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::SeqCst)
    }

    /// Whether this coordination is left to the next process.
    fn gives_up(&self, entry: &Entry) -> bool {
        self.is_stopped()
            && (!entry.is_nested || entry.attachment.as_ref().is_some_and(|it| it.is_gone()))
    }
}

impl Entry {
    /// Whether it waits for an operator, or for another process.
    fn needs_help(&self) -> bool {
        self.machine.is_parked() || self.machine.is_held() || self.is_foreign
    }

    /// Whether the closing service keeps running this saga's hops, and waits for its end.
    fn drains_hops(&self) -> bool {
        self.has_local_hops || !self.waiters.is_empty()
    }
}

impl EngineState {
    /// Whether a request is a hop of a saga that is being drained.
    pub(crate) fn is_drained_hop(&self, request: &CoordinationRequest) -> bool {
        let saga = request.root.as_ref().and_then(|id| self.table.get(self.table.recorded(id)?));
        !self.is_stopped && saga.is_some_and(Entry::drains_hops)
    }

    /// Counts a call to a store. Returns false instead if it must not be made.
    pub(crate) fn call_starts(&mut self, core: &Core, key: SlotKey, effect: &Effect) -> bool {
        let Some(entry) = self.table.get_mut(key) else { return false };
        if !core.gives_up(entry) {
            entry.progress.call_started();
            return true;
        }
        if let Effect::Execute { step, work, attempt, .. } = *effect {
            // Its intent is on disk, so the next process would assume that it may have run.
            let message = "not called, because the service was closed".to_owned();
            let answer =
                StepAnswer::Transient { message: message.into(), cause: TransientCause::Paused };
            entry.progress.call_started();
            core.post_input(key, Input::StepAnswered { step, work, attempt, answer });
        }
        false
    }

    /// Counts the end of a call, if this input is one. Returns whether the machine may receive it.
    pub(crate) fn call_ends(&mut self, core: &Core, key: SlotKey, input: &Input) -> bool {
        let is_certain = match input {
            Input::StepAnswered { answer, .. } => matches!(
                answer.plain(),
                StepAnswer::Done { .. }
                    | StepAnswer::Failed { retryable: false, .. }
                    | StepAnswer::Transient { cause: TransientCause::Paused, .. }
            ),
            Input::Acknowledged { answer, .. } => matches!(answer, Acknowledgement::Done),
            Input::Voted { .. } => false,
            _ => return true,
        };
        let Some(entry) = self.table.get_mut(key) else { return true };
        entry.progress.call_ended();
        is_certain || !core.gives_up(entry)
    }

    pub(crate) fn close(&mut self, core: &Core, reply: EngineReply<()>) {
        for key in self.queued_keys() {
            if self.table.get(key).is_some_and(|entry| core.is_drained(entry)) {
                continue;
            }
            let message = "the service was closed while the request was queued".to_owned();
            self.abort_queued(core, key, "transaction.aborted.closed", message);
        }
        self.abort_lock_waits(core);
        let has_local_hops = |entry: &Entry| {
            let request = entry.machine.request();
            !request.needs_stores_here()
                && request.stores.iter().all(|store| core.ports.store(store).is_some())
        };
        for key in self.table.keys_where(has_local_hops) {
            if let Some(entry) = self.table.get_mut(key) {
                entry.has_local_hops = true;
            }
        }
        let is_working = self.table.entries().any(|entry| !entry.machine.is_quiet());
        if !core.is_closing.swap(true, Ordering::SeqCst) && is_working {
            core.register();
        }
        self.step_all_runs(core, &RunInput::Closing);
        self.closing = Some(reply);
        self.is_closing = true;
        self.close_when_idle();
    }

    /// Lets other processes continue what does not have to wait for the steps that are running.
    pub(crate) fn release_idle_work(&mut self, core: &Core) {
        if self.is_closing {
            let stuck = self.table.entries().filter(|entry| entry.needs_help());
            let sagas =
                stuck.filter_map(|it| self.table.slot_of(it.machine.request().root.as_ref()?));
            for key in sagas.collect::<Vec<_>>() {
                if let Some(saga) = self.table.get_mut(key) {
                    saga.has_stuck_hop = true;
                }
            }
        }
        let is_due = core.is_stopped() || self.is_closing && core.attempts_running() > 0;
        if is_due && core.shares_runs() {
            self.hand_over_all(core, Handover::Voluntary, |entry| entry.machine.run().is_some());
        }
        if core.is_stopped() {
            let is_chosen = |entry: &Entry| entry.machine.run().is_none() && core.gives_up(entry);
            self.hand_over_all(core, Handover::Voluntary, is_chosen);
        }
    }

    /// Records whether the engine is idle. The response to `close` is sent only after this batch's
    /// records have gone to the journal, because the caller then closes the journal.
    pub(crate) fn close_when_idle(&mut self) {
        if self.closing.is_none() {
            return;
        }
        let is_busy = self.table.entries().any(|entry| {
            if entry.machine.run().is_some() {
                // A run resumes in the next process, so only its running calls are awaited.
                return !entry.machine.is_quiet() || entry.progress.is_waiting();
            }
            if self.is_stopped {
                return entry.progress.is_waiting();
            }
            let request = entry.machine.request();
            // Projections continue independently of the coordination that appended the events.
            let is_delivering_events = request.kind == CoordinationType::EventSourcing
                && !entry.machine.awaits_response()
                && !entry.progress.is_waiting();
            // A choreographed saga continues in other processes.
            let continues_elsewhere =
                !request.needs_stores_here() && (!entry.drains_hops() || entry.has_stuck_hop);
            !entry.needs_help() && !continues_elsewhere && !is_delivering_events
        });
        self.is_idle = !is_busy && !self.senders.is_waiting();
    }

    /// Tells the callers of work that has begun that another service finishes it.
    fn respond_to_unfinished(&mut self, core: &Core) {
        let mut callers = self.followers.take_submitters();
        for key in self.table.keys_where(|it| it.progress.standing() != Standing::Waiting) {
            let Some(entry) = self.table.get_mut(key) else { continue };
            if !entry.is_recorded() {
                // The journal may never get it, so the start of a run must not seem accepted.
                entry.respond_in_doubt(core);
            }
            callers.extend(Follower::of_entry(entry));
        }
        let message = "in doubt: the service was closed before this request had finished; a \
            service with the same journal finishes it; call wait_for() there for the outcome";
        let outcome = unknown_outcome("transaction.under_way", message);
        for Follower { waiter, submitted, .. } in callers {
            let result = submitted.map(|(it, began)| core.result_of(&it, outcome.clone(), began));
            waiter.send(result.ok_or(EngineError::Closed));
        }
    }

    /// Responds to the caller of `close` if the engine is idle.
    pub(crate) fn respond_to_close(&mut self, core: &Core) {
        if std::mem::take(&mut self.is_idle)
            && core.unsent_rejections.load(Ordering::SeqCst) == 0
            && let Some(reply) = self.closing.take()
        {
            reply.send(Ok(()));
        }
    }
}

impl Coordinator {
    /// Rejects new requests and responds once the engine is idle. The caller must limit the wait,
    /// and [`Coordinator::shut_down`] stops the engine regardless. After [`Coordinator::stop`], it
    /// waits only for the journal to record the last outcomes.
    pub fn close(&self, reply: EngineReply<()>) {
        self.core.post(Message::Close(reply));
    }

    /// Starts no more calls, and ends the wait of [`Coordinator::close`].
    pub fn stop(&self) {
        self.core.unsubscribe_from_sagas();
        if !self.core.is_stopped.swap(true, Ordering::SeqCst) {
            self.core.post_work(|state, _| {
                state.is_stopped = true;
                if let Some(reply) = state.closing.take() {
                    reply.send(Ok(()));
                }
            });
        }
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
        self.core.signals.wake_all();
        self.stop();
    }

    /// Stops the engine: the journal flushes its queue, waiting callers receive an unknown outcome
    /// or [`EngineError::Closed`], and the stores are closed. This call blocks.
    pub fn shut_down(&self) {
        self.shut_down_without_stores();
        for (_, store, _) in &self.core.ports.stores {
            store.close();
        }
    }

    /// Like [`Self::shut_down`], for a caller that shares the stores, and closes them itself.
    pub fn shut_down_without_stores(&self) {
        self.halt();
        self.core.signals.unsaved.wait();
        if self.core.ports.journal.instance_outlives_close() {
            // Another service may keep the instance alive, so nobody would adopt its work.
            let (sender, handed_over) = mpsc::channel::<()>();
            self.core.post_work(move |state, core| {
                state.hand_over_all(core, Handover::Final, |_| true);
                state.flush(core);
                drop(sender);
            });
            if handed_over.recv_timeout(Self::CLOSE_WAIT) == Err(mpsc::RecvTimeoutError::Timeout) {
                tracing::warn!(
                    "could not hand over the open work; other nodes take it over once every \
                     service on this node has closed"
                );
            }
        }
        self.core.deregister();
        self.core.board.close(&*self.core.ports.journal);
        self.core.ports.journal.close();
        self.core.post_work(|state, core| {
            state.release_at_shutdown(core);
            state.respond_to_unfinished(core);
            state.fail_callers(&EngineError::Closed);
        });
        self.core.close_own_bus();
    }

    /// The default timeout for closing. It is shorter than the 10 seconds after which `docker stop`
    /// kills a process. The next process finishes any coordinations that are still open.
    pub const CLOSE_WAIT: Duration = Duration::from_secs(8);
}
