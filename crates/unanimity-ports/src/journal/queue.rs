//! The ordered queue of records and requests for a journal's writer.
//!
//! Shared by all journals that have a writer. Each adds its own lock and wake-up mechanism.
//! Invariants: records leave in FIFO order; a request never leaves before the records queued ahead
//! of it; nothing can be queued once [`QueuedWork::shut`] is set.

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use super::{Answer, AnswerSink, Append, Durability, JournalError};
use crate::db::segments::PreparedSegment;
use crate::model::record::Record;
use crate::model::workflow::run::MessageBody;

/// A record that is being written, possibly over several attempts.
#[expect(clippy::struct_excessive_bools, reason = "they are independent of each other")]
pub struct Pending {
    pub append: Append,
    pub queued_at: Instant,
    /// Whether the caller has received the response.
    pub has_response: bool,
    /// Whether the record was rejected, and must not be written.
    pub is_rejected: bool,
    /// Whether an earlier attempt failed. That attempt may still have written the record.
    pub is_retry: bool,
    /// Whether a failed attempt has reached the PostgreSQL server, which may have committed it.
    pub is_unconfirmed: bool,
    /// Whether it continues the chain of the previous record.
    pub is_chained: bool,
    /// The file journal's count of log writes when it added the record to the next one.
    pub writes_before: Option<u64>,
    /// For a large record, a prepared log segment that already contains it.
    pub segment: Option<PreparedSegment>,
}

impl Pending {
    pub fn new(append: Append) -> Self {
        Self {
            append,
            queued_at: Instant::now(),
            has_response: false,
            is_rejected: false,
            is_retry: false,
            is_unconfirmed: false,
            is_chained: false,
            writes_before: None,
            segment: None,
        }
    }

    pub fn is_awaited(&self) -> bool {
        !self.has_response && self.append.durability != Durability::Lazy
    }
}

/// A query, or any other work that is not an append. Each journal defines its own kinds.
pub trait Request {
    /// Fails the request with `error`.
    fn fail(self, error: JournalError);
}

/// A request that receives an adapter's writer, or the error that explains why there is none.
impl<W> Request for Box<dyn FnOnce(Result<&mut W, JournalError>) + Send> {
    fn fail(self, error: JournalError) {
        self(Err(error));
    }
}

/// The work that the writer takes in one batch.
pub struct Work<R> {
    pub batch: Vec<Pending>,
    pub requests: Vec<R>,
    /// Whether the queue is closed and empty.
    pub is_last: bool,
}

impl<R> Default for Work<R> {
    fn default() -> Self {
        Self { batch: Vec::new(), requests: Vec::new(), is_last: false }
    }
}

impl<R: Request> Work<R> {
    /// Fails all work that callers are waiting for.
    pub fn fail(self, listener: &Listener, error: &JournalError) {
        listener.fail(self.batch.into_iter().map(|pending| pending.append), error);
        for request in self.requests {
            request.fail(error.clone());
        }
    }
}

/// The contents of a queue.
pub struct QueuedWork<R> {
    pub appends: VecDeque<Pending>,
    /// The number of queued appends that trigger a commit.
    pub urgent: usize,
    /// When the oldest append was queued.
    pub oldest: Option<Instant>,
    queued_count: u64,
    taken_count: u64,
    /// Each request, with the number of records queued before it.
    pub requests: VecDeque<(u64, R)>,
    /// If set, the queue is closed, and new work fails with this error.
    pub shut: Option<JournalError>,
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
    /// Queues the records and leaves `batch` empty, keeping its capacity.
    pub fn push(&mut self, batch: &mut Vec<Append>) {
        if self.oldest.is_none() && !batch.is_empty() {
            self.oldest = Some(Instant::now());
        }
        for append in batch.drain(..) {
            self.push_pending(Pending::new(append));
        }
    }

    /// Like [`Self::push`]. The records at the positions in `chained` continue a chain.
    pub fn push_chains(&mut self, batch: &mut Vec<Append>, chained: &[usize]) {
        let first = self.appends.len();
        self.push(batch);
        for position in chained {
            self.appends[first + position].is_chained = true;
        }
    }

