//! The outcomes, reasons and messages of a two-phase commit.
//!
//! Invariants: an unknown result is reported as unknown. Every store that is pending or has
//! contradicted the decision is named.

use std::fmt::Write as _;
use std::time::Duration;

use crate::model::failure::{Failure, FailureKind};
use crate::model::ids::StoreName;
use crate::model::intervention::{Contradiction, Intervention};
use crate::model::outcome::{Decision, Outcome, OutcomeKind, TransactionState};
use crate::model::record::{Durability, Reason, Record};
use crate::model::time::Timestamp;

use crate::protocol::lifecycle;

use super::participant::{AbortCause, Delivery, ParticipantState, VoteKind};
use super::{Effect, State, TwoPhase};

/// The code of an abort because a store has the id's commit, which the journal lacks.
pub const COMMITTED_BEFORE: &str = "transaction.aborted.committed_before";

fn names<'a>(participants: impl Iterator<Item = &'a ParticipantState>) -> String {
    lifecycle::quoted(participants.map(|participant| &participant.store))
}

/// The outcome when an operator resolves a coordination against its decision. Other stores have
/// followed the decision, so the outcome is neither "committed" nor "aborted".
pub fn contradicted_outcome(standing: Decision, decision: Decision, reason: &str) -> Outcome {
    let message = format!(
        "the stores may be inconsistent: the decision was {}, a store rejected it, and an \
         operator resolved the coordination as {}: {reason}. Check the stores before you repeat \
         the work",
        standing.as_str(),
        decision.as_str(),
    );
    Outcome::for_all_operations(OutcomeKind::Heuristic, TransactionState::Failed, 0)
        .because(lifecycle::RESOLVED, message)
}

/// The part of the first phase that a store gets, so that its reason for a timeout arrives in time.
pub fn timeout_for_store(timeout: Duration) -> Duration {
    timeout.saturating_sub(margin_of(timeout))
}

/// The abort reason for a coordination that recovery finds undecided.
pub(super) fn recovery_reason() -> Reason {
    let message = "the process that ran it exited before a decision was made";
    Reason::new("transaction.aborted.recovery", message)
}

fn last_resource_reason(store: &StoreName, message: String) -> Reason {
    let failure = Failure::from(FailureKind::Interrupted).in_store(store);
    Reason::new("transaction.aborted.last_resource", message).with(Some(failure))
}

fn margin_of(timeout: Duration) -> Duration {
    (timeout / 20).min(Duration::from_millis(250))
}

impl TwoPhase {
    /// The abort reason for when neither the last resource nor the consensus service has a
    /// decision.
    pub(super) fn proposal_not_accepted(&self) -> Reason {
        if !self.is_decided_externally() {
            return recovery_reason();
        }
        let Some(last) = self.last else {
            return lifecycle::proposal_not_accepted();
        };
        let store = &self.participants[last].store;
        let message = format!(
            "the coordination was interrupted before the last resource '{store}' committed; \
             nothing was stored, and a retry needs a new coordination_id"
        );
        last_resource_reason(store, message)
    }

    /// The abort reason for when the last resource or the consensus service decided to abort.
    pub(super) fn external_abort_reason(&self) -> Reason {
        let Some(last) = self.last else {
            return lifecycle::consensus_reason();
        };
        let store = &self.participants[last].store;
        let message = format!("the last resource '{store}' has recorded a decision to abort");
        last_resource_reason(store, message)
    }

    pub(super) fn vote_reason(&self, participant: usize, vote_kind: VoteKind) -> Reason {
        let participant = &self.participants[participant];
        let note = participant.note.as_deref().filter(|note| !note.is_empty());
        let note = note.unwrap_or("no reason given");
        let store = &participant.store;
        let (code, message) = match (vote_kind, participant.abort_cause) {
            (VoteKind::Abort, AbortCause::Refused) => {
                ("transaction.aborted.vote", format!("store '{store}' voted ABORT: {note}"))
            }
            (_, AbortCause::Unreachable) => (
                "transaction.aborted.no_vote",
                format!("store '{store}' could not be reached: {note}"),
            ),
            (_, AbortCause::CommittedBefore) => {
                let message = format!(
                    "an earlier request with this id has committed, but the journal has no \
                     record of it: store '{store}' reports that {note}. Do not repeat the work \
                     under another id"
                );
                (COMMITTED_BEFORE, message)
            }
            _ => ("transaction.aborted.no_vote", format!("store '{store}' did not vote: {note}")),
        };
        Reason::new(code, message).with(self.failure_of(participant))
    }

    /// The failure in a store's vote, with the store, and the operation if there is only one.
    fn failure_of(&self, participant: &ParticipantState) -> Option<Failure> {
        let failure = participant.failure.clone()?.in_store(&participant.store);
        let mut own = self.lifecycle.request().operations_of(&participant.store);
        Some(match (own.next(), own.next()) {
            (Some(only), None) => failure.at(only),
            _ => failure,
        })
    }

