//! The replicated state. It is identical on every node of a cluster, because all nodes apply the
//! same entries in the same order.
//!
//! # Theory of operation
//!
//! This is a replicated state machine as described by Schneider ("Implementing Fault-Tolerant
//! Services Using the State Machine Approach", 1990). [`Replica::apply`] takes one log entry, and
//! returns the responses to its proposals and the effects for other processes. Cluster time is
//! carried in the entries.
//!
//! # Invariants
//!
//! - The same entries produce the same state, responses and effects on every node.
//! - The first decision for an id is final.
//! - A proposal is applied only once, however often it appears in the log.
//! - Calling [`Replica::restore`] on a [`Replica::snapshot`] yields the same state.
//! - Whether data is in memory or in the archive is not observable.
//! - Sessions expire after an entry's proposals are applied, so a session renewed in that entry
//!   survives.
//! - A lock held for a journal's coordination outlives its session, until the same requester
//!   reacquires it or it is released.

mod archive;
mod arrival;
mod command;
mod events;
mod ledger;
mod locks;
mod rules;
mod sessions;
// The engine's tests use it too. With a feature, they would compile both crates a second time.
#[cfg(any(test, debug_assertions))]
pub mod test_kit;
#[cfg(test)]
mod tests;

pub use archive::{Archive, Archived, Changes, Ended, Owners, RunKey, Sleeper};
pub use arrival::{Copied, MoveChange, MoveState, MoveStep};
pub use command::{
    Answer, Command, Coordination, Effect, Entry, EventsChange, Proposal, StandingDecision,
};
pub use ledger::{FINISHED_MAX, IDENTITY};
pub use locks::WAITS_MAX;
pub use rules::{NewerRules, Rules};
pub use sessions::PROPOSAL_NUMBER_RETENTION;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::arrival::{Arrival, Destination};
use self::events::{Events, StoredEvents};
use self::ledger::{Ledger, LogPoint, StoredLedger};
use self::locks::{LockRequest, Locks, Step};
use self::sessions::Sessions;
use super::lock_block::{is_ticket, tombstones_against};
use super::two_phase::admits;
use crate::model::ids::{CoordinationId, InstanceId, StreamId};
use crate::model::lock::WaitId;
use crate::model::record::Record;
use crate::model::stream::{Snapshot, StreamEvent};
use crate::model::time::Timestamp;

/// How many log indexes a restore skips: more than the old cluster can have used since the backup.
pub const RESTORE_GAP: u64 = 1 << 32;

/// The maximum amount by which one entry advances cluster time.
pub const STEP_MAX: Duration = Duration::from_secs(1);

/// The page size for reading all events from the archive.
const EVENT_PAGE_SIZE: usize = 100;

/// The position of an entry in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The term of the leader that created the entry.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
}

/// The result of one proposal.
#[derive(Clone, Debug, PartialEq)]
pub struct Answered {
    /// The proposing process.
    pub instance: InstanceId,
    /// The proposal's number.
    pub number: u64,
    /// One response per command, or `None` if an earlier entry already executed the proposal.
    pub answers: Option<Vec<Answer>>,
}

/// One node's copy of the cluster state.
#[derive(Clone, Debug, Default)]
pub struct Replica {
    /// The last applied entry.
    applied: Position,
    now: Timestamp,
    sessions: Sessions,
    ledger: Ledger,
    locks: Locks,
    rules: Rules,
    events: Events,
    arrival: Option<Arrival>,
    /// The notes and the notices. There may be thousands, and long queries copy the replica.
    notes: Arc<BTreeMap<String, String>>,
    has_archive: bool,
}

