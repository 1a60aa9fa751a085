//! Validation rules for the records that follow a coordination's begin. Does no I/O.
//!
//! Invariants: the first decision and the highest epoch win; a record written by an earlier attempt
//! is not written again.

use super::queue::Pending;
use super::{Answer, JournalError, StoredCoordination};
use crate::model::ids::InstanceId;
use crate::model::record::Record;
use crate::protocol::workflow::{Admission, admit};

/// Returns the response for a record that must not be written, or `None` if it should be written.
/// `stored` is the coordination's current state, `own` is this process, and `path` names the
/// journal in errors.
pub(super) fn response_if_skipped(
    stored: Option<&StoredCoordination>,
    pending: &Pending,
    own: &InstanceId,
    path: &str,
) -> Option<Answer> {
    let append = &pending.append;
    let is_message = matches!(append.record, Record::Message { .. });
    if is_message && stored.is_none_or(|stored| !stored.request.is_workflow_run()) {
        return Some(Answer::Closed);
    }
    let Some(stored) = stored else {
        let reason = format!(
            "a {} record of '{}' has no begin record before it; the begin was rejected or \
             never written",
            append.record.kind(),
            append.id
        );
        return Some(Answer::Failed(JournalError::Unavailable { path: path.to_owned(), reason }));
    };
    // A failed attempt may have written the record, if this process is still the owner.
    let may_be_written = pending.is_retry && stored.owner == *own && stored.epoch == append.epoch;
    match &append.record {
        Record::Adopted { owner, epoch } if *epoch <= stored.epoch => {
            let is_same = pending.is_retry && stored.owner == *owner && stored.epoch == *epoch;
            Some(if is_same { Answer::Recorded } else { Answer::Deposed })
        }
        Record::Adopted { .. } => None,
        _ if append.epoch < stored.epoch && !is_message => Some(Answer::Deposed),
        Record::Decision { decision, .. } => match stored.decision {
            None => None,
            Some(first) if may_be_written && first == *decision => Some(Answer::Recorded),
            Some(first) => Some(Answer::Decided(first)),
        },
        Record::End { .. } if may_be_written && stored.completed_at.is_some() => {
            Some(Answer::Recorded)
        }
        record => match admit(stored.run.as_deref(), stored.completed_at.is_some(), record) {
            Admission::Write => None,
            Admission::Repeated => Some(Answer::Recorded),
            Admission::Outdated => Some(Answer::Outdated),
            Admission::Closed => Some(Answer::Closed),
            Admission::Gap => {
                let reason =
                    format!("an earlier part of the history of '{}' was not written", append.id);
                Some(Answer::Failed(JournalError::Unavailable { path: path.to_owned(), reason }))
            }
        },
    }
}
