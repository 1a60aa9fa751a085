//! Steps in Redis. One script applies an operation and writes its barrier row.
//!
//! Steps are optimistic. The rules of `barrier.rs` are applied here to the rows that we expect, and
//! the script only does the work if the actual rows match. Otherwise it returns them, and the rules
//! are applied again. A new operation expects no rows, so it takes a single call. Invariants: the
//! effect and its row are written by the same script run; a key that a prepared transaction holds
//! is neither written nor checked; a repeated step gets its result from its row.

use tokio::time::Instant;

use crate::base::failpoint;
use crate::model::request::CoordinationType;
use crate::model::step::{StepAnswer, Work};
use crate::model::value::Value;
use crate::participants::ExecuteCall;
use crate::participants::barrier::{self, BarrierState};

use super::connection::CallError;
use super::delivery::run_with_retry;
use super::operation::ScriptOperation;
use super::scope::{Scope, row};
use super::script::{Script, ScriptCall, ScriptResponse};
use super::{Inner, deadline};

/// The maximum number of expired rows that each step removes.
const PURGED_MAX: u32 = 4;
/// Each of an operation's two rows is written only once, so three calls are always enough.
const CALLS_MAX: u32 = 4;

/// Runs a step, unless it has already run.
pub(super) async fn step(inner: &Inner, call: &ExecuteCall) -> StepAnswer {
    let Some(scope) = inner.scope() else {
        return barrier::away(inner.unattached());
    };
    failpoint::hit("store_step", scope.store.as_str());
    let by = deadline(call.timeout);
    let answer = run(inner, &scope, call, by).await.unwrap_or_else(|answer| answer);
    // Wait even for a repeated step, because the earlier call's effect may not be on disk yet.
    if let StepAnswer::Done { .. } = answer {
        if let Err(message) = inner.connection.wait_until_durable(by).await {
            return barrier::unknown(message);
        }
        failpoint::hit("store_step_committed", scope.store.as_str());
    }
    answer
}

/// The response for a step that the server's ACL forbids. A step that cannot be abandoned is
/// retried for a while, because changing the rules may take several commands.
fn denied(inner: &Inner, call: &ExecuteCall, message: String) -> StepAnswer {
    let is_decided =
        call.work == Work::Compensate || call.request.kind == CoordinationType::EventualConsistency;
    let work = row(call.id(), &call.operation().id, call.work);
    if is_decided && inner.denials.should_retry(&work) {
        barrier::conflicted(message)
    } else {
        barrier::failed(message)
    }
}

async fn run(
    inner: &Inner,
    scope: &Scope,
    call: &ExecuteCall,
    by: Instant,
) -> Result<StepAnswer, StepAnswer> {
    let say = |what: String| barrier::prefix_compensation(call, what);
    // A compensation must read the rows first, to learn what was done.
    let mut state = (call.work == Work::Execute).then(BarrierState::default);
    for _ in 0..CALLS_MAX {
        let planned = state.as_ref().map_or(Ok(None), |state| state.plan(call))?;
        let operation = planned.as_ref().map(|it| ScriptOperation::read(it, &inner.prefix));
        let operation = operation.transpose().map_err(|what| barrier::failed(say(what)))?;
        let script_call = script_call(scope, call, state.as_ref(), operation.as_ref())?;
        // The server reports errors before any effect, or after the script has removed its row.
        let words = run_with_retry(inner, &script_call, by).await.map_err(|error| match error {
            CallError::Unreachable(message) | CallError::Refused(message) => barrier::away(message),
            CallError::Failed(message) => barrier::failed(message),
            CallError::Denied(message) => denied(inner, call, message),
            CallError::Lost(message) => barrier::unknown(message),
        })?;
        if words.text(0) == "rows" {
            state = Some(rows(&words));
            continue;
        }
        return Ok(match (words.text(0).as_str(), &operation) {
            ("done", None) => barrier::done(&Value::Null),
            ("done", Some(_)) => barrier::done(&barrier::key_result(words.flag(1))),
            ("forbidden", Some(it)) => denied(inner, call, say(it.forbidden())),
            ("held", Some(it)) => barrier::conflicted(it.held_by(&words.text(1)).map(say)),
            ("check", Some(it)) => barrier::failed(it.check_failed(&words.text(1)).map(say)),
            (word, _) => barrier::unknown(format!("unexpected response '{word}' from the server")),
        });
    }
    let message = "the step kept conflicting with concurrent attempts to run or compensate it";
    Ok(barrier::retryable_failure(message))
}

/// Builds the script's arguments. Without an expected `state`, the script only reads the rows.
fn script_call(
    scope: &Scope,
    call: &ExecuteCall,
    state: Option<&BarrierState>,
    operation: Option<&ScriptOperation<'_>>,
) -> Result<ScriptCall, StepAnswer> {
    let field = |work| row(call.id(), &call.operation().id, work);
    let mut script_call = ScriptCall::new(Script::Step, scope);
    script_call.text(field(Work::Execute)).text(field(Work::Compensate));
    let Some(state) = state else {
        // This never matches the actual rows, so the script returns them.
        script_call.text("0").text("look");
        return Ok(script_call);
    };
    script_call.flag(state.executed.is_some()).flag(state.compensated.is_some());
    script_call.text(barrier::RETENTION.as_secs()).text(PURGED_MAX);
    script_call.flag(call.work == Work::Compensate).flag(operation.is_some());
    if let Some(operation) = operation {
        operation.add_to(&mut script_call);
    }
    // The script chooses between the rows for a key that did not exist before, and one that did.
    let result = |existed| operation.map_or(Value::Null, |_| barrier::key_result(existed));
    let absent = state.new_rows(call, &result(false))?;
    let existed = state.new_rows(call, &result(true))?;
    script_call.text(absent.len());
    for ((work, absent), (_, existed)) in absent.into_iter().zip(existed) {
        // JSON is never empty, so an empty string means that the work never ran.
        let [absent, existed] = [absent, existed].map(Option::unwrap_or_default);
        script_call.text(field(work)).text(absent).text(existed);
    }
    Ok(script_call)
}

/// Parses the rows that the script returned.
fn rows(words: &ScriptResponse) -> BarrierState {
    let mut state = BarrierState::default();
    for (work, index) in [(Work::Execute, 1), (Work::Compensate, 3)] {
        if words.flag(index) {
            let json = words.text(index + 1);
            state.add_row(work.as_str(), (!json.is_empty()).then_some(json.as_str()));
        }
    }
    state
}
