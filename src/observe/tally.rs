//! The counters and histograms behind the metrics.
//!
//! Invariants: counting uses atomics and never waits, except that failures and the ends of runs
//! briefly take a lock. The number of counters is bounded.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::base::histogram::{DURATIONS, Histogram, LONG_DURATIONS, Reading};
use crate::base::sync::lock;
use crate::model::event::CoordinationEvent;
use crate::model::failure::FailureKind;
use crate::model::ids::StoreName;
use crate::model::outcome::TransactionState;
use crate::model::request::CoordinationType;

use super::metrics::{self, Metric, Sample};
use super::observation::{Activity, Ending, FinishedRun, Observation, Observer};

/// The maximum number of error codes that get a separate counter. There are fewer codes than this.
pub(super) const CODES_MAX: usize = 100;

/// Counts by error code.
#[derive(Debug, Default)]
struct Codes(Mutex<BTreeMap<String, u64>>);

impl Codes {
    fn add(&self, code: &str) {
        let mut counts = lock(&self.0);
        if let Some(count) = counts.get_mut(code) {
            *count += 1;
        } else {
            let code = if counts.len() < CODES_MAX { code } else { "other" };
            *counts.entry(code.to_owned()).or_default() += 1;
        }
    }

    fn samples(&self, metric: &'static Metric, samples: &mut Vec<Sample>) {
        let counts = lock(&self.0);
        let of = |(code, count): (&String, &u64)| Sample::count(metric, *count).labelled([code]);
        samples.extend(counts.iter().map(of));
    }
}

/// The values of the `phase` label.
const PHASES: [&str; 6] = ["prepare", "commit", "abort", "execute", "compensate", "apply"];
/// The kinds of records that a coordination may wait for, as in `Record::kind`.
const RECORDS: [&str; 12] = [
    "begin",
    "adopted",
    "prepared",
    "decision",
    "heuristic",
    "end",
    "step_started",
    "step_done",
    "step_failed",
    "parked",
    "redriven",
    "history",
];
/// The values of the `cause` label.
const CAUSES: [&str; 3] = ["error", "outage", "bug"];
/// The values of the `result` label.
const LOCK_RESULTS: [&str; 2] = ["granted", "refused"];
/// The values of the `question` label.
const QUESTIONS: [&str; 2] = ["propose", "read"];

/// One histogram per label value.
#[derive(Debug)]
struct ByLabel<const N: usize> {
    labels: &'static [&'static str; N],
    histograms: [Histogram; N],
}

impl<const N: usize> ByLabel<N> {
    fn new(labels: &'static [&'static str; N]) -> Self {
        Self { labels, histograms: std::array::from_fn(|_| Histogram::new(DURATIONS)) }
    }

    fn add(&self, label: &str, duration: Duration) {
        if let Some(index) = self.labels.iter().position(|known| *known == label) {
            self.histograms[index].add_duration(duration);
        }
    }

    /// The non-empty histograms.
    fn readings(&self) -> impl Iterator<Item = (&'static str, Reading)> {
        let pairs = self.labels.iter().zip(&self.histograms);
        pairs.map(|(label, histogram)| (*label, histogram.read())).filter(|(_, it)| it.count() > 0)
    }
}

/// The calls to one store.
#[derive(Debug)]
struct StoreCalls {
    store: StoreName,
    durations: ByLabel<{ PHASES.len() }>,
    failures: [AtomicU64; PHASES.len()],
}

/// The number of pairs of a workflow and a queue that get separate label values.
const WORKFLOWS_MAX: usize = 100;

/// The finished runs of one workflow and queue.
#[derive(Debug)]
struct WorkflowRuns {
    labels: [String; 2],
    outcomes: BTreeMap<&'static str, u64>,
    waits: Histogram,
    durations: Histogram,
}

/// The counters of workflow runs.
#[derive(Debug, Default)]
struct RunCounts {
    started: AtomicU64,
    completed: AtomicU64,
    failed: AtomicU64,
    failed_attempts: [AtomicU64; CAUSES.len()],
    workflows: Mutex<Vec<WorkflowRuns>>,
}

impl RunCounts {
    fn note(&self, event: &CoordinationEvent) {
        match event {
            CoordinationEvent::Started { is_workflow_run: true, .. } => increment(&self.started),
            CoordinationEvent::Completed { is_workflow_run: true, success, .. } => {
                increment(if *success { &self.completed } else { &self.failed });
            }
            _ => {}
        }
    }

    fn note_failed_attempt(&self, cause: &str) {
        if let Some(index) = CAUSES.iter().position(|known| *known == cause) {
            increment(&self.failed_attempts[index]);
        }
    }

