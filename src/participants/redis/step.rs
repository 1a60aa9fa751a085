//! Steps in Redis. One script applies an operation and writes its barrier row.
//!
//! Steps are optimistic. The rules of `barrier.rs` are applied here to the rows that we expect, and
//! the script only does the work if the actual rows match. Otherwise it returns them, and the rules
//! are applied again. A new operation expects no rows, so it takes a single call. Invariants: the
//! effect and its row are written by the same script run; a key that a prepared transaction holds
//! is neither written nor checked; a repeated step gets its result from its row.

use tokio::time::Instant;

use crate::base::failpoint;
use crate::model::operation::Operation;
use crate::model::request::CoordinationType;
use crate::model::step::{StepAnswer, Work};
use crate::model::value::Value;
use crate::participants::ExecuteCall;
use crate::participants::barrier::{self, BarrierState, StepAction};

use super::connection::CallError;
use super::delivery::run_with_retry;
use super::operation::ScriptOperation;
use super::scope::Scope;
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
    let answer = match run(inner, &scope, call, by).await {
        Ok(answer) => answer,
        Err(CallError::Denied(message)) => return denied(inner, call, message),
        Err(error) => return classify_error(error),
    };
    // Wait even for a repeated step, because the earlier call's effect may not be on disk yet.
    if let StepAnswer::Done { .. } = answer
        && let Err(message) = inner.connection.wait_until_durable(by).await
    {
        return barrier::unknown(message);
    }
    failpoint::hit("store_step_committed", scope.store.as_str());
    answer
}

/// The response for a step that the server's ACL forbids. A step that cannot be abandoned is
/// retried for a while, because changing the rules may take several commands.
fn denied(inner: &Inner, call: &ExecuteCall, message: String) -> StepAnswer {
    let is_decided =
        call.work == Work::Compensate || call.request.kind == CoordinationType::EventualConsistency;
    let work = Scope::row(call.id(), call.operation(), call.work);
    if is_decided && inner.denials.should_retry(&work) {
        barrier::conflicted(message)
    } else {
        barrier::failed(message)
    }
}

/// The response after an error. The server reports errors either before any effect, or after the
/// script has removed its row again.
fn classify_error(error: CallError) -> StepAnswer {
    match error {
        CallError::Unreachable(message) | CallError::Refused(message) => barrier::away(message),
        CallError::Failed(message) | CallError::Denied(message) => barrier::failed(message),
        CallError::Lost(message) => barrier::unknown(message),
    }
}

