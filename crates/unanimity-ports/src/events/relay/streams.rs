//! A relay's state: its streams, the events in flight, and the pending deadlines.
//!
//! Does no I/O, and takes the time as an argument. Invariants: at most one event per stream is in
//! flight, and the others wait behind it in order; a response applies only to its own attempt.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use tokio::time::Instant;

use super::super::{Delivery, EventHandler, Handled};
use super::Offer;
use super::consumers::{ConsumerId, Consumers};
use crate::protocol::retry::Backoff;

/// After this many failed attempts, an event's back-off exceeds one second.
const LONG_BACKOFF_ATTEMPTS: u32 = 5;

/// Identifies an attempt, so that late responses to earlier attempts are ignored.
pub(super) type Serial = u64;

/// An attempt to handle an event.
pub(super) struct Attempt {
    pub(super) stream: Arc<str>,
    pub(super) serial: Serial,
    pub(super) delivery: Delivery,
    pub(super) handler: Arc<dyn EventHandler>,
}

/// The result of an attempt. The stream waits until the result is settled.
pub(super) struct Outcome<T> {
    pub(super) stream: Arc<str>,
    pub(super) offer: Offer<T>,
    pub(super) result: AttemptResult,
}

pub(super) enum AttemptResult {
    Done,
    Outage { delay: std::time::Duration },
    Parked { message: String },
    Failed { message: String, delay: std::time::Duration },
}

struct HeldEvent<T> {
    offer: Offer<T>,
    arrival: u64,
    /// The serial of its first failed attempt in this relay.
    failing_since: Option<Serial>,
}

enum Head<T> {
    /// Ready for a handler.
    Ready(HeldEvent<T>),
    /// A handler is running.
    InFlight { held: HeldEvent<T>, consumer: ConsumerId, serial: Serial, until: Instant },
    /// The handler has responded, and the bus is settling the event.
    Settling { arrival: u64, consumer: ConsumerId, failing_since: Option<Serial> },
    /// Waiting for the next attempt, which is due at `at`.
    Retrying { held: HeldEvent<T>, serial: Serial, at: Instant },
    /// A placeholder while the event is being moved.
    Moved,
}

struct Stream<T> {
    head: Head<T>,
    waiting: VecDeque<HeldEvent<T>>,
    /// The number of consecutive attempts that have met an outage.
    outages: u32,
}

pub(super) struct Streams<T> {
    held_max: usize,
    backoff: Backoff,
    pub(super) consumers: Consumers,
    by_name: HashMap<Arc<str>, Stream<T>>,
    ready: VecDeque<Arc<str>>,
    /// The streams whose attempt times out, or whose retry is due.
    due: BTreeMap<(Instant, Serial), Arc<str>>,
    held: usize,
    in_flight: usize,
    arrivals: u64,
    serials: Serial,
    /// Whether an event with a long back-off has failed since a consumer last handled an event.
    may_end_outage: bool,
    stopped: bool,
}

impl<T> Streams<T> {
    pub(super) fn new(held_max: usize, backoff: Backoff) -> Self {
        Self {
            held_max,
            backoff,
            consumers: Consumers::default(),
            by_name: HashMap::new(),
            ready: VecDeque::new(),
            due: BTreeMap::new(),
            held: 0,
            in_flight: 0,
            arrivals: 0,
            serials: 0,
            may_end_outage: false,
            stopped: false,
        }
    }

    pub(super) fn room(&self) -> usize {
        if self.stopped { 0 } else { self.held_max.saturating_sub(self.held) }
    }

    pub(super) fn put(&mut self, offer: Offer<T>) -> Result<(), Offer<T>> {
        if self.room() == 0 {
            return Err(offer);
        }
        self.held += 1;
        self.arrivals += 1;
        let held = HeldEvent { offer, arrival: self.arrivals, failing_since: None };
        let name: &str = &held.offer.event.stream;
        match self.by_name.get_mut(name) {
            Some(stream) => stream.waiting.push_back(held),
            None => {
                let name: Arc<str> = Arc::from(name);
                let stream =
                    Stream { head: Head::Ready(held), waiting: VecDeque::new(), outages: 0 };
                self.by_name.insert(Arc::clone(&name), stream);
                self.ready.push_back(name);
            }
        }
        Ok(())
    }

