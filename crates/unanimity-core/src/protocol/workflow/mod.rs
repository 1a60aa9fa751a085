//! The state machine of a workflow run.
//!
//! A run is one coordination with an append-only history and an inbox. The machine decides what
//! runs next, and a worker runs it; `boundary` defines their interface. `history` computes the
//! run's state from its entries, and `values` stores large values once. `function` activates the
//! workflow function. `calls` starts its calls, `open_calls` tracks them, `answers` handles their
//! results, `retries` has the rules for retries, and `failures` keeps the tracebacks.
//! `inbox` reads messages and handles commands,
//! `ending` compensates, suspends and finishes the run, and `status` describes it. `admission` has
//! the journal's rules for its records, and `batches` builds them. `slots` waits in queues, with
//! the run's `tickets`, and `capacity` for a slot of its process. `roles` handles a run that this
//! process cannot execute. `streams` publishes values, and `generations` continues the run as new.
//! `crashes` parks a function that crashes its process, `growth` limits the history, and `stores`
//! binds the run to its stores. `restores` keeps its idempotency keys after a restore.
//! `deadlines` cancels it when its time is up. `joining` hands its messages to another run,
//! `loans` settles them there, and `backlog` keeps many of them cheap.
//! `dispatch` has the machines of queues and schedules, and
//! `deadlocks` finds runs that wait for each other's slots. `rerun` reuses the results of a
//! finished run. `rules` has the transition tables.
//!
//! Every input changes the state, and [`Workflow::advance`] then derives the effects from the state
//! alone. A resumed run therefore takes the same path as a new one.
//!
//! Invariants:
//! - An attempt starts only when its call, and everything that the function had received before,
//!   is on disk.
//! - No new call starts before the history has been replayed, or while a call is being stopped or
//!   compensated.
//! - A run is suspended or sealed only if it has read all its messages. The journal checks this.

mod admission;
mod backlog;
mod batches;
mod boundary;
mod crashes;
mod deadlines;
pub mod dispatch;
mod ending;
mod function;
mod generations;
mod growth;
mod history;
mod inbox;
mod invariants;
mod queueing;
mod rerun;
mod restores;
mod roles;
pub mod rules;
mod status;
mod steps;
mod stores;
mod streams;
#[cfg(test)]
mod tests;
mod values;

pub use admission::{Admission, admit};
pub use boundary::{
    Activation, ActivationReply, Command, Compensated, Delays, Delivery, Job, NewCall, Obstacle,
    Outgoing, Policy, Purpose, Recall, RunEffect, RunInput, Sent, Task, TaskAnswer, Wait,
};
pub use history::{Call, History};
pub use queueing::capacity::{Capacity, Reserver};
pub use queueing::deadlocks::{Examination, Findings, Need, Outline, SlotDeadlock, Stall};
pub use queueing::joining::start_offsets;
pub use rerun::{Answers, Original, check_answered, children_of, digest_of, facts, plan};
pub use roles::Role;
pub use status::{NEEDS_CODE, parked_in, running_outcome};
pub use steps::failures::{FailedAttempt, Failures};
pub use steps::retries::Attempts;
pub use streams::{Streams, published_in};
pub use values::resolve_arguments;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use self::crashes::Suspicion;
use self::function::{Execution, Function, PendingJob};
use self::growth::Growth;
use self::inbox::Reads;
use self::queueing::capacity::Reservation;
use self::queueing::slots::Slots;
use self::rules::function::Rule;
use self::rules::lifecycle::{Rule as Lifecycle, State as Phase};
use self::steps::open_calls::{Group, OpenCalls};
use self::streams::ValueWrites;
use self::values::ValueIndex;
use super::lifecycle::began_at;
use super::{Assignment, Effect, Header, Input, Machine, ProtocolError, View};
use crate::model::event::CoordinationEvent;
use crate::model::outcome::Outcome;
use crate::model::record::{Durability, Record};
use crate::model::time::Timestamp;
use crate::model::value::Text;
use crate::model::workflow::history::{
    CallNumber, Entry, HISTORY_VERSION, HISTORY_VERSION_COMPACT, HISTORY_VERSION_DEADLINE,
    HISTORY_VERSION_REMOTE, HISTORY_VERSION_RERUN, StoreIdentities,
};
use crate::model::workflow::queue::{Holder, QueueSpec, RunOptions};
use crate::model::workflow::rerun::Inheritance;
use crate::model::workflow::run::RunStatus;

