//! Queries, which are not batched: renewing a lease, releasing all of a requester's locks, and
//! reading the lock status or the wait-for graph.
//!
//! Invariant: both tables are read in a single snapshot, so any cycle found really existed.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use tokio_postgres::Row;

use super::command::{Query, QueryKind, Renewal, micros, timestamp};
use super::connection::{Connection, QueryError};
use super::kept::YIELD_TIME;
use super::kept::orphans::cancel_inherited;
use super::shared::{Inner, State};
use crate::db::postgres::{ConnectionOptions, Server, SynchronousCommit};
use crate::locks::client::Wire;
use crate::locks::{
    LockError, LockId, LockInfo, LockMode, Owner, RequesterId, ResourceId, WaitForGraph,
};
use crate::model::ids::CoordinationId;
use crate::model::time::Timestamp;
use crate::protocol::claim::Claim;
use crate::protocol::deadlock::Cycle;
use crate::protocol::lock_client::Standing;
use crate::protocol::lock_table::owners::{Namesakes, name_of};
use crate::protocol::lock_table::submissions::{Submissions, submission_of};
use crate::protocol::snapshot::Snapshot;

const RENEW: &str = "UPDATE distributed_locks SET renewed_at = clock_timestamp(), \
     expires_at = clock_timestamp() + $2::bigint * interval '1 microsecond' \
     WHERE lock_id = $1 AND expires_at > clock_timestamp()";

/// A function that releases a requester's locks, and the condition that selects them.
type Releaser = (&'static str, &'static str);

const RELEASE_ALL: Releaser = ("unanimity_lock_release_all", "true");

const RELEASE_ORPHANED: Releaser = ("unanimity_lock_release_left", "session_id = 0");

/// A release takes an advisory lock for each resource, and the server's lock table is small.
const RELEASES_MAX: usize = 256;

/// The addition keeps the planner from reading all orphans through their own index.
const RELEASE_LISTED: &str = "SELECT b.* FROM ( \
        SELECT array_agg(lock_id::text) AS ids, array_agg(resource_id::text) AS resources, \
            array_agg(holder_id::text) AS holders \
        FROM distributed_locks WHERE lock_id = ANY($2::text[]) AND session_id + 0 = 0 \
        HAVING count(*) > 0 \
     ) AS d, unanimity_lock_batch($1::bigint, d.ids, d.resources, d.holders, '{}', '{}', '{}', \
        '{}', '{}', '{}', '{}', NULL, NULL, NULL, NULL, NULL, NULL) AS b";

/// Selects holders, then upgrades, then other waiters, in the order that the locking rules use. The
/// current functions give upgrades negative positions. With older functions, any wait by a holder
/// is an upgrade.
const CLAIMS: &str = "\
     SELECT c.resource_id, c.lock_type, c.requester, c.token, c.since, \
        CASE WHEN c.until < '9999-12-31 00:00:00+00' THEN c.until END AS until, \
        c.working_since, c.is_protected, c.wait_id, \
        (SELECT to_regprocedure('unanimity_lock_rivals(text, text)') IS NOT NULL), c.lock_id, \
        c.coordination_id \
        FROM ( \
        SELECT d.resource_id, d.lock_type, d.holder_id AS requester, d.fencing_token AS token, \
            d.acquired_at AS since, d.expires_at AS until, d.working_since, d.is_protected, \
            0 AS part, d.fencing_token AS place, d.wait_id, d.lock_id, d.coordination_id \
        FROM distributed_locks d WHERE d.expires_at > clock_timestamp() \
        UNION ALL SELECT q.resource_id, q.lock_type, q.requester_id, NULL, q.requested_at, \
            q.timeout_at, q.working_since, q.is_protected, \
            CASE WHEN (SELECT to_regprocedure('unanimity_lock_revision()') IS NOT NULL) \
            OR EXISTS (SELECT FROM distributed_locks o WHERE \
                o.resource_id = q.resource_id AND o.holder_id = q.requester_id) \
            THEN 1 ELSE 2 END, q.position_in_queue, q.wait_id, NULL, q.coordination_id \
        FROM lock_wait_queue q WHERE q.deadlock IS NULL \
     ) AS c WHERE ";

