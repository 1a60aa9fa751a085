//! The front of a durable bus, and its queue for the thread or tasks that work on its store.
//!
//! Invariants: events are stored in publish order, and at most [`PUBLISHES_MAX`] can be queued;
//! after [`BusQueue::close`], only leave requests from members are accepted; no reply is sent
//! while the backlog is locked.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, MutexGuard, mpsc};
use std::time::Instant;

use tokio::runtime::Handle;

use super::check::{check_event, check_subscription, overtaken};
use super::member::{Member, Wake};
use super::{
    BusEvent, BusReply, EventBus, EventBusError, ParkedEvent, SubscribeRequest, SubscriptionId,
    Unclaimed,
};
use crate::base::reply::{Lost, Reply};
use crate::base::tasks::spawn_thread;

const PUBLISHES_MAX: usize = 65_536;

/// Selects the fields of [`Unclaimed`] for groups of several types, in both dialects.
pub const UNCLAIMED: &str = "SELECT g.name, l.kind, min(l.head) FROM bus_groups g \
     CROSS JOIN bus_lines l WHERE l.group_id = g.group_id AND l.owner IS NULL \
     AND (SELECT count(*) FROM bus_wishes w WHERE w.group_id = g.group_id) > 1 GROUP BY 1, 2";

pub struct Publish {
    pub event: BusEvent,
    pub reply: BusReply<()>,
    pub queued_at: Instant,
}

pub struct PendingRequest {
    pub request: Request,
    pub queued_at: Instant,
}

/// Any request other than a publish.
pub enum Request {
    Subscribe(SubscribeRequest, BusReply<SubscriptionId>),
    /// Removes a member whose handlers have all responded.
    Leave(Arc<Member>, BusReply<bool>),
    Parked(usize, BusReply<Vec<ParkedEvent>>),
    Unclaimed(BusReply<Vec<Unclaimed>>),
    Redrive {
        event_id: String,
        group: String,
        reply: BusReply<bool>,
    },
}

impl Request {
    pub fn fail(self, error: EventBusError) {
        match self {
            Self::Subscribe(_, reply) => reply.send(Err(error)),
            Self::Leave(_, reply) | Self::Redrive { reply, .. } => reply.send(Err(error)),
            Self::Unclaimed(reply) => reply.send(Err(error)),
            Self::Parked(_, reply) => reply.send(Err(error)),
        }
    }
}

/// The store's response to a [`Request`].
pub enum RequestResult {
    /// The group's id, and the position up to which it has handled all events, if that was read.
    Joined(i64, Option<i64>),
    /// The group has passed older events of the subscription's type.
    Overtaken,
    Left,
    Parked(Vec<ParkedEvent>),
    Unclaimed(Vec<Unclaimed>),
    Redriven(bool),
}

/// The queued work and the members of a bus.
#[derive(Default)]
pub struct Backlog {
    pub publishes: VecDeque<Publish>,
    pub requests: VecDeque<PendingRequest>,
    pub members: HashMap<SubscriptionId, Arc<Member>>,
    last_id: u64,
    /// Whether a member has results to report, or there may be lines to claim.
    pub is_woken: bool,
    pub is_closed: bool,
    /// Whether even leave requests are rejected.
    pub is_finished: bool,
}

