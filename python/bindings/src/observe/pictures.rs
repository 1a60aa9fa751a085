//! Draws wait-for graphs and sagas from plain data.

use std::collections::BTreeMap;

use pyo3::prelude::*;
use unanimity::model::step::StepState;
use unanimity::observe::{StepBox, StepDiagram, WaitDiagram};

use crate::errors;

type Names = BTreeMap<String, Vec<String>>;

/// Draws a wait-for graph as "text", "dot" or "svg". `wants` describes the locks that some of the
/// requesters are waiting for.
#[pyfunction]
#[expect(clippy::needless_pass_by_value, reason = "extracted from Python")]
pub(crate) fn draw_waits(
    py: Python<'_>,
    waits: Names,
    wants: Names,
    form: &str,
) -> PyResult<String> {
    let picture = WaitDiagram::of(&waits, &wants);
    match form {
        "text" => Ok(picture.text()),
        "dot" => Ok(picture.dot()),
        "svg" => Ok(picture.svg()),
        _ => {
            let message = format!("form must be \"text\", \"dot\" or \"svg\", got {form:?}");
            Err(errors::invalid(py, message))
        }
    }
}

/// Finds a shortest cycle in each strongly connected component.
#[pyfunction]
#[expect(clippy::needless_pass_by_value, reason = "extracted from Python")]
pub(crate) fn wait_circles(waits: Names) -> Vec<Vec<String>> {
    let picture = WaitDiagram::of(&waits, &Names::new());
    let owned = |circle: Vec<&str>| circle.into_iter().map(str::to_owned).collect();
    picture.cycles().into_iter().map(owned).collect()
}

/// A step's name, description lines, state, state as text, and whether it is the pivot.
type Step = (String, Vec<String>, Option<String>, Vec<String>, bool);

/// Draws a saga's steps as SVG. The edges are pairs of indexes, and must not form a cycle.
#[pyfunction]
pub(crate) fn draw_steps(
    py: Python<'_>,
    title: String,
    note: String,
    steps: Vec<Step>,
    edges: Vec<(usize, usize)>,
) -> PyResult<String> {
    let step = |(name, lines, state, status_lines, is_pivot): Step| {
        let state = state.map(|state| state_of(py, &state)).transpose()?;
        PyResult::Ok(StepBox { name, lines, state, status_lines, is_pivot })
    };
    let boxes: Vec<StepBox> = steps.into_iter().map(step).collect::<PyResult<_>>()?;
    if let Some((from, to)) = edges.iter().find(|(from, to)| (*from).max(*to) >= boxes.len()) {
        let message = format!(
            "there are only {} steps, so the edge from {from} to {to} is out of range",
            boxes.len()
        );
        return Err(errors::invalid(py, message));
    }
    Ok(StepDiagram { title, note, boxes, edges }.svg())
}

fn state_of(py: Python<'_>, name: &str) -> PyResult<StepState> {
    let known = [
        StepState::Pending,
        StepState::Executing,
        StepState::Completed,
        StepState::Failed,
        StepState::Compensating,
        StepState::Compensated,
        StepState::Parked,
    ];
    known
        .into_iter()
        .find(|state| state.as_str() == name)
        .ok_or_else(|| errors::invalid(py, format!("unknown step state {name:?}")))
}
