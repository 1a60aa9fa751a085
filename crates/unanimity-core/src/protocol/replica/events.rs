//! The write rules for event streams, their snapshots, and projection progress.
//!
//! Invariants:
//!
//! - The events in a begin record are atomically assigned the next positions and versions.
//!   Positions have gaps only in a journal that was restored.
//! - A request's first event for a stream is appended only if the stream has the expected version.
//! - A projection's progress is changed only by its owner under the current generation, or by a
//!   restart. Another process can become the owner once the owner's session is over.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Replica;
use super::archive::{Archive, Changes};
use super::command::Answer;
use crate::model::ids::{InstanceId, StoreName, StreamId};
use crate::model::request::CoordinationRequest;
use crate::model::stream::{EventDraft, Projection, Snapshot, StreamEvent};
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::protocol::restore::restored_position;

/// The events of all streams.
#[derive(Clone, Debug, Default)]
pub(super) struct Events {
    /// Events up to this position exist only in the archive.
    archived: u64,
    /// The events after `archived`.
    recent: Vec<Arc<StreamEvent>>,
    /// The positions of each stream's recent events.
    by_stream: BTreeMap<StreamId, Vec<u64>>,
    /// Events whose data was erased since the last checkpoint, each with the index of the
    /// responsible log entry.
    emptied: BTreeMap<u64, u64>,
    /// Snapshots changed since the last checkpoint, each with the index of the responsible log
    /// entry. `None` marks a removed snapshot.
    snapshots: BTreeMap<StreamId, (u64, Option<Arc<Snapshot>>)>,
    projections: BTreeMap<StoreName, Projection>,
    /// New events are appended after this position, even if the last event is earlier.
    floor: u64,
    /// The index of the log entry that removed all events and snapshots. Kept until they are
    /// removed from the archive too.
    cleared: Option<u64>,
    archive: Option<Arc<dyn Archive>>,
}

/// The serialized form of the events. The per-stream index is rebuilt from it.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct StoredEvents {
    /// The position before the first event in `all`.
    archived: u64,
    all: Vec<Arc<StreamEvent>>,
    snapshots: Vec<Arc<Snapshot>>,
    projections: BTreeMap<StoreName, Projection>,
    floor: u64,
}

impl Events {
    /// Restores the events of a state that includes the log entries up to `index`.
    pub(super) fn from_stored(stored: StoredEvents, index: u64) -> Self {
        let StoredEvents { archived, all, snapshots, projections, floor } = stored;
        let snapshots = snapshots.into_iter().map(|it| (it.stream.clone(), (index, Some(it))));
        let snapshots = snapshots.collect();
        let mut events = Self { archived, snapshots, projections, floor, ..Self::default() };
        for event in all {
            events.push(event);
        }
        events
    }

    pub(super) fn visit_snapshots(&self, visit: &mut dyn FnMut(Arc<Snapshot>)) {
        for recent in self.snapshots.values().filter_map(|(_, it)| it.clone()) {
            visit(recent);
        }
        if let Some(archive) = self.archive() {
            archive.visit_stream_snapshots(&mut |old| {
                if !self.snapshots.contains_key(&old.stream) {
                    visit(Arc::new(old));
                }
            });
        }
    }

    /// Serializes everything, including the archived data.
    pub(super) fn to_stored(&self) -> StoredEvents {
        let mut snapshots = BTreeMap::new();
        self.visit_snapshots(&mut |it| drop(snapshots.insert(it.stream.clone(), it)));
        StoredEvents {
            archived: 0,
            all: self.after(0, usize::MAX).into_iter().map(Arc::new).collect(),
            snapshots: snapshots.into_values().collect(),
            projections: self.projections.clone(),
            floor: self.floor,
        }
    }

    /// Serializes only the data that a checkpoint does not move to the archive.
    pub(super) fn to_stored_open(&self) -> StoredEvents {
        let (archived, projections) = (self.last(), self.projections.clone());
        StoredEvents { archived, projections, floor: self.floor, ..StoredEvents::default() }
    }

