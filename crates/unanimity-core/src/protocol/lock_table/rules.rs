//! The transition table for a lock request. `transitions.md` is generated from it.
//!
//! Invariant: a rule is applied only in one of its `from` states.

use crate::protocol::table::{states, transitions};

states! {
    /// The state of a lock request.
    pub enum State {
        /// New.
        Requested,
        /// In the queue.
        Waiting,
        /// Granted.
        Held,
        /// Finished and removed from the table.
        Gone,
    }
}

transitions! {
    Impossible: [Requested] "acquire", "the lease is zero, or too many requests are waiting" => Gone,
        "reject as invalid";
    Granted: [Requested] "acquire", "no request conflicts with it" => Held,
        "grant immediately, with the next token";
    GrantedReentrant: [Requested] "acquire", "its requester holds a lock that covers it" => Held,
        "grant immediately, ahead of the waiters";
    GrantedUpgrade: [Requested] "acquire", "its requester holds a weaker lock, and no other holder or earlier upgrade conflicts" => Held,
        "grant immediately, ahead of the waiters; check for a deadlock";
    GrantedAll: [Requested] "acquire many", "nothing conflicts with any of them" => Held,
        "grant all immediately";
    RefusedAll: [Requested] "acquire many", "something conflicts with one of them" => Gone,
        "grant none; the caller acquires them one by one, in the canonical order";
    RefusedAtOnce: [Requested] "acquire", "something conflicts, and its timeout is zero" => Gone,
        "reject as timed out";
    Queued: [Requested] "acquire", "something conflicts" => Waiting,
        "append it to the queue, or to an equal wait of its requester; check for a deadlock";
    QueuedUpgrade: [Requested] "acquire", "its requester holds a weaker lock, and something conflicts" => Waiting,
        "insert it after earlier upgrades and before all other waiters; check for a deadlock";
    GrantedFromQueue: [Waiting] "any", "the last conflicting request is gone" => Held,
        "grant it with the next token, along with adjacent compatible requests";
    DeadlockVictim: [Waiting] "acquire", "there is a deadlock, and its requester is the youngest unprotected one in it" => Gone,
        "reject as the victim, with the cycle; grant the next waiters";
    DeadlockWithoutVictim: [Waiting] "acquire", "there is a deadlock, and all requesters in it are protected" => same,
        "nothing: a timeout must break it";
    TimedOut: [Waiting] "time reached", "its timeout expired" => Gone,
        "reject, naming the blockers; grant the next waiters";
    Cancelled: [Waiting] "cancel", "" => Gone,
        "reject as cancelled; grant the next waiters";
    CancelledWithAll: [Waiting] "release all", "" => Gone,
        "reject as cancelled; grant the next waiters";
    WaitClosed: [Waiting] "close", "" => Gone,
        "reject as closed";
    Released: [Held] "release", "its requester holds it" => Gone,
        "return true; grant the next waiters";
    ReleasedWithAll: [Held] "release all", "" => Gone,
        "count it; grant the next waiters";
    Downgraded: [Held] "downgrade", "the old mode covers the new one" => same,
        "replace it with a grant in the new mode; grant the next waiters";
    Renewed: [Held] "renew", "" => same,
        "restart the lease";
    LeaseEnded: [Held] "time reached", "its lease expired" => Gone,
        "notify the holder that the lock is lost; grant the next waiters";
    LockClosed: [Held] "close", "" => Gone,
        "nothing: the table is empty";
    NotHeld: [Gone] "release, downgrade or renew", "the grant does not exist, or belongs to another requester" => same,
        "return false, or no grant";
    NotWaiting: [Gone, Held] "cancel", "the wait does not exist, or is already over" => same,
        "return false";
}
