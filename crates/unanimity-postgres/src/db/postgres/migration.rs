//! Migrates PostgreSQL tables to the latest schema version.
//!
//! The tables live in the first schema of the role's search path. Invariants: a step and its
//! version number are written in one transaction; if several processes start concurrently, one
//! applies a step and the others find it done; a newer schema is never modified.
//!
//! An [`Addition`] alters tables that other sessions may be using. Such a change waits for every
//! transaction that reads the table, and blocks all later ones. Each attempt therefore gives up
//! after [`LOCK_WAIT`].

use std::time::{Duration, Instant};

use tokio_postgres::error::SqlState;

use super::{
    Client, Connection, ConnectionOptions, DEFAULT_PATH, Server, ServerError, SynchronousCommit,
    describe_hidden_table, describe_inherited_path, design_tables, hidden_tables_sql,
    schema_of_sql,
};
use crate::db::DbError;

/// A set of tables that are versioned together.
#[derive(Debug)]
pub struct Schema {
    /// The single-row table that holds the version.
    pub version_table: &'static str,
    /// The n-th step creates version n.
    pub steps: &'static [&'static str],
    /// The highest version that this release accepts, because its tables are compatible.
    accepted: usize,
    /// The additions to the latest version.
    pub additions: &'static [Addition],
}

impl Schema {
    /// The changes that bring any existing state up to the latest version. The schema's owner
    /// applies them if services lack the privileges to do so.
    pub fn changes(&self) -> Vec<Change> {
        let (table, version) = (self.version_table, self.steps.len());
        let sql = format!(
            "CREATE TABLE {table} (version integer PRIMARY KEY);\n\
             INSERT INTO {table} VALUES ({version});\n\n{}",
            self.steps.join("\n")
        );
        let create =
            Change { table, is_applied: format!("to_regclass('{table}') IS NOT NULL"), sql };
        let additions = self.additions.iter().map(|addition| Change {
            table: addition.table,
            is_applied: addition.is_applied.to_owned(),
            sql: addition.sql.to_owned(),
        });
        std::iter::once(create).chain(additions).collect()
    }
}

/// A schema change, which can be applied or printed for the tables' owner.
#[derive(Clone, Debug)]
pub struct Change {
    /// The table that it creates or alters.
    pub table: &'static str,
    /// An SQL condition that is true once the change has been applied.
    pub is_applied: String,
    /// The statements.
    pub sql: String,
}

impl Change {
    /// An SQL transaction that applies the change if it is needed. A short lock timeout keeps it
    /// from blocking other sessions.
    pub fn text(&self) -> String {
        let Self { table, is_applied, sql } = self;
        let wait = LOCK_WAIT.as_millis();
        format!(
            "-- {table}\nBEGIN;\nSET LOCAL lock_timeout = {wait};\n\
             DO $unanimity$ BEGIN IF NOT ({is_applied}) THEN EXECUTE $ddl$\n{sql}\n$ddl$; \
             END IF; END $unanimity$;\nCOMMIT;\n"
        )
    }
}

/// Applies these changes to the database of `server`. Retries for up to `patience` while the tables
/// are in use, without blocking other sessions. Returns whether each change was needed.
pub async fn make(
    server: &Server,
    changes: &[Change],
    patience: Duration,
) -> Result<Vec<bool>, DbError> {
    let label = &server.label;
    let options = ConnectionOptions {
        answer_timeout: Duration::from_secs(30),
        synchronous_commit: SynchronousCommit::AtLeastLocalDisk,
        forces_indexes: false,
    };
    let connection = Connection::<ServerError>::open(server, &options).await;
    let connection = connection.map_err(|error| open_error(label, &error.to_string()))?;
    let deadline = Instant::now() + patience;
    let mut made = Vec::with_capacity(changes.len());
    for change in changes {
        made.push(apply_one(&connection.client, label, change, deadline).await?);
    }
    Ok(made)
}

async fn apply_one(
    client: &Client,
    label: &str,
    change: &Change,
    deadline: Instant,
) -> Result<bool, DbError> {
    let failed = |error: ServerError| server_error(label, error);
    let there = format!("SELECT {}", change.is_applied);
    if client.is_true(&there).await.map_err(failed)? {
        return Ok(false);
    }
    loop {
        let Err(error) = client.batch_execute(&change.text()).await else { return Ok(true) };
        client.end("ROLLBACK", None).await.map_err(failed)?;
        wait_to_retry(client, label, change.table, error, deadline).await?;
    }
}

