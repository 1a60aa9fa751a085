//! Locks the rows of a batch, when stating their versions is not enough.
//!
//! A writer normally states the versions that it expects, and retries after a conflict. It locks
//! and reloads its rows first if they keep changing, or if it updates the row of a queue, whose
//! version does not count its tail. Invariant: the server ends the transaction of a frozen process,
//! so its locks delay others only briefly.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use super::error::{Connection, Result};
use super::table::{COLUMNS, StoredRow};
use super::tails;
use super::validation::{CachedCoordination, View};
use crate::journal::queue::Pending;
use crate::model::dispatcher;
use crate::model::ids::CoordinationId;

const BEGIN: &str = "BEGIN; SET LOCAL idle_in_transaction_session_timeout = '5s'";

/// Whether a batch that has had this many conflicts is likely to have another.
pub(super) fn is_contended(batch: &[&Pending], conflicts: u32) -> bool {
    let is_shared = |pending: &&Pending| dispatcher::kind_of(&pending.append.id).is_some();
    (conflicts > 1 || (conflicts == 1 && batch.iter().any(is_shared)))
        && batch.iter().any(|pending| pending.append.record.is_of_run())
}

/// Begins a transaction, locks those of the rows that exist, and brings them up to date in `view`.
/// An append to a tail locks its queue last, whereas earlier releases lock all rows by id.
pub(super) async fn lock(
    connection: &Connection,
    ids: &BTreeSet<CoordinationId>,
    view: &mut View,
    are_queues_last: bool,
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
    ids.sort_by_key(|id| are_queues_last && tails::is_queue(id));
    let (names, versions): (Vec<&str>, Vec<i64>) =
        ids.iter().map(|id| (id.as_str(), view.get(*id).map_or(0, |it| it.version))).unzip();
    connection.batch_execute(BEGIN).await?;
    for row in connection.query_prepared(&SQL, &[&names, &versions]).await? {
        let StoredRow { stored, version, .. } = StoredRow::read(&row)?;
        view.insert(
            stored.request.id.clone(),
            CachedCoordination { stored: Arc::new(stored), version },
        );
    }
    let mut queues: Vec<_> =
        ids.iter().filter(|id| tails::is_queue(id)).filter_map(|id| view.remove(*id)).collect();
    tails::count(connection, queues.iter_mut().map(|it| Arc::make_mut(&mut it.stored))).await?;
    view.extend(queues.into_iter().map(|it| (it.stored.request.id.clone(), it)));
    Ok(())
}