const IS_WAITED: &str = "c.resource_id IN (SELECT w.resource_id FROM lock_wait_queue w)";
const ORDER: &str = " ORDER BY c.resource_id, c.part, c.place";

/// A row, both as a claim for the locking rules and as information for display.
struct LockRow<'a> {
    info: LockInfo,
    claim: Claim,
    wait: &'a str,
    /// `None` if the server's functions ignore owners.
    owner: Option<Owner>,
    submission: Option<Timestamp>,
}

/// Runs a query. On failure, returns the query along with the error.
pub(super) async fn answer(
    inner: &Arc<Inner>,
    connection: &Connection,
    session: i64,
    query: Query,
) -> Result<(), (QueryError, Query)> {
    let sent = Instant::now();
    let rows = match &query.kind {
        QueryKind::ReleaseAll(requester, owner, _) => {
            release(inner, connection, session, (requester, *owner), RELEASE_ALL).await
        }
        QueryKind::ReleaseOrphaned(requester, owner, only) => {
            release_orphaned(inner, connection, session, (requester, *owner), only.as_deref()).await
        }
        QueryKind::Renew(renewal, _) => {
            let text = format!("{RENEW} RETURNING lock_id");
            connection.query(&text, &[&renewal.lock_id.as_str(), &micros(renewal.lease)]).await
        }
        QueryKind::Status(resource, _) => {
            let resource = resource.as_ref().map(ResourceId::as_str);
            let text = format!("{CLAIMS} ($1::text IS NULL OR c.resource_id = $1) {ORDER}");
            connection.query(&text, &[&resource]).await
        }
        QueryKind::Graph(_) => waited_claims(connection).await,
    };
    let rows = match rows {
        Ok(rows) => rows,
        Err(error) => return Err((error, query)),
    };
    match query.kind {
        QueryKind::ReleaseAll(requester, _, reply) => {
            let released = inner.apply(&rows, (session, None));
            inner.forget_released(&requester, &released);
            reply.send(Ok(released.len()));
        }
        QueryKind::ReleaseOrphaned(..) => drop(inner.apply(&rows, (session, None))),
        QueryKind::Renew(Renewal { lock_id, lease, was_held }, reply) => {
            let from = inner.driver.time_of(sent);
            let renew = |state: &mut State| state.client.renewed(&lock_id, from, lease).is_some();
            reply.send(Ok(!rows.is_empty() && (inner.step(renew) || !was_held)));
        }
        QueryKind::Status(_, reply) => {
            let infos = rows.iter().filter_map(lock_row).map(|row| row.info);
            reply.send(Ok(with_positions(infos.collect())));
        }
        QueryKind::Graph(reply) => reply.send(Ok(wait_for(&rows))),
    }
    Ok(())
}

async fn release_orphaned(
    inner: &Inner,
    connection: &Connection,
    session: i64,
    (requester, owner): (&RequesterId, Owner),
    only: Option<&[LockId]>,
) -> Result<Vec<Row>, QueryError> {
    let only: Option<Vec<&str>> = only.map(|ids| ids.iter().map(LockId::as_str).collect());
    let granted =
        cancel_inherited(connection, session, (requester, owner), only.as_deref()).await?;
    inner.apply(&granted, (session, None));
    let Some(only) = only else {
        return release(inner, connection, session, (requester, Some(owner)), RELEASE_ORPHANED)
            .await;
    };
    for ids in only.chunks(RELEASES_MAX) {
        inner.apply(&connection.query(RELEASE_LISTED, &[&session, &ids]).await?, (session, None));
    }
    Ok(Vec::new())
}

