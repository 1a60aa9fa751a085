//! A journal that is moved into the cluster from a file (`journal::moving`): who may write it.
//!
//! Invariants:
//!
//! - A journal arrives only in a cluster that has no identity and no coordinations. The cluster
//!   gets the journal's identity with the last step, and no other one meanwhile. Services need the
//!   identity, so none uses a journal that is incomplete.
//! - Only the mover that began last takes steps, each once and in order. A step of a killed mover
//!   that is applied late therefore changes nothing.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::events::Events;
use super::ledger::{Ledger, LogPoint};
use crate::model::ids::{ClusterId, CoordinationId, StreamId};
use crate::model::record::Record;
use crate::model::stream::{Projection, Snapshot, StreamEvent};
use crate::model::time::Timestamp;

/// How many coordinations one [`MoveChange::Discard`] removes.
const DISCARDED_MAX: u32 = 2_000;

/// Changes of a journal that is being moved, which are applied together.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MoveStep {
    /// The identity of the journal.
    pub journal: ClusterId,
    /// A random number of the process that moves it.
    pub mover: u64,
    /// Grows with each step of the mover. Step 0 begins the move, or takes it over.
    pub number: u64,
    /// Applied in this order.
    pub changes: Vec<MoveChange>,
}

/// A change of a journal that is being moved.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveChange {
    /// The records of a coordination, from its begin. They replace an earlier copy.
    Coordination(Vec<(Timestamp, Record)>),
    /// Removes the copy of a coordination, if there is one.
    Remove(CoordinationId),
    /// The next event, or an earlier one whose data may have been erased.
    Event(Arc<StreamEvent>),
    /// The snapshot of a stream; `None` if it has none any more.
    Snapshot(StreamId, Option<Arc<Snapshot>>),
    /// How far the copy is.
    Copied(Copied),
    /// The journal begins here.
    Finish {
        /// How far the stores have applied the events.
        projections: Vec<Projection>,
        /// The next event comes behind this position.
        last_event: u64,
    },
    /// Removes a portion of what has arrived. The move ends with the last one.
    Discard,
}

/// Up to where the old journal was copied in its own order. What has changed since then is listed
/// beside it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copied {
    /// The number of the last row of a coordination.
    pub row: i64,
    /// The position of the last event.
    pub event: u64,
}

/// The state of a move after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveState {
    /// The journal is being copied.
    Arriving(Copied),
    /// The copy is being removed.
    Discarding,
    /// No journal is being moved here.
    Empty,
    /// The journal is here.
    Arrived,
    /// Refused: the cluster has a journal of its own.
    InUse,
    /// Refused: another journal is being moved here.
    OtherJournal,
    /// Refused: another process has taken the move over.
    OtherMover,
}

/// A move that has begun and not ended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Arrival {
    journal: ClusterId,
    mover: u64,
    /// The number of the mover's last step.
    number: u64,
    state: MoveState,
}

#[cfg(test)]
impl Arrival {
    pub(super) fn is_discarding(&self) -> bool {
        self.state == MoveState::Discarding
    }
}

/// The parts of the replicated state that a move changes.
pub(super) struct Destination<'a> {
    pub(super) arrival: &'a mut Option<Arrival>,
    pub(super) ledger: &'a mut Ledger,
    pub(super) events: &'a mut Events,
    pub(super) point: LogPoint,
}

impl Destination<'_> {
    pub(super) fn take(&mut self, step: &MoveStep) -> MoveState {
        let MoveStep { journal, mover, number, changes } = step;
        if let Some(identity) = self.ledger.identity() {
            let is_same = identity.evidence.as_text() == Some(journal.as_str());
            return if is_same { MoveState::Arrived } else { MoveState::InUse };
        }
        let arrival = match self.arrival.take() {
            Some(arrival) => arrival,
            None if self.ledger.last_order() > 0 => return MoveState::InUse,
            None if *number > 0 => return MoveState::Empty,
            None => {
                let state = MoveState::Arriving(Copied::default());
                Arrival { journal: journal.clone(), mover: *mover, number: 0, state }
            }
        };
        let arrival = self.arrival.insert(arrival);
        if arrival.journal != *journal {
            return MoveState::OtherJournal;
        }
        match (arrival.mover == *mover, *number) {
            (false, 0) => (arrival.mover, arrival.number) = (*mover, 0),
            (false, _) => return MoveState::OtherMover,
            (true, _) => {}
        }
        if *number <= arrival.number {
            return arrival.state;
        }
        let mut arrival = Arrival { number: *number, ..arrival.clone() };
        for change in changes {
            arrival.state = self.apply(&arrival, change);
        }
        let state = arrival.state;
        let goes_on = matches!(state, MoveState::Arriving(_) | MoveState::Discarding);
        *self.arrival = goes_on.then_some(arrival);
        state
    }

    fn apply(&mut self, arrival: &Arrival, change: &MoveChange) -> MoveState {
        let (point, index) = (self.point, self.point.position.index);
        match (arrival.state, change) {
            (MoveState::Arriving(_) | MoveState::Discarding, MoveChange::Discard) => {
                return self.discard();
            }
            (MoveState::Arriving(_), MoveChange::Coordination(records)) => {
                self.ledger.put_moved(point, records);
            }
            (MoveState::Arriving(_), MoveChange::Remove(id)) => self.ledger.remove_moved(point, id),
            (MoveState::Arriving(_), MoveChange::Event(event)) => {
                self.events.put_moved(index, event);
            }
            (MoveState::Arriving(_), MoveChange::Snapshot(stream, snapshot)) => {
                self.events.put_snapshot(index, stream, snapshot.clone());
            }
            (MoveState::Arriving(_), MoveChange::Copied(copied)) => {
                return MoveState::Arriving(*copied);
            }
            (MoveState::Arriving(_), MoveChange::Finish { projections, last_event }) => {
                self.events.go_on_behind(*last_event, projections);
                self.ledger.take_identity(point, &arrival.journal);
                return MoveState::Arrived;
            }
            // A copy that lacks a part must never begin.
            _ => {}
        }
        arrival.state
    }

    fn discard(&mut self) -> MoveState {
        self.events.clear(self.point.position.index);
        let is_empty = self.ledger.discard_moved(self.point, DISCARDED_MAX);
        if is_empty { MoveState::Empty } else { MoveState::Discarding }
    }
}
