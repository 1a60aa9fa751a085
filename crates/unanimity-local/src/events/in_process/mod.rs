//! The in-process bus. Nothing outlives the process, and other processes do not see the events.
//!
//! A group is a relay whose consumers are the group's subscriptions, and it is removed with its
//! last subscription. There is no deduplication: an event that is published twice is delivered
//! twice.
//!
//! Invariants: publishing never blocks; if any interested group's queue is full, the publish is
//! rejected and no group receives the event; a slow subscription only delays its own group;
//! handlers are called without the bus lock, so they may publish.

#[cfg(test)]
mod in_process_test;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, mpsc};

use tokio::runtime::Handle;

use super::check::{PRIVATE_GROUP_PREFIX, check_event, check_subscription};
use super::relay::{BACKOFF, Consumer, ConsumerId, Offer, Relay, ResumeGuard, Settle};
use super::{
    BusEvent, BusReply, EventBus, EventBusError, ParkedEvent, SET_ASIDE, SubscribeRequest,
    SubscriptionId,
};
use crate::base::clock;
use crate::base::sync::lock;
use crate::protocol::retry::Backoff;

const BUS: &str = "of this process";

/// The default limit on the events queued per group, including those in flight.
pub const QUEUE_MAX: usize = 10_000;
const PARKED_MAX: usize = 10_000;
/// The bus remembers the types of at least this many recent ids.
const RECENT_IDS: usize = 10_000;

type Parked = Mutex<VecDeque<ParkedEvent>>;

/// Delivers events to subscribers within one process.
pub struct InProcessEventBus {
    state: Mutex<BusState>,
    parked: Arc<Parked>,
    queue_max: usize,
    runtime: Handle,
}

#[derive(Default)]
struct BusState {
    groups: BTreeMap<String, Group>,
    subscriptions: BTreeMap<SubscriptionId, (String, ConsumerId)>,
    ids: u64,
    is_closed: bool,
    /// The types of the latest ids, and of the generation of ids before those.
    kinds: [HashMap<String, String>; 2],
}

impl BusState {
    /// Renames an event if a recent one of another type has its id, and remembers the id.
    fn with_own_id(&mut self, mut event: BusEvent) -> BusEvent {
        while self.kinds.iter().any(|it| it.get(&event.id).is_some_and(|it| *it != event.kind)) {
            event = event.renamed();
        }
        if self.kinds[0].len() >= RECENT_IDS {
            self.kinds.swap(0, 1);
            self.kinds[0].clear();
        }
        self.kinds[0].insert(event.id.clone(), event.kind.clone());
        event
    }
}

struct Group {
    relay: Relay<()>,
    consumers: Vec<(ConsumerId, Option<String>)>,
}

impl Group {
    fn wants(&self, kind: &str) -> bool {
        self.consumers.iter().any(|(_, wanted)| wanted.as_ref().is_none_or(|wanted| wanted == kind))
    }
}

/// Parks the events of a group.
struct GroupSettler {
    group: String,
    parked: Arc<Parked>,
}

impl Settle<()> for GroupSettler {
    fn done(&self, _offer: Offer<()>, _next: ResumeGuard<()>) {}

    fn park(&self, offer: Offer<()>, message: String, _next: ResumeGuard<()>) {
        let (event, group, attempts) = ((*offer.event).clone(), self.group.clone(), offer.attempts);
        let mut events = lock(&self.parked);
        events.push_back(ParkedEvent { event, group, attempts, message, parked_at: clock::now() });
        let excess = events.len().saturating_sub(PARKED_MAX);
        let oldest = events.iter().take(excess).position(|it| !it.message.starts_with(SET_ASIDE));
        let dropped = oldest.and_then(|index| events.remove(index));
        if let Some((ParkedEvent { event, group, .. }, new)) =
            dropped.as_ref().zip(events.back_mut())
        {
            let note =
                format!("parking it dropped the event '{}' of the group '{group}'", event.id);
            new.message = format!("{} ({note})", new.message);
        }
        drop(events);
        if let Some(ParkedEvent { event, group, message, .. }) = dropped {
            let id = event.id;
            tracing::warn!(id, group, "too many parked events, dropping the oldest: {message}");
        }
    }
}

fn refused(reason: String) -> EventBusError {
    EventBusError::Refused { bus: BUS.to_owned(), reason }
}

impl InProcessEventBus {
    /// Creates a bus that queues up to `queue_max` events per group. Its timers run on `runtime`.
    pub fn new(queue_max: usize, runtime: Handle) -> Self {
        let parked = Arc::new(Parked::default());
        Self { state: Mutex::default(), parked, queue_max: queue_max.max(1), runtime }
    }

