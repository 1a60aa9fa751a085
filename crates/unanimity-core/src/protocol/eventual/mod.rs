//! Eventual consistency: operations are accepted durably and atomically, then delivered
//! individually until they succeed.
//!
//! # Theory of operation
//!
//! This is the transactional outbox pattern as a state machine (Richardson, "Microservices
//! Patterns", 2018, chapter 3). The begin record accepts the request and is also the decision.
//! There is nothing to abort or compensate. Operations on different keys run concurrently, and
//! operations on the same key run in request order. To preserve order across coordinations, the
//! machine joins a queue for each of its keys (`key_order`) and leaves it when its operations on
//! that key are done.
//!
//! An attempt that fails or has an unknown result is retried with back-off until no retries remain.
//! The operation is then parked for an operator. It stays in its queue and blocks later operations
//! on the same key, because otherwise redriving it would overwrite a newer value with an older one.
//! Other keys continue. Operations without a key are not ordered: they run in order while all
//! succeed, but overtake one that fails.
//!
//! A strong request acquires its locks before it is accepted. Otherwise it could be ahead, in a
//! queue, of a change by the very holder that it waits for.
//!
//! # Invariants
//!
//! - No participant is called before the intent is on disk. The begin record serves as the intent
//!   for the first attempt of each key's first operation.
//! - An operation starts only while this coordination is at the front of the queues of its keys,
//!   and only after every earlier operation on those keys is done or abandoned.
//! - The machine leaves a queue only once the results are on disk.
//! - The coordination finishes when every operation is done or has been abandoned by an operator.
//!   If any was abandoned, the outcome is heuristic: the request was accepted but not fully
//!   applied.
//! - When the deadline passes, the caller receives the current outcome.

mod invariants;
mod rules;

pub use rules::{Rule, State, TRANSITIONS, Transition};

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::model::ids::StoreName;
use crate::model::operation::{Invalid, Operation};
use crate::model::outcome::{Decision, Outcome, OutcomeKind, TransactionState};
use crate::model::record::{Durability, Record};
use crate::model::request::{ConsistencyLevel, CoordinationRequest};
use crate::model::step::{StepAnswer, StepResults, Work};
use crate::model::time::Timestamp;
use crate::model::value::Value;

use super::fields::{Field, Treatment, treatment};
use super::key_order::OrderingKey;
use super::lifecycle::{self, Assignment, Header, Lifecycle};
use super::operator::Settlement;
use super::retry::Backoff;
use super::steps::{Failure, Progress, Retries, StepPhase, StepProgress, listed, number, tries};
use super::{Effect, Input, Machine, ProtocolError, View};
use super::{saga, steps};

/// An operation, as returned by `check`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The queues that determine its ordering: one, or two if it has a resource and a key.
    pub keys: Vec<OrderingKey>,
    /// The retry limit.
    pub retries: Retries,
    /// The timeout per attempt, or `None` to use the request's timeout.
    pub timeout: Option<Duration>,
}

/// The parameters of a new machine.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The request's operations in order, as returned by [`check`].
    pub steps: Vec<Step>,
    /// The maximum time to wait for locks.
    pub lock_timeout: Duration,
    /// The minimum timeout per attempt, unless the operation sets its own. The request's timeout is
    /// meant for the caller and may be short.
    pub step_timeout: Duration,
    /// The back-off between attempts.
    pub backoff: Backoff,
}

/// Validates a request's operations and returns them as steps.
pub fn check(request: &CoordinationRequest) -> Result<Vec<Step>, Invalid> {
    let step = |operation: &Operation| {
        let is_rejected = |field: &Field| treatment(*field, request.kind) == Treatment::Rejected;
        for key in Field::ALL.into_iter().filter(is_rejected).map(Field::as_str) {
            // In a compensating hop of a choreographed saga, the operation contains the
            // compensation.
            let is_given = !matches!(operation.body.get(key), None | Some(Value::Null));
            if is_given && request.root.is_none() {
                return Err(Invalid(format!(
                    "operation '{}' has '{key}', which eventual consistency does not support: \
                     operations are delivered independently, in order per key; remove '{key}', or \
                     use CoordinationType.SAGA_ORCHESTRATION",
                    operation.id
                )));
            }
        }
        Ok(Step {
            keys: OrderingKey::of(operation).collect(),
            retries: saga::retries(operation),
            timeout: saga::timeout(operation),
        })
    };
    request.operations.iter().map(step).collect()
}

