//! Drives workflow runs: executes their effects, and wakes them when a message arrives.
//!
//! Invariants: this process neither adopts a run nor records one before the journal is enabled for
//! runs. A run that a local caller is waiting for is suspended only if another process could use
//! its slot. Among several workers, a busy one adopts woken runs later than an idle one.
//!
//! Publishes the values of steps, and lets readers follow the streams of runs in any process.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::base::{clock, failpoint};
use crate::journal::JournalError;
use crate::journal::runs::{RunFilter, RunQuery, RunSupport, Runs};
use crate::journal::{OpenCoordination, StoredCoordination};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::record::Record;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};
use crate::model::workflow::dispatcher::{self, OTHER_WORKFLOWS};
use crate::model::workflow::history::{CallKind, CallNumber};
use crate::model::workflow::run::RunLog;
use crate::participants::workflows::{DrivenRun, WorkflowWorker};
use crate::protocol::Input;
use crate::protocol::workflow::{
    Purpose, Role, RunEffect, RunInput, Settings, Suspension, Task, TaskAnswer,
};

use super::placeholders::Backlog;
use crate::engine::Coordinator;
use crate::engine::core::{Core, Message};
use crate::engine::departure::Exit;
use crate::engine::drive::EngineState;
use crate::engine::error::{EngineError, EngineReply};
use crate::engine::progress::Standing;
use crate::engine::recovery::reports::Collector;
use crate::engine::stores::calls::failpoint_subject;
use crate::engine::table::{Entry, SlotKey};
use crate::engine::visibility::Lookup;

/// The difference between the wall clock and the engine's from which runs are told about it.
const CLOCK_DRIFT_MAX: u64 = 500_000;
/// How long each running attempt delays an adoption, and the number of attempts that count.
const ADOPTION_DELAY: (Duration, u32) = (Duration::from_millis(2), 25);

/// How long adopted runs get to reserve their slots, before the free ones are counted again.
const RESERVATION_WAIT: Duration = Duration::from_millis(5);

/// What the engine knows about runs outside its state lock.
#[derive(Default)]
pub(crate) struct RunShared {
    settings: Mutex<Settings>,
    /// How far a test has advanced the time of runs.
    skipped: Mutex<Duration>,
    /// The result of the latest attempt to enable the journal, if that has failed.
    obstacle: Mutex<Option<RunSupport>>,
    /// Whether an adoption for woken runs is in progress, and whether another must follow it.
    is_waking: AtomicBool,
    wakes_again: AtomicBool,
    /// The number of such adoptions whose runs are not in the table yet.
    adoptions: AtomicUsize,
    /// Whether the queues of this process's workflows have received their limits.
    pub(crate) has_declared: AtomicBool,
    /// Whether the limits have been submitted, so that a registration cannot overtake them.
    pub(crate) has_sent_limits: AtomicBool,
    pub(crate) backlog: Backlog,
    pub(crate) watchers: Watchers,
    /// The number of attempts of steps that the workers have not answered.
    attempts: AtomicUsize,
    /// The number of this process's slots in use, and the free ones of each limited workflow.
    pub(crate) reserved: AtomicUsize,
    pub(crate) free: Mutex<BTreeMap<StoreName, usize>>,
}

impl RunShared {
    pub(crate) fn new(settings: Settings) -> Self {
        let skipped = Duration::from_micros(settings.clock_offset.try_into().unwrap_or(0));
        Self { settings: settings.into(), skipped: skipped.into(), ..Self::default() }
    }
}

/// Whether every run in this process is waiting, and when the first of them is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunsAtRest {
    /// False if a function or a call is running, or a record is being written.
    pub is_idle: bool,
    /// The time of the next timer or attempt, in the time of runs.
    pub next_due: Option<Timestamp>,
}

fn has_store(open: &OpenCoordination, store: &StoreName) -> bool {
    let Some((_, Record::Begin { request, .. })) = open.records.first() else { return false };
    request.stores.contains(store)
}

