//! The step barrier, which makes steps idempotent. An operation's barrier rows determine how a
//! repeated or late step is handled.
//!
//! The rules are pure functions. Each store persists the rows in its own way, in the same
//! transaction as the step's effect. An operation has at most two rows per coordination, one for
//! each [`Work`]. The rows cover three cases that arise when calls are retried or reordered:
//!
//! - *Duplicate*: work that already has a row is not repeated. The row holds the original result.
//! - *Empty compensation*: the compensation arrives, but the operation never ran (its call was
//!   lost, failed, or is still in flight). There is nothing to undo, and both rows are written.
//! - *Late operation*: the operation arrives after an empty compensation and finds a row without a
//!   result. It is rejected, because it would never be compensated.
//!
//! Invariants: a row is durable if and only if its effect is; a failed operation leaves no row; a
//! row is kept until the journal reports that its coordination has finished.

use std::io;
use std::time::Duration;

use super::ExecuteCall;
use super::result_reference;
use crate::model::failure::Explanation;
use crate::model::operation::Operation;
use crate::model::request::CoordinationType;
use crate::model::step::{StepAnswer, TransientCause, Work};
use crate::model::value::Value;

/// PostgreSQL's table. It is here because `unanimity.barrier` also creates it, with its own driver.
/// Rows are inserted in time order, so a small BRIN index is enough to find the old ones.
pub const CREATE_IN_POSTGRES: &str = r#"
CREATE TABLE IF NOT EXISTS unanimity_barrier (
    cluster_id text COLLATE "C" NOT NULL,
    store_name text COLLATE "C" NOT NULL,
    coordination_id text COLLATE "C" NOT NULL,
    operation_id text COLLATE "C" NOT NULL,
    work text COLLATE "C" NOT NULL CHECK (work IN ('execute', 'compensate')),
    result text,
    recorded_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (cluster_id, store_name, coordination_id, operation_id, work)
);
CREATE INDEX IF NOT EXISTS unanimity_barrier_recorded_at
    ON unanimity_barrier USING brin (recorded_at);
"#;

/// How long to keep a row that is never cleared because its journal no longer exists.
pub const RETENTION: Duration = Duration::from_secs(3_650 * 86_400);
/// The maximum number of expired rows that one purge removes.
pub const PURGE_BATCH: u32 = 256;
/// The number of steps between purges.
pub const PURGE_EVERY: u32 = 256;
/// The maximum number of rows in a statement's result.
pub const RESULT_ROWS_MAX: usize = 1_000;
/// The maximum size of a result, encoded as JSON.
const RESULT_BYTES_MAX: usize = 1 << 20;

/// The row of [`Work::Execute`].
#[derive(Clone, Debug, PartialEq)]
pub enum Executed {
    /// The operation ran and returned this result.
    Done(Value),
    /// The operation never ran, and must not run later.
    Never,
}

/// The barrier rows of one operation, which record whether it was executed and compensated.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BarrierState {
    /// The row of [`Work::Execute`].
    pub executed: Option<Executed>,
    /// The row of [`Work::Compensate`], with its result.
    pub compensated: Option<Value>,
}

/// How a store must handle a step.
#[derive(Clone, Debug, PartialEq)]
pub enum StepAction {
    /// Return this response without writing anything.
    Answer(StepAnswer),
    /// Perform the work, and write its row in the same transaction.
    Perform,
    /// Write both rows without performing any work.
    RecordEmpty,
}

impl BarrierState {
    /// Determines how the store must handle `work`.
    pub fn action(&self, work: Work) -> StepAction {
        match (work, &self.executed, &self.compensated) {
            (Work::Execute, Some(Executed::Done(result)), None)
            | (Work::Compensate, _, Some(result)) => StepAction::Answer(done(result)),
            (Work::Execute, _, Some(_)) | (Work::Execute, Some(Executed::Never), None) => {
                StepAction::Answer(failed("already compensated"))
            }
            (Work::Execute, None, None) | (Work::Compensate, Some(Executed::Done(_)), None) => {
                StepAction::Perform
            }
            (Work::Compensate, Some(Executed::Never) | None, None) => StepAction::RecordEmpty,
        }
    }

    /// Returns the state after `work` has been performed.
    pub fn with(&self, work: Work, result: Value) -> Self {
        let mut after = self.clone();
        match work {
            Work::Execute => after.executed = Some(Executed::Done(result)),
            Work::Compensate => {
                after.executed.get_or_insert(Executed::Never);
                after.compensated = Some(result);
            }
        }
        after
    }

