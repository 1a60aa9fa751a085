//! The cluster destination of a move (`journal::moving`).
//!
//! The data is sent through the replicated log in steps, following the rules in `protocol/replica`,
//! so it reaches a majority of the nodes like any other record. Invariants: the copy position is
//! written after the data that it covers; the last change of the last step activates the journal.

use std::collections::HashSet;
use std::sync::Arc;

use super::BATCH_BYTES_MAX;
use crate::base::failpoint;
use crate::cluster::RemoteCluster;
use crate::journal::moving::{Copied, Destination, FinalRows, MovedCoordination, Stage};
use crate::journal::sleep::begin_record_of;
use crate::journal::{JournalError, StoredCoordination};
use crate::model::ids::{ClusterId, CoordinationId, StreamId};
use crate::model::record::Record;
use crate::model::request::CoordinationType;
use crate::model::step::Work;
use crate::model::stream::{Snapshot, StreamEvent};
use crate::model::time::Timestamp;
use crate::protocol::replica::{MoveChange, MoveState, MoveStep};

/// The maximum bytes of changes per step, unless a single change is larger. Nodes can do nothing
/// else while they apply a step.
const STEP_BYTES: usize = 512 << 10;
/// The maximum size of a change: the largest request that the cluster accepts, plus its results.
const CHANGE_BYTES_MAX: usize = BATCH_BYTES_MAX + (8 << 20);

/// A cluster that a journal is being moved to.
pub struct ClusterArrival {
    cluster: Box<dyn RemoteCluster>,
    label: String,
    journal: ClusterId,
    mover: u64,
    /// The number of the next step.
    number: u64,
    stage: Stage,
}

impl ClusterArrival {
    /// Prepares a cluster for the journal with this id, or resumes an earlier move. `label` is the
    /// cluster's display name, and must be unique among clusters. Blocks.
    pub fn open(
        cluster: Box<dyn RemoteCluster>,
        label: &str,
        journal: &ClusterId,
    ) -> Result<Self, JournalError> {
        let (label, journal) = (label.to_owned(), journal.clone());
        let stage = Stage::Arriving(Copied::default());
        let mut arrival = Self { cluster, label, journal, mover: 0, number: 0, stage };
        if arrival.begin()? == MoveState::Discarding {
            arrival.discard()?;
            arrival.begin()?;
        }
        Ok(arrival)
    }

    /// Sends the first step under a new mover id.
    fn begin(&mut self) -> Result<MoveState, JournalError> {
        self.mover = getrandom::u64().map_err(|error| self.refused(&error.to_string()))?;
        self.number = 0;
        self.step(Vec::new())
    }

    fn refused(&self, reason: &str) -> JournalError {
        JournalError::Open { path: self.label.clone(), reason: reason.to_owned() }
    }

    fn step(&mut self, changes: Vec<MoveChange>) -> Result<MoveState, JournalError> {
        let (journal, mover, number) = (self.journal.clone(), self.mover, self.number);
        self.number += 1;
        let state = self.cluster.take(&MoveStep { journal, mover, number, changes });
        let unavailable = |reason| JournalError::Unavailable { path: self.label.clone(), reason };
        let state = state.map_err(unavailable)?;
        match state {
            MoveState::Arriving(copied) => self.stage = Stage::Arriving(copied),
            MoveState::Arrived => self.stage = Stage::Arrived,
            MoveState::Discarding | MoveState::Empty => {}
            MoveState::InUse => {
                return Err(self.refused(
                    "a service has already used this cluster as its journal, and that journal \
                     will not be overwritten; start a new cluster with `unanimity node`, and \
                     start its services only after the move has begun",
                ));
            }
            MoveState::OtherJournal => {
                return Err(self.refused(
                    "another journal is being moved here; finish or cancel that move, or use \
                     another cluster",
                ));
            }
            MoveState::OtherMover => {
                return Err(self.refused(
                    "another `unanimity move` has taken over this move; if that command is no \
                     longer running, run this command again",
                ));
            }
        }
        Ok(state)
    }

