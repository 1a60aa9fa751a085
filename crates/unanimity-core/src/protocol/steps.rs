//! Tracks the progress of each operation in sagas and eventual coordinations, and builds the
//! records of its attempts.
//!
//! Invariants: a step has a result if and only if it has completed. A step that may have run stays
//! marked as such. Attempts are numbered from 1, and numbers are never reused, even across crashes.
//! A retry after a transient failure keeps its attempt number, so an outage does not fill the
//! journal. The record of a step's result is on disk before any later effect, either because it is
//! forced or because a later record in the same batch is.
//!
//! The cost of a response does not grow with the coordination: ready, due, running and parked steps
//! are kept in sets.

use std::collections::BTreeSet;
use std::ops::{Deref, Index, IndexMut};
use std::sync::Arc;
use std::time::Duration;

use super::operator::Settlement;
use crate::model::failure::{Failure as Cause, FailureKind as CauseKind};
use crate::model::ids::StoreName;
use crate::model::operation::Operation;
use crate::model::record::{Durability, Record};
use crate::model::request::CoordinationRequest;
use crate::model::step::{StepAnswer, StepState, StepSummary, TransientCause, Work};
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::model::workflow::traceback::{StepTraceback, Traceback};

use super::retry::{Backoff, shared_delay};
use super::{Effect, include};

/// The phase of an operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum StepPhase {
    /// Not started.
    #[default]
    Waiting,
    /// An attempt is in flight.
    InFlight(Work),
    /// The last attempt failed, and the next one starts at this time.
    RetryAt(Work, Timestamp),
    /// Completed.
    Done,
    /// Failed permanently.
    Failed,
    /// Compensated.
    Compensated,
    /// Out of attempts, and waiting for an operator.
    Parked(Work),
}

/// Makes a store's retries due now. Returns whether there were any.
pub(super) fn retry_now(
    progress: &mut Progress,
    request: &CoordinationRequest,
    (now, store): (Timestamp, &StoreName),
) -> bool {
    let waiting: Vec<usize> = progress.retries.iter().map(|(_, step)| *step).collect();
    let at_store = waiting.into_iter().filter(|step| request.operations[*step].store == *store);
    let is_any = at_store.fold(false, |is_any, step| progress[step].retry_now(now) | is_any);
    progress.sort();
    is_any
}

/// Makes the earliest of a store's retries due now. Returns whether there was one.
pub(super) fn probe(
    progress: &mut Progress,
    request: &CoordinationRequest,
    (now, store): (Timestamp, &StoreName),
) -> bool {
    let is_waiting = |step: &usize| {
        request.operations[*step].store == *store && progress[*step].transient_failures > 0
    };
    let first = progress.retries.iter().map(|(_, step)| *step).find(is_waiting);
    let is_any = first.is_some_and(|step| progress[step].retry_now(now));
    progress.sort();
    is_any
}

/// Why an attempt failed.
#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub(super) message: String,
    pub(super) kind: FailureKind,
    traceback: Option<Traceback>,
    cause: Option<Box<Cause>>,
}

/// The kind of failure, which determines whether a retry can succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// The attempt had no effect, and a retry may succeed.
    Failed,
    /// The attempt had no effect, and every retry would fail too.
    Refused,
    /// The attempt took effect, but no attempt can produce a recordable result.
    Unusable,
    /// It is unknown whether the attempt took effect.
    Unknown,
    /// The cause is transient.
    Transient(TransientCause),
}

impl Failure {
    /// Converts a response into a result or a failure.
    pub(super) fn from_answer(answer: StepAnswer) -> Result<Value, Self> {
        let ((message, mut cause), kind) = match answer {
            StepAnswer::Done { result } => return Ok(result),
            StepAnswer::Failed { message, retryable: true } => {
                (message.split(CauseKind::Outage), FailureKind::Failed)
            }
            StepAnswer::Failed { message, retryable: false } => {
                (message.split(CauseKind::Rejected), FailureKind::Refused)
            }
            StepAnswer::Unusable { message } => {
                (message.split(CauseKind::Error), FailureKind::Unusable)
            }
            StepAnswer::Unknown { message } => {
                (message.split(CauseKind::Outage), FailureKind::Unknown)
            }
            StepAnswer::Transient { message, cause } => {
                let explained = match cause {
                    TransientCause::Conflict => message.split(CauseKind::Conflict),
                    TransientCause::UnknownOperation => message.split(CauseKind::Rejected),
                    _ => message.split_outage(),
                };
                (explained, FailureKind::Transient(cause))
            }
            StepAnswer::Raised(raised) => {
                let (answer, traceback) = *raised;
                return Self::from_answer(answer).map_err(|it| it.with(Some(traceback)));
            }
        };
        cause.is_temporary |= kind == FailureKind::Transient(TransientCause::Conflict);
        Err(Self { message, kind, traceback: None, cause: Some(Box::new(cause)) })
    }

