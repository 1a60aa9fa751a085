//! Passes the requests of a run's state machine to the worker in Python, in order.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pyo3::prelude::*;
use unanimity::base::reply::{Lost, Reply};
use unanimity::base::sync::lock;
use unanimity::model::history::CallNumber;
use unanimity::model::queue::QueueSpec;
use unanimity::model::value::Text;
use unanimity::participants::workflows::{DrivenRun, WorkflowWorker};
use unanimity::protocol::workflow::{self, ActivationReply, TaskAnswer};

use super::activation::Activation;
use super::dispatch::queue_of;
use super::task::Task;
use crate::bridge::{Item, Shared};
use crate::call::{Argument, CallReply, Method};
use crate::errors;
use crate::once::intern;

/// Steps enforce their own timeouts.
const NO_TIMEOUT: Duration = Duration::from_secs(1 << 40);

/// The number of threads in this process that are working for a task.
static THREADS: AtomicUsize = AtomicUsize::new(0);

/// Whether a synchronous step is running, which only the end of the process can stop.
pub(crate) fn has_step_threads() -> bool {
    THREADS.load(Ordering::SeqCst) > 0
}

struct ReplyState<T: Lost> {
    reply: Option<Reply<T>>,
    /// The first response, while it waits for `threads`.
    answer: Option<T>,
    threads: usize,
}

/// A reply that is sent at most once, and not while a thread is working for its request.
pub(super) struct ReplyOnce<T: Lost>(Mutex<ReplyState<T>>);

impl<T: Lost> ReplyOnce<T> {
    fn new(reply: Reply<T>) -> Self {
        Self(Mutex::new(ReplyState { reply: Some(reply), answer: None, threads: 0 }))
    }

    /// Delays the reply until [`Self::thread_ends`]. Returns false if there is a response already.
    pub(super) fn thread_starts(&self) -> bool {
        let mut state = lock(&self.0);
        let is_open = state.reply.is_some() && state.answer.is_none();
        state.threads += usize::from(is_open);
        THREADS.fetch_add(usize::from(is_open), Ordering::SeqCst);
        is_open
    }

    pub(super) fn thread_ends(&self) {
        THREADS.fetch_sub(1, Ordering::SeqCst);
        self.update(|state| state.threads -= 1);
    }

    /// Sends the response of Python code.
    pub(super) fn respond(&self, py: Python<'_>, answer: T) -> PyResult<()> {
        errors::guarded(py, || {
            self.send(answer);
            Ok(())
        })
    }

    fn send(&self, answer: T) {
        self.update(|state| {
            if state.reply.is_some() {
                state.answer.get_or_insert(answer);
            }
        });
    }

    fn update(&self, change: impl FnOnce(&mut ReplyState<T>)) {
        let mut state = lock(&self.0);
        change(&mut state);
        if state.threads == 0
            && let Some(answer) = state.answer.take()
            && let Some(reply) = state.reply.take()
        {
            drop(state);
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
    step_queues: Vec<QueueSpec>,
    required: Vec<Text>,
    code: Text,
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
        let (bridge, worker) = (Arc::clone(bridge), Arc::new(worker.unbind()));
        Ok(Self { bridge, worker, work, queue, step_queues, required, code })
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

    fn step_queues(&self) -> &[QueueSpec] {
        &self.step_queues
    }

    fn required(&self) -> &[Text] {
        &self.required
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
        let reply = Arc::new(ReplyOnce::new(reply));
        let attachment = run.attachment.clone();
        let task = Task { run, task, reply: Arc::clone(&reply) };
        let argument = Argument::Made(Box::new(|py| Ok((task,).into_pyobject(py)?.unbind())));
        // A traceback may keep the task alive, so its reply cannot wait for the drop.
        let reply = CallReply::Callback(Box::new(move |_| reply.send(TaskAnswer::Interrupted)));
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
