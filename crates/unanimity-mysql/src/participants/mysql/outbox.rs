//! The outbox in MySQL and MariaDB, which claims rows with named locks.
//!
//! The worker is in `outbox`. Row locks would block other programs from inserting, so a session
//! takes a named lock (`GET_LOCK`) for each row's position, and then rereads the rows under those
//! locks. The server has no notifications, so the session polls for the newest rows.
//!
//! Invariants: all locks are released when the connection closes; rows are changed by their full
//! primary key, so no other row is locked.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use mysql_async::Row;
use tokio::sync::Notify;

use crate::model::time::Timestamp;
use crate::participants::outbox::table::{
    BATCH_SIZE, ClaimedRows, OutboxRow, OutboxSession, RowFilter, SELECT_WAITING, Settlement,
};
use crate::participants::outbox::{Outbox, OutboxSink};
use crate::participants::sql::hash;
use crate::participants::sql::pool::Connector as _;

use super::text::{self, column};
use super::{LOCK_WAIT, MySqlStore, Pool, Session, server_check};

/// The polling interval, which bounds how long a commit goes unnoticed.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// An id has at most 128 characters.
const CREATE: &str = "\
CREATE TABLE IF NOT EXISTS unanimity_outbox (
    position BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY,
    id VARCHAR(128) NOT NULL UNIQUE DEFAULT (UUID()),
    coordination_type VARCHAR(64) NOT NULL DEFAULT 'eventual_consistency',
    participating_stores LONGTEXT NOT NULL,
    operations LONGTEXT NOT NULL,
    timeout_seconds DOUBLE NOT NULL DEFAULT 300,
    consistency_level VARCHAR(64) NOT NULL DEFAULT 'eventual',
    metadata LONGTEXT NOT NULL DEFAULT ('{}'),
    written_at TIMESTAMP(6) NOT NULL DEFAULT CURRENT_TIMESTAMP(6),
    refused LONGTEXT,
    CONSTRAINT participating_stores_is_a_json_array
        CHECK (JSON_VALID(participating_stores) AND JSON_TYPE(participating_stores) = 'ARRAY'),
    CONSTRAINT operations_is_a_json_array
        CHECK (JSON_VALID(operations) AND JSON_TYPE(operations) = 'ARRAY'),
    CONSTRAINT metadata_is_a_json_object
        CHECK (JSON_VALID(metadata) AND JSON_TYPE(metadata) = 'OBJECT')
) ENGINE = InnoDB DEFAULT CHARACTER SET = utf8mb4 COLLATE = utf8mb4_bin";

const TABLE_EXISTS: &str = "SELECT COUNT(*) FROM information_schema.TABLES \
     WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = 'unanimity_outbox'";

/// The count detects a row that commits after rows with higher positions.
const NEWEST: &str = "SELECT COUNT(*), MAX(position) FROM \
     (SELECT position FROM unanimity_outbox ORDER BY position DESC LIMIT 1000) AS newest";

const OVERDUE: &str = "refused IS NULL AND written_at < NOW(6) - INTERVAL 5 SECOND";

impl MySqlStore {
    /// Enables the outbox, which is served while the store is attached to a service.
    #[must_use]
    pub fn with_outbox(mut self) -> Self {
        if let Some(store) = Arc::get_mut(&mut self.store) {
            store.outbox.is_wanted = true;
        }
        self
    }

    /// Submits the rows of this database's `unanimity_outbox` table to the sink, and creates the
    /// table if it is missing. Uses one connection in addition to the pool.
    pub fn serve_outbox(&self, sink: Arc<dyn OutboxSink>) -> Outbox {
        let store = &self.store;
        let names = [store.label(), store.server()];
        Outbox::serve::<MySqlSession>(&store.handle, Arc::clone(&store.pool), names, sink)
    }
}

