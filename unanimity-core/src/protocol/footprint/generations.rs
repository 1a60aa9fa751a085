//! What outlives the history of a run that has continued as new.
//!
//! The deleted history may have been the only record that mentioned a person, so no search can show
//! that this data is not theirs.

use std::collections::BTreeSet;

use crate::model::history::{CallNumber, Entry};
use crate::model::notes::CALL_KEY;
use crate::model::request::CoordinationRequest;
use crate::model::value::Value;

/// The remains of the earlier generations of a run.
#[derive(Clone, Copy, Debug)]
pub struct EarlierGenerations {
    first_call: CallNumber,
    /// Whether they have passed on messages, published values, or new strings in the arguments.
    pub has_passed_values: bool,
}

impl EarlierGenerations {
    /// Returns `None` if the run is in its first generation.
    pub fn of<'a>(
        run: &CoordinationRequest,
        entries: impl IntoIterator<Item = &'a Entry>,
    ) -> Option<Self> {
        let (mut first_call, mut has_copies, mut arguments) = (0, false, None);
        for entry in entries {
            match entry {
                Entry::Started { next_call, .. } if arguments.is_none() => first_call = *next_call,
                Entry::Imported(_) | Entry::Carried(_) => has_copies = true,
                Entry::Continued(generation) => arguments = Some(&generation.arguments),
                _ => {}
            }
        }
        let first = run.operations.first().and_then(|it| it.body.get("arguments"));
        let is_new = !strings_in(arguments?).is_subset(&first.map(strings_in).unwrap_or_default());
        Some(Self { first_call, has_passed_values: has_copies || is_new })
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

/// The strings and bytes in the arguments of a run, without the names of its parameters.
fn strings_in(arguments: &Value) -> BTreeSet<&[u8]> {
    let mut unvisited = match arguments {
        Value::Map(entries) => entries.iter().map(|(_, it)| it).collect(),
        other => vec![other],
    };
    let mut found = BTreeSet::<&[u8]>::new();
    while let Some(value) = unvisited.pop() {
        match value {
            Value::Text(text) => found.extend([text.as_bytes()]),
            Value::Bytes(bytes) => found.extend([&bytes[..]]),
            Value::List(values) => unvisited.extend(values),
            Value::Map(entries) => {
                found.extend(entries.iter().map(|(key, _)| key.as_bytes()));
                unvisited.extend(entries.iter().map(|(_, it)| it));
            }
            Value::Typed(typed) => unvisited.push(&typed.value),
            Value::Null | Value::Bool(_) | Value::Int(_) | Value::Float(_) => {}
        }
    }
    found.remove(&b""[..]);
    found
}
