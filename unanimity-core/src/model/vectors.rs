//! Packs the vectors that a request puts into vector stores (see `value/floats.rs`).
//!
//! Invariant: only a request with [`VECTORS_KEY`] changes, so a hand-built one keeps its plain JSON.

use super::operation::Operation;
use super::request::{CoordinationRequest, CoordinationType};
use super::value::Value;

/// The `metadata` key that maps each vector store to whether it keeps only four bytes of a number.
/// It is not recorded.
pub const VECTORS_KEY: &str = "unanimity.vectors";

/// The vector stores of a request.
#[derive(Debug)]
pub struct VectorStores(Value);

impl VectorStores {
    /// Removes the note from a request. Returns `None` if its operations must stay as they are.
    pub fn take(request: &mut CoordinationRequest) -> Option<Self> {
        let Value::Map(entries) = &mut request.metadata else { return None };
        let at = entries.iter().position(|(key, _)| key == VECTORS_KEY)?;
        let (_, stores) = entries.remove(at);
        // Events and routing slips reach processes that the journal does not know.
        let is_published = matches!(
            request.kind,
            CoordinationType::EventSourcing | CoordinationType::SagaChoreography
        );
        (!is_published).then_some(Self(stores))
    }

    /// Packs the vectors of these operations and of their compensations.
    pub fn pack(&self, operations: &mut [Operation]) {
        for operation in operations {
            let Some(Value::Bool(may_round)) = self.0.get(operation.store.as_str()) else {
                continue;
            };
            pack_put(&mut operation.body, *may_round);
            if let Some(compensation) = field(&mut operation.body, "compensation") {
                pack_put(compensation, *may_round);
            }
        }
    }
}

fn pack_put(body: &mut Value, may_round: bool) {
    if body.get("type").and_then(Value::as_text) == Some("put")
        && let Some(vector) = field(body, "value").and_then(|value| field(value, "vector"))
    {
        vector.pack_floats(may_round);
    }
}

fn field<'a>(map: &'a mut Value, name: &str) -> Option<&'a mut Value> {
    let Value::Map(entries) = map else { return None };
    entries.iter_mut().find(|(key, _)| key == name).map(|(_, value)| value)
}
