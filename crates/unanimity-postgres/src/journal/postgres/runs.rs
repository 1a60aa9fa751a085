//! Implements the port for workflow runs on the PostgreSQL journal.
//!
//! Each process sends and receives `notifications` on the connection for its heartbeats, so waiting
//! needs neither a query nor another connection.

use std::sync::atomic::Ordering;

use super::error::{Connection, Result, StorageError};
use super::shared::Inner;
use super::table::get;
use super::values::Timestamptz;
use super::writing::queue::Request;
use super::{PostgresJournal, instances, older, reader, run_table};
use crate::db::postgres::migration::create_run_tables;
use crate::journal::runs::{Census, DUE_WORKFLOWS, RunFilter, RunQuery, RunSupport, Runs};
use crate::journal::{Append, JournalReply, OpenCoordination, StoredCoordination};
use crate::model::ids::{CoordinationId, InstanceId, StoreName};
use crate::model::workflow::census::CensusQuery;
use crate::model::workflow::run::RunLog;
use crate::model::workflow::sleep::{ASLEEP, READY, WOKEN};

const NO_TABLES: &str = "the journal's tables for workflows are missing, or the database user \
    lacks privileges on them; have the owner of the journal's tables run the output of \
    `unanimity migrate --print-sql`, and grant the privileges on the new tables";

impl Runs for PostgresJournal {
    fn is_enabled(&self) -> bool {
        self.inner.are_runs_enabled.load(Ordering::Acquire)
    }

    fn enable(&self, reply: JournalReply<RunSupport>) {
        if self.is_enabled() {
            return reply.send(Ok(RunSupport::Enabled));
        }
        self.query(reply, async |connection, inner| enable(connection, inner).await);
    }

    fn writes_chains(&self) -> bool {
        true
    }

    fn append_chains(&self, batch: &mut Vec<Append>, chained: &[usize]) {
        self.inner.queue.append(batch, chained);
    }

    fn sends_to_joined_starts(&self) -> Option<u64> {
        Some(self.inner.queue.joined_sends.count())
    }

    fn is_unused(&self, id: CoordinationId, reply: JournalReply<bool>) {
        self.inner.queue.submit(Request::IsUnused(id, reply));
    }

    fn adopt_woken(
        &self,
        wanted: Vec<(StoreName, usize)>,
        reply: JournalReply<Vec<OpenCoordination>>,
    ) {
        self.inner.queue.submit(Request::AdoptWoken(wanted, reply));
    }

    fn read_run(&self, id: CoordinationId, query: RunQuery, reply: JournalReply<Option<RunLog>>) {
        self.inner.queue.submit(Request::ReadRun(id, query, reply));
    }

    fn read_runs(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<Option<RunLog>>>) {
        self.query(reply, async move |connection, _| run_table::read_many(connection, &ids).await);
    }

    fn census(&self, query: CensusQuery, reply: JournalReply<Census>) {
        self.query(reply, async move |connection, inner| {
            let status = reader::status_without_counts(connection, inner).await?;
            let mut census = Census { status, ..Census::default() };
            if run_table::are_enabled(connection).await? {
                census.add_queues(&run_table::list(connection, &Census::queue_filter()).await?);
                census.counts = run_table::count(connection, &query).await?;
            }
            Ok(census)
        });
    }

    fn list_runs(&self, filter: RunFilter, reply: JournalReply<Vec<StoredCoordination>>) {
        self.query(reply, async move |connection, inner| {
            if inner.are_runs_enabled.load(Ordering::Acquire)
                || run_table::are_enabled(connection).await?
            {
                return run_table::list(connection, &filter).await;
            }
            match filter.without_index() {
                Some(all) => Ok(filter.select(reader::history(connection, &all).await?)),
                None => Ok(Vec::new()),
            }
        });
    }

    fn instances(&self, reply: JournalReply<Vec<InstanceId>>) {
        self.query(reply, async |it, inner| Ok(instances::list(it, inner, None).await?.alive));
    }

    fn unattended(&self, reply: JournalReply<Vec<StoreName>>) {
        self.query(reply, async |connection, _| unattended(connection).await);
    }

    fn adopt_unattended(&self, stores: Vec<StoreName>, reply: JournalReply<Vec<OpenCoordination>>) {
        self.inner.queue.submit(Request::Adopt(stores, Some(WOKEN), reply));
    }
}

async fn unattended(connection: &Connection) -> Result<Vec<StoreName>> {
    const OWNED: &str = "SELECT participating_stores[1] FROM coordination_transactions \
                         WHERE completed_at IS NULL";
    let sql = format!("{DUE_WORKFLOWS} UNION {OWNED} AND owner < $2 UNION {OWNED} AND owner >= $3");
    let rows = connection.query(&sql, &[&Timestamptz(READY), &ASLEEP[0], &ASLEEP[1]]).await?;
    let names = rows.iter().map(|row| get(row, 0)).collect::<Result<Vec<Option<&str>>>>()?;
    let corrupt = |error| StorageError::Corrupt(format!("the name of a store: {error}"));
    names.into_iter().flatten().map(|name| StoreName::new(name).map_err(corrupt)).collect()
}

async fn enable(connection: &Connection, inner: &Inner) -> Result<RunSupport> {
    if !inner.has_run_tables.load(Ordering::Acquire) {
        // The owner of the tables may have created them since the journal was opened.
        let created = create_run_tables(&connection.client, inner.label(), false).await;
        if !created.map_err(|error| StorageError::Unavailable(error.to_string()))? {
            return Ok(RunSupport::Missing(NO_TABLES.to_owned()));
        }
        inner.has_run_tables.store(true, Ordering::Release);
    }
    if !run_table::are_enabled(connection).await? {
        // This reads every coordination once, so it has no time limit.
        match connection.client.batch_execute(older::INDEX_RUNS).await {
            Err(error) if error.code == "42501" => {
                return Ok(RunSupport::Missing(NO_TABLES.to_owned()));
            }
            done => done.map_err(|error| StorageError::Unavailable(error.to_string()))?,
        }
    }
    inner.are_runs_enabled.store(true, Ordering::Release);
    Ok(RunSupport::Enabled)
}
