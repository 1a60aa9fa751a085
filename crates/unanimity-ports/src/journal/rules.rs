//! Applies the rules for records to a journal's view of a coordination. Does no I/O.
//!
//! Invariants: the first begin, the first decision and the highest epoch win; a record written by
//! an earlier attempt is not written again.

use super::queue::Pending;
use super::{Answer, Append, JournalError, StoredCoordination};
use crate::model::ids::InstanceId;
use crate::model::record::Record;
use crate::protocol::begin::{BeginAdmission, Submission, admit_begin};
use crate::protocol::two_phase::admits;
use crate::protocol::workflow::{Admission, admit};

fn submission_of(it: &StoredCoordination) -> Submission<'_> {
    Submission { request: &it.request, owner: &it.owner, epoch: it.epoch, at: it.created_at }
}

/// Returns the response for a begin that must not be written, or `None` if it should be written.
/// `stored` has its id, or else is its tombstone. `run` has the id of the calling run.
pub fn response_to_begin(
    append: &Append,
    stored: Option<&StoredCoordination>,
    run: Option<&StoredCoordination>,
) -> Option<Answer> {
    let Record::Begin { request, owner, epoch, .. } = &append.record else { return None };
    let new = Submission { request, owner, epoch: *epoch, at: append.at };
    match admit_begin(new, stored.map(submission_of), run.map(submission_of)) {
        BeginAdmission::Write => None,
        BeginAdmission::Repeated => Some(Answer::Recorded),
        BeginAdmission::Exists => stored.map(|it| Answer::Exists(Box::new(it.clone()))),
        BeginAdmission::Deposed => Some(Answer::Deposed),
    }
}

/// Like [`response_to_begin`], for all other records. `is_written` says whether the journal has
/// this very record, `own` is this process, and `path` names the journal in errors.
pub fn response_if_skipped(
    stored: Option<&StoredCoordination>,
    (pending, is_written): (&Pending, bool),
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
        return Some(Answer::Failed(JournalError::unavailable(path, reason)));
    };
    // A failed attempt may have written the record, if this process is still the owner.
    let may_be_written = pending.is_retry && stored.owner == *own && stored.epoch == append.epoch;
    match &append.record {
        _ if submission_of(stored).supersedes(own, append.begun_at) => Some(Answer::Deposed),
        Record::Adopted { owner, epoch } if *epoch <= stored.epoch => {
            let is_same = pending.is_retry && stored.owner == *owner && stored.epoch == *epoch;
            Some(if is_same { Answer::Recorded } else { Answer::Deposed })
        }
        Record::Adopted { .. } => None,
        Record::Suspended { epoch, .. }
            if pending.is_retry && stored.is_asleep() && stored.epoch == *epoch =>
        {
            Some(Answer::Recorded)
        }
        _ if append.epoch < stored.epoch && !is_message => Some(Answer::Deposed),
        record if !admits(record, append.begun_at.is_some(), || stored.is_prepared()) => {
            Some(Answer::Deposed)
        }
        Record::Prepared { .. } if stored.decision.is_some() => {
            stored.decision.map(Answer::Decided)
        }
        Record::Decision { decision, .. } => match stored.decision {
            None => None,
            Some(first) if may_be_written && first == *decision => Some(Answer::Recorded),
            Some(first) => Some(Answer::Decided(first)),
        },
        _ if is_written => Some(Answer::Recorded),
        // A finished coordination keeps none of the records that led to its end.
        _ if may_be_written && stored.completed_at.is_some() => Some(Answer::Recorded),
        record => match admit(stored.run.as_deref(), stored.completed_at.is_some(), record) {
            Admission::Write => None,
            Admission::Repeated => Some(Answer::Recorded),
            Admission::Outdated => Some(Answer::Outdated),
            Admission::Closed => Some(Answer::Closed),
            Admission::Gap => {
                let reason =
                    format!("an earlier part of the history of '{}' was not written", append.id);
                Some(Answer::Failed(JournalError::unavailable(path, reason)))
            }
        },
    }
}
