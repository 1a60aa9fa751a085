//! Passes the requests of a run's state machine to the worker in Python, in order.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use pyo3::prelude::*;
use unanimity::base::reply::{Lost, Reply};
use unanimity::base::sync::lock;
use unanimity::model::value::Text;
use unanimity::model::workflow::history::CallNumber;
use unanimity::model::workflow::queue::QueueSpec;
use unanimity::participants::workflows::{DrivenRun, WorkflowWorker};
use unanimity::protocol::workflow::{self, ActivationReply, TaskAnswer};

use super::activation::Activation;
use super::dispatch::queue_of;
use super::task::Task;
use crate::callbacks::call::{Argument, CallReply, Method};
use crate::errors;
use crate::once::intern;
use crate::threading::bridge::{Item, Shared};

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
        let reply = lock(&self.0).take();
        errors::guarded(py, || {
            if let Some(reply) = reply {
                reply.send(answer);
            }
            Ok(())
        })
    }
}

/// Adapts `_workflows.worker.task_dispatcher.WorkflowStore`.
pub(crate) struct PythonWorker {
    bridge: Arc<Shared>,
    worker: Arc<Py<PyAny>>,
    work: Arc<Method>,
    queue: Option<QueueSpec>,
    step_queues: Vec<QueueSpec>,
    required: Vec<Text>,
    code: Text,
    key: Text,
    keyed_queue: Option<Text>,
    key_position: Option<usize>,
    timeout: Option<i64>,
    joins: bool,
}

impl PythonWorker {
    pub(crate) fn adapt(
        bridge: &Arc<Shared>,
        worker: Bound<'_, PyAny>,
        owner: &str,
    ) -> PyResult<Self> {
        let callable = worker.getattr("work")?.unbind();
        let work = Method::new(bridge, callable, true, owner, "work");
        let queue = queue_of(worker.getattr("queue")?.extract::<Option<String>>()?.as_deref())?;
        let strings = |name| worker.getattr(name)?.extract::<Vec<String>>();
        let step_queues =
            strings("step_queues")?.into_iter().filter_map(|it| queue_of(Some(&it)).transpose());
        let step_queues = step_queues.collect::<PyResult<_>>()?;
        let required = strings("required")?.into_iter().map(Text::from).collect();
        let code = worker.getattr("code")?.extract::<String>()?.into();
        let key = worker.getattr("key")?.extract::<String>()?.into();
        let keyed_queue =
            worker.getattr("keyed_queue")?.extract::<Option<String>>()?.map(Text::from);
        let key_position = worker.getattr("key_position")?.extract()?;
        let timeout = worker.getattr("run_timeout")?.extract()?;
        let joins = worker.getattr("joins")?.extract()?;
        let (bridge, worker) = (Arc::clone(bridge), Arc::new(worker.unbind()));
        Ok(Self {
            bridge,
            worker,
            work,
            queue,
            step_queues,
            required,
            code,
            key,
            keyed_queue,
            key_position,
            timeout,
            joins,
        })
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

    fn keyed_queue(&self) -> Option<&Text> {
        self.keyed_queue.as_ref()
    }

    fn timeout(&self) -> Option<i64> {
        self.timeout
    }

    fn joins(&self) -> bool {
        self.joins
    }

    fn key_position(&self) -> Option<usize> {
        self.key_position
    }

    fn step_queues(&self) -> &[QueueSpec] {
        &self.step_queues
    }

    fn required(&self) -> &[Text] {
        &self.required
    }

    fn key_parameter(&self) -> Text {
        self.key.clone()
    }

    fn code(&self) -> Text {
        self.code.clone()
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
        // The engine gets the response only when the attempt has ended, with its threads.
        let response = Arc::new(Mutex::new(None));
        let slot = Arc::clone(&response);
        let keep = ReplyOnce::new(Reply::new(move |answer| *lock(&slot) = Some(answer)));
        let attachment = run.attachment.clone();
        let task = Task { run, task, reply: keep };
        let argument = Argument::Made(Box::new(|py| Ok((task,).into_pyobject(py)?.unbind())));
        let reply = CallReply::Callback(Box::new(move |_| {
            let answer = lock(&response).take();
            reply.send(answer.unwrap_or(TaskAnswer::Interrupted));
        }));
        self.work.call_for(attachment, argument, NO_TIMEOUT, reply);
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
