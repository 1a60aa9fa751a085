//! An orchestrated saga: steps run sequentially or concurrently, and are compensated in reverse
//! order if one fails permanently.
//!
//! # Theory of operation
//!
//! This follows Garcia-Molina and Salem, "Sagas" (SIGMOD 1987), with a pivot as in Richardson,
//! "Microservices Patterns" (2018), chapter 4. The steps are the request's operations, and each
//! waits for its dependencies. A step's intent is recorded durably before its participant is
//! called, and its result is recorded before any dependent step starts. After a crash, only steps
//! that were in flight can have run without a recorded result, and they are retried with the next
//! attempt number.
//!
//! An attempt that fails or has an unknown result is retried with back-off until the operation runs
//! out of retries. The saga then aborts. It records the decision before the first compensation, and
//! waits for attempts that are in flight. It then compensates, one at a time, every step that has
//! or may have completed: first those with an unknown effect, then the completed ones in reverse
//! order. Once the pivot completes (or all steps, if there is no pivot), the decision is commit,
//! and the remaining steps are retried until they succeed.
//!
//! A pivot without a compensation delays an abort while it is in flight or in doubt, because only
//! its response can decide between commit and abort. If no response arrives, an operator must
//! decide. An operator is also needed when a compensation runs out of retries, or when a step after
//! the pivot is rejected permanently.
//!
//! # Invariants
//!
//! - No participant is called before the intent is on disk. The begin record serves as the intent
//!   for the first attempt of steps without dependencies.
//! - No compensation starts before the abort decision is on disk, and no step starts after it.
//!   Nothing is compensated after a commit decision.
//! - This machine sets `decision` only once. Only an earlier decision in the journal can replace
//!   it, and the effects that followed the machine's own decision record are then treated as never
//!   emitted.
//! - A step with an unknown effect may have run, so it is either compensated or retried until its
//!   result is known.
//! - The saga finishes when all steps have completed, or when all completed steps have been
//!   compensated. Otherwise an operator is alerted.
//! - When the deadline passes, the caller receives the current outcome.

mod check;
#[cfg(test)]
mod check_test;
mod invariants;
mod outcome;
mod rules;
mod stepping;

pub(in crate::protocol) use check::{read_steps, retries, steps_of, timeout};

pub use check::{CheckError, check, past_pivot};
pub use rules::{Rule, State, TRANSITIONS, Transition};

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::model::ids::StoreName;
use crate::model::outcome::{Decision, Outcome};
use crate::model::record::{Durability, Reason, Record};
use crate::model::request::ConsistencyLevel;
use crate::model::step::{StepAnswer, StepResults, Work};
use crate::model::time::Timestamp;
use crate::model::value::Value;

use super::lifecycle::{self, Assignment, Header, Lifecycle};
use super::retry::Backoff;
use super::steps;
use super::steps::{Progress, Retries, StepPhase, StepProgress};
use super::{DecisionStatus, Effect, Input, Machine, ProtocolError, View};

/// How a step is compensated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Undo {
    /// The participant compensates it, using the operation's `compensation` or its own method.
    Compensate,
    /// There is nothing to undo: the operation has `"compensation": None`.
    NotNeeded,
    /// The step has no compensation. This is allowed only for the pivot and the steps after it.
    Impossible,
}

/// A saga operation, as returned by `check`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The indexes of the steps that must complete first.
    pub depends_on: Vec<usize>,
    /// Whether the saga commits once this step completes.
    pub is_pivot: bool,
    /// How the step is compensated.
    pub undo: Undo,
    /// The retry limit.
    pub retries: Retries,
    /// The timeout per attempt, or `None` to use the saga's remaining time.
    pub timeout: Option<Duration>,
}