impl Replica {
    /// The state before the first entry.
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies the next entry.
    pub fn apply(
        &mut self,
        position: Position,
        entry: &Entry,
        effects: &mut Vec<Effect>,
    ) -> Vec<Answered> {
        if self.now == Timestamp::default() {
            self.now = entry.at;
        }
        self.now = self.now + entry.elapsed.min(STEP_MAX);
        if self.rules >= Rules::RESTORES && position.index >= self.applied.index + RESTORE_GAP {
            self.events.continue_restored(entry.at);
            self.locks.continue_restored(entry.at);
        }
        self.applied = position;
        self.locks.begin(position.index, self.rules, Step::new(self.now, effects));
        let last_event = self.events.last();
        let proposals = entry.proposals.iter();
        let answered = proposals.map(|proposal| self.apply_proposal(proposal, effects)).collect();
        if self.events.last() > last_event {
            effects.push(Effect::EventsAppended { through: self.events.last() });
        }
        for instance in self.sessions.expire(self.now) {
            let reason = "its process did not send a heartbeat in time";
            self.end_session(instance, Some(reason), effects);
        }
        answered
    }

    fn apply_proposal(&mut self, proposal: &Proposal, effects: &mut Vec<Effect>) -> Answered {
        let Proposal { instance, number, commands } = proposal;
        let is_new = self.sessions.is_new(self.now, instance, *number);
        let execute = |command| self.execute(instance, command, effects);
        let answers = is_new.then(|| commands.iter().map(execute).collect());
        Answered { instance: instance.clone(), number: *number, answers }
    }

    fn execute(
        &mut self,
        instance: &InstanceId,
        command: &Command,
        effects: &mut Vec<Effect>,
    ) -> Answer {
        let point = LogPoint { position: self.applied, now: self.now };
        match command {
            Command::Decide { id, .. } if self.is_arriving() && id.as_str() == IDENTITY => {
                Answer::No
            }
            Command::Decide { id, decision, evidence } => {
                Answer::Standing(self.ledger.decide(point, id, *decision, || evidence.clone()))
            }
            Command::KeepAlive { lease } => {
                self.sessions.keep_alive(instance, self.now + *lease);
                Answer::Done
            }
            Command::Service { journal, record } => {
                self.sessions.set_service(instance, journal, record.as_deref());
                Answer::Done
            }
            Command::Leave => {
                self.sessions.end(instance);
                self.end_session(instance.clone(), None, effects);
                Answer::Done
            }
            Command::Retire { .. } | Command::RetireStores { .. } | Command::RetireLock { .. } => {
                self.retire(point, instance, command, effects)
            }
            Command::Append { id, record, .. }
                if self.rules >= Rules::SLEEP
                    && self.ledger.is_deposed_from_run(id, record, self.rules) =>
            {
                Answer::Deposed
            }
            Command::Append { id, record, begun_at, .. }
                if (begun_at.is_some() && self.ledger.supersedes(id, instance, *begun_at))
                    || !admits(record, begun_at.is_some(), || self.ledger.is_prepared(id)) =>
            {
                Answer::Deposed
            }
            Command::Append { id, epoch, at, record, .. } => {
                if let Some(tombstone) = self.tombstone_against(record, *at)
                    && self.ledger.coordination(id).is_none()
                {
                    return Answer::Exists(tombstone);
                }
                let has_events = self.rules >= Rules::EVENTS;
                let events = has_events.then_some(&mut self.events);
                let answer = self.ledger.append(point, id, *epoch, (*at, record), events);
                if !has_events {
                    self.ledger.limit_ended(point);
                }
                effects.extend(record.is_announced(*epoch).then(|| Effect::Published(id.clone())));
                if (matches!(record, Record::Message { .. }) || record.offers_run())
                    && matches!(answer, Answer::Recorded)
                    && let Some(found) = self.ledger.coordination(id)
                {
                    let (owner, messages) = (found.owner.clone(), found.message_count());
                    effects.push(Effect::MessageArrived { run: id.clone(), messages, owner });
                }
                answer
            }
            Command::Adopt { .. } | Command::Acquire { .. } if !self.sessions.has(instance) => {
                Answer::NoSession
            }
            Command::Adopt { stores, at } => {
                let Self { ledger, sessions, .. } = self;
                let is_alive = |owner: &InstanceId| sessions.has(owner);
                Answer::Adopted(ledger.adopt(point, instance, (stores, *at), is_alive))
            }
            Command::Forget { before, at_most } => {
                Answer::Count(self.ledger.forget(point, *before, *at_most))
            }
            Command::ForgetThese { ids, before } => {
                Answer::Count(self.ledger.forget_these(point, ids, *before))
            }
            Command::ForgetDecisions { decisions } => {
                Answer::Count(self.ledger.forget_decisions(point, decisions))
            }
            Command::Note { key, text } if text.is_empty() => {
                self.change_notes(&[], std::slice::from_ref(key))
            }
            Command::Note { key, text } => self.change_notes(&[(key.clone(), text.clone())], &[]),
            Command::Notices { put, delete } => self.change_notes(put, delete),
            Command::Upgrade { rules } => {
                self.rules = self.rules.max(*rules);
                Answer::Done
            }
            // No member proposes this before the upgrade.
            Command::Events { .. } if self.rules < Rules::EVENTS => Answer::No,
            Command::Events { change } => {
                let is_restarted = matches!(change, EventsChange::Restart { .. });
                if is_restarted || matches!(change, EventsChange::Advance { .. }) {
                    effects.push(Effect::ProjectionChanged { by: instance.clone(), is_restarted });
                }
                self.change_events(instance, change)
            }
            Command::Move { .. } if self.rules < Rules::MOVES => Answer::No,
            Command::Move { step } => {
                let Self { arrival, ledger, events, .. } = self;
                Answer::Moved(Destination { arrival, ledger, events, point }.take(step))
            }
            locks => self.execute_lock(instance, locks, Step::new(point.now, effects)),
        }
    }

