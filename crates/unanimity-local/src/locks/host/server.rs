//! The lock server: the process that owns the lock table for all processes that share a journal.
//!
//! The table itself is in `local`. Invariants:
//!
//! - A lock granted to a client that has disconnected is released.
//! - When a client exits, the locks of its coordinations are *orphaned* (`left`). The coordination
//!   keeps them until the engine releases them.
//! - A new server grants new locks only after the engine has restored the locks of the journal's
//!   open coordinations, and every client has reported its locks or the grace period has expired.
//!   That period does not end while a client is known to be stopped. Requests made by recovery do
//!   not wait for this.
//! - The record lists every process that may hold locks. One that it lacks has lost them, because
//!   they may have been granted to others and released again.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use tokio::io::BufReader;
use tokio::sync::{mpsc, watch};
use tokio::time::{interval, sleep, timeout};

use super::directory::{LockDirectory, Process, ServerRecord};
use super::messages::{Answer, ClientMessage, Operation, Output, ServerMessage, VERSION};
use super::restoring::missing_locks;
use super::{is_set, messages};
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::base::system::{LocalListener, LocalStream};
use crate::base::tasks::{SpawnBoxed as _, spawn_boxed};
use crate::db::lock_file::{self, LockFile};
use crate::locks::local::LocalLockManager;
use crate::locks::{
    Deadlock, Grant, LockError, LockId, LockListener, LockManager, LockReply, LockRequest,
    OpenLock, OrphanedLocks, WaitId,
};
use crate::model::lock::RequesterId;
use crate::protocol::lock_block::is_guard;

/// The grace period that a new server gives clients to reconnect.
const RECONNECT_GRACE: Duration = Duration::from_secs(1);
/// How often a query checks whether the server has opened.
const OPENING_POLL: Duration = Duration::from_millis(5);
/// The timeout for a client's first message.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to check for clients that exited without closing their sockets, and to notify the
/// engine of orphaned locks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) type Responder = Box<dyn FnOnce(Answer) + Send>;

/// Returns a reply that passes the table's result to a responder.
fn reply_as<T: 'static>(output: fn(T) -> Output, answer: Responder) -> LockReply<T> {
    Reply::new(move |result: Result<T, LockError>| answer(result.map(output)))
}

/// The state of a cancellable request.
enum Stage {
    /// The request has not reached the table yet.
    Queued,
    Waiting(WaitId),
    Cancelled,
}

/// The pending requests of this process or of one client, keyed by number.
#[derive(Default)]
pub(super) struct PendingRequests {
    stages: Mutex<HashMap<u64, (RequesterId, Stage)>>,
}

struct Client {
    process: Process,
    out: mpsc::UnboundedSender<ServerMessage>,
    pending: Arc<PendingRequests>,
    locks: Mutex<ClientLocks>,
    /// Setting this closes the connection.
    disconnects: watch::Sender<bool>,
}

/// The locks that a client holds.
#[derive(Default)]
struct ClientLocks {
    is_disconnected: bool,
    holders: HashMap<LockId, Holder>,
}

struct Holder {
    requester: RequesterId,
    is_coordination: bool,
}

impl From<&LockRequest> for Holder {
    fn from(request: &LockRequest) -> Self {
        let is_coordination = request.coordination.is_some();
        Self { requester: request.requester.clone(), is_coordination }
    }
}

/// A request that waits for the server to open.
struct Deferred {
    pending: Arc<PendingRequests>,
    number: u64,
    requests: Vec<LockRequest>,
    answer: Responder,
    since: Instant,
}

/// The conditions that a new server waits for before it grants new locks.
struct Opening {
    /// The processes, including this one, that have not reported their locks yet.
    missing: Vec<Process>,
    /// Whether the grace period for them has expired.
    has_expired: bool,
    /// Whether the locks of the journal's open coordinations have been restored.
    is_restored: bool,
    /// Whether the conditions were met, and a thread has begun to run the deferred requests.
    has_begun: bool,
}

