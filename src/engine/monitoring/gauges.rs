//! Gauge metrics: the current numbers of coordinations, locks and records.
//!
//! Gauges are computed on demand, while `observe/tally` maintains the counters. Invariants: each
//! entry costs only a few comparisons, so thousands of entries cause no noticeable delay. Each open
//! coordination is counted in exactly one state.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::base::reply::{Reply, answer_of};
use crate::base::tasks::SpawnBoxed;
use crate::journal::runs::Census;
use crate::journal::{HistoryFilter, Journal, StoredCoordination};
use crate::model::ids::CoordinationId;
use crate::model::outcome::TransactionState;
use crate::model::request::CoordinationType;
use crate::model::step::StepState;
use crate::model::time::Timestamp;
use crate::model::workflow::census::CensusQuery;
use crate::model::workflow::run::RunState;
use crate::observe::metrics::{self, Sample};
use crate::protocol::workflow::RunMachine;

use crate::engine::Coordinator;
use crate::engine::admission::permits::Permit;
use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::error::{EngineError, EngineReply};
use crate::engine::table::Entry;

/// The states that a run can have while a process drives it.
const RUN_STATES: [RunState; 6] = [
    RunState::Running,
    RunState::Waiting,
    RunState::Retrying,
    RunState::Parked,
    RunState::Undoing,
    RunState::Queued,
];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Gauges {
    running: u64,
    queued: u64,
    delivering: u64,
    /// The metric calls these "in doubt". `open_work` distinguishes undecided coordinations from
    /// undelivered ones, which would be too expensive here.
    unfinished: u64,
    /// When the oldest unfinished coordination was accepted.
    oldest: Option<Timestamp>,
    parked: u64,
    parked_operations: u64,
    lock_waiting: u64,
    locks_held: u64,
    recovering: u64,
    runs: [u64; RUN_STATES.len()],
}

impl Gauges {
    /// `is_hop` says that the entry's choreographed saga is counted in its place.
    fn count(&mut self, entry: &Entry, is_hop: bool) {
        use CoordinationType::{EventSourcing, EventualConsistency};
        let machine = &entry.machine;
        if machine.is_dispatcher() {
            return;
        }
        let status = machine.run().map(RunMachine::status);
        if entry.is_queued() {
            self.queued += 1;
        } else if machine.is_parked() || status.is_some_and(|it| it.state == RunState::Parked) {
            self.parked += 1;
            let steps = machine.view().steps;
            let parked = steps.iter().filter(|step| step.state == StepState::Parked);
            let calls = status.map_or(0, |status| status.parked.len() + status.more_parked);
            self.parked_operations += (parked.count() + calls) as u64;
        } else if machine.awaits_response() || !entry.is_recorded() || status.is_some() {
            // The caller is still waiting, or this is a workflow run, which may take years.
        } else if is_hop {
            // Its saga is running or unfinished.
        } else if matches!(machine.request().kind, EventSourcing | EventualConsistency) {
            // Their callers received a response long ago or need none, and no store has prepared
            // anything.
            self.delivering += 1;
        } else {
            // The caller has left, but the decision or a store's response is outstanding.
            self.unfinished += 1;
            let began_at = machine.began_at();
            self.oldest = Some(self.oldest.map_or(began_at, |oldest| oldest.min(began_at)));
        }
        self.lock_waiting +=
            u64::from(entry.locks.wait.is_some() || entry.permit == Permit::Locking);
        self.locks_held += entry.locks.grants.len() as u64;
        match entry.machine.run() {
            Some(run) if !entry.is_queued() => {
                let index = RUN_STATES.iter().position(|state| *state == run.status().state);
                self.runs[index.unwrap_or(0)] += 1;
            }
            _ => self.recovering += u64::from(entry.locks.is_resumed && !is_hop),
        }
    }

    fn samples(&self, now: Timestamp) -> Vec<Sample> {
        let age = self.oldest.map_or(0.0, |oldest| now.since(oldest).as_secs_f64());
        let mut samples = vec![
            Sample::boolean(&metrics::UP, true),
            Sample::count(&metrics::RUNNING, self.running),
            Sample::count(&metrics::QUEUED, self.queued),
            Sample::count(&metrics::DELIVERING, self.delivering),
            Sample::count(&metrics::IN_DOUBT, self.unfinished),
            Sample::plain(&metrics::IN_DOUBT_AGE, age),
            Sample::count(&metrics::PARKED, self.parked),
            Sample::count(&metrics::PARKED_OPERATIONS, self.parked_operations),
            Sample::count(&metrics::LOCK_WAITING, self.lock_waiting),
            Sample::count(&metrics::LOCKS_HELD, self.locks_held),
            Sample::count(&metrics::RECOVERY_BACKLOG, self.recovering),
        ];
        for (state, count) in RUN_STATES.iter().zip(self.runs) {
            samples.push(Sample::count(&metrics::RUNS, count).labelled([state.as_str()]));
        }
        samples
    }
}

