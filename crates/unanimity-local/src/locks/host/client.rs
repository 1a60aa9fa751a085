//! Per-process state: the process's locks and pending operations, and whether it uses its own lock
//! table or the server's.
//!
//! Invariants: an operation receives exactly one response, however often the server changes. A lock
//! keeps the id under which it was granted, even if a later server assigns it another. No response
//! is delivered while the mutex is held.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use tokio::io::BufReader;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::{interval, sleep, timeout};

use super::directory::{LockDirectory, Process};
use super::messages::{Answer, ClientMessage, Operation, Output, ServerMessage, VERSION};
use super::server::{LockServer, PendingRequests, Responder, ServerListener};
use super::{is_set, messages};
use crate::base::sync::lock;
use crate::base::system::LocalStream;
use crate::base::tasks::SpawnBoxed;
use crate::db::lock_file::{self, LockFile};
use crate::locks::{
    Deadlock, Grant, LockError, LockId, LockListener, LockManager, LockRequest, OrphanedLocks,
};
use crate::model::lock::RequesterId;
use crate::protocol::retry::{Backoff, Delays};

/// The back-off between attempts to find a server. It is short because a server starts quickly.
const BACKOFF: Delays = Backoff::doubling(Duration::from_millis(2), Duration::from_millis(100));
/// The timeout for the server's first message.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check for a dead server and for overdue operations.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a response may be overdue before the server is considered unresponsive.
const OVERDUE_MAX: Duration = Duration::from_secs(5);
const DEADLOCKS_MAX: usize = 100;

/// Which process owns the lock table, as far as this process knows.
#[derive(Default)]
enum Role {
    /// Unknown until the first operation.
    #[default]
    New,
    LockServer(Arc<LockServer>),
    /// Another process. `None` while disconnected.
    Client(Option<ServerConnection>),
    Closed,
}

struct ServerConnection {
    out: mpsc::UnboundedSender<Vec<ClientMessage>>,
    /// The process id of the server.
    process: u32,
}

struct PendingOperation {
    operation: Operation,
    answer: Responder,
    /// When the response is due, or `None` if the operation may wait indefinitely.
    due: Option<Instant>,
    is_cancelled: bool,
}

/// A lock granted by another process.
struct HeldLock {
    /// The lock's id on the current server.
    server_id: LockId,
    request: LockRequest,
    until: Option<Instant>,
}

#[derive(Default)]
struct ClientState {
    role: Role,
    pending: BTreeMap<u64, PendingOperation>,
    unsent: BTreeSet<u64>,
    /// The number of callers that are adding operations which belong together.
    pauses: usize,
    /// The operations that have failed for their callers, but that the server may still run.
    overdue: BTreeSet<u64>,
    held: BTreeMap<LockId, HeldLock>,
    /// Newest first.
    deadlocks: VecDeque<Deadlock>,
}

pub(super) struct SharedClient {
    itself: Weak<Self>,
    file: PathBuf,
    process: Process,
    detects: bool,
    handle: Handle,
    /// This process's pending requests in its own table.
    own_requests: Arc<PendingRequests>,
    last_number: AtomicU64,
    state: Mutex<ClientState>,
    listeners: Mutex<Vec<Arc<dyn LockListener>>>,
    closing: watch::Sender<bool>,
}

impl SharedClient {
    pub(super) fn new(file: &Path, detects: bool, handle: Handle) -> Arc<Self> {
        Arc::new_cyclic(|itself| Self {
            itself: itself.clone(),
            file: file.to_owned(),
            process: Process::new(),
            detects,
            handle,
            own_requests: Arc::default(),
            last_number: AtomicU64::new(0),
            state: Mutex::default(),
            listeners: Mutex::default(),
            closing: watch::Sender::new(false),
        })
    }

