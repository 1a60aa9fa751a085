//! The commands that every replica executes in the same order, and their results.
//!
//! Invariants: a command contains everything that its effect depends on, so all replicas behave
//! identically. Responses and effects never cross the network: the proposing process reads them
//! from its own replica.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::arrival::{MoveState, MoveStep};
use super::rules::Rules;
use crate::model::ids::{ClusterId, CoordinationId, InstanceId, StoreName, StreamId};
use crate::model::lock::{
    Deadlock, Grant, LockError, LockId, LockMode, Owner, RequesterId, ResourceId, WaitId,
};
use crate::model::outcome::{Decision, TransactionState};
use crate::model::record::Record;
use crate::model::request::CoordinationRequest;
use crate::model::stream::{Projection, Snapshot};
use crate::model::time::Timestamp;
use crate::model::value::Value;

/// An entry in the replicated log: a batch of proposals from several processes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// The time since the leader's previous entry, by its monotonic clock, or zero for the first
    /// entry of its term. Cluster time is the sum of these values, each capped at
    /// [`super::STEP_MAX`]. A leader that was suspended therefore cannot expire all sessions at the
    /// same time, and wall clocks have no influence.
    pub elapsed: Duration,
    /// The leader's wall clock. Cluster time starts at it, as do the counters of a restored state.
    pub at: Timestamp,
    /// The proposals, in order of arrival at the leader.
    pub proposals: Vec<Proposal>,
}

/// A batch of commands from one process.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Proposal {
    /// The proposing process. It has at most one proposal in flight, and resends it until its own
    /// replica has applied it.
    pub instance: InstanceId,
    /// Increases by one with each of the process's proposals. A number that was already applied is
    /// ignored.
    pub number: u64,
    /// The commands, executed in order. Each produces a response.
    pub commands: Vec<Command>,
}

