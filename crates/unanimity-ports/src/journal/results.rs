//! Keeps the large results of an open saga out of its row, which every step rewrites.
//!
//! The row has a placeholder for each, and the result is in the record of its step. Invariants: a
//! row is written together with the records that it refers to. The row of a finished saga has all
//! results, so that earlier releases can read and erase it.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use super::StoredCoordination;
use crate::model::record::Record;
use crate::model::step::{StepSummary, Work};
use crate::model::value::{Typed, Value};

/// It has the form of the Python package's tags. An earlier release preserves the placeholder.
const TAG: &str = r#"py1:["stored in its record",[],[],0]"#;
/// An earlier release shows the placeholder as if it were the result.
const NOTICE: &str = "upgrade unanimity to see this result";
/// A smaller result costs little more than the rest of its step's summary.
const REPEATED_BYTES_MAX: usize = 512;
/// The weight of an excerpt, that of each of its values, and the items of a part that it considers.
const EXCERPT_BYTES: usize = 256;
const VALUE_BYTES: usize = 128;
const EXCERPT_ITEMS: usize = 20;

/// Collects the first short strings and integers, by which an older erasure finds the saga.
fn excerpt(value: &Value, levels: u8, left: &mut usize, found: &mut Vec<Value>) {
    let inner = |item: &Value| excerpt(item, levels - 1, left, found);
    match value.plain() {
        Value::Map(all) if levels > 0 => {
            all.iter().take(EXCERPT_ITEMS).map(|it| &it.1).for_each(inner);
        }
        Value::List(all) if levels > 0 => all.iter().take(EXCERPT_ITEMS).for_each(inner),
        small @ (Value::Text(_) | Value::Int(_)) if !small.weighs_over(VALUE_BYTES.min(*left)) => {
            *left -= small.weight();
            found.push(small.clone());
        }
        _ => {}
    }
}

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
        let result = step.result.as_ref().filter(|it| may_omit && is_large(it));
        let Some((result, place)) = result.zip(place_of(index)) else {
            return Cow::Borrowed(step);
        };
        let mut parts = vec![place.into(), NOTICE.into()];
        excerpt(result, 2, &mut { EXCERPT_BYTES }, &mut parts);
        let placeholder = Typed::new(TAG, Value::List(parts));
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
