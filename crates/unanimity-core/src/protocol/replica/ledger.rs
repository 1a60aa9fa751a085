//! The replicated decisions and coordinations, and the rules for writing them.
//!
//! Invariants:
//!
//! - The first decision for an id wins, whether it came from a journal record or from a proposal.
//! - A record with an epoch lower than the current one is rejected, so a deposed owner cannot
//!   write. Nor can it begin a call of its workflow run.
//! - Appends are idempotent: a repeat with the same time and content receives the original
//!   response, so a caller that lost the response may retry.
//! - Open coordinations are never deleted. Before [`super::Rules::EVENTS`], at most
//!   [`FINISHED_MAX`] finished ones are kept.
//! - In-memory state, including removals since the last checkpoint, takes precedence over the
//!   archive.

mod census;
mod moved;
mod runs;
mod sleepers;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::archive::{Archive, Changes, Ended, RunKey};
use super::command::{Answer, Coordination, StandingDecision};
use super::events::Events;
use super::{Position, Replica, Rules};
use crate::model::ids::{CoordinationId, InstanceId, StoreName};
use crate::model::outcome::{Decision, TransactionState};
use crate::model::record::Record;
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::protocol::begin::{BeginAdmission, Submission, admit_begin};
use crate::protocol::retention_schedule::{KEY_PREFIX, UNSTATED_AGE_KEY};
use crate::protocol::reused_id::BEGIN_KEY;

/// The number of finished coordinations to keep. Each adds a few kilobytes to every snapshot.
pub const FINISHED_MAX: usize = 20_000;

/// The id of the decision that establishes the cluster's identity. No coordination uses it.
pub const IDENTITY: &str = "unanimity: the identity of this cluster";

/// The position and time of a log entry.
#[derive(Clone, Copy)]
pub(super) struct LogPoint {
    pub(super) position: Position,
    pub(super) now: Timestamp,
}

/// Decisions and coordinations, indexed by id.
#[derive(Clone, Debug, Default)]
pub(super) struct Ledger {
    decisions: BTreeMap<CoordinationId, Arc<StandingDecision>>,
    /// The coordinations in memory. Each is listed in exactly one of `open`, `ended` and `asleep`.
    coordinations: BTreeMap<CoordinationId, Arc<Coordination>>,
    /// Open coordinations that are not suspended, in start order.
    open: BTreeSet<(u64, CoordinationId)>,
    /// Coordinations that finished since the last checkpoint, by end time, each with the index of
    /// the log entry that last changed it.
    ended: BTreeMap<Ended, u64>,
    /// Runs suspended since the last checkpoint, by wake-up key, each with the index of the log
    /// entry that last changed it.
    asleep: BTreeMap<String, BTreeMap<CoordinationId, u64>>,
    /// Coordinations removed since the last checkpoint, each with the index of the responsible log
    /// entry.
    removed: BTreeMap<CoordinationId, u64>,
    /// Every archived coordination up to this point has been removed since the last checkpoint, or
    /// is superseded in memory.
    forgotten: Option<Ended>,
    last_order: u64,
    archive: Option<Arc<dyn Archive>>,
}

impl Ledger {
    pub(super) fn set_archive(&mut self, archive: Arc<dyn Archive>) {
        self.archive = Some(archive);
    }

    /// The archive, unless this id has been removed since the last checkpoint.
    fn archive_of(&self, id: &CoordinationId) -> Option<&Arc<dyn Archive>> {
        self.archive.as_ref().filter(|_| !self.removed.contains_key(id))
    }

    pub(super) fn decision(&self, id: &CoordinationId) -> Option<Arc<StandingDecision>> {
        let recent = self.decisions.get(id).cloned();
        recent.or_else(|| self.archive_of(id)?.decision(id))
    }

    pub(super) fn coordination(&self, id: &CoordinationId) -> Option<Arc<Coordination>> {
        let recent = self.coordinations.get(id).cloned();
        recent.or_else(|| self.archive_of(id)?.coordination(id))
    }

    /// The sequence number of the most recently started coordination.
    pub(super) fn last_order(&self) -> u64 {
        self.last_order
    }

    /// Whether the archived state of this coordination is out of date.
    pub(super) fn is_newer(&self, id: &CoordinationId) -> bool {
        self.coordinations.contains_key(id) || self.removed.contains_key(id)
    }