    pub(super) fn set_archive(&mut self, archive: Arc<dyn Archive>) {
        self.archive = Some(archive);
    }

    /// The archive, unless its contents have been cleared.
    fn archive(&self) -> Option<&Arc<dyn Archive>> {
        self.archive.as_ref().filter(|_| self.cleared.is_none())
    }

    /// Adds the changes made since the last checkpoint.
    pub(super) fn changes(&self, changes: &mut Changes) {
        changes.has_cleared_events = self.cleared.is_some();
        changes.events.clone_from(&self.recent);
        changes.emptied = self.emptied.keys().copied().collect();
        let snapshots = self.snapshots.iter();
        changes.snapshots = snapshots.map(|(id, (_, it))| (id.clone(), it.clone())).collect();
    }

    /// Evicts the data written by a checkpoint that covers log entries up to `index` and events up
    /// to `last`.
    pub(super) fn settle(&mut self, index: u64, last: u64) {
        if self.cleared.is_some_and(|cleared| cleared > index) {
            return;
        }
        self.cleared = None;
        self.recent.drain(..self.count_recent_through(last));
        self.archived = last.max(self.archived);
        self.by_stream.retain(|_, positions| {
            positions.retain(|position| *position > last);
            !positions.is_empty()
        });
        self.emptied.retain(|_, changed| *changed > index);
        self.snapshots.retain(|_, (changed, _)| *changed > index);
    }

    fn push(&mut self, event: Arc<StreamEvent>) {
        self.by_stream.entry(event.stream.clone()).or_default().push(event.position);
        self.recent.push(event);
    }

    /// The position of the last event, or 0.
    pub(super) fn last(&self) -> u64 {
        self.recent.last().map_or(self.archived, |event| event.position)
    }

    /// The version of a stream's last event, or 0.
    pub(super) fn version(&self, stream: &StreamId) -> u64 {
        let last = self.by_stream.get(stream).and_then(|positions| positions.last());
        match last.and_then(|position| self.recent_at(*position)) {
            Some(event) => event.version,
            None => self.archive().map_or(0, |archive| archive.stream_version(stream)),
        }
    }

    fn recent_index(&self, position: u64) -> Option<usize> {
        self.recent.binary_search_by_key(&position, |event| event.position).ok()
    }

    fn count_recent_through(&self, position: u64) -> usize {
        self.recent.partition_point(|event| event.position <= position)
    }

    fn recent_at(&self, position: u64) -> Option<&Arc<StreamEvent>> {
        self.recent.get(self.recent_index(position)?)
    }

    /// Appends the events of a new request and returns the position of the last one. The error is
    /// the response to the begin record.
    pub(super) fn append(
        &mut self,
        at: Timestamp,
        request: &CoordinationRequest,
    ) -> Result<u64, Answer> {
        let mut versions: BTreeMap<StreamId, u64> = BTreeMap::new();
        let mut events = Vec::with_capacity(request.operations.len());
        for operation in &request.operations {
            // Requests are validated before they are proposed.
            let draft = EventDraft::of(operation).map_err(|_| Answer::No)?;
            let stream = StreamId::new(draft.stream).map_err(|_| Answer::No)?;
            let version = match versions.get(&stream) {
                Some(version) => *version,
                None => {
                    let actual = self.version(&stream);
                    if let Some(expected) = draft.expected_version.filter(|it| *it != actual) {
                        return Err(Answer::VersionMismatch { stream, expected, actual });
                    }
                    actual
                }
            };
            versions.insert(stream.clone(), version + 1);
            events.push(StreamEvent {
                stream,
                version: version + 1,
                kind: draft.kind.to_owned(),
                data: draft.data(),
                metadata: draft.metadata(),
                position: self.last().max(self.floor) + 1 + events.len() as u64,
                recorded_at: at,
                coordination: request.id.clone(),
            });
        }
        for event in events {
            self.push(Arc::new(event));
        }
        Ok(self.last())
    }

