//! Steps in SQL stores. One transaction applies an operation and writes its barrier row.
//!
//! The dialect begins the transaction, reads the operation's barrier rows, executes the statement,
//! and commits it together with the new rows. See `barrier.rs` for the rules. Invariants: a failure
//! before the commit is sent has no effect; after that, a missing response means that the outcome
//! is unknown. Row locks protect other prepared transactions, and a step waits for them only up to
//! its timeout.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::base::failpoint;
use crate::model::failure::{Explanation, FailureKind};
use crate::model::step::StepAnswer;
use crate::model::value::Value;
use crate::participants::ExecuteCall;
use crate::participants::barrier::{self, BarrierState};

use super::cancellation::run_until;
use super::statement::Statement;
use super::{Dialect, Lease, Scope, Store, TIMEOUT_MAX};

/// The maximum number of attempts when connections fail, or another step of the same operation is
/// running.
const ATTEMPTS_MAX: u32 = 5;

/// Why a step was not performed.
pub enum StepError {
    /// The step is not retried.
    Final(StepAnswer),
    /// The step had no effect, and a retry may succeed.
    Retry(StepAnswer),
}

/// A permanent failure: the step had no effect, and a retry would fail too.
pub fn refused(message: impl Into<Explanation>) -> StepError {
    StepError::Final(barrier::failed(message))
}

/// One attempt at a step, on one connection.
pub struct StepAttempt<'a, D: Dialect> {
    pub store: &'a Store<D>,
    pub scope: &'a Scope<D::Names>,
    pub call: &'a ExecuteCall,
    /// The time remaining until the deadline.
    pub left: Duration,
    pub is_retry: bool,
    is_commit_sent: AtomicBool,
}

/// Runs a step, unless it has already run.
pub(super) async fn run<D: Dialect>(store: &Store<D>, call: &ExecuteCall) -> StepAnswer {
    let scope = match store.attached() {
        Ok(scope) => scope,
        Err(reason) => return barrier::away(reason),
    };
    let deadline = Instant::now() + call.timeout.min(TIMEOUT_MAX);
    let mut tries = 0;
    loop {
        tries += 1;
        let mut lease = match store.lease_until(deadline).await {
            Ok(lease) => lease,
            Err(reason) => return barrier::away(reason),
        };
        let left = deadline.saturating_duration_since(Instant::now());
        let is_commit_sent = AtomicBool::new(false);
        let attempt =
            StepAttempt { store, scope: &scope, call, left, is_retry: tries > 1, is_commit_sent };
        let key = (!D::HAS_STATEMENT_TIMEOUT).then(|| D::cancel_key(&mut lease));
        let work = attempt.run(&mut lease);
        let (ended, is_cancelled) = run_until(store, key, sleep_until(deadline), work).await;
        if is_cancelled {
            lease.discard();
        }
        match ended {
            Ok(Ok(answer) | Err(StepError::Final(answer))) => return answer,
            Ok(Err(StepError::Retry(answer))) if tries == ATTEMPTS_MAX => return answer,
            Ok(Err(StepError::Retry(_))) => {}
            Err(reason) if attempt.is_commit_sent() => {
                return barrier::unknown(format!("no response to COMMIT: {reason}"));
            }
            // Dropping the lease closes the connection, which rolls back.
            Err(reason) => {
                return barrier::retryable_failure(Explanation::new(reason, FailureKind::Timeout));
            }
        }
    }
}

impl<D: Dialect> StepAttempt<'_, D> {
    async fn run(&self, lease: &mut Lease<D>) -> Result<StepAnswer, StepError> {
        failpoint::hit("store_step", self.scope.store.as_str());
        let (state, start) = D::begin_step(self, lease).await?;
        let (rows, result) = match self.perform(lease, &state).await {
            Ok(recorded) => recorded,
            Err(mut error) => {
                let remains = D::roll_back(lease).await;
                if let StepError::Final(StepAnswer::Failed { message, .. }) = &mut error {
                    message.push_str(remains);
                }
                return Err(error);
            }
        };
        failpoint::hit("store_step_done", self.scope.store.as_str());
        self.is_commit_sent.store(true, Ordering::Relaxed);
        D::commit_step(self, lease, &start, &rows).await?;
        failpoint::hit("store_step_committed", self.scope.store.as_str());
        Ok(StepAnswer::Done { result })
    }

    /// Returns the statements that write the missing barrier rows, and the step's result.
    async fn perform(
        &self,
        lease: &mut Lease<D>,
        state: &BarrierState,
    ) -> Result<(Vec<String>, Value), StepError> {
        let refuse = |what: String| refused(barrier::prefix_compensation(self.call, what));
        let mut result = Value::Null;
        if let Some(operation) = state.plan(self.call).map_err(StepError::Final)? {
            let statement = Statement::read::<D>(&operation).map_err(refuse)?;
            let (affected, rows) = D::execute_step(self, lease, &statement).await?;
            if rows.as_ref().is_some_and(|rows| rows.len() > barrier::RESULT_ROWS_MAX) {
                let reason = barrier::too_many_rows();
                return Err(refused(format!("{} was rejected: {reason}", self.name())));
            }
            if let Some(reason) = statement.mismatch(affected) {
                return Err(refused(reason.map(|it| barrier::prefix_compensation(self.call, it))));
            }
            result = barrier::sql_result(i64::try_from(affected).unwrap_or(i64::MAX), rows);
        }
        let key = self.key().join(", ");
        let rows = state.new_rows(self.call, &result).map_err(StepError::Final)?;
        let rows = rows.into_iter().map(|(work, json)| {
            let (work, json) = (work.as_str(), json.as_deref().map_or("NULL".into(), D::literal));
            format!(
                "INSERT INTO unanimity_barrier (cluster_id, store_name, coordination_id, \
                 operation_id, work, result) VALUES ({key}, '{work}', {json})"
            )
        });
        Ok((rows.collect(), result))
    }

    /// Returns the SQL of the operation and of its compensation.
    pub fn statements(&self) -> impl Iterator<Item = &str> {
        let body = &self.call.operation().body;
        let undoing = body.get("compensation").and_then(|undoing| undoing.get("statement"));
        [body.get("statement"), undoing].into_iter().flatten().filter_map(Value::as_text)
    }

    /// Returns a statement that reads the operation's barrier rows.
    pub fn select_rows(&self) -> String {
        let [cluster, store, coordination, operation] = self.key();
        format!(
            "SELECT work, result FROM unanimity_barrier WHERE cluster_id = {cluster} \
             AND store_name = {store} AND coordination_id = {coordination} \
             AND operation_id = {operation}"
        )
    }

    fn key(&self) -> [String; 4] {
        let (cluster, store) = (self.scope.cluster.as_str(), self.scope.store.as_str());
        [cluster, store, self.call.id().as_str(), &self.call.operation().id].map(D::literal)
    }

    /// Whether the commit may have been sent.
    pub fn is_commit_sent(&self) -> bool {
        self.is_commit_sent.load(Ordering::Relaxed)
    }

    /// Describes the operation or its compensation in messages.
    pub fn name(&self) -> String {
        barrier::describe_work(self.call)
    }
}
