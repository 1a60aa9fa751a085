//! Counts the threads that are working for the attempts of one service.
//!
//! A thread cannot be cancelled. Invariant: the journal is not closed while one is working, because
//! its effect could follow another process's repetition or compensation.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use pyo3::prelude::*;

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

    fn thread_starts(&self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }

    fn thread_ends(&self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl StepThreads {
    pub(crate) fn is_working(&self) -> bool {
        self.0.load(Ordering::SeqCst) > 0
    }
}
