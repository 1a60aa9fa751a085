//! Options of a file journal, with the reason for each default.
//!
//! They are derived from the engine's configuration.

use std::time::Duration;

use crate::db::segments::SegmentSizes;
use crate::db::sqlite::OpenOptions;

/// Settings of one journal.
#[derive(Clone, Debug)]
pub struct JournalOptions {
    /// The maximum number of records per commit. Default 1024, which keeps a commit under a few
    /// milliseconds.
    pub batch_size_max: usize,
    /// How long a record that no caller is waiting for may be held back for batching. Default 5 ms.
    /// Other records are written immediately.
    pub lazy_wait_max: Duration,
    /// How long to delay a sync that no caller is waiting for, so that it also covers the records
    /// triggered by the early responses. Default 1 ms.
    pub open_wait_max: Duration,
    /// How long the writer must be idle before it updates the tables. Default 20 ms. A large
    /// request lengthens that up to 50 times.
    pub projection_idle: Duration,
    /// How often a batch of records is applied to the tables under load. Default 1 s. The tables
    /// then keep up with `projection_chunk` records per second, and a higher load adds no cost.
    pub projection_interval: Duration,
    /// The backlog of unapplied records at which the tables are updated even under load. Default
    /// `200_000`. The backlog is also held in memory.
    pub projection_due: usize,
    /// The same threshold, in bytes of log. Default 64 MiB.
    pub projection_due_bytes: usize,
    /// The backlog of unapplied records at which new records must wait for the tables. Default
    /// `300_000`.
    pub projection_backlog_max: usize,
    /// The same threshold, in bytes of log. Default 256 MiB.
    pub projection_backlog_bytes_max: usize,
    /// The number of records applied to the tables per batch. A commit may have to wait for a
    /// batch. Default `2_000`.
    pub projection_chunk: usize,
    /// The maximum bytes of log per batch, unless a single record is larger. Default 8 MiB.
    pub projection_chunk_bytes: usize,
    /// The number of finished coordinations that retention removes per batch. Default 500.
    pub retention_batch_size: usize,
    /// The maximum back-off between retries while the journal cannot write. Default 1 s.
    pub retry_wait_max: Duration,
    /// The connection limits of a PostgreSQL journal, which is also opened with these options.
    pub pool: ConnectionPool,
    /// How long to wait for a lock held by another process. Default 5 s.
    pub busy_timeout: Duration,
    /// The sizes of the log segments. Default 256 KiB, growing to 16 MiB.
    pub segments: SegmentSizes,
    /// Files up to this size are checked for corruption when they are opened. Default 64 MiB.
    pub check_bytes_max: u64,
    /// Whether a copy without its log may be opened for inspection. Default false, because its
    /// latest decisions are missing.
    pub opens_partial_copies: bool,
    /// Whether to migrate a journal of an earlier generation, which that generation can then no
    /// longer open. Default true.
    pub migrates: bool,
}

impl Default for JournalOptions {
    fn default() -> Self {
        Self {
            batch_size_max: 1_024,
            lazy_wait_max: Duration::from_millis(5),
            open_wait_max: Duration::from_millis(1),
            projection_idle: Duration::from_millis(20),
            projection_interval: Duration::from_secs(1),
            projection_due: 200_000,
            projection_due_bytes: 64 << 20,
            projection_backlog_max: 300_000,
            projection_backlog_bytes_max: 256 << 20,
            projection_chunk: 2_000,
            projection_chunk_bytes: 8 << 20,
            retention_batch_size: 500,
            retry_wait_max: Duration::from_secs(1),
            pool: ConnectionPool::default(),
            busy_timeout: Duration::from_secs(5),
            segments: SegmentSizes { first: 256 << 10, most: 16 << 20, total: None },
            check_bytes_max: 64 << 20,
            opens_partial_copies: false,
            migrates: true,
        }
    }
}

impl JournalOptions {
    #[doc(hidden)]
    pub fn open_options(&self) -> OpenOptions {
        let Self { busy_timeout, check_bytes_max, .. } = *self;
        OpenOptions { busy_timeout, pages_max: None, check_bytes_max }
    }
}

/// The connection limits of a database journal. The writer and the heartbeat use one connection
/// each. The others serve queries, and are opened on demand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionPool {
    /// The number of connections kept open when idle. Never fewer than two. Default 2.
    pub least: usize,
    /// The maximum number of connections. Never fewer than three. Default 3.
    pub most: usize,
    /// The idle timeout for connections beyond `least`. Default 2 s, which is longer than the gap
    /// between one reader's queries.
    pub idle_max: Duration,
}

impl Default for ConnectionPool {
    fn default() -> Self {
        Self { least: 2, most: 3, idle_max: Duration::from_secs(2) }
    }
}

impl ConnectionPool {
    const FOR_WRITER_AND_HEARTBEAT: usize = 2;

    /// The maximum number of connections for queries.
    pub fn for_queries(&self) -> usize {
        self.most.saturating_sub(Self::FOR_WRITER_AND_HEARTBEAT).max(1)
    }

    /// The number of connections for queries that stay open when idle.
    pub fn kept_for_queries(&self) -> usize {
        self.least.saturating_sub(Self::FOR_WRITER_AND_HEARTBEAT).min(self.for_queries())
    }
}