/// Waits for the next attempt at a change that has failed, or explains why there is none.
async fn wait_to_retry(
    client: &Client,
    label: &str,
    table: &str,
    error: ServerError,
    deadline: Instant,
) -> Result<(), DbError> {
    let is_gate = error.code == OLDER_PROCESS;
    let reason = if !is_gate && !is_lock_conflict(&error) {
        let owner = owner_of(client, table).await;
        format!(
            "cannot alter its table {table}{owner}: {}; run `unanimity migrate` as the owner, or \
             have the owner run the output of `unanimity migrate --print-sql`",
            error.message
        )
    } else if Instant::now() < deadline {
        tokio::time::sleep(LOCK_WAIT).await;
        return Ok(());
    } else if is_gate {
        return Err(DbError::OlderProcess { path: label.to_owned(), reason: error.message });
    } else {
        format!(
            "its table {table} is in use by a long-running transaction; end that transaction or \
             try again later (`unanimity doctor --before-upgrade` shows the transaction), or run \
             the output of `unanimity migrate --print-sql` then"
        )
    };
    Err(server_error(label, ServerError { message: reason, ..error }))
}

/// Whether the error is a lock conflict, so that a retry may succeed.
fn is_lock_conflict(error: &ServerError) -> bool {
    let codes = [SqlState::LOCK_NOT_AVAILABLE, SqlState::T_R_DEADLOCK_DETECTED];
    codes.iter().any(|code| code.code() == error.code)
}

/// A message fragment that names a table's owner. Empty if the owner cannot be determined.
async fn owner_of(client: &Client, table: &str) -> String {
    let text = format!(
        "SELECT pg_get_userbyid(relowner)::text FROM pg_class WHERE oid = to_regclass('{table}')"
    );
    let owner = client.rows(&text, &[]).await.unwrap_or_default().pop();
    owner.map_or_else(String::new, |row| format!(" (its owner is '{}')", row.get::<_, &str>(0)))
}

/// How long a change to live tables waits for a lock. This is short, because all other sessions
/// queue behind it.
const LOCK_WAIT: Duration = Duration::from_millis(300);
/// How long a service retries a change that it needs. A killed process can seem alive for 10 s.
const PATIENCE: Duration = Duration::from_secs(11);
/// The SQLSTATE with which [`GENERATION`] refuses a journal that an older release is using.
const OLDER_PROCESS: &str = "UJ003";

/// A change to existing tables.
#[derive(Debug)]
pub struct Addition {
    /// One of the tables that it alters.
    table: &'static str,
    /// An SQL condition that is true once the addition has been applied.
    is_applied: &'static str,
    sql: &'static str,
}

/// The lock tables.
pub static LOCKS: Schema = Schema {
    version_table: "unanimity_schema",
    steps: &[concat!(
        include_str!("../migrations/postgres/0001_locks.sql"),
        include_str!("../migrations/postgres/added_functions.sql"),
        include_str!("../migrations/postgres/added_kept_locks.sql")
    )],
    accepted: 1,
    additions: &[LOCK_FUNCTIONS],
};

/// The current lock functions. Older releases that share the tables use them too.
const LOCK_FUNCTIONS: Addition = Addition {
    table: "distributed_locks",
    // The number is the revision of `added_functions.sql`.
    is_applied: "EXISTS (SELECT FROM pg_proc \
         WHERE oid = to_regprocedure('unanimity_lock_revision()') \
         AND substring(prosrc FROM '[0-9]+')::int >= 11)",
    sql: concat!(
        include_str!("../migrations/postgres/added_functions.sql"),
        include_str!("../migrations/postgres/added_kept_locks.sql")
    ),
};

/// The event bus tables.
pub static BUS: Schema = Schema {
    version_table: "unanimity_bus_schema",
    steps: &[concat!(
        include_str!("../migrations/postgres_bus/0001_bus.sql"),
        include_str!("../migrations/postgres_bus/added_late_groups.sql")
    )],
    // Version 2 is version 1 plus the addition, under different names.
    accepted: 2,
    additions: &[LATE_GROUPS],
};

