//! Statements that write to the server's log, and change nothing.

/// Runs `insert`, and rolls it back. A server can still respond to queries when its disk is full or
/// it is read-only.
pub fn test_write_sql(insert: &str) -> String {
    discarded("true", insert)
}

/// Makes the commit of its transaction confirm every row that is visible.
///
/// A commit that was waiting for a synchronous standby becomes visible when its session or the
/// server is terminated, although a failover would lose it. The standby receives the log in order,
/// so any later confirmed write proves that it has the row.
pub fn confirm_visible_sql(insert: &str) -> String {
    discarded("current_setting('synchronous_standby_names') <> ''", insert)
}

fn discarded(condition: &str, insert: &str) -> String {
    format!(
        "DO $$ BEGIN IF {condition} THEN {insert}; RAISE EXCEPTION USING ERRCODE = 'UJ002'; \
         END IF; EXCEPTION WHEN SQLSTATE 'UJ002' THEN NULL; END $$"
    )
}
