//! The state of a run: random numbers, a clock, and scheduled events.
//!
//! Events with the same time happen in the order in which they were scheduled, so a seed always
//! gives the same run.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::time::Timestamp;

use super::random::Random;

/// A simulation run with events of type `E` and injectable bugs of type `B`.
pub(crate) struct Run<B, E> {
    pub(crate) random: Random,
    pub(crate) now: Timestamp,
    pub(crate) bug: Option<B>,
    /// No fault is injected after this time.
    faults_end_at: Duration,
    pub(crate) events: BTreeMap<(Timestamp, u64), E>,
    planned: u64,
}

impl<B: Copy + PartialEq, E> Run<B, E> {
    pub(crate) fn new(seed: u64, bug: Option<B>, faults_end_at: Duration) -> Self {
        Self {
            random: Random::new(seed),
            now: Timestamp(0),
            bug,
            faults_end_at,
            events: BTreeMap::new(),
            planned: 0,
        }
    }

    pub(crate) fn schedule(&mut self, delay: Duration, event: E) {
        self.planned += 1;
        self.events.insert((self.now + delay, self.planned), event);
    }

    /// Takes the next event that is scheduled for `until` or before, and moves the clock to it.
    pub(crate) fn next_event(&mut self, until: Timestamp) -> Option<E> {
        let first = self.events.first_entry().filter(|first| first.key().0 <= until)?;
        self.now = self.now.max(first.key().0);
        Some(first.remove())
    }

    pub(crate) fn is_fault_free(&self) -> bool {
        self.now >= Timestamp(0) + self.faults_end_at
    }

    /// Randomly decides whether to inject a fault, with the given probability.
    pub(crate) fn chance(&mut self, percent: usize) -> bool {
        !self.is_fault_free() && self.random.chance(percent)
    }
}
