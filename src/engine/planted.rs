//! Bugs that the simulation reinjects into the engine, to prove that it detects them.
//!
//! Without debug assertions, [`Bug::is_planted`] is always `false`.

/// A bug that existed in an earlier version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A query returns a request whose begin record the journal may still reject.
    FindsUnrecorded,
    /// A repeated request is acknowledged before the journal has accepted the original.
    AcknowledgesUnrecorded,
    /// A redrive is acknowledged but dropped while a resumed saga is waiting for its locks.
    LosesRedrive,
    /// A replaced process keeps its prepared transactions.
    KeepsPrepared,
    /// An abort is acknowledged before its decision is recorded.
    AcknowledgesAbortEarly,
    /// A repeated request releases the locks that a dead process left behind for the original.
    RepeatReleasesLocks,
    /// A slip turns back because its hop did not start, although another delivery has started it.
    HopTurnsBackEarly,
    /// Calls that were waiting for a record are made although a lock was lost in the meantime.
    CallsAfterLockLoss,
    /// Work is reported as finished before the result of its last step is recorded.
    ReportsEndEarly,
    /// A replaced process starts the operation that is queued behind one that was taken over.
    OvertakesReplaced,
    /// A process keeps a prepare that arrived after its abort, and blocks the new owner forever.
    KeepsLatePrepare,
    /// A service that steps aside frees its locks instead of orphaning them.
    FreesLocksWhenAside,
    /// A service keeps its work and its locks while it lacks a dependency.
    NeverStepsAside,
    /// A round of retention removes an id that a slower one has yet to clear from a store.
    ClearsOutOfTurn,
    /// A transaction finishes before the journal has its follow-ups.
    EndsBeforeFollowUps,
    /// A saga with local hops ends before the bus has their events.
    EndsBeforeEvents,
    /// The slip of a local hop that could not finish does not reach the bus.
    KeepsUnfinishedSlip,
    /// Hops skip a bus that services with other journals share.
    SkipsSharedBus,
}

thread_local! {
    static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

impl Bug {
    /// Injects this bug into the engines that run on the current thread.
    pub fn plant(self) {
        PLANTED.set(Some(self));
    }

    pub(crate) fn is_planted(self) -> bool {
        cfg!(debug_assertions) && PLANTED.get() == Some(self)
    }
}
