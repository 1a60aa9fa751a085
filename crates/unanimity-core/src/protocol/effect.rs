//! Effects: the actions that a state machine requests and the engine executes.
//!
//! The `mod.rs` in this directory defines the order in which they may become visible.

use std::sync::Arc;
use std::time::Duration;

use crate::model::event::CoordinationEvent;
use crate::model::named_enum;
use crate::model::outcome::{Decision, Outcome};
use crate::model::record::{Durability, Record};
use crate::model::step::{StepResults, Work};

use super::key_order::OrderingKey;
use super::lock_plan::PlannedLock;
use super::workflow::RunEffect;

/// An action that a machine requests.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Write this record. Subsequent effects wait until it has the required durability.
    Record {
        /// The record to write.
        record: Record,
        /// How durable the record must be before the next effect runs.
        durability: Durability,
    },
    /// Acquire these locks, all or none.
    Acquire {
        /// The locks to acquire.
        locks: Arc<[PlannedLock]>,
        /// How long to wait. `None` means wait indefinitely and never be chosen as a deadlock
        /// victim, because a prepared or decided coordination cannot be rolled back.
        timeout: Option<Duration>,
    },
    /// Release the locks, or cancel the pending request for them.
    Release,
    /// Propose this decision to the consensus service, or to the last resource if
    /// [`super::Machine::last_resource`] returns one. The last resource then either commits
    /// together with its decision row, or ensures that the row can never be written.
    Propose {
        /// Commit or abort.
        decision: Decision,
    },
    /// Read the decision from the consensus service, or from the last resource.
    ReadDecision,
    /// Copy the decision of a coordination with a last resource to the consensus service. Nothing
    /// depends on the copy, and there is no response.
    CopyDecision(Decision),
    /// Begin the request's follow-ups. Subsequent effects wait until the journal has them all.
    FollowUp,
    /// Call a store.
    Call {
        /// The index of the store in the request.
        participant: usize,
        /// The method to call.
        call: TwoPhaseCall,
        /// The call's timeout.
        timeout: Duration,
    },
    /// Call a participant to execute or compensate one operation.
    Execute {
        /// The index of the operation in the request.
        step: usize,
        /// Whether to execute or compensate it.
        work: Work,
        /// The attempt number, starting at 1.
        attempt: u32,
        /// The results of earlier operations with their indexes, in order of completion.
        context: StepResults,
        /// The call's timeout.
        timeout: Duration,
    },
    /// Cancel a running attempt because its coordination is aborting. The attempt's response still
    /// arrives.
    Cancel {
        /// The index of the operation in the request.
        step: usize,
    },
    /// Send the routing slip of a choreographed saga with this attempt number. A new number makes
    /// it a new message, which processes that have completed their step forward immediately.
    SendSlip {
        /// Increases with each slip.
        attempt: u32,
    },
    /// Deliver [`super::Input::Projected`] for each of the request's stores once that store has
    /// applied the events in the begin record.
    AwaitProjections,
    /// Join the queues for these keys, behind all previously accepted coordinations. The driver
    /// appends a ticket to each queue ([`super::key_order::KeyQueues`]) and delivers
    /// [`super::Input::TurnCame`] when a ticket reaches the front. A machine's tickets are removed
    /// when it is dropped.
    EnterTurns {
        /// The keys. Inputs and [`Effect::LeaveTurn`] refer to them by index.
        turns: Arc<[OrderingKey]>,
    },
    /// Leave a key's queue because the operations on that key are done. The driver delivers
    /// [`super::Input::TurnCame`] to the coordination that is now at the front.
    LeaveTurn {
        /// The index in [`Effect::EnterTurns`].
        turn: usize,
    },
    /// An effect of a workflow run.
    Run(RunEffect),
    /// Respond to the caller. Deliveries may continue afterwards.
    Answer(Outcome),
    /// Publish an event. Nothing waits for it.
    Publish(CoordinationEvent),
    /// Alert an operator that a store contradicted the decision, or that a step has run out of
    /// attempts.
    Alert {
        /// What happened, and what to do.
        message: String,
    },
    /// Respond to all callers that are waiting for completion.
    Finish(Outcome),
    /// Drop the machine: it needs no further input.
    Close,
}

named_enum! {
    /// A method of a store in two-phase commit.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum TwoPhaseCall {
        /// Prepare to commit.
        Prepare = "prepare",
        /// Commit.
        Commit = "commit",
        /// Roll back.
        Abort = "abort",
    }
}