/// How long entries wait for a busy function, so that they can share a write with its next call.
const WRITE_DELAY_MAX: Duration = Duration::from_millis(250);
/// The delay before something that failed for an external reason is repeated.
const PAUSE: Duration = Duration::from_millis(500);
/// The size from which a run drops its shared values from memory.
const VALUE_BYTES_MAX: usize = 8 << 20;
/// See [`Settings::history_max`].
const HISTORY_ITEMS_MAX: u64 = 1_000_000;
const HISTORY_BYTES_MAX: u64 = 2048 << 20;
/// How long the start of a run waits until the runs that it supersedes have been notified.
const SUCCESSION_WAIT: Duration = Duration::from_secs(5);

/// When an idle run may leave its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suspension {
    /// It stays.
    Never,
    /// Only while it waits for a slot, which another process may use.
    InQueue,
    /// Whatever it waits for.
    Always,
}

/// A state machine with a history and an inbox: a workflow run or a dispatcher.
pub trait RunMachine: Machine {
    /// Sets whether it may be suspended. The caller knows whether the journal supports that, and
    /// whether anything here is waiting for it.
    fn allow_suspension(&mut self, suspension: Suspension);

    /// Whether another process can take it over now, without repeating any work.
    fn can_hand_over(&self) -> bool;

    /// The relation of this process to it.
    fn role(&self) -> Role {
        Role::Executor
    }

    /// The run's queue, and the time that it waited there before it began, if that is known.
    fn admission(&self) -> Option<(&str, Option<Duration>)> {
        None
    }

    /// The status in the latest batch of the history.
    fn status(&self) -> &RunStatus;

    /// Whether it only waits: for a timer, a message, a child, a slot, an operator or other code.
    fn is_idle(&self) -> bool;

    /// Whether the journal is certain to agree that it is open and not being aborted.
    fn is_outcome_current(&self) -> bool;

    /// When the next timer or attempt is due, in the run's time.
    fn next_due(&self) -> Option<Timestamp>;
}

/// The limits and delays of runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// How far the time of runs is ahead of the machine's, in microseconds.
    pub clock_offset: i64,
    /// How long a run must be idle before it is suspended.
    pub idle_before_suspension: Duration,
    /// A run that is due sooner is not suspended.
    pub suspension_min: Duration,
    /// How long before it is due a suspended run is adopted.
    pub wake_lead_time: Duration,
    /// How often code that was missing or did not match is tried again.
    pub code_retry_interval: Duration,
    /// The retries of a compensation before it is parked.
    pub compensation_retries: u32,
    /// The number of calls and events, and of bytes, at which a history is full.
    pub history_max: (u64, u64),
    /// Whether the journal accepts a record before it is on disk. The begin record then shares a
    /// sync with the first call.
    pub shares_first_sync: bool,
    /// Whether consecutive writes share a commit, and each depends on the previous ones. The begin
    /// record then waits for the first call, and the end does not wait for the last messages.
    pub has_chains: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            clock_offset: 0,
            idle_before_suspension: Duration::from_secs(5),
            suspension_min: Duration::from_secs(60),
            wake_lead_time: Duration::from_secs(3),
            code_retry_interval: Duration::from_secs(60),
            compensation_retries: 12,
            history_max: (HISTORY_ITEMS_MAX, HISTORY_BYTES_MAX),
            shares_first_sync: false,
            has_chains: false,
        }
    }
}

/// How far the start of a run has come, as its caller sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Start {
    /// The begin record is waiting for the first batch.
    Unwritten,
    /// The caller gets its response with the next batch.
    Written,
    /// The response waits for the run's queue, until this time. See [`SUCCESSION_WAIT`].
    Queuing(Timestamp),
    /// The caller has its response, or is in another process.
    Confirmed,
}

/// The state machine of a workflow run.
#[derive(Clone, Debug)]
pub struct Workflow {
    assignment: Assignment,
    began_at: Timestamp,
    settings: Settings,
    seed: u64,
    phase: Phase,
    /// The rules of the lifecycle and of the function that have been applied, as bit sets.
    applied: [u64; 2],
    start: Start,
    is_closing: bool,
    /// Whether the run may leave this machine. See [`RunMachine::allow_suspension`].
    suspension: Suspension,
    role: Role,
    /// The stores of this service.
    stores: StoreIdentities,
    /// What a rerun inherits.
    heir: Option<Arc<Inheritance>>,

    history: Arc<History>,
    growth: Growth,
    writes: Writes,
    /// The status in the latest batch.
    status: Arc<RunStatus>,
    reads: Reads,
    options: RunOptions,
    slots: Slots,

