//! Locks the rows of a batch while several processes write to the same queue.
//!
//! A writer normally states the versions that it expects, and retries after a conflict. With a
//! shared queue most writes would conflict, so it locks and reloads its rows first. Invariant: the
//! server ends the transaction of a frozen process, so its locks delay others only briefly.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use super::error::{Connection, Result};
use super::table::{COLUMNS, StoredRow};
use super::validation::{CachedCoordination, View};
use crate::journal::queue::Pending;
use crate::model::dispatcher;
use crate::model::ids::CoordinationId;

/// How long a writer locks its rows after a conflict.
const PERIOD: Duration = Duration::from_secs(60);
const BEGIN: &str = "BEGIN; SET LOCAL idle_in_transaction_session_timeout = '5s'";

#[derive(Default)]
pub(super) struct Contention {
    conflicted_at: Option<Instant>,
}

impl Contention {
    pub(super) fn note_conflict(&mut self, batch: &[&Pending]) {
        if batch.iter().any(|pending| dispatcher::kind_of(&pending.append.id).is_some()) {
            self.conflicted_at = Some(Instant::now());
        }
    }

    pub(super) fn affects(&self, batch: &[&Pending]) -> bool {
        self.conflicted_at.is_some_and(|at| at.elapsed() < PERIOD)
            && batch.iter().any(|pending| pending.append.record.is_of_run())
    }
}

/// Begins a transaction, locks those of the rows that exist, and brings them up to date in `view`.
pub(super) async fn lock(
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
    let (names, versions): (Vec<&str>, Vec<i64>) =
        ids.iter().map(|id| (id.as_str(), view.get(id).map_or(0, |it| it.version))).unzip();
    connection.batch_execute(BEGIN).await?;
    for row in connection.query_prepared(&SQL, &[&names, &versions]).await? {
        let StoredRow { stored, version, .. } = StoredRow::read(&row)?;
        view.insert(
            stored.request.id.clone(),
            CachedCoordination { stored: Arc::new(stored), version },
        );
    }
    Ok(())
}