/// The parameters of a new machine.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The request's operations in order, as returned by [`super::check`].
    pub steps: Vec<Step>,
    /// Whether decisions are proposed to a consensus service.
    pub consensus: bool,
    /// The maximum time to wait for locks.
    pub lock_timeout: Duration,
    /// The minimum timeout per attempt after the decision, unless the operation sets its own. The
    /// saga's timeout may have expired by then.
    pub step_timeout: Duration,
    /// How much longer a caller waits for compensations after its timeout.
    pub abort_wait: Duration,
    /// The back-off between attempts.
    pub backoff: Backoff,
}

/// The state machine for an orchestrated saga.
#[derive(Clone, Debug)]
pub struct Saga {
    plan: Plan,
    lifecycle: Lifecycle<Rule>,
    steps: Steps,
    /// The deadline for the decision.
    expires_at: Timestamp,
    /// The reason for an abort that has not been decided yet.
    pending_abort: Option<Reason>,
    consensus_state: ConsensusState,
    /// Whether the machine was rebuilt from records.
    is_rebuilt: bool,
    /// The state to restore if the decision is overruled.
    before_decision: Option<Box<BeforeDecision>>,
}

/// The progress of all steps.
#[derive(Clone, Debug)]
struct Steps {
    progress: Progress,
    /// The started steps, in order of first attempt.
    asked: Vec<usize>,
    is_asked: Vec<bool>,
    /// The completed steps, in order of completion.
    done: Vec<usize>,
    /// The results of `done`, and the results as of each step's completion.
    results: StepResults,
    results_through: Vec<StepResults>,
    order: Arc<Order>,
    /// The number of incomplete dependencies of each step.
    awaited: Vec<usize>,
    /// The steps that are ready to start. Some may have started already.
    ready: BTreeSet<usize>,
    /// A stack of the steps that may need compensation. Set when compensation starts.
    to_undo: Option<Vec<usize>>,
}

/// The dependency structure, which never changes.
#[derive(Debug)]
struct Order {
    pivot: Option<usize>,
    /// The steps that depend on each step.
    followers: Vec<Vec<usize>>,
}

impl Steps {
    fn new(plan: &[Step]) -> Self {
        let followers = check::followers_of(plan);
        let order = Order { pivot: plan.iter().position(|step| step.is_pivot), followers };
        Self {
            progress: Progress::new(plan.len()),
            asked: Vec::new(),
            is_asked: vec![false; plan.len()],
            done: Vec::new(),
            results: StepResults::default(),
            results_through: vec![StepResults::default(); plan.len()],
            order: Arc::new(order),
            awaited: plan.iter().map(|step| step.depends_on.len()).collect(),
            ready: BTreeSet::new(),
            to_undo: None,
        }
    }

    fn asked(&mut self, step: usize) {
        if !std::mem::replace(&mut self.is_asked[step], true) {
            self.asked.push(step);
        }
    }

    /// Records a step's first result, and marks as ready the steps that were waiting only for it.
    fn done(&mut self, step: usize, result: Arc<Value>) {
        self.done.push(step);
        self.results = self.results.with(step, result);
        self.results_through[step] = self.results.clone();
        for follower in &self.order.followers[step] {
            self.awaited[*follower] -= 1;
            if self.awaited[*follower] == 0 {
                self.ready.insert(*follower);
            }
        }
    }
}

/// The state of the decision at the consensus service.
#[derive(Clone, Debug, Default)]
struct ConsensusState {
    /// The decision that this machine most recently proposed.
    proposal: Option<Decision>,
    /// Whether a read after the proposal found no decision at the consensus service.
    was_open: bool,
    failed_reads: u32,
    read_again_at: Option<Timestamp>,
}

/// The state before the decision, and the responses received since then for attempts that were in
/// flight.
#[derive(Clone, Debug)]
struct BeforeDecision {
    steps: Steps,
    since: Vec<(usize, StepAnswer)>,
}

impl Saga {
    /// Creates the machine for a newly accepted request.
    pub fn new(assignment: Assignment, plan: Plan, now: Timestamp) -> Self {
        Self {
            steps: Steps::new(&plan.steps),
            expires_at: now + assignment.request.timeout,
            pending_abort: None,
            consensus_state: ConsensusState::default(),
            is_rebuilt: false,
            before_decision: None,
            lifecycle: Lifecycle::new(assignment, now),
            plan,
        }
    }