/// A command.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case")]
pub enum Command {
    /// Records a decision for an id, unless one already exists. Returns [`Answer::Standing`], or
    /// [`Answer::No`] for the cluster's identity while a journal is being moved here.
    Decide {
        /// The coordination.
        id: CoordinationId,
        /// Commit or abort.
        decision: Decision,
        /// The votes and responses that led to the decision.
        evidence: Value,
    },
    /// A heartbeat. The process must send the next one within `lease` of cluster time, or it loses
    /// its locks and its coordinations may be taken over. Opens a session if there is none. Returns
    /// [`Answer::Done`].
    KeepAlive {
        /// How long the session lasts, counting from now.
        lease: Duration,
    },
    /// The process is shutting down. Its locks are released, and its coordinations may be taken
    /// over.
    Leave,
    /// The process has closed its journal, but keeps its session and its other locks. Its
    /// coordinations and projections may be taken over, and the locks of those coordinations are
    /// left behind. Requires [`Rules::RETIREMENT`].
    Retire {
        /// The journal's identity.
        journal: ClusterId,
    },
    /// The process has closed one of its journals, and none of the others has these stores. Their
    /// projections may be taken over. Requires [`Rules::RETIREMENT`].
    RetireStores {
        /// The stores.
        stores: Vec<StoreName>,
    },
    /// Leaves behind a coordination's lock, because the engine that took it has shut down. Requires
    /// [`Rules::RETIREMENT`].
    RetireLock {
        /// The id of the grant.
        lock_id: LockId,
    },
    /// Sets or removes the record of a service, which lasts no longer than the session. Requires
    /// [`Rules::LOCK_BLOCKS`].
    Service {
        /// Tells the journals of one process apart.
        journal: String,
        /// The record, as JSON.
        record: Option<String>,
    },
    /// Appends a record to the process's journal. As the journal port defines, returns `Recorded`,
    /// `Appended`, `VersionMismatch`, `Exists`, `Decided`, `Deposed` or `NoBegin`.
    Append {
        /// The coordination.
        id: CoordinationId,
        /// The process's ownership epoch.
        epoch: u32,
        /// The time of the record.
        at: Timestamp,
        /// The record.
        record: Record,
        /// The time of the begin record, if the process drives the coordination.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        begun_at: Option<Timestamp>,
    },
    /// Takes over every open coordination whose owner has no session and whose stores are all in
    /// `stores`. Returns [`Answer::Adopted`].
    Adopt {
        /// The stores that the process has.
        stores: Vec<StoreName>,
        /// The process's wall clock. Suspended runs that are due by this time are adopted too.
        /// Cluster time is unsuitable, because it stands still while no leader is writing.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        at: Option<Timestamp>,
    },
    /// Deletes coordinations that finished before `before`, oldest first, along with their
    /// decisions. Returns [`Answer::Count`].
    Forget {
        /// Compared with the time of the end record.
        before: Timestamp,
        /// The maximum number to delete.
        at_most: u32,
    },
    /// Deletes these coordinations and their decisions, if they finished before `before`. Returns
    /// [`Answer::Count`].
    ForgetThese {
        /// The coordinations.
        ids: Vec<CoordinationId>,
        /// Compared with the time of the end record.
        before: Timestamp,
    },
    /// Deletes decisions whose coordinations were in a journal outside the cluster. Returns
    /// [`Answer::Count`]. Requires [`Rules::RETENTION`].
    ForgetDecisions {
        /// Each id, with the `begin` that the decision's evidence must have.
        decisions: Vec<(CoordinationId, String)>,
    },
    /// Replaces one of the notes of retention, or deletes it if the text is empty. Returns
    /// [`Answer::Done`]. Requires [`Rules::RETENTION`].
    Note {
        /// The note's key.
        key: String,
        /// Its new text.
        text: String,
    },
    /// Changes the notices that processes leave for each other. Returns [`Answer::Done`].
    Notices {
        /// The keys to write, with their values.
        put: Vec<(String, String)>,
        /// The keys to delete.
        delete: Vec<String>,
    },
    /// Requests locks for one requester, all or none. Returns [`Answer::Granted`],
    /// [`Answer::Refused`] or [`Answer::Waits`]. In the last case, the result arrives as an effect.
    Acquire {
        /// The id of this wait, which the process must not have used before.
        wait: WaitId,
        /// The requester.
        requester: RequesterId,
        /// The resources and their modes, in locking order.
        wanted: Vec<(ResourceId, LockMode)>,
        /// How long to wait. Zero means do not wait, and `None` means wait indefinitely.
        timeout: Option<Duration>,
        /// How long the grants last without renewal. `None` means for the lifetime of the session.
        lease: Option<Duration>,
        /// When the requester started its work, or `None` for now.
        working_since: Option<Timestamp>,
        /// Whether the requester is exempt from being a deadlock victim.
        is_protected: bool,
        /// The coordination that needs the locks, for display.
        coordination: Option<CoordinationId>,
        /// The coordination's journal. If set, the locks outlive the session. Set only if all
        /// members support this, because an older member would release the locks.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        journal: Option<ClusterId>,
        /// Who is behind the requester's name. Ignored until all members support it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        owner: Option<Owner>,
    },
    /// Cancels a waiting request. Returns [`Answer::Done`]. If the request is still waiting, an
    /// effect rejects it.
    GiveUp {
        /// The process's id for the wait.
        wait: WaitId,
    },
    /// Releases a lock. Returns [`Answer::Yes`], or [`Answer::No`] if this requester does not hold
    /// it.
    Release {
        /// The id of the grant.
        lock_id: LockId,
        /// The requester.
        requester: RequesterId,
    },
    /// Releases all of a requester's locks and cancels its requests. Returns [`Answer::Count`].
    ReleaseAll {
        /// The requester.
        requester: RequesterId,
    },
    /// Downgrades a lock to a weaker mode. Returns [`Answer::Granted`], or [`Answer::No`] if the
    /// lock is not held.
    Downgrade {
        /// The id of the grant.
        lock_id: LockId,
        /// The requester.
        requester: RequesterId,
        /// The weaker mode.
        mode: LockMode,
    },
    /// Renews a grant's lease. Returns [`Answer::Yes`] or [`Answer::No`].
    Renew {
        /// The id of the grant.
        lock_id: LockId,
        /// The new lease, counting from now.
        lease: Duration,
    },
    /// Applies all later commands under this version of the rules. Returns [`Answer::Done`].
    Upgrade {
        /// The version of the rules.
        rules: Rules,
    },
    /// A change to event streams. Requires [`Rules::EVENTS`].
    Events {
        /// The change.
        change: EventsChange,
    },
    /// One step of moving a journal into the cluster. Requires [`Rules::MOVES`]. Returns
    /// [`Answer::Moved`].
    Move {
        /// The step.
        step: MoveStep,
    },
}

/// A change to event streams other than an append.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "snake_case")]
pub enum EventsChange {
    /// Saves a stream's snapshot. Returns [`Answer::Yes`], or [`Answer::No`] if the stream has not
    /// reached that version or already has a later snapshot.
    SaveSnapshot {
        /// The snapshot.
        snapshot: Snapshot,
    },
    /// Erases the data and metadata of events. Returns [`Answer::Count`].
    RemoveData {
        /// The global positions of the events.
        positions: Vec<u64>,
    },
    /// Makes the process the owner of a projection. Returns [`Answer::Projection`], which is empty
    /// if another live process owns it.
    Claim {
        /// The store.
        store: StoreName,
        /// The time of the change, for display.
        at: Timestamp,
    },
    /// Saves a projection's progress. Returns [`Answer::Yes`], or [`Answer::No`] if its owner or
    /// generation has changed.
    Advance {
        /// The projection.
        projection: Projection,
    },
    /// Restarts a projection. Returns [`Answer::Projection`], which is empty if no process has ever
    /// claimed it.
    Restart {
        /// The store.
        store: StoreName,
        /// The position to restart from, or `None` for the current position.
        position: Option<u64>,
        /// The time of the change, for display.
        at: Timestamp,
    },
}

