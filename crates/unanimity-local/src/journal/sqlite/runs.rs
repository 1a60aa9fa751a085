//! Implements the port for workflow runs on the embedded journal.
//!
//! A run's records go through the log like all others, and `run_table` stores them. A process that
//! writes a message for another process's run rings that process's `doorbell`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rusqlite::{Connection, OptionalExtension as _};

use super::doorbell::{self, Doorbell};
use super::error::{Result, StorageError};
use super::tables::overlay::Overlay;
use super::tables::table_writer::{Tables, Task};
use super::tables::{run_table, table};
use super::writer::Writer;
use super::{SqliteJournal, queue};
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::db::sqlite::Location;
use crate::journal::runs::{self, Census, RunFilter, RunQuery, RunSupport, Runs};
use crate::journal::{JournalError, JournalReply, OpenCoordination, StoredCoordination, Unsettled};
use crate::model::ids::{CoordinationId, InstanceId, StoreName};
use crate::model::outcome::TransactionState;
use crate::model::record::Record;
use crate::model::workflow::census::CensusQuery;
use crate::model::workflow::run::RunLog;
use crate::model::workflow::sleep::{READY, WOKEN};

impl Runs for SqliteJournal {
    fn is_enabled(&self) -> bool {
        self.has_runs.load(Ordering::Acquire)
    }

    fn enable(&self, reply: JournalReply<RunSupport>) {
        if self.is_enabled() {
            return reply.send(Ok(RunSupport::Enabled));
        }
        self.listen_for_messages();
        let has_runs = Arc::clone(&self.has_runs);
        self.submit(reply, move |writer, reply| {
            let path = writer.path.clone();
            let finish = move |created: Result<()>, reply: JournalReply<RunSupport>| {
                has_runs.store(created.is_ok(), Ordering::Release);
                reply.send(created.map(|()| RunSupport::Enabled).map_err(|error| error.at(&path)));
            };
            match writer.tables.reading().map(run_table::exist) {
                Some(Ok(false)) => writer.when_projected(reply, move |writer, reply| {
                    let create =
                        move |tables: &mut Tables| finish(tables.attempt(create_tables), reply);
                    writer.tables.submit(Task::Change(Box::new(create)), &writer.queue);
                }),
                Some(exist) => finish(exist.map(drop), reply),
                None => reply.send(Err(JournalError::Closed)),
            }
        });
    }

    fn accepts_before_sync(&self) -> bool {
        true
    }

    fn sends_to_joined_starts(&self) -> Option<u64> {
        Some(self.queue.joined_sends.count())
    }

    fn instances(&self, reply: JournalReply<Vec<InstanceId>>) {
        self.submit(reply, |writer, reply| reply.send(Ok(writer.instances.alive())));
    }

    fn detects_frozen_owners(&self) -> bool {
        false
    }

    fn unattended(&self, reply: JournalReply<Vec<StoreName>>) {
        self.submit(reply, |writer, reply| {
            reply.send(writer.unattended().map_err(|error| error.at(&writer.path)));
        });
    }

    fn adopt_unattended(&self, stores: Vec<StoreName>, reply: JournalReply<Vec<OpenCoordination>>) {
        self.submit(reply, move |writer, reply| {
            reply.send(writer.adopt(&stores, Some(WOKEN)).map_err(|error| error.at(&writer.path)));
        });
    }

    fn read_run(&self, id: CoordinationId, query: RunQuery, reply: JournalReply<Option<RunLog>>) {
        self.submit_current(reply, move |writer, reply| writer.read_run(id, query, reply));
    }

    fn census(&self, query: CensusQuery, reply: JournalReply<Census>) {
        let (path, instances) = (self.label.clone(), Arc::clone(&self.instances));
        let count = move |it: &Connection| run_table::census(it, &query, &path, &instances);
        self.submit(reply, move |writer, reply| {
            if writer.tables.reading().is_some_and(|it| run_table::exist(it).unwrap_or(true)) {
                writer.when_projected(reply, move |writer, reply| writer.query(reply, count));
            } else {
                writer.query(reply, count);
            }
        });
    }

    fn list_runs(&self, filter: RunFilter, reply: JournalReply<Vec<StoredCoordination>>) {
        self.submit(reply, move |writer, reply| {
            let has_index =
                writer.tables.reading().is_some_and(|it| run_table::exist(it).unwrap_or(true));
            if !has_index && filter.without_index().is_none() {
                return reply.send(Ok(Vec::new()));
            }
            writer.when_projected(reply, move |writer, reply| {
                writer.query(reply, move |connection| list(connection, &filter));
            });
        });
    }
}

/// Lists runs from tables that are up to date.
pub(crate) fn list(connection: &Connection, filter: &RunFilter) -> Result<Vec<StoredCoordination>> {
    if run_table::exist(connection)? {
        return run_table::list(connection, filter);
    }
    let candidates = filter.without_index().map(|all| Overlay::default().history(connection, &all));
    Ok(filter.select(candidates.transpose()?.unwrap_or_default()))
}

