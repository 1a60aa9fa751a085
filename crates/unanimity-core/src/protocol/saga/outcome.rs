//! A saga's outcomes, abort reasons and messages.
//!
//! Invariants: an unknown result is reported as unknown. Every step that is pending or needs an
//! operator is named, along with its error.

use std::fmt::Write as _;

use crate::model::failure::{Failure, FailureKind};
use crate::model::outcome::{Decision, Outcome, OutcomeKind, TransactionState};
use crate::model::record::Reason;
use crate::model::step::Work;

use crate::protocol::steps::{StepPhase, StepProgress, listed, number, tries};

use super::{Saga, State};

/// The kind, code and message of an outcome.
type Report = (OutcomeKind, Option<String>, Option<String>);

impl Saga {
    /// `operation 'charge' of store 'payments'`
    fn name(&self, step: usize) -> String {
        let operation = &self.lifecycle.request().operations[step];
        format!("operation '{}' of store '{}'", operation.id, operation.store)
    }

    fn names(&self, wanted: impl Fn(usize, &StepProgress) -> bool) -> String {
        let progress = self.steps.progress.iter().enumerate();
        let wanted = progress.filter(|(step, progress)| wanted(*step, progress));
        listed(wanted, ", ", |(step, progress)| {
            let id = &self.lifecycle.request().operations[step].id;
            let note = progress.note.as_ref().filter(|_| progress.phase != StepPhase::Done);
            note.map_or_else(|| format!("'{id}'"), |note| format!("'{id}' (last error: {note})"))
        })
    }

    /// The abort reason for a failed step.
    pub(super) fn step_reason(&self, step: usize) -> Reason {
        let progress = &self.steps.progress[step];
        let note = progress.note.as_deref().filter(|note| !note.is_empty());
        let note = note.unwrap_or("no reason given");
        let tries = tries(progress.attempts_of(Work::Execute));
        let message = format!("{} failed after {tries}: {note}", self.name(step));
        Reason { failure: progress.cause(), ..Reason::new("transaction.aborted.step", message) }
    }

    pub(super) fn timeout_reason(&self) -> Reason {
        let waited = self.lifecycle.request().timeout;
        let open = self.names(|_, progress| !progress.is_done());
        let message = format!("timed out after {waited:?} with unfinished operations: {open}");
        let is_running = |it: &StepProgress| !it.is_done() && it.attempts_of(Work::Execute) > 0;
        let late = self.steps.progress.iter().position(is_running);
        let late = late.map(|step| &self.lifecycle.request().operations[step]);
        Reason::new("transaction.aborted.timeout", message)
            .with(late.map(|it| Failure::from(FailureKind::Timeout).at(it)))
    }

    /// The abort reason for a step that has used up its time, and that its store cannot end.
    pub(super) fn overrun_reason(&self, message: String) -> Reason {
        let failure = self.timeout_reason().failure;
        let failure = failure.or_else(|| Some(Box::new(FailureKind::Timeout.into())));
        Reason { failure, ..Reason::new("transaction.aborted.step", message) }
    }

    pub(super) fn alert(&self, step: usize) -> String {
        format!("coordination '{}': {}", self.lifecycle.request().id, self.parked_message(step))
    }

    fn parked_message(&self, step: usize) -> String {
        let progress = &self.steps.progress[step];
        let name = self.name(step);
        let note = progress.note.as_deref().unwrap_or("no reason given");
        let id = &self.lifecycle.request().operations[step].id;
        match (progress.phase, self.lifecycle.decision) {
            // Results from older journals are rebuilt with this text, so it must not change.
            (StepPhase::Parked(Work::Compensate), _) => format!(
                "{name} could not be undone after {}: {note}; mend the cause and redrive \
                 '{id}', or undo it by hand and resolve the coordination as ABORT",
                tries(progress.attempts_of(Work::Compensate))
            ),
            (_, None) => format!(
                "{name} is the pivot and cannot be undone, and its result is still unknown \
                 after {}: {note}; fix the cause and redrive '{id}', or check the store and \
                 resolve the coordination as COMMIT if the operation took effect, or as ABORT \
                 if it did not",
                tries(progress.attempts_of(Work::Execute))
            ),
            _ => format!(
                "{name} failed after {}, and the saga can no longer be undone: {note}; fix \
                 the cause and redrive '{id}', or apply it manually and resolve the \
                 coordination as COMMIT",
                tries(progress.attempts_of(Work::Execute))
            ),
        }
    }