    /// Takes every action that the current state allows. The handling of every input ends here.
    fn proceed(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        match self.lifecycle.state {
            State::Executing => self.proceed_undecided(now, effects),
            State::Committing | State::Parked
                if self.lifecycle.decision == Some(Decision::Commit) =>
            {
                self.proceed_committed(now, effects);
            }
            State::Draining | State::Compensating => self.compensate(now, effects),
            _ => {}
        }
    }

    fn time_reached(&mut self, now: Timestamp) -> Vec<Effect> {
        let mut effects = Vec::new();
        let applied = std::mem::take(&mut self.lifecycle.applied);
        if self.lifecycle.state == State::Locking {
            effects = self.lifecycle.locking_time_reached(now, self.lock_until());
        } else if self.lifecycle.state == State::Executing
            && self.pending_abort.is_none()
            && now >= self.expires_at
        {
            self.proceed(now, &mut effects);
        } else if self.consensus_state.read_again_at.is_some_and(|at| now >= at) {
            self.lifecycle.apply(Rule::ReadAgain);
            self.consensus_state.read_again_at = None;
            effects.push(Effect::ReadDecision);
        } else {
            self.retry_due_steps(now, &mut effects);
        }
        if self.lifecycle.respond_by.is_some_and(|at| now >= at) && self.can_respond() {
            self.lifecycle.apply(Rule::AnswerDue);
            self.answer(&mut effects);
        }
        if self.lifecycle.applied == 0 {
            self.lifecycle.apply(Rule::Ignored);
        }
        self.lifecycle.applied |= applied;
        effects
    }

    /// Retries attempts whose back-off has elapsed.
    fn retry_due_steps(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        let mut due = self.steps.progress.sort().due(now);
        due.retain(|step| self.is_retried(*step));
        if due.is_empty() {
            return;
        }
        let is_undo = self.lifecycle.state == State::Compensating;
        self.lifecycle.apply(if is_undo { Rule::RetryCompensation } else { Rule::RetryStep });
        let work = if is_undo { Work::Compensate } else { Work::Execute };
        self.start_attempts(now, work, &due, effects);
    }

    /// Whether the current state allows a step to be retried.
    fn is_retried(&self, step: usize) -> bool {
        match self.lifecycle.state {
            State::Executing => self.pending_abort.is_none() || self.plan.steps[step].is_pivot,
            State::Committing | State::Compensating => true,
            State::Parked => self.lifecycle.decision == Some(Decision::Commit),
            _ => false,
        }
    }

    /// When the next retry is due.
    fn next_retry(&self) -> Option<Timestamp> {
        if self.lifecycle.state == State::Executing && self.pending_abort.is_some() {
            return self.steps.progress[self.steps.order.pivot?].retry_at();
        }
        // Otherwise the state allows retries of either all steps or none.
        self.steps.progress.next_retry().filter(|_| self.is_retried(0))
    }

    /// While steps are running, the caller receives a response only if an in-doubt pivot is
    /// delaying the decision.
    fn can_respond(&self) -> bool {
        Rule::AnswerDue.row().from.contains(&self.lifecycle.state)
            && (self.lifecycle.state != State::Executing || self.pending_abort.is_some())
    }
}

impl Saga {
    fn start(&mut self, now: Timestamp) -> Vec<Effect> {
        if self.lifecycle.has_locks() {
            return self.lifecycle.lock(now, self.lock_until());
        }
        self.lifecycle.apply(Rule::Begin);
        self.begin(now, Vec::new())
    }

    fn locked(&mut self, now: Timestamp, tokens: Vec<u64>) -> Vec<Effect> {
        if !self.lifecycle.is_locking() {
            return self.lifecycle.ignored();
        }
        if self.lifecycle.is_resumed {
            return self.resume(now);
        }
        if now >= self.expires_at {
            return self.lifecycle.lock_timed_out(self.lock_until());
        }
        self.lifecycle.apply(Rule::Locked);
        self.begin(now, tokens)
    }

