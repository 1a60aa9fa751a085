//! Removes finished coordinations, first from the stores and then from the journal.
//!
//! **Markers** ("already committed") that a store does not keep ([`super::rewind`]) are removed
//! soon after a coordination's end record is on disk.
//! If a marker were removed earlier, a commit repeated after a crash would get the response "never
//! prepared". Each end record therefore waits here until a later record from this process is known
//! to be on disk, which suffices because the journal is totally ordered. Markers are then removed
//! in batches. The journal drops the end record of a replaced process, and the new owner still
//! needs the markers, so end records that may have been dropped are read back first.
//!
//! **Everything else** is removed just before the journal removes the coordination. Only the
//! journal knows which coordinations are open, so data that a saga may need for compensation is
//! never removed on the basis of age alone. Stores are cleared first, so an id that is unknown to
//! the journal is new everywhere.
//!
//! Each service clears its own stores, in a [`round`]. Services that share a journal run this at
//! the same interval, so the journal keeps a coordination for two extra rounds. A coordination that
//! involves another service's store is removed by that service. A run or a choreographed saga stays
//! for as long as one of its parts does ([`crate::journal::removal`]).
//!
//! Invariants: `waiting` is sorted by sequence number. The journal removes a coordination only
//! after all of its stores have been cleared, or a year later.

mod decisions;
mod round;
mod turn;

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::try_join_all;

use crate::base::reply::answer_of;
use crate::base::tasks::SpawnBoxed;
use crate::journal::removal::is_erasure_note;
use crate::journal::{Append, Journal, JournalError, Removable, StoredCoordination};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::outcome::{Outcome, OutcomeKind, TransactionState};
use crate::model::record::Record;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::protocol::retention_schedule::Schedule;

use self::round::{Purpose, Round, WAIT_MAX};
use super::clock::Clock;
use super::core::{Core, Message};
use super::error::{EngineError, EngineReply};
use super::{Coordinator, known};

const BATCH: usize = 64;
const PAGE: usize = 200;
/// A coordination that is younger than this when its end record is on disk cannot have been taken
/// over, because a process's session lasts longer. Its end record is not read back, which keeps the
/// common case cheap.
const TAKEOVER_AGE_MIN: Duration = Duration::from_secs(1);
/// How much longer a coordination is kept if one of its stores no longer belongs to any service.
const ORPHANED_RETENTION: Duration = Duration::from_secs(365 * 86_400);

/// The markers of one coordination.
pub(crate) struct Markers {
    pub(crate) id: CoordinationId,
    pub(crate) stores: Vec<StoreName>,
    pub(crate) began_at: Timestamp,
}

#[derive(Default)]
pub(crate) struct MarkerCleanup {
    waiting: VecDeque<(u64, Markers)>,
    ready: HashMap<StoreName, Vec<CoordinationId>>,
}

impl MarkerCleanup {
    /// Notes that a coordination's end record is this process's append number `sequence`.
    pub(crate) fn ended(&mut self, sequence: u64, markers: Markers) {
        if !markers.stores.is_empty() {
            self.waiting.push_back((sequence, markers));
        }
    }

    /// Called when everything up to append number `sequence` is on disk.
    pub(crate) fn durable(&mut self, core: &Core, sequence: u64) {
        let (now, mut unconfirmed) = (core.clock.now(), Vec::new());
        while self.waiting.front().is_some_and(|(ended, _)| *ended < sequence) {
            let Some((_, markers)) = self.waiting.pop_front() else { break };
            if now.since(markers.began_at) >= TAKEOVER_AGE_MIN {
                unconfirmed.push(markers);
                continue;
            }
            for store in markers.stores {
                self.ready.entry(store).or_default().push(markers.id.clone());
            }
        }
        while !unconfirmed.is_empty() {
            let rest = unconfirmed.split_off(unconfirmed.len().min(PAGE));
            core.forget_if_ended(std::mem::replace(&mut unconfirmed, rest));
        }
        self.send(core, BATCH);
    }

    /// Sends the collected ids to every store that has at least `least` of them.
    pub(crate) fn send(&mut self, core: &Core, least: usize) {
        for (store, ids) in &mut self.ready {
            if ids.len() >= least.max(1)
                && let Some(participant) = core.ports.store(store)
            {
                participant.forget(std::mem::take(ids));
            }
        }
    }
}