    function: Function,
    execution: Execution,
    suspicion: Suspicion,
    /// See [`RunStatus::buffered`].
    buffered: Vec<(Text, u64)>,
    activations: u64,
    /// The calls that have been scheduled, and have not completed.
    open: OpenCalls,
    /// The current declarations of the calls that are open or have a compensation.
    policies: BTreeMap<CallNumber, Arc<Policy>>,
    /// When the run is suspended or evicted, if it stays idle.
    idle_until: Option<Timestamp>,
    /// The alerts that this machine has raised.
    alerts: BTreeSet<String>,
    alerted_calls: BTreeSet<CallNumber>,
}

/// What has been written to the history, and what has not.
#[derive(Clone, Debug, Default)]
struct Writes {
    batches: u64,
    index: ValueIndex,
    /// The entries that are applied to the history, but not yet in a record.
    entries: Vec<Entry>,
    /// How many of them need no record of their own.
    lazy_entries: usize,
    values: ValueWrites,
    due: Option<Timestamp>,
}

/// The effects of one step, grouped by their position relative to the history's record.
#[derive(Default)]
pub(crate) struct Effects {
    /// Effects that depend on nothing unwritten.
    early: Vec<Effect>,
    /// Effects that must wait until the history is on disk.
    late: Vec<Effect>,
}

impl Workflow {
    /// Creates the machine of a new run. `seed` is the source of its jitter.
    pub fn new(assignment: Assignment, settings: Settings, seed: u64, now: Timestamp) -> Self {
        Self {
            assignment,
            began_at: now,
            settings,
            seed,
            phase: Phase::New,
            applied: [0; 2],
            start: Start::Written,
            is_closing: false,
            suspension: Suspension::Never,
            role: Role::Executor,
            stores: Vec::new(),
            heir: None,
            history: Arc::default(),
            growth: Growth::default(),
            writes: Writes::default(),
            status: Arc::default(),
            reads: Reads::default(),
            options: RunOptions::default(),
            slots: Slots::default(),
            function: Function::Absent,
            execution: Execution::default(),
            suspicion: Suspicion::default(),
            buffered: Vec::new(),
            activations: 0,
            open: OpenCalls::default(),
            policies: BTreeMap::new(),
            idle_until: None,
            alerts: BTreeSet::new(),
            alerted_calls: BTreeSet::new(),
        }
    }

    /// Creates the machine of an adopted run. It reads the history after [`Input::Resumed`].
    pub fn from_records(
        assignment: Assignment,
        settings: Settings,
        seed: u64,
        records: &[(Timestamp, Record)],
    ) -> Self {
        Self { start: Start::Confirmed, ..Self::new(assignment, settings, seed, began_at(records)) }
    }

    /// Sets the options from the run's request, and the queue that the current code declares.
    pub fn with_options(mut self, options: RunOptions, declared_queue: Option<QueueSpec>) -> Self {
        (self.options, self.slots.declared_queue) = (options, declared_queue);
        self
    }

    /// Sets the relation of this process to the run.
    pub fn with_role(self, role: Role) -> Self {
        Self { role, ..self }
    }

    /// The rules of the lifecycle, the function and the calls that have been applied, as bit sets.
    pub fn rules_applied(&self) -> [u64; 3] {
        [self.applied[0], self.applied[1], self.open.applied]
    }

    fn apply(&mut self, rule: Lifecycle) {
        self.applied[0] |= rule.bit();
        self.phase = rule.after(self.phase);
    }

    fn run_time(&self, now: Timestamp) -> Timestamp {
        Timestamp(now.0.saturating_add(self.settings.clock_offset))
    }

    /// Applies an entry, and queues it for the next record.
    fn note(&mut self, entry: Entry) {
        Arc::make_mut(&mut self.history).apply(&entry);
        self.writes.entries.push(entry);
    }

    /// Like [`Self::note`], for an entry that waits until something else needs a record.
    fn note_lazily(&mut self, entry: Entry) {
        self.note(entry);
        self.writes.lazy_entries += 1;
    }

    /// Whether an unwritten entry needs a record.
    fn has_news(&self) -> bool {
        let ValueWrites { has_unwritten, is_writing } = self.writes.values;
        self.writes.entries.len() > self.writes.lazy_entries || (has_unwritten && !is_writing)
    }

