//! The commands that every replica executes in the same order, and their results.
//!
//! Invariants: a command contains everything that its effect depends on, so every replica does the
//! same. Answers and effects never cross the network: the proposing process takes them from its own
//! replica.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::arrival::{MoveState, MoveStep};
use super::rules::Rules;
use crate::model::ids::{ClusterId, CoordinationId, InstanceId, StoreName, StreamId};
use crate::model::lock::{
    Deadlock, Grant, LockError, LockId, LockMode, RequesterId, ResourceId, WaitId,
};
use crate::model::outcome::{Decision, TransactionState};
use crate::model::record::Record;
use crate::model::request::CoordinationRequest;
use crate::model::stream::{Projection, Snapshot};
use crate::model::time::Timestamp;
use crate::model::value::Value;

/// An entry of the replicated log: a batch of proposals of several processes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// The time since the leader's previous entry by its monotonic clock; zero for the first entry
    /// of its term. The time of the cluster is the sum of these values, each limited to
    /// [`super::STEP_MAX`]. So a leader that was suspended cannot expire all sessions at once, and
    /// no wall clock counts.
    pub elapsed: Duration,
    /// The leader's wall clock, for people. The cluster's time begins with it.
    pub at: Timestamp,
    /// In the order of their arrival at the leader.
    pub proposals: Vec<Proposal>,
}

/// A batch of commands of one process.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Proposal {
    /// The proposing process. It has at most one proposal under way, and repeats it until it has
    /// applied it itself.
    pub instance: InstanceId,
    /// Grows by one with each proposal of the process. A number that was applied is ignored later.
    pub number: u64,
    /// Executed in this order, each with an answer.
    pub commands: Vec<Command>,
}

