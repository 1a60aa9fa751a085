//! Passes calls and completions from Rust threads to an event loop, in batches.
//!
//! Rust threads append to a queue and write to a file descriptor, and the loop then drains the
//! queue on its own thread. The write is skipped if code on the loop is about to drain the queue
//! anyway (`awake`). `_runtime/bridge.py` runs the stores' coroutines.
//!
//! Invariants: nothing here attaches to the interpreter. A non-empty queue has either been
//! signalled or is being drained by code that is `awake`, regardless of any exception that Python
//! code raises. After `close`, new items are dropped, and their replies report a lost response.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};

use pyo3::exceptions::PyOSError;
use pyo3::prelude::*;
use pyo3::types::PyTuple;
use unanimity::base::sync::lock;

use crate::callbacks::call::{Call, PendingCall, PendingCalls};
use crate::errors;
use crate::events::Subscribed;
use crate::observe::logging;
use crate::once::intern;
use crate::threading::runtime::{self, Engine};
use crate::threading::wake::WakeSignal;

/// Builds a future's result, on the loop's thread.
pub(crate) type Make = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

pub(crate) enum Item {
    /// Completes a future.
    Complete { future: Py<PyAny>, make: Make },
    /// Runs a short callback that must not suspend. Any exception is logged.
    Run(Box<dyn FnOnce(Python<'_>) -> PyResult<()> + Send>),
    /// Calls a method in a runner.
    Call(Call),
}

/// The capacity that an empty queue retains.
const CAPACITY_KEPT: usize = 1_024;

#[derive(Default)]
struct Queue {
    items: VecDeque<Item>,
    awake: bool,
    closed: bool,
}

impl Queue {
    /// Pops the next item. If there is none, the loop is no longer `awake`.
    fn next(&mut self) -> Option<Item> {
        let item = self.items.pop_front();
        self.awake = item.is_some();
        if !self.awake && self.items.capacity() > CAPACITY_KEPT {
            // Free the memory after a rare burst of thousands of items.
            self.items = VecDeque::new();
        }
        item
    }
}

pub(crate) struct Shared {
    queue: Mutex<Queue>,
    /// `None` once the loop has closed, which a service that is still referenced may outlive.
    wake: RwLock<Option<WakeSignal>>,
    /// Whether log records are pending. They have a separate queue.
    has_logs: AtomicBool,
    /// The engines that call through this bridge. They are shut down with the loop.
    engines: Mutex<Vec<Weak<Engine>>>,
    /// The subscriptions whose handlers run on the loop.
    subscriptions: Mutex<Vec<Arc<Subscribed>>>,
}

impl Shared {
    fn with_wake<T: Default>(&self, action: impl FnOnce(&WakeSignal) -> T) -> T {
        let wake = self.wake.read().unwrap_or_else(PoisonError::into_inner);
        wake.as_ref().map_or_default(action)
    }

    pub(crate) fn push(&self, item: Item) {
        let mut queue = lock(&self.queue);
        if queue.closed {
            drop(queue);
            // Drop it outside the lock, because its reply may trigger another push.
            drop(item);
            return;
        }
        queue.items.push_back(item);
        let announce = !std::mem::replace(&mut queue.awake, true);
        drop(queue);
        if announce {
            self.with_wake(WakeSignal::send);
        }
    }

    /// Registers an engine to be shut down with the loop. Returns false if the loop is already
    /// closed.
    pub(crate) fn remember(&self, engine: Weak<Engine>) -> bool {
        let mut engines = lock(&self.engines);
        engines.retain(|known| known.strong_count() > 0);
        engines.push(engine);
        drop(engines);
        !self.is_closed()
    }

    pub(crate) fn is_closed(&self) -> bool {
        lock(&self.queue).closed
    }

    /// Registers a subscription to be ended with the loop. Returns false if the loop is already
    /// closed.
    pub(crate) fn remember_subscription(&self, subscribed: &Arc<Subscribed>) -> bool {
        let mut known = lock(&self.subscriptions);
        known.retain(|known| !known.is_over());
        known.push(Arc::clone(subscribed));
        drop(known);
        !self.is_closed()
    }

    fn end_subscriptions(&self) {
        let known = std::mem::take(&mut *lock(&self.subscriptions));
        for subscribed in known {
            subscribed.end();
        }
    }

    pub(crate) fn complete(&self, future: Py<PyAny>, make: Make) {
        self.push(Item::Complete { future, make });
    }

    pub(crate) fn has_logs(&self) {
        if !self.has_logs.swap(true, Ordering::SeqCst) {
            let mut queue = lock(&self.queue);
            if !queue.closed && !std::mem::replace(&mut queue.awake, true) {
                drop(queue);
                self.with_wake(WakeSignal::send);
            }
        }
    }
}

/// The event loop's end of the bridge.
#[pyclass(frozen)]
pub(crate) struct Bridge {
    pub(crate) shared: Arc<Shared>,
    pending: Mutex<PendingCalls>,
}

#[pymethods]
impl Bridge {
    #[new]
    fn new() -> PyResult<Self> {
        let wake = WakeSignal::new().map_err(|error| {
            PyOSError::new_err(format!("cannot open a file descriptor to wake the loop: {error}"))
        })?;
        let shared = Arc::new(Shared {
            queue: Mutex::new(Queue::default()),
            wake: RwLock::new(Some(wake)),
            has_logs: AtomicBool::new(false),
            engines: Mutex::new(Vec::new()),
            subscriptions: Mutex::new(Vec::new()),
        });
        logging::send_to(&shared);
        Ok(Self { shared, pending: Mutex::new(PendingCalls::default()) })
    }

    /// The file descriptor that the loop polls.
    fn fileno(&self) -> i32 {
        self.shared.with_wake(WakeSignal::fileno)
    }

    /// Called when the descriptor is readable. Completes futures up to the first store call, and
    /// returns true if a runner must take over.
    fn woken(&self, py: Python<'_>) -> PyResult<bool> {
        self.shared.with_wake(WakeSignal::clear);
        self.deliver_logs(py)?;
        loop {
            let mut queue = lock(&self.shared.queue);
            if let Some(Item::Call(_)) = queue.items.front() {
                return Ok(true);
            }
            let item = queue.next();
            drop(queue);
            match item {
                Some(Item::Complete { future, make }) => self.complete(py, &future, make)?,
                Some(Item::Run(run)) => {
                    self.log_unless_exit(py, errors::guarded(py, || run(py)))?;
                }
                Some(Item::Call(_)) => unreachable!("calls are left to the runners"),
                None => break,
            }
        }
        // Deliver records that were logged in the meantime. Later ones send a signal.
        self.deliver_logs(py)?;
        Ok(false)
    }

    /// Returns the next call for a runner, as `(token, method, arguments, keywords, context,
    /// is_async, timeout)`, after completing any futures queued before it. Returns `None` if the
    /// queue is empty and the runner can stop.
    fn next_call<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyTuple>>> {
        loop {
            let Some(item) = lock(&self.shared.queue).next() else { break };
            match item {
                Item::Complete { future, make } => self.complete(py, &future, make)?,
                Item::Run(run) => self.log_unless_exit(py, errors::guarded(py, || run(py)))?,
                Item::Call(call) => {
                    let started = errors::guarded(py, || call.start(py, &self.pending));
                    if let Ok(Some(ready)) = started {
                        return Ok(Some(ready));
                    }
                    self.log_unless_exit(py, started.map(drop))?;
                }
            }
        }
        // As in `woken`.
        self.deliver_logs(py)?;
        Ok(None)
    }

    /// Called when the most recent runner's call suspends. Returns true if another runner must take
    /// over.
    fn runner_suspends(&self) -> bool {
        lock(&self.pending).suspended();
        let mut queue = lock(&self.shared.queue);
        queue.awake = !queue.items.is_empty();
        queue.awake
    }

    /// Called when a runner is killed by an exit exception. If it had taken a call without starting
    /// it, that call's response is lost.
    fn runner_dies(&self, py: Python<'_>) -> PyResult<()> {
        let lost = lock(&self.pending).take_latest();
        let result = errors::guarded(py, || {
            drop(lost);
            Ok(())
        });
        self.log_unless_exit(py, result)
    }

    /// Called when a runner has exited, possibly because it was cancelled before it took a call.
    fn runner_ended(&self) {
        if self.runner_suspends() {
            self.shared.with_wake(WakeSignal::send);
        }
    }

    /// Reports the return value of a store's method.
    fn answer(&self, py: Python<'_>, token: u64, answer: &Bound<'_, PyAny>) -> PyResult<()> {
        self.deliver_answer(py, token, |call| call.returned(answer))
    }

    /// Reports the exception that a store's method raised.
    fn raised(&self, py: Python<'_>, token: u64, error: &Bound<'_, PyAny>) -> PyResult<()> {
        self.deliver_answer(py, token, |call| {
            call.raised(error);
            Ok(())
        })
    }

    /// Reports that a closing service has cancelled a call, or has not started it.
    fn interrupted(&self, py: Python<'_>, token: u64) -> PyResult<()> {
        self.deliver_answer(py, token, |call| {
            call.interrupted();
            Ok(())
        })
    }

    /// Called when the loop has closed. Nothing more is delivered, and the engines that used the
    /// loop close their journals, so that other processes can take over their coordinations.
    fn close(&self, py: Python<'_>) {
        let items = {
            let mut queue = lock(&self.shared.queue);
            queue.closed = true;
            std::mem::take(&mut queue.items)
        };
        *self.shared.wake.write().unwrap_or_else(PoisonError::into_inner) = None;
        let abandoned = std::mem::take(&mut *lock(&self.pending));
        let engines = std::mem::take(&mut *lock(&self.shared.engines));
        let unanswered = (items, abandoned);
        let (working, idle): (Vec<_>, Vec<_>) =
            engines.iter().filter_map(Weak::upgrade).partition(|it| it.waits_for_thread());
        py.detach(|| {
            self.shared.end_subscriptions();
            for engine in idle {
                engine.shut_down();
            }
            for engine in &working {
                engine.halt();
            }
        });
        if working.is_empty() {
            return drop(unanswered);
        }
        // A dropped call would be recorded as a failed attempt.
        std::mem::forget(unanswered);
        for engine in working {
            // Without the thread, the journal is closed at exit.
            drop(runtime::spawn("unanimity-close", move || engine.finish()));
        }
    }
}

impl Bridge {
    /// Sends a call's result to its reply. Does nothing after `close`.
    fn deliver_answer(
        &self,
        py: Python<'_>,
        token: u64,
        deliver_answer: impl FnOnce(PendingCall) -> PyResult<()>,
    ) -> PyResult<()> {
        let call = lock(&self.pending).take(token);
        let result = errors::guarded(py, || call.map_or(Ok(()), deliver_answer));
        self.log_unless_exit(py, result)
    }

    fn deliver_logs(&self, py: Python<'_>) -> PyResult<()> {
        if self.shared.has_logs.swap(false, Ordering::SeqCst) {
            let delivered = logging::deliver(py);
            // A logging error must not itself be logged.
            if let Err(error) = self.propagate_exit(py, delivered)? {
                error.write_unraisable(py, None);
            }
        }
        Ok(())
    }

    fn complete(&self, py: Python<'_>, future: &Py<PyAny>, make: Make) -> PyResult<()> {
        self.log_unless_exit(py, set(py, future, make))
    }

    /// Logs an exception from Python code and continues, unless it is an exit exception.
    fn log_unless_exit(&self, py: Python<'_>, result: PyResult<()>) -> PyResult<()> {
        if let Err(error) = self.propagate_exit(py, result)? {
            tracing::warn!("a listener raised an exception: {error}");
        }
        Ok(())
    }

    /// Propagates Ctrl-C and `sys.exit()` as the outer error, to the code that runs the loop. If
    /// the loop keeps running anyway, the descriptor signals the rest of the queue.
    fn propagate_exit(&self, py: Python<'_>, result: PyResult<()>) -> PyResult<PyResult<()>> {
        match result {
            Err(error) if errors::is_exit(py, &error) => {
                self.runner_ended();
                Err(error)
            }
            other => Ok(other),
        }
    }
}

fn set(py: Python<'_>, future: &Py<PyAny>, make: Make) -> PyResult<()> {
    let future = future.bind(py);
    // The future was cancelled in the meantime.
    if future.call_method0(intern!(py, "done"))?.is_truthy()? {
        return Ok(());
    }
    match errors::guarded(py, || make(py)) {
        Ok(value) => future.call_method1(intern!(py, "set_result"), (value,))?,
        Err(error) => future.call_method1(intern!(py, "set_exception"), (error.into_value(py),))?,
    };
    Ok(())
}
