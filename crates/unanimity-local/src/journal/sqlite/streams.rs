//! Assigns versions and positions to events, in log order.
//!
//! Invariants: every process that reads the log assigns the same versions and positions; an event
//! is either held here or in the tables; a stream's events held here continue those in the tables
//! without a gap.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use rusqlite::Connection;

use super::error::{Result, StorageError};
use super::log;
use super::tables::event_table;
use crate::model::ids::{CoordinationId, StreamId};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::stream::{EventDraft, StreamEvent};
use crate::model::time::Timestamp;

/// The events of one begin record.
#[derive(Debug)]
pub(crate) struct AppendedEvents {
    /// The position of the begin in the log.
    pub(crate) log_position: i64,
    pub(crate) at: Timestamp,
    pub(crate) request: Arc<CoordinationRequest>,
    /// The global position of the first event.
    first: u64,
    /// The event versions, one per operation.
    versions: Vec<u64>,
}

impl AppendedEvents {
    /// The global position of the last event.
    fn last(&self) -> u64 {
        self.first + self.versions.len() as u64 - 1
    }

    /// The event of the operation at `index`.
    pub(crate) fn event(&self, index: usize) -> Result<StreamEvent> {
        let draft = draft(&self.request, index)?;
        Ok(StreamEvent {
            stream: stream_id(draft.stream)?,
            version: self.versions[index],
            kind: draft.kind.to_owned(),
            data: draft.data(),
            metadata: draft.metadata(),
            position: self.first + index as u64,
            recorded_at: self.at,
            coordination: self.request.id.clone(),
        })
    }

    /// Its events, in order.
    pub(crate) fn events(&self) -> impl Iterator<Item = Result<StreamEvent>> + '_ {
        (0..self.versions.len()).map(|index| self.event(index))
    }
}

/// Parses the event of an operation. It may be invalid if the log is corrupt.
fn draft(request: &CoordinationRequest, index: usize) -> Result<EventDraft<'_>> {
    EventDraft::of(&request.operations[index]).map_err(|error| {
        StorageError::Corrupt(format!("'{}': operations[{index}] {error}", request.id))
    })
}

fn stream_id(text: &str) -> Result<StreamId> {
    StreamId::new(text)
        .map_err(|error| StorageError::Corrupt(format!("invalid stream id {text:?}: {error}")))
}

/// The result of [`UnprojectedEvents::assign_versions`].
pub(crate) enum VersionAssignment {
    /// A version for each operation.
    Assigned(Vec<u64>),
    /// A stream is not at the version that the request expects.
    Mismatch { stream: StreamId, expected: u64, actual: u64 },
}

type EventsByStream =
    HashMap<StreamId, VecDeque<(Arc<AppendedEvents>, usize)>, foldhash::fast::RandomState>;

/// The events not yet applied to the tables.
#[derive(Default)]
pub(crate) struct UnprojectedEvents {
    /// The global position of the last event overall.
    last: u64,
    /// A lower bound for positions: the next event gets a higher one.
    floor: u64,
    /// The log position up to which `last` accounts for events.
    counted: i64,
    /// The log position up to which the tables are complete.
    watermark: i64,
    /// In log order.
    unprojected: VecDeque<Arc<AppendedEvents>>,
    by_stream: EventsByStream,
}

impl UnprojectedEvents {
    /// Starts after the events in the tables. Must run in the transaction that read the watermark.
    pub(crate) fn load(connection: &Connection, watermark: i64) -> Result<Self> {
        let last = event_table::last_position(connection)?;
        let floor = log::event_floor(connection)?;
        Ok(Self { last, floor, counted: watermark, watermark, ..Self::default() })
    }

    /// Whether the events of the record at this position have already been counted.
    pub(crate) fn has_counted(&self, log_position: i64) -> bool {
        log_position <= self.counted
    }

    pub(crate) fn last_position(&self) -> u64 {
        self.last
    }

    /// The version of a stream before `log_position`.
    pub(crate) fn version(
        &self,
        connection: &Connection,
        stream: &str,
        log_position: i64,
    ) -> Result<u64> {
        match self.by_stream.get(stream).and_then(VecDeque::back) {
            Some((appended, index)) => Ok(appended.versions[*index]),
            None => event_table::version_before(connection, stream, log_position),
        }
    }

