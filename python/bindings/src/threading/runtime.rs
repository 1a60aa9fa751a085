//! The package's threads and open engines, which are created on demand and closed at exit.
//!
//! Invariants: a forked child never touches its parent's runtime, engines or locks, because their
//! threads do not exist in the child. An engine is shut down once, and concurrent callers wait for
//! that. At interpreter exit, every open journal is flushed, and the runtime is dropped without
//! waiting for its tasks.

use std::cell::RefCell;
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once, Weak, mpsc};
use std::thread;
use std::time::Duration;

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::runtime::{Builder, Handle, Runtime};
use unanimity::base::reply;
use unanimity::base::sync::lock;
use unanimity::base::system::without_signals;
use unanimity::base::tasks::spawn_thread;
use unanimity::db::{lock_file, process};
use unanimity::engine;
use unanimity::events::EventBus;
use unanimity::locks::{LockManager, ShutdownSignal};

#[cfg(feature = "wheel")]
use crate::consensus::Node;
use crate::errors;
use crate::observe::logging;
use crate::stores::store_lease::StoreLease;
use crate::threading::step_threads::StepThreads;

struct ProcessRuntime {
    pid: u32,
    runtime: Runtime,
}

static RUNTIME: Mutex<Option<ProcessRuntime>> = Mutex::new(None);
/// The open engines. An engine whose service was dropped keeps running, and is flushed at exit.
static OPEN: Mutex<Vec<Arc<Engine>>> = Mutex::new(Vec::new());

/// The server-backed lock managers, whose locks are released at exit.
static LOCKS: Mutex<Vec<OpenManager>> = Mutex::new(Vec::new());

/// The event buses, which are closed at exit.
static BUSES: Mutex<Vec<Weak<dyn EventBus>>> = Mutex::new(Vec::new());

/// The cluster nodes. A dropped node keeps running, and leaves its cluster at exit.
#[cfg(feature = "wheel")]
static NODES: Mutex<Vec<Arc<Node>>> = Mutex::new(Vec::new());

/// A lock manager, which may be dropped before its shutdown is complete.
type OpenManager = (Weak<dyn LockManager>, ShutdownSignal);

/// How long to wait at exit for a dropped lock manager to shut down.
const SHUTDOWN_WAIT: Duration = Duration::from_secs(3);

/// How long to wait at exit for buses. In-flight handlers no longer have a loop to finish on.
const BUSES_WAIT: Duration = Duration::from_secs(2);

/// How long a closing engine waits for its journal to record the last outcomes.
const RECORDING_WAIT: Duration = Duration::from_secs(1);

/// The number of forks between the process that loaded the module and this one.
static FORKS: AtomicU64 = AtomicU64::new(0);

/// The default number of worker threads. They only wait for sockets and timers. With a second one,
/// every response would first wake a thread that polls for work and finds none.
const WORKERS: usize = 1;

/// A running engine, which is shut down once.
pub(crate) struct Engine {
    coordinator: engine::Coordinator,
    step_threads: StepThreads,
    /// `None` once the engine has shut down.
    leases: Mutex<Option<Vec<StoreLease>>>,
    pid: u32,
}

impl Engine {
    /// Registers a new engine, so that it is flushed at exit.
    pub(crate) fn started(
        coordinator: engine::Coordinator,
        step_threads: StepThreads,
        leases: Vec<StoreLease>,
    ) -> Arc<Self> {
        let (pid, leases) = (std::process::id(), Mutex::new(Some(leases)));
        let engine = Arc::new(Self { coordinator, step_threads, leases, pid });
        lock(&OPEN).push(Arc::clone(&engine));
        engine
    }

    /// Whether the engine's threads are in this process. False in a forked child.
    pub(crate) fn is_of_this_process(&self) -> bool {
        self.pid == std::process::id()
    }

    /// Whether a thread is working for an attempt. Closing the journal would let another process
    /// repeat or compensate it concurrently.
    pub(crate) fn waits_for_thread(&self) -> bool {
        self.step_threads.is_working()
    }

    /// Shuts down a stopped engine, once its threads have ended and their outcomes are recorded.
    /// Blocks.
    pub(crate) fn finish(&self) {
        while self.waits_for_thread() {
            thread::sleep(Duration::from_millis(10));
        }
        let (reply, recorded) = reply::channel();
        self.close(reply);
        if matches!(recorded.recv_timeout(RECORDING_WAIT), Err(mpsc::RecvTimeoutError::Timeout)) {
            tracing::warn!(
                "closing before the journal has confirmed the last outcomes; the next process \
                 repeats the calls that were not recorded"
            );
        }
        self.shut_down();
    }

