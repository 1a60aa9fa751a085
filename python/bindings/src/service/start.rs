//! Builds an engine from a service's arguments and starts it, on a separate thread.
//!
//! Invariant: a failed start closes the journal that it opened.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::PyDict;
use unanimity::base::reply;
use unanimity::cluster::ClusterView;
#[cfg(feature = "wheel")]
use unanimity::cluster::ReplicatedLog;
use unanimity::consensus::Consensus;
use unanimity::consensus::log_table::with_consensus_log;
use unanimity::engine::{self, EngineError, Options, Ports, RecoveryReport};
use unanimity::events::EventBus;
use unanimity::events::on_demand::OnDemandEventBus;
use unanimity::journal::{self, JournalOptions};
use unanimity::locks::LockManager;
use unanimity::model::ids::StoreName;
use unanimity::observe::{AlertCounters, Observer};
use unanimity::participants::Participant;

use crate::callbacks::ports::{PythonAlerting, PythonConsensus, PythonListeners};
use crate::callbacks::python_store::PythonStore;
use crate::errors;
use crate::observe::traces::Traces;
use crate::stores::native;
use crate::stores::store_lease::{SharedStore, StoreLease};
use crate::threading::bridge::Shared;
use crate::threading::runtime::Engine;
use crate::threading::step_threads::StepThreads;
use crate::values::operations::fields_by_store;

/// The default for `lock_acquisition_timeout_seconds`.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What makes a service's decisions final.
pub(crate) enum Decider {
    /// The journal, where the first record wins.
    Journal,
    /// A consensus service that is consulted before the journal. Includes a view of it if it is
    /// one of this package's clusters.
    Service(Arc<dyn Consensus>, Option<Arc<dyn ClusterView>>),
    /// A cluster that also stores the journal.
    #[cfg(feature = "wheel")]
    Cluster(Arc<dyn ReplicatedLog>, Arc<dyn ClusterView>),
}

/// Chooses the decider for a service's consensus object. If `keeps_journal` is set, decisions are
/// ordinary records in the cluster's journal.
#[cfg_attr(not(feature = "wheel"), expect(unused_variables, reason = "there is no cluster"))]
pub(crate) fn decider_of(
    bridge: &Arc<Shared>,
    object: Option<&Bound<'_, PyAny>>,
    keeps_journal: bool,
) -> PyResult<Decider> {
    let Some(object) = object else { return Ok(Decider::Journal) };
    #[cfg(feature = "wheel")]
    if let Some(access) = crate::consensus::access_of(object)? {
        if keeps_journal {
            let log = object.cast::<crate::consensus::RaftNode>()?.get().log(object.py())?;
            return Ok(Decider::Cluster(log, access));
        }
        return Ok(Decider::Service(access.clone(), Some(access)));
    }
    Ok(Decider::Service(Arc::new(PythonConsensus::adapt(bridge, object)?), None))
}

/// The arguments for starting an engine.
pub(crate) struct StartArguments {
    /// The journal's location. Unused if the journal is in a cluster.
    pub(crate) journal: OsString,
    pub(crate) journal_options: JournalOptions,
    pub(crate) options: Options,
    pub(crate) stores: Vec<engine::NamedStore>,
    pub(crate) native_stores: Vec<SharedStore>,
    pub(crate) decider: Decider,
    pub(crate) locks: Arc<dyn LockManager>,
    pub(crate) event_bus: Option<Arc<dyn EventBus>>,
    pub(crate) listeners: PythonListeners,
    pub(crate) alerting: Option<Arc<PythonAlerting>>,
    /// The observers for metrics and traces.
    pub(crate) observers: Vec<Arc<dyn Observer>>,
    pub(crate) step_threads: StepThreads,
}

