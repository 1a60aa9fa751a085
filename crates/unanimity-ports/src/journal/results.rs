//! Keeps the large results of an open saga out of its row, which every step rewrites.
//!
//! The row has a placeholder for each, and the result is in the record of its step. Invariants: a
//! row is written together with the records that it refers to. The row of a finished saga has all
//! results, because its records are then removed.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use super::StoredCoordination;
use crate::model::record::Record;
use crate::model::step::{StepSummary, Work};
use crate::model::value::{Typed, Value};

/// It has the form of the Python package's tags.
const TAG: &str = r#"py1:["stored in its record",[],[],0]"#;
/// A smaller result costs little more than the rest of its step's summary.
const REPEATED_BYTES_MAX: usize = 512;

fn may_have_placeholders(stored: &StoredCoordination) -> bool {
    stored.completed_at.is_none() && stored.run.is_none() && !stored.request.is_workflow_run()
}

/// The step whose result this record has.
pub fn step_of(record: &Record) -> Option<usize> {
    let Record::StepDone { step, work: Work::Execute, .. } = record else { return None };
    Some(*step as usize)
}

/// The steps for a row. `place_of` returns a number by which the journal finds the record with a
/// step's result, or `None` if the row must have that result.
pub fn leave_out(
    stored: &StoredCoordination,
    place_of: impl Fn(usize) -> Option<i64>,
) -> Vec<Cow<'_, StepSummary>> {
    let may_omit = may_have_placeholders(stored);
    let steps = stored.steps.iter().enumerate().map(|(index, step)| {
        let is_large = |result: &Value| result.weighs_over(REPEATED_BYTES_MAX);
        let is_left_out = may_omit && step.result.as_ref().is_some_and(is_large);
        let Some(place) = place_of(index).filter(|_| is_left_out) else {
            return Cow::Borrowed(step);
        };
        let placeholder = Typed::new(TAG, Value::List(vec![place.into()]));
        Cow::Owned(StepSummary { result: Some(placeholder.into()), ..step.clone() })
    });
    steps.collect()
}

/// The steps that have a placeholder, each with the place of its record.
pub fn missing(stored: &StoredCoordination) -> impl Iterator<Item = (usize, i64)> {
    let steps = stored.steps.iter().enumerate().take_while(|_| stored.completed_at.is_none());
    steps.filter_map(|(index, step)| match &step.result {
        Some(Value::Typed(typed)) if typed.tag == TAG => {
            Some((index, typed.value.as_list()?.first()?.as_int()?))
        }
        _ => None,
    })
}

/// Whether the column `steps_summary` may have a placeholder.
pub fn may_be_missing(steps: &str) -> bool {
    steps.contains(r#"[\"stored in its record\""#)
}

/// Replaces the placeholders with the results in these records.
pub fn restore(stored: &mut StoredCoordination, records: Vec<Record>) -> Result<(), String> {
    let mut results = HashMap::new();
    for record in records {
        if let (Some(step), Record::StepDone { result, .. }) = (step_of(&record), record) {
            results.insert(step, result);
        }
    }
    for (step, _) in missing(stored).collect::<Vec<_>>() {
        let result = results.remove(&step).ok_or_else(|| {
            format!("the result of step {step} of coordination '{}' is missing", stored.request.id)
        })?;
        stored.steps[step].result = Some(Arc::unwrap_or_clone(result));
    }
    Ok(())
}
