//! The serialized form of a request in the journal. It is not validated again when read.
//!
//! Invariant: a request survives a serialization round trip unchanged.

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::ids::{CoordinationId, StoreName};
use super::operation::{Operation, StoredOperation};
use super::request::{ConsistencyLevel, CoordinationRequest, CoordinationType, root_of};
use super::value::Value;

#[derive(Serialize, Deserialize)]
struct StoredRequest {
    id: CoordinationId,
    kind: CoordinationType,
    stores: Vec<StoreName>,
    operations: Vec<StoredOperation>,
    timeout_us: u64,
    consistency: ConsistencyLevel,
    metadata: Value,
}

#[derive(Serialize)]
struct BorrowedOperation<'a> {
    id: &'a str,
    body: &'a Value,
}

#[derive(Serialize)]
struct BorrowedRequest<'a> {
    id: &'a CoordinationId,
    kind: CoordinationType,
    stores: &'a [StoreName],
    operations: Vec<BorrowedOperation<'a>>,
    timeout_us: u64,
    consistency: ConsistencyLevel,
    metadata: &'a Value,
}

impl Serialize for CoordinationRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        BorrowedRequest {
            id: &self.id,
            kind: self.kind,
            stores: &self.stores,
            operations: self
                .operations
                .iter()
                .map(|operation| BorrowedOperation { id: &operation.id, body: &operation.body })
                .collect(),
            timeout_us: u64::try_from(self.timeout.as_micros()).unwrap_or(u64::MAX),
            consistency: self.consistency,
            metadata: &self.metadata,
        }
        .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for CoordinationRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let stored = StoredRequest::deserialize(deserializer)?;
        let mut operations = Vec::with_capacity(stored.operations.len());
        for (index, StoredOperation { id, body }) in stored.operations.into_iter().enumerate() {
            let operation = Operation::parse_with_stores(&stored.stores, &stored.id, index, body)
                .map_err(serde::de::Error::custom)?;
            operations.push(Operation { id, ..operation });
        }
        Ok(Self {
            id: stored.id,
            kind: stored.kind,
            stores: stored.stores,
            operations,
            timeout: Duration::from_micros(stored.timeout_us),
            consistency: stored.consistency,
            root: root_of(&stored.metadata),
            metadata: stored.metadata,
        })
    }
}
