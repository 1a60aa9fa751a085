//! Tracks submitted rows and their responses.
//!
//! Rows are submitted concurrently, unless they use the same key of a store. Invariant: a row is
//! not submitted while an earlier row on one of its keys is awaiting a response or remains in the
//! outbox.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::Acceptance;
use crate::base::reply::Lost as _;
use crate::model::request::CoordinationRequest;
use crate::protocol::key_order::OrderingKey;

/// How long a batch waits for its responses.
const BATCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the keys that determine a request's ordering.
pub(super) fn keys_of(request: &CoordinationRequest) -> Vec<OrderingKey> {
    request.operations.iter().flat_map(OrderingKey::of).collect()
}

/// A submitted row that is awaiting a response.
pub(super) struct PendingRow {
    pub(super) position: i64,
    keys: Vec<OrderingKey>,
    answer: oneshot::Receiver<Acceptance>,
}

impl PendingRow {
    /// Returns the response, if it has arrived. A reply is always sent, even if it is dropped.
    pub(super) fn answer(&mut self) -> Option<Acceptance> {
        self.answer.try_recv().ok()
    }

    /// The keys on which later rows must wait for this one. Operations without a key are unordered.
    pub(super) fn ordered_keys(&self) -> impl Iterator<Item = OrderingKey> {
        self.keys.iter().filter(|key| key.key.is_some()).cloned()
    }
}

/// A batch of submitted rows.
pub(super) struct Batch {
    rows: Vec<Option<PendingRow>>,
    /// The index of the most recent row for each key.
    last: HashMap<OrderingKey, usize>,
    /// Keys that are blocked by a row that remains in the outbox.
    pub(super) blocked_keys: HashSet<OrderingKey>,
    until: Instant,
    /// The positions of rows that can be deleted.
    pub(super) accepted: Vec<i64>,
    /// The positions of rejected rows, with the reasons.
    pub(super) refused: Vec<(i64, String)>,
    /// The positions of postponed rows, with the reasons.
    pub(super) postponed: Vec<(i64, String)>,
    /// Rows whose response did not arrive in time.
    pub(super) slow: Vec<PendingRow>,
}

impl Batch {
    /// Creates an empty batch, in which these keys are already blocked by earlier rows.
    pub(super) fn after(blocked_keys: HashSet<OrderingKey>) -> Self {
        Self {
            rows: Vec::new(),
            last: HashMap::new(),
            blocked_keys,
            until: Instant::now() + BATCH_TIMEOUT,
            accepted: Vec::new(),
            refused: Vec::new(),
            postponed: Vec::new(),
            slow: Vec::new(),
        }
    }

    /// Waits for earlier rows on these keys, and returns whether a new row on them may be
    /// submitted.
    pub(super) async fn may_submit(&mut self, keys: &[OrderingKey]) -> bool {
        for key in keys {
            if let Some(index) = self.last.get(key).copied() {
                self.settle(index).await;
            }
        }
        let may_submit = !keys.iter().any(|key| self.blocked_keys.contains(key));
        if !may_submit {
            self.block(keys);
        }
        may_submit
    }

    /// Holds back the later rows on the keys of a row that is not submitted.
    pub(super) fn block(&mut self, keys: &[OrderingKey]) {
        self.blocked_keys.extend(keys.iter().filter(|key| key.key.is_some()).cloned());
    }

    /// Adds a submitted row.
    pub(super) fn add(
        &mut self,
        position: i64,
        keys: Vec<OrderingKey>,
        answer: oneshot::Receiver<Acceptance>,
    ) {
        let index = self.rows.len();
        self.last.extend(keys.iter().map(|key| (key.clone(), index)));
        self.rows.push(Some(PendingRow { position, keys, answer }));
    }

    /// Waits for all responses, up to the batch's timeout.
    pub(super) async fn settle_all(&mut self) {
        for index in 0..self.rows.len() {
            self.settle(index).await;
        }
    }

    async fn settle(&mut self, index: usize) {
        let Some(mut pending) = self.rows[index].take() else { return };
        let position = pending.position;
        let answer = timeout_at(self.until, &mut pending.answer).await;
        match answer.map(|it| it.unwrap_or_else(|_| Acceptance::lost())) {
            Ok(Acceptance::Accepted) => self.accepted.push(position),
            Ok(Acceptance::Refused(reason)) => self.refused.push((position, reason)),
            Ok(Acceptance::Later(reason)) => {
                self.blocked_keys.extend(pending.keys);
                self.postponed.push((position, reason));
            }
            Err(_) => {
                self.blocked_keys.extend(pending.ordered_keys());
                self.slow.push(pending);
            }
        }
    }
}
