//! A dedicated heartbeat thread, so that other work in this process cannot delay heartbeats.
//!
//! The shared runtime may have only one worker. If heartbeats ran there, a busy worker could let
//! the session expire and lose its locks, even though both the holder and the server are healthy.
//! Do not run work here that scales with the number of locks or waiters. The thread exits when
//! [`Heartbeats`] is dropped.

use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

/// A timer that fires this late indicates a process pause, not just a busy thread.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(1);

/// Explains a session expiry that was caused by a pause of this process, detected by a timer that
/// fired long after `due`. Returns `None` if there was no such pause.
pub(super) fn describe_pause(server: &str, due: Option<Instant>, now: Instant) -> Option<String> {
    let late = now.saturating_duration_since(due?);
    let seconds = late.as_secs();
    (late >= PAUSE_THRESHOLD).then(|| {
        format!(
            "this process did not run for {seconds} s or more (it may have been paused), so \
             its session with {server} expired"
        )
    })
}

pub(super) struct Heartbeats {
    /// Spawns tasks on the thread.
    pub(super) handle: Handle,
    _alive: Option<oneshot::Sender<()>>,
}

impl Heartbeats {
    /// Starts the thread. If that fails, heartbeats run on `fallback`.
    pub(super) fn start(fallback: &Handle) -> Self {
        match Self::try_start() {
            Ok(heartbeats) => heartbeats,
            Err(error) => {
                tracing::warn!(
                    %error,
                    "could not start the lock heartbeat thread; heartbeats will run on the \
                     shared runtime, and locks may be lost while it is busy"
                );
                Self { handle: fallback.clone(), _alive: None }
            }
        }
    }

    fn try_start() -> std::io::Result<Self> {
        let (alive, gone) = oneshot::channel::<()>();
        let (sender, built) = mpsc::channel::<Runtime>();
        thread::Builder::new().name("unanimity-heartbeats".to_owned()).spawn(move || {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_was_stopped_does_not_blame_the_server() {
        let now = Instant::now();
        let described =
            |late| describe_pause("db", now.checked_sub(Duration::from_secs(late)), now);
        assert_eq!(described(0), None);
        assert!(described(20).unwrap().starts_with("this process did not run for 20 s"));
    }
}
