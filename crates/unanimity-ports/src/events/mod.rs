//! Events. An [`EventSink`] receives notifications of what happened, and an [`EventBus`] delivers
//! events to subscribers, within or across processes. A coordination's outcome never waits for
//! either.
//!
//! Duty of a sink: `emit` returns immediately and never fails.
//!
//! Duties of a bus:
//! 1. **Publish** is acknowledged once the event is as durable as this bus can make it. From then
//!    on, the event is delivered at least once to every subscribed group, and to each connected
//!    subscription that has no group. A bus that retains ids deduplicates an event that is
//!    published again. An event with the id of another type is [`BusEvent::renamed`].
//! 2. **Order**: a group receives the events of a stream in publish order, each one after the
//!    previous one has been handled or parked, whatever their types. Streams are independent of
//!    each other. [`OlderEvents`] covers a type that is added to a group.
//! 3. **Groups** are competing consumers: an event is held by exactly one of a group's
//!    subscriptions at a time, across all processes. A durable bus remembers what a group has
//!    handled, and retains events that are published while the group has no subscriptions. A
//!    subscription without a group forms a private group, which is removed with it.
//! 4. **Handling**: if a handler fails or its response is lost, the event is redelivered after a
//!    capped back-off with jitter, for at most `attempts_max` attempts in total. It is then parked
//!    ([`EventBus::parked`]), and the stream continues. [`EventBus::redrive`] redelivers it.
//!    An outage uses up no attempt, and a rejection all of them.
//! 5. **Bounds**: a subscription has at most `in_flight_max` events in flight. Further events wait
//!    in the store of a durable bus, or in a bounded queue that rejects publishes when it is full.
//! 6. **Never block**: methods return immediately, and respond exactly once through their
//!    [`Reply`], from any thread.

#[doc(hidden)]
pub mod check;
#[doc(hidden)]
pub mod claims;
#[doc(hidden)]
pub mod member;
pub mod relay;
#[doc(hidden)]
pub mod request;
#[doc(hidden)]
pub mod trace;

use std::sync::Arc;
use std::time::Duration;

use sha2::{Digest as _, Sha256};

use crate::base::reply::{Lost, Reply};
use crate::model::event::CoordinationEvent;
use crate::model::ids::hex;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::value::Value;

/// Begins the message of an event that is parked only so that later ones can pass. Its subscription
/// redrives it. This is a stored format.
pub const SET_ASIDE: &str = "set aside until its next attempt: ";

/// Receives the events of coordinations.
pub trait EventSink: Send + Sync {
    /// Accepts an event, with the request that it is about.
    fn emit(&self, event: CoordinationEvent, request: Option<&CoordinationRequest>);

    /// Why events cannot be published at present.
    fn error(&self) -> Option<String>;
}

/// An event on a bus.
#[derive(Clone, Debug, PartialEq)]
pub struct BusEvent {
    /// A unique id, chosen by the publisher.
    pub id: String,
    /// The event type, which subscriptions filter on.
    pub kind: String,
    /// The ordering key. Events of the same stream are delivered in order.
    pub stream: String,
    /// The payload: a map that has the event type under the key "type".
    pub body: Value,
}

impl BusEvent {
    /// The event with an id that is derived from its id and its type, for when an event of another
    /// type already has its id. The mapping must be the same in every process and release.
    #[must_use]
    pub fn renamed(&self) -> Self {
        let id = hex(&Sha256::digest(format!("{}\0{}", self.id, self.kind).as_bytes())[..16]);
        let mut body = self.body.clone();
        if let Value::Map(entries) = &mut body
            && let Some((_, value)) = entries.iter_mut().find(|(key, _)| key == "event_id")
        {
            *value = Value::from(id.as_str());
        }
        Self { id, kind: self.kind.clone(), stream: self.stream.clone(), body }
    }
}

/// An event that is passed to a handler.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// The event.
    pub event: Arc<BusEvent>,
    /// The attempt number, starting at 1.
    pub attempt: u32,
}

/// The result of a handler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Handled {
    /// The event was handled.
    Done,
    /// The handler failed. A retry may help.
    Failed {
        /// The error message.
        message: String,
    },
    /// Something that the handler needs is unavailable. The attempt is not counted.
    Outage,
    /// The handler failed, and a retry would not help.
    Rejected {
        /// The error message.
        message: String,
    },
}

impl Lost for Handled {
    fn lost() -> Self {
        Self::Failed { message: "the handler did not respond".to_owned() }
    }
}

/// Handles events. Must not block.
pub trait EventHandler: Send + Sync {
    /// Handles one event. The response may be sent later, from any thread.
    fn handle(&self, delivery: Delivery, reply: Reply<Handled>);
}

/// What happens to the stored events of a type when a group first subscribes to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OlderEvents {
    /// The group receives them in order. If it has already received later events of their streams,
    /// the subscription is rejected.
    InOrder,
    /// The group receives them, even after later events of their streams.
    Receive,
    /// The group starts with the next event of the type.
    Skip,
}

