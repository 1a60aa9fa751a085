//! Implements [`crate::journal::Journal::limit_begins`].
//!
//! The writer fails a late begin that is still queued, and the server one that the network has
//! delayed. Invariant: the server's deadline is never the earlier one, whatever its clock shows.

use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use crate::base::sync::lock;
use crate::journal::postgres::error::{Result, StorageError};
use crate::journal::postgres::values::Timestamptz;
use crate::journal::queue::Pending;
use crate::model::record::Record;
use crate::model::time::Timestamp;

/// No connection delays a statement for longer, so a higher limit is not worth its check.
const LIMIT_MAX: Duration = Duration::from_secs(3_600);

const LATE: &str = "it has not taken the request within the retention period, so an \
    earlier request with this id may have been executed and removed";

/// The deadlines of begins.
#[derive(Default)]
pub(crate) struct Deadlines {
    limit: OnceLock<Duration>,
    /// The server's time during the last heartbeat, and when that was sent.
    server_clock: Mutex<Option<(Timestamp, Instant)>>,
}

impl Deadlines {
    pub(crate) fn set_limit(&self, limit: Duration) {
        if limit <= LIMIT_MAX {
            self.limit.get_or_init(|| limit);
        }
    }

    pub(crate) fn note_heartbeat(&self, on_server: Timestamp, sent_at: Instant) {
        *lock(&self.server_clock) = Some((on_server, sent_at));
    }

    fn of(&self, pending: &Pending) -> Option<Instant> {
        let Record::Begin { request, .. } = &pending.append.record else { return None };
        let is_limited =
            || pending.is_awaited() && !pending.is_chained && request.parent().is_none();
        self.limit.get().filter(|_| is_limited()).map(|limit| pending.queued_at + *limit)
    }

    pub(crate) fn is_late(&self, pending: &Pending) -> bool {
        self.of(pending).is_some_and(|deadline| deadline <= Instant::now())
    }

    /// Returns the first deadline in a batch by the server's clock, or fails if it has passed.
    pub(crate) fn check(&self, batch: &[&Pending]) -> Result<Option<Timestamptz>> {
        let Some(first) = batch.iter().filter_map(|it| self.of(it)).min() else { return Ok(None) };
        if first <= Instant::now() {
            return Err(StorageError::Unavailable(LATE.to_owned()));
        }
        let on_server = |(time, sent_at): (Timestamp, Instant)| {
            Timestamptz(time + first.saturating_duration_since(sent_at))
        };
        Ok(lock(&self.server_clock).map(on_server))
    }
}
