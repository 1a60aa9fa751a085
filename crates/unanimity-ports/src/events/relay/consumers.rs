//! A relay's consumers, and the number of events that each has in flight. Does no I/O.

use std::sync::Arc;
use std::time::Duration;

use super::super::{BusEvent, EventHandler, SubscribeRequest};

/// Identifies a consumer of one relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConsumerId(u64);

/// A handler with its settings.
#[derive(Clone)]
pub struct Consumer {
    /// The event type to receive, or `None` for all types.
    pub kind: Option<String>,
    /// Handles the events.
    pub handler: Arc<dyn EventHandler>,
    /// The maximum number of attempts before an event is parked.
    pub attempts_max: u32,
    /// The maximum number of events in flight, including those being settled.
    pub in_flight_max: usize,
    /// The handler timeout for one event.
    pub timeout: Duration,
}

impl Consumer {
    /// Builds the consumer for a subscription.
    pub fn of(request: &SubscribeRequest) -> Self {
        Self {
            kind: request.kind.clone(),
            handler: Arc::clone(&request.handler),
            attempts_max: request.attempts_max.max(1),
            in_flight_max: request.in_flight_max.max(1),
            timeout: request.timeout,
        }
    }

    pub(super) fn accepts(&self, event: &BusEvent) -> bool {
        self.kind.as_ref().is_none_or(|kind| *kind == event.kind)
    }
}

struct Entry {
    id: ConsumerId,
    consumer: Consumer,
    in_flight: usize,
    /// The round in which this consumer was last chosen.
    round: u64,
    /// The relay's latest attempt serial at the time this consumer last handled an event.
    handled_at: u64,
    is_leaving: bool,
}

#[derive(Default)]
pub(super) struct Consumers {
    entries: Vec<Entry>,
    ids: u64,
    rounds: u64,
}

impl Consumers {
    pub(super) fn join(&mut self, consumer: Consumer) -> ConsumerId {
        self.ids += 1;
        let id = ConsumerId(self.ids);
        self.entries.push(Entry {
            id,
            consumer,
            in_flight: 0,
            round: 0,
            handled_at: 0,
            is_leaving: false,
        });
        id
    }

    /// Stops giving events to a consumer.
    pub(super) fn leave(&mut self, id: ConsumerId) {
        if let Some(entry) = self.entries.iter_mut().find(|entry| entry.id == id) {
            entry.is_leaving = true;
        }
    }

    /// Whether a consumer has left and has nothing in flight. If so, it is removed.
    pub(super) fn is_gone(&mut self, id: ConsumerId) -> bool {
        self.entries.retain(|entry| entry.id != id || !entry.is_leaving || entry.in_flight > 0);
        self.entries.iter().all(|entry| entry.id != id)
    }

    /// Whether any consumer can take another event.
    pub(super) fn has_room(&self) -> bool {
        self.entries.iter().any(Entry::has_room)
    }

    /// Whether any consumer accepts the event, even if it is busy.
    pub(super) fn wants(&self, event: &BusEvent) -> bool {
        self.entries.iter().any(|entry| !entry.is_leaving && entry.consumer.accepts(event))
    }

    /// Chooses the consumer with the fewest events in flight. Ties go to the one that has waited
    /// longest.
    pub(super) fn choose(&mut self, event: &BusEvent) -> Option<(ConsumerId, &Consumer)> {
        let free = self.entries.iter_mut();
        let free = free.filter(|entry| entry.has_room() && entry.consumer.accepts(event));
        let entry = free.min_by_key(|entry| (entry.in_flight, entry.round))?;
        self.rounds += 1;
        entry.round = self.rounds;
        entry.in_flight += 1;
        Some((entry.id, &entry.consumer))
    }

    /// Records that the consumer has handled an event. `serial` is the relay's latest attempt
    /// serial. Returns the serial recorded for the previous event that it handled.
    pub(super) fn handled(&mut self, id: ConsumerId, serial: u64) -> Option<u64> {
        let entry = self.entries.iter_mut().find(|entry| entry.id == id)?;
        Some(std::mem::replace(&mut entry.handled_at, serial))
    }

    /// Records that one of the consumer's events is no longer in flight.
    pub(super) fn finished(&mut self, id: ConsumerId) {
        if let Some(entry) = self.entries.iter_mut().find(|entry| entry.id == id) {
            entry.in_flight -= 1;
        }
    }

    pub(super) fn get(&self, id: ConsumerId) -> Option<&Consumer> {
        self.entries.iter().find(|entry| entry.id == id).map(|entry| &entry.consumer)
    }
}

impl Entry {
    fn has_room(&self) -> bool {
        !self.is_leaving && self.in_flight < self.consumer.in_flight_max
    }
}