    /// Names the operation that has failed.
    pub(super) fn at(self, operation: &Operation) -> Self {
        Self { cause: self.cause.map(|it| Box::new(it.at(operation))), ..self }
    }

    fn with(self, traceback: Option<Traceback>) -> Self {
        Self { traceback, ..self }
    }

    /// In a new coordination, an unsupported operation is the caller's error. In an older one, the
    /// operation waits for a process that supports it.
    pub(super) fn for_new(mut self, is_new: bool) -> Self {
        if is_new && self.is_unsupported() {
            self.kind = FailureKind::Refused;
        }
        self
    }

    /// Rebuilds a failure from its record.
    pub(super) fn recorded(message: &str, is_unknown: bool) -> Self {
        let kind = if is_unknown { FailureKind::Unknown } else { FailureKind::Failed };
        Self { message: message.to_owned(), kind, traceback: None, cause: None }
    }

    pub(super) fn is_unknown(&self) -> bool {
        matches!(
            self.kind,
            FailureKind::Unusable
                | FailureKind::Unknown
                | FailureKind::Transient(TransientCause::ConnectionLost)
        )
    }

    /// Whether every retry would fail too.
    pub(super) fn is_final(&self) -> bool {
        matches!(self.kind, FailureKind::Refused | FailureKind::Unusable)
    }

    /// Whether this process does not support the operation.
    fn is_unsupported(&self) -> bool {
        self.kind == FailureKind::Transient(TransientCause::UnknownOperation)
    }

    /// Whether no attempt was actually made, so that even an explicit retry limit is not consumed.
    fn is_held(&self) -> bool {
        use TransientCause::{Paused, UnknownOperation};
        matches!(self.kind, FailureKind::Transient(Paused | UnknownOperation))
    }

    /// Whether the participant is unavailable, so that its other steps would fail too.
    pub(super) fn is_outage(&self) -> bool {
        use TransientCause::{Paused, Unreachable};
        matches!(self.kind, FailureKind::Transient(Paused | Unreachable))
    }

    /// Whether the failure counts against the retry limit. An outage is temporary and does not
    /// count, unless the caller set the limit explicitly.
    pub(super) fn counts_attempt(&self, retries: Retries) -> bool {
        !matches!(self.kind, FailureKind::Transient(_)) || retries.is_given && !self.is_held()
    }
}

/// How many times an operation may be retried after the first attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retries {
    /// The limit.
    pub max: u32,
    /// Whether the caller set the limit explicitly. If so, every attempt counts, even during an
    /// outage.
    pub is_given: bool,
}

impl Retries {
    /// A limit that the caller did not set.
    pub(super) fn by_default(max: u32) -> Self {
        Self { max, is_given: false }
    }
}

/// The delay before retrying an operation that this process does not support. Another process
/// retries it as soon as it takes over.
const UNSUPPORTED_RETRY_DELAY: Duration = Duration::from_secs(60);

/// After this many failures in a row, a traceback is recorded only when their number has doubled.
const TRACEBACKS_UNLIMITED: u32 = 20;

/// The progress of one operation in a coordination.
#[derive(Clone, Debug, Default)]
pub(super) struct StepProgress {
    pub(super) phase: StepPhase,
    /// The number of counted failures since the step was started, compensated or redriven.
    pub(super) failures: u32,
    /// Consecutive transient failures.
    transient_failures: u32,
    /// Whether the next attempt reuses the last attempt's number, and therefore its record.
    repeats_attempt: bool,
    /// Whether an operator has been alerted that no process supports the operation.
    is_held: bool,
    /// Whether any attempt may have taken effect.
    pub(super) may_have_run: bool,
    pub(super) result: Option<Arc<Value>>,
    /// The last failure, or an operator's reason.
    pub(super) note: Option<String>,
    /// Its attempts, times, redrives and tracebacks. [`Self::summary`] adds the rest.
    log: StepSummary,
}