    fn change_notes(&mut self, put: &[(String, String)], delete: &[String]) -> Answer {
        let notes = Arc::make_mut(&mut self.notes);
        for key in delete {
            notes.remove(key);
        }
        notes.extend(put.iter().cloned());
        Answer::Done
    }

    fn tombstone_against(&self, record: &Record, at: Timestamp) -> Option<Arc<Coordination>> {
        let Record::Begin { request, .. } = record else { return None };
        let since = |id: &_| if is_ticket(id) { Rules::LOCK_BLOCKS } else { Rules::TOMBSTONES };
        let mut ids = tombstones_against(request, at).filter(|id| self.rules >= since(id));
        ids.find_map(|id| self.ledger.coordination(&id))
    }

    fn retire(
        &mut self,
        point: LogPoint,
        instance: &InstanceId,
        command: &Command,
        effects: &mut Vec<Effect>,
    ) -> Answer {
        if self.rules < Rules::RETIREMENT {
            return Answer::No;
        }
        match command {
            Command::Retire { journal } => {
                self.sessions.services.remove(instance);
                self.ledger.disown(point, instance);
                self.events.disown(instance, |_| true);
                self.locks.leave_behind(instance, journal);
            }
            Command::RetireStores { stores } => {
                self.events.disown(instance, |store| stores.contains(store));
            }
            Command::RetireLock { lock_id } => self.locks.leave_one_behind(instance, lock_id),
            _ => return Answer::No,
        }
        effects.push(Effect::Retired);
        Answer::Done
    }

    fn change_events(&mut self, instance: &InstanceId, change: &EventsChange) -> Answer {
        let index = self.applied.index;
        match change {
            EventsChange::SaveSnapshot { snapshot } => {
                yes_or_no(self.events.save_snapshot(index, snapshot))
            }
            EventsChange::RemoveData { positions } => {
                Answer::Count(self.events.remove_data(index, positions))
            }
            EventsChange::Claim { .. } if !self.sessions.has(instance) => Answer::NoSession,
            EventsChange::Claim { store, at } => {
                let is_alive = |owner: &InstanceId| self.sessions.has(owner);
                Answer::Projection(self.events.claim(instance, store, *at, is_alive).map(Box::new))
            }
            EventsChange::Advance { projection } => yes_or_no(self.events.advance(projection)),
            EventsChange::Restart { store, position, at } => {
                Answer::Projection(self.events.restart(store, *position, *at).map(Box::new))
            }
        }
    }

