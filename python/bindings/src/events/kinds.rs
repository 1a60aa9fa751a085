//! The kinds of event bus: the settings of each, and how it is built from them.
//!
//! `unanimity._backends.events.buses` validates the settings and uses the same names. Times are in
//! seconds.

use std::path::PathBuf;
use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::PyDict;
use unanimity::events::EventBus;
use unanimity::events::in_process::InProcessEventBus;
use unanimity::events::journal::JournalEventBus;
#[cfg(feature = "wheel")]
use unanimity::events::nats::{NatsEventBus, NatsOptions};
#[cfg(feature = "wheel")]
use unanimity::events::postgres::{PostgresBusOptions, PostgresEventBus};

use crate::errors;
use crate::threading::runtime;
use crate::values::settings::settings;
#[cfg(feature = "wheel")]
use crate::values::settings::time;

settings! {
    struct InProcess {
        queue_size: usize,
    }

    /// The bus is a file next to this journal, and is created if it is missing.
    struct Journal {
        journal: PathBuf,
    }
}

#[cfg(feature = "wheel")]
settings! {
    struct Postgres {
        dsn: String,
        patience_seconds: f64,
    }

    struct Nats {
        url: String,
        stream: String,
        partitions: u32,
        replicas: usize,
        publish_seconds: f64,
        redelivery_seconds: f64,
        retention_seconds: f64,
        duplicate_seconds: f64,
    }
}

pub(super) fn make(
    py: Python<'_>,
    kind: &str,
    settings: &Bound<'_, PyDict>,
) -> PyResult<Arc<dyn EventBus>> {
    let runtime = runtime::handle(None)?;
    Ok(match kind {
        "in_process" => {
            let given: InProcess = settings.extract()?;
            Arc::new(InProcessEventBus::new(given.queue_size, runtime))
        }
        "journal" => {
            let file = JournalEventBus::beside(&settings.extract::<Journal>()?.journal);
            // This is fast, unless another process has locked the file.
            Arc::new(errors::detached(py, || JournalEventBus::open(&file, runtime))?)
        }
        #[cfg(not(feature = "wheel"))]
        "postgres" => return Err(errors::not_built(py, "PostgreSQL")),
        #[cfg(feature = "wheel")]
        "postgres" => {
            let given: Postgres = settings.extract()?;
            let patience = time(py, given.patience_seconds)?;
            let options = PostgresBusOptions { patience, ..PostgresBusOptions::default() };
            let bus = PostgresEventBus::open(&given.dsn, options, runtime);
            Arc::new(bus.map_err(|error| errors::config(py, error))?)
        }
        #[cfg(not(feature = "wheel"))]
        "nats" => return Err(errors::not_built(py, "NATS")),
        #[cfg(feature = "wheel")]
        "nats" => {
            let given: Nats = settings.extract()?;
            let options = NatsOptions {
                url: given.url,
                stream: given.stream,
                partitions: given.partitions,
                replicas: given.replicas,
                publish_timeout: time(py, given.publish_seconds)?,
                redelivery: time(py, given.redelivery_seconds)?,
                retention: time(py, given.retention_seconds)?,
                duplicate_window: time(py, given.duplicate_seconds)?,
            };
            let bus = NatsEventBus::new(options, runtime);
            Arc::new(bus.map_err(|error| errors::config(py, error))?)
        }
        _ => {
            return Err(errors::config(py, format!("unknown event bus kind {kind:?}")));
        }
    })
}