impl StepProgress {
    /// Resets the attempt budget at an operator's request. The reason, if any, replaces the last
    /// failure.
    pub(super) fn redriven(&mut self, reason: Option<&String>) {
        self.failures = 0;
        if let Some(reason) = reason {
            self.note = Some(reason.clone());
            self.log.redrives.push(reason.clone());
        }
    }

    /// Starts an attempt. Returns its number if it needs a new record.
    pub(super) fn start_attempt(&mut self, now: Timestamp, work: Work) -> Option<u32> {
        let attempt = self.attempts_of(work);
        if self.repeats_attempt
            && matches!(self.phase, StepPhase::RetryAt(tried, _) if tried == work)
        {
            self.start_attempt_as(now, work, attempt);
            return None;
        }
        self.start_attempt_as(now, work, attempt + 1);
        Some(attempt + 1)
    }

    /// Starts the attempt with this number, either live or while replaying records.
    pub(super) fn start_attempt_as(&mut self, now: Timestamp, work: Work, attempt: u32) {
        if !matches!(self.phase, StepPhase::RetryAt(tried, _) if tried == work) {
            self.transient_failures = 0;
        }
        self.repeats_attempt = false;
        self.phase = StepPhase::InFlight(work);
        match work {
            Work::Execute => {
                self.log.attempts = attempt;
                self.log.started_at.get_or_insert(now);
            }
            Work::Compensate => {
                if attempt == 1 {
                    // The step's failures do not count against its compensation.
                    self.failures = 0;
                }
                self.log.compensation_attempts = attempt;
                self.log.compensation_started_at.get_or_insert(now);
            }
        }
    }

    pub(super) fn attempts_of(&self, work: Work) -> u32 {
        match work {
            Work::Execute => self.log.attempts,
            Work::Compensate => self.log.compensation_attempts,
        }
    }

    /// Whether this attempt is in flight.
    pub(super) fn is_awaited(&self, work: Work, attempt: u32) -> bool {
        self.phase == StepPhase::InFlight(work) && self.attempts_of(work) == attempt
    }

    /// Completes the step or its compensation.
    pub(super) fn completed(&mut self, now: Timestamp, work: Work, result: Arc<Value>) {
        self.failures = 0;
        self.transient_failures = 0;
        self.log.failure = None;
        match work {
            Work::Execute => {
                self.phase = StepPhase::Done;
                self.result = Some(result);
                self.log.completed_at = Some(now);
            }
            Work::Compensate => {
                self.phase = StepPhase::Compensated;
                self.log.compensated_at = Some(now);
            }
        }
    }

    /// Handles a failed attempt, leaving the next action to the caller. Returns false if no record
    /// is needed because the next attempt continues this one.
    pub(super) fn failed(&mut self, work: Work, failure: &Failure, counts_attempt: bool) -> bool {
        self.may_have_run |= failure.is_unknown() && work == Work::Execute;
        self.note = Some(failure.message.clone());
        self.log.intervention = None;
        self.log.failure.clone_from(&failure.cause);
        self.is_held &= failure.is_unsupported();
        if counts_attempt {
            self.failures += 1;
            self.transient_failures = 0;
        } else {
            self.transient_failures += 1;
        }
        // The first transient failure is recorded so that users can see it. After that, the next
        // attempt's record is reused. A step that may have run is recorded every time, because that
        // is how a replaced process learns that it must stop.
        self.repeats_attempt = self.transient_failures > 1 && !self.may_have_run;
        !self.repeats_attempt
    }

    /// Keeps the traceback of the current attempt.
    fn keep_traceback(&mut self, work: Work, traceback: Option<&Traceback>) {
        if let Some(text) = traceback {
            let attempt = self.attempts_of(work).max(1);
            StepTraceback { work, attempt, text: text.to_string() }
                .add_to(&mut self.log.tracebacks);
        }
    }

