//! The code that the stores for SQL servers share: votes, steps, and decisions.
//!
//! [`Store`] implements the participant interface. `attempt` prepares a transaction, or commits it
//! with the decision row (see `decision_row`). `step` runs one operation with its barrier row. A
//! [`Dialect`] sends the statements, and commits or aborts the transactions that it prepared. The
//! dialects differ there, because an XA transaction is tied to its connection while a PostgreSQL
//! prepared transaction is not. Invariants: nothing blocks the calling thread; an operation's
//! statement is only sent by the dialect, inside a transaction that it has opened.

mod attempt;
mod cancellation;
mod decision_row;
mod dialect;
pub mod fencing;
mod fetch;
pub mod generated_ids;
pub mod habits;
mod in_flight;
mod marker_gc;
mod markers;
mod orderings;
pub mod placeholders;
pub mod pool;
pub mod reader;
mod snapshot;
pub mod statement;
pub mod step;

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout, timeout_at};

use crate::base::cancellation::Cancellation;
use crate::base::clock::now;
use crate::base::failpoint;
use crate::base::reply::{Lost, Reply};
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::model::ids::{ClusterId, CoordinationId, StoreName, hex};
use crate::model::operation::Operation;
use crate::model::outcome::{Acknowledgement, Decision, Vote};
use crate::model::request::CoordinationType;
use crate::model::step::StepAnswer;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::protocol::DecisionStatus;
use crate::protocol::token_floor::TokenFloor;

pub use self::attempt::{Attempt, AttemptError};
pub use self::dialect::{DeliveryDialect, Dialect, QueryError, StepDialect};
use self::fetch::Query;
use self::in_flight::PreparesInFlight;
use self::marker_gc::MarkerGc;
pub use self::markers::{MarkerDialect, attempt_column};
use self::pool::{Connector, Purpose};
use self::snapshot::SqlSnapshot;

use super::last_resource::{DecideAnswer, DecideCall, LastResource, LastResourceUse, RowCall};
use super::markers::Markers;
use super::outbox::{OutboxSink, ServedOutbox};
use super::{
    Abilities, DeliveryCall, EndedCoordination, ExecuteCall, NOT_ATTACHED, Participant,
    ParticipantError, PrepareCall, RowSnapshot, Rows, StoreReply, barrier, failpoints_of,
};

pub type Pool<D> = pool::Pool<<D as Dialect>::Connector>;
pub type Lease<D> = pool::Lease<<D as Dialect>::Connector>;

/// The timeout for calls that do not specify one.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Keeps deadlines from overflowing the clock.
const TIMEOUT_MAX: Duration = Duration::from_secs(86_400 * 365);

/// The prefix of a [`creation_note`]. It is followed by the time in microseconds since 1970.
const CREATED: &str = "created by unanimity at ";

/// The journal and store name under which a service has attached a store.
#[derive(Debug)]
pub struct Scope<N> {
    pub cluster: ClusterId,
    pub store: StoreName,
    /// Generates the names of the store's transactions on the server.
    pub names: N,
}

/// A store backed by an SQL server.
pub struct Store<D: Dialect> {
    pub dialect: D,
    pub pool: Arc<Pool<D>>,
    pub handle: Handle,
    pub outbox: ServedOutbox,
    scope: Mutex<Option<Arc<Scope<D::Names>>>>,
    /// Why the store could not be attached.
    attach_error: Mutex<String>,
    /// When the store's tables were created, if that was recorded.
    pub created_at: Mutex<Option<Timestamp>>,
    prepares: Arc<PreparesInFlight>,
    markers: MarkerGc,
    /// Counts steps, in order to purge expired barrier rows periodically.
    steps: AtomicU32,
}

/// A participant that delegates its work to a [`Store`].
pub trait SqlParticipant: Send + Sync {
    type Dialect: Dialect;

    fn store(&self) -> &Arc<Store<Self::Dialect>>;

    /// Serves the store's outbox, if it has one.
    fn start_outbox(&self, sink: Arc<dyn OutboxSink>);
}

/// Returns the first bytes of a string's hash in hexadecimal, for names with a length limit.
pub fn hash(text: &str, bytes: usize) -> String {
    hex(&Sha256::digest(text.as_bytes())[..bytes])
}

/// Returns the table comment that records when our tables were created.
pub fn creation_note() -> String {
    format!("{CREATED}{}", now().0)
}