pub(super) struct LockServer {
    pub(super) local: LocalLockManager,
    /// Whether the server grants new locks.
    is_open: AtomicBool,
    deferred: Mutex<Vec<Deferred>>,
    opening: Mutex<Opening>,
    left: Mutex<OrphanedLocks>,
    /// Whether `left` is non-empty. Can be read without taking its mutex.
    has_orphaned: AtomicBool,
    /// The listeners of this process.
    own: Weak<dyn LockListener>,
    clients: Mutex<HashMap<u64, Arc<Client>>>,
    process: Process,
    directory: LockDirectory,
    lock: Mutex<Option<LockFile>>,
    closing: watch::Sender<bool>,
    runtime: tokio::runtime::Handle,
}

impl LockServer {
    /// Starts the server on the current runtime. It grants no new locks until
    /// [`Self::member_joined`] has also been called for this process.
    pub(super) fn start(
        directory: LockDirectory,
        lock: LockFile,
        detects: bool,
        own: &Process,
        listener: Weak<dyn LockListener>,
    ) -> Arc<Self> {
        let local = LocalLockManager::with_detection(detects);
        directory.continue_tokens(&local);
        let last = directory.read_record();
        let mut missing = last.live_clients(own);
        let has_others = !missing.is_empty();
        missing.push(own.clone());
        // Nothing to restore if the previous server held no locks and had no other clients.
        let is_restored = last.is_clean && last.clients.iter().all(|client| client == own);
        let opening = Opening { missing, has_expired: false, is_restored, has_begun: false };
        let server = Arc::new(Self {
            local,
            is_open: AtomicBool::new(false),
            deferred: Mutex::default(),
            opening: Mutex::new(opening),
            left: Mutex::default(),
            has_orphaned: AtomicBool::new(false),
            own: listener,
            clients: Mutex::default(),
            process: own.clone(),
            directory,
            lock: Mutex::new(Some(lock)),
            closing: watch::Sender::new(false),
            runtime: tokio::runtime::Handle::current(),
        });
        server.write_record(false);
        match server.directory.listen() {
            Ok(listener) => drop(spawn_boxed(listen(Arc::downgrade(&server), listener))),
            Err(error) => tracing::warn!(
                %error,
                "cannot share locks with the other processes that use this journal, so their \
                 coordinations will be rejected if they use consistency_level \"strong\""
            ),
        }
        if has_others {
            spawn_boxed(end_grace_period(Arc::downgrade(&server)));
        }
        spawn_boxed(remind_of_orphaned(Arc::downgrade(&server)));
        server
    }

    /// Whether requests from this process may use the table directly.
    pub(super) fn allows_direct_access(&self) -> bool {
        self.is_open() && !self.has_orphaned.load(Ordering::Acquire)
    }

    fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Acquire)
    }

    /// Applies `change`, and starts granting locks if all conditions are now met.
    fn open_if(self: &Arc<Self>, change: impl FnOnce(&mut Opening)) {
        let mut opening = lock(&self.opening);
        change(&mut opening);
        let is_complete =
            (opening.missing.is_empty() || opening.has_expired) && opening.is_restored;
        if !is_complete || std::mem::replace(&mut opening.has_begun, true) {
            return;
        }
        let has_late = !std::mem::take(&mut opening.missing).is_empty();
        drop(opening);
        if has_late {
            self.update_record();
        }
        // New requests are deferred until none is left, so that they cannot overtake earlier ones.
        loop {
            let mut deferred = lock(&self.deferred);
            if deferred.is_empty() {
                return self.is_open.store(true, Ordering::Release);
            }
            let requests = std::mem::take(&mut *deferred);
            drop(deferred);
            for it in requests {
                self.acquire_now(&it.pending, it.number, it.requests, it.answer);
            }
        }
    }

    /// Fails the deferred requests that were cancelled or have timed out, while the process with
    /// this id keeps the server from opening.
    fn fail_deferred(&self, id: u32) {
        let is_cancelled = |it: &Deferred| {
            matches!(lock(&it.pending.stages).get(&it.number), Some((_, Stage::Cancelled)))
        };
        let is_over = |it: &mut Deferred| {
            let mut timeouts = it.requests.iter().filter_map(|request| request.timeout);
            is_cancelled(it) || timeouts.any(|timeout| timeout <= it.since.elapsed())
        };
        let over: Vec<_> = lock(&self.deferred).extract_if(.., is_over).collect();
        for it in over {
            let server = "the journal's lock server".to_owned();
            let unavailable = LockError::Unavailable { server, message: awaiting(id) };
            let error = if is_cancelled(&it) { LockError::Cancelled } else { unavailable };
            lock(&it.pending.stages).remove(&it.number);
            (it.answer)(Err(error));
        }
    }

    /// Runs an operation. A waiting request can be cancelled by its number.
    pub(super) fn submit(
        self: &Arc<Self>,
        pending: &Arc<PendingRequests>,
        number: u64,
        operation: Operation,
        answer: Responder,
    ) {
        let local = &self.local;
        match operation {
            Operation::Acquire(requests) => self.acquire(pending, number, requests, answer),
            Operation::Release { lock_id, requester } => {
                local.release(&lock_id, &requester, reply_as(Output::Boolean, answer));
            }
            Operation::ReleaseAll { requester } => {
                self.release_orphaned_if(&requester, |_| true);
                local.release_all(&requester, reply_as(Output::Count, answer));
            }
            Operation::ReleaseOrphaned { requester, only } => {
                let is_selected = |id: &LockId| only.as_ref().is_none_or(|it| it.contains(id));
                self.release_orphaned_if(&requester, is_selected);
                reply_as(Output::Boolean, answer).send(Ok(true));
            }
            Operation::Renew { lock_id, lease } => {
                local.renew(&lock_id, lease, reply_as(Output::Boolean, answer));
            }
            Operation::Downgrade { lock_id, requester, mode } => {
                local.downgrade(&lock_id, &requester, mode, reply_as(Output::Changed, answer));
            }
            // Until the table is restored, it may lack the guard of an unfinished request.
            Operation::Status { resource: Some(guard) }
                if is_guard(guard.as_str()) && !self.is_open() =>
            {
                let server = Arc::clone(self);
                self.runtime.spawn_boxed(async move {
                    while !server.is_open() && !server.is_closing() {
                        sleep(OPENING_POLL).await;
                    }
                    server.local.status(Some(guard), reply_as(Output::Infos, answer));
                });
            }
            Operation::Status { resource } => {
                local.status(resource, reply_as(Output::Infos, answer));
            }
            Operation::Waits => local.wait_for_graph(reply_as(Output::Waits, answer)),
        }
    }

    fn acquire(
        self: &Arc<Self>,
        pending: &Arc<PendingRequests>,
        number: u64,
        requests: Vec<LockRequest>,
        answer: Responder,
    ) {
        let Some(first) = requests.first() else { return answer(Ok(Output::Granted(Vec::new()))) };
        lock(&pending.stages).insert(number, (first.requester.clone(), Stage::Queued));
        let is_recovery = requests.iter().all(|request| request.is_protected);
        if !is_recovery && !self.is_open() {
            let mut deferred = lock(&self.deferred);
            // Check again: if the server has opened in the meantime, it has already drained the
            // deferred requests.
            if !self.is_open() {
                let (pending, since) = (Arc::clone(pending), Instant::now());
                deferred.push(Deferred { pending, number, requests, answer, since });
                return;
            }
        }
        self.acquire_now(pending, number, requests, answer);
    }

    fn acquire_now(
        self: &Arc<Self>,
        pending: &Arc<PendingRequests>,
        number: u64,
        requests: Vec<LockRequest>,
        answer: Responder,
    ) {
        let is_cancelled = {
            let mut stages = lock(&pending.stages);
            let is_cancelled = matches!(stages.get(&number), Some((_, Stage::Cancelled)) | None);
            if is_cancelled {
                stages.remove(&number);
            }
            is_cancelled
        };
        if is_cancelled {
            return answer(Err(LockError::Cancelled));
        }
        let pending_requests = Arc::clone(pending);
        let reply = Reply::new(move |result: Result<Vec<Grant>, LockError>| {
            lock(&pending_requests.stages).remove(&number);
            answer(result.map(Output::Granted));
        });
        let wait = self.local.acquire_many(requests, reply);
        let mut stages = lock(&pending.stages);
        let Some((_, stage)) = stages.get_mut(&number) else { return };
        if matches!(stage, Stage::Cancelled) {
            drop(stages);
            self.local.cancel(wait);
        } else {
            *stage = Stage::Waiting(wait);
        }
    }

    pub(super) fn cancel(&self, pending: &PendingRequests, number: u64) {
        let mut stages = lock(&pending.stages);
        let Some((_, stage)) = stages.get_mut(&number) else { return };
        if let Stage::Waiting(wait) = *stage {
            drop(stages);
            self.local.cancel(wait);
        } else {
            *stage = Stage::Cancelled;
        }
    }

    /// Notifies a client that it lost a lock. Returns false if no client held the lock.
    pub(super) fn lost_by_client(&self, lock_id: &LockId, reason: &str) -> bool {
        let clients: Vec<_> = lock(&self.clients).values().cloned().collect();
        clients.iter().any(|client| {
            let Some(Holder { requester, .. }) = lock(&client.locks).holders.remove(lock_id) else {
                return false;
            };
            if self.is_closing() {
                return true;
            }
            let (lock_id, reason) = (lock_id.clone(), reason.to_owned());
            // The client may have disconnected.
            let _ = client.out.send(ServerMessage::Lost { lock_id, requester, reason });
            true
        })
    }

    /// Whether a client has a pending request for this requester. Such a client learns of a
    /// deadlock from the response.
    pub(super) fn is_requested_by_client(&self, requester: &RequesterId) -> bool {
        let clients: Vec<_> = lock(&self.clients).values().cloned().collect();
        clients.iter().any(|client| {
            lock(&client.pending.stages).values().any(|(waiter, _)| waiter == requester)
        })
    }

    /// Shuts down the server. The clients find another server, and keep their locks and pending
    /// requests.
    pub(super) fn close(&self) {
        let is_clean = self.has_no_own_locks();
        // From here on, disconnecting clients no longer update the record.
        let lock_file = lock(&self.lock).take().filter(LockFile::is_own);
        if lock_file.is_some() {
            self.write_record(is_clean);
        }
        // Set this before closing the table, so that clients are not notified of the locks and
        // waits that closing drops.
        self.closing.send_replace(true);
        for client in lock(&self.clients).values() {
            client.disconnects.send_replace(true);
        }
        self.local.close();
        drop(lock_file);
    }

    fn is_closing(&self) -> bool {
        *self.closing.borrow()
    }

    /// Called when a client connects or disconnects. Returns false if the server has begun to
    /// close, so that its last record may lack that client.
    fn update_record(&self) -> bool {
        let lock_file = lock(&self.lock);
        if lock_file.is_some() {
            self.write_record(false);
        }
        lock_file.is_some()
    }

    fn has_no_own_locks(&self) -> bool {
        let held = self.local.status_now(None).into_iter().filter_map(|info| info.lock_id);
        let clients: Vec<_> = lock(&self.clients).values().cloned().collect();
        let is_of_client =
            |id: &LockId| clients.iter().any(|client| lock(&client.locks).holders.contains_key(id));
        held.into_iter().all(|id| is_of_client(&id))
    }

    fn write_record(&self, is_clean: bool) {
        let mut clients = lock(&self.opening).missing.clone();
        clients.retain(|it| *it != self.process);
        clients.extend(lock(&self.clients).values().map(|client| client.process.clone()));
        self.directory.write(&ServerRecord { clients, is_clean });
    }

    /// Restores the locks that an earlier server granted to a client.
    fn restore_client(&self, client: &Client, held: &[LockRequest]) -> Vec<Option<Grant>> {
        if !lock(&self.opening).missing.contains(&client.process) {
            return vec![None; held.len()];
        }
        let grants: Vec<_> = held.iter().map(|request| self.local.try_acquire(request)).collect();
        for (request, grant) in held.iter().zip(&grants) {
            self.release_superseded(&request.requester, grant.as_slice());
        }
        let mut locks = lock(&client.locks);
        for (request, grant) in held.iter().zip(&grants) {
            if let Some(grant) = grant {
                locks.holders.insert(grant.lock_id.clone(), request.into());
            }
        }
        grants
    }

    /// Records that a process has reported its locks.
    pub(super) fn member_joined(self: &Arc<Self>, process: &Process) {
        self.open_if(|opening| opening.missing.retain(|it| it != process));
    }

    /// Asks this process's engine for the locks of open coordinations, unless there is nothing to
    /// restore. Without an engine they cannot be adopted, so the server does not wait for them.
    pub(super) fn request_restore(self: &Arc<Self>) {
        let is_restored = lock(&self.opening).is_restored;
        if !is_restored && !self.own.upgrade().is_some_and(|own| own.table_lost()) {
            self.open_if(|opening| opening.is_restored = true);
        }
    }

    /// Restores the locks of open coordinations that no live process has reported.
    pub(super) fn restore(self: &Arc<Self>, held: &[OpenLock]) {
        let table = self.local.status_now(None);
        let left = missing_locks(held, &table).into_iter().filter_map(|request| {
            Some((request.requester.clone(), self.local.try_acquire(request)?.lock_id))
        });
        self.orphan(left.collect());
        self.open_if(|opening| opening.is_restored = true);
    }

    /// Marks locks as orphaned, and notifies the engine.
    fn orphan(&self, locks: Vec<(RequesterId, LockId)>) {
        if locks.is_empty() {
            return;
        }
        let mut left = lock(&self.left);
        for (requester, lock_id) in locks {
            left.entry(requester).or_default().push(lock_id);
        }
        self.has_orphaned.store(true, Ordering::Release);
        drop(left);
        self.notify_orphaned();
    }

    fn notify_orphaned(&self) {
        let left = lock(&self.left).clone();
        if let Some(own) = self.own.upgrade().filter(|_| !left.is_empty()) {
            own.left(&left);
        }
    }

    /// Releases the locks that were restored as orphaned, but that a live process has reported.
    fn release_superseded(&self, requester: &RequesterId, grants: &[Grant]) {
        if !self.has_orphaned.load(Ordering::Acquire) {
            return;
        }
        let replaces = |lock_id: &LockId| {
            let named = LockId::parse(lock_id.as_str());
            named.is_some_and(|(resource, mode, _)| {
                grants.iter().any(|grant| grant.resource == resource && grant.mode == mode)
            })
        };
        self.release_orphaned_if(requester, replaces);
    }

    fn release_orphaned_if(&self, requester: &RequesterId, is_selected: impl Fn(&LockId) -> bool) {
        let mut left = lock(&self.left);
        let Some(locks) = left.get_mut(requester) else { return };
        let ended: Vec<LockId> = locks.extract_if(.., |lock_id| is_selected(lock_id)).collect();
        if locks.is_empty() {
            left.remove(requester);
        }
        self.has_orphaned.store(!left.is_empty(), Ordering::Release);
        drop(left);
        for lock_id in ended {
            self.local.release_now(&lock_id, requester);
        }
    }

    fn submit_for(self: &Arc<Self>, client: &Arc<Client>, number: u64, operation: Operation) {
        let (server, sender, submitted) =
            (Arc::downgrade(self), Arc::clone(client), operation.clone());
        let answer = Box::new(move |answer: Answer| {
            if !sender.record(&submitted, &answer)
                && let (Operation::Acquire(requests), Ok(Output::Granted(grants))) =
                    (&submitted, &answer)
                && let Some(server) = server.upgrade()
            {
                for (request, grant) in requests.iter().zip(grants) {
                    server.local.release_now(&grant.lock_id, &request.requester);
                }
            }
            if server.upgrade().is_some_and(|server| !server.is_closing()) {
                let _ = sender.out.send(ServerMessage::Answer { number, answer });
            }
        });
        self.submit(&client.pending, number, operation, answer);
    }

    fn release_abandoned(&self, client: &Client, lock_ids: &[LockId]) {
        for lock_id in lock_ids {
            let holder = lock(&client.locks).holders.remove(lock_id);
            if let Some(holder) = holder {
                self.local.release_now(lock_id, &holder.requester);
            }
        }
    }

    /// Called when the client's process has exited or its manager was closed.
    fn client_disconnected(&self, client: &Client) {
        let waits: Vec<u64> = lock(&client.pending.stages).keys().copied().collect();
        let held = {
            let mut locks = lock(&client.locks);
            locks.is_disconnected = true;
            std::mem::take(&mut locks.holders)
        };
        for number in waits {
            self.cancel(&client.pending, number);
        }
        let (left, ended): (Vec<_>, Vec<_>) =
            held.into_iter().partition(|(_, holder)| holder.is_coordination);
        for (lock_id, holder) in ended {
            self.local.release_now(&lock_id, &holder.requester);
        }
        self.orphan(left.into_iter().map(|(id, holder)| (holder.requester, id)).collect());
    }
}

