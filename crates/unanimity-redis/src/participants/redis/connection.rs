//! The connection to the server, which is opened lazily and shared by all requests.
//!
//! Redis executes one command at a time, so a pool would gain nothing. A connection that breaks or
//! times out is discarded, and the next request opens a new one. Each new connection starts with a
//! handshake, because after a failover it may reach a different server, possibly with different
//! settings (see `settings`). An idle connection is pinged before use, so that a dead connection
//! does not leave a command in doubt.
//!
//! Invariants: [`CallError::Refused`] means that nothing was executed; a command that may have been
//! executed yields [`CallError::Lost`]; no message contains the password.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Cmd, RedisError, Value};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use super::address::Address;
use super::script::{ScriptCall, ScriptResponse};
use super::sentinel::ServerAddress;
use super::settings::{self, Durability, Settings};
use super::sync::Syncer;
use super::{handshake, rights};
use crate::base::sync::lock;
use crate::model::time::Timestamp;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection that has responded within this time is assumed to be alive.
const FRESH: Duration = Duration::from_secs(1);
/// How often to ask the Sentinels whether the server is still the primary.
const PRIMARY_CHECK: Duration = Duration::from_secs(1);
/// The maximum number of requests in flight. Further requests wait.
const REQUESTS_MAX: usize = 1_000;
/// The errors with which a server rejects a command, or a script's first write, before it has any
/// effect.
const REJECTION_CODES: [&str; 10] = [
    "OOM",
    "READONLY",
    "LOADING",
    "MASTERDOWN",
    "MISCONF",
    "NOREPLICAS",
    "BUSY",
    "NOAUTH",
    "WRONGPASS",
    "NOSCRIPT",
];
/// The rejections which suggest that another server may now be the primary.
const MOVED: [&str; 3] = ["READONLY", "LOADING", "MASTERDOWN"];

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CallError {
    /// The server was unreachable, and nothing was sent.
    Unreachable(String),
    /// Nothing was executed, and a retry may succeed.
    Refused(String),
    /// The server reported an error, possibly after partial execution.
    Failed(String),
    /// The user lacks permission for a command or key. This may have happened after partial
    /// execution.
    Denied(String),
    /// The command may or may not have been executed.
    Lost(String),
}

impl CallError {
    pub(super) fn message(self) -> String {
        match self {
            Self::Unreachable(message)
            | Self::Refused(message)
            | Self::Failed(message)
            | Self::Denied(message)
            | Self::Lost(message) => message,
        }
    }
}

/// A connection that has completed its handshake.
#[derive(Clone)]
pub(super) struct OpenConnection {
    pub(super) connection: MultiplexedConnection,
    settings: Arc<Settings>,
    hashes: Arc<Vec<String>>,
    number: u64,
    /// The server's address, if it came from Sentinels.
    server: Option<ServerAddress>,
}

#[derive(Default)]
struct State {
    live: Option<OpenConnection>,
    last_response: Option<Instant>,
    /// When the Sentinels were last queried.
    primary_checked: Option<Instant>,
    /// When and why the last connection attempt failed.
    failed: Option<(Instant, String)>,
}

/// The connection to one server.
pub(super) struct SharedConnection {
    address: Address,
    /// The host, port and database, for messages.
    pub(super) label: String,
    state: Mutex<State>,
    settings: std::sync::Mutex<Option<Arc<Settings>>>,
    /// The identity of the data, which changes when the server is emptied.
    pub(super) created_at: std::sync::Mutex<Option<Timestamp>>,
    pub(super) syncer: Syncer,
    pub(super) waits_for_disk: bool,
    is_closed: AtomicBool,
    /// The number of connections opened so far.
    opened: AtomicU64,
}

impl SharedConnection {
    /// Does not connect yet.
    pub(super) fn new(url: &str, waits_for_disk: bool) -> Result<Self, String> {
        let address = Address::parse(url)?;
        Ok(Self {
            label: address.label.clone(),
            address,
            state: Mutex::default(),
            settings: std::sync::Mutex::default(),
            created_at: std::sync::Mutex::default(),
            syncer: Syncer::default(),
            waits_for_disk,
            is_closed: AtomicBool::new(false),
            opened: AtomicU64::new(0),
        })
    }

    /// The sequence number of the latest connection, starting at 1.
    pub(super) fn latest(&self) -> u64 {
        self.opened.load(Ordering::Acquire)
    }

    /// The server's settings as of the last handshake, or `None` before the first.
    pub(super) fn settings(&self) -> Option<Arc<Settings>> {
        lock(&self.settings).clone()
    }

