//! The serialized form of a request in the journal. It is not validated again when read.
//!
//! Invariant: a request survives a serialization round trip unchanged.

use std::borrow::Cow;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::model::ids::{CoordinationId, StoreName};
use crate::model::operation::Operation;
use crate::model::request::{ConsistencyLevel, CoordinationRequest, CoordinationType, root_of};
use crate::model::value::Value;

#[derive(Serialize, Deserialize)]
struct StoredOperation<'a> {
    id: Cow<'a, str>,
    body: Cow<'a, Value>,
}

#[derive(Serialize, Deserialize)]
struct StoredRequest<'a> {
    id: Cow<'a, CoordinationId>,
    kind: CoordinationType,
    stores: Cow<'a, [StoreName]>,
    operations: Vec<StoredOperation<'a>>,
    timeout_us: u64,
    consistency: ConsistencyLevel,
    metadata: Cow<'a, Value>,
}

impl Serialize for CoordinationRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let operations = self
            .operations
            .iter()
            .map(|it| StoredOperation { id: Cow::Borrowed(&it.id), body: Cow::Borrowed(&it.body) });
        StoredRequest {
            id: Cow::Borrowed(&self.id),
            kind: self.kind,
            stores: Cow::Borrowed(&self.stores),
            operations: operations.collect(),
            timeout_us: u64::try_from(self.timeout.as_micros()).unwrap_or(u64::MAX),
            consistency: self.consistency,
            metadata: Cow::Borrowed(&self.metadata),
        }
        .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for CoordinationRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let stored = StoredRequest::deserialize(deserializer)?;
        let mut operations = Vec::with_capacity(stored.operations.len());
        for (index, StoredOperation { id, body }) in stored.operations.into_iter().enumerate() {
            let (id, body) = (id.into_owned(), body.into_owned());
            let operation = Operation::parse_with_stores(&stored.stores, &stored.id, index, body)
                .map_err(serde::de::Error::custom)?;
            operations.push(Operation { id, ..operation });
        }
        Ok(Self {
            id: stored.id.into_owned(),
            kind: stored.kind,
            stores: stored.stores.into_owned(),
            operations,
            timeout: Duration::from_micros(stored.timeout_us),
            consistency: stored.consistency,
            root: root_of(&stored.metadata),
            metadata: stored.metadata.into_owned(),
        })
    }
}