    /// Visits coordinations that started no later than `until`, newest first, while `visit` returns
    /// true.
    pub(super) fn visit_latest(
        &self,
        key: Option<RunKey<'_>>,
        until: Option<Timestamp>,
        is_summary: bool,
        visit: &mut dyn FnMut(&Arc<Coordination>) -> bool,
    ) {
        let age = |it: &Coordination| (it.records.first().map(|(at, _)| *at), it.order);
        let is_wanted = |it: &&Arc<Coordination>| {
            key.is_none_or(|key| key.matches(it))
                && until.is_none_or(|until| age(it).0 <= Some(until))
        };
        let mut recent: Vec<_> = self.coordinations.values().filter(is_wanted).collect();
        recent.sort_by_key(|it| Reverse(age(it)));
        let (mut recent, mut continues) = (recent.into_iter().peekable(), true);
        if let Some(archive) = &self.archive {
            archive.visit_latest(key, until, is_summary, &mut |old| {
                if self.is_newer(&old.request.id) {
                    return true;
                }
                while continues && let Some(next) = recent.next_if(|it| age(it) > age(&old)) {
                    continues = visit(next);
                }
                continues = continues && visit(&old);
                continues
            });
        }
        while continues && let Some(next) = recent.next() {
            continues = visit(next);
        }
    }

    pub(super) fn open(&self) -> impl Iterator<Item = &Arc<Coordination>> {
        self.open.iter().filter_map(|(_, id)| self.coordinations.get(id))
    }

    pub(super) fn decide(
        &mut self,
        point: LogPoint,
        id: &CoordinationId,
        decision: Decision,
        evidence: impl FnOnce() -> Value,
    ) -> Arc<StandingDecision> {
        if let Some(standing) = self.decision(id) {
            return standing;
        }
        let made = Arc::new(StandingDecision {
            decision,
            evidence: evidence(),
            term: point.position.term,
            index: point.position.index,
            decided_at: point.now,
        });
        self.decisions.insert(id.clone(), Arc::clone(&made));
        made
    }

    /// Whether the record begins a new call of a workflow run that its process has lost.
    pub(super) fn is_deposed_from_run(
        &self,
        id: &CoordinationId,
        record: &Record,
        rules: Rules,
    ) -> bool {
        let Record::Begin { request, owner, epoch, .. } = record else { return false };
        let run = request.parent().and_then(|run| self.coordination(&run));
        let run = run.as_deref().map(submission_of);
        let new = Submission { request, owner, epoch: *epoch, at: Timestamp::default() };
        (rules >= Rules::REMOVED_RUNS || run.is_some_and(|it| it.epoch > *epoch))
            && admit_begin(new, None, run) == BeginAdmission::Deposed
            && self.coordination(id).is_none()
    }

    /// See [`Submission::supersedes`].
    pub(super) fn supersedes(
        &self,
        id: &CoordinationId,
        writer: &InstanceId,
        begun_at: Option<Timestamp>,
    ) -> bool {
        self.coordination(id).is_some_and(|it| submission_of(&it).supersedes(writer, begun_at))
    }

    /// Whether a coordination has its votes, but no decision.
    pub(super) fn is_prepared(&self, id: &CoordinationId) -> bool {
        let is_votes = |it: &Record| matches!(it, Record::Prepared { .. });
        let is_last =
            |it: &&Record| is_votes(it) || is_decision(it) || matches!(it, Record::VotesWithdrawn);
        self.coordination(id).is_some_and(|it| {
            it.records.iter().map(|it| &it.1).rfind(is_last).is_some_and(is_votes)
        })
    }

