//! Two-phase commit with presumed abort.
//!
//! # Theory of operation
//!
//! All stores are asked to prepare concurrently, under one deadline. If all succeed, the commit
//! decision is written as one forced record, which is the point of no return. It is then delivered
//! to every store and retried indefinitely until the store acknowledges it. If a store cannot
//! prepare or does not respond in time, the decision is abort. That record need not be forced,
//! because recovery aborts an undecided coordination anyway ("presumed abort": Mohan, Lindsay and
//! Obermarck, "Transaction Management in the R* Distributed Database Management System", ACM TODS
//! 11(4), 1986; X/Open XA). Read-only stores skip the second phase (same source). If there is a
//! consensus service, the decision is proposed to it first. If its response is lost, the
//! coordination is in doubt rather than aborted. `recorded_votes` overlaps the proposal with the
//! journal's write.
//!
//! One store may be the *last resource*, which does not prepare. Once all others have prepared, it
//! commits its changes in one transaction together with a row that is the decision. For this
//! coordination it acts as the consensus service: it either rejects or commits, and if its response
//! is lost, the row is read. Before any abort that the last resource did not decide itself, an
//! abort row is written, which makes a later commit impossible. If there is a consensus service
//! too, it only receives a copy of the recorded decision. See
//! `docs/internals/decisions/0009-last-resource.md`.
//!
//! A coordination with locks acquires all or none of them before anything is recorded or called,
//! and releases them when it finishes. If it cannot acquire them, it finishes immediately: there is
//! nothing to undo, and no record prevents a later attempt with the same id. After a crash, it
//! reacquires them before continuing, however long that takes.
//!
//! Single-writer stores, which hold one prepared transaction at a time, are called sequentially in
//! name order, so that two coordinations cannot deadlock on two such stores.
//!
//! # Invariants
//!
//! - Commit is called only after a forced record of the commit decision, or of the votes on which
//!   the cluster has decided. If a last resource has committed its row, the record only needs to be
//!   accepted.
//! - COMMIT is proposed to a last resource only once, by the machine that started the coordination,
//!   and only after all other stores have voted in favor.
//! - This machine sets `decision` only once. Only an earlier decision in the journal can replace
//!   it, and only until the journal has acknowledged the machine's own record.
//! - No store is called before the locks are held, even after a crash. The locks are released after
//!   the end record. If a lock is lost before the decision, the decision is abort. If it is lost
//!   afterwards, delivery continues and fencing tokens protect the data.
//! - The coordination finishes only when every store has responded to both its prepare and the
//!   decision.
//! - When the deadline passes, the caller receives the current outcome.

mod invariants;
mod outcome;
mod participant;
mod recorded_votes;
mod rules;

pub use recorded_votes::admits;
pub use rules::{Rule, State, TRANSITIONS, Transition};

pub use super::lifecycle::RESOLVED;
pub use outcome::{COMMITTED_BEFORE, timeout_for_store};

use std::time::Duration;

use crate::model::ids::StoreName;
use crate::model::intervention::Contradiction;
use crate::model::outcome::{Acknowledgement, Decision, Outcome, Receipt, Vote};
use crate::model::record::{Durability, Reason, Record};
use crate::model::request::ConsistencyLevel;
use crate::model::time::Timestamp;

use super::lifecycle::{self, Assignment, Header, Lifecycle};
use super::retry::Backoff;
use super::{DecisionStatus, Effect, Input, Machine, ProtocolError, TwoPhaseCall, View};
pub use outcome::contradicted_outcome;
use participant::{Delivery, ParticipantState, Prepare, VoteKind};
use recorded_votes::Votes;

/// The properties of a store that are known before the first call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParticipantPlan {
    /// The store's name.
    pub store: StoreName,
    /// Whether the store can list its prepared transactions.
    pub lists_prepared: bool,
    /// Whether the store holds only one prepared transaction at a time.
    pub single_writer: bool,
}

/// The parameters of a new machine.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The request's stores, in order.
    pub participants: Vec<ParticipantPlan>,
    /// Whether decisions are proposed to a consensus service.
    pub consensus: bool,
    /// Whether the votes are recorded during the proposal, instead of the decision after it.
    pub records_votes: bool,
    /// How long to wait for the lock manager.
    pub lock_timeout: Duration,
    /// The timeout for the first phase.
    pub prepare_timeout: Duration,
    /// How long a caller waits for the second phase. Also the timeout for each call in that phase.
    pub commit_timeout: Duration,
    /// How long a caller waits for stores to roll back. The outcome is already certain by then.
    pub abort_wait: Duration,
    /// The back-off between deliveries of the decision.
    pub backoff: Backoff,
}

/// The state machine for two-phase commit.
#[derive(Clone, Debug)]
pub struct TwoPhase {
    plan: Plan,
    lifecycle: Lifecycle<Rule>,
    participants: Vec<ParticipantState>,
    /// The last resource: the participant whose row is the decision.
    last: Option<usize>,
    /// The deadline for acquiring the locks.
    lock_until: Timestamp,
    /// The start and deadline of the first phase.
    prepare_from: Timestamp,
    prepare_until: Timestamp,
    /// The decision most recently proposed to the consensus service.
    proposal: Decision,
    /// Whether to wait before the next proposal, because the last one has left no decision.
    must_pause: bool,
    votes: Votes,
    failed_reads: u32,
    read_again_at: Timestamp,
    /// The outcome, if an operator resolved the coordination against its decision.
    contradicted_outcome: Option<Outcome>,
    /// Whether recovery reads the decision from the stores' markers before it presumes an abort.
    asks_stores: bool,
}