    fn lock(&self) -> MutexGuard<'_, ClientState> {
        lock(&self.state)
    }

    fn unavailable(&self, message: String) -> LockError {
        LockError::Unavailable { server: format!("the locks of {}", self.file.display()), message }
    }

    pub(super) fn listen(&self, listener: Arc<dyn LockListener>) {
        lock(&self.listeners).push(listener);
    }

    fn listeners(&self) -> Vec<Arc<dyn LockListener>> {
        lock(&self.listeners).clone()
    }

    /// Returns this process's lock table, if it may be used directly.
    pub(super) fn table(&self) -> Option<Arc<LockServer>> {
        let state = self.lock();
        match &state.role {
            Role::LockServer(server) if state.held.is_empty() && server.allows_direct_access() => {
                Some(Arc::clone(server))
            }
            _ => None,
        }
    }

    /// Whether another process has granted this lock to a coordination of this one.
    pub(super) fn is_held_for_coordination(&self, lock_id: &LockId) -> bool {
        self.lock().held.get(lock_id).is_some_and(|held| held.request.coordination.is_some())
    }

    /// Whether another process's table, or this one's, has granted this lock and still has it.
    pub(super) fn is_held(&self, lock_id: &LockId) -> bool {
        let is_remote = self.lock().held.contains_key(lock_id);
        is_remote || self.server().is_some_and(|server| server.local.is_held(lock_id))
    }

    pub(super) fn server(&self) -> Option<Arc<LockServer>> {
        match &self.lock().role {
            Role::LockServer(server) => Some(Arc::clone(server)),
            _ => None,
        }
    }

    /// Submits an operation to the process that owns the lock table. Returns the operation's
    /// number.
    pub(super) fn submit(&self, operation: Operation, answer: Responder) -> u64 {
        let number = self.last_number.fetch_add(1, Ordering::Relaxed) + 1;
        let mut state = self.lock();
        let is_new = matches!(state.role, Role::New);
        if is_new && let Err(error) = self.begin(&mut state) {
            drop(state);
            answer(Err(error));
            return number;
        }
        match &state.role {
            Role::LockServer(server) => {
                let server = Arc::clone(server);
                drop(state);
                if is_new {
                    server.request_restore();
                    server.member_joined(&self.process);
                }
                self.submit_here(&server, number, operation, answer);
            }
            Role::Client(_) => {
                let due = due(&operation);
                let pending = PendingOperation { operation, answer, due, is_cancelled: false };
                state.pending.insert(number, pending);
                state.unsent.insert(number);
                state.send_unsent();
            }
            Role::New | Role::Closed => {
                drop(state);
                answer(Err(LockError::Closed));
            }
        }
        number
    }

    /// Sends the operations that `work` submits with one write.
    pub(super) fn together(&self, work: impl FnOnce()) {
        self.lock().pauses += 1;
        work();
        let mut state = self.lock();
        state.pauses -= 1;
        state.send_unsent();
    }

    /// Submits an operation to this process's table, where locks granted by an earlier server may
    /// have different ids.
    fn submit_here(
        &self,
        server: &Arc<LockServer>,
        number: u64,
        operation: Operation,
        answer: Responder,
    ) {
        let state = self.lock();
        if state.held.is_empty() {
            drop(state);
            return server.submit(&self.own_requests, number, operation, answer);
        }
        let with_server_ids = state.with_server_ids(operation.clone());
        drop(state);
        let itself = self.itself.clone();
        let answer = Box::new(move |mut output: Answer| {
            if let Some(shared) = itself.upgrade() {
                shared.lock().record(&operation, &mut output, false);
            }
            answer(output);
        });
        server.submit(&self.own_requests, number, with_server_ids, answer);
    }

    pub(super) fn cancel(&self, number: u64) {
        let mut state = self.lock();
        match &state.role {
            Role::LockServer(server) => {
                let server = Arc::clone(server);
                drop(state);
                server.cancel(&self.own_requests, number);
            }
            Role::Client(Some(connection)) if !state.unsent.contains(&number) => {
                let _ = connection.out.send(vec![ClientMessage::Cancel { number }]);
                if let Some(pending) = state.pending.get_mut(&number) {
                    (pending.due, pending.is_cancelled) = (Some(Instant::now()), true);
                }
            }
            Role::Client(_) => {
                let pending = state.pending.remove(&number);
                drop(state);
                if let Some(pending) = pending {
                    (pending.answer)(Err(LockError::Cancelled));
                }
            }
            Role::New | Role::Closed => {}
        }
    }

    /// Makes this process the server, or a client if a server already exists.
    fn begin(&self, state: &mut ClientState) -> Result<(), LockError> {
        let wrong = |error: std::io::Error| self.unavailable(error.to_string());
        let directory = LockDirectory::of(&self.file).map_err(wrong)?;
        match directory.try_lock().map_err(wrong)? {
            Some(lock) => self.become_server(state, directory, lock),
            None => {
                state.role = Role::Client(None);
                self.handle.spawn_boxed(run(
                    self.itself.clone(),
                    directory,
                    self.closing.subscribe(),
                ));
            }
        }
        Ok(())
    }

    /// Makes this process the server and restores the locks that it holds. The caller must then
    /// call [`LockServer::member_joined`] without holding the mutex, because that may deliver
    /// responses.
    fn become_server(&self, state: &mut ClientState, directory: LockDirectory, lock: LockFile) {
        let _runtime = self.handle.enter();
        let listener: Weak<dyn LockListener> = self.itself.clone();
        let server = LockServer::start(directory, lock, self.detects, &self.process, listener);
        for held in state.held.values_mut() {
            // This cannot conflict: the table is empty, and locks that were held together are
            // compatible.
            if let Some(grant) = server.local.try_acquire(&held.restore_request()) {
                held.server_id = grant.lock_id;
            }
        }
        let listener = ServerListener { server: Arc::downgrade(&server), own: self.itself.clone() };
        server.local.listen(Arc::new(listener));
        state.role = Role::LockServer(server);
    }

    /// Takes over the lock table after the previous server has exited.
    fn take_over(&self, directory: LockDirectory, lock: LockFile) {
        let mut state = self.lock();
        if matches!(state.role, Role::Closed) {
            return;
        }
        let is_known = directory.read_record().clients.contains(&self.process);
        let lost = if is_known { BTreeMap::new() } else { std::mem::take(&mut state.held) };
        self.become_server(&mut state, directory, lock);
        let pending = std::mem::take(&mut state.pending);
        let Role::LockServer(server) = &state.role else { return };
        let server = Arc::clone(server);
        drop(state);
        self.report_lost(lost);
        server.request_restore();
        server.member_joined(&self.process);
        for (number, pending) in pending {
            self.submit_here(&server, number, pending.operation, pending.answer);
        }
    }

    fn answered(&self, number: u64, mut answer: Answer) {
        let mut state = self.lock();
        let Some(pending) = state.pending.remove(&number) else { return };
        let is_late = state.overdue.remove(&number);
        match (&pending.operation, &answer, &state.role) {
            (_, Ok(Output::Granted(grants)), Role::Client(Some(connection))) if is_late => {
                let lock_ids = grants.iter().map(|grant| grant.lock_id.clone()).collect();
                let _ = connection.out.send(vec![ClientMessage::GiveBack { lock_ids }]);
            }
            // The caller knows only the old id.
            (Operation::Downgrade { lock_id, .. }, Ok(Output::Changed(Some(new))), _)
                if is_late =>
            {
                if let Some(held) = state.held.get_mut(lock_id) {
                    (held.server_id, held.request.mode) = (new.lock_id.clone(), new.mode);
                }
            }
            _ => state.record(&pending.operation, &mut answer, true),
        }
        state.send_unsent();
        if let Err(LockError::Deadlock(deadlock)) = &answer {
            state.deadlocks.truncate(DEADLOCKS_MAX - 1);
            state.deadlocks.push_front((**deadlock).clone());
        }
        drop(state);
        if let Err(LockError::Deadlock(deadlock)) = &answer {
            self.listeners().iter().for_each(|listener| listener.deadlock(deadlock));
        }
        (pending.answer)(answer);
    }

    fn fail_overdue(&self) {
        let now = Instant::now();
        let mut state = self.lock();
        let ClientState { role, pending, unsent, overdue, .. } = &mut *state;
        let Role::Client(connection) = &*role else { return };
        let server = connection.as_ref().map_or_else(
            || "no lock server is responding".to_owned(),
            |connection| {
                format!(
                    "the lock server (process {0}) is not responding; if it is stopped, resume \
                     it (kill -CONT {0}) or terminate it",
                    connection.process
                )
            },
        );
        let mut answers: Vec<Responder> = Vec::new();
        pending.retain(|&number, it| {
            if it.due.take_if(|due| *due + OVERDUE_MAX <= now).is_none() {
                return true;
            }
            answers.push(std::mem::replace(&mut it.answer, Box::new(drop::<Answer>)));
            it.is_cancelled =
                !matches!(it.operation, Operation::Release { .. } | Operation::ReleaseAll { .. });
            if let Some(connection) = connection.as_ref().filter(|_| !unsent.contains(&number)) {
                let _ = connection.out.send(vec![ClientMessage::Cancel { number }]);
                overdue.insert(number);
            }
            !it.is_cancelled || overdue.contains(&number)
        });
        drop(state);
        for answer in answers {
            answer(Err(self.unavailable(server.clone())));
        }
    }

    pub(super) fn deadlocks(&self) -> Vec<Deadlock> {
        let state = self.lock();
        match &state.role {
            Role::LockServer(server) => server.local.deadlocks(),
            _ => state.deadlocks.iter().cloned().collect(),
        }
    }

    pub(super) fn close(&self) {
        let mut state = self.lock();
        let role = std::mem::replace(&mut state.role, Role::Closed);
        let pending = std::mem::take(&mut state.pending);
        drop(state);
        self.closing.send_replace(true);
        if let Role::LockServer(server) = role {
            server.close();
        }
        for pending in pending.into_values() {
            (pending.answer)(Err(LockError::Closed));
        }
    }
}

