//! Steps in the file store. A step applies one operation to one key, atomically with its barrier
//! row.
//!
//! See `barrier.rs` for the rules and `step_rows.rs` for the files. Invariants: the root lock is
//! held from the first read to the last write, so steps and prepares are serialized across
//! processes; a step neither reads nor writes a key that a prepared transaction holds, or an
//! ancestor or descendant of it; the log is synced before anything is written, so that no earlier
//! commit is replayed after this step.

use super::group_commit::GroupCommitter;
use super::key::{self, KeyTarget};
use super::log::Log;
use super::plan;
use super::root_lock::RootLock;
use super::step_rows::RecordError;
use crate::base::failpoint;
use crate::model::step::StepAnswer;
use crate::model::value::Value;
use crate::participants::ExecuteCall;
use crate::participants::barrier;
use crate::participants::key_value::read_operation;

impl GroupCommitter {
    /// Runs a step, unless it has already run.
    pub(super) fn step(&self, guard: &RootLock, log: &mut Log, call: &ExecuteCall) -> StepAnswer {
        let answer = self.try_step(guard, log, call).unwrap_or_else(|answer| answer);
        match guard.check() {
            Ok(()) => answer,
            Err(error) => barrier::unknown(format!("{}: {error}", self.area.root.display())),
        }
    }

    fn try_step(
        &self,
        guard: &RootLock,
        log: &mut Log,
        call: &ExecuteCall,
    ) -> Result<StepAnswer, StepAnswer> {
        let (root, shown) = (&self.area.root, self.area.root.display());
        log.sync().map_err(|error| barrier::away(format!("{shown}: {error}")))?;
        let state = self.barrier.read(guard, call);
        // An earlier attempt may have succeeded.
        let state = state.map_err(|error| barrier::unknown(format!("{shown}: {error}")))?;
        let planned = state.plan(call)?;
        self.barrier.purge_old_rows(guard);
        let (mut effect, mut content, mut result) = (None, None, Value::Null);
        if let Some(operation) = &planned {
            let failed = |what: String| barrier::failed(barrier::prefix_compensation(call, what));
            let operation = read_operation(operation).map_err(|it| barrier::invalid(call, &it))?;
            plan::check_operation(&operation).map_err(|what| failed(operation.refuse(what)))?;
            let ledger = log.ledger().map_err(|error| error.to_string());
            let free = ledger.and_then(|ledger| ledger.check_free(root, &[operation], &[]));
            free.map_err(|what| barrier::conflicted(barrier::prefix_compensation(call, what)))?;
            let existed = matches!(key::find(root, operation.key), Ok(KeyTarget::File(_)));
            let mut plan = plan::plan(root, &[operation], None).map_err(|what| {
                barrier::failed(what.map(|it| barrier::prefix_compensation(call, it)))
            })?;
            failpoint::hit("store_step", self.area.store_name());
            (effect, content) = (plan.effects.pop(), plan.contents.pop().flatten());
            result = barrier::key_result(existed);
        }
        let row = self.barrier.row(call, state.with(call.work, result.clone()), effect);
        self.barrier.record(guard, &self.area, &row, content).map_err(|error| match error {
            RecordError::NotRecorded(it) => barrier::disk_failed(&it, format!("{shown}: {it}")),
            RecordError::Unknown(error) => barrier::unknown(format!(
                "could not move the files of a step into place under {shown}: {error}; fix the \
                 cause, and the step will be retried"
            )),
        })?;
        failpoint::hit("store_step_committed", self.area.store_name());
        Ok(StepAnswer::Done { result })
    }
}