async fn run(
    inner: &Inner,
    scope: &Scope,
    call: &ExecuteCall,
    by: Instant,
) -> Result<StepAnswer, CallError> {
    let mut state = BarrierState::default();
    for attempt in 0..CALLS_MAX {
        // A compensation must read the rows first, to learn what was done.
        let knows_rows = attempt > 0 || call.work == Work::Execute;
        let task = match knows_rows.then(|| state.action(call.work)) {
            // It only reads the rows.
            None => ScriptTask::default(),
            Some(StepAction::Answer(answer)) => return Ok(answer),
            Some(StepAction::RecordEmpty) => ScriptTask::empty(),
            Some(StepAction::Perform) => match ScriptTask::perform(call, &state) {
                Ok(task) => task,
                Err(message) => return Ok(barrier::failed(message)),
            },
        };
        let operation = task
            .operation
            .as_ref()
            .map(|operation| ScriptOperation::read(operation, &inner.prefix));
        let operation = match operation.transpose() {
            Ok(operation) => operation,
            Err(message) => {
                return Ok(barrier::failed(barrier::prefix_compensation(call, message)));
            }
        };
        let script_call = match task.call(scope, call, &state, operation.as_ref()) {
            Ok(script_call) => script_call,
            Err(what) => {
                return Ok(barrier::failed(format!("{}: {what}", barrier::describe_work(call))));
            }
        };
        let words = run_with_retry(inner, &script_call, by).await?;
        match words.text(0).as_str() {
            "rows" => state = rows(&words),
            "forbidden" => {
                let message =
                    operation.as_ref().map_or_else(String::new, ScriptOperation::forbidden);
                return Err(CallError::Denied(barrier::prefix_compensation(call, message)));
            }
            _ => return Ok(read(&words, call, &task, operation.as_ref())),
        }
    }
    Ok(barrier::retryable_failure(
        "the step kept conflicting with concurrent attempts to run or compensate it".to_owned(),
    ))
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

/// The work for one script call.
#[derive(Default)]
struct ScriptTask {
    operation: Option<Operation>,
    /// The resulting rows for both cases: the key did not exist before, and it did.
    /// `None` if the task only reads the rows.
    after: Option<(BarrierState, BarrierState)>,
}

impl ScriptTask {
    fn empty() -> Self {
        let after = (BarrierState::never_executed(), BarrierState::never_executed());
        Self { operation: None, after: Some(after) }
    }

    fn perform(call: &ExecuteCall, state: &BarrierState) -> Result<Self, String> {
        let operation = state
            .operation(call)
            .map_err(|what| format!("{} {what}", barrier::describe_work(call)))?;
        let after = |existed: bool| state.with(call.work, result(operation.as_ref(), existed));
        Ok(Self { after: Some((after(false), after(true))), operation })
    }

    fn call(
        &self,
        scope: &Scope,
        call: &ExecuteCall,
        state: &BarrierState,
        operation: Option<&ScriptOperation<'_>>,
    ) -> Result<ScriptCall, String> {
        let field = |work| Scope::row(call.id(), call.operation(), work);
        let exists = |work| state.rows().any(|(there, _)| there == work);
        let mut script_call = ScriptCall::new(Script::Step, scope);
        script_call.text(field(Work::Execute)).text(field(Work::Compensate));
        let Some((absent, existed)) = &self.after else {
            // This never matches the actual rows, so the script returns them.
            script_call.text("0").text("look");
            return Ok(script_call);
        };
        script_call.flag(exists(Work::Execute)).flag(exists(Work::Compensate));
        script_call
            .text(barrier::RETENTION.as_secs())
            .text(PURGED_MAX)
            .flag(call.work == Work::Compensate);
        script_call.text(operation.iter().count());
        if let Some(operation) = operation {
            operation.add_to(&mut script_call);
        }
        let added = |after: &BarrierState| -> Result<Vec<(Work, String)>, String> {
            let new = after.new_rows(state);
            new.map(|(work, result)| Ok((work, encoded(result)?))).collect()
        };
        let (absent, existed) = (added(absent)?, added(existed)?);
        script_call.text(absent.len());
        for ((work, if_absent), (_, if_existed)) in absent.into_iter().zip(existed) {
            script_call.text(field(work)).text(if_absent).text(if_existed);
        }
        Ok(script_call)
    }
}

/// The result of the work, or `Null` if there is no operation.
fn result(operation: Option<&Operation>, existed: bool) -> Value {
    operation.map_or(Value::Null, |_| barrier::key_result(existed))
}

/// Encodes a row. JSON is never empty, so an empty string means that the work never ran.
fn encoded(result: Option<&Value>) -> Result<String, String> {
    result.map_or_else(|| Ok(String::new()), barrier::encode)
}

fn read(
    words: &ScriptResponse,
    call: &ExecuteCall,
    task: &ScriptTask,
    operation: Option<&ScriptOperation<'_>>,
) -> StepAnswer {
    let say = |what: &dyn Fn(&ScriptOperation<'_>) -> String| match operation {
        Some(operation) => barrier::prefix_compensation(call, what(operation)),
        None => barrier::describe_work(call),
    };
    match words.text(0).as_str() {
        "done" => barrier::done(&result(task.operation.as_ref(), words.flag(1))),
        "held" => barrier::conflicted(say(&|operation| operation.held_by(&words.text(1)))),
        "check" => barrier::failed(say(&|operation| operation.check_failed(&words.text(1)))),
        other => barrier::unknown(format!("unexpected response '{other}' from the server")),
    }
}
