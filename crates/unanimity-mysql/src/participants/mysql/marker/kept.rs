//! Finds and expires the markers and COMMIT rows that are kept after their coordinations.
//!
//! Both tables have an invisible column `attempt`, which earlier releases leave NULL. Invariant:
//! the store keeps its markers only if both have that column and its index, so that no statement
//! reads the rows of several days.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};

use mysql_async::{Conn, Row};

use super::super::text::{self, DEADLOCK, LOCK_TIMEOUT, code, column, describe, literal};
use super::super::xid::Xids;
use super::super::{MySql, Scope, Store, writer};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::time::Timestamp;
use crate::participants::markers::{Attempt, EXPIRY_BATCH, Expiry, Marker, newest};
use crate::participants::sql::MarkerDialect;

/// Each table, with the column that tells a commit from an abort.
const TABLES: [(&str, &str); 2] =
    [("unanimity_prepared", "fenced"), ("unanimity_decisions", "decision")];

/// The state of the two columns.
#[derive(Default)]
pub(in super::super) struct AttemptColumns {
    exist: AtomicBool,
    /// Whether an open transaction has prevented their creation.
    were_blocked: AtomicBool,
}

async fn has_column(conn: &mut Conn, table: &str) -> Result<bool, String> {
    let text = format!(
        "SELECT 1 FROM information_schema.STATISTICS WHERE TABLE_SCHEMA = DATABASE() \
         AND TABLE_NAME = '{table}' AND INDEX_NAME = '{table}_by_time'"
    );
    Ok(text::value(conn, &text).await?.is_some())
}

/// Adds the columns to the tables of an earlier release, unless the user may not, or an open
/// transaction is in the way.
pub(in super::super) async fn set_up(store: &Store, conn: &mut Conn) -> Result<(), String> {
    let columns = &store.dialect.attempts;
    for (table, kind) in TABLES {
        if has_column(conn, table).await? {
            continue;
        }
        let alter = format!(
            "ALTER TABLE {table} ADD COLUMN attempt BIGINT NULL INVISIBLE, \
             ADD INDEX {table}_by_time ({kind}, attempt)"
        );
        // Other transactions queue behind the statement while it waits.
        let brief = "SET @unanimity_wait = @@lock_wait_timeout;SET SESSION lock_wait_timeout = 1";
        let altered = text::run(conn, &format!("{brief};{alter}")).await;
        text::run(conn, "SET SESSION lock_wait_timeout = @unanimity_wait").await?;
        let Err(failure) = altered else { continue };
        // Another service may have been quicker.
        if has_column(conn, table).await? {
            continue;
        }
        let is_blocked = matches!(code(&failure.error), Some(LOCK_TIMEOUT | DEADLOCK));
        let was_blocked = columns.were_blocked.swap(is_blocked, Ordering::Relaxed);
        if is_blocked && !was_blocked {
            tracing::warn!(
                store = store.label(),
                "an open transaction prevents the store from adding a column, so it keeps no \
                 commit markers yet; it tries again every minute"
            );
        } else if !is_blocked {
            tracing::warn!(
                store = store.label(),
                error = describe(&failure.error),
                "the store cannot keep its commit markers, so it may repeat work after the journal \
                 is restored; grant ALTER on the database to the user in the dsn, and restart"
            );
        }
        return Ok(());
    }
    columns.were_blocked.store(false, Ordering::Relaxed);
    columns.exist.store(true, Ordering::Relaxed);
    Ok(())
}

async fn query(store: &Store, text: &str) -> Result<Vec<Row>, String> {
    let mut lease = writer(&store.pool).await?;
    let rows = text::rows(&mut lease.session().conn, text).await?;
    lease.mark_clean();
    Ok(rows)
}

/// The condition for the COMMIT rows of this store.
fn own_rows(scope: &Scope) -> String {
    let [cluster, store] = [scope.cluster.as_str(), scope.store.as_str()].map(literal);
    format!("decision = 'COMMIT' AND cluster_id = {cluster} AND store_name = {store}")
}

/// Returns SQL that reads the id and the attempt of this store's markers, and then those of its
/// COMMIT rows. `rest` starts with a condition on the attempt.
fn select_kept(scope: &Scope, rest: &str) -> String {
    let (branch, own) = (scope.names.branch(), own_rows(scope));
    let (length, branch) = (branch.len(), literal(branch));
    format!(
        "SELECT COALESCE((SELECT coordination_id FROM unanimity_xids x WHERE x.xid = p.xid), \
         LEFT(xid, LENGTH(xid) - {length})), attempt, HEX(xid) \
         FROM unanimity_prepared p FORCE INDEX (unanimity_prepared_by_time) \
         WHERE fenced = FALSE AND RIGHT(xid, {length}) = {branch} AND {rest};\
         SELECT coordination_id, attempt, NULL \
         FROM unanimity_decisions FORCE INDEX (unanimity_decisions_by_time) WHERE {own} AND {rest}"
    )
}

