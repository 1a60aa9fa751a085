//! The Python class for all built-in lock managers.
//!
//! `kinds` builds the managers, `wait` handles requests that may wait for a lock, and `python`
//! adapts a user's own manager. A method returns its result if it is available immediately, and an
//! awaitable otherwise. Invariants: no method blocks. A manager inherited by a forked child cannot
//! be used. The file is long because it contains all methods of one class.

pub(crate) mod convert;
mod interface;
mod kinds;
mod layered;
mod listener;
mod python;
mod wait;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::PyDict;
use unanimity::base::reply::Reply;
use unanimity::journal::ServiceEntry;
use unanimity::locks::local::LocalLockManager;
use unanimity::locks::{self, Acquired, Grant, LockError, LockId, LockReply, Terms};
use unanimity::model::ids::StoreName;
use unanimity::model::request::{ConsistencyLevel, CoordinationType};
use unanimity::protocol::{lock_block, lock_plan};

use crate::errors;
use crate::errors::Raise;
use crate::threading::bridge::{Bridge, Shared};
use crate::threading::futures::{close_once, plain, reply_to_future, try_now};
use crate::threading::runtime;

use convert::Names;
use layered::LayeredLocks;
use listener::PythonListener;
use python::PythonLocks;
use wait::{Shape, Wait};

#[cfg(feature = "wheel")]
pub(crate) use convert::graph;
pub(crate) use convert::infos;
pub(crate) use wait::LockWait;

/// The timeout for the first connection to a server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A built-in lock manager. Its methods are bound to the first event loop that uses it, but
/// services can use it from any loop.
#[pyclass(frozen)]
pub(crate) struct LockManager {
    manager: Arc<dyn locks::LockManager>,
    /// The same manager, if its locks are in-process. An uncontended lock then needs no reply.
    local: Option<Arc<LocalLockManager>>,
    bounds: Bounds,
    event_loop: OnceLock<LoopHandle>,
    forks: u64,
    pid: u32,
    closed: AtomicBool,
}

/// The event loop that uses a manager.
struct LoopHandle {
    bridge: Arc<Shared>,
    create_future: Py<PyAny>,
}

/// Limits that apply to every request to this manager.
pub(crate) struct Bounds {
    /// The maximum wait.
    pub(crate) wait_max: Option<Duration>,
    /// The default lease.
    pub(crate) lease: Option<Duration>,
}

impl Bounds {
    /// Converts from seconds. A value that does not fit in a `Duration` means no limit.
    fn of(wait_max: Option<f64>, lease: Option<f64>) -> Self {
        let time = |seconds: Option<f64>| Duration::try_from_secs_f64(seconds?).ok();
        Self { wait_max: time(wait_max), lease: time(lease) }
    }
}

#[pymethods]
impl LockManager {
    /// Creates a manager of this kind. The limits are in seconds and apply to every request.
    #[new]
    fn new(
        py: Python<'_>,
        kind: &str,
        settings: &Bound<'_, PyDict>,
        wait_max: Option<f64>,
        lease: Option<f64>,
    ) -> PyResult<Self> {
        let kinds::Made { manager, local } = kinds::make(py, kind, settings)?;
        Ok(Self {
            manager,
            local,
            bounds: Bounds::of(wait_max, lease),
            event_loop: OnceLock::new(),
            forks: runtime::forks(),
            pid: std::process::id(),
            closed: AtomicBool::new(false),
        })
    }

    /// Binds the manager to this bridge's event loop. `create_future` is that loop's method.
    fn attach_to_loop(&self, bridge: &Bound<'_, Bridge>, create_future: Py<PyAny>) {
        let bridge = Arc::clone(&bridge.get().shared);
        let _ = self.event_loop.set(LoopHandle { bridge, create_future });
    }

    /// Connects to the server. Returns True, or a future of it.
    fn reach(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.check_process(py)?;
        self.query(py, plain, |reply| {
            let told = move |reached: Result<(), LockError>| reply.send(reached.map(|()| true));
            self.manager.reach(CONNECT_TIMEOUT, Reply::new(told));
        })
    }

    /// Whether the server's latest error was a missing privilege.
    fn was_denied(&self) -> bool {
        self.manager.was_denied()
    }

