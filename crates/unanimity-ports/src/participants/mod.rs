//! The `Participant` trait, which a store implements to take part in coordinations.
//!
//! `protocol` defines the rules, and the engine calls the participants. A participant has these
//! duties:
//!
//! 1. **Prepare** applies or stages all changes, so that a later commit cannot fail for a
//!    foreseeable reason. It makes them durable, and only then votes [`Vote::Commit`]. After that,
//!    the store never commits or rolls back unilaterally, and it keeps the prepared changes
//!    isolated, even across a process crash. If there is nothing to write, it votes
//!    [`Vote::ReadOnly`] and keeps nothing. [`Vote::Abort`] means that nothing was kept.
//!    [`Vote::Unreachable`] means that nothing was sent, because the server was unreachable.
//!    [`Vote::Unknown`] means that something may have been kept. The built-in stores also return it
//!    for an id that is already prepared: they cannot vote to abort, because the prepared
//!    transaction remains, and they cannot vote to commit, because they do not compare the
//!    operations.
//! 2. **Commit** makes the prepared change visible exactly once. A repeated commit is acknowledged
//!    again. To recognize it, the store writes a marker atomically with the change, and keeps it
//!    until [`Participant::forget`], or until it expires (`markers`).
//! 3. **Abort** rolls back the prepared change. An unknown id is acknowledged. An abort may arrive
//!    while the prepare is still running. In that case either the prepare leaves nothing behind, or
//!    the engine sends another abort when the vote arrives.
//! 4. A commit of an unknown id returns [`Acknowledgement::NeverPrepared`] only if the store can
//!    distinguish that from "already committed". Otherwise it returns [`Acknowledgement::Unknown`].
//! 5. **List** returns the prepared, undecided transactions for this journal's [`ClusterId`].
//! 6. **Fences**: before it votes, a store durably records the fencing tokens of the locks that it
//!    prepares under ([`PrepareCall::fences`]). It votes to abort if it has already seen a later
//!    holder (see `protocol/fence.rs`). While a transaction is prepared, no other is prepared under
//!    a conflicting lock. Old tokens are replaced by a floor (`protocol/token_floor.rs`).
//!    An operator may delete them all while no service is running, and must do so when switching
//!    to another lock manager. A prepare without fences neither reads nor writes tokens.
//! 7. **Steps** ([`Participant::execute`]): a step immediately and durably applies one operation of
//!    a saga or an eventual coordination, or its compensation. A repeated step (same coordination,
//!    operation and work) has no further effect and returns the original result. Compensating an
//!    operation that never ran does nothing, and the operation is rejected if it arrives later. A
//!    store remembers a step until its coordination has finished ([`Participant::clear`]), because
//!    only the journal knows how long a saga waits for an operator. A store that cannot do this
//!    must say so in its documentation.
//! 8. **Events** ([`Participant::apply_event`]): the journal's events are applied one at a time, in
//!    order of global position. An event may be delivered twice after a crash or a lost response,
//!    and all events are redelivered when the projection is rebuilt. The store must either record
//!    the position atomically with its change, or make its changes idempotent.
//! 9. **Last resource** (`last_resource`): a store that can commit its changes together with a
//!    decision row has additional duties.
//! 10. **Reading** committed data does not require a service. Values are read by key
//!     ([`Participant::get`], [`Participant::keys`]), and rows by statement
//!     ([`Participant::fetch`], [`Participant::snapshot`]). An unsupported kind of read returns an
//!     error that says so.
//! 11. **Never block**: every method returns immediately and responds through its [`Reply`]. It may
//!     respond from any thread, even before it returns. Dropping a reply means that the outcome is
//!     unknown.
//!
//! Invariant: each reply receives exactly one response.

#[doc(hidden)]
pub mod barrier;
#[doc(hidden)]
pub mod key_value;
pub mod last_resource;
pub mod markers;
pub mod outbox;
#[doc(hidden)]
pub mod parameters;
pub mod result_reference;
#[doc(hidden)]
pub mod sql;
pub mod workflows;

#[cfg(test)]
#[allow(dead_code, reason = "shared by several test programs")]
mod test_kit;