impl EngineState {
    pub(crate) fn gauges(&self, core: &Core) -> Vec<Sample> {
        let mut gauges = Gauges::default();
        for entry in self.table.entries() {
            let saga = entry.machine.request().root.as_ref();
            let is_hop =
                saga.is_some_and(|it| core.has_all_hops() || self.table.recorded(it).is_some());
            gauges.count(entry, is_hop);
        }
        gauges.running = self.permits.active() as u64;
        gauges.parked_operations += core.signals.parked_projections() as u64;
        gauges.samples(core.clock.now())
    }
}

/// The samples for the journal's counters.
fn journal_samples(journal: &dyn Journal) -> Vec<Sample> {
    let Some(reading) = journal.meter().map(crate::journal::Meter::read) else {
        return Vec::new();
    };
    let mut samples = vec![
        Sample::count(&metrics::JOURNAL_RECORDS, reading.batches.sum),
        Sample::histogram(&metrics::JOURNAL_BATCH, reading.batches),
        Sample::histogram(&metrics::JOURNAL_SYNC, reading.syncs),
    ];
    samples
        .extend(reading.backlog.map(|backlog| Sample::count(&metrics::JOURNAL_BACKLOG, backlog)));
    samples
}

async fn take_census(journal: Arc<dyn Journal>, query: CensusQuery) -> Result<Census, EngineError> {
    let (has_parked, limit) = (query.states.contains(&RunState::Parked), query.limit as usize);
    let Some(runs) = journal.runs() else { return Ok(Census::default()) };
    let mut census: Census = answer_of(|reply| runs.census(query, reply)).await?;
    if has_parked {
        let states = vec![TransactionState::Failed];
        let filter =
            HistoryFilter { states, open: true, limit, outline: true, ..HistoryFilter::default() };
        let found: Vec<StoredCoordination> =
            answer_of(|reply| journal.history(filter, reply)).await?;
        census
            .parked
            .extend(found.iter().filter(|it| it.run.is_none()).map(|it| it.request.id.clone()));
    }
    Ok(census)
}

impl Coordinator {
    /// Counts the runs and the parked work of all processes.
    pub fn census(&self, query: CensusQuery, reply: EngineReply<Census>) {
        self.after_records(move |core| {
            let census = take_census(Arc::clone(&core.ports.journal), query);
            core.ports.runtime.spawn_boxed(async move { reply.send(census.await) });
        });
    }

    /// Looks up coordinations, as the journal has them.
    pub fn find_recorded(
        &self,
        ids: Vec<CoordinationId>,
        reply: EngineReply<Vec<StoredCoordination>>,
    ) {
        self.core.ports.journal.find_all(ids, reply.from_answer(|found| Ok(found?)));
    }

    /// Reads the gauges. A closed or failed engine reports only that it is down.
    pub fn gauges(&self, reply: EngineReply<Vec<Sample>>) {
        let core = &self.core;
        let mut all = journal_samples(core.ports.journal.as_ref());
        let stalled = core.waits.count_long() + core.store_waits.count_long();
        all.push(Sample::count(&metrics::STALLED_WAITS, stalled));
        for (name, error) in self.dependencies() {
            all.push(Sample::boolean(&metrics::UNAVAILABLE, error.is_some()).labelled([name]));
        }
        let is_writable = self.journal_error().is_none();
        all.push(Sample::boolean(&metrics::JOURNAL_WRITABLE, is_writable));
        let reply = Reply::new(move |gauges: Result<Vec<Sample>, EngineError>| {
            let gauges = gauges.unwrap_or_else(|_| vec![Sample::boolean(&metrics::UP, false)]);
            all.extend(gauges);
            reply.send(Ok(all));
        });
        if core.closed.load(Ordering::SeqCst) {
            return drop(reply);
        }
        core.post_request(reply, |state, core, reply| reply.send(Ok(state.gauges(core))));
    }
}
