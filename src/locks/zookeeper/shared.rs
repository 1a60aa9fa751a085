//! State shared by a manager's tasks, and the handling of held locks: release, loss and the audit.
//!
//! Invariants: a lock is removed from the table before its node is touched, so it is ended by
//! exactly one of release, loss and lease expiry.
//!
//! The nodes and tasks behind this process's locks and requests, which are in
//! `protocol::lock_client`.
//! Invariants: a wait ends with either a grant or a cancellation, never both. A grant is added only
//! while its session is valid, and is removed when the session ends. The table knows every tag that
//! may have a node.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use zookeeper_client::EventType;

use super::path::ChildName;
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::locks::WaitId;
use crate::locks::client::{Driver, State, Wire, run_timer};
use crate::model::ids::ClusterId;
use crate::model::lock::{Grant, LockError, LockId, RequesterId, ResourceId};
use crate::model::time::Timestamp;
use crate::protocol::lock_client::{Command, Standing, Timeouts, Validity, Verdict};

use super::detector;
use super::grant::Watch;
use super::lock_node::{AttemptError, unless_transient};
use super::node_data::Details;
use super::options::Server;
use super::session::{Session, describe};
use super::session_manager::SessionManager;
use super::snapshot;

pub(super) struct SharedManager {
    pub(super) sessions: Arc<SessionManager>,
    driver: Driver<Self>,
    itself: Weak<Self>,
    pub(super) handle: Handle,
    pub(super) wait_began: Arc<Notify>,
    /// The prefix of all of this manager's tags.
    instance: String,
    tags: AtomicU64,
    /// The orphaned persistent nodes that this manager has seen, by requester.
    left: Mutex<HashMap<RequesterId, HashSet<String>>>,
    pub(super) in_flight: InFlight,
    has_detector: AtomicBool,
    has_timer: AtomicBool,
    token_space: Mutex<Option<TokenSpace>>,
}

/// The identity of the lock root, as a session has found it.
struct TokenSpace {
    session: u64,
    name: Arc<str>,
}

/// Cloned while a persistent node is being created or deleted. Closing the session would leave
/// that node behind.
pub(super) type InFlight = Arc<()>;

impl SharedManager {
    pub(super) fn new(server: Arc<Server>, handle: Handle) -> Result<Arc<Self>, LockError> {
        let instance = getrandom::u64().map_err(|error| LockError::Unavailable {
            server: server.label(),
            message: format!("could not generate a random id for the lock manager: {error}"),
        })?;
        Ok(Arc::new_cyclic(|weak: &Weak<Self>| Self {
            driver: Driver::new(server.label(), Timeouts::Adapter, WaitId(1), Table::default()),
            itself: weak.clone(),
            sessions: Arc::new(SessionManager::new(server, handle.clone(), weak.clone())),
            handle,
            wait_began: Arc::default(),
            instance: format!("{instance:016x}"),
            tags: AtomicU64::new(0),
            left: Mutex::default(),
            in_flight: InFlight::default(),
            has_detector: AtomicBool::new(false),
            has_timer: AtomicBool::new(false),
            token_space: Mutex::default(),
        }))
    }

    pub(super) fn has_nodes_in_flight(&self) -> bool {
        Arc::strong_count(&self.in_flight) > 1
    }

    pub(super) fn token_space(&self) -> Option<Arc<str>> {
        lock(&self.token_space).as_ref().map(|space| Arc::clone(&space.name))
    }

    /// Identifies the lock root once per session, because the ensemble may have lost its data.
    pub(super) async fn read_token_space(&self, session: &Session) -> Result<(), AttemptError> {
        while lock(&self.token_space).as_ref().is_none_or(|it| it.session < session.number) {
            match session.client.check_stat(&self.sessions.server.root).await {
                Ok(Some(root)) => {
                    let name = format!("zookeeper-{:x}-{:x}", root.czxid, root.ctime).into();
                    *lock(&self.token_space) = Some(TokenSpace { session: session.number, name });
                }
                Ok(None) => return Err(AttemptError::Retry),
                Err(error) => unless_transient(error)?,
            }
        }
        Ok(())
    }

    /// Looks for orphaned locks now. The audits of the session continue to do so.
    pub(super) fn find_orphaned(self: &Arc<Self>) {
        let shared = Arc::clone(self);
        let until = Instant::now() + self.sessions.server.options.session_timeout;
        self.handle.spawn_boxed(async move {
            if let Ok(session) = shared.sessions.session(until).await {
                session.until_ended(shared.notify_orphaned(&session)).await;
            }
        });
    }

