//! Creates missing tables and deletes old rows when the store is attached.

use super::text::{self, Failure, describe};
use super::{Session, fencing, marker, step};
use crate::model::time::Timestamp;
use crate::participants::last_resource::ABORTS_KEPT;
use crate::participants::sql::{created_at, creation_note};
use mysql_async::Conn;

const TABLES: [&str; 6] = [
    "unanimity_prepared",
    "unanimity_xids",
    "unanimity_fencing_tokens",
    "unanimity_fencing_tickets",
    "unanimity_barrier",
    "unanimity_decisions",
];

const CREATE_DECISIONS: &str = "\
CREATE TABLE IF NOT EXISTS unanimity_decisions (
    cluster_id VARBINARY(512) NOT NULL,
    coordination_id VARBINARY(512) NOT NULL,
    decision VARBINARY(16) NOT NULL,
    store_name VARBINARY(512) NOT NULL,
    read_only BLOB NOT NULL,
    decided_at TIMESTAMP NOT NULL DEFAULT CURRENT_TIMESTAMP,
    attempt BIGINT NULL INVISIBLE,
    PRIMARY KEY (cluster_id, coordination_id),
    INDEX unanimity_decisions_by_time (decision, attempt)
) ENGINE = InnoDB;
";
const PURGED_MAX: u32 = 10_000;

/// Creates missing tables and deletes old rows. Returns the tables' creation time, if it was
/// recorded.
pub(crate) async fn set_up(session: &mut Session) -> Result<Option<Timestamp>, String> {
    let conn = &mut session.conn;
    let names = TABLES.map(|name| format!("'{name}'")).join(",");
    let there = format!(
        "SELECT COUNT(*) FROM information_schema.TABLES \
         WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME IN ({names})"
    );
    let count = text::value(conn, &there).await?;
    if count != Some(TABLES.len().to_string()) {
        let mut create = [marker::CREATE, fencing::CREATE, step::CREATE, CREATE_DECISIONS].concat();
        if count.as_deref() == Some("0") {
            // Put the note on the first table, `unanimity_prepared`. ALTER TABLE would need an
            // additional privilege.
            let engine = "ENGINE = InnoDB";
            create =
                create.replacen(engine, &format!("{engine} COMMENT = '{}'", creation_note()), 1);
        }
        text::run(conn, create.trim_end_matches([';', '\n'])).await.map_err(|failure| {
            format!(
                "cannot create the tables {}: {}; grant CREATE on the database to the user in \
                 the dsn",
                TABLES.join(", "),
                describe(&failure.error)
            )
        })?;
    }
    marker::purge(conn).await?;
    step::purge(conn).await?;
    purge_aborts(conn).await?;
    let note = "SELECT TABLE_COMMENT FROM information_schema.TABLES \
                WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = 'unanimity_prepared'";
    Ok(text::value(conn, note).await?.and_then(|note| created_at(&note)))
}

/// Finds expired ABORT rows without locking, and deletes them.
async fn purge_aborts(conn: &mut Conn) -> Result<(), Failure> {
    let days = ABORTS_KEPT.as_secs() / 86_400;
    let old = format!("decision = 'ABORT' AND decided_at < NOW() - INTERVAL {days} DAY");
    text::delete_found(
        conn,
        "unanimity_decisions",
        &["cluster_id", "coordination_id"],
        &old,
        PURGED_MAX,
    )
    .await
}