    /// Registers callbacks that run on the event loop: `lost(lock_id, requester_id, reason,
    /// is_lease_end)` when a lock is lost, `suspended(lock_id, requester_id, seconds_left)` when
    /// the server stops responding, and `resumed(lock_id, requester_id)` when it responds again.
    fn listen(
        &self,
        py: Python<'_>,
        lost: Py<PyAny>,
        suspended: Py<PyAny>,
        resumed: Py<PyAny>,
    ) -> PyResult<()> {
        let bridge = Arc::clone(&self.event_loop(py)?.bridge);
        let [lost, suspended, resumed] = [lost, suspended, resumed].map(Arc::new);
        self.manager.listen(Arc::new(PythonListener { bridge, lost, suspended, resumed }));
        Ok(())
    }

    /// Requests a lock. Returns a `LockAcquisitionResult`, or a `LockWait` for one.
    fn acquire(
        &self,
        py: Python<'_>,
        names: Names<'_>,
        timeout: &Bound<'_, PyAny>,
        lease: Option<f64>,
        owner: Option<&str>,
    ) -> PyResult<Py<PyAny>> {
        self.request(py, &names, timeout, (lease, owner), Shape::Result)
    }

    /// Requests a lock. Returns an `ActiveLock`, or a `LockWait` for one. Raises if the lock is not
    /// granted.
    fn hold(
        &self,
        py: Python<'_>,
        names: Names<'_>,
        timeout: &Bound<'_, PyAny>,
        lease: Option<f64>,
        owner: Option<&str>,
    ) -> PyResult<Py<PyAny>> {
        self.request(py, &names, timeout, (lease, owner), Shape::Active)
    }

