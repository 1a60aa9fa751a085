//! The replicated journal, which stores its records in a cluster's replicated state.
//!
//! `crate::cluster` is the cluster port, and `protocol/replica` holds the rules for records.
//! `queue` proposes records, and this file serves queries. `deliveries` detects commits that
//! overlap a read of the stores, `streams` handles events, `retention` removes old coordinations,
//! `runs` reads workflow runs, and `arrival` receives a moved journal.
//!
//! Invariants: at most one proposal is in flight, and records that arrive in the meantime go into
//! the next one (group commit); a record whose response was lost is proposed again, ahead of all
//! later records, and is written only once; a query sees every record appended before it.

mod arrival;
#[cfg(test)]
mod arrival_test;
mod changes;
mod deliveries;
#[cfg(test)]
mod duties_test;
mod identity;
mod queue;
mod retention;
mod runs;
mod streams;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

pub use self::arrival::ClusterArrival;
use self::queue::Inner;
use super::changes::NewChanges;
use super::notices::{NoticeRange, Notices};
use super::runs::Runs;
use super::sleep::records_to_resume;
use super::streams::Streams;
use super::{
    AnswerSink, Append, HistoryFilter, Journal, JournalError, JournalReply, JournalStatus, Meter,
    OpenCoordination, Removable, ServiceEntry, StoredCoordination, WatchedRead, fold, moving,
};
use crate::base::clock::now;
use crate::base::reply::Reply;
use crate::base::sync::{join_unless_current, lock};
use crate::base::tasks::spawn_thread;
use crate::cluster::{self, ClusterError, ReplicatedLog};
use crate::model::ids::{ClusterId, CoordinationId, InstanceId, StoreName};
use crate::model::outcome::TransactionState;
use crate::model::record::Record;
use crate::model::time::Timestamp;
use crate::protocol::replica::{Command, Coordination, Replica};
use crate::protocol::retention_schedule::{CLAIM_PREFIX, CLEARING_PREFIX, PIN_PREFIX};

/// The schema version of this journal's state.
const SCHEMA: u32 = 1;
/// The lease of the session that an adoption opens. The node renews it afterwards.
const SESSION: Duration = Duration::from_secs(2);
/// The maximum bytes of requests per proposal. Messages between nodes are limited to 64 MiB.
const BATCH_BYTES_MAX: usize = 32 << 20;
/// How long closing waits for the cluster to remove the service's record.
const REMOVAL_WAIT: Duration = Duration::from_secs(1);

/// A journal in a cluster.
pub struct ReplicatedJournal {
    inner: Arc<Inner>,
    /// The identity of the cluster.
    cluster: ClusterId,
    /// Open coordinations that [`Journal::adopt`] has returned, with their epochs.
    returned: cluster::Adoptions,
    stores: cluster::JournalStores,
    thread: Mutex<Option<JoinHandle<()>>>,
    /// The key of this service's record, once it has one.
    service_key: OnceLock<String>,
}

/// The journals of one node share its instance id.
fn new_key() -> String {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    COUNT.fetch_add(1, Ordering::Relaxed).to_string()
}

impl ReplicatedJournal {
    /// Opens a cluster's journal. Blocks until the cluster reports its identity.
    pub fn open(log: Arc<dyn ReplicatedLog>) -> Result<Self, JournalError> {
        Self::open_unless(log, &|| false)
    }

