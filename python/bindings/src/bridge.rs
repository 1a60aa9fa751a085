//! Passes calls and completions from Rust threads to one event loop, in batches.
//!
//! Rust threads append to a queue and write to a file descriptor; the loop then takes the whole
//! queue on its own thread. Nothing is written while code on the loop is about to take the queue
//! anyway (`awake`). `_runtime/bridge.py` runs the coroutines of stores.
//!
//! Invariants: nothing here attaches to the interpreter; a queue with entries has been announced,
//! or is taken by whoever is `awake`, whatever Python code raises meanwhile; after `close`, new
//! entries are dropped, and their replies report a lost answer.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use pyo3::exceptions::PyOSError;
use pyo3::prelude::*;
use pyo3::types::PyTuple;

use crate::call::{Call, PendingCall, PendingCalls};
use crate::events::Subscribed;
use crate::once::intern;
use crate::runtime::Engine;
use crate::wake::WakeSignal;
use crate::{errors, logging};

/// Makes the value that a future is completed with, on the loop's thread.
pub(crate) type Make = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

pub(crate) enum Item {
    /// Completes a future.
    Complete { future: Py<PyAny>, make: Make },
    /// Runs something short that must not suspend; what it raises is logged.
    Run(Box<dyn FnOnce(Python<'_>) -> PyResult<()> + Send>),
    /// Calls a method, in a runner.
    Call(Call),
}

/// The capacity that an empty queue keeps.
const CAPACITY_KEPT: usize = 1_024;

#[derive(Default)]
struct Queue {
    items: VecDeque<Item>,
    awake: bool,
    closed: bool,
}

impl Queue {
    /// Takes the next item; with `None`, the loop is no longer `awake`.
    fn next(&mut self) -> Option<Item> {
        let item = self.items.pop_front();
        self.awake = item.is_some();
        if !self.awake && self.items.capacity() > CAPACITY_KEPT {
            // Frees the memory after a rare burst of thousands of items.
            self.items = VecDeque::new();
        }
        item
    }
}

pub(crate) struct Shared {
    queue: Mutex<Queue>,
    wake: WakeSignal,
    /// Whether log records wait; they have a queue of their own.
    has_logs: AtomicBool,
    /// The engines that call through this bridge; they end with the loop.
    engines: Mutex<Vec<Weak<Engine>>>,
    /// The subscriptions whose handlers run on the loop.
    subscriptions: Mutex<Vec<Arc<Subscribed>>>,
}

impl Shared {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn push(&self, item: Item) {
        let mut queue = self.queue();
        if queue.closed {
            drop(queue);
            // Dropped outside the lock: a reply inside it may lead to another push.
            drop(item);
            return;
        }
        queue.items.push_back(item);
        let announce = !std::mem::replace(&mut queue.awake, true);
        drop(queue);
        if announce {
            self.wake.send();
        }
    }

    /// Registers an engine that ends with the loop; false if the loop has ended already.
    pub(crate) fn remember(&self, engine: Weak<Engine>) -> bool {
        let mut engines = self.engines.lock().unwrap_or_else(PoisonError::into_inner);
        engines.retain(|known| known.strong_count() > 0);
        engines.push(engine);
        drop(engines);
        !self.queue().closed
    }

    /// Registers a subscription that ends with the loop; false if the loop has ended already.
    pub(crate) fn remember_subscription(&self, subscribed: &Arc<Subscribed>) -> bool {
        let mut known = self.subscriptions.lock().unwrap_or_else(PoisonError::into_inner);
        known.retain(|known| !known.is_over());
        known.push(Arc::clone(subscribed));
        drop(known);
        !self.queue().closed
    }

    fn end_subscriptions(&self) {
        let known = {
            let mut known = self.subscriptions.lock().unwrap_or_else(PoisonError::into_inner);
            std::mem::take(&mut *known)
        };
        for subscribed in known {
            subscribed.end();
        }
    }

    pub(crate) fn complete(&self, future: Py<PyAny>, make: Make) {
        self.push(Item::Complete { future, make });
    }

    pub(crate) fn has_logs(&self) {
        if !self.has_logs.swap(true, Ordering::SeqCst) {
            let mut queue = self.queue();
            if !queue.closed && !std::mem::replace(&mut queue.awake, true) {
                drop(queue);
                self.wake.send();
            }
        }
    }

    /// See [`Queue::next`].
    fn take(&self) -> Option<Item> {
        self.queue().next()
    }
}

/// The end of the bridge that one event loop uses.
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
            wake,
            has_logs: AtomicBool::new(false),
            engines: Mutex::new(Vec::new()),
            subscriptions: Mutex::new(Vec::new()),
        });
        logging::send_to(&shared);
        Ok(Self { shared, pending: Mutex::new(PendingCalls::default()) })
    }

    /// The descriptor that the loop reads.
    fn fileno(&self) -> i32 {
        self.shared.wake.fileno()
    }

    /// Called when the descriptor is readable: completes futures up to the first call of a store.
    /// True if a runner must continue.
    fn woken(&self, py: Python<'_>) -> PyResult<bool> {
        self.shared.wake.clear();
        self.deliver_logs(py)?;
        loop {
            let mut queue = self.shared.queue();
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
        // Records that were logged meanwhile. Later ones send a signal.
        self.deliver_logs(py)?;
        Ok(false)
    }

    /// The next call for a runner, as `(token, method, arguments, keywords, context, is_async,
    /// timeout)`; completes futures before it. `None` if the queue is empty, and the runner can
    /// stop.
    fn next_call<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyTuple>>> {
        while let Some(item) = self.shared.take() {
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

    /// The call of the latest runner suspends: true if another runner must continue.
    fn runner_suspends(&self) -> bool {
        self.pending().suspended();
        let mut queue = self.shared.queue();
        queue.awake = !queue.items.is_empty();
        queue.awake
    }

    /// A runner ends with an exception that ends the program: if it had taken a call and not begun
    /// it, the answer of that call is lost.
    fn runner_dies(&self, py: Python<'_>) -> PyResult<()> {
        let lost = self.pending().take_latest();
        let result = errors::guarded(py, || {
            drop(lost);
            Ok(())
        });
        self.log_unless_exit(py, result)
    }

    /// A runner has ended, perhaps because it was cancelled before it took a call.
    fn runner_ended(&self) {
        if self.runner_suspends() {
            self.shared.wake.send();
        }
    }

    /// A store's method returned this.
    fn answer(&self, py: Python<'_>, token: u64, answer: &Bound<'_, PyAny>) -> PyResult<()> {
        self.deliver_answer(py, token, |call| call.returned(answer))
    }

    /// A store's method raised this.
    fn raised(&self, py: Python<'_>, token: u64, error: &Bound<'_, PyAny>) -> PyResult<()> {
        self.deliver_answer(py, token, |call| {
            call.raised(error);
            Ok(())
        })
    }

    /// The loop has ended: nothing is delivered any more, and the engines that called through it
    /// close their journals, so that other processes can take their coordinations over.
    fn close(&self, py: Python<'_>) {
        let items = {
            let mut queue = self.shared.queue();
            queue.closed = true;
            std::mem::take(&mut queue.items)
        };
        let abandoned = std::mem::take(&mut *self.pending());
        let engines = {
            let mut engines = self.shared.engines.lock().unwrap_or_else(PoisonError::into_inner);
            std::mem::take(&mut *engines)
        };
        py.detach(|| {
            self.shared.end_subscriptions();
            for engine in engines.iter().filter_map(Weak::upgrade) {
                engine.shut_down();
            }
        });
        drop((items, abandoned));
    }
}

impl Bridge {
    fn pending(&self) -> MutexGuard<'_, PendingCalls> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends the answer of a call to its reply; after `close`, there is none.
    fn deliver_answer(
        &self,
        py: Python<'_>,
        token: u64,
        deliver_answer: impl FnOnce(PendingCall) -> PyResult<()>,
    ) -> PyResult<()> {
        let call = self.pending().take(token);
        let result = errors::guarded(py, || call.map_or(Ok(()), deliver_answer));
        self.log_unless_exit(py, result)
    }

    fn deliver_logs(&self, py: Python<'_>) -> PyResult<()> {
        if self.shared.has_logs.swap(false, Ordering::SeqCst) {
            let delivered = logging::deliver(py);
            // An error of logging must not be logged itself.
            if let Err(error) = self.pass_exit_on(py, delivered)? {
                error.write_unraisable(py, None);
            }
        }
        Ok(())
    }

    fn complete(&self, py: Python<'_>, future: &Py<PyAny>, make: Make) -> PyResult<()> {
        self.log_unless_exit(py, set(py, future, make))
    }

    /// Logs an exception of Python code, and continues.
    fn log_unless_exit(&self, py: Python<'_>, result: PyResult<()>) -> PyResult<()> {
        if let Err(error) = self.pass_exit_on(py, result)? {
            tracing::warn!("a listener raised: {error}");
        }
        Ok(())
    }

    /// Returns Ctrl-C and `sys.exit()` as an error, for the caller of the loop. If the loop runs on
    /// nevertheless, the descriptor signals the rest of the queue.
    fn pass_exit_on(&self, py: Python<'_>, result: PyResult<()>) -> PyResult<PyResult<()>> {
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
    // The future was cancelled meanwhile.
    if future.call_method0(intern!(py, "done"))?.is_truthy()? {
        return Ok(());
    }
    match errors::guarded(py, || make(py)) {
        Ok(value) => future.call_method1(intern!(py, "set_result"), (value,))?,
        Err(error) => future.call_method1(intern!(py, "set_exception"), (error.into_value(py),))?,
    };
    Ok(())
}
