//! Commits, aborts and lists prepared transactions.
//!
//! The caller enforces the timeout. Each of these commands is sent in a separate message, because
//! it cannot run inside a transaction block. Invariants: the responses "never prepared" and
//! "already committed" are based only on the marker, or on a receipt stored by version 0.1.0; an
//! abort is only acknowledged once nothing is prepared and a later prepare would be rejected.

use std::time::Duration;

use tokio::time::timeout;
use tokio_postgres::Error;
use tokio_postgres::error::SqlState;

use crate::base::tasks::spawn_boxed;
use crate::db::postgres::{
    Connection, ConnectionOptions, Server, ServerError, SynchronousCommit, describe, drive, rows_of,
};
use crate::model::ids::CoordinationId;
use crate::model::outcome::{Acknowledgement, Decision};
use crate::participants::sql::DeliveryDialect;
use crate::participants::sql::pool::Purpose;
use crate::participants::{DeliveryCall, already};

use super::client::Client;
use super::gid::{Gid, PREFIX};
use super::marker::{self, MarkerState};
use super::older::receipt;
use super::statement::literal;
use super::transaction::is_lost;
use super::{Lease, Postgres, Scope, Store};

const UNKNOWN_OUTCOME: &str = "no transaction is prepared under its gid, and the server cannot \
    report the transaction's outcome";

/// How long a decision waits for one of the store's connections before it tries the journal's.
const LEASE_WAIT: Duration = Duration::from_millis(100);

impl DeliveryDialect<Self> for Postgres {
    /// Commits or rolls back a coordination's prepared transaction.
    async fn deliver(
        store: &Store,
        scope: &Scope,
        call: &DeliveryCall,
        decision: Decision,
    ) -> Result<Acknowledgement, String> {
        let (gid, server) = (scope.names.gid(&call.id), &store.pool.connector.server);
        loop {
            let mut leasing = Box::pin(store.pool.lease(Purpose::Delivery));
            let mut lease = loop {
                if let Ok(lease) = timeout(LEASE_WAIT, &mut leasing).await {
                    break lease?;
                }
                if store.pool.shortage().is_none() {
                    continue;
                }
                if Box::pin(end_without_lease(server, &gid, decision)).await {
                    store.pool.end_reservation(&call.id);
                    store.dialect.places.leave(&call.id, store.dialect.number);
                    return Ok(Acknowledgement::Done);
                }
                break leasing.await?;
            };
            let was_idle = lease.was_idle();
            let answer = match end(&mut lease, server, &gid, decision).await {
                Ok(true) => Ok(Acknowledgement::Done),
                Ok(false) => confirm(&mut lease, &gid, call, decision).await,
                Err(message) => Err(message),
            };
            if answer.is_ok() {
                store.pool.end_reservation(&call.id);
                drop(lease);
                store.dialect.places.leave(&call.id, store.dialect.number);
                return answer;
            }
            let is_lost = lease.session().client.is_closed();
            if !(is_lost && was_idle) {
                return answer;
            }
            // The server closed this connection while it was idle, and probably the other idle ones
            // too.
            store.pool.drop_idle();
        }
    }

    /// Whether the marker shows that an id was committed.
    async fn has_committed(
        store: &Store,
        scope: &Scope,
        id: &CoordinationId,
    ) -> Result<bool, String> {
        let mut lease = store.pool.lease(Purpose::Delivery).await?;
        let found = read_marker(&lease.session().client, &scope.names.gid(id), false).await?;
        lease.mark_clean();
        Ok(found == MarkerState::Committed)
    }

    /// Lists the ids that are prepared in this database under this scope.
    async fn list(lease: &mut Lease, scope: &Scope) -> Result<Vec<CoordinationId>, String> {
        let own_path = &lease.session().client.own_path;
        let text = format!(
            "{own_path};SELECT p.gid, g.coordination_id FROM pg_prepared_xacts p \
             LEFT JOIN unanimity_gids g ON g.gid = p.gid \
             WHERE p.database = current_database() AND starts_with(p.gid, '{PREFIX}')"
        );
        let answers = lease.session().client.simple_query(&text).await;
        let answers = answers.map_err(|error| describe(&error))?;
        lease.mark_clean();
        let mut ids = Vec::new();
        for row in rows_of(&answers) {
            let gid = row.get(0).unwrap_or_default();
            if !scope.names.has(gid) {
                continue;
            }
            let Some(id) = scope.names.id_of(gid, row.get(1)) else {
                tracing::warn!(
                    gid,
                    "cannot identify the coordination of a prepared transaction, because its row \
                     in unanimity_gids was deleted; roll it back manually with ROLLBACK PREPARED"
                );
                continue;
            };
            ids.push(id);
        }
        Ok(ids)
    }
}

fn command_for(decision: Decision) -> &'static str {
    if decision == Decision::Commit { "COMMIT PREPARED" } else { "ROLLBACK PREPARED" }
}

/// Ends the transaction on the connection that the journal or the locks have to the same address.
/// The pool reserves none for an adopted or slow transaction, so on a full server, all of the
/// store's connections may be waiting for its rows.
/// After a failure, the usual path finds out what has happened.
async fn end_without_lease(server: &Server, gid: &Gid, decision: Decision) -> bool {
    let options = ConnectionOptions {
        answer_timeout: Duration::from_secs(15),
        synchronous_commit: SynchronousCommit::On,
        forces_indexes: false,
    };
    let Some(shared) = Connection::<ServerError>::existing(server, &options) else { return false };
    let text = format!("{} {}", command_for(decision), literal(&gid.text));
    shared.execute_alone(&text, options.answer_timeout).await.is_ok()
}

