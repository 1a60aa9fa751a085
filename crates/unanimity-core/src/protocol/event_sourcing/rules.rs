//! The transition table for event sourcing. The journal checks stream versions, and the engine runs
//! the projections.
//!
//! Invariant: a rule is applied only in one of its `from` states.

use crate::protocol::table::{machine_rules, states, transitions};

states! {
    /// The state of the machine.
    pub enum State {
        /// Created, but not started.
        New,
        /// The begin record appends the events, and the machine is waiting for its stores.
        Projecting,
        /// Finished.
        Ended,
    }
}

machine_rules!(EventSourcing);

transitions! {
    Begin: [New] "Started", "" => Projecting,
        "record BEGIN (forced), which appends the events and is the decision to commit; \
         publish; respond now if the consistency is eventual; await the projections";
    VersionRefused: [Projecting] "VersionRefused", "the journal rejected BEGIN" => Ended,
        "finish as aborted; nothing is recorded, because nothing was appended";
    Resume: [New] "Resumed", "" => Projecting,
        "await the projections";
    Projected: [Projecting] "Projected", "other stores are pending" => same,
        "respond as committed if the projections of all pending stores are parked";
    AllProjected: [Projecting] "Projected", "the last store" => Ended,
        "record END (lazy); publish; finish as committed";
    AnswerDue: [Projecting] "TimeReached", "the caller's deadline passed" => same,
        "respond as committed, listing the stores that have not applied the events yet";
    ProjectionParked: [Projecting] "ProjectionParked", "a projection needs an operator" => same,
        "respond as committed once all other stores have applied the events";
    ResolvedCommit: [Projecting] "Resolved", "commit" => Ended,
        "record END (forced); publish; finish as committed, without waiting for the other stores";
    AbortTooLate: [New, Projecting, Ended] "AbortRequested", "" => same,
        "nothing: appended events are permanent";
    Ignored: [New, Projecting, Ended] "any", "late, duplicate, or irrelevant" => same,
        "nothing";
}