/// A [`Backlog`], and the means to wake whatever works on it.
pub trait BusQueue: Send + Sync + 'static {
    /// What queued events wait for, as shown in messages.
    const WAITING: &str;

    /// The bus, as shown in messages.
    fn label(&self) -> &str;

    fn backlog(&self) -> MutexGuard<'_, Backlog>;

    /// Signals that an event was queued.
    fn notify_publish(&self);

    /// Signals any other work.
    fn notify_work(&self);

    /// Queues all of these events, or none.
    fn publish(&self, events: Vec<(BusEvent, BusReply<()>)>) {
        let invalid = events.iter().find_map(|(event, _)| check_event(self.label(), event).err());
        let mut backlog = self.backlog();
        let refusal = if let Some(invalid) = invalid {
            invalid
        } else if backlog.is_closed {
            EventBusError::Closed
        } else if backlog.publishes.len() >= PUBLISHES_MAX {
            let reason = format!(
                "{PUBLISHES_MAX} events are already waiting {}; publish again once some of them \
                 are acknowledged",
                Self::WAITING
            );
            EventBusError::Refused { bus: self.label().to_owned(), reason }
        } else {
            let queued_at = Instant::now();
            backlog.publishes.extend(events.into_iter().map(|(event, reply)| Publish {
                event,
                reply,
                queued_at,
            }));
            drop(backlog);
            return self.notify_publish();
        };
        drop(backlog);
        for (_, reply) in events {
            reply.send(Err(refusal.clone()));
        }
    }

    /// Stops a member, and removes it once its handlers have responded.
    fn leave(self: &Arc<Self>, member: &Arc<Member>, reply: BusReply<bool>) {
        let (queue, leaving) = (self.clone(), member.clone());
        member.end(move || queue.request(Request::Leave(leaving, reply)));
    }

    /// Queues a request, or fails it if the bus is closed.
    fn request(&self, request: Request) {
        let mut backlog = self.backlog();
        if backlog.is_finished || backlog.is_closed && !matches!(request, Request::Leave(..)) {
            drop(backlog);
            return request.fail(EventBusError::Closed);
        }
        backlog.requests.push_back(PendingRequest { request, queued_at: Instant::now() });
        drop(backlog);
        self.notify_work();
    }

    /// Responds to a request that the store has served. A new member's timer runs on `runtime`.
    fn complete(self: &Arc<Self>, request: Request, result: RequestResult, runtime: &Handle) {
        match (request, result) {
            (Request::Subscribe(request, reply), RequestResult::Joined(group, ack_floor)) => {
                reply.send(self.add_member(&request, group, ack_floor, runtime));
            }
            (Request::Subscribe(request, reply), RequestResult::Overtaken) => {
                reply.send(Err(overtaken(self.label(), &request)));
            }
            (Request::Leave(member, reply), RequestResult::Left) => {
                self.backlog().members.remove(&member.id);
                reply.send(Ok(true));
            }
            (Request::Parked(_, reply), RequestResult::Parked(found)) => reply.send(Ok(found)),
            (Request::Unclaimed(reply), RequestResult::Unclaimed(mut found)) => {
                let members: Vec<_> = self.backlog().members.values().cloned().collect();
                found.retain(|found| {
                    let mut own = members
                        .iter()
                        .filter(|it| it.name.as_ref() == Some(&found.group))
                        .peekable();
                    own.peek().is_some()
                        && own.all(|it| it.kind.as_ref().is_some_and(|kind| *kind != found.kind))
                });
                reply.send(Ok(found));
            }
            (Request::Redrive { reply, .. }, RequestResult::Redriven(found)) => {
                reply.send(Ok(found));
            }
            // Dropping the reply reports the result as lost.
            _ => {}
        }
    }

    fn add_member(
        self: &Arc<Self>,
        request: &SubscribeRequest,
        group: i64,
        ack_floor: Option<i64>,
        runtime: &Handle,
    ) -> Result<SubscriptionId, EventBusError> {
        let weak = Arc::downgrade(self);
        let wake: Wake = Arc::new(move || {
            if let Some(queue) = weak.upgrade() {
                queue.wake();
            }
        });
        let mut backlog = self.backlog();
        if backlog.is_closed {
            return Err(EventBusError::Closed);
        }
        backlog.last_id += 1;
        let id = SubscriptionId(backlog.last_id);
        // A new member has no events, so it calls nothing while the backlog is locked.
        let member = Member::start(id, (group, ack_floor), request, wake, runtime);
        backlog.members.insert(id, member);
        drop(backlog);
        // Claims the events that are waiting for this group.
        self.wake();
        Ok(id)
    }

    /// Called when a member has results to report, or capacity for more events.
    fn wake(&self) {
        let was_woken = std::mem::replace(&mut self.backlog().is_woken, true);
        if !was_woken {
            self.notify_work();
        }
    }

    /// From now on, accepts only leave requests. Returns the members.
    fn close(&self) -> Vec<Arc<Member>> {
        let mut backlog = self.backlog();
        backlog.is_closed = true;
        backlog.members.values().cloned().collect()
    }
}

