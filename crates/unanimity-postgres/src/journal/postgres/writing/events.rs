//! Encodes a batch's events as parameters of `unanimity_journal_append_events`, and decodes the
//! result.
//!
//! Invariant: only the server assigns versions and positions, under its lock, in the transaction
//! that writes the begins.
//!
//! Events are appended last, under the counter row's lock, which is held until commit. They
//! therefore become visible in position order, which a sequence could not guarantee.

use std::collections::HashMap;

use tokio_postgres::types::ToSql;

use super::statement::{self, Composition};
use crate::journal::postgres::error::{Result, StorageError};
use crate::journal::postgres::values::Timestamptz;
use crate::journal::{Answer, StoredCoordination};
use crate::model::ids::{CoordinationId, StreamId};
use crate::model::stream::EventDraft;

/// The number of parameters of the SQL function.
const PARAMETERS: usize = 10;
/// Matches any stream version.
const ANY: i64 = -1;

/// A stream to which the batch appends.
struct KnownStream {
    /// Its 1-based index in the array of streams.
    sql_index: i32,
    /// The last coordination that appends to it.
    coordination: i32,
}

/// One array per parameter. Indexes are 1-based, as in SQL.
#[derive(Default)]
pub(crate) struct EventColumns<'a> {
    ids: Vec<&'a CoordinationId>,
    names: Vec<&'a str>,
    begun: Vec<Timestamptz>,
    lasts: Vec<i32>,
    streams: Vec<&'a str>,
    known: HashMap<&'a str, KnownStream, foldhash::fast::RandomState>,
    coordinations: Vec<i32>,
    stream_indexes: Vec<i32>,
    expected: Vec<i64>,
    kinds: Vec<&'a str>,
    data: Vec<String>,
    metadata: Vec<String>,
}

impl<'a> EventColumns<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    /// Adds the events of a new coordination.
    pub(crate) fn push(&mut self, stored: &'a StoredCoordination) -> Result<()> {
        let request = &*stored.request;
        self.ids.push(&request.id);
        self.names.push(request.id.as_str());
        self.begun.push(Timestamptz(stored.created_at));
        let coordination = sql_index(self.ids.len());
        for operation in &request.operations {
            let draft = EventDraft::of(operation)
                .map_err(|error| StorageError::InvalidData(error.to_string()))?;
            let (sql_index, is_first) = self.stream_index_of(draft.stream, coordination);
            // Only a request's first event for each stream is checked against the stream's version.
            let expected = draft.expected_version.filter(|_| is_first);
            self.coordinations.push(coordination);
            self.stream_indexes.push(sql_index);
            self.expected.push(expected.map_or(ANY, signed));
            self.kinds.push(draft.kind);
            self.data.push(draft.data().to_json());
            self.metadata.push(draft.metadata().to_json());
        }
        self.lasts.push(sql_index(self.kinds.len()));
        Ok(())
    }

    /// Returns the stream's index, and whether this is the coordination's first event for that
    /// stream.
    fn stream_index_of(&mut self, stream: &'a str, coordination: i32) -> (i32, bool) {
        if let Some(known) = self.known.get_mut(stream) {
            let is_first = known.coordination != coordination;
            known.coordination = coordination;
            return (known.sql_index, is_first);
        }
        self.streams.push(stream);
        let sql_index = sql_index(self.streams.len());
        self.known.insert(stream, KnownStream { sql_index, coordination });
        (sql_index, true)
    }

    /// Adds the parts that append the events. Plain clauses are cheaper for a single event, unless
    /// they are planned each time.
    pub(crate) fn add_to<'b>(&'b self, parts: &mut Composition<'b>, keeps_plans: bool) {
        let is_single = keeps_plans && self.kinds.len() == 1;
        if is_single {
            parts.add(true, &statement::COUNTED, &[&self.streams[0], &self.expected[0]]);
        }
        let part = if is_single { &statement::ONE_EVENT } else { &statement::EVENTS };
        parts.add(!self.is_empty(), part, &self.parameters());
    }

    /// The parameters, in the order of the function's arguments.
    fn parameters(&self) -> [&(dyn ToSql + Sync); PARAMETERS] {
        [
            &self.names,
            &self.begun,
            &self.lasts,
            &self.streams,
            &self.coordinations,
            &self.stream_indexes,
            &self.expected,
            &self.kinds,
            &self.data,
            &self.metadata,
        ]
    }

    /// Decodes the function's result, which has two numbers per coordination.
    pub(crate) fn answers(&self, numbers: &[i64]) -> Result<Vec<(CoordinationId, Answer)>> {
        let pairs = numbers.as_chunks::<2>().0.iter().map(|pair| self.answer(pair[0], pair[1]));
        let answers = self.ids.iter().map(|id| (*id).clone()).zip(pairs);
        answers.map(|(id, answer)| Ok((id, answer?))).collect()
    }

    /// Decodes one response. `found` is the position of the last appended event or, if negative,
    /// the negated index of the event whose version did not match.
    fn answer(&self, found: i64, version: i64) -> Result<Answer> {
        if let Ok(through) = u64::try_from(found) {
            return Ok(Answer::Appended { through });
        }
        let corrupt = |what: &str| {
            StorageError::Corrupt(format!("unanimity_journal_append_events returned {found}{what}"))
        };
        let at = |sql_index: i64| usize::try_from(sql_index - 1).unwrap_or(usize::MAX);
        let event = at(-found);
        let sql_index = self.stream_indexes.get(event).ok_or_else(|| corrupt(""))?;
        let stream = self.streams.get(at((*sql_index).into())).ok_or_else(|| corrupt(""))?;
        Ok(Answer::VersionMismatch {
            stream: StreamId::new(stream).map_err(|error| corrupt(&format!(": {error}")))?,
            expected: unsigned(self.expected[event]),
            actual: unsigned(version),
        })
    }
}

/// The 1-based index of the last of `count` items.
fn sql_index(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

pub(crate) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

pub(crate) fn unsigned(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}
