//! State shared by the tasks of a PostgreSQL bus: queued work, members and notifications.
//!
//! Events are sent in publish order, and at most [`PUBLISHES_MAX`] can be queued.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};

use super::PostgresBusOptions;
use super::connection::QueryError;
use crate::base::sync::lock;
use crate::db::postgres::Server;
use crate::events::member::Member;
use crate::events::request::Request;
use crate::events::{BusEvent, BusReply, EventBusError, SubscriptionId};

const PUBLISHES_MAX: usize = 65_536;

pub(super) struct Publish {
    pub(super) event: BusEvent,
    pub(super) reply: BusReply<()>,
    pub(super) queued_at: Instant,
}

pub(super) struct PendingRequest {
    pub(super) request: Request,
    pub(super) queued_at: Instant,
}

#[derive(Default)]
struct BusState {
    publishes: VecDeque<Publish>,
    requests: VecDeque<PendingRequest>,
    members: HashMap<SubscriptionId, Arc<Member>>,
    is_closed: bool,
    last_failure: Option<QueryError>,
}

pub(super) struct SharedBus {
    pub(super) server: Server,
    pub(super) options: PostgresBusOptions,
    pub(super) runtime: Handle,
    state: Mutex<BusState>,
    pub(super) to_publish: Notify,
    pub(super) work_ready: Notify,
    /// Whether a member has reports, or there may be lines to claim.
    is_woken: AtomicBool,
    last_id: AtomicU64,
    pub(super) is_closing: watch::Sender<bool>,
}

impl SharedBus {
    pub(super) fn new(server: Server, options: PostgresBusOptions, runtime: Handle) -> Self {
        Self {
            server,
            options,
            runtime,
            state: Mutex::default(),
            to_publish: Notify::new(),
            work_ready: Notify::new(),
            is_woken: AtomicBool::new(false),
            last_id: AtomicU64::new(0),
            is_closing: watch::Sender::new(false),
        }
    }

    /// The server, as shown in messages.
    pub(super) fn name(&self) -> String {
        self.server.label.clone()
    }