    fn lock_lost(&mut self, now: Timestamp, message: &str) -> Vec<Effect> {
        if self.lifecycle.state != State::Executing {
            return self.lifecycle.ignored();
        }
        self.lifecycle.apply(Rule::LockLost);
        self.pending_abort.get_or_insert_with(|| lifecycle::lock_lost_reason(message));
        let mut effects = Vec::new();
        self.proceed(now, &mut effects);
        effects
    }

    fn lock_until(&self) -> Timestamp {
        self.expires_at.min(self.lifecycle.began_at + self.plan.lock_timeout)
    }
}

// The decision. It is made by this machine, a consensus service, the journal, a caller or an
// operator, and is forced to disk before it takes effect. If the consensus service's response is
// lost, the decision is read again and is never assumed to be an abort.

impl Saga {
    fn decide_commit(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        if self.plan.consensus {
            self.lifecycle.apply(Rule::CommitPropose);
            self.propose(Decision::Commit, effects);
        } else {
            self.lifecycle.apply(Rule::Commit);
            self.decided(now, Decision::Commit, None, effects);
        }
    }

    /// Aborts, unless a pivot without a compensation may have completed.
    fn start_abort(&mut self, now: Timestamp, reason: Reason, effects: &mut Vec<Effect>) {
        let is_operators = reason.code == lifecycle::RESOLVED;
        if let Some(pivot) = self.unresolved_pivot() {
            match self.steps.progress[pivot].phase {
                StepPhase::InFlight(_) => return self.lifecycle.apply(Rule::AbortWaits),
                _ if is_operators => {}
                StepPhase::Failed => {
                    self.lifecycle.apply(Rule::PivotParked);
                    let message = self.steps.progress[pivot].note.clone().unwrap_or_default();
                    return self.park(now, pivot, Work::Execute, message, effects);
                }
                StepPhase::Waiting => {
                    self.lifecycle.apply(Rule::StepsReady);
                    self.start_attempts(now, Work::Execute, &[pivot], effects);
                    return self.lifecycle.apply(Rule::AbortWaits);
                }
                _ => return self.lifecycle.apply(Rule::AbortWaits),
            }
        }
        if self.plan.consensus {
            self.lifecycle.apply(Rule::AbortPropose);
            self.propose(Decision::Abort, effects);
        } else {
            self.lifecycle.apply(Rule::Abort);
            self.decided(now, Decision::Abort, Some(reason), effects);
        }
    }

    /// Handles the expiry of the caller's timeout.
    fn time_out(&mut self, now: Timestamp) -> Reason {
        let reason = self.timeout_reason();
        self.pending_abort = Some(reason.clone());
        let until = now + self.plan.abort_wait;
        self.lifecycle.respond_by = self.lifecycle.respond_by.map(|at| at.max(until));
        reason
    }

    /// Records the decision and acts on it.
    fn decided(
        &mut self,
        now: Timestamp,
        decision: Decision,
        reason: Option<Reason>,
        effects: &mut Vec<Effect>,
    ) {
        let before = BeforeDecision { steps: self.steps.clone(), since: Vec::new() };
        self.before_decision = Some(Box::new(before));
        effects.push(self.lifecycle.decide(decision, reason, Vec::new(), Durability::Forced));
        self.follow(now, decision, effects);
    }

    /// Acts on the decision. The effects follow the decision record.
    fn follow(&mut self, now: Timestamp, decision: Decision, effects: &mut Vec<Effect>) {
        self.pending_abort = None;
        if decision == Decision::Abort {
            let until = now + self.plan.abort_wait;
            self.lifecycle.respond_by = self.lifecycle.respond_by.map(|at| at.max(until));
        }
        self.set_direction(now, decision);
        if decision == Decision::Abort {
            let progress = self.steps.progress.iter().enumerate();
            let running = progress.filter(|(_, progress)| progress.is_in_flight());
            effects.extend(running.map(|(step, _)| Effect::Cancel { step }));
        }
        let behind_decision = effects.len();
        self.proceed(now, effects);
        let is_early = self.lifecycle.request().consistency == ConsistencyLevel::Eventual
            && !matches!(self.lifecycle.state, State::Ended | State::Parked);
        if is_early && self.lifecycle.respond_by.take().is_some() {
            effects.insert(behind_decision, Effect::Answer(self.outcome()));
        }
    }

