//! Opens sessions, keeps them alive, and detects when they end.
//!
//! A session is opened on first use, and reopened when a request needs one after the last has
//! expired. It ends when the server or the driver says so, when the local clock passes
//! `valid_until`, or when the manager is closed. While the driver is disconnected or heartbeats go
//! unacknowledged, the session is suspended: no grant that needs a server response is made, and
//! holders are notified but keep their locks until `valid_until`.
//!
//! The driver and the heartbeats run on a dedicated thread, so that other work in this process
//! cannot cause the session to expire. Notifications and the audit run on the shared runtime.
//!
//! Invariants: at most one of its sessions is in use. The listener is notified of a session's end
//! exactly once, after the session has stopped granting locks. A single task suspends and resumes
//! it.

use std::io::ErrorKind::{BrokenPipe, ConnectionReset};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::{OnceCell, watch};
use tokio::time::{sleep, sleep_until, timeout, timeout_at};
use zookeeper_client::{Client, Error, MultiWriteError, SessionState};

use crate::base::tasks::SpawnBoxed;
use crate::locks::heartbeat::{Heartbeats, describe_pause};
use crate::locks::pace::Pace;
use crate::model::lock::LockError;
use crate::protocol::retry::{Backoff, Delays};

use super::containers;
use super::no_delay;
use super::options::{self, Server};
use super::presence;
use super::session::{ErrorKind, Session, describe};
use super::shared::SharedManager;
use super::tunnel::{self, Tunnel};

/// The cap limits how long a request waits for the next attempt after an outage.
const BACKOFF: Delays = Backoff::doubling(Duration::from_millis(50), Duration::from_millis(250));
/// How long a server has to respond before the driver tries another one, or retries the same one (a
/// server that has just started may forget new clients). Shorter sessions use a lower limit.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
const DEFAULT_PORT: u16 = 2181;
const NO_RESPONSE: &str = "the server did not respond in time";
const TURNED_AWAY: &str = "the server closes each new connection before it reads a \
    request, as it does when this machine has reached its maxClientCnxns (60 by default), and as a \
    proxy without a server does; raise that setting, or run fewer processes on this machine";
/// How long a server has to close a connection on which nothing is sent.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);
const AUDIT_INTERVAL: Duration = Duration::from_secs(1);
/// After an audit, the next one is delayed by this multiple of its duration.
const PAUSE_FACTOR: u32 = 20;

static SESSION_NUMBERS: AtomicU64 = AtomicU64::new(0);

#[derive(Clone)]
enum ConnectionState {
    Idle,
    Connecting {
        last_error: String,
    },
    /// No server is usable until the configuration is fixed. The next request retries.
    Refused(String),
    Live(Arc<Session>),
    Closed,
}

/// Opens and monitors one session after another.
pub(super) struct SessionManager {
    pub(super) server: Arc<Server>,
    handle: Handle,
    state: watch::Sender<ConnectionState>,
    waiters: AtomicUsize,
    listener: Weak<SharedManager>,
    /// Started with the first session.
    heartbeats: OnceLock<Arc<Heartbeats>>,
    /// The endpoint that the driver connects to if the servers use TLS.
    tunnel: OnceCell<Tunnel>,
}

/// Counts a caller as waiting for a session until it is dropped, which includes cancellation.
struct Waiter<'a>(&'a AtomicUsize);

