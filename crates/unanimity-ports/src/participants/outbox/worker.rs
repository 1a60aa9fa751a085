//! The database-independent task that submits an outbox's committed rows to the sink.
//!
//! A session claims a batch of rows, oldest first, while other services claim other rows. The
//! worker submits each row to the sink. Accepted rows are deleted, and rejected rows are updated
//! with the reason. A row whose response is slow stays claimed while later batches run. The
//! database session detects new rows promptly. In addition, a scan every second picks up missed and
//! postponed rows. Postponed rows are retried sooner as long as the sink keeps accepting others.
//!
//! While a row stays in the table, later rows on the same keys wait too. Rows for stores that this
//! service does not have are left to other services. If no service takes a row for several seconds,
//! its `refused` column records what it is waiting for, but it is still retried.
//!
//! Invariants: a row is only deleted after the sink has accepted it; if the session ends in
//! between, the row stays and is resubmitted; the task exits when its handle is dropped or stopped.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::base::waits::RETRIED;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::protocol::key_order::OrderingKey;
use crate::protocol::retry::{Backoff, Delays};

use super::batch::{Batch, PendingRow, keys_of};
use super::table::{OutboxSession, RowFilter, SCAN_INTERVAL, Settlement, WAITING};
use super::{Acceptance, OutboxSink};

/// How often to scan for rows that no service has taken.
const UNCLAIMED_INTERVAL: Duration = Duration::from_secs(5);
/// How long a wait stays listed. It is noted again with each of those scans.
const WAIT_VALIDITY: Duration = Duration::from_secs(8);
/// The remedy for a rejected row, whose writer has committed and will never get the error.
const REJECTED: &str = "in the table unanimity_outbox, fix the row or give it a new id, and set \
    its column `refused` to NULL; or delete the row";
/// The maximum number of slow rows that may be pending alongside the batches.
const SLOW_MAX: usize = 1_000;
/// The minimum delay before postponed rows are resubmitted.
const RETRY_MIN: Duration = Duration::from_millis(10);
/// A scan stops after this many batches without an accepted row. If its first rows are stalled, it
/// tries as many again, and passes all blocked rows before each.
const IDLE_BATCHES_MAX: u32 = 10;
/// How long to wait for a session to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The delays between connection attempts. One attempt per second puts little load on a recovering
/// server, and a longer delay would hold up rows.
const BACKOFF: Delays = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(1));

/// A handle that keeps an outbox served until it is dropped.
pub struct Outbox {
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Outbox {
    /// Serves the outbox of a database on a runtime. `names` are those of its store and location.
    pub fn serve<S: OutboxSession>(
        handle: &Handle,
        database: S::Database,
        names: [&str; 2],
        sink: Arc<dyn OutboxSink>,
    ) -> Self {
        let (stop, stopped) = watch::channel(false);
        let [store, location] = names.map(str::to_owned);
        let worker = OutboxWorker::<S> { database, store, location, sink, stopped };
        Self { stop, task: handle.spawn_boxed(worker.serve()) }
    }

    /// Stops the task after the current batch, and waits for it to exit.
    pub async fn close(self) {
        // If there is no receiver, the task has already exited.
        let _ = self.stop.send(true);
        if let Err(error) = self.task.await {
            tracing::warn!(%error, "the outbox task exited unexpectedly");
        }
    }
}

/// A store's optional outbox, which is served while the store is attached to a service.
#[derive(Default)]
pub struct ServedOutbox {
    /// Whether the user has enabled the outbox.
    pub is_wanted: bool,
    served: Mutex<Option<Outbox>>,
}

impl ServedOutbox {
    /// Starts serving the outbox, if it is enabled.
    pub fn start(&self, serve: impl FnOnce() -> Outbox) {
        if self.is_wanted {
            let served = serve();
            *lock(&self.served) = Some(served);
        }
    }

    /// Stops serving the outbox. The task exits once its handle is dropped.
    pub fn stop(&self) {
        drop(lock(&self.served).take());
    }