    /// Failed steps are retried after a commit, but not after an abort.
    fn set_direction(&mut self, now: Timestamp, decision: Decision) {
        for progress in self.steps.progress.iter_mut() {
            progress.failures = 0;
        }
        self.keep_direction(now, decision);
    }

    fn keep_direction(&mut self, now: Timestamp, decision: Decision) {
        for (step, progress) in self.steps.progress.iter_mut().enumerate() {
            match (decision, progress.phase) {
                (Decision::Commit, StepPhase::Failed) => {
                    progress.phase = StepPhase::Waiting;
                    self.steps.ready.insert(step);
                }
                (
                    Decision::Abort,
                    StepPhase::RetryAt(Work::Execute, _) | StepPhase::Parked(Work::Execute),
                ) => progress.give_up(now),
                _ => {}
            }
        }
    }

    /// Saves a response that must be handled again if the journal overrules the decision.
    fn save_response_since_decision(
        &mut self,
        step: usize,
        work: Work,
        attempt: u32,
        answer: &StepAnswer,
    ) {
        let Some(before) = &mut self.before_decision else { return };
        if before.steps.progress[step].is_awaited(work, attempt) {
            before.since.push((step, answer.clone()));
        } else {
            // The attempt started after the decision was recorded, so the decision is final.
            self.before_decision = None;
        }
    }

    /// Handles a different decision in the journal. The effects that followed this machine's
    /// decision were never executed, so the state before it is restored.
    fn overruled(
        &mut self,
        now: Timestamp,
        standing: Decision,
    ) -> Result<Vec<Effect>, ProtocolError> {
        if self.before_decision.is_none() && self.lifecycle.decision != Some(standing) {
            // A later response has already proved that this machine's decision is final.
            return Err(self.lifecycle.impossible("Overruled"));
        }
        let rule = match standing {
            Decision::Commit => Rule::OverruledCommit,
            Decision::Abort => Rule::OverruledAbort,
        };
        let mut effects = Vec::new();
        if self.lifecycle.overruled(standing, rule)?
            && let Some(before) = self.before_decision.take()
        {
            self.steps = before.steps;
            for (step, answer) in before.since {
                self.handle_response(now, step, Work::Execute, answer, &mut effects);
            }
            self.follow(now, standing, &mut effects);
        }
        Ok(effects)
    }

    fn abort_requested(&mut self, now: Timestamp, reason: Reason) -> Vec<Effect> {
        let is_undecided = self.lifecycle.decision.is_none();
        match self.lifecycle.state {
            State::Locking if !self.lifecycle.is_resumed => self.lifecycle.cancel_locking(reason),
            State::Locking | State::Executing if is_undecided => self.request_abort(now, reason),
            _ => self.lifecycle.only(Rule::AbortTooLate),
        }
    }

    fn request_abort(&mut self, now: Timestamp, reason: Reason) -> Vec<Effect> {
        self.lifecycle.apply(Rule::AbortRequested);
        if reason.code == lifecycle::RESOLVED {
            self.pending_abort = Some(reason);
        } else {
            self.pending_abort.get_or_insert(reason);
        }
        let mut effects = Vec::new();
        self.proceed(now, &mut effects);
        effects
    }

    fn propose(&mut self, decision: Decision, effects: &mut Vec<Effect>) {
        self.consensus_state.was_open = false;
        self.consensus_state.proposal = Some(decision);
        effects.push(Effect::Propose { decision });
    }

