//! Finds out what became of writes whose confirmation was lost.
//!
//! Invariant: a write is recognized by its recorded time and content, never by the id and owner of
//! its coordination, which a repeated request shares with the original.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::error::{Connection, Result, StorageError};
use super::table::get;
use super::values::Timestamptz;
use crate::journal::queue::Pending;
use crate::journal::row;
use crate::model::ids::CoordinationId;
use crate::model::record::Record;
use crate::model::time::Timestamp;

/// How long a reachable server may still execute a statement of a lost connection.
const LATE_WRITE_MAX: Duration = Duration::from_secs(600);

const RECORDS: &str = "SELECT coordination_id, recorded_at, body FROM coordination_records \
     WHERE coordination_id = ANY($1::text[]) AND recorded_at = ANY($2::timestamptz[])";
const MESSAGES: &str = "SELECT run_id, recorded_at, body FROM workflow_records \
     WHERE run_id = ANY($1::text[]) AND kind = 'message' AND recorded_at = ANY($2::timestamptz[])";

/// Returns the positions of the records that a failed attempt has written. Call this after loading
/// their coordinations, so that a write which commits in between causes a conflict, unless it only
/// has messages for `tails`.
pub(super) async fn find_written(
    connection: &Connection,
    batch: &[&Pending],
) -> Result<Vec<usize>> {
    let mut written = Vec::new();
    for (sql, are_messages) in [(RECORDS, false), (MESSAGES, true)] {
        let is_wanted = |(_, pending): &(usize, &&Pending)| {
            let is_message = matches!(pending.append.record, Record::Message { .. });
            pending.is_retry && is_message == are_messages
        };
        let wanted = || batch.iter().enumerate().filter(is_wanted);
        let (ids, times): (Vec<&str>, Vec<Timestamptz>) =
            wanted().map(|(_, it)| (it.append.id.as_str(), Timestamptz(it.append.at))).unzip();
        if ids.is_empty() {
            continue;
        }
        for found in connection.query(sql, &[&ids, &times]).await? {
            let (id, at): (&str, Timestamptz) = (get(&found, 0)?, get(&found, 1)?);
            let record = row::json("body", get(&found, 2)?).map_err(StorageError::Corrupt)?;
            let same = wanted().filter(|(_, it)| {
                it.append.id.as_str() == id && it.append.is_stored_as(at.0, &record)
            });
            written.extend(same.map(|(position, _)| position));
        }
    }
    Ok(written)
}

/// The coordinations that this process may own without driving them, because the confirmation of
/// their begin or adoption was lost. It adopts them like those of a dead process.
#[derive(Default)]
pub(super) struct Undriven(HashMap<CoordinationId, LostWrites>);

#[derive(Default)]
struct LostWrites {
    /// The times of the begins.
    begins: Vec<Timestamp>,
    has_adoption: bool,
    /// When an adoption pass first failed to find the coordination.
    missing_since: Option<Instant>,
}

impl Undriven {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn ids(&self) -> Vec<&str> {
        self.0.keys().map(CoordinationId::as_str).collect()
    }

    /// Whether the coordination that began at this time is one of them.
    pub(super) fn contains(&self, id: &str, created_at: Timestamp) -> bool {
        let lost = CoordinationId::new(id).ok().and_then(|id| self.0.get(&id));
        lost.is_some_and(|it| it.has_adoption || it.begins.contains(&created_at))
    }

    pub(super) fn add_begin(&mut self, id: CoordinationId, at: Timestamp) {
        self.writes_of(id).begins.push(at);
    }

    pub(super) fn add_adoption(&mut self, id: CoordinationId) {
        self.writes_of(id).has_adoption = true;
    }

    fn writes_of(&mut self, id: CoordinationId) -> &mut LostWrites {
        let lost = self.0.entry(id).or_default();
        lost.missing_since = None;
        lost
    }

    /// Notes that the engine now drives this coordination.
    pub(super) fn remove(&mut self, id: &CoordinationId) {
        // The map is usually empty, so avoid hashing the id.
        if !self.0.is_empty() {
            self.0.remove(id);
        }
    }

    /// Forgets the writes that can no longer take effect. Call this after an adoption pass.
    pub(super) fn expire(&mut self) {
        self.0.retain(|_, it| {
            it.missing_since.get_or_insert_with(Instant::now).elapsed() < LATE_WRITE_MAX
        });
    }
}
