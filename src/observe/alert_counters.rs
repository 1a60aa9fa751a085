//! Counts events since the last reading, for rate-based alert rules. There is a single reader.
//!
//! Invariants: counting an event takes a short, uncontended lock, and allocates nothing beyond the
//! first few failures. A partition is reported in every reading until it heals.

use std::sync::Mutex;

use crate::base::sync::lock;
use crate::model::event::CoordinationEvent;
use crate::model::ids::CoordinationId;

/// How many failures are kept, with their ids, between two readings.
const FAILURES_MAX: usize = 5;

/// A failed coordination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The coordination's id.
    pub id: CoordinationId,
    /// The error message if known, and otherwise the coordination's public state.
    pub description: String,
}

/// A node that cannot reach a majority of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostMajority {
    /// The node's id.
    pub node: String,
    /// The members that the node knows to be unreachable.
    pub unreachable: Vec<String>,
}

/// The counts between two readings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AlertCounts {
    /// Coordinations that finished, or started waiting for an operator, except expected aborts.
    pub ended: u64,
    /// How many of them did not commit.
    pub failed: u64,
    /// How many of them took longer than the threshold.
    pub slow: u64,
    /// The duration of the slowest of them.
    pub slowest_ms: u64,
    /// The number of deadlocks detected.
    pub deadlocks: u64,
    /// The first few failures.
    pub failures: Vec<Failure>,
    /// The node that currently has no majority, if any.
    pub lost_majority: Option<LostMajority>,
}

/// Counts events until the next reading.
#[derive(Debug)]
pub struct AlertCounters {
    slow_ms: f64,
    counts: Mutex<AlertCounts>,
}

impl AlertCounters {
    /// Creates counters that treat a coordination as slow if it takes longer than `slow_ms`
    /// milliseconds.
    pub fn new(slow_ms: f64) -> Self {
        Self { slow_ms, counts: Mutex::default() }
    }

    /// Counts an event without blocking.
    pub fn note(&self, event: &CoordinationEvent) {
        match event {
            CoordinationEvent::Completed { is_expected: true, .. }
            | CoordinationEvent::Started { .. }
            | CoordinationEvent::Rejected { .. } => {}
            CoordinationEvent::Completed {
                id, success, state, duration, is_workflow_run, ..
            } => {
                // A run may wait for days by design. Its steps are measured separately.
                let duration_ms = if *is_workflow_run { 0 } else { duration.as_millis() };
                self.note_end(id, *success, state, u64::try_from(duration_ms).unwrap_or(u64::MAX));
            }
            CoordinationEvent::Failed { id, message, .. } => self.change(|counts| {
                counts.ended += 1;
                counts.fail(id, message);
            }),
            CoordinationEvent::Deadlock(_) => self.change(|counts| counts.deadlocks += 1),
            CoordinationEvent::Partition { node, unreachable, .. } => {
                let lost = LostMajority { node: node.clone(), unreachable: unreachable.clone() };
                self.change(|counts| counts.lost_majority = Some(lost));
            }
            CoordinationEvent::PartitionHealed { .. } => {
                self.change(|counts| counts.lost_majority = None);
            }
        }
    }

    /// Returns the counts since the last reading, and resets them to zero.
    pub fn read(&self) -> AlertCounts {
        self.change(|counts| {
            let next = AlertCounts {
                lost_majority: counts.lost_majority.clone(),
                ..AlertCounts::default()
            };
            std::mem::replace(counts, next)
        })
    }

    #[expect(clippy::cast_precision_loss, reason = "no duration reaches 2^53 ms")]
    fn note_end(&self, id: &CoordinationId, success: bool, state: &str, duration_ms: u64) {
        self.change(|counts| {
            counts.ended += 1;
            counts.slow += u64::from(duration_ms as f64 > self.slow_ms);
            counts.slowest_ms = counts.slowest_ms.max(duration_ms);
            if !success {
                counts.fail(id, state);
            }
        });
    }

    fn change<T>(&self, change: impl FnOnce(&mut AlertCounts) -> T) -> T {
        change(&mut lock(&self.counts))
    }
}

impl AlertCounts {
    fn fail(&mut self, id: &CoordinationId, description: &str) {
        self.failed += 1;
        if self.failures.len() < FAILURES_MAX {
            self.failures.push(Failure { id: id.clone(), description: description.to_owned() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::time::Timestamp;

    fn ended(number: usize, success: bool, duration_ms: u64) -> CoordinationEvent {
        let id = CoordinationId::new(&format!("c{number}")).unwrap();
        let state = if success { "committed" } else { "aborted" };
        CoordinationEvent::Completed {
            failure: None,
            id,
            success,
            state,
            duration: std::time::Duration::from_millis(duration_ms),
            code: None,
            is_workflow_run: false,
            is_expected: false,
        }
    }

    #[test]
    fn a_workflow_run_that_waited_is_not_slow() {
        let counters = AlertCounters::new(100.0);
        let mut event = ended(1, true, 86_400_000);
        if let CoordinationEvent::Completed { is_workflow_run, .. } = &mut event {
            *is_workflow_run = true;
        }
        counters.note(&event);
        let counts = counters.read();
        assert_eq!((counts.ended, counts.slow, counts.slowest_ms), (1, 0, 0));
    }

    #[test]
    fn a_reading_counts_events_since_the_last_one() {
        let counters = AlertCounters::new(100.0);
        for number in 0..10 {
            counters.note(&ended(number, number % 2 == 0, 95 + number as u64));
        }
        let counts = counters.read();
        assert_eq!((counts.ended, counts.failed, counts.slow, counts.slowest_ms), (10, 5, 4, 104));
        assert_eq!(counts.failures.len(), 5);
        assert_eq!(
            (counts.failures[0].id.as_str(), counts.failures[0].description.as_str()),
            ("c1", "aborted")
        );
        assert_eq!(counters.read(), AlertCounts::default(), "nothing happened since");
    }

    #[test]
    fn only_the_first_few_failures_are_kept_by_name() {
        let counters = AlertCounters::new(100.0);
        (0..1_000).for_each(|number| counters.note(&ended(number, false, 1)));
        let counts = counters.read();
        assert_eq!((counts.failed, counts.failures.len()), (1_000, FAILURES_MAX));
    }

    #[test]
    fn a_coordination_that_waits_for_an_operator_counts_as_failed() {
        let counters = AlertCounters::new(100.0);
        let id = CoordinationId::new("c1").unwrap();
        counters.note(&CoordinationEvent::Failed { id, message: "torn".into(), at: Timestamp(0) });
        let counts = counters.read();
        assert_eq!(
            (counts.ended, counts.failed, counts.failures[0].description.as_str()),
            (1, 1, "torn")
        );
    }

    #[test]
    fn a_partition_is_reported_until_it_is_healed() {
        let counters = AlertCounters::new(100.0);
        let (node, unreachable) = ("a".to_owned(), vec!["b".to_owned()]);
        let lost = LostMajority { node: node.clone(), unreachable: unreachable.clone() };
        let at = Timestamp(0);
        counters.note(&CoordinationEvent::Partition { node: node.clone(), unreachable, at });
        assert_eq!(counters.read().lost_majority, Some(lost.clone()));
        assert_eq!(counters.read().lost_majority, Some(lost), "it is not over");
        counters.note(&CoordinationEvent::PartitionHealed { node, detected_at: at, at });
        assert_eq!(counters.read().lost_majority, None);
    }
}
