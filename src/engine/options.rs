//! The engine's limits and timeouts, with their defaults.

use std::path::PathBuf;
use std::time::Duration;

use crate::model::time::Timestamp;
use crate::protocol::fields::stores::FieldsByStore;
use crate::protocol::retry::Backoff;
use crate::protocol::service_record::ServiceRecord;
use crate::protocol::workflow::Settings;

/// The options of an engine.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent settings")]
pub struct Options {
    /// The limits and delays of workflow runs. A clock offset counts as skipped time.
    pub runs: Settings,
    /// The timeout for the first phase (`prepare_phase_timeout_seconds`).
    pub prepare_timeout: Duration,
    /// The maximum time that a caller waits for deliveries (`commit_phase_timeout_seconds`).
    pub commit_timeout: Duration,
    /// The maximum time that a caller waits for stores to roll back. The rollback does not affect
    /// the caller's result, so a hung store should cost it only one prepare timeout.
    pub abort_wait: Duration,
    /// How long past its timeout a caller waits for a decision that is being written. Without this,
    /// it could receive an in-doubt outcome just before the decision becomes certain.
    pub confirm_wait: Duration,
    /// The maximum number of concurrent coordinations (`max_concurrent_coordinations`).
    pub concurrent_max: usize,
    /// The maximum number of queued requests. Further requests are rejected.
    pub queued_max: usize,
    /// The maximum time that a new coordination waits for its locks
    /// (`lock_acquisition_timeout_seconds`), or `None` to use its own timeout.
    pub lock_timeout: Option<Duration>,
    /// The limit for a wait that is extended beyond `lock_timeout` (`max_wait_time_seconds`).
    pub lock_wait_max: Duration,
    /// The initial delay before a delivery is retried.
    pub retry_base: Duration,
    /// The maximum delay before a delivery is retried.
    pub retry_cap: Duration,
    /// The number of attempts to apply an event before the store's projection is parked.
    pub projection_attempts_max: u32,
    /// How often to check for dead owners.
    pub recovery_interval: Duration,
    /// How long to leave an unknown prepared transaction alone if another process may own it.
    pub orphan_interval: Duration,
    /// How long finished coordinations are kept (`retention.finished_days`), or `None` to keep them
    /// forever.
    pub retention: Option<Duration>,
    /// How long stores keep their commit markers (`retention.marker_days`). Zero deletes each one
    /// when its coordination has finished.
    pub marker_period: Duration,
    /// How often expired coordinations are removed.
    pub retention_interval: Duration,
    /// Whether `retention` was configured. If not, the journal's age takes its place.
    pub is_retention_configured: bool,
    /// Whether a command runs this service. Its settings and stores are not the application's.
    pub is_command: bool,
    /// Whether the journal's coordinations may have a consensus service that this command lacks.
    pub lacks_consensus: bool,
    /// Since when the fields of requests are checked. Runs that started earlier are exempt.
    pub checks_fields_since: Option<Timestamp>,
    /// The fields that the stores read.
    pub store_fields: FieldsByStore,
    /// The size in bytes of the largest value that a two-phase commit's record stores in full
    /// (`journal_values_max_bytes`), or `None` for no limit.
    pub journal_values_max: Option<usize>,
    /// How long startup and `recover` wait for the coordinations that they resumed.
    pub recovery_wait: Duration,
    /// Whether the service starts even if some stores are unreachable.
    pub starts_without_stores: bool,
    /// What the service records about its lock manager. The engine adds the identities.
    pub service: Option<ServiceRecord>,
    /// While one of these paths exists, the requests for its store stay in their outboxes.
    pub closed_stores: Vec<(String, PathBuf)>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            runs: Settings::default(),
            prepare_timeout: Duration::from_secs(30),
            commit_timeout: Duration::from_secs(60),
            abort_wait: Duration::from_secs(1),
            confirm_wait: Duration::from_secs(1),
            concurrent_max: 100,
            queued_max: 10_000,
            lock_timeout: None,
            lock_wait_max: Duration::MAX,
            retry_base: Duration::from_millis(50),
            retry_cap: Duration::from_secs(30),
            projection_attempts_max: 8,
            recovery_interval: Duration::from_secs(1),
            orphan_interval: Duration::from_secs(60),
            retention: Some(crate::protocol::retention_schedule::DEFAULT_AGE),
            marker_period: Duration::from_secs(2 * 86_400),
            retention_interval: Duration::from_secs(3_600),
            is_retention_configured: false,
            is_command: false,
            lacks_consensus: false,
            checks_fields_since: None,
            store_fields: FieldsByStore::new(),
            journal_values_max: None,
            recovery_wait: Duration::from_secs(10),
            starts_without_stores: false,
            service: None,
            closed_stores: Vec::new(),
        }
    }
}

impl Options {
    /// How long a new coordination waits for the lock manager to respond. The manager times out
    /// earlier, after `lock_timeout`, so that its error can name the holder.
    pub(crate) fn lock_answer_timeout(&self) -> Duration {
        let wait = self.lock_timeout.unwrap_or_default();
        self.prepare_timeout.max(wait.saturating_add(wait / 2))
    }

    pub(crate) fn backoff(&self, seed: u64) -> Backoff {
        Backoff { base: self.retry_base, cap: self.retry_cap, seed }
    }
}