fn due(operation: &Operation) -> Option<Instant> {
    let wait = match operation {
        Operation::Acquire(requests) => {
            requests.iter().try_fold(Duration::ZERO, |longest, request| {
                request.timeout.map(|timeout| longest.max(timeout))
            })?
        }
        _ => Duration::ZERO,
    };
    Instant::now().checked_add(wait)
}

impl HeldLock {
    /// The request that restores this lock on a new server.
    fn restore_request(&self) -> LockRequest {
        let lease = self.until.map(|until| {
            until.saturating_duration_since(Instant::now()).max(Duration::from_millis(1))
        });
        LockRequest { lease, ..self.request.clone() }
    }
}

impl ClientState {
    /// Sends nothing while a response is overdue: a late grant must be given back first, or it
    /// could form a deadlock with its requester's next request.
    fn send_unsent(&mut self) {
        let Role::Client(Some(connection)) = &self.role else { return };
        let mut messages = Vec::new();
        while self.overdue.is_empty()
            && self.pauses == 0
            && let Some(number) = self.unsent.pop_first()
        {
            let Some(pending) = self.pending.get(&number) else { continue };
            let operation = self.with_server_ids(pending.operation.clone());
            messages.push(ClientMessage::Operation { number, operation });
        }
        if !messages.is_empty() {
            // If they are lost, the operations are resent on the next connection.
            let _ = connection.out.send(messages);
        }
    }

