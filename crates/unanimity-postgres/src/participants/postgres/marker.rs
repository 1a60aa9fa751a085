//! The marker: a row that exists if and only if its prepared transaction was committed.
//!
//! The marker is written inside the prepared transaction, and distinguishes "already committed"
//! from "never prepared". An abort that finds nothing prepared writes an *abort marker* (a row with
//! `fenced` set). A prepare that is still in flight then fails on the primary key, so nothing is
//! prepared after the abort has been acknowledged. A second table maps hashed gids to their ids. We
//! use a row rather than the transaction id because the marker must be lost together with the
//! transaction: after a failover, the new primary reuses the same transaction ids. Invariant:
//! deleting the marker of a coordination that has finished in all stores has no effect.
//!
//! Transactions that 0.1.0 decided are finished by the transaction number stored with the decision.

pub(super) mod kept;

use std::sync::atomic::Ordering;
use tokio_postgres::Error;

use super::client::Client;
use super::delivery::is_unencodable;
use super::gid::Gid;
use super::statement::literal;
use super::step;
use super::values::text_array;
use super::{Scope, Store, fencing};
use crate::base::clock::now;
use crate::db::postgres::{
    describe, describe_hidden_table, describe_inherited_path, hidden_tables_sql, rows_of,
};
use crate::model::ids::CoordinationId;
use crate::model::time::Timestamp;
use crate::participants::markers::Attempt;
use crate::participants::sql::pool::Purpose;
use crate::participants::sql::{created_at, creation_note};

/// The marker table.
pub(super) const TABLE: &str = "unanimity_prepared";

/// Ensures that only one of several concurrently starting processes creates the tables.
pub(super) const LOCK: &str = "SELECT pg_advisory_xact_lock(hashtext('unanimity_prepared'));";

/// Rows are inserted and deleted once per coordination, so autovacuum would never catch up if it
/// waited for a fraction of the table or throttled itself. The "C" collation compares bytes, which
/// is sufficient.
pub(super) const CREATE: &str = r#"
CREATE TABLE IF NOT EXISTS unanimity_prepared (
    gid text COLLATE "C" PRIMARY KEY,
    coordination_id text NOT NULL,
    fenced boolean NOT NULL DEFAULT false,
    prepared_at timestamptz NOT NULL DEFAULT now()
) WITH (
    autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000,
    autovacuum_vacuum_cost_delay = 0
);
CREATE TABLE IF NOT EXISTS unanimity_gids (
    gid text COLLATE "C" PRIMARY KEY,
    coordination_id text NOT NULL
);
"#;

/// The error for a store that may never be the last resource, on a server that has prepared
/// transactions disabled.
pub(super) const PREPARE_DISABLED: &str = "max_prepared_transactions is 0, so transactions cannot \
    be prepared; set max_prepared_transactions = 64 in postgresql.conf or run ALTER SYSTEM SET \
    max_prepared_transactions = 64, then restart the server; alternatively, remove \
    last_resource=False so that the store acts as the last resource and does not need to prepare";

/// Creates missing tables. Returns their creation time, if it was recorded.
pub(super) async fn set_up(client: &Client) -> Result<Option<Timestamp>, String> {
    let facts = "SELECT pg_is_in_recovery(), \
                 to_regclass('unanimity_prepared') IS NULL, \
                 to_regclass('unanimity_prepared') IS NOT NULL \
                 AND to_regclass('unanimity_gids') IS NOT NULL \
                 AND to_regclass('unanimity_fencing_tokens') IS NOT NULL \
                 AND to_regclass('unanimity_barrier') IS NOT NULL";
    let facts = last_row(client, facts).await.map_err(|error| describe(&error))?;
    let [is_standby, is_new, is_there] = &facts[..] else {
        return Err(
            "the server did not report its capabilities; check that it is a PostgreSQL server"
                .to_owned(),
        );
    };
    if is_standby.as_deref() == Some("t") {
        return Err("the server is a read-only standby; use the primary in the dsn".to_owned());
    }
    check_inherited_path(client, is_new.as_deref() == Some("t")).await?;
    if is_there.as_deref() != Some("t") {
        let note = if is_new.as_deref() == Some("t") {
            // Another process may have created the tables since, and has read its own note.
            format!(
                "DO $$ BEGIN IF obj_description('unanimity_prepared'::regclass, 'pg_class') \
                 IS NULL THEN COMMENT ON TABLE unanimity_prepared IS {}; END IF; END $$;",
                literal(&creation_note())
            )
        } else {
            String::new()
        };
        let create = format!("BEGIN;{LOCK}{CREATE}{}{}{note}COMMIT", fencing::CREATE, step::CREATE);
        run(client, &create).await.map_err(|error| not_created(&error))?;
    }
    // An abort marker is only needed while its prepare may be in flight, which is less than a day.
    let old = "DELETE FROM unanimity_prepared \
               WHERE fenced AND prepared_at < now() - interval '1 day'";
    run(client, old).await.map_err(|error| describe(&error))?;
    step::purge(client).await.map_err(|error| describe(&error))?;
    let note = "SELECT obj_description(to_regclass('unanimity_prepared'), 'pg_class')";
    let note = last_row(client, note).await.map_err(|error| describe(&error))?;
    Ok(note.first().and_then(Option::as_deref).and_then(created_at))
}

