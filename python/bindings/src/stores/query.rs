//! The handle with which Python cancels a `fetch`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use pyo3::prelude::*;
use unanimity::base::cancellation::Cancellation;
use unanimity::participants::{Rows, StoreReply};

/// One call of `fetch`. Any thread may use it.
#[pyclass(frozen)]
#[derive(Default)]
pub(crate) struct Query {
    cancellation: Cancellation,
    is_running: Arc<AtomicBool>,
}

impl Query {
    /// Marks the query as running until the returned reply is used.
    pub(crate) fn start(&self, reply: StoreReply<Rows>) -> (Cancellation, StoreReply<Rows>) {
        let is_running = Arc::clone(&self.is_running);
        is_running.store(true, Ordering::Release);
        let reply = reply.from_answer(move |rows| {
            is_running.store(false, Ordering::Release);
            rows
        });
        (self.cancellation.clone(), reply)
    }
}

#[pymethods]
impl Query {
    #[new]
    fn new() -> Self {
        Self::default()
    }

    /// Asks the store to stop the query, and returns immediately.
    fn cancel(&self) {
        self.cancellation.cancel();
    }

    fn is_running(&self) -> bool {
        self.is_running.load(Ordering::Acquire)
    }
}
