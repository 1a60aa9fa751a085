//! Decides which records are written, based on the rules shared by all journals and on the expected
//! stream versions.
//!
//! Invariant: the caller holds the log lock, has an up-to-date view, and adds each record to the
//! view before validating the next.

use std::borrow::Cow;

use rusqlite::Connection;

use super::error::{Result, StorageError};
use super::streams::{self, VersionAssignment};
use super::tables::table;
use super::view::{CachedCoordination, View};
use crate::journal::queue::Pending;
use crate::journal::{Answer, JournalError, StoredCoordination, rules, runs};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::record::Record;
use crate::model::request::CoordinationRequest;
use crate::protocol::lock_block::tombstones_against;

/// Whether to write a record.
pub(crate) enum Verdict {
    /// Write it. If it appends events, they get these versions.
    Write(Option<Vec<u64>>),
    /// An earlier attempt already wrote it.
    AlreadyWritten,
    /// Do not write it.
    Reject(Answer),
}

impl Verdict {
    fn of_skipped(answer: Answer) -> Self {
        match answer {
            Answer::Recorded => Self::AlreadyWritten,
            answer => Self::Reject(answer),
        }
    }
}

/// Validates one record.
pub(crate) fn validate(
    connection: &Connection,
    view: &mut View,
    pending: &mut Pending,
    context: &Context<'_>,
) -> Result<Verdict> {
    let id = &pending.append.id;
    if !pending.is_retry && view.get(id).is_some_and(CachedCoordination::is_ended) {
        view.evict_applied(connection)?;
    }
    if let Record::Begin { request, .. } = &pending.append.record {
        // A retried begin may already be in the log.
        if let Some(error) = context.overload.filter(|_| !pending.is_retry) {
            return Ok(Verdict::Reject(Answer::Failed(error.clone())));
        }
        let mut existing = find(connection, view, id)?;
        if view.has_tombstones {
            for tombstone in tombstones_against(request, pending.append.at) {
                if existing.is_none() {
                    existing = find(connection, view, &tombstone)?;
                }
            }
        }
        let run = request.parent().map(|run| find(connection, view, &run)).transpose()?;
        let (existing, run) = (existing.as_deref(), run.flatten());
        return match rules::response_to_begin(&pending.append, existing, run.as_deref()) {
            None => validate_events(connection, view, request, context),
            Some(answer) => Ok(Verdict::of_skipped(answer)),
        };
    }
    if view.get(id).is_none()
        && let Some(stored) = table::find(connection, id)?
    {
        view.load_from_row(stored);
    }
    let stored = view.get(id).map(|existing| existing.summary.get());
    let is_written = pending.is_retry
        && view.get(id).is_some_and(|existing| {
            let mut records = existing.records.iter().chain(&existing.run_records);
            records.any(|it| pending.append.is_stored_as(it.at, &it.record))
        });
    let Context { own, path, .. } = context;
    let answer = rules::response_if_skipped(stored.as_deref(), (pending, is_written), own, path);
    let Some(answer) = answer else {
        if let Some(stored) = &stored {
            runs::number_message(stored, &mut pending.append.record);
        }
        return Ok(Verdict::Write(None));
    };
    view.remove_unchanged(id);
    Ok(Verdict::of_skipped(answer))
}

/// The existing coordination with this id, if any.
fn find<'a>(
    connection: &Connection,
    view: &'a View,
    id: &CoordinationId,
) -> Result<Option<Cow<'a, StoredCoordination>>> {
    match view.get(id) {
        Some(existing) => Ok(Some(existing.summary.get())),
        None if view.is_newer_than_tables(id) || !table::exists(connection, id)? => Ok(None),
        None => Ok(table::find(connection, id)?.map(Cow::Owned)),
    }
}

/// Validates a new begin. If it appends events, its streams must be at the expected versions.
fn validate_events(
    connection: &Connection,
    view: &View,
    request: &CoordinationRequest,
    context: &Context<'_>,
) -> Result<Verdict> {
    if !streams::appends(request) {
        return Ok(Verdict::Write(None));
    }
    let assignment = match view.events().assign_versions(connection, view.tail() + 1, request) {
        // Reject only this request, not the rest of the batch.
        Err(error @ StorageError::Corrupt(_)) => {
            return Ok(Verdict::Reject(Answer::Failed(error.at(context.path))));
        }
        assignment => assignment?,
    };
    Ok(match assignment {
        VersionAssignment::Assigned(versions) => Verdict::Write(Some(versions)),
        VersionAssignment::Mismatch { stream, expected, actual } => {
            Verdict::Reject(Answer::VersionMismatch { stream, expected, actual })
        }
    })
}

/// Information about the journal and this process.
pub(crate) struct Context<'a> {
    pub(crate) path: &'a str,
    pub(crate) own: &'a InstanceId,
    /// If set, new coordinations are rejected with this error, because the backlog is too large and
    /// the tables cannot be written.
    pub(crate) overload: Option<&'a JournalError>,
}
