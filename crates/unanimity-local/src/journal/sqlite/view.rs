//! The writer's in-memory view of the log. It holds every coordination, from any process, that is
//! open and not sleeping, or that has records not yet applied to the tables.
//!
//! The view is exact while the writer holds the log lock and has caught up with the log.
//! Invariants: a coordination that is neither in the view nor in the tables does not exist;
//! `unprojected` is in log order; a finished or sleeping coordination is evicted once all its
//! records are in the tables; no evicted id sorts after `newest`.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use rusqlite::Connection;

use super::error::{Result, StorageError};
use super::log;
use super::log::LogEntry;
use super::packed::{PackBuffer, Packed};
use super::streams::{self, UnprojectedEvents, VersionAssignment};
use super::tables::overlay::Overlay;
use super::tables::table;
use super::tables::table_batch::Projected;
use crate::journal::changes::{NewChanges, begins_change, identities_in};
use crate::journal::{Answer, Append, StoredCoordination, fold, runs};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::privacy::TOMBSTONE_PREFIX;
use crate::model::record::Record;
use crate::model::time::Timestamp;

/// Up to this length, the record list of an open coordination keeps no spare capacity. Most have
/// two records, and there may be thousands of coordinations.
const EXACT_CAPACITY_MAX: usize = 4;
/// How many records show whether ids arrive in order.
const SAMPLED_IDS: usize = 256;

/// A record of an open coordination.
pub(crate) struct OpenRecord {
    pub(crate) position: i64,
    pub(crate) epoch: u32,
    pub(crate) at: Timestamp,
    pub(crate) record: Record,
}

/// The current state of a coordination. Shared with the table writer.
#[derive(Clone)]
pub(crate) enum Summary {
    /// Used while the coordination is open, or if it is large.
    Unpacked(Arc<StoredCoordination>),
    /// Used once it has finished, when only the table writer is likely to read it.
    Packed(Packed),
}

impl Summary {
    pub(crate) fn get(&self) -> Cow<'_, StoredCoordination> {
        match self {
            Self::Unpacked(stored) => Cow::Borrowed(stored),
            Self::Packed(packed) => Cow::Owned(packed.unpack()),
        }
    }

    /// Applies a record. Returns whether the coordination is now finished or sleeping.
    fn add(&mut self, at: Timestamp, record: &Record, buffer: &mut PackBuffer) -> bool {
        if let Self::Packed(packed) = self {
            *self = Self::Unpacked(Arc::new(packed.unpack()));
        }
        let Self::Unpacked(stored) = self else { return true };
        fold::apply(Arc::make_mut(stored), at, record);
        let (is_ended, is_asleep) = (stored.completed_at.is_some(), stored.is_asleep());
        if is_ended && let Some(packed) = Packed::of(stored, buffer) {
            *self = Self::Packed(packed);
        }
        is_ended || is_asleep
    }
}

/// A coordination with the positions of its records.
pub(crate) struct CachedCoordination {
    pub(crate) summary: Summary,
    /// The log positions of its records, in ascending order.
    pub(crate) positions: Vec<i64>,
    /// Its records while it is open. For a workflow run, only its begin and its changes of owner
    /// since it was last suspended.
    pub(crate) records: Vec<OpenRecord>,
    /// The history records and messages of a workflow run that may not be in the tables yet.
    pub(crate) run_records: VecDeque<OpenRecord>,
    /// The position of its latest record and the value of `View::foreign_writes`, both as of when
    /// this process last wrote its row.
    row: Option<(i64, u64)>,
}

impl CachedCoordination {
    fn new(summary: Summary) -> Self {
        let (positions, records) = (Vec::new(), Vec::new());
        Self { summary, positions, records, run_records: VecDeque::new(), row: None }
    }

    pub(crate) fn is_ended(&self) -> bool {
        match &self.summary {
            Summary::Unpacked(stored) => stored.completed_at.is_some(),
            Summary::Packed(_) => true,
        }
    }

