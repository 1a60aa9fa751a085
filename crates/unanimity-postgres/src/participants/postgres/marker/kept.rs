//! Finds and expires the markers and COMMIT rows that are kept after their coordinations.
//!
//! A marker's `prepared_at` is its attempt, and a COMMIT row has it at the end of `read_only`.
//! Invariant: the store keeps them only if both tables have their index, so that no statement reads
//! the rows of several days.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio_postgres::error::SqlState;
use tokio_postgres::{Error, SimpleQueryMessage};

use super::super::client::Client;
use super::super::delivery::is_unencodable;
use super::super::gid::Gids;
use super::super::statement::literal;
use super::super::{Postgres, Scope, Store};
use super::{LOCK, is_true, run};
use crate::db::postgres::migration::Change;
use crate::db::postgres::{describe, rows_of};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::time::Timestamp;
use crate::participants::last_resource::decode_attempt;
use crate::participants::markers::{Attempt, EXPIRY_BATCH, Expiry, Marker, newest};
use crate::participants::sql::MarkerDialect;
use crate::participants::sql::pool::Purpose;

/// The planner cannot estimate the conditions on attempts, and would read the entire table.
const BY_INDEX: &str = "SET LOCAL enable_seqscan = off;SET LOCAL enable_sort = off;\
    SET LOCAL enable_bitmapscan = off;SET LOCAL jit = off";
const MARKER_TIME: &str = "(extract(epoch FROM prepared_at) * 1000000)::bigint";
const ROW_ATTEMPT: &str = "substring(read_only FROM '([0-9]+)[]]$')::bigint";

/// The state of the two indexes.
#[derive(Default)]
pub(in super::super) struct Indexes {
    exist: AtomicBool,
    /// Whether a prepared transaction has prevented their creation.
    were_blocked: AtomicBool,
}

/// The changes that create the indexes. Each vacuum reads an entire index, so with the rows of
/// several days it waits for a share of them to be dead.
pub(in super::super) fn changes() -> [Change; 2] {
    [("unanimity_prepared", "fenced, prepared_at"), ("unanimity_decisions", "decision, decided_at")]
        .map(|(table, columns)| Change {
            table,
            is_applied: format!("to_regclass('{table}_by_time') IS NOT NULL"),
            sql: format!(
                "CREATE INDEX IF NOT EXISTS {table}_by_time ON {table} ({columns});\n\
                 ALTER TABLE {table} SET (autovacuum_vacuum_scale_factor = 0.02);\n"
            ),
        })
}

/// Creates the missing indexes, unless the user may not, or a prepared transaction is in the way.
pub(in super::super) async fn set_up(store: &Store, client: &Client) -> Result<(), String> {
    let (indexes, failed) = (&store.dialect.indexes, |error: Error| describe(&error));
    let tables = if store.dialect.has_decisions.load(Ordering::Relaxed) { 2 } else { 1 };
    for change in changes().into_iter().take(tables) {
        if is_true(client, &format!("SELECT {}", change.is_applied)).await.map_err(failed)? {
            continue;
        }
        let create = format!("BEGIN;{LOCK}SET LOCAL lock_timeout = 100;{}COMMIT", change.sql);
        let Err(error) = run(client, &create).await else { continue };
        client.batch_execute("ROLLBACK").await.map_err(failed)?;
        let is_blocked = error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE);
        indexes.were_blocked.store(is_blocked, Ordering::Relaxed);
        if !is_blocked {
            tracing::warn!(
                store = store.label(),
                error = describe(&error),
                "the store cannot keep its commit markers, so it may repeat work after the journal \
                 is restored; have the owner of its tables run `unanimity migrate`"
            );
        }
        return Ok(());
    }
    indexes.were_blocked.store(false, Ordering::Relaxed);
    indexes.exist.store(true, Ordering::Relaxed);
    Ok(())
}

/// Runs statements in one transaction. There are no rows if the database cannot encode them.
async fn query(store: &Store, purpose: Purpose, text: &str) -> Result<Answers, String> {
    let mut lease = store.pool.lease(purpose).await?;
    let text = format!("{};{BY_INDEX};{text}", lease.session().client.own_path);
    let answers = match lease.session().client.simple_query(&text).await {
        Err(error) if is_unencodable(&error) => Vec::new(),
        answers => answers.map_err(|error| describe(&error))?,
    };
    lease.mark_clean();
    Ok(answers)
}