    pub(super) fn next_id(&self) -> SubscriptionId {
        SubscriptionId(self.last_id.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Queues an event, or replies with the reason it was rejected.
    pub(super) fn publish(&self, event: BusEvent, reply: BusReply<()>) {
        let mut state = lock(&self.state);
        let refusal = if state.is_closed {
            EventBusError::Closed
        } else if state.publishes.len() >= PUBLISHES_MAX {
            let reason = format!(
                "{PUBLISHES_MAX} events are already waiting for the server; publish again once \
                 some of them are acknowledged"
            );
            EventBusError::Refused { bus: self.name(), reason }
        } else {
            state.publishes.push_back(Publish { event, reply, queued_at: Instant::now() });
            drop(state);
            return self.to_publish.notify_one();
        };
        drop(state);
        reply.send(Err(refusal));
    }

    /// Takes up to `limit` events from the front, totalling at most `bytes_max` bytes. Always takes
    /// at least one, if any are queued.
    pub(super) fn take_publishes(&self, limit: usize, bytes_max: usize) -> Vec<Publish> {
        let mut state = lock(&self.state);
        let mut bytes = 0;
        let fitting = state.publishes.iter().take(limit).take_while(|publish| {
            bytes += publish.event.body.json_size_bound();
            bytes <= bytes_max
        });
        let count = fitting.count().max(1).min(state.publishes.len());
        state.publishes.drain(..count).collect()
    }

    pub(super) fn has_publishes(&self) -> bool {
        !lock(&self.state).publishes.is_empty()
    }

    /// Requeues events at the front.
    pub(super) fn put_back(&self, publishes: Vec<Publish>) {
        let mut state = lock(&self.state);
        for publish in publishes.into_iter().rev() {
            state.publishes.push_front(publish);
        }
    }

    /// Queues a request, or fails it if the bus is closed.
    pub(super) fn request(&self, request: Request) {
        let mut state = lock(&self.state);
        if state.is_closed && !matches!(request, Request::Leave(..)) {
            drop(state);
            return request.fail(EventBusError::Closed);
        }
        state.requests.push_back(PendingRequest { request, queued_at: Instant::now() });
        drop(state);
        self.work_ready.notify_one();
    }

    pub(super) fn take_request(&self) -> Option<PendingRequest> {
        lock(&self.state).requests.pop_front()
    }

    pub(super) fn put_back_request(&self, pending: PendingRequest) {
        lock(&self.state).requests.push_front(pending);
    }

    /// Fails the queued work that has timed out, or all of it if `is_all` is set.
    pub(super) fn fail(&self, is_all: bool, error: &EventBusError) {
        let longest = self.options.patience;
        let (publishes, requests) = {
            let mut state = lock(&self.state);
            let is_late = |queued_at: Instant| is_all || queued_at.elapsed() >= longest;
            let count = state.publishes.iter().take_while(|one| is_late(one.queued_at)).count();
            let publishes: Vec<Publish> = state.publishes.drain(..count).collect();
            let count = state.requests.iter().take_while(|one| is_late(one.queued_at)).count();
            let requests: Vec<PendingRequest> = state.requests.drain(..count).collect();
            (publishes, requests)
        };
        for publish in publishes {
            publish.reply.send(Err(error.clone()));
        }
        for pending in requests {
            pending.request.fail(error.clone());
        }
    }

    /// Records a connection failure.
    pub(super) fn connection_failed(&self, failure: QueryError) {
        let error = self.unavailable(failure.message());
        let is_refused = matches!(failure, QueryError::Refused(_));
        if lock(&self.state).last_failure.replace(failure).is_none() {
            tracing::warn!(%error, "the event bus lost its connection to the server; retrying");
        }
        self.fail(is_refused, &error);
    }

    /// Fails the work that has timed out while a connection is still being opened.
    pub(super) fn fail_expired(&self) {
        let failure = lock(&self.state).last_failure.clone();
        let unanswered = "cannot connect: the server is not responding";
        let message = failure.as_ref().map_or(unanswered, QueryError::message);
        self.fail(false, &self.unavailable(message));
    }

    pub(super) fn connection_succeeded(&self) {
        lock(&self.state).last_failure = None;
    }

    pub(super) fn unavailable(&self, reason: &str) -> EventBusError {
        EventBusError::Unavailable { bus: self.name(), reason: reason.to_owned() }
    }

    /// Called when a member has results to report, or capacity for more events.
    pub(super) fn wake(&self) {
        if !self.is_woken.swap(true, Ordering::AcqRel) {
            self.work_ready.notify_one();
        }
    }

    /// Handles a notification that there may be lines to claim.
    pub(super) fn notified(&self) {
        if self.members().iter().any(|member| member.claims().room() > 0) {
            self.wake();
        }
    }

    /// Whether [`SharedBus::wake`] has been called since the last call to this method.
    pub(super) fn take_woken(&self) -> bool {
        self.is_woken.swap(false, Ordering::AcqRel)
    }

    pub(super) fn members(&self) -> Vec<Arc<Member>> {
        lock(&self.state).members.values().cloned().collect()
    }

    pub(super) fn member(&self, id: SubscriptionId) -> Option<Arc<Member>> {
        lock(&self.state).members.get(&id).cloned()
    }

    /// Adds a member. Returns false if the bus is closed.
    pub(super) fn add_member(&self, member: Arc<Member>) -> bool {
        let mut state = lock(&self.state);
        if !state.is_closed {
            state.members.insert(member.id, member);
        }
        !state.is_closed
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

    /// Completes when the bus is closed.
    pub(super) async fn closing(&self) {
        // This cannot fail, because the sender lives as long as `self`.
        let _ = self.is_closing.subscribe().wait_for(|is_closing| *is_closing).await;
    }
}