    /// Shuts down the engine, or waits for a concurrent shutdown. Blocks.
    pub(crate) fn shut_down(&self) {
        let mut leases = lock(&self.leases);
        // In a forked child, this would wait for threads that do not exist.
        if let Some(leases) = leases.take_if(|_| self.is_of_this_process()) {
            self.coordinator.shut_down_without_stores();
            leases.into_iter().for_each(StoreLease::release);
        }
        drop(leases);
        let own = std::ptr::from_ref(self);
        let closed: Vec<_> =
            lock(&OPEN).extract_if(.., |open| std::ptr::eq(Arc::as_ptr(open), own)).collect();
        drop(closed);
    }
}

impl Deref for Engine {
    type Target = engine::Coordinator;

    fn deref(&self) -> &Self::Target {
        &self.coordinator
    }
}

/// A counter that changes in the child on every fork, as a cheap check of the owning process.
pub(crate) fn forks() -> u64 {
    FORKS.load(Ordering::Relaxed)
}

/// Returns the runtime's handle. The first service in the process determines the number of workers.
pub(crate) fn handle(workers: Option<usize>) -> PyResult<Handle> {
    let mut current = lock(&RUNTIME);
    let pid = std::process::id();
    if current.as_ref().is_some_and(|current| current.pid != pid) {
        // The parent's threads do not exist here, so dropping their runtime would hang.
        std::mem::forget(current.take());
    }
    if let Some(current) = current.as_ref() {
        return Ok(current.runtime.handle().clone());
    }
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(workers.unwrap_or(WORKERS)).thread_name("unanimity-worker").enable_all();
    let runtime = without_signals(|| builder.build())
        .map_err(|error| PyRuntimeError::new_err(format!("cannot start threads: {error}")))?;
    let handle = runtime.handle().clone();
    *current = Some(ProcessRuntime { pid, runtime });
    Ok(handle)
}

/// Runs blocking work on a new thread.
pub(crate) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> PyResult<()> {
    spawn_thread(name, work)?;
    Ok(())
}

/// Registers a lock manager so that its locks are released at exit. The caller holds the GIL, so no
/// fork can happen during the call.
pub(crate) fn close_at_exit(manager: &Arc<dyn LockManager>, signal: ShutdownSignal) {
    let mut locks = lock(&LOCKS);
    locks.retain(|(_, signal)| !signal.is_complete());
    locks.push((Arc::downgrade(manager), signal));
}

/// Registers an event bus so that it is closed at exit. See [`close_at_exit`].
pub(crate) fn close_bus_at_exit(bus: &Arc<dyn EventBus>) {
    let mut buses = lock(&BUSES);
    buses.retain(|known| known.strong_count() > 0);
    buses.push(Arc::downgrade(bus));
}

/// Registers a node before it starts. See [`close_at_exit`].
#[cfg(feature = "wheel")]
pub(crate) fn keep_node(node: &Arc<Node>) {
    let mut nodes = lock(&NODES);
    nodes.retain(|known| Arc::strong_count(known) > 1 || known.is_running());
    if !nodes.iter().any(|known| Arc::ptr_eq(known, node)) {
        nodes.push(Arc::clone(node));
    }
}

/// Unregisters a node before it is closed. See [`keep_node`].
#[cfg(feature = "wheel")]
pub(crate) fn forget_node(node: &Arc<Node>) {
    lock(&NODES).retain(|known| !Arc::ptr_eq(known, node));
}

/// Closes the buses concurrently, waiting at most `BUSES_WAIT`.
fn close_buses(buses: Vec<Weak<dyn EventBus>>) {
    let (sender, closed) = mpsc::channel::<()>();
    for bus in buses.into_iter().filter_map(|bus| bus.upgrade()) {
        let sender = sender.clone();
        let close = move || {
            bus.close();
            drop(sender);
        };
        // If no thread can be started, the bus is left as it would be after a crash.
        let _ = spawn("unanimity-close", close);
    }
    drop(sender);
    let _ = closed.recv_timeout(BUSES_WAIT);
}