pub(crate) fn no_runs(support: Option<&RunSupport>) -> String {
    match support {
        Some(RunSupport::Missing(reason)) => reason.clone(),
        _ => "this journal cannot store workflow runs".to_owned(),
    }
}

impl Core {
    pub(crate) fn worker_of(&self, request: &CoordinationRequest) -> Option<&dyn WorkflowWorker> {
        self.ports
            .store(request.stores.first()?)?
            .workflow_worker()
            .filter(|_| !request.is_dispatcher())
    }

    /// The workflows that this process executes.
    pub(crate) fn own_workers(&self) -> impl Iterator<Item = (&StoreName, &dyn WorkflowWorker)> {
        let stores = self.ports.stores.iter().filter(|(name, ..)| name.as_str() != OTHER_WORKFLOWS);
        stores.filter_map(|(name, store, _)| Some((name, store.workflow_worker()?)))
    }

    /// Whether this process adopts the run or dispatcher as a matter of course.
    pub(crate) fn has_code_for(&self, request: &CoordinationRequest) -> bool {
        self.own_workers().any(|(store, _)| *store == request.stores[0] || request.is_dispatcher())
    }

    /// Whether this process lacks the run's workflow, and its workers have declared that it joins.
    pub(crate) fn joins_elsewhere(&self, request: &CoordinationRequest) -> bool {
        !self.has_code_for(request)
            && self.rosters.latest().is_some_and(|it| it.joins(&request.operations[0].kind))
    }

    pub(crate) fn role_for(&self, request: &CoordinationRequest, is_new: bool) -> Role {
        let is_unserved = || {
            let roster = self.rosters.latest();
            roster.is_some_and(|roster| !roster.has(&request.operations[0].kind))
        };
        if is_new && self.is_closing.load(Ordering::SeqCst) && self.shares_runs() {
            Role::Producer
        } else if self.has_code_for(request) {
            Role::Executor
        } else if !is_new && is_unserved() {
            Role::Steward
        } else {
            Role::Producer
        }
    }

    pub(crate) fn attempts_running(&self) -> usize {
        self.runs.attempts.load(Ordering::SeqCst)
    }

    pub(crate) fn runs_port(&self) -> Result<&dyn Runs, EngineError> {
        let missing = || JournalError::Unavailable { path: String::new(), reason: no_runs(None) };
        Ok(self.ports.journal.runs().ok_or_else(missing)?)
    }

    pub(crate) fn are_runs_enabled(&self) -> bool {
        self.ports.journal.runs().is_some_and(Runs::is_enabled)
    }

    pub(crate) fn writes_chains(&self) -> bool {
        self.ports.journal.runs().is_some_and(Runs::writes_chains)
    }

    pub(crate) fn has_workflows(&self) -> bool {
        self.own_workers().next().is_some()
    }

    /// The stores whose coordinations this process may adopt.
    pub(crate) fn adoptable_stores(&self) -> Vec<StoreName> {
        let has_runs = self.are_runs_enabled() && self.is_backlog_placed();
        let stores = self.ports.stores.iter().filter(|(name, ..)| name.as_str() != OTHER_WORKFLOWS);
        let stores = stores.filter(|(_, store, _)| has_runs || store.workflow_worker().is_none());
        let stores = stores.filter(|(name, ..)| !self.services.is_protected(name));
        let left = self.stores_left_to_others();
        let stores = stores.filter(|(name, ..)| !left.contains(name));
        let dispatchers = dispatcher::stores().filter(|_| has_runs && self.has_workflows());
        stores.map(|(name, ..)| name.clone()).chain(dispatchers).collect()
    }