    fn samples(&self, samples: &mut Vec<Sample>) {
        samples.extend([
            read(&metrics::RUNS_STARTED, &self.started),
            read(&metrics::RUNS_FINISHED, &self.completed).labelled(["completed"]),
            read(&metrics::RUNS_FINISHED, &self.failed).labelled(["failed"]),
        ]);
        for it in lock(&self.workflows).iter() {
            let [workflow, queue] = it.labels.each_ref().map(String::as_str);
            for (outcome, count) in &it.outcomes {
                let sample = Sample::count(&metrics::RUN_OUTCOMES, *count);
                samples.push(sample.labelled([workflow, queue, *outcome]));
            }
            let waits = Sample::histogram(&metrics::QUEUE_WAIT, it.waits.read());
            samples.extend((!queue.is_empty()).then(|| waits.labelled([workflow, queue])));
            let durations = Sample::histogram(&metrics::RUN_DURATION, it.durations.read());
            samples.push(durations.labelled([workflow, queue]));
        }
        for (cause, count) in CAUSES.iter().zip(&self.failed_attempts) {
            samples.push(read(&metrics::ATTEMPTS_FAILED, count).labelled([cause]));
        }
    }
}

/// Counts what one service does.
#[derive(Debug)]
pub struct Tally {
    /// Indexed by the type's position in [`CoordinationType::ALL`].
    started: [AtomicU64; CoordinationType::ALL.len()],
    committed: AtomicU64,
    aborted: AtomicU64,
    expected_aborts: AtomicU64,
    failed: AtomicU64,
    deadlocks: AtomicU64,
    partitions: AtomicU64,
    recovered: AtomicU64,
    runs: RunCounts,
    aborted_by: [Codes; FailureKind::ALL.len()],
    refused: Codes,
    durations: Histogram,
    stores: Vec<StoreCalls>,
    records: ByLabel<{ RECORDS.len() }>,
    locks: ByLabel<{ LOCK_RESULTS.len() }>,
    consensus: ByLabel<{ QUESTIONS.len() }>,
}

fn increment(count: &AtomicU64) {
    count.fetch_add(1, Ordering::Relaxed);
}

fn read(metric: &'static Metric, count: &AtomicU64) -> Sample {
    Sample::count(metric, count.load(Ordering::Relaxed))
}

impl Tally {
    /// Creates the counters for a service with these stores.
    pub fn new(stores: impl IntoIterator<Item = StoreName>) -> Self {
        let calls = |store| StoreCalls {
            store,
            durations: ByLabel::new(&PHASES),
            failures: Default::default(),
        };
        Self {
            started: Default::default(),
            committed: AtomicU64::new(0),
            aborted: AtomicU64::new(0),
            expected_aborts: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            deadlocks: AtomicU64::new(0),
            partitions: AtomicU64::new(0),
            recovered: AtomicU64::new(0),
            runs: RunCounts::default(),
            aborted_by: Default::default(),
            refused: Codes::default(),
            durations: Histogram::new(DURATIONS),
            stores: stores.into_iter().map(calls).collect(),
            records: ByLabel::new(&RECORDS),
            locks: ByLabel::new(&LOCK_RESULTS),
            consensus: ByLabel::new(&QUESTIONS),
        }
    }

    /// Counts an event.
    pub fn note(&self, event: &CoordinationEvent) {
        self.runs.note(event);
        match event {
            CoordinationEvent::Started { kind, .. } => increment(&self.started[*kind as usize]),
            CoordinationEvent::Rejected { code, .. } => self.note_refused(code),
            CoordinationEvent::Completed {
                success,
                state,
                duration,
                code,
                failure,
                is_workflow_run,
                is_expected,
                ..
            } => {
                increment(if *success { &self.committed } else { &self.aborted });
                if *state == TransactionState::Aborted.as_str() {
                    let kind = failure.unwrap_or(FailureKind::Unrecorded);
                    self.aborted_by[kind as usize]
                        .add(code.as_deref().unwrap_or("transaction.aborted"));
                }
                // A workflow run has no meaningful duration.
                if !is_workflow_run {
                    self.durations.add_duration(*duration);
                }
                if *is_expected && !success {
                    increment(&self.expected_aborts);
                }
            }
            CoordinationEvent::Failed { .. } => increment(&self.failed),
            CoordinationEvent::Deadlock(_) => increment(&self.deadlocks),
            CoordinationEvent::Partition { .. } => increment(&self.partitions),
            CoordinationEvent::PartitionHealed { .. } => {}
        }
    }

    /// Counts a rejected request under its error code.
    pub(super) fn note_refused(&self, code: &str) {
        self.refused.add(code);
    }

