//! Writes and reads the rows of kept locks, with one statement for the jobs of a batch.
//!
//! Invariants: a job is repeated until it has a response, or its session has ended. If the server
//! rejects it, the session is ended, because no kept lock may be released before its loans are
//! named.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use serde_json::json;
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;

use super::Keeper;
use crate::locks::client::Wire;
use crate::locks::postgres::command::wait_name;
use crate::locks::postgres::connection::{Connection, QueryError};
use crate::locks::postgres::shared::{Inner, State};
use crate::locks::{Grant, LockId, RequesterId, ResourceId, WaitId};
use crate::model::ids::CoordinationId;
use crate::model::lock::lease_end;
use crate::protocol::kept_locks::{Finding, Lock, Tenure};
use crate::protocol::lock_client::Held;

const KEEP: &str =
    "SELECT * FROM unanimity_lock_keep($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13)";
/// Ends the name of a kept row's wait, in the place of a journal's tag.
pub(in crate::locks::postgres) const KEPT_TAG: &str = "@kept";

pub(in crate::locks::postgres) struct KeptRow {
    tenure: Tenure,
    lock: Lock,
    id: LockId,
}

/// A loan that gets a row of its own.
pub(in crate::locks::postgres) struct Name {
    grant: Grant,
    json: String,
}

pub(in crate::locks::postgres) enum Task {
    Name(Box<Name>),
    /// Orphans a loan that has been named.
    Leave(ResourceId, LockId, RequesterId),
    Release(Arc<KeptRow>),
    /// Inserts the row if the lock is free, or in the place of a released lock.
    Take(Arc<KeptRow>, Option<LockId>),
    Check(Arc<KeptRow>),
    Reserve(u64),
}

pub(in crate::locks::postgres) struct Job {
    session: i64,
    pub(in crate::locks::postgres) task: Task,
    /// Whether an earlier attempt may have reached the server.
    is_resent: bool,
}

/// The parameters of the SQL function `unanimity_lock_keep`.
#[derive(Default)]
struct Columns<'a> {
    written: Vec<&'a str>,
    names: Vec<&'a str>,
    left: Vec<&'a str>,
    releases: Vec<&'a str>,
    inherited: Vec<&'a str>,
    takes: Vec<&'a str>,
    resources: Vec<&'a str>,
    modes: Vec<&'a str>,
    waits: Vec<String>,
    checks: Vec<&'a str>,
    tokens: i64,
}

impl KeptRow {
    pub(super) fn new(tenure: Tenure, lock: Lock) -> Self {
        Self { id: LockId::new(&lock.resource, lock.mode, tenure.0), tenure, lock }
    }
}

impl Name {
    pub(super) fn new(instance: &str, row: &KeptRow, grant: Grant, held: &Held<WaitId>) -> Self {
        let request = &held.request;
        let json = json!({
            "kept": row.id.as_str(),
            "loan": grant.lock_id.as_str(),
            "resource": grant.resource.as_str(),
            "wait": wait_name(instance, held.data, request),
            "requester": request.requester.as_str(),
            "coordination": request.coordination.as_ref().map(CoordinationId::as_str),
            "loan_token": grant.fencing_token,
            "at_us": grant.acquired_at.0,
            "since_us": request.working_since.unwrap_or(grant.acquired_at).0.max(0),
            "is_protected": request.is_protected,
        });
        Self { grant, json: json.to_string() }
    }
}

impl Task {
    pub(super) fn resource(&self) -> Option<&ResourceId> {
        match self {
            Self::Name(name) => Some(&name.grant.resource),
            Self::Release(row) | Self::Take(row, _) | Self::Check(row) => Some(&row.lock.resource),
            Self::Leave(resource, ..) => Some(resource),
            Self::Reserve(_) => None,
        }
    }
}

impl Job {
    pub(super) fn new(keeper: &Keeper, task: Task) -> Self {
        Self { session: keeper.session, task, is_resent: false }
    }
}

