//! Implements the `Streams` port: events, snapshots and projection progress.
//!
//! Invariants: a response reflects every record that any process queued before the request, and
//! only records that are on disk; a projection's row is read and updated in one transaction, so
//! that only one process runs the projection.

use rusqlite::{Transaction, TransactionBehavior};

use super::SqliteJournal;
use super::error::Result;
use super::instance::{Instances, Liveness};
use super::tables::event_table;
use super::tables::table_writer::Task;
use super::writer::Writer;
use crate::base::clock::now;
use crate::journal::JournalReply;
use crate::journal::streams::{Projection, Streams};
use crate::model::ids::{StoreName, StreamId};
use crate::model::stream::{Snapshot, StreamEvent};

impl SqliteJournal {
    /// Tells the other processes about a change before it responds.
    fn announcing<T: 'static>(&self, reply: JournalReply<T>) -> JournalReply<T> {
        let instances = self.instances.clone();
        reply.from_answer(move |answer| {
            super::doorbell::ring_others(&instances);
            answer
        })
    }

    /// Like [`SqliteJournal::submit`], but first syncs every event that the writer has seen.
    fn submit_streams<T: 'static>(
        &self,
        reply: JournalReply<T>,
        serve: impl FnOnce(&mut Writer, JournalReply<T>) + Send + 'static,
    ) {
        self.submit_current(reply, move |writer, reply| match writer.sync_events() {
            Ok(()) => serve(writer, reply),
            Err(error) => reply.send(Err(error.at(&writer.path))),
        });
    }
}

impl Streams for SqliteJournal {
    fn read_stream(
        &self,
        stream: StreamId,
        from: u64,
        limit: usize,
        reply: JournalReply<Vec<StreamEvent>>,
    ) {
        self.submit_streams(reply, move |writer, reply| {
            let events = writer.view.events();
            let (unprojected, projected) = match events.read_stream(&stream, from, limit) {
                Ok(read) => read,
                Err(error) => return reply.send(Err(error.at(&writer.path))),
            };
            if projected.is_some_and(|projected| from > projected) {
                return reply.send(Ok(unprojected));
            }
            // The tables may contain later events, which are not known to be durable.
            let through = events.last_projected();
            writer.query(reply, move |connection| {
                let rows = event_table::read_stream(connection, &stream, (from, through), limit)?;
                Ok(join(rows, unprojected, limit))
            });
        });
    }

    fn read_all(&self, after: u64, limit: usize, reply: JournalReply<Vec<StreamEvent>>) {
        self.submit_streams(reply, move |writer, reply| {
            let events = writer.view.events();
            let unprojected = match events.read_all(after, limit) {
                Ok(unprojected) => unprojected,
                Err(error) => return reply.send(Err(error.at(&writer.path))),
            };
            let through = events.last_projected();
            if after >= through {
                return reply.send(Ok(unprojected));
            }
            writer.query(reply, move |connection| {
                let rows = event_table::read_all(connection, (after, through), limit)?;
                Ok(join(rows, unprojected, limit))
            });
        });
    }

    fn stream_version(&self, stream: StreamId, reply: JournalReply<u64>) {
        self.submit_streams(reply, move |writer, reply| {
            reply.send(writer.stream_version(&stream).map_err(|error| error.at(&writer.path)));
        });
    }

    fn last_position(&self, reply: JournalReply<u64>) {
        self.submit_streams(reply, |writer, reply| {
            reply.send(Ok(writer.view.events().last_position()));
        });
    }

    fn save_snapshot(&self, snapshot: Snapshot, reply: JournalReply<bool>) {
        self.submit_streams(reply, move |writer, reply| {
            match writer.stream_version(&snapshot.stream) {
                Err(error) => reply.send(Err(error.at(&writer.path))),
                Ok(version) if version < snapshot.version => reply.send(Ok(false)),
                Ok(_) => {
                    writer.change(reply, false, move |tables| {
                        event_table::save_snapshot(tables, &snapshot)
                    });
                }
            }
        });
    }

    fn load_snapshot(&self, stream: StreamId, reply: JournalReply<Option<Snapshot>>) {
        self.submit_streams(reply, move |writer, reply| {
            writer.query(reply, move |connection| event_table::load_snapshot(connection, &stream));
        });
    }

    fn streams_with_snapshots(&self, reply: JournalReply<Vec<StreamId>>) {
        self.submit_streams(reply, |writer, reply| {
            writer.query(reply, event_table::streams_with_snapshots);
        });
    }