/// Reads a run from the tables. `recent` has its state and its latest records, if they are newer.
pub(crate) fn read(
    connection: &Connection,
    (id, query): (&CoordinationId, RunQuery),
    recent: Option<(StoredCoordination, Vec<Record>)>,
) -> Result<Option<RunLog>> {
    let find = if query.needs_request() { table::find } else { table::find_state };
    let (stored, later) = match recent {
        Some(recent) => recent,
        None => match find(connection, id)? {
            Some(stored) => (stored, Vec::new()),
            None => return Ok(None),
        },
    };
    let earlier = run_table::records(connection, &stored, query)?.into_iter().map(|(_, it)| it);
    // After a power failure, the tables may have records that the log has since replaced.
    let replaced: std::collections::HashSet<_> = later.iter().map(runs::key_of).collect();
    let earlier = earlier.filter(|record| !replaced.contains(&runs::key_of(record)));
    match runs::log_of(&stored, query, earlier.chain(later)) {
        Ok(log) => Ok(Some(log)),
        // The run may have been removed, or have dropped records, in the meantime.
        Err(missing) => match table::find_state(connection, id)? {
            None => Ok(None),
            Some(now) if now.kept().first_batch > stored.kept().first_batch => {
                read(connection, (id, query), None)
            }
            Some(_) => Err(StorageError::Corrupt(missing)),
        },
    }
}

fn create_tables(tables: &mut Tables) -> Result<()> {
    run_table::create(&mut tables.connection)?;
    // The tables must be on disk before the log has a record that needs them.
    tables.sync()
}

impl SqliteJournal {
    pub(super) fn listen_for_messages(&self) {
        let mut doorbell = lock(&self.doorbell);
        if doorbell.is_none() && self.location != Location::Memory {
            let queue = Arc::clone(&self.queue);
            *doorbell = Doorbell::start(self.instances.own(), move || {
                // A ring does not say what has changed.
                queue.listener.projection_changed(false);
                // An error is reported by the next write.
                let reply = Reply::new(|_: Result<(), JournalError>| {});
                queue.submit(queue::request(reply, |writer, reply| {
                    reply.send(writer.catch_up().map_err(|error| error.at(&writer.path)));
                }));
            });
        }
    }
}

impl Writer {
    fn unattended(&mut self) -> Result<Vec<StoreName>> {
        self.catch_up()?;
        let mut stores = self.tables.reading().map_or(Ok(Vec::new()), run_table::due_workflows)?;
        for (_, cached) in self.view.open() {
            let stored = cached.summary.get();
            let wake_at = stored.run.as_ref().and_then(|run| run.wake_at);
            let is_listed = !stored.is_asleep() || wake_at.is_some_and(|at| at <= READY);
            let store =
                stored.request.stores.first().filter(|it| is_listed && !stores.contains(it));
            stores.extend(store.cloned());
        }
        Ok(stores)
    }

    fn read_run(
        &mut self,
        id: CoordinationId,
        query: RunQuery,
        reply: JournalReply<Option<RunLog>>,
    ) {
        let recent = self.view.get(&id).map(|cached| {
            let records = cached.run_records.iter().map(|open| &open.record);
            let records: Vec<Record> = records.filter(|it| query.wants(it)).cloned().collect();
            (cached.summary.get().into_owned(), records)
        });
        // The process that wrote a value may not have synced it yet.
        if recent.as_ref().is_some_and(|(_, records)| records.iter().any(Record::publishes))
            && let Err(error) = self.sync()
        {
            return reply.send(Err(error.at(&self.path)));
        }
        if let Some((stored, records)) = &recent
            && let Ok(log) = runs::log_of(stored, query, records.iter().cloned())
        {
            return reply.send(Ok(Some(log)));
        }
        self.query(reply, move |connection| read(connection, (&id, query), recent));
    }

    pub(crate) fn find_unsettled(
        &mut self,
        ids: Vec<CoordinationId>,
        reply: JournalReply<Vec<Unsettled>>,
    ) {
        let (mut older, mut found, mut has_settled) = (Vec::new(), Vec::new(), false);
        for id in ids {
            match self.view.get(&id).map(|cached| cached.summary.get()) {
                Some(it) if it.outcome.is_none() && it.state != TransactionState::Failed => {
                    found.push((id, it.is_asleep().then_some(it.epoch)));
                }
                Some(_) => has_settled = true,
                None => older.push(id),
            }
        }
        // The process that announced an end may not have synced it yet.
        if has_settled && let Err(error) = self.sync() {
            return reply.send(Err(error.at(&self.path)));
        }
        self.query(reply, move |connection| {
            let mut select = connection.prepare_cached(
                "SELECT CASE WHEN owner LIKE 'asleep, %' THEN epoch END \
                 FROM coordination_transactions \
                 WHERE coordination_id = ?1 AND completed_at IS NULL AND state <> 'failed'",
            )?;
            for id in older {
                let epoch = select.query_row([id.as_str()], |row| row.get::<_, Option<u32>>(0));
                found.extend(epoch.optional()?.map(|epoch| (id, epoch)));
            }
            Ok(found)
        });
    }

    /// Reports the messages and values that the view has received since the last call.
    pub(crate) fn notify_of_messages(&mut self) {
        let mut rings_all = false;
        for (id, is_from_here) in self.view.take_publishers() {
            self.queue.listener.published(&id);
            rings_all |= is_from_here;
        }
        for arrival in self.view.take_arrivals() {
            let is_ownerless = arrival.owner.is_asleep();
            if is_ownerless || arrival.owner == *self.instances.own() {
                self.queue.listener.message_arrived(&arrival.id, arrival.messages, is_ownerless);
            }
            if arrival.is_from_here && is_ownerless {
                rings_all = true;
            } else if arrival.is_from_here && arrival.owner != *self.instances.own() {
                doorbell::ring(&arrival.owner);
            }
        }
        if rings_all {
            doorbell::ring_others(&self.instances);
        }
    }
}
