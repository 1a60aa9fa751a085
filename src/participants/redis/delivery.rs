//! Commits, aborts and lists prepared transactions, and deletes markers.
//!
//! Commits and aborts are scripts. Invariants: the response is only "never prepared" if the id has
//! neither staged writes nor a marker; an abort is only acknowledged once nothing is staged and a
//! later prepare would be rejected; both responses are as durable as the server's settings allow.

use std::time::Duration;

use tokio::time::Instant;

use crate::base::failpoint;
use crate::model::ids::CoordinationId;
use crate::model::outcome::Acknowledgement;
use crate::participants::{DeliveryCall, EndedCoordination};

use super::connection::CallError;
use super::keys::text_of;
use super::scope::Scope;
use super::script::{Script, ScriptCall, ScriptResponse};
use super::{Inner, deadline};

/// The number of markers that one command deletes.
const FORGET_BATCH: usize = 500;
const FORGET_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a prepare is rejected after its abort. No call stays in flight for longer.
const ABORT_MARKER_SECONDS: u64 = 86_400;

/// Makes a prepared transaction's changes visible.
pub(super) async fn commit(inner: &Inner, call: &DeliveryCall) -> Acknowledgement {
    let Some(scope) = inner.scope() else { return not_attached() };
    failpoint::hit("store_commit", scope.store.as_str());
    let mut script_call = ScriptCall::new(Script::Commit, &scope);
    script_call.text(&call.id).text(scope.holder(&call.id));
    let answer = deliver(inner, &script_call, call.timeout, |word| match word {
        "done" => Some(Acknowledgement::Done),
        "never" => Some(Acknowledgement::NeverPrepared),
        "aborted" => Some(failed("it was already aborted in this store")),
        _ => None,
    })
    .await;
    failpoint::hit("store_committed", scope.store.as_str());
    answer
}

/// Discards a prepared transaction. If there is none, blocks any later prepare.
pub(super) async fn abort(inner: &Inner, call: &DeliveryCall) -> Acknowledgement {
    let Some(scope) = inner.scope() else { return not_attached() };
    failpoint::hit("store_abort", scope.store.as_str());
    let mut script_call = ScriptCall::new(Script::Abort, &scope);
    script_call.text(&call.id).text(scope.holder(&call.id)).text(ABORT_MARKER_SECONDS);
    let answer = deliver(inner, &script_call, call.timeout, |word| match word {
        "done" => Some(Acknowledgement::Done),
        "committed" => Some(failed("it was already committed in this store")),
        _ => None,
    })
    .await;
    failpoint::hit("store_aborted", scope.store.as_str());
    answer
}

fn failed(message: &str) -> Acknowledgement {
    Acknowledgement::Failed { message: message.to_owned() }
}

fn unknown(message: impl Into<String>) -> Acknowledgement {
    Acknowledgement::Unknown { message: message.into() }
}

fn not_attached() -> Acknowledgement {
    unknown("the store is not open; start a service that uses it")
}

/// Runs a commit or abort script. Both are idempotent, so the script is retried if the response is
/// lost.
async fn deliver(
    inner: &Inner,
    script_call: &ScriptCall,
    timeout: Duration,
    read: impl Fn(&str) -> Option<Acknowledgement>,
) -> Acknowledgement {
    let by = deadline(timeout);
    let words = match run_with_retry(inner, script_call, by).await {
        Ok(words) => words,
        Err(error) => return unknown(error.message()),
    };
    let word = words.text(0);
    let Some(answer) = read(&word) else {
        return unknown(format!("unexpected response '{word}' from the server"));
    };
    match inner.connection.wait_until_durable(by).await {
        Ok(()) => answer,
        Err(message) => unknown(message),
    }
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

/// Lists the ids that are prepared under this scope.
pub(super) async fn list(
    inner: &Inner,
    scope: &Scope,
    by: Instant,
) -> Result<Vec<CoordinationId>, String> {
    let answer = inner.connection.ask(redis::cmd("HKEYS").arg(scope.prepared()), by).await;
    let answer = answer.map_err(CallError::message)?;
    let ids = answer.as_sequence().unwrap_or_default().iter().filter_map(text_of);
    Ok(ids.filter_map(|id| CoordinationId::new(id).ok()).collect())
}

/// Deletes all stored state of finished coordinations.
pub(super) async fn clear(
    inner: &Inner,
    scope: &Scope,
    ended: &[EndedCoordination],
) -> Result<(), String> {
    for portion in ended.chunks(FORGET_BATCH) {
        let ids: Vec<&str> = portion.iter().map(|one| one.id.as_str()).collect();
        let rows: Vec<String> = portion.iter().flat_map(Scope::rows).collect();
        let mut commands = vec![
            redis::cmd("ZREM").arg(scope.committed()).arg(&ids).to_owned(),
            redis::cmd("ZREM").arg(scope.aborted()).arg(&ids).to_owned(),
        ];
        if !rows.is_empty() {
            commands.push(redis::cmd("HDEL").arg(scope.steps()).arg(&rows).to_owned());
            commands.push(redis::cmd("ZREM").arg(scope.steps_by_time()).arg(&rows).to_owned());
        }
        for command in commands {
            let answer = inner.connection.ask(&command, deadline(FORGET_TIMEOUT)).await;
            answer.map_err(CallError::message)?;
        }
    }
    Ok(())
}

/// Deletes markers. A leftover marker is harmless, so failures are only logged.
pub(super) async fn forget(inner: &Inner, scope: &Scope, ids: &[CoordinationId]) {
    failpoint::hit("store_forget", scope.store.as_str());
    for portion in ids.chunks(FORGET_BATCH) {
        let ids: Vec<&str> = portion.iter().map(CoordinationId::as_str).collect();
        let command = redis::cmd("ZREM").arg(scope.committed()).arg(&ids).to_owned();
        if let Err(error) = inner.connection.ask(&command, deadline(FORGET_TIMEOUT)).await {
            let error = error.message();
            tracing::debug!(
                error,
                "could not delete the marker keys of finished transactions; leaving them in place"
            );
            return;
        }
    }
    failpoint::hit("store_forgotten", scope.store.as_str());
}
