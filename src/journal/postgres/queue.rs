//! The writer's queue: records and requests. The writer's task sleeps while it is empty.
//!
//! The order is kept by `journal::queue`. The engine bounds the queue: it admits only so many
//! coordinations at a time.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use super::deliveries::ReadMark;
use super::shared::Inner;
use super::streams::StreamQuery;
use crate::journal::queue::{self, Listener, QueuedWork};
use crate::journal::{
    Append, BackupSummary, HistoryFilter, JournalError, JournalReply, JournalStatus, Meter,
    OpenCoordination, Removable, StoredCoordination,
};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::time::Timestamp;
use crate::protocol::whole_reads::{Conflict, ReadSet};

pub(super) type Work = queue::Work<Request>;

/// A query, or other work than an append.
pub(super) enum Request {
    Find(Vec<CoordinationId>, JournalReply<Vec<StoredCoordination>>),
    UnknownOf(Vec<CoordinationId>, JournalReply<Vec<CoordinationId>>),
    History(HistoryFilter, JournalReply<Vec<StoredCoordination>>),
    Status(JournalReply<JournalStatus>),
    Adopt(Vec<StoreName>, JournalReply<Vec<OpenCoordination>>),
    /// Removes coordinations that ended before that time.
    Retain(Timestamp, Removal, JournalReply<u64>),
    CountEnded(Duration, Removable, JournalReply<u64>),
    ServerFacts(JournalReply<Vec<(String, String)>>),
    Backup(PathBuf, JournalReply<BackupSummary>),
    /// Whether records can be written.
    Probe(JournalReply<()>),
    /// What is open when a read of stores begins.
    BeginRead(Arc<Inner>, JournalReply<ReadMark>),
    ReadConflicts(Arc<ReadMark>, Arc<ReadSet>, JournalReply<Vec<Conflict>>),
    /// A query of the port `Streams`.
    Streams(Box<dyn StreamQuery>),
}

/// The progress of a removal in portions.
pub(super) struct Removal {
    pub(super) removable: Removable,
    /// How many coordinations are removed so far.
    pub(super) removed: u64,
    /// How many may be removed in all.
    pub(super) at_most: u64,
}

impl queue::Request for Request {
    fn fail(self, error: JournalError) {
        match self {
            Self::UnknownOf(_, reply) => reply.send(Err(error)),
            Self::Find(_, reply) | Self::History(_, reply) => reply.send(Err(error)),
            Self::Status(reply) => reply.send(Err(error)),
            Self::Adopt(_, reply) => reply.send(Err(error)),
            Self::Probe(reply) => reply.send(Err(error)),
            Self::ServerFacts(reply) => reply.send(Err(error)),
            Self::Backup(_, reply) => reply.send(Err(error)),
            Self::BeginRead(_, reply) => reply.send(Err(error)),
            Self::ReadConflicts(_, _, reply) => reply.send(Err(error)),
            Self::Streams(query) => query.fail(error),
            Self::Retain(_, _, reply) | Self::CountEnded(_, _, reply) => {
                reply.send(Err(error));
            }
        }
    }
}

/// The queue, shared by callers and the writer.
#[derive(Default)]
pub(super) struct Queue {
    // A plain mutex: it is held for moves of a few pointers, never across an await.
    waiting: Mutex<QueuedWork<Request>>,
    changed: Notify,
    pub(super) listener: Listener,
    pub(super) meter: Meter,
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, QueuedWork<Request>> {
        // No code that can panic runs while it is held, and its contents are whole at every step.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues records; fails them when the queue is shut.
    pub(super) fn append(&self, batch: &mut Vec<Append>) {
        let mut waiting = self.lock();
        if let Some(error) = waiting.shut.clone() {
            drop(waiting);
            return self.listener.fail(batch.drain(..), &error);
        }
        waiting.push(batch);
        drop(waiting);
        self.changed.notify_one();
    }

    /// Queues a request; fails it when the queue is shut.
    pub(super) fn submit(&self, request: Request) {
        let mut waiting = self.lock();
        if let Some(error) = waiting.shut.clone() {
            drop(waiting);
            return queue::Request::fail(request, error);
        }
        waiting.push_request(request);
        drop(waiting);
        self.changed.notify_one();
    }

    /// Lets nothing enter any more. The writer still gets what is in the queue.
    pub(super) fn shut(&self, error: JournalError) {
        self.lock().shut.get_or_insert(error);
        self.changed.notify_one();
    }

    pub(super) fn is_shut(&self) -> bool {
        self.lock().shut.is_some()
    }

    /// Fails everything that is in the queue.
    pub(super) fn drain(&self, error: &JournalError) {
        self.take_now(usize::MAX).fail(&self.listener, error);
    }

    /// Takes what is in the queue, without waiting.
    pub(super) fn take_now(&self, batch_max: usize) -> Work {
        self.lock().take(batch_max)
    }

    /// Waits for work and takes it. Records that no caller waits for may lie for `lazy_wait`.
    pub(super) async fn take(&self, batch_max: usize, lazy_wait: Duration) -> Work {
        loop {
            let due = {
                let mut waiting = self.lock();
                let due = waiting.oldest.map(|oldest| oldest + lazy_wait);
                let is_due = due.is_some_and(|due| due <= Instant::now());
                if is_due || waiting.is_ready(batch_max) || !waiting.has_only_records() {
                    return waiting.take(batch_max);
                }
                due
            };
            match due {
                None => self.changed.notified().await,
                Some(due) => {
                    // The loop looks at the queue again after a timeout as after a wake.
                    let _ = tokio::time::timeout_at(due.into(), self.changed.notified()).await;
                }
            }
        }
    }

    /// Waits until then, or until the queue is shut.
    pub(super) async fn pause(&self, until: Instant) {
        while !self.is_shut() {
            if tokio::time::timeout_at(until.into(), self.changed.notified()).await.is_err() {
                return;
            }
        }
    }
}
