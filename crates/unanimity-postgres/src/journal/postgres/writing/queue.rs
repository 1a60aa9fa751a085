//! The writer's queue of records and requests. The writer task sleeps while the queue is empty.
//!
//! `journal::queue` maintains the order. The queue is bounded because the engine limits the number
//! of concurrent coordinations.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use crate::base::sync::lock;
use crate::journal::postgres::reader::Query;
use crate::journal::postgres::reader::lookups::Lookup;
use crate::journal::queue::{self, Listener, QueuedWork};
use crate::journal::runs::RunQuery;
use crate::journal::{
    Append, HistoryFilter, JournalError, JournalReply, Meter, NoteChange, NoteList,
    OpenCoordination, ServiceEntry, StoredCoordination,
};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::time::Timestamp;
use crate::model::workflow::dispatcher;
use crate::model::workflow::run::RunLog;

/// How long a queue's bookkeeping waits for a commit that it can share.
const BOOKKEEPING_WAIT: Duration = Duration::from_millis(50);

pub(crate) type Work = queue::Work<Request>;

/// A query, or any other work that is not an append.
pub(crate) enum Request {
    /// A query for one of the reader's general-purpose connections.
    Query(Box<dyn Query>),
    /// A query that selects by key.
    QueryByKey(Box<dyn Query>),
    /// A lookup that shares its statement with others.
    Find(Lookup),
    History(HistoryFilter, JournalReply<Vec<StoredCoordination>>),
    /// Adopts, and wakes the runs that are due by this time, or else by now.
    Adopt(Vec<StoreName>, Option<Timestamp>, JournalReply<Vec<OpenCoordination>>),
    AdoptWoken(Vec<(StoreName, usize)>, JournalReply<Vec<OpenCoordination>>),
    IsUnused(CoordinationId, JournalReply<bool>),
    /// Polled by every service, which does not justify another connection.
    Services(Option<String>, JournalReply<Vec<ServiceEntry>>),
    /// Polled likewise.
    Notes(NoteChange, &'static str, JournalReply<NoteList>),
    Resume(Vec<Append>, JournalReply<()>),
    /// Checks whether records can be written.
    Probe(JournalReply<()>),
    ReadRun(CoordinationId, RunQuery, JournalReply<Option<RunLog>>),
    /// A query from the `Streams` port.
    Streams(Box<dyn Query>),
}

impl Request {
    /// Whether its result is the same before and after the lazy records. With `is_bookkeeping`,
    /// those all belong to dispatchers.
    fn may_overtake(&self, is_bookkeeping: bool) -> bool {
        let is_unaffected =
            |id: &CoordinationId| is_bookkeeping && dispatcher::kind_of(id).is_none();
        match self {
            Self::ReadRun(id, query, _) => !query.with_history || is_unaffected(id),
            Self::Find(lookup) => lookup.ids.iter().all(is_unaffected),
            Self::IsUnused(..) | Self::AdoptWoken(..) | Self::Services(..) | Self::Notes(..) => {
                true
            }
            _ => false,
        }
    }
}

impl queue::Request for Request {
    fn fail(self, error: JournalError) {
        match self {
            Self::Query(query) | Self::QueryByKey(query) | Self::Streams(query) => {
                query.fail(error);
            }
            Self::Find(lookup) => lookup.reply.send(Err(error)),
            Self::History(_, reply) => reply.send(Err(error)),
            Self::ReadRun(_, _, reply) => reply.send(Err(error)),
            Self::Adopt(.., reply) | Self::AdoptWoken(_, reply) => reply.send(Err(error)),
            Self::IsUnused(_, reply) => reply.send(Err(error)),
            Self::Services(_, reply) => reply.send(Err(error)),
            Self::Notes(.., reply) => reply.send(Err(error)),
            Self::Probe(reply) | Self::Resume(_, reply) => reply.send(Err(error)),
        }
    }
}

/// The queue, shared by callers and the writer.
#[derive(Default)]
pub(crate) struct Queue {
    // A blocking mutex is fine: it is held only to move a few pointers, and never across an await.
    waiting: Mutex<QueuedWork<Request>>,
    changed: Notify,
    pub(crate) listener: Listener,
    pub(crate) meter: Meter,
    pub(crate) joined_sends: queue::JoinedSends,
}

impl Queue {
    /// Queues records, or fails them if the queue is closed. See `Runs::append_chains`.
    pub(crate) fn append(&self, batch: &mut Vec<Append>, chained: &[usize]) {
        let mut waiting = lock(&self.waiting);
        if let Some(error) = waiting.shut.clone() {
            drop(waiting);
            return self.listener.fail(batch.drain(..), &error);
        }
        waiting.push_chains(batch, chained);
        drop(waiting);
        self.changed.notify_one();
    }

    /// Queues a request, or fails it if the queue is closed.
    pub(crate) fn submit(&self, request: Request) {
        let mut waiting = lock(&self.waiting);
        if let Some(error) = waiting.shut.clone() {
            drop(waiting);
            return queue::Request::fail(request, error);
        }
        waiting.push_request(request);
        drop(waiting);
        self.changed.notify_one();
    }

    /// Closes the queue to new work. The writer still receives the work that is already queued.
    pub(crate) fn shut(&self, error: JournalError) {
        lock(&self.waiting).shut.get_or_insert(error);
        self.changed.notify_one();
    }

    pub(crate) fn is_shut(&self) -> bool {
        lock(&self.waiting).shut.is_some()
    }

    /// Fails all queued work.
    pub(crate) fn drain(&self, error: &JournalError) {
        self.take_now(usize::MAX).fail(&self.listener, error);
    }

    /// Takes the queued work without waiting.
    pub(crate) fn take_now(&self, batch_max: usize) -> Work {
        lock(&self.waiting).take(batch_max)
    }

    /// Waits for work and takes it. Records that no caller is waiting for may be held back for
    /// `lazy_wait`. At `until`, it returns whatever there is.
    pub(crate) async fn take(
        &self,
        batch_max: usize,
        lazy_wait: Duration,
        until: Option<Instant>,
    ) -> Work {
        loop {
            let due = {
                let mut waiting = lock(&self.waiting);
                let is_bookkeeping =
                    waiting.appends.iter().all(|it| dispatcher::kind_of(&it.append.id).is_some());
                let wait = if is_bookkeeping { lazy_wait.max(BOOKKEEPING_WAIT) } else { lazy_wait };
                let due = waiting.oldest.map(|oldest| oldest + wait).into_iter().chain(until).min();
                let is_needed = due.is_some_and(|due| due <= Instant::now())
                    || waiting.shut.is_some()
                    || !waiting.requests.iter().all(|(_, it)| it.may_overtake(is_bookkeeping));
                if is_needed || waiting.is_ready(batch_max) {
                    return waiting.take(batch_max);
                }
                if !waiting.has_only_records() {
                    let requests = waiting.requests.drain(..).map(|(_, it)| it).collect();
                    return Work { requests, ..Work::default() };
                }
                due
            };
            match due {
                None => self.changed.notified().await,
                Some(due) => {
                    // The loop rechecks the queue, whether the wait timed out or was woken.
                    let _ = tokio::time::timeout_at(due.into(), self.changed.notified()).await;
                }
            }
        }
    }

    /// Waits until `until`, or until the queue is closed.
    pub(crate) async fn pause(&self, until: Instant) {
        while !self.is_shut() {
            if tokio::time::timeout_at(until.into(), self.changed.notified()).await.is_err() {
                return;
            }
        }
    }
}