    /// Requests several locks, all or nothing. Returns a list of `ActiveLock` in request order, or
    /// a `LockWait` for it. Raises if the locks are not granted. If `may_extend` is set, it may
    /// wait for half as long again, as the engine's requests do.
    fn hold_many(
        &self,
        py: Python<'_>,
        wishes: Vec<(Bound<'_, PyAny>, Bound<'_, PyAny>)>,
        requester: &Bound<'_, PyAny>,
        limits: (Bound<'_, PyAny>, Option<f64>, bool),
        owner: Option<&str>,
    ) -> PyResult<Py<PyAny>> {
        self.check_process(py)?;
        let (timeout, lease, may_extend) = limits;
        let requests = wishes.iter().map(|(resource, mode)| {
            convert::lock_request(
                &self.bounds,
                &(resource.clone(), mode.clone(), requester.clone()),
                &timeout,
                (lease, owner),
            )
        });
        let requests = requests.collect::<PyResult<Vec<_>>>()?;
        let Some(first) = requests.first() else {
            return Ok(pyo3::types::PyList::empty(py).into_any().unbind());
        };
        let wait = Wait::new(
            &self.manager,
            first.requester.clone(),
            Shape::Many(convert::order(&requests)),
        );
        let timeout = first.timeout.filter(|_| may_extend).unwrap_or_default();
        let spare = self.bounds.wait_max.unwrap_or(Duration::MAX).saturating_sub(timeout);
        let extension = spare.min(timeout / 2);
        let terms = Terms { extension, ..Terms::default() };
        let grants = |acquired: Result<Acquired, LockError>| acquired.map(|it| it.grants);
        let id =
            self.manager.acquire_on_terms(requests, terms, wait.reply_many().from_answer(grants));
        self.answer(py, wait, id)
    }

    /// Releases several locks together. Returns a future for each whose release is pending.
    fn release_many(
        &self,
        py: Python<'_>,
        lock_ids: Vec<String>,
        requester: &Bound<'_, PyAny>,
    ) -> PyResult<Vec<Py<PyAny>>> {
        self.check_process(py)?;
        let requester = convert::requester(requester)?;
        let lock_ids = lock_ids.into_iter().map(|it| LockId::from_text(&it));
        let (mut futures, mut locks) = (Vec::new(), Vec::new());
        for lock_id in lock_ids {
            if let Some(local) = &self.local {
                local.release_now(&lock_id, &requester);
                continue;
            }
            let LoopHandle { bridge, create_future } = self.event_loop(py)?;
            let future = create_future.call0(py)?;
            locks.push((lock_id, reply_to_future(bridge, future.clone_ref(py), plain::<bool>)));
            futures.push(future);
        }
        self.manager.release_many(&requester, locks);
        Ok(futures)
    }

    /// Releases a lock. Returns whether the requester held it, or a future of that.
    fn release(
        &self,
        py: Python<'_>,
        lock_id: &Bound<'_, PyAny>,
        requester: &Bound<'_, PyAny>,
    ) -> PyResult<Py<PyAny>> {
        self.check_process(py)?;
        let lock_id = LockId::from_text(convert::text(lock_id, "lock_id")?);
        let requester = convert::requester(requester)?;
        if let Some(local) = &self.local {
            return plain(py, local.release_now(&lock_id, &requester));
        }
        self.query(py, plain, |reply| self.manager.release(&lock_id, &requester, reply))
    }

    /// Releases all of a requester's locks. Returns their number, or a future of that.
    fn release_all(&self, py: Python<'_>, requester: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        self.check_process(py)?;
        let requester = convert::requester(requester)?;
        self.query(py, plain, |reply| self.manager.release_all(&requester, reply))
    }

    /// Renews a lease. Returns whether the lock is held, or a future of that.
    fn renew(&self, py: Python<'_>, lock_id: &Bound<'_, PyAny>, lease: f64) -> PyResult<Py<PyAny>> {
        self.check_process(py)?;
        let lock_id = LockId::from_text(convert::text(lock_id, "lock_id")?);
        let lease = convert::lease(py, lease)?;
        self.query(py, plain, |reply| self.manager.renew(&lock_id, lease, reply))
    }

    /// Downgrades a lock to a weaker mode. Returns an `ActiveLock`, None if the requester does not
    /// hold the lock, or a future of either.
    fn downgrade(
        &self,
        py: Python<'_>,
        lock_id: &Bound<'_, PyAny>,
        mode: &Bound<'_, PyAny>,
        requester: &Bound<'_, PyAny>,
    ) -> PyResult<Py<PyAny>> {
        self.check_process(py)?;
        let lock_id = LockId::from_text(convert::text(lock_id, "lock_id")?);
        let (mode, requester) = (convert::mode(mode)?, convert::requester(requester)?);
        self.query(py, convert::active_if_held, |reply| {
            let holder = requester.clone();
            let told = move |changed: Result<Option<Grant>, LockError>| {
                reply.send(changed.map(|grant| grant.map(|grant| (grant, holder))));
            };
            self.manager.downgrade(&lock_id, &requester, mode, Reply::new(told));
        })
    }

    /// Lists the holders, then the waiters, of one resource or all resources. Returns `Rows`, or a
    /// future of them.
    #[pyo3(signature = (resource))]
    fn status(&self, py: Python<'_>, resource: Option<&Bound<'_, PyAny>>) -> PyResult<Py<PyAny>> {
        self.check_process(py)?;
        let resource = resource.map(convert::resource).transpose()?;
        self.query(py, convert::info_rows, |reply| self.manager.status(resource, reply))
    }

    /// Returns the wait-for graph as `Rows` of pairs, or a future of them.
    fn wait_for_graph(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.check_process(py)?;
        self.query(py, convert::graph, |reply| self.manager.wait_for_graph(reply))
    }

    /// The locks that this process holds, as `ActiveLock` objects.
    fn held_here(&self, py: Python<'_>) -> PyResult<Vec<Py<PyAny>>> {
        self.check_process(py)?;
        let held = self.manager.held_here();
        held.iter().map(|(grant, requester)| convert::active(py, grant, requester)).collect()
    }

    /// The most recent deadlocks, newest first.
    fn deadlocks(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.check_process(py)?;
        convert::deadlocks(py, &self.manager.deadlocks())
    }

    /// Closes the manager on a separate thread, then completes the future.
    fn close(&self, py: Python<'_>, future: Py<PyAny>) -> PyResult<()> {
        self.check_process(py)?;
        let reply = reply_to_future::<_, LockError>(&self.event_loop(py)?.bridge, future, plain);
        let manager = Arc::clone(&self.manager);
        close_once(&self.closed, reply, move || manager.close())
    }
}

impl LockManager {
    /// The port for an engine.
    pub(crate) fn port(&self, py: Python<'_>) -> PyResult<Arc<dyn locks::LockManager>> {
        self.check_process(py)?;
        Ok(Arc::clone(&self.manager))
    }

    fn request(
        &self,
        py: Python<'_>,
        names: &Names<'_>,
        timeout: &Bound<'_, PyAny>,
        terms: (Option<f64>, Option<&str>),
        shape: Shape,
    ) -> PyResult<Py<PyAny>> {
        self.check_process(py)?;
        let lock_request = convert::lock_request(&self.bounds, names, timeout, terms)?;
        if let Some(local) = &self.local
            && let Some(grant) = local.try_acquire(&lock_request)
        {
            return shape.one(py, &grant, &lock_request.requester).inspect_err(|_| {
                // The caller never receives the lock, and so could not release it.
                local.release_now(&grant.lock_id, &lock_request.requester);
            });
        }
        let wait = Wait::new(&self.manager, lock_request.requester.clone(), shape);
        let id = self.manager.acquire(lock_request, wait.reply_one());
        self.answer(py, wait, id)
    }

