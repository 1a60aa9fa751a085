//! The write rules for a journal that is being moved into the cluster from a file
//! (`journal::moving`).
//!
//! Invariants:
//!
//! - A journal can be moved only into a cluster that has no identity and no coordinations. The
//!   cluster takes the journal's identity in the last step, and cannot take another one during the
//!   move. Services require the identity, so none can use an incomplete journal.
//! - Only the most recently started mover may apply steps, each once and in order. A delayed step
//!   from a killed mover therefore has no effect.
//!
//! The id arrives with the last command, and no service starts before it. Only the move that began
//! last is obeyed, so a late command from a killed one changes nothing.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::events::Events;
use super::ledger::{Ledger, LogPoint};
use crate::model::ids::{ClusterId, CoordinationId, StreamId};
use crate::model::record::Record;
use crate::model::stream::{Projection, Snapshot, StreamEvent};
use crate::model::time::Timestamp;

/// The maximum number of coordinations that one [`MoveChange::Discard`] removes.
const DISCARDED_MAX: u32 = 2_000;

/// A batch of changes to a journal that is being moved, applied atomically.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MoveStep {
    /// The identity of the journal.
    pub journal: ClusterId,
    /// A random number that identifies the process performing the move.
    pub mover: u64,
    /// Increases with each of the mover's steps. Step 0 starts the move or takes it over.
    pub number: u64,
    /// The changes, applied in order.
    pub changes: Vec<MoveChange>,
}

/// A change to a journal that is being moved.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveChange {
    /// A coordination's records, starting with its begin record. They replace any earlier copy.
    Coordination(Vec<(Timestamp, Record)>),
    /// Removes the copy of a coordination, if any.
    Remove(CoordinationId),
    /// The next event, or an earlier one whose data may have been erased.
    Event(Arc<StreamEvent>),
    /// A stream's snapshot, or `None` if it no longer has one.
    Snapshot(StreamId, Option<Arc<Snapshot>>),
    /// The progress of the copy.
    Copied(Copied),
    /// Completes the move and activates the journal in this cluster.
    Finish {
        /// Each store's progress in applying the events.
        projections: Vec<Projection>,
        /// New events are appended after this position.
        last_event: u64,
    },
    /// Removes one batch of the copied data. The move ends with the last batch.
    Discard,
}

/// How far the old journal has been copied, in its own order. Later changes to copied data are
/// tracked separately.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copied {
    /// The row number of the last copied coordination.
    pub row: i64,
    /// The position of the last copied event.
    pub event: u64,
}

/// The state of a move after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveState {
    /// The journal is being copied.
    Arriving(Copied),
    /// The copy is being removed.
    Discarding,
    /// No move is in progress.
    Empty,
    /// The move is complete.
    Arrived,
    /// Rejected: the cluster already has a journal.
    InUse,
    /// Rejected: another journal is being moved here.
    OtherJournal,
    /// Rejected: another process has taken over the move.
    OtherMover,
}

/// A move in progress.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Arrival {
    journal: ClusterId,
    mover: u64,
    /// The number of the mover's last step.
    number: u64,
    state: MoveState,
}

#[cfg(any(test, debug_assertions))]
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
        let continues = matches!(state, MoveState::Arriving(_) | MoveState::Discarding);
        *self.arrival = continues.then_some(arrival);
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
                self.events.continue_after(*last_event, projections);
                self.ledger.take_identity(point, &arrival.journal);
                return MoveState::Arrived;
            }
            // An incomplete copy must never be activated.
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