    pub(super) fn next_tag(&self) -> String {
        format!("{}{:x}", self.instance, self.tags.fetch_add(1, Ordering::Relaxed))
    }

    /// Starts the timer on first use.
    pub(super) fn start_timer(&self) {
        if !self.has_timer.swap(true, Ordering::AcqRel) {
            self.handle.spawn_boxed(run_timer(self.itself.clone()));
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
        let State { client, wire, .. } = &mut *self.state();
        wire.blocked.insert(wait, tag.to_owned());
        if client.wait(wait).is_some_and(|it| !client.locks_of(&it.request.requester).is_empty()) {
            self.wait_began.notify_one();
        }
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
        let deleted = held.session.until_ended(deleting).await.unwrap_or(Ok(false));
        if deleted == Ok(false) {
            self.remember_orphaned(held);
            self.release_orphaned(&held.details.requester);
        }
        self.state().wire.tags.remove(&held.tag);
        deleted.map_err(|error| self.sessions.server.unavailable(&describe(&error)))
    }

    /// Like [`Self::delete_node`], but counts a persistent node's release as in flight from now on.
    pub(super) fn release(
        self: &Arc<Self>,
        held: HeldLock,
    ) -> impl Future<Output = Result<bool, LockError>> + use<> {
        let in_flight = held.persistent.is_some().then(|| self.in_flight.clone());
        let shared = self.clone();
        async move {
            let deleted = shared.delete_node(&held).await;
            drop(in_flight);
            deleted
        }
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
        let (sessions, in_flight) = (Arc::clone(&self.sessions), self.in_flight.clone());
        let until = Instant::now() + sessions.server.options.session_timeout;
        self.handle.spawn_boxed(async move {
            // Anything that fails here is found again by the next audit.
            let Ok(session) = sessions.session(until).await else { return };
            for path in paths {
                if let Some(Err(error)) = session.until_ended(session.delete(&path)).await {
                    tracing::warn!(%error, path, "could not release an orphaned lock");
                }
            }
            drop(in_flight);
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
        for listener in self.driver.listeners() {
            if let Some(left) = listener.journal().and_then(|journal| by_journal.get(&journal)) {
                listener.left(&left.iter().cloned().collect::<Vec<_>>());
            }
        }
    }

    /// Reports a lock whose node is gone. One whose lease has expired is being released already.
    fn lose(&self, state: &mut State<Self>, id: &LockId, reason: &str) {
        if state.client.standing(id) == Some(Standing::Held)
            && let Some(held) = state.client.lose(id, reason)
        {
            self.remember_orphaned(&held.data);
            state.wire.tags.remove(&held.data.tag);
        }
    }

    /// Watches the node of a held lock. A watch exists only if the request had to wait.
    pub(super) fn watch_node(self: &Arc<Self>, id: LockId, session: Arc<Session>, watch: Watch) {
        let shared = Arc::downgrade(self);
        self.handle.spawn_boxed(async move {
            // The task that ended the session reports all of its locks as lost.
            let Some(event) = session.until_ended(watch).await else { return };
            if event.event_type != EventType::Session
                && let Some(shared) = shared.upgrade()
            {
                shared.step(|state| shared.lose(state, &id, "its node was deleted"));
            }
        });
    }

    /// Whether any request is blocked.
    pub(super) fn has_waits(&self) -> bool {
        !self.state().wire.blocked.is_empty()
    }

    /// The ids and tags of a requester's blocked requests for a resource.
    pub(super) fn waits_of(
        &self,
        requester: &RequesterId,
        resource: &ResourceId,
    ) -> Vec<(WaitId, String)> {
        let State { client, wire, .. } = &*self.state();
        let is_for =
            |id: &WaitId| client.wait(*id).is_some_and(|it| it.request.resource == *resource);
        let waits = client.waits_of(requester).into_iter().filter(is_for);
        waits.filter_map(|wait| Some((wait, wire.blocked.get(&wait)?.clone()))).collect()
    }

    /// Turns a request into a held lock, unless it was cancelled or the session is no longer valid.
    /// The reply is sent by the next step.
    pub(super) fn grant(&self, wait: WaitId, held: HeldLock) -> bool {
        let (state, now) = (&mut *self.state(), self.now());
        if !state.wire.cancellations.contains_key(&wait) || !held.session.is_alive() {
            return false;
        }
        self.update_validity(state, &held.session);
        let verdict = state.client.granted(now, wait, (held.grant.clone(), held), now);
        verdict == Verdict::Accepted && state.wire.cancellations.remove(&wait).is_some()
    }

    /// `session_manager` decides when a session is suspended, and when it ends.
    fn update_validity(&self, state: &mut State<Self>, session: &Session) {
        let suspend_at = if session.is_suspended() { Timestamp::PAST } else { Timestamp::NEVER };
        let until = self.driver().time_of(session.valid_until());
        state.client.renew_session(Validity { suspend_at, until });
    }

    /// The ids and node paths of the locks that a session holds.
    fn held_paths(&self, session: &Session) -> Vec<(LockId, String)> {
        let state = self.state();
        let held = state.client.locks().filter(|(_, it)| it.data.session.number == session.number);
        held.map(|(id, held)| (id.clone(), held.data.path.clone())).collect()
    }
}

impl Wire for SharedManager {
    type Granted = Grant;
    type Data = HeldLock;
    type State = Table;

    /// A lock can be granted while the session is suspended, and its holder must get it first.
    const ORDERS_REPLIES: bool = true;

    fn driver(&self) -> &Driver<Self> {
        &self.driver
    }

    /// The task of a request sends and withdraws it, so this only releases expired leases.
    fn send(&self, _: &ResourceId, command: Command) {
        let Command::Release(id, requester) = command else { return };
        let held = self.state().client.lock(&id).map(|held| held.data.clone());
        let (Some(held), Some(shared)) = (held, self.itself.upgrade()) else { return };
        self.handle.spawn_boxed(async move {
            if let Err(error) = shared.delete_node(&held).await {
                tracing::warn!(
                    %error,
                    "could not delete the ZooKeeper node of a lock whose lease expired"
                );
            }
            shared.state().client.forget(&id, &requester);
        });
    }
}

impl SharedManager {
    /// The session ended, and its locks are lost.
    pub(super) fn session_ended(&self, session: &Session, reason: &str) {
        let lost = self.held_paths(session);
        self.step(|state| lost.iter().for_each(|(id, _)| self.lose(state, id, reason)));
    }

    /// The session was suspended, or is valid again.
    pub(super) fn suspension_changed(&self, session: &Session) {
        self.step(|state| {
            self.update_validity(state, session);
            state.client.notify_suspension(self.now());
        });
    }

    /// Compares the session's nodes on the server with the expected ones.
    pub(super) async fn audit(&self, session: &Arc<Session>) {
        // A key may never be requested again, so an engine looks even if nothing is waiting.
        let has_engine = self.driver.listeners().iter().any(|it| it.journal().is_some());
        if has_engine || self.has_waits() {
            self.notify_orphaned(session).await;
        }
        let held = self.held_paths(session);
        let root = &self.sessions.server.root;
        let Ok(existing) = session.client.list_ephemerals(root).await else { return };
        let existing: std::collections::HashSet<String> = existing.into_iter().collect();
        for (id, _) in held.iter().filter(|(_, path)| !existing.contains(path)) {
            self.step(|state| self.lose(state, id, "its node no longer exists"));
        }
        for path in existing {
            let name = path.rsplit('/').next().and_then(ChildName::parse);
            let is_orphan = name.is_some_and(|name| {
                name.tag.starts_with(&self.instance) && !self.state().wire.tags.contains(&name.tag)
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

#[derive(Clone)]
pub(super) struct HeldLock {
    pub(super) grant: Grant,
    pub(super) details: Details,
    pub(super) path: String,
    /// The path of the persistent companion node, which outlives the session.
    pub(super) persistent: Option<String>,
    pub(super) tag: String,
    pub(super) session: Arc<Session>,
}

#[derive(Default)]
pub(super) struct Table {
    /// Sends an error to the task of each request that has been neither granted nor cancelled.
    pub(super) cancellations: HashMap<WaitId, oneshot::Sender<LockError>>,
    /// The tag of the node of each request that is blocked.
    pub(super) blocked: HashMap<WaitId, String>,
    pub(super) tags: HashSet<String>,
}

impl Table {
    /// Cancels a request. Returns false if it was already cancelled or has completed.
    pub(super) fn cancel(&mut self, wait: WaitId, error: LockError) -> bool {
        self.cancellations.remove(&wait).is_some_and(|task| task.send(error).is_ok())
    }
}

/// Removes a lock that this requester holds, in order to release it.
pub(super) fn take(
    state: &mut State<SharedManager>,
    id: &LockId,
    requester: &RequesterId,
) -> Option<HeldLock> {
    state.client.standing(id).filter(|standing| *standing == Standing::Held)?;
    state.client.forget(id, requester).map(|held| held.data)
}
