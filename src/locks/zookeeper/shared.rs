//! State shared by a manager's tasks, and the handling of held locks: release, loss, lease expiry
//! and the audit.
//!
//! Invariants: a lock is removed from the table before its node is touched, so it is ended by
//! exactly one of release, loss and lease expiry. No mutex is held while listeners are called.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};
use std::time::Instant;

use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::sleep_until;
use zookeeper_client::EventType;

use super::path::ChildName;
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::locks::{LockListener, WaitId};
use crate::model::ids::ClusterId;
use crate::model::lock::{Deadlock, LockError, LockId, RequesterId};

use super::detector;
use super::grant::Watch;
use super::options::Server;
use super::session::{Session, describe};
use super::session_manager::{SessionListener, SessionManager};
use super::snapshot;
use super::table::{HeldLock, Table};

const DEADLOCKS_MAX: usize = 100;

pub(super) struct SharedManager {
    pub(super) sessions: Arc<SessionManager<SharedManager>>,
    pub(super) table: Table,
    pub(super) handle: Handle,
    pub(super) wait_began: Arc<Notify>,
    leases_changed: Arc<Notify>,
    listeners: RwLock<Vec<Arc<dyn LockListener>>>,
    deadlocks: Mutex<VecDeque<Deadlock>>,
    /// The prefix of all of this manager's tags.
    instance: String,
    tags: AtomicU64,
    /// The orphaned persistent nodes that this manager has seen, by requester.
    left: Mutex<HashMap<RequesterId, HashSet<String>>>,
    /// The number of persistent node deletions that the server has not acknowledged yet.
    pub(super) releasing: AtomicUsize,
    has_detector: AtomicBool,
    has_lease_task: AtomicBool,
}

/// Tracks the release of a persistent node, which closing the session would not delete.
pub(super) struct Release(Arc<SharedManager>);

impl Drop for Release {
    fn drop(&mut self) {
        self.0.releasing.fetch_sub(1, Ordering::AcqRel);
    }
}

impl SharedManager {
    pub(super) fn new(server: Arc<Server>, handle: Handle) -> Result<Arc<Self>, LockError> {
        let instance = getrandom::u64().map_err(|error| LockError::Unavailable {
            server: server.label(),
            message: format!("could not generate a random id for the lock manager: {error}"),
        })?;
        Ok(Arc::new_cyclic(|weak: &Weak<Self>| Self {
            sessions: Arc::new(SessionManager::new(server, handle.clone(), weak.clone())),
            table: Table::default(),
            handle,
            wait_began: Arc::default(),
            leases_changed: Arc::default(),
            listeners: RwLock::default(),
            deadlocks: Mutex::default(),
            instance: format!("{instance:016x}"),
            tags: AtomicU64::new(0),
            left: Mutex::default(),
            releasing: AtomicUsize::new(0),
            has_detector: AtomicBool::new(false),
            has_lease_task: AtomicBool::new(false),
        }))
    }

    pub(super) fn next_tag(&self) -> String {
        format!("{}{:x}", self.instance, self.tags.fetch_add(1, Ordering::Relaxed))
    }

    pub(super) fn listen(&self, listener: Arc<dyn LockListener>) {
        self.listeners.write().unwrap_or_else(PoisonError::into_inner).push(listener);
    }

    fn notify(&self, notify: impl Fn(&dyn LockListener)) {
        let listeners = self.listeners.read().unwrap_or_else(PoisonError::into_inner).clone();
        for listener in listeners {
            notify(listener.as_ref());
        }
    }

    /// Records that a request is blocked. If its requester holds a lock in this process, it may
    /// have completed a cycle, so the detector is woken. Cycles through other processes are found
    /// periodically.
    pub(super) fn note_waiting(self: &Arc<Self>, wait: WaitId, tag: &str) {
        let options = &self.sessions.server.options;
        if options.detects && !self.has_detector.swap(true, Ordering::AcqRel) {
            let interval = options.detection_interval;
            self.handle.spawn_boxed(detector::run(Arc::downgrade(self), interval));
        }
        if self.table.note_waiting(wait, tag) {
            self.wait_began.notify_one();
        }
    }