/// Delivers the retained events to a new group.
const LATE_GROUPS: Addition = Addition {
    table: "bus_lines",
    is_applied: "num_nonnulls(\
         to_regprocedure('unanimity_bus_subscribe(text, bigint, text, bigint, bigint)'), \
         to_regprocedure('unanimity_bus_join(text, bigint, text, bigint, bigint)')) > 0",
    sql: include_str!("../migrations/postgres_bus/added_late_groups.sql"),
};

/// The journal tables, which are in the same schema as the lock tables.
pub static JOURNAL: Schema = Schema {
    version_table: "unanimity_journal_schema",
    steps: &[include_str!("../migrations/postgres_journal/0001_journal.sql")],
    accepted: JOURNAL_VERSION as usize,
    additions: &[GENERATION, EVENTS, RUNS],
};

/// The journal's version in this generation.
pub const JOURNAL_VERSION: u32 = 3;

/// Closes the journal to earlier generations. It fails while one of their processes is alive.
const GENERATION: Addition = Addition {
    table: "journal_instances",
    is_applied: "(SELECT version >= 3 FROM unanimity_journal_schema)",
    sql: include_str!("../migrations/postgres_journal/0003_generation.sql"),
};

/// Tables and a function for event streams.
const EVENTS: Addition = Addition {
    table: "coordination_events",
    is_applied: "to_regclass('coordination_events') IS NOT NULL",
    sql: include_str!("../migrations/postgres_journal/added_events.sql"),
};

/// Creates the event tables if they are missing. Returns whether they exist and this role can read
/// them.
pub async fn create_event_tables(client: &Client, label: &str) -> Result<bool, DbError> {
    add_or_warn(client, label, &EVENTS, "event sourcing is unavailable").await?;
    let sql = "SELECT coalesce(has_table_privilege(to_regclass('coordination_events'), 'SELECT'), \
               false)";
    let failed = |error: ServerError| server_error(label, error);
    client.is_true(sql).await.map_err(failed)
}

/// The tables of workflow runs.
const RUNS: Addition = Addition {
    table: "workflow_runs",
    is_applied: "to_regclass('workflow_runs') IS NOT NULL",
    sql: include_str!("../migrations/postgres_journal/added_runs.sql"),
};

/// Returns whether the tables of workflow runs exist and may be used. With `may_create`, creates
/// them if they are missing.
pub async fn create_run_tables(
    client: &Client,
    label: &str,
    may_create: bool,
) -> Result<bool, DbError> {
    if may_create {
        add_or_warn(client, label, &RUNS, "workflows are unavailable").await?;
    }
    // An application may have a table with one of these names.
    let sql = "SELECT count(*) = 3 FROM pg_index i JOIN pg_class t ON t.oid = i.indrelid \
               JOIN pg_attribute a ON a.attrelid = t.oid AND a.attnum = 1 \
               WHERE i.indisprimary AND a.attname = 'run_id' \
               AND has_table_privilege(t.oid, 'INSERT') \
               AND t.oid IN (to_regclass('workflow_runs'), to_regclass('workflow_records'), \
               to_regclass('workflow_labels'))";
    let failed = |error: ServerError| server_error(label, error);
    client.is_true(sql).await.map_err(failed)
}

/// Finds existing tables whose names collide with the journal's tables.
const CONFLICTING_TABLES: &str = "SELECT name FROM unnest(ARRAY['coordination_transactions', \
     'coordination_operations', 'coordination_records', 'consensus_log', 'journal_meta', \
     'journal_instances', 'coordination_events', 'coordination_event_counter', \
     'coordination_event_snapshots', 'coordination_projections']) AS name \
     WHERE to_regclass(name) IS NOT NULL \
     UNION ALL SELECT name FROM unnest(ARRAY['distributed_locks', 'lock_wait_queue']) AS name \
     WHERE to_regclass(name) IS NOT NULL AND to_regclass('unanimity_schema') IS NULL";

/// Selects the database's encoding if it cannot represent all of Unicode. A database that already
/// has unanimity's tables is exempt, and keeps working with the characters that it supports.
const NARROW_ENCODING: &str = "SELECT pg_encoding_to_char(encoding) FROM pg_database \
     WHERE datname = current_database() \
     AND pg_encoding_to_char(encoding) NOT IN ('UTF8', 'SQL_ASCII') \
     AND num_nonnulls(to_regclass('unanimity_schema'), to_regclass('unanimity_bus_schema'), \
     to_regclass('unanimity_journal_schema')) = 0";

