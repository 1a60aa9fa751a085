//! The kinds of native store: the settings of each, and how it is built from them.
//!
//! `unanimity.stores` validates the settings and uses the same names. Invariant: nothing is opened
//! here.

use std::path::PathBuf;
use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::PyDict;
use unanimity::participants::last_resource::LastResourceUse;
use unanimity::participants::{FileStore, MemoryStore, Participant, SqliteStore};
#[cfg(feature = "wheel")]
use unanimity::participants::{MySqlStore, ParticipantError, PostgresStore, RedisStore};

use crate::errors;
use crate::threading::runtime;
use crate::values::settings::settings;

settings! {
    struct Files {
        root: PathBuf,
    }

    struct Sqlite {
        path: PathBuf,
        last_resource: String,
        foreign_keys: Option<bool>,
        serves_outbox: bool,
    }
}

#[cfg(feature = "wheel")]
settings! {
    /// PostgreSQL and MySQL.
    struct SqlServer {
        dsn: String,
        min_connections: usize,
        max_connections: usize,
        last_resource: Option<String>,
        serves_outbox: bool,
    }

    struct Redis {
        url: String,
        prefix: String,
        waits_for_disk: bool,
        may_lose_data: bool,
    }
}

/// Creates a store. Raises `ConfigError` for an invalid address or setting.
pub(crate) fn make(
    py: Python<'_>,
    kind: &str,
    name: &str,
    settings: &Bound<'_, PyDict>,
) -> PyResult<Arc<dyn Participant>> {
    #[cfg(feature = "wheel")]
    let refused = |error: ParticipantError| errors::config(py, error.message);
    // A macro, because the stores' constructors have the same signature but share no trait.
    #[cfg(feature = "wheel")]
    macro_rules! sql_server {
        ($store:ty) => {{
            let given: SqlServer = settings.extract()?;
            let (least, most) = (given.min_connections, given.max_connections);
            let store = <$store>::new(&given.dsn, name, least, most, runtime::handle(None)?);
            let mut store = store.map_err(refused)?;
            if let Some(name) = &given.last_resource {
                store = store.with_last_resource(usage(py, name)?);
            }
            if given.serves_outbox { store.with_outbox() } else { store }.into_participant()
        }};
    }
    Ok(match kind {
        "memory" => Arc::new(MemoryStore::new(name)),
        "files" => Arc::new(FileStore::new(settings.extract::<Files>()?.root, name)),
        "sqlite" => {
            let given: Sqlite = settings.extract()?;
            let store = SqliteStore::new(given.path, name)
                .with_last_resource(usage(py, &given.last_resource)?)
                .with_foreign_keys(given.foreign_keys);
            if given.serves_outbox {
                Arc::new(store.with_outbox(runtime::handle(None)?))
            } else {
                Arc::new(store)
            }
        }
        #[cfg(not(feature = "wheel"))]
        "postgres" => return Err(errors::not_built(py, "PostgreSQL")),
        #[cfg(feature = "wheel")]
        "postgres" => sql_server!(PostgresStore),
        #[cfg(not(feature = "wheel"))]
        "mysql" => return Err(errors::not_built(py, "MySQL")),
        #[cfg(feature = "wheel")]
        "mysql" => sql_server!(MySqlStore),
        #[cfg(not(feature = "wheel"))]
        "redis" => return Err(errors::not_built(py, "Redis")),
        #[cfg(feature = "wheel")]
        "redis" => {
            let given: Redis = settings.extract()?;
            let (prefix, waits) = (&given.prefix, given.waits_for_disk);
            let store = RedisStore::new(&given.url, name, prefix, waits, runtime::handle(None)?);
            Arc::new(store.map_err(refused)?.may_lose_data(given.may_lose_data))
        }
        _ => return Err(errors::config(py, format!("unknown store kind {kind:?}"))),
    })
}

fn usage(py: Python<'_>, name: &str) -> PyResult<LastResourceUse> {
    LastResourceUse::parse(name).ok_or_else(|| {
        let message = format!("last_resource must be True, False or \"auto\", got {name:?}");
        errors::config(py, message)
    })
}
