//! `JournalMove` moves a file journal and its event bus to a location that several machines can
//! reach. A cluster has no event bus, so in that case the bus stays in its file. The command line
//! calls the steps in order.
//!
//! Every method blocks with the GIL released, and can be retried after a failure.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use pyo3::prelude::*;
use unanimity::base::sync::lock;
use unanimity::db::postgres::copy::TableRows;
use unanimity::events::journal::BusDeparture;
use unanimity::journal::JournalError;
use unanimity::journal::moving::{ClusterArrival, Departure, Destination, Move, PostgresArrival};
use unanimity::model::ids::ClusterId;

use crate::consensus::RaftClient;
use crate::errors::{self, Raise};

/// A move that proceeds step by step.
#[pyclass(frozen)]
pub(crate) struct JournalMove {
    journal: PathBuf,
    moves_bus: bool,
    step: Mutex<Move>,
}

/// Why a step failed.
struct Failure(Box<dyn Raise>);

impl<E: Raise> From<E> for Failure {
    fn from(error: E) -> Self {
        Self(Box::new(error))
    }
}

impl JournalMove {
    fn begin<To: Destination + 'static>(
        py: Python<'_>,
        journal: &OsStr,
        moves_bus: bool,
        open: impl FnOnce(&ClusterId) -> Result<To, JournalError> + Send,
    ) -> PyResult<Self> {
        let begin = || Move::begin(Departure::open(journal)?, |id| Ok(Box::new(open(id)?)));
        let step = errors::detached::<_, JournalError>(py, begin)?;
        Ok(Self { journal: Path::new(journal).to_owned(), moves_bus, step: Mutex::new(step) })
    }

    fn run<T: Send>(
        &self,
        py: Python<'_>,
        work: impl FnOnce(&mut Move, Option<BusDeparture>) -> Result<T, Failure> + Send,
    ) -> PyResult<T> {
        let done = py.detach(|| {
            let mut step = lock(&self.step);
            // The bus may have been created since the last step.
            work(&mut step, BusDeparture::of(&self.journal).filter(|_| self.moves_bus))
        });
        done.map_err(|failure| failure.0.raised(py))
    }
}

#[pymethods]
impl JournalMove {
    /// Starts or resumes moving a file journal to a PostgreSQL database.
    #[new]
    fn new(py: Python<'_>, journal: OsString, dsn: &str) -> PyResult<Self> {
        Self::begin(py, &journal, true, |id| PostgresArrival::open(dsn, id))
    }

    /// Starts or resumes moving a file journal to the cluster with these nodes. `label` is the
    /// cluster's display name.
    #[staticmethod]
    fn to_cluster(
        py: Python<'_>,
        journal: OsString,
        client: &RaftClient,
        nodes: Vec<String>,
        label: &str,
    ) -> PyResult<Self> {
        let cluster = Box::new(client.cluster_of(py, &nodes)?);
        Self::begin(py, &journal, false, |id| ClusterArrival::open(cluster, label, id))
    }

    /// Whether the event bus next to this journal has any events or groups.
    #[staticmethod]
    fn has_bus(py: Python<'_>, journal: PathBuf) -> PyResult<bool> {
        errors::detached(py, || BusDeparture::of(&journal).map_or(Ok(true), |it| it.is_empty()))
            .map(|is_empty| !is_empty)
    }

    /// The new address, without its password.
    fn label(&self, py: Python<'_>) -> PyResult<String> {
        self.run(py, |step, _| Ok(step.label().to_owned()))
    }

    /// Whether the journal has arrived at its new location.
    fn has_arrived(&self, py: Python<'_>) -> PyResult<bool> {
        self.run(py, |step, _| Ok(step.has_arrived()))
    }

    /// Copies a batch of finished work. Returns the amount copied, which is 0 once the copy has
    /// caught up.
    fn copy(&self, py: Python<'_>) -> PyResult<usize> {
        self.run(py, |step, _| Ok(step.copy()?))
    }

    /// Seals the old journal and its event bus, so that no process can write to them any more. A
    /// bus that cannot be read is assumed to have events.
    fn end_old(&self, py: Python<'_>) -> PyResult<()> {
        self.run(py, |step, bus| {
            let has_bus = bus.as_ref().is_some_and(|bus| !bus.is_empty().unwrap_or(false));
            step.end_old(has_bus)?;
            Ok(bus.map_or(Ok(()), |bus| bus.end(step.label()))?)
        })
    }

    /// The processes that still have the old journal or its bus open.
    fn left(&self, py: Python<'_>) -> PyResult<Vec<String>> {
        self.run(py, |step, bus| {
            let mut left = step.left()?;
            if let Some(bus) = bus {
                left.extend(bus.processes()?);
            }
            left.sort_unstable();
            left.dedup();
            Ok(left)
        })
    }

    /// Copies the remainder and activates the new journal. Returns the ids of the open
    /// coordinations.
    fn hand_over(&self, py: Python<'_>) -> PyResult<Vec<String>> {
        self.run(py, |step, bus| {
            let rows: Vec<TableRows> = bus.map(|bus| bus.rows()).transpose()?.unwrap_or_default();
            let open = step.hand_over(rows)?;
            Ok(open.iter().map(ToString::to_string).collect())
        })
    }

    /// Cancels the move. The old journal stays in use, and the copied data is removed.
    fn cancel(&self, py: Python<'_>) -> PyResult<()> {
        self.run(py, |step, bus| {
            step.cancel()?;
            Ok(bus.map_or(Ok(()), |bus| bus.resume_writes())?)
        })
    }
}
