//! Spawns tasks with the type of their future erased.
//!
//! Tokio compiles its task machinery several times for each type of future, which slows the build.
//! Boxed futures with the same output share one copy, at the cost of one allocation per task.

use futures_util::FutureExt;
use tokio::runtime::Handle;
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