    /// Keeps the traceback of a new failure, and returns the failure as it must be recorded.
    pub(super) fn note_traceback(&mut self, work: Work, failure: Failure) -> Failure {
        self.keep_traceback(work, failure.traceback.as_ref());
        let count = self.failures.saturating_add(self.transient_failures).saturating_add(1);
        let is_kept =
            count <= TRACEBACKS_UNLIMITED || count.is_power_of_two() || failure.is_final();
        if is_kept { failure } else { failure.with(None) }
    }

    /// Schedules the next attempt. The first time that no process supports it, returns an alert.
    pub(super) fn retry_later(
        &mut self,
        now: Timestamp,
        (request, step): (&CoordinationRequest, usize),
        (work, failure): (Work, &Failure),
        backoff: &Backoff,
    ) -> Option<Effect> {
        let is_news = failure.is_unsupported() && !std::mem::replace(&mut self.is_held, true);
        self.phase = StepPhase::RetryAt(work, now + self.pause(backoff));
        is_news
            .then(|| Effect::Alert { message: unsupported_alert(request, step, &failure.message) })
    }

    /// Whether the step is waiting for a process that supports its operation.
    pub(super) fn is_held(&self) -> bool {
        self.is_held && matches!(self.phase, StepPhase::RetryAt(..))
    }

    /// The number of consecutive transient failures.
    pub(super) fn transient_failures(&self) -> u32 {
        self.transient_failures
    }

    /// The delay before the next attempt.
    pub(super) fn pause(&self, backoff: &Backoff) -> Duration {
        match self.transient_failures {
            _ if self.is_held => UNSUPPORTED_RETRY_DELAY,
            0 => backoff.delay(self.failures.saturating_sub(1)),
            times => backoff.for_transient().delay(times - 1),
        }
    }

    /// Marks the step as permanently failed.
    pub(super) fn give_up(&mut self, now: Timestamp) {
        self.phase = StepPhase::Failed;
        self.log.completed_at = Some(now);
    }

    /// Handles an in-flight attempt whose response was lost with its process.
    pub(super) fn response_lost(&mut self) {
        match self.phase {
            StepPhase::InFlight(Work::Execute) => {
                self.may_have_run = true;
                self.phase = StepPhase::Waiting;
            }
            StepPhase::InFlight(Work::Compensate) if self.is_done() => self.phase = StepPhase::Done,
            StepPhase::InFlight(Work::Compensate) => self.phase = StepPhase::Failed,
            _ => {}
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.result.is_some()
    }

    pub(super) fn is_in_flight(&self) -> bool {
        matches!(self.phase, StepPhase::InFlight(_))
    }

    pub(super) fn is_parked(&self) -> bool {
        matches!(self.phase, StepPhase::Parked(_))
    }

    /// Makes the next attempt due now if the last failure was transient.
    pub(super) fn retry_now(&mut self, now: Timestamp) -> bool {
        match &mut self.phase {
            StepPhase::RetryAt(_, at) if self.transient_failures > 0 => {
                *at = now.min(*at);
                true
            }
            _ => false,
        }
    }

    /// When the next attempt starts.
    pub(super) fn retry_at(&self) -> Option<Timestamp> {
        match self.phase {
            StepPhase::RetryAt(_, at) => Some(at),
            _ => None,
        }
    }

    pub(super) fn summary(&self, operation_id: &str) -> StepSummary {
        StepSummary {
            operation_id: operation_id.to_owned(),
            state: self.state(),
            result: self.result.as_deref().cloned(),
            note: self.note.clone(),
            ..self.log.clone()
        }
    }

    /// Stores an operator's reason as the step's note and records it.
    pub(super) fn record_operator_note(
        &mut self,
        step: usize,
        work: Work,
        settlement: Settlement,
        reason: &str,
        effects: &mut Vec<Effect>,
    ) {
        if self.is_parked() {
            effects.push(redriven(step, None));
        }
        effects.push(lazy(settlement.record(number(step), work, reason)));
        self.note = Some(settlement.of(work).note(reason));
        self.log.intervention = Some(settlement.of(work));
        self.log.failure = None;
    }

    /// The cause of the last failure.
    pub(super) fn cause(&self) -> Option<Box<Cause>> {
        self.log.failure.clone()
    }

    fn state(&self) -> StepState {
        match self.phase {
            StepPhase::Waiting => StepState::Pending,
            StepPhase::InFlight(Work::Execute) | StepPhase::RetryAt(Work::Execute, _) => {
                StepState::Executing
            }
            StepPhase::InFlight(Work::Compensate) | StepPhase::RetryAt(Work::Compensate, _) => {
                StepState::Compensating
            }
            StepPhase::Done => StepState::Completed,
            StepPhase::Failed => StepState::Failed,
            StepPhase::Compensated => StepState::Compensated,
            StepPhase::Parked(_) => StepState::Parked,
        }
    }
}

/// A coordination's operations, with indexes of those that are in flight, due or parked. Without
/// these sets, handling each response would take time linear in the number of steps.
///
/// The sets are up to date only after [`Self::sort`]. Reading them earlier is a bug in the caller.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress {
    steps: Vec<StepProgress>,
    /// The phase of each step, as reflected in the sets.
    sorted: Vec<StepPhase>,
    /// The steps that may have changed since the sets were updated.
    changed: Vec<usize>,
    retries: BTreeSet<(Timestamp, usize)>,
    parked: BTreeSet<usize>,
    in_flight: BTreeSet<usize>,
    /// The number of steps whose compensation is running, waiting for a retry, or parked.
    compensating: usize,
    /// The number of completed steps and of failed steps.
    done: usize,
    failed: usize,
}

