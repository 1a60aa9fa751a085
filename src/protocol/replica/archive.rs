//! The port of the archive: what a replica does not keep in memory.
//!
//! A replica keeps in memory what is open, and what has changed since the last checkpoint. The rest
//! is in its archive: finished coordinations, runs that sleep, decisions, events and their
//! snapshots. A checkpoint writes [`Changes`] and the state without them
//! ([`super::Replica::open_state`]) together. [`super::Replica::settle`] then removes them from
//! memory. A replica without an archive keeps everything in memory.
//!
//! Duties of an adapter:
//! 1. The archive has exactly the changes up to its last checkpoint, so that the entries behind it
//!    can be applied again.
//! 2. A read that fails returns nothing, and the node must stop before anybody hears the answers to
//!    the entry that was applied.

use std::fmt::Debug;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::command::{Coordination, StandingDecision};
use crate::model::ids::{CoordinationId, StreamId};
use crate::model::outcome::TransactionState;
use crate::model::stream::{Snapshot, StreamEvent};
use crate::model::time::Timestamp;

/// A finished coordination by the time of its end.
pub type Ended = (Timestamp, CoordinationId);

/// A run that sleeps, by its owner.
pub type Sleeper = (String, CoordinationId);

/// The first and the last of some owners.
pub type Owners = [String; 2];

/// Coordinations at rest, which have ended or sleep, decisions and events, as of the last
/// checkpoint.
pub trait Archive: Debug + Send + Sync {
    /// A coordination at rest.
    fn coordination(&self, id: &CoordinationId) -> Option<Arc<Coordination>>;

    /// A decision.
    fn decision(&self, id: &CoordinationId) -> Option<Arc<StandingDecision>>;

    /// Coordinations that ended before `before`, in the order of their ends, behind `after`.
    fn ended(&self, after: Option<&Ended>, before: Timestamp, limit: usize) -> Vec<Ended>;

    /// Runs that sleep with these owners, in their order, behind `after`.
    fn sleepers(&self, after: Option<&Sleeper>, owners: &Owners, limit: usize) -> Vec<Sleeper>;

    /// Visits coordinations at rest that began until then, the latest first, as long as `visit`
    /// returns true.
    fn visit_latest(
        &self,
        until: Option<Timestamp>,
        visit: &mut dyn FnMut(Arc<Coordination>) -> bool,
    );

    /// Visits coordinations at rest that began after the one with this number.
    fn visit_since(&self, order: u64, visit: &mut dyn FnMut(Arc<Coordination>));

    /// How many coordinations at rest are in each state.
    fn count_states(&self) -> Vec<(TransactionState, u64)>;

    /// Visits all decisions.
    fn visit_decisions(&self, visit: &mut dyn FnMut(CoordinationId, StandingDecision));

    /// The version of a stream's last event, or 0.
    fn stream_version(&self, stream: &StreamId) -> u64;

    /// Events with `after < position <= through`, in order.
    fn events(&self, after: u64, through: u64, limit: usize) -> Vec<StreamEvent>;

    /// Events of a stream from a version on, up to this position, in order.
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

/// One thing that the open state of a replica lacks.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Archived {
    /// A coordination that has ended or sleeps.
    Coordination(Arc<Coordination>),
    /// A decision.
    Decision(CoordinationId, Arc<StandingDecision>),
    /// An event.
    Event(Arc<StreamEvent>),
    /// The snapshot of a stream.
    Snapshot(Arc<Snapshot>),
}

/// What a checkpoint has to write: the changes since the last one. Removals come first.
#[derive(Debug, Default)]
pub struct Changes {
    /// Coordinations that were removed with their decisions.
    pub removed: Vec<CoordinationId>,
    /// Coordinations that have ended, or fallen asleep.
    pub at_rest: Vec<Arc<Coordination>>,
    /// All open coordinations that do not sleep. The archive may have some of them as sleepers.
    pub awake: Vec<CoordinationId>,
    /// Decisions.
    pub decisions: Vec<(CoordinationId, Arc<StandingDecision>)>,
    /// Whether all earlier events and snapshots were removed.
    pub has_cleared_events: bool,
    /// Events.
    pub events: Vec<Arc<StreamEvent>>,
    /// The positions of earlier events that have lost their data.
    pub emptied: Vec<u64>,
    /// Snapshots of streams; `None` for a removed one.
    pub snapshots: Vec<(StreamId, Option<Arc<Snapshot>>)>,
}

impl Changes {
    /// Adds something that the archive is to have.
    pub fn add(&mut self, archived: Archived) {
        match archived {
            Archived::Coordination(coordination) => self.at_rest.push(coordination),
            Archived::Decision(id, decision) => self.decisions.push((id, decision)),
            Archived::Event(event) => self.events.push(event),
            Archived::Snapshot(it) => self.snapshots.push((it.stream.clone(), Some(it))),
        }
    }
}
