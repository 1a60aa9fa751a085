//! Lets a busy queue grow without updates of its row.
//!
//! Every process writes to a queue several times per run. With a version check, most of these
//! writes would conflict, and an old snapshot would make each one slower than the last. The records
//! of a queue that has an owner are therefore only inserted, under the lock of its row and a check
//! of its epoch (`0003_generation.sql`). Those beyond the counts in the row are its *tail*.
//!
//! Invariants: every read of the row of a queue counts its tail; the row of a queue that may have a
//! tail is updated only under its lock, except by an adoption, which leaves the counts unchanged; a
//! suspended queue has no tail. A message whose write commits after its retry is in the tail twice,
//! which a queue tolerates.
//!
//! Locks the rows of a batch, when stating their versions is not enough.
//! A writer normally states the versions that it expects, and retries after a conflict. It locks
//! and reloads its rows first if they keep changing, or if it updates the row of a queue, whose
//! version does not count its tail. Invariant: the server ends the transaction of a frozen process,
//! so its locks delay others only briefly.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use super::statement::Parameter;
use super::validation::{CachedCoordination, RowChange, View};
use crate::journal::postgres::error::{Connection, Result, StorageError};
use crate::journal::postgres::table::{COLUMNS, StoredRow, get, restore_results};
use crate::journal::postgres::values::Timestamptz;
use crate::journal::queue::Pending;
use crate::journal::{StoredCoordination, fold, row};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::record::Record;
use crate::model::workflow::dispatcher::{self, QUEUE, REGISTRY};

/// How long the row of another process's queue is used without being read again. An idle queue is
/// suspended later than that.
const FRESH_FOR: Duration = Duration::from_secs(2);
/// Follows the number in the JSON of a message's record.
const AFTER_NUMBER: &str = ",\"message\":";

const LATEST: &str = "SELECT batch.recorded_at, batch.body, (SELECT r.number + 1 \
         FROM workflow_records r WHERE r.run_id = known.id AND r.kind = 'message' \
         AND r.number >= known.messages ORDER BY r.number DESC LIMIT 1) \
     FROM unnest($1::text[], $2::bigint[], $3::bigint[]) \
         WITH ORDINALITY AS known(id, batches, messages, rank) \
     LEFT JOIN LATERAL (SELECT r.recorded_at, r.body FROM workflow_records r \
         WHERE r.run_id = known.id AND r.kind = 'history' AND r.number >= known.batches \
         ORDER BY r.number DESC LIMIT 1) AS batch ON true \
     ORDER BY known.rank";

/// Whether this is the id of a queue. The registry of workers rarely changes, and has no tail.
pub(crate) fn is_queue(id: &CoordinationId) -> bool {
    dispatcher::kind_of(id) == Some(QUEUE) && id.as_str()[QUEUE.len() + 1..] != *REGISTRY
}

pub(crate) fn may_have_tail(stored: &StoredCoordination) -> bool {
    is_queue(&stored.request.id) && stored.run.is_some() && !stored.is_asleep()
}

/// Brings the queues among these coordinations up to date with their tails.
pub(crate) async fn count(
    connection: &Connection,
    all: impl Iterator<Item = &mut StoredCoordination>,
) -> Result<()> {
    let queues: Vec<_> = all.filter(|it| may_have_tail(it)).collect();
    if queues.is_empty() {
        return Ok(());
    }
    let known = queues.iter().filter_map(|it| {
        let run = it.run.as_ref()?;
        Some((it.request.id.as_str(), run.batches.cast_signed(), run.messages.cast_signed()))
    });
    let (ids, batches, messages): (Vec<_>, Vec<_>, Vec<_>) = known.collect();
    let rows = connection.query_by_key(LATEST, &[&ids, &batches, &messages]).await?;
    for (queue, found) in queues.into_iter().zip(&rows) {
        if let Some(Timestamptz(at)) = get(found, 0)? {
            let batch = row::json("workflow_records.body", get(found, 1)?);
            fold::apply(queue, at, &batch.map_err(StorageError::Corrupt)?);
        }
        if let Some(messages) = get::<Option<i64>>(found, 2)? {
            count_messages(queue, messages.cast_unsigned());
        }
    }
    Ok(())
}

/// Notes that a queue's inbox has at least this many messages.
pub(crate) fn count_messages(queue: &mut StoredCoordination, messages: u64) {
    if let Some(run) = &mut queue.run {
        run.messages = run.messages.max(messages);
    }
}

/// Whether a record of the batch changes the row of a queue that may have a tail, or the batch
/// would otherwise lock its rows in another order than [`lock`] does.
pub(crate) fn need_lock(batch: &[&Pending], view: &View) -> bool {
    let is_locked_too_early = |queue: &CoordinationId| {
        batch.iter().filter_map(|pending| view.get(&pending.append.id)).any(|other| {
            let id = &other.stored.request.id;
            may_have_tail(&other.stored) || (!is_queue(id) && id > queue)
        })
    };
    batch.iter().filter(|pending| is_queue(&pending.append.id)).any(|pending| {
        let Some(queue) = view.get(&pending.append.id).map(|it| &it.stored) else { return false };
        let fits_tail = match &pending.append.record {
            Record::Begin { .. } => return false,
            Record::Message { .. } => true,
            Record::History { status, .. } => status.kept == queue.kept(),
            _ => false,
        };
        let has_history = queue.run.as_ref().is_some_and(|run| run.batches > 0);
        if may_have_tail(queue) {
            !(fits_tail && has_history)
        } else {
            is_locked_too_early(&pending.append.id)
        }
    })
}

