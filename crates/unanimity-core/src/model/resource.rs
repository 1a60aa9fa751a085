//! The names of the resources that a coordination locks: `store` and `store/key`.
//!
//! Invariants: a given store and key map to the same resource in every process. Different keys of a
//! store map to different resources, even if they are too long for a name or contain NUL. A key
//! that is already valid is not copied.

use std::sync::Arc;

use sha2::{Digest, Sha256};

use super::ids::{CoordinationId, StoreName, hex};
use super::lock::{RESOURCE_CHARACTERS_MAX, RequesterId, ResourceId};

/// How many characters of a long key are kept readable.
const PREFIX_CHARACTERS: usize = 32;

impl From<&StoreName> for ResourceId {
    /// The resource for the entire store. Store names have stricter rules than resource names.
    fn from(store: &StoreName) -> Self {
        Self::from_checked(Arc::clone(store.shared()))
    }
}

impl From<&CoordinationId> for RequesterId {
    /// A coordination requests locks under its own id. Both types have the same rules.
    fn from(id: &CoordinationId) -> Self {
        Self::from_checked(Arc::clone(id.shared()))
    }
}

impl ResourceId {
    /// The resource for a key. If the key does not fit in a name, the name consists of a prefix of
    /// the key and the SHA-256 of the entire key.
    pub fn of_key(store: &StoreName, key: &str) -> Self {
        let name = [store.as_str(), "/", key].concat();
        Self::new(&name).unwrap_or_else(|_| Self::from_checked(shortened(store, key).into()))
    }
}

fn shortened(store: &StoreName, key: &str) -> String {
    let shown: String = key.chars().filter(|c| *c != '\0').take(PREFIX_CHARACTERS).collect();
    let name = format!("{store}/{shown}~sha256:{}", hex(&Sha256::digest(key.as_bytes())));
    debug_assert!(name.chars().count() <= RESOURCE_CHARACTERS_MAX, "{name}");
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_named_after_its_store_and_a_long_one_by_its_beginning_and_a_digest() {
        let store = StoreName::new(&"s".repeat(128)).unwrap();
        let short = StoreName::new("cache").unwrap();
        assert_eq!(ResourceId::of_key(&short, "a/b").as_str(), "cache/a/b");
        assert_eq!(ResourceId::of_key(&short, "").as_str(), "cache/");
        let long = ResourceId::of_key(&store, &"k".repeat(1_000));
        assert!(ResourceId::new(long.as_str()).is_ok(), "{long}");
        assert_ne!(long, ResourceId::of_key(&store, &"k".repeat(1_001)));
        assert_eq!(long, ResourceId::of_key(&store, &"k".repeat(1_000)));
        let nul = ResourceId::of_key(&short, "a\0b");
        assert!(nul.as_str().starts_with("cache/ab~sha256:"), "{nul}");
        assert_ne!(nul, ResourceId::of_key(&short, "a\0\0b"));
    }

    #[test]
    fn a_key_contains_the_names_of_its_store_and_coordination() {
        let store = StoreName::new("cache").unwrap();
        assert_eq!(ResourceId::from(&store).as_str(), "cache");
        let id = CoordinationId::new("c1").unwrap();
        assert_eq!(RequesterId::from(&id), RequesterId::new("c1").unwrap());
    }
}