/// The state machine for eventual consistency.
#[derive(Clone, Debug)]
pub struct Eventual {
    plan: Plan,
    lifecycle: Lifecycle<Rule>,
    progress: Progress,
    queues: Vec<KeyQueue>,
    /// Whether the machine was rebuilt from records.
    is_rebuilt: bool,
    /// The queue indexes of each step.
    turns: Vec<[Option<usize>; 2]>,
    /// The queues of keyless operations, at most one per store.
    keyless: Vec<usize>,
}

/// The operations on one key, in order.
#[derive(Clone, Debug)]
struct KeyQueue {
    key: OrderingKey,
    steps: Vec<usize>,
    /// The number of steps that are done or abandoned.
    settled: usize,
    has_turn: bool,
    /// When the most recent attempt of any of these steps started.
    started_at: Timestamp,
    /// Whether the coordination has left the queue early, allowing others to overtake it.
    has_left: bool,
}

impl Eventual {
    /// Creates the machine for a newly accepted request.
    pub fn new(assignment: Assignment, plan: Plan, now: Timestamp) -> Self {
        let (mut queues, mut known): (Vec<KeyQueue>, _) = (Vec::new(), BTreeMap::new());
        let steps = plan.steps.iter().enumerate();
        for (step, key) in steps.flat_map(|(step, it)| it.keys.iter().map(move |key| (step, key))) {
            let turn = *known.entry(key).or_insert(queues.len());
            if turn == queues.len() {
                queues.push(KeyQueue {
                    key: key.clone(),
                    steps: Vec::new(),
                    settled: 0,
                    has_turn: false,
                    started_at: now,
                    has_left: false,
                });
            }
            queues[turn].steps.push(step);
        }
        let mut machine = Self {
            progress: Progress::new(plan.steps.len()),
            queues,
            turns: vec![[None; 2]; plan.steps.len()],
            keyless: Vec::new(),
            lifecycle: Lifecycle::new(assignment, now),
            is_rebuilt: false,
            plan,
        };
        machine.index_queues();
        machine
    }

    /// Records which queues each step belongs to.
    fn index_queues(&mut self) {
        self.turns.fill([None; 2]);
        self.keyless.clear();
        for (turn, queue) in self.queues.iter().enumerate() {
            for step in &queue.steps {
                self.turns[*step] = [Some(turn), self.turns[*step][0]];
            }
            if queue.key.key.is_none() {
                self.keyless.push(turn);
            }
        }
    }

    /// The first step in a queue that is neither done nor abandoned. Later steps wait for it.
    fn first_unsettled(&mut self, turn: usize) -> Option<usize> {
        let queue = &mut self.queues[turn];
        while queue.steps.get(queue.settled).is_some_and(|step| is_settled(&self.progress[*step])) {
            queue.settled += 1;
        }
        queue.steps.get(queue.settled).copied()
    }

    /// Whether the caller receives a response as soon as the request is accepted.
    fn responds_on_accept(&self) -> bool {
        self.lifecycle.request().consistency == ConsistencyLevel::Eventual
    }

    fn lock_until(&self) -> Timestamp {
        self.lifecycle.began_at + self.lifecycle.request().timeout.min(self.plan.lock_timeout)
    }

    /// Handles an input before the request is accepted.
    fn while_locking(
        &mut self,
        now: Timestamp,
        input: Input,
    ) -> Result<Vec<Effect>, ProtocolError> {
        let until = self.lock_until();
        let is_late = now >= self.lifecycle.began_at + self.lifecycle.request().timeout;
        Ok(match input {
            Input::Locked { .. } if is_late => self.lifecycle.lock_timed_out(until),
            Input::Locked { tokens } => self.accept(now, tokens),
            Input::LockRefused { reason } => {
                self.lifecycle.lock_refused(now, reason, &self.plan.backoff)
            }
            Input::TimeReached if now >= until => self.lifecycle.lock_timed_out(until),
            Input::TimeReached => self.lifecycle.ignored(),
            Input::AbortRequested { reason, .. } => {
                self.lifecycle.cancel_locking(lifecycle::requested_reason(&reason))
            }
            Input::Resolved { decision: Decision::Abort, reason } => {
                self.lifecycle.cancel_locking(lifecycle::resolved_reason(&reason))
            }
            _ => return Err(self.lifecycle.impossible(input.name())),
        })
    }

