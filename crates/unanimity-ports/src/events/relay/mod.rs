//! Dispatches one group's events to its handlers in this process. Every bus uses it.
//!
//! A bus offers events in order. The relay calls the handlers, with at most one event in flight per
//! stream and a limit on the total. It retries with back-off, times out slow attempts, and reports
//! each result to the bus ([`Settle`]). It persists nothing, since the bus still has the events
//! after a crash. `streams` and `consumers` hold its state, and this file has the lock and the
//! timer.
//!
//! Invariants: each offered event is either settled or returned by [`Relay::stop`]; a stream
//! resumes when its [`ResumeGuard`] is dropped; handlers and buses are called without the lock;
//! only one thread dispatches at a time and others leave their work to it, so handlers that respond
//! synchronously do not grow the stack.

mod consumers;
#[cfg(test)]
mod relay_test;
mod streams;

use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::{BusEvent, Handled};
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::protocol::retry::Backoff;

pub use consumers::{Consumer, ConsumerId};
use streams::{Attempt, AttemptResult, Outcome, Streams};

/// The delays between attempts. Each relay uses its own seed.
pub const BACKOFF: Backoff =
    Backoff { base: Duration::from_millis(100), cap: Duration::from_secs(30), seed: 0 };

/// An event in a relay, with the data that the bus needs to settle it.
#[derive(Debug)]
pub struct Offer<T> {
    /// The event.
    pub event: Arc<BusEvent>,
    /// How many times it has been delivered so far.
    pub attempts: u32,
    /// Data that belongs to the bus, such as a message to acknowledge.
    pub ticket: T,
}

/// Receives the results of a bus's events. Implementations must not block, and may be called from
/// any thread.
pub trait Settle<T: Send + 'static>: Send + Sync {
    /// The event was handled. The stream resumes when `next` is dropped.
    fn done(&self, offer: Offer<T>, next: ResumeGuard<T>);

    /// The event has exhausted its attempts, and `message` is the last error. The stream resumes
    /// when `next` is dropped.
    fn park(&self, offer: Offer<T>, message: String, next: ResumeGuard<T>);

    /// An attempt failed, and the next one is due after `delay`. If the offer is returned, it waits
    /// in the relay and blocks its stream. Otherwise, the bus must offer the event again, and the
    /// stream resumes immediately.
    fn failed(&self, offer: Offer<T>, message: &str, delay: Duration) -> Option<Offer<T>> {
        let _ = (message, delay);
        Some(offer)
    }
}

/// Resumes a stream when dropped. Until then, its event counts as in flight.
pub struct ResumeGuard<T: Send + 'static> {
    shared: Arc<SharedRelay<T>>,
    stream: Arc<str>,
}

impl<T: Send + 'static> Drop for ResumeGuard<T> {
    fn drop(&mut self) {
        self.shared.state().streams.settled(&self.stream);
        self.shared.dispatch();
    }
}

/// Dispatches events to handlers. Clones share the same relay.
pub struct Relay<T: Send + 'static> {
    shared: Arc<SharedRelay<T>>,
}

impl<T: Send + 'static> Clone for Relay<T> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared) }
    }
}

type OnStopped<T> = Box<dyn FnOnce(Vec<Offer<T>>) + Send>;
type OnLeft = Box<dyn FnOnce() + Send>;

struct RelayState<T> {
    streams: Streams<T>,
    /// Whether a thread is dispatching. That thread checks for new work before it stops.
    is_dispatching: bool,
    /// When the timer fires next, or `None` while it is waiting for a notification.
    timer_at: Option<Instant>,
    /// The callbacks to run once the relay has stopped, in order.
    stopping: Vec<OnStopped<T>>,
    /// Consumers that are leaving, each with a callback to run after its last event.
    leaving: Vec<(ConsumerId, OnLeft)>,
}

struct SharedRelay<T> {
    state: Mutex<RelayState<T>>,
    settle: Arc<dyn Settle<T>>,
    /// Wakes the timer.
    changed: Arc<Notify>,
}

