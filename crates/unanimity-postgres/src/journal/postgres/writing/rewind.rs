//! The statements for a journal that has gone back in time (`protocol/rewind`).
//!
//! The notes are rows of `journal_meta`, which earlier releases ignore. A log loses only its end,
//! so a process need only look for its last commit. Invariant: a standby, which may merely be
//! behind, is never taken for a journal that has lost records.

use crate::base::clock::now;
use crate::journal::postgres::backup::TOKENS_GAP;
use crate::journal::postgres::error::{Connection, Result, StorageError};
use crate::journal::postgres::shared::Inner;
use crate::journal::postgres::table::get;
use crate::journal::postgres::values::Timestamptz;
use crate::journal::postgres::writing::tails;
use crate::journal::{NoteChange, NoteList, StoredCoordination};
use crate::model::ids::CoordinationId;
use crate::model::time::Timestamp;
use crate::protocol::restore::restored_position;
use crate::protocol::rewind::Confirmed;

/// The number of rows that are remembered of one commit. Another process may add records to one.
const ROWS_MAX: usize = 4;

const ROWS: &str = "SELECT pg_is_in_recovery(), t.created_at, t.version, \
         (SELECT value::bigint FROM journal_meta WHERE key = 'removed') \
     FROM unnest($1::text[]) WITH ORDINALITY AS own (id, rank) \
     LEFT JOIN coordination_transactions t ON t.coordination_id = own.id ORDER BY own.rank";

const READ_NOTES: &str = "SELECT key, value FROM journal_meta WHERE starts_with(key, $1)";
const CHANGE_NOTES: &str = "WITH old AS (DELETE FROM journal_meta WHERE key = ANY($1::text[])) \
     INSERT INTO journal_meta SELECT * FROM unnest($2::text[], $3::text[]) ORDER BY 1 \
     ON CONFLICT (key) DO UPDATE SET value = excluded.value";

const OWNED: &str = "SELECT coordination_id FROM coordination_transactions \
     WHERE completed_at IS NULL AND owner = $1";

/// Some rows of this process's last commit.
#[derive(Default)]
pub(crate) struct LastCommit {
    rows: Vec<(CoordinationId, Confirmed)>,
    /// Whether the server may have changed since the journal was last seen to have them.
    pub(crate) is_unchecked: bool,
}

impl LastCommit {
    /// Notes the rows of a commit, with their numbers of records. Those of queues are skipped,
    /// because their tails are counted elsewhere.
    pub(crate) fn note<'a>(&mut self, rows: impl Iterator<Item = (&'a StoredCoordination, i64)>) {
        let mut rows = rows.filter(|(it, _)| !tails::is_queue(&it.request.id)).peekable();
        if rows.peek().is_some() {
            self.rows.clear();
            self.rows.extend(rows.take(ROWS_MAX).map(|(stored, records)| {
                (stored.request.id.clone(), Confirmed { began_at: stored.created_at, records })
            }));
        }
    }

    /// Whether the journal has lost the commit. It is reported only once.
    pub(crate) async fn is_lost(&mut self, connection: &Connection) -> Result<bool> {
        let ids: Vec<&str> = self.rows.iter().map(|(id, _)| id.as_str()).collect();
        let rows = if ids.is_empty() {
            Vec::new()
        } else {
            connection.query_by_key(ROWS, &[&ids]).await?
        };
        let mut is_lost = false;
        for (row, (_, confirmed)) in rows.iter().zip(&self.rows) {
            if get(row, 0)? {
                return Ok(false);
            }
            let found = get::<Option<Timestamptz>>(row, 1)?.zip(get::<Option<i64>>(row, 2)?);
            let found = found.map(|(at, records)| Confirmed { began_at: at.0, records });
            is_lost |= confirmed.is_lost(found, get::<Option<i64>>(row, 3)?.map(Timestamp));
        }
        self.is_unchecked = false;
        if is_lost {
            self.rows.clear();
        }
        Ok(is_lost)
    }
}

/// Implements [`crate::journal::Journal::notes`].
pub(crate) async fn notes(
    connection: &Connection,
    change: &NoteChange,
    prefix: &str,
) -> Result<NoteList> {
    change_notes(connection, change).await?;
    let rows = connection.query_prepared(READ_NOTES, &[&prefix]).await?;
    rows.iter().map(|row| Ok((get(row, 0)?, get(row, 1)?))).collect()
}

pub(crate) async fn change_notes(connection: &Connection, change: &NoteChange) -> Result<()> {
    if change.is_empty() {
        return Ok(());
    }
    let (keys, values): (Vec<&str>, Vec<&str>) =
        change.put.iter().map(|(key, value)| (key.as_str(), value.as_str())).unzip();
    connection.query(CHANGE_NOTES, &[&change.delete, &keys, &values]).await.map(drop)
}

/// Implements [`crate::journal::Journal::advance_counters`]. A missing privilege is only logged,
/// because the journal works without this.
pub(crate) async fn advance_counters(connection: &Connection, inner: &Inner) -> Result<()> {
    let position = restored_position(0, now());
    let mut statements = vec![format!(
        "SELECT setval('lock_fencing_token_seq', last_value + {TOKENS_GAP}) \
         FROM lock_fencing_token_seq"
    )];
    if inner.has_events.load(std::sync::atomic::Ordering::Relaxed) {
        statements.push(format!(
            "UPDATE coordination_event_counter \
             SET last_position = greatest(last_position, {position})"
        ));
    }
    for statement in statements {
        match connection.batch_execute(&statement).await {
            Err(error @ StorageError::Refused(_)) => tracing::error!(
                error = %error.at(inner.label()),
                "cannot advance a counter after the journal has lost records; run: {statement}"
            ),
            done => done?,
        }
    }
    Ok(())
}

/// Lists the open coordinations that the journal has as this process's.
pub(crate) async fn owned(connection: &Connection, inner: &Inner) -> Result<Vec<CoordinationId>> {
    let rows = connection.query(OWNED, &[&inner.own.as_str()]).await?;
    Ok(rows.iter().filter_map(|row| CoordinationId::new(get(row, 0).ok()?).ok()).collect())
}