    fn time_reached(&mut self, now: Timestamp) -> Vec<Effect> {
        let mut effects = Vec::new();
        let due = self.progress.sort().due(now);
        let is_answer_due = self.lifecycle.state == State::Delivering
            && self.lifecycle.respond_by.is_some_and(|at| now >= at);
        self.leave_overdue(now, &mut effects);
        if due.is_empty() && !is_answer_due && effects.is_empty() {
            return self.lifecycle.ignored();
        }
        if !due.is_empty() {
            self.lifecycle.apply(Rule::RetryStep);
            self.start_attempts(now, &due, &mut effects);
        }
        if is_answer_due {
            self.lifecycle.apply(Rule::AnswerDue);
            self.progress.sort();
            self.answer(&mut effects);
        }
        effects
    }

    fn check_input(&self, input: &Input) -> Result<(), ProtocolError> {
        match input {
            Input::StepAnswered { step, .. } | Input::Redriven { step, .. }
                if *step >= self.progress.len() =>
            {
                return Err(ProtocolError::NoSuch("step", *step));
            }
            Input::TurnCame { turn } if *turn >= self.queues.len() => {
                return Err(ProtocolError::NoSuch("key queue", *turn));
            }
            _ => {}
        }
        self.lifecycle.check(input)
    }
}

// Delivery. An attempt's intent is recorded before the call. Its result is on disk before the next
// operation on the key starts, whether in this coordination or in the next one in the queue.
// Keyless operations leave their queue early if one of them fails, is parked or is slow.

/// A `max_retries` at or above this is treated as unlimited. Attempts during an outage are then not
/// counted, so delays stay short and recovery is noticed promptly.
const RETRIES_UNLIMITED: u32 = 1_000_000;

/// How long keyless operations wait for one that is in flight.
const KEYLESS_WAIT_MAX: Duration = Duration::from_secs(1);

impl Eventual {
    fn accept(&mut self, now: Timestamp, tokens: Vec<u64>) -> Vec<Effect> {
        self.lifecycle.apply(Rule::Accept);
        let mut effects = self.lifecycle.begin(now, tokens, Durability::Forced);
        // Immediately after the begin record, so that queue order matches acceptance order.
        let started = effects.pop();
        self.enter_queues(&mut effects);
        effects.extend(started);
        if self.responds_on_accept() && !self.progress.is_empty() {
            self.answer(&mut effects);
        }
        self.end_if_settled(now, &mut effects);
        effects
    }

    fn enter_queues(&self, effects: &mut Vec<Effect>) {
        if !self.queues.is_empty() {
            let turns = self.queues.iter().map(|queue| queue.key.clone()).collect();
            effects.push(Effect::EnterTurns { turns });
        }
    }

    fn turn_came(&mut self, now: Timestamp, turn: usize) -> Vec<Effect> {
        if self.lifecycle.state == State::Ended || self.queues[turn].has_turn {
            return self.lifecycle.ignored();
        }
        self.lifecycle.apply(Rule::TurnCame);
        self.queues[turn].has_turn = true;
        let mut effects = Vec::new();
        self.start_next(now, turn, &mut effects);
        effects
    }

    /// Starts the next operation on a key, or leaves the key's queue. The caller has already
    /// applied the rule.
    fn start_next(&mut self, now: Timestamp, turn: usize, effects: &mut Vec<Effect>) {
        let open = self.first_unsettled(turn);
        let queue = &self.queues[turn];
        let Some(step) = open else {
            let has_left = queue.has_left;
            self.lifecycle.apply(Rule::KeyDone);
            if !has_left {
                effects.push(Effect::LeaveTurn { turn });
            }
            return;
        };
        if self.progress[step].phase != StepPhase::Waiting {
            return self.leave_early(turn, effects);
        }
        // The other queue starts the step when that is ready too.
        let mut turns = self.turns_of(step);
        if !self.has_turn(step) || turns.any(|it| self.first_unsettled(it) != Some(step)) {
            return;
        }
        let is_first = self.turns_of(step).all(|it| self.queues[it].steps[0] == step);
        let is_intended = is_first && self.progress[step].attempts_of(Work::Execute) == 0;
        if is_intended {
            self.progress[step].start_attempt(now, Work::Execute);
            self.queues[turn].started_at = now;
            effects.push(self.execute(step));
        } else {
            self.start_attempts(now, &[step], effects);
        }
    }