/// A bus that keeps its events in a database.
pub trait DurableBus: Send + Sync + 'static {
    type Queue: BusQueue;

    fn queue(&self) -> &Arc<Self::Queue>;

    fn ending(&self) -> &Ending;
}

/// Closes a bus, at the latest when it is dropped. The function blocks, and may be called
/// repeatedly.
pub struct Ending(pub Arc<dyn Fn() + Send + Sync>);

impl<B: DurableBus> EventBus for B {
    fn is_durable(&self) -> bool {
        true
    }

    fn publish(&self, event: BusEvent, reply: BusReply<()>) {
        self.queue().publish(vec![(event, reply)]);
    }

    fn publish_all(self: Arc<Self>, mut events: Vec<BusEvent>, reply: BusReply<()>) {
        let Some(last) = events.pop() else { return reply.send(Ok(())) };
        // Responses are sent in order, so the last one finds the others.
        let (sender, earlier) = mpsc::channel::<Result<(), EventBusError>>();
        let count = events.len();
        let with_reply = |event| {
            let sender = sender.clone();
            (event, Reply::new(move |answer| drop(sender.send(answer))))
        };
        let all = move |answer: Result<(), EventBusError>| {
            let next = |_| earlier.try_recv().unwrap_or_else(|_| Lost::lost());
            (0..count).try_for_each(next).and(answer)
        };
        let events = events.into_iter().map(with_reply);
        self.queue().publish(events.chain([(last, reply.from_answer(all))]).collect());
    }

    fn subscribe(&self, request: SubscribeRequest, reply: BusReply<SubscriptionId>) {
        match check_subscription(self.queue().label(), &request) {
            Ok(()) => self.queue().request(Request::Subscribe(request, reply)),
            Err(refusal) => reply.send(Err(refusal)),
        }
    }

    fn begin(&self, id: SubscriptionId) {
        let member = self.queue().backlog().members.get(&id).cloned();
        if let Some(member) = member {
            member.claims().has_begun = true;
            self.queue().wake();
        }
    }

    fn unsubscribe(&self, id: SubscriptionId, reply: BusReply<bool>) {
        let member = self.queue().backlog().members.get(&id).cloned();
        match member {
            Some(member) => self.queue().leave(&member, reply),
            None => reply.send(Ok(false)),
        }
    }

    fn parked(&self, limit: usize, reply: BusReply<Vec<ParkedEvent>>) {
        self.queue().request(Request::Parked(limit, reply));
    }

    fn unclaimed(&self, reply: BusReply<Vec<Unclaimed>>) {
        self.queue().request(Request::Unclaimed(reply));
    }

    fn redrive(&self, event_id: String, group: String, reply: BusReply<bool>) {
        self.queue().request(Request::Redrive { event_id, group, reply });
    }

    fn close(&self) {
        (self.ending().0)();
    }
}

impl Drop for Ending {
    /// Does not block a runtime thread, because the handlers that closing waits for may need it.
    fn drop(&mut self) {
        let end = Arc::clone(&self.0);
        if Handle::try_current().is_err() {
            return end();
        }
        if let Err(error) = spawn_thread("unanimity-close", move || end()) {
            tracing::warn!(
                %error,
                "could not start a thread to close an event bus, so the bus was stopped without a \
                 clean shutdown"
            );
        }
    }
}
