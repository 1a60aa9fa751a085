//! The invariants of a workflow run, which debug builds check after every step.

use super::steps::open_calls::Group;
use super::{Phase, Purpose, RunEffect, Workflow};
use crate::model::outcome::Decision;
use crate::model::record::{Durability, Record};
use crate::model::workflow::history::Entry;
use crate::protocol::invariants::{
    Checked, ITEMS_MAX, Invariants, records, require, waits_for_records,
};
use crate::protocol::{Effect, Input};

/// A run before a step.
pub(in crate::protocol) struct Before {
    phase: Phase,
    batches: u64,
    is_aborted: bool,
}

impl Invariants for Workflow {
    type Before = Before;

    fn before(&self, _input: &Input) -> Before {
        let is_aborted = self.history.abort_reason.is_some();
        Before { phase: self.phase, batches: self.writes.batches, is_aborted }
    }

    fn check(&self, before: &Before, effects: &[Effect]) -> Checked {
        // Loading replaces the state.
        if before.phase != Phase::Loading {
            check_batches(before.batches..self.writes.batches, effects)?;
            require(
                !before.is_aborted || self.history.abort_reason.is_some(),
                "an abort is final",
            )?;
        }
        self.check_attempts(effects)?;
        let is_report = |it: &Effect| matches!(it, Effect::Answer(_) | Effect::Finish(_));
        let needed = |record: &Record| match record {
            Record::Begin { .. } | Record::End { .. } => Durability::Forced,
            _ => Durability::Lazy,
        };
        require(
            waits_for_records(effects, is_report, needed),
            "the start and the end are on disk before they are reported",
        )?;
        check_messages(effects)?;
        let mut is_sealed = before.phase == Phase::Reporting;
        for record in records(effects) {
            match record {
                Record::Sealed { outcome, .. } => {
                    self.check_seal(*outcome)?;
                    is_sealed = true;
                }
                Record::End { .. } => require(is_sealed, "a run is sealed before it ends")?,
                Record::Suspended { .. } => require(
                    !self.open.has(Group::Working) && self.writes.entries.is_empty(),
                    "a suspended run has no task and no unwritten entry",
                )?,
                _ => {}
            }
        }
        Ok(())
    }
}

impl Workflow {
    fn check_attempts(&self, effects: &[Effect]) -> Checked {
        let is_attempt = |effect: &Effect| match effect {
            Effect::Run(RunEffect::Work(it)) => it.purpose == Purpose::Attempt,
            _ => false,
        };
        let Some(first) = effects.iter().position(is_attempt) else { return Ok(()) };
        let is_intent =
            |it: &Entry| matches!(it, Entry::Scheduled(_) | Entry::AttemptStarted { .. });
        let has_intent = |record: &Record| match record {
            Record::History { entries, .. } => entries.iter().any(is_intent),
            _ => false,
        };
        require(
            waits_for_records(effects, is_attempt, |_| Durability::Forced)
                && !records(&effects[first..]).any(has_intent)
                && !self.writes.entries.iter().rev().take(ITEMS_MAX).any(is_intent),
            "an attempt starts only when its call is on disk",
        )
    }

    fn check_seal(&self, outcome: Decision) -> Checked {
        require(
            self.open.is_empty() && self.execution.to_undo.is_empty(),
            "a sealed run has no open call and no pending compensation",
        )?;
        let has_returned = self.completion().map(|it| it.error_message().is_none());
        require(
            has_returned == Some(outcome == Decision::Commit) && self.writes.entries.is_empty(),
            "a seal follows the entire history, and agrees with it",
        )
    }
}

/// Checks that a step has recorded exactly these batches.
pub(super) fn check_batches(numbers: std::ops::Range<u64>, effects: &[Effect]) -> Checked {
    let recorded = records(effects).filter_map(|record| match record {
        Record::History { number, .. } => Some(*number),
        _ => None,
    });
    require(recorded.eq(numbers), "the batches of a history are numbered without gaps")
}

/// Checks that a machine which was replaced can neither send messages nor leave unnoticed.
pub(super) fn check_messages(effects: &[Effect]) -> Checked {
    let is_dependent =
        |it: &Effect| matches!(it, Effect::Run(RunEffect::Send(_) | RunEffect::Leave));
    require(
        waits_for_records(effects, is_dependent, |_| Durability::Accepted),
        "messages and suspensions wait until the journal has accepted the records before them",
    )
}
