//! Commits, aborts and lists prepared transactions.
//!
//! The connection that prepared a transaction is kept until the transaction finishes, because no
//! other connection can finish it while that one is open. A prepared transaction therefore occupies
//! one of `max_connections`, and its commit or abort never waits for a connection. After a crash, a
//! lost connection or closing the store, any connection can finish it (see `takeover.rs`).
//! Invariants: the responses "never prepared" and "already committed" are based only on the marker;
//! an abort is only acknowledged once nothing is prepared and a later prepare would be rejected.

use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::Ordering;

use mysql_async::prelude::Queryable;

use crate::base::failpoint;
use crate::base::sync::lock;
use crate::model::ids::CoordinationId;
use crate::model::outcome::{Acknowledgement, Decision};
use crate::participants::DeliveryCall;
use crate::participants::sql::DeliveryDialect;

use super::marker::{self, MarkerState};
use super::takeover;
use super::text::{self, XA_UNKNOWN, column, describe, is_rolled_back, literal};
use super::xid::{Listed, Xid};
use super::{Lease, MySql, Scope, Store, fencing, one_phase, writer};

/// The connections that hold a prepared transaction, keyed by xid.
#[derive(Default)]
pub(super) struct PreparedConnections(Mutex<HashMap<String, Lease>>);

impl PreparedConnections {
    pub(super) fn put(&self, xid: &Xid, lease: Lease) {
        let before = lock(&self.0).insert(xid.key.clone(), lease);
        debug_assert!(before.is_none(), "two connections have the same xid");
    }

    fn take(&self, xid: &Xid) -> Option<Lease> {
        lock(&self.0).remove(&xid.key)
    }

    /// Closes the connections. Their transactions stay prepared.
    pub(super) fn close(&self) {
        let all = std::mem::take(&mut *lock(&self.0));
        drop(all);
    }
}

impl DeliveryDialect<Self> for MySql {
    /// Commits or rolls back a coordination's prepared transaction.
    async fn deliver(
        store: &Store,
        scope: &Scope,
        call: &DeliveryCall,
        decision: Decision,
    ) -> Acknowledgement {
        let (before, after) = match decision {
            Decision::Commit => ("store_commit", "store_committed"),
            Decision::Abort => ("store_abort", "store_aborted"),
        };
        failpoint::hit(before, scope.store.as_str());
        let answer = end(store, &scope.names.xid(&call.id), decision).await;
        let answer = answer.unwrap_or_else(|message| Acknowledgement::Unknown { message });
        if answer == Acknowledgement::Done {
            failpoint::hit(after, scope.store.as_str());
        }
        answer
    }

    /// Lists the ids that are prepared in this database under this scope.
    async fn list(lease: &mut Lease, scope: &Scope) -> Result<Vec<CoordinationId>, String> {
        lease.session().greet().await?;
        let conn = &mut lease.session().conn;
        let answers = text::run(conn, "XA RECOVER").await.map_err(|failure| {
            let reason = describe(&failure.error);
            let is_refused = text::code(&failure.error).is_some();
            let advice = "; MySQL requires the XA_RECOVER_ADMIN privilege for this";
            if is_refused { reason + advice } else { reason }
        })?;
        let mut ids = Vec::new();
        for row in answers.iter().flat_map(|answer| &answer.rows) {
            let [form, first, _, data] = [0, 1, 2, 3].map(|index| column(row, index));
            let (Some(form), Some(first), Some(data)) = (form, first, data) else { continue };
            if one_phase::is_listed(&form, &data) {
                one_phase::commit_forgotten(conn, &data).await;
                continue;
            }
            match scope.names.read(&form, &first, &data) {
                Some(Listed::Plain(id)) => ids.push(id),
                Some(Listed::Hashed { key }) => ids.extend(stored_id(conn, &key).await?),
                None => {}
            }
        }
        lease.mark_clean();
        Ok(ids)
    }

    async fn has_committed(
        store: &Store,
        scope: &Scope,
        id: &CoordinationId,
    ) -> Result<bool, String> {
        let mut lease = writer(&store.pool).await?;
        let found = marker::read(&mut lease.session().conn, &scope.names.xid(id)).await;
        let found = found.map_err(|error| describe(&error))?;
        lease.mark_clean();
        Ok(found == MarkerState::Committed)
    }
}

async fn end(store: &Store, xid: &Xid, decision: Decision) -> Result<Acknowledgement, String> {
    let MySql { prepared, is_fenced, .. } = &store.dialect;
    if let Some(mut own) = prepared.take(xid) {
        match own.session().conn.query_drop(takeover::statement(decision, xid)).await {
            Ok(()) => {
                text::remains(&mut own.session().conn).await;
                if decision == Decision::Abort && is_fenced.load(Ordering::Relaxed) {
                    fencing::delete_tickets(&mut own.session().conn, &xid.key).await;
                }
                own.mark_clean();
                return Ok(Acknowledgement::Done);
            }
            // Fall through to the marker, which shows how the transaction finished.
            Err(error) if error.is_fatal() || is_rolled_back(&error) => store.pool.drop_idle(),
            Err(error) if text::code(&error) == Some(XA_UNKNOWN) => {}
            Err(error) => {
                prepared.put(xid, own);
                return Err(describe(&error));
            }
        }
    }
    let mut lease = writer(&store.pool).await?;
    let answer = takeover::end(&store.pool, &mut lease, xid, decision).await;
    match answer {
        Ok(_) => {
            if decision == Decision::Abort {
                fencing::delete_tickets(&mut lease.session().conn, &xid.key).await;
            }
            lease.mark_clean();
        }
        // The server may have restarted, which breaks all existing connections.
        Err(_) => store.pool.drop_idle(),
    }
    answer
}

/// Looks up the id of a hashed xid.
async fn stored_id(
    conn: &mut mysql_async::Conn,
    key: &str,
) -> Result<Option<CoordinationId>, String> {
    let text = format!("SELECT coordination_id FROM unanimity_xids WHERE xid = {}", literal(key));
    let id = text::value(conn, &text).await?.and_then(|id| CoordinationId::new(&id).ok());
    if id.is_none() {
        tracing::warn!(
            key,
            "cannot identify the coordination of a prepared transaction, because its row in \
             unanimity_xids was deleted; roll it back manually with XA ROLLBACK"
        );
    }
    Ok(id)
}