    fn execute_lock(&mut self, instance: &InstanceId, command: &Command, step: Step<'_>) -> Answer {
        match command {
            Command::GiveUp { wait } => {
                self.locks.give_up(instance, *wait, step);
                Answer::Done
            }
            Command::Release { lock_id, requester } => {
                yes_or_no(self.locks.release(lock_id, requester, step))
            }
            Command::ReleaseAll { requester } => {
                Answer::Count(self.locks.release_all(instance, requester, step))
            }
            Command::Downgrade { lock_id, requester, mode } => {
                let grant = self.locks.downgrade(lock_id, requester, *mode, step);
                grant.map_or(Answer::No, |grant| Answer::Granted(vec![grant]))
            }
            Command::Renew { lock_id, lease } => yes_or_no(self.locks.renew(lock_id, *lease, step)),
            Command::Acquire {
                wait,
                requester,
                wanted,
                timeout,
                lease,
                working_since,
                is_protected,
                coordination,
                journal,
                owner,
            } => {
                let request = LockRequest {
                    instance: instance.clone(),
                    wait: *wait,
                    requester: requester.clone(),
                    wanted: wanted.clone(),
                    until: timeout.map(|timeout| self.now + timeout),
                    lease: *lease,
                    working_since: working_since.unwrap_or(self.now),
                    is_protected: *is_protected,
                    coordination: coordination.clone(),
                    journal: journal.clone(),
                    owner: owner.filter(|_| self.rules >= Rules::LOCK_OWNERS),
                    grants: Vec::new(),
                };
                self.locks.acquire(request, step)
            }
            _ => Answer::Done,
        }
    }

    fn end_session(
        &mut self,
        instance: InstanceId,
        reason: Option<&str>,
        effects: &mut Vec<Effect>,
    ) {
        self.locks.end_session(&instance, reason, Step::new(self.now, effects));
        self.sessions.services.remove(&instance);
        effects.push(Effect::SessionEnded { instance });
    }

    /// The last applied entry.
    pub fn applied(&self) -> Position {
        self.applied
    }

    /// The current cluster time.
    pub fn now(&self) -> Timestamp {
        self.now
    }

    /// When the next entry is needed in order to expire something. The entry may be empty.
    pub fn deadline(&self) -> Option<Timestamp> {
        let ends = [self.sessions.deadline(), self.lock_table().deadline()];
        ends.into_iter().flatten().min()
    }

    /// Whether a journal is being moved here.
    pub fn is_arriving(&self) -> bool {
        self.arrival.is_some()
    }

    /// The decision that establishes the cluster's identity.
    pub fn identity(&self) -> Option<Arc<StandingDecision>> {
        self.ledger.identity()
    }

    /// The decision for an id.
    pub fn decision(&self, id: &CoordinationId) -> Option<Arc<StandingDecision>> {
        self.ledger.decision(id)
    }

    /// The coordination with this id, whether open or finished.
    pub fn coordination(&self, id: &CoordinationId) -> Option<Arc<Coordination>> {
        self.ledger.coordination(id)
    }

    /// The sequence number of the most recently started coordination.
    pub fn last_order(&self) -> u64 {
        self.ledger.last_order()
    }

    /// Visits coordinations that started no later than `until`, newest first, while `visit` returns
    /// true. This reads the archive, which can be slow.
    pub fn visit_latest(
        &self,
        until: Option<Timestamp>,
        visit: &mut dyn FnMut(&Arc<Coordination>) -> bool,
    ) {
        self.ledger.visit_latest(None, until, false, visit);
    }

