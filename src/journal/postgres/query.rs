//! A query as a closure, which the reader or the task for streams runs on one of its connections.
//!
//! The queries of the `Streams` port run sequentially on a dedicated connection, so that slow
//! queries of other kinds do not delay projections. Invariant: a query that is submitted to the
//! writer's queue sees every record that was queued before it.

use futures_util::future::LocalBoxFuture;
use tokio::sync::mpsc::UnboundedReceiver;

use super::PostgresJournal;
use super::error::{Connection, Result};
use super::pool::Pool;
use super::queue::Request;
use super::reader::with_retries;
use super::shared::Inner;
use crate::journal::{JournalError, JournalReply};

/// A query, together with its caller's reply.
pub(super) trait Query: Send {
    /// Runs the query, retrying while the server is unreachable.
    fn run<'a>(self: Box<Self>, inner: &'a Inner, pool: &'a Pool<'a>) -> LocalBoxFuture<'a, ()>;

    /// Fails the query with `error`.
    fn fail(self: Box<Self>, error: JournalError);
}

struct WithReply<T: 'static, Q> {
    query: Q,
    reply: JournalReply<T>,
}

impl<T, Q> Query for WithReply<T, Q>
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

/// Runs the queries of the `Streams` port until the writer, which sends them, exits.
pub(super) async fn run_streams(inner: &Inner, mut queries: UnboundedReceiver<Box<dyn Query>>) {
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

pub(super) fn boxed<T: 'static>(
    reply: JournalReply<T>,
    query: impl AsyncFn(&Connection, &Inner) -> Result<T> + Send + 'static,
) -> Box<dyn Query> {
    Box::new(WithReply { query, reply })
}

impl PostgresJournal {
    pub(super) fn query<T: 'static>(
        &self,
        reply: JournalReply<T>,
        query: impl AsyncFn(&Connection, &Inner) -> Result<T> + Send + 'static,
    ) {
        self.inner.queue.submit(Request::Query(boxed(reply, query)));
    }

    pub(super) fn query_streams<T: 'static>(
        &self,
        reply: JournalReply<T>,
        query: impl AsyncFn(&Connection, &Inner) -> Result<T> + Send + 'static,
    ) {
        self.inner.queue.submit(Request::Streams(boxed(reply, query)));
    }
}
