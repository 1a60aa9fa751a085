//! The kinds of lock manager: the settings of each, and how it is built from them.
//!
//! `unanimity._backends.locks` validates the settings and uses the same names. Invariant: nothing
//! is opened here. A manager that has a server connects on first use.

use std::path::PathBuf;
use std::sync::Arc;
#[cfg(feature = "wheel")]
use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::PyDict;
use unanimity::locks::host::HostLockManager;
use unanimity::locks::local::LocalLockManager;
#[cfg(feature = "wheel")]
use unanimity::locks::postgres::{PostgresLockManager, PostgresLockOptions};
#[cfg(feature = "wheel")]
use unanimity::locks::replicated::ReplicatedLockManager;
#[cfg(feature = "wheel")]
use unanimity::locks::zookeeper::{
    ZooKeeperCredentials, ZooKeeperLockManager, ZooKeeperOptions, ZooKeeperTlsFiles,
};
use unanimity::locks::{LockManager, ShutdownSignal};

#[cfg(feature = "wheel")]
use crate::consensus::RaftNode;
use crate::errors;
use crate::threading::runtime;
use crate::values::settings::settings;
#[cfg(feature = "wheel")]
use crate::values::settings::time;

/// A newly built manager.
pub(super) struct Made {
    pub(super) manager: Arc<dyn LockManager>,
    /// The same manager, if its locks are in-process.
    pub(super) local: Option<Arc<LocalLockManager>>,
}

settings! {
    struct Local {
        detects: bool,
    }

    /// Locks shared by the processes that use this journal file.
    struct Journal {
        path: PathBuf,
        detects: bool,
        /// The number of engine threads, used if they have not been started yet.
        workers: Option<usize>,
    }
}

#[cfg(feature = "wheel")]
settings! {
    /// Times are in seconds.
    struct Postgres {
        dsn: String,
        connections: usize,
        session_timeout: f64,
        /// `None` disables deadlock detection.
        detection_interval: Option<f64>,
    }

    /// Locks in the cluster whose node runs in this process.
    struct Raft {
        node: Py<RaftNode>,
    }

    /// Times are in seconds, as for PostgreSQL.
    struct ZooKeeper {
        connection: String,
        lock_root_path: String,
        session_timeout: f64,
        detection_interval: Option<f64>,
        credentials: Option<(String, String)>,
        tls_ca: Option<PathBuf>,
        tls_cert: Option<PathBuf>,
        tls_key: Option<PathBuf>,
    }
}

pub(super) fn make(py: Python<'_>, kind: &str, settings: &Bound<'_, PyDict>) -> PyResult<Made> {
    let (manager, signal): (Arc<dyn LockManager>, ShutdownSignal) = match kind {
        "local" => {
            let detects = settings.extract::<Local>()?.detects;
            let local = Arc::new(LocalLockManager::with_detection(detects));
            return Ok(Made { manager: Arc::clone(&local) as _, local: Some(local) });
        }
        "journal" => {
            let given: Journal = settings.extract()?;
            let handle = runtime::handle(given.workers.map(|workers| workers.min(2)))?;
            let manager = HostLockManager::new(&given.path, given.detects, handle);
            let signal = manager.shutdown_signal();
            (Arc::new(manager), signal)
        }
        #[cfg(not(feature = "wheel"))]
        "postgres" => return Err(errors::not_built(py, "PostgreSQL")),
        #[cfg(feature = "wheel")]
        "postgres" => {
            let given: Postgres = settings.extract()?;
            let options = PostgresLockOptions {
                session_timeout: time(py, given.session_timeout)?,
                detection_interval: detection(py, given.detection_interval)?,
                detects: given.detection_interval.is_some(),
                connections: given.connections,
                ..PostgresLockOptions::default()
            };
            let manager = PostgresLockManager::new(&given.dsn, options, runtime::handle(None)?);
            let manager = manager.map_err(|error| errors::config(py, error))?;
            let signal = manager.shutdown_signal();
            (Arc::new(manager), signal)
        }
        #[cfg(not(feature = "wheel"))]
        "raft" => return Err(errors::not_built(py, "Raft")),
        #[cfg(feature = "wheel")]
        "raft" => {
            let log = settings.extract::<Raft>()?.node.get().log(py)?;
            let manager = ReplicatedLockManager::new(log, runtime::handle(None)?);
            let signal = manager.shutdown_signal();
            (Arc::new(manager), signal)
        }
        #[cfg(not(feature = "wheel"))]
        "zookeeper" => return Err(errors::not_built(py, "ZooKeeper")),
        #[cfg(feature = "wheel")]
        "zookeeper" => {
            let given: ZooKeeper = settings.extract()?;
            let credentials = given.credentials;
            let options = ZooKeeperOptions {
                connection: given.connection,
                tls: ZooKeeperTlsFiles {
                    authorities: given.tls_ca,
                    certificate: given.tls_cert,
                    key: given.tls_key,
                },
                lock_root_path: given.lock_root_path,
                session_timeout: time(py, given.session_timeout)?,
                credentials: credentials
                    .map(|(user, password)| ZooKeeperCredentials { user, password }),
                detection_interval: detection(py, given.detection_interval)?,
                detects: given.detection_interval.is_some(),
                ..ZooKeeperOptions::new("")
            };
            let manager = ZooKeeperLockManager::new(options, runtime::handle(None)?);
            let manager = manager.map_err(|error| errors::config(py, error))?;
            let signal = manager.shutdown_signal();
            (Arc::new(manager), signal)
        }
        _ => {
            return Err(errors::config(py, format!("unknown lock manager kind {kind:?}")));
        }
    };
    runtime::close_at_exit(&manager, signal);
    Ok(Made { manager, local: None })
}

/// Even without deadlock detection, the interval is used for other maintenance.
#[cfg(feature = "wheel")]
fn detection(py: Python<'_>, seconds: Option<f64>) -> PyResult<Duration> {
    seconds.map_or(Ok(Duration::from_secs(1)), |seconds| time(py, seconds))
}