    /// Queues a record that a caller is waiting for.
    pub fn push_awaited(&mut self, pending: Pending) {
        self.oldest.get_or_insert_with(Instant::now);
        self.push_pending(pending);
    }

    fn push_pending(&mut self, pending: Pending) {
        self.queued_count += 1;
        self.urgent += usize::from(pending.is_awaited());
        self.appends.push_back(pending);
    }

    pub fn push_request(&mut self, request: R) {
        self.requests.push_back((self.queued_count, request));
    }

    /// Whether a commit should start now.
    pub fn is_ready(&self, batch_max: usize) -> bool {
        self.urgent > 0 || self.appends.len() >= batch_max
    }

    /// Whether the queue is open and has no requests.
    pub fn has_only_records(&self) -> bool {
        self.requests.is_empty() && self.shut.is_none()
    }

    /// Takes up to `batch_max` records, and the rest of the last one's chain.
    pub fn take_appends(&mut self, batch_max: usize) -> Vec<Pending> {
        // Keep the queue's capacity, because callers will refill it.
        let count = self.appends.len().min(batch_max);
        let count = count + self.appends.range(count..).take_while(|it| it.is_chained).count();
        let batch: Vec<Pending> = self.appends.drain(..count).collect();
        self.urgent -= batch.iter().filter(|pending| pending.is_awaited()).count();
        self.taken_count += batch.len() as u64;
        if self.appends.is_empty() {
            self.oldest = None;
        }
        batch
    }

    /// Takes up to `batch_max` records, and the requests whose preceding records have all been
    /// taken.
    pub fn take(&mut self, batch_max: usize) -> Work<R> {
        let batch = self.take_appends(batch_max);
        let ready = self.requests.iter().take_while(|(before, _)| *before <= self.taken_count);
        let ready = ready.count();
        let requests = self.requests.drain(..ready).map(|(_, request)| request).collect();
        let is_last = self.shut.is_some() && self.appends.is_empty() && self.requests.is_empty();
        Work { batch, requests, is_last }
    }
}

/// The count for [`super::runs::Runs::sends_to_joined_starts`].
#[derive(Default)]
pub struct JoinedSends(AtomicU64);

impl JoinedSends {
    /// Counts a record if it is a value, and the coordination that has accepted it has a host.
    pub fn note(&self, record: &Record, has_host: impl FnOnce() -> bool) {
        if let Record::Message { message, .. } = record
            && matches!(message.body, MessageBody::Value { .. })
            && has_host()
        {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    pub fn count(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

/// The journal's listener. Until one is attached, notifications are dropped.
#[derive(Clone, Default)]
pub struct Listener(Arc<OnceLock<Arc<dyn AnswerSink>>>);

impl Listener {
    /// Sets the listener. The port allows only one call, so a second listener is ignored.
    pub fn attach(&self, sink: Arc<dyn AnswerSink>) {
        let _ = self.0.set(sink);
    }

    pub fn answer(&self, answers: Vec<(u64, Answer)>) {
        if !answers.is_empty() {
            self.answered(answers);
        }
    }

    /// Fails the records that callers are waiting for.
    pub fn fail(&self, appends: impl IntoIterator<Item = Append>, error: &JournalError) {
        let awaited = appends.into_iter().filter(|append| append.durability != Durability::Lazy);
        self.answer(awaited.map(|a| (a.token, Answer::Failed(error.clone()))).collect());
    }
}

impl Deref for Listener {
    type Target = dyn AnswerSink;

    fn deref(&self) -> &Self::Target {
        match self.0.get() {
            Some(sink) => &**sink,
            None => &NoListener,
        }
    }
}

struct NoListener;

impl AnswerSink for NoListener {
    fn answered(&self, _: Vec<(u64, Answer)>) {}

    fn health_changed(&self, _: Option<JournalError>) {}
}
