//! The port for the archive, which stores the data that a replica does not keep in memory.
//!
//! A replica keeps open coordinations, and everything changed since the last checkpoint, in memory.
//! The archive holds the rest: finished coordinations, suspended workflow runs, decisions, events
//! and stream snapshots. A checkpoint atomically writes [`Changes`] and the remaining state
//! ([`super::Replica::open_state`]). [`super::Replica::settle`] then evicts the changes from
//! memory. A replica without an archive keeps everything in memory.
//!
//! Duties of an adapter:
//! 1. The archive must contain exactly the changes up to its last checkpoint, so that later entries
//!    can be replayed.
//! 2. A failed read returns nothing, and the node must then stop before any response to the applied
//!    entry is sent.

use std::fmt::Debug;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::command::{Coordination, StandingDecision};
use crate::model::ids::{CoordinationId, StoreName, StreamId};
use crate::model::outcome::TransactionState;
use crate::model::stream::{Snapshot, StreamEvent};
use crate::model::time::Timestamp;
use crate::model::workflow::census::{CensusQuery, RunCount};
use crate::model::workflow::queue::QueueLoad;
use crate::model::workflow::run::RunState;

/// A finished coordination, keyed by its end time.
pub type Ended = (Timestamp, CoordinationId);

/// A suspended run, with its wake-up key.
pub type Sleeper = (String, CoordinationId);

/// An inclusive range of wake-up keys.
pub type Owners = [String; 2];

/// A property by which an archive can find workflow runs.
#[derive(Clone, Copy, Debug)]
pub enum RunKey<'a> {
    /// The store name of the workflow.
    Workflow(&'a StoreName),
    /// The name and value of a label.
    Label(&'a str, &'a str),
    /// A state, and optionally the store name of the workflow.
    State(RunState, Option<&'a StoreName>),
}

impl RunKey<'_> {
    /// Whether the run has this key.
    pub(super) fn matches(self, run: &Coordination) -> bool {
        let request = &run.request;
        match self {
            Self::State(state, store) => {
                store.is_none_or(|it| Self::Workflow(it).matches(run))
                    && run.run_state() == Some(state)
            }
            Self::Workflow(store) => request.stores.first() == Some(store),
            Self::Label(name, value) => request.labels().any(|label| label == (name, value)),
        }
    }
}

/// Inactive (finished or suspended) coordinations, decisions and events, as of the last checkpoint.
pub trait Archive: Debug + Send + Sync {
    /// The error of the first failed read, if any. A failed read returns an empty result.
    fn failure(&self) -> Option<&str>;

    /// Looks up an inactive coordination.
    fn coordination(&self, id: &CoordinationId) -> Option<Arc<Coordination>>;

    /// Looks up a decision.
    fn decision(&self, id: &CoordinationId) -> Option<Arc<StandingDecision>>;

    /// Lists coordinations that finished before `before`, by end time, starting after `after`.
    fn ended(&self, after: Option<&Ended>, before: Timestamp, limit: usize) -> Vec<Ended>;

    /// Lists suspended runs in this owner range, in order, starting after `after`.
    fn sleepers(&self, after: Option<&Sleeper>, owners: &Owners, limit: usize) -> Vec<Sleeper>;

    /// Visits inactive coordinations that started no later than `until`, newest first, while
    /// `visit` returns true. With a key, it may skip those that are not runs with that key.
    /// A summary may lack arguments, results and the entries of a history.
    fn visit_latest(
        &self,
        key: Option<RunKey<'_>>,
        until: Option<Timestamp>,
        is_summary: bool,
        visit: &mut dyn FnMut(Arc<Coordination>) -> bool,
    );

    /// Visits inactive coordinations that started after the one with this sequence number.
    fn visit_since(&self, order: u64, visit: &mut dyn FnMut(Arc<Coordination>));

    /// Counts inactive coordinations by state, at a single moment. Omits those in `outdated`, and
    /// the hops of choreographed sagas that are inactive or in `recent`.
    fn count_states(&self, outdated: &[&str], recent: &[&str]) -> Vec<(TransactionState, u64)>;

    /// Counts the inactive runs whose ids `is_current` accepts.
    fn count_runs(
        &self,
        query: &CensusQuery,
        is_current: &dyn Fn(&CoordinationId) -> bool,
    ) -> Vec<RunCount>;

    /// The loads of the suspended queues.
    fn queue_loads(&self) -> Vec<(CoordinationId, QueueLoad)>;

    /// Visits all decisions.
    fn visit_decisions(&self, visit: &mut dyn FnMut(CoordinationId, StandingDecision));

    /// The version of a stream's last event, or 0.
    fn stream_version(&self, stream: &StreamId) -> u64;

    /// Events with `after < position <= through`, in order.
    fn events(&self, after: u64, through: u64, limit: usize) -> Vec<StreamEvent>;

    /// A stream's events from version `from` up to global position `through`, in order.
    fn events_of(
        &self,
        stream: &StreamId,
        from: u64,
        through: u64,
        limit: usize,
    ) -> Vec<StreamEvent>;

    /// The snapshot of a stream.
    fn stream_snapshot(&self, stream: &StreamId) -> Option<Arc<Snapshot>>;

    /// Visits the snapshots of all streams.
    fn visit_stream_snapshots(&self, visit: &mut dyn FnMut(Snapshot));
}

/// An item that is not part of a replica's open state.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Archived {
    /// A finished or suspended coordination.
    Coordination(Arc<Coordination>),
    /// A decision.
    Decision(CoordinationId, Arc<StandingDecision>),
    /// An event.
    Event(Arc<StreamEvent>),
    /// The snapshot of a stream.
    Snapshot(Arc<Snapshot>),
}

/// The changes that the next checkpoint must write. Removals are applied first.
#[derive(Debug, Default)]
pub struct Changes {
    /// Coordinations that were removed, along with their decisions.
    pub removed: Vec<CoordinationId>,
    /// Coordinations that have finished or been suspended.
    pub at_rest: Vec<Arc<Coordination>>,
    /// All open coordinations that are not suspended. The archive may still list some of them as
    /// suspended.
    pub awake: Vec<CoordinationId>,
    /// Decisions.
    pub decisions: Vec<(CoordinationId, Arc<StandingDecision>)>,
    /// Whether all earlier events and snapshots were removed.
    pub has_cleared_events: bool,
    /// Events.
    pub events: Vec<Arc<StreamEvent>>,
    /// The positions of earlier events whose data was erased.
    pub emptied: Vec<u64>,
    /// Stream snapshots, with `None` for a removed one.
    pub snapshots: Vec<(StreamId, Option<Arc<Snapshot>>)>,
}

impl Changes {
    /// Adds an item to be written to the archive.
    pub fn add(&mut self, archived: Archived) {
        match archived {
            Archived::Coordination(coordination) => self.at_rest.push(coordination),
            Archived::Decision(id, decision) => self.decisions.push((id, decision)),
            Archived::Event(event) => self.events.push(event),
            Archived::Snapshot(it) => self.snapshots.push((it.stream.clone(), Some(it))),
        }
    }
}