/// The journal's version, or `None` if its tables do not exist.
pub async fn journal_version(client: &Client, label: &str) -> Result<Option<usize>, DbError> {
    check(client, label, &JOURNAL).await
}

/// Migrates the journal and lock tables, like [`migrate_schema`]. Rejects a schema that has
/// conflicting tables from another program.
pub async fn migrate_journal(client: &Client, label: &str) -> Result<(), DbError> {
    if check(client, label, &JOURNAL).await?.is_none() {
        let failed = |error: ServerError| server_error(label, error);
        // Keep other processes from creating or replacing tables while they are examined.
        let locked = lock_schemas(client, &[&LOCKS, &JOURNAL]).await.map_err(failed)?;
        let rows = locked.rows(CONFLICTING_TABLES, &[]).await.map_err(failed)?;
        let mut foreign = None;
        for name in rows.iter().map(|row| row.get::<_, &str>(0)) {
            // A table that cannot be read is assumed to belong to another program.
            if !design_tables::is_unused(&locked, name).await.unwrap_or(false) {
                foreign = foreign.or(Some(name));
            }
        }
        locked.end("ROLLBACK", None).await.map_err(failed)?;
        // Another process may have created the journal's tables between the two queries.
        if let Some(name) = foreign
            && check(client, label, &JOURNAL).await?.is_none()
        {
            let reason = format!(
                "its schema has a table '{name}' that unanimity did not create; rename or drop \
                 the table, use another database, or select another schema with \
                 `options=-csearch_path%3D...` in the dsn"
            );
            return Err(DbError::Foreign { path: label.to_owned(), reason });
        }
        migrate(client, label).await?;
    }
    migrate_schema(client, label, &JOURNAL).await?;
    require(client, label, &GENERATION).await
}

/// Applies an addition. Fails if this role may not alter its tables, or if they stay locked.
async fn require(client: &Client, label: &str, addition: &Addition) -> Result<(), DbError> {
    let failed = |error: ServerError| server_error(label, error);
    let deadline = Instant::now() + PATIENCE;
    let mut failure = None;
    // A transaction that has waited for another process may not see the objects that it created.
    while !is_applied(client, addition).await.map_err(failed)? {
        if let Some(error) = failure {
            wait_to_retry(client, label, addition.table, error, deadline).await?;
        }
        let client = &client.separate();
        let Err(error) = add_in_transaction(client, addition).await else { break };
        client.end("ROLLBACK", None).await.map_err(failed)?;
        failure = Some(error);
    }
    Ok(())
}

/// Like [`require`], for tables that only some services need.
async fn add_or_warn(
    client: &Client,
    label: &str,
    addition: &Addition,
    consequence: &str,
) -> Result<(), DbError> {
    match require(client, label, addition).await {
        Err(error) if !error.is_disconnect() && !client.is_closed() => {
            tracing::warn!(server = label, table = addition.table, "{consequence}: {error}");
            Ok(())
        }
        added => added,
    }
}

async fn is_applied(client: &Client, addition: &Addition) -> Result<bool, ServerError> {
    client.is_true(&format!("SELECT {}", addition.is_applied)).await
}

/// A process that freezes in a migration must not keep the others from starting.
const IDLE_LIMIT: &str = "SET LOCAL idle_in_transaction_session_timeout = '30s'";

async fn add_in_transaction(client: &Client, addition: &Addition) -> Result<(), ServerError> {
    let (wait, table) = (LOCK_WAIT.as_millis(), addition.table);
    let begin = format!(
        "{IDLE_LIMIT}; SET LOCAL lock_timeout = {wait}; \
         SELECT pg_advisory_xact_lock(hashtextextended('unanimity addition {table}', 0))"
    );
    client.begin(client.modes, &begin, None).await?;
    // Another process may have applied it first.
    if !is_applied(client, addition).await? {
        client.batch_execute(addition.sql).await?;
    }
    client.end("COMMIT", None).await
}

/// Migrates the lock tables, like [`migrate_schema`].
pub async fn migrate(client: &Client, label: &str) -> Result<(), DbError> {
    migrate_schema(client, label, &LOCKS).await?;
    require(client, label, &LOCK_FUNCTIONS).await
}

