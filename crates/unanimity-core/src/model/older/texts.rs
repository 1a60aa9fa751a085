//! Derives the fields that the records of earlier releases lack from their texts.
//!
//! Invariant: no other code interprets these texts, and a record that has the field never gets
//! here. The texts are stored data, so they do not follow changes of the current messages.

use crate::model::ids::StoreName;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::model::workflow::history::{Author, CANCELLED, CallKind, Cause, FUNCTION, Target};
use crate::model::workflow::run::{ParkedCall, Trouble};

/// The cause of a run's message, given its parked calls.
pub fn trouble(message: &str, parked: &[ParkedCall]) -> Trouble {
    let needs_code = message.starts_with("waits for other code: ");
    let call = if needs_code { Some(FUNCTION) } else { parked.first().map(|it| it.call) };
    Trouble { call, needs_code, ..Trouble::default() }
}

/// Whether a run's message says that this store has replaced one of the run's.
pub(crate) fn names_store(message: &str, (store, at): &(StoreName, Timestamp)) -> bool {
    message.contains(&format!("store '{store}' was created at {at}, not at "))
}

/// Whether the error of a run is a timeout.
pub(crate) fn is_timeout(error: &Value) -> bool {
    error.get("type").and_then(Value::as_text).is_some_and(|it| it.ends_with(":TimeoutError"))
}

/// Whether the error of a call is the one that has ended its run.
pub(crate) fn is_same_error(of_call: &Value, of_run: &Value) -> bool {
    ["type", "text"].iter().all(|it| of_call.get(it) == of_run.get(it))
}

pub(crate) fn cause(message: &str) -> Option<Cause> {
    message.starts_with(CANCELLED).then_some(Cause::Cancelled)
}

pub(crate) fn author(target: &Target) -> Author {
    let is_closure = target.kind == CallKind::Step && target.module.is_empty();
    let of_drafts = ["create", "add", "ask", "decision", "cancel", "propose", "apply"];
    let is_draft = target.name.strip_prefix("draft_").is_some_and(|it| of_drafts.contains(&it));
    if is_closure && target.name.starts_with("unanimity.") {
        Author::Handle
    } else if is_draft && (is_closure || target.module.starts_with("unanimity.")) {
        Author::Draft
    } else {
        Author::User
    }
}

/// The operator's reason in the outcome of a coordination that was resolved against its decision.
pub(crate) fn contrary_reason(message: &str) -> Option<&str> {
    let (_, rest) = message.split_once("operator resolved the coordination as ")?;
    Some(rest.split_once(": ")?.1.rsplit_once(". Check the stores")?.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::workflow::run::RunStatus;

    #[test]
    fn texts_decide_only_for_records_without_the_field() {
        for (field, author) in [("", Author::Handle), (r#","author":"user""#, Author::User)] {
            let stored = format!(r#"{{"name":"unanimity.send","kind":"step"{field}}}"#);
            assert_eq!(serde_json::from_str::<Target>(&stored).unwrap().author(), author);
        }
        for (field, needs_code) in [("", true), (r#","trouble":{"call":3}"#, false)] {
            let stored = format!(r#"{{"message":"waits for other code: x"{field}}}"#);
            let status: RunStatus = serde_json::from_str(&stored).unwrap();
            assert_eq!(status.trouble().needs_code, needs_code);
        }
    }
}