    /// Whether the coordination is finished or sleeping, so that only its row is needed.
    pub(crate) fn is_finished_or_asleep(&self) -> bool {
        match &self.summary {
            Summary::Unpacked(stored) => stored.completed_at.is_some() || stored.is_asleep(),
            Summary::Packed(_) => true,
        }
    }

    pub(crate) fn last_position(&self) -> i64 {
        self.positions.last().copied().unwrap_or(0)
    }

    fn add(
        &mut self,
        position: i64,
        (epoch, at): (u32, Timestamp),
        record: &Record,
        buffer: &mut PackBuffer,
    ) {
        // Only the position of a record in `journal_log`, and the latest one, are ever needed.
        let is_kept = |last: &mut i64| self.records.last().is_some_and(|it| it.position == *last);
        if record.is_of_run() && !self.records.is_empty() {
            self.positions.pop_if(|last| !is_kept(last));
        }
        self.positions.push(position);
        if runs::key_of(record).is_some() {
            self.run_records.push_back(OpenRecord { position, epoch, at, record: record.clone() });
        }
        if self.summary.add(at, record, buffer) {
            self.records = Vec::new();
        } else if !record.is_of_run() {
            if self.records.len() < EXACT_CAPACITY_MAX {
                self.records.reserve_exact(1);
            }
            self.records.push(OpenRecord { position, epoch, at, record: record.clone() });
        }
    }
}

/// A log record that has not been applied to the tables.
pub(crate) struct UnprojectedRecord {
    pub(crate) position: i64,
    pub(crate) id: CoordinationId,
    /// The length of its payload in the log. An in-memory journal has no log.
    pub(crate) bytes: usize,
    /// The number of operations in the request that it begins.
    pub(crate) operations: usize,
}

/// A message that was added to a run's inbox.
pub(crate) struct Arrival {
    pub(crate) id: CoordinationId,
    pub(crate) owner: InstanceId,
    /// The number of messages in the inbox.
    pub(crate) messages: u64,
    /// Whether this process wrote it.
    pub(crate) is_from_here: bool,
}

/// The values are boxed to limit peak memory: while the map grows, the old table and one of twice
/// its size both exist.
type Coordinations = HashMap<CoordinationId, Box<CachedCoordination>, foldhash::fast::RandomState>;

#[derive(Default)]
pub(crate) struct View {
    coordinations: Coordinations,
    /// The open changes, by the position of their begin.
    changes: BTreeMap<i64, CoordinationId>,
    /// Whether the begin of a change was read rather than written. The writer resets it.
    pub(crate) has_read_changes: bool,
    unprojected: VecDeque<UnprojectedRecord>,
    unprojected_bytes: usize,
    tail: i64,
    watermark: i64,
    /// The position up to which [`View::evict_applied`] has looked.
    evicted_through: i64,
    /// Whether this process wrote the current watermark.
    is_own_watermark: bool,
    /// How many times another process has written to the tables between two of this process's
    /// batches.
    foreign_writes: u64,
    /// The greatest id in the tables, not counting coordinations in the view.
    newest: Option<CoordinationId>,
    /// If false, a begin need not look for its tombstone.
    pub(crate) has_tombstones: bool,
    events: UnprojectedEvents,
    /// The messages that have not been reported yet.
    arrivals: Vec<Arrival>,
    /// The runs with values that have not been reported, each with whether this process owns it.
    publishers: Vec<(CoordinationId, bool)>,
    /// Scratch space for packing finished coordinations.
    buffer: PackBuffer,
}

impl View {
    /// Loads the view from the tables. The caller must then add the log records after
    /// [`View::tail`].
    pub(crate) fn load(connection: &Connection) -> Result<Self> {
        let _snapshot = table::snapshot(connection)?;
        let watermark = log::watermark(connection)?;
        let newest = table::newest_id(connection)?;
        let events = UnprojectedEvents::load(connection, watermark)?;
        let select = "SELECT 1 FROM coordination_transactions WHERE coordination_id GLOB";
        let has_tombstones =
            connection.prepare_cached(&format!("{select} '{TOMBSTONE_PREFIX}*'"))?.exists([])?;
        let mut view = Self { watermark, newest, has_tombstones, events, ..Self::default() };
        for entry in log::read_rows(connection)? {
            // These rows are below the watermark, so their size does not count toward the backlog.
            view.add_logged(connection, entry, 0)?;
        }
        view.tail = view.tail.max(watermark);
        Ok(view)
    }

