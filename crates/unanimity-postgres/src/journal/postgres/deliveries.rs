//! Detects commits that overlap a read of the stores, with one query before the read and one after.
//!
//! The first query records which coordinations are open. A coordination can affect the read if it
//! is open after the read, was open before it, or began and finished during it. The last kind is
//! found by position, which increases with each begin. Invariant: a coordination that finished
//! before the first query's snapshot is not a conflict, and one that finished later is.

use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use super::error::{Connection, Result, StorageError};
use super::pool::CROWDED_MAX;
use super::reader::boxed;
use super::shared::Inner;
use super::table::{COLUMNS, StoredRow, first, get};
use super::writing::queue::Request;
use crate::base::tasks::spawn_boxed;
use crate::journal::{JournalReply, WatchedRead};
use crate::model::ids::StoreName;
use crate::protocol::whole_reads::{Conflict, ReadSet, changed, is_listed};

/// How many coordinations other sessions can begin while the server runs one `INSERT`. Positions
/// are assigned before the commit, so the first query may miss a row whose position is below the
/// highest one it sees.
const IN_FLIGHT_MAX: i64 = 500;

const BEGIN: &str = "SELECT txid_current_snapshot()::text, \
     coalesce((SELECT position FROM coordination_transactions \
         ORDER BY created_at DESC LIMIT 1), 0), \
     ARRAY(SELECT coordination_id FROM coordination_transactions \
         WHERE completed_at IS NULL AND coordination_type = 'two_phase_commit')";

/// Tests whether the row changed after a snapshot. `xmin` holds only the low 32 bits of the
/// transaction id, so the full id is reconstructed from the next id to be assigned, which is always
/// higher.
const CHANGED_SINCE: &str = "NOT txid_visible_in_snapshot(latest.id \
     - ((latest.id - t.xmin::text::bigint) & 4294967295), $2::text::txid_snapshot)";

/// $1: the stores. $2, $3 and $4: the snapshot, position and open ids from the first query.
static SINCE: LazyLock<String> = LazyLock::new(|| {
    let ended = "t.completed_at IS NOT NULL AND t.decision = 'COMMIT'";
    let of_reader = "t.coordination_type = 'two_phase_commit' AND t.participating_stores && $1";
    format!(
        "WITH latest AS (SELECT txid_snapshot_xmax(txid_current_snapshot()) AS id) \
         SELECT {COLUMNS} FROM coordination_transactions t \
         WHERE t.completed_at IS NULL AND {of_reader} \
         UNION ALL SELECT {COLUMNS} FROM coordination_transactions t \
         WHERE t.coordination_id = ANY($4) AND {ended} AND {of_reader} \
         UNION ALL SELECT {COLUMNS} FROM latest, coordination_transactions t \
         WHERE t.position > $3 AND t.coordination_id <> ALL($4) AND {ended} AND {of_reader} \
         AND {CHANGED_SINCE}"
    )
});

/// Without this index, finding the rows that began and finished during a read takes a full table
/// scan. It is created on the first read, because a journal without readers does not need it.
const INDEX: &str = "idx_coordination_transactions_position";

/// An interrupted build leaves an invalid index. A running build also holds a lock on the table.
const IS_ABANDONED: &str = "SELECT NOT indisvalid AND NOT EXISTS (SELECT FROM pg_locks \
         WHERE relation = indrelid AND mode = 'ShareUpdateExclusiveLock') \
     FROM pg_index WHERE indexrelid = to_regclass($1)";

/// Indexing a large table is slow, and no caller waits for it.
const INDEX_TIMEOUT: Duration = Duration::from_secs(86_400);

/// The state of the journal when a read began.
struct ReadMark {
    snapshot: String,
    position: i64,
    open: Vec<String>,
}

/// A read in progress.
struct PostgresRead {
    inner: Arc<Inner>,
    mark: Arc<ReadMark>,
}