    /// Translates the operation's lock id to the one that the server uses.
    fn with_server_ids(&self, mut operation: Operation) -> Operation {
        if let Operation::Release { lock_id, .. }
        | Operation::Renew { lock_id, .. }
        | Operation::Downgrade { lock_id, .. } = &mut operation
            && let Some(held) = self.held.get(lock_id)
        {
            *lock_id = held.server_id.clone();
        }
        operation
    }

    /// Records changes to held locks, including new locks if `is_client` is set. Translates the
    /// server's lock ids back to local ones.
    fn record(&mut self, operation: &Operation, answer: &mut Answer, is_client: bool) {
        match (operation, answer) {
            (Operation::Acquire(requests), Ok(Output::Granted(grants))) if is_client => {
                for (request, grant) in requests.iter().zip(grants) {
                    let (resource, mode) = (grant.resource.clone(), grant.mode);
                    let request = LockRequest { resource, mode, timeout: None, ..request.clone() };
                    let until = request.lease.and_then(|lease| Instant::now().checked_add(lease));
                    let held = HeldLock { server_id: grant.lock_id.clone(), request, until };
                    self.held.insert(grant.lock_id.clone(), held);
                }
            }
            (Operation::Release { lock_id, requester }, Ok(_)) => {
                let is_holder = |held: &HeldLock| held.request.requester == *requester;
                if self.held.get(lock_id).is_some_and(is_holder) {
                    self.held.remove(lock_id);
                }
            }
            (Operation::ReleaseAll { requester }, Ok(_)) => {
                self.held.retain(|_, held| held.request.requester != *requester);
            }
            (Operation::Renew { lock_id, lease }, Ok(Output::Boolean(true))) => {
                if let Some(held) = self.held.get_mut(lock_id) {
                    held.until = Instant::now().checked_add(*lease);
                }
            }
            (Operation::Downgrade { lock_id, mode, .. }, Ok(Output::Changed(Some(grant)))) => {
                if let Some(held) = self.held.remove(lock_id) {
                    let request = LockRequest { mode: *mode, ..held.request };
                    let held =
                        HeldLock { server_id: grant.lock_id.clone(), request, until: held.until };
                    self.held.insert(grant.lock_id.clone(), held);
                }
            }
            (Operation::Status { .. }, Ok(Output::Infos(infos))) => {
                for id in infos.iter_mut().filter_map(|info| info.lock_id.as_mut()) {
                    if let Some(own_id) = self.local_id(id) {
                        *id = own_id;
                    }
                }
            }
            _ => {}
        }
    }