    pub(super) fn public_state(&self) -> TransactionState {
        match self.lifecycle.state {
            State::New => TransactionState::Initiated,
            State::Locking => self.lifecycle.locking_state(),
            State::Executing if self.waits_for_pivot() => TransactionState::Prepared,
            State::Executing => TransactionState::Preparing,
            State::Proposing | State::Reading | State::InDoubt => TransactionState::Prepared,
            State::Committing => TransactionState::Committing,
            State::Draining | State::Compensating => TransactionState::Aborting,
            State::Parked => TransactionState::Failed,
            State::Ended if self.lifecycle.decision == Some(Decision::Commit) => {
                TransactionState::Committed
            }
            State::Ended => TransactionState::Aborted,
        }
    }

    /// Whether an abort is pending and waiting for an in-doubt pivot.
    fn waits_for_pivot(&self) -> bool {
        self.lifecycle.state == State::Executing && self.pending_abort.is_some()
    }

    /// The outcome that a caller would receive now.
    pub(super) fn outcome(&self) -> Outcome {
        let state = self.public_state();
        let (kind, code, message) = match state {
            TransactionState::Committing => self.committing_report(),
            TransactionState::Committed => (
                OutcomeKind::Committed,
                None,
                self.lifecycle.reason.as_ref().map(|it| it.message.clone()),
            ),
            TransactionState::Aborting | TransactionState::Aborted => self.abort_report(),
            TransactionState::Prepared => self.in_doubt_report(),
            TransactionState::Failed => self.failed_report(),
            _ => (OutcomeKind::Unknown, None, None),
        };
        let (operations_completed, operations_failed) = self.operation_counts(kind);
        let failure = match kind {
            // The code "transaction.aborting" does not say why.
            OutcomeKind::Aborted => Some(Box::new(self.lifecycle.abort_reason().cause())),
            OutcomeKind::Heuristic => {
                self.steps.progress.iter().find(|it| it.is_parked()).and_then(StepProgress::cause)
            }
            _ => None,
        };
        Outcome { kind, state, code, message, operations_completed, operations_failed, failure }
    }

    fn committing_report(&self) -> Report {
        let open = self.names(|_, progress| !progress.is_done());
        let message = format!(
            "the decision to commit is final; the saga continues until these operations \
                 are done: {open}"
        );
        (OutcomeKind::Committed, Some("transaction.committing".to_owned()), Some(message))
    }

    fn abort_report(&self) -> Report {
        let Reason { code, mut message, .. } = self.lifecycle.abort_reason();
        let open =
            self.names(|step, progress| progress.is_in_flight() || self.needs_compensation(step));
        // A step may still be in effect, and a caller that saw a plain abort might repeat the
        // request.
        if self.lifecycle.state != State::Ended && !open.is_empty() {
            let _ = write!(
                message,
                "; compensation continues until these operations are undone: {open}"
            );
            return (OutcomeKind::Aborted, Some("transaction.aborting".to_owned()), Some(message));
        }
        (OutcomeKind::Aborted, Some(code), Some(message))
    }

    fn in_doubt_report(&self) -> Report {
        let message = if self.waits_for_pivot() {
            let pivot = self.names(|step, _| self.plan.steps[step].is_pivot);
            format!(
                "in doubt: the saga needs to abort, but the result of its pivot {pivot} is not \
                 known yet, and the pivot cannot be undone; call wait_for() to wait for the \
                 outcome"
            )
        } else {
            "in doubt: the consensus service has not yet confirmed whether the decision was \
             made, and is being queried again; call wait_for() to wait for the outcome"
                .to_owned()
        };
        (OutcomeKind::Unknown, Some("transaction.in_doubt".to_owned()), Some(message))
    }

    fn failed_report(&self) -> Report {
        let parked =
            (0..self.steps.progress.len()).filter(|step| self.steps.progress[*step].is_parked());
        let mut message = String::from("manual intervention required: ");
        if let (Some(Decision::Abort), Some(reason)) =
            (self.lifecycle.decision, &self.lifecycle.reason)
        {
            let _ = write!(message, "{}; ", reason.message);
        }
        message.push_str(&listed(parked, "; ", |step| self.parked_message(step)));
        (OutcomeKind::Heuristic, Some("saga.parked".to_owned()), Some(message))
    }

    /// The number of completed operations and the number of failed ones.
    fn operation_counts(&self, kind: OutcomeKind) -> (u32, u32) {
        let count = |wanted: &dyn Fn(&StepProgress) -> bool| -> u32 {
            number(self.steps.progress.iter().filter(|progress| wanted(progress)).count())
        };
        let done = |progress: &StepProgress| progress.phase == StepPhase::Done;
        match kind {
            OutcomeKind::Aborted => (0, number(self.steps.progress.len())),
            OutcomeKind::Heuristic => {
                let failed = |progress: &StepProgress| {
                    progress.is_parked() || progress.phase == StepPhase::Failed
                };
                (count(&done), count(&failed))
            }
            _ => (count(&done), 0),
        }
    }
}