type Answers = Vec<SimpleQueryMessage>;

/// The condition for the markers of this store that have an attempt.
fn kept_markers(scope: &Scope) -> String {
    let own = scope.names.prefixes().map(|it| format!("starts_with(gid, {})", literal(it)));
    let own = own.collect::<Vec<_>>().join(" OR ");
    format!("NOT fenced AND ({own}) AND {MARKER_TIME} % 1000 = {}", Attempt::MICROS)
}

/// The condition for the COMMIT rows of this store, if it has the table.
fn own_rows(store: &Store, scope: &Scope) -> Option<String> {
    let (cluster, name) = (literal(scope.cluster.as_str()), literal(scope.store.as_str()));
    let own = format!("decision = 'COMMIT' AND cluster_id = {cluster} AND store_name = {name}");
    store.dialect.has_decisions.load(Ordering::Relaxed).then_some(own)
}

fn time(at: Timestamp) -> String {
    if at == Timestamp::NEVER { "'infinity'".to_owned() } else { literal(&at.to_rfc3339()) }
}

/// The condition for the expired rows that have an attempt, and their order.
fn expired(expiry: &Expiry, column: &str, attempt: &str) -> String {
    let (after, before, open) = (time(expiry.after), time(expiry.before), expiry.open_as_sql());
    format!(
        "{column} > {after} AND {column} < {before} AND {attempt} % 1000 = {} \
         AND {attempt} NOT IN ({open}) ORDER BY {column}",
        Attempt::MICROS
    )
}

fn select_markers(rest: &str) -> String {
    format!("SELECT gid, coordination_id, {MARKER_TIME}, NULL FROM unanimity_prepared WHERE {rest}")
}

fn select_rows(rest: &str) -> String {
    format!(
        "SELECT NULL, coordination_id, (extract(epoch FROM decided_at) * 1000000)::bigint, \
         read_only FROM unanimity_decisions WHERE {rest}"
    )
}

/// Reads the results of [`select_markers`] and [`select_rows`].
fn markers_in(scope: &Scope, answers: &Answers) -> Vec<Marker> {
    let markers = rows_of(answers).filter_map(|row| {
        let at = Timestamp(row.get(2)?.parse().ok()?);
        Some(if let Some(gid) = row.get(0) {
            Marker::new(scope.names.id_of(gid, row.get(1))?, at)
        } else {
            let id = CoordinationId::new(row.get(1)?).ok()?;
            Marker { id, at, attempt: decode_attempt(row.get(3)?) }
        })
    });
    markers.collect()
}

/// Returns SQL that deletes markers together with the names of their hashed gids, and counts them.
fn delete_markers(condition: &str) -> String {
    format!(
        "WITH old AS (DELETE FROM unanimity_prepared WHERE {condition} RETURNING gid), \
         names AS (DELETE FROM unanimity_gids WHERE gid = ANY (ARRAY(SELECT gid FROM old))) \
         SELECT count(*) FROM old"
    )
}

impl MarkerDialect<Self> for Postgres {
    fn keeps_markers(&self) -> bool {
        self.indexes.exist.load(Ordering::Relaxed)
    }

    fn names_under(scope: &Scope, name: &StoreName) -> Gids {
        Gids::new(&scope.cluster, name, scope.names.encodes_all)
    }

    async fn find_stray(store: &Store, expiry: &Expiry) -> Result<Option<Timestamp>, String> {
        let oldest = |table, kind, column, attempt| {
            let expired = expired(expiry, column, attempt);
            format!("SELECT {attempt} FROM {table} WHERE {kind} AND {expired} LIMIT 1;")
        };
        let mut text = oldest("unanimity_prepared", "NOT fenced", "prepared_at", MARKER_TIME);
        if store.dialect.has_decisions.load(Ordering::Relaxed) {
            text +=
                &oldest("unanimity_decisions", "decision = 'COMMIT'", "decided_at", ROW_ATTEMPT);
        }
        let answers = query(store, Purpose::Work, &text).await?;
        Ok(rows_of(&answers).filter_map(|row| row.get(0)?.parse().ok()).min().map(Timestamp))
    }