    fn proposed(&mut self, now: Timestamp, taken: bool) -> Vec<Effect> {
        match self.consensus_state.proposal {
            Some(proposal) if self.lifecycle.state == State::Proposing && taken => {
                self.follow_consensus(now, proposal)
            }
            _ if self.lifecycle.state == State::Proposing => {
                self.lifecycle.apply(Rule::ProposalLost);
                vec![Effect::ReadDecision]
            }
            _ => self.lifecycle.ignored(),
        }
    }

    fn decision_read(&mut self, now: Timestamp, standing: DecisionStatus) -> Vec<Effect> {
        if self.lifecycle.state != State::Reading {
            return self.lifecycle.ignored();
        }
        let mut effects = Vec::new();
        // A saga cannot abort once a pivot without a compensation has completed.
        let next =
            if self.is_pivot_irreversibly_done() { Decision::Commit } else { Decision::Abort };
        match (standing, self.consensus_state.proposal) {
            (DecisionStatus::Decided { decision, .. }, _) => {
                return self.follow_consensus(now, decision);
            }
            (DecisionStatus::Open, None) => {
                self.lifecycle.apply(Rule::NothingProposed);
                self.proceed(now, &mut effects);
            }
            (DecisionStatus::Open, Some(before))
                if before != next || self.consensus_state.was_open =>
            {
                self.lifecycle.apply(Rule::NoDecisionFound);
                self.pending_abort.get_or_insert_with(lifecycle::proposal_not_accepted);
                self.propose(next, &mut effects);
            }
            (standing, _) => {
                self.lifecycle.apply(Rule::StillUndecided);
                let backoff = self.plan.backoff.for_probes();
                let delay = backoff.delay(self.consensus_state.failed_reads);
                self.consensus_state.read_again_at = Some(now + delay);
                self.consensus_state.failed_reads += 1;
                self.consensus_state.was_open = standing == DecisionStatus::Open;
            }
        }
        effects
    }

    fn follow_consensus(&mut self, now: Timestamp, decision: Decision) -> Vec<Effect> {
        let mut effects = Vec::new();
        let reason = match decision {
            Decision::Commit => {
                self.lifecycle.apply(Rule::CommitAgreed);
                None
            }
            Decision::Abort => {
                self.lifecycle.apply(Rule::AbortAgreed);
                Some(self.pending_abort.take().unwrap_or_else(lifecycle::consensus_reason))
            }
        };
        self.decided(now, decision, reason, &mut effects);
        effects
    }

    /// An operator decides in place of the consensus service.
    fn resolve_doubt(
        &mut self,
        now: Timestamp,
        decision: Decision,
        stated_reason: Reason,
    ) -> Vec<Effect> {
        let is_commit = decision == Decision::Commit;
        self.lifecycle.apply(if is_commit { Rule::ResolvedCommit } else { Rule::ResolvedAbort });
        self.consensus_state.read_again_at = None;
        let mut effects = Vec::new();
        self.decided(now, decision, Some(stated_reason), &mut effects);
        effects
    }
}

// Recovery: the same machine, rebuilt from its records in journal order. An attempt without a
// recorded response may have run. The first input is `Resumed`.

impl Saga {
    /// Rebuilds a machine from its records. `assignment` has the new owner and epoch.
    pub fn from_records(
        assignment: Assignment,
        plan: Plan,
        records: &[(Timestamp, Record)],
    ) -> Self {
        let began_at = lifecycle::began_at(records);
        let mut machine = Self::new(assignment, plan, began_at);
        machine.is_rebuilt = true;
        // The original caller died with the process, or will repeat its request.
        machine.lifecycle.respond_by = None;
        for (at, record) in records {
            machine.fold(*at, record);
        }
        machine.steps.progress.iter_mut().for_each(StepProgress::response_lost);
        // The previous owner may have continued before it learned of a decision made elsewhere.
        if let Some(decision) = machine.lifecycle.decision {
            let last_at = records.last().map_or(began_at, |(at, _)| *at);
            machine.keep_direction(last_at, decision);
        }
        // Restart the steps whose response was lost.
        let steps = &mut machine.steps;
        let is_free = |step: &usize| steps.awaited[*step] == 0;
        steps.ready = (0..steps.awaited.len()).filter(is_free).collect();
        machine.steps.progress.sort();
        machine
    }

