//! The server settings that unanimity's own statements rely on, regardless of the defaults.
//!
//! A dedicated session gets them once. Behind a pooler in transaction mode, each transaction sets
//! them locally. Invariant: both forms are built from one list.

use std::time::Duration;

use tokio_postgres::Client;

use super::connection::{ConnectionOptions, ServerError, SynchronousCommit};
use super::search_path::SearchPath;
use super::server::query_row;

const FACTS: &str = "SELECT pg_backend_pid(), pg_is_in_recovery(), \
     current_setting('server_version_num'), \
     (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint, \
     bool_or(name = 'default_toast_compression' AND 'lz4' = ANY (enumvals)), \
     max(reset_val) FILTER (WHERE name = 'synchronous_commit'), \
     max(setting) FILTER (WHERE name = 'search_path' AND setting <> reset_val) FROM pg_settings";

/// Explains why no second set of tables is created beside those that the session's path finds.
pub fn describe_inherited_path(table: &str, path: &str) -> String {
    format!(
        "the table {table} exists in the search_path {path}, which a pooler or another client has \
         set, but not in the role's own; to use it, run `ALTER ROLE ... SET search_path = {path}` \
         and restart the pooler, and otherwise reset the pooler's sessions"
    )
}

/// A query that compares the current `search_path` with the SQL expression `path`, which applies
/// for the rest of the transaction. It returns no row unless `path` finds tables that the current
/// one does not. The columns are one of these tables, whether `table` is among them, and whether
/// the current path was set for the role or in the address.
pub fn hidden_tables_sql(path: &str, table: &str) -> String {
    // `set_config` runs after the aggregates, and CASE delays the second look until then.
    format!(
        "WITH own AS ( \
            SELECT array_agg(c.oid) AS tables, \
                bool_or(s.source IN ('user', 'database user', 'client')) AS is_chosen, \
                set_config('search_path', {path}, true) AS path \
            FROM pg_class c, pg_settings s \
            WHERE s.name = 'search_path' AND pg_table_is_visible(c.oid)) \
         SELECT min(c.relnamespace::regnamespace::text || '.' || quote_ident(c.relname)), \
            bool_or(c.relname = '{table}'), bool_or(own.is_chosen) \
         FROM own, pg_class c WHERE c.relkind IN ('r', 'p', 'v', 'm', 'f') \
            AND CASE WHEN own.path IS NOT NULL THEN pg_table_is_visible(c.oid) END \
            AND c.oid NOT IN (SELECT unnest(tables) FROM own) HAVING count(*) > 0"
    )
}

/// Explains that the session's path, which is ignored, finds another table than the role's own.
pub fn describe_hidden_table(table: &str, path: &str) -> String {
    format!(
        "a pooler or another client has set the search_path {path}, which unanimity ignores, and \
         which finds the table {table} in a different place than the role's own path; run \
         `ALTER ROLE ... SET search_path = ...` with the path that this service should use, and \
         restart the pooler"
    )
}

/// A disabled plan type inflates the estimated cost, which would otherwise start parallel workers.
const FORCE_INDEXES: [(&str, &str); 6] = [
    ("plan_cache_mode", "force_generic_plan"),
    ("enable_seqscan", "off"),
    ("enable_hashjoin", "off"),
    ("enable_mergejoin", "off"),
    ("enable_bitmapscan", "off"),
    ("max_parallel_workers_per_gather", "0"),
];

/// Makes the server close the session of a machine that has vanished after 25 seconds, instead of
/// two hours. The last one applies while the server has sent data that is not acknowledged.
const KEEPALIVES: [Setting<'static>; 4] = [
    ("tcp_keepalives_idle", Some("10")),
    ("tcp_keepalives_interval", Some("5")),
    ("tcp_keepalives_count", Some("3")),
    ("tcp_user_timeout", Some("25000")),
];

/// How long a statement on a shared connection waits for a lock. Heartbeats wait behind it.
const SHARED_LOCK_TIMEOUT: &str = "500ms";

/// The SQLSTATE with which [`Facts::for_transaction`] fails on another server: division by zero.
pub(super) const OTHER_SERVER: &str = "22012";

/// What a new connection learns about its server.
pub(super) struct Facts {
    /// The id of the backend that has responded.
    pub(super) process: String,
    version: u32,
    started_at: i64,
    has_lz4: bool,
    /// The default of `synchronous_commit`, if it waits at least as long as `on` for the disk.
    durable_commit: &'static str,
    /// The `search_path` that the session already had, unless it was the default.
    pub(super) inherited_path: Option<String>,
    /// The address's path, if a pooler keeps it from being the default.
    pub(super) named_path: Option<SearchPath>,
}