    /// Applies erasures that the archive has not seen yet to events read from it.
    fn updated(&self, mut events: Vec<StreamEvent>) -> Vec<StreamEvent> {
        for event in &mut events {
            if self.emptied.contains_key(&event.position) {
                erase_data(event);
            }
        }
        events
    }

    /// The events of all streams after a position.
    pub(super) fn after(&self, position: u64, limit: usize) -> Vec<StreamEvent> {
        let archive = self.archive().filter(|_| position < self.archived);
        let old = archive.map(|archive| archive.events(position, self.archived, limit));
        let mut events = self.updated(old.unwrap_or_default());
        let skipped = self.count_recent_through(position);
        let recent = self.recent.iter().skip(skipped).take(limit - events.len());
        events.extend(recent.map(|event| StreamEvent::clone(event)));
        events
    }

    /// Erases the data and metadata of events and removes their streams' snapshots, as of log entry
    /// `index`. Returns the number of events that had data.
    pub(super) fn remove_data(&mut self, index: u64, positions: &[u64]) -> u64 {
        let mut count = 0;
        for position in positions {
            if let Some((stream, had_data)) = self.empty(index, *position) {
                self.put_snapshot(index, &stream, None);
                count += u64::from(had_data);
            }
        }
        count
    }

    /// Erases an event's data as of log entry `index`. Returns its stream and whether it had data.
    fn empty(&mut self, index: u64, position: u64) -> Option<(StreamId, bool)> {
        let mut archived;
        let event = match self.recent_index(position) {
            Some(recent) => Arc::make_mut(&mut self.recent[recent]),
            None => {
                archived = self.find_archived(position)?;
                &mut archived
            }
        };
        let had_data = erase_data(event);
        if had_data {
            // Track recent events too, because a running checkpoint may be writing the old
            // contents.
            self.emptied.insert(position, index);
        }
        Some((event.stream.clone(), had_data))
    }

    /// Stores an event from a journal that is being moved here. For an event that was already
    /// copied, the only possible change is erasure of its data.
    pub(super) fn put_moved(&mut self, index: u64, event: &Arc<StreamEvent>) {
        if event.position > self.last() {
            self.push(Arc::clone(event));
        } else if !has_data(event) {
            self.empty(index, event.position);
        }
    }

    pub(super) fn continue_restored(&mut self, now: Timestamp) {
        self.floor = restored_position(self.last().max(self.floor), now);
    }

    /// Continues from the point where a moved journal stopped.
    pub(super) fn continue_after(&mut self, position: u64, projections: &[Projection]) {
        self.floor = position;
        self.projections = projections.iter().map(|it| (it.store.clone(), it.clone())).collect();
    }

    /// Removes everything, as of log entry `index`.
    pub(super) fn clear(&mut self, index: u64) {
        *self = Self { archive: self.archive.take(), cleared: Some(index), ..Self::default() };
    }

    fn find_archived(&self, position: u64) -> Option<StreamEvent> {
        let before = position.checked_sub(1).filter(|_| position <= self.archived)?;
        self.after(before, 1).pop().filter(|event| event.position == position)
    }

    /// Saves a snapshot as of log entry `index`, replacing an older one, provided that the stream
    /// has reached the snapshot's version.
    pub(super) fn save_snapshot(&mut self, index: u64, snapshot: &Snapshot) -> bool {
        let stream = &snapshot.stream;
        let is_later = self.snapshot(stream).is_some_and(|it| it.version > snapshot.version);
        let is_saved = !is_later && self.version(stream) >= snapshot.version;
        if is_saved {
            self.put_snapshot(index, stream, Some(Arc::new(snapshot.clone())));
        }
        is_saved
    }