impl<T: Send + 'static> Relay<T> {
    /// Creates a relay without consumers, for up to `held_max` events including those in flight.
    /// Its timer runs on `runtime` until [`Relay::stop`] is called or the last handle is dropped.
    pub fn new(
        held_max: usize,
        backoff: Backoff,
        settle: Arc<dyn Settle<T>>,
        runtime: &Handle,
    ) -> Self {
        let state = RelayState {
            streams: Streams::new(held_max, backoff),
            is_dispatching: false,
            timer_at: None,
            stopping: Vec::new(),
            leaving: Vec::new(),
        };
        let changed = Arc::new(Notify::new());
        let shared = Arc::new(SharedRelay { state: Mutex::new(state), settle, changed });
        runtime.spawn_boxed(run_timer(Arc::downgrade(&shared), Arc::clone(&shared.changed)));
        Self { shared }
    }

    /// Adds a consumer. Each event goes to one of the consumers that accept its type.
    pub fn join(&self, consumer: Consumer) -> ConsumerId {
        let id = self.add(consumer);
        self.shared.dispatch();
        id
    }

    /// Like [`Relay::join`], for callers that hold a lock. See [`Relay::put`].
    pub fn add(&self, consumer: Consumer) -> ConsumerId {
        self.shared.state().streams.consumers.join(consumer)
    }

    /// Removes a consumer, along with any events that no other consumer accepts. `callback` is
    /// called once the consumer has no events in flight.
    pub fn leave(&self, id: ConsumerId, callback: impl FnOnce() + Send + 'static) {
        let mut state = self.shared.state();
        state.streams.consumers.leave(id);
        state.streams.remove_unwanted();
        state.leaving.push((id, Box::new(callback)));
        drop(state);
        self.shared.dispatch();
    }

    /// Adds an event, or returns it if the relay is full or stopped. The events of a stream must be
    /// offered in order, by one thread at a time.
    pub fn offer(&self, offer: Offer<T>) -> Result<(), Offer<T>> {
        self.shared.state().streams.put(offer)?;
        self.shared.dispatch();
        Ok(())
    }

    /// Like [`Relay::offer`], but does not call handlers. For callers that hold a lock, which must
    /// call [`Relay::dispatch`] afterwards.
    pub fn put(&self, offer: Offer<T>) -> Result<(), Offer<T>> {
        self.shared.state().streams.put(offer)
    }

    /// Calls the handlers for events added with [`Relay::put`].
    pub fn dispatch(&self) {
        self.shared.dispatch();
    }

    /// The number of additional events that the relay can hold.
    pub fn room(&self) -> usize {
        self.shared.state().streams.room()
    }

    /// Stops calling handlers. Runs no callbacks, so the caller may hold a lock. [`Relay::stop`]
    /// must be called afterwards.
    pub fn seal(&self) {
        self.shared.state().streams.stop();
    }

    /// Stops calling handlers. Once none is running, which is bounded by their timeouts, `callback`
    /// receives the unsettled events in order.
    pub fn stop(&self, callback: impl FnOnce(Vec<Offer<T>>) + Send + 'static) {
        let mut state = self.shared.state();
        state.streams.stop();
        state.stopping.push(Box::new(callback));
        drop(state);
        self.shared.dispatch();
    }
}

