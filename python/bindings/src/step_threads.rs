//! Counts the threads that are working for the saga steps of one service.
//!
//! A thread cannot be cancelled. Invariant: the journal is not closed while one is working, and
//! none starts afterwards, because its effect could follow another process's compensation.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use pyo3::prelude::*;

const SEALED: usize = usize::MAX;

/// The number of working threads.
#[pyclass(frozen)]
#[derive(Clone, Default)]
pub(crate) struct StepThreads(Arc<AtomicUsize>);

#[pymethods]
impl StepThreads {
    #[new]
    fn new() -> Self {
        Self::default()
    }

    /// Returns false if the service has closed, so that the thread must not work.
    fn thread_starts(&self) -> bool {
        let next = |count: usize| count.checked_add(1);
        self.0.fetch_update(Ordering::SeqCst, Ordering::SeqCst, next).is_ok()
    }

    fn thread_ends(&self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }

    fn is_working(&self) -> bool {
        !matches!(self.0.load(Ordering::SeqCst), 0 | SEALED)
    }
}

impl StepThreads {
    /// Lets no further thread start. Returns false instead if one is working.
    pub(crate) fn seal(&self) -> bool {
        let sealed = self.0.compare_exchange(0, SEALED, Ordering::SeqCst, Ordering::SeqCst);
        matches!(sealed, Ok(_) | Err(SEALED))
    }
}