impl Client {
    /// Records changes to the client's locks. Returns false if the client has disconnected and so
    /// cannot accept a grant.
    fn record(&self, operation: &Operation, answer: &Answer) -> bool {
        let mut locks = lock(&self.locks);
        match (operation, answer) {
            (Operation::Acquire(requests), Ok(Output::Granted(grants))) => {
                if locks.is_disconnected {
                    return false;
                }
                for (request, grant) in requests.iter().zip(grants) {
                    locks.holders.insert(grant.lock_id.clone(), request.into());
                }
            }
            (Operation::Release { lock_id, .. }, Ok(Output::Boolean(true))) => {
                locks.holders.remove(lock_id);
            }
            (Operation::ReleaseAll { requester }, Ok(_)) => {
                locks.holders.retain(|_, holder| holder.requester != *requester);
            }
            (Operation::Downgrade { lock_id, .. }, Ok(Output::Changed(Some(grant)))) => {
                if let Some(holder) = locks.holders.remove(lock_id) {
                    locks.holders.insert(grant.lock_id.clone(), holder);
                }
            }
            _ => {}
        }
        true
    }
}

/// Stops waiting for the clients that have not reported their locks. A stopped process would use
/// its locks before it learned of their loss, so it gets a whole period after it has been resumed.
async fn end_grace_period(server: Weak<LockServer>) {
    let mut was_stopped = false;
    loop {
        sleep(RECONNECT_GRACE).await;
        let Some(server) = server.upgrade().filter(|server| !server.is_closing()) else { return };
        let stopped = lock(&server.opening).missing.iter().find_map(Process::id_if_stopped);
        match stopped {
            Some(id) if was_stopped => server.fail_deferred(id),
            Some(id) => tracing::warn!("{}", awaiting(id)),
            None if was_stopped => {}
            None => return server.open_if(|opening| opening.has_expired = true),
        }
        was_stopped = stopped.is_some();
    }
}