/// The condition for the oldest rows that have expired.
fn expired(expiry: &Expiry, limit: usize) -> String {
    let (after, before, open) = (expiry.after.0, expiry.before.0, expiry.open_as_sql());
    format!(
        "attempt > {after} AND attempt < {before} AND attempt NOT IN ({open}) \
         ORDER BY attempt LIMIT {limit}"
    )
}

fn time_in(row: &Row, index: usize) -> Timestamp {
    Timestamp(column(row, index).and_then(|it| it.parse().ok()).unwrap_or(0))
}

fn delete_marker(key: &str, at: Timestamp) -> String {
    format!("DELETE FROM unanimity_prepared WHERE xid = {key} AND attempt = {};", at.0)
}

fn delete_row(scope: &Scope, id: &str, at: Timestamp) -> String {
    format!(
        "DELETE FROM unanimity_decisions WHERE cluster_id = {} AND coordination_id = {} \
         AND attempt = {};",
        literal(scope.cluster.as_str()),
        literal(id),
        at.0
    )
}

impl MarkerDialect<Self> for MySql {
    const HAS_ATTEMPT_COLUMN: bool = true;

    fn keeps_markers(&self) -> bool {
        self.attempts.exist.load(Ordering::Relaxed)
    }

    fn names_under(scope: &Scope, name: &StoreName) -> Xids {
        Xids::new(&scope.cluster, name, &scope.names.database)
    }

    async fn find_stray(store: &Store, expiry: &Expiry) -> Result<Option<Timestamp>, String> {
        let expired = expired(expiry, 1);
        let text = format!(
            "SELECT attempt FROM unanimity_prepared WHERE fenced = FALSE AND {expired};\
             SELECT attempt FROM unanimity_decisions WHERE decision = 'COMMIT' AND {expired}"
        );
        Ok(query(store, &text).await?.iter().map(|row| time_in(row, 0)).min())
    }

    async fn find_markers(
        store: &Store,
        scope: &Scope,
        id: &CoordinationId,
    ) -> Result<Vec<Marker>, String> {
        let attempt = if store.dialect.keeps_markers() { "attempt" } else { "NULL" };
        let (key, own, name) = (scope.names.xid(id).key, own_rows(scope), literal(id.as_str()));
        let text = format!(
            "SELECT {attempt} FROM unanimity_prepared WHERE xid = {key} AND NOT fenced;\
             SELECT {attempt} FROM unanimity_decisions WHERE {own} AND coordination_id = {name}"
        );
        let rows = query(store, &text).await?;
        Ok(rows.iter().map(|row| Marker::new(id.clone(), time_in(row, 0))).collect())
    }

    async fn list_markers(
        store: &Store,
        scope: &Scope,
        until: Timestamp,
        limit: usize,
    ) -> Result<Vec<Marker>, String> {
        if !store.dialect.keeps_markers() {
            return Ok(Vec::new());
        }
        let latest = format!("attempt <= {} ORDER BY attempt DESC LIMIT {limit}", until.0);
        let rows = query(store, &select_kept(scope, &latest)).await?;
        let marker =
            |row| Some(Marker::new(CoordinationId::new(&column(row, 0)?).ok()?, time_in(row, 1)));
        Ok(newest(rows.iter().filter_map(marker).collect(), limit))
    }

    /// The id of a hashed xid stays, because the next attempt may have written it already.
    async fn remove_marker(
        store: &Store,
        scope: &Scope,
        id: &CoordinationId,
        attempt: Attempt,
    ) -> Result<(), String> {
        let marker = delete_marker(&scope.names.xid(id).key, attempt.time());
        let row = delete_row(scope, id.as_str(), attempt.time());
        query(store, &format!("START TRANSACTION;{marker}{row}COMMIT")).await.map(drop)
    }

    /// Finds the rows without locking, and deletes them by their primary keys.
    async fn expire_markers(store: &Store, scope: &Scope, expiry: &Expiry) -> Result<bool, String> {
        if store.dialect.attempts.were_blocked.load(Ordering::Relaxed) {
            let mut lease = writer(&store.pool).await?;
            set_up(store, &mut lease.session().conn).await?;
            lease.mark_clean();
        }
        if !store.dialect.keeps_markers() {
            return Ok(false);
        }
        let rows = query(store, &select_kept(scope, &expired(expiry, EXPIRY_BATCH))).await?;
        let mut deletes = String::new();
        for row in &rows {
            let (id, at) = (column(row, 0).unwrap_or_default(), time_in(row, 1));
            let Some(key) = column(row, 2).map(|hex| format!("X'{hex}'")) else {
                deletes.push_str(&delete_row(scope, &id, at));
                continue;
            };
            deletes.push_str(&delete_marker(&key, at));
            if CoordinationId::new(&id).is_ok_and(|id| scope.names.xid(&id).is_hashed) {
                // If the marker has gone since the query, a new attempt may be using the id.
                let _ = write!(
                    deletes,
                    "SET @unanimity_count = ROW_COUNT();\
                     DELETE FROM unanimity_xids WHERE xid = {key} AND @unanimity_count > 0;"
                );
            }
        }
        if !deletes.is_empty() {
            query(store, &format!("START TRANSACTION;{deletes}COMMIT")).await?;
        }
        Ok(rows.len() >= EXPIRY_BATCH)
    }
}