    /// Starts the next attempt, if possible.
    pub(super) fn next(&mut self, now: Instant) -> Option<Attempt> {
        if self.stopped || !self.consumers.has_room() {
            return None;
        }
        for index in 0..self.ready.len() {
            let stream = self.by_name.get_mut(&self.ready[index])?;
            let Head::Ready(held) = &stream.head else {
                unreachable!("`ready` only contains streams with a ready event")
            };
            let Some((id, consumer)) = self.consumers.choose(&held.offer.event) else { continue };
            let name = self.ready.remove(index)?;
            let Head::Ready(held) = std::mem::replace(&mut stream.head, Head::Moved) else {
                return None;
            };
            self.serials += 1;
            self.in_flight += 1;
            let (serial, until) = (self.serials, now + consumer.timeout);
            let event = Arc::clone(&held.offer.event);
            let delivery = Delivery { event, attempt: held.offer.attempts.saturating_add(1) };
            let handler = Arc::clone(&consumer.handler);
            stream.head = Head::InFlight { held, consumer: id, serial, until };
            self.due.insert((until, serial), Arc::clone(&name));
            return Some(Attempt { stream: name, serial, delivery, handler });
        }
        None
    }

    /// Handles a handler's response. Returns `None` if its attempt has already ended.
    pub(super) fn answered(
        &mut self,
        name: &Arc<str>,
        serial: Serial,
        handled: Handled,
    ) -> Option<Outcome<T>> {
        let stream = self.by_name.get_mut(name)?;
        let head = std::mem::replace(&mut stream.head, Head::Moved);
        let (held, consumer) = match head {
            Head::InFlight { held, consumer, serial: current, until } if current == serial => {
                self.due.remove(&(until, serial));
                (held, consumer)
            }
            other => {
                stream.head = other;
                return None;
            }
        };
        let HeldEvent { mut offer, arrival, failing_since } = held;
        let failing_since = failing_since.or(Some(serial));
        stream.head = Head::Settling { arrival, consumer, failing_since };
        let is_outage = handled == Handled::Outage;
        stream.outages = if is_outage { stream.outages.saturating_add(1) } else { 0 };
        offer.attempts = offer.attempts.saturating_add(u32::from(!is_outage));
        let backoff = Backoff { seed: self.backoff.seed ^ arrival, ..self.backoff };
        let attempts_max = self.consumers.get(consumer).map_or(1, |consumer| consumer.attempts_max);
        let result = match handled {
            Handled::Done => AttemptResult::Done,
            Handled::Outage => {
                AttemptResult::Outage { delay: backoff.for_probes().delay(stream.outages - 1) }
            }
            Handled::Rejected { message } => AttemptResult::Parked { message },
            Handled::Failed { message } if offer.attempts >= attempts_max => {
                AttemptResult::Parked { message }
            }
            Handled::Failed { message } => {
                // With unlimited attempts, extra retries are free, so retry more often.
                let backoff = if attempts_max == u32::MAX { backoff.for_probes() } else { backoff };
                AttemptResult::Failed { message, delay: backoff.delay(offer.attempts - 1) }
            }
        };
        if matches!(result, AttemptResult::Done) {
            self.end_outage(consumer);
        }
        Some(Outcome { stream: Arc::clone(name), offer, result })
    }

    /// Called when a consumer has handled an event. If it had handled none since other events began
    /// to fail, the cause was probably an outage that is now over, so those events are retried
    /// immediately. An event that fails while others succeed keeps its growing back-off.
    fn end_outage(&mut self, consumer: ConsumerId) {
        let Some(handled_before) = self.consumers.handled(consumer, self.serials) else { return };
        if !std::mem::take(&mut self.may_end_outage) {
            return;
        }
        let Some(kind) = self.consumers.get(consumer).map(|consumer| consumer.kind.clone()) else {
            return;
        };
        let mut over = Vec::new();
        for (name, stream) in &self.by_name {
            if let Head::Retrying { held, serial, at } = &stream.head
                && held.offer.attempts >= LONG_BACKOFF_ATTEMPTS
                && held.failing_since.is_some_and(|since| since > handled_before)
                && kind.as_ref().is_none_or(|kind| *kind == held.offer.event.kind)
            {
                over.push((held.arrival, Arc::clone(name), *serial, *at));
            }
        }
        over.sort_unstable_by_key(|(arrival, ..)| *arrival);
        for (_, name, serial, at) in over {
            self.due.remove(&(at, serial));
            self.retry(name, serial);
        }
    }

