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

use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use zookeeper_client::EventType;

use super::path::{ChildName, INSTANCE_DIGITS};
use crate::base::clock;
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::locks::client::{Driver, State, Wire, run_timer};
use crate::locks::{Acquired, LockRequest, WaitId};
use crate::model::lock::{Grant, LockError, LockId, Owner as LockOwner, RequesterId, ResourceId};
use crate::model::time::Timestamp;
use crate::protocol::lock_client::{Command, Held, Standing, Timeouts, Validity, Verdict};

use super::acquisition::Call;
use super::detector;
use super::grant::Watch;
use super::kept::Keeper;
use super::lock_node::{AttemptError, LockNode, unless_transient};
use super::node_data::{Details, Owner};
use super::options::Server;
use super::orphans::Orphans;
use super::restoring::Restoring;
use super::session::{Room, Session, describe};
use super::session_manager::SessionManager;
use super::session_pool::SessionPool;

pub(super) struct SharedManager {
    /// The main session, which also serves queries.
    pub(super) sessions: Arc<SessionManager>,
    pub(super) pool: SessionPool,
    driver: Driver<Self>,
    itself: Weak<Self>,
    pub(super) handle: Handle,
    pub(super) wait_began: Arc<Notify>,
    /// The prefix of all of this manager's tags.
    pub(super) instance: String,
    pub(super) owner: Option<Arc<Owner>>,
    tags: AtomicU64,
    pub(super) orphans: Orphans,
    pub(super) restoring: Restoring,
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
        Ok(Arc::new_cyclic(|weak: &Weak<Self>| {
            let driver =
                Driver::new(server.label(), Timeouts::Adapter, WaitId(1), Table::default());
            let sessions = Arc::new(SessionManager::new(server, handle.clone(), weak.clone()));
            Self {
                driver,
                itself: weak.clone(),
                pool: SessionPool::new(Arc::clone(&sessions), handle.clone(), weak.clone()),
                sessions,
                handle,
                wait_began: Arc::default(),
                instance: format!("{instance:0INSTANCE_DIGITS$x}"),
                owner: Owner::this(),
                tags: AtomicU64::new(0),
                orphans: Orphans::default(),
                restoring: Restoring::default(),
                in_flight: InFlight::default(),
                has_detector: AtomicBool::new(false),
                has_timer: AtomicBool::new(false),
                token_space: Mutex::default(),
            }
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
        if lock(&self.token_space).as_ref().is_none_or(|it| it.session < session.number) {
            let name = self.read_root(session).await?.ok_or(AttemptError::Retry)?;
            let mut space = lock(&self.token_space);
            if space.as_ref().is_none_or(|it| it.session < session.number) {
                *space = Some(TokenSpace { session: session.number, name });
            }
        }
        Ok(())
    }

    /// The identity of the lock root, if it exists.
    pub(super) async fn read_root(
        &self,
        session: &Session,
    ) -> Result<Option<Arc<str>>, AttemptError> {
        loop {
            match session.client.check_stat(&self.sessions.server.root).await {
                Ok(root) => {
                    return Ok(
                        root.map(|it| format!("zookeeper-{:x}-{:x}", it.czxid, it.ctime).into())
                    );
                }
                Err(error) => unless_transient(error)?,
            }
        }
    }

    pub(super) fn next_tag(&self, owner: Option<LockOwner>) -> String {
        let owner = owner.map_or_default(|it| it.to_string());
        format!("{}{:x}{owner}", self.instance, self.tags.fetch_add(1, Ordering::Relaxed))
    }

    pub(super) fn details_of(&self, request: &LockRequest) -> Details {
        let session_timeout = self.sessions.server.options.session_timeout;
        Details::of(request, clock::now(), self.owner.clone(), session_timeout)
    }

    /// Starts the timer on first use.
    pub(super) fn start_timer(&self) {
        if !self.has_timer.swap(true, Ordering::AcqRel) {
            self.handle.spawn_boxed(run_timer(self.itself.clone()));
        }
    }

    /// Records that a request is blocked. If its requester holds a lock in this process, or it
    /// `has_earlier` locks, it may have completed a cycle, so the detector is woken. Cycles through
    /// other processes are found periodically.
    pub(super) fn note_waiting(self: &Arc<Self>, wait: WaitId, node: &LockNode, has_earlier: bool) {
        let options = &self.sessions.server.options;
        if options.detects && !self.has_detector.swap(true, Ordering::AcqRel) {
            let interval = options.detection_interval;
            self.handle.spawn_boxed(detector::run(Arc::downgrade(self), interval));
        }
        let State { client, wire, .. } = &mut *self.state();
        wire.blocked.insert(wait, (node.resource().clone(), node.tag.clone()));
        if has_earlier || !client.locks_of(&node.details.requester).is_empty() {
            self.wait_began.notify_one();
        }
    }

    /// Deletes the nodes of released locks that are in one session. Returns true once the server
    /// has acknowledged it, or false if the session ended first.
    async fn delete_nodes(&self, locks: &[Arc<HeldLock>]) -> Result<bool, LockError> {
        let Some(session) = locks.first().map(|held| &held.room.session) else { return Ok(true) };
        let paths = locks.iter().flat_map(|it| it.companion.iter().chain([&it.path]));
        let paths: Vec<&str> = paths.map(String::as_str).collect();
        let deleted = session.until_ended(session.delete_all(&paths)).await.unwrap_or(Ok(false));
        if deleted == Ok(false) {
            self.delete_companions(locks.iter().filter_map(|it| it.companion.clone()).collect());
        }
        let mut state = self.state();
        for held in locks {
            state.wire.tags.remove(&held.tag);
            // The container's time starts when it may have become empty.
            session.containers.touch(held.path.rsplit_once('/').unwrap_or_default().0);
        }
        deleted.map_err(|error| self.sessions.server.unavailable(&describe(&error)))
    }

    /// Deletes the nodes of released locks, and returns the result for each. The release of a
    /// companion counts as in flight from now on.
    pub(super) fn release(
        self: &Arc<Self>,
        locks: Vec<Arc<HeldLock>>,
    ) -> impl Future<Output = Vec<Result<bool, LockError>>> + use<> {
        let has_companions = locks.iter().any(|held| held.companion.is_some());
        let (shared, in_flight) = (self.clone(), has_companions.then(|| self.in_flight.clone()));
        async move {
            let mut results = Vec::with_capacity(locks.len());
            for group in locks.chunk_by(|one, other| one.is_in(&other.room.session)) {
                results.extend(std::iter::repeat_n(shared.delete_nodes(group).await, group.len()));
            }
            drop(in_flight);
            results
        }
    }

    /// Reports a lock whose node is gone. One whose lease has expired is being released already.
    fn lose(&self, state: &mut State<Self>, id: &LockId, reason: &str) {
        if state.client.standing(id) == Some(Standing::Held)
            && let Some(held) = state.client.lose(id, reason).and_then(|held| held.data)
        {
            self.remember_paths(&held.details.requester, held.companion.iter().cloned().collect());
            state.wire.tags.remove(&held.tag);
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
        let tag_of = |wait: WaitId| {
            let (_, tag) = wire.blocked.get(&wait).filter(|(blocked, _)| blocked == resource)?;
            Some((wait, tag.clone()))
        };
        client.waits_of(requester).into_iter().filter_map(tag_of).collect()
    }

    /// Turns a request into held locks, unless it was cancelled or a session is no longer valid.
    /// `grants` belong to `nodes`, which are taken on success. The reply is sent by the next step.
    pub(super) fn grant(
        &self,
        wait: WaitId,
        acquired: Acquired,
        nodes: &mut Vec<LockNode>,
        grants: Vec<Grant>,
    ) -> bool {
        let (state, now) = (&mut *self.state(), self.now());
        let is_alive = |node: &LockNode| node.room.as_ref().is_some_and(|it| it.session.is_alive());
        if !state.wire.cancellations.contains_key(&wait) || !nodes.iter().all(is_alive) {
            return false;
        }
        self.update_validity(state);
        if !matches!(state.client.granted(now, wait, (acquired, None), now), Verdict::Accepted) {
            return false;
        }
        state.wire.cancellations.remove(&wait);
        for (node, grant) in nodes.drain(..).zip(grants) {
            let LockNode { details, tag, room, path, companion, .. } = node;
            let lock_id = grant.lock_id.clone();
            let held = |(room, path)| HeldLock { grant, details, path, companion, tag, room };
            state.client.set_data(&lock_id, room.zip(path).map(held).map(Arc::new));
        }
        true
    }

    /// `session_manager` decides when a session is suspended, and when it ends. All holders are
    /// notified of a suspension, whichever session has their locks.
    pub(super) fn update_validity(&self, state: &mut State<Self>) {
        let sessions = self.pool.live();
        let Some(until) = sessions.iter().map(|it| it.valid_until()).min() else { return };
        let is_suspended = sessions.iter().any(|it| it.is_suspended());
        let suspend_at = if is_suspended { Timestamp::PAST } else { Timestamp::NEVER };
        state.client.renew_session(Validity { suspend_at, until: self.driver().time_of(until) });
    }

    /// The ids and node paths of the locks that a session holds.
    fn held_paths(&self, session: &Session) -> Vec<(LockId, String)> {
        let state = self.state();
        let held = state.client.locks().filter_map(|(id, held)| Some((id, held.data.as_ref()?)));
        let own = held.filter(|(_, held)| held.is_in(session));
        own.map(|(id, held)| (id.clone(), held.path.clone())).collect()
    }
}

impl Wire for SharedManager {
    type Granted = Acquired;
    /// `None` for a borrowed lock, and while a grant is being recorded.
    type Data = Option<Arc<HeldLock>>;
    type State = Table;

    /// A lock can be granted while the session is suspended, and its holder must get it first.
    const ORDERS_REPLIES: bool = true;

    fn driver(&self) -> &Driver<Self> {
        &self.driver
    }

    /// The task of a request sends and withdraws it, so this only releases expired leases.
    fn send(&self, _: &ResourceId, command: Command) {
        let Command::Release(id, requester) = command else { return };
        let held = self.state().client.lock(&id).and_then(|held| held.data.clone());
        let (Some(held), Some(shared)) = (held, self.itself.upgrade()) else { return };
        self.handle.spawn_boxed(async move {
            if let Err(error) = shared.delete_nodes(&[held]).await {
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
    pub(super) fn session_ended(self: &Arc<Self>, session: &Session, reason: &str) {
        self.stop_keeping(session, reason);
        let lost = self.held_paths(session);
        self.step(|state| lost.iter().for_each(|(id, _)| self.lose(state, id, reason)));
        // The other sessions may have been suspended only with this one.
        self.suspension_changed();
    }

    /// A session was suspended, or is valid again.
    pub(super) fn suspension_changed(&self) {
        self.step(|state| {
            self.update_validity(state);
            state.client.notify_suspension(self.now());
        });
    }

    /// Compares the session's nodes on the server with the expected ones.
    pub(super) async fn audit(self: &Arc<Self>, session: &Arc<Session>) {
        if let Some(unused) = self.pool.take_unused(session) {
            return self.close_session(unused, None);
        }
        // A key may never be requested again, so an engine looks even if nothing is waiting.
        let has_engine = self.driver.listeners().iter().any(|it| it.journal().is_some());
        let is_main = self.sessions.live().is_some_and(|main| main.number == session.number);
        if is_main && (has_engine || self.has_waits()) {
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

pub(super) struct HeldLock {
    pub(super) grant: Grant,
    pub(super) details: Details,
    pub(super) path: String,
    /// The path of the persistent node, which outlives the session.
    pub(super) companion: Option<String>,
    pub(super) tag: String,
    pub(super) room: Room,
}

impl HeldLock {
    pub(super) fn is_in(&self, session: &Session) -> bool {
        self.room.session.number == session.number
    }
}

#[derive(Default)]
pub(super) struct Table {
    /// Sends an error to the task of each request that has been neither granted nor cancelled.
    pub(super) cancellations: HashMap<WaitId, oneshot::Sender<LockError>>,
    /// The resource and the tag of the node at which each request is blocked.
    pub(super) blocked: HashMap<WaitId, (ResourceId, String)>,
    /// The requests that have been blocked by a silent session.
    pub(super) stalled: HashSet<WaitId>,
    pub(super) tags: HashSet<String>,
    /// The kept locks of the main session, once a request has allowed them.
    pub(super) keeper: Option<Box<Keeper>>,
    /// The requests that are sent once the mutex is unlocked, in this order.
    pub(super) unsent: Vec<(Call, oneshot::Receiver<LockError>)>,
}

impl Table {
    /// Queues a request for nodes of its own.
    pub(super) fn forward(&mut self, call: Call) {
        let (cancellation, cancelled) = oneshot::channel();
        self.cancellations.insert(call.wait, cancellation);
        self.unsent.push((call, cancelled));
    }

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
) -> Option<Held<Option<Arc<HeldLock>>>> {
    state.client.standing(id).filter(|standing| *standing == Standing::Held)?;
    state.client.forget(id, requester)
}
