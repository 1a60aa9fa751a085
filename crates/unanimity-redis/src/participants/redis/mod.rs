//! A Redis server as a participant: a key-value store in which each request runs one script.
//!
//! `prepare`, `delivery` and `step` call the scripts in `scripts/` and interpret their responses.
//! `operation` encodes operations, and `scope` defines the names of our internal keys. All calls
//! share one `connection`. `address` holds the server's address, which may come from a `sentinel`.
//! `rights`, `handshake` and `settings` check a server before use, and `sync` waits for its disk.
//! Prepared transactions and the keys that they hold are stored in Redis alongside the data, so
//! every process that uses such a store respects them. Other programs that write the same keys do
//! not.
//!
//! Invariants: nothing blocks the calling thread; a response is as durable as the server's settings
//! make it, which [`RedisStore::durability`] reports.

mod address;
mod connection;
mod delivery;
mod handshake;
mod keys;
mod markers;
mod operation;
mod prepare;
mod rights;
mod scope;
mod script;
mod sentinel;
mod settings;
mod step;
mod sync;
mod token_floor;

#[cfg(test)]
mod store_test;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};

use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::model::ids::{ClusterId, CoordinationId, StoreName};
use crate::model::operation::Operation;
use crate::model::outcome::{Acknowledgement, Decision, Vote};
use crate::model::request::CoordinationType;
use crate::model::step::StepAnswer;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::protocol::token_floor::TokenFloor;

use self::connection::{CallError, SharedConnection};
use self::operation::ScriptOperation;
use self::rights::Denials;
use self::scope::Scope;
pub use self::settings::Durability;

use super::{
    Abilities, DeliveryCall, EndedCoordination, ExecuteCall, KeyPage, Participant,
    ParticipantError, PrepareCall, StoreReply, barrier, key_value,
};

const ATTACH_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay between checks on a server that is loading its data.
const LOADING_PAUSE: Duration = Duration::from_millis(100);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// A request waits this long for the server's current settings.
const REVIEW_TIMEOUT: Duration = Duration::from_secs(5);
/// Keeps deadlines from overflowing the clock.
const TIMEOUT_MAX: Duration = Duration::from_secs(86_400 * 365);

/// A Redis server that takes part in coordinations.
pub struct RedisStore {
    inner: Arc<Inner>,
    handle: Handle,
    accepts_loss: bool,
}

struct Inner {
    name: String,
    /// The prefix of every data key.
    prefix: String,
    connection: Arc<SharedConnection>,
    scope: Mutex<Option<Arc<Scope>>>,
    denials: Denials,
}

impl RedisStore {
    /// Creates a store for the server that `url` names (`redis://user:password@host:6379/0`,
    /// `rediss://`, `redis+unix:///socket`, `redis+sentinel://host1,host2/service/0`). All of its
    /// keys start with `prefix`, and its tasks run on `handle`'s runtime. With `waits_for_disk`,
    /// responses wait for WAITAOF if that makes them durable. No connection is opened until the
    /// store is attached or read.
    pub fn new(
        url: &str,
        name: &str,
        prefix: &str,
        waits_for_disk: bool,
        handle: Handle,
    ) -> Result<Self, ParticipantError> {
        let connection = SharedConnection::new(url, waits_for_disk).map_err(|reason| {
            ParticipantError::new(format!("the url of the Redis store '{name}' {reason}"))
        })?;
        let inner = Inner {
            name: name.to_owned(),
            prefix: prefix.to_owned(),
            connection: Arc::new(connection),
            scope: Mutex::new(None),
            denials: Denials::default(),
        };
        Ok(Self { inner: Arc::new(inner), handle, accepts_loss: false })
    }

    /// Sets whether a service may change a server that evicts any key or has no append-only file.
    #[must_use]
    pub fn may_lose_data(self, accepts_loss: bool) -> Self {
        Self { accepts_loss, ..self }
    }

    /// How durable responses are, according to the server's settings at the last connection. `None`
    /// before the first connection.
    pub fn durability(&self) -> Option<Durability> {
        self.inner.connection.settings().map(|settings| settings.durability)
    }