    /// Enables the journal for runs if this process has workflows, and then calls `then`.
    pub(crate) fn with_runs_enabled(&self, then: impl FnOnce(&Self) + Send + 'static) {
        let Some(runs) =
            self.ports.journal.runs().filter(|it| !it.is_enabled() && self.has_workflows())
        else {
            return self.with_backlog_placed(then);
        };
        runs.enable(self.reply(|core, support: Result<RunSupport, JournalError>| {
            // The journal reports its own errors.
            if let Ok(support) = support {
                let obstacle = (support != RunSupport::Enabled).then_some(support);
                let before = std::mem::replace(&mut *lock(&core.runs.obstacle), obstacle.clone());
                if obstacle.is_some() && before.is_none() {
                    let reason = no_runs(obstacle.as_ref());
                    tracing::warn!(reason, "this process does not run workflows yet");
                }
            }
            core.with_backlog_placed(then);
        }));
    }

    /// The settings for a run's machine, or the reason why this process cannot start a run.
    pub(crate) fn run_settings(&self, request: &CoordinationRequest) -> Result<Settings, String> {
        if self.worker_of(request).is_none() && !request.is_dispatcher() {
            return Err(format!("store '{}' is not a workflow", request.stores[0]));
        }
        let runs = self.ports.journal.runs().ok_or_else(|| no_runs(None))?;
        if !runs.is_enabled() {
            return Err(no_runs(lock(&self.runs.obstacle).as_ref()));
        }
        // Each process polls once per interval.
        let wake_lead_time = self.ports.options.recovery_interval * 2 + Duration::from_secs(1);
        let (shares_first_sync, has_chains) = (runs.accepts_before_sync(), runs.writes_chains());
        let settings = *lock(&self.runs.settings);
        Ok(Settings { wake_lead_time, shares_first_sync, has_chains, ..settings })
    }

    /// The time of runs: the wall clock, and the time that a test has skipped.
    pub(crate) fn run_time(&self) -> Timestamp {
        Timestamp(self.clock.now().0.saturating_add(lock(&self.runs.settings).clock_offset))
    }

    /// Tells the runs if their time has moved relative to the engine's monotonic clock.
    fn follow_wall_clock(&self, drift_max: u64) {
        let offset = (clock::now() + *lock(&self.runs.skipped)).0 - self.clock.now().0;
        let mut settings = lock(&self.runs.settings);
        if settings.clock_offset.abs_diff(offset) > drift_max {
            settings.clock_offset = offset;
            drop(settings);
            self.post_work(move |state, core| {
                state.step_all_runs(core, &RunInput::ClockMoved(offset));
            });
        }
    }

    pub(crate) fn check_wall_clock(&self) {
        self.follow_wall_clock(CLOCK_DRIFT_MAX);
    }

    /// Queues an input for a run, if this process drives it.
    pub(crate) fn post_to_run(&self, id: CoordinationId, input: RunInput) {
        self.post(Message::RunInput(id, input));
    }

    pub(crate) fn message_arrived(&self, run: &CoordinationId, messages: u64, is_suspended: bool) {
        if !is_suspended {
            return self.post_to_run(run.clone(), RunInput::Notified(messages));
        }
        // Some process is about to adopt the run.
        let woken = run.clone();
        self.post_work(move |state, _| state.followers.woke(&woken));
        if self.has_workflows() && self.are_runs_enabled() {
            self.look_for_woken();
        } else if dispatcher::kind_of(run).is_some()
            && !self.rosters.has_peers.load(Ordering::Relaxed)
        {
            self.attendance.wanted.notify_one();
        }
    }

    pub(crate) fn look_for_woken(&self) {
        self.runs.wakes_again.store(true, Ordering::SeqCst);
        self.after_first_adoption(Self::adopt_woken);
    }

