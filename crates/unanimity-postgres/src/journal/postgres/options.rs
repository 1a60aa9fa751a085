//! Options of a PostgreSQL journal, with the reason for each default.
//!
//! They are derived from the engine's configuration.

use std::time::Duration;

use crate::journal::{ConnectionPool, JournalOptions};

/// Settings of one journal.
#[derive(Clone, Debug)]
pub struct PostgresJournalOptions {
    /// The maximum number of records per commit. Default 1024, which keeps a commit under about 20
    /// ms.
    pub batch_size_max: usize,
    /// The connection pool limits.
    pub pool: ConnectionPool,
    /// How long a record that no caller is waiting for may be held back for batching. Default 5 ms.
    pub lazy_wait_max: Duration,
    /// How long begins and requests wait for an unreachable server. Default 10 s, which is enough
    /// for a restart or a failover.
    pub patience: Duration,
    /// The maximum back-off between retries while the server is unreachable. Default 1 s.
    pub retry_wait_max: Duration,
    /// The heartbeat interval. Default 1 s.
    pub heartbeat: Duration,
    /// How long an instance that has lost its lock still counts as alive after its last heartbeat,
    /// since it may be reconnecting. Default 3 s.
    pub grace: Duration,
    /// How long an instance that holds its lock counts as alive after its last heartbeat. Any
    /// longer, and its process is suspended or its machine is down. Default 10 s.
    pub heartbeat_timeout: Duration,
    /// The batch size for adopting open coordinations and removing finished ones. Default 500.
    pub portion: usize,
    /// Whether to fail if the tables are missing, instead of creating them. Default false.
    pub must_exist: bool,
    /// Whether to serve only queries, without registering as a process. Default false.
    pub is_read_only: bool,
    /// Whether to migrate a journal of an earlier generation, or only to read it. Default true.
    pub migrates: bool,
}

impl Default for PostgresJournalOptions {
    fn default() -> Self {
        Self {
            batch_size_max: 1_024,
            pool: ConnectionPool::default(),
            lazy_wait_max: Duration::from_millis(5),
            patience: Duration::from_secs(10),
            retry_wait_max: Duration::from_secs(1),
            heartbeat: Duration::from_secs(1),
            grace: Duration::from_secs(3),
            heartbeat_timeout: Duration::from_secs(10),
            portion: 500,
            must_exist: false,
            is_read_only: false,
            migrates: true,
        }
    }
}

impl From<&JournalOptions> for PostgresJournalOptions {
    fn from(options: &JournalOptions) -> Self {
        Self {
            batch_size_max: options.batch_size_max,
            lazy_wait_max: options.lazy_wait_max,
            pool: options.pool,
            migrates: options.migrates,
            ..Self::default()
        }
    }
}
