//! Writes the votes to the journal while the built-in cluster decides, which saves a round trip.
//!
//! The machine that has collected the votes proposes COMMIT and writes [`Record::Prepared`] at
//! once. It delivers the commit when both are durable, and the decision record follows lazily. So
//! stores may have committed a transaction that has no decision in the journal, nor in a cluster
//! that has since been emptied. Three rules keep everybody from aborting it:
//!
//! 1. A machine that was rebuilt from that record proposes only COMMIT, and an operator cannot
//!    abort through it. It follows an abort that the cluster has, because then nothing was sent.
//! 2. After that record, the journal accepts an abort only from the owner's machine ([`admits`]).
//!    After a decision, it rejects that record.
//! 3. After that record, an abort is on disk before anybody learns of it.
//!
//! If the cluster does not accept the proposal, the owner has delivered nothing and withdraws the
//! votes. That lifts the first two rules, so that an outage of the cluster blocks no readers. From
//! then on, a decision is on disk before it is delivered.
//!
//! `tests/rules/recorded_votes.rs` explores every order of events, with and without each rule.

use super::participant::{Prepare, VoteKind};
use super::{Rule, TwoPhase};
use crate::model::ids::StoreName;
use crate::model::outcome::Decision;
use crate::model::record::{Durability, Record};
use crate::model::time::Timestamp;
use crate::protocol::{Effect, Machine};

/// Who has written a transaction's [`Record::Prepared`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Votes {
    Unrecorded,
    /// This machine, which therefore knows whether it has delivered a commit.
    Own,
    /// An earlier machine, which may have delivered a commit.
    Inherited,
    /// A machine that has since withdrawn it.
    Withdrawn,
}

/// Whether a journal may write a record. `is_by_owner` says whether a machine has made it.
pub fn admits(record: &Record, is_by_owner: bool, is_prepared: impl FnOnce() -> bool) -> bool {
    let is_abort = matches!(record, Record::Decision { decision: Decision::Abort, .. });
    is_by_owner || !is_abort || !is_prepared()
}

impl TwoPhase {
    /// The proposal comes first, so that it does not wait for the record. Everything later does.
    pub(super) fn propose_with_votes(&mut self, effects: &mut Vec<Effect>) {
        self.lifecycle.apply(Rule::AllVotedCommitPrepared);
        self.votes = Votes::Own;
        self.propose(Decision::Commit, effects);
        let record = Record::Prepared { read_only: self.read_only_stores() };
        effects.push(Effect::Record { record, durability: Durability::Forced });
    }

    /// Commits, because the cluster has accepted the proposal that went with the votes.
    pub(super) fn commit_on_votes(&mut self, now: Timestamp) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.lifecycle.apply(Rule::PreparedCommitAgreed);
        self.record_decision_as(now, Decision::Commit, None, Durability::Lazy, &mut effects);
        effects
    }

    /// Reads the decision, because the proposal that went with the votes has no result.
    pub(super) fn withdraw_votes(&mut self) -> Vec<Effect> {
        self.lifecycle.apply(Rule::PreparedProposalLost);
        self.votes = Votes::Withdrawn;
        let (record, durability) = (Record::VotesWithdrawn, Durability::Lazy);
        vec![Effect::ReadDecision, Effect::Record { record, durability }]
    }

    pub(super) fn inherit_votes(&mut self, read_only: &[StoreName]) {
        self.votes = Votes::Inherited;
        for participant in &mut self.participants {
            let is_read_only = read_only.contains(&participant.store);
            let vote = if is_read_only { VoteKind::ReadOnly } else { VoteKind::Commit };
            participant.prepare = Prepare::Voted(vote);
        }
    }
}
