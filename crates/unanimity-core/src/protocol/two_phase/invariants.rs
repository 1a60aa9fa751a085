//! The invariants of two-phase commit, which debug builds check after every step.

use super::participant::{Delivery, ParticipantState, VoteKind};
use super::{State, TwoPhase, Votes};
use crate::model::outcome::Decision;
use crate::model::record::{Durability, Record};
use crate::protocol::invariants::{
    Before, Checked, Invariants, check_coordination, ends, require, waits_for_records,
};
use crate::protocol::{Effect, Input, TwoPhaseCall};

impl Invariants for TwoPhase {
    type Before = Before<State>;

    fn before(&self, input: &Input) -> Self::Before {
        Before::with_locks(&self.lifecycle, input)
    }

    fn check(&self, before: &Self::Before, effects: &[Effect]) -> Checked {
        check_coordination(&self.lifecycle, before, effects)?;
        before.check_decision(&self.lifecycle, effects)?;
        require(
            waits_for_records(effects, |_| true, |record| self.needed(before, record)),
            "the begin and the decision are durable before anything follows them",
        )?;
        let decision = self.lifecycle.decision;
        for (recorded, effect) in before.recorded(decision, effects) {
            self.check_effect(recorded, effect)?;
        }
        if before.decision.is_none() && decision.is_some() && !before.is_told() {
            require(
                !matches!(before.state, State::Proposing | State::Reading | State::InDoubt),
                "a decision that is in doubt is not presumed",
            )?;
            require(
                decision == Some(Decision::Abort) || self.are_all_in_favor(),
                "a commit needs every vote",
            )?;
        }
        if ends(effects) && !before.is_by_operator() {
            let has_followed = |it: &ParticipantState| {
                it.is_read_only() || (it.is_settled() && !it.has_contradicted)
            };
            require(
                self.participants.iter().all(has_followed),
                "the end waits until every store has followed the decision",
            )?;
        }
        require(
            decision.is_some()
                || self.participants.iter().all(|it| it.delivery == Delivery::Undecided),
            "no delivery starts before the decision",
        )
    }
}

impl TwoPhase {
    fn needed(&self, before: &Before<State>, record: &Record) -> Durability {
        let is_listed = || self.plan.participants.iter().all(|it| it.lists_prepared);
        match record {
            Record::Begin { .. } if self.is_decided_externally() || !is_listed() => {
                Durability::Forced
            }
            Record::Prepared { .. } => Durability::Forced,
            Record::Decision { .. } if self.votes == Votes::Withdrawn => Durability::Forced,
            Record::Decision { decision, .. } if self.votes != Votes::Unrecorded => {
                let is_agreed = *decision == Decision::Commit && !before.is_by_operator();
                if is_agreed { Durability::Lazy } else { Durability::Forced }
            }
            // A last resource has the decision on disk, unless an operator has made it.
            Record::Decision { decision: Decision::Commit, .. }
                if self.last.is_none() || before.is_by_operator() =>
            {
                Durability::Forced
            }
            Record::End { .. } if before.is_by_operator() && before.decision.is_some() => {
                Durability::Forced
            }
            Record::Begin { .. } | Record::Decision { .. } => Durability::Accepted,
            _ => Durability::Lazy,
        }
    }

    fn check_effect(&self, recorded: Option<Decision>, effect: &Effect) -> Checked {
        match *effect {
            Effect::Call { call, participant, .. } => {
                let is_due = match call {
                    TwoPhaseCall::Prepare => recorded.is_none() && self.last != Some(participant),
                    TwoPhaseCall::Commit => recorded == Some(Decision::Commit),
                    TwoPhaseCall::Abort => recorded == Some(Decision::Abort),
                };
                require(is_due, "a call agrees with the recorded decision")
            }
            Effect::Propose { decision: Decision::Abort } if self.votes == Votes::Inherited => {
                Err("nobody proposes to abort what an earlier owner may have committed")
            }
            Effect::Propose { decision } => require(
                recorded.is_none() && (decision == Decision::Abort || self.are_all_in_favor()),
                "a proposal precedes the decision, and one to commit needs every vote",
            ),
            Effect::FollowUp => {
                require(recorded == Some(Decision::Commit), "only a commit has follow-ups")
            }
            Effect::CopyDecision(copy) => {
                require(recorded == Some(copy), "a copy agrees with the recorded decision")
            }
            _ => Ok(()),
        }
    }

    /// Whether every store but the last resource has voted for the commit.
    fn are_all_in_favor(&self) -> bool {
        self.participants.iter().enumerate().all(|(index, it)| {
            self.last == Some(index) || it.has_voted(VoteKind::Commit) || it.is_read_only()
        })
    }
}