impl Progress {
    /// Creates `count` steps that have not started.
    pub(super) fn new(count: usize) -> Self {
        let steps = (0..count).map(|_| StepProgress::default()).collect();
        Self { steps, sorted: vec![StepPhase::Waiting; count], ..Self::default() }
    }

    /// Mutable access to all steps. Takes time linear in the number of steps.
    pub(super) fn iter_mut(&mut self) -> std::slice::IterMut<'_, StepProgress> {
        self.changed = (0..self.steps.len()).collect();
        self.steps.iter_mut()
    }

    /// Applies the record of a step during recovery, as far as all machines agree. Returns the
    /// step, unless this is another kind of record or the step is not in the request.
    pub(super) fn replay(&mut self, at: Timestamp, record: &Record) -> Option<usize> {
        let (Record::StepStarted { step, .. }
        | Record::StepDone { step, .. }
        | Record::StepFailed { step, .. }
        | Record::Parked { step, .. }
        | Record::Redriven { step, .. }) = record
        else {
            return None;
        };
        let progress = self.steps.get_mut(*step as usize)?;
        self.changed.push(*step as usize);
        match record {
            Record::StepStarted { work, attempt, .. } => {
                // The previous attempt has no recorded response, so its effect is unknown.
                progress.response_lost();
                progress.start_attempt_as(at, *work, *attempt);
            }
            Record::StepDone { work, result, .. } => {
                progress.completed(at, *work, Arc::clone(result));
            }
            Record::StepFailed {
                work,
                message,
                is_unknown,
                is_passing,
                traceback,
                intervention,
                failure,
                ..
            } => {
                progress.keep_traceback(*work, traceback.as_ref());
                progress.failed(*work, &Failure::recorded(message, *is_unknown), !is_passing);
                progress.log.intervention = *intervention;
                progress.log.failure.clone_from(failure);
                progress.phase = StepPhase::RetryAt(*work, at);
            }
            Record::Parked { work, message, .. } => {
                progress.phase = StepPhase::Parked(*work);
                progress.note = Some(message.clone());
            }
            Record::Redriven { reason, .. } => progress.redriven(reason.as_ref()),
            _ => {}
        }
        Some(*step as usize)
    }

    /// Brings the sets up to date.
    pub(super) fn sort(&mut self) -> &Self {
        while let Some(step) = self.changed.pop() {
            let (before, now) = (self.sorted[step], self.steps[step].phase);
            if before != now {
                self.count(step, before, false);
                self.count(step, now, true);
                self.sorted[step] = now;
            }
        }
        self
    }

    fn count(&mut self, step: usize, phase: StepPhase, is_added: bool) {
        let count = |count: &mut usize| if is_added { *count += 1 } else { *count -= 1 };
        match phase {
            StepPhase::InFlight(_) => include(&mut self.in_flight, step, is_added),
            StepPhase::RetryAt(_, at) => include(&mut self.retries, (at, step), is_added),
            StepPhase::Parked(_) => include(&mut self.parked, step, is_added),
            StepPhase::Done => count(&mut self.done),
            StepPhase::Failed => count(&mut self.failed),
            StepPhase::Waiting | StepPhase::Compensated => {}
        }
        if let StepPhase::InFlight(Work::Compensate)
        | StepPhase::RetryAt(Work::Compensate, _)
        | StepPhase::Parked(Work::Compensate) = phase
        {
            count(&mut self.compensating);
        }
    }

    fn sorted(&self) -> &Self {
        debug_assert!(self.changed.is_empty(), "the sets were read before they were updated");
        self
    }

    /// Delays a step's retry after an outage. Each of the `waiting` coordinations is assumed to
    /// have as many retries as this one.
    pub(super) fn postpone_retry(
        &mut self,
        now: Timestamp,
        (step, seed): (usize, u64),
        waiting: usize,
    ) {
        let waiting = waiting.saturating_mul(self.sort().retries.len());
        let seed = seed ^ (u64::from(number(step)) << 32);
        if let Some(delay) = shared_delay(self[step].transient_failures, waiting, seed)
            && let StepPhase::RetryAt(_, at) = &mut self[step].phase
        {
            *at = (now + delay).max(*at);
        }
        self.sort();
    }

    /// When the next retry is due.
    pub(super) fn next_retry(&self) -> Option<Timestamp> {
        self.sorted().retries.first().map(|(at, _)| *at)
    }

    /// The steps whose next attempt is due, in request order.
    pub(super) fn due(&self, now: Timestamp) -> Vec<usize> {
        let due = self.sorted().retries.range(..=(now, usize::MAX));
        let mut steps: Vec<usize> = due.map(|(_, step)| *step).collect();
        steps.sort_unstable();
        steps
    }

    pub(super) fn parked(&self) -> &BTreeSet<usize> {
        &self.sorted().parked
    }

    pub(super) fn in_flight(&self) -> &BTreeSet<usize> {
        &self.sorted().in_flight
    }

    pub(super) fn is_compensating(&self) -> bool {
        self.sorted().compensating > 0
    }

    pub(super) fn done(&self) -> usize {
        self.sorted().done
    }

    pub(super) fn failed(&self) -> usize {
        self.sorted().failed
    }

    /// Whether every step has completed or failed.
    pub(super) fn is_settled(&self) -> bool {
        self.done() + self.failed() == self.steps.len()
    }
}