    async fn find_markers(
        store: &Store,
        scope: &Scope,
        id: &CoordinationId,
    ) -> Result<Vec<Marker>, String> {
        let gid = scope.names.gid(id);
        let marker = |name| select_markers(&format!("gid = {} AND NOT fenced", literal(name)));
        let row = |own| format!("{own} AND coordination_id = {}", literal(id.as_str()));
        let mut texts: Vec<String> = gid.names().map(marker).collect();
        texts.extend(own_rows(store, scope).map(|own| select_rows(&row(own))));
        if gid.other.is_none() && id.as_str().is_ascii() {
            texts = vec![texts.join(";")];
        }
        let mut found = Vec::new();
        for text in texts {
            found.extend(markers_in(scope, &query(store, Purpose::Delivery, &text).await?));
        }
        Ok(found)
    }

    async fn list_markers(
        store: &Store,
        scope: &Scope,
        until: Timestamp,
        limit: usize,
    ) -> Result<Vec<Marker>, String> {
        let latest =
            |column| format!("{column} <= {} ORDER BY {column} DESC LIMIT {limit}", time(until));
        let mut text =
            select_markers(&format!("{} AND {}", kept_markers(scope), latest("prepared_at")));
        if let Some(own) = own_rows(store, scope) {
            let rest = format!("{own} AND {ROW_ATTEMPT} > 0 AND {}", latest("decided_at"));
            text.extend([";", &select_rows(&rest)]);
        }
        Ok(newest(markers_in(scope, &query(store, Purpose::Delivery, &text).await?), limit))
    }

    async fn remove_marker(
        store: &Store,
        scope: &Scope,
        id: &CoordinationId,
        attempt: Attempt,
    ) -> Result<(), String> {
        let (gid, at) = (scope.names.gid(id), attempt.time());
        // The name of a hashed gid stays, because the next attempt may have written it already.
        let marker = |name| {
            let (name, at) = (literal(name), time(at));
            format!("DELETE FROM unanimity_prepared WHERE gid = {name} AND prepared_at = {at}")
        };
        let mut texts: Vec<String> = gid.names().map(marker).collect();
        texts.extend(own_rows(store, scope).map(|own| {
            format!(
                "DELETE FROM unanimity_decisions WHERE {own} AND coordination_id = {} \
                 AND {ROW_ATTEMPT} = {}",
                literal(id.as_str()),
                at.0
            )
        }));
        for text in texts {
            query(store, Purpose::Delivery, &text).await?;
        }
        Ok(())
    }

    async fn expire_markers(store: &Store, scope: &Scope, expiry: &Expiry) -> Result<bool, String> {
        if store.dialect.indexes.were_blocked.load(Ordering::Relaxed) {
            let mut lease = store.pool.lease(Purpose::Work).await?;
            set_up(store, &lease.session().client).await?;
            lease.mark_clean();
        }
        let batch = |table, own: &str, column, attempt| {
            format!(
                "ctid = ANY (ARRAY(SELECT ctid FROM {table} WHERE {own} AND {} \
                 LIMIT {EXPIRY_BATCH}))",
                expired(expiry, column, attempt)
            )
        };
        let markers = batch("unanimity_prepared", &kept_markers(scope), "prepared_at", MARKER_TIME);
        let mut text = format!("SET LOCAL synchronous_commit = off;{}", delete_markers(&markers));
        if let Some(own) = own_rows(store, scope) {
            let rows = batch("unanimity_decisions", &own, "decided_at", ROW_ATTEMPT);
            text.extend([
                ";WITH old AS (DELETE FROM unanimity_decisions WHERE ",
                &rows,
                " RETURNING 1) SELECT count(*) FROM old",
            ]);
        }
        let (answers, full) = (query(store, Purpose::Work, &text).await?, EXPIRY_BATCH.to_string());
        Ok(rows_of(&answers).any(|row| row.get(0) == Some(&full)))
    }
}