    /// The begin record, and the event that follows it.
    fn begin(&self, durability: Durability) -> [Effect; 2] {
        let (request, at) = (&self.assignment.request, self.began_at);
        let (id, kind, stores) = (request.id.clone(), request.kind, request.stores.clone());
        let started = CoordinationEvent::Started { id, kind, stores, at, is_workflow_run: true };
        [batches::begin(&self.assignment, durability), Effect::Publish(started)]
    }

    fn start(&mut self, now: Timestamp) -> Vec<Effect> {
        self.check_options();
        let is_shared = self.settings.shares_first_sync;
        let is_deferred = self.is_queued() || !self.has_code();
        let mut effects = Vec::new();
        if self.settings.has_chains && !is_deferred {
            self.start = Start::Unwritten;
        } else {
            effects.extend(self.begin(if is_shared {
                Durability::Accepted
            } else {
                Durability::Forced
            }));
            if !is_shared && !is_deferred {
                self.respond(&mut effects);
            }
        }
        self.apply(Lifecycle::Begin);
        let version = self.history_version();
        let stores = if self.has_code() { self.stores.clone() } else { Vec::new() };
        let code = self.own_code();
        self.note(Entry::Started {
            version,
            converted: 0,
            next_call: 0,
            options: None,
            stores,
            code,
        });
        self.begin_rerun();
        if is_deferred {
            if self.claimed_succession().is_some() {
                self.start = Start::Queuing(now + SUCCESSION_WAIT);
            }
            return self.advance(now, Effects { early: effects, late: Vec::new() });
        }
        self.writes.due = Some(now + WRITE_DELAY_MAX);
        if self.start == Start::Unwritten {
            self.set_function(Rule::Call, Function::Running { is_catching_up: false });
            return vec![Effect::Run(RunEffect::CheckId)];
        }
        effects.push(self.activate(Rule::Call, now, vec![Job::Start]));
        effects
    }

    /// The oldest version of the format that can hold this run.
    fn history_version(&self) -> u32 {
        match (&self.heir, self.options.is_remote) {
            _ if self.options.timeout.is_some() || self.options.joins() => HISTORY_VERSION_DEADLINE,
            _ if self.has_compact_arguments() => HISTORY_VERSION_COMPACT,
            (Some(_), _) => HISTORY_VERSION_RERUN,
            (None, true) => HISTORY_VERSION_REMOTE,
            (None, false) => HISTORY_VERSION,
        }
    }

    /// Tells the caller that the run has started.
    fn respond(&mut self, effects: &mut Vec<Effect>) {
        if self.start == Start::Written {
            self.start = Start::Confirmed;
            effects.push(Effect::Answer(status::running_outcome()));
        }
    }

    fn respond_by(&self) -> Option<Timestamp> {
        if let Start::Queuing(at) = self.start { Some(at) } else { None }
    }

    fn handle(&mut self, now: Timestamp, input: RunInput, effects: &mut Effects) {
        match input {
            RunInput::Read(log) => self.read(now, log),
            RunInput::Notified(messages) => self.reads.notified(messages),
            RunInput::Received(first, messages) => {
                if self.reads.accept(first, messages.len(), self.phase == Phase::Active) {
                    self.receive(messages);
                }
            }
            RunInput::IdChecked(is_unused) if self.activations == 0 => {
                // The function of a repeated start is not called.
                let out = if is_unused { &mut effects.early } else { &mut effects.late };
                out.push(self.activate(Rule::Call, now, vec![Job::Start]));
            }
            RunInput::Replied(number, reply) if number == self.activations => {
                self.replied(now, reply, effects);
            }
            RunInput::Replied(..) | RunInput::IdChecked(_) | RunInput::FoundWorkers(_) => {}
            RunInput::Reserved(number, is_granted) => {
                if let Some(Holder::Call(call)) =
                    self.slots.reservations.responded(number, is_granted)
                {
                    self.open.update(call, |_| {});
                }
            }
            RunInput::Answered(call, answer) => self.answered(now, (call, answer), effects),
            RunInput::Woken => self.execution.jobs.push(PendingJob::Nothing),
            RunInput::Outdated => self.outdated(),
            RunInput::Sent(results) if self.phase == Phase::Active => self.reported(now, &results),
            RunInput::Sent(results) => self.end_reported(now, &results, effects),
            RunInput::Forwarded(result) => self.forwarded(now, result),
            RunInput::Recalled(result) => self.recalled(now, result),
            RunInput::Confirmed => self.writes.values.is_writing = false,
            RunInput::Began(call) => self.began(Holder::Call(call)),
            RunInput::Published(attempt, item) => self.step_published(attempt, *item),
            RunInput::ClockMoved(offset) => self.settings.clock_offset = offset,
            RunInput::Closing => self.close(self.run_time(now)),
        }
    }