    /// Records a deadlock whose victim was rejected in this process, and notifies the listeners.
    pub(super) fn record_deadlock(&self, deadlock: Deadlock) {
        self.notify(|listener| listener.deadlock(&deadlock));
        let mut deadlocks = lock(&self.deadlocks);
        deadlocks.truncate(DEADLOCKS_MAX - 1);
        deadlocks.push_front(deadlock);
    }

    pub(super) fn deadlocks(&self) -> Vec<Deadlock> {
        let deadlocks = lock(&self.deadlocks);
        deadlocks.iter().cloned().collect()
    }

    /// Deletes the node of a released lock. Returns true once the server has acknowledged it, or
    /// false if the session ended first.
    pub(super) async fn delete_node(&self, held: &HeldLock) -> Result<bool, LockError> {
        let deleting = async {
            if let Some(persistent) = &held.persistent {
                held.session.delete(persistent).await?;
            }
            held.session.delete(&held.path).await
        };
        let deleted = tokio::select! {
            deleted = deleting => deleted,
            _ = held.session.ended() => Ok(false),
        };
        if deleted == Ok(false) {
            self.remember_orphaned(held);
            self.release_orphaned(&held.details.requester);
        }
        self.table.remove_tag(&held.tag);
        deleted.map_err(|error| self.sessions.server.unavailable(&describe(&error)))
    }

    /// Counts a persistent node's release as in flight until the returned guard is dropped.
    pub(super) fn begin_release(self: &Arc<Self>, held: &HeldLock) -> Option<Release> {
        held.persistent.as_ref()?;
        self.releasing.fetch_add(1, Ordering::AcqRel);
        Some(Release(self.clone()))
    }

    fn remember_orphaned(&self, held: &HeldLock) {
        self.remember_paths(&held.details.requester, held.persistent.iter().cloned().collect());
    }

    /// Notes persistent nodes for [`Self::release_orphaned`].
    pub(super) fn remember_paths(&self, requester: &RequesterId, paths: Vec<String>) {
        if !paths.is_empty() {
            lock(&self.left).entry(requester.clone()).or_default().extend(paths);
        }
    }

    /// Deletes a requester's orphaned persistent nodes.
    pub(super) fn release_orphaned(&self, requester: &RequesterId) {
        let Some(paths) = lock(&self.left).remove(requester) else { return };
        let sessions = Arc::clone(&self.sessions);
        let until = Instant::now() + sessions.server.options.session_timeout;
        self.handle.spawn_boxed(async move {
            // Anything that fails here is found again by the next audit in a waiting process.
            let Ok(session) = sessions.session(until).await else { return };
            for path in paths {
                if let Err(error) = session.delete(&path).await {
                    tracing::warn!(%error, path, "could not release an orphaned lock");
                }
            }
        });
    }

    /// Notifies the engines of the coordinations in their journals that hold orphaned locks.
    async fn notify_orphaned(&self, session: &Session) {
        let Ok(found) = snapshot::read_orphaned(session, &self.sessions.server).await else {
            return;
        };
        let mut by_journal: HashMap<ClusterId, HashSet<RequesterId>> = HashMap::new();
        for (details, path) in found {
            let Some(journal) = details.journal else { continue };
            by_journal.entry(journal).or_default().insert(details.requester.clone());
            lock(&self.left).entry(details.requester).or_default().insert(path);
        }
        self.notify(|listener| {
            if let Some(left) = listener.journal().and_then(|journal| by_journal.get(&journal)) {
                listener.left(&left.iter().cloned().collect::<Vec<_>>());
            }
        });
    }

    fn notify_lost(&self, id: &LockId, held: &HeldLock, reason: &str) {
        self.remember_orphaned(held);
        self.table.remove_tag(&held.tag);
        self.notify(|listener| listener.lost(id, &held.details.requester, reason));
    }