impl WatchedRead for PostgresRead {
    fn conflicts(&self, read: Arc<ReadSet>, reply: JournalReply<Vec<Conflict>>) {
        let mark = Arc::clone(&self.mark);
        let list =
            boxed(reply, async move |connection, _| conflicts(connection, &mark, &read).await);
        self.inner.send_to_reader(Request::QueryByKey(list));
    }
}

/// Begins a read.
pub(crate) fn begin_read(inner: &Arc<Inner>, reply: JournalReply<Box<dyn WatchedRead>>) {
    let shared = Arc::clone(inner);
    let begin = boxed(reply, async move |connection, _| {
        create_index(Arc::clone(&shared));
        let (inner, mark) = (Arc::clone(&shared), Arc::new(mark(connection).await?));
        Ok(Box::new(PostgresRead { inner, mark }) as Box<dyn WatchedRead>)
    });
    inner.send_to_reader(Request::QueryByKey(begin));
}

/// Records which coordinations are open.
async fn mark(connection: &Connection) -> Result<ReadMark> {
    let rows = connection.query_prepared(BEGIN, &[]).await?;
    let Some(row) = rows.first() else {
        return Err(StorageError::Unavailable("the query returned no row".to_owned()));
    };
    let latest: i64 = get(row, 1)?;
    Ok(ReadMark { snapshot: get(row, 0)?, position: latest - IN_FLIGHT_MAX, open: get(row, 2)? })
}

/// Lists the conflicting coordinations that were open at any time since the mark.
async fn conflicts(
    connection: &Connection,
    mark: &ReadMark,
    read: &ReadSet,
) -> Result<Vec<Conflict>> {
    let stores: Vec<&str> = read.stores().map(StoreName::as_str).collect();
    let ReadMark { snapshot, position, open } = mark;
    let rows =
        connection.query_prepared(SINCE.as_str(), &[&stores, snapshot, position, open]).await?;
    let mut found = Vec::new();
    for row in &rows {
        let stored = StoredRow::read(row)?.stored;
        let is_over = stored.completed_at.is_some();
        if (stored.is_prepared() || is_listed(&stored.request, stored.decision))
            && let Some(store) = read.overlap_with(&changed(&stored.request))
        {
            let id = Some(stored.request.id.clone());
            found.push(Conflict { id, began_at: stored.created_at, store: store.clone(), is_over });
        }
    }
    Ok(found)
}

/// Creates the index in the background, unless it exists or this process has already tried.
fn create_index(inner: Arc<Inner>) {
    if inner.has_tried_index.swap(true, Ordering::Relaxed) {
        return;
    }
    spawn_boxed(async move {
        let made = async {
            let guest = inner.borrow(false, CROWDED_MAX).await?;
            let found = guest.query(IS_ABANDONED, &[&INDEX]).await?;
            if !found.is_empty() && !first::<bool>(&found)? {
                return Ok(());
            }
            let connection = inner.connect().await?;
            // Outside a transaction, a pooler's session may have any search path.
            let schema = "SELECT relnamespace::regnamespace::text FROM pg_class \
                          WHERE oid = 'coordination_transactions'::regclass";
            let schema: String = first(&connection.query(schema, &[]).await?)?;
            if !found.is_empty() {
                let sql = format!("DROP INDEX CONCURRENTLY IF EXISTS {schema}.{INDEX}");
                connection.execute_alone(&sql, INDEX_TIMEOUT).await?;
            }
            let sql = format!(
                "CREATE INDEX CONCURRENTLY IF NOT EXISTS {INDEX} \
                 ON {schema}.coordination_transactions(position)"
            );
            connection.execute_alone(&sql, INDEX_TIMEOUT).await
        };
        if let Err(error) = made.await {
            let error = error.at(inner.label());
            tracing::warn!(
                %error,
                "consistent reads will be slow until the owner of the journal's tables creates \
                 the index {INDEX} on coordination_transactions(position)"
            );
        }
    });
}