    /// Leaves a queue early if its operations are keyless. They are unordered, so others may
    /// overtake them.
    fn leave_early(&mut self, turn: usize, effects: &mut Vec<Effect>) {
        let queue = &self.queues[turn];
        if queue.key.key.is_none() && queue.has_turn && !queue.has_left {
            self.lifecycle.apply(Rule::LeaveEarly);
            self.queues[turn].has_left = true;
            effects.push(Effect::LeaveTurn { turn });
        }
    }

    /// The queues of a step, without those that were already finished before a crash.
    fn turns_of(&self, step: usize) -> impl Iterator<Item = usize> + use<> {
        self.turns[step].into_iter().flatten()
    }

    /// When to leave a queue early, if its operations are keyless and one is in flight.
    fn leaves_at(&self, turn: usize) -> Option<Timestamp> {
        let queue = &self.queues[turn];
        let open = queue.steps.get(queue.settled);
        let is_in_flight = open.is_some_and(|step| self.progress[*step].is_in_flight());
        let is_limited =
            queue.key.key.is_none() && queue.has_turn && !queue.has_left && is_in_flight;
        is_limited.then(|| queue.started_at + KEYLESS_WAIT_MAX)
    }

    fn leave_overdue(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        for turn in self.keyless.clone() {
            if self.leaves_at(turn).is_some_and(|at| now >= at) {
                self.leave_early(turn, effects);
            }
        }
    }

    /// Records the intents in one batch, then calls the participants.
    fn start_attempts(&mut self, now: Timestamp, steps: &[usize], effects: &mut Vec<Effect>) {
        let mut tries = Vec::with_capacity(steps.len());
        for step in steps {
            let attempt = self.progress[*step].start_attempt(now, Work::Execute);
            tries.extend(attempt.map(|attempt| (*step, attempt)));
            for turn in self.turns_of(*step) {
                self.queues[turn].started_at = now;
            }
        }
        effects.extend(steps::started(Work::Execute, &tries));
        effects.extend(steps.iter().map(|step| self.execute(*step)));
    }

    fn execute(&self, step: usize) -> Effect {
        Effect::Execute {
            step,
            work: Work::Execute,
            attempt: self.progress[step].attempts_of(Work::Execute),
            context: StepResults::default(),
            timeout: self.plan.steps[step]
                .timeout
                .unwrap_or(self.lifecycle.request().timeout.max(self.plan.step_timeout)),
        }
    }

    fn answered(
        &mut self,
        now: Timestamp,
        step: usize,
        (work, attempt): (Work, u32),
        answer: StepAnswer,
    ) -> Vec<Effect> {
        if self.lifecycle.state == State::Ended || !self.progress[step].is_awaited(work, attempt) {
            return self.lifecycle.ignored();
        }
        let mut effects = Vec::new();
        match Failure::from_answer(answer) {
            Ok(result) => {
                self.lifecycle.apply(Rule::StepDone);
                let result = Arc::new(result);
                self.progress[step].completed(now, work, Arc::clone(&result));
                effects.push(steps::done(step, work, result));
                self.settled(now, &[step], &mut effects);
            }
            Err(failure) => self.attempt_failed(now, step, failure, &mut effects),
        }
        effects
    }

