//! Asks the service's gate of protected blocks before a request from an outbox is submitted.
//!
//! That takes two calls on the event loop, which an eventual request is spared until the journal
//! has had a block. Invariant: such a request holds a shared file lock from before it looks for the
//! folder of the blocks until it is in the journal. A block creates the folder, and then waits for
//! that lock.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::PyTuple;
use unanimity::base::reply::Reply;
use unanimity::base::sync::lock;
use unanimity::db::lock_file::LockFile;
use unanimity::engine::stores::outbox::{OutboxGate, Passage};
use unanimity::model::notes::UNDOABLE_KEY;
use unanimity::model::request::{CoordinationRequest, CoordinationType};
use unanimity::model::value::Value;

use crate::callbacks::call::{Argument, CallReply, Caller, Method};
use crate::threading::bridge::Shared;
use crate::values::convert::from_value;

/// The gate may first have to restore the block of a dead process.
const TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) struct PythonGate {
    bridge: Arc<Shared>,
    admit: Arc<Method>,
    stores: Vec<String>,
    folder: PathBuf,
    lock_path: PathBuf,
    /// The lock, while any request holds it.
    held: Mutex<Weak<LockFile>>,
}

impl PythonGate {
    /// Wraps an `OutboxGate` of Python.
    pub(crate) fn adapt(bridge: &Arc<Shared>, object: &Bound<'_, PyAny>) -> PyResult<Self> {
        Ok(Self {
            bridge: Arc::clone(bridge),
            admit: Method::of(bridge, object, "the gate of protected blocks", "admit")?,
            stores: object.getattr("stores")?.extract()?,
            folder: object.getattr("folder")?.extract()?,
            lock_path: object.getattr("lock_path")?.extract()?,
            held: Mutex::default(),
        })
    }

    /// Returns the shared lock, unless the journal has had a block.
    fn before_first_block(&self) -> Option<Arc<LockFile>> {
        let is_unused = || matches!(self.folder.try_exists(), Ok(false));
        let mut held = lock(&self.held);
        let file = held.upgrade().or_else(|| {
            // A block removes the file, so that later ones need not wait for it.
            let file = is_unused().then(|| LockFile::open(&self.lock_path).ok())??;
            file.try_lock_shared().ok().map(|()| Arc::new(file))
        })?;
        *held = Arc::downgrade(&file);
        is_unused().then_some(file)
    }
}

impl std::fmt::Debug for PythonGate {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("PythonGate")
    }
}

impl OutboxGate for PythonGate {
    fn pass(&self, request: Arc<CoordinationRequest>, reply: Reply<Passage>) {
        if !request.stores.iter().any(|it| self.stores.iter().any(|name| name == it.as_str())) {
            return reply.send(Passage::Open(request, None, Box::new(())));
        }
        // Other kinds are accepted only after their steps, which may begin the first block.
        if request.kind == CoordinationType::EventualConsistency
            && let Some(file) = self.before_first_block()
        {
            return reply.send(Passage::Open(request, None, Box::new(file)));
        }
        let passing = Arc::clone(&request);
        let arguments = move |py: Python<'_>| {
            let operations = request.operations.iter().map(|it| from_value(py, &it.body));
            let operations = operations.collect::<PyResult<Vec<_>>>()?;
            (request.id.as_str(), operations).into_pyobject(py).map(Bound::<PyTuple>::unbind)
        };
        let bridge = Arc::clone(&self.bridge);
        let reply =
            CallReply::Callback(Box::new(move |it| reply.send(passage_of(&bridge, passing, it))));
        self.admit.call(Argument::Made(Box::new(arguments)), TIMEOUT, reply);
    }
}

/// The answer is a reason to wait, or else the request's context, the function that withdraws it,
/// and whether a block may undo it.
fn passage_of(
    bridge: &Arc<Shared>,
    mut request: Arc<CoordinationRequest>,
    answer: Result<&Bound<'_, PyAny>, String>,
) -> Passage {
    let answer = match answer {
        Ok(answer) => answer,
        Err(message) => return Passage::Closed(message),
    };
    let Ok((context, withdraw, is_undoable)) = answer.extract::<(Py<PyAny>, Py<PyAny>, bool)>()
    else {
        return Passage::Closed(answer.to_string());
    };
    if is_undoable && let Value::Map(notes) = &mut Arc::make_mut(&mut request).metadata {
        notes.retain(|(key, _)| key != UNDOABLE_KEY);
        notes.push((UNDOABLE_KEY.into(), Value::Bool(true)));
    }
    let withdraw = Method::new(bridge, withdraw, true, "the gate of protected blocks", "withdraw");
    let caller = Arc::new(Caller::new(context, Vec::new()));
    Passage::Open(request, Some(caller), Box::new(Withdrawal(withdraw)))
}

/// Calls its method when it is dropped.
struct Withdrawal(Arc<Method>);

impl Drop for Withdrawal {
    fn drop(&mut self) {
        self.0.call(Argument::Nothing, TIMEOUT, CallReply::Callback(Box::new(|_| {})));
    }
}