impl<T: Send + 'static> SharedRelay<T> {
    fn state(&self) -> MutexGuard<'_, RelayState<T>> {
        lock(&self.state)
    }

    /// Calls handlers, unless another thread is already doing so, and completes pending stops.
    fn dispatch(self: &Arc<Self>) {
        loop {
            let mut state = self.state();
            if state.is_dispatching {
                return;
            }
            let Some(next) = state.streams.next(Instant::now()) else {
                return self.finish_stops(state);
            };
            state.is_dispatching = true;
            self.set_timer(&mut state);
            drop(state);
            self.call_handler(next);
            self.state().is_dispatching = false;
        }
    }

    fn call_handler(self: &Arc<Self>, next: Attempt) {
        let Attempt { stream, serial, delivery, handler } = next;
        let shared = Arc::clone(self);
        let reply = Reply::new(move |handled: Handled| {
            let outcome = shared.state().streams.answered(&stream, serial, handled);
            if let Some(outcome) = outcome {
                shared.settle_outcome(outcome);
            }
        });
        handler.handle(delivery, reply);
    }

    /// Reports a result to the bus.
    fn settle_outcome(self: &Arc<Self>, outcome: Outcome<T>) {
        let Outcome { stream, offer, result } = outcome;
        match result {
            AttemptResult::Done => self.settle.done(offer, self.resume_guard(stream)),
            AttemptResult::Parked { message } if message.starts_with(super::SET_ASIDE) => {
                self.settle.park(offer, message, self.resume_guard(stream));
            }
            AttemptResult::Parked { message } => {
                tracing::error!(
                    event = offer.event.id,
                    event_type = offer.event.kind,
                    trouble = message,
                    "an event was parked because its handler kept failing; fix the handler, then \
                     call redrive() on the bus"
                );
                self.settle.park(offer, message, self.resume_guard(stream));
            }
            AttemptResult::Failed { message, delay } => {
                match self.settle.failed(offer, &message, delay) {
                    None => drop(self.resume_guard(stream)),
                    Some(offer) => self.retry_later(&stream, offer, delay),
                }
            }
            // A server would count a redelivery as an attempt.
            AttemptResult::Outage { delay } => self.retry_later(&stream, offer, delay),
        }
    }

    fn retry_later(self: &Arc<Self>, stream: &Arc<str>, offer: Offer<T>, delay: Duration) {
        let mut state = self.state();
        state.streams.retry_later(stream, offer, Instant::now() + delay);
        self.set_timer(&mut state);
        drop(state);
        self.dispatch();
    }

    fn resume_guard(self: &Arc<Self>, stream: Arc<str>) -> ResumeGuard<T> {
        ResumeGuard { shared: Arc::clone(self), stream }
    }

    /// Wakes the timer if something is due before its current deadline.
    fn set_timer(&self, state: &mut RelayState<T>) {
        let Some(deadline) = state.streams.deadline() else { return };
        if state.timer_at.is_none_or(|timer_at| deadline < timer_at) {
            state.timer_at = Some(deadline);
            self.changed.notify_one();
        }
    }

    /// Runs the callbacks of consumers that have left, and of the relay if it has stopped.
    fn finish_stops(&self, mut state: MutexGuard<'_, RelayState<T>>) {
        let RelayState { streams, leaving, .. } = &mut *state;
        let left: Vec<_> =
            leaving.extract_if(.., |(id, _)| streams.consumers.is_gone(*id)).collect();
        // A sealed relay keeps its events until it is stopped.
        let is_over = streams.is_stopped() && streams.is_idle() && !state.stopping.is_empty();
        let stopping = if is_over { std::mem::take(&mut state.stopping) } else { Vec::new() };
        let mut rest = if is_over { state.streams.drain() } else { Vec::new() };
        drop(state);
        for (_, callback) in left {
            callback();
        }
        if is_over {
            self.changed.notify_one();
        }
        for callback in stopping {
            callback(std::mem::take(&mut rest));
        }
    }

    /// Handles timeouts and retries that are due. Continues with the next deadline, if any.
    fn tick(self: &Arc<Self>) -> ControlFlow<(), Option<Instant>> {
        let outcomes = self.state().streams.expire_deadlines(Instant::now());
        for outcome in outcomes {
            self.settle_outcome(outcome);
        }
        self.dispatch();
        let mut state = self.state();
        if state.streams.is_stopped() && state.streams.is_idle() {
            return ControlFlow::Break(());
        }
        state.timer_at = state.streams.deadline();
        ControlFlow::Continue(state.timer_at)
    }
}

impl<T> Drop for SharedRelay<T> {
    fn drop(&mut self) {
        self.changed.notify_one();
    }
}

async fn run_timer<T: Send + 'static>(shared: Weak<SharedRelay<T>>, changed: Arc<Notify>) {
    while let Some(ControlFlow::Continue(next)) = shared.upgrade().map(|shared| shared.tick()) {
        match next {
            None => changed.notified().await,
            Some(deadline) => {
                let _ = tokio::time::timeout_at(deadline, changed.notified()).await;
            }
        }
    }
}