    /// Like `stop`, but also waits for the task to exit, unless called on a runtime thread that the
    /// task may need.
    pub fn close(&self, handle: &Handle) {
        let served = lock(&self.served).take();
        if let Some(outbox) = served
            && Handle::try_current().is_err()
        {
            // On timeout, the task still exits later.
            let _ = handle.block_on(async { timeout(CLOSE_TIMEOUT, outbox.close()).await });
        }
    }
}

/// The task that serves an outbox.
struct OutboxWorker<S: OutboxSession> {
    database: S::Database,
    store: String,
    location: String,
    sink: Arc<dyn OutboxSink>,
    stopped: watch::Receiver<bool>,
}

impl<S: OutboxSession> OutboxWorker<S> {
    async fn serve(mut self) {
        let mut delays = BACKOFF;
        while !self.is_stopped() {
            let mut has_worked = false;
            let Err(reason) = self.session(&mut has_worked).await else { return };
            let (store, server) = (self.store.as_str(), self.location.as_str());
            tracing::warn!(store, server, reason, "could not process the outbox; retrying");
            self.sink.waits().note(
                &format!("the outbox of {store}"),
                &reason,
                RETRIED,
                WAIT_VALIDITY,
            );
            if has_worked {
                delays.reset();
            }
            tokio::select! {
                () = sleep(delays.advance()) => {}
                _ = self.stopped.changed() => {}
            }
        }
    }

    /// Whether the handle was closed or dropped.
    fn is_stopped(&self) -> bool {
        *self.stopped.borrow() || self.stopped.has_changed().is_err()
    }

    /// Serves the outbox over one session. Returns `Ok` when the worker is stopped.
    async fn session(&mut self, has_worked: &mut bool) -> Result<(), String> {
        let woken = Arc::new(Notify::new());
        let session = S::open(&self.database, &woken).await?;
        let stores = self.sink.stores().map(|stores| {
            let names = stores.iter().map(|store| Value::Text(store.as_str().into()));
            Value::List(names.collect()).to_json()
        });
        let scan = ScanState::default();
        let answered = Arc::default();
        let mut scanner = Scanner { worker: self, session, woken: &woken, answered, stores, scan };
        let served = scanner.serve(has_worked).await;
        scanner.session.close().await;
        served
    }
}

/// The state of the scan, and the rows that are still awaiting a response.
#[derive(Default)]
struct ScanState {
    /// The next batch starts after this position.
    after: i64,
    /// Keys that are blocked by an earlier row that remains in the outbox.
    blocked_keys: HashSet<OrderingKey>,
    /// The positions of those rows.
    passed: Vec<i64>,
    /// The number of consecutive batches without an accepted row.
    idle_batches: u32,
    /// Whether the sink has postponed a row, and whether it has taken one.
    has_postponed: bool,
    has_worked: bool,
    /// The number of consecutive scans that found only postponed rows.
    fruitless_scans: u32,
    slow: Vec<PendingRow>,
    unclaimed_at: Option<Instant>,
    /// The first row that the last scan passed, and the time from which it counts as stalled.
    front: Option<(i64, Instant)>,
    /// The time that this scan has spent in `pass_blocked`.
    passing_time: Duration,
}

impl ScanState {
    /// Restarts the scan from the first row. Returns how long to wait before scanning, unless woken
    /// earlier.
    fn restart(&mut self) -> Duration {
        let (now, rest) = (Instant::now(), std::mem::take(&mut self.passing_time) * 4);
        self.front = self.passed.first().map(|first| match self.front {
            Some((same, from)) if same == *first => (same, from.max(now + rest)),
            _ => (*first, now + SCAN_INTERVAL),
        });
        self.after = 0;
        self.idle_batches = 0;
        self.blocked_keys.clear();
        self.passed.clear();
        let has_postponed = std::mem::take(&mut self.has_postponed);
        let has_worked = std::mem::take(&mut self.has_worked);
        self.fruitless_scans = if has_worked { 0 } else { self.fruitless_scans.saturating_add(1) };
        if !has_postponed {
            self.fruitless_scans = 0;
            return SCAN_INTERVAL;
        }
        Backoff { base: RETRY_MIN, cap: SCAN_INTERVAL, seed: 0 }.bound(self.fruitless_scans)
    }
}

/// Scans the table over one session.
struct Scanner<'a, S: OutboxSession> {
    worker: &'a OutboxWorker<S>,
    session: S,
    /// Notified when there may be new rows.
    woken: &'a Notify,
    /// Notified when the sink responds.
    answered: Arc<Notify>,
    /// The names of the sink's stores, as JSON.
    stores: Option<String>,
    scan: ScanState,
}

