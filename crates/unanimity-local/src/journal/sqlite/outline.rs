//! Extracts from a record only what is needed to know which stores may be committing.
//!
//! A process that reads the stores tails the log of all processes, whose records may contain large
//! values. The rest of each record is therefore skipped without being deserialized. Invariant: the
//! names match those that `protocol::whole_reads::changed` returns for the full request.

use std::borrow::Cow;

use serde::de::{Error as _, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use crate::model::key::Keys;
use crate::model::outcome::Decision;
use crate::model::request::CoordinationType;
use crate::model::value::Value;
use crate::protocol::whole_reads::{ChangedName, Names, names_of};

/// The parts of a record that delivery tracking needs.
#[derive(Debug)]
pub(crate) enum Outline {
    /// A two-phase commit begins.
    Begin {
        names: Names,
        has_last_resource: bool,
    },
    Decision(Decision),
    End,
    Other,
}

/// Parses the outline of a JSON record.
pub(crate) fn outline(json: &[u8]) -> Result<Outline, serde_json::Error> {
    let record: Stored<'_> = serde_json::from_slice(json)?;
    Ok(match (record.request, record.decision) {
        (Some(request), _) if request.kind == CoordinationType::TwoPhaseCommit => Outline::Begin {
            names: request.names(),
            has_last_resource: request.metadata.last_resource.is_some(),
        },
        (None, Some(decision)) => Outline::Decision(decision),
        (None, None) if record.record.get() == Some("end") => Outline::End,
        _ => Outline::Other,
    })
}

#[derive(Deserialize)]
struct Stored<'a> {
    #[serde(borrow)]
    record: Text<'a>,
    #[serde(borrow)]
    request: Option<Request<'a>>,
    decision: Option<Decision>,
}

#[derive(Deserialize)]
struct Request<'a> {
    kind: CoordinationType,
    #[serde(borrow)]
    stores: Vec<Text<'a>>,
    #[serde(borrow)]
    operations: Vec<Operation<'a>>,
    metadata: Metadata,
}

#[derive(Deserialize)]
struct Metadata {
    #[serde(rename = "unanimity.last_resource")]
    last_resource: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Operation<'a> {
    #[serde(borrow)]
    body: Body<'a>,
}

#[derive(Deserialize)]
struct Body<'a> {
    #[serde(borrow)]
    store: Text<'a>,
    resource: Option<Value>,
    key: Option<Value>,
    #[serde(borrow, default)]
    listed_as: Text<'a>,
    #[serde(borrow, default)]
    access: Text<'a>,
}

impl Request<'_> {
    fn names(&self) -> Names {
        let operations = self.operations.iter().filter_map(|Operation { body }| {
            Some(ChangedName {
                store: body.store.get()?,
                keys: Keys::from_fields(body.resource.as_ref(), body.key.as_ref()),
                listed_as: body.listed_as.get(),
                is_read: body.access.get() == Some("read"),
            })
        });
        names_of(self.stores.iter().filter_map(Text::get), &operations.collect::<Vec<_>>())
    }
}

/// A string, or `None` for a value of any other type.
#[derive(Default)]
struct Text<'a>(Option<Cow<'a, str>>);

impl Text<'_> {
    fn get(&self) -> Option<&str> {
        self.0.as_deref()
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Text<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = <&RawValue>::deserialize(deserializer)?.get();
        let text = match json.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
            Some(text) if text.contains('\\') => {
                Some(Cow::Owned(serde_json::from_str::<String>(json).map_err(D::Error::custom)?))
            }
            text => text.map(Cow::Borrowed),
        };
        Ok(Self(text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::test_kit::request;
    use crate::model::ids::InstanceId;
    use crate::model::record::Record;
    use crate::model::request::{CoordinationRequest, RequestParts};
    use crate::model::value::Typed;
    use crate::protocol::whole_reads::changed;

    #[test]
    fn the_names_are_those_of_the_whole_request() {
        let operation = |fields: Vec<(&str, Value)>| {
            let fields = fields.into_iter().chain([("type", "put".into()), ("store", "a".into())]);
            Value::Map(fields.map(|(key, value)| (key.into(), value)).collect())
        };
        let keyed = CoordinationRequest::check(RequestParts {
            id: "c".into(),
            kind: "two_phase_commit".into(),
            stores: vec!["a".into(), "b".into()],
            operations: vec![
                operation(vec![("key", "a \"quoted\" kéy".into()), ("value", Value::Int(7))]),
                operation(vec![("key", Value::Int(7)), ("listed_as", "named".into())]),
                operation(vec![("key", Value::List(vec![Value::Null])), ("resource", "r".into())]),
                operation(vec![("key", Typed::new("date", "2030-01-02").into())]),
                operation(vec![("key", "only read".into()), ("access", "read".into())]),
            ],
            timeout_seconds: 1.0,
            consistency: "strong".into(),
            metadata: Value::Map(Vec::new()),
        });
        for request in [request("any"), keyed.unwrap().into()] {
            let owner = InstanceId::new("owner").unwrap();
            let begin =
                Record::Begin { request, owner, epoch: 1, locks: Vec::new(), stores: Vec::new() };
            let read = outline(&serde_json::to_vec(&begin).unwrap()).unwrap();
            let (Record::Begin { request, .. }, Outline::Begin { names, has_last_resource }) =
                (begin, read)
            else {
                panic!("a begin is read as a begin");
            };
            assert_eq!((names, has_last_resource), (changed(&request), false));
        }
    }
}