/// Releases a requester's locks, and returns the results that remain to be applied.
///
/// Batches first release all but [`RELEASES_MAX`] locks. A batch may commit asynchronously, but the
/// function's commit makes it durable. The function goes by name alone, so batches release all
/// locks if another journal has the same requester.
async fn release(
    inner: &Inner,
    connection: &Connection,
    session: i64,
    (requester, owner): (&RequesterId, Option<Owner>),
    (function, condition): Releaser,
) -> Result<Vec<Row>, QueryError> {
    let none = "'{}'";
    let is_rival = owner.map_or_else(
        || "false".to_owned(),
        |owner| format!("(wait_id LIKE '%#j%' AND wait_id NOT LIKE '%#{owner}%')"),
    );
    let has_rival =
        format!("EXISTS (SELECT FROM distributed_locks WHERE holder_id = $2::text AND {is_rival})");
    let text = format!(
        "WITH excess AS ( \
            SELECT array_agg(lock_id::text) AS ids, array_agg(resource_id::text) AS resources, \
                array_agg(holder_id::text) AS holders \
            FROM (SELECT lock_id, resource_id, holder_id FROM distributed_locks \
                WHERE holder_id = $2::text AND {condition} AND NOT {is_rival} \
                OFFSET CASE WHEN {has_rival} THEN 0 ELSE {RELEASES_MAX} END \
                LIMIT {RELEASES_MAX}) AS d \
            HAVING count(*) > 0) \
         SELECT * FROM {function}($1::bigint, $2::text) \
            WHERE NOT EXISTS (SELECT FROM excess) AND NOT {has_rival} \
         UNION ALL SELECT b.* FROM excess e, unanimity_lock_batch($1::bigint, \
            e.ids, e.resources, e.holders, {none}, {none}, {none}, {none}, {none}, {none}, {none}, \
            NULL, NULL, NULL, NULL, NULL, NULL) AS b \
         UNION ALL SELECT 'm', NULL, NULL, NULL, NULL FROM excess"
    );
    let mut released = Vec::new();
    loop {
        let rows = connection.query(&text, &[&session, &requester.as_str()]).await?;
        if rows.iter().all(|row| row.get::<_, &str>(0) != "m") {
            released.extend(rows);
            return Ok(released);
        }
        // A waiter should not depend on the success of the later batches.
        inner.apply(&rows, (session, None));
        released.extend(rows.into_iter().filter(|row| row.get::<_, &str>(0) == "r"));
    }
}

impl Inner {
    /// Forgets a requester's locks after [`QueryKind::ReleaseAll`]. `released` lacks those that an
    /// earlier attempt has released.
    pub(super) fn forget_released(&self, requester: &RequesterId, released: &HashSet<LockId>) {
        let mut state = self.state();
        let client = &mut state.client;
        for lock_id in client.locks_of(requester) {
            if released.contains(&lock_id) || client.standing(&lock_id) != Some(Standing::Held) {
                client.forget(&lock_id, requester);
            }
        }
        self.flush(state);
    }
}

/// The content of the lock tables at one moment.
pub struct LockTables {
    /// The holders and the waiters.
    pub infos: Vec<LockInfo>,
    /// The requesters that block each waiter.
    pub waits: WaitForGraph,
}

/// Reads the tables without opening a lock session, so SELECT is the only privilege needed.
pub async fn read_tables(server: &Server) -> Result<LockTables, LockError> {
    let options = ConnectionOptions {
        answer_timeout: Duration::from_secs(15),
        synchronous_commit: SynchronousCommit::On,
        forces_indexes: false,
    };
    let read = async {
        let connection = Connection::open(server, &options).await?;
        // No manager has used a database that lacks the tables.
        let table = "SELECT 1 WHERE to_regclass('lock_wait_queue') IS NOT NULL";
        if connection.query(table, &[]).await?.is_empty() {
            return Ok(Vec::new());
        }
        connection.query(&format!("{CLAIMS} true {ORDER}"), &[]).await
    };
    let rows = read.await.map_err(|error| match error {
        QueryError::Unavailable(message)
        | QueryError::Refused(message)
        | QueryError::Denied(message) => {
            LockError::Unavailable { server: server.label.clone(), message }
        }
        QueryError::SessionEnded => LockError::Closed,
    })?;
    let infos = rows.iter().filter_map(lock_row).map(|row| row.info);
    Ok(LockTables { infos: with_positions(infos.collect()), waits: wait_for(&rows) })
}

/// The claims on all resources that have waiters.
pub(super) async fn waited_claims(connection: &Connection) -> Result<Vec<Row>, QueryError> {
    connection.query(&format!("{CLAIMS} {IS_WAITED} {ORDER}"), &[]).await
}