/// A recorded decision.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StandingDecision {
    /// Commit or abort.
    pub decision: Decision,
    /// The votes and responses that led to the decision.
    pub evidence: Value,
    /// The term of the entry that made the decision.
    pub term: u64,
    /// The index of that entry.
    pub index: u64,
    /// The cluster time of that entry.
    pub decided_at: Timestamp,
}

/// The result of one command.
#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
    /// The command was executed.
    Done,
    /// The condition held, and the command was executed.
    Yes,
    /// The condition did not hold, and nothing changed.
    No,
    /// A count.
    Count(u64),
    /// The decision for the id: either the proposed one or an earlier one.
    Standing(Arc<StandingDecision>),
    /// The record was stored.
    Recorded,
    /// The begin record and its events were stored.
    Appended {
        /// The position of the last event.
        through: u64,
    },
    /// The begin record was rejected because a stream does not have the expected version.
    VersionMismatch {
        /// The stream.
        stream: StreamId,
        /// The expected version.
        expected: u64,
        /// The actual version.
        actual: u64,
    },
    /// A coordination with this id already exists.
    Exists(Arc<Coordination>),
    /// A decision for this id already exists.
    Decided(Decision),
    /// Another process now owns the coordination.
    Deposed,
    /// A workflow run has a message that its owner has not read.
    Outdated,
    /// A message was rejected, because its run has finished or is about to.
    Closed,
    /// The coordination has no begin record.
    NoBegin,
    /// The coordinations that the process has taken over, with their records, including `Adopted`.
    Adopted(Vec<Arc<Coordination>>),
    /// The projection, if it is available to the process.
    Projection(Option<Box<Projection>>),
    /// The state of a move.
    Moved(MoveState),
    /// The locks were granted.
    Granted(Vec<Grant>),
    /// The locks were not granted, and the request was not queued.
    Refused(LockError),
    /// The request is queued. Its result arrives later as an effect.
    Waits,
    /// The process has no session: it missed its heartbeats and lost its locks.
    NoSession,
}

/// A coordination in the replicated state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Coordination {
    /// The request.
    pub request: Arc<CoordinationRequest>,
    /// The owning process.
    pub owner: InstanceId,
    /// The owner's epoch.
    pub epoch: u32,
    /// The sequence number of its begin record.
    pub order: u64,
    /// The records, starting with the begin record.
    pub records: Vec<(Timestamp, Record)>,
    /// The position of the last event that the begin record appended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub events_through: Option<u64>,
}

impl Coordination {
    /// The state, if the coordination is finished or suspended. Only undecided runs are suspended.
    pub fn inactive_state(&self) -> Option<TransactionState> {
        let last = self.records.iter().rev().find_map(|(_, record)| match record {
            Record::End { outcome, .. } => Some(outcome.state),
            _ => None,
        });
        last.or(self.owner.is_asleep().then_some(TransactionState::Preparing))
    }

    /// The time of the first end record.
    pub fn ended_at(&self) -> Option<Timestamp> {
        let is_end = |(_, record): &&(Timestamp, Record)| matches!(record, Record::End { .. });
        // A workflow run may have very many records, and none of its own follows its end.
        let recent = self.records.iter().rev().take_while(|(_, record)| !record.is_of_run());
        recent.filter(is_end).last().map(|(at, _)| *at)
    }
}

/// An asynchronous notification for a process, separate from command responses.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// A process's waiting request was granted.
    Granted {
        /// The process.
        instance: InstanceId,
        /// The process's id for the wait.
        wait: WaitId,
        /// The granted locks.
        grants: Vec<Grant>,
    },
    /// A process's waiting request was rejected.
    Refused {
        /// The process.
        instance: InstanceId,
        /// The process's id for the wait.
        wait: WaitId,
        /// The cause.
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
        /// Why the lock was lost.
        reason: String,
    },
    /// A deadlock was detected. The next effect rejects its victim.
    Deadlock(Deadlock),
    /// New events were appended.
    EventsAppended {
        /// The position of the last event.
        through: u64,
    },
    /// A process has advanced, parked or restarted a projection.
    ProjectionChanged {
        /// That process.
        by: InstanceId,
        /// Whether it has restarted the projection.
        is_restarted: bool,
    },
    /// A workflow run has published a value.
    Published(CoordinationId),
    /// A workflow run has a new message.
    MessageArrived {
        /// The run.
        run: CoordinationId,
        /// The number of its messages.
        messages: u64,
        /// Its owner.
        owner: InstanceId,
    },
    /// A process has closed its journal. Its coordinations may be taken over.
    Retired,
    /// A process is considered dead or has shut down. Its coordinations may be taken over.
    SessionEnded {
        /// The process.
        instance: InstanceId,
    },
}

crate::model::decode::decoders!(Entry, Proposal);
