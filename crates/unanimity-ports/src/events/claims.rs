//! Tracks the streams that one subscription of a durable bus has claimed within its group, with
//! their pending events and unreported results.
//!
//! Does no I/O; the bus stores the reports and claims the streams. Invariants: an event is settled
//! at most once; a report that could not be stored is resubmitted, and storing a report is
//! idempotent.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use super::BusEvent;
use crate::model::time::Timestamp;

/// The maximum number of events fetched per claimed stream.
const BATCH_MAX: usize = 64;
/// The approximate number of events that a subscription buffers.
const HELD_TARGET: usize = 2_048;

/// An event of a claimed stream.
#[derive(Clone, Debug)]
pub struct ClaimedEvent {
    pub position: i64,
    /// Whether the event was previously parked.
    pub is_redriven: bool,
    pub event: Arc<BusEvent>,
}

/// A claimed stream with its next events, in order.
#[derive(Debug)]
pub struct StreamBatch {
    pub stream: String,
    /// How many processes have died while handling the first event.
    pub deaths: u32,
    pub events: Vec<ClaimedEvent>,
}

/// An event to park.
#[derive(Clone, Debug)]
pub struct Park {
    pub event_id: String,
    pub attempts: u32,
    pub message: String,
    pub at: Timestamp,
}

/// The results of a stream's events, to be saved in the store.
#[derive(Debug, Default)]
pub struct Report {
    pub stream: String,
    /// The last settled position.
    pub handled: Option<i64>,
    /// Redriven events that were handled.
    pub redriven: Vec<String>,
    pub parked: Vec<Park>,
    /// Whether to release the claim, so that other subscriptions can claim the stream.
    pub is_last: bool,
}

impl Report {
    fn is_empty(&self) -> bool {
        let has_settled =
            self.handled.is_some() || !self.redriven.is_empty() || !self.parked.is_empty();
        !has_settled && !self.is_last
    }

    fn add(&mut self, later: Self) {
        self.handled = self.handled.max(later.handled);
        self.redriven.extend(later.redriven);
        self.parked.extend(later.parked);
        self.is_last |= later.is_last;
    }
}

#[derive(Debug, Default)]
struct ClaimedStream {
    waiting: VecDeque<ClaimedEvent>,
    report: Report,
}

/// The claimed streams of a subscription.
#[derive(Debug)]
pub struct Claims {
    claimed: HashMap<String, ClaimedStream>,
    streams_max: usize,
    unreported: HashSet<String>,
    is_ending: bool,
    /// No stream is claimed while this is false.
    pub has_begun: bool,
}

impl Claims {
    pub fn new(streams_max: usize) -> Self {
        let (claimed, unreported) = (HashMap::new(), HashSet::new());
        Self {
            claimed,
            streams_max: streams_max.max(1),
            unreported,
            is_ending: false,
            has_begun: true,
        }
    }

    /// How many more streams may be claimed.
    pub fn room(&self) -> usize {
        if self.is_ending || !self.has_begun {
            0
        } else {
            self.streams_max.saturating_sub(self.claimed.len())
        }
    }

    /// How many events to fetch per claimed stream.
    pub fn batch(&self) -> usize {
        (HELD_TARGET / self.streams_max).clamp(4, BATCH_MAX)
    }

    /// Adds a claimed stream.
    pub fn add(&mut self, batch: &StreamBatch) {
        let report = Report { stream: batch.stream.clone(), ..Report::default() };
        let mut claim = ClaimedStream { waiting: batch.events.iter().cloned().collect(), report };
        if self.is_ending {
            claim.waiting.clear();
        }
        if claim.waiting.is_empty() {
            self.unreported.insert(batch.stream.clone());
        }
        self.claimed.insert(batch.stream.clone(), claim);
    }

    /// Whether this copy of an event can still be settled. False once its stream has been lost or
    /// released.
    pub fn holds(&self, event: &Arc<BusEvent>) -> bool {
        let claim = self.claimed.get(&event.stream);
        claim.is_some_and(|claim| claim.waiting.iter().any(|item| Arc::ptr_eq(&item.event, event)))
    }

    /// Records that an event was handled or must be parked. Returns false if its stream is no
    /// longer claimed.
    pub fn settled(&mut self, event: &Arc<BusEvent>, park: Option<Park>) -> bool {
        let Some(claim) = self.claimed.get_mut(&event.stream) else { return false };
        let mut events = claim.waiting.iter();
        let Some(at) = events.position(|item| Arc::ptr_eq(&item.event, event)) else {
            return false;
        };
        let Some(item) = claim.waiting.remove(at) else { return false };
        if !item.is_redriven {
            claim.report.handled = claim.report.handled.max(Some(item.position));
        } else if park.is_none() {
            claim.report.redriven.push(event.id.clone());
        }
        claim.report.parked.extend(park);
        self.unreported.insert(event.stream.clone());
        true
    }

    /// Releases all streams, and stops claiming new ones.
    pub fn end(&mut self) {
        self.is_ending = true;
        self.release_all();
    }

    /// Releases all streams. Unsettled events will be redelivered, possibly to another
    /// subscription.
    pub fn release_all(&mut self) {
        for (stream, claim) in &mut self.claimed {
            claim.waiting.clear();
            self.unreported.insert(stream.clone());
        }
    }

