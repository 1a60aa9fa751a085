//! The interface for claiming and settling the rows of a database's `unanimity_outbox` table.
//!
//! The rows have the same form in all databases, but each adapter uses its own SQL. An adapter has
//! these duties:
//!
//! 1. A session claims only committed rows. No other session gets a row until this one settles it
//!    or ends for any reason.
//! 2. [`OutboxSession::settle`] is atomic.
//! 3. A claim does not block other programs from inserting rows.
//!
//! Invariant: a malformed row is claimed like any other, so that it is rejected with a reason and
//! does not block the outbox.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use crate::model::request::{CoordinationRequest, RequestParts};
use crate::model::time::Timestamp;
use crate::model::value::Value;

/// The number of rows that a session claims at a time.
pub const BATCH_SIZE: u16 = 100;

/// The maximum delay before new rows are noticed and postponed rows are resubmitted.
pub const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// The prefix of the reason in a row that is still being retried.
pub const WAITING: &str = "waits: ";

/// Selects the ids and reasons of rows that are waiting, then of rejected ones, in every dialect.
pub const SELECT_WAITING: &str = "SELECT id, refused \
     FROM unanimity_outbox WHERE refused IS NOT NULL \
     ORDER BY refused LIKE 'waits: %' DESC, position LIMIT 100";

/// A session for claiming rows. Its claims are released when it ends.
pub trait OutboxSession: Send + Sized + 'static {
    /// The database that holds the outbox.
    type Database: Send + Sync + 'static;

    /// How often an idle worker polls [`OutboxSession::has_changes`].
    const POLL_INTERVAL: Duration = SCAN_INTERVAL;

    /// Opens a session, and creates the table if it is missing. The session may notify `woken` when
    /// there are new rows.
    fn open(
        database: &Self::Database,
        woken: &Arc<Notify>,
    ) -> impl Future<Output = Result<Self, String>> + Send;

    /// Whether there may be new rows. Fails if the session has been lost.
    fn has_changes(&mut self) -> impl Future<Output = Result<bool, String>> + Send;

    /// Claims up to [`BATCH_SIZE`] rows, oldest first.
    fn claim(
        &mut self,
        wanted: RowFilter<'_>,
    ) -> impl Future<Output = Result<ClaimedRows, String>> + Send;

    /// Records the outcomes of claimed rows, and releases them.
    fn settle(
        &mut self,
        settlement: &Settlement,
    ) -> impl Future<Output = Result<(), String>> + Send;

    /// Runs [`SELECT_WAITING`].
    fn waiting(&mut self) -> impl Future<Output = Result<Vec<(String, String)>, String>> + Send;

    /// Closes the session.
    fn close(self) -> impl Future<Output = ()> + Send {
        async move { drop(self) }
    }
}

/// Selects the rows to claim. Store names are given as a JSON array.
#[derive(Clone, Copy, Debug)]
pub enum RowFilter<'a> {
    /// Rows after this position whose stores are all in `stores`, or all rows if that is `None`.
    /// Excludes rejected rows, and those in `claimed`, whose keys the worker knows.
    Next { after: i64, stores: Option<&'a str>, claimed: &'a [i64], reads_skipped: bool },
    /// Rows that no service has taken for several seconds, and that need a store outside this list.
    Unclaimed { stores: &'a str },
}

/// The rows that a session has claimed.
#[derive(Debug, Default)]
pub struct ClaimedRows {
    pub rows: Vec<OutboxRow>,
    /// The other rows before the last of those, in order, at least if they have one of the stores.
    /// They belong to other sessions, need other stores, or committed after the scan passed them.
    pub skipped: Vec<OutboxRow>,
    /// The position after which there may be more rows, or `None` at the end of the table.
    pub next: Option<i64>,
}

/// The outcomes of a set of claimed rows.
#[derive(Clone, Debug, Default)]
pub struct Settlement {
    /// Rows to delete.
    pub accepted: Vec<i64>,
    /// Rows that stay in the table, each with a human-readable reason.
    pub explained: Vec<(i64, String)>,
    /// Rows that stay claimed after this batch.
    pub kept: Vec<i64>,
    /// Rows to release. This lists every row of the batch that is not in `kept`, including accepted
    /// ones.
    pub released: Vec<i64>,
}

/// An outbox row. JSON columns hold their raw, unparsed text.
#[derive(Debug, Default)]
pub struct OutboxRow {
    pub position: i64,
    pub id: String,
    pub kind: String,
    pub stores: String,
    pub operations: String,
    pub timeout_seconds: f64,
    pub consistency: String,
    pub metadata: String,
    /// Whether the row has been waiting for several seconds without a recorded reason.
    pub is_overdue: bool,
    pub written_at: Timestamp,
}

impl OutboxRow {
    /// Parses the row's request, or explains why it is invalid.
    pub(super) fn request(&self) -> Result<CoordinationRequest, String> {
        let json = |text: &str, name: &str| {
            let value = Value::from_json(text);
            value.map_err(|error| format!("{name} cannot be parsed: {error}"))
        };
        let list = |text: &str, name: &str| match json(text, name)? {
            Value::List(values) => Ok(values),
            other => Err(format!("{name} must be a JSON array, got {}", other.kind())),
        };
        let stores = list(&self.stores, "participating_stores")?;
        let stores = stores.into_iter().map(|store| match store {
            Value::Text(name) => Ok(name),
            other => Err(format!(
                "participating_stores must contain only store names, got {}",
                other.kind()
            )),
        });
        let parts = RequestParts {
            id: (&*self.id).into(),
            kind: (&*self.kind).into(),
            stores: stores.collect::<Result<_, _>>()?,
            operations: list(&self.operations, "operations")?,
            timeout_seconds: self.timeout_seconds,
            consistency: (&*self.consistency).into(),
            metadata: json(&self.metadata, "metadata")?,
        };
        CoordinationRequest::check(parts).map_err(|error| error.to_string())
    }
}
