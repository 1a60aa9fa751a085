//! What outlives the history of a run that has continued as new.
//!
//! The deleted history may have been the only record that mentioned a person, so no search can show
//! that this data is not theirs.

use crate::model::notes::CALL_KEY;
use crate::model::request::CoordinationRequest;
use crate::model::value::Value;
use crate::model::workflow::history::{CallNumber, Entry};

/// The remains of the earlier generations of a run.
#[derive(Clone, Copy, Debug)]
pub struct EarlierGenerations {
    first_call: CallNumber,
}

impl EarlierGenerations {
    /// Returns `None` if the run is in its first generation.
    pub fn of<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> Option<Self> {
        let mut first_call = 0;
        for entry in entries {
            match entry {
                Entry::Started { next_call, .. } => first_call = *next_call,
                Entry::Continued(_) => return Some(Self { first_call }),
                _ => {}
            }
        }
        None
    }

    /// Whether they may have begun this transaction or child of the run.
    pub fn have_begun(self, run: &str, part: &CoordinationRequest) -> bool {
        let in_id = || {
            let rest = part.id.as_str().strip_prefix(run)?.strip_prefix("//")?;
            rest.split(|it: char| !it.is_ascii_digit()).next()?.parse().ok()
        };
        let call = part.metadata.get(CALL_KEY).and_then(Value::as_int).or_else(in_id);
        call.is_none_or(|call| call < i64::from(self.first_call))
    }
}