    /// Adopts the runs that have been woken. Many messages share one adoption.
    fn adopt_woken(&self) {
        let is_paused = self.clock.now().0 < self.adopts_from.load(Ordering::Relaxed);
        let is_closed =
            self.closed.load(Ordering::SeqCst) || self.is_closing.load(Ordering::SeqCst);
        if is_paused || is_closed || self.runs.is_waking.swap(true, Ordering::SeqCst) {
            return;
        }
        self.runs.adoptions.fetch_add(1, Ordering::SeqCst);
        // Work that `max_per_process` limits needs no other balancing.
        let load =
            self.attempts_running().saturating_sub(self.runs.reserved.load(Ordering::Relaxed));
        if load == 0 || !self.rosters.has_peers.load(Ordering::Relaxed) {
            return self.adopt_now();
        }
        let (each, most) = ADOPTION_DELAY;
        self.after(each * u32::try_from(load).unwrap_or(most).min(most), Self::adopt_now);
    }

    fn adopt_now(&self) {
        self.runs.wakes_again.store(false, Ordering::SeqCst);
        // The periodic recovery adopts the others, whose messages may need no slot.
        let (free, has_peers) =
            (lock(&self.runs.free), self.rosters.has_peers.load(Ordering::Relaxed));
        let with_limit = |store| {
            let most = free.get(&store).copied().filter(|most| has_peers || *most == 0);
            (store, most.unwrap_or(usize::MAX))
        };
        let wanted: Vec<_> = self.adoptable_stores().into_iter().map(with_limit).collect();
        drop(free);
        let limited: Vec<_> =
            wanted.iter().filter(|it| (1..usize::MAX).contains(&it.1)).cloned().collect();
        let reply = self.reply(move |core, open: Result<Vec<OpenCoordination>, JournalError>| {
            // After an error, the periodic recovery adopts them.
            let open = open.unwrap_or_default();
            let is_filled = |(store, most): &(StoreName, usize)| {
                open.iter().filter(|it| has_store(it, store)).count() >= *most
            };
            let may_have_more = limited.iter().any(is_filled);
            core.post(Message::Adopted { open, report: Collector::new(None) });
            if !may_have_more {
                return core.adoption_ended();
            }
            core.runs.wakes_again.store(true, Ordering::SeqCst);
            core.after(RESERVATION_WAIT, Self::adoption_ended);
        });
        if let Some(runs) = self.ports.journal.runs() {
            runs.adopt_woken(wanted, reply);
        }
    }

    fn adoption_ended(&self) {
        self.runs.is_waking.store(false, Ordering::SeqCst);
        if self.runs.wakes_again.load(Ordering::SeqCst) {
            self.adopt_woken();
        }
        self.post_work(|_, core| {
            core.runs.adoptions.fetch_sub(1, Ordering::SeqCst);
        });
    }

    fn run_reply<T: crate::base::reply::Lost>(
        &self,
        key: SlotKey,
        input: impl FnOnce(T) -> RunInput + Send + 'static,
    ) -> Reply<T> {
        self.reply(move |core, answer| core.post_input(key, Input::Run(input(answer))))
    }

    fn start_task(&self, key: SlotKey, run: DrivenRun, worker: &dyn WorkflowWorker, task: Task) {
        let work = if task.compensation.is_some() { "compensate" } else { "execute" };
        let (call, point) = (task.call, failpoint_subject(work, task.id.as_str()));
        failpoint::hit("before_ask", &point);
        let stopwatch = self.stopwatch(&run.request).filter(|_| task.purpose == Purpose::Attempt);
        let steps =
            usize::from(task.purpose == Purpose::Attempt && task.target.kind == CallKind::Step);
        self.runs.attempts.fetch_add(steps, Ordering::SeqCst);
        let reply = self.reply(move |core, answer: TaskAnswer| {
            failpoint::hit("after_ask", &point);
            if let Some(stopwatch) = &stopwatch {
                core.observe_attempt(stopwatch, &answer);
            }
            core.post_input(key, Input::Run(RunInput::Answered(call, answer)));
            core.runs.attempts.fetch_sub(steps, Ordering::SeqCst);
        });
        if self.pauses.of(&run.request.stores[0]).is_some() {
            return reply.send(TaskAnswer::Interrupted);
        }
        worker.work(run, task, reply);
    }