    fn fold(&mut self, at: Timestamp, record: &Record) {
        match record {
            Record::Begin { .. } => {
                for step in self.first_steps() {
                    self.steps.progress[step].start_attempt_as(at, Work::Execute, 1);
                    self.steps.asked(step);
                }
            }
            Record::Decision { decision, reason, .. } => {
                self.lifecycle.decision = Some(*decision);
                self.lifecycle.reason.clone_from(reason);
                self.set_direction(at, *decision);
            }
            _ => self.fold_step(at, record),
        }
    }

    fn fold_step(&mut self, at: Timestamp, record: &Record) {
        let Some(step) = self.steps.progress.replay(at, record) else { return };
        let progress = &mut self.steps.progress[step];
        match record {
            Record::StepStarted { work: Work::Execute, .. } => self.steps.asked(step),
            // Only the first result of a step counts.
            Record::StepDone { work: Work::Execute, result, .. }
                if self.steps.results_through[step].is_empty() =>
            {
                self.steps.done(step, Arc::clone(result));
            }
            Record::StepFailed { work, is_final, .. } => {
                progress.phase = StepPhase::RetryAt(*work, at + progress.pause(&self.plan.backoff));
                let is_committed = self.lifecycle.decision == Some(Decision::Commit);
                if *is_final && *work == Work::Execute && !is_committed {
                    progress.give_up(at);
                }
            }
            Record::Redriven { .. } => {
                if let StepPhase::Parked(work) = progress.phase {
                    progress.phase = StepPhase::InFlight(work);
                }
            }
            _ => {}
        }
    }

    /// Resumes from the recorded state. The locks are already held.
    fn resume(&mut self, now: Timestamp) -> Vec<Effect> {
        let mut effects = Vec::new();
        if self.steps.progress.parked().is_empty() {
            match self.lifecycle.decision {
                Some(Decision::Commit) => self.lifecycle.apply(Rule::ResumedCommit),
                Some(Decision::Abort) => self.lifecycle.apply(Rule::ResumedAbort),
                None if self.plan.consensus => {
                    self.lifecycle.apply(Rule::ResumedUnknown);
                    effects.push(Effect::ReadDecision);
                }
                None => self.lifecycle.apply(Rule::ResumedExecuting),
            }
        } else {
            self.lifecycle.apply(Rule::ResumedParked);
            self.lifecycle.wait_for_operator(now, self.outcome(), &mut effects);
        }
        if self.lifecycle.decision.is_none() {
            self.restore_pending_abort();
        }
        self.proceed(now, &mut effects);
        effects
    }

    /// Restores the pending abort if a step had failed permanently before the crash.
    fn restore_pending_abort(&mut self) {
        let given_up = |progress: &StepProgress| progress.phase == StepPhase::Failed;
        if let Some(step) = self.steps.progress.iter().position(given_up) {
            let reason = self.step_reason(step);
            self.pending_abort.get_or_insert(reason);
        }
    }
}