impl Deref for Progress {
    type Target = [StepProgress];

    fn deref(&self) -> &Self::Target {
        &self.steps
    }
}

impl Index<usize> for Progress {
    type Output = StepProgress;

    fn index(&self, step: usize) -> &StepProgress {
        &self.steps[step]
    }
}

impl IndexMut<usize> for Progress {
    fn index_mut(&mut self, step: usize) -> &mut StepProgress {
        if self.changed.last() != Some(&step) {
            self.changed.push(step);
        }
        &mut self.steps[step]
    }
}

/// The state of each operation in a request.
pub(super) fn summaries(progress: &Progress, request: &CoordinationRequest) -> Vec<StepSummary> {
    let progress = progress.iter().zip(&request.operations);
    progress.map(|(progress, operation)| progress.summary(&operation.id)).collect()
}

/// The maximum number of operations named in a message.
const NAMED_MAX: usize = 20;

/// Lists the first few items and says how many more there are.
pub(super) fn listed<T>(
    items: impl Iterator<Item = T>,
    separator: &str,
    name: impl Fn(T) -> String,
) -> String {
    let (mut names, mut more) = (Vec::new(), 0_usize);
    for item in items {
        if names.len() < NAMED_MAX { names.push(name(item)) } else { more += 1 }
    }
    let names = names.join(separator);
    if more == 0 { names } else { format!("{names}{separator}and {more} more") }
}

/// Formats a count as `1 try` or `3 tries`.
pub(super) fn tries(count: u32) -> String {
    if count == 1 { "1 try".to_owned() } else { format!("{count} tries") }
}

/// The alert text for an operation that no process supports.
fn unsupported_alert(request: &CoordinationRequest, step: usize, trouble: &str) -> String {
    let operation = &request.operations[step];
    format!(
        "coordination '{}' is waiting for a process that supports operation '{}' (type '{}' of \
         store '{}'): {trouble}; start a version that supports it, or resolve the coordination",
        request.id, operation.id, operation.kind, operation.store
    )
}

