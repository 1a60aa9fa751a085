//! Waits until writes are on disk, for servers that sync once a second.
//!
//! WAITAOF waits for the last write on its own connection, and blocks that connection while it
//! does. We therefore use a dedicated connection, and make a small write on it first. Every
//! previously acknowledged write precedes that one in the append-only file. Concurrent waiters
//! share a round. Invariants: a request that arrives during a round waits for the next one; a
//! connection that has failed, or is older than the shared one, is not reused.

use std::sync::Arc;
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{Pipeline, Value};
use tokio::sync::{Mutex, oneshot};

use super::connection::{SharedConnection, describe};
use super::scope::SYNCED_KEY;
use crate::base::sync::lock;
use crate::base::tasks::spawn_boxed;

const SOURCE: &str = include_str!("scripts/sync.lua");
/// How long a round waits for the disk before it fails.
const ROUND_MAX: Duration = Duration::from_secs(10);
/// How long the probe of a new connection may take. The server syncs once a second.
const PROBE_MAX: Duration = Duration::from_secs(5);

type SyncResult = Result<(), String>;

#[derive(Default)]
struct Waiting {
    replies: Vec<oneshot::Sender<SyncResult>>,
    is_running: bool,
}

/// The requests that are waiting for the disk, and the connection for WAITAOF.
#[derive(Default)]
pub(super) struct Syncer {
    waiting: std::sync::Mutex<Waiting>,
    /// The connection, with the sequence number that the shared connection had when it was opened.
    connection: Mutex<Option<(u64, MultiplexedConnection)>>,
}

impl Syncer {
    /// Waits until all writes acknowledged so far are on disk.
    pub(super) async fn sync(&self, shared: &Arc<SharedConnection>) -> SyncResult {
        let (reply, synced) = oneshot::channel();
        if self.enter(reply) {
            let shared = Arc::clone(shared);
            // The task exits when no requests are waiting.
            spawn_boxed(async move { shared.syncer.run(&shared).await });
        }
        synced
            .await
            .unwrap_or_else(|_| Err("the wait for the server's disk was interrupted".into()))
    }

    /// Adds a request. Returns true if the caller must start a task to run the rounds.
    fn enter(&self, reply: oneshot::Sender<SyncResult>) -> bool {
        let mut waiting = lock(&self.waiting);
        waiting.replies.push(reply);
        !std::mem::replace(&mut waiting.is_running, true)
    }

    async fn run(&self, shared: &SharedConnection) {
        while let Some(replies) = self.take() {
            let synced = self.round(shared).await;
            for reply in replies {
                // A request whose deadline has passed has dropped its receiver.
                let _ = reply.send(synced.clone());
            }
        }
    }

    fn take(&self) -> Option<Vec<oneshot::Sender<SyncResult>>> {
        let mut waiting = lock(&self.waiting);
        if waiting.replies.is_empty() {
            waiting.is_running = false;
            return None;
        }
        Some(std::mem::take(&mut waiting.replies))
    }

    async fn round(&self, shared: &SharedConnection) -> SyncResult {
        let mut slot = self.connection.lock().await;
        // After a failover, the old connection may be to the wrong server.
        let latest = shared.latest();
        let mut connection = match slot.take() {
            Some((beside, connection)) if beside == latest => connection,
            _ => shared.connect().await.map_err(|what| format!("{}: {what}", shared.label))?.0,
        };
        wait_for_disk(&mut connection, ROUND_MAX).await?;
        *slot = Some((latest, connection));
        Ok(())
    }

    pub(super) async fn close(&self) {
        *self.connection.lock().await = None;
    }
}

/// Tests whether WAITAOF works on the server.
pub(super) async fn probe(connection: &mut MultiplexedConnection) -> SyncResult {
    wait_for_disk(connection, PROBE_MAX).await
}

async fn wait_for_disk(connection: &mut MultiplexedConnection, limit: Duration) -> SyncResult {
    let mut pipeline = Pipeline::new();
    pipeline.cmd("EVAL").arg(SOURCE).arg(1).arg(SYNCED_KEY);
    pipeline.cmd("WAITAOF").arg(1).arg(0).arg(limit.as_millis().to_string());
    let answers = connection.send_packed_commands(&pipeline, 0, pipeline.len()).await;
    let answers = answers.map_err(|error| describe(&error))?;
    let mut last = Value::Nil;
    for answer in answers {
        last = answer.extract_error().map_err(|error| describe(&error))?;
    }
    match last.as_sequence() {
        Some([Value::Int(1..), ..]) => Ok(()),
        _ => Err(format!(
            "the Redis server did not flush the write to disk within {} s",
            limit.as_secs()
        )),
    }
}
