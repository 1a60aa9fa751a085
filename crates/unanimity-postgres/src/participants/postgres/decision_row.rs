//! The decision table in PostgreSQL, and the statements that access it.
//!
//! Invariant: rows are written with `synchronous_commit` on.

use super::client::Client;

use crate::db::postgres::describe;
use crate::participants::last_resource::ABORTS_KEPT;

use super::marker;

/// Like markers, these rows are inserted and deleted once per coordination.
pub(super) const CREATE: &str = r#"
CREATE TABLE IF NOT EXISTS unanimity_decisions (
    cluster_id text COLLATE "C" NOT NULL,
    coordination_id text COLLATE "C" NOT NULL,
    decision text COLLATE "C" NOT NULL CHECK (decision IN ('COMMIT', 'ABORT')),
    store_name text COLLATE "C" NOT NULL,
    read_only text NOT NULL,
    decided_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (cluster_id, coordination_id)
) WITH (
    autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000,
    autovacuum_vacuum_cost_delay = 0
);
"#;

/// Makes the commit wait for the WAL flush.
pub(super) const DURABLY: &str = "SELECT set_config('synchronous_commit', 'on', true) \
                       WHERE current_setting('synchronous_commit') = 'off'";

/// Runs [`set_up`], tolerating failure. Returns whether the table is usable.
pub(super) async fn set_up_if_allowed(client: &Client) -> Result<bool, String> {
    match set_up(client).await {
        Ok(()) => Ok(true),
        Err(reason) => {
            client.batch_execute("ROLLBACK").await.map_err(|error| describe(&error))?;
            tracing::debug!(reason, "connections cannot be enlisted in this store");
            Ok(false)
        }
    }
}

/// Creates the table if it is missing, and deletes expired ABORT rows.
pub(super) async fn set_up(client: &Client) -> Result<(), String> {
    let there = "SELECT to_regclass('unanimity_decisions') IS NOT NULL";
    if !marker::is_true(client, there).await.map_err(|error| describe(&error))? {
        let lock = "SELECT pg_advisory_xact_lock(hashtext('unanimity_decisions'))";
        let create = format!("BEGIN;{lock};{CREATE}COMMIT");
        marker::run(client, &create).await.map_err(|error| {
            format!(
                "cannot create the table unanimity_decisions: {}; grant CREATE on the first \
                 schema in the search_path to the user in the dsn",
                describe(&error)
            )
        })?;
    }
    let days = ABORTS_KEPT.as_secs() / 86_400;
    let old = format!(
        "DELETE FROM unanimity_decisions \
         WHERE decision = 'ABORT' AND decided_at < now() - interval '{days} days'"
    );
    marker::run(client, &old).await.map_err(|error| describe(&error))
}