/// A command.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case")]
pub enum Command {
    /// Decides an id, unless there is a decision already. Answered with [`Answer::Standing`], or
    /// with [`Answer::No`] for the cluster's identity while a journal is being moved here.
    Decide {
        /// The coordination.
        id: CoordinationId,
        /// Commit or abort.
        decision: Decision,
        /// The votes and answers that led to it.
        evidence: Value,
    },
    /// A heartbeat: the process is alive, and sends the next one within `lease` of the cluster's
    /// time. Otherwise its locks are lost, and its coordinations may be taken over. Opens a session
    /// if there is none. Answered with [`Answer::Done`].
    KeepAlive {
        /// How long the session lasts from now.
        lease: Duration,
    },
    /// The process shuts down: its locks are released, and its coordinations may be taken over.
    Leave,
    /// A record of the process's journal. Answered as the port of the journal defines: with
    /// `Recorded`, `Appended`, `VersionMismatch`, `Exists`, `Decided`, `Deposed` or `NoBegin`.
    Append {
        /// The coordination.
        id: CoordinationId,
        /// The epoch of the process's ownership.
        epoch: u32,
        /// The time of the record.
        at: Timestamp,
        /// The record.
        record: Record,
    },
    /// Takes over every open coordination whose owner has no session and whose stores are all
    /// among these. Answered with [`Answer::Adopted`].
    Adopt {
        /// The stores that the process has.
        stores: Vec<StoreName>,
        /// The process's wall clock. Runs that sleep until then are taken over too: the cluster's
        /// time stands still while no leader writes.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        at: Option<Timestamp>,
    },
    /// Deletes coordinations that ended before `before`, the oldest first, with their decisions.
    /// Answered with [`Answer::Count`].
    Forget {
        /// By the time of their end record.
        before: Timestamp,
        /// The most to delete.
        at_most: u32,
    },
    /// Deletes these coordinations, if they ended before `before`, with their decisions. Answered
    /// with [`Answer::Count`]. Version 0.1.0 cannot read it.
    ForgetThese {
        /// The coordinations.
        ids: Vec<CoordinationId>,
        /// By the time of their end record.
        before: Timestamp,
    },
    /// Requests locks for one requester, all or none. Answered with [`Answer::Granted`],
    /// [`Answer::Refused`] or [`Answer::Waits`]; after the last, an effect has the result.
    Acquire {
        /// The process's number of this wait, not used before.
        wait: WaitId,
        /// The requester.
        requester: RequesterId,
        /// The resources, each with its mode, in the order in which to lock them.
        wanted: Vec<(ResourceId, LockMode)>,
        /// How long to wait; zero not at all, `None` for ever.
        timeout: Option<Duration>,
        /// How long the grants hold without a renewal; `None` while the session lives.
        lease: Option<Duration>,
        /// When the requester began its work; `None` for now.
        working_since: Option<Timestamp>,
        /// Whether it can never be the victim of a deadlock.
        is_protected: bool,
        /// The coordination that needs them, for people.
        coordination: Option<CoordinationId>,
        /// The journal of this coordination: with it, the locks outlive the session. Only if all
        /// members support it, because an older one would free them.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        journal: Option<ClusterId>,
    },
    /// Cancels a waiting request. Answered with [`Answer::Done`]. An effect refuses the request,
    /// unless it has ended.
    GiveUp {
        /// The process's number of the wait.
        wait: WaitId,
    },
    /// Releases a lock. Answered with [`Answer::Yes`], or [`Answer::No`] if this requester does not
    /// hold it.
    Release {
        /// The id of the grant.
        lock_id: LockId,
        /// The requester.
        requester: RequesterId,
    },
    /// Releases all locks of a requester, and cancels its requests. Answered with
    /// [`Answer::Count`].
    ReleaseAll {
        /// The requester.
        requester: RequesterId,
    },
    /// Downgrades a lock to a weaker mode. Answered with [`Answer::Granted`], or [`Answer::No`] if
    /// it is not held.
    Downgrade {
        /// The id of the grant.
        lock_id: LockId,
        /// The requester.
        requester: RequesterId,
        /// The weaker mode.
        mode: LockMode,
    },
    /// Renews the lease of a grant. Answered with [`Answer::Yes`] or [`Answer::No`].
    Renew {
        /// The id of the grant.
        lock_id: LockId,
        /// How long from now.
        lease: Duration,
    },
    /// All later commands are applied by these rules. Only if all members know them, because an
    /// older release cannot read this command. Answered with [`Answer::Done`].
    Upgrade {
        /// The version of the rules.
        rules: Rules,
    },
    /// A change of event streams. Only with [`Rules::EVENTS`].
    Events {
        /// The change.
        change: EventsChange,
    },
    /// A step of moving a journal into the cluster. Only with [`Rules::MOVES`]. Answered with
    /// [`Answer::Moved`].
    Move {
        /// The step.
        step: MoveStep,
    },
}

/// A change of event streams, beside appends.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "snake_case")]
pub enum EventsChange {
    /// Saves a snapshot of a stream. Answered with [`Answer::Yes`], or [`Answer::No`] if the stream
    /// has not reached its version, or has a later one.
    SaveSnapshot {
        /// The snapshot.
        snapshot: Snapshot,
    },
    /// Empties the data and metadata of events. Answered with [`Answer::Count`].
    RemoveData {
        /// Their positions.
        positions: Vec<u64>,
    },
    /// Makes the process the owner of a projection. Answered with [`Answer::Projection`], which is
    /// empty while another live process owns it.
    Claim {
        /// The store.
        store: StoreName,
        /// The time of the change, for people.
        at: Timestamp,
    },
    /// Saves the progress of a projection. Answered with [`Answer::Yes`], or [`Answer::No`] if it
    /// has another owner or another generation.
    Advance {
        /// The projection.
        projection: Projection,
    },
    /// Restarts a projection. Answered with [`Answer::Projection`], which is empty if no process
    /// has ever claimed it.
    Restart {
        /// The store.
        store: StoreName,
        /// Where to begin again; `None` for where it is.
        position: Option<u64>,
        /// The time of the change, for people.
        at: Timestamp,
    },
}