    /// Tells the worker that a run has left the table.
    pub(crate) fn release_run(&self, key: SlotKey, entry: &Entry) {
        if entry.machine.run().is_some()
            && let Some(worker) = self.worker_of(entry.machine.request())
        {
            if entry.progress.has_effects() {
                // A record was rejected, so the run's result may differ from the function's.
                worker.evict(key.token());
            }
            worker.release(key.token());
        }
    }
}

impl Entry {
    /// Tells a run's machine whether its next step may suspend it.
    pub(crate) fn update_permissions(&mut self, core: &Core) {
        if let Some(run) = self.machine.run_mut() {
            let can_leave =
                core.keeps_sleepers.load(Ordering::Relaxed) && lock(&core.runs.skipped).is_zero();
            run.allow_suspension(match (can_leave, self.end_waiters.is_empty()) {
                (true, true) => Suspension::Always,
                (true, false) if core.rosters.has_peers.load(Ordering::Relaxed) => {
                    Suspension::InQueue
                }
                _ => Suspension::Never,
            });
        }
    }
}

impl EngineState {
    pub(crate) fn run_effect(&mut self, core: &Core, key: SlotKey, effect: RunEffect) {
        let Some(entry) = self.table.get(key) else { return };
        let (request, token) = (entry.machine.request(), key.token());
        let run = || DrivenRun {
            token,
            request: Arc::clone(request),
            attachment: entry.attachment.clone(),
        };
        match (effect, core.worker_of(request)) {
            (RunEffect::Read { messages_from, with_history }, _) => {
                let query = RunQuery { messages_from, with_history, batches_from: 0 };
                self.read_for(core, key, request.id.clone(), query);
            }
            (RunEffect::Send(outgoing), _) => self.send_all(core, key, outgoing).release(core),
            (RunEffect::Forward(to, message), _) => self.forward(core, key, to, message),
            (RunEffect::Recall(from, id), _) => core.recall(key, from, id),
            (RunEffect::CheckId, _) => self.check_id(core, key),
            (RunEffect::Confirm, _) => core.post_input(key, Input::Run(RunInput::Confirmed)),
            (RunEffect::FindWorkers, _) => {
                let found = |roster: Result<_, EngineError>| RunInput::FoundWorkers(roster.ok());
                core.read_roster(core.run_reply(key, found));
            }
            (RunEffect::Reserve(number, queue, most), _) => {
                self.reserve(core, key, number, (queue, most));
            }
            (RunEffect::Vacate(number), _) => self.vacate(core, (token, number)),
            (RunEffect::Warn(message), _) => {
                tracing::warn!(target: "unanimity::workflows", "{message}");
            }
            (RunEffect::Leave, _) => self.leave(core, key, Exit::TakenOver),
            (_, None) => {}
            (RunEffect::Activate(number, activation), Some(worker)) => {
                let reply = core.run_reply(key, move |reply| RunInput::Replied(number, reply));
                worker.activate(run(), activation, reply);
            }
            (RunEffect::Work(task), Some(worker)) => core.start_task(key, run(), worker, *task),
            (RunEffect::Interrupt(call), Some(worker)) => worker.interrupt(token, call),
            (RunEffect::EndIsolation(call), Some(worker)) => worker.end_isolation(token, call),
            (RunEffect::Evict, Some(worker)) => worker.evict(token),
        }
    }

    fn check_id(&mut self, core: &Core, key: SlotKey) {
        let (Some(entry), Some(runs)) = (self.table.get_mut(key), core.ports.journal.runs()) else {
            return;
        };
        entry.progress.set_standing(Standing::Beginning);
        // After an error, the begin record is written first, and reports its own.
        let checked = |found: Result<bool, JournalError>| RunInput::IdChecked(found == Ok(true));
        runs.is_unused(entry.id().clone(), core.run_reply(key, checked));
    }

