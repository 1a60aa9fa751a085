//! The commands that a workflow function has issued since its last response, in order.

use std::sync::{Arc, Weak};

use pyo3::prelude::*;
use unanimity::model::time::Timestamp;
use unanimity::model::value::Value;
use unanimity::model::workflow::history::Draws;
use unanimity::protocol::workflow::{Command, Delivery, NewCall};

use super::activation::{policy_of, texts};
use super::streams::VALUE_BYTES_MAX;
use super::task::Task;
use super::values::{packed, recordable, text_of};

/// Smaller arguments cost little to convert back.
const KEPT_BYTES_MIN: usize = 4 << 10;

/// The arguments of a call, and the Python object from which they were converted.
struct Kept {
    arguments: Weak<Value>,
    record: Py<PyAny>,
}

/// Each method adds one [`Command`]. A response of an activation takes them all.
#[pyclass]
pub(crate) struct Commands {
    issued: Vec<Command>,
    /// The limit for the arguments of a call.
    bytes_max: usize,
    kept: Option<Kept>,
}

impl Commands {
    pub(super) fn take(&mut self) -> Vec<Command> {
        std::mem::take(&mut self.issued)
    }

    fn delivered(&mut self, delivery: Delivery, at: i64) {
        self.issued.push(Command::Delivered(delivery, Timestamp(at)));
    }
}

#[pymethods]
impl Commands {
    #[new]
    fn new(bytes_max: usize) -> Self {
        Self { issued: Vec::new(), bytes_max, kept: None }
    }

    fn clear(&mut self) {
        self.issued.clear();
        self.kept = None;
    }

    fn delivered_result(&mut self, path: &str, at: i64) {
        self.delivered(Delivery::Result(path.into()), at);
    }

    fn delivered_message(&mut self, id: &str, at: i64) {
        self.delivered(Delivery::Message(id.into()), at);
    }

    fn delivered_time(&mut self, at: i64) {
        self.delivered(Delivery::Time, at);
    }

    fn delivered_end(&mut self, at: i64) {
        self.delivered(Delivery::FunctionEnded, at);
    }

    #[expect(clippy::too_many_arguments, reason = "they are the fields of a call")]
    fn schedule(
        &mut self,
        path: &str,
        policy: &Bound<'_, PyAny>,
        arguments: &Bound<'_, PyAny>,
        undoing: Option<&Bound<'_, PyAny>>,
        draws: Option<&Bound<'_, PyAny>>,
        place_in_rerun: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<()> {
        let policy = policy_of(policy)?;
        let what = format!("input of {}()", policy.target.name);
        // A rerun compares the arguments with those of its original, which it has unpacked.
        let convert = if place_in_rerun.is_some() { recordable } else { packed };
        let arguments = Arc::new(convert(arguments, &what, self.bytes_max)?);
        let mut call = NewCall::new(path.into(), policy, arguments);
        call.undoing =
            undoing.map(|it| recordable(it, "compensation", self.bytes_max)).transpose()?;
        if let Some(draws) = draws {
            let ids = draws.getattr("ids")?.extract()?;
            let has_others = draws.getattr("has_others")?.extract()?;
            call.draws = Some(Box::new(Draws { ids, has_others }));
        }
        if let Some(place) = place_in_rerun {
            call.same_as = Some(text_of(&place.getattr("same_as")?)?).filter(|it| !it.is_empty());
            call.is_in_handler = place.getattr("is_in_handler")?.extract()?;
            call.is_in_loop = place.getattr("is_in_loop")?.extract()?;
        }
        self.issued.push(Command::Schedule(call));
        Ok(())
    }

    /// Keeps the record of the call that was just scheduled, if it is large. Nothing else may refer
    /// to its mutable parts.
    fn keep_arguments(&mut self, record: Py<PyAny>) {
        if let Some(Command::Schedule(call)) = self.issued.last()
            && call.arguments.weighs_over(KEPT_BYTES_MIN)
        {
            self.kept = Some(Kept { arguments: Arc::downgrade(&call.arguments), record });
        }
    }

    /// Like `Task.arguments`, but takes the kept record if the task has that very value.
    fn arguments_of(&mut self, task: &Bound<'_, Task>) -> PyResult<Py<PyAny>> {
        let wanted = Arc::as_ptr(&task.get().task.arguments);
        match self.kept.take_if(|it| std::ptr::eq(it.arguments.as_ptr(), wanted)) {
            Some(kept) => Ok(kept.record),
            None => task.get().arguments(task.py()),
        }
    }

    fn resume(&mut self, path: &str, policy: &Bound<'_, PyAny>) -> PyResult<()> {
        self.issued.push(Command::Resume(path.into(), policy_of(policy)?));
        Ok(())
    }

    fn abandon(&mut self, path: &str) {
        self.issued.push(Command::Abandon(path.into()));
    }

    fn withdraw_pivots(&mut self) {
        self.issued.push(Command::WithdrawPivots);
    }

    fn compensate(&mut self, paths: Vec<String>) {
        self.issued.push(Command::Compensate(texts(paths)));
    }

    fn publish(&mut self, stream: &str, value: &Bound<'_, PyAny>) -> PyResult<()> {
        let value = recordable(value, "published value", VALUE_BYTES_MAX)?;
        self.issued.push(Command::Publish(stream.into(), value));
        Ok(())
    }

    fn patch(&mut self, name: &str) {
        self.issued.push(Command::Patch(name.into()));
    }
}
