//! Commits, aborts and lists prepared transactions.
//!
//! The connection that prepared a transaction is kept until the transaction finishes, because no
//! other connection can finish it while that one is open. A prepared transaction therefore occupies
//! one of `max_connections`, and its commit or abort never waits for a connection. After a crash, a
//! lost connection or closing the store, any connection can finish it (see `takeover.rs`).
//! Invariants: the responses "never prepared" and "already committed" are based only on the marker;
//! an abort is only acknowledged once nothing is prepared and a later prepare would be rejected.

use std::sync::atomic::Ordering;

use mysql_async::Conn;
use mysql_async::prelude::Queryable;

use crate::base::sync::lock;
use crate::model::ids::CoordinationId;
use crate::model::outcome::{Acknowledgement, Decision};
use crate::participants::DeliveryCall;
use crate::participants::sql::DeliveryDialect;

use super::marker::{self, MarkerState};
use super::takeover;
use super::text::{self, XA_UNKNOWN, column, describe, is_rolled_back, literal};
use super::xid::Listed;
use super::{Lease, MySql, Scope, Store, fencing, one_phase, writer};

impl DeliveryDialect<Self> for MySql {
    /// Commits or rolls back a coordination's prepared transaction.
    async fn deliver(
        store: &Store,
        scope: &Scope,
        call: &DeliveryCall,
        decision: Decision,
    ) -> Result<Acknowledgement, String> {
        let xid = &scope.names.xid(&call.id);
        let MySql { prepared, is_fenced, .. } = &store.dialect;
        let own = lock(prepared).remove(&xid.key);
        if let Some(mut own) = own {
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
                    lock(prepared).insert(xid.key.clone(), own);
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

    /// Lists the ids that are prepared in this database under this scope.
    async fn list(lease: &mut Lease, scope: &Scope) -> Result<Vec<CoordinationId>, String> {
        lease.session().greet().await?;
        let conn = &mut lease.session().conn;
        let answers = text::rows(conn, "XA RECOVER").await.map_err(|failure| {
            let reason = describe(&failure.error);
            let is_refused = text::code(&failure.error).is_some();
            let advice = "; MySQL requires the XA_RECOVER_ADMIN privilege for this";
            if is_refused { reason + advice } else { reason }
        })?;
        let mut ids = Vec::new();
        for row in &answers {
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
        let found = marker::read(&mut lease.session().conn, &scope.names.xid(id)).await?;
        lease.mark_clean();
        Ok(found == MarkerState::Committed)
    }
}

/// Looks up the id of a hashed xid.
async fn stored_id(conn: &mut Conn, key: &str) -> Result<Option<CoordinationId>, String> {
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