    fn attempt_failed(
        &mut self,
        now: Timestamp,
        step: usize,
        failure: Failure,
        effects: &mut Vec<Effect>,
    ) {
        let work = Work::Execute;
        // Hops and follow-ups may begin in another process than the one that has checked them.
        let request = self.lifecycle.request();
        let is_new = !self.is_rebuilt && request.root.is_none() && request.follows().is_none();
        let failure = failure.for_new(is_new).at(&self.lifecycle.request().operations[step]);
        let failure = self.progress[step].note_traceback(Work::Execute, failure);
        let retries = self.plan.steps[step].retries;
        // An outage consumes retries only if the caller set a limit that can be reached. It never
        // consumes the retries of a compensation, and an eventual hop of a choreographed saga is a
        // compensation.
        let is_limited = retries.max < RETRIES_UNLIMITED && self.lifecycle.request().root.is_none();
        let counted = if is_limited { retries } else { Retries::by_default(retries.max) };
        let counts_attempt = failure.counts_attempt(counted);
        if self.progress[step].failed(work, &failure, counts_attempt) {
            // Never final, because only an operator can abandon an operation.
            effects.push(steps::failed(step, work, &failure, counts_attempt, false));
        }
        let is_parked = failure.is_final() || self.progress[step].failures > retries.max;
        // During a store outage, all operations wait and keep their order.
        let lets_others_pass = is_parked || !failure.is_outage();
        if is_parked {
            self.lifecycle.apply(Rule::StepParked);
            self.park(now, step, failure.message, effects);
        } else {
            self.lifecycle.apply(Rule::AttemptFailed);
            let (progress, request) = (&mut self.progress[step], self.lifecycle.request());
            let backoff = &self.plan.backoff;
            effects.extend(progress.retry_later(now, (request, step), (work, &failure), backoff));
        }
        if lets_others_pass && let Some(turn) = self.turns_of(step).next() {
            self.leave_early(turn, effects);
        }
    }

    /// Called when these operations are done or abandoned. Starts the next operations on their
    /// keys, or finishes the coordination.
    fn settled(&mut self, now: Timestamp, steps: &[usize], effects: &mut Vec<Effect>) {
        let mut turns: Vec<usize> = steps.iter().flat_map(|step| self.turns_of(*step)).collect();
        turns.retain(|turn| self.queues[*turn].has_turn);
        turns.sort_unstable();
        turns.dedup();
        // Handle queues with remaining operations first, so that their records form one batch.
        turns.sort_by_key(|turn| !self.is_open(*turn));
        for turn in turns {
            if self.is_open(turn) {
                self.lifecycle.apply(Rule::NextOfKey);
            }
            self.start_next(now, turn, effects);
        }
        self.end_if_settled(now, effects);
    }

    fn is_open(&mut self, turn: usize) -> bool {
        self.first_unsettled(turn).is_some()
    }

    fn end_if_settled(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        if self.lifecycle.state == State::Delivering && self.progress.sort().is_settled() {
            self.lifecycle.apply(Rule::Done);
            self.lifecycle.end(now, self.view(), Durability::Lazy, effects);
        }
    }
}

/// Moves the results at the start of these effects before the turns that they end, so that they
/// share one forced write.
pub fn write_results_together(effects: &mut [Effect]) {
    let is_result =
        |effect: &Effect| matches!(effect, Effect::Record { record: Record::StepDone { .. }, .. });
    let leading =
        effects.iter().take_while(|it| is_result(it) || matches!(it, Effect::LeaveTurn { .. }));
    let count = leading.count();
    effects[..count].sort_by_key(|effect| !is_result(effect));
    for effect in &mut effects[..count] {
        if let Effect::Record { durability, .. } = effect {
            *durability = Durability::Lazy;
        }
    }
    steps::force_uncovered_records(effects);
}

/// Whether the step is done or abandoned.
fn is_settled(progress: &StepProgress) -> bool {
    matches!(progress.phase, StepPhase::Done | StepPhase::Failed)
}

// Parking produces a forced record, an alert and a failed outcome. An operator's action is recorded
// before it takes effect.

impl Eventual {
    /// Parks an operation that has run out of attempts. The caller has already applied the rule.
    fn park(&mut self, now: Timestamp, step: usize, message: String, effects: &mut Vec<Effect>) {
        self.progress[step].phase = StepPhase::Parked(Work::Execute);
        self.progress.sort();
        effects.push(steps::parked(step, Work::Execute, message));
        effects.push(Effect::Alert { message: self.alert(step) });
        self.lifecycle.wait_for_operator(now, self.outcome(), effects);
    }