    /// Counts a call to a store.
    fn note_call(&self, phase: &str, store: &StoreName, took: Duration, has_failed: bool) {
        // With only a few stores, a linear search is faster than hashing the name.
        let Some(calls) = self.stores.iter().find(|calls| calls.store == *store) else { return };
        calls.durations.add(phase, took);
        if has_failed && let Some(index) = PHASES.iter().position(|known| *known == phase) {
            increment(&calls.failures[index]);
        }
    }

    /// Reads all counters and histograms.
    pub fn samples(&self) -> Vec<Sample> {
        let mut samples = self.coordination_samples();
        for calls in &self.stores {
            let name = calls.store.as_str();
            let labelled = |(phase, reading)| {
                Sample::histogram(&metrics::PHASE_DURATION, reading).labelled([phase, name])
            };
            samples.extend(calls.durations.readings().map(labelled));
            for (phase, count) in PHASES.iter().zip(&calls.failures) {
                if count.load(Ordering::Relaxed) > 0 {
                    let failures = read(&metrics::STORE_FAILURES, count);
                    samples.push(failures.labelled([phase, name]));
                }
            }
        }
        let mut put = |metric: &'static Metric, (label, reading): (&'static str, Reading)| {
            samples.push(Sample::histogram(metric, reading).labelled([label]));
        };
        self.records.readings().for_each(|it| put(&metrics::RECORD_WAIT, it));
        self.locks.readings().for_each(|it| put(&metrics::LOCK_WAIT, it));
        self.consensus.readings().for_each(|it| put(&metrics::CONSENSUS_WAIT, it));
        samples
    }

    fn coordination_samples(&self) -> Vec<Sample> {
        let started = CoordinationType::ALL.iter().map(|kind| {
            let count = &self.started[*kind as usize];
            read(&metrics::STARTED, count).labelled([kind.as_str()])
        });
        let mut samples: Vec<Sample> = started.collect();
        samples.extend([
            read(&metrics::COMPLETED, &self.committed).labelled(["True"]),
            read(&metrics::COMPLETED, &self.aborted).labelled(["False"]),
            read(&metrics::FAILED, &self.failed),
            read(&metrics::EXPECTED_ABORTS, &self.expected_aborts),
            Sample::histogram(&metrics::DURATION, self.durations.read()),
            read(&metrics::DEADLOCKS, &self.deadlocks),
            read(&metrics::PARTITIONS, &self.partitions),
            read(&metrics::RECOVERED, &self.recovered),
        ]);
        self.runs.samples(&mut samples);
        for (codes, kind) in self.aborted_by.iter().zip(FailureKind::ALL) {
            for (code, count) in &*lock(&codes.0) {
                samples
                    .push(Sample::count(&metrics::ABORTED, *count).labelled([code, kind.as_str()]));
            }
        }
        self.refused.samples(&metrics::REFUSED, &mut samples);
        samples
    }
}

impl Observer for Tally {
    fn run_finished(&self, run: &FinishedRun<'_>) {
        let mut all = lock(&self.runs.workflows);
        let labels = [run.workflow, run.queue];
        let index = all.iter().position(|it| it.labels == labels).unwrap_or(all.len());
        let index = index.min(WORKFLOWS_MAX);
        if index == all.len() {
            let labels = if index == WORKFLOWS_MAX { ["_other"; 2] } else { labels };
            all.push(WorkflowRuns {
                labels: labels.map(str::to_owned),
                outcomes: [("completed", 0), ("failed", 0)].into(),
                waits: Histogram::new(LONG_DURATIONS),
                durations: Histogram::new(LONG_DURATIONS),
            });
        }
        let milliseconds = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let runs = &mut all[index];
        *runs.outcomes.entry(run.state.as_str()).or_default() += 1;
        runs.durations.add(milliseconds(run.duration));
        if let Some(waited) = run.waited {
            runs.waits.add(milliseconds(waited));
        }
    }

    fn observe(&self, of: &Observation<'_>) {
        let took = of.duration;
        match &of.act {
            Activity::Began { is_resumed: true, request } if request.root.is_none() => {
                increment(&self.recovered);
            }
            Activity::Call { call, store, .. } => {
                self.note_call(call.as_str(), store, took, of.ending != Ending::Done);
            }
            Activity::Record { kind } => self.records.add(kind, took),
            Activity::Locks { .. } => {
                let is_granted = of.ending == Ending::Done;
                self.locks.add(LOCK_RESULTS[usize::from(!is_granted)], took);
            }
            Activity::Propose { .. } => self.consensus.add(QUESTIONS[0], took),
            Activity::ReadDecision => self.consensus.add(QUESTIONS[1], took),
            Activity::AttemptFailed { cause } => self.runs.note_failed_attempt(cause),
            Activity::Began { .. } | Activity::Ended { .. } => {}
        }
    }
}