    /// Whether a store that has just failed to prepare has used up [`timeout_for_store`].
    pub(super) fn has_given_up(&self, now: Timestamp, participant: usize) -> bool {
        // The store's timer may be coarser than this one.
        let margin = margin_of(self.prepare_until.since(self.prepare_from)) * 5 / 4;
        now + margin >= self.prepare_until
            && !matches!(self.participants[participant].abort_cause, AbortCause::CommittedBefore)
    }

    /// The reason for a timeout, with that of the participant that has given up, if one has.
    pub(super) fn timeout_reason(&self, given_up: Option<usize>) -> Reason {
        let given_up = given_up.map(|index| &self.participants[index]);
        let silent = names(self.participants.iter().filter(|participant| {
            participant.is_preparing() || given_up.is_some_and(|it| it.store == participant.store)
        }));
        let micros = (self.prepare_until.0 - self.prepare_from.0).max(0).unsigned_abs();
        let waited = Duration::from_millis(micros.div_ceil(10_000) * 10);
        let cause = given_up
            .and_then(|it| Some(format!("; store '{}' reports: {}", it.store, it.note.as_deref()?)))
            .unwrap_or_default();
        let message = format!("timed out: no vote within {waited:?} from {silent}{cause}");
        let late = given_up.or_else(|| self.participants.iter().find(|it| it.is_preparing()));
        let failure = late.map(|late| match self.failure_of(late) {
            Some(it) if !matches!(it.kind, FailureKind::Outage | FailureKind::Rejected) => it,
            Some(it) => Failure { kind: FailureKind::Timeout, is_temporary: true, ..it },
            None => Failure::from(FailureKind::Timeout).in_store(&late.store),
        });
        Reason::new("transaction.aborted.timeout", message).with(failure)
    }

    pub(super) fn alert(&self, store: &StoreName, expected: Decision, message: &str) -> String {
        format!(
            "the decision for coordination '{}' was {}, but store '{store}' permanently \
             rejected it: {message}. Repair the store, then resolve the coordination.",
            self.lifecycle.request().id,
            expected.as_str(),
        )
    }

    pub(super) fn public_state(&self) -> TransactionState {
        match self.lifecycle.state {
            State::New => TransactionState::Initiated,
            State::Locking => self.lifecycle.locking_state(),
            State::Preparing => TransactionState::Preparing,
            State::Proposing | State::Reading | State::InDoubt => TransactionState::Prepared,
            State::Committing => TransactionState::Committing,
            State::Aborting => TransactionState::Aborting,
            State::Heuristic => TransactionState::Failed,
            State::Ended if self.contradicted_outcome.is_some() => TransactionState::Failed,
            State::Ended if self.lifecycle.decision == Some(Decision::Commit) => {
                TransactionState::Committed
            }
            State::Ended => TransactionState::Aborted,
        }
    }

    /// The outcome that a caller would receive now.
    pub(super) fn outcome(&self) -> Outcome {
        if let Some(outcome) = &self.contradicted_outcome {
            return outcome.clone();
        }
        let delivering = matches!(self.lifecycle.state, State::Committing | State::Aborting)
            || self.lifecycle.state == State::Locking && self.lifecycle.decision.is_some();
        let refused = self.participants.iter().any(|participant| participant.has_contradicted);
        let state =
            if delivering && refused { TransactionState::Failed } else { self.public_state() };
        let (kind, code, message) = match state {
            TransactionState::Committing => self.committing_report(),
            TransactionState::Committed => (OutcomeKind::Committed, None, self.resolved_message()),
            TransactionState::Aborting | TransactionState::Aborted => self.abort_report(delivering),
            TransactionState::Prepared => self.in_doubt_report(),
            TransactionState::Failed => self.heuristic_report(),
            _ => (OutcomeKind::Unknown, None, None),
        };
        let (operations_completed, operations_failed) = self.operation_counts(kind);
        let contradicting = self.participants.iter().find(|it| it.has_contradicted);
        let failure = match (kind, contradicting) {
            (OutcomeKind::Heuristic, Some(it)) => {
                Some(Box::new(Failure::from(FailureKind::Heuristic).in_store(&it.store)))
            }
            (OutcomeKind::Aborted, _) => self.lifecycle.failure(),
            _ => None,
        };
        self.with_dropped(Outcome {
            kind,
            state,
            code,
            message,
            operations_completed,
            operations_failed,
            failure,
        })
    }

    /// Adds the operations that stores have dropped at the commit.
    fn with_dropped(&self, mut outcome: Outcome) -> Outcome {
        for participant in self.participants.iter().filter(|it| it.dropped > 0) {
            outcome.operations_completed =
                outcome.operations_completed.saturating_sub(participant.dropped);
            outcome.operations_failed += participant.dropped;
            outcome.code.get_or_insert_with(|| "transaction.dropped".to_owned());
            let parts: Vec<_> =
                outcome.message.take().into_iter().chain(participant.note.clone()).collect();
            outcome.message = Some(parts.join("; "));
        }
        outcome
    }