    /// Derives the next effects from the state.
    fn advance(&mut self, now: Timestamp, mut effects: Effects) -> Vec<Effect> {
        if self.phase == Phase::Active {
            if self.respond_by().is_some_and(|at| at <= now || self.is_closing) {
                self.start = Start::Written;
                self.respond(&mut effects.early);
            }
            if let Some(options) = self.history.options.as_ref().filter(|_| self.options.is_remote)
            {
                self.options = (**options).clone();
            }
            self.import_first_messages();
            self.handle_commands(now, &mut effects);
            if let Some(message) = self.history.stop_of_child.clone() {
                self.stop_rerun(message, &mut effects);
            }
            self.advance_deadline(now, &mut effects);
            self.advance_stewardship(now, &mut effects);
            self.advance_admission(now, &mut effects);
            self.advance_function(now, &mut effects);
            self.advance_suspicion(now, &mut effects);
            self.advance_calls(now, &mut effects);
            self.advance_generation(now, &mut effects);
            // Stopping a call may have completed it.
            self.advance_function(now, &mut effects);
            if self.is_ready_to_seal() {
                // The queue may grant the run's slot again before the run has ended.
                self.slots.reservations.vacate(Holder::Run);
                effects.early.append(&mut self.slots.reservations.effects);
                self.seal(now, &mut effects);
                return effects.early;
            }
            self.advance_joining(now, &mut effects);
            self.yield_run_slot(now);
            self.raise_alerts(&mut effects);
            self.warn_about_growth(&mut effects);
            effects.early.append(&mut self.slots.reservations.effects);
        }
        self.write(now, &mut effects);
        self.advance_reports(now, &mut effects);
        match self.phase {
            Phase::Loading | Phase::Active => {
                self.advance_reads(now, &mut effects);
                self.advance_idle(now, &mut effects);
            }
            Phase::Reporting if self.slots.retry_at.take_if(|at| *at <= now).is_some() => {
                effects.early.push(Effect::Run(RunEffect::Send(self.last_messages(now))));
            }
            _ => {}
        }
        effects.early.append(&mut effects.late);
        effects.early
    }

    /// Records the unwritten entries and the status, unless they can wait for the function.
    fn write(&mut self, now: Timestamp, effects: &mut Effects) {
        if self.phase != Phase::Active {
            return;
        }
        let is_urgent = !effects.late.is_empty()
            || self.is_closing
            || self.writes.due.is_some_and(|at| at <= now)
            || self.reads.wants_history()
            || (self.start == Start::Unwritten && self.reads.is_active());
        let is_busy =
            self.function.is_busy() || self.slots.reservations.has(Reservation::Requested);
        if is_busy && !is_urgent {
            if self.has_news() {
                self.writes.due.get_or_insert(now + WRITE_DELAY_MAX);
            }
            return;
        }
        let status = self.completed_status(self.current_status());
        if self.has_news() || status != *self.status {
            self.write_batches(status, Durability::Forced, &mut effects.early);
            self.respond(&mut effects.early);
        }
        self.writes.due = None;
        let is_needed =
            self.function.needs_history() || self.is_settling() || !self.execution.jobs.is_empty();
        if self.history.values.bytes() > VALUE_BYTES_MAX && !is_needed && !self.reads.is_active() {
            Arc::make_mut(&mut self.history).values.drop_all();
        }
    }

    fn write_batches(&mut self, status: RunStatus, durability: Durability, out: &mut Vec<Effect>) {
        if self.start == Start::Unwritten {
            self.start = Start::Written;
            out.extend(self.begin(Durability::Forced));
        }
        let status = RunStatus { epoch: self.settled_epoch(), ..self.completed_status(status) };
        if status.more_buffered > 0 {
            self.note_buffered();
        }
        let kept = std::mem::replace(&mut self.status, Arc::new(status)).kept;
        let entries = std::mem::take(&mut self.writes.entries);
        batches::write(entries, &mut self.writes.batches, (kept, &self.status), durability, out);
        self.writes.lazy_entries = 0;
        if std::mem::take(&mut self.writes.values.has_unwritten) {
            self.writes.values.is_writing = true;
            out.push(Effect::Run(RunEffect::Confirm));
        }
    }
}

