//! Keeps the processes of different generations from sharing a journal in PostgreSQL.
//!
//! `0003_generation.sql` raises the version, which older releases refuse, and fails while one of
//! their processes is connected. The check here comes first, because it changes and locks nothing,
//! and also knows a process that is reconnecting. Invariant: a killed process delays a start, but
//! never fails it.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::error::Connection;
use super::instances;
use super::shared::Inner;
use crate::db::postgres::migration::{JOURNAL_VERSION, journal_version};
use crate::journal::JournalError;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns whether the journal belongs to an earlier generation. Fails if one of its processes is
/// alive.
pub(super) async fn check(connection: &Connection, inner: &Inner) -> Result<bool, JournalError> {
    let label = inner.label();
    let version = journal_version(&connection.client, label).await?;
    if version.is_none_or(|version| version >= JOURNAL_VERSION as usize) {
        return Ok(false);
    }
    let until = Instant::now() + 2 * inner.options.heartbeat_timeout;
    let mut first_leases = HashMap::new();
    loop {
        let found = instances::list(connection, inner, None).await;
        let mut found = found.map_err(|error| error.at(label))?;
        found.leases.retain(|id, _| id.is_older());
        if found.leases.is_empty() {
            return Ok(true);
        }
        for (id, lease) in found.leases {
            // Only a process that is running renews its lease.
            if *first_leases.entry(id.clone()).or_insert(lease) != lease || Instant::now() >= until
            {
                let process = found.processes.remove(&id).unwrap_or(format!("instance {id}"));
                return Err(JournalError::older_process(label, &process));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
