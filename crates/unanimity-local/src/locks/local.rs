//! In-process locks: the lock table behind a mutex.
//!
//! These locks are invisible to other processes, and are released when the process exits. If a
//! request is granted immediately, its reply is sent on the caller's thread before the call
//! returns. A timer thread is started for the first wait or lease that has a deadline, and runs
//! until [`LocalLockManager::close`].
//!
//! Invariants: replies and listeners are never called while the mutex is held. The thread that runs
//! a step delivers its effects, in the order in which the table produced them. Fencing tokens start
//! at the wall-clock time in microseconds, or above the limit that an earlier manager has stored.
//!
//! Notifies callers and listeners after a step of the lock table, once its mutex is released.
//! Invariant: on each thread, notifications run sequentially and are never nested.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::acquire_many::{AcquireMany, SingleLocks};
use super::downgrade;
use super::{
    Deadlock, Grant, LockError, LockId, LockInfo, LockListener, LockManager, LockReply,
    LockRequest, RequesterId, ResourceId, WaitForGraph, WaitId,
};
use crate::base::sync::{join_unless_current, lock};
use crate::base::tasks::spawn_thread;
use crate::model::lock::LockMode;
use crate::model::time::Timestamp;
use crate::protocol::lock_table::submissions::submission_of;
use crate::protocol::lock_table::{AcquireRequest, Answer, Effect, LockTable};

/// The default limit on waiting requests.
pub const WAITS_MAX: usize = 100_000;
const DEADLOCKS_MAX: usize = 100;
/// How many tokens one stored limit covers. The clock passes that many in a second.
const RESERVED_TOKENS: u64 = 1_000_000;

/// Stores a limit that no token has reached.
type StoreLimit = Box<dyn Fn(u64) + Send>;

/// A lock manager for a single process.
pub struct LocalLockManager {
    shared: Arc<SharedManager>,
    many: AcquireMany,
}

struct SharedManager {
    /// Passed to the timer thread, which is started lazily.
    itself: Weak<Self>,
    /// The wall-clock time at startup. The current time is this plus the elapsed monotonic time.
    wall: Timestamp,
    started: Instant,
    state: Mutex<ManagerState>,
    /// Wakes the timer thread when there is an earlier deadline, or on shutdown.
    alarm: Condvar,
    /// Simulates a system that cannot start another thread.
    #[cfg(test)]
    has_no_threads: std::sync::atomic::AtomicBool,
}

struct ManagerState {
    table: LockTable,
    replies: HashMap<WaitId, LockReply<Grant>>,
    listeners: Vec<Arc<dyn LockListener>>,
    /// Newest first.
    deadlocks: VecDeque<Deadlock>,
    last_wait: u64,
    /// The stored limit of the tokens.
    limit: Option<(u64, StoreLimit)>,
    timer: Option<JoinHandle<()>>,
    /// When the timer thread is due to wake up, or `None` if it is sleeping until notified.
    sleeps_until: Option<Timestamp>,
    is_closed: bool,
}

impl LocalLockManager {
    /// Creates a manager with the default limit on waiting requests.
    pub fn new() -> Self {
        Self::with_detection(true)
    }

    /// Creates a manager. Unless it `detects` deadlocks, they last until a waiter times out.
    pub fn with_detection(detects: bool) -> Self {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let wall = Timestamp(0) + since_epoch;
        let first_token = u64::try_from(wall.0).unwrap_or(0).max(1);
        let table = LockTable::new(WAITS_MAX, first_token);
        let state = ManagerState {
            table: if detects { table } else { table.without_detection() },
            replies: HashMap::new(),
            listeners: Vec::new(),
            deadlocks: VecDeque::new(),
            last_wait: 0,
            limit: None,
            timer: None,
            sleeps_until: None,
            is_closed: false,
        };
        let shared = Arc::new_cyclic(|itself| SharedManager {
            itself: itself.clone(),
            wall,
            started: Instant::now(),
            state: Mutex::new(state),
            alarm: Condvar::new(),
            #[cfg(test)]
            has_no_threads: false.into(),
        });
        Self { shared, many: AcquireMany::default() }
    }

    /// Continues from a stored limit, so that tokens increase even if the clock was set back.
    pub(super) fn continue_tokens(&self, limit: u64, store: StoreLimit) {
        self.shared.step(|state, _, _| {
            state.table.raise_tokens(limit);
            state.limit = Some((limit, store));
        });
    }