    /// Retries a parked operation with a fresh attempt budget.
    fn redriven(&mut self, now: Timestamp, step: usize, reason: Option<String>) -> Vec<Effect> {
        if !self.progress[step].is_parked() {
            return self.lifecycle.ignored();
        }
        self.progress[step].redriven(reason.as_ref());
        let mut effects = vec![steps::redriven(step, reason)];
        if self.has_turn(step) {
            self.lifecycle.apply(Rule::Redriven);
            self.start_attempts(now, &[step], &mut effects);
        } else {
            self.lifecycle.apply(Rule::RedrivenLater);
            self.progress[step].phase = StepPhase::Waiting;
        }
        self.unpark();
        effects
    }

    fn has_turn(&self, step: usize) -> bool {
        self.turns[step][0].is_some() && self.turns_of(step).all(|turn| self.queues[turn].has_turn)
    }

    /// Settles parked and failing operations that an operator has completed manually or abandoned.
    fn resolved(
        &mut self,
        now: Timestamp,
        decision: Decision,
        reason: &str,
    ) -> Result<Vec<Effect>, ProtocolError> {
        let needs_operator =
            |progress: &StepProgress| progress.is_parked() || progress.retry_at().is_some();
        let steps: Vec<usize> =
            (0..self.progress.len()).filter(|step| needs_operator(&self.progress[*step])).collect();
        if steps.is_empty() {
            return Err(self.lifecycle.impossible("Resolved"));
        }
        // Either decision settles the compensation of a choreographed saga, which then continues.
        let is_done = decision == Decision::Commit || self.lifecycle.request().root.is_some();
        self.lifecycle.apply(if is_done { Rule::DoneByOperator } else { Rule::GivenUpByOperator });
        let mut effects = Vec::new();
        for step in &steps {
            self.settle_by_operator(now, *step, is_done, reason, &mut effects);
        }
        self.unpark();
        self.settled(now, &steps, &mut effects);
        Ok(effects)
    }

    fn settle_by_operator(
        &mut self,
        now: Timestamp,
        step: usize,
        is_done: bool,
        reason: &str,
        effects: &mut Vec<Effect>,
    ) {
        let (progress, work) = (&mut self.progress[step], Work::Execute);
        let settlement = if is_done { Settlement::Done } else { Settlement::Abandoned };
        progress.record_operator_note(step, work, settlement, reason, effects);
        if is_done {
            let result = Arc::new(Value::Null);
            progress.completed(now, work, Arc::clone(&result));
            effects.push(steps::done(step, work, result));
        } else {
            progress.give_up(now);
        }
    }

    /// Leaves the `Parked` state once no operation is parked.
    fn unpark(&mut self) {
        if self.lifecycle.state == State::Parked && self.progress.sort().parked().is_empty() {
            self.lifecycle.apply(Rule::Unparked);
        }
    }
}

// Recovery: the same machine, rebuilt from its records in journal order. An attempt without a
// recorded response may have run. The machine starts outside all queues, and joins only those with
// unfinished operations.

impl Eventual {
    /// Rebuilds a machine from its records. `assignment` has the new owner and epoch.
    pub fn from_records(
        assignment: Assignment,
        plan: Plan,
        records: &[(Timestamp, Record)],
    ) -> Self {
        let mut machine = Self::new(assignment, plan, lifecycle::began_at(records));
        machine.is_rebuilt = true;
        // The original caller died with the process, or will repeat its request.
        machine.lifecycle.respond_by = None;
        for (at, record) in records {
            machine.fold(*at, record);
        }
        for progress in machine.progress.iter_mut() {
            progress.response_lost();
            // The back-off is considered over by the time the queue reaches this step.
            if progress.retry_at().is_some() {
                progress.phase = StepPhase::Waiting;
            }
        }
        let progress = &machine.progress;
        machine.queues.retain(|queue| queue.steps.iter().any(|step| !is_settled(&progress[*step])));
        machine.index_queues();
        machine.progress.sort();
        machine
    }

    fn fold(&mut self, at: Timestamp, record: &Record) {
        if matches!(record, Record::Begin { .. }) {
            for queue in &self.queues {
                self.progress[queue.steps[0]].start_attempt_as(at, Work::Execute, 1);
            }
        }
        let Some(step) = self.progress.replay(at, record) else { return };
        match record {
            Record::StepFailed { is_final: true, .. } => self.progress[step].give_up(at),
            Record::Redriven { .. } => self.progress[step].phase = StepPhase::Waiting,
            _ => {}
        }
    }