impl Core {
    /// Writes a tombstone or a note. Recovery takes it over only after a crash.
    pub(crate) async fn record_empty(
        &self,
        request: CoordinationRequest,
        is_committed: bool,
    ) -> Result<(), EngineError> {
        let request = Arc::new(request);
        let write = |record| {
            let append = Append::forced(request.id.clone(), 1, self.clock.now(), record);
            answer_of(move |reply| self.post(Message::Send(append, reply)))
        };
        let found = answer_of(|reply| self.ports.journal.find(request.id.clone(), reply)).await?;
        if found.is_none_or(|it| it.completed_at.is_none() && it.request.is_same_work(&request)) {
            let owner = self.ports.journal.instance().clone();
            let begin = Record::begin(Arc::clone(&request), owner, 1, Vec::new());
            let outcome = if is_committed {
                Outcome::for_all_operations(OutcomeKind::Committed, TransactionState::Committed, 0)
            } else {
                Outcome::for_all_operations(OutcomeKind::Aborted, TransactionState::Aborted, 0)
            };
            let end = Record::End { outcome, stores: Vec::new(), steps: Vec::new() };
            if request.id.is_tombstone() || is_erasure_note(&request) {
                // The journal retries a queued end, so an outage cannot leave the transaction open.
                try_join_all([begin, end].map(write)).await?;
            } else if write(begin).await? {
                // A caller may have taken the id first, and the end would finish that request.
                write(end).await?;
            }
        }
        Ok(())
    }

    /// Removes the markers of the coordinations whose end record is in the journal. If the query
    /// fails, the markers are harmless and stay until the stores are cleared.
    fn forget_if_ended(&self, markers: Vec<Markers>) {
        let ids = markers.iter().map(|markers| markers.id.clone()).collect();
        let reply =
            self.reply(move |core, found: Result<Vec<StoredCoordination>, JournalError>| {
                let Ok(found) = found else { return };
                let open = found.iter().filter(|stored| stored.completed_at.is_none());
                let open: HashSet<&CoordinationId> =
                    open.map(|stored| &stored.request.id).collect();
                for (name, store, _) in &core.ports.stores {
                    let is_due = |it: &&Markers| it.stores.contains(name) && !open.contains(&it.id);
                    let ids: Vec<_> =
                        markers.iter().filter(is_due).map(|it| it.id.clone()).collect();
                    if !ids.is_empty() {
                        store.forget(ids);
                    }
                }
            });
        self.ports.journal.find_all(ids, reply);
    }
}

/// Runs the rounds of retention until the engine is closed.
pub(crate) async fn run(core: Weak<Core>) {
    let Some(live) = core.upgrade() else { return };
    let (age, interval) = (live.ports.options.retention, live.ports.options.retention_interval);
    let has_consensus = live.ports.consensus.is_some();
    let is_configured = live.ports.options.is_retention_configured;
    let stores = live.ports.stores.iter().map(|(name, ..)| name);
    let mut schedule = Schedule::new(env!("CARGO_PKG_VERSION"), stores, age, interval);
    let mut patience = interval.clamp(Duration::from_secs(1), WAIT_MAX);
    drop(live);
    loop {
        tokio::time::sleep(schedule.pause()).await;
        let Some(journal) = Core::running(&core).map(|it| Arc::clone(&it.ports.journal)) else {
            return;
        };
        let key = schedule.key().to_owned();
        // A note that could not be written is written again later.
        let set_note = |text| answer_of(|it| journal.set_retention_note(key.clone(), text, it));
        let note = answer_of(|reply| journal.retention_note(key.clone(), reply)).await;
        let known = note.as_ref().ok().and_then(Option::as_deref);
        let (text, is_due) = schedule.advance(Clock::start().now(), known);
        if note.is_ok() {
            drop(set_note(text).await);
        }
        if !is_due {
            continue;
        }
        let age = match age {
            Some(_) if !is_configured => answer_of(|it| known::retention(&journal, it)).await,
            configured => Ok(configured),
        };
        match age {
            Ok(Some(age)) => remove_old(&core, &*journal, (age, interval), &mut patience).await,
            Ok(None) => {}
            Err(error) => tracing::warn!(%error, "could not read the journal's retention"),
        }
        // Even if nothing expires, an erasure or an operator may have removed coordinations.
        if has_consensus && let Err(error) = prune_decisions(&core, &*journal).await {
            tracing::warn!(%error, "could not delete old rows from consensus_log");
        }
        if Core::running(&core).is_some() {
            drop(set_note(schedule.finished(Clock::start().now())).await);
        }
    }
}