impl<S: OutboxSession> Scanner<'_, S> {
    /// Submits rows until the worker is stopped.
    async fn serve(&mut self, has_worked: &mut bool) -> Result<(), String> {
        while !self.worker.is_stopped() {
            let has_more = self.submit_next().await?;
            *has_worked = true;
            if !has_more {
                let pause = self.scan.restart();
                self.wait_for_rows(pause).await?;
            }
        }
        Ok(())
    }

    /// Waits until there may be rows to submit, `pause` has elapsed, or the worker is stopped.
    async fn wait_for_rows(&mut self, pause: Duration) -> Result<(), String> {
        let mut stopped = self.worker.stopped.clone();
        let until = Instant::now() + pause;
        loop {
            let next_poll = Instant::now() + S::POLL_INTERVAL;
            let is_woken = tokio::select! {
                () = self.woken.notified() => true,
                // Other rows may be waiting for this response. Responses from the last batch have
                // already been handled.
                () = self.answered.notified() => {
                    if !self.settle_slow().await? {
                        continue;
                    }
                    true
                }
                () = sleep_until(next_poll.min(until)) => false,
                _ = stopped.changed() => true,
            };
            let has_changes = self.session.has_changes().await?;
            if is_woken || has_changes || Instant::now() >= until {
                return Ok(());
            }
        }
    }

    /// Submits the next batch. Returns true if more rows may be ready now.
    async fn submit_next(&mut self) -> Result<bool, String> {
        self.settle_slow().await?;
        if self.scan.unclaimed_at.is_none_or(|at| at.elapsed() >= UNCLAIMED_INTERVAL) {
            self.scan.unclaimed_at = Some(Instant::now());
            self.explain_unclaimed().await?;
            for (id, reason) in self.session.waiting().await? {
                let (cause, remedy) = if reason.starts_with(WAITING) {
                    (format!("it is in the outbox, and {reason}"), RETRIED)
                } else {
                    let store = &self.worker.store;
                    (format!("it was rejected in the outbox of '{store}': {reason}"), REJECTED)
                };
                self.worker.sink.waits().note(&id, &cause, remedy, WAIT_VALIDITY);
            }
        }
        if self.scan.slow.len() >= SLOW_MAX {
            return Ok(false);
        }
        let (next, has_worked) = self.batch().await?;
        self.scan.idle_batches = if has_worked { 0 } else { self.scan.idle_batches + 1 };
        let Some(next) = next else { return Ok(false) };
        self.scan.after = next;
        let (now, idle) = (Instant::now(), self.scan.idle_batches);
        let is_stalled = self.scan.front.is_some_and(|(_, from)| from <= now);
        if !is_stalled || !(IDLE_BATCHES_MAX..2 * IDLE_BATCHES_MAX).contains(&idle) {
            return Ok(idle < IDLE_BATCHES_MAX);
        }
        let has_more = self.pass_blocked().await;
        self.scan.passing_time += now.elapsed();
        has_more
    }

    /// Advances to the next row without a blocked key, and returns whether there is one. It submits
    /// nothing, so unlike a batch it need not search the passed range for late commits.
    async fn pass_blocked(&mut self) -> Result<bool, String> {
        let slow: Vec<i64> = self.scan.slow.iter().map(|pending| pending.position).collect();
        while !self.worker.is_stopped() {
            let (after, stores) = (self.scan.after, self.stores.as_deref());
            let wanted = RowFilter::Next { after, stores, claimed: &slow, reads_skipped: false };
            let claimed = self.session.claim(wanted).await?;
            let released = claimed.rows.iter().map(|row| row.position).collect();
            self.session.settle(&Settlement { released, ..Settlement::default() }).await?;
            for row in &claimed.rows {
                let keys = row.request().as_ref().map_or_default(keys_of);
                if !keys.iter().any(|key| self.scan.blocked_keys.contains(key)) {
                    return Ok(true);
                }
                self.scan.blocked_keys.extend(keys.into_iter().filter(|key| key.key.is_some()));
                self.scan.passed.push(row.position);
                self.scan.after = row.position;
            }
            let Some(next) = claimed.next else { break };
            self.scan.after = next;
        }
        Ok(false)
    }

    /// Submits a batch. Returns the position after which there may be more rows, and whether the
    /// sink took any row.
    async fn batch(&mut self) -> Result<(Option<i64>, bool), String> {
        let slow = self.scan.slow.iter().map(|pending| pending.position);
        let known: Vec<i64> = slow.chain(self.scan.passed.iter().copied()).collect();
        let (after, stores) = (self.scan.after, self.stores.as_deref());
        let wanted = RowFilter::Next { after, stores, claimed: &known, reads_skipped: true };
        let claimed = self.session.claim(wanted).await?;
        let mut blocked_keys = std::mem::take(&mut self.scan.blocked_keys);
        blocked_keys.extend(self.scan.slow.iter().flat_map(PendingRow::ordered_keys));
        let mut batch = Batch::after(blocked_keys);
        let mut skipped = claimed.skipped.iter().peekable();
        for row in &claimed.rows {
            while let Some(earlier) = skipped.next_if(|it| it.position < row.position) {
                batch.block(&earlier.request().as_ref().map_or_default(keys_of));
                self.scan.passed.push(earlier.position);
            }
            let request = row.request();
            let keys = request.as_ref().map_or_default(keys_of);
            if batch.may_submit(&keys).await {
                batch.add(row.position, keys, self.submit(request, row.written_at));
            } else {
                // Nothing announces that another service has settled the earlier row.
                self.scan.has_postponed = true;
                self.scan.passed.push(row.position);
            }
        }
        batch.settle_all().await;
        let overdue: HashSet<i64> =
            claimed.rows.iter().filter(|row| row.is_overdue).map(|row| row.position).collect();
        let waiting = batch.postponed.iter().filter(|(position, _)| overdue.contains(position));
        let waiting = waiting.map(|(position, reason)| (*position, format!("{WAITING}{reason}")));
        let kept: Vec<i64> = batch.slow.iter().map(|pending| pending.position).collect();
        let all = claimed.rows.iter().map(|row| row.position);
        let released = all.filter(|position| !kept.contains(position)).collect();
        let has_worked =
            !(batch.accepted.is_empty() && batch.refused.is_empty() && kept.is_empty());
        self.scan.has_postponed |= !batch.postponed.is_empty();
        self.scan.has_worked |= has_worked;
        self.warn_rejected(&batch.refused);
        let explained = waiting.chain(std::mem::take(&mut batch.refused)).collect();
        let accepted = std::mem::take(&mut batch.accepted);
        self.session.settle(&Settlement { accepted, explained, kept, released }).await?;
        self.scan.slow.append(&mut batch.slow);
        self.scan.blocked_keys = batch.blocked_keys;
        Ok((claimed.next, has_worked))
    }

    /// Handles late responses for earlier batches. Returns whether there were any.
    async fn settle_slow(&mut self) -> Result<bool, String> {
        let mut late = Settlement::default();
        let mut refused = Vec::new();
        self.scan.slow.retain_mut(|pending| {
            let Some(answer) = pending.answer() else { return true };
            late.released.push(pending.position);
            match answer {
                Acceptance::Accepted => late.accepted.push(pending.position),
                Acceptance::Refused(reason) => refused.push((pending.position, reason)),
                Acceptance::Later(_) => {}
            }
            false
        });
        if late.released.is_empty() {
            return Ok(false);
        }
        self.warn_rejected(&refused);
        late.explained = refused;
        self.session.settle(&late).await.map(|()| true)
    }

    fn warn_rejected(&self, refused: &[(i64, String)]) {
        let store = self.worker.store.as_str();
        for (position, reason) in refused {
            tracing::warn!(store, position, reason, "an outbox row was rejected");
        }
    }

    /// For rows that no service has taken, records what they are waiting for.
    async fn explain_unclaimed(&mut self) -> Result<(), String> {
        let Some(stores) = &self.stores else { return Ok(()) };
        let claimed = self.session.claim(RowFilter::Unclaimed { stores }).await?;
        let known = self.worker.sink.stores().unwrap_or_default();
        let mut settlement = Settlement::default();
        for row in claimed.rows {
            let reason = row.request().map_or_else(
                |reason| reason,
                |request| {
                    let missing = request.stores.iter().filter(|store| !known.contains(store));
                    let missing: Vec<_> = missing.map(|store| format!("'{store}'")).collect();
                    format!(
                        "{WAITING}store {} is unknown to every service that is currently \
                         serving this outbox; start a service that has this store, or fix the \
                         row",
                        missing.join(", ")
                    )
                },
            );
            let (store, position) = (self.worker.store.as_str(), row.position);
            tracing::warn!(store, position, reason, "an outbox row cannot be processed");
            settlement.released.push(position);
            settlement.explained.push((position, reason));
        }
        self.session.settle(&settlement).await
    }

    fn submit(
        &self,
        request: Result<CoordinationRequest, String>,
        written_at: Timestamp,
    ) -> oneshot::Receiver<Acceptance> {
        let (sender, answer) = oneshot::channel();
        let answered = Arc::clone(&self.answered);
        let reply = Reply::new(move |acceptance| {
            // The receiver is gone if the session has ended.
            drop(sender.send(acceptance));
            answered.notify_one();
        });
        match request {
            Ok(request) => self.worker.sink.accept(request, written_at, reply),
            Err(reason) => reply.send(Acceptance::Refused(reason)),
        }
        answer
    }
}