/// Creates the table if it is missing. Checks first, because CREATE needs privileges that the user
/// may no longer have on a later startup.
pub(crate) async fn set_up(session: &mut Session) -> Result<(), String> {
    if text::value(&mut session.conn, TABLE_EXISTS).await?.as_deref() == Some("1") {
        return Ok(());
    }
    run(session, CREATE).await.map(drop).map_err(|reason| {
        format!(
            "cannot create the table unanimity_outbox: {reason}; grant CREATE on the database \
             to the user in the dsn"
        )
    })
}

async fn run(session: &mut Session, text: &str) -> Result<Vec<Row>, String> {
    Ok(text::rows(&mut session.conn, text).await?)
}

/// A connection that serves the outbox.
struct MySqlSession {
    session: Session,
    /// The prefix of a row's lock name. The row's position is appended to it.
    lock_name: String,
    /// The count and highest position of the newest rows at the last poll.
    newest: Option<[Option<String>; 2]>,
}

impl OutboxSession for MySqlSession {
    type Database = Arc<Pool>;

    const POLL_INTERVAL: Duration = POLL_INTERVAL;

    async fn open(pool: &Arc<Pool>, _: &Arc<Notify>) -> Result<Self, String> {
        let mut session = pool.connector.open().await?;
        session.set(LOCK_WAIT, false).await?;
        set_up(&mut session).await?;
        let database = server_check::database(&mut session).await?;
        // Lock names are limited to 64 characters, and are global to the server.
        let lock_name = format!("unanimity_outbox {} ", hash(&database, 8));
        Ok(Self { session, lock_name, newest: None })
    }

    async fn has_changes(&mut self) -> Result<bool, String> {
        let answers = run(&mut self.session, NEWEST).await?;
        let row = answers.first();
        let newest = [0, 1].map(|index| row.and_then(|row| column(row, index)));
        Ok(self.newest.replace(newest.clone()) != Some(newest))
    }

    async fn claim(&mut self, wanted: RowFilter<'_>) -> Result<ClaimedRows, String> {
        let condition = condition(wanted);
        let text = format!(
            "SELECT position, GET_LOCK(CONCAT('{}', position), 0) FROM \
             (SELECT position FROM unanimity_outbox WHERE {condition} \
             ORDER BY position LIMIT {BATCH_SIZE}) AS wanted ORDER BY position",
            self.lock_name
        );
        let answers = run(&mut self.session, &text).await?;
        let found: Vec<(i64, bool)> = answers
            .iter()
            .map(|row| (position_of(row), column(row, 1).as_deref() == Some("1")))
            .collect();
        let last = found.last().filter(|_| found.len() == usize::from(BATCH_SIZE));
        let next = last.map(|(position, _)| *position);
        let locked =
            found.into_iter().filter_map(|(position, is_locked)| is_locked.then_some(position));
        let mut locked: Vec<i64> = locked.collect();
        if locked.is_empty() {
            return Ok(ClaimedRows { next, ..ClaimedRows::default() });
        }
        // Another worker may have settled a row before we took its lock.
        let own = listed(&locked);
        let earlier = skipped_condition(wanted, locked[locked.len() - 1]);
        let text = format!(
            "SELECT position, id, coordination_type, participating_stores, operations, \
             timeout_seconds, consistency_level, metadata, {OVERDUE}, \
             CAST(UNIX_TIMESTAMP(written_at) * 1000000 AS SIGNED) FROM unanimity_outbox \
             WHERE position IN ({own}) AND {condition} OR position NOT IN ({own}) AND {earlier} \
             ORDER BY position"
        );
        let answers = run(&mut self.session, &text).await?;
        let found = answers.iter().map(read);
        let (rows, skipped): (Vec<OutboxRow>, _) =
            found.partition(|row| locked.contains(&row.position));
        locked.retain(|position| rows.iter().all(|row| row.position != *position));
        if !locked.is_empty() {
            let text = self.release(&locked);
            run(&mut self.session, &text).await?;
        }
        Ok(ClaimedRows { rows, skipped, next })
    }

