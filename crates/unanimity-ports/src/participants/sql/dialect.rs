//! The parts of the shared SQL store that depend on the server's dialect.
//!
//! An implementation provides the server's way to prepare, commit and abort, and any SQL that
//! differs. Invariant: an operation's statement is only sent inside a transaction that the dialect
//! has opened, even if an earlier request failed.

use crate::model::failure::Explanation;
use crate::model::ids::{ClusterId, CoordinationId, StoreName};
use crate::model::outcome::{Acknowledgement, Decision};
use crate::model::sql::Syntax;
use crate::model::value::Value;
use crate::participants::barrier::BarrierState;
use crate::participants::last_resource::LastResourceUse;
use crate::participants::{DeliveryCall, EndedCoordination, PrepareCall, Rows};
use crate::protocol::token_floor::TokenFloor;

use super::generated_ids;
use super::habits;
use super::markers::MarkerDialect;
use super::pool::Connector;
use super::statement::Statement;
use super::step::{StepAttempt, StepError};
use super::{Attempt, AttemptError, Lease, Scope, Store};

/// An SQL dialect, together with the state that one store keeps for its server.
pub trait Dialect:
    DeliveryDialect<Self> + MarkerDialect<Self> + StepDialect<Self> + Sized + Send + Sync + 'static
{
    type Connector: Connector;
    /// Generates the names of transactions on the server.
    type Names: Send + Sync + 'static;
    /// Identifies the connection whose statement should be cancelled.
    type CancelKey: Send + Sync;
    /// One of the server's limited slots for prepared transactions.
    type Slot: Send;

    const SYNTAX: Syntax;
    /// Whether a prepared transaction occupies its connection until it finishes.
    const KEEPS_CONNECTIONS: bool;
    /// Whether the server itself cancels a step's statement at the deadline.
    const HAS_STATEMENT_TIMEOUT: bool;
    /// Whether a query is sent once more if its connection breaks, as after a restart.
    const REPEATS_LOST_QUERY: bool = false;
    /// An expression that is true on a read-only server, such as a standby.
    const IS_READ_ONLY: &'static str;

    /// Returns the reason why a statement cannot be part of a coordination, if any.
    fn refusal(statement: &str) -> Option<String>;

    /// Like [`Dialect::refusal`], for a query and its parameters.
    fn query_refusal(statement: &str, parameters: &[Value]) -> Option<String> {
        Self::refusal(statement)
            .or_else(|| habits::refusal(statement, parameters, Some(false), Self::SYNTAX))
            .or_else(|| generated_ids::query_refusal(statement, Self::SYNTAX))
    }

    /// Rejects a value that no column can hold.
    fn check_value(_value: &Value) -> Result<(), String> {
        Ok(())
    }

    /// Whether a statement appears to be read-only.
    fn is_read(statement: &str) -> bool;

    /// Encodes a string as an SQL literal.
    fn literal(text: &str) -> String;

    /// When the store acts as the last resource of a coordination.
    fn usage(&self) -> LastResourceUse;

    /// Reloads the server settings that [`Dialect::usage`] depends on, if a restart can change
    /// them.
    fn refresh_usage(_store: &Store<Self>) -> impl Future<Output = Result<(), String>> + Send {
        std::future::ready(Ok(()))
    }

    /// Closes any connections that are held outside the pool.
    fn close(&self) {}

    /// Checks the server and creates missing tables.
    fn attach(
        store: &Store<Self>,
        cluster: &ClusterId,
        name: &StoreName,
    ) -> impl Future<Output = Result<Self::Names, String>> + Send;

    /// Reads committed rows.
    fn fetch(
        lease: &mut Lease<Self>,
        statement: &str,
        parameters: &[Value],
    ) -> impl Future<Output = Result<Rows, QueryError>> + Send;

    /// Begins a transaction that reads from a snapshot taken now.
    fn begin_snapshot(lease: &mut Lease<Self>) -> impl Future<Output = Result<(), String>> + Send;

    /// Ends that transaction, and marks the lease as clean.
    fn end_snapshot(lease: &mut Lease<Self>) -> impl Future<Output = Result<(), String>> + Send;

    /// Reads rows in the current transaction, which stays open even if the statement fails.
    fn fetch_in(
        lease: &mut Lease<Self>,
        statement: &str,
        parameters: &[Value],
    ) -> impl Future<Output = Result<Rows, String>> + Send;

    fn cancel_key(lease: &mut Lease<Self>) -> Self::CancelKey;

    /// Sends one request to cancel the statement that is running on a connection.
    fn cancel(store: &Store<Self>, key: &Self::CancelKey) -> impl Future<Output = ()> + Send;

    /// Kills a connection that did not react to cancel requests.
    fn disconnect(_: &Store<Self>, _: &Self::CancelKey) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Runs statements that appear to be reads, and keeps nothing. Returns false if one of them
    /// writes.
    fn read(
        attempt: &Attempt<'_, Self>,
        lease: &mut Lease<Self>,
    ) -> impl Future<Output = Result<bool, Explanation>> + Send;

    /// Runs the statements and prepares the transaction.
    fn prepare(
        attempt: &Attempt<'_, Self>,
        lease: &mut Lease<Self>,
    ) -> impl Future<Output = Result<(), AttemptError>> + Send;

    /// Requests a slot. Slots are granted in the order of these calls.
    fn enter(store: &Store<Self>, call: &PrepareCall) -> Self::Slot;

    /// Waits until the slot is granted.
    fn admitted(
        _: &Attempt<'_, Self>,
        _: &mut Self::Slot,
    ) -> impl Future<Output = Result<(), AttemptError>> + Send {
        std::future::ready(Ok(()))
    }

    /// Keeps the slot and, if the dialect needs it, the connection that prepared the transaction.
    fn keep(attempt: &Attempt<'_, Self>, lease: Lease<Self>, slot: Self::Slot);

    /// Runs the statements and commits them together with `row`, the statement that writes the
    /// decision.
    fn decide(
        attempt: &Attempt<'_, Self>,
        lease: &mut Lease<Self>,
        row: &str,
    ) -> impl Future<Output = Result<(), AttemptError>> + Send;

    /// Deletes markers together with their COMMIT rows. If the journal is about to delete these
    /// coordinations, they are also given as `ended`, and all of their rows are deleted.
    fn forget(
        store: &Store<Self>,
        scope: &Scope<Self::Names>,
        ids: &[CoordinationId],
        ended: Option<&[EndedCoordination]>,
    ) -> impl Future<Output = Result<(), String>> + Send;

    /// Raises a floor, and forgets a batch of the old keys that sort after a resource. Returns the
    /// last one, if there were any.
    fn forget_tokens(
        store: &Store<Self>,
        floor: &TokenFloor,
        after: &str,
    ) -> impl Future<Output = Result<Option<String>, String>> + Send;

    /// Returns SQL that runs `insert` unless the row exists, and then `select`.
    fn insert_once(insert: &str, select: &str) -> String;

    /// Runs internal SQL and returns its last row. Returns `None` if the database cannot encode the
    /// SQL, in which case no row can exist for that id.
    fn last_row(
        store: &Store<Self>,
        text: &str,
    ) -> impl Future<Output = Result<Option<Vec<Option<String>>>, String>> + Send;
}

/// The part of the dialect `D` that finds and finishes prepared transactions.
pub trait DeliveryDialect<D: Dialect> {
    /// Whether the marker shows that an id was committed.
    fn has_committed(
        store: &Store<D>,
        scope: &Scope<D::Names>,
        id: &CoordinationId,
    ) -> impl Future<Output = Result<bool, String>> + Send;

    /// Commits or aborts a prepared transaction. After an error, the outcome is unknown.
    fn deliver(
        store: &Store<D>,
        scope: &Scope<D::Names>,
        call: &DeliveryCall,
        decision: Decision,
    ) -> impl Future<Output = Result<Acknowledgement, String>> + Send;

    /// Lists the ids that are prepared under a scope.
    fn list(
        lease: &mut Lease<D>,
        scope: &Scope<D::Names>,
    ) -> impl Future<Output = Result<Vec<CoordinationId>, String>> + Send;
}

/// The part of the dialect `D` that runs the transaction of a step.
pub trait StepDialect<D: Dialect> {
    /// The state that a step's transaction reads at the start and needs for its commit.
    type StepStart: Send + Sync;

    /// Begins a step's transaction, and reads the operation's barrier rows. Rolls back on failure.
    fn begin_step(
        step: &StepAttempt<'_, D>,
        lease: &mut Lease<D>,
    ) -> impl Future<Output = Result<(BarrierState, Self::StepStart), StepError>> + Send;

    /// Executes a step's statement. Returns the number of affected rows, and the returned rows, if
    /// any.
    fn execute_step(
        step: &StepAttempt<'_, D>,
        lease: &mut Lease<D>,
        statement: &Statement<'_>,
    ) -> impl Future<Output = Result<(u64, Option<Vec<Value>>), StepError>> + Send;

    /// Runs the statements that write the operation's barrier rows, and commits. Rolls back on
    /// failure.
    fn commit_step(
        step: &StepAttempt<'_, D>,
        lease: &mut Lease<D>,
        start: &Self::StepStart,
        rows: &[String],
    ) -> impl Future<Output = Result<(), StepError>> + Send;

    /// Rolls back, and marks the lease clean if no transaction remains open on its connection.
    /// Returns an addition to the error message, which is empty unless changes remain.
    fn roll_back(lease: &mut Lease<D>) -> impl Future<Output = &'static str> + Send;

    /// Deletes a batch of expired barrier rows.
    fn purge_steps(lease: &mut Lease<D>) -> impl Future<Output = Result<(), String>> + Send;
}

/// Why a query has failed.
pub struct QueryError {
    pub reason: String,
    /// Whether the connection broke, which is an outage even if the server is back already.
    pub is_lost: bool,
}

impl From<String> for QueryError {
    fn from(reason: String) -> Self {
        Self { reason, is_lost: false }
    }
}