    /// The events not yet applied to the tables.
    pub(crate) fn events(&self) -> &UnprojectedEvents {
        &self.events
    }

    pub(crate) fn get(&self, id: &CoordinationId) -> Option<&CachedCoordination> {
        self.coordinations.get(id).map(|cached| &**cached)
    }

    /// Whether this id is certain not to be in the tables.
    pub(crate) fn is_newer_than_tables(&self, id: &CoordinationId) -> bool {
        self.newest.as_ref().is_none_or(|newest| newest < id)
    }

    /// Whether most of the latest records have ids that sort among those in the tables.
    pub(crate) fn has_scattered_ids(&self) -> bool {
        let latest = self.unprojected.iter().rev().take(SAMPLED_IDS);
        let count = latest.len();
        latest.filter(|record| !self.is_newer_than_tables(&record.id)).count() * 2 > count
    }

    /// The position of the latest record.
    pub(crate) fn tail(&self) -> i64 {
        self.tail
    }

    /// The position up to which the tables are complete.
    pub(crate) fn watermark(&self) -> i64 {
        self.watermark
    }

    /// The watermark, if this process wrote it.
    pub(crate) fn own_watermark(&self) -> Option<i64> {
        self.is_own_watermark.then_some(self.watermark)
    }

    /// The position of the latest record reflected in a coordination's row. `None` if this process
    /// has not written the row, or if another process may have replaced it since.
    pub(crate) fn row_position(&self, cached: &CachedCoordination) -> Option<i64> {
        let (position, foreign_writes) = cached.row?;
        let is_current = self.is_own_watermark && foreign_writes == self.foreign_writes;
        is_current.then_some(position)
    }

    /// A snapshot of the coordinations that have unapplied records.
    pub(crate) fn ahead(&self) -> Overlay {
        let mut ahead = Overlay::default();
        for record in &self.unprojected {
            if let Some(cached) = self.coordinations.get(&record.id) {
                ahead.add(&record.id, record.position, &cached.summary);
            }
        }
        ahead
    }

    /// The number of unapplied records.
    pub(crate) fn backlog(&self) -> usize {
        self.unprojected.len()
    }

    /// The size of the unapplied records in the log, in bytes.
    pub(crate) fn backlog_bytes(&self) -> usize {
        self.unprojected_bytes
    }

    /// The unapplied records, in order.
    pub(crate) fn unprojected(&self) -> impl Iterator<Item = &UnprojectedRecord> {
        self.unprojected.iter()
    }

    /// The unfinished coordinations, in no particular order. Includes only some of the sleeping
    /// runs.
    pub(crate) fn open(&self) -> impl Iterator<Item = (&CoordinationId, &CachedCoordination)> {
        let coordinations = self.coordinations.iter().map(|(id, cached)| (id, &**cached));
        coordinations.filter(|(_, cached)| !cached.is_ended())
    }

    /// The open changes that began after this position.
    pub(crate) fn changes_after(&self, position: i64) -> NewChanges {
        let changes = self.changes.range(position + 1..).filter_map(|(_, id)| {
            let cached = self.get(id)?;
            Some((
                cached.summary.get().into_owned(),
                identities_in(&cached.records.first()?.record),
            ))
        });
        NewChanges { changes: changes.collect(), seen: vec![self.tail] }
    }