impl RunMachine for Workflow {
    fn admission(&self) -> Option<(&str, Option<Duration>)> {
        let due = self.options.start_at.unwrap_or_default().max(self.began_at);
        let admitted = self.history.began_at.filter(|_| self.status.kept.is_all());
        Some((self.options.queue.as_ref()?.name.as_str(), admitted.map(|at| at.since(due))))
    }

    fn allow_suspension(&mut self, suspension: Suspension) {
        self.suspension = suspension;
    }

    fn can_hand_over(&self) -> bool {
        matches!(self.phase, Phase::Loading | Phase::Active)
            && self.is_quiet()
            && !self.has_news()
            && self.slots.reports.is_empty()
    }

    fn role(&self) -> Role {
        self.role
    }

    fn status(&self) -> &RunStatus {
        &self.status
    }

    fn is_idle(&self) -> bool {
        self.phase == Phase::Active
            && self.is_quiet()
            && !self.reads.is_active()
            && !self.has_news()
            && self.has_reported()
            && !self.slots.joining.is_active()
    }

    fn is_outcome_current(&self) -> bool {
        self.phase == Phase::Active && !self.reads.is_active() && !self.is_aborting()
    }

    fn next_due(&self) -> Option<Timestamp> {
        let attempt = self.open.next_attempt().map(|(at, _)| at);
        self.timer().into_iter().chain(attempt).chain(self.pending_deadline()).min()
    }
}

impl Workflow {
    fn transition(&mut self, now: Timestamp, input: Input) -> Result<Vec<Effect>, ProtocolError> {
        let mut effects = Effects::default();
        match (self.phase, input) {
            (Phase::New, Input::Started) => return Ok(self.start(now)),
            (Phase::New, Input::Resumed) => {
                self.apply(Lifecycle::Resume);
                self.reads.want_history();
            }
            (Phase::New, Input::Run(RunInput::ClockMoved(offset))) => {
                self.settings.clock_offset = offset;
            }
            (Phase::New, Input::Run(_)) | (_, Input::TimeReached) => {}
            (_, Input::Run(input)) => self.handle(now, input, &mut effects),
            // Commands arrive through the inbox.
            (_, input) => {
                return Err(ProtocolError::Impossible { input: input.name(), state: "workflow" });
            }
        }
        Ok(self.advance(now, effects))
    }
}

impl Machine for Workflow {
    fn step(&mut self, now: Timestamp, input: Input) -> Result<Vec<Effect>, ProtocolError> {
        super::invariants::step(self, (now, input), Self::transition)
    }

    fn deadline(&self) -> Option<Timestamp> {
        match self.phase {
            Phase::New | Phase::Leaving | Phase::Ended => None,
            Phase::Reporting => self.slots.retry_at,
            _ if self.is_closing => None,
            Phase::Loading => {
                self.reads.retry_at().into_iter().chain(self.function_deadline()).min()
            }
            Phase::Active => {
                let own = [
                    self.writes.due,
                    self.respond_by(),
                    self.slots.retry_at,
                    self.idle_until,
                    self.pending_deadline().map(|at| self.machine_time(at)),
                    self.reads.retry_at(),
                ];
                let attempt = self.open.next_attempt().map(|(at, _)| self.machine_time(at));
                let calls = [attempt, self.open.next_pause_end()];
                let calls = calls.into_iter().filter(|_| self.advances_calls());
                own.into_iter().chain([self.function_deadline()]).chain(calls).flatten().min()
            }
        }
    }

    fn view(&self) -> View {
        let outcome = self.outcome();
        let steps = vec![self.step_summary(None, self.began_at)];
        View { state: outcome.state, decision: None, outcome, stores: Vec::new(), steps }
    }

    fn outcome(&self) -> Outcome {
        let completion = (self.phase == Phase::Ended).then(|| self.completion()).flatten();
        completion.map_or_else(status::running_outcome, |it| ending::outcome_of(&it))
    }

    fn header(&self) -> Header<'_> {
        Header {
            assignment: &self.assignment,
            began_at: self.began_at,
            awaits_response: self.start != Start::Confirmed,
            is_unrecorded: false,
        }
    }

    fn is_aborting(&self) -> bool {
        self.history.abort_reason.is_some()
    }

    fn is_quiet(&self) -> bool {
        !self.function.is_busy()
            && !self.open.has(Group::Working)
            && !self.suspicion.awaits_isolation()
    }

    fn is_held(&self) -> bool {
        self.phase == Phase::Active && self.reason_to_hold().is_some()
    }
}