    /// Makes a run write a begin record that it is holding back, so that a message can follow it.
    pub(crate) fn hasten_begin(&mut self, core: &Core, id: &CoordinationId) {
        if let Lookup::Beginning(key) = self.table.lookup(id)
            && self.table.get(key).is_some_and(|entry| !entry.progress.is_waiting())
        {
            self.step_run(core, id, RunInput::Notified(1));
        }
    }

    fn read_for(&mut self, core: &Core, key: SlotKey, id: CoordinationId, query: RunQuery) {
        let run = id.clone();
        let reply = core.run_reply(key, move |log: Result<Option<RunLog>, JournalError>| {
            if let Err(error @ JournalError::Damaged { .. }) = &log {
                tracing::error!(coordination = %run, %error, "cannot read the history of the run");
            }
            RunInput::Read(log.ok().flatten().map(Box::new))
        });
        self.flush(core);
        if let Some(runs) = core.ports.journal.runs() {
            runs.read_run(id, query, reply);
        }
    }

    /// Gives an input to a run, if this process drives it.
    pub(crate) fn step_run(&mut self, core: &Core, id: &CoordinationId, input: RunInput) {
        let is_run =
            |key: &SlotKey| self.table.get(*key).is_some_and(|it| it.machine.run().is_some());
        // A run whose begin record is in flight may already have a message.
        if let Some(key) = self.table.slot_of(id).filter(is_run) {
            self.step(core, key, Input::Run(input));
        }
    }

    pub(crate) fn step_all_runs(&mut self, core: &Core, input: &RunInput) {
        let runs = self.table.entries().filter(|entry| entry.machine.run().is_some());
        for id in runs.map(|entry| entry.id().clone()).collect::<Vec<_>>() {
            self.step_run(core, &id, input.clone());
        }
    }

    fn runs_at_rest(&self, core: &Core) -> RunsAtRest {
        let is_idle = !self.senders.is_waiting() && core.runs.adoptions.load(Ordering::SeqCst) == 0;
        let mut rest = RunsAtRest { is_idle, next_due: None };
        for entry in self.table.entries() {
            if let Some(run) = entry.machine.run() {
                rest.is_idle &= run.is_idle() && !entry.progress.is_waiting();
                rest.next_due = rest.next_due.into_iter().chain(run.next_due()).min();
            }
        }
        rest
    }
}

impl Coordinator {
    /// Whether the journal accepts the records of workflow runs.
    pub fn are_runs_enabled(&self) -> bool {
        self.core.are_runs_enabled()
    }

    /// Prepares the journal for workflow runs, if that is possible now.
    pub fn enable_runs(&self, reply: EngineReply<RunSupport>) {
        let runs = match self.core.runs_port() {
            Ok(runs) => runs,
            Err(error) => return reply.send(Err(error)),
        };
        runs.enable(self.core.reply(|core, support: Result<RunSupport, JournalError>| {
            if let Ok(missing @ RunSupport::Missing(_)) = &support {
                *lock(&core.runs.obstacle) = Some(missing.clone());
            }
            reply.send(support.map_err(Into::into));
        }));
    }

    /// Reads the history and the messages of a run. `None` if there is no such coordination.
    pub fn read_run(&self, id: CoordinationId, reply: EngineReply<Option<RunLog>>) {
        self.read_batches(id, (0, 0), reply);
    }

    /// Like [`Self::read_run`], for several runs.
    pub fn read_runs(&self, ids: Vec<CoordinationId>, reply: EngineReply<Vec<Option<RunLog>>>) {
        self.after_records(move |core| match core.runs_port() {
            Ok(runs) => runs.read_runs(ids, reply.from_answer(|logs| Ok(logs?))),
            Err(error) => reply.send(Err(error)),
        });
    }

    /// Lists workflow runs, newest first.
    pub fn list_runs(&self, filter: RunFilter, reply: EngineReply<Vec<StoredCoordination>>) {
        self.after_records(move |core| match core.runs_port() {
            Ok(runs) => runs.list_runs(filter, reply.from_answer(|found| Ok(found?))),
            Err(error) => reply.send(Err(error)),
        });
    }