/// Like [`waited_claims`], without the waits that end soon anyway. A request that has asked not to
/// wait may be among those, and must not make another requester the victim of a deadlock.
pub(super) async fn lasting_claims(connection: &Connection) -> Result<Vec<Row>, QueryError> {
    let short = YIELD_TIME.as_millis() + 1;
    let is_lasting = format!("(c.part = 0 OR c.until > c.since + interval '{short} ms')");
    connection.query(&format!("{CLAIMS} {IS_WAITED} AND {is_lasting} {ORDER}"), &[]).await
}

/// The rows, with claims whose requesters are told apart from others with their names.
fn by_holders(rows: &[Row]) -> impl Iterator<Item = LockRow<'_>> {
    let mut namesakes = Namesakes::default();
    rows.iter().filter_map(lock_row).map(move |mut row| {
        row.claim.requester = namesakes.holder_of(&row.info.requester, row.owner);
        row
    })
}

/// Builds the queues from the rows of [`waited_claims`], without the waits that are left out.
fn snapshot(rows: &[Row]) -> Snapshot {
    let rows: Vec<LockRow<'_>> = by_holders(rows).collect();
    let mut submissions = Submissions::default();
    for row in &rows {
        submissions.add(&row.claim.requester, &row.info.resource, row.submission);
    }
    let mut snapshot = Snapshot::default();
    for LockRow { info, claim, submission, .. } in &rows {
        let waits = info.lock_id.is_none();
        if !waits || !submissions.is_left_out(&claim.requester, *submission, claim.is_protected) {
            snapshot.add(&info.resource, claim.clone(), waits);
        }
    }
    snapshot
}

/// The deadlocks among the rows of [`lasting_claims`].
pub(super) fn cycles(rows: &[Row]) -> Vec<Cycle> {
    snapshot(rows).cycles()
}

/// The names of the waits of a holder in [`cycles`], or `None` if its name identifies them.
pub(super) fn waits_of<'a>(rows: &'a [Row], holder: &RequesterId) -> Option<Vec<&'a str>> {
    let name = name_of(holder);
    let named = by_holders(rows).filter(|row| row.info.requester == name);
    let (own, others): (Vec<_>, Vec<_>) = named.partition(|row| row.claim.requester == *holder);
    (!others.is_empty()).then(|| own.iter().map(|row| row.wait).collect())
}

fn wait_for(rows: &[Row]) -> WaitForGraph {
    let mut graph = WaitForGraph::new();
    for (waiter, blockers) in snapshot(rows).edges() {
        graph.entry(name_of(&waiter)).or_default().extend(blockers.iter().map(name_of));
    }
    for blockers in graph.values_mut() {
        blockers.sort_unstable();
        blockers.dedup();
    }
    graph
}

/// Returns `None` for a row that was written by another program.
fn lock_row(row: &Row) -> Option<LockRow<'_>> {
    let resource = ResourceId::new(row.get(0)).ok()?;
    let mode = LockMode::parse(row.get(1))?;
    let requester = RequesterId::new(row.get(2)).ok()?;
    let token = row.get::<_, Option<i64>>(3).and_then(|token| u64::try_from(token).ok());
    let claim = Claim {
        requester: requester.clone(),
        mode,
        working_since: timestamp(row.get(6)),
        is_protected: row.get(7),
    };
    let info = LockInfo {
        lock_id: row.get::<_, Option<&str>>(10).map(LockId::from_text),
        resource,
        mode,
        requester,
        position: 0,
        since: timestamp(row.get(4)),
        expires_at: row.get::<_, Option<SystemTime>>(5).map(timestamp),
        fencing_token: token,
    };
    let (wait, knows_owners): (&str, bool) = (row.get(8), row.get(9));
    let owner = wait.split(['#', '@']).nth(1).filter(|_| knows_owners).and_then(Owner::parse);
    let coordination = row.get::<_, Option<&str>>(11).and_then(|id| CoordinationId::new(id).ok());
    let submission = submission_of(&info.requester, coordination.as_ref(), claim.working_since);
    Some(LockRow { info, claim, wait, owner, submission })
}

fn with_positions(mut infos: Vec<LockInfo>) -> Vec<LockInfo> {
    let mut position = 0;
    for index in 0..infos.len() {
        let is_same = index > 0
            && infos[index].resource == infos[index - 1].resource
            && infos[index].lock_id.is_some() == infos[index - 1].lock_id.is_some();
        position = if is_same { position + 1 } else { 0 };
        infos[index].position = position;
    }
    infos
}