    pub(super) fn open(&self) {
        self.is_closed.store(false, Ordering::Release);
    }

    /// Stops accepting requests. [`SharedConnection::disconnect`] closes the open connections.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    /// Closes the connections once their current requests finish, unless the store has been
    /// reopened.
    pub(super) async fn disconnect(&self) {
        let mut state = self.state.lock().await;
        if self.is_closed.load(Ordering::Acquire) {
            state.live = None;
            drop(state);
            self.syncer.close().await;
        }
    }

    /// Runs a script with a deadline.
    pub(super) async fn run(
        &self,
        script_call: &ScriptCall,
        by: Instant,
    ) -> Result<ScriptResponse, CallError> {
        let hash = script_call.script as usize;
        let live = self.ready(by).await?;
        let command = script_call.command(live.hashes.get(hash).map(String::as_str));
        match self.send(&live, &command, by).await {
            Err(CallError::Refused(message)) if message.contains("NOSCRIPT") => {
                self.send(&live, &script_call.command(None), by).await.map(ScriptResponse::read)
            }
            answer => answer.map(ScriptResponse::read),
        }
    }

    /// Sends an idempotent command, and resends it if the response is lost.
    pub(super) async fn ask(&self, command: &Cmd, by: Instant) -> Result<Value, CallError> {
        let live = self.ready(by).await?;
        match self.send(&live, command, by).await {
            Err(CallError::Lost(_)) if Instant::now() < by => {
                let live = self.ready(by).await?;
                self.send(&live, command, by).await
            }
            answer => answer,
        }
    }

    /// Repeats the handshake if the store's objection to the server has changed.
    pub(super) async fn review_settings(&self, by: Instant) -> Result<(), CallError> {
        let live = self.ready(by).await?;
        let info = handshake::text(&self.send(&live, &redis::cmd("INFO"), by).await?);
        if settings::objection(&settings::fields(&info)) != live.settings.objection {
            self.discard(&live).await;
            self.ready(by).await?;
        }
        Ok(())
    }

    /// Returns a connection that has responded recently.
    async fn ready(&self, by: Instant) -> Result<OpenConnection, CallError> {
        match timeout_at(by, self.open_connection()).await {
            Ok(live) => live.map_err(CallError::Unreachable),
            Err(_) => {
                Err(CallError::Unreachable(format!("timed out connecting to {}", self.label)))
            }
        }
    }

    async fn open_connection(&self) -> Result<OpenConnection, String> {
        if self.is_closed.load(Ordering::Acquire) {
            return Err("it is closed".to_owned());
        }
        let began = Instant::now();
        let mut state = self.state.lock().await;
        if let Some(live) = state.live.clone() {
            let is_fresh = state.last_response.is_some_and(|at| at.elapsed() < FRESH);
            if !self.has_moved(&mut state, &live).await
                && (is_fresh || is_alive(&live.connection).await)
            {
                state.last_response = Some(Instant::now());
                return Ok(live);
            }
            state.live = None;
        }
        // If another request tried to connect while this one was waiting, reuse its error.
        if let Some((at, message)) = &state.failed
            && *at >= began
        {
            return Err(message.clone());
        }
        match self.handshake().await {
            Ok(live) => {
                state.failed = None;
                state.last_response = Some(Instant::now());
                state.live = Some(live.clone());
                Ok(live)
            }
            Err(message) => {
                state.failed = Some((Instant::now(), message.clone()));
                Err(message)
            }
        }
    }

    /// Whether another server has become the primary. The old primary may not know that yet.
    async fn has_moved(&self, state: &mut State, live: &OpenConnection) -> bool {
        if live.server.is_none()
            || state.primary_checked.is_some_and(|at| at.elapsed() < PRIMARY_CHECK)
        {
            return false;
        }
        state.primary_checked = Some(Instant::now());
        self.address.has_moved(live.server.as_ref()).await
    }

    async fn handshake(&self) -> Result<OpenConnection, String> {
        let greeted = async {
            let (mut connection, server) = self.connect().await?;
            rights::check(&mut connection, self.address.user()).await?;
            let settings = handshake::settings(&mut connection, self).await?;
            let hashes = handshake::load(&mut connection).await?;
            Ok((connection, server, settings, hashes))
        };
        let greeted = timeout(CONNECT_TIMEOUT, greeted).await.unwrap_or_else(|_| {
            Err(format!("the server did not respond within {} s", CONNECT_TIMEOUT.as_secs()))
        });
        let (connection, server, settings, hashes) =
            greeted.map_err(|what: String| format!("{}: {what}", self.label))?;
        let settings = Arc::new(settings);
        let mut known = lock(&self.settings);
        let is_changed = known.as_ref().is_none_or(|old| old.durability != settings.durability);
        *known = Some(Arc::clone(&settings));
        drop(known);
        if is_changed && !settings.durability.is_durable() {
            let (server, meaning) = (&self.label, settings.durability.explain());
            tracing::warn!(
                server,
                "the Redis server may lose acknowledged writes in a crash: {meaning}"
            );
        }
        let number = self.opened.fetch_add(1, Ordering::AcqRel) + 1;
        Ok(OpenConnection { connection, settings, hashes: Arc::new(hashes), number, server })
    }

