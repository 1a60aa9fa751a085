//! The transition table for two-phase commit. `transitions.md` is generated from it.
//!
//! Invariant: a rule is applied only in one of its `from` states. [`super::TwoPhase`] asserts this.

use crate::protocol::table::{machine_rules, states, transitions};

states! {
    /// The machine's state, which is more detailed than the public state.
    pub enum State {
        /// Created, but not started.
        New,
        /// Waiting for locks. No store has been called.
        Locking,
        /// The stores are preparing and voting.
        Preparing,
        /// Proposing a decision to the consensus service or the last resource.
        Proposing,
        /// Reading the decision from the consensus service or the last resource.
        Reading,
        /// It is unknown whether a decision exists. It will be read again later.
        InDoubt,
        /// The decision is commit, and it is being delivered.
        Committing,
        /// The decision is abort, and it is being delivered.
        Aborting,
        /// A store contradicted the decision, and an operator must resolve it.
        Heuristic,
        /// Finished.
        Ended,
    }
}

machine_rules!(TwoPhase with locks);

transitions! {
    BeginLast: [New] "Started", "no locks are needed, and the last resource is the only store" => Proposing,
        "record BEGIN (forced) with the last resource's name; publish the start; propose COMMIT to it";
    Lock: [New] "Started", "locks are needed" => Locking,
        "acquire them, all or none, within the prepare deadline";
    Begin: [New] "Started", "no locks are needed" => Preparing,
        "record BEGIN (forced, or accepted if every store can list its prepared work and there is no consensus service or last resource); publish the start; call prepare on all stores except the last resource (single-writer stores one at a time)";
    Locked: [Locking] "Locked", "a new coordination" => Preparing,
        "record BEGIN with the tokens; publish and call as in Begin";
    LockedLast: [Locking] "Locked", "a new coordination, and the last resource is the only store" => Proposing,
        "record BEGIN with the tokens; publish and propose as in the case without locks";
    LockRefused: [Locking] "LockRefused", "a new coordination" => Ended,
        "finish as aborted; nothing is recorded, because no store was called";
    LockTimedOut: [Locking] "TimeReached", "a new coordination whose prepare deadline passed" => Ended,
        "release (cancels the lock request); finish as aborted";
    LockGivenUp: [Locking] "AbortRequested or Resolved abort", "a new coordination" => Ended,
        "release (cancels the lock request); finish as aborted";
    LockLost: [Preparing] "LockLost", "no consensus service" => Aborting,
        "record DECISION abort (accepted); call abort on all stores that responded";
    LockLostPropose: [Preparing] "LockLost", "consensus service" => Proposing,
        "propose ABORT";
    VoteCounted: [Preparing] "Voted", "commit or read-only, and other votes are pending" => same,
        "call prepare on the next single-writer store";
    AllVotedCommit: [Preparing] "Voted", "the last vote, none against, no consensus service or last resource" => Committing,
        "record DECISION commit (forced); call commit on all stores that voted COMMIT";
    AllVotedCommitPropose: [Preparing] "Voted", "the last vote, none against, consensus service or last resource" => Proposing,
        "propose COMMIT";
    AllVotedCommitPrepared: [Preparing] "Voted", "the last vote, none against, the built-in cluster next to a journal in PostgreSQL" => Proposing,
        "propose COMMIT; record PREPARED (forced)";
    AllReadOnly: [Preparing] "Voted", "the last vote, all are read-only, no last resource" => Ended,
        "record END (lazy; forced if the request has the result of `retry`); finish as committed: no decision is needed";
    VoteAgainst: [Preparing] "Voted", "ABORT or unknown, no consensus service" => Aborting,
        "record DECISION abort (accepted); call abort on all stores that responded";
    VoteAgainstPropose: [Preparing] "Voted", "ABORT or unknown, consensus service" => Proposing,
        "propose ABORT";
    PrepareTimedOut: [Preparing] "TimeReached", "the prepare deadline passed, no consensus service" => Aborting,
        "record DECISION abort (accepted); call abort on all stores that were called";
    PrepareTimedOutPropose: [Preparing] "TimeReached", "the prepare deadline passed, consensus service" => Proposing,
        "propose ABORT";
    AbortRequested: [Preparing] "AbortRequested or Resolved abort", "no consensus service" => Aborting,
        "record DECISION abort (accepted); call abort on all stores that responded";
    AbortRequestedPropose: [Preparing] "AbortRequested or Resolved abort", "consensus service" => Proposing,
        "propose ABORT";
    AbortTooLate: [New, Locking, Proposing, Reading, InDoubt, Committing, Aborting, Heuristic, Ended] "AbortRequested", "" => same,
        "nothing: a decision has already been proposed or made";
    LastRefused: [Proposing] "ProposalRefused", "the last resource rolled back" => Aborting,
        "record DECISION abort (accepted); call abort on all other stores";
    CommitAgreed: [Proposing, Reading] "Proposed or DecisionRead", "the decision is COMMIT" => Committing,
        "record DECISION commit (forced; accepted where a last resource has the row); call commit on all other stores that voted COMMIT";
    PreparedCommitAgreed: [Proposing] "Proposed", "the proposal that went with PREPARED is accepted" => Committing,
        "record DECISION commit (lazy); call commit on all stores that voted COMMIT";
    AbortAgreed: [Proposing, Reading] "Proposed or DecisionRead", "the decision is ABORT" => Aborting,
        "record DECISION abort (accepted; forced after PREPARED); call abort on all stores that responded";
    ProposalLost: [Proposing] "Proposed", "not accepted, or no response" => Reading,
        "read the decision, because an unknown result is not a failure";
    PreparedProposalLost: [Proposing] "Proposed", "the proposal that went with PREPARED is not accepted, or has no response" => Reading,
        "read the decision; record VOTES WITHDRAWN (lazy)";
    NoDecisionFound: [Reading] "DecisionRead", "no decision exists, and ABORT has not been proposed" => Proposing,
        "propose ABORT";
    VotesFound: [Reading] "DecisionRead", "no decision exists, and an earlier owner has recorded PREPARED" => Proposing,
        "propose COMMIT";
    StillUndecided: [Reading] "DecisionRead", "no decision exists although one was proposed again, or no response" => InDoubt,
        "read again after a backoff";
    ReadAgain: [InDoubt] "TimeReached", "the backoff elapsed" => Reading,
        "read the decision";
    OverruledCommit: [Proposing, Reading, InDoubt, Aborting, Ended] "Overruled", "the journal has COMMIT" => Committing,
        "call commit on all stores that are not read-only: the journal's first decision wins";
    OverruledAbort: [Proposing, Reading, InDoubt, Committing, Ended] "Overruled", "the journal has ABORT" => Aborting,
        "call abort on all stores that responded: the journal's first decision wins";
    Acknowledged: [Committing, Aborting] "Acknowledged", "done, and other stores are pending" => same,
        "nothing";
    CommitDone: [Committing] "Acknowledged", "done, and it is the last store" => Ended,
        "record END (lazy); publish; finish as committed";
    AbortDone: [Aborting] "Acknowledged or Voted", "nothing is left to undo" => Ended,
        "record END (lazy); publish; finish as aborted";
    DeliveryUnknown: [Committing, Aborting, Heuristic] "Acknowledged", "no response" => same,
        "retry after a capped backoff, indefinitely";
    AcknowledgedEarly: [Aborting] "Acknowledged", "the response to an abort that was sent before a late vote arrived" => same,
        "ignore the response and call abort again";
    RetryDelivery: [Committing, Aborting, Heuristic] "TimeReached", "a store's backoff elapsed" => same,
        "call commit or abort again";
    StoreRefused: [Committing, Aborting, Heuristic] "Acknowledged", "the store contradicted the decision, and other stores are pending" => same,
        "record HEURISTIC (forced); alert";
    HeuristicEnd: [Committing, Aborting] "Acknowledged", "it is the last store, and some store contradicted the decision" => Heuristic,
        "record HEURISTIC (forced) if this store contradicted it; finish as failed; wait for an operator";
    HeuristicAcknowledged: [Heuristic] "Acknowledged", "a store that was called again after recovery acknowledges" => same,
        "nothing";
    HeuristicRepaired: [Heuristic] "Acknowledged", "the last store that had prepared nothing, or retained the change, has now applied the decision" => Ended,
        "record END (lazy); publish; finish as decided";
    LateVote: [Proposing, Reading, InDoubt, Committing, Aborting, Heuristic] "Voted", "a late vote" => same,
        "deliver the decision to the store, even if it was delivered before";
    AnswerDue: [Proposing, Reading, InDoubt, Committing, Aborting] "TimeReached", "the caller's deadline passed" => same,
        "respond with the current outcome; the coordination continues";
    ResolvedCommit: [Proposing, Reading, InDoubt] "Resolved", "commit" => Committing,
        "record the operator's DECISION commit (forced); call commit on all stores that voted in favor";
    ResolvedAbort: [Proposing, Reading, InDoubt] "Resolved", "abort, unless an earlier owner has recorded PREPARED" => Aborting,
        "record the operator's DECISION abort (forced); call abort on all stores that responded";
    ResolvedDelivery: [Committing, Aborting] "Resolved", "the same decision" => Ended,
        "record HEURISTIC for every unresponsive store, then END (forced): the operator takes responsibility for them";
    ResolvedHeuristic: [Heuristic] "Resolved", "" => Ended,
        "record HEURISTIC for every unresponsive store, then END (forced) with the operator's reason; the outcome is failed if the operator contradicts the decision";
    ResumedLock: [New] "Resumed", "locks are needed" => Locking,
        "reacquire them, with no timeout, before doing anything else";
    LockRefusedAgain: [Locking] "LockRefused", "a resumed coordination" => same,
        "retry after a capped backoff, indefinitely";
    LockAgain: [Locking] "TimeReached", "a resumed coordination whose backoff elapsed" => same,
        "request the locks again";
    ResumedUndecided: [New, Locking] "Resumed or Locked", "no decision in the journal, no consensus service or last resource" => Aborting,
        "record DECISION abort (accepted); call abort on all stores: presumed abort";
    ResumedUnknown: [New, Locking] "Resumed or Locked", "no decision in the journal, consensus service or last resource" => Reading,
        "read the decision";
    ResumedCommit: [New, Locking] "Resumed or Locked", "DECISION commit" => Committing,
        "call commit on all stores except the read-only ones";
    ResumedAbort: [New, Locking] "Resumed or Locked", "DECISION abort" => Aborting,
        "call abort on all stores";
    ResumedHeuristic: [New, Locking] "Resumed or Locked", "a store has a HEURISTIC record" => Heuristic,
        "call the other stores again, and also those that reported never having prepared or that retain the change; finish as failed; wait for an operator";
    Ignored: [New, Locking, Preparing, Proposing, Reading, InDoubt, Committing, Aborting, Heuristic, Ended] "any", "late, duplicate, or irrelevant" => same,
        "nothing";
}