    /// Fails the attempts that have timed out, and marks events as ready once their back-off has
    /// elapsed.
    pub(super) fn expire_deadlines(&mut self, now: Instant) -> Vec<Outcome<T>> {
        let mut outcomes = Vec::new();
        while let Some(entry) = self.due.first_entry().filter(|entry| entry.key().0 <= now) {
            let ((_, serial), name) = entry.remove_entry();
            if let Some(Stream { head: Head::InFlight { consumer, .. }, .. }) =
                self.by_name.get(&name)
            {
                let consumer = self.consumers.get(*consumer);
                let seconds = consumer.map_or(0.0, |consumer| consumer.timeout.as_secs_f64());
                let message = format!("the handler did not respond within {seconds} s");
                outcomes.extend(self.answered(&name, serial, Handled::Failed { message }));
            } else {
                self.retry(name, serial);
            }
        }
        outcomes
    }

    fn retry(&mut self, name: Arc<str>, serial: Serial) {
        let Some(stream) = self.by_name.get_mut(&name) else { return };
        match std::mem::replace(&mut stream.head, Head::Moved) {
            Head::Retrying { held, serial: current, .. } if current == serial => {
                stream.head = Head::Ready(held);
                self.ready.push_back(name);
            }
            other => stream.head = other,
        }
    }

    /// Holds a failed event for a retry.
    pub(super) fn retry_later(&mut self, name: &Arc<str>, offer: Offer<T>, at: Instant) {
        let Some(stream) = self.by_name.get_mut(name) else { return };
        let Head::Settling { arrival, consumer, failing_since } = stream.head else { return };
        self.serials += 1;
        let serial = self.serials;
        self.may_end_outage |= offer.attempts >= LONG_BACKOFF_ATTEMPTS;
        let held = HeldEvent { offer, arrival, failing_since };
        stream.head = Head::Retrying { held, serial, at };
        self.consumers.finished(consumer);
        self.in_flight -= 1;
        self.due.insert((at, serial), Arc::clone(name));
    }

    /// Removes a settled event, and marks the next event of its stream as ready.
    pub(super) fn settled(&mut self, name: &Arc<str>) {
        let Some(stream) = self.by_name.get(name) else { return };
        let Head::Settling { consumer, .. } = stream.head else { return };
        self.consumers.finished(consumer);
        self.in_flight -= 1;
        self.held -= 1;
        self.advance(name);
    }

    fn advance(&mut self, name: &Arc<str>) {
        let Some(stream) = self.by_name.get_mut(name) else { return };
        match stream.waiting.pop_front() {
            Some(held) => {
                stream.head = Head::Ready(held);
                self.ready.push_back(Arc::clone(name));
            }
            None => {
                self.by_name.remove(name);
            }
        }
    }

    /// Removes the events that no consumer accepts any more. Returns the number removed.
    pub(super) fn remove_unwanted(&mut self) -> usize {
        let before = self.held;
        let mut emptied = Vec::new();
        for (name, stream) in &mut self.by_name {
            let is_wanted = |held: &HeldEvent<T>| self.consumers.wants(&held.offer.event);
            let waited = stream.waiting.len();
            stream.waiting.retain(is_wanted);
            self.held -= waited - stream.waiting.len();
            if let Head::Ready(held) | Head::Retrying { held, .. } = &stream.head
                && !is_wanted(held)
            {
                self.held -= 1;
                emptied.push(Arc::clone(name));
            }
        }
        for name in emptied {
            self.ready.retain(|ready| *ready != name);
            self.advance(&name);
        }
        before - self.held
    }

    /// When [`Streams::expire_deadlines`] must be called next.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.due.first_key_value().map(|((at, _), _)| *at)
    }

    /// Stops starting new attempts.
    pub(super) fn stop(&mut self) {
        self.stopped = true;
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stopped
    }

    /// Whether no event is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight == 0
    }

    /// Removes and returns all events, in order. The relay must be stopped and idle.
    pub(super) fn drain(&mut self) -> Vec<Offer<T>> {
        self.due.clear();
        self.ready.clear();
        self.held = 0;
        let mut all: Vec<HeldEvent<T>> = Vec::new();
        for (_, stream) in self.by_name.drain() {
            if let Head::Ready(held) | Head::Retrying { held, .. } = stream.head {
                all.push(held);
            }
            all.extend(stream.waiting);
        }
        all.sort_by_key(|held| held.arrival);
        all.into_iter().map(|held| held.offer).collect()
    }
}