    /// Like [`Self::open`], but stops waiting for the node or for a move once `is_cancelled`.
    pub fn open_unless(
        log: Arc<dyn ReplicatedLog>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Self, JournalError> {
        let inner = Inner::new(log);
        let stores = cluster::JournalStores::default();
        if crate::base::simulated::is_on() {
            tokio::spawn(queue::run_simulated(Arc::downgrade(&inner)));
            let cluster = inner.log.cluster().clone();
            let (returned, thread) = Default::default();
            return Ok(Self {
                inner,
                cluster,
                returned,
                stores,
                thread,
                service_key: OnceLock::new(),
            });
        }
        identity::wait_while_behind(&*inner.log, is_cancelled);
        let cluster = wait_for_identity(&inner, is_cancelled)?;
        let thread = Mutex::new(Some(inner.start()?));
        let returned = inner.log.journal_opened(&stores);
        Ok(Self { inner, cluster, returned, stores, thread, service_key: OnceLock::new() })
    }

    /// Like `query`, but runs on a separate thread, for queries that may read much of the archive.
    fn query_in_background<T: Send + 'static>(
        &self,
        reply: JournalReply<T>,
        answer: impl FnOnce(&Replica) -> T + Send + 'static,
    ) {
        let copied = reply.after(move |copy: Replica, reply| {
            run_in_background(move || reply.send(Ok(answer(&copy))));
        });
        self.query::<Replica>(copied, Replica::clone);
    }

    /// Runs a query on the replicated state, once that state includes all earlier appends.
    fn query<T: Send + 'static>(
        &self,
        reply: JournalReply<T>,
        answer: impl FnOnce(&Replica) -> T + Send + 'static,
    ) {
        let inner = Arc::clone(&self.inner);
        self.inner.after_appends(reply.after(move |(), reply| {
            Arc::clone(&inner.log).read(Box::new(move |replica| {
                let found = cluster::query(replica, answer);
                reply.send(found.map_err(|error| inner.journal_error(error)));
            }));
        }));
    }
}