    /// Appends a record. A begin record's events are appended to `events`, which is `None` if the
    /// cluster's rules do not support events.
    pub(super) fn append(
        &mut self,
        point: LogPoint,
        id: &CoordinationId,
        epoch: u32,
        (at, record): (Timestamp, &Record),
        events: Option<&mut Events>,
    ) -> Answer {
        if let Record::Begin { request, owner, epoch, .. } = record {
            let Some(standing) = self.coordination(id) else {
                return self.begin(point, at, record, events);
            };
            let new = Submission { request, owner, epoch: *epoch, at };
            return match admit_begin(new, Some(submission_of(&standing)), None) {
                BeginAdmission::Repeated => begun(&standing),
                _ => Answer::Exists(standing),
            };
        }
        let standing = self.coordination(id);
        if let Record::Message { .. } = record {
            let run = standing.filter(|it| it.request.is_workflow_run());
            return run.map_or(Answer::Closed, |run| self.append_checked(point, run, (at, record)));
        }
        let Some(standing) = standing else { return Answer::NoBegin };
        if record.is_of_run() {
            let is_deposed = epoch < standing.epoch;
            return if is_deposed {
                Answer::Deposed
            } else {
                self.append_checked(point, standing, (at, record))
            };
        }
        let is_deposed = match record {
            Record::Adopted { epoch, .. } => *epoch <= standing.epoch,
            _ => epoch < standing.epoch,
        };
        // A repeated change of owner looks stale, because the first copy already raised the epoch.
        let may_be_repeated = !is_deposed || matches!(record, Record::Adopted { .. });
        if may_be_repeated && has_record(&standing, at, record) {
            return Answer::Recorded;
        }
        if is_deposed {
            return Answer::Deposed;
        }
        if let Record::Prepared { .. } = record
            && let Some(made) = self.decision(id)
        {
            return Answer::Decided(made.decision);
        }
        if let Record::Decision { decision, .. } = record {
            // A begin record that appends events is also a decision.
            let has_decision = standing.events_through.is_some()
                || standing.records.iter().any(|(_, it)| is_decision(it));
            let made = self.decide(point, id, *decision, || Value::Null);
            if has_decision || made.decision != *decision {
                return Answer::Decided(made.decision);
            }
        }
        if let Record::End { .. } = record {
            return self.append_checked(point, standing, (at, record));
        }
        self.add(point, standing, at, record);
        Answer::Recorded
    }

    fn begin(
        &mut self,
        point: LogPoint,
        at: Timestamp,
        record: &Record,
        events: Option<&mut Events>,
    ) -> Answer {
        let Record::Begin { owner, epoch, request, .. } = record else { return Answer::NoBegin };
        let events = events.filter(|_| request.kind == CoordinationType::EventSourcing);
        let mut events_through = None;
        if let Some(events) = events {
            if let Some(standing) = self.decision(&request.id)
                && standing.decision == Decision::Abort
            {
                return Answer::Decided(Decision::Abort);
            }
            match events.append(at, request) {
                Ok(through) => events_through = Some(through),
                Err(refusal) => return refusal,
            }
            self.decide(point, &request.id, Decision::Commit, || Value::Null);
        }
        self.last_order += 1;
        let coordination = Coordination {
            request: Arc::clone(request),
            owner: owner.clone(),
            epoch: *epoch,
            order: self.last_order,
            records: vec![(at, record.clone())],
            events_through,
        };
        let answer = begun(&coordination);
        self.keep(point.position.index, Arc::new(coordination));
        answer
    }

    /// Adds a record to a coordination, which may have been loaded from the archive.
    fn add(
        &mut self,
        point: LogPoint,
        mut standing: Arc<Coordination>,
        at: Timestamp,
        record: &Record,
    ) {
        self.evict(&standing.request.id);
        let coordination = Arc::make_mut(&mut standing);
        if let Record::Adopted { owner, epoch } = record {
            coordination.owner = owner.clone();
            coordination.epoch = *epoch;
            if owner.is_asleep() {
                sleepers::drop_history(coordination);
            }
        }
        if let Record::Suspended { epoch, .. } = record {
            (coordination.owner, coordination.epoch) = (InstanceId::suspended(), *epoch);
            sleepers::drop_history(coordination);
        }
        if let Some(kept) = record.kept() {
            coordination.trim(kept);
        }
        coordination.records.push((at, record.clone()));
        self.keep(point.position.index, standing);
    }

    /// Stores a coordination in memory, as changed by log entry `index`.
    fn keep(&mut self, index: u64, coordination: Arc<Coordination>) {
        let id = &coordination.request.id;
        if let Some(at) = coordination.ended_at() {
            self.ended.insert((at, id.clone()), index);
        } else if let Some(key) = coordination.wake_key() {
            self.asleep.entry(key).or_default().insert(id.clone(), index);
        } else {
            self.open.insert((coordination.order, id.clone()));
        }
        self.coordinations.insert(id.clone(), coordination);
    }

