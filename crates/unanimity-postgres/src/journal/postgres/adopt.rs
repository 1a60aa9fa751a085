//! Takes over the open coordinations of dead processes, so that the engine can recover them.
//!
//! Invariants: if several processes try to adopt a coordination, exactly one succeeds, with a
//! higher epoch than any before; a coordination is returned only after its adoption record is
//! durable on the server; a claim waits for a lock only while it holds no other.
//!
//! Finds out what became of writes whose confirmation was lost.
//! Invariant: a write is recognized by its recorded time and content, never by the id and owner of
//! its coordination, which a repeated request shares with the original.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use tokio_postgres::types::ToSql;

use super::error::{Connection, Result, StorageError};
use super::shared::Inner;
use super::table::{self, COLUMNS, StoredRow, get};
use super::values::Timestamptz;
use super::writing::tails;
use super::writing::validation::CachedCoordination;
use super::{instances, run_table};
use crate::base::clock::now;
use crate::base::failpoint;
use crate::journal::queue::Pending;
use crate::journal::sleep::records_to_resume;
use crate::journal::{OpenCoordination, row};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::record::Record;
use crate::model::request::CoordinationType;
use crate::model::time::Timestamp;
use crate::model::workflow::sleep::ASLEEP;

/// Selects the owners of open coordinations. Skips the pseudo-owners of sleeping runs, of which
/// there may be millions.
const OWNERS: &str = "SELECT DISTINCT owner FROM coordination_transactions \
     WHERE completed_at IS NULL AND owner < $2 AND owner <> $1 \
     UNION ALL SELECT DISTINCT owner FROM coordination_transactions \
     WHERE completed_at IS NULL AND owner >= $3 AND owner <> $1";

const OPEN: &str = "SELECT coordination_id, coordination_type, participating_stores, \
     owner = $2::text, created_at FROM coordination_transactions WHERE completed_at IS NULL \
     AND (owner = ANY($1::text[]) OR (owner = $2::text AND coordination_id = ANY($3::text[]))) \
     ORDER BY position";

/// Every nth adoption pass also deletes the rows of dead instances that own nothing.
const DELETE_DEAD_EVERY: u32 = 60;

/// The stores of the adopting process, and the time by which a run must be due, if not now.
pub(crate) type Wanted<'a> = (&'a [StoreName], Option<Timestamp>);

/// Adopts the coordinations whose stores are all in `stores`, in begin order.
pub(crate) async fn adopt(
    connection: &Connection,
    inner: &Inner,
    (stores, due_by): Wanted<'_>,
    undriven: &mut Undriven,
) -> Result<Vec<(CachedCoordination, OpenCoordination)>> {
    if inner.adoptions.fetch_add(1, Ordering::Relaxed).is_multiple_of(DELETE_DEAD_EVERY) {
        let instances = instances::list(connection, inner, None).await?;
        instances::delete_dead(connection, &instances.dead).await?;
        if !instances.dead.is_empty() {
            inner.queue.listener.owner_died();
        }
    }
    // Usually there is nothing to adopt. Every process polls once per second, so the cost of a poll
    // must not grow with the number of processes.
    let parameters: [&(dyn ToSql + Sync); 3] = [&inner.own.as_str(), &ASLEEP[0], &ASLEEP[1]];
    let rows = connection.query_prepared(OWNERS, &parameters).await?;
    let owners = rows.iter().map(|row| get(row, 0)).collect::<Result<Vec<String>>>()?;
    let has_runs = inner.are_runs_enabled.load(Ordering::Acquire);
    let due = if has_runs {
        let names: Vec<&str> = stores.iter().map(StoreName::as_str).collect();
        let due = run_table::due(connection, &names, due_by.unwrap_or_else(now), None).await?;
        due.into_iter().map(|(id, _)| id).collect()
    } else {
        Vec::new()
    };
    if owners.is_empty() && due.is_empty() && undriven.is_empty() {
        return Ok(Vec::new());
    }
    let mut dead = Vec::new();
    if !owners.is_empty() {
        let alive = instances::list(connection, inner, Some(&owners)).await?.alive;
        // An instance without a row is dead.
        let is_dead = |owner: &String| alive.iter().all(|alive| alive.as_str() != owner);
        dead.extend(owners.into_iter().filter(is_dead));
    }
    let mut claim = Claim { own: inner.own.as_str(), dead, undriven: Vec::new() };
    let has_orphans = !claim.dead.is_empty() || !undriven.is_empty();
    let ids = if has_orphans {
        claim.find_candidates(connection, stores, undriven).await?
    } else {
        Vec::new()
    };
    let adopted = take(connection, &claim, (&ids, &due), inner.options.portion.max(1)).await;
    match &adopted {
        Ok(adopted) => {
            for (_, open) in adopted {
                undriven.remove(&open.id);
            }
            undriven.expire();
        }
        // Another attempt would fail in the same way.
        Err(StorageError::Corrupt(_)) => *undriven = Undriven::default(),
        Err(_) => {
            for id in ids.iter().chain(&due).filter_map(|id| CoordinationId::new(id).ok()) {
                undriven.add_adoption(id);
            }
        }
    }
    adopted
}