    /// Returns the operation that a step performs, or `None` if it only writes its rows. An error
    /// is the response of a step that must not write anything.
    pub fn plan(&self, call: &ExecuteCall) -> Result<Option<Operation>, StepAnswer> {
        match self.action(call.work) {
            StepAction::Answer(answer) => Err(answer),
            StepAction::RecordEmpty => Ok(None),
            StepAction::Perform => {
                if let (Some(Executed::Done(own)), Some(lost)) = (&self.executed, &call.lost_result)
                {
                    lost.get_or_init(|| own.clone());
                    return Err(conflicted(format!("{} needs a lock first", describe_work(call))));
                }
                self.operation(call).map_err(|what| invalid(call, &what))
            }
        }
    }

    /// Returns the rows and their results. A row without a result means that the work never ran.
    pub fn rows(&self) -> impl Iterator<Item = (Work, Option<&Value>)> {
        let executed = self.executed.as_ref().map(|executed| match executed {
            Executed::Done(result) => (Work::Execute, Some(result)),
            Executed::Never => (Work::Execute, None),
        });
        let compensated = self.compensated.as_ref().map(|result| (Work::Compensate, Some(result)));
        executed.into_iter().chain(compensated)
    }

    /// Returns the rows that a step with this result adds, in their stored form.
    pub fn new_rows(
        &self,
        call: &ExecuteCall,
        result: &Value,
    ) -> Result<Vec<(Work, Option<String>)>, StepAnswer> {
        let json = encode(result).map_err(|it| failed(format!("{}: {it}", describe_work(call))))?;
        let is_empty = call.work == Work::Compensate && self.executed.is_none();
        let never = is_empty.then_some((Work::Execute, None));
        Ok(never.into_iter().chain([(call.work, Some(json))]).collect())
    }

    /// Adds a row from its stored form. A result that cannot be parsed is treated as null, so that
    /// completed work is not repeated.
    pub fn add_row(&mut self, work: &str, result: Option<&str>) {
        self.add_value(work, result.map(|json| Value::from_json(json).unwrap_or_default()));
    }

    /// Adds a row with its result.
    pub fn add_value(&mut self, work: &str, result: Option<Value>) {
        if work == Work::Compensate.as_str() {
            self.compensated = Some(result.unwrap_or_default());
        } else {
            self.executed = Some(result.map_or(Executed::Never, Executed::Done));
        }
    }

    /// Returns the operation to perform, with its references resolved, or `None` if there is
    /// nothing to undo. Errors do not include the operation's name.
    fn operation(&self, call: &ExecuteCall) -> Result<Option<Operation>, String> {
        let operation = call.operation();
        let mut results: Vec<(&str, &Value)> = if result_reference::has_any(&operation.body) {
            call.results().collect()
        } else {
            Vec::new()
        };
        let resolve = |body: &Value, results: &[(&str, &Value)]| {
            if call.is_resolved() {
                Ok(body.clone())
            } else {
                result_reference::resolve_operation(body, results)
            }
        };
        if call.work == Work::Execute {
            let body = resolve(&operation.body, &results);
            return Ok(Some(Operation { body: body?, ..operation.clone() }));
        }
        let body = match operation.body.get("compensation") {
            Some(Value::Null) => return Ok(None),
            Some(body @ Value::Map(_)) => body,
            Some(other) => {
                let kind = other.kind();
                return Err(format!("must be a dict or None, got {kind}"));
            }
            None => return Err("is missing; set 'compensation' to a dict or None".to_owned()),
        };
        // The operation's response may have been lost, so take its result from the row.
        if let Some(Executed::Done(own)) = &self.executed
            && results.iter().all(|(id, _)| *id != operation.id)
        {
            results.push((&operation.id, own));
        }
        let kind = body.get("type").and_then(Value::as_text);
        let kind = kind.ok_or("must have a 'type' that is a str")?.to_owned();
        let body = resolve(body, &results)?;
        let (id, store) = (operation.id.clone(), operation.store.clone());
        Ok(Some(Operation { id, store, kind, body }))
    }
}

/// Describes the operation or its compensation, for use in messages.
pub fn describe_work(call: &ExecuteCall) -> String {
    match call.work {
        Work::Execute => format!("operation '{}'", call.operation().id),
        Work::Compensate => format!("the compensation of operation '{}'", call.operation().id),
    }
}

/// For a compensation, adds "the compensation of" to a message that starts with the operation's
/// name.
pub fn prefix_compensation(call: &ExecuteCall, message: String) -> String {
    match call.work {
        Work::Execute => message,
        Work::Compensate => format!("the compensation of {message}"),
    }
}

/// The response for completed work.
pub fn done(result: &Value) -> StepAnswer {
    StepAnswer::Done { result: result.clone() }
}

/// The response for a permanent failure: the work had no effect, and a retry would fail too.
pub fn failed(message: impl Into<Explanation>) -> StepAnswer {
    StepAnswer::Failed { message: message.into(), retryable: false }
}

