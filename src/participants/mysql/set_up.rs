//! Creates missing tables and deletes old rows when the store is attached.

use super::text::{self, describe};
use super::{Session, decision_row, fencing, marker, step};
use crate::model::time::Timestamp;
use crate::participants::sql::{created_at, creation_note};

const TABLES: [&str; 6] = [
    "unanimity_prepared",
    "unanimity_xids",
    "unanimity_fencing_tokens",
    "unanimity_fencing_tickets",
    "unanimity_barrier",
    "unanimity_decisions",
];

/// Creates missing tables and deletes old rows. Returns the tables' creation time, if it was
/// recorded.
pub(super) async fn set_up(session: &mut Session) -> Result<Option<Timestamp>, String> {
    let conn = &mut session.conn;
    let names = TABLES.map(|name| format!("'{name}'")).join(",");
    let there = format!(
        "SELECT COUNT(*) FROM information_schema.TABLES \
         WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME IN ({names})"
    );
    let count = text::value(conn, &there).await?;
    if count != Some(TABLES.len().to_string()) {
        let mut create =
            [marker::CREATE, fencing::CREATE, step::CREATE, decision_row::CREATE].concat();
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
    decision_row::purge(conn).await?;
    let note = "SELECT TABLE_COMMENT FROM information_schema.TABLES \
                WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = 'unanimity_prepared'";
    Ok(text::value(conn, note).await?.and_then(|note| created_at(&note)))
}