    /// Calls `then` once the queued records have gone to the journal.
    pub(crate) fn after_records(&self, then: impl FnOnce(&Core) + Send + 'static) {
        self.core.post_work(|state, core| {
            state.flush(core);
            then(core);
        });
    }

    /// Activates a run's function, because something outside the run has woken it.
    pub fn wake_function(&self, token: u64) {
        self.core.post_input(SlotKey::from_token(token), Input::Run(RunInput::Woken));
    }

    /// Reports that the function of a rated attempt is being called.
    pub fn attempt_began(&self, token: u64, call: CallNumber) {
        self.core.post_input(SlotKey::from_token(token), Input::Run(RunInput::Began(call)));
    }

    /// The time of runs.
    pub fn run_time(&self) -> Timestamp {
        self.core.run_time()
    }

    /// When a transaction that this process is committing was decided, in the time of runs. Such
    /// times order transactions like their changes to the same data.
    pub fn commit_time(&self, id: CoordinationId, reply: EngineReply<Timestamp>) {
        self.core.post_work(move |state, core| {
            let decided_at =
                state.table.recorded(&id).and_then(|it| state.table.get(it)?.decided_at);
            let age = decided_at.map_or(Duration::ZERO, |at| core.clock.now().since(at));
            reply.send(Ok(core.run_time() - age));
        });
    }

    /// Whether all runs in this process are waiting. For tests that skip time.
    pub fn runs_at_rest(&self, reply: EngineReply<RunsAtRest>) {
        self.core.post_work(|state, core| reply.send(Ok(state.runs_at_rest(core))));
    }

    /// Advances the time of runs. For tests. Runs are no longer suspended afterwards, because no
    /// other process has the same time.
    pub fn skip_time(&self, by: Duration) {
        *lock(&self.core.runs.skipped) += by;
        self.core.follow_wall_clock(0);
    }

    /// Changes the delays and limits of the runs that start or resume from now on. For tests.
    pub fn change_run_settings(&self, change: impl FnOnce(&mut Settings)) {
        change(&mut lock(&self.core.runs.settings));
    }

    /// Appends a value to a stream, on behalf of an attempt of a call.
    pub fn publish(&self, token: u64, attempt: (CallNumber, u32), stream: Text, value: Value) {
        let input = RunInput::Published(attempt, Box::new((stream, value)));
        self.core.post_input(SlotKey::from_token(token), Input::Run(input));
    }

    /// Reads the records of a run from this batch and this message on, without waking the run.
    pub fn read_batches(
        &self,
        id: CoordinationId,
        (batches_from, messages_from): (u64, u64),
        reply: EngineReply<Option<RunLog>>,
    ) {
        let query = RunQuery { messages_from, with_history: true, batches_from };
        self.after_records(move |core| match core.runs_port() {
            Ok(runs) => runs.read_run(id, query, reply.from_answer(|log| Ok(log?))),
            Err(error) => reply.send(Err(error)),
        });
    }

    /// Responds when the run may have published a value. A notification can be lost, so a reader
    /// must also poll.
    pub fn watch_run(&self, id: CoordinationId, watcher: EngineReply<()>) {
        lock(&self.core.runs.watchers.0).entry(id).or_default().push(watcher);
    }

    /// Responds to all watchers of a run, so that one that has left is not kept.
    pub fn wake_watchers(&self, id: &CoordinationId) {
        self.core.runs.watchers.wake(id);
    }
}

/// The readers that are waiting for the next value of each run.
#[derive(Default)]
pub(crate) struct Watchers(Mutex<HashMap<CoordinationId, Vec<EngineReply<()>>>>);

impl Watchers {
    pub(crate) fn wake(&self, run: &CoordinationId) {
        let watchers = lock(&self.0).remove(run);
        watchers.into_iter().flatten().for_each(|watcher| watcher.send(Ok(())));
    }
}