    /// Replaces or removes a stream's snapshot, as of log entry `index`.
    pub(super) fn put_snapshot(
        &mut self,
        index: u64,
        stream: &StreamId,
        by: Option<Arc<Snapshot>>,
    ) {
        self.snapshots.insert(stream.clone(), (index, by));
    }

    /// The snapshot of a stream.
    pub(super) fn snapshot(&self, stream: &StreamId) -> Option<Arc<Snapshot>> {
        match self.snapshots.get(stream) {
            Some((_, snapshot)) => snapshot.clone(),
            None => self.archive()?.stream_snapshot(stream),
        }
    }

    /// Makes a process the owner of a projection, unless another live process owns it.
    pub(super) fn claim(
        &mut self,
        own: &InstanceId,
        store: &StoreName,
        at: Timestamp,
        is_alive: impl Fn(&InstanceId) -> bool,
    ) -> Option<Projection> {
        let projection = self.projections.entry(store.clone()).or_insert_with(|| Projection {
            store: store.clone(),
            position: 0,
            generation: 1,
            owner: None,
            parked: None,
            updated_at: at,
        });
        if projection.owner.as_ref().is_some_and(|owner| owner != own && is_alive(owner)) {
            return None;
        }
        if projection.owner.as_ref() != Some(own) {
            projection.owner = Some(own.clone());
            projection.updated_at = at;
        }
        Some(projection.clone())
    }

    /// Leaves the chosen projections of a process without an owner.
    pub(super) fn disown(&mut self, owner: &InstanceId, is_chosen: impl Fn(&StoreName) -> bool) {
        for projection in self.projections.values_mut().filter(|it| is_chosen(&it.store)) {
            projection.owner.take_if(|it| it == owner);
        }
    }

    /// Saves a projection's progress if its owner and generation match.
    pub(super) fn advance(&mut self, moved: &Projection) -> bool {
        let is_same =
            |it: &&mut Projection| it.owner == moved.owner && it.generation == moved.generation;
        let found = self.projections.get_mut(&moved.store).filter(is_same);
        found.map(|projection| projection.clone_from(moved)).is_some()
    }

    /// Restarts a projection under a new generation, from `position` if given.
    pub(super) fn restart(
        &mut self,
        store: &StoreName,
        position: Option<u64>,
        at: Timestamp,
    ) -> Option<Projection> {
        let projection = self.projections.get_mut(store)?;
        projection.position = position.unwrap_or(projection.position);
        projection.generation += 1;
        projection.parked = None;
        projection.updated_at = at;
        Some(projection.clone())
    }
}

fn has_data(event: &StreamEvent) -> bool {
    let empty = Value::Map(Vec::new());
    event.data != empty || event.metadata != empty
}

/// Erases an event's data. Returns whether it had any.
fn erase_data(event: &mut StreamEvent) -> bool {
    let had_data = has_data(event);
    (event.data, event.metadata) = (Value::Map(Vec::new()), Value::Map(Vec::new()));
    had_data
}

impl Replica {
    /// All projections, sorted by store name.
    pub fn projections(&self) -> impl Iterator<Item = &Projection> {
        self.events.projections.values()
    }

    /// A stream's events starting at version `from`, in order.
    pub fn events_of(&self, stream: &StreamId, from: u64, limit: usize) -> Vec<StreamEvent> {
        let events = &self.events;
        let positions = events.by_stream.get(stream).into_iter().flatten();
        let mut recent = positions.filter_map(|position| events.recent_at(*position)).peekable();
        let has_old = recent.peek().is_none_or(|event| from < event.version);
        let archive = events.archive().filter(|_| has_old);
        let old = archive.map(|archive| archive.events_of(stream, from, events.archived, limit));
        let mut events = events.updated(old.unwrap_or_default());
        let recent = recent.filter(|event| event.version >= from).take(limit - events.len());
        events.extend(recent.map(|event| StreamEvent::clone(event)));
        events
    }
}
