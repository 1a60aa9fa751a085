//! The embedded bus: a SQLite file next to the journal, shared by the processes of one machine.
//!
//! `writer` is the only thread that commits, `batch` is one transaction, and `store` has the
//! queries on the tables of `db/migrations/bus_sqlite`.
//!
//! A line (a row of `bus_lines`) is one group's cursor in one stream. Only one process can claim a
//! line at a time, which preserves order and makes group members competing consumers. When a
//! process dies, the others detect it from its lock file within a quarter of a second. Members in
//! the publishing process receive events immediately; other processes poll every 5 ms while active,
//! and every 20 ms while idle. Events are deduplicated by id for as long as they are retained.
//! Invariant: callers get their response after the sync to disk.

mod batch;
mod departure;
#[cfg(test)]
mod plans_test;
mod store;
mod writer;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::runtime::Handle;

pub use self::departure::BusDeparture;

use self::writer::{Queue, Writer};
use super::EventBusError;
use super::request::{BusQueue, DurableBus, Ending};
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::base::system;
use crate::base::tasks::spawn_thread;
use crate::db::identity::{RealPath, beside};
use crate::db::instance::{self, Instances};
use crate::db::private;

/// The suffix of the bus's file name.
const SUFFIX: &str = "-bus";

/// The options of a bus.
#[derive(Clone, Debug)]
pub struct JournalBusOptions {
    /// How long handled events and their ids are retained. Default 1 h.
    pub kept_for: Duration,
    /// The maximum number of handled events to retain. Default `100_000`.
    pub kept_max: usize,
    /// The maximum file size, in 4 KiB pages. Default `None`: no limit.
    pub pages_max: Option<u32>,
}

impl Default for JournalBusOptions {
    fn default() -> Self {
        Self { kept_for: Duration::from_secs(3_600), kept_max: 100_000, pages_max: None }
    }
}

/// A bus in one SQLite file.
pub struct JournalEventBus {
    end: Ending,
    queue: Arc<Queue>,
}

impl DurableBus for JournalEventBus {
    type Queue = Queue;

    fn queue(&self) -> &Arc<Queue> {
        &self.queue
    }

    fn ending(&self) -> &Ending {
        &self.end
    }
}

impl JournalEventBus {
    /// Opens the bus in the file `path`, creating it if it is missing. Handler timers run on
    /// `runtime`.
    pub fn open(path: &Path, runtime: Handle) -> Result<Self, EventBusError> {
        Self::open_with(path, JournalBusOptions::default(), runtime)
    }

    /// Like [`JournalEventBus::open`], with options.
    pub fn open_with(
        path: &Path,
        options: JournalBusOptions,
        runtime: Handle,
    ) -> Result<Self, EventBusError> {
        let label = path.display().to_string();
        let unavailable =
            |reason: String| EventBusError::Unavailable { bus: label.clone(), reason };
        let real = RealPath::of(path)
            .and_then(|real| real.check_names(instance::FOLDER).map(|()| real))
            .map_err(|error| unavailable(error.to_string()))?;
        private::prepare(&real.path);
        let path = real.path.as_path();
        let connection =
            writer::open(path, &options).map_err(|error| unavailable(error.to_string()))?;
        let instances = Instances::join(Some(path)).map_err(|error| {
            unavailable(format!(
                "{error}; this process must be able to create the folder {label}-instances"
            ))
        })?;
        let (queue, instances) = (Arc::new(Queue::new(label.clone())), Arc::new(instances));
        let opened = (path, connection);
        let writer = Writer::new(queue.clone(), opened, options, instances.clone(), runtime);
        let spawned = spawn_thread("unanimity-bus", move || writer.run()).map_err(|error| {
            unavailable(format!("{error}; this process must be able to start threads"))
        })?;
        let (closing, writer) = (queue.clone(), Mutex::new(Some(spawned)));
        Ok(Self { queue, end: Ending(Arc::new(move || Self::end(&closing, &instances, &writer))) })
    }

    /// Returns the path of a journal's bus file. Version 0.1.0 created it next to a symbolic link
    /// to the journal, and such a file remains in use.
    pub fn beside(journal: &Path) -> PathBuf {
        let Ok(RealPath { path, links }) = RealPath::of(journal) else {
            return beside(journal, SUFFIX);
        };
        let own = beside(&path, SUFFIX);
        if own.exists() {
            return own;
        }
        let older = links.iter().map(|link| beside(link, SUFFIX)).find(|older| older.exists());
        let Some(older) = older else { return own };
        // Link to it from the usual location, for processes that open the journal by another path.
        match system::link_file(&older, &own) {
            Ok(()) => own,
            Err(_) => older,
        }
    }

    fn end(queue: &Arc<Queue>, instances: &Instances, writer: &Mutex<Option<JoinHandle<()>>>) {
        let writer = lock(writer).take();
        let (sender, ended) = mpsc::channel::<()>();
        for member in queue.close() {
            let sender = sender.clone();
            queue.leave(&member, Reply::new(move |_| drop(sender)));
        }
        drop(sender);
        // Returns once every member has stopped, which is bounded by the handler timeouts.
        let _ = ended.recv();
        queue.finish();
        if let Some(writer) = writer {
            // Any panic in the writer has already been reported.
            let _ = writer.join();
            instances.leave();
        }
    }
}