fn awaiting(id: u32) -> String {
    format!(
        "no lock is granted while process {id} is stopped, because it may hold locks of the \
         previous lock server; resume it (kill -CONT {id}) or terminate it"
    )
}

/// Periodically reminds the engine of orphaned locks, since it may have been busy or a store may
/// have become available again.
async fn remind_of_orphaned(server: Weak<LockServer>) {
    let mut ticks = interval(CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        match server.upgrade().filter(|server| !server.is_closing()) {
            Some(server) => server.notify_orphaned(),
            None => return,
        }
    }
}

async fn listen(server: Weak<LockServer>, listener: LocalListener) {
    // Otherwise a forked child would keep the socket open after this process exits.
    let _listed = lock_file::close_in_children(&listener);
    let Some(mut closing) = server.upgrade().map(|server| server.closing.subscribe()) else {
        return;
    };
    let (mut last, mut ticks) = (0, interval(CHECK_INTERVAL));
    loop {
        tokio::select! {
            () = is_set(&mut closing) => return,
            accepted = listener.accept() => {
                last += 1;
                match accepted {
                    Ok((stream, _)) => drop(spawn_boxed(serve(server.clone(), stream, last))),
                    // This usually means that file descriptors are exhausted. Wait for some to be
                    // closed.
                    Err(_) => sleep(Duration::from_millis(50)).await,
                }
            }
            _ = ticks.tick() => {
                let Some(server) = server.upgrade() else { return };
                for client in lock(&server.clients).values() {
                    if client.process.has_ended() {
                        client.disconnects.send_replace(true);
                    }
                }
            }
        }
    }
}