/// Reports the tables that only the session's ignored `search_path` finds, because earlier releases
/// may have used them. The store's own tables among them are an error, unless the role or the
/// address has chosen a path that has them too. The application's tables only cause a warning,
/// because any client of a pooler may have left that path behind.
async fn check_inherited_path(client: &Client, is_new: bool) -> Result<(), String> {
    if client.named_path.is_some() {
        return Ok(());
    }
    let text = "SELECT setting FROM pg_settings WHERE name = 'search_path' \
                AND setting <> reset_val";
    let answers = client.simple_query(text).await.map_err(|error| describe(&error))?;
    let Some(path) = rows_of(&answers).next().and_then(|row| row.get(0)) else { return Ok(()) };
    let sql = hidden_tables_sql(&literal(path), TABLE);
    let hidden = last_row(client, &sql).await.map_err(|error| describe(&error))?;
    let [Some(example), Some(has_marker), Some(is_chosen)] = &hidden[..] else { return Ok(()) };
    if has_marker == "t" && is_new {
        return Err(describe_inherited_path(TABLE, path));
    }
    if has_marker == "t" && is_chosen != "t" {
        return Err(describe_hidden_table(TABLE, path));
    }
    let reason = describe_hidden_table(example, path);
    tracing::warn!("{reason}");
    Ok(())
}

/// Runs a query that returns a boolean.
pub(super) async fn is_true(client: &Client, text: &str) -> Result<bool, Error> {
    Ok(last_row(client, text).await?.first().and_then(Option::as_deref) == Some("t"))
}

fn not_created(error: &Error) -> String {
    format!(
        "cannot create the tables unanimity_prepared, unanimity_gids, unanimity_fencing_tokens \
         and unanimity_barrier: {}; grant CREATE on the first schema in the search_path to the \
         user in the dsn",
        describe(error)
    )
}

/// Returns SQL that writes the marker.
pub(super) fn insert(values: &[String; 3]) -> String {
    let [gid, id, at] = values.each_ref().map(|it| literal(it));
    format!(
        "INSERT INTO unanimity_prepared (gid, coordination_id, prepared_at) \
         VALUES ({gid}, {id}, {at})"
    )
}

/// Returns a marker's time: its attempt, or else a time that cannot be mistaken for one.
pub(super) fn time_of(attempt: Option<Attempt>) -> String {
    attempt.map_or_else(|| Timestamp(now().as_millis() * 1_000), Attempt::time).to_rfc3339()
}

/// Returns SQL that records the id of a hashed gid.
pub(super) fn remember_gid(gid: &Gid) -> String {
    format!(
        "INSERT INTO unanimity_gids VALUES ({}, {}) ON CONFLICT (gid) DO NOTHING",
        literal(&gid.text),
        literal(&gid.id)
    )
}

/// The state of a marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MarkerState {
    None,
    Committed,
    Aborted,
}

/// Reads the marker of this gid.
pub(super) async fn read(client: &Client, gid: &str) -> Result<MarkerState, Error> {
    let text = format!("SELECT fenced FROM unanimity_prepared WHERE gid = {}", literal(gid));
    Ok(state_of(&last_row(client, &text).await?))
}