/// Returns the cluster's identity. If a journal is being moved here, waits for it, since it brings
/// its own identity.
fn wait_for_identity(
    inner: &Inner,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<ClusterId, JournalError> {
    let mut until = Instant::now() + moving::PATIENCE;
    let (mut is_arriving, mut was_behind) = (false, false);
    while Instant::now() < until {
        if is_cancelled() {
            return Err(inner.journal_error(ClusterError::Closed));
        }
        match identity::of(&*inner.log) {
            Ok(Some(identity)) => return Ok(identity),
            Ok(None) => is_arriving = true,
            Err(ClusterError::Behind { .. }) if !was_behind => {
                identity::wait_while_behind(&*inner.log, is_cancelled);
                (until, was_behind) = (Instant::now() + moving::PATIENCE, true);
            }
            // A move survives a leader election, so keep waiting.
            Err(ClusterError::NoQuorum { .. } | ClusterError::Behind { .. }) if is_arriving => {}
            Err(error) => return Err(inner.journal_error(error)),
        }
        std::thread::sleep(moving::POLL_INTERVAL);
    }
    Err(moving::is_arriving(&inner.log.location()))
}

/// Runs slow work on a separate thread, so that it does not block the node.
fn run_in_background(work: impl FnOnce() + Send + 'static) {
    if crate::base::simulated::is_on() {
        return work();
    }
    // If the thread cannot be spawned, `work` is dropped, and its reply reports a lost response.
    drop(spawn_thread("unanimity-history", work));
}

/// Computes the current state of a coordination from its records.
fn fold_records(coordination: &Coordination) -> Option<StoredCoordination> {
    let mut records = coordination.records.iter();
    let (at, first) = records.next()?;
    let mut stored = fold::from_begin(*at, first)?;
    for (at, record) in records {
        fold::apply(&mut stored, *at, record);
    }
    Some(stored)
}

fn history(replica: &Replica, filter: &HistoryFilter) -> Vec<StoredCoordination> {
    let began = |it: &Coordination| it.records.first().map(|(at, _)| *at);
    let mut found = Vec::new();
    let mut visit = |it: &Arc<Coordination>| {
        let is_early = filter.since.is_some_and(|since| began(it) < Some(since));
        if found.len() >= filter.limit || is_early {
            return false;
        }
        if filter.omits_hops && replica.is_hop(&it.request) {
            return true;
        }
        let stored = fold_records(it).filter(|it| filter.matches(it));
        found.extend(stored.map(|it| filter.listed(it)));
        true
    };
    if filter.excludes_sleeping() {
        // These coordinations are all in memory.
        let mut open: Vec<_> = replica.open_coordinations().collect();
        open.retain(|it| !it.request.is_dispatcher());
        open.sort_by_key(|it| std::cmp::Reverse((began(it), it.order)));
        open.into_iter().all(visit);
    } else {
        replica.visit_listed(None, filter.until, filter.omits_values(), &mut visit);
    }
    found
}

/// The coordinations that this process has adopted but not yet returned, including those adopted by
/// proposals whose response was lost.
fn adopted(
    replica: &Replica,
    (own, stores): (&InstanceId, &HashSet<StoreName>),
    returned: &mut HashSet<(CoordinationId, u32)>,
) -> Vec<OpenCoordination> {
    let mut still_open = HashSet::new();
    let mut found = Vec::new();
    for it in replica.open_coordinations().filter(|it| it.owner == *own) {
        let is_adoption =
            |record: &Record| matches!(record, Record::Adopted { epoch, .. } if *epoch == it.epoch);
        if !it.records.iter().rev().any(|(_, record)| is_adoption(record)) {
            continue;
        }
        let key = (it.request.id.clone(), it.epoch);
        let has_stores = it.request.stores.iter().all(|store| stores.contains(store));
        if !has_stores && it.request.needs_stores_here() && !returned.contains(&key) {
            continue;
        }
        if !returned.contains(&key)
            && let Some(stored) = fold_records(it)
        {
            found.push(OpenCoordination {
                id: it.request.id.clone(),
                owner: it.owner.clone(),
                epoch: it.epoch,
                records: records_to_resume(&stored, || it.records.clone()),
            });
        }
        still_open.insert(key);
    }
    *returned = still_open;
    found
}

impl ReplicatedJournal {
    fn adopt_due(
        &self,
        stores: Vec<StoreName>,
        due_by: Timestamp,
        reply: JournalReply<Vec<OpenCoordination>>,
    ) {
        let (inner, returned) = (Arc::clone(&self.inner), Arc::clone(&self.returned));
        let known = Arc::clone(&self.stores);
        lock(&known).extend(stores.iter().cloned());
        // Without a session, another process could immediately adopt the same coordinations.
        let adopt = Command::Adopt { stores, at: Some(due_by) };
        let commands = vec![Command::KeepAlive { lease: SESSION }, adopt];
        // A caller that wakes a run appends the ownership change first, so wait for pending
        // appends.
        self.inner.after_appends(reply.after(move |(), reply| {
            let log = Arc::clone(&inner.log);
            inner.request(commands, reply, move |_| {
                let mut found = Ok(Vec::new());
                log.read_local(&mut |replica| {
                    found = cluster::query(Ok(replica), |replica| {
                        let known = lock(&known);
                        adopted(replica, (log.instance(), &known), &mut lock(&returned))
                    });
                });
                found
            });
        }));
    }
}

impl Journal for ReplicatedJournal {
    fn cluster(&self) -> &ClusterId {
        &self.cluster
    }

    fn instance(&self) -> &InstanceId {
        self.inner.log.instance()
    }

    fn services(&self, own: Option<String>, reply: JournalReply<Vec<ServiceEntry>>) {
        let log = Arc::clone(&self.inner.log);
        let read = move || {
            let mut entries = Vec::new();
            log.read_local(&mut |replica| {
                entries.extend(replica.services().map(|(instance, record)| ServiceEntry {
                    instance: instance.clone(),
                    record: record.clone(),
                }));
            });
            entries
        };
        if own.is_none() || self.inner.is_shut() {
            return reply.send(Ok(read()));
        }
        let commands = vec![
            Command::KeepAlive { lease: SESSION },
            Command::Service {
                journal: self.service_key.get_or_init(new_key).clone(),
                record: own,
            },
        ];
        self.inner.request(commands, reply, move |_| Ok(read()));
    }

    fn request_bytes_max(&self) -> usize {
        BATCH_BYTES_MAX
    }

    fn attach(&self, sink: Arc<dyn AnswerSink>) {
        self.inner.listener.attach(sink);
    }

    fn append(&self, batch: &mut Vec<Append>) {
        self.inner.append(batch);
    }

    fn find_all(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<StoredCoordination>>) {
        self.query(reply, move |replica| {
            ids.iter().filter_map(|id| fold_records(&*replica.coordination(id)?)).collect()
        });
    }

    fn find_unsettled(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<super::Unsettled>>) {
        self.query(reply, move |replica| {
            let open_run = |id: CoordinationId| {
                let found = replica.coordination(&id)?;
                let epoch = found.owner.is_asleep().then_some(found.epoch);
                let is_open = found.records.last()?.1.is_of_run();
                is_open.then(|| (id.clone(), epoch))
            };
            ids.into_iter().filter_map(open_run).collect()
        });
    }

    fn history(&self, filter: HistoryFilter, reply: JournalReply<Vec<StoredCoordination>>) {
        self.query_in_background(reply, move |replica| history(replica, &filter));
    }

    fn adopt(&self, stores: Vec<StoreName>, reply: JournalReply<Vec<OpenCoordination>>) {
        self.adopt_due(stores, now(), reply);
    }

    fn keeps_sleepers(&self) -> bool {
        true
    }

    fn begin_read(&self, reply: JournalReply<Box<dyn WatchedRead>>) {
        deliveries::begin_read(&self.inner, reply);
    }

    fn take_foreign_changes(&self) -> bool {
        self.inner.foreign_changes.take()
    }

    fn new_changes(
        &self,
        seen: Vec<i64>,
        begun: Vec<CoordinationId>,
        reply: JournalReply<NewChanges>,
    ) {
        self.read_changes(seen.first().map_or(0, |it| it.unsigned_abs()), &begun, reply);
    }

    fn find_unknown(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<CoordinationId>>) {
        self.query(reply, move |replica| {
            ids.into_iter().filter(|id| replica.coordination(id).is_none()).collect()
        });
    }

    fn streams(&self) -> Option<&dyn Streams> {
        Some(self)
    }

    fn runs(&self) -> Option<&dyn Runs> {
        Some(self)
    }

    fn owners(&self, ids: Vec<InstanceId>, reply: JournalReply<Vec<super::OwnerState>>) {
        use super::OwnerState::{Dead, Leased};
        self.query(reply, move |replica| {
            ids.iter().map(|id| replica.lease(id).map_or(Dead, Leased)).collect()
        });
    }

    fn notices(&self) -> Option<&dyn Notices> {
        Some(self)
    }

    /// Always false, because another process may join the cluster at any time.
    fn is_alone(&self) -> bool {
        false
    }

    fn instance_outlives_close(&self) -> bool {
        true
    }

    fn has_ended(&self) -> bool {
        self.inner.is_shut()
    }

    fn meter(&self) -> Option<&Meter> {
        Some(&self.inner.meter)
    }

    fn status(&self, reply: JournalReply<JournalStatus>) {
        let location = self.inner.log.location();
        self.query_in_background(reply, move |replica| {
            let engine = "cluster".to_owned();
            let mut status =
                JournalStatus { location, engine, schema: SCHEMA, ..JournalStatus::default() };
            let recent = replica.recent_coordinations().filter(|it| !replica.is_hop(&it.request));
            for stored in recent.filter_map(|it| fold_records(it)) {
                *status.states.entry(stored.state).or_default() += 1;
            }
            for (state, count) in replica.count_archived().into_iter().filter(|it| it.1 > 0) {
                *status.states.entry(state).or_default() += count;
            }
            if let Some(count) = status.states.get_mut(&TransactionState::Preparing) {
                *count = count.saturating_sub(replica.count_dispatchers());
            }
            status.states.retain(|_, count| *count > 0);
            status.instances_alive = replica.instances().cloned().collect();
            status
        });
    }

    fn notes(
        &self,
        change: super::NoteChange,
        prefix: &'static str,
        reply: JournalReply<super::NoteList>,
    ) {
        if ![CLAIM_PREFIX, CLEARING_PREFIX, PIN_PREFIX].contains(&prefix) {
            return reply.send(Ok(Vec::new()));
        }
        let log = Arc::clone(&self.inner.log);
        let read = move || {
            let mut notes = Vec::new();
            log.read_local(&mut |replica| notes = replica.notes(prefix));
            notes
        };
        match (change.is_empty(), prefix) {
            // A service can start without a majority.
            (true, CLEARING_PREFIX) => reply.send(Ok(read())),
            (true, _) => self.query(reply, move |replica| replica.notes(prefix)),
            (false, _) => {
                let deleted = change.delete.into_iter().map(|key| (key, String::new()));
                let notes =
                    deleted.chain(change.put).map(|(key, text)| Command::Note { key, text });
                self.inner.request(notes.collect(), reply, move |_| Ok(read()));
            }
        }
    }

    fn retention_note(&self, key: String, reply: JournalReply<Option<String>>) {
        let mut note = None;
        self.inner.log.read_local(&mut |replica| note = replica.note(&key).map(str::to_owned));
        reply.send(Ok(note));
    }

    fn set_retention_note(&self, key: String, text: String, reply: JournalReply<()>) {
        if self.inner.is_shut() {
            return reply.send(Ok(()));
        }
        self.inner.request(vec![Command::Note { key, text }], reply, |_| Ok(()));
    }

    fn retain_some(
        &self,
        age: Duration,
        removable: Removable,
        at_most: u64,
        reply: JournalReply<u64>,
    ) {
        match removable {
            Removable::All => self.remove_oldest(now() - age, at_most, reply),
            Removable::WithIds(ids) => {
                let count = usize::try_from(at_most).unwrap_or(usize::MAX).min(ids.len());
                self.remove_by_id(ids[..count].to_vec(), now() - age, reply);
            }
            Removable::EventData(positions) => {
                streams::remove_data(&self.inner, positions.to_vec(), reply);
            }
        }
    }

    fn count_ended(&self, age: Duration, removable: Removable, reply: JournalReply<u64>) {
        let before = now() - age;
        let is_removable = move |stored: &StoredCoordination| {
            let is_old = stored.completed_at.is_some_and(|at| at < before);
            is_old
                && match &removable {
                    Removable::All => true,
                    Removable::WithIds(ids) => ids.contains(&stored.request.id),
                    Removable::EventData(_) => false,
                }
        };
        self.query_in_background(reply, move |replica| {
            let mut count = 0;
            replica.visit_latest(None, &mut |it| {
                let is_old = fold_records(it).is_some_and(|stored| is_removable(&stored));
                count += u64::from(is_old && !retention::is_needed(replica, &it.request.id));
                true
            });
            count
        });
    }

    fn close(&self) {
        self.inner.close();
        let Some(thread) = lock(&self.thread).take() else { return };
        let removed = self.service_key.get().cloned().map(|journal| {
            let (sender, removed) = mpsc::channel::<()>();
            // If this fails, the record goes with the node's last journal.
            let removal = Command::Service { journal, record: None };
            self.inner.log.propose(vec![removal], Reply::new(move |_| drop(sender)));
            removed
        });
        self.inner.log.journal_closed(&self.cluster, &self.stores);
        join_unless_current(thread);
        // Other services reject requests for as long as they see the record.
        _ = removed.map(|it| it.recv_timeout(REMOVAL_WAIT));
    }
}

impl Notices for ReplicatedJournal {
    fn post_notices(&self, change: super::NoteChange, reply: JournalReply<()>) {
        if self.inner.is_shut() {
            return reply.send(Err(JournalError::Closed));
        }
        let command = Command::Notices { put: change.put, delete: change.delete };
        self.inner.request(vec![command], reply, |_| Ok(()));
    }

    fn read_notices(&self, range: NoticeRange, reply: JournalReply<super::NoteList>) {
        let mut found = Vec::new();
        self.inner.log.read_local(&mut |replica| {
            let all = replica.notes_between(&range.from, &range.to);
            let matching = all.filter(|(key, _)| key.ends_with(&range.suffix));
            let chosen = matching.skip(range.skip as usize).take(range.limit as usize);
            found.extend(chosen.map(|(key, value)| (key.clone(), value.clone())));
        });
        reply.send(Ok(found));
    }
}

impl Drop for ReplicatedJournal {
    fn drop(&mut self) {
        self.close();
    }
}