    /// Opens a connection to the primary, without a handshake.
    pub(super) async fn connect(
        &self,
    ) -> Result<(MultiplexedConnection, Option<ServerAddress>), String> {
        let (client, server) = self.address.client().await?;
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(CONNECT_TIMEOUT))
            .set_response_timeout(None)
            .set_concurrency_limit(REQUESTS_MAX);
        match client.get_multiplexed_async_connection_with_config(&config).await {
            Ok(connection) => Ok((connection, server)),
            // Selecting the database is the only step here that needs a permission.
            Err(error) if rights::is_denial(&error) => {
                Err(rights::describe_missing(self.address.user(), &["+select".to_owned()]))
            }
            Err(error) => Err(describe(&error)),
        }
    }

    async fn send(
        &self,
        live: &OpenConnection,
        command: &Cmd,
        by: Instant,
    ) -> Result<Value, CallError> {
        let mut connection = live.connection.clone();
        let answer = match timeout_at(by, connection.send_packed_command(command)).await {
            Ok(answer) => answer.and_then(Value::extract_error),
            Err(_) => {
                self.discard(live).await;
                return Err(CallError::Lost(format!("{} did not respond in time", self.label)));
            }
        };
        match answer {
            Ok(value) => Ok(value),
            Err(error) => Err(self.classify(live, &error).await),
        }
    }

    async fn classify(&self, live: &OpenConnection, error: &RedisError) -> CallError {
        let message = format!("{}: {}", self.label, describe(error));
        let Some(code) = code_of(error) else {
            self.discard(live).await;
            return CallError::Lost(message);
        };
        if MOVED.contains(&code) {
            self.discard(live).await;
        }
        if rights::is_denial(error) {
            // The next connection's handshake determines which permissions are missing.
            self.discard(live).await;
            return CallError::Denied(message);
        }
        if REJECTION_CODES.contains(&code) {
            CallError::Refused(message)
        } else {
            CallError::Failed(message)
        }
    }

    /// Drops the connection, so that the next request opens a new one.
    async fn discard(&self, live: &OpenConnection) {
        let mut state = self.state.lock().await;
        if state.live.as_ref().is_some_and(|current| current.number == live.number) {
            state.live = None;
        }
    }

    /// Waits until all writes so far are on the server's disk, if the store is configured to wait.
    pub(super) async fn wait_until_durable(self: &Arc<Self>, by: Instant) -> Result<(), String> {
        if !self.settings().is_some_and(|settings| settings.durability == Durability::Waited) {
            return Ok(());
        }
        let synced = timeout_at(by, self.syncer.sync(self)).await;
        synced
            .unwrap_or_else(|_| Err("timed out waiting for the server to write to disk".to_owned()))
    }
}

/// Returns the server's error code. Before version 7, the server wraps errors from a script's
/// commands: `ERR Error running script (...): @user_script:1: -READONLY You can't write ...`.
fn code_of(error: &RedisError) -> Option<&str> {
    let code = error.code()?;
    let wrapped = error.detail().filter(|detail| {
        code == "ERR" && detail.starts_with("Error running script") && detail.contains(": -")
    });
    let inner = wrapped.and_then(|detail| detail.rsplit_once(": -")?.1.split(' ').next());
    Some(inner.unwrap_or(code))
}

async fn is_alive(connection: &MultiplexedConnection) -> bool {
    let (mut connection, ping) = (connection.clone(), redis::cmd("PING"));
    let answer = timeout(CONNECT_TIMEOUT, connection.send_packed_command(&ping)).await;
    matches!(answer, Ok(Ok(_)))
}

/// Describes an error. Once the client is connected, its messages never contain the password.
pub(super) fn describe(error: &RedisError) -> String {
    match (error.code(), error.detail()) {
        (Some(code), Some(detail)) => format!("{code} {detail}"),
        (Some(code), None) => code.to_owned(),
        _ => error.to_string(),
    }
}
