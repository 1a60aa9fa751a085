//! Hands the kept locks of other processes to the coordinations that may have borrowed them.
//!
//! Invariant: the kept row of an ended session is deleted only by the transaction that gives each
//! of them an orphaned lock, or a place at the head of the queue.

use std::sync::Arc;

use tokio_postgres::Row;

use crate::base::tasks::spawn_boxed;
use crate::locks::client::Wire;
use crate::locks::kept::borrowed_locks;
use crate::locks::postgres::command::{wait_name, wait_number};
use crate::locks::postgres::connection::{Connection, QueryError};
use crate::locks::postgres::shared::Inner;
use crate::locks::{LockId, LockListener, LockRequest, Owner, RequesterId, WaitId};
use crate::protocol::lock_client::{Stage, Wait};

const LEFT: &str = "SELECT lock_id, substring(wait_id FROM '#(.*)@') FROM distributed_locks \
     WHERE session_id = 0 AND wait_id LIKE '%@kept'";
const BEQUEATH: &str = "SELECT * FROM unanimity_lock_bequeath($1, $2, $3, $4, $5)";
/// The protected waits of a session that are behind a kept lock of their journal, or whose
/// requester has inherited a place from one.
const BEHIND_KEPT: &str = "SELECT q.wait_id FROM lock_wait_queue q \
     WHERE q.session_id = $1 AND q.is_protected AND (EXISTS ( \
        SELECT FROM distributed_locks d \
        WHERE d.resource_id = q.resource_id AND d.lock_type = q.lock_type \
        AND d.wait_id LIKE '%' || substring(q.wait_id FROM '#.*@') || 'kept' \
     ) OR EXISTS ( \
        SELECT FROM lock_wait_queue o WHERE o.requester_id = q.requester_id \
        AND o.resource_id = q.resource_id AND o.session_id = 0 \
        AND NOT unanimity_lock_rivals(o.wait_id, q.wait_id)))";
const CANCEL_INHERITED: &str = "SELECT b.* FROM ( \
        SELECT array_agg(wait_id::text) AS waits, array_agg(resource_id::text) AS resources \
        FROM lock_wait_queue WHERE requester_id = $2::text AND session_id = 0 \
        AND NOT unanimity_lock_rivals(wait_id, $3::text) \
        AND ($4::text[] IS NULL OR wait_id = ANY($4)) HAVING count(*) > 0 \
     ) AS w, unanimity_lock_batch($1::bigint, '{}', '{}', '{}', w.waits, w.resources, '{}', '{}', \
        '{}', '{}', '{}', NULL, NULL, NULL, NULL, NULL, NULL) AS b";

/// Tells the engines which of their coordinations are waiting behind kept locks.
pub(in crate::locks::postgres) async fn report_behind(
    inner: &Inner,
    connection: &Connection,
    session: i64,
) -> Result<(), QueryError> {
    let may_pass = |wait: &Wait<_>| {
        wait.stage == Stage::Waiting && wait.request.is_protected && wait.request.journal.is_some()
    };
    if !inner.state().client.waits().any(|(_, wait)| may_pass(wait)) {
        return Ok(());
    }
    for row in connection.query(BEHIND_KEPT, &[&session]).await? {
        let wait = wait_number(&inner.instance, row.get(0));
        let request = wait.and_then(|id| Some(inner.state().client.wait(id)?.request.clone()));
        if let Some(LockRequest { requester, journal: Some(journal), .. }) = request {
            inner.driver.report_behind_kept(&requester, Some(&journal));
        }
    }
    Ok(())
}

/// Replaces the kept rows of ended sessions, in the background. Returns whether the journal of an
/// engine has any.
pub(in crate::locks::postgres) async fn replace_left(
    inner: &Arc<Inner>,
    connection: &Connection,
    session: i64,
) -> Result<bool, QueryError> {
    let (rows, mut has_own) = (connection.query(LEFT, &[]).await?, false);
    // Each engine of a journal is asked, because a closed one does not respond.
    for engine in inner.driver.listeners() {
        let Some(owner) = engine.journal().as_ref().map(Owner::of_journal) else { continue };
        let is_own = |row: &&Row| row.get::<_, Option<_>>(1).and_then(Owner::parse) == Some(owner);
        let own: Vec<_> =
            rows.iter().filter(is_own).map(|row| LockId::from_text(row.get(0))).collect();
        if !own.is_empty() {
            has_own = true;
            let inner = Arc::clone(inner);
            spawn_boxed(async move {
                // After a failure, the next sweep tries again.
                inner.until_stopping(replace(&inner, &*engine, session, own)).await;
            });
        }
    }
    Ok(has_own)
}

async fn replace(
    inner: &Inner,
    engine: &dyn LockListener,
    session: i64,
    rows: Vec<LockId>,
) -> Option<()> {
    let borrowed = borrowed_locks(engine).await?;
    let connection = inner.session_connection()?;
    for lock_id in rows {
        let (resource, mode, serial) = lock_id.parts()?;
        let heirs =
            borrowed.iter().filter(|it| it.resource.as_str() == resource && it.mode == mode);
        let name_of = |(number, heir): (u64, &LockRequest)| {
            let wait = wait_name(&format!("k{serial}"), WaitId(number), heir);
            (wait, heir.requester.as_str().to_owned())
        };
        let (waits, requesters): (Vec<_>, Vec<_>) = (0..).zip(heirs).map(name_of).unzip();
        let id = lock_id.as_str();
        let granted =
            connection.query(BEQUEATH, &[&session, &id, &resource, &waits, &requesters]).await;
        inner.apply(&granted.ok()?, (session, None));
    }
    inner.request_sweep();
    Some(())
}

/// Removes the places that a coordination has inherited, and returns the resulting grants.
pub(in crate::locks::postgres) async fn cancel_inherited(
    connection: &Connection,
    session: i64,
    (requester, owner): (&RequesterId, Owner),
    only: Option<&[&str]>,
) -> Result<Vec<Row>, QueryError> {
    let owner = format!("#{owner}");
    connection.query(CANCEL_INHERITED, &[&session, &requester.as_str(), &owner, &only]).await
}
