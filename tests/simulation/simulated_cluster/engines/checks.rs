//! The invariants: every response to a client matches the journal at that moment, and once the
//! faults stop, all work finishes and the stores match the journal.

use std::collections::BTreeSet;

use crate::engine::{EngineError, Found};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::outcome::{CoordinationResult, Decision, OutcomeKind, TransactionState};
use crate::model::record::Record;
use crate::model::request::CoordinationType;
use crate::model::step::StepState;
use crate::model::workflow::run::MessageBody;

use super::log::Leader;
use super::work::variant_of;

/// The error describes the violated invariant.
pub(super) type Verdict = Result<(), String>;

pub(super) fn ensure(holds: bool, invariant: &str) -> Verdict {
    if holds { Ok(()) } else { Err(invariant.to_owned()) }
}

/// The journal's state of a coordination, computed independently of the production code.
#[derive(Clone, Debug, Default)]
pub(super) struct Facts {
    pub(super) variant: i64,
    /// Whether it was aborted before it began, which aborts every variant.
    is_withdrawn: bool,
    pub(super) decision: Option<Decision>,
    pub(super) end: Option<TransactionState>,
    pub(super) redrives: usize,
    /// The steps that are parked now, and those whose result is recorded.
    pub(super) parked: BTreeSet<u32>,
    done: BTreeSet<u32>,
    has_needed_operator: bool,
    owners: BTreeSet<InstanceId>,
}

impl Facts {
    pub(super) fn of(leader: &Leader, id: &CoordinationId) -> Option<Self> {
        let found = leader.replica.coordination(id)?;
        let is_delivery = found.request.kind == CoordinationType::EventualConsistency;
        let mut facts = Self {
            variant: variant_of(&found.request),
            is_withdrawn: found.request.is_withdrawn(),
            decision: is_delivery.then_some(Decision::Commit),
            owners: leader.owners.get(id).cloned().unwrap_or_default(),
            ..Self::default()
        };
        // The begin record of a withdrawn request is its decision. `content` checks that it holds.
        facts.decision = facts.decision.or(facts.is_withdrawn.then_some(Decision::Abort));
        for (_, record) in &found.records {
            match record {
                Record::Decision { decision, .. } => facts.decision = Some(*decision),
                Record::Sealed { outcome, .. } => {
                    facts.decision = facts.decision.or(Some(*outcome));
                }
                Record::Message { message, .. } => {
                    let is_abort = matches!(message.body, MessageBody::Abort { .. });
                    facts.decision = facts.decision.or(is_abort.then_some(Decision::Abort));
                }
                Record::End { outcome, .. } => {
                    // The end has the result of a run's only operation.
                    facts.done.extend(found.request.is_workflow_run().then_some(0));
                    facts.end = Some(outcome.state);
                    facts.has_needed_operator |= outcome.kind == OutcomeKind::Heuristic;
                }
                Record::StepDone { step, .. } => drop(facts.done.insert(*step)),
                Record::Parked { step, .. } => {
                    facts.parked.insert(*step);
                    facts.has_needed_operator = true;
                }
                Record::Redriven { step, .. } => {
                    facts.parked.remove(step);
                    facts.redrives += 1;
                }
                Record::Heuristic { .. } | Record::StepFailed { is_final: true, .. } => {
                    facts.has_needed_operator |=
                        is_delivery || matches!(record, Record::Heuristic { .. });
                }
                _ => {}
            }
        }
        let on_votes = leader.has_committed_on_votes(id).then_some(Decision::Commit);
        facts.decision = facts.decision.or(on_votes);
        Some(facts)
    }
}

/// The journal's state at the start and end of a call, and the process that responded.
pub(super) struct Moment {
    pub(super) before: Option<Facts>,
    pub(super) after: Option<Facts>,
    pub(super) process: InstanceId,
    pub(super) is_closing: bool,
}

impl Moment {
    fn has(&self, is_so: impl FnOnce(&Facts) -> bool) -> bool {
        self.after.as_ref().is_some_and(is_so)
    }

    /// The final state that the response must show. A replaced process learns it slightly later.
    fn known_end(&self) -> Option<TransactionState> {
        let is_replaced =
            |facts: &&Facts| facts.owners.len() > 1 && facts.owners.contains(&self.process);
        self.before.as_ref().filter(|facts| !is_replaced(facts))?.end
    }

