//! Commits, aborts and lists prepared transactions.
//!
//! The caller enforces the timeout. Each of these commands is sent in a separate message, because
//! it cannot run inside a transaction block. Invariants: the responses "never prepared" and
//! "already committed" are based only on the marker, or on a receipt stored by version 0.1.0; an
//! abort is only acknowledged once nothing is prepared and a later prepare would be rejected.

use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Error, SimpleQueryMessage};

use crate::base::failpoint;
use crate::base::tasks::spawn_boxed;
use crate::db::postgres::{Server, describe, drive};
use crate::model::ids::CoordinationId;
use crate::model::outcome::{Acknowledgement, Decision};
use crate::participants::DeliveryCall;
use crate::participants::sql::DeliveryDialect;
use crate::participants::sql::pool::Purpose;

use super::gid::{Gid, PREFIX};
use super::marker::{self, MarkerState};
use super::receipt::{self, TransactionStatus};
use super::statement::literal;
use super::transaction::is_lost;
use super::{Lease, Postgres, Scope, Store};

const COMMIT: &str = "COMMIT PREPARED";
const ROLLBACK: &str = "ROLLBACK PREPARED";

/// The result of a command that commits or rolls back a prepared transaction.
enum EndResult {
    Done,
    /// Nothing is prepared under the gid.
    NotPrepared,
    Unknown(String),
}