    /// Acquires a lock if it is available right now, ignoring the request's timeout. Otherwise
    /// returns `None`; call [`LockManager::acquire`] to learn why. This is cheaper than a call with
    /// a reply.
    pub fn try_acquire(&self, request: &LockRequest) -> Option<Grant> {
        self.shared.step(|state, now, effects| {
            let grant = (!state.is_closed)
                .then(|| state.table.try_acquire(now, &table_request(request, now), effects));
            grant.flatten()
        })
    }

    /// Acquires several locks, all or nothing. The grants are in request order.
    pub fn try_acquire_many(&self, requests: &[LockRequest]) -> Option<Vec<Grant>> {
        self.shared.try_many(requests).ok().flatten()
    }

    /// The holders and waiters of one resource, or of all.
    pub fn status_now(&self, resource: Option<&ResourceId>) -> Vec<LockInfo> {
        lock(&self.shared.state).table.status(resource)
    }

    /// Releases a lock. Returns false if this requester does not hold it.
    pub fn release_now(&self, lock_id: &LockId, requester: &RequesterId) -> bool {
        self.shared
            .step(|state, now, effects| state.table.release(now, lock_id, requester, effects))
    }
}

impl Default for LocalLockManager {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for LocalLockManager {
    fn drop(&mut self) {
        self.close();
    }
}

fn table_request(request: &LockRequest, now: Timestamp) -> AcquireRequest<'_> {
    let working_since = request.working_since.unwrap_or(now);
    AcquireRequest {
        resource: &request.resource,
        mode: request.mode,
        requester: &request.requester,
        owner: request.owner,
        timeout: request.timeout,
        lease: request.lease,
        working_since,
        is_protected: request.is_protected,
        submission: submission_of(&request.requester, request.coordination.as_ref(), working_since),
    }
}

impl SharedManager {
    fn now(&self) -> Timestamp {
        self.wall + self.started.elapsed()
    }

    /// Runs one step of the table while holding the mutex, then delivers its effects after
    /// unlocking.
    fn step<T>(&self, step: impl FnOnce(&mut ManagerState, Timestamp, &mut Vec<Effect>) -> T) -> T {
        let mut effects = Vec::new();
        let mut state = lock(&self.state);
        // Read the clock while holding the mutex, so that the table's time never goes backwards.
        let now = self.now();
        let answer = step(&mut state, now, &mut effects);
        let next = state.table.next_token();
        if let Some((limit, store)) = state.limit.as_mut().filter(|(limit, _)| next >= *limit) {
            *limit = next + RESERVED_TOKENS;
            store(*limit);
        }
        // This does not allocate if there are no effects.
        let notifications = effects.into_iter().filter_map(|it| state.notification(it)).collect();
        self.schedule(&mut state);
        drop(state);
        notify(notifications);
        answer
    }

    fn try_many(&self, requests: &[LockRequest]) -> Result<Option<Vec<Grant>>, LockError> {
        self.step(|state, now, effects| {
            if state.is_closed {
                return Err(LockError::Closed);
            }
            let requests: Vec<AcquireRequest<'_>> =
                requests.iter().map(|request| table_request(request, now)).collect();
            state.table.try_acquire_all(now, &requests, effects)
        })
    }

    fn schedule(&self, state: &mut ManagerState) {
        let Some(deadline) = state.table.deadline().filter(|_| !state.is_closed) else { return };
        if state.timer.is_none() {
            // Without the thread, leases still expire, but not until the next step.
            if let Err(error) = self.start_timer(state) {
                tracing::error!(%error, "could not start the lease expiry thread");
            }
        } else if state.sleeps_until.is_none_or(|until| deadline < until) {
            state.sleeps_until = Some(deadline);
            self.alarm.notify_one();
        }
    }

    /// Ensures that the timer thread is running. Without it a wait could never time out, so the
    /// wait must not start.
    fn require_timer(
        &self,
        state: &mut ManagerState,
        request: &LockRequest,
    ) -> Result<(), LockError> {
        if request.timeout.is_none() {
            return Ok(());
        }
        self.start_timer(state).map_err(|error| LockError::Unavailable {
            server: "this process".to_owned(),
            message: format!(
                "could not start the lock timeout thread: {error}; raise the process limit \
                 (ulimit -u, pids.max)"
            ),
        })
    }