/// Writes an abort marker under one of the gid's names unless a marker exists, and returns the
/// marker's state. Waits briefly for a prepare that is in flight.
pub(super) async fn write_abort_marker(
    client: &Client,
    gid: &Gid,
    name: &str,
) -> Result<MarkerState, Error> {
    let (gid, id) = (literal(name), literal(&gid.id));
    let text = format!(
        "BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE;SET LOCAL lock_timeout = 1000;\
         INSERT INTO unanimity_prepared (gid, coordination_id, fenced) \
         VALUES ({gid}, {id}, true) ON CONFLICT (gid) DO NOTHING;\
         SELECT fenced FROM unanimity_prepared WHERE gid = {gid};COMMIT"
    );
    Ok(state_of(&last_row(client, &text).await?))
}

/// Deletes markers and COMMIT rows. If the coordinations have ended, deletes all of their rows.
pub(super) async fn forget(
    store: &Store,
    scope: &Scope,
    ids: &[CoordinationId],
    have_ended: bool,
) -> Result<(), String> {
    let mut lease = store.pool.lease(Purpose::Work).await?;
    let (client, failed) = (&lease.session().client, |error: Error| describe(&error));
    let (cluster, name) = (literal(scope.cluster.as_str()), literal(scope.store.as_str()));
    let mut batches = vec![ids];
    while let Some(ids) = batches.pop() {
        let all = literal(&text_array(ids.iter().map(CoordinationId::as_str)));
        let own = format!("cluster_id = {cluster} AND coordination_id = ANY ({all}::text[])");
        let (mut rows, condition) = if have_ended {
            (format!("DELETE FROM unanimity_barrier WHERE {own} AND store_name = {name};"), "")
        } else {
            (String::new(), " AND decision = 'COMMIT'")
        };
        if store.dialect.has_decisions.load(Ordering::Relaxed) {
            rows.extend(["DELETE FROM unanimity_decisions WHERE ", &own, condition, ";"]);
        }
        if have_ended {
            // The journal removes them next, and a marker that came back would look like a loss.
            rows.push_str("SET LOCAL synchronous_commit TO DEFAULT;");
        }
        let gids: Vec<Gid> = ids.iter().map(|id| scope.names.gid(id)).collect();
        match delete(client, &gids, |_| true, &rows).await {
            // An id that the database cannot encode has no rows, and its marker is ASCII-encoded.
            Err(error) if is_unencodable(&error) => {
                client.batch_execute("ROLLBACK").await.map_err(failed)?;
                if ids.len() > 1 {
                    batches.extend(ids.chunks(1));
                } else {
                    delete(client, &gids, str::is_ascii, "").await.map_err(failed)?;
                }
            }
            deleted => deleted.map_err(failed)?,
        }
    }
    lease.mark_clean();
    Ok(())
}

/// Deletes the markers under all names that `has_name` accepts, and runs the SQL in `also` in the
/// same transaction. The commit is asynchronous, because it is harmless if a crash restores some
/// markers. We force an index scan, because the planner would otherwise scan the entire table,
/// including all rows deleted since the last vacuum.
async fn delete(
    client: &Client,
    gids: &[Gid],
    has_name: fn(&str) -> bool,
    also: &str,
) -> Result<(), Error> {
    let names = || gids.iter().flat_map(Gid::names).filter(move |name| has_name(name));
    let all = literal(&text_array(names()));
    let mut text = format!(
        "BEGIN;SET LOCAL synchronous_commit = off;SET LOCAL enable_seqscan = off;\
         DELETE FROM unanimity_prepared WHERE gid = ANY ({all}::text[]);"
    );
    if names().any(Gid::is_hashed) {
        text.extend(["DELETE FROM unanimity_gids WHERE gid = ANY (", &all, "::text[]);"]);
    }
    text.extend([also, "COMMIT"]);
    run(client, &text).await
}

fn state_of(row: &[Option<String>]) -> MarkerState {
    match row.first().and_then(Option::as_deref) {
        None => MarkerState::None,
        Some("t") => MarkerState::Aborted,
        Some(_) => MarkerState::Committed,
    }
}

/// Runs SQL that forms one transaction, with the connection's own search path.
pub(super) async fn run(client: &Client, text: &str) -> Result<(), Error> {
    last_row(client, text).await.map(drop)
}

/// Like [`run`], but returns the last row, which is empty if there is none.
pub(super) async fn last_row(client: &Client, text: &str) -> Result<Vec<Option<String>>, Error> {
    let answers = client.simple_query(&format!("{};{text}", client.own_path)).await?;
    let Some(row) = rows_of(&answers).next_back() else { return Ok(Vec::new()) };
    Ok((0..row.len()).map(|index| row.get(index).map(str::to_owned)).collect())
}