impl DeliveryDialect<Self> for Postgres {
    /// Commits or rolls back a coordination's prepared transaction.
    async fn deliver(
        store: &Store,
        scope: &Scope,
        call: &DeliveryCall,
        decision: Decision,
    ) -> Acknowledgement {
        let (gid, server) = (scope.names.gid(&call.id), &store.pool.connector.server);
        let delivery = Delivery { server, scope, gid: &gid, call };
        loop {
            let mut lease = match store.pool.lease(Purpose::Delivery).await {
                Ok(lease) => lease,
                Err(message) => return Acknowledgement::Unknown { message },
            };
            let was_idle = lease.was_idle();
            let answer = match decision {
                Decision::Commit => delivery.commit(&mut lease).await,
                Decision::Abort => delivery.abort(&mut lease).await,
            };
            if !matches!(answer, Acknowledgement::Unknown { .. }) {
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
        let found = read_marker(&lease.session().client, &scope.names.gid(id)).await;
        let found = found.map_err(|error| describe(&error))?;
        lease.mark_clean();
        Ok(found == MarkerState::Committed)
    }

    /// Lists the ids that are prepared in this database under this scope.
    async fn list(lease: &mut Lease, scope: &Scope) -> Result<Vec<CoordinationId>, String> {
        let text = format!(
            "SELECT p.gid, g.coordination_id FROM pg_prepared_xacts p \
             LEFT JOIN unanimity_gids g ON g.gid = p.gid \
             WHERE p.database = current_database() AND starts_with(p.gid, '{PREFIX}')"
        );
        let answers = lease.session().client.simple_query(&text).await;
        let answers = answers.map_err(|error| describe(&error))?;
        lease.mark_clean();
        let mut ids = Vec::new();
        for answer in &answers {
            let SimpleQueryMessage::Row(row) = answer else { continue };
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

/// The delivery of a decision to the database.
struct Delivery<'a> {
    server: &'a Server,
    scope: &'a Scope,
    gid: &'a Gid,
    call: &'a DeliveryCall,
}

impl Delivery<'_> {
    /// Commits the transaction that is prepared under the gid.
    async fn commit(&self, lease: &mut Lease) -> Acknowledgement {
        failpoint::hit("store_commit", self.scope.store.as_str());
        match self.end(lease, COMMIT).await {
            EndResult::Done => {
                failpoint::hit("store_committed", self.scope.store.as_str());
                Acknowledgement::Done
            }
            EndResult::NotPrepared => {
                let client = &lease.session().client;
                let answer = match &self.call.receipt {
                    Some(receipt) => {
                        receipt::read_status(client, receipt).await.map(commit_from_status)
                    }
                    None => read_marker(client, self.gid).await.map(commit_from),
                };
                finished(lease, answer)
            }
            EndResult::Unknown(message) => Acknowledgement::Unknown { message },
        }
    }

    /// Rolls back the transaction that is prepared under the gid, and blocks any later prepare.
    async fn abort(&self, lease: &mut Lease) -> Acknowledgement {
        failpoint::hit("store_abort", self.scope.store.as_str());
        let answer = match self.end(lease, ROLLBACK).await {
            EndResult::Done => Acknowledgement::Done,
            EndResult::NotPrepared => {
                let answer = self.block_later_prepares(&lease.session().client).await;
                finished(lease, answer)
            }
            EndResult::Unknown(message) => Acknowledgement::Unknown { message },
        };
        failpoint::hit("store_aborted", self.scope.store.as_str());
        answer
    }

    /// Writes abort markers, so that any later prepare under the gid fails.
    async fn block_later_prepares(&self, client: &Client) -> Result<Acknowledgement, Error> {
        let mut marker = MarkerState::None;
        for name in self.gid.names() {
            let written = marker::write_abort_marker(client, self.gid, name).await;
            // If the database cannot encode a name, there is no transaction or marker with that
            // name.
            if written.as_ref().is_err_and(is_unencodable) {
                continue;
            }
            let found = written?;
            if marker != MarkerState::Committed {
                marker = found;
            }
        }
        match (&self.call.receipt, marker) {
            (Some(receipt), MarkerState::Aborted) => {
                let committed =
                    receipt::read_status(client, receipt).await? == TransactionStatus::Committed;
                Ok(abort_from(if committed { MarkerState::Committed } else { marker }))
            }
            _ => Ok(abort_from(marker)),
        }
    }

    /// Runs the command for whichever of the gid's names has a prepared transaction. Leaves the
    /// lease clean unless the connection is broken.
    async fn end(&self, lease: &mut Lease, command: &str) -> EndResult {
        for gid in self.gid.names() {
            let text = format!("{command} {}", literal(gid));
            let Err(error) = lease.session().client.batch_execute(&text).await else {
                lease.mark_clean();
                return EndResult::Done;
            };
            match error.code() {
                Some(code) if *code == SqlState::UNDEFINED_OBJECT => {}
                Some(_) if is_unencodable(&error) => {}
                Some(code) if *code == SqlState::INSUFFICIENT_PRIVILEGE => {
                    return end_as_owner(lease, self.server, command, gid).await;
                }
                // If the server has become a standby, drop the connection, because a new one may
                // reach the primary.
                Some(code) if *code != SqlState::READ_ONLY_SQL_TRANSACTION && !is_lost(&error) => {
                    lease.mark_clean();
                    return EndResult::Unknown(describe(&error));
                }
                _ => return EndResult::Unknown(describe(&error)),
            }
        }
        EndResult::NotPrepared
    }
}

/// Reads the marker under each of the gid's names. A commit marker takes precedence, because an
/// abort marker may come from a version that did not know the prepared transaction's name.
async fn read_marker(client: &Client, gid: &Gid) -> Result<MarkerState, Error> {
    let mut marker = MarkerState::None;
    for name in gid.names() {
        let read = marker::read(client, name).await;
        if read.as_ref().is_err_and(is_unencodable) {
            continue;
        }
        match read? {
            MarkerState::Committed => return Ok(MarkerState::Committed),
            MarkerState::Aborted => marker = MarkerState::Aborted,
            MarkerState::None => {}
        }
    }
    Ok(marker)
}

/// Lets the connection return to the pool, unless a transaction may still be open on it.
fn finished(lease: &mut Lease, answer: Result<Acknowledgement, Error>) -> Acknowledgement {
    match answer {
        Ok(answer) => {
            lease.mark_clean();
            answer
        }
        Err(error) => Acknowledgement::Unknown { message: describe(&error) },
    }
}

fn commit_from(marker: MarkerState) -> Acknowledgement {
    match marker {
        MarkerState::Committed => Acknowledgement::Done,
        MarkerState::None => Acknowledgement::NeverPrepared,
        MarkerState::Aborted => {
            Acknowledgement::Failed { message: "it was already aborted in this store".to_owned() }
        }
    }
}

fn commit_from_status(status: TransactionStatus) -> Acknowledgement {
    match status {
        TransactionStatus::Committed => Acknowledgement::Done,
        TransactionStatus::RolledBack => Acknowledgement::NeverPrepared,
        TransactionStatus::Unknown => Acknowledgement::Unknown {
            message: "no transaction is prepared under its gid, and the server cannot report the \
                 transaction's outcome"
                .to_owned(),
        },
    }
}

fn abort_from(marker: MarkerState) -> Acknowledgement {
    match marker {
        MarkerState::Aborted => Acknowledgement::Done,
        MarkerState::Committed => {
            Acknowledgement::Failed { message: "it was already committed in this store".to_owned() }
        }
        MarkerState::None => Acknowledgement::Unknown {
            message: "its marker was deleted during the read".to_owned(),
        },
    }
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
async fn end_as_owner(lease: &mut Lease, server: &Server, command: &str, gid: &str) -> EndResult {
    let gid = literal(gid);
    let roles = format!("SELECT owner, current_user FROM pg_prepared_xacts WHERE gid = {gid}");
    let row = match marker::last_row(&lease.session().client, &roles).await {
        Ok(row) => row,
        Err(error) => return EndResult::Unknown(describe(&error)),
    };
    lease.mark_clean();
    // Another process finished it concurrently. The retry will find the marker.
    let [Some(owner), Some(user)] = &row[..] else {
        return EndResult::Unknown(
            "its prepared transaction was just finished by another process".to_owned(),
        );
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
    let Err(error) = as_owner.await else { return EndResult::Done };
    let label = &server.label;
    let message = format!(
        "the transaction was prepared by the role '{owner}', and '{user}' is not allowed to \
         finish it ({error}), so it still holds its locks; either run GRANT \"{owner}\" TO \
         \"{user}\" and wait for the next retry, or run {command} {gid} in {label} as \
         '{owner}' or as a superuser"
    );
    tracing::warn!(gid, owner, message, "could not commit or roll back a prepared transaction");
    EndResult::Unknown(message)
}
