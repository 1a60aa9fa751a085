//! The writer's queue: events to publish, requests, and members with reports.
//!
//! Events are written in publish order, and at most [`PUBLISHES_MAX`] can be queued. After
//! [`Queue::close`], only leave requests from members are accepted.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::base::sync::lock;
use crate::events::member::Member;
use crate::events::request::Request;
use crate::events::{BusEvent, BusReply, EventBusError, SubscriptionId};

pub(super) const PUBLISHES_MAX: usize = 65_536;

/// The work that the writer takes in one batch.
#[derive(Default)]
pub(super) struct Work {
    pub(super) publishes: Vec<(BusEvent, BusReply<()>)>,
    pub(super) requests: Vec<Request>,
    pub(super) members: Vec<Arc<Member>>,
    /// Whether a member has results to report, or capacity for more events.
    pub(super) is_woken: bool,
    /// Whether the queue is finished and empty.
    pub(super) is_finished: bool,
}

#[derive(Default)]
struct QueueState {
    publishes: VecDeque<(BusEvent, BusReply<()>)>,
    requests: VecDeque<Request>,
    members: HashMap<SubscriptionId, Arc<Member>>,
    is_woken: bool,
    is_closed: bool,
    is_finished: bool,
}

impl Work {
    pub(super) fn has_work(&self) -> bool {
        !self.publishes.is_empty() || !self.requests.is_empty() || self.is_woken
    }
}

impl QueueState {
    fn has_work(&self) -> bool {
        !self.publishes.is_empty() || !self.requests.is_empty() || self.is_woken || self.is_finished
    }
}

#[derive(Default)]
pub(super) struct Queue {
    // Never held across a commit.
    state: Mutex<QueueState>,
    changed: Condvar,
}

impl Queue {
    /// Queues an event, or replies with the reason it was rejected.
    pub(super) fn publish(&self, bus: &str, event: BusEvent, reply: BusReply<()>) {
        let mut state = lock(&self.state);
        let refusal = if state.is_closed {
            EventBusError::Closed
        } else if state.publishes.len() >= PUBLISHES_MAX {
            let reason = format!(
                "{PUBLISHES_MAX} events are already waiting to be written to disk; publish \
                 again once some of them are acknowledged"
            );
            EventBusError::Refused { bus: bus.to_owned(), reason }
        } else {
            state.publishes.push_back((event, reply));
            drop(state);
            return self.changed.notify_one();
        };
        drop(state);
        reply.send(Err(refusal));
    }

    /// Queues a request, or fails it if the queue is closed.
    pub(super) fn request(&self, request: Request) {
        let mut state = lock(&self.state);
        if state.is_finished || state.is_closed && !matches!(request, Request::Leave(..)) {
            drop(state);
            return request.fail(EventBusError::Closed);
        }
        state.requests.push_back(request);
        drop(state);
        self.changed.notify_one();
    }

    /// Called when a member has results to report, or capacity for more events.
    pub(super) fn wake(&self) {
        let mut state = lock(&self.state);
        if !std::mem::replace(&mut state.is_woken, true) {
            drop(state);
            self.changed.notify_one();
        }
    }

    /// Adds a member. Returns false if the queue is closed.
    pub(super) fn add_member(&self, member: Arc<Member>) -> bool {
        let mut state = lock(&self.state);
        if !state.is_closed {
            state.members.insert(member.id, member);
        }
        !state.is_closed
    }

    pub(super) fn member(&self, id: SubscriptionId) -> Option<Arc<Member>> {
        lock(&self.state).members.get(&id).cloned()
    }

    pub(super) fn remove_member(&self, id: SubscriptionId) {
        lock(&self.state).members.remove(&id);
    }

    /// From now on, accepts only leave requests. Returns the members.
    pub(super) fn close(&self) -> Vec<Arc<Member>> {
        let mut state = lock(&self.state);
        state.is_closed = true;
        state.members.values().cloned().collect()
    }

    /// Makes the writer exit once the queue is empty.
    pub(super) fn finish(&self) {
        lock(&self.state).is_finished = true;
        self.changed.notify_one();
    }

    /// Called when the writer has exited. Dropping the queued replies reports their results as
    /// lost.
    pub(super) fn abandon(&self) {
        let (publishes, requests) = {
            let mut state = lock(&self.state);
            (state.is_closed, state.is_finished) = (true, true);
            (std::mem::take(&mut state.publishes), std::mem::take(&mut state.requests))
        };
        drop((publishes, requests));
    }

    /// Waits up to `timeout` for work, and takes it.
    pub(super) fn take(&self, limit: usize, timeout: Duration) -> Work {
        let until = Instant::now() + timeout;
        let mut state = lock(&self.state);
        while !state.has_work() {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            let waited = self.changed.wait_timeout(state, left);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        let count = state.publishes.len().min(limit);
        let publishes = state.publishes.drain(..count).collect();
        let requests = state.requests.drain(..).collect();
        let is_woken = std::mem::take(&mut state.is_woken);
        let members = state.members.values().cloned().collect();
        let is_finished = state.is_finished && state.publishes.is_empty();
        Work { publishes, requests, members, is_woken, is_finished }
    }
}
