//! Packs the vectors that a request puts into vector stores (see `value/floats.rs`).
//!
//! Invariant: only a request with [`VECTORS_KEY`] changes, so a hand-built one stays plain JSON.

use super::privacy::PRIVATE_KEY;
use super::request::CoordinationType;
use super::value::Value;

/// The `metadata` key that maps each vector store to whether it keeps only four bytes of a number.
/// It is not recorded.
pub const VECTORS_KEY: &str = "unanimity.vectors";

/// The vector stores of a request.
#[derive(Debug)]
pub struct VectorStores {
    rounds: Value,
    /// The digest of a private value covers the exact numbers in it.
    is_private: bool,
}

impl VectorStores {
    /// Removes the note from the metadata of a request of this type. Returns `None` if its
    /// operations must stay as they are.
    pub fn take(kind: &str, metadata: &mut Value) -> Option<Self> {
        let Value::Map(entries) = &mut *metadata else { return None };
        let at = entries.iter().position(|(key, _)| key == VECTORS_KEY)?;
        let (_, rounds) = entries.remove(at);
        match CoordinationType::parse(kind)? {
            // Events and routing slips reach processes that the journal does not know.
            CoordinationType::EventSourcing | CoordinationType::SagaChoreography => None,
            _ => Some(Self { rounds, is_private: metadata.get(PRIVATE_KEY).is_some() }),
        }
    }

    /// Whether the operations for a store may be packed.
    pub fn has(&self, store: &str) -> bool {
        self.rounds.get(store).is_some()
    }

    /// Packs the vectors of an operation and of its compensation.
    pub fn pack(&self, body: &mut Value) {
        let store = body.get("store").and_then(Value::as_text).unwrap_or_default();
        let Some(Value::Bool(rounds)) = self.rounds.get(store) else { return };
        let may_round = *rounds && !self.is_private;
        pack_put(body, may_round);
        if let Some(compensation) = field(body, "compensation") {
            pack_put(compensation, may_round);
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
