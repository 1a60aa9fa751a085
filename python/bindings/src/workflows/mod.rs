//! The boundary between the state machine of a workflow run and its Python code.
//!
//! `worker` passes the machine's requests to the event loop, and `activation` and `task` are those
//! requests as Python objects. `history` shows a run's history, `values` converts outcomes and
//! messages, and `queries` has the engine's methods for runs. `dispatch` converts queues and
//! schedules, `stalls` finds runs that wait for each other, `reruns` plans reruns, and `streams`
//! converts published values.

mod activation;
mod dispatch;
mod history;
mod plain;
mod queries;
mod reruns;
mod stalls;
mod streams;
mod task;
mod values;
mod worker;

use pyo3::prelude::*;

pub(crate) use self::history::text_of_log;
pub(crate) use self::queries::{Runs, filter_of, row_of};
pub(crate) use self::values::body_of;
pub(crate) use self::worker::{PythonWorker, has_step_threads};

pub(crate) fn register(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<activation::Activation>()?;
    module.add_class::<activation::Policy>()?;
    module.add_class::<history::RecordedCall>()?;
    module.add_class::<history::RunHistory>()?;
    module.add_class::<queries::Runs>()?;
    module.add_class::<task::Task>()?;
    dispatch::register(module)?;
    reruns::register(module)?;
    module.add_function(wrap_pyfunction!(stalls::slot_stalls, module)?)?;
    module.add("CANCEL_TOPIC", values::CANCEL_TOPIC)?;
    module.add("DRAFT_KEY", unanimity::model::notes::DRAFT_KEY)?;
    module.add("RETRY_TOPIC", values::RETRY_TOPIC)?;
    module.add_function(wrap_pyfunction!(plain::is_small, module)?)?;
    module.add_function(wrap_pyfunction!(plain::plain_copy, module)?)
}
