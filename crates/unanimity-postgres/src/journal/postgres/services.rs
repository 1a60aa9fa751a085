//! Stores the records of live services as rows of `journal_meta`, which earlier releases ignore.
//!
//! Invariant: the row of a dead instance is never returned, and is deleted by a later write.

use super::error::{Connection, Result};
use super::instances;
use super::shared::Inner;
use super::table::get;
use crate::journal::ServiceEntry;

const WRITE: &str = "WITH dead AS (DELETE FROM journal_meta WHERE key IN ( \
         SELECT key FROM journal_meta WHERE key LIKE 'service %' AND substr(key, 9) <> $1::text \
         AND substr(key, 9) NOT IN (SELECT instance_id FROM journal_instances) \
         FOR UPDATE SKIP LOCKED)) \
     INSERT INTO journal_meta VALUES ('service ' || $1::text, $2) \
     ON CONFLICT (key) DO UPDATE SET value = excluded.value";
const READ: &str = "SELECT i.instance_id, m.value FROM journal_instances i \
     JOIN journal_meta m ON m.key = 'service ' || i.instance_id";

/// Implements [`crate::journal::Journal::services`].
pub(crate) async fn exchange(
    connection: &Connection,
    inner: &Inner,
    own: Option<&str>,
) -> Result<Vec<ServiceEntry>> {
    if let Some(record) = own {
        connection.query(WRITE, &[&inner.own.as_str(), &record]).await?;
    }
    let rows = connection.query_prepared(READ, &[]).await?;
    let ids = rows.iter().map(|row| get(row, 0)).collect::<Result<Vec<String>>>()?;
    let alive = if ids.iter().all(|id| id == inner.own.as_str()) {
        vec![inner.own.clone()]
    } else {
        instances::list(connection, inner, Some(&ids)).await?.alive
    };
    let mut entries = Vec::new();
    for (id, row) in ids.iter().zip(&rows) {
        if let Some(instance) = alive.iter().find(|it| it.as_str() == id) {
            entries.push(ServiceEntry { instance: instance.clone(), record: get(row, 1)? });
        }
    }
    Ok(entries)
}