    fn deliver(&self, call: DeliveryCall, decision: Decision, reply: Reply<Acknowledgement>) {
        let inner = self.inner.clone();
        self.handle.spawn_boxed(async move {
            let answer = delivery::deliver(&inner, &call, decision).await;
            reply.send(answer.unwrap_or_else(|message| Acknowledgement::Unknown { message }));
        });
    }
}

/// Converts a timeout to a deadline.
fn deadline(timeout: Duration) -> Instant {
    Instant::now() + timeout.min(TIMEOUT_MAX)
}

impl Inner {
    fn scope(&self) -> Option<Arc<Scope>> {
        lock(&self.scope).clone()
    }

    fn error(&self, verb: &str, reason: &str) -> ParticipantError {
        let name = &self.name;
        ParticipantError::new(format!("cannot {verb} the Redis store '{name}': {reason}"))
    }

    fn unattached(&self) -> String {
        format!("the Redis store '{}' has been unreachable since the service started", self.name)
    }

    async fn attach(&self) -> Result<(), ParticipantError> {
        self.connection.open();
        let by = deadline(ATTACH_TIMEOUT);
        while let Err(error) = self.connection.ask(&redis::cmd("PING"), by).await {
            let message = error.message();
            // LOADING means that the server has just started and is still loading its data.
            if !message.contains("LOADING") {
                return Err(self.error("use", &message).away());
            }
            tokio::time::sleep(LOADING_PAUSE).await;
        }
        Ok(())
    }

    /// Sends an idempotent command.
    async fn ask(&self, command: &redis::Cmd) -> Result<redis::Value, String> {
        self.connection.ask(command, deadline(COMMAND_TIMEOUT)).await.map_err(CallError::message)
    }

    async fn get(&self, key: &str) -> Result<Option<Value>, CallError> {
        let key = format!("{}{key}", self.prefix);
        let answer =
            self.connection.ask(redis::cmd("GET").arg(&key), deadline(COMMAND_TIMEOUT)).await;
        match answer? {
            redis::Value::Nil => Ok(None),
            redis::Value::BulkString(bytes) => Ok(Some(Value::Bytes(bytes))),
            other => {
                Err(CallError::Failed(format!("unexpected response {other:?} from the server")))
            }
        }
    }
}

impl Participant for RedisStore {
    fn abilities(&self) -> Abilities {
        Abilities { lists_prepared: true, single_writer: false }
    }

