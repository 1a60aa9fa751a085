//! Drives `protocol::lock_client` for an adapter: its mutex, clock, timer and listeners.
//!
//! Invariants: no effect is executed while the mutex is held, so replies and listeners may call
//! back into the manager. Events are delivered in order, on one thread at a time.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use super::{Grant, LockListener, LockReply, ResourceId, WaitId};
use crate::base::clock::monotonic;
use crate::base::sync::lock;
use crate::model::time::Timestamp;
use crate::protocol::lock_client::{Command, Effect, Event, LockClient, Timeouts};

/// The id of a request that was rejected immediately.
pub const NO_WAIT: WaitId = WaitId(0);
const SLEEP_MAX: Duration = Duration::from_secs(3_600);

type EffectOf<W> = Effect<LockReply<<W as Wire>::Granted>, <W as Wire>::Granted>;

/// What the mutex guards.
pub struct State<W: Wire> {
    /// The process's requests and locks.
    pub client: LockClient<LockReply<W::Granted>, W::Granted, W::Data>,
    /// The adapter's own state.
    pub wire: W::State,
    ordered: VecDeque<EffectOf<W>>,
    is_delivering: bool,
}

/// The part of an adapter that is the same for all of them.
pub struct Driver<W: Wire> {
    state: Mutex<State<W>>,
    listeners: Mutex<Vec<Arc<dyn LockListener>>>,
    /// The machine's times count from here.
    origin: Instant,
    timer_wake: Arc<Notify>,
}

impl<W: Wire> Driver<W> {
    /// See [`LockClient::new`].
    pub fn new(server: String, timeouts: Timeouts, first_wait: WaitId, wire: W::State) -> Self {
        let client = LockClient::new(server, timeouts, first_wait);
        let state = State { client, wire, ordered: VecDeque::new(), is_delivering: false };
        let (listeners, timer_wake) = (Mutex::default(), Arc::default());
        Self { state: Mutex::new(state), listeners, origin: monotonic(), timer_wake }
    }

    /// Adds a listener.
    pub fn listen(&self, listener: Arc<dyn LockListener>) {
        lock(&self.listeners).push(listener);
    }

    /// The current listeners.
    pub fn listeners(&self) -> Vec<Arc<dyn LockListener>> {
        lock(&self.listeners).clone()
    }

    /// Converts a reading of the monotonic clock for the machine.
    pub fn time_of(&self, instant: Instant) -> Timestamp {
        Timestamp(0) + instant.saturating_duration_since(self.origin)
    }

    /// The inverse of [`Self::time_of`].
    pub fn instant_of(&self, time: Timestamp) -> Option<Instant> {
        self.origin.checked_add(time.since(Timestamp(0)))
    }

    /// Runs the timer now.
    pub fn wake_timer(&self) {
        self.timer_wake.notify_one();
    }

    fn notify(&self, event: &Event) {
        for listener in self.listeners() {
            match event {
                Event::Lost(id, requester, reason) => listener.lost(id, requester, reason),
                Event::Suspended(id, requester, until) => {
                    let until = self.instant_of(*until).unwrap_or(self.origin);
                    listener.suspended(id, requester, until);
                }
                Event::Resumed(id, requester) => listener.resumed(id, requester),
                Event::Deadlock(deadlock) => listener.deadlock(deadlock),
            }
        }
    }
}

/// The wire protocol of a lock manager.
pub trait Wire: Sized + Send + Sync + 'static {
    /// The result of a request: one grant, or several.
    type Granted: AsRef<[Grant]> + Send + 'static;
    /// The adapter's data for a held lock.
    type Data: Clone + Send;
    /// The adapter's state under the mutex.
    type State: Send;

    /// Whether replies are delivered in order with the events. If not, a loss can overtake its
    /// grant, but a reply that keeps its thread busy delays no other.
    const ORDERS_REPLIES: bool = false;

    /// The adapter's driver.
    fn driver(&self) -> &Driver<Self>;

    /// Sends a command to the server, or queues it.
    fn send(&self, resource: &ResourceId, command: Command);

    /// Handles the deadlines that are due, and returns the next one.
    fn tick(&self) -> Option<Timestamp> {
        self.step(|state| state.client.tick(self.now()))
    }

    /// The current time, for the machine.
    fn now(&self) -> Timestamp {
        self.driver().time_of(monotonic())
    }

    /// Locks the state. The effects of any changes wait for the next [`Self::flush`].
    fn state(&self) -> MutexGuard<'_, State<Self>> {
        lock(&self.driver().state)
    }

    /// Changes the state, and executes the effects.
    fn step<T>(&self, change: impl FnOnce(&mut State<Self>) -> T) -> T {
        let mut state = self.state();
        let result = change(&mut state);
        self.flush(state);
        result
    }

    /// Unlocks the state, and executes the effects.
    fn flush<'a>(&'a self, mut state: MutexGuard<'a, State<Self>>) {
        let mut effects = state.client.take_effects();
        state.ordered.extend(effects.extract_if(.., |effect| match effect {
            Effect::Notify(_) | Effect::SendAfterEvents(..) => true,
            Effect::Reply(..) => Self::ORDERS_REPLIES,
            Effect::Send(..) | Effect::Reschedule => false,
        }));
        // A reply may keep this thread busy for a long time, so wake the timer first.
        if effects.extract_if(.., |effect| matches!(effect, Effect::Reschedule)).count() > 0 {
            self.driver().wake_timer();
        }
        if !std::mem::replace(&mut state.is_delivering, true) {
            while let Some(effect) = state.ordered.pop_front() {
                drop(state);
                execute(self, effect);
                state = self.state();
            }
            state.is_delivering = false;
        }
        drop(state);
        for effect in effects {
            execute(self, effect);
        }
    }
}

fn execute<W: Wire>(wire: &W, effect: EffectOf<W>) {
    match effect {
        Effect::Reply(reply, result) => reply.send(result),
        Effect::Notify(event) => wire.driver().notify(&event),
        Effect::Send(resource, command) | Effect::SendAfterEvents(resource, command) => {
            wire.send(&resource, command);
        }
        Effect::Reschedule => wire.driver().wake_timer(),
    }
}

/// Calls [`Wire::tick`] whenever it is due, until the manager is closed or dropped.
pub async fn run_timer<W: Wire>(wire: Weak<W>) {
    while let Some(wire) = wire.upgrade().filter(|wire| !wire.state().client.is_closed()) {
        let pause = wire.tick().map_or(SLEEP_MAX, |next| next.since(wire.now()).min(SLEEP_MAX));
        let wake = Arc::clone(&wire.driver().timer_wake);
        drop(wire);
        drop(tokio::time::timeout(pause, wake.notified()).await);
    }
}