    /// Resumes from the recorded state.
    fn resume(&mut self, now: Timestamp) -> Vec<Effect> {
        let mut effects = Vec::new();
        let is_parked = !self.progress.parked().is_empty();
        self.lifecycle.apply(if is_parked { Rule::ResumedParked } else { Rule::Resumed });
        self.enter_queues(&mut effects);
        if is_parked {
            self.lifecycle.wait_for_operator(now, self.outcome(), &mut effects);
        }
        self.end_if_settled(now, &mut effects);
        effects
    }
}

// Outcomes and messages. They name every operation that is unfinished, parked or abandoned.

/// The kind, code and message of an outcome.
type Report = (OutcomeKind, Option<String>, Option<String>);

impl Eventual {
    fn alert(&self, step: usize) -> String {
        format!("coordination '{}': {}", self.lifecycle.request().id, self.parked_message(step))
    }

    fn parked_message(&self, step: usize) -> String {
        let operation = &self.lifecycle.request().operations[step];
        let progress = &self.progress[step];
        let note = progress.note.as_deref().unwrap_or("no reason given");
        let tries = tries(progress.attempts_of(Work::Execute));
        // A keyless operation blocks only later operations in the same request.
        let waiting = if operation.keys().is_empty() {
            ""
        } else {
            "later operations on the same key are blocked; "
        };
        let resolving = match self.lifecycle.request().root {
            Some(_) => "to continue without this compensation",
            None => "as COMMIT if you applied it manually, or as ABORT to abandon it",
        };
        format!(
            "operation '{}' on store '{}' failed after {tries}: {note}; {waiting}fix the \
             cause and redrive '{}', or resolve the coordination {resolving}",
            operation.id, operation.store, operation.id
        )
    }

    fn public_state(&self) -> TransactionState {
        match self.lifecycle.state {
            State::New | State::Locking => TransactionState::Initiated,
            State::Ended if self.lifecycle.is_unrecorded => TransactionState::Aborted,
            State::Delivering => TransactionState::Committing,
            State::Parked => TransactionState::Failed,
            State::Ended if self.progress.failed() > 0 => TransactionState::Failed,
            State::Ended => TransactionState::Committed,
        }
    }

    /// The outcome that a caller would receive now.
    fn outcome(&self) -> Outcome {
        let (kind, code, message) = match self.lifecycle.state {
            State::New | State::Locking => (OutcomeKind::Unknown, None, None),
            State::Ended if self.lifecycle.is_unrecorded => {
                let reason = self.lifecycle.abort_reason();
                (OutcomeKind::Aborted, Some(reason.code), Some(reason.message))
            }
            State::Delivering => self.delivering_report(),
            State::Parked => self.failed_report(),
            State::Ended => self.ended_report(),
        };
        Outcome {
            kind,
            state: self.public_state(),
            code,
            message,
            failure: match self.progress.parked().first() {
                Some(step) => self.progress[*step].cause(),
                None => self.lifecycle.failure(),
            },
            operations_completed: number(self.progress.done()),
            operations_failed: number(self.progress.parked().len() + self.progress.failed()),
        }
    }

    fn names(&self, wanted: impl Fn(&StepProgress) -> bool) -> String {
        let progress = self.progress.iter().zip(&self.lifecycle.request().operations);
        listed(progress.filter(|(progress, _)| wanted(progress)), ", ", |(progress, operation)| {
            let note = progress.note.as_ref();
            note.map_or_else(
                || format!("'{}'", operation.id),
                |note| format!("'{}' ({note})", operation.id),
            )
        })
    }

    fn delivering_report(&self) -> Report {
        let open = self.names(|progress| !is_settled(progress));
        let message =
            format!("accepted durably; delivery continues until these operations are done: {open}");
        (OutcomeKind::Committed, Some("transaction.committing".to_owned()), Some(message))
    }

    fn failed_report(&self) -> Report {
        let parked = self.progress.parked().iter();
        let words = listed(parked, "; ", |step| self.parked_message(*step));
        let message = format!("manual intervention required: {words}");
        (OutcomeKind::Heuristic, Some("eventual.parked".to_owned()), Some(message))
    }