pub(crate) fn start_engine(
    arguments: StartArguments,
    runtime: tokio::runtime::Handle,
    bridge: &Shared,
    (slot, is_cancelled): (&OnceLock<Arc<Engine>>, &AtomicBool),
    opened: impl FnOnce(),
) -> Result<RecoveryReport, EngineError> {
    let mut patience = arguments.options.recovery_wait;
    let leases = arguments.native_stores.into_iter().map(StoreLease::take).collect();
    let (location, settings) = (arguments.journal, arguments.journal_options);
    let open = || journal::open(&location, settings, false);
    let is_kept_by_cluster = !matches!(arguments.decider, Decider::Journal | Decider::Service(..));
    let (journal, consensus, cluster) = match arguments.decider {
        #[cfg(feature = "wheel")]
        Decider::Cluster(log, view) => {
            let is_cancelled = || is_cancelled.load(Ordering::Relaxed) || bridge.is_closed();
            let journal = journal::ReplicatedJournal::open_unless(log, &is_cancelled)
                .map_err(|error| if is_cancelled() { EngineError::Closed } else { error.into() })?;
            (Arc::new(journal) as Arc<dyn journal::Journal>, None, Some(view))
        }
        Decider::Service(mut consensus, cluster) => {
            let journal = open()?;
            if let Some(table) = journal.consensus_log(&runtime) {
                consensus = with_consensus_log(consensus, cluster.clone(), table, &runtime);
            }
            (journal, Some(consensus), cluster)
        }
        Decider::Journal => (open()?, None, None),
    };
    let closing = Arc::clone(&journal);
    let given = arguments.event_bus.filter(|bus| bus.is_durable());
    let own = if given.is_some() {
        None
    } else if is_kept_by_cluster {
        Some(Arc::new(OnDemandEventBus::private(runtime.clone())) as Arc<dyn EventBus>)
    } else {
        default_bus_of(&location, &runtime)
    };
    let mut ports = Ports {
        journal,
        stores: arguments.stores,
        consensus,
        locks: Some(arguments.locks),
        bus: Some(Arc::new(arguments.listeners)),
        event_bus: given.or(own),
        alerting: arguments.alerting.map(|alerting| alerting as _),
        observers: arguments.observers,
        options: arguments.options,
        runtime,
    };
    let (reply, recovered) = reply::channel();
    let began = unanimity::base::clock::now();
    let registered = engine::known::register(&mut ports).map_err(EngineError::from);
    let engine = match registered.and_then(|()| engine::Coordinator::start(ports, reply)) {
        Ok(coordinator) => {
            if let Err(error) = coordinator.register_stores(began) {
                tracing::warn!(%error, "could not note the identities of the stores");
            }
            if let Some(cluster) = cluster {
                cluster.listen(coordinator.partition_listener());
            }
            Engine::started(coordinator, arguments.step_threads, leases)
        }
        Err(error) => {
            closing.close();
            return Err(error);
        }
    };
    let _ = slot.set(Arc::clone(&engine));
    if !bridge.remember(Arc::downgrade(&engine)) {
        engine.shut_down();
    }
    opened();
    loop {
        match recovered.recv_timeout(patience) {
            Ok(report) => return report,
            Err(RecvTimeoutError::Disconnected) => return Err(EngineError::Closed),
            // A slow store must not delay `close()` for the entire commit timeout.
            Err(_) if is_cancelled.load(Ordering::Relaxed) => return Ok(RecoveryReport::default()),
            Err(_) => patience = CANCEL_POLL_INTERVAL,
        }
    }
}

/// A service's default bus. An in-memory journal has none, because no other process can use it.
fn default_bus_of(journal: &OsStr, runtime: &tokio::runtime::Handle) -> Option<Arc<dyn EventBus>> {
    let runtime = runtime.clone();
    match journal.to_str() {
        Some("memory:") => None,
        #[cfg(feature = "wheel")]
        Some(dsn) if journal::postgres::is_postgres(dsn) => {
            Some(Arc::new(OnDemandEventBus::in_postgres(dsn, runtime)))
        }
        _ => Some(Arc::new(OnDemandEventBus::beside(Path::new(journal), runtime))),
    }
}

pub(crate) fn named_store(
    bridge: &Arc<Shared>,
    name: &Bound<'_, PyAny>,
    store: &Bound<'_, PyAny>,
    traces: Option<&Arc<Traces>>,
) -> PyResult<engine::NamedStore> {
    let text: String = name.extract()?;
    let name = StoreName::new(&text).map_err(|error| {
        let message = format!("invalid store name {text:?}: {error}");
        errors::config(store.py(), message)
    })?;
    Ok(match native::participant(store)? {
        Some(native) => (name, native.store, true),
        None => {
            let is_exclusive = store.getattr("list_is_exclusive")?.is_truthy()?;
            let adapted = PythonStore::adapt(bridge, store, traces.cloned())?;
            let adapted: Arc<dyn Participant> = Arc::new(adapted);
            (name, adapted, is_exclusive)
        }
    })
}

pub(crate) fn number<'py, T>(config: &Bound<'py, PyDict>, key: &str) -> PyResult<Option<T>>
where
    T: FromPyObjectOwned<'py>,
{
    match config.get_item(key)? {
        Some(value) if !value.is_none() => value.extract().map(Some).map_err(Into::into),
        _ => Ok(None),
    }
}

fn seconds(config: &Bound<'_, PyDict>, key: &str, default: Duration) -> PyResult<Duration> {
    let given: Option<f64> = number(config, key)?;
    Ok(given.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()).unwrap_or(default))
}

