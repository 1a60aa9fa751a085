//! Projections: every store that can apply events receives all of the journal's events, in order.
//!
//! `run` is the task for one store, `calls` makes its calls, and `handle` contains the public
//! methods. This file tracks which coordination is waiting for which store to reach which position.
//!
//! Invariants: only one of a journal's processes runs a given store's projection at a time. A store
//! receives the next event only after acknowledging the previous one. A parked projection does not
//! delay the others.
//!
//! A rebuild first stops the projection, by giving it the position [`STOPPED`]. Its owner confirms
//! that by parking it, which it does only between calls. It then stays parked until it is given
//! another position.
//!
//! The journal reports the changes of other processes: new events and projection progress. Unless
//! those notifications are sure to arrive, one task also polls on behalf of all others. Invariant:
//! a task that registers with `Signals` before reading the journal is woken by every later change.

mod calls;
mod handle;
mod run;
mod unsaved;

pub(crate) use handle::{is_projection, list_parked};

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::Notify;

use crate::base::reply::answer_of;
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::journal::streams::{Projection, Streams};
use crate::journal::{Journal, JournalError, JournalReply};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::protocol::Input;

use super::Coordinator;
use super::core::Core;
use super::drive::EngineState;
use super::error::EngineError;
use super::table::SlotKey;
use super::visibility::Lookup;

/// How often to poll for changes by other processes.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a task polls directly while the shared watcher is running.
const WATCHED_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before retrying a failed journal query.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The position of a projection that a rebuild has stopped. No event follows it. This is a stored
/// format.
const STOPPED: u64 = i64::MAX as u64;

/// Notifies tasks that are waiting for events or projections.
#[derive(Default)]
pub(crate) struct Signals {
    /// Signals new events, or a restarted projection.
    appended: Notify,
    /// Signals a change that somebody may be waiting for, so that no projection gathers events.
    awaited: Notify,
    /// The position of this process's last event whose caller does not wait for projections.
    unawaited: AtomicU64,
    /// Signals that the position of another process's projection must be read.
    moved_elsewhere: Notify,
    /// Whether the shared watcher for changes by other processes is running.
    is_watched: AtomicBool,
    /// The stores whose projections are parked.
    parked: Mutex<HashSet<StoreName>>,
    /// The last error of each store whose current event is being retried.
    errors: Mutex<HashMap<StoreName, String>>,
    pub(crate) unsaved: Arc<unsaved::UnsavedPositions>,
}

impl Signals {
    /// How long to wait for `appended` before reading the journal again.
    fn max_wait(&self) -> Duration {
        if self.is_watched.load(Ordering::Relaxed) { WATCHED_INTERVAL } else { POLL_INTERVAL }
    }

    /// Reports that events exist up to this position.
    pub(crate) fn events_appended(&self, through: u64) {
        if self.unawaited.load(Ordering::Relaxed) != through {
            self.awaited.notify_waiters();
        }
        self.appended.notify_waiters();
    }

    /// Makes all tasks read the journal.
    pub(crate) fn wake_all(&self) {
        self.awaited.notify_waiters();
        self.appended.notify_waiters();
        self.moved_elsewhere.notify_waiters();
    }

    pub(crate) fn parked_projections(&self) -> usize {
        lock(&self.parked).len()
    }

    /// Sets whether a store's projection is parked.
    fn set_parked(&self, store: &StoreName, is_parked: bool) {
        if is_parked {
            lock(&self.parked).insert(store.clone());
        } else {
            lock(&self.parked).remove(store);
        }
    }
}

/// The state of a projection, and the reason if it is not advancing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProjectionStatus {
    /// The projection's row in the journal, with the position 0 if it is stopped.
    pub projection: Projection,
    /// The number of positions between the projection and the last event.
    pub lag: u64,
    /// The store's last error, if this process is retrying it.
    pub trouble: Option<String>,
}

impl ProjectionStatus {
    /// Reads the state of each store's projection from a journal.
    pub fn read(streams: &dyn Streams, reply: JournalReply<Vec<Self>>) {
        streams.progress(reply.from_answer(
            |found: Result<(u64, Vec<Projection>), JournalError>| {
                let (last, rows) = found?;
                let status = |row: Projection| {
                    let position = applied_through(&row);
                    let lag = last.saturating_sub(position);
                    Self { projection: Projection { position, ..row }, lag, trouble: None }
                };
                Ok(rows.into_iter().map(status).collect())
            },
        ));
    }
}