/// Migrates the tables of the event bus, like [`migrate_schema`].
pub async fn migrate_bus(client: &Client, label: &str) -> Result<(), DbError> {
    migrate_schema(client, label, &BUS).await?;
    require(client, label, &LATE_GROUPS).await
}

/// Applies the missing steps. `label` names the database in errors. The client must have no open
/// transaction, and must not be used after an error.
pub async fn migrate_schema(client: &Client, label: &str, schema: &Schema) -> Result<(), DbError> {
    let (table, known) = (schema.version_table, schema.steps.len());
    if check(client, label, schema).await?.is_some_and(|found| found >= known) {
        check_second_set(client, label, table).await?;
        return check_later_schema(client, label, table).await;
    }
    let failed = |error: ServerError| server_error(label, error);
    let client = &lock_schemas(client, &[schema]).await.map_err(failed)?;
    // Check again under the lock, because another process may have migrated first.
    let found = check(client, label, schema).await?;
    if found.is_none() {
        check_encoding(client, label).await?;
        check_inherited_path(client, label, table).await?;
        if let Some(reason) = earlier_table(client, JOURNAL.version_table).await.map_err(failed)? {
            return Err(open_error(label, &reason));
        }
        if let Some(reason) = earlier_table(client, table).await.map_err(failed)? {
            tracing::warn!(server = label, "{reason}");
        }
        let dropped = design_tables::drop_unused(client, table).await;
        dropped.map_err(|error| server_error(label, error))?;
        // A publication rejects the update of a table without a key.
        let create = format!(
            "CREATE TABLE {table} (version integer PRIMARY KEY); INSERT INTO {table} VALUES (0)"
        );
        run(client, label, &create).await?;
    }
    for step in schema.steps.iter().skip(found.unwrap_or(0)) {
        run(client, label, step).await?;
    }
    let version = format!("UPDATE {table} SET version = greatest(version, {known})");
    run(client, label, &version).await?;
    client.end("COMMIT", None).await.map_err(failed)
}

/// Begins a transaction that keeps other processes from migrating these schemas.
async fn lock_schemas(client: &Client, schemas: &[&Schema]) -> Result<Client, ServerError> {
    let lock = |schema: &&Schema| {
        format!("pg_advisory_xact_lock(hashtextextended('{}', 0))", schema.version_table)
    };
    let locks = schemas.iter().map(lock).collect::<Vec<_>>().join(", ");
    // The backend refreshes its cache of the catalog only when it locks a table. Otherwise it would
    // miss the tables that the previous holder has created.
    let sql = format!(
        "{IDLE_LIMIT}; SET LOCAL lock_timeout = 0; SELECT {locks}; SELECT FROM pg_class LIMIT 0"
    );
    let locked = client.separate();
    locked.begin(locked.modes, &sql, None).await?;
    Ok(locked)
}

/// Tables in a later schema of the search path may belong to another application. Only lock tables
/// can be shared with it without harm.
async fn check_later_schema(client: &Client, label: &str, table: &str) -> Result<(), DbError> {
    let sql = format!(
        "SELECT relnamespace::regnamespace::text, current_schema()::text FROM pg_class \
         WHERE oid = to_regclass('{table}') \
         AND relnamespace <> (SELECT oid FROM pg_namespace WHERE nspname = current_schema())"
    );
    let found = client.rows(&sql, &[]).await;
    for row in found.map_err(|error| server_error(label, error))? {
        let used: &str = row.get(0);
        let first: &str = row.get(1);
        let reason = format!(
            "the table {table} is in the schema {used}, although the search_path starts with \
             {first}; if it belongs to another application, set search_path to {first} alone, and \
             otherwise to {used}"
        );
        if table != LOCKS.version_table {
            return Err(open_error(label, &reason));
        }
        tracing::warn!(server = label, "{reason}");
    }
    Ok(())
}

/// Describes a table that the address's path lacks, if the role's path has it. The client must be
/// in a transaction.
async fn earlier_table(client: &Client, table: &str) -> Result<Option<String>, ServerError> {
    let Some(path) = &client.link.facts.named_path else { return Ok(None) };
    if !client.rows(&schema_of_sql(table), &[]).await?.is_empty() {
        return Ok(None);
    }
    client.batch_execute(DEFAULT_PATH).await?;
    let found = client.rows(&schema_of_sql(table), &[]).await?.pop();
    client.batch_execute(&path.set_local()).await?;
    Ok(found.map(|row| path.describe_earlier_table(table, row.get(0))))
}