use crate::base::cancellation::Cancellation;
#[cfg(test)]
use crate::base::seed::seed;
pub use parameters::NAMED_PARAMETERS;

use std::any::Any;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::base::reply::{LOST, Lost, Reply};
use crate::model::ids::{ClusterId, CoordinationId, StoreName};
use crate::model::lock::Fence;
use crate::model::operation::Operation;
use crate::model::outcome::{Acknowledgement, Decision, Receipt, Vote};
use crate::model::request::{CoordinationRequest, CoordinationType, HOP_KEY};
use crate::model::step::{StepAnswer, StepResults, Work};
use crate::model::stream::StreamEvent;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::protocol::token_floor::TokenFloor;

/// The error that a file-based store returns for calls made before it is attached.
pub const NOT_OPEN: &str = "the store is not open; it is opened when a service that uses it starts";

/// The same for a store with a server.
pub const NOT_ATTACHED: &str = "the store is not open; start a service that uses it";

/// Data that a caller passes to its stores, such as the operations of a Python store and their
/// context. It is opaque to the engine.
pub trait Caller: Any + Send + Sync {
    /// Receives the rows that an operation's statement returned during prepare. A retried statement
    /// delivers them again. They are only valid once the coordination has committed.
    fn take_result(&self, operation: &str, result: Value);

    /// Learns that a `check`, or the `expect_rows` of a statement, has failed during prepare.
    fn take_failed_check(&self, _operation: &str) {}

    /// Whether the attempt that made this request is known to have ended during a shutdown.
    fn is_gone(&self) -> bool {
        false
    }

    /// The coordination whose step or function has made this request, if any.
    fn step_of(&self) -> Option<&CoordinationId> {
        None
    }

    /// Whether the request is part of an erasure.
    fn is_erasing(&self) -> bool {
        false
    }
}

/// See [`Caller`].
pub type Attachment = Arc<dyn Caller>;

/// A request for a store to prepare its operations in a coordination.
#[derive(Clone)]
pub struct PrepareCall {
    /// The coordination; its id is the transaction id.
    pub request: Arc<CoordinationRequest>,
    /// The store's name in the service.
    pub store: StoreName,
    /// How long the engine waits for a response.
    pub timeout: Duration,
    /// The caller's attachment; `None` after recovery.
    pub attachment: Option<Attachment>,
    /// The locks that the coordination holds.
    pub fences: Arc<[Fence]>,
    /// The attempt to write with the marker, if the marker is to be kept.
    pub attempt: Option<markers::Attempt>,
}

impl PrepareCall {
    /// Whether the statement's rows should be returned to the caller.
    pub fn wants_rows(&self, statement: &str) -> bool {
        self.attachment.is_some() && sql::statement::has_returning(statement)
    }

    /// Passes the rows that an operation's statement returned to the caller.
    pub fn deliver_result(&self, operation: &str, affected: u64, rows: Vec<Value>) {
        let Some(caller) = &self.attachment else { return };
        let affected = i64::try_from(affected).unwrap_or(i64::MAX);
        caller.take_result(operation, barrier::sql_result(affected, Some(rows)));
    }

    /// Tells the caller that this operation has found other data than it expects.
    pub fn report_failed_check(&self, operation: &str) {
        if let Some(caller) = &self.attachment {
            caller.take_failed_check(operation);
        }
    }

    /// The transaction id.
    pub fn id(&self) -> &CoordinationId {
        &self.request.id
    }

    /// The vote for an id that is already prepared. Neither COMMIT nor ABORT would be accurate.
    pub fn already_prepared(&self) -> Vote {
        Vote::Unknown { reason: self.describe_prepared().into() }
    }

    /// The vote for an id that was already committed.
    pub fn committed_before(&self) -> Vote {
        committed_before(self.id())
    }

    /// The message for an id that is already prepared.
    pub fn describe_prepared(&self) -> String {
        let id = self.id();
        format!(
            "the transaction '{id}' is already prepared in this store, and stays prepared \
             until it is aborted"
        )
    }

    /// This store's operations, in the caller's order.
    pub fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.request.operations_of(&self.store)
    }
}

