//! A point-in-time snapshot of a store's committed rows, for Python.

use std::sync::{Arc, Mutex};

use pyo3::prelude::*;
use unanimity::base::sync::lock;
use unanimity::participants::{self, ParticipantError, Rows};

use crate::errors;
use crate::stores::native::{fetched, parameters, reply_of};
use crate::stores::query::Query;
use crate::threading::bridge::Bridge;
use crate::threading::runtime;

/// A snapshot, which is usable until it is closed.
#[pyclass(frozen)]
pub(crate) struct RowSnapshot {
    snapshot: Mutex<Option<Arc<dyn participants::RowSnapshot>>>,
    store: String,
    process: u32,
}

impl RowSnapshot {
    pub(crate) fn new(snapshot: Box<dyn participants::RowSnapshot>, store: String) -> Self {
        let snapshot = Mutex::new(Some(Arc::from(snapshot)));
        Self { snapshot, store, process: std::process::id() }
    }

    fn open(&self, py: Python<'_>) -> PyResult<Arc<dyn participants::RowSnapshot>> {
        let what = format!("the snapshot of the store '{}'", self.store);
        runtime::check_process(py, &what, self.process)?;
        let open = lock(&self.snapshot).clone();
        open.ok_or_else(|| {
            let error =
                ParticipantError::new("the snapshot is closed; read it inside its `with` block");
            errors::of_store(py, &self.store, &error)
        })
    }
}

#[pymethods]
impl RowSnapshot {
    /// Takes the snapshot, fixing the point in time that reads see.
    fn take(&self, py: Python<'_>, bridge: &Bound<'_, Bridge>, future: Py<PyAny>) -> PyResult<()> {
        let snapshot = self.open(py)?;
        let bridge = &bridge.get().shared;
        let reply = reply_of((bridge, future), &self.store, |py, ()| Ok(py.None()));
        py.detach(|| snapshot.take(reply));
        Ok(())
    }

    #[expect(clippy::too_many_arguments, reason = "the Python method's parameters")]
    fn fetch(
        &self,
        py: Python<'_>,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        statement: String,
        given: &Bound<'_, PyAny>,
        query: &Query,
    ) -> PyResult<()> {
        let (snapshot, values) = (self.open(py)?, parameters(py, given)?);
        let bridge = &bridge.get().shared;
        let reply = reply_of((bridge, future), &self.store, |py, found: Rows| fetched(py, found));
        let (until, reply) = query.start(reply);
        py.detach(|| snapshot.fetch_until(statement, values, until, reply));
        Ok(())
    }

    fn close(&self, py: Python<'_>) {
        let open = lock(&self.snapshot).take();
        py.detach(|| drop(open));
    }
}