    /// Adds a record that was read from the log. `bytes` is the size of its payload.
    pub(crate) fn add_logged(
        &mut self,
        connection: &Connection,
        entry: LogEntry,
        bytes: usize,
    ) -> Result<()> {
        self.has_read_changes |= begins_change(&entry.record);
        // Below the watermark, a run's state is only in its row.
        let needs_row = match &entry.record {
            Record::Begin { request, .. } => {
                request.is_workflow_run() && entry.position <= self.watermark
            }
            _ => true,
        };
        if needs_row
            && !self.coordinations.contains_key(&entry.id)
            && let Some(stored) = table::find(connection, &entry.id)?
            && (stored.run.is_some() || !matches!(entry.record, Record::Begin { .. }))
        {
            self.load_from_row(stored);
        }
        if !self.events.has_counted(entry.position)
            && let Record::Begin { request, .. } = &entry.record
            && streams::appends(request)
        {
            // The process that wrote the record validated it, so the versions must match here too.
            match self.events.assign_versions(connection, entry.position, request)? {
                VersionAssignment::Assigned(versions) => {
                    self.events.add(entry.position, entry.at, request, versions)?;
                }
                VersionAssignment::Mismatch { stream, expected, actual } => {
                    return Err(StorageError::Corrupt(format!(
                        "record {} expects version {expected} of stream '{stream}', but the \
                         stream is at version {actual} at that point",
                        entry.position
                    )));
                }
            }
        }
        self.add_record((entry.position, bytes), &entry.id, entry.epoch, entry.at, &entry.record);
        self.note_arrival(&entry.id, &entry.record, entry.epoch, false);
        Ok(())
    }

    fn note_arrival(
        &mut self,
        id: &CoordinationId,
        record: &Record,
        epoch: u32,
        is_from_here: bool,
    ) {
        let messages = match record {
            Record::Message { number, .. } => Some(number + 1),
            Record::Suspended { seen, .. } => record.offers_run().then_some(*seen),
            _ => None,
        };
        if let Some(messages) = messages
            && let Some(cached) = self.coordinations.get(id)
        {
            let (id, owner) = (id.clone(), cached.summary.get().owner.clone());
            self.arrivals.push(Arrival { id, owner, messages, is_from_here });
        } else if record.is_announced(epoch) {
            self.publishers.push((id.clone(), is_from_here));
        }
    }

    /// The coordinations that have an announced record since the last call.
    pub(crate) fn take_publishers(&mut self) -> Vec<(CoordinationId, bool)> {
        std::mem::take(&mut self.publishers)
    }

    /// The messages that were added since the last call.
    pub(crate) fn take_arrivals(&mut self) -> Vec<Arrival> {
        std::mem::take(&mut self.arrivals)
    }

    /// Adds a record that is being appended to the log, and returns the response for its caller.
    /// `bytes` is its size in the log, and `versions` are those of the events that it appends.
    pub(crate) fn add_written(
        &mut self,
        append: &Append,
        bytes: usize,
        versions: Option<Vec<u64>>,
    ) -> Result<Answer> {
        let (position, record) = (self.tail + 1, &append.record);
        self.add_record((position, bytes), &append.id, append.epoch, append.at, record);
        self.note_arrival(&append.id, record, append.epoch, true);
        if let (Some(versions), Record::Begin { request, .. }) = (versions, record) {
            self.events.add(position, append.at, request, versions)?;
            return Ok(Answer::Appended { through: self.events.last_position() });
        }
        Ok(Answer::Recorded)
    }

    /// The response for a record that an earlier attempt already wrote.
    pub(crate) fn retry_response(&self, append: &Append) -> Answer {
        match &append.record {
            Record::Begin { request, .. } if streams::appends(request) => {
                // If the events are already in the tables, the last position overall is an upper
                // bound.
                let through =
                    self.events.last_position_of(&append.id).unwrap_or(self.events.last_position());
                Answer::Appended { through }
            }
            _ => Answer::Recorded,
        }
    }

    /// Loads a finished or sleeping coordination from the tables, because it may receive more
    /// records.
    pub(crate) fn load_from_row(&mut self, stored: StoredCoordination) {
        let id = stored.request.id.clone();
        let summary = Summary::Unpacked(Arc::new(stored));
        let cached = CachedCoordination::new(summary);
        self.coordinations.insert(id, Box::new(cached));
    }