/// The position of the last event that the store is known to have.
fn applied_through(projection: &Projection) -> u64 {
    if projection.position == STOPPED { 0 } else { projection.position }
}

/// The coordinations that are waiting for projections.
#[derive(Default)]
pub(crate) struct ProjectionWaits {
    stores: HashMap<StoreName, StoreWaits>,
    /// Resumed coordinations, which do not know the positions of their events. They instead wait
    /// for whichever event is last in the journal after they resume.
    resumed: Vec<SlotKey>,
    /// The resumed coordinations that the in-flight query is for.
    asked: Vec<SlotKey>,
    /// Whether another process's projection has changed while nothing was waiting.
    is_outdated: bool,
}

impl ProjectionWaits {
    /// Whether coordinations are waiting for one of a request's stores.
    pub(crate) fn is_behind(&self, request: &CoordinationRequest) -> bool {
        let mut waits = request.stores.iter().filter_map(|store| self.stores.get(store));
        waits.any(|it| !it.waiting.is_empty())
    }
}

#[derive(Default)]
struct StoreWaits {
    position: u64,
    /// Whether the projection is parked.
    is_parked: bool,
    /// Maps the awaited position and the coordination to the store's index in the request.
    waiting: BTreeMap<(u64, SlotKey), usize>,
}

impl Coordinator {
    /// Responds to a request once its events are stored, because a projection now waits for it.
    pub fn stop_awaiting_projections(&self, id: CoordinationId) {
        self.core.post_work(move |state, core| {
            let key = match state.table.lookup(&id) {
                Lookup::Absent => return,
                Lookup::Waiting(key) | Lookup::Beginning(key) | Lookup::Recorded(key) => key,
            };
            let Some(entry) = state.table.get_mut(key) else { return };
            entry.origin.is_projection = true;
            if entry.events_through.is_some() && !entry.progress.is_waiting() {
                let outcome = entry.machine.outcome();
                state.answer(core, key, &outcome, false);
            }
        });
    }
}

impl EngineState {
    /// Gives resumed coordinations the position of the last event. `None` means that it must be
    /// read again.
    fn last_position_read(&mut self, core: &Core, through: Option<u64>) {
        let asked = std::mem::take(&mut self.projection_waits.asked);
        match through {
            Some(through) => {
                for key in asked {
                    self.wait_for_position(core, key, through);
                }
            }
            None => self.projection_waits.resumed.extend(asked),
        }
        self.ask_last_position(core);
    }

    /// Notifies the state machine once its stores have applied its events.
    pub(crate) fn await_projections(&mut self, core: &Core, key: SlotKey) {
        let Some(entry) = self.table.get_mut(key) else { return };
        if let Some(through) = entry.events_through {
            if entry.machine.awaits_response() {
                core.signals.awaited.notify_waiters();
            } else {
                core.signals.unawaited.store(through, Ordering::Relaxed);
            }
            if entry.origin.is_projection {
                // The projections may be waiting for the very call that has made this request.
                let outcome = entry.machine.outcome();
                self.answer(core, key, &outcome, false);
            }
            return self.wait_for_position(core, key, through);
        }
        self.projection_waits.resumed.push(key);
        self.ask_last_position(core);
    }

    /// Runs one query for all coordinations resumed since the last one. There may be thousands of
    /// them.
    fn ask_last_position(&mut self, core: &Core) {
        let waits = &mut self.projection_waits;
        let Some(streams) = core.ports.journal.streams() else { return };
        if waits.resumed.is_empty() || !waits.asked.is_empty() {
            return;
        }
        waits.asked = std::mem::take(&mut waits.resumed);
        let report = |core: &Core, through: Option<u64>| {
            core.post_work(move |state, core| state.last_position_read(core, through));
        };
        streams.last_position(core.reply(
            move |core, last: Result<u64, JournalError>| match last {
                Ok(through) => report(core, Some(through)),
                Err(JournalError::Closed) => {}
                Err(_) => core.after(RETRY_INTERVAL, move |core| report(core, None)),
            },
        ));
    }