/// Parses a comment written by [`creation_note`].
pub fn created_at(comment: &str) -> Option<Timestamp> {
    comment.strip_prefix(CREATED)?.parse().ok().map(Timestamp)
}

/// Applies the default timeout to a call that does not specify one.
async fn with_default_timeout<T>(
    answer: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    let late = |_| Err("the server did not respond within 30 s".to_owned());
    timeout(RESPONSE_TIMEOUT, answer).await.unwrap_or_else(late)
}

impl<D: Dialect> Store<D> {
    /// Creates a store whose tasks run on `handle`'s runtime. Does not connect yet.
    pub fn new(dialect: D, pool: Pool<D>, handle: Handle) -> Arc<Self> {
        Arc::new(Self {
            dialect,
            pool: Arc::new(pool),
            handle,
            outbox: ServedOutbox::default(),
            scope: Mutex::new(None),
            attach_error: Mutex::default(),
            created_at: Mutex::default(),
            prepares: Arc::default(),
            markers: MarkerGc::default(),
            steps: AtomicU32::new(0),
        })
    }

    /// Describes the store in messages.
    pub fn label(&self) -> &str {
        self.pool.connector.store()
    }

    /// Describes the server in messages.
    pub fn server(&self) -> &str {
        self.pool.connector.server()
    }

    fn scope(&self) -> Option<Arc<Scope<D::Names>>> {
        lock(&self.scope).clone()
    }

    fn attached(&self) -> Result<Arc<Scope<D::Names>>, String> {
        self.scope().ok_or_else(|| {
            let (store, error) = (self.label(), lock(&self.attach_error));
            format!("{store} has been unreachable since the service started: {error}")
        })
    }

    fn error(&self, verb: &str, reason: &str) -> ParticipantError {
        let (store, server) = (self.label(), self.server());
        ParticipantError::new(format!("cannot {verb} {store} ({server}): {reason}"))
    }

    /// Leases a connection for operations' statements. If this fails, nothing was sent.
    async fn lease_until(&self, deadline: Instant) -> Result<Lease<D>, String> {
        let lease = timeout_at(deadline, self.pool.lease(Purpose::Work)).await;
        lease.unwrap_or_else(|_| {
            if let Some(error) = self.pool.shortage() {
                let server = self.server();
                return Err(format!("timed out waiting for a connection to {server}: {error}"));
            }
            let reason = if D::KEEPS_CONNECTIONS {
                "each prepared transaction occupies a connection; "
            } else {
                ""
            };
            Err(format!(
                "timed out waiting for a connection to {}; {reason}increase max_connections or \
                 the timeout",
                self.server()
            ))
        })
    }

    /// Responds with the result of a new task.
    fn answer<F>(self: &Arc<Self>, reply: Reply<F::Output>, task: impl FnOnce(Arc<Self>) -> F)
    where
        F: Future<Output: Lost + 'static> + Send + 'static,
    {
        let task = task(Arc::clone(self));
        self.handle.spawn_boxed(async move { reply.send(task.await) });
    }

    async fn deliver(self: Arc<Self>, call: DeliveryCall, decision: Decision) -> Acknowledgement {
        if decision == Decision::Abort && !self.prepares.cancel(&call.id, call.timeout).await {
            let message = "its prepare is still running and could not be cancelled".to_owned();
            return Acknowledgement::Unknown { message };
        }
        let delivery = async {
            let (scope, (before, after)) =
                (self.scope().ok_or(NOT_ATTACHED)?, failpoints_of(decision));
            failpoint::hit(before, scope.store.as_str());
            let answer = D::deliver(&self, &scope, &call, decision).await?;
            if answer == Acknowledgement::Done {
                failpoint::hit(after, scope.store.as_str());
            }
            Ok::<_, String>(answer)
        };
        let late = |_| Err(format!("{} did not respond in time", self.server()));
        let answer = timeout(call.timeout, delivery).await.unwrap_or_else(late);
        answer.unwrap_or_else(|message| Acknowledgement::Unknown { message })
    }

    async fn list(&self) -> Result<Vec<CoordinationId>, String> {
        let scope = self.attached()?;
        let mut lease = self.pool.lease(Purpose::Delivery).await?;
        D::list(&mut lease, &scope).await
    }

    /// Deletes markers in batches until none are left or the store is closed.
    async fn collect_markers(&self, scope: &Scope<D::Names>) {
        while let Some(batch) = self.markers.next().await {
            failpoint::hit("store_forget", scope.store.as_str());
            let deleted = D::forget(self, scope, &batch, None).await;
            let deleted = deleted.map(|()| failpoint::hit("store_forgotten", scope.store.as_str()));
            if !self.markers.finish(batch, deleted, self.pool.is_closed()) {
                return;
            }
        }
    }