/// A request for a store to commit or abort a prepared transaction.
#[derive(Clone)]
pub struct DeliveryCall {
    /// The coordination.
    pub id: CoordinationId,
    /// How long the engine waits for a response before it retries.
    pub timeout: Duration,
    /// The caller's attachment; `None` after recovery.
    pub attachment: Option<Attachment>,
    /// The receipt that version 0.1.0 received with the vote and stored with the decision.
    pub receipt: Option<Receipt>,
    /// See [`PrepareCall::attempt`].
    pub attempt: Option<markers::Attempt>,
}

/// A request for a store to execute or compensate one operation immediately.
#[derive(Clone)]
pub struct ExecuteCall {
    /// The coordination.
    pub request: Arc<CoordinationRequest>,
    /// The index of the operation in the request.
    pub step: usize,
    /// Whether to execute or compensate the operation.
    pub work: Work,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// The results of earlier operations, by index. For a compensation, this includes the
    /// operation's own result, if known.
    pub context: StepResults,
    /// How long the engine waits for a response.
    pub timeout: Duration,
    /// The caller's attachment; `None` after recovery.
    pub attachment: Option<Attachment>,
    /// Present if a compensation must not run yet, because its key is in the operation's result,
    /// which the engine lacks. A barrier that has the result puts it here.
    pub lost_result: Option<Arc<OnceLock<Value>>>,
}

impl ExecuteCall {
    /// The transaction id.
    pub fn id(&self) -> &CoordinationId {
        self.request.transaction_id()
    }

    /// The operation.
    pub fn operation(&self) -> &Operation {
        &self.request.operations[self.step]
    }

    /// Whether the caller has resolved the references, so that whatever resembles one is data. It
    /// passes null for the results then.
    fn is_resolved(&self) -> bool {
        self.request.metadata.get(HOP_KEY).and_then(|hop| hop.get("results")) == Some(&Value::Null)
    }

    /// The results of earlier operations, by id.
    pub fn results(&self) -> impl Iterator<Item = (&str, &Value)> {
        let own = self
            .context
            .iter()
            .map(|(step, result)| (self.request.operations[step].id.as_str(), &**result));
        // In a choreographed saga, the results of earlier hops are in the request metadata.
        let earlier = self.request.metadata.get(HOP_KEY).and_then(|hop| hop.get("results"));
        let earlier = match earlier {
            Some(Value::Map(results)) => results.as_slice(),
            _ => &[],
        };
        earlier.iter().map(|(id, result)| (id.as_str(), result)).chain(own)
    }
}

/// Whether a value refers to the result of another operation.
pub fn has_reference(value: &Value) -> bool {
    result_reference::has_any(value)
}

/// A key with its references resolved, unless one of them leads nowhere.
pub fn resolved(value: &Value, results: &[(&str, &Value)]) -> Option<Value> {
    let body = Value::Map(vec![("key".into(), value.clone())]);
    result_reference::resolve_operation(&body, results).ok()?.entry("key").cloned()
}

/// Returns the error that a store would report for an operation regardless of its data. Operations
/// that refer to earlier results cannot be checked yet, and are skipped.
pub fn mistake_in(store: &dyn Participant, operation: &Operation) -> Option<String> {
    if result_reference::has_any(&operation.body) {
        return None;
    }
    store.check_operation(operation).err()
}

/// The identity of a Python subclass of a built-in store. It keeps its transactions and steps under
/// other ids than the built-in store, so neither can finish a coordination of the other.
pub const SUBCLASS_IDENTITY: Timestamp = Timestamp(1);

/// Parses the time at which a store was created, which is its identity. An empty text is none.
pub fn parse_creation(text: &str) -> Result<Option<Timestamp>, String> {
    let invalid = |_| {
        "it does not contain the time at which the store was created; restore it from a backup, \
         or delete it if no coordination is open"
            .to_owned()
    };
    let micros = Some(text.trim()).filter(|it| !it.is_empty()).map(str::parse).transpose();
    Ok(micros.map_err(invalid)?.map(Timestamp))
}

/// The vote for an id that was already committed.
pub fn committed_before(id: &CoordinationId) -> Vote {
    Vote::CommittedBefore {
        reason: format!("the transaction '{id}' was already committed in this store").into(),
    }
}