/// Ends the transaction under whichever of the gid's names it has, and returns whether there was
/// one. Leaves the lease clean unless the connection is broken.
async fn end(
    lease: &mut Lease,
    server: &Server,
    gid: &Gid,
    decision: Decision,
) -> Result<bool, String> {
    let command = command_for(decision);
    for gid in gid.names() {
        let text = format!("{command} {}", literal(gid));
        let Err(error) = lease.session().client.batch_execute(&text).await else {
            lease.mark_clean();
            return Ok(true);
        };
        match error.code() {
            Some(code) if *code == SqlState::UNDEFINED_OBJECT => {}
            Some(_) if is_unencodable(&error) => {}
            Some(code) if *code == SqlState::INSUFFICIENT_PRIVILEGE => {
                return end_as_owner(lease, server, command, gid).await;
            }
            // If the server has become a standby, drop the connection, because a new one may
            // reach the primary.
            Some(code) if *code != SqlState::READ_ONLY_SQL_TRANSACTION && !is_lost(&error) => {
                lease.mark_clean();
                return Err(describe(&error));
            }
            _ => return Err(describe(&error)),
        }
    }
    Ok(false)
}

/// Finds out what has become of a transaction that is not prepared. An abort also blocks any later
/// prepare.
async fn confirm(
    lease: &mut Lease,
    gid: &Gid,
    call: &DeliveryCall,
    decision: Decision,
) -> Result<Acknowledgement, String> {
    let (client, is_abort) = (&lease.session().client, decision == Decision::Abort);
    let mut marker = Some(read_marker(client, gid, is_abort).await?);
    if let Some(receipt) = &call.receipt {
        let status = receipt::read_status(client, receipt).await.map_err(|it| describe(&it))?;
        if !is_abort || status == Some(MarkerState::Committed) {
            marker = status;
        }
    }
    lease.mark_clean();
    match (marker.ok_or(UNKNOWN_OUTCOME)?, is_abort) {
        (MarkerState::Committed, false) | (MarkerState::Aborted, true) => Ok(Acknowledgement::Done),
        (MarkerState::Committed, true) => Ok(already("committed")),
        (MarkerState::Aborted, false) => Ok(already("aborted")),
        (MarkerState::None, false) => Ok(Acknowledgement::NeverPrepared),
        (MarkerState::None, true) => Err("its marker was deleted during the read".to_owned()),
    }
}

/// Reads the marker under each of the gid's names, after writing abort markers if it `blocks` later
/// prepares. A commit marker takes precedence, because an abort marker may come from a version that
/// did not know the prepared transaction's name.
async fn read_marker(client: &Client, gid: &Gid, blocks: bool) -> Result<MarkerState, String> {
    let mut marker = MarkerState::None;
    for name in gid.names() {
        let found = if blocks {
            marker::write_abort_marker(client, gid, name).await
        } else {
            marker::read(client, name).await
        };
        // If the database cannot encode a name, there is no transaction or marker with that name.
        if !found.as_ref().is_err_and(is_unencodable) {
            let found = found.map_err(|error| describe(&error))?;
            if marker != MarkerState::Committed && (blocks || found != MarkerState::None) {
                marker = found;
            }
        }
    }
    Ok(marker)
}

/// Whether the error means that the database's encoding cannot represent the string, so no row can
/// contain it.
pub(super) fn is_unencodable(error: &Error) -> bool {
    let codes = [SqlState::UNTRANSLATABLE_CHARACTER, SqlState::CHARACTER_NOT_IN_REPERTOIRE];
    error.code().is_some_and(|code| codes.contains(code))
}

/// Runs the command as the role that prepared the transaction, because only that role or a
/// superuser can finish it. Uses a new connection that no pooler shares. If permission is denied,
/// logs what an operator can do.
async fn end_as_owner(
    lease: &mut Lease,
    server: &Server,
    command: &str,
    gid: &str,
) -> Result<bool, String> {
    let gid = literal(gid);
    let roles = format!("SELECT owner, current_user FROM pg_prepared_xacts WHERE gid = {gid}");
    let row =
        marker::last_row(&lease.session().client, &roles).await.map_err(|it| describe(&it))?;
    lease.mark_clean();
    // Another process finished it concurrently. The retry will find the marker.
    let [Some(owner), Some(user)] = &row[..] else {
        return Err("its prepared transaction was just finished by another process".to_owned());
    };
    let as_owner = async {
        let connected = server.connect_as(owner).await;
        let (client, connection) = connected.map_err(|error| error.message)?;
        let driver = spawn_boxed(drive(connection));
        let ended = client.batch_execute(&format!("{command} {gid}")).await;
        drop(client);
        driver.abort();
        ended.map_err(|error| describe(&error))
    };
    let Err(error) = as_owner.await else { return Ok(true) };
    let label = &server.label;
    let message = format!(
        "the transaction was prepared by the role '{owner}', and '{user}' is not allowed to \
         finish it ({error}), so it still holds its locks; either run GRANT \"{owner}\" TO \
         \"{user}\" and wait for the next retry, or run {command} {gid} in {label} as \
         '{owner}' or as a superuser"
    );
    tracing::warn!(gid, owner, message, "could not commit or roll back a prepared transaction");
    Err(message)
}