    /// Removes a coordination added by [`View::load_from_row`] if it received no records.
    pub(crate) fn remove_unchanged(&mut self, id: &CoordinationId) {
        if self.coordinations.get(id).is_some_and(|cached| cached.positions.is_empty()) {
            self.coordinations.remove(id);
        }
    }

    /// Adds a record, given its position and its size in the log.
    pub(crate) fn add_record(
        &mut self,
        (position, bytes): (i64, usize),
        id: &CoordinationId,
        epoch: u32,
        at: Timestamp,
        record: &Record,
    ) {
        self.tail = position;
        self.has_tombstones |= id.is_tombstone();
        if position > self.watermark {
            let operations = if let Record::Begin { request, .. } = record {
                request.operations.len()
            } else {
                0
            };
            let id = id.clone();
            self.unprojected.push_back(UnprojectedRecord { position, id, bytes, operations });
            self.unprojected_bytes += bytes;
        }
        // A begin after the end means that another process has removed the id, and reused it.
        let is_begin = matches!(record, Record::Begin { .. });
        if let Some(cached) = self.coordinations.get_mut(id)
            && !(is_begin && cached.is_ended() && cached.last_position() > 0)
        {
            if let (Record::End { .. }, Some(begin)) = (record, cached.positions.first()) {
                self.changes.remove(begin);
            }
            cached.add(position, (epoch, at), record, &mut self.buffer);
        } else if let Some(stored) = fold::from_begin(at, record) {
            if begins_change(record) {
                self.changes.insert(position, id.clone());
            }
            let records = vec![OpenRecord { position, epoch, at, record: record.clone() }];
            let new = CachedCoordination::new(Summary::Unpacked(Arc::new(stored)));
            let cached = CachedCoordination { positions: vec![position], records, ..new };
            self.coordinations.insert(id.clone(), Box::new(cached));
        }
    }

    /// Evicts the finished coordinations and the events that any process has applied to the tables.
    /// Call this before answering from them, because a removal changes only the tables.
    pub(crate) fn evict_applied(&mut self, connection: &Connection) -> Result<()> {
        let first = self.unprojected.partition_point(|it| it.position <= self.evicted_through);
        if first == self.unprojected.len() {
            return Ok(());
        }
        let through = log::watermark(connection)?.min(self.tail);
        let applied = self.unprojected.range(first..).take_while(|it| it.position <= through);
        for UnprojectedRecord { position, id, .. } in applied {
            if self.get(id).is_some_and(|it| it.is_ended() && it.last_position() == *position) {
                self.coordinations.remove(id);
                self.newest = self.newest.take().max(Some(id.clone()));
            }
        }
        self.events.remove_projected(through);
        self.evicted_through = through;
        Ok(())
    }

    /// Records the result of writing a batch, and evicts the entries that are now in the tables.
    pub(crate) fn projected(&mut self, portion: &Projected) {
        // Records that have yet to be read must pass through `unprojected`, to be evicted.
        let watermark = portion.watermark.min(self.tail);
        self.is_own_watermark = !portion.rows.is_empty();
        self.foreign_writes += u64::from(portion.rows.is_empty());
        for (id, position) in &portion.rows {
            if let Some(cached) = self.coordinations.get_mut(id) {
                cached.row = Some((*position, self.foreign_writes));
            }
        }
        self.watermark = self.watermark.max(watermark);
        self.events.remove_projected(watermark);
        while let Some(first) = self.unprojected.front()
            && first.position <= watermark
            && let Some(UnprojectedRecord { position, id, bytes, .. }) =
                self.unprojected.pop_front()
        {
            self.unprojected_bytes -= bytes;
            let is_projected = self.coordinations.get_mut(&id).is_some_and(|cached| {
                if cached.run_records.front().is_some_and(|record| record.position <= position) {
                    cached.run_records.pop_front();
                }
                cached.is_finished_or_asleep() && cached.last_position() == position
            });
            if is_projected {
                self.coordinations.remove(&id);
                if self.newest.as_ref().is_none_or(|newest| *newest < id) {
                    self.newest = Some(id);
                }
            }
        }
    }
}
