//! The decision table in MySQL, and the statements that access it.
//!
//! Invariant: rows are deleted by their full primary key, so that no other row is locked.

use mysql_async::Conn;

use crate::model::ids::CoordinationId;
use crate::participants::last_resource::ABORTS_KEPT;

use super::text::{self, Failure, column, describe, literal};
use super::{Scope, Store, writer};

pub(super) const CREATE: &str = "\
CREATE TABLE IF NOT EXISTS unanimity_decisions (
    cluster_id VARBINARY(512) NOT NULL,
    coordination_id VARBINARY(512) NOT NULL,
    decision VARBINARY(16) NOT NULL,
    store_name VARBINARY(512) NOT NULL,
    read_only BLOB NOT NULL,
    decided_at TIMESTAMP NOT NULL DEFAULT CURRENT_TIMESTAMP,
    PRIMARY KEY (cluster_id, coordination_id)
) ENGINE = InnoDB;
";
const PURGED_MAX: u32 = 10_000;

/// Returns SQL that runs `insert` unless the row exists, and then `select`. It waits for any open
/// transaction that has written the row.
pub(super) fn insert_once(insert: &str, select: &str) -> String {
    format!("{};{select}", insert.replacen("INSERT", "INSERT IGNORE", 1))
}

/// Runs SQL and returns the first row of its last result.
pub(super) async fn last_row(
    store: &Store,
    text: &str,
) -> Result<Option<Vec<Option<String>>>, String> {
    let mut lease = writer(&store.pool).await?;
    let answers = text::run(&mut lease.session().conn, text).await.map_err(|failure| {
        store.pool.drop_idle();
        describe(&failure.error)
    })?;
    lease.mark_clean();
    let row = answers.last().and_then(|answer| answer.rows.first());
    let row = row.ok_or("the server returned no row")?;
    Ok(Some((0..row.len()).map(|index| column(row, index)).collect()))
}

/// Returns SQL that deletes the rows of these ids. `condition` is empty, or starts with AND.
pub(super) fn delete<'i>(
    scope: &Scope,
    ids: impl Iterator<Item = &'i CoordinationId>,
    condition: &str,
) -> String {
    let cluster = literal(scope.cluster.as_str());
    let each = ids.map(|id| {
        let id = literal(id.as_str());
        format!(
            "DELETE FROM unanimity_decisions WHERE cluster_id = {cluster} \
             AND coordination_id = {id} {condition};"
        )
    });
    each.collect()
}

/// Finds expired ABORT rows without locking, and deletes them.
pub(super) async fn purge(conn: &mut Conn) -> Result<(), Failure> {
    let days = ABORTS_KEPT.as_secs() / 86_400;
    let old = format!(
        "decision = 'ABORT' AND decided_at < NOW() - INTERVAL {days} DAY LIMIT {PURGED_MAX}"
    );
    text::delete_found(conn, "unanimity_decisions", &["cluster_id", "coordination_id"], &old).await
}