    /// Takes the reports to store. If storing them fails, [`Claims::put_back`] restores them.
    pub fn reports(&mut self) -> Vec<Report> {
        let mut reports = Vec::new();
        for stream in self.unreported.drain() {
            let Some(claim) = self.claimed.get_mut(&stream) else { continue };
            let next = Report { stream: stream.clone(), ..Report::default() };
            let mut report = std::mem::replace(&mut claim.report, next);
            if claim.waiting.is_empty() {
                report.is_last = true;
                self.claimed.remove(&stream);
            }
            if !report.is_empty() {
                reports.push(report);
            }
        }
        // A consistent order prevents deadlocks in the store.
        reports.sort_unstable_by(|one, other| one.stream.cmp(&other.stream));
        reports
    }

    /// Restores reports that could not be stored.
    pub fn put_back(&mut self, reports: Vec<Report>) {
        for mut report in reports {
            let stream = report.stream.clone();
            self.unreported.insert(stream.clone());
            let claim = self.claimed.entry(stream).or_default();
            report.add(std::mem::take(&mut claim.report));
            report.is_last = false;
            claim.report = report;
        }
    }

    /// The number of claimed streams.
    pub fn count(&self) -> usize {
        self.claimed.len()
    }

    pub fn has(&self, stream: &str) -> bool {
        self.claimed.contains_key(stream)
    }

    pub fn streams(&self) -> Vec<String> {
        self.claimed.keys().cloned().collect()
    }

    /// Removes streams that other subscriptions have claimed.
    pub fn lost(&mut self, streams: &[String]) {
        for stream in streams {
            self.claimed.remove(stream);
            self.unreported.remove(stream);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::value::Value;

    fn batch(ids: &[(i64, &str, bool)]) -> StreamBatch {
        let text = |text: &str| text.to_owned();
        let item = |(position, id, is_redriven): &(i64, &str, bool)| {
            let (kind, stream, body) = (text("k"), text("s"), Value::Null);
            let event = Arc::new(BusEvent { id: text(id), kind, stream, body });
            ClaimedEvent { position: *position, is_redriven: *is_redriven, event }
        };
        StreamBatch { stream: text("s"), deaths: 0, events: ids.iter().map(item).collect() }
    }

    /// Claims with one stream of two events.
    fn two() -> (Claims, Arc<BusEvent>, Arc<BusEvent>) {
        let mut claims = Claims::new(1);
        let batch = batch(&[(4, "a", false), (7, "b", false)]);
        claims.add(&batch);
        (claims, batch.events[0].event.clone(), batch.events[1].event.clone())
    }

    fn park(id: &str) -> Park {
        let (event_id, message) = (id.to_owned(), "no".to_owned());
        Park { event_id, attempts: 3, message, at: Timestamp(1) }
    }

    #[test]
    fn a_stream_is_released_with_the_report_of_its_last_event() {
        let (mut claims, a, b) = two();
        assert_eq!((claims.room(), claims.reports().len()), (0, 0));
        assert!(claims.settled(&a, None));
        let first = claims.reports();
        assert_eq!((first[0].handled, first[0].is_last), (Some(4), false));
        assert!(claims.settled(&b, Some(park("b"))));
        let last = claims.reports();
        assert_eq!((last[0].handled, last[0].is_last, last[0].parked.len()), (Some(7), true, 1));
        assert_eq!(claims.room(), 1);
        assert!(!claims.settled(&b, None), "settled once");
    }

    #[test]
    fn a_report_that_was_not_stored_is_repeated_with_later_results() {
        let (mut claims, a, b) = two();
        claims.settled(&a, None);
        let reports = claims.reports();
        claims.settled(&b, None);
        claims.put_back(reports);
        let again = claims.reports();
        assert_eq!((again.len(), again[0].handled, again[0].is_last), (1, Some(7), true));
        claims.put_back(again);
        assert_eq!(claims.room(), 0, "it stays claimed until the report is stored");
        assert!(claims.reports()[0].is_last);
    }

    #[test]
    fn a_redriven_event_does_not_advance_the_position() {
        let mut claims = Claims::new(1);
        let batch = batch(&[(3, "r", true)]);
        claims.add(&batch);
        claims.settled(&batch.events[0].event, None);
        let reports = claims.reports();
        assert_eq!((reports[0].handled, reports[0].redriven.len()), (None, 1));
    }

    #[test]
    fn ended_claims_release_all_streams_and_claim_no_more() {
        let (mut claims, a, b) = two();
        claims.settled(&a, None);
        claims.end();
        let reports = claims.reports();
        assert_eq!((reports[0].handled, reports[0].is_last), (Some(4), true));
        assert_eq!(claims.room(), 0);
        assert!(!claims.holds(&b));
    }

    #[test]
    fn an_event_of_a_lost_stream_cannot_be_settled_even_if_the_stream_is_claimed_again() {
        let (mut claims, a, _) = two();
        claims.lost(&claims.streams());
        assert!(!claims.holds(&a) && !claims.settled(&a, None));
        let again = batch(&[(4, "a", false)]);
        claims.add(&again);
        assert!(!claims.holds(&a) && claims.holds(&again.events[0].event));
    }
}