    fn committing_report(&self) -> (OutcomeKind, Option<String>, Option<String>) {
        let silent = self.participants.iter().filter(|participant| !participant.is_settled());
        let mut message = format!(
            "the decision to commit is final; delivery continues until these stores \
             acknowledge it: {}",
            names(silent.clone())
        );
        for participant in silent {
            if let Some(note) = &participant.note {
                let _ = write!(message, "; last error from '{}': {note}", participant.store);
            }
        }
        (OutcomeKind::Committed, Some("transaction.committing".to_owned()), Some(message))
    }

    fn resolved_message(&self) -> Option<String> {
        self.lifecycle.reason.as_ref().map(|reason| reason.message.clone())
    }

    fn abort_report(&self, delivering: bool) -> (OutcomeKind, Option<String>, Option<String>) {
        let Reason { code, mut message, .. } = self.lifecycle.abort_reason();
        if delivering {
            let silent =
                names(self.participants.iter().filter(|participant| !participant.is_settled()));
            let _ =
                write!(message, "; rollback continues until these stores acknowledge it: {silent}");
        }
        (OutcomeKind::Aborted, Some(code), Some(message))
    }

    fn in_doubt_report(&self) -> (OutcomeKind, Option<String>, Option<String>) {
        if !self.is_decided_externally() {
            let message = "in doubt: the journal may have lost the decision, and the stores have \
                not shown what it was; see `unanimity reconcile`";
            let code = "transaction.in_doubt".to_owned();
            return (OutcomeKind::Unknown, Some(code), Some(message.to_owned()));
        }
        let who =
            self.last.map(|last| format!("last resource '{}'", self.participants[last].store));
        let who = who.as_deref().unwrap_or("consensus service");
        let message = format!(
            "in doubt: the {who} has not yet confirmed whether the decision was made, and is \
             being queried again; call wait_for() to wait for the outcome"
        );
        (OutcomeKind::Unknown, Some("transaction.in_doubt".to_owned()), Some(message))
    }

    fn heuristic_report(&self) -> (OutcomeKind, Option<String>, Option<String>) {
        let expected = self.lifecycle.decision.map_or("nothing", Decision::as_str);
        let is_abort = self.lifecycle.decision == Some(Decision::Abort);
        let phase = if is_abort { "Abort phase" } else { "Commit phase" };
        let mut message =
            format!("{phase} failed - manual intervention required: {expected} was decided, but");
        let refused = |participant: &&ParticipantState| participant.has_contradicted;
        for participant in self.participants.iter().filter(refused) {
            let note = participant.note.as_deref().unwrap_or("no reason given");
            // Results from older journals are rebuilt with this text, so it must not change.
            let _ = write!(
                message,
                " store '{}' gave a contrary final word: {note};",
                participant.store
            );
        }
        message.push_str(" repair it, then resolve the coordination");
        (OutcomeKind::Heuristic, Some("transaction.heuristic".to_owned()), Some(message))
    }

    pub(super) fn resolved_against_outcome(
        &self,
        standing: Decision,
        decision: Decision,
        reason: &str,
    ) -> Outcome {
        let (operations_completed, operations_failed) =
            self.operation_counts(OutcomeKind::Heuristic);
        let outcome = contradicted_outcome(standing, decision, reason);
        Outcome { operations_completed, operations_failed, ..outcome }
    }

    /// The number of completed operations and the number of failed ones.
    fn operation_counts(&self, kind: OutcomeKind) -> (u32, u32) {
        let count = |wanted: &dyn Fn(&ParticipantState) -> bool| -> u32 {
            let participants = self.participants.iter().filter(|participant| wanted(participant));
            let counts = participants.map(|participant| {
                self.lifecycle.request().operations_of(&participant.store).count()
            });
            u32::try_from(counts.sum::<usize>()).unwrap_or(u32::MAX)
        };
        let later = self.lifecycle.request().after_commit().len();
        let all = || count(&|_| true).saturating_add(u32::try_from(later).unwrap_or(u32::MAX));
        match kind {
            OutcomeKind::Committed if self.lifecycle.state == State::Ended => (all(), 0),
            OutcomeKind::Committed => {
                (count(&|participant| participant.delivery == Delivery::Done), 0)
            }
            OutcomeKind::Aborted => (0, all()),
            OutcomeKind::Heuristic => (
                count(&|participant| participant.delivery == Delivery::Done),
                count(&|participant| participant.has_contradicted),
            ),
            OutcomeKind::Unknown | OutcomeKind::Refused => (0, 0),
        }
    }

    /// Records an operator's response on behalf of every store that has not responded.
    pub(super) fn settle_unresponsive_stores(
        &mut self,
        standing: Decision,
        reason: &str,
        effects: &mut Vec<Effect>,
    ) {
        for participant in
            self.participants.iter_mut().filter(|participant| !participant.is_settled())
        {
            let message = Intervention::Answered.note(reason);
            participant.contradiction = Some(Contradiction::AnsweredByOperator);
            participant.note = Some(message.clone());
            effects.push(Effect::Record {
                record: Record::Heuristic {
                    store: participant.store.clone(),
                    expected: standing,
                    cause: participant.contradiction,
                    message,
                },
                durability: Durability::Lazy,
            });
        }
    }
}
