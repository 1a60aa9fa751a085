//! Runs a journal that is open only for reading, without a writer or a heartbeat.
//!
//! Invariants: it creates no table and registers no instance, so SELECT is the only privilege that
//! it needs; its sessions are read-only, so the server rejects any query that would write.

use std::panic::{self, AssertUnwindSafe};
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::time::Duration;

use super::error::{Connection, Result};
use super::pool::Pool;
use super::reader::Reader;
use super::shared::Inner;
use super::table::first;
use super::writing::queue::Request;
use super::{connect_to_journal, new_runtime, stored_cluster};
use crate::journal::JournalError;
use crate::model::ids::ClusterId;

/// The journal's thread. Sends the result of opening it, and runs until it is closed.
pub(super) fn run_thread(inner: &Inner, result: &mpsc::Sender<Result<ClusterId, JournalError>>) {
    let started = new_runtime(inner.label()).and_then(|it| Ok((it.block_on(open(inner))?, it)));
    let (cluster, runtime) = match started {
        Ok(started) => started,
        Err(error) => return drop(result.send(Err(error))),
    };
    let _ = result.send(Ok(cluster));
    if panic::catch_unwind(AssertUnwindSafe(|| runtime.block_on(run(inner)))).is_err() {
        let reason = "its reader failed because of a bug in unanimity";
        let error = JournalError::unavailable(inner.label(), reason);
        inner.queue.shut(error.clone());
        inner.queue.drain(&error);
    }
}

/// Checks that the journal exists, and returns its id.
async fn open(inner: &Inner) -> Result<ClusterId, JournalError> {
    let connection = connect_to_journal(inner).await?;
    examine(&connection, inner).await.map_err(|error| error.at(inner.label()))
}

async fn examine(connection: &Connection, inner: &Inner) -> Result<ClusterId> {
    let sql = "SELECT to_regclass('coordination_events') IS NOT NULL";
    inner.has_events.store(first(&connection.query(sql, &[]).await?)?, Ordering::Relaxed);
    stored_cluster(connection).await
}

/// Serves queries until the journal is closed.
async fn run(inner: &Inner) {
    let (requests, received) = tokio::sync::mpsc::unbounded_channel();
    let reader = Reader { inner, pool: Pool::new(inner), by_key: Pool::for_keys(inner) };
    let forward = async {
        let rejection = JournalError::unavailable(inner.label(), "it is open only for reading");
        loop {
            let mut work = inner.queue.take(usize::MAX, Duration::ZERO, None).await;
            for request in work.requests.drain(..) {
                // A request that cannot be sent is dropped, and reports a lost response.
                drop(requests.send(match request {
                    Request::Streams(query) => Request::QueryByKey(query),
                    other => other,
                }));
            }
            let is_last = work.is_last;
            work.fail(&inner.queue.listener, &rejection);
            if is_last {
                break;
            }
        }
        inner.has_writer_exited.send_replace(true);
    };
    tokio::join!(forward, reader.run(received));
}