/// Rejects new tables if a pooler's own `search_path` has chosen the schema of earlier ones. The
/// client must be in a transaction.
async fn check_inherited_path(client: &Client, label: &str, table: &str) -> Result<(), DbError> {
    let Some(path) = &client.link.facts.inherited_path else { return Ok(()) };
    let failed = |error: ServerError| server_error(label, error);
    client.rows("SELECT set_config('search_path', $1, true)", &[path]).await.map_err(failed)?;
    let there = format!("SELECT to_regclass('{table}') IS NOT NULL");
    if client.is_true(&there).await.map_err(failed)? {
        return Err(open_error(label, &describe_inherited_path(table, path)));
    }
    client.batch_execute(DEFAULT_PATH).await.map_err(failed)
}

/// Reports a second set of tables in the session's ignored `search_path`, because earlier releases
/// may have used that one. A journal is rejected unless the role or the address has chosen a path.
/// The locks and the bus only warn, because they also come here when they reconnect.
async fn check_second_set(client: &Client, label: &str, table: &str) -> Result<(), DbError> {
    let Some(path) = &client.link.facts.inherited_path else { return Ok(()) };
    let sql = hidden_tables_sql("$1", table);
    let found = client.rows(&sql, &[path]).await;
    let rows = found.map_err(|error| server_error(label, error))?;
    let Some(row) = rows.first().filter(|row| row.get::<_, bool>(1)) else { return Ok(()) };
    let (reason, is_chosen) = (describe_hidden_table(table, path), row.get::<_, bool>(2));
    if table == JOURNAL.version_table && !is_chosen {
        return Err(open_error(label, &reason));
    }
    tracing::warn!(server = label, "{reason}");
    Ok(())
}

/// Rejects a new database whose encoding cannot represent all of Unicode. A single unsupported name
/// would fail everything else written in the same statement.
async fn check_encoding(client: &Client, label: &str) -> Result<(), DbError> {
    let failed = |error: ServerError| server_error(label, error);
    let Some(row) = client.rows(NARROW_ENCODING, &[]).await.map_err(failed)?.pop() else {
        return Ok(());
    };
    let reason = format!(
        "its encoding {} cannot represent all characters that names and values may contain; \
         create a database with `CREATE DATABASE ... ENCODING 'UTF8' TEMPLATE template0`",
        row.get::<_, &str>(0)
    );
    Err(open_error(label, &reason))
}

/// The schema version, or `None` if the tables do not exist.
async fn check(client: &Client, label: &str, schema: &Schema) -> Result<Option<usize>, DbError> {
    let failed = |error: ServerError| server_error(label, error);
    let table = schema.version_table;
    let there = format!("SELECT to_regclass('{table}') IS NOT NULL");
    if !client.is_true(&there).await.map_err(failed)? {
        return Ok(None);
    }
    let version = format!("SELECT version FROM {table}");
    let rows = client.rows(&version, &[]).await.map_err(failed)?;
    let [row] = &rows[..] else {
        let reason = format!("its table {table} must have one row, got {}", rows.len());
        return Err(open_error(label, &reason));
    };
    let found = u32::try_from(row.get::<_, i32>(0)).unwrap_or(u32::MAX);
    if found as usize > schema.accepted {
        let (path, known) = (label.to_owned(), u32::try_from(schema.accepted).unwrap_or(0));
        return Err(DbError::NewerSchema { path, found, known });
    }
    Ok(Some(found as usize))
}

async fn run(client: &Client, label: &str, text: &str) -> Result<(), DbError> {
    client.batch_execute(text).await.map_err(|error| {
        let reason = format!(
            "cannot create its tables: {}; grant CREATE on the first schema of the search_path \
             to the dsn's user, or use an empty schema",
            error.message
        );
        server_error(label, ServerError { message: reason, ..error })
    })
}

fn server_error(label: &str, error: ServerError) -> DbError {
    DbError::Server { path: label.to_owned(), reason: error.message, sqlstate: error.code }
}

fn open_error(label: &str, reason: &str) -> DbError {
    DbError::Open { path: label.to_owned(), reason: reason.to_owned() }
}
