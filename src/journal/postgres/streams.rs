//! Implements the `Streams` port: events, snapshots and projection progress.
//!
//! Queries run sequentially on a dedicated connection, so that slow queries of other kinds do not
//! delay projections. Invariant: a query sees every record that was queued before it.

use futures_util::future::LocalBoxFuture;
use tokio::sync::mpsc::UnboundedReceiver;

use super::error::{Connection, Result};
use super::pool::Pool;
use super::queue::Request;
use super::reader::with_retries;
use super::shared::Inner;
use super::{PostgresJournal, event_table};
use crate::journal::streams::{Projection, Streams};
use crate::journal::{JournalError, JournalReply};
use crate::model::ids::{StoreName, StreamId};
use crate::model::stream::{Snapshot, StreamEvent};

/// A query, together with its caller's reply.
pub(super) trait StreamQuery: Send {
    /// Runs the query, retrying while the server is unreachable.
    fn run<'a>(self: Box<Self>, inner: &'a Inner, pool: &'a Pool<'a>) -> LocalBoxFuture<'a, ()>;

    /// Fails the query with `error`.
    fn fail(self: Box<Self>, error: JournalError);
}

struct Query<T: 'static, Q> {
    query: Q,
    reply: JournalReply<T>,
}

impl<T, Q> StreamQuery for Query<T, Q>
where
    Q: AsyncFn(&Connection, &Inner) -> Result<T> + Send + 'static,
{
    fn run<'a>(self: Box<Self>, inner: &'a Inner, pool: &'a Pool<'a>) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            let Self { query, reply } = *self;
            reply.send(with_retries(inner, pool, query).await);
        })
    }

    fn fail(self: Box<Self>, error: JournalError) {
        self.reply.send(Err(error));
    }
}

/// Runs queries until the writer, which sends them, exits.
pub(super) async fn run(inner: &Inner, mut queries: UnboundedReceiver<Box<dyn StreamQuery>>) {
    let pool = Pool::for_keys(inner);
    loop {
        tokio::select! {
            biased;
            query = queries.recv() => match query {
                Some(query) => query.run(inner, &pool).await,
                None => return,
            },
            () = tokio::time::sleep(pool.next_trim()) => pool.trim(),
        }
    }
}

impl PostgresJournal {
    fn query_streams<T: 'static>(
        &self,
        reply: JournalReply<T>,
        query: impl AsyncFn(&Connection, &Inner) -> Result<T> + Send + 'static,
    ) {
        self.inner.queue.submit(Request::Streams(Box::new(Query { query, reply })));
    }
}

impl Streams for PostgresJournal {
    fn read_stream(
        &self,
        stream: StreamId,
        from: u64,
        limit: usize,
        reply: JournalReply<Vec<StreamEvent>>,
    ) {
        self.query_streams(reply, async move |connection: &Connection, _: &Inner| {
            event_table::read_stream(connection, &stream, from, limit).await
        });
    }

    fn read_all(&self, after: u64, limit: usize, reply: JournalReply<Vec<StreamEvent>>) {
        self.query_streams(reply, async move |connection: &Connection, _: &Inner| {
            event_table::read_all(connection, after, limit).await
        });
    }

    fn stream_version(&self, stream: StreamId, reply: JournalReply<u64>) {
        self.query_streams(reply, async move |connection: &Connection, _: &Inner| {
            event_table::stream_version(connection, &stream).await
        });
    }

    fn last_position(&self, reply: JournalReply<u64>) {
        self.query_streams(reply, async |connection: &Connection, _: &Inner| {
            event_table::last_position(connection).await
        });
    }

    fn save_snapshot(&self, snapshot: Snapshot, reply: JournalReply<bool>) {
        self.query_streams(reply, async move |connection: &Connection, _: &Inner| {
            event_table::save_snapshot(connection, &snapshot).await
        });
    }

    fn load_snapshot(&self, stream: StreamId, reply: JournalReply<Option<Snapshot>>) {
        self.query_streams(reply, async move |connection: &Connection, _: &Inner| {
            event_table::load_snapshot(connection, &stream).await
        });
    }

    fn streams_with_snapshots(&self, reply: JournalReply<Vec<StreamId>>) {
        self.query_streams(reply, async |connection: &Connection, _: &Inner| {
            event_table::streams_with_snapshots(connection).await
        });
    }

    fn progress(&self, reply: JournalReply<(u64, Vec<Projection>)>) {
        self.query_streams(reply, async |connection: &Connection, _: &Inner| {
            event_table::progress(connection).await
        });
    }

    fn projections(&self, reply: JournalReply<Vec<Projection>>) {
        self.query_streams(reply, async |connection: &Connection, _: &Inner| {
            event_table::projections(connection).await
        });
    }

    fn claim_projection(&self, store: StoreName, reply: JournalReply<Option<Projection>>) {
        self.query_streams(reply, async move |connection: &Connection, inner: &Inner| {
            event_table::claim_projection(connection, inner, &store).await
        });
    }

    fn advance_projection(&self, projection: Projection, reply: JournalReply<bool>) {
        self.query_streams(reply, async move |connection: &Connection, _: &Inner| {
            event_table::advance_projection(connection, &projection).await
        });
    }

    fn restart_projection(
        &self,
        store: StoreName,
        position: Option<u64>,
        reply: JournalReply<Option<Projection>>,
    ) {
        self.query_streams(reply, async move |connection: &Connection, _: &Inner| {
            event_table::restart_projection(connection, &store, position).await
        });
    }
}
