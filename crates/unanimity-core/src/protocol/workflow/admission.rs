//! The rules by which every journal accepts the records of a workflow run.
//!
//! They close the race between a sender and the run's owner: a message is either read before the
//! run is suspended or sealed, or it wakes the run, or it is rejected.

use crate::model::record::Record;
use crate::model::workflow::run::RunSummary;

/// What a journal does with a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// It writes the record.
    Write,
    /// An earlier attempt has written it.
    Repeated,
    /// It rejects the record, because the owner has not read all messages.
    Outdated,
    /// It rejects a message, because the run is sealed or has finished.
    Closed,
    /// It rejects a batch, because an earlier one is missing.
    Gap,
}

/// Checks a record whose epoch is valid. `summary` is `None` if the coordination has no record
/// that only runs have.
pub fn admit(summary: Option<&RunSummary>, has_ended: bool, record: &Record) -> Admission {
    let (batches, messages, is_sealed) =
        summary.map_or((0, 0, false), |it| (it.batches, it.messages, it.is_sealed));
    match record {
        Record::History { number, .. } if *number < batches => Admission::Repeated,
        Record::History { number, .. } if *number > batches => Admission::Gap,
        Record::Message { .. } if is_sealed || has_ended => Admission::Closed,
        Record::Suspended { seen, .. } | Record::Sealed { seen, .. } if *seen < messages => {
            Admission::Outdated
        }
        Record::Sealed { .. } if is_sealed => Admission::Repeated,
        Record::End { .. } if summary.is_some() && !is_sealed => Admission::Outdated,
        _ => Admission::Write,
    }
}