/// Removes coordinations that finished more than `age` ago. A store may take `patience`.
async fn remove_old(
    core: &Weak<Core>,
    journal: &dyn Journal,
    (age, interval): (Duration, Duration),
    patience: &mut Duration,
) {
    let round = Core::running(core).map(|core| Round::new(&core, Purpose::Retention, age));
    let Some(mut round) = round else { return };
    round.patience = *patience;
    if let Err(error) = round.remove_old(interval * 2, PAGE).await {
        tracing::warn!(
            %error,
            "could not delete the records of old coordinations from a store or the cluster; the \
             coordinations stay in the journal until this succeeds"
        );
    }
    // A store that hangs is not called again, and one that is only slow gets more time.
    if round.has_timed_out {
        *patience = WAIT_MAX.min(*patience * 2);
    }
    // Keep the coordinations that finished in the meantime.
    let kept = Clock::start().now().since(round.until) + ORPHANED_RETENTION;
    drop(round);
    match answer_of(|reply| journal.retain(kept, reply)).await {
        Ok(removed) => tracing::debug!(removed, "old coordinations were removed"),
        Err(error) => tracing::warn!(%error, "could not remove old coordinations"),
    }
}

/// Deletes the copies of the decisions of removed coordinations, one batch at a time.
async fn prune_decisions(core: &Weak<Core>, journal: &dyn Journal) -> Result<(), JournalError> {
    let mut last = Some(i64::MIN);
    while let Some(after) = last.filter(|_| Core::running(core).is_some()) {
        last = answer_of(|reply| journal.prune_decisions(after, reply)).await?;
    }
    Ok(())
}

fn had_ended(stored: &StoredCoordination, until: Timestamp) -> bool {
    stored.completed_at.is_some_and(|completed_at| completed_at <= until)
}

/// The result of [`Coordinator::remove`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Removed {
    /// The number of coordinations removed.
    pub count: u64,
    /// The coordinations that remain.
    pub kept: Vec<CoordinationId>,
    /// The removed ones whose ids stay in use, because another service's store remembers them.
    pub reserved: Vec<CoordinationId>,
}

impl Coordinator {
    /// Removes the coordinations that finished more than `age` ago, at most `batch` at a time,
    /// unless a store that was not cleared remembers them. Responds with their number.
    pub fn remove_old(&self, age: Duration, batch: usize, reply: EngineReply<u64>) {
        let mut round = Round::new(&self.core, Purpose::Gc, age);
        self.core.ports.runtime.spawn_boxed(async move {
            let removed = round.remove_old(Duration::ZERO, batch).await;
            // The caller may close the journal next.
            drop(round);
            reply.send(removed);
        });
    }

    /// Removes these coordinations with all of their parts, first from the stores and then from the
    /// journal. Requests that a caller can repeat leave tombstones.
    pub fn remove(&self, ids: Vec<CoordinationId>, reply: EngineReply<Removed>) {
        self.after_records(move |core| {
            let round = Round::new(core, Purpose::Erasure, Duration::ZERO);
            core.ports.runtime.spawn_boxed(async move { reply.send(round.erase(&ids).await) });
        });
    }

    /// Durably records a request without operations as finished. Its id must be new.
    pub fn record_empty(&self, request: CoordinationRequest, reply: EngineReply<()>) {
        let core = Arc::clone(&self.core);
        self.core.ports.runtime.spawn_boxed(async move {
            reply.send(core.record_empty(request, true).await);
        });
    }

    /// Rewrites the journal's file, which removes the copies of rows that SQLite has moved between
    /// pages. Returns the number of bytes freed.
    pub fn shrink(&self, reply: EngineReply<u64>) {
        let journal = Arc::clone(&self.core.ports.journal);
        let shrink = async move { Ok(answer_of(|reply| journal.shrink(reply)).await?) };
        self.core.ports.runtime.spawn_boxed(async move { reply.send(shrink.await) });
    }

    /// Overwrites the removed and dropped records in the journal's files.
    pub fn purge(&self, reply: EngineReply<u64>) {
        let journal = Arc::clone(&self.core.ports.journal);
        let purge = async move {
            let none = Removable::WithIds([].into());
            Ok(answer_of(|reply| journal.retain_some(Duration::ZERO, none, 1, reply)).await?)
        };
        self.core.ports.runtime.spawn_boxed(async move { reply.send(purge.await) });
    }
}