/// The acknowledgement of an abort that arrives after the commit.
pub fn committed_before_abort(id: &CoordinationId) -> Acknowledgement {
    let message = format!(
        "the transaction '{id}' was already committed in this store, so it cannot be aborted"
    );
    Acknowledgement::Failed { message }
}

/// The acknowledgement of a decision whose transaction has had the opposite `outcome`.
pub fn already(outcome: &str) -> Acknowledgement {
    Acknowledgement::Failed { message: format!("it was already {outcome} in this store") }
}

/// The failpoints before and after the delivery of a decision.
pub fn failpoints_of(decision: Decision) -> (&'static str, &'static str) {
    match decision {
        Decision::Commit => ("store_commit", "store_committed"),
        Decision::Abort => ("store_abort", "store_aborted"),
    }
}

/// A finished coordination that the journal is about to delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndedCoordination {
    /// The transaction id.
    pub id: CoordinationId,
    /// The ids of this store's operations in the coordination.
    pub operations: Vec<String>,
}

/// A request for a store to apply one event.
#[derive(Clone, Debug)]
pub struct EventCall {
    /// The event.
    pub event: Arc<StreamEvent>,
    /// The store's name in the service.
    pub store: StoreName,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// How long the engine waits for a response.
    pub timeout: Duration,
}

/// Optional capabilities of a participant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Abilities {
    /// The store can list its prepared transactions, so the begin record need not be durable before
    /// the store is called.
    pub lists_prepared: bool,
    /// The store can hold only one or a few prepared transactions at a time, and makes others wait.
    /// The engine prepares such participants in a fixed order, so that two coordinations cannot
    /// deadlock.
    pub single_writer: bool,
}

/// A store error that is not one of the protocol's responses.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ParticipantError {
    /// What failed, where, and what to do about it.
    pub message: String,
    /// Whether the store's server was unreachable.
    pub is_away: bool,
}

impl ParticipantError {
    /// Creates an error with this message.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), is_away: false }
    }

    /// Marks the error as caused by an unreachable server.
    #[must_use]
    pub fn away(self) -> Self {
        Self { is_away: true, ..self }
    }
}

/// The reply to a call that is not part of a protocol.
pub type StoreReply<T> = Reply<Result<T, ParticipantError>>;

impl<T> Lost for Result<T, ParticipantError> {
    fn lost() -> Self {
        Err(ParticipantError::new(LOST))
    }
}

/// The rows that a query returned.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rows {
    /// The column names, in order.
    pub columns: Vec<String>,
    /// The server's type name for each column, or an empty string if there is none.
    pub types: Vec<String>,
    /// The rows, each with one value per column.
    pub rows: Vec<Vec<Value>>,
}

/// A consistent view of a store's committed rows at one point in time, held until it is dropped.
pub trait RowSnapshot: Send + Sync {
    /// Takes the snapshot now. May be called repeatedly.
    fn take(&self, reply: StoreReply<()>);

    /// Runs a read-only statement against the snapshot.
    fn fetch(&self, statement: String, parameters: Vec<Value>, reply: StoreReply<Rows>) {
        self.fetch_until(statement, parameters, Cancellation::default(), reply);
    }

    /// Like [`Participant::fetch_until`]. The snapshot stays open after a cancellation.
    fn fetch_until(
        &self,
        statement: String,
        parameters: Vec<Value>,
        until: Cancellation,
        reply: StoreReply<Rows>,
    );
}

/// One page of the committed keys of a key-value store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyPage {
    /// The keys. With concurrent writes, a key may appear in two pages.
    pub keys: Vec<String>,
    /// The cursor for the next page, or `None` after the last page.
    pub next: Option<String>,
}

/// A store that takes part in coordinations. See the module documentation for its duties.
pub trait Participant: Send + Sync {
    /// Returns the store's capabilities.
    fn abilities(&self) -> Abilities;

