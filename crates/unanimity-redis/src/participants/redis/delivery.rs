//! Commits, aborts and lists prepared transactions, and deletes markers.
//!
//! Commits and aborts are scripts. Invariants: the response is only "never prepared" if the id has
//! neither staged writes nor a marker; an abort is only acknowledged once nothing is staged and a
//! later prepare would be rejected; both responses are as durable as the server's settings allow.

use tokio::time::Instant;

use crate::base::failpoint;
use crate::model::ids::CoordinationId;
use crate::model::outcome::{Acknowledgement, Decision};
use crate::model::time::Timestamp;
use crate::participants::{
    DeliveryCall, EndedCoordination, NOT_ATTACHED, already, failpoints_of, parse_creation,
};

use super::connection::CallError;
use super::handshake::note_creation;
use super::keys::text_of;
use super::scope::{CREATED_KEY, Scope};
use super::script::{Script, ScriptCall, ScriptResponse};
use super::{Inner, deadline, markers};

/// The number of markers that one command deletes.
const FORGET_BATCH: usize = 500;
/// How long a prepare is rejected after its abort. No call stays in flight for longer.
const ABORT_MARKER_SECONDS: u64 = 86_400;

/// Commits or discards a prepared transaction. An abort that finds none blocks any later prepare.
/// Both scripts are idempotent. After an error, the outcome is unknown.
pub(super) async fn deliver(
    inner: &Inner,
    call: &DeliveryCall,
    decision: Decision,
) -> Result<Acknowledgement, String> {
    let (scope, (before, after)) = (inner.scope().ok_or(NOT_ATTACHED)?, failpoints_of(decision));
    failpoint::hit(before, scope.store.as_str());
    let script = if decision == Decision::Commit { Script::Commit } else { Script::Abort };
    let mut script_call = ScriptCall::new(script, &scope);
    script_call.text(&call.id).text(scope.holder(&call.id));
    if script == Script::Abort {
        script_call.text(ABORT_MARKER_SECONDS);
    } else {
        script_call.text(call.attempt.map_or_default(|it| markers::score(it.time())));
    }
    let by = deadline(call.timeout);
    let words = run_with_retry(inner, &script_call, by).await.map_err(CallError::message)?;
    let answer = match words.text(0).as_str() {
        "done" => Acknowledgement::Done,
        "never" => Acknowledgement::NeverPrepared,
        outcome @ ("aborted" | "committed") => already(outcome),
        word => return Err(format!("unexpected response '{word}' from the server")),
    };
    inner.connection.wait_until_durable(by).await?;
    failpoint::hit(after, scope.store.as_str());
    Ok(answer)
}

/// Runs a script, and retries it if the response is lost.
pub(super) async fn run_with_retry(
    inner: &Inner,
    script_call: &ScriptCall,
    by: Instant,
) -> Result<ScriptResponse, CallError> {
    match inner.connection.run(script_call, by).await {
        Err(CallError::Lost(_)) if Instant::now() < by => {
            inner.connection.run(script_call, by).await
        }
        answer => answer,
    }
}

/// Lists the ids that are prepared under the store's scope.
pub(super) async fn list(inner: &Inner) -> Result<Vec<CoordinationId>, String> {
    let scope = inner.scope().ok_or(NOT_ATTACHED)?;
    let answer = inner.ask(redis::cmd("HKEYS").arg(scope.prepared())).await?;
    // FLUSHDB changes the store's identity without closing the connection.
    let created = inner.ask(redis::cmd("GET").arg(CREATED_KEY)).await?;
    note_creation(&inner.connection, &created)?;
    let ids = answer.as_sequence().unwrap_or_default().iter().filter_map(text_of);
    Ok(ids.filter_map(|id| CoordinationId::new(id).ok()).collect())
}

/// Implements [`crate::participants::Participant::read_creation`].
pub(super) async fn creation(inner: &Inner) -> Result<Option<Timestamp>, String> {
    let created = inner.ask(redis::cmd("GET").arg(CREATED_KEY)).await?;
    if let Some(text) = text_of(&created) {
        return parse_creation(text);
    }
    // After FLUSHDB, only a new connection restores the key, and later work may have committed.
    let size = inner.ask(&redis::cmd("DBSIZE")).await?;
    Ok(matches!(size, redis::Value::Int(0)).then_some(Timestamp(i64::MAX)))
}

/// Deletes all stored state of finished coordinations.
pub(super) async fn clear(inner: &Inner, ended: &[EndedCoordination]) -> Result<(), String> {
    let scope = inner.scope().ok_or(NOT_ATTACHED)?;
    for portion in ended.chunks(FORGET_BATCH) {
        let ids: Vec<&str> = portion.iter().map(|one| one.id.as_str()).collect();
        let rows: Vec<String> = portion.iter().flat_map(Scope::rows).collect();
        inner.ask(redis::cmd("ZREM").arg(scope.committed()).arg(&ids)).await?;
        inner.ask(redis::cmd("ZREM").arg(scope.aborted()).arg(&ids)).await?;
        if !rows.is_empty() {
            inner.ask(redis::cmd("HDEL").arg(scope.steps()).arg(&rows)).await?;
            inner.ask(redis::cmd("ZREM").arg(scope.steps_by_time()).arg(&rows)).await?;
        }
    }
    Ok(())
}

/// Deletes markers. A leftover marker is harmless, so failures are only logged.
pub(super) async fn forget(inner: &Inner, scope: &Scope, ids: &[CoordinationId]) {
    failpoint::hit("store_forget", scope.store.as_str());
    for portion in ids.chunks(FORGET_BATCH) {
        let ids: Vec<&str> = portion.iter().map(CoordinationId::as_str).collect();
        if let Err(error) = inner.ask(redis::cmd("ZREM").arg(scope.committed()).arg(&ids)).await {
            tracing::debug!(
                error,
                "could not delete the marker keys of finished transactions; leaving them in place"
            );
            return;
        }
    }
    failpoint::hit("store_forgotten", scope.store.as_str());
}