/// Like [`failed`], for a reason that follows the name of the work.
pub fn invalid(call: &ExecuteCall, what: &str) -> StepAnswer {
    failed(format!("{} {what}", describe_work(call)))
}

/// The response for a retryable failure: the work had no effect this time.
pub fn retryable_failure(message: impl Into<Explanation>) -> StepAnswer {
    StepAnswer::Failed { message: message.into(), retryable: true }
}

/// The response for an unreachable server. The work had no effect.
pub fn away(message: impl Into<Explanation>) -> StepAnswer {
    StepAnswer::Transient { message: message.into(), cause: TransientCause::Unreachable }
}

/// The response for a disk error. The work had no effect. A full disk is a transient condition, so
/// the engine waits for it to clear.
pub fn disk_failed(error: &io::Error, message: impl Into<Explanation>) -> StepAnswer {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => away(message),
        _ => retryable_failure(message),
    }
}

/// The response for a temporary conflict. The work had no effect.
pub fn conflicted(message: impl Into<Explanation>) -> StepAnswer {
    StepAnswer::Transient { message: message.into(), cause: TransientCause::Conflict }
}

/// The response for work that may or may not have taken effect.
pub fn unknown(message: impl Into<Explanation>) -> StepAnswer {
    StepAnswer::Unknown { message: message.into() }
}

/// Encodes a result for its row. Fails if the result is too large.
fn encode(result: &Value) -> Result<String, String> {
    let json = result.to_json();
    if json.len() > RESULT_BYTES_MAX {
        return Err(format!(
            "the step's result is {} bytes as JSON, which exceeds the limit of \
             {RESULT_BYTES_MAX}; return less data, such as only the keys",
            json.len()
        ));
    }
    Ok(json)
}

/// The error message for a statement that returns too many rows.
pub fn too_many_rows() -> String {
    format!("it returns more than {RESULT_ROWS_MAX} rows; return fewer rows, or only their count")
}

/// Builds the result of an SQL statement for later operations to use: `rows_affected` and, if the
/// statement returns any, `rows`. Each row is a map keyed by column name.
pub fn sql_result(affected: i64, rows: Option<Vec<Value>>) -> Value {
    let mut entries = vec![("rows_affected".into(), Value::Int(affected))];
    if let Some(rows) = rows {
        entries.push(("rows".into(), Value::List(rows)));
    }
    Value::Map(entries)
}

/// Builds the result of a key operation, which reports whether the key already existed.
pub fn key_result(existed: bool) -> Value {
    Value::Map(vec![("existed".into(), Value::Bool(existed))])
}

/// Returns the method that the built-in stores lack for this coordination type, if any.
pub fn missing_for(kind: CoordinationType) -> Option<&'static str> {
    (kind == CoordinationType::EventSourcing).then_some("apply_event")
}

/// Whether an operation's compensation is `None`, or a map that has one of `kinds` as its type and
/// contains the entry `needs`.
pub fn can_compensate(operation: &Operation, kinds: &[&str], needs: &str) -> bool {
    match operation.body.get("compensation") {
        Some(Value::Null) => true,
        Some(body @ Value::Map(_)) => {
            let kind = body.get("type").and_then(Value::as_text);
            kind.is_some_and(|kind| kinds.contains(&kind)) && body.get(needs).is_some()
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(executed: Option<Executed>, compensated: Option<Value>) -> BarrierState {
        BarrierState { executed, compensated }
    }

    #[test]
    fn every_pair_of_rows_has_its_verdict() {
        let one = || Some(Executed::Done(1.into()));
        let never = || Some(Executed::Never);
        let late = || StepAction::Answer(failed("already compensated"));
        let again = |result: i64| StepAction::Answer(done(&result.into()));
        let cases = [
            (state(None, None), StepAction::Perform, StepAction::RecordEmpty),
            (state(one(), None), again(1), StepAction::Perform),
            (state(never(), None), late(), StepAction::RecordEmpty),
            (state(one(), Some(2.into())), late(), again(2)),
            (state(never(), Some(2.into())), late(), again(2)),
            (state(None, Some(2.into())), late(), again(2)),
        ];
        for (state, execute, compensate) in cases {
            assert_eq!(state.action(Work::Execute), execute, "{state:?}");
            assert_eq!(state.action(Work::Compensate), compensate, "{state:?}");
        }
    }

    #[test]
    fn a_result_that_is_too_long_is_refused() {
        assert_eq!(encode(&Value::Null).as_deref(), Ok("null"));
        let long = Value::Text("x".repeat(RESULT_BYTES_MAX).into());
        assert!(encode(&long).unwrap_err().contains("exceeds the limit of 1048576"));
    }
}
