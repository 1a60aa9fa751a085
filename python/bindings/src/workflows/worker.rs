//! Passes the requests of a run's state machine to the worker in Python, in order.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pyo3::prelude::*;
use unanimity::base::reply::{Lost, Reply};
use unanimity::model::history::CallNumber;
use unanimity::model::queue::QueueSpec;
use unanimity::participants::workflows::{DrivenRun, WorkflowWorker};
use unanimity::protocol::workflow::{self, ActivationReply, TaskAnswer};

use super::activation::Activation;
use super::dispatch::queue_of;
use super::task::Task;
use crate::bridge::{Item, Shared};
use crate::call::{Argument, Call, CallReply, Method};
use crate::errors;
use crate::once::intern;

/// Steps enforce their own timeouts.
const NO_TIMEOUT: Duration = Duration::from_secs(1 << 40);

/// A reply that is sent at most once.
pub(super) struct ReplyOnce<T: Lost>(Mutex<Option<Reply<T>>>);

impl<T: Lost> ReplyOnce<T> {
    fn new(reply: Reply<T>) -> Self {
        Self(Mutex::new(Some(reply)))
    }

    /// Sends the response of Python code.
    pub(super) fn respond(&self, py: Python<'_>, answer: T) -> PyResult<()> {
        errors::guarded(py, || {
            self.send(answer);
            Ok(())
        })
    }

    fn send(&self, answer: T) {
        let reply = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(reply) = reply {
            reply.send(answer);
        }
    }
}

/// Adapts `_workflows.worker.Worker`.
pub(crate) struct PythonWorker {
    bridge: Arc<Shared>,
    worker: Arc<Py<PyAny>>,
    work: Arc<Method>,
    queue: Option<QueueSpec>,
}

impl PythonWorker {
    pub(crate) fn adapt(
        bridge: &Arc<Shared>,
        worker: Bound<'_, PyAny>,
        owner: String,
    ) -> PyResult<Self> {
        let callable = worker.getattr("work")?.unbind();
        let work = Arc::new(Method { callable, is_async: true, owner, name: "work" });
        let queue = queue_of(worker.getattr("queue")?.extract::<Option<String>>()?.as_deref())?;
        Ok(Self { bridge: Arc::clone(bridge), worker: Arc::new(worker.unbind()), work, queue })
    }

    fn run(&self, call: impl FnOnce(&Bound<'_, PyAny>) -> PyResult<Py<PyAny>> + Send + 'static) {
        let worker = Arc::clone(&self.worker);
        self.bridge.push(Item::Run(Box::new(move |py| call(worker.bind(py)).map(drop))));
    }
}

impl WorkflowWorker for PythonWorker {
    fn queue(&self) -> Option<&QueueSpec> {
        self.queue.as_ref()
    }

    fn activate(
        &self,
        run: DrivenRun,
        activation: workflow::Activation,
        reply: Reply<ActivationReply>,
    ) {
        let activation = Activation { run, activation, reply: ReplyOnce::new(reply) };
        self.run(move |worker| {
            Ok(worker.call_method1(intern!(worker.py(), "activate"), (activation,))?.unbind())
        });
    }

    fn work(&self, run: DrivenRun, task: workflow::Task, reply: Reply<TaskAnswer>) {
        let reply = Arc::new(ReplyOnce::new(reply));
        let attachment = run.attachment.clone();
        let task = Task { run, task, reply: Arc::clone(&reply) };
        self.bridge.push(Item::Call(Call {
            method: Arc::clone(&self.work),
            argument: Argument::Made(Box::new(|py| Ok((task,).into_pyobject(py)?.unbind()))),
            attachment,
            timeout: NO_TIMEOUT,
            // A traceback may keep the task alive, so its reply cannot wait for the drop.
            reply: CallReply::Callback(Box::new(move |_| reply.send(TaskAnswer::Interrupted))),
        }));
    }

    fn interrupt(&self, token: u64, call: CallNumber) {
        self.run(move |worker| Ok(worker.call_method1("interrupt", (token, call))?.unbind()));
    }

    fn end_isolation(&self, token: u64, call: CallNumber) {
        self.run(move |worker| Ok(worker.call_method1("end_isolation", (token, call))?.unbind()));
    }

    fn evict(&self, token: u64) {
        self.run(move |worker| Ok(worker.call_method1("evict", (token,))?.unbind()));
    }

    fn release(&self, token: u64) {
        self.run(move |worker| {
            Ok(worker.call_method1(intern!(worker.py(), "release"), (token,))?.unbind())
        });
    }
}