    /// The final outcome. If an operator abandoned some operations, it is neither committed nor
    /// aborted, because callers know that all were accepted and others may have been applied.
    fn ended_report(&self) -> Report {
        let given_up = self.names(|progress| progress.phase == StepPhase::Failed);
        if given_up.is_empty() {
            return (OutcomeKind::Committed, None, None);
        }
        let message = format!("not done: {given_up}");
        (OutcomeKind::Heuristic, Some("transaction.resolved".to_owned()), Some(message))
    }
}

impl Eventual {
    fn transition(&mut self, now: Timestamp, input: Input) -> Result<Vec<Effect>, ProtocolError> {
        self.check_input(&input)?;
        let mut effects = match input {
            _ if self.lifecycle.is_locking() => self.while_locking(now, input)?,
            Input::Started if self.lifecycle.has_locks() => {
                self.lifecycle.lock(now, self.lock_until())
            }
            Input::Started => self.accept(now, Vec::new()),
            Input::Resumed => self.resume(now),
            Input::TurnCame { turn } => self.turn_came(now, turn),
            Input::StepAnswered { step, work, attempt, answer } => {
                self.answered(now, step, (work, attempt), answer)
            }
            Input::Redriven { step, reason } => self.redriven(now, step, reason),
            Input::Resolved { decision, reason } => self.resolved(now, decision, &reason)?,
            Input::AbortRequested { .. } => self.lifecycle.only(Rule::AbortTooLate),
            Input::TimeReached => self.time_reached(now),
            _ => return Err(self.lifecycle.impossible(input.name())),
        };
        self.progress.sort();
        steps::force_uncovered_records(&mut effects);
        Ok(effects)
    }
}

impl Machine for Eventual {
    fn step(&mut self, now: Timestamp, input: Input) -> Result<Vec<Effect>, ProtocolError> {
        super::invariants::step(self, (now, input), Self::transition)
    }

    fn deadline(&self) -> Option<Timestamp> {
        let of_answer =
            self.lifecycle.respond_by.filter(|_| self.lifecycle.state == State::Delivering);
        let passed = self.keyless.iter().filter_map(|turn| self.leaves_at(*turn));
        match self.lifecycle.state {
            State::New | State::Ended => None,
            State::Locking => Some(self.lock_until()),
            _ => self.progress.next_retry().into_iter().chain(passed).chain(of_answer).min(),
        }
    }

    fn retry_now(&mut self, now: Timestamp, store: &StoreName) -> bool {
        steps::retry_now(&mut self.progress, self.lifecycle.request(), (now, store))
    }

    fn probe(&mut self, now: Timestamp, store: &StoreName) -> bool {
        steps::probe(&mut self.progress, self.lifecycle.request(), (now, store))
    }

    fn postpone_retry(&mut self, now: Timestamp, step: usize, waiting: usize) {
        self.progress.postpone_retry(now, (step, self.plan.backoff.seed), waiting);
    }

    fn view(&self) -> View {
        let state = self.public_state();
        let is_accepted = !matches!(state, TransactionState::Initiated | TransactionState::Aborted);
        View {
            state,
            decision: is_accepted.then_some(Decision::Commit),
            outcome: self.outcome(),
            stores: Vec::new(),
            steps: steps::summaries(&self.progress, self.lifecycle.request()),
        }
    }

    fn outcome(&self) -> Outcome {
        Self::outcome(self)
    }

    fn header(&self) -> Header<'_> {
        self.lifecycle.header()
    }

    fn is_aborting(&self) -> bool {
        false
    }

    fn is_parked(&self) -> bool {
        self.lifecycle.state == State::Parked
    }

    fn parked_step(&self, operation_id: &str) -> Option<usize> {
        let operations = &self.lifecycle.request().operations;
        let mut parked = self.progress.parked().iter();
        parked.find(|step| operations[**step].id == operation_id).copied()
    }

    fn is_quiet(&self) -> bool {
        !self.lifecycle.is_locking() && self.progress.in_flight().is_empty()
    }

    fn is_held(&self) -> bool {
        self.is_quiet() && self.progress.iter().any(StepProgress::is_held)
    }
}