/// The last stage of the exit. Flushes every open journal, stops the threads, and passes the last
/// records to `logging`.
#[pyfunction]
pub(crate) fn shutdown(py: Python<'_>) -> PyResult<()> {
    let (locks, buses) = (take(&LOCKS), take(&BUSES));
    #[cfg(feature = "wheel")]
    let nodes = take(&NODES);
    py.detach(|| {
        close_buses(buses);
        let open = std::mem::take(&mut *lock(&OPEN));
        let (working, idle): (Vec<_>, Vec<_>) =
            open.into_iter().partition(|engine| engine.waits_for_thread());
        for engine in idle {
            engine.shut_down();
        }
        if !working.is_empty() {
            // A step's thread works until the process ends, so its run must be kept until then.
            #[cfg(feature = "wheel")]
            std::mem::forget(nodes);
            return std::mem::forget((working, locks));
        }
        // Do this after the engines, which release their own locks.
        for (manager, signal) in locks {
            match manager.upgrade() {
                Some(manager) => manager.close(),
                None => drop(signal.wait(SHUTDOWN_WAIT)),
            }
        }
        let current = lock(&RUNTIME).take();
        match current {
            Some(current) if current.pid == std::process::id() => {
                #[cfg(feature = "wheel")]
                for node in &nodes {
                    node.close_at_exit(current.runtime.handle());
                }
                current.runtime.shutdown_background();
            }
            other => std::mem::forget(other),
        }
    });
    logging::deliver(py)
}

/// The locks that are held across a fork, so that the child cannot inherit them locked by another
/// thread.
struct ForkGuards {
    open: MutexGuard<'static, Vec<Arc<Engine>>>,
    pending: MutexGuard<'static, logging::Pending>,
    lock_files: lock_file::Fork,
}

thread_local! {
    static FORK_GUARDS: RefCell<Option<ForkGuards>> = const { RefCell::new(None) };
}

/// Takes the locks while holding the GIL, which their holders never need. This is an OS-level fork
/// handler rather than a Python one, because other threads may run between Python's hooks, and one
/// that waited for these locks would deadlock.
extern "C" fn before_fork() {
    let (open, pending) = (lock(&OPEN), logging::pending());
    // Take this last, because a holder of the other locks may open or close lock files.
    let all = ForkGuards { open, pending, lock_files: lock_file::before_fork() };
    let _ = FORK_GUARDS.try_with(|held| *held.borrow_mut() = Some(all));
}

extern "C" fn after_fork_in_parent() {
    let _ = FORK_GUARDS.try_with(|held| held.borrow_mut().take());
}

extern "C" fn after_fork_in_child() {
    let held = FORK_GUARDS.try_with(|held| held.borrow_mut().take());
    if let Ok(Some(mut held)) = held {
        // Leak them, because dropping them would wait for threads that do not exist.
        std::mem::forget(std::mem::take(&mut *held.open));
        held.pending.forget();
        held.lock_files.in_child();
    }
}

/// Drains a registry.
fn take<T>(known: &Mutex<Vec<T>>) -> Vec<T> {
    std::mem::take(&mut *lock(known))
}

/// Leaks objects that belong to the parent, so that they are never dropped.
fn leak_all<'a, T: ?Sized + 'a>(known: impl Iterator<Item = &'a Weak<T>>) {
    known.filter_map(Weak::upgrade).for_each(std::mem::forget);
}

/// Called by Python in a forked child. Forgets the parent's objects without closing them.
#[pyfunction]
pub(crate) fn leave_all_to_parent() {
    FORKS.fetch_add(1, Ordering::Relaxed);
    // Leak them, because their threads and tasks belong to the parent.
    leak_all(take(&LOCKS).iter().map(|(manager, _)| manager));
    leak_all(take(&BUSES).iter());
    #[cfg(feature = "wheel")]
    std::mem::forget(take(&NODES));
}

/// Raises if an object belongs to the parent process, whose threads do not exist in this one.
pub(crate) fn check_process(py: Python<'_>, what: &str, pid: u32) -> PyResult<()> {
    let own = std::process::id();
    if pid == own {
        return Ok(());
    }
    let message = format!(
        "{what} belongs to process {pid} and cannot be used in forked process {own}; create a \
         new one after the fork"
    );
    Err(errors::exception(py, "ServiceElsewhere", &message, &[("code", "service.forked")]))
}

/// Registers the handlers for forks and for the exit.
pub(crate) fn register(module: &Bound<'_, PyModule>) -> PyResult<()> {
    // After a second import, a second handler would wait for the locks that the first one holds.
    static AT_FORK: Once = Once::new();
    AT_FORK.call_once(|| process::at_fork(before_fork, after_fork_in_parent, after_fork_in_child));
    let py = module.py();
    // Exit handlers run in reverse order, so import `logging` first to keep it open for the last
    // records.
    py.import("logging")?;
    let sequence = py.import("unanimity._base.exit_sequence")?;
    sequence.call_method1("install", (module.getattr("shutdown")?,))?;
    let os = py.import("os")?;
    if os.hasattr("register_at_fork")? {
        let options = pyo3::types::PyDict::new(py);
        options.set_item("after_in_child", module.getattr("leave_all_to_parent")?)?;
        os.call_method("register_at_fork", (), Some(&options))?;
    }
    Ok(())
}