    /// Evicts a coordination from memory, if present.
    fn evict(&mut self, id: &CoordinationId) {
        let Some(coordination) = self.coordinations.remove(id) else { return };
        if self.open.remove(&(coordination.order, id.clone())) {
            return;
        }
        let key = coordination.wake_key().unwrap_or_default();
        if let Some(at) = coordination.ended_at() {
            self.ended.remove(&(at, id.clone()));
        } else if let Some(runs) = self.asleep.get_mut(&key) {
            runs.remove(id);
            if runs.is_empty() {
                self.asleep.remove(&key);
            }
        }
    }

    /// Removes the oldest finished coordinations beyond the limit.
    pub(super) fn limit_ended(&mut self, point: LogPoint) {
        while self.ended.len() > FINISHED_MAX
            && let Some(((_, id), _)) = self.ended.pop_first()
        {
            self.remove(point, &id);
        }
    }

    /// Transfers to a process the open coordinations whose owner is dead and whose stores it has,
    /// and the suspended runs of these stores that are due by `at`.
    pub(super) fn adopt(
        &mut self,
        point: LogPoint,
        adopter: &InstanceId,
        (stores, at): (&[StoreName], Option<Timestamp>),
        is_alive: impl Fn(&InstanceId) -> bool,
    ) -> Vec<Arc<Coordination>> {
        let is_free = |coordination: &&Arc<Coordination>| {
            let request = &coordination.request;
            let has_all = request.stores.iter().all(|store| stores.contains(store));
            coordination.owner != *adopter
                && !is_alive(&coordination.owner)
                && (has_all || !request.needs_stores_here())
        };
        let mut free: Vec<CoordinationId> =
            self.open().filter(is_free).map(|it| it.request.id.clone()).collect();
        free.extend(at.into_iter().flat_map(|at| self.due(stores, at)));
        let mut adopted = Vec::with_capacity(free.len());
        for id in free {
            let Some(standing) = self.coordination(&id) else { continue };
            let record = Record::Adopted { owner: adopter.clone(), epoch: standing.epoch + 1 };
            self.add(point, standing, point.now, &record);
            adopted.extend(self.coordinations.get(&id).cloned());
        }
        adopted
    }

    /// Leaves the open coordinations of a process without an owner.
    pub(super) fn disown(&mut self, point: LogPoint, owner: &InstanceId) {
        let owned: Vec<_> = self.open().filter(|it| it.owner == *owner).cloned().collect();
        for standing in owned {
            let record = Record::Adopted { owner: InstanceId::nobody(), epoch: standing.epoch + 1 };
            self.add(point, standing, point.now, &record);
        }
    }

    /// Deletes the oldest finished coordinations and returns their count.
    pub(super) fn forget(&mut self, point: LogPoint, before: Timestamp, at_most: u32) -> u64 {
        let at_most = usize::try_from(at_most).unwrap_or(usize::MAX);
        let recent = self.ended.keys().take_while(|(ended_at, _)| *ended_at < before);
        let mut oldest: Vec<Ended> = recent.take(at_most).cloned().collect();
        if let Some(archive) = &self.archive {
            let page = |after: Option<&Ended>| archive.ended(after, before, at_most);
            oldest.extend(self.first_archived(self.forgotten.clone(), at_most, page));
        }
        oldest.sort_unstable();
        oldest.truncate(at_most);
        for ended in &oldest {
            self.remove(point, &ended.1);
        }
        self.forgotten = oldest.last().cloned().max(self.forgotten.take());
        oldest.len() as u64
    }

    /// The first archived items after `last` that are not superseded in memory. `page` reads the
    /// next `at_most` items.
    fn first_archived<Key: Clone>(
        &self,
        mut last: Option<(Key, CoordinationId)>,
        at_most: usize,
        page: impl Fn(Option<&(Key, CoordinationId)>) -> Vec<(Key, CoordinationId)>,
    ) -> Vec<(Key, CoordinationId)> {
        let mut found = Vec::new();
        while found.len() < at_most {
            let page = page(last.as_ref());
            let is_last = page.len() < at_most;
            last = page.last().cloned();
            found.extend(page.into_iter().filter(|(_, id)| !self.is_newer(id)));
            if is_last {
                break;
            }
        }
        found.truncate(at_most);
        found
    }

