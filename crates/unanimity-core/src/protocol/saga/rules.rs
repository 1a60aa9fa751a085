//! The transition table for orchestrated sagas. `transitions.md` is generated from it.
//!
//! Invariant: a rule is applied only in one of its `from` states. [`super::Saga`] asserts this.

use crate::protocol::table::{machine_rules, states, transitions};

states! {
    /// The machine's state, which is more detailed than the public state.
    pub enum State {
        /// Created, but not started.
        New,
        /// Waiting for locks. No participant has been called.
        Locking,
        /// Executing steps. The saga can still abort.
        Executing,
        /// Proposing a decision to the consensus service.
        Proposing,
        /// Reading the decision from the consensus service.
        Reading,
        /// It is unknown whether a decision exists. It will be read again later.
        InDoubt,
        /// The decision is commit, and the remaining steps are being executed.
        Committing,
        /// The decision is abort, and the saga is waiting for in-flight attempts.
        Draining,
        /// The decision is abort, and steps are being compensated one at a time.
        Compensating,
        /// A step has run out of attempts and needs an operator.
        Parked,
        /// Finished.
        Ended,
    }
}

machine_rules!(Saga with locks);

transitions! {
    Lock: [New] "Started", "locks are needed" => Locking,
        "acquire them, all or none, within the lock timeout";
    Begin: [New] "Started", "no locks are needed" => Executing,
        "record BEGIN (forced), which is the intent of the steps without dependencies; publish the start; execute those steps";
    Locked: [Locking] "Locked", "a new saga" => Executing,
        "record BEGIN with the tokens; publish and execute as in Begin";
    LockRefused: [Locking] "LockRefused", "a new saga" => Ended,
        "finish as aborted; nothing is recorded, because no participant was called";
    LockTimedOut: [Locking] "TimeReached or Locked", "a new saga whose deadline passed" => Ended,
        "release (cancels the lock request); finish as aborted";
    LockGivenUp: [Locking] "AbortRequested or Resolved abort", "a new saga" => Ended,
        "release (cancels the lock request); finish as aborted";
    StepDone: [Executing, Proposing, Reading, InDoubt, Committing, Draining, Parked] "StepAnswered", "a step is done" => same,
        "record `STEP_DONE` (forced, or batched with the next forced record); before the decision or after a commit, continue with the rules below";
    StepsReady: [Executing, Committing, Parked] "any", "some unstarted steps have all their dependencies done" => same,
        "record `STEP_STARTED` for each (one batch, forced); execute them concurrently";
    AttemptFailed: [Executing, Committing, Parked] "StepAnswered", "failed or unknown, and either attempts remain or the cause is transient (which is not counted)" => same,
        "record `STEP_FAILED` (lazy; only once for a transient cause); retry after a capped backoff";
    RetryStep: [Executing, Committing, Parked] "TimeReached", "a step's backoff elapsed" => same,
        "record `STEP_STARTED` (forced), unless a transient failure reuses the last one; execute it again";
    StepFailedFinally: [Executing, Proposing, Reading, InDoubt, Draining, Parked] "StepAnswered", "failed or unknown, and no attempts remain, the step was rejected permanently, or the saga is aborting" => same,
        "record a final `STEP_FAILED`; if undecided, mark an abort as pending";
    TimedOut: [Executing] "any", "the caller's timeout expired" => same,
        "mark an abort as pending";
    AbortRequested: [Locking, Executing] "AbortRequested or Resolved abort", "no decision" => same,
        "mark an abort as pending";
    LockLost: [Executing] "LockLost", "" => same,
        "mark an abort as pending";
    AbortWaits: [Executing] "any", "an abort is pending, but a pivot without a compensation is in flight or in doubt" => same,
        "start no new steps, but retry the pivot: its response decides between commit and abort";
    PivotParked: [Executing] "any", "an abort is pending, and an in-doubt pivot without a compensation has run out of attempts" => Parked,
        "record PARKED (forced); alert; finish as failed";
    Commit: [Executing] "any", "the pivot is done (or all steps, if there is no pivot); no consensus service" => Committing,
        "record DECISION commit (forced); execute the remaining steps";
    CommitPropose: [Executing] "any", "the pivot is done (or all steps, if there is no pivot); consensus service" => Proposing,
        "propose COMMIT; the last result is written with the decision";
    Abort: [Executing] "any", "an abort is pending; no consensus service" => Draining,
        "record DECISION abort (forced); cancel in-flight attempts and wait for them to finish";
    AbortPropose: [Executing] "any", "an abort is pending; consensus service" => Proposing,
        "propose ABORT";
    CommitAgreed: [Proposing, Reading] "Proposed or DecisionRead", "the decision is COMMIT" => Committing,
        "record DECISION commit (forced); execute the remaining steps";
    AbortAgreed: [Proposing, Reading] "Proposed or DecisionRead", "the decision is ABORT" => Draining,
        "record DECISION abort (forced); cancel in-flight attempts and wait for them to finish";
    ProposalLost: [Proposing] "Proposed", "not accepted, or no response" => Reading,
        "read the decision, because an unknown result is not a failure";
    NoDecisionFound: [Reading] "DecisionRead", "no decision exists" => Proposing,
        "propose ABORT, or COMMIT once a pivot without a compensation is done";
    NothingProposed: [Reading] "DecisionRead", "no decision exists, and the resumed saga has not proposed one" => Executing,
        "resume from the state before the crash";
    StillUndecided: [Reading] "DecisionRead", "no decision exists although one was proposed, or no response" => InDoubt,
        "read again after a backoff";
    ReadAgain: [InDoubt] "TimeReached", "the backoff elapsed" => Reading,
        "read the decision";
    ResolvedCommit: [Proposing, Reading, InDoubt] "Resolved", "commit" => Committing,
        "record the operator's DECISION commit (forced); execute the remaining steps";
    ResolvedAbort: [Proposing, Reading, InDoubt] "Resolved", "abort" => Draining,
        "record the operator's DECISION abort (forced); cancel in-flight attempts and wait for them to finish";
    StepParked: [Committing, Parked] "StepAnswered", "a step is rejected permanently after a commit" => Parked,
        "record `STEP_FAILED`, PARKED (forced); alert; finish as failed; other steps continue";
    CommitDone: [Committing] "any", "every step is done" => Ended,
        "record END (lazy); release; publish; finish as committed";
    Drained: [Draining] "any", "no attempt is in flight" => Compensating,
        "compensate the steps that have or may have completed";
    CompensateNext: [Compensating] "any", "no compensation is in flight" => same,
        "record `STEP_STARTED` (forced) for the next compensation and execute it: first the steps that may have run, then the completed ones in reverse order";
    StepCompensated: [Compensating] "StepAnswered", "a compensation is done" => same,
        "record `STEP_DONE` (batched with the next forced record)";
    CompensationFailed: [Compensating] "StepAnswered", "a compensation failed or is unknown, and can be retried like a step" => same,
        "record `STEP_FAILED` (lazy; only once for a transient cause); retry after a capped backoff";
    RetryCompensation: [Compensating] "TimeReached", "a compensation's backoff elapsed" => same,
        "record `STEP_STARTED` (forced), unless a transient failure reuses the last one; execute the compensation again";
    CompensationParked: [Compensating] "StepAnswered", "a compensation has run out of attempts, or is rejected permanently" => Parked,
        "record `STEP_FAILED`, PARKED (forced); alert; finish as failed; the remaining compensations wait";
    AbortDone: [Compensating] "any", "nothing is left to compensate" => Ended,
        "record END (lazy); release; publish; finish as aborted";
    Redriven: [Parked] "Redriven", "a parked step" => same,
        "record REDRIVEN and `STEP_STARTED` (forced); execute it again with a fresh attempt budget";
    DoneByOperator: [Committing, Compensating, Parked] "Resolved", "the same decision, or commit for an in-doubt pivot" => same,
        "record `STEP_DONE` for steps that are parked or waiting for a retry: an operator performed them manually";
    GivenUpByOperator: [Parked] "Resolved abort", "an in-doubt pivot, before the decision" => same,
        "record a final `STEP_FAILED`: an operator asserts that the pivot did not run; abort";
    UnparkedCommit: [Parked] "Redriven or Resolved", "the decision is commit, and nothing else is parked" => Committing,
        "execute the remaining steps";
    UnparkedAbort: [Parked] "Redriven or Resolved", "the decision is abort" => Compensating,
        "continue compensating";
    UnparkedUndecided: [Parked] "Redriven or Resolved", "no decision" => Executing,
        "continue";
    OverruledCommit: [Draining, Compensating, Parked, Ended] "Overruled", "the journal has COMMIT" => Committing,
        "reissue the records that were held back; execute the remaining steps: the journal's first decision wins";
    OverruledAbort: [Committing, Parked, Ended] "Overruled", "the journal has ABORT" => Draining,
        "reissue the records that were held back; cancel in-flight attempts and wait for them to finish: the journal's first decision wins";
    AbortTooLate: [New, Locking, Proposing, Reading, InDoubt, Committing, Draining, Compensating, Parked, Ended] "AbortRequested", "" => same,
        "nothing: a decision has already been proposed or made";
    AnswerDue: [Executing, Proposing, Reading, InDoubt, Committing, Draining, Compensating] "TimeReached", "the caller's deadline passed" => same,
        "respond with the current outcome; the saga continues";
    ResumedLock: [New] "Resumed", "locks are needed" => Locking,
        "reacquire them, with no timeout, before doing anything else";
    LockRefusedAgain: [Locking] "LockRefused", "a resumed saga" => same,
        "retry after a capped backoff, indefinitely";
    LockAgain: [Locking] "TimeReached", "a resumed saga whose backoff elapsed" => same,
        "request the locks again";
    ResumedExecuting: [New, Locking] "Resumed or Locked", "no decision in the journal, no consensus service" => Executing,
        "continue; in-flight attempts may have run, and are retried with the next attempt number";
    ResumedUnknown: [New, Locking] "Resumed or Locked", "no decision in the journal, consensus service" => Reading,
        "read the decision";
    ResumedCommit: [New, Locking] "Resumed or Locked", "DECISION commit" => Committing,
        "execute the remaining steps; in-flight attempts are retried with the next attempt number";
    ResumedAbort: [New, Locking] "Resumed or Locked", "DECISION abort" => Draining,
        "continue compensating; in-flight attempts may have run";
    ResumedParked: [New, Locking] "Resumed or Locked", "a step has a PARKED record" => Parked,
        "finish as failed; after a commit, the other steps continue";
    Ignored: [New, Locking, Executing, Proposing, Reading, InDoubt, Committing, Draining, Compensating, Parked, Ended] "any", "late, duplicate, or irrelevant" => same,
        "nothing";
}