impl<'a> Waiter<'a> {
    fn count_in(waiters: &'a AtomicUsize) -> Self {
        waiters.fetch_add(1, Ordering::AcqRel);
        Self(waiters)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl SessionManager {
    pub(super) fn new(server: Arc<Server>, handle: Handle, listener: Weak<SharedManager>) -> Self {
        let state = watch::Sender::new(ConnectionState::Idle);
        Self {
            server,
            handle,
            state,
            waiters: 0.into(),
            listener,
            heartbeats: OnceLock::new(),
            tunnel: OnceCell::new(),
        }
    }

    /// The thread that keeps sessions alive. It runs as long as it is referenced.
    pub(super) fn heartbeats(&self) -> Arc<Heartbeats> {
        let start = || Arc::new(Heartbeats::start(&self.handle));
        Arc::clone(self.heartbeats.get_or_init(start))
    }

    pub(super) fn live(&self) -> Option<Arc<Session>> {
        match &*self.state.borrow() {
            ConnectionState::Live(session) => Some(session.clone()),
            _ => None,
        }
    }

    /// Returns the current session, or opens one and waits for it until `until`.
    pub(super) async fn session(
        self: &Arc<Self>,
        until: Instant,
    ) -> Result<Arc<Session>, LockError> {
        if let Some(session) = self.live() {
            return Ok(session);
        }
        let _waiter = Waiter::count_in(&self.waiters);
        let mut states = self.state.subscribe();
        self.connect_if(|state| {
            matches!(state, ConnectionState::Idle | ConnectionState::Refused(_))
        });
        loop {
            let state = states.borrow_and_update().clone();
            let last_error = match state {
                ConnectionState::Live(session) => return Ok(session),
                ConnectionState::Closed => return Err(LockError::Closed),
                ConnectionState::Refused(reason) => return Err(self.server.unavailable(&reason)),
                ConnectionState::Idle => String::new(),
                ConnectionState::Connecting { last_error } => last_error,
            };
            self.connect_if(|state| matches!(state, ConnectionState::Idle));
            if timeout_at(until.into(), states.changed()).await.is_err() {
                let reason = if last_error.is_empty() { NO_RESPONSE } else { &last_error };
                let failure = self.tunnel.get().and_then(Tunnel::last_failure);
                return Err(self.server.unavailable(failure.as_deref().unwrap_or(reason)));
            }
        }
    }

    /// Starts opening a session if the state satisfies `condition`.
    fn connect_if(self: &Arc<Self>, condition: impl FnOnce(&ConnectionState) -> bool) {
        if self.replace_if(condition, ConnectionState::Connecting { last_error: String::new() }) {
            let manager = self.clone();
            // The driver spawns its task on the runtime that opens the connection.
            self.heartbeats().handle.spawn_boxed(async move { manager.connect().await });
        }
    }

    async fn connect(self: Arc<Self>) {
        let mut delays = BACKOFF;
        loop {
            match self.open().await {
                Ok(session) => return self.start_session(session),
                Err(refused @ ConnectionState::Refused(_)) => {
                    self.set_state(refused);
                    return;
                }
                Err(state) => self.set_state(state),
            };
            let is_closed = matches!(*self.state.borrow(), ConnectionState::Closed);
            if is_closed || self.waiters.load(Ordering::Acquire) == 0 {
                self.set_state(ConnectionState::Idle);
                return;
            }
            sleep(delays.advance()).await;
        }
    }

    /// Opens a session. On failure, returns the resulting connection state.
    async fn open(&self) -> Result<Session, ConnectionState> {
        let connect_timeout = CONNECT_TIMEOUT.min(self.server.options.session_timeout * 2 / 5);
        let Some(servers) = &self.server.secure else {
            let last_error = match self.open_session(None, connect_timeout).await {
                Ok(session) => return Ok(session),
                Err(Error::NoHosts) if self.is_turned_away().await => TURNED_AWAY.to_owned(),
                Err(error) => describe(&error),
            };
            return Err(ConnectionState::Connecting { last_error });
        };
        // The tunnel must report its error before the driver times out.
        let start = || Tunnel::start(servers.clone(), connect_timeout * 3 / 4);
        let tunnel = self.tunnel.get_or_try_init(start).await.map_err(|error| {
            ConnectionState::Connecting {
                last_error: format!("cannot listen on loopback: {error}"),
            }
        })?;
        tunnel.clear_failure();
        tokio::select! {
            opened = self.open_session(Some(tunnel), connect_timeout) => opened.map_err(|error| {
                let last_error = tunnel.last_failure().unwrap_or_else(|| match error {
                    // The tunnel reports an unreachable server, so this one was only slow.
                    Error::NoHosts => NO_RESPONSE.to_owned(),
                    other => describe(&other),
                });
                ConnectionState::Connecting { last_error }
            }),
            reason = tunnel.refused() => Err(ConnectionState::Refused(reason)),
        }
    }

    /// Opens a session and waits for a first response, because a server may accept connections but
    /// never respond. The driver's timeout bounds that wait.
    async fn open_session(
        &self,
        tunnel: Option<&Tunnel>,
        connect_timeout: Duration,
    ) -> Result<Session, Error> {
        let options = &self.server.options;
        let mut connector = Client::connector()
            .with_session_timeout(options.session_timeout)
            .with_connection_timeout(connect_timeout)
            .with_fail_eagerly();
        let mut hosts = options::repeated(&self.server.hosts);
        if let Some(tunnel) = tunnel {
            connector = connector.with_auth(tunnel::SCHEME, tunnel.secret());
            hosts = options::repeated(&tunnel.address.to_string());
        }
        if let Some(credentials) = &options.credentials {
            let digest = format!("{}:{}", credentials.user, credentials.password);
            connector = connector.with_auth("digest", digest.as_bytes());
        }
        // Each server is tried once, for at most `connect_timeout`.
        let servers = u32::try_from(self.server.hosts.split(',').count()).unwrap_or(u32::MAX);
        let connecting = connector.connect(&hosts);
        let client = timeout(connect_timeout.saturating_mul(servers), connecting).await;
        let client = client.map_err(|_| Error::NoHosts)??;
        self.set_no_delay();
        let sent = Instant::now();
        ping(&client).await?;
        // Probe for the newest request type that we need, which was added in ZooKeeper 3.6.
        if let Err(error @ Error::Unimplemented) = client.list_ephemerals(&self.server.root).await {
            return Err(error);
        }
        let number = SESSION_NUMBERS.fetch_add(1, Ordering::Relaxed);
        Ok(Session::new(client, number, sent))
    }

    /// Whether a server accepts a connection only to close it, which the driver does not report.
    async fn is_turned_away(&self) -> bool {
        let closes = async |host: &str| {
            let has_port = host.rsplit_once(':').is_some_and(|it| it.1.parse::<u16>().is_ok());
            let address = if has_port { host.to_owned() } else { format!("{host}:{DEFAULT_PORT}") };
            match TcpStream::connect(address).await {
                Ok(stream) => matches!(stream.peek(&mut [0]).await, Ok(0) | Err(_)),
                Err(error) => matches!(error.kind(), ConnectionReset | BrokenPipe),
            }
        };
        let mut probes = Vec::new();
        for host in self.server.hosts.split(',') {
            probes.push(timeout(PROBE_TIMEOUT, closes(host)));
        }
        join_all(probes).await.contains(&Ok(true))
    }

    /// Called for each new connection of the driver.
    fn set_no_delay(&self) {
        let port_of = |host: &str| {
            let port = host.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
            port.unwrap_or(DEFAULT_PORT)
        };
        let ports: Vec<u16> = match self.tunnel.get() {
            Some(tunnel) => vec![tunnel.address.port()],
            None => self.server.hosts.split(',').map(port_of).collect(),
        };
        no_delay::set_for(&ports);
    }

    fn start_session(self: Arc<Self>, session: Session) {
        let session = Arc::new(session);
        if self.set_state(ConnectionState::Live(session.clone())) {
            let (manager, watched) = (Arc::downgrade(&self), session.clone());
            self.handle.spawn_boxed(async move { watch_session(&manager, &watched).await });
            let (kept_alive, server) = (session.clone(), Arc::clone(&self.server));
            self.heartbeats()
                .handle
                .spawn_boxed(async move { send_heartbeats(&kept_alive, &server).await });
            let swept = session.clone();
            self.handle
                .spawn_boxed(async move { swept.until_ended(containers::sweep(&swept)).await });
            let listener = self.listener.clone();
            self.handle.spawn_boxed(async move { audit(&listener, &session).await });
        }
    }

    /// Changes the state, unless the manager is closed.
    fn set_state(&self, next: ConnectionState) -> bool {
        self.replace_if(|state| !matches!(state, ConnectionState::Closed), next)
    }

    /// Changes the state if it satisfies `condition`. Returns whether it did.
    fn replace_if(
        &self,
        condition: impl FnOnce(&ConnectionState) -> bool,
        next: ConnectionState,
    ) -> bool {
        self.state.send_if_modified(|state| {
            let holds = condition(state);
            if holds {
                *state = next;
            }
            holds
        })
    }

    pub(super) fn end_session(&self, session: &Session, reason: &str) {
        if !session.end() {
            return;
        }
        tracing::warn!(server = self.server.hosts, reason, "the ZooKeeper session ended");
        self.replace_if(
            |state| matches!(state, ConnectionState::Live(live) if live.number == session.number),
            ConnectionState::Idle,
        );
        if let Some(listener) = self.listener.upgrade() {
            listener.session_ended(session, reason);
        }
    }

    /// Closes the manager. Returns the session that was in use, so that the caller can wait for the
    /// server to close it.
    pub(super) fn close(&self) -> Option<Arc<Session>> {
        match self.state.send_replace(ConnectionState::Closed) {
            ConnectionState::Live(session) => {
                session.end();
                Some(session)
            }
            _ => None,
        }
    }
}

/// Monitors a session until it ends, according to either the driver or the local clock.
async fn watch_session(manager: &Weak<SessionManager>, session: &Session) {
    let mut states = session.client.state_watcher();
    let reason = loop {
        let is_suspended = session.is_suspended();
        let wake_at = if is_suspended { session.valid_until() } else { session.suspend_at() };
        tokio::select! {
            biased;
            () = session.ended() => return,
            state = states.changed() => match state {
                SessionState::Expired => break "the session expired".to_owned(),
                state if state.is_terminated() => break format!("the session ended: {state:?}"),
                SessionState::Disconnected => suspend(manager, session, "the connection was lost"),
                // An acknowledged heartbeat resumes the session.
                _ => {
                    if let Some(manager) = manager.upgrade() {
                        manager.set_no_delay();
                    }
                }
            },
            () = session.woken(), if is_suspended => {
                let is_connected = states.peek_state() == SessionState::SyncConnected;
                if is_connected && Instant::now() < session.suspend_at() {
                    tracing::info!("the ZooKeeper session has resumed");
                    set_suspended(manager, session, false);
                }
            }
            () = sleep_until(wake_at.into()) => {
                // The deadlines may have been extended since the timer was set.
                let now = Instant::now();
                if now >= session.valid_until() {
                    let pause = describe_pause("ZooKeeper", Some(wake_at), now);
                    let silence = || "no heartbeat was acknowledged in time".to_owned();
                    break pause.unwrap_or_else(silence);
                }
                if !is_suspended && now >= session.suspend_at() {
                    suspend(manager, session, "heartbeats are not being acknowledged");
                }
            }
        }
    };
    if let Some(manager) = manager.upgrade() {
        manager.end_session(session, &reason);
    }
}

fn suspend(manager: &Weak<SessionManager>, session: &Session, why: &str) {
    tracing::warn!(why, "the ZooKeeper session is suspended");
    set_suspended(manager, session, true);
}

fn set_suspended(manager: &Weak<SessionManager>, session: &Session, is_suspended: bool) {
    session.suspend(is_suspended);
    if let Some(listener) = manager.upgrade().and_then(|manager| manager.listener.upgrade()) {
        listener.suspension_changed();
    }
}

/// Waits for a write that changes nothing. The ensemble also agrees on one that it rejects.
async fn ping(client: &Client) -> Result<(), Error> {
    let mut writer = client.new_multi_writer();
    writer.add_check_version("/", -1)?;
    match writer.commit().await {
        Ok(_) | Err(MultiWriteError::OperationFailed { source: Error::NoAuth, .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Sends requests often enough to keep the session valid.
async fn send_heartbeats(session: &Session, server: &Server) {
    let interval = heartbeat_interval(session);
    let heartbeats = async {
        loop {
            sleep(interval).await;
            let sent = Instant::now();
            if session.may_have_nodes() && presence::renew(session, server).await.is_ok() {
                session.record_contact(sent);
                continue;
            }
            let sent = Instant::now();
            if !session.is_suspended() && sent < session.last_contact() + interval / 2 {
                continue;
            }
            match ping(&session.client).await {
                Ok(()) => session.record_contact(sent),
                Err(error) if ErrorKind::of(&error) == ErrorKind::SessionEnded => return,
                Err(_) => {}
            }
        }
    };
    session.until_ended(heartbeats).await;
}

fn heartbeat_interval(session: &Session) -> Duration {
    let interval = session.client.session_timeout() / 12;
    interval.clamp(Duration::from_millis(10), Duration::from_secs(2))
}

/// Runs the listener's audit periodically, and when it asks for one.
async fn audit(listener: &Weak<SharedManager>, session: &Arc<Session>) {
    let Some(is_due) = listener.upgrade().map(|it| Arc::clone(&it.orphans.audit_due)) else {
        return;
    };
    let interval = heartbeat_interval(session).max(AUDIT_INTERVAL);
    let (mut pace, mut pause) = (Pace::new(PAUSE_FACTOR), Duration::ZERO);
    let audits = async {
        loop {
            // The duration grows with the number of held locks, so limit audits to a small fraction
            // of the time.
            sleep(pause).await;
            let _ = timeout(interval.saturating_sub(pause), is_due.notified()).await;
            let Some(listener) = listener.upgrade() else { return };
            let began = Instant::now();
            listener.audit(session).await;
            pause = pace.pause_after(began.elapsed());
        }
    };
    session.until_ended(audits).await;
}
