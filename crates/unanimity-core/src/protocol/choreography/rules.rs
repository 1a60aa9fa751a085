//! The transition table of a choreographed saga, in the process that started it. Each step is a
//! separate coordination in the process that runs it.
//!
//! Invariant: a rule is applied only in one of its `from` states.

use crate::protocol::table::{machine_rules, states, transitions};

states! {
    /// The state of the machine.
    pub enum State {
        /// Created, but not started.
        New,
        /// The slip is travelling between stores, forward or backward.
        Routing,
        /// The outcome is recorded.
        Ended,
    }
}

machine_rules!(Choreography);

transitions! {
    Begin: [New] "Started", "" => Routing,
        "record BEGIN (forced); publish; send the slip";
    Resume: [New] "Resumed", "" => Routing,
        "resend the slip: a process that completed its step finds the result in its journal";
    SendAgain: [Routing] "TimeReached", "no outcome has arrived for a long time" => same,
        "resend the slip: a message can be lost when the process that received it dies";
    RouteCompleted: [Routing] "RouteEnded", "the last operation is done" => Ended,
        "record DECISION commit and END (forced); publish; finish as committed";
    RouteUndone: [Routing] "RouteEnded", "one failed, and all earlier ones are undone" => Ended,
        "record DECISION abort and END (forced); publish; finish as aborted";
    AnswerDue: [Routing] "TimeReached", "the caller's deadline passed" => same,
        "respond with an unknown outcome; the saga continues";
    AbortTooLate: [New, Routing, Ended] "AbortRequested", "" => same,
        "nothing: the slip is already in flight";
    Ignored: [New, Routing, Ended] "any", "late, duplicate, or irrelevant" => same,
        "nothing";
}
