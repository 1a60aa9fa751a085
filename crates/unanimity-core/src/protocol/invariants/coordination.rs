//! The invariants of every machine that has a [`Lifecycle`], and of those that run steps.

use std::collections::BTreeSet;

use super::{Checked, ends, records, require, waits_for_records};
use crate::model::outcome::{Decision, OutcomeKind};
use crate::model::record::{Durability, Record};
use crate::model::step::Work;
use crate::protocol::lifecycle::Lifecycle;
use crate::protocol::steps::{Progress, number};
use crate::protocol::table::{LockingRule, MachineRule};
use crate::protocol::{DecisionStatus, Effect, Input};

/// Why a step was taken.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// The journal has another decision. It replaces the machine's, and may undo its response.
    Overruled,
    Operator,
    /// A consensus service or a last resource has reported the decision.
    Verdict,
    Other,
}

/// A coordination before a step.
pub(in crate::protocol) struct Before<S> {
    pub(in crate::protocol) state: S,
    pub(in crate::protocol) decision: Option<Decision>,
    awaits_response: bool,
    has_begun: bool,
    cause: Cause,
}

impl<S> Before<S> {
    pub(in crate::protocol) fn of<R>(lifecycle: &Lifecycle<R>, input: &Input) -> Self
    where
        R: MachineRule<State = S>,
        S: Copy + PartialEq,
    {
        let cause = match input {
            Input::Overruled(_) => Cause::Overruled,
            Input::Resolved { .. } | Input::Marked { .. } => Cause::Operator,
            Input::Proposed { taken: true }
            | Input::ProposalRefused { .. }
            | Input::DecisionRead(DecisionStatus::Decided { .. }) => Cause::Verdict,
            _ => Cause::Other,
        };
        Self {
            state: lifecycle.state,
            decision: lifecycle.decision,
            awaits_response: lifecycle.respond_by.is_some(),
            has_begun: lifecycle.state != R::NEW || matches!(input, Input::Resumed),
            cause,
        }
    }

    /// Like [`Self::of`], for a machine that acquires its locks before it begins.
    pub(in crate::protocol) fn with_locks<R>(lifecycle: &Lifecycle<R>, input: &Input) -> Self
    where
        R: LockingRule<State = S>,
        S: Copy + PartialEq,
    {
        let before = Self::of(lifecycle, input);
        Self { has_begun: before.has_begun && !lifecycle.can_cancel_locking(), ..before }
    }

    pub(in crate::protocol) fn is_by_operator(&self) -> bool {
        self.cause == Cause::Operator
    }

    /// Whether the input has told the machine what the decision is.
    pub(in crate::protocol) fn is_told(&self) -> bool {
        self.cause != Cause::Other
    }

    /// Each effect, with the decision that the journal has been given by then.
    pub(in crate::protocol) fn recorded<'a>(
        &self,
        now: Option<Decision>,
        effects: &'a [Effect],
    ) -> impl Iterator<Item = (Option<Decision>, &'a Effect)> + use<'a, S> {
        let first = if self.cause == Cause::Overruled { now } else { self.decision };
        effects.iter().scan(first, move |recorded, effect| {
            match effect {
                Effect::Record { record: Record::Decision { decision, .. }, .. } => {
                    *recorded = Some(*decision);
                }
                // Without any change, the end is the only record of the decision.
                Effect::Record { record: Record::End { .. }, .. } => *recorded = recorded.or(now),
                _ => {}
            }
            Some((*recorded, effect))
        })
    }

    /// Checks a machine that has decision records and locks.
    pub(in crate::protocol) fn check_decision<R: LockingRule>(
        &self,
        lifecycle: &Lifecycle<R>,
        effects: &[Effect],
    ) -> Checked {
        let is_first = self.decision.is_none();
        require(
            is_first || self.decision == lifecycle.decision || self.cause == Cause::Overruled,
            "a decision never changes",
        )?;
        let decisions = records(effects).filter(|it| matches!(it, Record::Decision { .. }));
        require(decisions.count() <= usize::from(is_first), "a decision is recorded once")?;
        let mut last = None;
        for (recorded, effect) in self.recorded(lifecycle.decision, effects) {
            let (Effect::Answer(outcome) | Effect::Finish(outcome)) = effect else {
                last = recorded;
                continue;
            };
            let is_supported = match outcome.kind {
                OutcomeKind::Committed => recorded == Some(Decision::Commit),
                OutcomeKind::Aborted => recorded == Some(Decision::Abort) || !self.has_begun,
                _ => true,
            };
            require(is_supported, "the caller is told only a recorded decision")?;
        }
        require(
            !is_first || self.cause == Cause::Overruled || last == lifecycle.decision,
            "a decision is recorded when it is made",
        )?;
        require(
            !lifecycle.is_locking()
                || effects.iter().all(|it| matches!(it, Effect::Acquire { .. })),
            "nothing happens before the locks are held",
        )
    }
}