    /// The id under which a lock was originally granted, or `None` if the server uses the same id.
    fn local_id(&self, server_id: &LockId) -> Option<LockId> {
        let mut held = self.held.iter();
        let found = held.find(|(id, held)| held.server_id == *server_id && *id != server_id);
        found.map(|(id, _)| id.clone())
    }
}

/// Receives events for this process's locks, from its own table or from the server.
impl LockListener for SharedClient {
    fn lost(&self, server_id: &LockId, requester: &RequesterId, reason: &str) {
        let mut state = self.lock();
        let lock_id = state.local_id(server_id).unwrap_or_else(|| server_id.clone());
        state.held.remove(&lock_id);
        drop(state);
        self.listeners().iter().for_each(|listener| listener.lost(&lock_id, requester, reason));
    }

    fn deadlock(&self, deadlock: &Deadlock) {
        self.listeners().iter().for_each(|listener| listener.deadlock(deadlock));
    }

    fn left(&self, left: &OrphanedLocks) {
        self.listeners().iter().for_each(|listener| listener.left(left));
    }

    fn table_lost(&self) -> bool {
        // All engines share the journal, so asking one is enough.
        self.listeners().iter().any(|listener| listener.table_lost())
    }
}

/// Runs the client loop: connects to the server and, when that exits, either connects to its
/// successor or becomes the server.
async fn run(
    shared: Weak<SharedClient>,
    directory: LockDirectory,
    mut closing: watch::Receiver<bool>,
) {
    let mut delays = BACKOFF;
    loop {
        // An error is ignored because the lock file may be accessible on the next attempt. The
        // socket shows whether there is a server.
        if let Ok(Some(lock)) = directory.try_lock() {
            if let Some(shared) = shared.upgrade() {
                shared.take_over(directory, lock);
            }
            return;
        }
        if let Ok(stream) = directory.connect().await {
            let was_accepted = tokio::select! {
                was_accepted = run_connection(&shared, &directory, stream) => was_accepted,
                () = is_set(&mut closing) => return,
            };
            if was_accepted {
                delays.reset();
            }
        }
        let Some(owner) = shared.upgrade() else { return };
        owner.fail_overdue();
        drop(owner);
        tokio::select! {
            () = sleep(delays.advance()) => {}
            () = is_set(&mut closing) => return,
        }
    }
}