    fn missing_for(&self, kind: CoordinationType) -> Option<&'static str> {
        barrier::missing_for(kind)
    }

    fn objection(&self) -> Option<String> {
        let settings = self.inner.connection.settings().filter(|_| !self.accepts_loss)?;
        let (problem, server) = (settings.objection.as_ref()?, &self.inner.connection.label);
        Some(format!(
            "the Redis server {server} {problem}; or pass may_lose_data=True to RedisStore if its \
             data may be lost"
        ))
    }

    fn is_cache(&self) -> bool {
        self.accepts_loss || self.objection().is_some()
    }

    fn can_object(&self) -> bool {
        !self.accepts_loss
    }

    fn review_settings(&self, reply: StoreReply<()>) {
        let inner = self.inner.clone();
        self.handle.spawn_boxed(async move {
            let read = inner.connection.review_settings(deadline(REVIEW_TIMEOUT)).await;
            reply.send(read.map_err(|error| inner.error("read the settings of", &error.message())));
        });
    }

    fn can_compensate(&self, operation: &Operation) -> bool {
        barrier::can_compensate(operation, &key_value::KINDS, "key")
    }

    fn check_operation(&self, operation: &Operation) -> Result<(), String> {
        ScriptOperation::read(operation, &self.inner.prefix).map(drop)
    }

    /// Blocks, so it must not be called from a runtime thread.
    fn attach(&self, cluster: &ClusterId, name: &StoreName) -> Result<(), ParticipantError> {
        let inner = &self.inner;
        let attached = async { timeout(ATTACH_TIMEOUT, inner.attach()).await };
        let attached = self.handle.block_on(attached);
        let late = |_| Err(inner.error("use", "the server did not respond within 30 s").away());
        attached.unwrap_or_else(late)?;
        let scope = Arc::new(Scope::new(cluster, name));
        *lock(&inner.scope) = Some(scope);
        Ok(())
    }

    fn created_at(&self) -> Option<Timestamp> {
        *lock(&self.inner.connection.created_at)
    }

    fn read_creation(&self, reply: StoreReply<Option<Timestamp>>) {
        let inner = self.inner.clone();
        self.handle.spawn_boxed(async move {
            let found = delivery::creation(&inner).await;
            reply.send(found.map_err(|reason| inner.error("read from", &reason)));
        });
    }

    fn place(&self) -> Option<&str> {
        Some(&self.inner.prefix)
    }

    fn prepare(&self, call: PrepareCall, reply: Reply<Vote>) {
        let inner = self.inner.clone();
        self.handle.spawn_boxed(async move { reply.send(prepare::vote(&inner, &call).await) });
    }

    fn commit(&self, call: DeliveryCall, reply: Reply<Acknowledgement>) {
        self.deliver(call, Decision::Commit, reply);
    }

    fn abort(&self, call: DeliveryCall, reply: Reply<Acknowledgement>) {
        self.deliver(call, Decision::Abort, reply);
    }

    fn execute(&self, call: ExecuteCall, reply: Reply<StepAnswer>) {
        let inner = self.inner.clone();
        self.handle.spawn_boxed(async move { reply.send(step::step(&inner, &call).await) });
    }

    fn list_prepared(&self, reply: StoreReply<Vec<CoordinationId>>) {
        let inner = self.inner.clone();
        self.handle.spawn_boxed(async move {
            let ids = delivery::list(&inner).await;
            reply.send(
                ids.map_err(|reason| inner.error("list the prepared transactions in", &reason)),
            );
        });
    }

    fn markers(&self) -> Option<&dyn super::markers::Markers> {
        Some(self)
    }

    fn forget(&self, ids: Vec<CoordinationId>) {
        let inner = self.inner.clone();
        let Some(scope) = inner.scope() else { return };
        self.handle.spawn_boxed(async move { delivery::forget(&inner, &scope, &ids).await });
    }

    fn has_token_floor(&self) -> bool {
        true
    }

    fn raise_token_floor(&self, floor: TokenFloor, reply: StoreReply<()>) {
        let inner = self.inner.clone();
        self.handle.spawn_boxed(async move {
            let raised = token_floor::raise(&inner, &floor).await;
            reply.send(raised.map_err(|reason| inner.error("remove fencing tokens from", &reason)));
        });
    }

    fn lower_tokens(&self, floor: TokenFloor, reply: StoreReply<()>) {
        let inner = self.inner.clone();
        self.handle.spawn_boxed(async move {
            let lowered = token_floor::lower(&inner, &floor).await;
            reply.send(lowered.map_err(|it| inner.error("reset the fencing tokens of", &it)));
        });
    }

    fn clear(&self, ended: Vec<EndedCoordination>, reply: StoreReply<()>) {
        let inner = self.inner.clone();
        self.handle.spawn_boxed(async move {
            let cleared = delivery::clear(&inner, &ended).await;
            reply.send(cleared.map_err(|reason| inner.error("clear", &reason)));
        });
    }

    /// The key is relative to the store's prefix.
    fn get(&self, key: String, reply: StoreReply<Option<Value>>) {
        let inner = self.inner.clone();
        self.handle.spawn_boxed(async move {
            let value = inner.get(&key).await;
            reply.send(value.map_err(|error| {
                let is_away = matches!(error, CallError::Unreachable(_) | CallError::Lost(_));
                let error = inner.error("read from", &error.message());
                if is_away { error.away() } else { error }
            }));
        });
    }

    /// The keys are relative to the store's prefix.
    fn keys(&self, prefix: String, cursor: Option<String>, reply: StoreReply<KeyPage>) {
        let inner = self.inner.clone();
        self.handle.spawn_boxed(async move {
            let page = keys::page(&inner, &prefix, cursor.as_deref()).await;
            reply.send(page.map_err(|reason| inner.error("list the keys of", &reason)));
        });
    }

    fn explain_durability(&self) -> Option<(&'static str, bool, &'static str)> {
        let durability = self.durability().unwrap_or(Durability::Unknown);
        Some((durability.as_str(), durability.is_durable(), durability.explain()))
    }

    fn close(&self) {
        let connection = self.inner.connection.clone();
        connection.close();
        self.handle.spawn_boxed(async move { connection.disconnect().await });
    }
}