/// Adopts the runs that were reported as woken, up to the given number for each workflow.
pub(crate) async fn adopt_woken(
    connection: &Connection,
    inner: &Inner,
    wanted: &[(StoreName, usize)],
    undriven: &mut Undriven,
) -> Result<Vec<(CachedCoordination, OpenCoordination)>> {
    let reported = inner.woken.take();
    if reported.as_ref().is_some_and(Vec::is_empty) {
        return Ok(Vec::new());
    }
    let names: Vec<&str> = wanted.iter().map(|(store, _)| store.as_str()).collect();
    let due = run_table::due(connection, &names, now(), reported.as_deref()).await?;
    let claim = Claim { own: inner.own.as_str(), dead: Vec::new(), undriven: Vec::new() };
    let adopt = async {
        let mut found = Vec::new();
        for (store, most) in wanted.iter().filter(|(_, most)| *most > 0) {
            let of_store = due.iter().filter(|(_, workflow)| workflow == store.as_str());
            let ids: Vec<String> = of_store.map(|(id, _)| id.clone()).collect();
            if !ids.is_empty() {
                found.extend(with_failpoints(claim.wake(connection, &ids, *most)).await?);
            }
        }
        with_records(connection, found).await
    };
    let adopted = adopt.await;
    let taken: HashSet<&str> = adopted.iter().flatten().map(|(_, it)| it.id.as_str()).collect();
    for id in due.iter().filter_map(|(id, _)| CoordinationId::new(id).ok()) {
        match &adopted {
            Ok(_) if taken.contains(id.as_str()) => undriven.remove(&id),
            Ok(_) => inner.woken.add(id.as_str()),
            Err(StorageError::Corrupt(_)) => {}
            Err(_) => undriven.add_adoption(id),
        }
    }
    adopted
}

async fn with_failpoints<T>(claim: impl Future<Output = Result<T>>) -> Result<T> {
    failpoint::hit("before_record", "adopted");
    failpoint::hit("before_sync", "adopted");
    claim.await.inspect(|_| failpoint::hit("after_record", "adopted"))
}

/// Claims coordinations without a live owner and suspended runs that are due, `size` at a time.
async fn take(
    connection: &Connection,
    claim: &Claim<'_>,
    (ids, due): (&[String], &[String]),
    size: usize,
) -> Result<Vec<(CachedCoordination, OpenCoordination)>> {
    let mut found = Vec::new();
    let is_queue = |id: &String| CoordinationId::new(id).is_ok_and(|id| tails::is_queue(&id));
    let (queues, others): (Vec<String>, Vec<String>) = ids.iter().cloned().partition(is_queue);
    // Busy senders keep the row of a queue locked nearly all the time, so its claim waits.
    let portions = others.chunks(size).map(|ids| (ids, "SKIP LOCKED"));
    for (portion, skipping) in portions.chain(queues.chunks(1).map(|id| (id, ""))) {
        found.extend(with_failpoints(claim.claim(connection, portion, skipping)).await?);
    }
    for portion in due.chunks(size) {
        found.extend(with_failpoints(claim.wake(connection, portion, size)).await?);
    }
    with_records(connection, found).await
}

struct Claim<'a> {
    own: &'a str,
    dead: Vec<String>,
    /// The candidates that this process already owns.
    undriven: Vec<String>,
}