impl Saga {
    fn transition(&mut self, now: Timestamp, input: Input) -> Result<Vec<Effect>, ProtocolError> {
        if let Input::StepAnswered { step, .. } | Input::Redriven { step, .. } = &input
            && *step >= self.steps.progress.len()
        {
            return Err(ProtocolError::NoSuch("step", *step));
        }
        self.lifecycle.check(&input)?;
        let mut effects = match input {
            Input::Started => self.start(now),
            Input::Resumed if self.lifecycle.has_locks() => self.lifecycle.lock_resumed(),
            Input::Resumed => self.resume(now),
            Input::Locked { tokens } => self.locked(now, tokens),
            Input::LockRefused { reason } => {
                self.lifecycle.lock_refused(now, reason, &self.plan.backoff)
            }
            Input::LockLost { message } => self.lock_lost(now, &message),
            Input::StepAnswered { step, work, attempt, answer } => {
                self.answered(now, step, (work, attempt), answer)
            }
            Input::Redriven { step, reason } => self.redriven(now, step, reason),
            Input::Proposed { taken } => self.proposed(now, taken),
            Input::DecisionRead(standing) => self.decision_read(now, standing),
            Input::Overruled(standing) => self.overruled(now, standing)?,
            Input::AbortRequested { reason, is_for_step: true } => {
                self.abort_requested(now, self.overrun_reason(reason))
            }
            Input::AbortRequested { reason, .. } => {
                self.abort_requested(now, lifecycle::requested_reason(&reason))
            }
            Input::Resolved { decision, reason } => self.resolved(now, decision, &reason)?,
            Input::TimeReached => self.time_reached(now),
            _ => return Err(self.lifecycle.impossible(input.name())),
        };
        self.steps.progress.sort();
        steps::force_uncovered_records(&mut effects);
        Ok(effects)
    }
}

impl Machine for Saga {
    fn step(&mut self, now: Timestamp, input: Input) -> Result<Vec<Effect>, ProtocolError> {
        super::invariants::step(self, (now, input), Self::transition)
    }

    fn deadline(&self) -> Option<Timestamp> {
        let of_state = match self.lifecycle.state {
            State::New | State::Ended => return None,
            State::Locking => return self.lifecycle.lock_deadline(self.lock_until()),
            State::Executing if self.pending_abort.is_none() => Some(self.expires_at),
            State::InDoubt => self.consensus_state.read_again_at,
            _ => None,
        };
        let of_answer = self.lifecycle.respond_by.filter(|_| self.can_respond());
        self.next_retry().into_iter().chain(of_state).chain(of_answer).min()
    }

    fn retry_now(&mut self, now: Timestamp, store: &StoreName) -> bool {
        steps::retry_now(&mut self.steps.progress, self.lifecycle.request(), (now, store))
    }

    fn probe(&mut self, now: Timestamp, store: &StoreName) -> bool {
        steps::probe(&mut self.steps.progress, self.lifecycle.request(), (now, store))
    }

    fn postpone_retry(&mut self, now: Timestamp, step: usize, waiting: usize) {
        self.steps.progress.postpone_retry(now, (step, self.plan.backoff.seed), waiting);
    }

    fn view(&self) -> View {
        View {
            state: self.public_state(),
            decision: self.lifecycle.decision,
            outcome: self.outcome(),
            stores: Vec::new(),
            steps: steps::summaries(&self.steps.progress, self.lifecycle.request()),
        }
    }

    fn outcome(&self) -> Outcome {
        Self::outcome(self)
    }

    fn header(&self) -> Header<'_> {
        self.lifecycle.header()
    }

    fn is_aborting(&self) -> bool {
        let is_proposing =
            matches!(self.lifecycle.state, State::Proposing | State::Reading | State::InDoubt);
        self.lifecycle.decision == Some(Decision::Abort)
            || self.lifecycle.decision.is_none()
                && is_proposing
                && self.consensus_state.proposal == Some(Decision::Abort)
    }

    fn is_parked(&self) -> bool {
        self.lifecycle.state == State::Parked
    }

    fn parked_step(&self, operation_id: &str) -> Option<usize> {
        let operations = &self.lifecycle.request().operations;
        let mut parked = self.steps.progress.parked().iter();
        parked.find(|step| operations[**step].id == operation_id).copied()
    }

    fn is_quiet(&self) -> bool {
        let asks_others = matches!(self.lifecycle.state, State::Proposing | State::Reading)
            || self.lifecycle.awaits_locks();
        !asks_others && self.steps.progress.in_flight().is_empty()
    }

    fn is_held(&self) -> bool {
        self.is_quiet() && self.steps.progress.iter().any(StepProgress::is_held)
    }
}