    /// Deletes these coordinations and returns their count. A newer coordination that reuses an id
    /// is kept.
    pub(super) fn forget_these(
        &mut self,
        point: LogPoint,
        ids: &[CoordinationId],
        before: Timestamp,
    ) -> u64 {
        let mut count = 0;
        for id in ids {
            let ended_at = self.coordination(id).and_then(|it| it.ended_at());
            if ended_at.is_some_and(|ended_at| ended_at < before) {
                self.remove(point, id);
                count += 1;
            }
        }
        count
    }

    /// Deletes the decisions that were made for these begins, and returns their count. A decision
    /// stays if the cluster's own journal has a coordination with its id.
    pub(super) fn forget_decisions(
        &mut self,
        point: LogPoint,
        decisions: &[(CoordinationId, String)],
    ) -> u64 {
        let mut count = 0;
        for (id, begin) in decisions {
            let is_of_begin = self.decision(id).is_some_and(|made| {
                made.evidence.get(BEGIN_KEY).and_then(Value::as_text) == Some(begin)
            });
            if is_of_begin && self.coordination(id).is_none() {
                self.remove(point, id);
                count += 1;
            }
        }
        count
    }

    fn remove(&mut self, point: LogPoint, id: &CoordinationId) {
        self.evict(id);
        self.decisions.remove(id);
        if self.archive.is_some() {
            self.removed.insert(id.clone(), point.position.index);
        }
    }

    /// The finished or suspended coordinations in memory, each with the index of the log entry that
    /// last changed it.
    fn at_rest(&self) -> impl Iterator<Item = (&CoordinationId, &u64)> {
        let ended = self.ended.iter().map(|((_, id), changed)| (id, changed));
        ended.chain(self.asleep.values().flatten())
    }

    /// Adds the changes made since the last checkpoint.
    pub(super) fn changes(&self, changes: &mut Changes) {
        changes.removed = self.removed.keys().cloned().collect();
        let found = |(id, _)| self.coordinations.get(id).map(Arc::clone);
        changes.at_rest = self.at_rest().filter_map(found).collect();
        changes.awake = self.open.iter().map(|(_, id)| id.clone()).collect();
        changes.decisions =
            self.decisions.iter().map(|(id, made)| (id.clone(), Arc::clone(made))).collect();
    }

    /// Evicts the data written by a checkpoint that covers log entries up to `index`.
    pub(super) fn settle(&mut self, index: u64) {
        let written = self.at_rest().filter(|(_, changed)| **changed <= index);
        for id in written.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.evict(&id);
        }
        self.decisions.retain(|_, made| made.index > index);
        self.removed.retain(|_, removed| *removed > index);
        self.forgotten = None;
    }

    pub(super) fn visit_decisions(
        &self,
        visit: &mut dyn FnMut(CoordinationId, Arc<StandingDecision>),
    ) {
        for (id, made) in &self.decisions {
            visit(id.clone(), Arc::clone(made));
        }
        if let Some(archive) = &self.archive {
            archive.visit_decisions(&mut |id, made| {
                if !self.removed.contains_key(&id) && !self.decisions.contains_key(&id) {
                    visit(id, Arc::new(made));
                }
            });
        }
    }

    /// Serializes everything, including the archived data.
    pub(super) fn to_stored(&self) -> StoredLedger {
        let (mut decisions, mut coordinations) = (BTreeMap::new(), self.coordinations.clone());
        self.visit_decisions(&mut |id, made| drop(decisions.insert(id, made)));
        if let Some(archive) = &self.archive {
            archive.visit_latest(None, None, false, &mut |old| {
                if !self.is_newer(&old.request.id) {
                    coordinations.insert(old.request.id.clone(), old);
                }
                true
            });
        }
        StoredLedger { decisions, coordinations, last_order: self.last_order }
    }

    /// Serializes only the open coordinations that are not suspended.
    pub(super) fn to_stored_open(&self) -> StoredLedger {
        let open = self.open().map(|it| (it.request.id.clone(), Arc::clone(it)));
        let (decisions, coordinations) = (BTreeMap::new(), open.collect());
        StoredLedger { decisions, coordinations, last_order: self.last_order }
    }

    /// Restores the ledger of a state that includes the log entries up to `index`.
    pub(super) fn from_stored(stored: StoredLedger, index: u64) -> Self {
        let StoredLedger { decisions, coordinations, last_order } = stored;
        let mut ledger = Self { decisions, last_order, ..Self::default() };
        for coordination in coordinations.into_values() {
            ledger.keep(index, coordination);
        }
        ledger
    }
}