impl Claim<'_> {
    /// Returns the open coordinations that have no live owner and whose stores this process has.
    async fn find_candidates(
        &mut self,
        connection: &Connection,
        stores: &[StoreName],
        undriven: &Undriven,
    ) -> Result<Vec<String>> {
        let rows = connection.query(OPEN, &[&self.dead, &self.own, &undriven.ids()]).await?;
        let mut ids = Vec::new();
        for row in &rows {
            let (id, is_own): (String, bool) = (get(row, 0)?, get(row, 3)?);
            if is_own && !undriven.contains(&id, get::<Timestamptz>(row, 4)?.0) {
                continue;
            }
            self.undriven.extend(is_own.then(|| id.clone()));
            let needed: Vec<&str> = get(row, 2)?;
            let is_choreographed =
                get::<&str>(row, 1)? == CoordinationType::SagaChoreography.as_str();
            let has = |name: &&str| stores.iter().any(|store| store.as_str() == *name);
            if is_choreographed || needed.iter().all(has) {
                ids.push(id);
            }
        }
        Ok(ids)
    }

    async fn claim(
        &self,
        connection: &Connection,
        ids: &[String],
        skipping: &str,
    ) -> Result<Vec<StoredRow>> {
        let sql = format!(
            "WITH picked AS (SELECT coordination_id FROM coordination_transactions \
                 WHERE coordination_id = ANY($1::text[]) AND completed_at IS NULL \
                 AND (owner = ANY($2::text[]) \
                     OR (owner = $3::text AND coordination_id = ANY($4::text[]))) \
                 ORDER BY position FOR UPDATE {skipping}), \
             claimed AS (UPDATE coordination_transactions t SET owner = $3::text, \
                 epoch = t.epoch + 1, version = t.version + 1, \
                 updated_at = $5::timestamptz FROM picked p \
                 WHERE t.coordination_id = p.coordination_id RETURNING t.*), \
             kept AS (INSERT INTO coordination_records \
                 SELECT coordination_id, version, epoch, 'adopted', $5::timestamptz, \
                 json_build_object( \
                     'record', 'adopted', 'owner', owner, 'epoch', epoch)::text FROM claimed) \
             SELECT {COLUMNS} FROM claimed t"
        );
        let at = Timestamptz(now());
        let rows =
            connection.query(&sql, &[&ids, &self.dead, &self.own, &self.undriven, &at]).await?;
        rows.iter().map(StoredRow::read).collect()
    }

    /// Claims at most `most` suspended runs. One that has been suspended again since it was found
    /// is merely woken early. Resuming a run needs no record of its owners, so none is written.
    async fn wake(
        &self,
        connection: &Connection,
        ids: &[String],
        most: usize,
    ) -> Result<Vec<StoredRow>> {
        // `IS TRUE` keeps the planner from using the index of owners, which has all suspended runs.
        static SQL: LazyLock<String> = LazyLock::new(|| {
            format!(
                "WITH picked AS (SELECT coordination_id FROM coordination_transactions \
                 WHERE coordination_id = ANY($1::text[]) \
                 AND (completed_at IS NULL AND owner >= $4 AND owner < $5) IS TRUE \
                 LIMIT $6 FOR UPDATE SKIP LOCKED), \
             claimed AS (UPDATE coordination_transactions t SET owner = $2::text, \
                 epoch = t.epoch + 1, version = t.version + 1, updated_at = $3::timestamptz \
                 FROM picked p WHERE t.coordination_id = p.coordination_id RETURNING t.*), \
             woken AS (UPDATE workflow_runs r SET wake_at = NULL, \
                 state = CASE WHEN r.state <> 'asleep' THEN r.state \
                     WHEN strpos(c.steps_summary::text, '\"status\":{{\"state\":\"waiting\"') > 0 \
                     THEN 'waiting' ELSE 'running' END \
                 FROM claimed c WHERE r.run_id = c.coordination_id) \
             SELECT {COLUMNS} FROM claimed t"
            )
        });
        let (at, [first, last]) = (Timestamptz(now()), ASLEEP);
        let most = i64::try_from(most).unwrap_or(i64::MAX);
        let parameters: [&(dyn ToSql + Sync); 6] = [&ids, &self.own, &at, &first, &last, &most];
        let rows = connection.query_prepared(&SQL, &parameters).await?;
        rows.iter().map(StoredRow::read).collect()
    }
}

/// Loads the records of each coordination, and sorts the coordinations in begin order.
async fn with_records(
    connection: &Connection,
    mut found: Vec<StoredRow>,
) -> Result<Vec<(CachedCoordination, OpenCoordination)>> {
    found.sort_unstable_by_key(|found| found.position);
    table::restore_results(connection, &mut found).await?;
    tails::count(connection, found.iter_mut().map(|it| &mut it.stored)).await?;
    // A run is resumed from its history.
    let requests = found.iter().map(|it| &it.stored.request).filter(|it| !it.is_workflow_run());
    let ids: Vec<&str> = requests.map(|request| request.id.as_str()).collect();
    let mut records: HashMap<String, Vec<(Timestamp, Record)>> = HashMap::new();
    if !ids.is_empty() {
        for (id, at, record) in table::records(connection, &ids).await? {
            records.entry(id).or_default().push((at, record));
        }
    }
    let mut open = Vec::with_capacity(found.len());
    for one in found {
        let cached = CachedCoordination::loaded(one.stored.clone(), one.version);
        let later = records.remove(one.stored.request.id.as_str()).unwrap_or_default();
        let is_run = one.stored.request.is_workflow_run();
        if !is_run && i64::try_from(later.len() + 1) != Ok(one.version) {
            return Err(StorageError::Corrupt(format!(
                "coordination '{}' has {} records, expected {}",
                one.stored.request.id,
                later.len() + 1,
                one.version
            )));
        }
        let stored = Arc::clone(&cached.stored);
        let mut found = one.open(later);
        found.records = records_to_resume(&stored, || std::mem::take(&mut found.records));
        open.push((cached, found));
    }
    Ok(open)
}

