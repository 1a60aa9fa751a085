//! Queries on the records of a coordination, independent of the production code.

use crate::model::ids::StoreName;
use crate::model::outcome::{Decision, Outcome};
use crate::model::record::Record;
use crate::model::step::Work;
use crate::protocol::replica::Coordination;

pub(super) fn records(row: &Coordination) -> impl DoubleEndedIterator<Item = &Record> {
    row.records.iter().map(|(_, record)| record)
}

pub(super) fn decision(row: &Coordination) -> Option<Decision> {
    records(row).find_map(|record| match record {
        Record::Decision { decision, .. } => Some(*decision),
        _ => None,
    })
}

/// Whether the consensus service's decision fits. It is not asked about a withdrawn request, and
/// may lack the copy of a last resource's decision.
pub(super) fn is_agreed(row: &Coordination, agreed: Option<Decision>) -> bool {
    if agreed.is_none() && row.request.last_resource().is_some() {
        return true;
    }
    agreed.or(row.request.is_withdrawn().then_some(Decision::Abort)) == decision(row)
}

pub(super) fn decision_record(decision: Decision) -> Record {
    Record::Decision { decision, reason: None, read_only: Vec::new(), receipts: Vec::new() }
}

/// The stores that are recorded as not following the decision, each with the message.
pub(super) fn heuristics(row: &Coordination) -> Vec<(&StoreName, &str)> {
    let heuristics = records(row).filter_map(|record| match record {
        Record::Heuristic { store, message, .. } => Some((store, message.as_str())),
        _ => None,
    });
    heuristics.collect()
}

pub(super) fn outcome(row: &Coordination) -> Option<&Outcome> {
    records(row).find_map(|record| match record {
        Record::End { outcome, .. } => Some(outcome),
        _ => None,
    })
}

/// The numbers of the attempts whose start is recorded.
pub(super) fn attempts(row: &Coordination, wanted: (usize, Work)) -> Vec<u32> {
    let attempt = |record: &Record| match record {
        Record::StepStarted { step, work, attempt } if (*step as usize, *work) == wanted => {
            Some(*attempt)
        }
        _ => None,
    };
    records(row).filter_map(attempt).collect()
}

/// The steps whose execution or compensation is done, in the order of completion.
pub(super) fn done(row: &Coordination, wanted: Work) -> Vec<usize> {
    let step = |record: &Record| match record {
        Record::StepDone { step, work, .. } if *work == wanted => Some(*step as usize),
        _ => None,
    };
    records(row).filter_map(step).collect()
}

/// Whether the last attempt of a step has failed, or an operator has abandoned it.
pub(super) fn is_given_up(row: &Coordination, wanted: usize) -> bool {
    records(row).any(|record| match record {
        Record::StepFailed { step, is_final: true, .. } => *step as usize == wanted,
        _ => false,
    })
}

/// Whether an attempt of this step has failed, in which case an operator may have taken it over.
pub(super) fn had_trouble(row: &Coordination, wanted: usize) -> bool {
    records(row).any(|record| match record {
        Record::StepFailed { step, .. } | Record::Parked { step, .. } => *step as usize == wanted,
        _ => false,
    })
}

/// The steps that are parked now.
pub(super) fn parked(row: &Coordination) -> Vec<(usize, Work)> {
    let mut parked = Vec::new();
    for record in records(row) {
        match record {
            Record::Parked { step, work, .. } => parked.push((*step as usize, *work)),
            Record::Redriven { step, .. } | Record::StepDone { step, .. } => {
                parked.retain(|(other, _)| *other != *step as usize);
            }
            _ => {}
        }
    }
    parked
}