/// The serialized ledger. The set of open coordinations is derived from the records.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredLedger {
    decisions: BTreeMap<CoordinationId, Arc<StandingDecision>>,
    coordinations: BTreeMap<CoordinationId, Arc<Coordination>>,
    last_order: u64,
}

fn submission_of(coordination: &Coordination) -> Submission<'_> {
    let Coordination { request, owner, epoch, records, .. } = coordination;
    let at = records.first().map_or(Timestamp::PAST, |(at, _)| *at);
    Submission { request, owner, epoch: *epoch, at }
}

/// The response to this coordination's begin record.
fn begun(coordination: &Coordination) -> Answer {
    let appended = |through| Answer::Appended { through };
    coordination.events_through.map_or(Answer::Recorded, appended)
}

fn is_decision(record: &Record) -> bool {
    matches!(record, Record::Decision { .. })
}

/// Whether this record was already appended. Searches newest first, because retries come soon after
/// the original.
fn has_record(coordination: &Coordination, at: Timestamp, record: &Record) -> bool {
    coordination.records.iter().rev().any(|(then, other)| *then == at && other == record)
}

impl Replica {
    /// Whether this is a hop of a choreographed saga that is in this journal.
    pub fn is_hop(&self, request: &CoordinationRequest) -> bool {
        request.root.as_ref().is_some_and(|saga| self.coordination(saga).is_some())
    }

    /// Counts, by state, the coordinations that are not in memory, except for such hops.
    pub fn count_archived(&self) -> Vec<(TransactionState, u64)> {
        let ledger = &self.ledger;
        let Some(archive) = &ledger.archive else { return Vec::new() };
        let recent: Vec<&str> = ledger.coordinations.keys().map(CoordinationId::as_str).collect();
        let removed = ledger.removed.keys().map(CoordinationId::as_str);
        archive.count_states(&removed.chain(recent.iter().copied()).collect::<Vec<_>>(), &recent)
    }

    /// Visits coordinations that started after the one with this sequence number.
    pub fn visit_since(&self, order: u64, visit: &mut dyn FnMut(&Coordination)) {
        let ledger = &self.ledger;
        for recent in ledger.coordinations.values().filter(|it| it.order > order) {
            visit(recent);
        }
        if let Some(archive) = &ledger.archive {
            archive.visit_since(order, &mut |old| {
                if !ledger.is_newer(&old.request.id) {
                    visit(&old);
                }
            });
        }
    }

    /// The open coordinations that started after this sequence number, newest first.
    pub fn open_since(&self, order: u64) -> impl Iterator<Item = &Arc<Coordination>> {
        let later = self.ledger.open.iter().rev().take_while(move |(begun, _)| *begun > order);
        later.filter_map(|(_, id)| self.ledger.coordinations.get(id))
    }

    /// Prepares the rules, open sagas and runs of a state that was restored from a backup.
    pub fn mark_restored(&mut self, restore: i64) {
        // The first entry needs them, and an upgrade would wait until every node has started.
        self.rules = self.rules.max(super::Rules::RESTORES);
        self.ledger.coordinations.values_mut().for_each(|it| it.mark_restored(restore));
        Arc::make_mut(&mut self.notes)
            .retain(|key, _| !key.starts_with(KEY_PREFIX) || key == UNSTATED_AGE_KEY);
    }

    /// The error of a failed archive read. From then on, the results of queries may be incomplete.
    pub fn archive_failure(&self) -> Option<&str> {
        self.ledger.archive.as_ref()?.failure()
    }

    /// The coordinations in memory: all open ones that are not suspended, and some others.
    pub fn recent_coordinations(&self) -> impl Iterator<Item = &Arc<Coordination>> {
        self.ledger.coordinations.values()
    }
}