/// A subscription request.
#[derive(Clone)]
pub struct SubscribeRequest {
    /// The event type to receive, or `None` for all types.
    pub kind: Option<String>,
    /// The group that shares the events, or `None` for a subscription that leaves no state behind.
    pub group: Option<String>,
    /// Receives the events.
    pub handler: Arc<dyn EventHandler>,
    /// The maximum number of attempts before an event is parked.
    pub attempts_max: u32,
    /// The maximum number of events in flight.
    pub in_flight_max: usize,
    /// The handler timeout.
    pub timeout: Duration,
    /// Set for a named group that may have several types. On a durable bus, the subscription then
    /// receives nothing before [`EventBus::begin`], so that the group can add its other types.
    pub older: Option<OlderEvents>,
}

/// Identifies a subscription in this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SubscriptionId(pub u64);

/// An event that has exhausted its attempts.
#[derive(Clone, Debug, PartialEq)]
pub struct ParkedEvent {
    /// The event.
    pub event: BusEvent,
    /// The group whose handler failed.
    pub group: String,
    /// How many times it was delivered.
    pub attempts: u32,
    /// The handler's last error.
    pub message: String,
    /// When it was parked.
    pub parked_at: Timestamp,
}

/// The streams of a group whose next event has one type, and that no subscription has claimed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unclaimed {
    /// The group.
    pub group: String,
    /// The event type.
    pub kind: String,
    /// The position of the oldest of these events.
    pub position: i64,
}

/// An event bus error, which says what happened, where, and how to fix it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EventBusError {
    /// The bus is unreachable, or returned an error.
    #[error("the event bus {bus} is unavailable: {reason}")]
    Unavailable {
        /// The bus.
        bus: String,
        /// The reason, and what to do.
        reason: String,
    },
    /// The request is invalid, or exceeds a limit.
    #[error("the event bus {bus} rejected the request: {reason}")]
    Refused {
        /// The bus.
        bus: String,
        /// The reason, and what to do.
        reason: String,
    },
    /// The bus is closed.
    #[error("the event bus is closed; create a new one")]
    Closed,
}

impl<T> Lost for Result<T, EventBusError> {
    fn lost() -> Self {
        let reason = "the request was dropped without a response".to_owned();
        Err(EventBusError::Unavailable { bus: String::new(), reason })
    }
}

/// The callback that receives the result of a bus request.
pub type BusReply<T> = Reply<Result<T, EventBusError>>;

/// Delivers events to subscribers. The module documentation lists the duties of an implementation.
pub trait EventBus: Send + Sync + 'static {
    /// Whether acknowledged events and groups survive a restart.
    fn is_durable(&self) -> bool;

    /// Whether this is a service's built-in bus, which is opened on first use and closed with the
    /// engine.
    fn is_on_demand(&self) -> bool {
        false
    }

    /// Whether this is the built-in bus of a service whose journal is in a cluster. It reaches no
    /// other process. It need not be durable, because the journal resends a lost routing slip.
    fn is_private(&self) -> bool {
        false
    }

    /// Whether streams share partitions, so that an event in flight holds up other streams too.
    fn has_partitions(&self) -> bool {
        false
    }

    /// Publishes an event, and responds once it is stored.
    fn publish(&self, event: BusEvent, reply: BusReply<()>);

    /// Publishes events in order, in one write if possible.
    fn publish_all(self: Arc<Self>, mut events: Vec<BusEvent>, reply: BusReply<()>) {
        if events.is_empty() {
            return reply.send(Ok(()));
        }
        let (first, then) = (events.remove(0), Arc::clone(&self));
        self.publish(first, reply.after(move |(), reply| then.publish_all(events, reply)));
    }

    /// Subscribes, and responds once the subscription is guaranteed to receive all later events.
    fn subscribe(&self, request: SubscribeRequest, reply: BusReply<SubscriptionId>);

    /// Starts the delivery to a subscription that has set [`SubscribeRequest::older`].
    fn begin(&self, _id: SubscriptionId) {}

    /// Cancels a subscription. Responds with false if it does not exist, and otherwise with true
    /// once none of its handlers is running.
    fn unsubscribe(&self, id: SubscriptionId, reply: BusReply<bool>);

    /// Lists parked events, oldest first.
    fn parked(&self, limit: usize, reply: BusReply<Vec<ParkedEvent>>);

    /// Lists the types that hold up streams of this process's groups, and have no handler here.
    fn unclaimed(&self, reply: BusReply<Vec<Unclaimed>>) {
        reply.send(Ok(Vec::new()));
    }

    /// Redelivers a parked event to its group. Responds with false if there is no such event.
    fn redrive(&self, event_id: String, group: String, reply: BusReply<bool>);

    /// Waits for running handlers, then releases connections, threads and files. Blocks.
    fn close(&self);
}
