//! The requests to a SQLite file's writer, and the jobs that wait for the writer lock.
//!
//! Invariant: each job gets exactly one response, either from the writer or from
//! [`QueuedJob::refuse`], which means that nothing was done.

use std::sync::Mutex;
use std::time::Instant;

use rusqlite::InterruptHandle;

use super::markers::{Deletion, Selection};
use super::statement::Statement;
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::model::failure::{Explanation, FailureKind};
use crate::model::ids::CoordinationId;
use crate::model::outcome::{Acknowledgement, Decision, Vote};
use crate::model::step::StepAnswer;
use crate::participants::last_resource::{DecideAnswer, DecideCall};
use crate::participants::markers::{Attempt, Marker};
use crate::participants::{EndedCoordination, ExecuteCall, ParticipantError, PrepareCall};
use crate::participants::{StoreReply, barrier};
use crate::protocol::DecisionStatus;
use crate::protocol::token_floor::TokenFloor;

/// A request to the writer.
pub(super) enum Request {
    Job(QueuedJob),
    ReadRow { id: CoordinationId, reply: Reply<DecisionStatus> },
    List(StoreReply<Vec<CoordinationId>>),
    ReadMarkers(Selection, StoreReply<Vec<Marker>>),
    Forget(Vec<CoordinationId>),
    Stop,
}

/// A request that may have to wait for the writer lock.
pub(super) enum Job {
    Prepare {
        call: PrepareCall,
        reply: Reply<Vote>,
    },
    Execute {
        call: ExecuteCall,
        reply: Reply<StepAnswer>,
    },
    Decide {
        call: Box<DecideCall>,
        reply: Reply<DecideAnswer>,
    },
    Forbid {
        id: CoordinationId,
        reply: Reply<DecisionStatus>,
    },
    Deliver {
        id: CoordinationId,
        decision: Decision,
        attempt: Option<Attempt>,
        reply: Reply<Acknowledgement>,
    },
    DeleteMarkers {
        which: Deletion,
        reply: StoreReply<bool>,
    },
    Clear {
        ended: Vec<EndedCoordination>,
        reply: StoreReply<()>,
    },
    RaiseFloor {
        floor: TokenFloor,
        reply: StoreReply<()>,
    },
    LowerTokens {
        floor: TokenFloor,
        reply: StoreReply<()>,
    },
}

impl Job {
    /// The operations of a job that prepares or decides a transaction.
    pub(super) fn work(&self) -> Option<&PrepareCall> {
        match self {
            Self::Prepare { call, .. } => Some(call),
            Self::Decide { call, .. } => Some(&call.work),
            _ => None,
        }
    }
}

/// A job and its deadline.
pub(super) struct QueuedJob {
    pub(super) job: Job,
    pub(super) deadline: Instant,
    /// The statements of [`Job::work`], which the writer parses when it receives the job.
    pub(super) statements: Vec<Statement>,
}

impl QueuedJob {
    /// Whether the job prepares or decides this transaction.
    pub(super) fn prepares(&self, id: &CoordinationId) -> bool {
        self.job.work().is_some_and(|call| call.id() == id)
    }

    /// Responds that the job was not carried out.
    pub(super) fn refuse(self, kind: FailureKind, why: &str) {
        let (reason, why) = (Explanation::new(why, kind), why.to_owned());
        match self.job {
            Job::Prepare { reply, .. } => reply.send(Vote::Abort { reason }),
            Job::Decide { reply, .. } => reply.send(DecideAnswer::Refused { reason }),
            Job::Forbid { reply, .. } => reply.send(DecisionStatus::Unknown),
            Job::Clear { reply, .. }
            | Job::RaiseFloor { reply, .. }
            | Job::LowerTokens { reply, .. } => {
                reply.send(Err(ParticipantError::new(why)));
            }
            Job::DeleteMarkers { reply, .. } => reply.send(Err(ParticipantError::new(why))),
            Job::Execute { reply, .. } => reply.send(barrier::conflicted(reason)),
            Job::Deliver { reply, .. } => reply.send(Acknowledgement::Unknown { message: why }),
        }
    }
}

/// Lets an abort interrupt the statements of a prepare.
pub(super) struct Interrupter {
    id: Mutex<Option<CoordinationId>>,
    handle: InterruptHandle,
}

impl Interrupter {
    pub(super) fn new(handle: InterruptHandle) -> Self {
        Self { id: Mutex::default(), handle }
    }

    /// Holds the mutex during the interrupt, so that the interrupt cannot hit the next transaction.
    pub(super) fn interrupt(&self, id: &CoordinationId) {
        let current = lock(&self.id);
        if current.as_ref() == Some(id) {
            self.handle.interrupt();
        }
    }

    pub(super) fn set(&self, id: Option<CoordinationId>) {
        *lock(&self.id) = id;
    }
}