    /// Applies changes, split into as many steps as their size requires.
    fn copy(&mut self, changes: impl Iterator<Item = MoveChange>) -> Result<(), JournalError> {
        let (mut step, mut step_bytes) = (Vec::new(), 0);
        for change in changes {
            let bytes = checked_size(&change, CHANGE_BYTES_MAX).map_err(|it| self.refused(&it))?;
            if step_bytes + bytes > STEP_BYTES && !step.is_empty() {
                self.copy_step(std::mem::take(&mut step))?;
                step_bytes = 0;
            }
            step_bytes += bytes;
            step.push(change);
        }
        self.copy_step(step)
    }

    fn copy_step(&mut self, changes: Vec<MoveChange>) -> Result<(), JournalError> {
        match self.step(changes)? {
            MoveState::Arriving(_) => Ok(()),
            state => Err(self.has_ended(state)),
        }
    }

    fn has_ended(&self, state: MoveState) -> JournalError {
        self.refused(match state {
            MoveState::Arrived => {
                "the move has already finished, and services are using the journal here"
            }
            _ => "the move was cancelled; start it again",
        })
    }
}

/// Returns the encoded size of a change. Fails with advice for the user if it exceeds `most` bytes.
pub(super) fn checked_size(change: &MoveChange, most: usize) -> Result<usize, String> {
    let size = serde_json::to_vec(change).map_err(|error| error.to_string())?.len();
    if size <= most {
        return Ok(size);
    }
    let (what, remedy) = describe(change);
    Err(format!(
        "{what} is {size} bytes as JSON, but a cluster accepts at most {most}; cancel the move \
         with --cancel and {remedy}, or move the journal to PostgreSQL"
    ))
}

/// Describes an oversized change, and how to get rid of it.
fn describe(change: &MoveChange) -> (String, &'static str) {
    match change {
        MoveChange::Coordination(records) => {
            let id = match records.first() {
                Some((_, Record::Begin { request, .. })) => request.id.as_str(),
                _ => "",
            };
            (
                format!("the coordination '{id}'"),
                "remove it with `unanimity gc` once it has finished",
            )
        }
        MoveChange::Event(event) => {
            (format!("the event at position {}", event.position), "erase its data")
        }
        MoveChange::Snapshot(stream, _) => {
            (format!("the snapshot of the stream '{stream}'"), "save a smaller one")
        }
        _ => ("the list of projections".to_owned(), "keep the journal in its file"),
    }
}

/// Converts a coordination to its records. A file journal keeps no records for finished or sleeping
/// coordinations, so those are rebuilt from the state.
fn change_of(moved: MovedCoordination) -> MoveChange {
    let MovedCoordination { stored, records, run_records } = moved;
    if stored.run.is_some() {
        return MoveChange::Coordination(records_of_run(stored, run_records));
    }
    if records.is_empty() {
        return MoveChange::Coordination(records_of(stored));
    }
    MoveChange::Coordination(records.into_iter().map(|(_, at, record)| (at, record)).collect())
}

/// Builds records that reproduce the state of a finished or sleeping coordination.
fn records_of(stored: StoredCoordination) -> Vec<(Timestamp, Record)> {
    let mut records = vec![(stored.created_at, begin_record_of(&stored))];
    let StoredCoordination { request, owner, epoch, reason, stores, steps, .. } = stored;
    let last_at = stored.completed_at.unwrap_or(stored.updated_at);
    // A begin record that appends events is also the decision to commit.
    let decision = stored.decision.filter(|_| request.kind != CoordinationType::EventSourcing);
    if let Some(decision) = decision {
        records.push((last_at, Record::decision(decision, reason)));
    }
    if let Some(outcome) = stored.outcome {
        records.push((last_at, Record::End { outcome, stores, steps }));
        return records;
    }
    // A workflow run has exactly one step.
    if let Some((at, attempt)) = steps.first().and_then(|it| Some((it.started_at?, it.attempts))) {
        records.push((at, Record::StepStarted { step: 0, work: Work::Execute, attempt }));
    }
    records.push((last_at, Record::Adopted { owner, epoch }));
    records
}