    fn open(&self) -> Result<MutexGuard<'_, BusState>, EventBusError> {
        let state = lock(&self.state);
        if state.is_closed { Err(EventBusError::Closed) } else { Ok(state) }
    }

    /// Queues an event atomically: for every interested group, or for none.
    fn enqueue(&self, event: BusEvent) -> Result<Vec<Relay<()>>, EventBusError> {
        check_event(BUS, &event)?;
        let mut state = self.open()?;
        let event = state.with_own_id(event);
        let interested = || state.groups.iter().filter(|(_, group)| group.wants(&event.kind));
        if let Some((name, _)) = interested().find(|(_, group)| group.relay.room() == 0) {
            return Err(self.queue_full(name));
        }
        let relays = interested().map(|(_, group)| group.relay.clone()).collect::<Vec<_>>();
        let event = Arc::new(event);
        for relay in &relays {
            let offer = Offer { event: Arc::clone(&event), attempts: 0, ticket: () };
            // This cannot fail, because the lock has been held since the capacity check.
            let _ = relay.put(offer);
        }
        Ok(relays)
    }

    fn queue_full(&self, group: &str) -> EventBusError {
        let whose = match group.strip_prefix(PRIVATE_GROUP_PREFIX) {
            Some(number) => format!("of subscription {number}"),
            None => format!("of group {group:?}"),
        };
        refused(format!(
            "the queue {whose} is full ({} events are waiting for its handler); publish again \
             once the handler has caught up, or increase the bus's queue size",
            self.queue_max
        ))
    }

    fn add_subscription(
        &self,
        request: &SubscribeRequest,
    ) -> Result<SubscriptionId, EventBusError> {
        check_subscription(BUS, request)?;
        let mut state = self.open()?;
        state.ids += 1;
        let id = SubscriptionId(state.ids);
        let name =
            request.group.clone().unwrap_or_else(|| format!("{PRIVATE_GROUP_PREFIX}{}", id.0));
        let group = state.groups.entry(name.clone()).or_insert_with(|| self.new_group(&name, id));
        let relay = group.relay.clone();
        let consumer = relay.add(Consumer::of(request));
        group.consumers.push((consumer, request.kind.clone()));
        state.subscriptions.insert(id, (name, consumer));
        drop(state);
        relay.dispatch();
        Ok(id)
    }

    fn new_group(&self, name: &str, id: SubscriptionId) -> Group {
        let backoff = Backoff { seed: id.0, ..BACKOFF };
        let settler =
            Arc::new(GroupSettler { group: name.to_owned(), parked: Arc::clone(&self.parked) });
        let relay = Relay::new(self.queue_max, backoff, settler, &self.runtime);
        Group { relay, consumers: Vec::new() }
    }

    /// Removes a subscription. Returns its group's relay, and whether the group was removed too.
    fn remove_subscription(
        &self,
        id: SubscriptionId,
    ) -> Result<Option<(Relay<()>, ConsumerId, bool)>, EventBusError> {
        let mut state = self.open()?;
        let Some((name, consumer)) = state.subscriptions.remove(&id) else { return Ok(None) };
        let Some(group) = state.groups.get_mut(&name) else { return Ok(None) };
        group.consumers.retain(|(other, _)| *other != consumer);
        let relay = group.relay.clone();
        let is_last = group.consumers.is_empty();
        if is_last {
            state.groups.remove(&name);
        }
        if name.starts_with(PRIVATE_GROUP_PREFIX) {
            lock(&self.parked).retain(|parked| parked.group != name);
        }
        Ok(Some((relay, consumer, is_last)))
    }

    fn requeue_parked(
        &self,
        event_id: &str,
        group: &str,
    ) -> Result<Option<Relay<()>>, EventBusError> {
        let state = self.open()?;
        let mut events = lock(&self.parked);
        let index = events.iter().position(|it| it.event.id == event_id && it.group == group);
        let Some(index) = index else { return Ok(None) };
        let parked = events[index].event.clone();
        let interested = state.groups.get(group).filter(|group| group.wants(&parked.kind));
        let Some(interested) = interested else {
            let kind = &parked.kind;
            return Err(refused(format!(
                "group {group:?} has no subscriber for {kind:?}; subscribe a handler, then call \
                 redrive() again"
            )));
        };
        let offer = Offer { event: Arc::new(parked), attempts: 0, ticket: () };
        interested.relay.put(offer).map_err(|_| self.queue_full(group))?;
        events.remove(index);
        Ok(Some(interested.relay.clone()))
    }
}

impl EventBus for InProcessEventBus {
    fn is_durable(&self) -> bool {
        false
    }

    fn publish(&self, event: BusEvent, reply: BusReply<()>) {
        match self.enqueue(event) {
            Err(error) => reply.send(Err(error)),
            Ok(relays) => {
                reply.send(Ok(()));
                relays.iter().for_each(Relay::dispatch);
            }
        }
    }

    fn subscribe(&self, request: SubscribeRequest, reply: BusReply<SubscriptionId>) {
        reply.send(self.add_subscription(&request));
    }

    fn unsubscribe(&self, id: SubscriptionId, reply: BusReply<bool>) {
        match self.remove_subscription(id) {
            Err(error) => reply.send(Err(error)),
            Ok(None) => reply.send(Ok(false)),
            Ok(Some((relay, _, true))) => relay.stop(move |_forgotten| reply.send(Ok(true))),
            Ok(Some((relay, consumer, false))) => {
                relay.leave(consumer, move || reply.send(Ok(true)));
            }
        }
    }

    fn parked(&self, limit: usize, reply: BusReply<Vec<ParkedEvent>>) {
        reply.send(self.open().map(|_| lock(&self.parked).iter().take(limit).cloned().collect()));
    }

    fn redrive(&self, event_id: String, group: String, reply: BusReply<bool>) {
        match self.requeue_parked(&event_id, &group) {
            Err(error) => reply.send(Err(error)),
            Ok(found) => {
                reply.send(Ok(found.is_some()));
                if let Some(relay) = found {
                    relay.dispatch();
                }
            }
        }
    }

    fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        state.subscriptions.clear();
        let groups = std::mem::take(&mut state.groups);
        // Seal under the lock, so that no event is delivered once the bus appears closed.
        for group in groups.values() {
            group.relay.seal();
        }
        drop(state);
        let (sender, ended) = mpsc::channel::<()>();
        for group in groups.into_values() {
            let sender = sender.clone();
            group.relay.stop(move |_forgotten| drop(sender));
        }
        drop(sender);
        // Returns when every relay has dropped its sender.
        let _ = ended.recv();
    }
}