    pub(super) fn error(&self, error: &EngineError) -> Verdict {
        match error {
            EngineError::Closed => {
                ensure(self.is_closing, "an open service said that it is closed")
            }
            EngineError::NotFound { .. } => self.absence(),
            EngineError::Internal { .. } => Err("the engine broke down".to_owned()),
            _ => Ok(()),
        }
    }

    fn absence(&self) -> Verdict {
        ensure(self.before.is_none(), "a recorded coordination was reported as unknown")
    }

    /// Checks a result. `variant` is that of the caller's own request.
    pub(super) fn result(&self, result: &CoordinationResult, variant: Option<i64>) -> Verdict {
        let outcome = &result.outcome;
        let is_own = |facts: &Facts| variant.is_none_or(|variant| variant == facts.variant);
        let is_decided = |decision| self.has(|it| is_own(it) && it.decision == Some(decision));
        match outcome.kind {
            OutcomeKind::Committed => {
                ensure(is_decided(Decision::Commit), "a commit was reported and is not recorded")
            }
            // A request that fails before its begin record leaves no trace.
            OutcomeKind::Aborted => ensure(
                is_decided(Decision::Abort)
                    || self.before.is_none()
                    || self.has(|it| it.is_withdrawn && it.decision == Some(Decision::Abort)),
                "an abort was reported and is not recorded",
            ),
            OutcomeKind::Heuristic => ensure(
                self.has(|facts| is_own(facts) && facts.has_needed_operator),
                "the need for an operator was reported and is not recorded",
            ),
            OutcomeKind::Refused if variant.is_none() => Err("a query was refused".to_owned()),
            OutcomeKind::Refused if outcome.code.as_deref() == Some("request.conflict") => {
                let message = outcome.message.as_deref().unwrap_or_default();
                let is_with_waiting = self.before.is_none() && message.contains("waiting to start");
                let is_right = is_with_waiting || self.has(|facts| !is_own(facts));
                ensure(is_right, "a conflict was reported with a request that is not recorded")
            }
            OutcomeKind::Refused | OutcomeKind::Unknown => Ok(()),
        }
    }

    pub(super) fn status(&self, result: Option<&CoordinationResult>) -> Verdict {
        let Some(result) = result else { return self.absence() };
        self.result(result, None)?;
        let is_current = self.known_end().is_none_or(|end| end == result.outcome.state);
        ensure(is_current, "a coordination that had ended was reported in another state")
    }

    pub(super) fn description(&self, found: Option<&Found>) -> Verdict {
        let Some(Found { stored, .. }) = found else { return self.absence() };
        let is_recorded = self.has(|facts| facts.variant == variant_of(&stored.request));
        ensure(is_recorded, "a request was described that the journal does not have")?;
        let is_decided = stored.decision.is_none() || self.has(|it| it.decision == stored.decision);
        ensure(is_decided, "a decision was described and is not recorded")?;
        for (index, step) in (0..).zip(&stored.steps) {
            let is_done =
                step.state != StepState::Completed || self.has(|it| it.done.contains(&index));
            ensure(is_done, "a result was described and is not recorded")?;
        }
        let is_current = self.known_end().is_none_or(|end| end == stored.state);
        ensure(is_current, "a coordination that had ended was described in another state")
    }

    pub(super) fn listing(&self, is_listed: bool) -> Verdict {
        ensure(
            !is_listed || self.known_end().is_none(),
            "an ended coordination was listed as active",
        )
    }

    pub(super) fn abort(&self, is_aborted: bool) -> Verdict {
        let is_so = self.before.is_none() || self.has(|it| it.decision == Some(Decision::Abort));
        ensure(!is_aborted || is_so, "an abort was acknowledged and is not recorded")
    }

    pub(super) fn redrive(&self, is_redriven: bool) -> Verdict {
        let before = self.before.as_ref().map_or(0, |facts| facts.redrives);
        let is_so = self.has(|facts| facts.redrives > before);
        ensure(!is_redriven || is_so, "a redrive was acknowledged and is not recorded")
    }
}

/// Compares a store's content with the final state of a coordination that wrote to it.
pub(super) fn content(facts: Option<&Facts>, variant: Option<i64>) -> Verdict {
    let expected = facts.filter(|facts| facts.end == Some(TransactionState::Committed));
    let is_heuristic = facts.is_some_and(|facts| facts.end == Some(TransactionState::Failed));
    ensure(!is_heuristic, "it failed although no store contradicted a decision")?;
    ensure(expected.is_none_or(|facts| !facts.is_withdrawn), "a withdrawn request committed")?;
    ensure(expected.map(|facts| facts.variant) == variant, "a store differs from the journal")
}
