//! Steps in the file store. A step applies one operation to one key, atomically with its barrier
//! row.
//!
//! See `barrier.rs` for the rules and `step_rows.rs` for the files. Invariants: the root lock is
//! held from the first read to the last write, so steps and prepares are serialized across
//! processes; a step neither reads nor writes a key that a prepared transaction holds, or an
//! ancestor or descendant of it; the log is synced before anything is written, so that no earlier
//! commit is replayed after this step.

use std::io;

use super::group_commit::GroupCommitter;
use super::key::{self, KeyTarget};
use super::log::Log;
use super::plan;
use super::root_lock::RootLock;
use super::step_rows::{RecordError, RowFile};
use crate::base::failpoint;
use crate::model::operation::Operation;
use crate::model::step::StepAnswer;
use crate::model::value::Value;
use crate::participants::ExecuteCall;
use crate::participants::barrier::{self, BarrierState, StepAction};
use crate::participants::key_value::read_operation;

impl GroupCommitter {
    /// Runs a step, unless it has already run.
    pub(super) fn step(&self, guard: &RootLock, log: &mut Log, call: &ExecuteCall) -> StepAnswer {
        let answer = self.try_step(guard, log, call);
        match guard.check() {
            Ok(()) => answer,
            Err(error) => barrier::unknown(format!("{}: {error}", self.area.root.display())),
        }
    }

    fn try_step(&self, guard: &RootLock, log: &mut Log, call: &ExecuteCall) -> StepAnswer {
        let explain = |error: &io::Error| format!("{}: {error}", self.area.root.display());
        if let Err(error) = log.sync() {
            return barrier::away(explain(&error));
        }
        let found = self.barrier.read(guard, call);
        let state = match found {
            Ok(state) => state,
            // An earlier attempt may have succeeded.
            Err(error) => return barrier::unknown(explain(&error)),
        };
        let answer = match state.action(call.work) {
            StepAction::Answer(answer) => return answer,
            StepAction::RecordEmpty => {
                let row = self.barrier.row(call, BarrierState::never_executed(), None);
                self.record(guard, &row, None, Value::Null)
            }
            StepAction::Perform => match state.operation(call) {
                Ok(Some(operation)) => self.perform(guard, log, (call, &state), &operation),
                Ok(None) => {
                    let row = self.barrier.row(call, state.with(call.work, Value::Null), None);
                    self.record(guard, &row, None, Value::Null)
                }
                Err(what) => barrier::failed(format!("{} {what}", barrier::describe_work(call))),
            },
        };
        self.barrier.purge_old_rows(guard);
        answer
    }

    fn perform(
        &self,
        guard: &RootLock,
        log: &Log,
        (call, state): (&ExecuteCall, &BarrierState),
        operation: &Operation,
    ) -> StepAnswer {
        let operation = match read_operation(operation) {
            Ok(operation) => operation,
            Err(what) => {
                return barrier::failed(format!("{} {what}", barrier::describe_work(call)));
            }
        };
        if let Err(what) = plan::check_operation(&operation) {
            return barrier::failed(barrier::prefix_compensation(call, operation.refuse(what)));
        }
        let ledger = log.ledger().map_err(|error| error.to_string());
        if let Err(what) =
            ledger.and_then(|ledger| ledger.check_free(&self.area.root, &[operation], &[]))
        {
            return barrier::conflicted(barrier::prefix_compensation(call, what));
        }
        let existed = matches!(key::find(&self.area.root, operation.key), Ok(KeyTarget::File(_)));
        let operations = [operation];
        let mut plan = match plan::plan(&self.area.root, &operations, None) {
            Ok(plan) => plan,
            Err(what) => return barrier::failed(barrier::prefix_compensation(call, what)),
        };
        failpoint::hit("store_step", self.area.store_name());
        let (effect, content) = (plan.effects.pop(), plan.contents.pop().flatten());
        let result = barrier::key_result(existed);
        let row = self.barrier.row(call, state.with(call.work, result.clone()), effect);
        self.record(guard, &row, content, result)
    }

    fn record(
        &self,
        guard: &RootLock,
        row: &RowFile,
        content: Option<&[u8]>,
        result: Value,
    ) -> StepAnswer {
        let root = self.area.root.display();
        match self.barrier.record(guard, &self.area, row, content) {
            Ok(()) => {
                failpoint::hit("store_step_committed", self.area.store_name());
                StepAnswer::Done { result }
            }
            Err(RecordError::NotRecorded(error)) => {
                barrier::disk_failed(&error, format!("{root}: {error}"))
            }
            Err(RecordError::Unknown(error)) => barrier::unknown(format!(
                "could not move the files of a step into place under {root}: {error}; fix the \
                 cause, and the step will be retried"
            )),
        }
    }
}
