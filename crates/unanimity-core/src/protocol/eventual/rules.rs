//! The transition table for eventual consistency. `transitions.md` is generated from it.
//!
//! Invariant: a rule is applied only in one of its `from` states. [`super::Eventual`] asserts this.

use crate::protocol::table::{LockingRule, machine_rules, states, transitions};

states! {
    /// The machine's state, which is more detailed than the public state.
    pub enum State {
        /// Created, but not started.
        New,
        /// Waiting for locks. The request is not accepted yet.
        Locking,
        /// Accepted, and operations are being delivered.
        Delivering,
        /// An operation has run out of attempts and needs an operator. Other operations continue.
        Parked,
        /// Finished.
        Ended,
    }
}

machine_rules!(Eventual);

impl LockingRule for Rule {
    const LOCKING: State = State::Locking;
    const LOCK: Self = Self::Lock;
    const LOCK_REFUSED: Self = Self::LockRefused;
    const LOCK_TIMED_OUT: Self = Self::LockTimedOut;
    const LOCK_GIVEN_UP: Self = Self::LockGivenUp;
    // A resumed machine joins its queues at once, and only its calls wait for their locks.
    const RESUMED_LOCK: Self = Self::Ignored;
    const LOCK_REFUSED_AGAIN: Self = Self::Ignored;
    const LOCK_AGAIN: Self = Self::Ignored;
}

transitions! {
    Lock: [New] "Started", "locks are needed" => Locking,
        "acquire them, all or none, within the lock timeout";
    LockRefused: [Locking] "LockRefused", "" => Ended,
        "finish as aborted; nothing is recorded, because the request was not accepted";
    LockTimedOut: [Locking] "TimeReached or Locked", "the deadline passed" => Ended,
        "release (cancels the lock request); finish as aborted";
    LockGivenUp: [Locking] "AbortRequested or Resolved abort", "" => Ended,
        "release (cancels the lock request); finish as aborted";
    Accept: [New, Locking] "Started or Locked", "no further locks are needed" => Delivering,
        "record BEGIN (forced), which is the acceptance and the intent of each key's first operation; join the key queues; publish the start; respond if the consistency is eventual";
    TurnCame: [Delivering, Parked] "TurnCame", "the key has unfinished operations" => same,
        "record `STEP_STARTED` (forced), unless BEGIN is the intent; execute the first of them";
    StepDone: [Delivering, Parked] "StepAnswered", "done" => same,
        "record `STEP_DONE` (forced, or batched with the next forced record)";
    NextOfKey: [Delivering, Parked] "StepAnswered or Resolved", "the key has another operation, and this coordination is at the front of its queue" => same,
        "record `STEP_STARTED` (forced); execute it";
    KeyDone: [Delivering, Parked] "StepAnswered or Resolved", "the key has no more operations" => same,
        "leave the key's queue, which lets the next coordination run";
    LeaveEarly: [Delivering, Parked] "StepAnswered, TimeReached or TurnCame", "a keyless operation fails, or has been in flight for a second" => same,
        "leave the queue, so that other keyless operations may overtake";
    AttemptFailed: [Delivering, Parked] "StepAnswered", "failed or unknown, and either attempts remain or the cause is transient (which is not counted)" => same,
        "record `STEP_FAILED` (lazy; only once for a transient cause); retry after a capped backoff";
    RetryStep: [Delivering, Parked] "TimeReached", "an operation's backoff elapsed" => same,
        "record `STEP_STARTED` (forced), unless a transient failure reuses the last one; execute it again";
    StepParked: [Delivering, Parked] "StepAnswered", "no attempts remain, or it was rejected permanently" => Parked,
        "record `STEP_FAILED`, PARKED (forced); alert; finish as failed; other keys continue while this key waits";
    Redriven: [Parked] "Redriven", "a parked operation at the front of its queue" => same,
        "record REDRIVEN and `STEP_STARTED` (forced); execute it with a fresh attempt budget";
    RedrivenLater: [Parked] "Redriven", "a parked operation that has not reached the front of its queue since a crash" => same,
        "record REDRIVEN (forced); it is executed when it reaches the front";
    DoneByOperator: [Delivering, Parked] "Resolved commit", "an operation is parked or waiting for a retry" => same,
        "record `STEP_DONE` (forced) for each: an operator performed it manually";
    GivenUpByOperator: [Delivering, Parked] "Resolved abort", "an operation is parked or waiting for a retry" => same,
        "record a final `STEP_FAILED` (forced) for each: an operator abandoned it";
    Unparked: [Parked] "Redriven or Resolved", "nothing else is parked" => Delivering,
        "continue";
    Done: [Delivering] "any", "every operation is done or abandoned" => Ended,
        "record END (lazy); release; publish; finish as committed, or as heuristic if any was abandoned";
    AnswerDue: [Delivering] "TimeReached", "the caller's deadline passed" => same,
        "respond with the current outcome; delivery continues";
    AbortTooLate: [New, Delivering, Parked, Ended] "AbortRequested", "" => same,
        "nothing: the acceptance is the decision";
    Resumed: [New] "Resumed", "" => Delivering,
        "rejoin the key queues; in-flight attempts may have run, and are retried with the next attempt number";
    ResumedParked: [New] "Resumed", "an operation has a PARKED record" => Parked,
        "same as Resumed; finish as failed";
    Ignored: [New, Locking, Delivering, Parked, Ended] "any", "late, duplicate, or irrelevant" => same,
        "nothing";
}
