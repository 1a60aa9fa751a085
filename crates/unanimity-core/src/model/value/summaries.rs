//! Removes arguments and results from the JSON of a journal, so that a list need not decode them.
//!
//! Invariants: the text decodes as before, except for those values. Text with an unexpected layout
//! is returned unchanged, so that its decoder reports the damage.

use std::borrow::Cow;

use serde::de::IgnoredAny;

/// What becomes of a JSON value. One of another kind than the rule expects is kept.
enum Rule {
    Keep,
    Replace(&'static str),
    /// Applies a rule to each item of an array.
    Items(&'static Self),
    /// Applies rules to some fields of an object, and keeps the others.
    Fields(&'static [(&'static str, Self)]),
    /// Keeps only these fields of an object. Any other value becomes null.
    Only(&'static [&'static str]),
}

use Rule::{Fields, Items, Keep, Only, Replace};

const NULL: Rule = Replace("null");
/// A map that has the key `$bytes` is stored entirely under that key.
const OPERATION: Rule = Only(&["store", "type", "operation_id", "$bytes"]);
/// A list of runs shows the type of the error.
const RESULT: Rule = Only(&["error"]);
const STEPS: Rule = Items(&Fields(&[("result", RESULT)]));
const BODY: Rule = Fields(&[
    ("value", Fields(&[("value", NULL)])),
    ("child_ended", Fields(&[("completion", Fields(&[("returned", NULL)]))])),
]);
const RECORD: Rule = Fields(&[
    ("request", Fields(&[("operations", Items(&Fields(&[("body", OPERATION)])))])),
    ("result", RESULT),
    ("steps", STEPS),
    ("entries", Replace("[]")),
    ("message", Fields(&[("body", BODY)])),
]);
const COORDINATION: Rule = Fields(&[("records", Items(&Items(&RECORD)))]);
const STEPS_AND_RUN: Rule = Fields(&[("steps", STEPS)]);
const OPERATIONS: Rule = Items(&OPERATION);

/// Shortens the column `operations`.
pub fn of_operations(json: &str) -> Cow<'_, str> {
    shorten(json, &OPERATIONS)
}

/// Shortens the column `steps_summary`.
pub fn of_steps(json: &str) -> Cow<'_, str> {
    shorten(json, if json.starts_with('{') { &STEPS_AND_RUN } else { &STEPS })
}

/// Shortens a coordination in the archive of a cluster's node.
pub fn of_archived(json: &str) -> Cow<'_, str> {
    shorten(json, &COORDINATION)
}

fn shorten<'a>(json: &'a str, rule: &Rule) -> Cow<'a, str> {
    let mut copier = Copier { rest: json, out: String::new() };
    match copier.value(rule) {
        Some(()) if copier.rest.is_empty() => Cow::Owned(copier.out),
        _ => Cow::Borrowed(json),
    }
}

struct Copier<'a> {
    rest: &'a str,
    out: String,
}