    /// Periodically deletes expired barrier rows. Errors are ignored, because leftover rows are
    /// harmless.
    async fn purge_steps(&self) {
        let steps = self.steps.fetch_add(1, Ordering::Relaxed) + 1;
        if steps.is_multiple_of(barrier::PURGE_EVERY)
            && let Ok(mut lease) = self.pool.lease(Purpose::Work).await
            && D::purge_steps(&mut lease).await.is_ok()
        {
            lease.mark_clean();
        }
    }
}

impl<S: SqlParticipant> Participant for S {
    /// Connections are limited, so two coordinations could deadlock by each holding connections
    /// that the other needs in two stores. Stores that keep their connections are therefore called
    /// in a fixed order.
    fn abilities(&self) -> Abilities {
        Abilities { lists_prepared: true, single_writer: S::Dialect::KEEPS_CONNECTIONS }
    }

    fn missing_for(&self, kind: CoordinationType) -> Option<&'static str> {
        barrier::missing_for(kind)
    }

    fn can_compensate(&self, operation: &Operation) -> bool {
        barrier::can_compensate(operation, &["execute"], "statement")
    }

    fn check_operation(&self, operation: &Operation) -> Result<(), String> {
        let read = statement::Statement::read::<S::Dialect>(operation)?;
        let rows = read.rows().unwrap_or_else(|| vec![read.parameters]);
        rows.into_iter().flatten().try_for_each(S::Dialect::check_value).map_err(|what| {
            statement::refused(&operation.id, &format!("has an invalid parameter, which {what}"))
        })
    }

    /// Blocks, so it must not be called from a runtime thread.
    fn attach(&self, cluster: &ClusterId, name: &StoreName) -> Result<(), ParticipantError> {
        let store = self.store();
        let reached = store.handle.block_on(with_default_timeout(store.pool.warm()));
        reached.map_err(|reason| {
            lock(&store.attach_error).clone_from(&reason);
            store.error("use", &reason).away()
        })?;
        let names =
            store.handle.block_on(with_default_timeout(S::Dialect::attach(store, cluster, name)));
        let names = names.map_err(|reason| store.error("use", &reason))?;
        let scope = Scope { cluster: cluster.clone(), store: name.clone(), names };
        *lock(&store.scope) = Some(Arc::new(scope));
        Ok(())
    }

    fn created_at(&self) -> Option<Timestamp> {
        *lock(&self.store().created_at)
    }

    fn open_outbox(&self, sink: Arc<dyn OutboxSink>) {
        self.start_outbox(sink);
    }

    fn prepare(&self, call: PrepareCall, reply: Reply<Vote>) {
        let slot = S::Dialect::enter(self.store(), &call);
        self.store().answer(reply, |store| async move { attempt::vote(&store, &call, slot).await });
    }

    fn commit(&self, call: DeliveryCall, reply: Reply<Acknowledgement>) {
        self.store().answer(reply, |store| store.deliver(call, Decision::Commit));
    }

    fn abort(&self, call: DeliveryCall, reply: Reply<Acknowledgement>) {
        self.store().answer(reply, |store| store.deliver(call, Decision::Abort));
    }

    fn execute(&self, call: ExecuteCall, reply: Reply<StepAnswer>) {
        let store = Arc::clone(self.store());
        self.store().handle.spawn_boxed(async move {
            reply.send(step::run(&store, &call).await);
            store.purge_steps().await;
        });
    }

    fn cancel(&self, id: &CoordinationId, operation: &str) {
        if operation.is_empty() {
            self.store().prepares.signal(id);
        }
    }

    fn list_prepared(&self, reply: StoreReply<Vec<CoordinationId>>) {
        self.store().answer(reply, |store| async move {
            let ids = with_default_timeout(store.list()).await;
            ids.map_err(|reason| store.error("list the prepared transactions in", &reason))
        });
    }

    fn forget(&self, ids: Vec<CoordinationId>) {
        let store = Arc::clone(self.store());
        let Some(scope) = store.scope() else { return };
        if store.markers.add(ids) {
            self.store().handle.spawn_boxed(async move { store.collect_markers(&scope).await });
        }
    }

    fn has_token_floor(&self) -> bool {
        true
    }

    fn raise_token_floor(&self, floor: TokenFloor, reply: StoreReply<()>) {
        self.store().answer(reply, |store| async move {
            let failed = |reason: String| store.error("remove fencing tokens from", &reason);
            store.attached().map_err(failed)?;
            let mut after = Some(floor.keys.clone());
            while let Some(resource) = after {
                let batch = S::Dialect::forget_tokens(&store, &floor, &resource);
                after = with_default_timeout(batch).await.map_err(failed)?;
            }
            Ok(())
        });
    }

    fn lower_tokens(&self, floor: TokenFloor, reply: StoreReply<()>) {
        self.store().answer(reply, |store| async move {
            let failed = |reason: String| store.error("reset the fencing tokens of", &reason);
            let literal = <S::Dialect as Dialect>::literal;
            let [keys, floors] = fencing::rows_of_store(&floor, literal);
            let (own, token) = (literal(floor.resource.as_str()), floor.token);
            // MySQL cannot select from the table that it updates, except through a derived one.
            let text = format!(
                "UPDATE unanimity_fencing_tokens SET token = greatest(token, (SELECT highest FROM \
                 (SELECT coalesce(max(token), 0) AS highest FROM unanimity_fencing_tokens \
                 WHERE {keys}) AS found)) WHERE mode = 'exclusive' AND {floors};\
                 UPDATE unanimity_fencing_tokens SET token = {token} \
                 WHERE token > {token} AND ({keys} OR resource = {own});SELECT 1"
            );
            S::Dialect::last_row(&store, &text).await.map(drop).map_err(failed)
        });
    }

    fn create_table(&self, definition: String, reply: StoreReply<()>) {
        self.store().answer(reply, |store| async move {
            let created = S::Dialect::last_row(&store, &format!("{definition};SELECT 1")).await;
            created.map(drop).map_err(|reason| store.error("create a table in", &reason))
        });
    }

    fn clear(&self, ended: Vec<EndedCoordination>, reply: StoreReply<()>) {
        self.store().answer(reply, |store| async move {
            let failed = |reason: String| store.error("clear", &reason);
            let scope = store.attached().map_err(failed)?;
            let ids: Vec<_> = ended.iter().map(|one| one.id.clone()).collect();
            let cleared = S::Dialect::forget(&store, &scope, &ids, Some(&ended[..]));
            with_default_timeout(cleared).await.map_err(failed)
        });
    }

    fn last_resource(&self) -> Option<&dyn LastResource> {
        Some(self)
    }

    fn markers(&self) -> Option<&dyn Markers> {
        Some(self)
    }

    /// The server rejects any statement that writes.
    fn fetch_until(
        &self,
        statement: String,
        parameters: Vec<Value>,
        until: Cancellation,
        reply: StoreReply<Rows>,
    ) {
        let query = Query::new(statement, parameters, until);
        self.store().answer(reply, |store| async move { query.run(&store).await });
    }

    fn snapshot(&self, is_brief: bool) -> Option<Box<dyn RowSnapshot>> {
        Some(Box::new(SqlSnapshot::new(Arc::clone(self.store()), is_brief)))
    }

    /// Prepared transactions stay prepared, and can be finished on any connection.
    fn close(&self) {
        self.store().outbox.stop();
        self.store().pool.close();
        self.store().dialect.close();
    }
}

impl<S: SqlParticipant> LastResource for S {
    fn usage(&self) -> LastResourceUse {
        self.store().dialect.usage()
    }

    fn refresh_usage(&self, reply: StoreReply<()>) {
        self.store().answer(reply, |store| async move {
            let asked = with_default_timeout(S::Dialect::refresh_usage(&store)).await;
            asked.map_err(|reason| store.error("read the settings of", &reason))
        });
    }

    fn only_reads(&self, operation: &Operation) -> bool {
        let statement = operation.body.get("statement").and_then(Value::as_text);
        statement.is_some_and(S::Dialect::is_read)
    }

    fn decide(&self, call: DecideCall, reply: Reply<DecideAnswer>) {
        self.store().answer(reply, |store| async move { attempt::decide(&store, &call).await });
    }

    fn forbid(&self, call: RowCall, reply: Reply<DecisionStatus>) {
        self.store()
            .answer(reply, |store| async move { decision_row::forbid(&store, &call).await });
    }

    fn read(&self, call: RowCall, reply: Reply<DecisionStatus>) {
        self.store().answer(reply, |store| async move { decision_row::read(&store, &call).await });
    }
}