/// Checks the begin, the response, the release of the locks and the end.
pub(in crate::protocol) fn check_coordination<R: MachineRule>(
    lifecycle: &Lifecycle<R>,
    before: &Before<R::State>,
    effects: &[Effect],
) -> Checked {
    let begins = matches!(effects, [Effect::Record { record: Record::Begin { .. }, .. }, ..]);
    let leaves_no_trace = |effect: &Effect| {
        matches!(
            effect,
            Effect::Acquire { .. } | Effect::Release | Effect::Finish(_) | Effect::Close
        )
    };
    require(
        if before.has_begun { !begins } else { begins || effects.iter().all(leaves_no_trace) },
        "the begin record comes first, and only once",
    )?;
    let answers = effects.iter().filter(|it| matches!(it, Effect::Answer(_))).count();
    let is_awaited = before.awaits_response || before.cause == Cause::Overruled;
    require(
        answers == 0 || (answers == 1 && is_awaited && lifecycle.respond_by.is_none()),
        "a caller receives one response",
    )?;
    let mut is_over = lifecycle.is_unrecorded;
    for effect in effects {
        is_over |= matches!(effect, Effect::Record { record: Record::End { .. }, .. });
        require(
            is_over || !matches!(effect, Effect::Release | Effect::Close),
            "the locks and the machine are kept until the end is recorded",
        )?;
    }
    if ends(effects) {
        let releases = effects.iter().any(|it| matches!(it, Effect::Release));
        require(releases == lifecycle.has_locks(), "the end releases the locks")?;
        require(
            matches!(effects, [.., Effect::Finish(_), Effect::Close]),
            "the end finishes the coordination",
        )?;
    }
    Ok(())
}

/// Checks the records of a machine that runs steps. `is_first` says whether the begin record is the
/// intent of a step's first attempt.
pub(in crate::protocol) fn check_attempts(
    progress: &Progress,
    is_first: impl Fn(usize) -> bool,
    effects: &[Effect],
) -> Checked {
    let needed = |record: &Record| match record {
        Record::End { .. } | Record::StepFailed { is_final: false, .. } => Durability::Lazy,
        _ => Durability::Forced,
    };
    require(
        crate::protocol::steps::is_result_with_proposal(effects)
            || waits_for_records(effects, |_| true, needed),
        "intents, results and the decision are on disk before anything follows them",
    )?;
    let mut intents = BTreeSet::new();
    for effect in effects {
        match *effect {
            Effect::Record { record: Record::StepStarted { step, work, attempt }, .. } => {
                intents.insert((step, work == Work::Execute, attempt));
            }
            Effect::Execute { step, work, attempt, .. } => {
                let has_intent = intents.contains(&(number(step), work == Work::Execute, attempt))
                    || (work == Work::Execute && attempt == 1 && is_first(step))
                    // During an outage, an attempt is repeated under its number.
                    || progress[step].transient_failures() > 1;
                require(has_intent, "an attempt follows the record of its intent")?;
                require(
                    progress[step].is_awaited(work, attempt),
                    "the response to an attempt is awaited",
                )?;
            }
            _ => {}
        }
    }
    Ok(())
}
