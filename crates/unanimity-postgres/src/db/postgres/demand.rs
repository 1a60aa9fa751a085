//! Decides when a task has enough work for a dedicated connection, instead of the shared one.
//!
//! Invariant: such a connection only adds speed, so a task never waits long for one.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use crate::base::sync::lock;

const WINDOW: Duration = Duration::from_secs(1);
/// Either of these in one window is too much for the shared connection.
const COMMANDS_MAX: usize = 100;
const BUSY_MAX: Duration = Duration::from_millis(500);
/// A full pooler in session mode makes a new client wait instead of rejecting it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// After a failure to connect, the next attempt is delayed by this multiple of its duration.
const PAUSE_FACTOR: u32 = 10;

/// The recent load of one task.
#[derive(Default)]
pub struct Demand(Mutex<Load>);

struct Load {
    window_began: Instant,
    commands: usize,
    busy: Duration,
    high_until: Instant,
    connects_from: Instant,
}

impl Default for Load {
    fn default() -> Self {
        let now = Instant::now();
        Self {
            window_began: now,
            commands: 0,
            busy: Duration::ZERO,
            high_until: now,
            connects_from: now,
        }
    }
}

impl Demand {
    /// How long the demand stays high after the load has ended.
    pub const LINGER: Duration = Duration::from_secs(2);

    /// Records commands that were sent at `began`, and have just completed.
    pub fn record(&self, commands: usize, began: Instant) {
        let now = Instant::now();
        let mut load = lock(&self.0);
        if now - load.window_began >= WINDOW {
            load.window_began = now;
            load.commands = 0;
            load.busy = Duration::ZERO;
        }
        load.commands += commands;
        load.busy += now - began;
        if load.commands >= COMMANDS_MAX || load.busy >= BUSY_MAX {
            drop(load);
            self.raise_for(Self::LINGER);
        }
    }

    /// Makes the demand high for some time.
    pub fn raise_for(&self, time: Duration) {
        let mut load = lock(&self.0);
        load.high_until = load.high_until.max(Instant::now() + time);
    }

    /// Whether the task should have a dedicated connection.
    pub fn is_high(&self) -> bool {
        Instant::now() < lock(&self.0).high_until
    }

    /// Opens a dedicated connection, or returns `None` if the server has no room for it.
    pub async fn connect<T, E>(&self, open: impl Future<Output = Result<T, E>>) -> Option<T> {
        let began = Instant::now();
        if began < lock(&self.0).connects_from {
            return None;
        }
        let opened = timeout(CONNECT_TIMEOUT, open).await.ok().and_then(Result::ok);
        if opened.is_none() {
            let pause = WINDOW.max(began.elapsed() * PAUSE_FACTOR);
            lock(&self.0).connects_from = Instant::now() + pause;
        }
        opened
    }
}