    /// Like [`Self::visit_latest`], but may skip coordinations that are not runs with this key.
    /// A summary may lack arguments, results and the entries of a history.
    pub fn visit_listed(
        &self,
        key: Option<RunKey<'_>>,
        until: Option<Timestamp>,
        is_summary: bool,
        visit: &mut dyn FnMut(&Arc<Coordination>) -> bool,
    ) {
        self.ledger.visit_latest(key, until, is_summary, visit);
    }

    /// The open coordinations that are not suspended, in start order.
    pub fn open_coordinations(&self) -> impl Iterator<Item = &Arc<Coordination>> {
        self.ledger.open()
    }

    /// The version of the rules in effect.
    pub fn rules(&self) -> Rules {
        self.rules
    }

    /// The position of the last event, or 0.
    pub fn last_event(&self) -> u64 {
        self.events.last()
    }

    /// The events of all streams after a position, in order.
    pub fn events_after(&self, position: u64, limit: usize) -> Vec<StreamEvent> {
        self.events.after(position, limit)
    }

    /// The version of a stream's last event, or 0.
    pub fn stream_version(&self, stream: &StreamId) -> u64 {
        self.events.version(stream)
    }

    /// The snapshot of a stream.
    pub fn stream_snapshot(&self, stream: &StreamId) -> Option<Arc<Snapshot>> {
        self.events.snapshot(stream)
    }

    /// The streams that have a snapshot.
    pub fn streams_with_snapshots(&self) -> Vec<StreamId> {
        let mut streams = Vec::new();
        self.events.visit_snapshots(&mut |snapshot| streams.push(snapshot.stream.clone()));
        streams
    }

    /// The records of the live services, each with its process.
    pub fn services(&self) -> impl Iterator<Item = (&InstanceId, &String)> {
        let all = self.sessions.services.iter();
        all.flat_map(|(instance, records)| records.values().map(move |record| (instance, record)))
    }

    /// The text of a note.
    pub fn note(&self, key: &str) -> Option<&str> {
        self.notes.get(key).map(String::as_str)
    }

    /// The notes whose keys start with `prefix`.
    pub fn notes(&self, prefix: &str) -> Vec<(String, String)> {
        let chosen = self.notes.iter().filter(|(key, _)| key.starts_with(prefix));
        chosen.map(|(key, text)| (key.clone(), text.clone())).collect()
    }

    /// The notes from one key up to but excluding another, highest key first.
    pub fn notes_between(&self, from: &str, to: &str) -> impl Iterator<Item = (&String, &String)> {
        self.notes.range(from.to_owned()..to.max(from).to_owned()).rev()
    }

    /// The processes that have a session.
    pub fn instances(&self) -> impl Iterator<Item = &InstanceId> {
        self.sessions.alive()
    }

    /// When a process's session expires, if it has one.
    pub fn lease(&self, instance: &InstanceId) -> Option<Timestamp> {
        self.sessions.lease(instance)
    }

    /// Whether a process's request is still waiting.
    pub fn is_waiting(&self, instance: &InstanceId, wait: WaitId) -> bool {
        self.locks.is_waiting(instance, wait)
    }

    /// Whether the cluster's rules require an archive that this replica does not have yet.
    pub fn needs_archive(&self) -> bool {
        self.rules >= Rules::EVENTS && !self.has_archive
    }

    /// Whether this replica has an archive.
    pub fn has_archive(&self) -> bool {
        self.has_archive
    }

    /// Sets the archive, which holds the data that this replica does not keep in memory.
    pub fn set_archive(&mut self, archive: Arc<dyn Archive>) {
        self.ledger.set_archive(Arc::clone(&archive));
        self.events.set_archive(archive);
        self.has_archive = true;
    }

    /// The changes that a checkpoint must write in addition to [`Replica::open_state`].
    pub fn changes(&self) -> Changes {
        let mut changes = Changes::default();
        self.ledger.changes(&mut changes);
        self.events.changes(&mut changes);
        changes
    }

