//! The boundary between the state machine of a workflow run and its Python code.
//!
//! `worker` passes the machine's requests to the event loop, and `activation` and `task` are those
//! requests as Python objects. `history` shows a run's history, `values` converts outcomes and
//! messages, and `queries` has the engine's methods for runs. `dispatch` converts queues and
//! schedules, `stalls` finds runs that wait for each other, `reruns` plans reruns, and `streams`
//! converts published values. `census` converts what monitoring reads.

pub(crate) mod activation;
pub(crate) mod census;
pub(crate) mod commands;
pub(crate) mod dispatch;
pub(crate) mod history;
mod queries;
pub(crate) mod reruns;
pub(crate) mod stalls;
mod streams;
pub(crate) mod task;
mod values;
mod worker;

use pyo3::prelude::*;

pub(crate) use self::history::text_of_log;
pub(crate) use self::queries::{Runs, converter_for, filter_of, row_of};
pub(crate) use self::values::body_of;
pub(crate) use self::worker::PythonWorker;

pub(crate) fn add_constants(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("CANCEL_TOPIC", values::CANCEL_TOPIC)?;
    module.add("RECEIVE_PATCH", unanimity::model::workflow::run::RECEIVE_PATCH)?;
    module.add("CLEANUP_PATCH", unanimity::model::workflow::run::CLEANUP_PATCH)?;
    module.add("RESUMPTION_TOPIC", unanimity::model::workflow::rerun::RESUMPTION_TOPIC)?;
    module.add("RETRY_TOPIC", values::RETRY_TOPIC)?;
    dispatch::add_constants(module)
}