/// A recorded decision.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StandingDecision {
    /// Commit or abort.
    pub decision: Decision,
    /// The votes and answers that led to it.
    pub evidence: Value,
    /// The term of the entry that made it.
    pub term: u64,
    /// The index of that entry.
    pub index: u64,
    /// The cluster's time of that entry.
    pub decided_at: Timestamp,
}

/// The result of one command.
#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
    /// Done.
    Done,
    /// Done: the condition was true.
    Yes,
    /// The condition was false, and nothing has changed.
    No,
    /// A number.
    Count(u64),
    /// The decision on the id: the proposed one, or an earlier one.
    Standing(Arc<StandingDecision>),
    /// The record was stored.
    Recorded,
    /// The begin was stored, with its events.
    Appended {
        /// The position of the last one.
        through: u64,
    },
    /// The begin was not stored, because a stream has another version than it expects.
    VersionMismatch {
        /// The stream.
        stream: StreamId,
        /// The version that the request expects.
        expected: u64,
        /// The version of the stream.
        actual: u64,
    },
    /// There is a coordination with this id already.
    Exists(Arc<Coordination>),
    /// There is a decision on this id already.
    Decided(Decision),
    /// Another process owns the coordination now.
    Deposed,
    /// The record has no begin before it.
    NoBegin,
    /// The coordinations that the process has taken over, with their records, including `Adopted`.
    Adopted(Vec<Arc<Coordination>>),
    /// The projection, if there is one for the process.
    Projection(Option<Box<Projection>>),
    /// The state of a move.
    Moved(MoveState),
    /// The locks are held.
    Granted(Vec<Grant>),
    /// The locks are not held, and the request does not wait.
    Refused(LockError),
    /// The request waits. An effect has the result.
    Waits,
    /// The process has no session: it sent no heartbeat for too long, and lost its locks.
    NoSession,
}

/// A coordination in the replicated state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Coordination {
    /// The request.
    pub request: Arc<CoordinationRequest>,
    /// Its owner.
    pub owner: InstanceId,
    /// The epoch of the owner.
    pub epoch: u32,
    /// Its number in the order of begin records.
    pub order: u64,
    /// Its records, from the begin.
    pub records: Vec<(Timestamp, Record)>,
    /// The position of the last event that its begin appended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub events_through: Option<u64>,
}

impl Coordination {
    /// Its state, if it has ended or sleeps. Only a run without a decision falls asleep.
    pub fn state_at_rest(&self) -> Option<TransactionState> {
        let last = self.records.iter().rev().find_map(|(_, record)| match record {
            Record::End { outcome, .. } => Some(outcome.state),
            _ => None,
        });
        last.or(self.owner.is_asleep().then_some(TransactionState::Preparing))
    }

    /// The time of its first end record.
    pub fn ended_at(&self) -> Option<Timestamp> {
        let is_end = |(_, record): &&(Timestamp, Record)| matches!(record, Record::End { .. });
        self.records.iter().find(is_end).map(|(at, _)| *at)
    }
}

/// A notification for a process, beside the answers.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// A waiting request of a process was granted.
    Granted {
        /// The process.
        instance: InstanceId,
        /// The process's number of the wait.
        wait: WaitId,
        /// The locks that it holds.
        grants: Vec<Grant>,
    },
    /// A waiting request of a process was refused.
    Refused {
        /// The process.
        instance: InstanceId,
        /// The process's number of the wait.
        wait: WaitId,
        /// Why.
        error: LockError,
    },
    /// A lock was lost.
    Lost {
        /// The process.
        instance: InstanceId,
        /// The id of the grant.
        lock_id: LockId,
        /// The former holder.
        requester: RequesterId,
        /// Why.
        reason: String,
    },
    /// A deadlock was found. The next effect refuses its victim.
    Deadlock(Deadlock),
    /// There are new events.
    EventsAppended {
        /// The position of the last one.
        through: u64,
    },
    /// A process counts as dead, or has shut down. Its coordinations may be taken over.
    SessionEnded {
        /// Which.
        instance: InstanceId,
    },
}