    /// Evicts from memory the data that was archived when the earlier copy `written` was
    /// checkpointed.
    pub fn settle(&mut self, written: &Self) {
        let index = written.applied.index;
        self.ledger.settle(index);
        self.events.settle(index, written.events.last());
    }

    /// Serializes the entire state. This reads the archive.
    pub fn snapshot(&self) -> Vec<u8> {
        let events = (self.rules >= Rules::EVENTS).then(|| self.events.to_stored());
        self.encode(self.ledger.to_stored(), events)
    }

    /// Serializes the state, excluding the data that a checkpoint writes to the archive.
    pub fn open_state(&self) -> Vec<u8> {
        self.encode(self.ledger.to_stored_open(), Some(self.events.to_stored_open()))
    }

    /// Visits everything that [`Replica::open_state`] excludes, without holding it all in memory.
    pub fn visit_archived(&self, visit: &mut dyn FnMut(Archived)) {
        self.ledger.visit_latest(None, None, false, &mut |coordination| {
            if coordination.inactive_state().is_some() {
                visit(Archived::Coordination(Arc::clone(coordination)));
            }
            true
        });
        self.ledger.visit_decisions(&mut |id, made| visit(Archived::Decision(id, made)));
        self.events.visit_snapshots(&mut |snapshot| visit(Archived::Snapshot(snapshot)));
        let mut position = 0;
        loop {
            let events = self.events.after(position, EVENT_PAGE_SIZE);
            let Some(last) = events.last() else { return };
            position = last.position;
            for event in events {
                visit(Archived::Event(Arc::new(event)));
            }
        }
    }

    fn encode(&self, ledger: StoredLedger, events: Option<StoredEvents>) -> Vec<u8> {
        let state = State {
            applied: self.applied,
            now: self.now,
            sessions: self.sessions.clone(),
            ledger,
            locks: self.locks.clone(),
            rules: self.rules,
            events,
            arrival: self.arrival.clone(),
            notes: Arc::clone(&self.notes),
        };
        let bytes = if self.rules >= Rules::EVENTS {
            serde_json::to_vec(&Upgraded { state })
        } else {
            serde_json::to_vec(&state)
        };
        bytes.expect("all map keys are strings")
    }

    /// Restores a replica from a snapshot or from an open state. An open state also needs its
    /// archive.
    pub fn restore(bytes: &[u8]) -> Result<Self, serde_json::Error> {
        let state = if bytes.starts_with(UPGRADED) {
            serde_json::from_slice::<Upgraded>(bytes)?.state
        } else {
            serde_json::from_slice(bytes)?
        };
        let State { applied, now, sessions, ledger, locks, rules, events, arrival, notes } = state;
        let ledger = Ledger::from_stored(ledger, applied.index);
        let events = Events::from_stored(events.unwrap_or_default(), applied.index);
        Ok(Self {
            applied,
            now,
            sessions,
            ledger,
            locks,
            rules,
            events,
            arrival,
            notes,
            has_archive: false,
        })
    }
}

fn yes_or_no(is_so: bool) -> Answer {
    if is_so { Answer::Yes } else { Answer::No }
}

#[derive(Serialize, Deserialize)]
struct State {
    applied: Position,
    now: Timestamp,
    sessions: Sessions,
    ledger: StoredLedger,
    locks: Locks,
    #[serde(default, skip_serializing_if = "Rules::is_first")]
    rules: Rules,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    events: Option<StoredEvents>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    arrival: Option<Arrival>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    notes: Arc<BTreeMap<String, String>>,
}

/// The state of a cluster that uses [`Rules::EVENTS`]. The wrapper makes it unreadable for releases
/// that do not know these rules, which would lose the events.
#[derive(Serialize, Deserialize)]
struct Upgraded {
    state: State,
}

/// The prefix of a serialized [`Upgraded`] state.
const UPGRADED: &[u8] = br#"{"state":"#;