    fn progress(&self, reply: JournalReply<(u64, Vec<Projection>)>) {
        self.submit_streams(reply, |writer, reply| {
            let last = writer.view.events().last_position();
            writer.query(reply, move |tables| Ok((last, event_table::projections(tables)?)));
        });
    }

    fn listen(&self) {
        self.listen_for_messages();
    }

    fn claim_projection(&self, store: StoreName, reply: JournalReply<Option<Projection>>) {
        let instances = self.instances.clone();
        self.submit_streams(reply, move |writer, reply| {
            writer.change(reply, false, move |tables| claim(tables, &instances, store));
        });
    }

    fn advance_projection(&self, projection: Projection, reply: JournalReply<bool>) {
        self.submit_streams(self.announcing(reply), move |writer, reply| {
            writer.change(reply, false, move |tables| advance(tables, projection));
        });
    }

    fn restart_projection(
        &self,
        store: StoreName,
        position: Option<u64>,
        reply: JournalReply<Option<Projection>>,
    ) {
        self.submit_streams(self.announcing(reply), move |writer, reply| {
            // A rebuild clears its store once the restart is acknowledged.
            writer.change(reply, true, move |tables| restart(tables, &store, position));
        });
    }
}

impl Writer {
    /// Changes rows that are not derived from the log, on the table writer thread.
    fn change<T: 'static>(
        &mut self,
        reply: JournalReply<T>,
        is_durable: bool,
        work: impl FnOnce(&Transaction<'_>) -> Result<T> + Send + 'static,
    ) {
        let path = self.path.clone();
        let task = Task::Change(Box::new(move |tables| {
            let done = tables.attempt(|tables| {
                let connection = &mut tables.connection;
                let behavior = TransactionBehavior::Immediate;
                let transaction = connection.transaction_with_behavior(behavior)?;
                let answer = work(&transaction)?;
                transaction.commit()?;
                if is_durable {
                    tables.sync()?;
                }
                Ok(answer)
            });
            reply.send(done.map_err(|error| error.at(&path)));
        }));
        self.tables.submit(task, &self.queue);
    }

    fn stream_version(&self, stream: &StreamId) -> Result<u64> {
        match self.tables.reading() {
            None => Ok(0),
            Some(tables) => {
                let next = self.view.tail() + 1;
                self.view.events().version(tables, stream.as_str(), next)
            }
        }
    }
}

/// Appends the unapplied events to the events read from the tables.
fn join(
    mut rows: Vec<StreamEvent>,
    unprojected: Vec<StreamEvent>,
    limit: usize,
) -> Vec<StreamEvent> {
    let room = limit.saturating_sub(rows.len());
    rows.extend(unprojected.into_iter().take(room));
    rows
}

/// Makes this process the projection's owner. A dead owner's lock file stays locked until the row
/// is updated.
fn claim(
    tables: &Transaction<'_>,
    instances: &Instances,
    store: StoreName,
) -> Result<Option<Projection>> {
    let found = event_table::projection(tables, &store)?;
    let is_own = |projection: &Projection| projection.owner.as_ref() == Some(instances.own());
    if found.as_ref().is_some_and(is_own) {
        return Ok(found);
    }
    let owner = found.as_ref().and_then(|projection| projection.owner.as_ref());
    let _dead_owner = match owner.map(|owner| instances.probe(owner)) {
        Some(Liveness::Alive) => return Ok(None),
        dead => dead,
    };
    let new = Projection {
        store,
        position: 0,
        generation: 1,
        owner: None,
        parked: None,
        updated_at: now(),
    };
    let mut projection = found.unwrap_or(new);
    projection.owner = Some(instances.own().clone());
    projection.updated_at = now();
    event_table::put_projection(tables, &projection)?;
    Ok(Some(projection))
}

fn advance(tables: &Transaction<'_>, projection: Projection) -> Result<bool> {
    let found = event_table::projection(tables, &projection.store)?;
    let is_current = found.is_some_and(|found| {
        found.owner == projection.owner && found.generation == projection.generation
    });
    if is_current {
        event_table::put_projection(tables, &Projection { updated_at: now(), ..projection })?;
    }
    Ok(is_current)
}

fn restart(
    tables: &Transaction<'_>,
    store: &StoreName,
    position: Option<u64>,
) -> Result<Option<Projection>> {
    let Some(mut projection) = event_table::projection(tables, store)? else { return Ok(None) };
    projection.position = position.unwrap_or(projection.position);
    projection.generation += 1;
    projection.parked = None;
    projection.updated_at = now();
    event_table::put_projection(tables, &projection)?;
    Ok(Some(projection))
}