/// Serves one connection until it closes. Returns whether the server accepted this process.
async fn run_connection(
    shared: &Weak<SharedClient>,
    directory: &LockDirectory,
    mut stream: LocalStream,
) -> bool {
    let _copy = lock_file::close_in_children(&stream);
    let (read, write) = stream.split();
    let (mut from, mut text) = (BufReader::new(read), Vec::new());
    let (out, mut messages) = mpsc::unbounded_channel();
    let Some(held) = shared.upgrade().map(|shared| shared.send_hello(&out)) else { return false };
    let mut was_accepted = false;
    let reading = async {
        let welcome = timeout(WELCOME_TIMEOUT, messages::read_message(&mut from, &mut text)).await;
        let (process, grants) = match welcome {
            Ok(Ok(ServerMessage::Welcome { process, held })) => (process, held),
            Ok(Ok(ServerMessage::Refused { reason })) => {
                tracing::warn!(reason, "the journal's lock server rejected this process");
                return;
            }
            _ => return,
        };
        let Some(owner) = shared.upgrade() else { return };
        owner.connected(ServerConnection { out, process }, held, grants);
        was_accepted = true;
        drop(owner);
        while let Ok(message) = messages::read_message(&mut from, &mut text).await {
            let Some(shared) = shared.upgrade() else { return };
            match message {
                ServerMessage::Answer { number, answer } => shared.answered(number, answer),
                ServerMessage::Lost { lock_id, requester, reason } => {
                    shared.lost(&lock_id, &requester, &reason);
                }
                ServerMessage::Welcome { .. } | ServerMessage::Refused { .. } => return,
            }
        }
    };
    let checking = async {
        let mut ticks = interval(CHECK_INTERVAL);
        loop {
            ticks.tick().await;
            let Some(shared) = shared.upgrade() else { return };
            shared.fail_overdue();
            // A forked child of a dead server may keep the socket open, but it does not hold the
            // file lock.
            if matches!(directory.try_lock(), Ok(Some(_))) {
                return;
            }
        }
    };
    tokio::select! {
        () = reading => {}
        () = messages::write_messages(write, &mut messages) => {}
        () = checking => {}
    }
    if let Some(shared) = shared.upgrade() {
        shared.disconnected();
    }
    was_accepted
}

impl SharedClient {
    /// Sends the hello message. Returns the ids of the locks that it lists, in order.
    fn send_hello(&self, out: &mpsc::UnboundedSender<Vec<ClientMessage>>) -> Vec<LockId> {
        let state = self.lock();
        let (ids, held) =
            state.held.iter().map(|(id, held)| (id.clone(), held.restore_request())).unzip();
        let _ = out.send(vec![ClientMessage::Hello {
            version: VERSION,
            process: self.process.clone(),
            held,
        }]);
        ids
    }

    /// Called when the server accepts this process. `grants` contains the new grant for each lock
    /// in `ids`, or `None` if another process may have held it.
    fn connected(
        &self,
        connection: ServerConnection,
        ids: Vec<LockId>,
        grants: Vec<Option<Grant>>,
    ) {
        let mut state = self.lock();
        if !matches!(state.role, Role::Client(_)) {
            return;
        }
        let mut lost = Vec::new();
        for (id, grant) in ids.into_iter().zip(grants) {
            match (grant, state.held.get_mut(&id)) {
                (Some(grant), Some(held)) => held.server_id = grant.lock_id,
                (None, Some(_)) => lost.extend(state.held.remove(&id).map(|held| (id, held))),
                (_, None) => {}
            }
        }
        state.role = Role::Client(Some(connection));
        state.overdue.clear();
        state.unsent = state.pending.keys().copied().collect();
        state.send_unsent();
        drop(state);
        self.report_lost(lost);
    }

    fn report_lost(&self, lost: impl IntoIterator<Item = (LockId, HeldLock)>) {
        for (id, held) in lost {
            let reason =
                "this process was unresponsive while another process took over as lock server";
            self.listeners()
                .iter()
                .for_each(|listener| listener.lost(&id, &held.request.requester, reason));
        }
    }

    /// Gives up the locks whose release was sent. The server may have passed them on, so the next
    /// one must not restore them. It must not receive the cancelled requests either.
    fn disconnected(&self) {
        let mut state = self.lock();
        let Role::Client(connection) = &mut state.role else { return };
        if connection.take().is_none() {
            return;
        }
        let mut answers = Vec::new();
        for (number, pending) in std::mem::take(&mut state.pending) {
            let (operation, count) = (&pending.operation, state.held.len());
            if matches!(operation, Operation::Release { .. } | Operation::ReleaseAll { .. }) {
                state.record(operation, &mut Ok(Output::Boolean(true)), true);
            }
            // A release of all locks is repeated, because it includes the orphaned ones.
            if matches!(operation, Operation::Release { .. }) && state.held.len() < count {
                answers.push((pending.answer, Ok(Output::Boolean(true))));
            } else if pending.is_cancelled {
                answers.push((pending.answer, Err(LockError::Cancelled)));
            } else {
                state.pending.insert(number, pending);
            }
        }
        drop(state);
        for (respond, answer) in answers {
            respond(answer);
        }
    }
}