impl TwoPhase {
    /// Creates the machine for a newly accepted request.
    pub fn new(assignment: Assignment, plan: Plan, now: Timestamp) -> Self {
        let participants = plan.participants.iter().map(|participant| {
            ParticipantState::new(participant.store.clone(), participant.single_writer)
        });
        let respond_by = now + assignment.request.timeout;
        Self {
            participants: participants.collect(),
            last: assignment.request.last_resource(),
            lock_until: respond_by.min(now + plan.lock_timeout),
            prepare_from: now,
            prepare_until: respond_by.min(now + plan.prepare_timeout),
            proposal: Decision::Commit,
            must_pause: false,
            votes: Votes::Unrecorded,
            failed_reads: 0,
            read_again_at: Timestamp::PAST,
            contradicted_outcome: None,
            asks_stores: false,
            lifecycle: Lifecycle::new(assignment, now),
            plan,
        }
    }

    fn time_reached(&mut self, now: Timestamp) -> Vec<Effect> {
        let mut effects = Vec::new();
        let applied = std::mem::take(&mut self.lifecycle.applied);
        if self.lifecycle.state == State::Locking {
            effects = self.lifecycle.locking_time_reached(now, self.lock_until);
        } else if self.lifecycle.state == State::Preparing && now >= self.prepare_until {
            let reason = self.timeout_reason(None);
            let rules = (Rule::PrepareTimedOut, Rule::PrepareTimedOutPropose);
            effects = self.decide_abort(now, reason, rules);
        } else if self.lifecycle.state == State::InDoubt && now >= self.read_again_at {
            self.lifecycle.apply(Rule::ReadAgain);
            effects.push(Effect::ReadDecision);
        } else if let Some(decision) =
            self.lifecycle.decision.filter(|_| self.lifecycle.state != State::Ended)
        {
            self.call_due_deliveries(now, decision, &mut effects);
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

    /// Whether a consensus service or a last resource makes the decision.
    fn is_decided_externally(&self) -> bool {
        self.plan.consensus || self.last.is_some()
    }

    fn can_respond(&self) -> bool {
        Rule::AnswerDue.row().from.contains(&self.lifecycle.state)
    }
}

impl TwoPhase {
    fn start(&mut self, now: Timestamp) -> Vec<Effect> {
        if self.lifecycle.has_locks() {
            return self.lifecycle.lock(now, self.lock_until);
        }
        self.lifecycle.apply(if self.is_one_phase() { Rule::BeginLast } else { Rule::Begin });
        self.begin(now, Vec::new())
    }

    fn locked(&mut self, now: Timestamp, tokens: Vec<u64>) -> Vec<Effect> {
        if !self.lifecycle.is_locking() {
            return self.lifecycle.ignored();
        }
        if self.lifecycle.is_resumed {
            return self.resume(now);
        }
        self.lifecycle.apply(if self.is_one_phase() { Rule::LockedLast } else { Rule::Locked });
        // Time spent waiting for locks does not count against the stores, so their timeout starts
        // now.
        let respond_by = self.lifecycle.began_at + self.lifecycle.request().timeout;
        self.prepare_from = now;
        self.prepare_until = respond_by.min(now + self.plan.prepare_timeout);
        self.begin(now, tokens)
    }

    fn lock_lost(&mut self, now: Timestamp, message: &str) -> Vec<Effect> {
        if self.lifecycle.state != State::Preparing {
            return self.lifecycle.ignored();
        }
        let rules = (Rule::LockLost, Rule::LockLostPropose);
        self.decide_abort(now, lifecycle::lock_lost_reason(message), rules)
    }
}

// The first phase. Commit is proposed or recorded only when every store has voted and none has
// voted against.

impl TwoPhase {
    /// Writes the begin record and calls every store that can prepare now.
    fn begin(&mut self, now: Timestamp, tokens: Vec<u64>) -> Vec<Effect> {
        let all_list = self.plan.participants.iter().all(|participant| participant.lists_prepared);
        // A last resource or a consensus service may hold a commit that the journal lacks. Without
        // the begin record, the sweep would roll it back, and a repeated request would inherit it.
        let is_swept = all_list && !self.is_decided_externally();
        let durability = if is_swept { Durability::Accepted } else { Durability::Forced };
        let mut effects = self.lifecycle.begin(now, tokens, durability);
        for participant in 0..self.participants.len() {
            if !self.participants[participant].single_writer && self.last != Some(participant) {
                self.call_prepare(now, participant, &mut effects);
            }
        }
        self.call_next_single_writer(now, &mut effects);
        if self.is_one_phase() {
            self.propose_commit(now, &mut effects);
        } else if self.participants.is_empty() {
            // All operations follow the commit.
            effects.append(&mut self.vote_for(now));
        }
        effects
    }

    /// Whether the last resource is the only store, so that nothing has to prepare.
    fn is_one_phase(&self) -> bool {
        self.last.is_some() && self.participants.len() == 1
    }

    fn call_prepare(&mut self, now: Timestamp, participant: usize, effects: &mut Vec<Effect>) {
        self.participants[participant].prepare_called(now);
        let timeout = self.prepare_until.since(now);
        effects.push(Effect::Call { participant, call: TwoPhaseCall::Prepare, timeout });
    }

    /// Calls single-writer stores one at a time in name order, each after the previous one has
    /// voted in favor.
    fn call_next_single_writer(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        let waits = |participant: &ParticipantState| {
            participant.single_writer && participant.is_preparing()
        };
        if self.participants.iter().any(waits) {
            return;
        }
        let next = (0..self.participants.len())
            .filter(|participant| {
                let participant = &self.participants[*participant];
                participant.single_writer && participant.prepare == Prepare::NotCalled
            })
            .filter(|participant| self.last != Some(*participant))
            .min_by(|a, b| self.participants[*a].store.cmp(&self.participants[*b].store));
        if let Some(participant) = next {
            self.call_prepare(now, participant, effects);
        }
    }

    fn vote(&mut self, now: Timestamp, participant: usize, vote: Vote) -> Vec<Effect> {
        if !self.participants[participant].is_preparing() || self.last == Some(participant) {
            return self.lifecycle.ignored();
        }
        let vote_kind = self.participants[participant].voted(now, vote);
        if self.lifecycle.state != State::Preparing {
            return self.late_vote(now, participant, vote_kind);
        }
        match vote_kind {
            VoteKind::Abort | VoteKind::Unknown => {
                let reason = if self.has_given_up(now, participant) {
                    self.timeout_reason(Some(participant))
                } else {
                    self.vote_reason(participant, vote_kind)
                };
                let rules = (Rule::VoteAgainst, Rule::VoteAgainstPropose);
                self.decide_abort(now, reason, rules)
            }
            VoteKind::Commit | VoteKind::ReadOnly | VoteKind::Decided => self.vote_for(now),
        }
    }

    fn vote_for(&mut self, now: Timestamp) -> Vec<Effect> {
        let mut effects = Vec::new();
        let voted =
            |participant: &ParticipantState| matches!(participant.prepare, Prepare::Voted(_));
        let mut participants = self.participants.iter().enumerate();
        if !participants.all(|(index, participant)| voted(participant) || self.last == Some(index))
        {
            self.lifecycle.apply(Rule::VoteCounted);
            self.call_next_single_writer(now, &mut effects);
        } else if self.last.is_some() {
            self.lifecycle.apply(Rule::AllVotedCommitPropose);
            self.propose_commit(now, &mut effects);
        } else if self.participants.iter().all(ParticipantState::is_read_only)
            && !self.lifecycle.request().has_follow_ups()
        {
            self.lifecycle.apply(Rule::AllReadOnly);
            self.lifecycle.decision = Some(Decision::Commit);
            let has_result = self.lifecycle.request().has_own_result();
            let durability = if has_result { Durability::Forced } else { Durability::Lazy };
            self.lifecycle.end(now, self.view(), durability, &mut effects);
        } else if self.plan.records_votes {
            self.propose_with_votes(&mut effects);
        } else if self.plan.consensus {
            self.lifecycle.apply(Rule::AllVotedCommitPropose);
            self.propose(Decision::Commit, &mut effects);
        } else {
            self.lifecycle.apply(Rule::AllVotedCommit);
            self.record_decision(now, Decision::Commit, None, &mut effects);
        }
        effects
    }

    /// Handles a vote that arrived after the first phase. The decision must reach the store after
    /// its vote.
    fn late_vote(
        &mut self,
        now: Timestamp,
        participant: usize,
        vote_kind: VoteKind,
    ) -> Vec<Effect> {
        self.lifecycle.apply(Rule::LateVote);
        let mut effects = Vec::new();
        let was_delivered = !matches!(
            self.participants[participant].delivery,
            Delivery::Undecided | Delivery::AfterVote
        );
        match (self.lifecycle.decision, vote_kind) {
            (None, _) => {}
            (Some(_), VoteKind::ReadOnly) => self.participants[participant].acknowledged(now),
            // The store prepared nothing, and abort has already been sent to it.
            (Some(Decision::Abort), VoteKind::Abort) if was_delivered => {}
            // Allow only one call at a time, or the response to the first would be mistaken for
            // that of the second.
            (Some(_), _) if self.participants[participant].delivery == Delivery::Called => {
                self.participants[participant].delivery = Delivery::CalledEarly;
            }
            (Some(decision), _) => self.deliver_to(now, participant, decision, &mut effects),
        }
        self.end_if_settled(now, &mut effects);
        effects
    }
}

// The decision. A commit is forced to disk before any store receives it. If the response of a
// consensus service or last resource is lost, the decision is read again and is never assumed to be
// an abort.

impl TwoPhase {
    fn propose(&mut self, decision: Decision, effects: &mut Vec<Effect>) {
        self.proposal = decision;
        self.must_pause = decision == Decision::Abort || self.votes == Votes::Inherited;
        effects.push(Effect::Propose { decision });
    }

    /// Proposes to commit. A last resource commits in response, and its commit is the decision.
    fn propose_commit(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        if let Some(last) = self.last {
            self.participants[last].prepare_called(now);
        }
        self.propose(Decision::Commit, effects);
    }

    /// Decides to abort (using the first rule), or proposes the abort to the consensus service
    /// (using the second). A last resource that has not been called yet is not involved.
    fn decide_abort(
        &mut self,
        now: Timestamp,
        reason: Reason,
        (alone, with_consensus): (Rule, Rule),
    ) -> Vec<Effect> {
        let mut effects = Vec::new();
        if self.plan.consensus && self.last.is_none() {
            self.lifecycle.apply(with_consensus);
            self.lifecycle.reason = Some(reason);
            self.propose(Decision::Abort, &mut effects);
        } else {
            self.lifecycle.apply(alone);
            self.record_decision(now, Decision::Abort, Some(reason), &mut effects);
        }
        effects
    }

    fn record_decision(
        &mut self,
        now: Timestamp,
        decision: Decision,
        reason: Option<Reason>,
        effects: &mut Vec<Effect>,
    ) {
        let durability = match decision {
            Decision::Commit if self.last.is_none() => Durability::Forced,
            Decision::Abort if self.votes != Votes::Unrecorded => Durability::Forced,
            // The last resource holds the decision row, which is read again after a crash.
            Decision::Commit | Decision::Abort => Durability::Accepted,
        };
        self.record_decision_as(now, decision, reason, durability, effects);
    }

    fn record_decision_as(
        &mut self,
        now: Timestamp,
        decision: Decision,
        reason: Option<Reason>,
        durability: Durability,
        effects: &mut Vec<Effect>,
    ) {
        let read_only = self.read_only_stores();
        effects.push(self.lifecycle.decide(decision, reason, read_only, durability));
        effects.extend(self.copy_of_decision());
        self.deliver(now, decision, effects);
    }

    /// An operator's decision is not copied, because the last resource's row may contradict it.
    fn copy_of_decision(&self) -> Option<Effect> {
        let reason = self.lifecycle.reason.as_ref();
        let is_resolved = reason.is_some_and(|it| it.code == lifecycle::RESOLVED);
        let is_copied = self.plan.consensus && self.last.is_some() && !is_resolved;
        self.lifecycle.decision.filter(|_| is_copied).map(Effect::CopyDecision)
    }

    fn abort_requested(&mut self, now: Timestamp, reason: String) -> Vec<Effect> {
        if self.lifecycle.can_cancel_locking() {
            return self.lifecycle.cancel_locking(lifecycle::requested_reason(&reason));
        }
        if self.lifecycle.state != State::Preparing {
            if self.lifecycle.state == State::Proposing && self.last.is_some() {
                // The engine cancels the last resource's statements, which may make it roll back.
                self.lifecycle.reason.get_or_insert(lifecycle::requested_reason(&reason));
            }
            return self.lifecycle.only(Rule::AbortTooLate);
        }
        let reason = lifecycle::requested_reason(&reason);
        self.decide_abort(now, reason, (Rule::AbortRequested, Rule::AbortRequestedPropose))
    }

    fn proposed(&mut self, now: Timestamp, taken: bool) -> Vec<Effect> {
        if self.lifecycle.state != State::Proposing {
            return self.lifecycle.ignored();
        }
        if self.votes == Votes::Own {
            return if taken { self.commit_on_votes(now) } else { self.withdraw_votes() };
        }
        if taken {
            return self.follow_consensus(now, self.proposal);
        }
        self.lifecycle.apply(Rule::ProposalLost);
        self.presume_last_unknown(now);
        vec![Effect::ReadDecision]
    }

    /// Handles a rollback by the last resource, which makes the decision abort.
    fn proposal_refused(&mut self, now: Timestamp, vote: Vote) -> Vec<Effect> {
        let mut effects = Vec::new();
        let last = self.last.filter(|last| self.participants[*last].is_preparing());
        let (State::Proposing, Some(last)) = (self.lifecycle.state, last) else {
            return self.lifecycle.ignored();
        };
        self.lifecycle.apply(Rule::LastRefused);
        let vote_kind = self.participants[last].voted(now, vote);
        let reason = self.vote_reason(last, vote_kind);
        let requested = self.lifecycle.reason.take().filter(|_| reason.code != COMMITTED_BEFORE);
        let reason = requested.unwrap_or(reason);
        self.record_decision(now, Decision::Abort, Some(reason), &mut effects);
        effects
    }

    /// Marks the last resource's vote as unknown if it has been called.
    fn presume_last_unknown(&mut self, now: Timestamp) {
        if let Some(last) = self.last.filter(|last| self.participants[*last].is_preparing()) {
            let reason = "its response was lost".into();
            self.participants[last].voted(now, Vote::Unknown { reason });
        }
    }

    fn decision_read(&mut self, now: Timestamp, standing: DecisionStatus) -> Vec<Effect> {
        let mut effects = Vec::new();
        match (self.lifecycle.state, standing) {
            (State::Reading, DecisionStatus::Decided { decision, read_only }) => {
                self.presume_read_only(&read_only);
                return self.follow_consensus(now, decision);
            }
            (State::Reading, DecisionStatus::Open)
                if !self.must_pause && self.votes == Votes::Inherited =>
            {
                self.lifecycle.apply(Rule::VotesFound);
                self.propose(Decision::Commit, &mut effects);
            }
            (State::Reading, DecisionStatus::Open) if !self.must_pause => {
                self.lifecycle.apply(Rule::NoDecisionFound);
                let reason = self.proposal_not_accepted();
                self.lifecycle.reason.get_or_insert(reason);
                self.propose(Decision::Abort, &mut effects);
            }
            (State::Reading, _) => {
                self.lifecycle.apply(Rule::StillUndecided);
                let pause = self.plan.backoff.for_probes().delay(self.failed_reads);
                self.read_again_at = now + pause;
                self.failed_reads += 1;
                // If the next read finds no decision, one is proposed again.
                (self.proposal, self.must_pause) = (Decision::Commit, false);
            }
            _ => self.lifecycle.apply(Rule::Ignored),
        }
        effects
    }

    fn follow_consensus(&mut self, now: Timestamp, decision: Decision) -> Vec<Effect> {
        let mut effects = Vec::new();
        if let Some(last) = self.last {
            self.participants[last].decided(now, decision);
        }
        let reason = match decision {
            Decision::Commit => {
                self.lifecycle.apply(Rule::CommitAgreed);
                self.presume_all_voted_commit();
                None
            }
            Decision::Abort => {
                self.lifecycle.apply(Rule::AbortAgreed);
                Some(self.lifecycle.reason.take().unwrap_or_else(|| self.external_abort_reason()))
            }
        };
        self.record_decision(now, decision, reason, &mut effects);
        effects
    }

    /// Handles a different decision in the journal. In-flight calls are repeated with that
    /// decision.
    fn overruled(
        &mut self,
        now: Timestamp,
        standing: Decision,
    ) -> Result<Vec<Effect>, ProtocolError> {
        let rule = match standing {
            Decision::Commit => Rule::OverruledCommit,
            Decision::Abort => Rule::OverruledAbort,
        };
        let mut effects = Vec::new();
        if self.lifecycle.overruled(standing, rule)? {
            self.presume_last_unknown(now);
            for participant in &mut self.participants {
                participant.delivery = Delivery::Undecided;
            }
            self.deliver(now, standing, &mut effects);
        }
        Ok(effects)
    }

    /// Resolves a contradiction so that no store applies the change any more.
    fn marked(
        &mut self,
        now: Timestamp,
        decision: Decision,
        reason: &str,
    ) -> Result<Vec<Effect>, ProtocolError> {
        if self.participants.iter().any(|it| it.has_contradicted) {
            // A call that is in flight could still overwrite the repair.
            let is_settled = self.participants.iter().all(ParticipantState::is_settled);
            if !is_settled || self.lifecycle.state != State::Heuristic {
                return Err(self.lifecycle.impossible("Marked"));
            }
            for participant in self.participants.iter_mut().filter(|it| it.has_contradicted) {
                participant.contradiction = Some(Contradiction::Repaired);
            }
        }
        self.resolved(now, decision, reason)
    }

    fn resolved(
        &mut self,
        now: Timestamp,
        decision: Decision,
        reason: &str,
    ) -> Result<Vec<Effect>, ProtocolError> {
        let mut effects = Vec::new();
        let stated_reason = lifecycle::resolved_reason(reason);
        match (self.lifecycle.state, self.lifecycle.decision) {
            (State::Locking, None) if decision == Decision::Abort && !self.lifecycle.is_resumed => {
                return Ok(self.lifecycle.cancel_locking(stated_reason));
            }
            (State::Preparing, None) if decision == Decision::Abort => {
                return Ok(self.decide_abort(
                    now,
                    stated_reason,
                    (Rule::AbortRequested, Rule::AbortRequestedPropose),
                ));
            }
            (_, None) if self.votes == Votes::Inherited && decision == Decision::Abort => {
                return Err(ProtocolError::MayHaveCommitted);
            }
            (State::Proposing | State::Reading | State::InDoubt, _) => {
                let commit = decision == Decision::Commit;
                self.lifecycle.apply(if commit {
                    Rule::ResolvedCommit
                } else {
                    Rule::ResolvedAbort
                });
                self.presume_last_unknown(now);
                let forced = Durability::Forced;
                self.record_decision_as(now, decision, Some(stated_reason), forced, &mut effects);
            }
            (State::Committing | State::Aborting, Some(standing)) if standing == decision => {
                self.lifecycle.apply(Rule::ResolvedDelivery);
                self.settle_unresponsive_stores(standing, reason, &mut effects);
                self.lifecycle.reason = Some(stated_reason);
                self.end(now, Durability::Forced, &mut effects);
            }
            (State::Heuristic, Some(standing)) => {
                if standing != decision {
                    self.contradicted_outcome =
                        Some(self.resolved_against_outcome(standing, decision, reason));
                }
                for participant in self.participants.iter_mut().filter(|it| it.has_contradicted) {
                    participant.resolution = Some(reason.to_owned());
                }
                self.lifecycle.apply(Rule::ResolvedHeuristic);
                self.settle_unresponsive_stores(decision, reason, &mut effects);
                self.lifecycle.reason = Some(stated_reason);
                self.end(now, Durability::Forced, &mut effects);
            }
            (_, Some(standing)) => {
                return Err(ProtocolError::contradicts(standing, decision));
            }
            _ => return Err(self.lifecycle.impossible("Resolved")),
        }
        Ok(effects)
    }
}

// The second phase. The decision is delivered to every store and retried indefinitely until
// acknowledged. Delivery stops early only if the store has made a unilateral decision, which needs
// an operator.

impl TwoPhase {
    /// Delivers the decision to all stores. The calls follow the decision record.
    fn deliver(&mut self, now: Timestamp, decision: Decision, effects: &mut Vec<Effect>) {
        let wait_until = now
            + match decision {
                Decision::Commit => self.plan.commit_timeout,
                Decision::Abort => self.plan.abort_wait.min(self.plan.commit_timeout),
            };
        self.lifecycle.respond_by = self.lifecycle.respond_by.map(|at| at.min(wait_until));
        if self.lifecycle.request().consistency == ConsistencyLevel::Eventual {
            self.answer(effects);
        }
        for participant in 0..self.participants.len() {
            self.deliver_to(now, participant, decision, effects);
        }
        self.end_if_settled(now, effects);
    }

    fn deliver_to(
        &mut self,
        now: Timestamp,
        participant: usize,
        decision: Decision,
        effects: &mut Vec<Effect>,
    ) {
        let is_last = self.last == Some(participant);
        let state = &mut self.participants[participant];
        match state.prepare {
            Prepare::Voted(VoteKind::ReadOnly) => state.acknowledged(now),
            // The last resource made the decision itself.
            Prepare::Voted(VoteKind::Decided) if decision == Decision::Commit => {
                state.acknowledged(now);
            }
            Prepare::Voted(VoteKind::Abort) if is_last && decision == Decision::Abort => {
                state.acknowledged(now);
            }
            Prepare::NotCalled if decision == Decision::Abort => state.acknowledged(now),
            Prepare::Called if decision == Decision::Commit || now < self.prepare_until => {
                state.delivery = Delivery::AfterVote;
            }
            _ => self.call_delivery(now, participant, decision, effects),
        }
    }

    fn call_delivery(
        &mut self,
        now: Timestamp,
        participant: usize,
        decision: Decision,
        effects: &mut Vec<Effect>,
    ) {
        self.participants[participant].delivery_called(now);
        let call = match decision {
            Decision::Commit => TwoPhaseCall::Commit,
            Decision::Abort => TwoPhaseCall::Abort,
        };
        effects.push(Effect::Call { participant, call, timeout: self.plan.commit_timeout });
    }

    fn acknowledge(
        &mut self,
        now: Timestamp,
        participant: usize,
        answer: Acknowledgement,
    ) -> Vec<Effect> {
        let mut effects = Vec::new();
        let decision = match (self.lifecycle.decision, self.participants[participant].delivery) {
            (Some(decision), Delivery::Called) => decision,
            (Some(decision), Delivery::CalledEarly) => {
                self.lifecycle.apply(Rule::AcknowledgedEarly);
                self.call_delivery(now, participant, decision, &mut effects);
                return effects;
            }
            _ => return self.lifecycle.ignored(),
        };
        // A store that voted against has prepared nothing, so any response is acceptable and there
        // is no need to wait if it is unreachable. A contradictory response refers to an earlier
        // coordination with this id.
        let has_contradicted = decision == Decision::Abort
            && self.participants[participant].prepare == Prepare::Voted(VoteKind::Abort);
        let is_void = decision == Decision::Abort && answer == Acknowledgement::NeverPrepared;
        let answer = if has_contradicted || is_void { Acknowledgement::Done } else { answer };
        match answer {
            Acknowledgement::Done => {
                self.participants[participant].acknowledged(now);
                self.settle(now, Rule::Acknowledged, &mut effects);
            }
            Acknowledgement::Dropped { operations, message } => {
                let store = &mut self.participants[participant];
                store.dropped = operations;
                store.note = Some(message);
                store.acknowledged(now);
                self.settle(now, Rule::Acknowledged, &mut effects);
            }
            Acknowledgement::Unknown { message } => {
                self.participants[participant].has_store_bug = false;
                self.retry_delivery(now, participant, message);
            }
            Acknowledgement::StoreBug { message } => {
                self.participants[participant].has_store_bug = true;
                self.retry_delivery(now, participant, message);
            }
            Acknowledgement::NeverPrepared => {
                let message = "it says that it never prepared this coordination; if its path or \
                     address is wrong, correct it and restart the service, which retries the \
                     commit";
                let cause = Contradiction::NeverPrepared;
                self.refuse(now, participant, cause, message.to_owned(), &mut effects);
            }
            Acknowledgement::Held { message } => {
                self.refuse(now, participant, Contradiction::Held, message, &mut effects);
            }
            Acknowledgement::Failed { message } => {
                self.refuse(now, participant, Contradiction::Final, message, &mut effects);
            }
        }
        // The caller waits only for stores that may still respond.
        if self
            .participants
            .iter()
            .all(|participant| participant.is_settled() || participant.is_likely_broken())
        {
            self.answer(&mut effects);
        }
        effects
    }

    /// Schedules a retry of a delivery that received no response.
    fn retry_delivery(&mut self, now: Timestamp, participant: usize, message: String) {
        self.lifecycle.apply(Rule::DeliveryUnknown);
        let delay = self.plan.backoff.delay(self.participants[participant].attempts - 1);
        self.participants[participant].delivery = Delivery::RetryAt(now + delay);
        self.participants[participant].note = Some(message);
    }

    /// Handles a store that contradicted the decision.
    fn refuse(
        &mut self,
        now: Timestamp,
        participant: usize,
        cause: Contradiction,
        message: String,
        effects: &mut Vec<Effect>,
    ) {
        let expected = self.lifecycle.decision.expect("only a decided coordination is delivered");
        let state = &mut self.participants[participant];
        let is_known = state.has_contradicted;
        let has_changed =
            state.note.as_ref() != Some(&message) || state.contradiction != Some(cause);
        state.refused(cause, message.clone());
        let store = state.store.clone();
        if is_known {
            // An earlier process has already recorded this and raised the alert.
            if has_changed {
                let record = Record::Heuristic { store, expected, message, cause: Some(cause) };
                effects.push(Effect::Record { record, durability: Durability::Lazy });
            }
            return self.settle(now, Rule::StoreRefused, effects);
        }
        let alert = self.alert(&store, expected, &message);
        effects.push(Effect::Record {
            record: Record::Heuristic { store, expected, message, cause: Some(cause) },
            durability: Durability::Forced,
        });
        effects.push(Effect::Alert { message: alert });
        self.settle(now, Rule::StoreRefused, effects);
    }

    /// Handles one more store's response. `rule` applies if other responses are still outstanding.
    fn settle(&mut self, now: Timestamp, rule: Rule, effects: &mut Vec<Effect>) {
        if self.lifecycle.state == State::Heuristic {
            let is_refusal = rule == Rule::StoreRefused;
            if is_refusal
                || self.participants.iter().any(|it| it.has_contradicted || !it.is_settled())
            {
                return self.lifecycle.apply(if is_refusal {
                    rule
                } else {
                    Rule::HeuristicAcknowledged
                });
            }
            self.lifecycle.apply(Rule::HeuristicRepaired);
            self.end(now, Durability::Lazy, effects);
        } else if self.participants.iter().all(ParticipantState::is_settled) {
            self.end_if_settled(now, effects);
        } else {
            self.lifecycle.apply(rule);
        }
    }

    fn end_if_settled(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        let delivering = matches!(self.lifecycle.state, State::Committing | State::Aborting);
        if !delivering || !self.participants.iter().all(ParticipantState::is_settled) {
            return;
        }
        if self.participants.iter().any(|participant| participant.has_contradicted) {
            self.lifecycle.apply(Rule::HeuristicEnd);
            self.lifecycle.wait_for_operator(now, self.outcome(), effects);
            return;
        }
        let committed = self.lifecycle.state == State::Committing;
        self.lifecycle.apply(if committed { Rule::CommitDone } else { Rule::AbortDone });
        self.end(now, Durability::Lazy, effects);
    }

    /// Finishes the coordination. After a commit, its follow-ups take their places first, so that
    /// they are in the order of the locks, and a crash cannot lose them.
    fn end(&mut self, now: Timestamp, durability: Durability, effects: &mut Vec<Effect>) {
        let view = self.view();
        if view.outcome.is_success() && self.lifecycle.request().has_follow_ups() {
            effects.push(Effect::FollowUp);
        }
        self.lifecycle.end(now, view, durability, effects);
    }

    fn call_due_deliveries(
        &mut self,
        now: Timestamp,
        decision: Decision,
        effects: &mut Vec<Effect>,
    ) {
        for participant in 0..self.participants.len() {
            if self.delivery_due(&self.participants[participant]).is_some_and(|at| now >= at) {
                self.lifecycle.apply(Rule::RetryDelivery);
                self.call_delivery(now, participant, decision, effects);
            }
        }
    }

    /// When the next delivery to a participant is due, if it is waiting on a timer.
    fn delivery_due(&self, participant: &ParticipantState) -> Option<Timestamp> {
        match participant.delivery {
            Delivery::RetryAt(at) => Some(at),
            Delivery::AfterVote if self.lifecycle.decision == Some(Decision::Abort) => {
                Some(self.prepare_until)
            }
            _ => None,
        }
    }
}

// Recovery: the same machine, rebuilt from its records in journal order. The first input is
// `Resumed`.

impl TwoPhase {
    /// Rebuilds a machine from its records. `assignment` has the new owner and epoch.
    pub fn from_records(
        assignment: Assignment,
        plan: Plan,
        records: &[(Timestamp, Record)],
    ) -> Self {
        let mut machine = Self::new(assignment, plan, lifecycle::began_at(records));
        // The original caller died with the process, or will repeat its request.
        machine.lifecycle.respond_by = None;
        for (_, record) in records {
            machine.fold(record);
        }
        machine
    }

    /// Makes recovery read the decision if it has no record of one, because the journal may have
    /// lost that record. The stores' markers then take the place of a consensus service.
    #[must_use]
    pub fn asking_stores(self, asks_stores: bool) -> Self {
        Self { asks_stores, ..self }
    }

    fn fold(&mut self, record: &Record) {
        match record {
            Record::Prepared { read_only } => self.inherit_votes(read_only),
            Record::VotesWithdrawn => self.votes = Votes::Withdrawn,
            Record::Decision { decision, reason, read_only, receipts } => {
                self.lifecycle.decision = Some(*decision);
                self.lifecycle.reason.clone_from(reason);
                if *decision == Decision::Commit {
                    self.presume_all_voted_commit();
                }
                for participant in &mut self.participants {
                    if read_only.contains(&participant.store) {
                        participant.prepare = Prepare::Voted(VoteKind::ReadOnly);
                        participant.delivery = Delivery::Done;
                    }
                    if let Some((_, receipt)) = receipts.iter().find(|it| it.0 == participant.store)
                    {
                        participant.receipt = Some(receipt.clone());
                    }
                }
            }
            Record::Heuristic { store, message, cause, .. } => {
                let cause = cause.unwrap_or_else(|| Contradiction::older(message));
                for participant in self.participants.iter_mut().filter(|it| it.store == *store) {
                    participant.refused(cause, message.clone());
                }
            }
            // Step records belong to other machines.
            _ => {}
        }
    }

    /// Repeats every call that has no recorded response. The locks are already held.
    fn resume(&mut self, now: Timestamp) -> Vec<Effect> {
        let mut effects = Vec::new();
        let refused = self.participants.iter().any(|participant| participant.has_contradicted);
        match self.lifecycle.decision {
            Some(decision) if refused => {
                self.lifecycle.apply(Rule::ResumedHeuristic);
                self.call_unsettled(now, decision, &mut effects);
                self.lifecycle.wait_for_operator(now, self.outcome(), &mut effects);
            }
            Some(decision) => {
                let commit = decision == Decision::Commit;
                self.lifecycle.apply(if commit { Rule::ResumedCommit } else { Rule::ResumedAbort });
                effects.extend(self.copy_of_decision());
                self.call_unsettled(now, decision, &mut effects);
                self.end_if_settled(now, &mut effects);
            }
            None if self.is_decided_externally()
                || self.asks_stores
                || self.votes == Votes::Inherited =>
            {
                self.lifecycle.apply(Rule::ResumedUnknown);
                self.presume_all_called();
                effects.push(Effect::ReadDecision);
            }
            None => {
                self.lifecycle.apply(Rule::ResumedUndecided);
                let reason = outcome::recovery_reason();
                self.presume_all_called();
                self.record_decision(now, Decision::Abort, Some(reason), &mut effects);
            }
        }
        effects
    }

    /// The journal does not record which stores were called, so assume that all were called and
    /// none responded.
    fn presume_all_called(&mut self) {
        for participant in self.participants.iter_mut().filter(|p| p.prepare == Prepare::NotCalled)
        {
            participant.prepare = Prepare::Voted(VoteKind::Unknown);
        }
    }

    /// A commit decision proves that every store voted in favor.
    fn presume_all_voted_commit(&mut self) {
        for participant in &mut self.participants {
            if matches!(participant.prepare, Prepare::NotCalled | Prepare::Voted(VoteKind::Unknown))
            {
                participant.prepare = Prepare::Voted(VoteKind::Commit);
            }
        }
    }

    /// Applies the proposal's evidence to stores whose votes this machine did not receive.
    fn presume_read_only(&mut self, stores: &[StoreName]) {
        for participant in &mut self.participants {
            if participant.has_voted(VoteKind::Unknown) && stores.contains(&participant.store) {
                participant.prepare = Prepare::Voted(VoteKind::ReadOnly);
            }
        }
    }

    fn call_unsettled(&mut self, now: Timestamp, decision: Decision, effects: &mut Vec<Effect>) {
        self.presume_all_called();
        for participant in 0..self.participants.len() {
            let state = &self.participants[participant];
            if !state.is_settled() || state.should_retry_after_restart() {
                self.call_delivery(now, participant, decision, effects);
            }
        }
    }
}

impl TwoPhase {
    fn transition(&mut self, now: Timestamp, input: Input) -> Result<Vec<Effect>, ProtocolError> {
        if let Input::Voted { participant, .. } | Input::Acknowledged { participant, .. } = &input
            && *participant >= self.participants.len()
        {
            return Err(ProtocolError::NoSuch("participant", *participant));
        }
        self.lifecycle.check(&input)?;
        let effects = match input {
            Input::Started => self.start(now),
            Input::Resumed if self.lifecycle.has_locks() => self.lifecycle.lock_resumed(),
            Input::Resumed => self.resume(now),
            Input::Voted { .. } | Input::Acknowledged { .. }
                if self.lifecycle.state == State::Ended =>
            {
                self.lifecycle.ignored()
            }
            Input::Locked { tokens } => self.locked(now, tokens),
            Input::LockRefused { reason } => {
                self.lifecycle.lock_refused(now, reason, &self.plan.backoff)
            }
            Input::LockLost { message } => self.lock_lost(now, &message),
            Input::Voted { participant, vote } => self.vote(now, participant, vote),
            Input::Acknowledged { participant, answer } => {
                self.acknowledge(now, participant, answer)
            }
            Input::Proposed { taken } => self.proposed(now, taken),
            Input::ProposalRefused { vote } => self.proposal_refused(now, vote),
            Input::DecisionRead(standing) => self.decision_read(now, standing),
            Input::Overruled(standing) => self.overruled(now, standing)?,
            Input::AbortRequested { reason, .. } => self.abort_requested(now, reason),
            Input::Resolved { decision, reason } => self.resolved(now, decision, &reason)?,
            Input::Marked { decision, reason } => self.marked(now, decision, &reason)?,
            Input::TimeReached => self.time_reached(now),
            _ => return Err(self.lifecycle.impossible(input.name())),
        };
        Ok(effects)
    }
}

impl Machine for TwoPhase {
    fn step(&mut self, now: Timestamp, input: Input) -> Result<Vec<Effect>, ProtocolError> {
        super::invariants::step(self, (now, input), Self::transition)
    }

    fn deadline(&self) -> Option<Timestamp> {
        let of_state = match self.lifecycle.state {
            State::Locking => return self.lifecycle.lock_deadline(self.lock_until),
            State::Preparing => Some(self.prepare_until),
            State::InDoubt => Some(self.read_again_at),
            State::Ended => return None,
            _ => None,
        };
        let of_answer = self.lifecycle.respond_by.filter(|_| self.can_respond());
        let deliveries =
            self.participants.iter().filter_map(|participant| self.delivery_due(participant));
        deliveries.chain(of_state).chain(of_answer).min()
    }

    fn retry_now(&mut self, now: Timestamp, store: &StoreName) -> bool {
        let mut is_any = false;
        for participant in &mut self.participants {
            if let Delivery::RetryAt(at) = &mut participant.delivery
                && participant.store == *store
            {
                *at = now.min(*at);
                is_any = true;
            }
        }
        is_any
    }

    fn view(&self) -> View {
        View {
            state: self.public_state(),
            decision: self.lifecycle.decision,
            outcome: self.outcome(),
            stores: self.participants.iter().map(ParticipantState::summary).collect(),
            steps: Vec::new(),
        }
    }

    fn header(&self) -> Header<'_> {
        self.lifecycle.header()
    }

    fn is_aborting(&self) -> bool {
        let proposed =
            matches!(self.lifecycle.state, State::Proposing | State::Reading | State::InDoubt)
                && self.proposal == Decision::Abort;
        self.lifecycle.decision == Some(Decision::Abort)
            || self.lifecycle.decision.is_none() && proposed
    }

    fn is_parked(&self) -> bool {
        self.lifecycle.state == State::Heuristic
    }

    fn is_quiet(&self) -> bool {
        !matches!(self.lifecycle.state, State::Proposing | State::Reading)
            && !self.lifecycle.awaits_locks()
            && !self.participants.iter().any(ParticipantState::is_awaited)
    }

    fn receipt(&self, participant: usize) -> Option<Receipt> {
        self.participants[participant].receipt.clone()
    }

    fn last_resource(&self) -> Option<(usize, Timestamp)> {
        self.last.map(|participant| (participant, self.prepare_until))
    }

    fn has_inherited_votes(&self) -> bool {
        self.votes == Votes::Inherited
    }

    fn read_only_stores(&self) -> Vec<StoreName> {
        let read_only = self.participants.iter().filter(|it| it.is_read_only());
        read_only.map(|it| it.store.clone()).collect()
    }

    fn stores_with_markers(&self) -> Option<Vec<StoreName>> {
        if self.lifecycle.decision != Some(Decision::Commit) {
            return None;
        }
        let has_marker = |participant: &&ParticipantState| {
            !participant.is_read_only() && participant.receipt.is_none()
        };
        let marked = self.participants.iter().filter(has_marker);
        Some(marked.map(|participant| participant.store.clone()).collect())
    }
}