    /// Returns the result if it has arrived, and otherwise a `LockWait`.
    fn answer(&self, py: Python<'_>, wait: Arc<Wait>, id: locks::WaitId) -> PyResult<Py<PyAny>> {
        if let Some(answer) = wait.take_now() {
            return wait.made(py, answer);
        }
        let event_loop = self.event_loop(py)?;
        let future = event_loop.create_future.bind(py).call0()?.unbind();
        wait.wait_in(&event_loop.bridge, future.clone_ref(py), id);
        let bridge = Arc::clone(&event_loop.bridge);
        Ok(Py::new(py, LockWait { wait, bridge, future })?.into_any())
    }

    /// Sends a request that needs no cancellation. Returns the result, converted by `make`, or a
    /// future of it.
    fn query<T: Send + 'static>(
        &self,
        py: Python<'_>,
        make: fn(Python<'_>, T) -> PyResult<Py<PyAny>>,
        call: impl FnOnce(LockReply<T>),
    ) -> PyResult<Py<PyAny>> {
        let LoopHandle { bridge, create_future } = self.event_loop(py)?;
        let late = match try_now(call) {
            Ok(result) => return make(py, result.map_err(|error| error.raised(py))?),
            Err(late) => late,
        };
        let future = create_future.call0(py)?;
        late.forward_to(reply_to_future(bridge, future.clone_ref(py), make));
        Ok(future)
    }

    fn event_loop(&self, py: Python<'_>) -> PyResult<&LoopHandle> {
        self.event_loop.get().ok_or_else(|| {
            errors::exception(py, "InternalError", "the lock manager has no event loop yet", &[])
        })
    }

    fn check_process(&self, py: Python<'_>) -> PyResult<()> {
        // Compare a fork counter rather than the process id, which would cost a system call per
        // lock.
        if self.forks == runtime::forks() {
            return Ok(());
        }
        runtime::check_process(py, "this lock manager", self.pid)
    }
}

/// Returns a service's lock manager: a built-in one, a user's manager in front of one or, by
/// default, in-process locks.
pub(crate) fn port_of(
    bridge: &Arc<Shared>,
    object: Option<&Bound<'_, PyAny>>,
) -> PyResult<Arc<dyn locks::LockManager>> {
    match object.map(|object| (object.cast::<LockManager>(), object)) {
        None => Ok(Arc::new(LocalLockManager::new())),
        Some((Ok(ours), object)) => ours.get().port(object.py()),
        Some((Err(_), object)) => {
            let built_in = port_of(bridge, Some(&object.getattr("built_in")?))?;
            Ok(Arc::new(LayeredLocks::new(PythonLocks::adapt(bridge, object)?, built_in)))
        }
    }
}

/// The name of a lock's guard.
#[pyfunction]
pub(crate) fn guard_of(name: &str) -> String {
    lock_block::guard_of(name).to_string()
}

/// The name of the lock through which a shared block on a store excludes its eventual changes.
#[pyfunction]
pub(crate) fn changes_of(store: &str) -> Option<String> {
    Some(lock_plan::changes_of(&StoreName::new(store).ok()?).to_string())
}

/// Whether the next holder of a lock waits for such a request of an earlier block.
#[pyfunction]
pub(crate) fn is_awaited_by_next_holder(kind: &str, level: &str, is_projection: bool) -> bool {
    let known = CoordinationType::parse(kind).zip(ConsistencyLevel::parse(level));
    known.is_none_or(|(kind, level)| lock_block::is_awaited(kind, level, is_projection))
}

/// Converts a list of strings.
pub(crate) fn texts(py: Python<'_>, texts: Vec<String>) -> PyResult<Py<PyAny>> {
    Ok(texts.into_pyobject(py)?.into_any().unbind())
}

/// Converts the records of services to pairs of an instance id and JSON.
pub(crate) fn services(py: Python<'_>, entries: Vec<ServiceEntry>) -> PyResult<Py<PyAny>> {
    let pairs = entries.into_iter().map(|entry| (entry.instance.to_string(), entry.record));
    Ok(pairs.collect::<Vec<_>>().into_pyobject(py)?.into_any().unbind())
}

/// The names of the lock modes with which each mode is compatible.
pub(crate) fn compatible_modes() -> std::collections::BTreeMap<&'static str, Vec<&'static str>> {
    use unanimity::model::lock::LockMode;
    let row = |mode: LockMode| {
        let others = LockMode::ALL.into_iter().filter(|other| mode.is_compatible_with(*other));
        (mode.as_str(), others.map(LockMode::as_str).collect())
    };
    LockMode::ALL.into_iter().map(row).collect()
}
