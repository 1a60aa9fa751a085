//! The shared state of a run: time, random numbers, calls in flight, and the trace.
//!
//! Invariant: no job runs, and none is dropped, while a lock of this file is held.

use std::collections::BTreeMap;
use std::collections::btree_map::OccupiedEntry;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::base::random::Random;
use crate::base::sync::lock;
use crate::model::ids::InstanceId;

type Job = Box<dyn FnOnce() + Send>;
type JobsByTime = BTreeMap<(Duration, u64), Job>;

/// Jobs ordered by due time, then by insertion.
#[derive(Default)]
pub(super) struct Jobs(Mutex<(JobsByTime, u64)>);

impl Jobs {
    pub(super) fn add(&self, at: Duration, job: impl FnOnce() + Send + 'static) {
        let mut guard = lock(&self.0);
        let (jobs, count) = &mut *guard;
        *count += 1;
        jobs.insert((at, *count), Box::new(job));
    }

    pub(super) fn run_due(&self, now: Duration) {
        while let Some(job) = self.take_due(now) {
            job();
        }
    }

    pub(super) fn drop_all(&self) {
        while let Some(job) = self.take_due(Duration::MAX) {
            drop(job);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.0).0.is_empty()
    }

    fn take_due(&self, now: Duration) -> Option<Job> {
        let mut guard = lock(&self.0);
        guard.0.first_entry().filter(|first| first.key().0 <= now).map(OccupiedEntry::remove)
    }
}

/// A flag shared by several components.
#[derive(Default)]
pub(super) struct Flag(AtomicBool);

impl Flag {
    pub(super) fn set(&self, is_on: bool) {
        self.0.store(is_on, Ordering::Relaxed);
    }

    pub(super) fn is_on(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// A process as seen by the other components.
pub(super) struct Host {
    pub(super) instance: InstanceId,
    /// The jobs to run during the process's next turn.
    pub(super) inbox: Jobs,
    pub(super) is_dead: Flag,
    pub(super) is_closing: Flag,
    /// The pending client calls, by call number.
    pub(super) open_calls: Mutex<BTreeMap<u64, String>>,
}

/// The percentages of calls that are lost or delayed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Weather {
    pub(super) lost: usize,
    pub(super) slow: usize,
}

/// The results of a run.
#[derive(Default)]
pub(super) struct Report {
    /// The first violated invariant.
    pub(super) failure: Option<String>,
    pub(super) trace: Vec<String>,
    /// How often each kind of event has happened.
    pub(super) counts: BTreeMap<&'static str, u64>,
    pub(super) simulated: Duration,
}

struct State {
    random: Random,
    weather: Weather,
    calls: u64,
    report: Report,
}

pub(super) struct Network {
    state: Mutex<State>,
    /// Calls in flight to the stores. They arrive even if their process has crashed.
    pub(super) in_flight: Jobs,
    is_traced: bool,
}

impl Network {
    pub(super) fn new(seed: u64, is_traced: bool) -> Arc<Self> {
        let (random, weather) = (Random::new(seed), Weather::default());
        let state = Mutex::new(State { random, weather, calls: 0, report: Report::default() });
        Arc::new(Self { state, in_flight: Jobs::default(), is_traced })
    }

    pub(super) fn now(&self) -> Duration {
        lock(&self.state).report.simulated
    }

    pub(super) fn advance(&self, time: Duration) {
        lock(&self.state).report.simulated += time;
    }

    pub(super) fn set_weather(&self, weather: Weather) {
        lock(&self.state).weather = weather;
    }

    pub(super) fn below(&self, bound: usize) -> usize {
        lock(&self.state).random.below(bound)
    }

    pub(super) fn chance(&self, percent: usize) -> bool {
        self.below(100) < percent
    }

    pub(super) fn pick<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Returns a random time between `least` and `most` milliseconds from now.
    pub(super) fn after(&self, least: usize, most: usize) -> Duration {
        let mut state = lock(&self.state);
        state.report.simulated + state.random.millis(least, most)
    }

    /// Returns the arrival time of a message sent now.
    pub(super) fn arrival(&self) -> Duration {
        let slow = lock(&self.state).weather.slow;
        if self.chance(slow) { self.after(20, 400) } else { self.after(1, 10) }
    }

    pub(super) fn loses(&self) -> bool {
        let lost = lock(&self.state).weather.lost;
        self.chance(lost)
    }

    pub(super) fn next_call(&self) -> u64 {
        let mut state = lock(&self.state);
        state.calls += 1;
        state.calls
    }

    pub(super) fn count(&self, event: &'static str) {
        *lock(&self.state).report.counts.entry(event).or_default() += 1;
    }

    pub(super) fn times(&self, event: &str) -> u64 {
        lock(&self.state).report.counts.get(event).copied().unwrap_or(0)
    }

    /// Adds a line to the trace. The text is only built if tracing is enabled.
    pub(super) fn note(&self, text: impl FnOnce() -> String) {
        if self.is_traced {
            let line = format!("{:>8.3}s {}", self.now().as_secs_f64(), text());
            lock(&self.state).report.trace.push(line);
        }
    }

    pub(super) fn fail(&self, invariant: String) {
        self.note(|| format!("FAILED: {invariant}"));
        lock(&self.state).report.failure.get_or_insert(invariant);
    }

    pub(super) fn has_failed(&self) -> bool {
        lock(&self.state).report.failure.is_some()
    }

    pub(super) fn take_report(&self) -> Report {
        std::mem::take(&mut lock(&self.state).report)
    }
}
