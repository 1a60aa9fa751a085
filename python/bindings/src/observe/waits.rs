//! The waits of a service or an event bus.

use std::sync::Arc;

use pyo3::prelude::*;
use unanimity::base::waits::{self, RETRIED, UNTIL_RETRY};

use crate::values::settings::time;

/// See [`waits::Waits`].
#[pyclass(frozen)]
pub(crate) struct Waits(pub(crate) Arc<waits::Waits>);

#[pymethods]
impl Waits {
    #[new]
    fn new() -> Self {
        Self(Arc::default())
    }

    #[pyo3(signature = (subject, cause, remedy = None, seconds = None))]
    fn note(
        &self,
        py: Python<'_>,
        subject: &str,
        cause: &str,
        remedy: Option<&str>,
        seconds: Option<f64>,
    ) -> PyResult<()> {
        let validity = seconds.map_or(Ok(UNTIL_RETRY), |seconds| time(py, seconds))?;
        self.0.note(subject, cause, remedy.unwrap_or(RETRIED), validity);
        Ok(())
    }

    fn clear(&self, subject: &str) {
        self.0.clear(subject);
    }

    fn include(&self, other: &Bound<'_, Self>) {
        self.0.include(Arc::clone(&other.get().0));
    }

    /// Each wait's subject, cause, remedy, and age in seconds.
    fn rows(&self) -> Vec<(String, String, String, f64)> {
        let all = self.0.list().into_iter();
        all.map(|it| (it.subject, it.cause, it.remedy, it.since.elapsed().as_secs_f64())).collect()
    }
}