async fn serve(server: Weak<LockServer>, mut stream: LocalStream, key: u64) {
    let _copy = lock_file::close_in_children(&stream);
    let (read, write) = stream.split();
    let (mut from, mut text) = (BufReader::new(read), Vec::new());
    let hello = timeout(HELLO_TIMEOUT, messages::read_message(&mut from, &mut text)).await;
    let Ok(Ok(ClientMessage::Hello { version, process, held })) = hello else { return };
    let (out, mut messages) = mpsc::unbounded_channel();
    let Some(owner) = server.upgrade() else { return };
    if version != VERSION {
        let reason = format!(
            "the client uses lock protocol version {version}, but the server uses version \
             {VERSION}; run the same release in all processes that share a journal"
        );
        let _ = out.send(ServerMessage::Refused { reason });
        drop(out);
        messages::write_messages(write, &mut messages).await;
        return;
    }
    let (disconnects, mut disconnected) = watch::channel(false);
    let (pending, locks) = (Arc::default(), Mutex::default());
    let client = Arc::new(Client { process, out, pending, locks, disconnects });
    lock(&owner.clients).insert(key, Arc::clone(&client));
    if !owner.update_record() {
        return;
    }
    let held = owner.restore_client(&client, &held);
    let _ = client.out.send(ServerMessage::Welcome { process: std::process::id(), held });
    owner.member_joined(&client.process);
    drop(owner);
    let reading = async {
        while let Ok(message) = messages::read_message(&mut from, &mut text).await {
            let Some(server) = server.upgrade() else { return };
            match message {
                ClientMessage::Operation { number, operation } => {
                    server.submit_for(&client, number, operation);
                }
                ClientMessage::Cancel { number } => server.cancel(&client.pending, number),
                ClientMessage::GiveBack { lock_ids } => {
                    server.release_abandoned(&client, &lock_ids);
                }
                ClientMessage::Hello { .. } => return,
            }
        }
    };
    tokio::select! {
        () = reading => {}
        () = messages::write_messages(write, &mut messages) => {}
        () = is_set(&mut disconnected) => {}
    }
    if let Some(server) = server.upgrade() {
        let was_listed = lock(&server.clients).remove(&key).is_some();
        if was_listed {
            server.client_disconnected(&client);
            server.update_record();
        }
    }
}

/// Forwards the table's events to this process or to the affected client.
pub(super) struct ServerListener {
    pub(super) server: Weak<LockServer>,
    pub(super) own: Weak<dyn LockListener>,
}

impl LockListener for ServerListener {
    fn lost(&self, lock_id: &LockId, requester: &RequesterId, reason: &str) {
        let is_of_client =
            self.server.upgrade().is_some_and(|server| server.lost_by_client(lock_id, reason));
        if !is_of_client && let Some(own) = self.own.upgrade() {
            own.lost(lock_id, requester, reason);
        }
    }

    fn deadlock(&self, deadlock: &Deadlock) {
        let is_of_client = self
            .server
            .upgrade()
            .is_some_and(|server| server.is_requested_by_client(&deadlock.victim));
        if !is_of_client && let Some(own) = self.own.upgrade() {
            own.deadlock(deadlock);
        }
    }
}
