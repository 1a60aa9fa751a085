//! A durable event bus that delays and repeats deliveries, and loses calls and responses.
//!
//! It checks that a slip is acknowledged only once the next message is stored, and that a saga
//! starts only once its process can receive the outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::super::checks::ensure;
use super::super::network::Host;
use super::model::{Flaw, Model};
use super::ports::Port;
use crate::base::reply::Reply;
use crate::events::{
    BusEvent, BusReply, Delivery, EventBus, EventBusError, Handled, ParkedEvent, SubscribeRequest,
    SubscriptionId,
};
use crate::model::value::Value;

const SLIP: &str = "unanimity.step:";
const ENDED: &str = "unanimity.ended";
/// How long a message waits for its handler's response before it is delivered again.
const REDELIVERY: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Recipient {
    Group(String),
    Subscription(SubscriptionId),
}

struct Pending {
    event: Arc<BusEvent>,
    recipient: Recipient,
    due: Duration,
}

#[derive(Default)]
pub(super) struct Bus {
    events: Vec<Arc<BusEvent>>,
    subscriptions: BTreeMap<SubscriptionId, (Arc<Host>, SubscribeRequest)>,
    pending: Vec<Pending>,
}

/// The position of a slip on its route, and whether it is going forward.
fn place_of(event: &BusEvent) -> Option<(i64, bool)> {
    let is_forward = event.body.get("work")?.as_text()? == "execute";
    Some((event.body.get("place").and_then(Value::as_int)?, is_forward))
}

impl Bus {
    pub(super) fn waiting(&self) -> Option<String> {
        self.pending.first().map(|it| format!("{} is on the bus", it.event.id))
    }

    /// The number of slips and outcomes that were published.
    pub(super) fn messages(&self) -> usize {
        self.events
            .iter()
            .filter(|it| it.kind.starts_with(SLIP) || it.kind.starts_with(ENDED))
            .count()
    }

    /// The operations of a saga whose events were published, in that order.
    pub(super) fn emitters(&self, saga: &str) -> Vec<String> {
        let events = self.events.iter().filter(|it| it.stream == saga);
        events.filter_map(|it| Some(it.body.get("operation_id")?.as_text()?.to_owned())).collect()
    }

    fn publish(&mut self, event: BusEvent) {
        if self.events.iter().any(|it| it.id == event.id) {
            return;
        }
        let event = Arc::new(event);
        let alone = self.subscriptions.iter().filter(|(_, (_, request))| {
            request.group.is_none() && request.kind.as_ref() == Some(&event.kind)
        });
        let group = event.kind.starts_with(SLIP).then(|| Recipient::Group(event.kind.clone()));
        for recipient in alone.map(|(id, _)| Recipient::Subscription(*id)).chain(group) {
            self.pending.push(Pending {
                event: Arc::clone(&event),
                recipient,
                due: Duration::ZERO,
            });
        }
        self.events.push(event);
    }

    fn has_successor(&self, slip: &BusEvent) -> bool {
        let Some((place, is_forward)) = place_of(slip) else { return true };
        self.events.iter().filter(|it| it.stream == slip.stream).any(|it| match place_of(it) {
            Some((next, true)) => is_forward && next == place + 1,
            Some((next, false)) => next == place - 1,
            None => it.kind.starts_with(ENDED),
        })
    }
}

impl Model {
    /// Hands each recipient the first message of each stream, if it is due.
    pub(super) fn deliver_messages(self: &Arc<Self>) {
        // Dropping the last reference to a host drops its replies, which lock the state.
        let mut subscriptions = std::mem::take(&mut self.state().bus.subscriptions);
        subscriptions.retain(|_, (host, _)| !host.is_dead.is_on());
        self.state().bus.subscriptions = subscriptions;
        let (now, mut state) = (self.network.now(), self.state());
        let Bus { subscriptions, pending, .. } = &mut state.bus;
        pending.retain(|it| match &it.recipient {
            Recipient::Group(_) => true,
            Recipient::Subscription(id) => subscriptions.contains_key(id),
        });
        let mut streams = BTreeSet::new();
        for Pending { event, recipient, due } in pending {
            if !streams.insert((recipient.clone(), event.stream.clone())) || now < *due {
                continue;
            }
            let members = subscriptions.iter().filter(|(id, (_, request))| match &*recipient {
                Recipient::Group(group) => request.group.as_ref() == Some(group),
                Recipient::Subscription(own) => own == *id,
            });
            let members: Vec<_> = members.map(|(_, member)| member).collect();
            if members.is_empty() {
                continue;
            }
            let (host, request) = self.network.pick(&members);
            *due = now + REDELIVERY;
            let (model, handler, to) =
                (Arc::clone(self), Arc::clone(&request.handler), Arc::clone(host));
            let (event, recipient) = (Arc::clone(event), recipient.clone());
            host.inbox.add(self.network.arrival(), move || {
                let delivery = Delivery { event: Arc::clone(&event), attempt: 1 };
                let reply = Reply::new(move |handled| {
                    if !to.is_dead.is_on() {
                        model.handled(&event, &recipient, &handled);
                    }
                });
                handler.handle(delivery, reply);
            });
        }
    }