    fn start_timer(&self, state: &mut ManagerState) -> std::io::Result<()> {
        if state.timer.is_some() {
            return Ok(());
        }
        let Some(shared) = self.itself.upgrade() else { return Ok(()) };
        #[cfg(test)]
        if self.has_no_threads.load(std::sync::atomic::Ordering::SeqCst) {
            return Err(std::io::ErrorKind::WouldBlock.into());
        }
        state.timer = Some(spawn_thread("unanimity-locks", move || shared.run_timer())?);
        Ok(())
    }

    fn run_timer(self: Arc<Self>) {
        let mut state = lock(&self.state);
        while !state.is_closed {
            let now = self.now();
            let deadline = state.table.deadline();
            if deadline.is_some_and(|deadline| deadline <= now) {
                drop(state);
                self.step(|state, now, effects| state.table.time_reached(now, effects));
                state = lock(&self.state);
                continue;
            }
            state.sleeps_until = deadline;
            // Stands in for "no deadline". After a spurious wake-up, the thread goes back to sleep.
            let longest = Duration::from_secs(3_600);
            let sleep = deadline.map_or(longest, |deadline| deadline.since(now).min(longest));
            let waited = self.alarm.wait_timeout(state, sleep);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    fn close(&self) {
        let timer = self.step(|state, _, effects| {
            state.is_closed = true;
            state.table.close(effects);
            state.timer.take()
        });
        self.alarm.notify_one();
        if let Some(timer) = timer {
            join_unless_current(timer);
        }
    }
}

impl ManagerState {
    fn notification(&mut self, effect: Effect) -> Option<Notification> {
        Some(match effect {
            Effect::Granted { wait, grant } => {
                Notification::Answer(self.replies.remove(&wait)?, Ok(grant))
            }
            Effect::Refused { wait, error } => {
                Notification::Answer(self.replies.remove(&wait)?, Err(error))
            }
            Effect::Lost { lock_id, requester, reason } => {
                let tell = move |it: &dyn LockListener| it.lost(&lock_id, &requester, &reason);
                Notification::Event(self.listeners.clone(), Box::new(tell))
            }
            Effect::Deadlock(deadlock) => {
                self.deadlocks.truncate(DEADLOCKS_MAX - 1);
                self.deadlocks.push_front(deadlock.clone());
                let tell = move |it: &dyn LockListener| it.deadlock(&deadlock);
                Notification::Event(self.listeners.clone(), Box::new(tell))
            }
        })
    }
}

impl SingleLocks for SharedManager {
    fn has_lost(&self, lock_id: &LockId) -> bool {
        !lock(&self.state).table.is_held(lock_id)
    }

    fn acquire_one(&self, request: LockRequest, reply: LockReply<Grant>) -> WaitId {
        let (wait, at_once) = self.step(|state, now, effects| {
            state.last_wait += 1;
            let wait = WaitId(state.last_wait);
            if state.is_closed {
                return (wait, Some((reply, Err(LockError::Closed))));
            }
            let at_once =
                match state.table.acquire(now, wait, &table_request(&request, now), effects) {
                    Answer::Granted(grant) => Some((reply, Ok(grant))),
                    Answer::Refused(error) => Some((reply, Err(error))),
                    Answer::Waits => match self.require_timer(state, &request) {
                        Ok(()) => {
                            state.replies.insert(wait, reply);
                            None
                        }
                        Err(error) => {
                            state.table.cancel(now, wait, effects);
                            Some((reply, Err(error)))
                        }
                    },
                };
            (wait, at_once)
        });
        if let Some((reply, answer)) = at_once {
            reply.send(answer);
        }
        wait
    }

    fn release_one(&self, lock_id: &LockId, requester: &RequesterId, reply: LockReply<bool>) {
        let is_released =
            self.step(|state, now, effects| state.table.release(now, lock_id, requester, effects));
        reply.send(Ok(is_released));
    }

    fn cancel_one(&self, wait: WaitId) {
        self.step(|state, now, effects| state.table.cancel(now, wait, effects));
    }
}

impl LockManager for LocalLockManager {
    fn is_shared(&self) -> bool {
        false
    }

    fn listen(&self, listener: Arc<dyn LockListener>) {
        lock(&self.shared.state).listeners.push(listener);
    }

    fn acquire(&self, request: LockRequest, reply: LockReply<Grant>) -> WaitId {
        self.shared.acquire_one(request, reply)
    }

    fn acquire_many(&self, requests: Vec<LockRequest>, reply: LockReply<Vec<Grant>>) -> WaitId {
        match self.shared.try_many(&requests) {
            Ok(Some(grants)) => reply.send(Ok(grants)),
            Err(error) => reply.send(Err(error)),
            Ok(None) => return self.many.acquire(self.shared.clone(), requests, reply),
        }
        AcquireMany::NO_WAIT
    }

    fn is_held(&self, lock_id: &LockId) -> bool {
        !self.shared.has_lost(lock_id)
    }

    fn cancel(&self, wait: WaitId) {
        if !self.many.cancel(wait) {
            self.shared.cancel_one(wait);
        }
    }

    fn release(&self, lock_id: &LockId, requester: &RequesterId, reply: LockReply<bool>) {
        self.shared.release_one(lock_id, requester, reply);
    }

    fn release_all(&self, requester: &RequesterId, reply: LockReply<usize>) {
        let held = self
            .shared
            .step(|state, now, effects| state.table.release_all(now, requester, effects));
        reply.send(Ok(held));
    }

    fn renew(&self, lock_id: &LockId, lease: Duration, reply: LockReply<bool>) {
        let is_held =
            self.shared.step(|state, now, effects| state.table.renew(now, lock_id, lease, effects));
        reply.send(Ok(is_held));
    }

    fn downgrade(
        &self,
        lock_id: &LockId,
        requester: &RequesterId,
        mode: LockMode,
        reply: LockReply<Option<Grant>>,
    ) {
        let checked = downgrade::check(lock_id, mode);
        reply.send(checked.map(|()| {
            self.shared.step(|state, now, effects| {
                state.table.downgrade(now, (lock_id, requester), mode, effects)
            })
        }));
    }

    fn status(&self, resource: Option<ResourceId>, reply: LockReply<Vec<LockInfo>>) {
        reply.send(Ok(self.status_now(resource.as_ref())));
    }

    fn wait_for_graph(&self, reply: LockReply<WaitForGraph>) {
        let graph = lock(&self.shared.state).table.wait_for_graph();
        reply.send(Ok(graph));
    }

    fn deadlocks(&self) -> Vec<Deadlock> {
        lock(&self.shared.state).deadlocks.iter().cloned().collect()
    }

    fn close(&self) {
        self.shared.close();
    }
}

/// Tells one listener about an event.
type Tell = Box<dyn Fn(&dyn LockListener)>;

pub(super) enum Notification {
    Answer(LockReply<Grant>, Result<Grant, LockError>),
    Event(Vec<Arc<dyn LockListener>>, Tell),
}

thread_local! {
    /// Notifications queued while this thread is delivering an earlier one.
    static PENDING: RefCell<Option<VecDeque<Notification>>> = const { RefCell::new(None) };
}

/// Clears the queue on drop, even if a reply panics. The dropped replies then report a lost
/// response.
struct ClearPending;

impl Drop for ClearPending {
    fn drop(&mut self) {
        drop(PENDING.take());
    }
}

/// Delivers notifications sequentially. A reply may release its lock, which triggers the next
/// holder's reply, and so on. Recursion would use one stack frame per waiter.
pub(super) fn notify(notifications: Vec<Notification>) {
    if notifications.is_empty() {
        return;
    }
    let is_notifying = PENDING.with_borrow(Option::is_some);
    PENDING.with_borrow_mut(|pending| pending.get_or_insert_default().extend(notifications));
    if is_notifying {
        return;
    }
    let _clear = ClearPending;
    while let Some(notification) =
        PENDING.with_borrow_mut(|pending| pending.as_mut().and_then(VecDeque::pop_front))
    {
        match notification {
            Notification::Answer(reply, answer) => reply.send(answer),
            Notification::Event(listeners, tell) => listeners.iter().for_each(|it| tell(&**it)),
        }
    }
}

#[cfg(test)]
#[path = "local_test.rs"]
mod tests;