    /// Assigns versions to the events of a request that begins at `log_position`, if every stream
    /// is at the expected version.
    pub(crate) fn assign_versions(
        &self,
        connection: &Connection,
        log_position: i64,
        request: &CoordinationRequest,
    ) -> Result<VersionAssignment> {
        let mut current: HashMap<&str, u64> = HashMap::new();
        let mut versions = Vec::with_capacity(request.operations.len());
        for index in 0..request.operations.len() {
            let draft = draft(request, index)?;
            let (version, is_first) = match current.get(draft.stream) {
                Some(version) => (*version, false),
                None => (self.version(connection, draft.stream, log_position)?, true),
            };
            let expected = draft.expected_version.filter(|_| is_first);
            if let Some(expected) = expected.filter(|expected| *expected != version) {
                let stream = stream_id(draft.stream)?;
                return Ok(VersionAssignment::Mismatch { stream, expected, actual: version });
            }
            current.insert(draft.stream, version + 1);
            versions.push(version + 1);
        }
        Ok(VersionAssignment::Assigned(versions))
    }

    /// Appends the events of the begin at `log_position`.
    pub(crate) fn add(
        &mut self,
        log_position: i64,
        at: Timestamp,
        request: &Arc<CoordinationRequest>,
        versions: Vec<u64>,
    ) -> Result<()> {
        self.counted = log_position;
        if versions.is_empty() {
            return Ok(());
        }
        let first = self.last.max(self.floor) + 1;
        self.last = first + versions.len() as u64 - 1;
        // Another process may have applied the events to the tables before this process read them.
        if log_position <= self.watermark {
            return Ok(());
        }
        let request = Arc::clone(request);
        let appended = Arc::new(AppendedEvents { log_position, at, request, first, versions });
        for index in 0..appended.versions.len() {
            let stream = stream_id(draft(&appended.request, index)?.stream)?;
            self.by_stream.entry(stream).or_default().push_back((Arc::clone(&appended), index));
        }
        self.unprojected.push_back(appended);
        Ok(())
    }

    /// The unapplied events up to `watermark`.
    pub(crate) fn up_to(&self, watermark: i64) -> Vec<Arc<AppendedEvents>> {
        let first =
            self.unprojected.iter().take_while(|appended| appended.log_position <= watermark);
        first.map(Arc::clone).collect()
    }

    /// Removes the events up to `watermark`, which are now in the tables.
    pub(crate) fn remove_projected(&mut self, watermark: i64) {
        self.watermark = self.watermark.max(watermark);
        while let Some(appended) = self.unprojected.front()
            && appended.log_position <= watermark
            && let Some(appended) = self.unprojected.pop_front()
        {
            for index in 0..appended.versions.len() {
                let Ok(draft) = draft(&appended.request, index) else { continue };
                let Some(events) = self.by_stream.get_mut(draft.stream) else { continue };
                events.pop_front();
                if events.is_empty() {
                    self.by_stream.remove(draft.stream);
                }
            }
        }
    }

    /// The global position up to which every event is in the tables.
    pub(crate) fn last_projected(&self) -> u64 {
        self.unprojected.front().map_or(self.last, |appended| appended.first - 1)
    }

    /// The first unapplied events after a global position.
    pub(crate) fn read_all(&self, after: u64, limit: usize) -> Result<Vec<StreamEvent>> {
        let begin = self.unprojected.partition_point(|appended| appended.last() <= after);
        let mut events = Vec::new();
        for appended in self.unprojected.iter().skip(begin) {
            for event in appended.events() {
                if events.len() >= limit {
                    return Ok(events);
                }
                let event = event?;
                if event.position > after {
                    events.push(event);
                }
            }
        }
        Ok(events)
    }

    /// Returns a stream's unapplied events from version `from`, and its last version in the tables.
    /// The version is `None` if the entire stream is in the tables.
    pub(crate) fn read_stream(
        &self,
        stream: &StreamId,
        from: u64,
        limit: usize,
    ) -> Result<(Vec<StreamEvent>, Option<u64>)> {
        let Some(events) = self.by_stream.get(stream) else { return Ok((Vec::new(), None)) };
        let projected = events.front().map(|(appended, index)| appended.versions[*index] - 1);
        let skipped = from.saturating_sub(projected.unwrap_or(0) + 1);
        let skipped = usize::try_from(skipped).unwrap_or(usize::MAX);
        let events = events.iter().skip(skipped).take(limit);
        let events = events.map(|(appended, index)| appended.event(*index));
        Ok((events.collect::<Result<_>>()?, projected))
    }

    /// The global position of a coordination's last event, if it has not been applied yet.
    pub(crate) fn last_position_of(&self, id: &CoordinationId) -> Option<u64> {
        let appended = self.unprojected.iter().rev().find(|appended| appended.request.id == *id);
        appended.map(|appended| appended.last())
    }
}

/// Whether this request appends events.
pub(crate) fn appends(request: &CoordinationRequest) -> bool {
    request.kind == CoordinationType::EventSourcing
}