    fn handled(&self, event: &BusEvent, recipient: &Recipient, handled: &Handled) {
        self.network.note(|| format!("bus: {} for {recipient:?}: {handled:?}", event.id));
        let bus = &mut self.state().bus;
        let is_done = *handled == Handled::Done;
        let is_early = is_done && !bus.has_successor(event);
        let verdict = ensure(!is_early, "a slip is acknowledged, and nothing follows");
        self.verify(verdict, || event.id.clone());
        let is_it = |it: &Pending| it.event.id == event.id && it.recipient == *recipient;
        let Some(index) = bus.pending.iter().position(is_it) else { return };
        if is_done && !self.network.loses() {
            bus.pending.remove(index);
        } else {
            self.network.count("redeliveries");
            bus.pending[index].due = self.network.after(50, 500);
        }
    }
}

fn unavailable<T>() -> Result<T, EventBusError> {
    Err(EventBusError::Unavailable { bus: "the bus".to_owned(), reason: "it is down".to_owned() })
}

impl EventBus for Port {
    fn is_durable(&self) -> bool {
        true
    }

    fn is_on_demand(&self) -> bool {
        self.model.has_own_bus
    }

    fn publish(&self, event: BusEvent, reply: BusReply<()>) {
        let (model, host) = (Arc::clone(&self.model), &self.link.host);
        let is_first = place_of(&event) == Some((0, true));
        if is_first && !host.is_dead.is_on() {
            let is_own = |(of, request): &(Arc<Host>, SubscribeRequest)| {
                of.instance == host.instance && request.group.is_none()
            };
            let listens =
                host.is_closing.is_on() || model.state().bus.subscriptions.values().any(is_own);
            let verdict = ensure(listens, "a saga starts before its end can be received");
            model.verify(verdict, || event.id.clone());
        }
        let is_lost = model.has(Flaw::SlipLost) && !is_first;
        self.link.send(
            (format!("publish {}", event.id), false),
            (reply, unavailable()),
            move |_, _| {
                if !is_lost {
                    model.state().bus.publish(event);
                }
                Ok(())
            },
        );
    }

    fn subscribe(&self, request: SubscribeRequest, mut reply: BusReply<SubscriptionId>) {
        let model = Arc::clone(&self.model);
        let id = SubscriptionId(model.network.next_call());
        let is_early = model.has(Flaw::SubscribedEarly);
        if is_early {
            std::mem::replace(&mut reply, Reply::new(drop)).send(Ok(id));
        }
        let takes_long = is_early || model.draw() < 15;
        self.link.send(
            ("subscribe".to_owned(), takes_long),
            (reply, unavailable()),
            move |_, host| {
                model.state().bus.subscriptions.insert(id, (Arc::clone(host), request));
                Ok(id)
            },
        );
    }

    fn unsubscribe(&self, id: SubscriptionId, reply: BusReply<bool>) {
        let removed = self.model.state().bus.subscriptions.remove(&id);
        reply.send(Ok(removed.is_some()));
    }

    /// The engine's subscriptions have no limit of attempts, so nothing is ever parked.
    fn parked(&self, _limit: usize, reply: BusReply<Vec<ParkedEvent>>) {
        reply.send(Ok(Vec::new()));
    }

    fn redrive(&self, _event_id: String, _group: String, reply: BusReply<bool>) {
        reply.send(Ok(false));
    }

    fn close(&self) {}
}