/// How long a reachable server may still execute a statement of a lost connection.
const LATE_WRITE_MAX: Duration = Duration::from_secs(600);

const RECORDS: &str = "SELECT coordination_id, recorded_at, body FROM coordination_records \
     WHERE coordination_id = ANY($1::text[]) AND recorded_at = ANY($2::timestamptz[])";
const MESSAGES: &str = "SELECT run_id, recorded_at, body FROM workflow_records \
     WHERE run_id = ANY($1::text[]) AND kind = 'message' AND recorded_at = ANY($2::timestamptz[])";

/// Returns the positions of the records that a failed attempt has written. Call this after loading
/// their coordinations, so that a write which commits in between causes a conflict, unless it only
/// has messages for `tails`.
pub(crate) async fn find_written(
    connection: &Connection,
    batch: &[&Pending],
) -> Result<Vec<usize>> {
    let mut written = Vec::new();
    for (sql, are_messages) in [(RECORDS, false), (MESSAGES, true)] {
        let is_wanted = |(_, pending): &(usize, &&Pending)| {
            let is_message = matches!(pending.append.record, Record::Message { .. });
            pending.is_retry && is_message == are_messages
        };
        let wanted = || batch.iter().enumerate().filter(is_wanted);
        let (ids, times): (Vec<&str>, Vec<Timestamptz>) =
            wanted().map(|(_, it)| (it.append.id.as_str(), Timestamptz(it.append.at))).unzip();
        if ids.is_empty() {
            continue;
        }
        for found in connection.query(sql, &[&ids, &times]).await? {
            let (id, at): (&str, Timestamptz) = (get(&found, 0)?, get(&found, 1)?);
            let record = row::json("body", get(&found, 2)?).map_err(StorageError::Corrupt)?;
            let same = wanted().filter(|(_, it)| {
                it.append.id.as_str() == id && it.append.is_stored_as(at.0, &record)
            });
            written.extend(same.map(|(position, _)| position));
        }
    }
    Ok(written)
}

/// The coordinations that this process may own without driving them, because the confirmation of
/// their begin or adoption was lost. It adopts them like those of a dead process.
#[derive(Default)]
pub(crate) struct Undriven(HashMap<CoordinationId, LostWrites>);

#[derive(Default)]
struct LostWrites {
    /// The times of the begins.
    begins: Vec<Timestamp>,
    has_adoption: bool,
    /// When an adoption pass first failed to find the coordination.
    missing_since: Option<Instant>,
}

impl Undriven {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn ids(&self) -> Vec<&str> {
        self.0.keys().map(CoordinationId::as_str).collect()
    }

    /// Whether the coordination that began at this time is one of them.
    pub(crate) fn contains(&self, id: &str, created_at: Timestamp) -> bool {
        let lost = CoordinationId::new(id).ok().and_then(|id| self.0.get(&id));
        lost.is_some_and(|it| it.has_adoption || it.begins.contains(&created_at))
    }

    pub(crate) fn add_begin(&mut self, id: CoordinationId, at: Timestamp) {
        self.writes_of(id).begins.push(at);
    }

    pub(crate) fn add_adoption(&mut self, id: CoordinationId) {
        self.writes_of(id).has_adoption = true;
    }

    fn writes_of(&mut self, id: CoordinationId) -> &mut LostWrites {
        let lost = self.0.entry(id).or_default();
        lost.missing_since = None;
        lost
    }

    /// Notes that the engine now drives this coordination.
    pub(crate) fn remove(&mut self, id: &CoordinationId) {
        // The map is usually empty, so avoid hashing the id.
        if !self.0.is_empty() {
            self.0.remove(id);
        }
    }

    /// Forgets the writes that can no longer take effect. Call this after an adoption pass.
    pub(crate) fn expire(&mut self) {
        self.0.retain(|_, it| {
            it.missing_since.get_or_insert_with(Instant::now).elapsed() < LATE_WRITE_MAX
        });
    }
}
