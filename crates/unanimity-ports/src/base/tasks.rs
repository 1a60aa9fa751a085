//! Spawns tasks with the type of their future erased, and runs the urgent ones on a thread.
//!
//! Tokio compiles its task machinery several times for each type of future, which slows the build.
//! Boxed futures with the same output share one copy, at the cost of one allocation per task.

use std::sync::mpsc;
use std::thread;

use futures_util::FutureExt;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinHandle, JoinSet};

/// Like `tokio::spawn`, but boxes the future.
pub fn spawn_boxed<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn(future.boxed())
}

/// Like `spawn` of a runtime or a set of tasks, but boxes the future.
pub trait SpawnBoxed<T> {
    /// The handle of a spawned task.
    type Task;

    /// Runs the future as a new task.
    fn spawn_boxed(self, future: impl Future<Output = T> + Send + 'static) -> Self::Task;
}

impl<T: Send + 'static> SpawnBoxed<T> for &Handle {
    type Task = JoinHandle<T>;

    fn spawn_boxed(self, future: impl Future<Output = T> + Send + 'static) -> Self::Task {
        self.spawn(future.boxed())
    }
}

impl<T: Send + 'static> SpawnBoxed<T> for &mut JoinSet<T> {
    type Task = AbortHandle;

    fn spawn_boxed(self, future: impl Future<Output = T> + Send + 'static) -> Self::Task {
        self.spawn(future.boxed())
    }
}

/// Starts a thread that receives no signals.
///
/// The system may give a signal to any thread. Python then notices it late, or not at all while its
/// main thread is computing, so that Ctrl-C has no effect.
pub fn spawn_thread<T: Send + 'static>(
    name: impl Into<String>,
    work: impl FnOnce() -> T + Send + 'static,
) -> std::io::Result<thread::JoinHandle<T>> {
    super::system::without_signals(|| thread::Builder::new().name(name.into()).spawn(work))
}

/// A dedicated heartbeat thread, which exits when this is dropped.
///
/// The shared runtime may have only one worker. If heartbeats ran there, a busy worker could let
/// the session expire and lose its locks, even though both the holder and the server are healthy.
/// Do not run work here that scales with the number of locks or waiters.
pub struct Heartbeats {
    /// Spawns tasks on the thread.
    pub handle: Handle,
    _alive: Option<oneshot::Sender<()>>,
}

impl Heartbeats {
    /// Starts the thread. If that fails, heartbeats run on `fallback`.
    pub fn start(fallback: &Handle) -> Self {
        match Self::try_start() {
            Ok(heartbeats) => heartbeats,
            Err(error) => {
                tracing::warn!(
                    %error,
                    "could not start the heartbeat thread; heartbeats will run on the \
                     shared runtime, and locks may be lost while it is busy"
                );
                Self { handle: fallback.clone(), _alive: None }
            }
        }
    }

    fn try_start() -> std::io::Result<Self> {
        let (alive, gone) = oneshot::channel::<()>();
        let (sender, built) = mpsc::channel::<Runtime>();
        spawn_thread("unanimity-heartbeats", move || {
            // Nothing is ever sent to `gone`. Its error only signals that the sender was dropped.
            let _ = built.recv().map(|runtime| runtime.block_on(gone));
        })?;
        // Dropping a runtime in a task panics, so it is built only once its thread exists.
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        sender.send(runtime).expect("the thread waits for its runtime");
        Ok(Self { handle, _alive: Some(alive) })
    }
}