    async fn waiting(&mut self) -> Result<Vec<(String, String)>, String> {
        let answers = run(&mut self.session, SELECT_WAITING).await?;
        Ok(answers.iter().filter_map(|row| column(row, 0).zip(column(row, 1))).collect())
    }

    async fn settle(&mut self, settlement: &Settlement) -> Result<(), String> {
        let Settlement { accepted, explained, released, .. } = settlement;
        if released.is_empty() {
            return Ok(());
        }
        let mut text = String::new();
        for position in accepted {
            // Writing to a String cannot fail.
            let _ = write!(text, "DELETE FROM unanimity_outbox WHERE position = {position};");
        }
        for (position, reason) in explained {
            let reason = literal(reason);
            let _ = write!(
                text,
                "UPDATE unanimity_outbox SET refused = {reason} WHERE position = {position};"
            );
        }
        if !text.is_empty() {
            text = format!("START TRANSACTION;{text}COMMIT;");
        }
        text.push_str(&self.release(released));
        run(&mut self.session, &text).await.map(drop)
    }
}

impl MySqlSession {
    /// Returns a statement that releases the locks of these rows.
    fn release(&self, positions: &[i64]) -> String {
        let each = positions
            .iter()
            .map(|position| format!("RELEASE_LOCK('{}{position}')", self.lock_name));
        format!("DO {}", each.collect::<Vec<_>>().join(","))
    }
}

/// Encodes a string as a character literal, regardless of the server's SQL modes.
fn literal(value: &str) -> String {
    format!("CONVERT({} USING utf8mb4)", text::literal(value))
}

fn listed(positions: &[i64]) -> String {
    positions.iter().map(i64::to_string).collect::<Vec<_>>().join(",")
}

fn condition(wanted: RowFilter<'_>) -> String {
    let has_only =
        |stores: &str| format!("JSON_CONTAINS({}, participating_stores)", literal(stores));
    match wanted {
        RowFilter::Next { after, stores, claimed, .. } => {
            let mut text =
                format!("(refused IS NULL OR refused LIKE 'waits: %') AND position > {after}");
            if !claimed.is_empty() {
                let _ = write!(text, " AND position NOT IN ({})", listed(claimed));
            }
            if let Some(stores) = stores {
                let _ = write!(text, " AND {}", has_only(stores));
            }
            text
        }
        RowFilter::Unclaimed { stores } => format!("{OVERDUE} AND NOT {}", has_only(stores)),
    }
}

fn skipped_condition(wanted: RowFilter<'_>, last: i64) -> String {
    let RowFilter::Next { claimed, stores, reads_skipped: true, .. } = wanted else {
        return "FALSE".to_owned();
    };
    let open = condition(RowFilter::Next { after: 0, stores: None, claimed, reads_skipped: false });
    let stores: Vec<serde_json::Value> =
        stores.and_then(|it| serde_json::from_str(it).ok()).unwrap_or_default();
    let has = |store: &serde_json::Value| {
        format!("JSON_CONTAINS(participating_stores, {})", literal(&store.to_string()))
    };
    let any: Vec<String> = stores.iter().map(has).collect();
    let any = if any.is_empty() { "TRUE".to_owned() } else { any.join(" OR ") };
    format!("{open} AND position < {last} AND ({any})")
}

fn position_of(row: &Row) -> i64 {
    column(row, 0).and_then(|text| text.parse().ok()).unwrap_or_default()
}

fn read(row: &Row) -> OutboxRow {
    let text = |index| column(row, index).unwrap_or_default();
    OutboxRow {
        position: position_of(row),
        id: text(1),
        kind: text(2),
        stores: text(3),
        operations: text(4),
        timeout_seconds: text(5).parse().unwrap_or_default(),
        consistency: text(6),
        metadata: text(7),
        is_overdue: text(8) == "1",
        written_at: Timestamp(text(9).parse().unwrap_or_default()),
    }
}