impl<'a> Columns<'a> {
    fn add(&mut self, job: &'a Job, instance: &str) {
        match &job.task {
            Task::Name(name) => self.names.push(&name.json),
            Task::Leave(_, lock_id, _) => self.left.push(lock_id.as_str()),
            Task::Release(row) => self.releases.push(row.id.as_str()),
            Task::Take(row, from) => {
                let KeptRow { tenure: Tenure(serial), lock, id } = &**row;
                self.takes.push(id.as_str());
                self.resources.push(lock.resource.as_str());
                self.modes.push(lock.mode.as_str());
                self.waits.push(format!("{instance}:k{serial}#{}{KEPT_TAG}", lock.owner));
                self.inherited.extend(from.as_ref().map(LockId::as_str));
                // The row may exist already, or be inserted ahead of waiters.
                if job.is_resent || from.is_some() {
                    self.checks.push(id.as_str());
                }
            }
            Task::Check(row) => return self.checks.push(row.id.as_str()),
            Task::Reserve(count) => self.tokens += count.cast_signed(),
        }
        self.written.extend(job.task.resource().map(ResourceId::as_str));
    }
}

/// Does the jobs of the current session, and drops the others. After a failure, `jobs` has those to
/// repeat.
pub(in crate::locks::postgres) async fn send(
    inner: &Inner,
    connection: &Connection,
    jobs: &mut Vec<Job>,
) -> Result<(), QueryError> {
    let current = inner.state().wire.keeper.as_ref().map(|it| (it.session, it.holder.clone()));
    jobs.retain(|job| current.as_ref().is_some_and(|(session, _)| job.session == *session));
    let Some((session, holder)) = current.filter(|_| !jobs.is_empty()) else { return Ok(()) };
    let mut c = Columns::default();
    for job in jobs.iter() {
        c.add(job, &inner.instance);
    }
    let parameters: [&(dyn ToSql + Sync); 13] = [
        &session,
        &holder.as_str(),
        &c.written,
        &c.names,
        &c.left,
        &c.releases,
        &c.inherited,
        &c.takes,
        &c.resources,
        &c.modes,
        &c.waits,
        &c.checks,
        &c.tokens,
    ];
    let rows = match connection.query_prepared(KEEP, &parameters).await {
        Ok(rows) => rows,
        Err(error) => {
            if let QueryError::Refused(why) | QueryError::Denied(why) = &error {
                inner.lose_session(session, why);
            }
            for job in jobs {
                job.is_resent = true;
            }
            return Err(error);
        }
    };
    let (granted, results): (Vec<Row>, Vec<Row>) =
        rows.into_iter().partition(|row| row.get::<_, &str>(0) == "g");
    if !granted.is_empty() {
        inner.apply(&granted, (session, None));
    }
    inner.step_kept(|state| finish(inner, state, (session, std::mem::take(jobs)), &results));
    Ok(())
}

/// Reports the results of a batch.
fn finish(inner: &Inner, state: &mut State, (session, jobs): (i64, Vec<Job>), results: &[Row]) {
    let (State { client, wire, .. }, now) = (state, inner.now());
    let Some(keeper) = wire.keeper.as_mut().filter(|it| it.session == session) else { return };
    // The result of a check replaces that of a take. A reservation has no id.
    let findings: HashMap<Option<&str>, Finding> = results
        .iter()
        .map(|row| {
            let counter = row.get::<_, Option<i64>>(2).unwrap_or(0).cast_unsigned();
            (row.get(1), Finding { counter, is_wanted: row.get::<_, &str>(0) == "v" })
        })
        .collect();
    for job in jobs {
        match job.task {
            Task::Name(name) => {
                let lock_id = &name.grant.lock_id;
                keeper.naming.remove(lock_id);
                if !findings.contains_key(&Some(lock_id.as_str())) {
                    client.lose(lock_id, lease_end::GONE);
                }
            }
            Task::Leave(_, lock_id, requester) => _ = client.forget(&lock_id, &requester),
            Task::Release(_) => {}
            Task::Take(row, _) | Task::Check(row) => {
                let finding = findings.get(&Some(row.id.as_str())).copied();
                if finding.is_none_or(|it| it.is_wanted) {
                    wire.release_delay.waited(Instant::now());
                }
                keeper.machine.answered(now, (row.tenure, &row.lock), finding);
            }
            Task::Reserve(_) => {
                keeper.machine.reserved(now, findings.get(&None).map_or(0, |it| it.counter));
            }
        }
    }
}
