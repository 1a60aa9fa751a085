//! Notifies callers and listeners after a step of the lock table, once its mutex is released.
//!
//! Invariant: on each thread, notifications run sequentially and are never nested.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

use super::{Grant, LockError, LockListener, LockReply};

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
