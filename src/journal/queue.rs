//! The queue of a journal's writer: records and requests in their order.
//!
//! Shared by the journals that have a writer. Each adds its own lock, and its own way to wake the
//! writer. Invariants: records leave in the order in which they came; a request leaves no earlier
//! than the records that were queued before it; after [`QueuedWork::shut`] is set nothing enters.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use super::{Answer, AnswerSink, Append, Durability, JournalError};
use crate::db::segments::PreparedSegment;

/// A record that is being written, over one or more attempts.
pub(super) struct Pending {
    pub(super) append: Append,
    /// Whether the caller has received the answer.
    pub(super) is_answered: bool,
    /// Whether the record was refused, so that it must not be written.
    pub(super) is_refused: bool,
    /// Whether an earlier attempt failed. It may have written the record all the same.
    pub(super) is_retry: bool,
    /// A segment of the log that has the record already, if it is a long one.
    pub(super) segment: Option<PreparedSegment>,
}

impl Pending {
    pub(super) fn new(append: Append) -> Self {
        Self { append, is_answered: false, is_refused: false, is_retry: false, segment: None }
    }

    pub(super) fn is_awaited(&self) -> bool {
        !self.is_answered && self.append.durability != Durability::Lazy
    }

    /// Whether it starts a commit, instead of waiting for the next one.
    fn is_urgent(&self) -> bool {
        self.is_awaited() && self.append.durability != Durability::Deferred
    }
}

/// A query, or other work than an append. Each journal has its own kinds.
pub(super) trait Request {
    /// Answers with the reason why there is no result.
    fn fail(self, error: JournalError);
}

/// The work that the writer takes in one batch.
pub(super) struct Work<R> {
    pub(super) batch: Vec<Pending>,
    pub(super) requests: Vec<R>,
    /// Whether the queue is shut and empty.
    pub(super) is_last: bool,
}

impl<R> Default for Work<R> {
    fn default() -> Self {
        Self { batch: Vec::new(), requests: Vec::new(), is_last: false }
    }
}

impl<R: Request> Work<R> {
    /// Fails everything that a caller waits for.
    pub(super) fn fail(self, listener: &Listener, error: &JournalError) {
        listener.fail(self.batch.into_iter().map(|pending| pending.append), error);
        for request in self.requests {
            request.fail(error.clone());
        }
    }
}

/// The content of a queue.
pub(super) struct QueuedWork<R> {
    pub(super) appends: VecDeque<Pending>,
    /// How many of the appends start a commit.
    pub(super) urgent: usize,
    /// When the first of the appends came.
    pub(super) oldest: Option<Instant>,
    queued_count: u64,
    taken_count: u64,
    /// Each request with the number of records that were queued before it.
    pub(super) requests: VecDeque<(u64, R)>,
    /// Why nothing enters any more.
    pub(super) shut: Option<JournalError>,
}

impl<R> Default for QueuedWork<R> {
    fn default() -> Self {
        Self {
            appends: VecDeque::new(),
            urgent: 0,
            oldest: None,
            queued_count: 0,
            taken_count: 0,
            requests: VecDeque::new(),
            shut: None,
        }
    }
}

impl<R> QueuedWork<R> {
    /// Queues records, and leaves `batch` empty, with its capacity.
    pub(super) fn push(&mut self, batch: &mut Vec<Append>) {
        if self.oldest.is_none() && !batch.is_empty() {
            self.oldest = Some(Instant::now());
        }
        for append in batch.drain(..) {
            self.push_pending(Pending::new(append));
        }
    }

    /// Queues a record that a caller waits for.
    pub(super) fn push_awaited(&mut self, pending: Pending) {
        self.oldest.get_or_insert_with(Instant::now);
        self.push_pending(pending);
    }

    fn push_pending(&mut self, pending: Pending) {
        self.queued_count += 1;
        self.urgent += usize::from(pending.is_urgent());
        self.appends.push_back(pending);
    }

    pub(super) fn push_request(&mut self, request: R) {
        self.requests.push_back((self.queued_count, request));
    }

    /// Whether there are records to be written now.
    pub(super) fn is_ready(&self, batch_max: usize) -> bool {
        self.urgent > 0 || self.appends.len() >= batch_max
    }

    /// Whether no request waits and the queue is open.
    pub(super) fn has_only_records(&self) -> bool {
        self.requests.is_empty() && self.shut.is_none()
    }

    /// Takes up to `batch_max` records.
    pub(super) fn take_appends(&mut self, batch_max: usize) -> Vec<Pending> {
        // The queue keeps its capacity, because callers fill it again.
        let count = self.appends.len().min(batch_max);
        let batch: Vec<Pending> = self.appends.drain(..count).collect();
        self.urgent -= batch.iter().filter(|pending| pending.is_urgent()).count();
        self.taken_count += batch.len() as u64;
        if self.appends.is_empty() {
            self.oldest = None;
        }
        batch
    }

    /// Takes up to `batch_max` records, and the requests that no record has to precede any more.
    pub(super) fn take(&mut self, batch_max: usize) -> Work<R> {
        let batch = self.take_appends(batch_max);
        let ready = self.requests.iter().take_while(|(before, _)| *before <= self.taken_count);
        let ready = ready.count();
        let requests = self.requests.drain(..ready).map(|(_, request)| request).collect();
        let is_last = self.shut.is_some() && self.appends.is_empty() && self.requests.is_empty();
        Work { batch, requests, is_last }
    }
}

/// The journal's listener, once one is attached.
#[derive(Default)]
pub(super) struct Listener(OnceLock<Arc<dyn AnswerSink>>);

impl Listener {
    /// Sets the listener. The port calls this once; a second listener is ignored.
    pub(super) fn attach(&self, sink: Arc<dyn AnswerSink>) {
        let _ = self.0.set(sink);
    }

    pub(super) fn get(&self) -> Option<&dyn AnswerSink> {
        self.0.get().map(|sink| &**sink)
    }

    pub(super) fn answer(&self, answers: Vec<(u64, Answer)>) {
        if let Some(sink) = self.get().filter(|_| !answers.is_empty()) {
            sink.answered(answers);
        }
    }

    pub(super) fn events_appended(&self, through: u64) {
        if let Some(sink) = self.get() {
            sink.events_appended(through);
        }
    }

    /// Fails the records that a caller waits for.
    pub(super) fn fail(&self, appends: impl IntoIterator<Item = Append>, error: &JournalError) {
        let awaited = appends.into_iter().filter(|append| append.durability != Durability::Lazy);
        self.answer(awaited.map(|a| (a.token, Answer::Failed(error.clone()))).collect());
    }

    pub(super) fn health_changed(&self, error: Option<JournalError>) {
        if let Some(sink) = self.get() {
            sink.health_changed(error);
        }
    }
}
