//! Runs the search for cycles of slots on records that any reader of a journal supplies.

use pyo3::prelude::*;
use unanimity::model::ids::{CoordinationId, InstanceId};
use unanimity::model::workflow::dispatcher::{REGISTRY, queue_id};
use unanimity::model::workflow::run::RunLog;
use unanimity::protocol::workflow::dispatch::Roster;
use unanimity::protocol::workflow::{Examination, Need, Outline, Stall};

use super::history;
use super::values::json_error;

/// The runs and the queues of each cycle that the engine does not break. The two functions take an
/// id, and return the result of `read_run` and the field `outline` of the run's row.
#[pyfunction]
pub(crate) fn slot_stalls(
    queues: Vec<String>,
    alive: Vec<String>,
    read_run: &Bound<'_, PyAny>,
    read_outline: &Bound<'_, PyAny>,
) -> PyResult<Vec<(Vec<String>, Vec<String>)>> {
    let log_of = |id: &CoordinationId| -> PyResult<RunLog> {
        let text: Option<String> = read_run.call1((id.as_str(),))?.extract()?;
        Ok(text.as_deref().map(history::log_of).transpose()?.unwrap_or_default())
    };
    let outline_of = |id: &CoordinationId| -> PyResult<Option<Outline>> {
        let text: Option<String> = read_outline.call1((id.as_str(),))?.extract()?;
        text.as_deref().map(serde_json::from_str).transpose().map_err(json_error)
    };
    let alive = alive.into_iter().filter_map(|id| InstanceId::new(&id).ok());
    let roster = Roster::of(&log_of(&queue_id(REGISTRY))?, alive);
    let mut examination = Examination::default();
    let mut needs: Vec<_> = queues.into_iter().map(|it| Need::Queue(it.as_str().into())).collect();
    loop {
        for need in needs {
            match need {
                Need::Queue(name) => {
                    examination.add_queue(name.clone(), &log_of(&queue_id(&name))?, &roster);
                }
                Need::Summary(id) => examination.add_summary(id.clone(), outline_of(&id)?),
                Need::Log(id) => {
                    let summary = outline_of(&id)?.map_or_default(|it| it.summary);
                    examination.add_log(&id, RunLog { summary, ..log_of(&id)? });
                }
            }
        }
        let as_strings = |Stall { runs, queues }: Stall| {
            (
                runs.iter().map(ToString::to_string).collect(),
                queues.iter().map(ToString::to_string).collect(),
            )
        };
        match examination.result() {
            Ok(findings) => return Ok(findings.stalls.into_iter().map(as_strings).collect()),
            Err(more) => needs = more.into_iter().collect(),
        }
    }
}