    /// Watches the node of a held lock. A watch exists only if the request had to wait.
    pub(super) fn watch_node(
        self: &Arc<Self>,
        id: LockId,
        requester: RequesterId,
        session: Arc<Session>,
        watch: Watch,
    ) {
        let shared = Arc::downgrade(self);
        self.handle.spawn_boxed(async move {
            tokio::select! {
                event = watch => if event.event_type == EventType::Session {
                    return;
                },
                // The task that ended the session reports all of its locks as lost.
                _ = session.ended() => return,
            }
            if let Some(shared) = shared.upgrade()
                && let Some(held) = shared.table.take(&id, &requester)
            {
                shared.notify_lost(&id, &held, "its node was deleted");
            }
        });
    }

    /// Ensures that a new or renewed lease expires on time.
    pub(super) fn schedule_leases(self: &Arc<Self>) {
        if !self.has_lease_task.swap(true, Ordering::AcqRel) {
            self.handle
                .spawn_boxed(expire_leases(Arc::downgrade(self), self.leases_changed.clone()));
        }
        self.leases_changed.notify_one();
    }

    fn end_expired_leases(self: &Arc<Self>) {
        for (id, held) in self.table.take_expired_leases(Instant::now()) {
            // Report the loss before deleting the node, and so before another requester can be
            // granted the lock.
            self.notify(|listener| {
                listener.lost(&id, &held.details.requester, "its lease expired");
            });
            let shared = self.clone();
            self.handle.spawn_boxed(async move {
                if let Err(error) = shared.delete_node(&held).await {
                    tracing::warn!(
                        %error,
                        "could not delete the ZooKeeper node of a lock whose lease expired"
                    );
                }
            });
        }
    }

    /// Wakes waiting tasks, so that they notice the shutdown.
    pub(super) fn wake_tasks(&self) {
        self.wait_began.notify_one();
        self.leases_changed.notify_one();
    }
}

async fn expire_leases(weak: Weak<SharedManager>, changed: Arc<Notify>) {
    loop {
        let Some(shared) = weak.upgrade() else { return };
        if shared.table.is_closed() {
            return;
        }
        let next = shared.table.next_lease_expiry();
        drop(shared);
        match next {
            Some(until) => tokio::select! {
                () = changed.notified() => {}
                () = sleep_until(until.into()) => {}
            },
            None => changed.notified().await,
        }
        if let Some(shared) = weak.upgrade() {
            shared.end_expired_leases();
        }
    }
}

impl SessionListener for SharedManager {
    fn session_ended(&self, session: &Session, reason: &str) {
        let lost = self.table.take_all(|_, held| held.session.number == session.number);
        for (id, held) in lost {
            self.notify_lost(&id, &held, reason);
        }
    }

    fn session_suspended(&self, session: &Session) {
        for (id, requester, until) in self.table.set_suspended(session, true) {
            self.notify(|listener| listener.suspended(&id, &requester, until));
        }
    }

    fn session_resumed(&self, session: &Session) {
        for (id, requester, _) in self.table.set_suspended(session, false) {
            self.notify(|listener| listener.resumed(&id, &requester));
        }
    }

    async fn audit(&self, session: &Arc<Session>) {
        if self.table.has_waits() {
            self.notify_orphaned(session).await;
        }
        let held = self.table.held_paths(session);
        let root = &self.sessions.server.root;
        let Ok(existing) = session.client.list_ephemerals(root).await else { return };
        let existing: std::collections::HashSet<String> = existing.into_iter().collect();
        for (id, path) in held {
            if existing.contains(&path) {
                continue;
            }
            let gone = self.table.take_all(|other, held| *other == id && held.path == path);
            for (id, held) in gone {
                self.notify_lost(&id, &held, "its node no longer exists");
            }
        }
        for path in existing {
            let name = path.rsplit('/').next().and_then(ChildName::parse);
            let is_orphan = name.is_some_and(|name| {
                name.tag.starts_with(&self.instance) && !self.table.has_tag(&name.tag)
            });
            // No need to retry: the next audit finds the node again.
            if is_orphan && session.client.delete(&path, None).await.is_ok() {
                tracing::warn!(
                    path,
                    "deleted a stray lock node that did not belong to any request"
                );
            }
        }
    }
}