    fn wait_for_position(&mut self, core: &Core, key: SlotKey, through: u64) {
        let Some(entry) = self.table.get_mut(key) else { return };
        for (participant, store) in entry.machine.request().stores.iter().enumerate() {
            let waits = self.projection_waits.stores.entry(store.clone()).or_default();
            if waits.position >= through {
                core.post_input(key, Input::Projected { participant });
            } else {
                waits.waiting.insert((through, key), participant);
                if waits.is_parked {
                    core.post_input(key, Input::ProjectionParked { participant });
                }
            }
        }
        if std::mem::take(&mut self.projection_waits.is_outdated) {
            core.signals.moved_elsewhere.notify_waiters();
        }
    }

    /// Notes that a store's projection is at this position, which may be lower than before.
    fn store_reached(&mut self, core: &Core, store: StoreName, position: u64, is_parked: bool) {
        let waits = self.projection_waits.stores.entry(store).or_default();
        waits.position = position;
        let was_parked = std::mem::replace(&mut waits.is_parked, is_parked);
        let mut reached = Vec::new();
        while let Some(first) = waits.waiting.first_entry()
            && first.key().0 <= position
        {
            let ((_, key), participant) = first.remove_entry();
            reached.push((key, participant));
        }
        let behind: Vec<_> = if is_parked && !was_parked {
            waits.waiting.iter().map(|((_, key), participant)| (*key, *participant)).collect()
        } else {
            Vec::new()
        };
        for (key, participant) in reached {
            self.step(core, key, Input::Projected { participant });
        }
        for (key, participant) in behind {
            self.step(core, key, Input::ProjectionParked { participant });
        }
    }
}

impl Core {
    /// Handles a change that another process has made to a projection.
    pub(crate) fn projection_changed(&self, is_restarted: bool) {
        if is_restarted {
            return self.signals.wake_all();
        }
        self.post_work(|state, core| {
            let waits = &mut state.projection_waits;
            waits.is_outdated = waits.stores.values().all(|it| it.waiting.is_empty());
            if !waits.is_outdated {
                core.signals.moved_elsewhere.notify_waiters();
            }
        });
    }

    /// The journal's event streams, if it supports them.
    pub(crate) fn streams(&self) -> Result<&dyn Streams, EngineError> {
        self.ports.journal.streams().ok_or_else(|| EngineError::CannotProject {
            store: "*".to_owned(),
            reason: self.ports.journal.lacks_streams().unwrap_or_default().to_owned(),
        })
    }
}

/// Starts a task for each store that can apply events.
pub(crate) fn start(core: &Arc<Core>) {
    let Some(streams) = core.ports.journal.streams() else { return };
    for (store, participant, _) in &core.ports.stores {
        if participant.missing_for(CoordinationType::EventSourcing).is_none() {
            let task = run::Projector::new(core, store.clone(), Arc::clone(participant));
            core.ports.runtime.spawn_boxed(task.run());
            if !core.signals.is_watched.swap(true, Ordering::Relaxed) {
                streams.listen();
                let (signals, journal) =
                    (Arc::clone(&core.signals), Arc::clone(&core.ports.journal));
                core.ports.runtime.spawn_boxed(watch_journal(
                    Arc::downgrade(core),
                    signals,
                    journal,
                ));
            }
        }
    }
}

/// Watches the journal until the engine is closed.
async fn watch_journal(core: Weak<Core>, signals: Arc<Signals>, journal: Arc<dyn Journal>) {
    let mut known = None;
    while Core::running(&core).is_some() {
        let Some(streams) = journal.streams() else { return };
        if streams.is_notified() {
            tokio::time::sleep(WATCHED_INTERVAL).await;
            continue;
        }
        match answer_of(|reply| streams.progress(reply)).await {
            Ok(found) if known.as_ref() == Some(&found) => {}
            Ok(found) => {
                known = Some(found);
                signals.wake_all();
            }
            Err(JournalError::Closed) => return,
            // The tasks that need the journal report the error.
            Err(_) => known = None,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
