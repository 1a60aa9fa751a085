//! Recognizes the five tables created by the DDL of the original interface.
//!
//! The engine needs more columns and different types, so it replaces these tables. Invariant: a
//! table is dropped only if it is empty, has exactly the original columns, and has no triggers,
//! grants or further indexes. CASCADE is never used, so a dependent view or foreign key causes an
//! error.

use super::{Client, ServerError};

/// Each table, with the version table of its schema and its columns. Referencing tables come first.
const TABLES: [(&str, &str, &str); 5] = [
    (
        "distributed_locks",
        "unanimity_schema",
        "lock_id,resource_id,lock_type,holder_id,coordination_id,acquired_at,expires_at,\
         renewed_at,metadata",
    ),
    (
        "lock_wait_queue",
        "unanimity_schema",
        "wait_id,resource_id,lock_type,requester_id,coordination_id,requested_at,timeout_at,\
         position_in_queue,metadata",
    ),
    (
        "coordination_operations",
        "unanimity_journal_schema",
        "operation_id,coordination_id,store_name,operation_type,operation_data,sequence_number,\
         state,retry_count,max_retries,error_message,created_at,executed_at,completed_at",
    ),
    (
        "consensus_log",
        "unanimity_journal_schema",
        "log_index,term_number,coordination_id,decision_type,decision_data,evidence,proposed_by,\
         proposed_at,committed_at,applied_at",
    ),
    (
        "coordination_transactions",
        "unanimity_journal_schema",
        "coordination_id,coordination_type,participating_stores,operations,state,timeout_seconds,\
         consistency_level,metadata,created_at,updated_at,completed_at,error_message",
    ),
];

/// The indexes that the original DDL creates.
const INDEXES: &str = "idx_coordination_transactions_state,\
    idx_coordination_transactions_created_at,idx_coordination_operations_coordination_id,\
    idx_coordination_operations_state,idx_distributed_locks_resource_id,\
    idx_distributed_locks_expires_at,idx_lock_wait_queue_resource_id,\
    idx_lock_wait_queue_timeout_at,idx_consensus_log_coordination_id";

const HAS_SHAPE: &str = "SELECT EXISTS (SELECT FROM pg_class c \
     WHERE c.oid = to_regclass($1::text) AND c.relkind = 'r' AND c.relacl IS NULL \
     AND NOT c.relrowsecurity \
     AND c.relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = current_schema()) \
     AND NOT EXISTS (SELECT FROM pg_trigger t WHERE t.tgrelid = c.oid AND NOT t.tgisinternal) \
     AND NOT EXISTS (SELECT FROM pg_index x JOIN pg_class i ON i.oid = x.indexrelid \
         WHERE x.indrelid = c.oid AND NOT x.indisprimary \
         AND i.relname::text <> ALL (string_to_array($3::text, ','))) \
     AND $2::text = (SELECT string_agg(a.attname::text, ',' ORDER BY a.attnum) \
         FROM pg_attribute a WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped))";

/// Whether `name` is one of the five tables in its original form, and can be dropped without losing
/// anything.
pub(super) async fn is_unused(client: &Client, name: &str) -> Result<bool, ServerError> {
    let Some((table, _, columns)) = TABLES.into_iter().find(|(table, ..)| *table == name) else {
        return Ok(false);
    };
    if !client.rows(HAS_SHAPE, &[&table, &columns, &INDEXES]).await?.iter().any(|row| row.get(0)) {
        return Ok(false);
    }
    let is_empty = format!("SELECT NOT EXISTS (SELECT FROM {table})");
    client.is_true(&is_empty).await
}

/// Drops a schema's unused original tables, in the transaction that creates that schema.
pub(super) async fn drop_unused(client: &Client, version_table: &str) -> Result<(), ServerError> {
    for (table, schema, _) in TABLES {
        if schema != version_table || !is_unused(client, table).await? {
            continue;
        }
        // Check again under the lock, because a row may have been inserted before it was granted.
        client.batch_execute(&format!("LOCK TABLE {table}")).await?;
        if is_unused(client, table).await? {
            client.batch_execute(&format!("DROP TABLE {table}")).await?;
            tracing::info!(table, "replacing an empty table that was created with an older schema");
        }
    }
    Ok(())
}