impl Facts {
    /// Reads the facts, and rejects a standby.
    pub(super) async fn read(client: &Client) -> Result<Self, ServerError> {
        let row = query_row(client, FACTS).await?;
        let column = |index: usize| row.get(index).map_or("", String::as_str);
        if column(1) == "t" {
            // This is retryable: after a failover, the standby may be promoted or another server
            // may be found.
            return Err(ServerError::explained(
                "the server is a read-only standby; use the primary, or list all servers of the \
                 group: postgresql://user:password@one:5432,two:5432/database",
            ));
        }
        let remote = ["remote_write", "remote_apply"].into_iter().find(|it| *it == column(5));
        Ok(Self {
            process: column(0).to_owned(),
            version: column(2).parse().unwrap_or_default(),
            started_at: column(3).parse().unwrap_or_default(),
            has_lz4: column(4) == "t",
            durable_commit: remote.unwrap_or("on"),
            inherited_path: Some(column(6).to_owned()).filter(|path| !path.is_empty()),
            named_path: None,
        })
    }

    /// Notes that the connection leads to a pooler, and the path that its address names.
    pub(super) fn behind_pooler(&mut self, path: Option<SearchPath>) {
        // Whatever the session had, the address has chosen.
        self.inherited_path.take_if(|_| path.is_some());
        self.named_path = path;
    }

    /// The statement that configures a dedicated session.
    pub(super) fn for_session(&self, options: &ConnectionOptions, is_shared: bool) -> String {
        let mut settings = self.list(options, is_shared);
        // Each statement sees everything committed before it started.
        settings.push(("default_transaction_isolation", Some("read committed")));
        settings.push(("default_transaction_read_only", Some("off")));
        settings.push(("statement_timeout", Some("0")));
        settings.extend(KEEPALIVES);
        if self.version >= 140_000 {
            settings.push(("idle_session_timeout", Some("0")));
        }
        self.select(&settings, false)
    }

    /// The statement that configures one transaction, whose statements may each run for `limit`.
    ///
    /// A pooler's clients stay connected during a restart or a failover, after which callers must
    /// repeat their set-up. So the statement fails unless the server is still the same.
    pub(super) fn for_transaction(
        &self,
        options: &ConnectionOptions,
        is_shared: bool,
        limit: Option<Duration>,
    ) -> String {
        let limit = limit.unwrap_or_default().as_millis().to_string();
        let mut settings: Vec<Setting<'_>> = self.list(options, is_shared);
        settings.push(("statement_timeout", Some(&limit)));
        format!(
            "{}, 1 / ((extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint \
             = {})::int",
            self.select(&settings, true),
            self.started_at
        )
    }

    fn list(&self, options: &ConnectionOptions, is_shared: bool) -> Vec<Setting<'static>> {
        let commit = match options.synchronous_commit {
            SynchronousCommit::On => "on",
            SynchronousCommit::AtLeastLocalDisk => self.durable_commit,
            SynchronousCommit::Off => "off",
        };
        let mut settings = vec![
            // It chooses the schema, and a pooler passes it on from its other clients.
            ("role", None),
            ("jit", Some("off")),
            ("lock_timeout", Some(if is_shared { SHARED_LOCK_TIMEOUT } else { "0" })),
            ("idle_in_transaction_session_timeout", Some("0")),
            ("synchronous_commit", Some(commit)),
        ];
        if self.version >= 170_000 {
            settings.push(("transaction_timeout", Some("0")));
        }
        if self.has_lz4 {
            // It is several times faster than the default, and every release can read its values.
            settings.push(("default_toast_compression", Some("lz4")));
        }
        let forced = |value| options.forces_indexes.then_some(value);
        settings.extend(FORCE_INDEXES.map(|(name, value)| (name, forced(value))));
        settings
    }

    /// The statement that applies the settings and the `search_path`.
    fn select(&self, settings: &[Setting<'_>], is_local: bool) -> String {
        let path = self.named_path.as_ref().map(SearchPath::list);
        let path = path.map(|list| list.replace('\\', "\\\\").replace('\'', "''"));
        let call = |(name, value): &Setting<'_>| match value {
            Some(value) => format!("set_config('{name}', E'{value}', {is_local})"),
            None => format!("set_config('{name}', NULL, {is_local})"),
        };
        let mut calls: Vec<_> = settings.iter().map(call).collect();
        calls.push(call(&("search_path", path.as_deref())));
        format!("SELECT {}", calls.join(", "))
    }
}

/// A name, and its value or `None` for the default.
type Setting<'a> = (&'static str, Option<&'a str>);