pub(crate) fn options(config: &Bound<'_, PyDict>) -> PyResult<Options> {
    let default = Options::default();
    let prepare = seconds(config, "prepare_phase_timeout_seconds", default.prepare_timeout)?;
    // Only tests set these.
    let skipped = seconds(config, "run_skipped_seconds", Duration::ZERO)?;
    let mut runs = default.runs;
    runs.clock_offset = skipped.as_micros().try_into().unwrap_or(0);
    runs.idle_before_suspension = seconds(config, "run_idle_seconds", runs.idle_before_suspension)?;
    runs.suspension_min = seconds(config, "run_suspension_min_seconds", runs.suspension_min)?;
    runs.code_retry_interval = seconds(config, "run_code_retry_seconds", runs.code_retry_interval)?;
    runs.history_max.0 = number(config, "run_history_max")?.unwrap_or(runs.history_max.0);
    let service = number::<String>(config, "service_record")?;
    let service = service.map(|record| serde_json::from_str(&record)).transpose();
    let store_fields = config.get_item("store_fields")?;
    Ok(Options {
        service: service.map_err(|error| errors::config(config.py(), error.to_string()))?,
        runs,
        prepare_timeout: prepare,
        commit_timeout: seconds(config, "commit_phase_timeout_seconds", default.commit_timeout)?,
        lock_timeout: Some(lock_timeout(config, prepare.max(LOCK_TIMEOUT))?),
        lock_wait_max: seconds(config, "max_wait_time_seconds", default.lock_wait_max)?,
        concurrent_max: number(config, "max_concurrent_coordinations")?
            .unwrap_or(default.concurrent_max),
        queued_max: number(config, "max_queued_coordinations")?.unwrap_or(default.queued_max),
        recovery_interval: seconds(config, "recovery_interval_seconds", default.recovery_interval)?,
        orphan_interval: seconds(config, "orphan_interval_seconds", default.orphan_interval)?,
        retention: retention(config)?,
        marker_period: number::<f64>(config, "marker_days")?
            .and_then(|days| Duration::try_from_secs_f64(days * 86_400.0).ok())
            .unwrap_or(default.marker_period),
        retention_interval: seconds(
            config,
            "retention_interval_seconds",
            default.retention_interval,
        )?,
        is_retention_configured: config.contains("finished_days")?,
        is_command: number(config, "is_command")?.unwrap_or(false),
        store_fields: store_fields.map(|it| fields_by_store(&it)).transpose()?.unwrap_or_default(),
        journal_values_max: number(config, "journal_values_max_bytes")?,
        starts_without_stores: number(config, "starts_without_stores")?.unwrap_or(false),
        closed_stores: number(config, "closed_stores")?.unwrap_or_default(),
        ..default
    })
}

/// Creates the event counters for the alert rules, but only if `slow_after_ms` is set.
pub(crate) fn alert_counters(config: &Bound<'_, PyDict>) -> PyResult<Option<Arc<AlertCounters>>> {
    let slow_ms: Option<f64> = number(config, "slow_after_ms")?;
    Ok(slow_ms.map(|slow_ms| Arc::new(AlertCounters::new(slow_ms))))
}

/// The shorter of the two lock wait limits.
fn lock_timeout(config: &Bound<'_, PyDict>, default: Duration) -> PyResult<Duration> {
    let wait = seconds(config, "lock_acquisition_timeout_seconds", default)?;
    Ok(wait.min(seconds(config, "max_wait_time_seconds", wait)?))
}

/// The age at which finished coordinations are removed, or `None` to keep them forever.
fn retention(config: &Bound<'_, PyDict>) -> PyResult<Option<Duration>> {
    match config.get_item("finished_days")? {
        None => Ok(Options::default().retention),
        Some(days) if days.is_none() => Ok(None),
        Some(days) => Ok(Duration::try_from_secs_f64(days.extract::<f64>()? * 86_400.0).ok()),
    }
}

pub(crate) fn journal_options(config: &Bound<'_, PyDict>) -> PyResult<JournalOptions> {
    let mut options = JournalOptions::default();
    if let Some(batch) = number(config, "batch_size")? {
        options.batch_size_max = batch;
    }
    if let Some(wait) = number::<f64>(config, "batch_timeout_ms")? {
        let wait = Duration::try_from_secs_f64(wait / 1_000.0).unwrap_or(options.lazy_wait_max);
        options.lazy_wait_max = wait;
        options.open_wait_max = options.open_wait_max.min(wait);
    }
    let pool = &mut options.pool;
    pool.least = number(config, "min_connections")?.unwrap_or(pool.least);
    pool.most = number(config, "max_connections")?.unwrap_or(pool.most);
    pool.idle_max = seconds(config, "idle_timeout_seconds", pool.idle_max)?;
    Ok(options)
}