    /// Returns the name of a method that this coordination type requires but the store lacks, if
    /// any.
    fn missing_for(&self, kind: CoordinationType) -> Option<&'static str> {
        match kind {
            CoordinationType::TwoPhaseCommit => None,
            CoordinationType::EventSourcing => Some("apply_event"),
            _ => Some("execute_operation"),
        }
    }

    /// The outage that the latest prepare met, for a store that cannot vote [`Vote::Unreachable`]
    /// because it may have prepared something.
    fn prepare_outage(&self) -> Option<String> {
        None
    }

    /// Why the store should get no new changes, by the settings that its server had when it last
    /// read them, and what to do about it. Performs no I/O. The engine decides what is new.
    fn objection(&self) -> Option<String> {
        None
    }

    /// Whether the store may come back empty, by its server's settings or by the user's word.
    fn is_cache(&self) -> bool {
        false
    }

    /// Whether some settings of its server would cause a [`Participant::objection`].
    fn can_object(&self) -> bool {
        false
    }

    /// Reads the settings for [`Participant::objection`] again.
    fn review_settings(&self, reply: StoreReply<()>) {
        reply.send(Ok(()));
    }

    /// Whether every operation must have a `type`.
    fn needs_type(&self) -> bool {
        true
    }

    /// Whether this operation can be compensated. An explicit `compensation` of `None` means that
    /// there is nothing to undo.
    fn can_compensate(&self, operation: &Operation) -> bool {
        matches!(operation.body.get("compensation"), Some(Value::Map(_) | Value::Null))
    }

    /// Rejects an operation that is invalid regardless of the store's data. Performs no I/O. The
    /// error names the operation.
    fn check_operation(&self, _operation: &Operation) -> Result<(), String> {
        Ok(())
    }

    /// Attaches the store when a service starts, before any other call. It receives the journal's
    /// id and the store's name in the service, and may block. An unreachable store may be attached
    /// again later, and until then responds that it is unavailable.
    fn attach(&self, cluster: &ClusterId, name: &StoreName) -> Result<(), ParticipantError>;

    /// When the store's own tables or files were created, which is the earliest time that it can
    /// have prepared anything. `None` if unknown. Called after [`Participant::attach`].
    fn created_at(&self) -> Option<Timestamp> {
        None
    }

    /// Asks the server for [`Participant::created_at`], if Python cannot read that as data. It is
    /// the latest possible time if the server has been emptied.
    fn read_creation(&self, reply: StoreReply<Option<Timestamp>>) {
        reply.send(Ok(None));
    }

    /// Where the store keeps its data, if [`Participant::created_at`] does not tell that: its
    /// collection or its key prefix, for example. Only compared for equality.
    fn place(&self) -> Option<&str> {
        None
    }

    /// Submits the requests in the store's outbox to the sink until the store is closed. Called
    /// once the service accepts requests. Does nothing if the store has no outbox.
    fn open_outbox(&self, _sink: Arc<dyn outbox::OutboxSink>) {}

    /// Prepares the operations and votes.
    fn prepare(&self, call: PrepareCall, reply: Reply<Vote>);

    /// Commits a prepared transaction.
    fn commit(&self, call: DeliveryCall, reply: Reply<Acknowledgement>);

    /// Aborts a prepared transaction.
    fn abort(&self, call: DeliveryCall, reply: Reply<Acknowledgement>);

    /// Returns the store as a last resource, if it can be one.
    fn last_resource(&self) -> Option<&dyn last_resource::LastResource> {
        None
    }

    /// Returns the store's commit markers, if it can look them up.
    fn markers(&self) -> Option<&dyn markers::Markers> {
        None
    }

    /// The worker, if this participant is a workflow.
    fn workflow_worker(&self) -> Option<&dyn workflows::WorkflowWorker> {
        None
    }

    /// Executes or compensates one operation.
    fn execute(&self, call: ExecuteCall, reply: Reply<StepAnswer>) {
        let message = format!("store '{}' cannot execute operations", call.operation().store);
        reply.send(barrier::failed(message));
    }

    /// Cancels a running operation, if possible, because its coordination is being aborted.
    /// [`Participant::execute`] still responds, and the operation is only compensated after that.
    /// An empty `operation` stands for the coordination's prepare, which also still responds.
    fn cancel(&self, _id: &CoordinationId, _operation: &str) {}

    /// Applies an event, and enforces its timeout. Only called for event sourcing.
    fn apply_event(&self, call: EventCall, reply: Reply<StepAnswer>) {
        let message = format!("store '{}' cannot apply events", call.store);
        reply.send(barrier::failed(message));
    }

    /// Whether [`Participant::apply_event`] also applies all earlier events that the store lacks.
    fn catches_up(&self) -> bool {
        false
    }

    /// Forgets the position of the last applied event, because a rebuild is about to clear the
    /// store.
    fn rewind_projection(&self, reply: StoreReply<()>) {
        reply.send(Ok(()));
    }

    /// Runs a `CREATE TABLE` statement outside a transaction, as MySQL requires.
    fn create_table(&self, _definition: String, reply: StoreReply<()>) {
        reply.send(Err(ParticipantError::new("this store creates tables only in a transaction")));
    }

    /// Lists the prepared transactions.
    fn list_prepared(&self, reply: StoreReply<Vec<CoordinationId>>);

    /// Deletes the markers of coordinations that have finished in all stores. There is no response,
    /// and a crash may lose the call, because a leftover marker is harmless.
    fn forget(&self, _ids: Vec<CoordinationId>) {}

    /// Deletes everything that the store has recorded about these coordinations, then responds. The
    /// journal deletes them next, after which their ids may be reused.
    fn clear(&self, ended: Vec<EndedCoordination>, reply: StoreReply<()>) {
        self.forget(ended.into_iter().map(|one| one.id).collect());
        reply.send(Ok(()));
    }

    /// Whether it may take a new two-phase commit for an earlier one with the same id, unless
    /// [`Participant::clear`] was called.
    fn must_be_cleared(&self) -> bool {
        false
    }

    /// Whether the store implements [`Participant::raise_token_floor`]. If so, its prepares get an
    /// additional fence for the floor.
    fn has_token_floor(&self) -> bool {
        false
    }

    /// Raises a floor, and then forgets the tokens of the keys below [`TokenFloor::limit`].
    fn raise_token_floor(&self, _floor: TokenFloor, reply: StoreReply<()>) {
        reply.send(Ok(()));
    }

    /// Lets a new lock manager continue: lowers its floor, and the tokens of the keys, to
    /// `floor.token`. First raises the other floors to the highest of those, so that the former
    /// holders of other managers stay rejected. The caller must hold the lock of the entire store.
    fn lower_tokens(&self, _floor: TokenFloor, reply: StoreReply<()>) {
        reply.send(Ok(()));
    }

    /// Removes the keys and ids of finished transactions from the store's own log, if it has one.
    fn purge(&self, reply: StoreReply<()>) {
        reply.send(Ok(()));
    }

    /// Reads the committed value of a key.
    fn get(&self, _key: String, reply: StoreReply<Option<Value>>) {
        reply.send(Err(ParticipantError::new("this store does not support reading by key")));
    }

    /// Lists committed keys with this prefix, starting at a cursor.
    fn keys(&self, _prefix: String, _cursor: Option<String>, reply: StoreReply<KeyPage>) {
        reply.send(Err(ParticipantError::new("this store does not support listing keys")));
    }

    /// Reads committed rows with a read-only statement.
    fn fetch(&self, statement: String, parameters: Vec<Value>, reply: StoreReply<Rows>) {
        self.fetch_until(statement, parameters, Cancellation::default(), reply);
    }

    /// Like [`Self::fetch`], but a cancellation stops the statement, and then the call fails.
    fn fetch_until(&self, _: String, _: Vec<Value>, _: Cancellation, reply: StoreReply<Rows>) {
        reply.send(Err(ParticipantError::new("this store does not support SQL statements")));
    }

    /// Returns a snapshot of the committed rows, which [`RowSnapshot::take`] pins to a point in
    /// time. `None` if the store has no rows. A brief one may occupy a connection of the pool.
    fn snapshot(&self, _is_brief: bool) -> Option<Box<dyn RowSnapshot>> {
        None
    }

    /// Describes the durability of the server's acknowledgements: the name of the level, whether
    /// they survive a machine crash, and an explanation. `None` if this does not apply.
    fn explain_durability(&self) -> Option<(&'static str, bool, &'static str)> {
        None
    }

    /// Closes files, connections and threads. Prepared transactions stay prepared.
    fn close(&self) {}
}