/// The queues that a writer has used recently, each with the location of its row.
#[derive(Default)]
pub(crate) struct RecentQueues(HashMap<CoordinationId, (Instant, Option<String>)>);

impl RecentQueues {
    pub(crate) fn note(&mut self, id: &CoordinationId, place: Option<String>) {
        let known = self.0.entry(id.clone()).or_insert((Instant::now(), None));
        *known = (Instant::now(), place.or(known.1.take()));
    }

    /// Evicts the queues of other processes that may have been suspended by now.
    pub(crate) fn expire(&mut self, view: &mut View, own: &InstanceId) {
        self.0.retain(|id, (used_at, _)| {
            let is_fresh = used_at.elapsed() < FRESH_FOR;
            if !is_fresh && view.get(id).is_some_and(|it| it.stored.owner != *own) {
                view.remove(id);
            }
            is_fresh
        });
    }

    pub(crate) fn place_of(&self, id: &CoordinationId) -> Option<String> {
        self.0.get(id)?.1.clone()
    }
}

/// The arguments for `unanimity_journal_append_to_queue`.
#[derive(Default)]
pub(crate) struct TailColumns<'a> {
    ids: Vec<&'a str>,
    epochs: Vec<i32>,
    places: Vec<Option<&'a str>>,
    /// The range of each queue's messages in the last two arrays.
    firsts: Vec<i32>,
    lasts: Vec<i32>,
    times: Vec<Timestamptz>,
    bodies: Vec<&'a str>,
}

impl<'a> TailColumns<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    pub(crate) fn push(&mut self, change: &'a RowChange) -> Result<()> {
        let length = |it: &Self| i32::try_from(it.bodies.len()).unwrap_or(i32::MAX);
        self.ids.push(change.stored.request.id.as_str());
        self.epochs.push(i32::try_from(change.stored.epoch).unwrap_or(i32::MAX));
        self.places.push(change.place.as_deref());
        self.firsts.push(length(self) + 1);
        for record in change.run_records.iter().filter(|it| it.is_message()) {
            let invalid = || StorageError::InvalidData("a message has no content".to_owned());
            self.bodies.push(&record.body[record.body.find(AFTER_NUMBER).ok_or_else(invalid)?..]);
            self.times.push(Timestamptz(record.at));
        }
        self.lasts.push(length(self));
        Ok(())
    }

    pub(crate) fn parameters(&self) -> [Parameter<'_>; 7] {
        let Self { ids, epochs, places, firsts, lasts, times, bodies } = self;
        [ids, epochs, places, firsts, lasts, times, bodies]
    }
}

/// Applies the results of `unanimity_journal_append_to_queue` to their changes.
pub(crate) fn apply_results(changes: &mut [RowChange], results: &[String]) {
    for (change, result) in changes.iter_mut().filter(|it| it.is_tail).zip(results) {
        let (messages, place) = result.split_once(' ').unwrap_or_default();
        count_messages(&mut change.stored, messages.parse().unwrap_or(0));
        (change.version, change.place) = (change.version_before, Some(place.to_owned()));
    }
}

const IDLE_LIMIT: &str = "SET LOCAL idle_in_transaction_session_timeout = '5s'";

/// Whether a batch that has had this many conflicts is likely to have another.
pub(crate) fn is_contended(batch: &[&Pending], conflicts: u32) -> bool {
    let is_shared = |pending: &&Pending| dispatcher::kind_of(&pending.append.id).is_some();
    (conflicts > 1 || (conflicts == 1 && batch.iter().any(is_shared)))
        && batch.iter().any(|pending| pending.append.record.is_of_run())
}

/// Begins a transaction, locks those of the rows that exist, and brings them up to date in `view`.
/// An append to a tail locks its queue last, so this does too.
pub(crate) async fn lock(
    connection: &Connection,
    ids: &BTreeSet<CoordinationId>,
    view: &mut View,
) -> Result<()> {
    static SQL: LazyLock<String> = LazyLock::new(|| {
        format!(
            "WITH locked AS MATERIALIZED (SELECT t.*, wanted.known \
             FROM unnest($1::text[], $2::bigint[]) WITH ORDINALITY AS wanted(id, known, rank) \
             JOIN coordination_transactions t ON t.coordination_id = wanted.id \
             ORDER BY wanted.rank FOR NO KEY UPDATE OF t) \
         SELECT {COLUMNS} FROM locked t WHERE t.version <> t.known"
        )
    });
    let mut ids: Vec<_> = ids.iter().collect();
    ids.sort_by_key(|id| is_queue(id));
    let (names, versions): (Vec<&str>, Vec<i64>) =
        ids.iter().map(|id| (id.as_str(), view.get(*id).map_or(0, |it| it.version))).unzip();
    connection.begin(IDLE_LIMIT).await?;
    let rows = connection.query_prepared(&SQL, &[&names, &versions]).await?;
    let mut rows = rows.iter().map(StoredRow::read).collect::<Result<Vec<_>>>()?;
    restore_results(connection, &mut rows).await?;
    for StoredRow { stored, version, .. } in rows {
        view.insert(stored.request.id.clone(), CachedCoordination::loaded(stored, version));
    }
    let mut queues: Vec<_> =
        ids.iter().filter(|id| is_queue(id)).filter_map(|id| view.remove(*id)).collect();
    count(connection, queues.iter_mut().map(|it| Arc::make_mut(&mut it.stored))).await?;
    view.extend(queues.into_iter().map(|it| (it.stored.request.id.clone(), it)));
    Ok(())
}