/// The records that lead to the state of a workflow run.
fn records_of_run(
    stored: StoredCoordination,
    mut records: Vec<(Timestamp, Record)>,
) -> Vec<(Timestamp, Record)> {
    let is_message = |(_, record): &(Timestamp, Record)| matches!(record, Record::Message { .. });
    // Messages go first, so that the status is that of the latest batch.
    records.sort_by_key(|record| !is_message(record));
    records.insert(0, (stored.created_at, begin_record_of(&stored)));
    let (at, wake_at) = (stored.completed_at.unwrap_or(stored.updated_at), stored.wake_time());
    let (is_asleep, run) = (stored.is_asleep(), stored.run.unwrap_or_default());
    if let Some(outcome) = stored.decision.filter(|_| run.is_sealed) {
        records.push((at, Record::Sealed { seen: run.messages, outcome }));
    }
    if let Some(outcome) = stored.outcome {
        records.push((at, Record::End { outcome, stores: stored.stores, steps: stored.steps }));
    } else if is_asleep {
        let wake_at = wake_at.and(run.wake_at);
        records.push((at, Record::Suspended { seen: run.messages, epoch: stored.epoch, wake_at }));
    }
    records
}

impl Destination for ClusterArrival {
    fn label(&self) -> &str {
        &self.label
    }

    fn stage(&self) -> Stage {
        self.stage
    }

    fn replace(
        &mut self,
        ids: &[CoordinationId],
        by: Vec<MovedCoordination>,
        copied: Copied,
    ) -> Result<(), JournalError> {
        let kept: HashSet<_> = by.iter().map(|moved| moved.stored.request.id.clone()).collect();
        let gone = ids.iter().filter(|id| !kept.contains(*id)).cloned().map(MoveChange::Remove);
        self.copy(gone.chain(by.into_iter().map(change_of)).chain([MoveChange::Copied(copied)]))
    }

    fn put_events(&mut self, events: &[StreamEvent], copied: Copied) -> Result<(), JournalError> {
        let events = events.iter().map(|event| MoveChange::Event(Arc::new(event.clone())));
        self.copy(events.chain([MoveChange::Copied(copied)]))
    }

    fn replace_snapshots(
        &mut self,
        streams: &[StreamId],
        by: &[Snapshot],
    ) -> Result<(), JournalError> {
        self.copy(streams.iter().map(|stream| {
            let snapshot = by.iter().find(|snapshot| snapshot.stream == *stream);
            MoveChange::Snapshot(stream.clone(), snapshot.cloned().map(Arc::new))
        }))
    }

    fn check_extra_tables(&mut self) -> Result<(), JournalError> {
        Err(self.refused("a cluster cannot store an event bus; leave the bus in its file"))
    }

    fn finish(&mut self, rest: FinalRows) -> Result<(), JournalError> {
        // A cluster is not compared with its stores.
        let FinalRows { open, projections, last_event, beside, notes: _ } = rest;
        if !beside.is_empty() {
            self.check_extra_tables()?;
        }
        self.copy(open.into_iter().map(change_of))?;
        failpoint::hit("move", "before_commit");
        match self.step(vec![MoveChange::Finish { projections, last_event }])? {
            MoveState::Arrived => failpoint::hit("move", "committed"),
            state => return Err(self.has_ended(state)),
        }
        Ok(())
    }

    fn discard(&mut self) -> Result<(), JournalError> {
        loop {
            match self.step(vec![MoveChange::Discard])? {
                MoveState::Discarding => failpoint::hit("move", "discarding"),
                MoveState::Empty => return Ok(()),
                state => return Err(self.has_ended(state)),
            }
        }
    }
}
