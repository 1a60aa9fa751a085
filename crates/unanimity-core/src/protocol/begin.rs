//! The rule by which every journal accepts the begin of a coordination.
//!
//! Invariant: a journal that retries a write recognizes its own begin only by the token of the
//! submission. A caller that repeats a request makes a new submission, with a new token.

use crate::model::ids::InstanceId;
use crate::model::notes::{INCARNATION_KEY, RESTORE_KEY};
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::value::Value;

/// A request as it was submitted to a journal.
///
/// Its token consists of the owner and the time. Every instance has a random id, and gives each of
/// its begins a different time.
#[derive(Clone, Copy, Debug)]
pub struct Submission<'a> {
    /// The request.
    pub request: &'a CoordinationRequest,
    /// The current owner.
    pub owner: &'a InstanceId,
    /// The current epoch.
    pub epoch: u32,
    /// The time of the begin record.
    pub at: Timestamp,
}

impl Submission<'_> {
    /// Whether a record is for an earlier coordination with this id, which was taken over and
    /// removed. Its epoch cannot show that, because each coordination starts with the first one.
    pub fn supersedes(&self, writer: &InstanceId, begun_at: Option<Timestamp>) -> bool {
        self.owner != writer && begun_at.is_some_and(|at| at != self.at)
    }
}

/// What a journal does with a begin record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BeginAdmission {
    /// It writes the record.
    Write,
    /// An earlier attempt has written this very record, and its owner may still drive it.
    Repeated,
    /// It rejects the record, because another submission has the id, or has been adopted.
    Exists,
    /// It rejects the call of a workflow run, because the run has a newer owner, or was removed.
    Deposed,
}

/// Checks a begin against the coordination that has its id, and against the one that has the id of
/// the calling run.
pub fn admit_begin(
    new: Submission<'_>,
    existing: Option<Submission<'_>>,
    run: Option<Submission<'_>>,
) -> BeginAdmission {
    match existing {
        // Any process may begin a run for the pseudo-owner, so the requests must match too.
        Some(it)
            if (it.at, it.owner, it.epoch) == (new.at, new.owner, new.epoch)
                && it.request.is_same_work(new.request) =>
        {
            BeginAdmission::Repeated
        }
        Some(_) => BeginAdmission::Exists,
        None if run.is_some_and(|it| it.epoch > new.epoch) => BeginAdmission::Deposed,
        None if has_lost_its_run(new.request, run) => BeginAdmission::Deposed,
        None => BeginAdmission::Write,
    }
}

/// Whether the calling run was removed. Its successor's calls went with it, so this one could be a
/// repeat that nothing recognizes. A call that the journal has lost had begun already.
fn has_lost_its_run(call: &CoordinationRequest, run: Option<Submission<'_>>) -> bool {
    let incarnation = call.metadata.get(INCARNATION_KEY).and_then(Value::as_int);
    incarnation.is_some()
        && call.parent().is_some()
        && call.metadata.get(RESTORE_KEY).is_none()
        && incarnation != run.and_then(|it| it.request.incarnation())
}
