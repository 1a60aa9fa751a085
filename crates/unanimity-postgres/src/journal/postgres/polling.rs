//! Replaces `notifications` behind a pooler in transaction mode, where no session can listen.
//!
//! One query finds the messages for this process's runs, and the suspended runs that it could wake.
//! Callers that wait for a result or a published value already poll. Invariant: like a
//! notification, a poll is only a hint.

use std::collections::HashSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::error::Result;
use super::pool::CROWDED_MAX;
use super::shared::Inner;
use super::table::get;
use super::values::Timestamptz;
use crate::base::sync::lock;
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::workflow::sleep::READY;
use crate::protocol::retry::{Backoff, Delays};

const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
const PAUSES: Delays = Backoff::doubling(PAUSE_MIN, PAUSE_MAX);
/// The cost of a poll grows with the number of runs, so it is followed by a longer pause.
const PAUSE_FACTOR: u32 = 3;

/// The limit is just above the number of woken runs that are remembered individually.
const NEWS: &str = "SELECT t.coordination_id, false, last.number + 1 \
     FROM coordination_transactions t, LATERAL (SELECT r.number FROM workflow_records r \
         WHERE r.run_id = t.coordination_id AND r.kind = 'message' \
         ORDER BY r.number DESC LIMIT 1) AS last \
     WHERE t.owner = $1 AND t.completed_at IS NULL \
     UNION ALL SELECT due.run_id, true, due.version FROM unnest($2::text[]) AS known(workflow), \
     LATERAL (SELECT r.run_id, r.xmin::text::bigint AS version FROM workflow_runs r \
         WHERE r.workflow = known.workflow AND r.wake_at <= $3 \
         ORDER BY r.wake_at LIMIT 300) AS due";

/// What the journal's other tasks tell the poller.
#[derive(Default)]
pub(crate) struct Polls {
    is_needed: AtomicBool,
    workflows: Mutex<Vec<StoreName>>,
    is_expected: Notify,
}

impl Polls {
    pub(crate) fn is_needed(&self) -> bool {
        self.is_needed.load(Ordering::Relaxed)
    }

    pub(crate) fn set_needed(&self, is_needed: bool) {
        self.is_needed.store(is_needed, Ordering::Relaxed);
        self.expect_response();
    }

    /// Notes the stores whose runs this process can adopt.
    pub(crate) fn watch(&self, stores: &[StoreName]) {
        if self.is_needed() {
            *lock(&self.workflows) = stores.to_vec();
        }
    }

    /// Polls frequently again, because this process has sent something.
    pub(crate) fn expect_response(&self) {
        if self.is_needed() {
            self.is_expected.notify_one();
        }
    }
}

#[derive(PartialEq, Eq, Hash)]
struct News {
    run: CoordinationId,
    is_asleep: bool,
    /// The number of messages, or for a suspended run, the version of its row.
    number: i64,
}

/// Polls whenever that is needed, until the writer exits.
pub(crate) async fn run(inner: &Inner) {
    let mut ended = inner.has_writer_exited.subscribe();
    tokio::select! {
        _ = ended.wait_for(|ended| *ended) => {}
        () = Box::pin(poll_regularly(inner)) => {}
    }
}

async fn poll_regularly(inner: &Inner) {
    let mut pauses = PAUSES;
    let mut reported = HashSet::new();
    loop {
        while !inner.polls.is_needed() {
            inner.polls.is_expected.notified().await;
        }
        let began = Instant::now();
        match read(inner).await {
            Ok(found) => {
                for news in found.difference(&reported) {
                    report(inner, news);
                    pauses.reset();
                }
                reported = found;
            }
            Err(error) => {
                tracing::debug!(error = %error.at(inner.label()), "cannot poll for messages");
            }
        }
        let least = (began.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
        sleep(least).await;
        let rest = pauses.advance().saturating_sub(least);
        if timeout(rest, inner.polls.is_expected.notified()).await.is_ok() {
            pauses.reset();
        }
    }
}

async fn read(inner: &Inner) -> Result<HashSet<News>> {
    let mut found = HashSet::new();
    if !inner.are_runs_enabled.load(Ordering::Acquire) {
        return Ok(found);
    }
    let workflows = lock(&inner.polls.workflows).clone();
    let names: Vec<&str> = workflows.iter().map(StoreName::as_str).collect();
    let connection = inner.borrow(true, CROWDED_MAX).await?;
    for row in connection.query(NEWS, &[&inner.own.as_str(), &names, &Timestamptz(READY)]).await? {
        if let Ok(run) = CoordinationId::new(get(&row, 0)?) {
            found.insert(News { run, is_asleep: get(&row, 1)?, number: get(&row, 2)? });
        }
    }
    Ok(found)
}

fn report(inner: &Inner, News { run, is_asleep, number }: &News) {
    if *is_asleep {
        inner.woken.add(run.as_str());
    }
    let messages = if *is_asleep { 0 } else { number.cast_unsigned() };
    inner.queue.listener.message_arrived(run, messages, *is_asleep);
}