impl<'a> Copier<'a> {
    /// Consumes one value, and returns its text.
    fn skip(&mut self) -> Option<&'a str> {
        let mut values = serde_json::Deserializer::from_str(self.rest).into_iter::<IgnoredAny>();
        values.next()?.ok()?;
        let (value, rest) = self.rest.split_at_checked(values.byte_offset())?;
        self.rest = rest;
        Some(value.trim_start())
    }

    fn take(&mut self, mark: char) -> bool {
        self.rest.trim_start().strip_prefix(mark).map(|rest| self.rest = rest).is_some()
    }

    fn value(&mut self, rule: &Rule) -> Option<()> {
        match rule {
            Items(rule) if self.take('[') => self.members(['[', ']'], |it| it.value(rule)),
            Fields(rules) if self.take('{') => self.members(['{', '}'], |it| {
                it.field(|key| Some(rules.iter().find(|it| it.0 == key).map_or(&Keep, |it| &it.1)))
            }),
            Only(keys) if self.take('{') => {
                self.members(['{', '}'], |it| it.field(|key| keys.contains(&key).then_some(&Keep)))
            }
            Only(_) => self.value(&NULL),
            Replace(text) => self.skip().map(|_| self.out.push_str(text)),
            _ => self.skip().map(|text| self.out.push_str(text)),
        }
    }

    /// Copies the rest of an array or an object. `member` may leave one out.
    fn members(
        &mut self,
        [open, close]: [char; 2],
        member: impl Fn(&mut Self) -> Option<()>,
    ) -> Option<()> {
        self.out.push(open);
        while !self.take(close) {
            let length = self.out.len();
            member(self)?;
            if self.out.len() > length {
                self.out.push(',');
            }
            (self.take(',') || self.rest.starts_with(close)).then_some(())?;
        }
        self.out.truncate(self.out.strip_suffix(',').unwrap_or(&self.out).len());
        self.out.push(close);
        Some(())
    }

    fn field(&mut self, rule_of: impl Fn(&str) -> Option<&'static Rule>) -> Option<()> {
        let key = self.skip()?;
        self.take(':').then_some(())?;
        let Some(rule) = rule_of(key.strip_prefix('"')?.strip_suffix('"')?) else {
            return self.skip().map(drop);
        };
        self.out.extend([key, ":"]);
        self.value(rule)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::model::ids::{CoordinationId, InstanceId};
    use crate::model::outcome::{Outcome, OutcomeKind, TransactionState};
    use crate::model::record::Record;
    use crate::model::request::CoordinationRequest;
    use crate::model::step::{StepSummary, Work};
    use crate::model::time::Timestamp;
    use crate::model::value::{Typed, Value};
    use crate::model::workflow::history::{Completion, Definition, Entry};
    use crate::model::workflow::run::{Message, MessageBody};

    fn records(value: &Value) -> Vec<(Timestamp, Record)> {
        let id = CoordinationId::new("c").unwrap();
        let call = ("a", value.clone());
        let request = CoordinationRequest::of_run(id, call, Vec::new(), Timestamp(0)).unwrap();
        let message = |body| {
            let message = Message { id: "m".into(), sent_at: Timestamp(1), body, lender: None };
            Record::Message { number: 0, message: Arc::new(message) }
        };
        let entries = [Entry::Value(Definition::Whole(value.clone()))].into();
        let completion = Completion::Returned(value.clone());
        let outcome =
            Outcome::for_all_operations(OutcomeKind::Committed, TransactionState::Committed, 1);
        let steps = vec![StepSummary { result: Some(value.clone()), ..StepSummary::default() }];
        let records = [
            Record::begin(Arc::new(request), InstanceId::nobody(), 1, Vec::new()),
            Record::History { number: 0, entries, status: Arc::default() },
            message(MessageBody::Value { topic: "t".into(), value: value.clone() }),
            message(MessageBody::ChildEnded { call: 1, completion }),
            Record::StepDone { step: 0, work: Work::Execute, result: Arc::new(value.clone()) },
            Record::End { outcome, stores: Vec::new(), steps },
        ];
        records.map(|record| (Timestamp(7), record)).into()
    }

    #[test]
    fn an_archived_coordination_decodes_without_its_values() {
        let text = Value::from("secret \"]},\\\0");
        let map = |key: &str| Value::Map(vec![(key.into(), text.clone()), ("n".into(), 1.into())]);
        let list = Value::List(vec![map("result"), Value::Float(-1e300)]);
        let typed = Typed::new("tuple", list.clone()).into();
        for value in [text.clone(), map("$bytes"), map("a\"b"), list, typed] {
            let all = serde_json::to_string(&records(&value)).unwrap();
            let json = format!(r#"{{"epoch":1,"records":{all}}}"#);
            let short = of_archived(&json);
            assert!(!short.contains("secret"), "{short}");
            let short = short.strip_prefix(r#"{"epoch":1,"records":"#).unwrap();
            let found: Vec<(Timestamp, Record)> =
                serde_json::from_str(&short[..short.len() - 1]).unwrap();
            let kinds = |all: &[(Timestamp, Record)]| -> Vec<_> {
                all.iter().map(|(at, record)| (*at, record.kind())).collect()
            };
            assert_eq!(kinds(&found), kinds(&records(&value)));
            for length in (0..json.len()).step_by(7) {
                assert_eq!(of_archived(&json[..length]), &json[..length]);
            }
        }
    }

    #[test]
    fn columns_keep_everything_else() {
        let operations = r#"[{"key":[1],"store":"a","n":2}, {"type" : "put","store":"b"},{}]"#;
        assert_eq!(of_operations(operations), r#"[{"store":"a"},{"type":"put","store":"b"},{}]"#);
        let run = |result| format!(r#"{{"steps":[{{"result":{result},"n":1}}],"run":{{"a":[]}}}}"#);
        assert_eq!(of_steps(&run(r#"{"value":"x"}"#)), run("{}"));
        assert_eq!(of_steps(&run(r#"{"error":{"type":"E"}}"#)), run(r#"{"error":{"type":"E"}}"#));
        assert_eq!(of_steps(r#"[{"result":7},{"n":1}]"#), r#"[{"result":null},{"n":1}]"#);
    }
}