/// Converts a step index to the type used in records.
pub(super) fn number(step: usize) -> u32 {
    u32::try_from(step).unwrap_or(u32::MAX)
}

fn lazy(record: Record) -> Effect {
    Effect::Record { record, durability: Durability::Lazy }
}

/// The intent records for attempts that start together. They form one batch, whose last record is
/// forced.
pub(super) fn started(work: Work, tries: &[(usize, u32)]) -> impl Iterator<Item = Effect> {
    tries.iter().enumerate().map(move |(at, (step, attempt))| Effect::Record {
        record: Record::StepStarted { step: number(*step), work, attempt: *attempt },
        durability: if at + 1 == tries.len() { Durability::Forced } else { Durability::Lazy },
    })
}

/// The record of a completed step or compensation.
pub(super) fn done(step: usize, work: Work, result: Arc<Value>) -> Effect {
    lazy(Record::StepDone { step: number(step), work, result })
}

/// The record of a failed attempt.
pub(super) fn failed(
    step: usize,
    work: Work,
    failure: &Failure,
    is_counted: bool,
    is_final: bool,
) -> Effect {
    lazy(Record::StepFailed {
        step: number(step),
        work,
        message: failure.message.clone(),
        is_unknown: failure.is_unknown(),
        is_final,
        is_passing: !is_counted && !is_final,
        traceback: failure.traceback.clone(),
        intervention: None,
        failure: failure.cause.clone(),
    })
}

/// The record of a step that has run out of attempts.
pub(super) fn parked(step: usize, work: Work, message: String) -> Effect {
    let record = Record::Parked { step: number(step), work, message };
    Effect::Record { record, durability: Durability::Forced }
}

/// The record of an operator redriving or settling a parked step.
pub(super) fn redriven(step: usize, reason: Option<String>) -> Effect {
    lazy(Record::Redriven { step: number(step), reason })
}

/// Whether a step's result only leads to proposing a commit. It is then written with the decision,
/// because nothing acts on a proposal, and a step whose result was lost in a crash is repeated.
pub(super) fn is_result_with_proposal(effects: &[Effect]) -> bool {
    matches!(
        effects,
        [
            Effect::Record { record: Record::StepDone { .. }, .. },
            Effect::Propose { decision: crate::model::outcome::Decision::Commit }
        ]
    )
}

/// Forces records that must be on disk and are not followed by a forced record in their batch.
pub(super) fn force_uncovered_records(effects: &mut [Effect]) {
    if is_result_with_proposal(effects) {
        return;
    }
    // Iterate backward, because a forced record also makes earlier records durable.
    let mut is_covered = false;
    for effect in effects.iter_mut().rev() {
        let Effect::Record { record, durability } = effect else {
            is_covered = false;
            continue;
        };
        let needs_disk = matches!(
            record,
            Record::StepDone { .. }
                | Record::Redriven { .. }
                | Record::StepFailed { is_final: true, .. }
        );
        if needs_disk && !is_covered {
            *durability = Durability::Forced;
        }
        is_covered |= durability.is_on_disk();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(mut effects: Vec<Effect>) -> Vec<Durability> {
        force_uncovered_records(&mut effects);
        let durability = |effect: &Effect| match effect {
            Effect::Record { durability, .. } => Some(*durability),
            _ => None,
        };
        effects.iter().filter_map(durability).collect()
    }

    #[test]
    fn a_batch_needs_one_sync_and_never_none() {
        use Durability::{Forced, Lazy};
        let done = || done(0, Work::Execute, Arc::new(Value::Null));
        let no = Failure::recorded("no", false);
        let failed = |is_final| failed(0, Work::Execute, &no, true, is_final);
        assert_eq!(shown(vec![done(), done()]), [Lazy, Forced]);
        assert_eq!(shown(vec![done(), failed(false)]), [Forced, Lazy]);
        assert_eq!(shown(vec![failed(true), Effect::Close, done()]), [Forced, Forced]);
        let mut batch = vec![redriven(0, None), done()];
        batch.extend(started(Work::Execute, &[(1, 1), (2, 1)]));
        assert_eq!(shown(batch), [Lazy, Lazy, Lazy, Forced]);
    }
}
