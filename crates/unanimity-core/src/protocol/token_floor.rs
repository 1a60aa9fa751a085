//! Bounds the fencing tokens that a store remembers.
//!
//! A lock manager draws all tokens from one counter, its *token space*. A *floor* is a token below
//! which no transaction can still prepare with a valid lock. A store remembers it as the exclusive
//! token of a reserved resource, for which each transaction shows its own lowest token. The rule in
//! `fence` then rejects every holder that a token below the floor would have rejected, so the store
//! can forget those.
//!
//! Invariant: tokens of different spaces are not comparable, so each space has a separate floor. A
//! store does not know the space of a key's token, and forgets only what is below all its floors.

use std::collections::BTreeMap;

use crate::model::ids::StoreName;
use crate::model::lock::{Fence, LockInfo, LockMode, ResourceId};

use super::fence::HighestTokens;

/// Begins the resource of a floor, and is followed by `<store>/<space>`.
pub const FLOOR_PREFIX: &str = "unanimity.floor/";

/// Whether a resource stands for a floor.
pub fn is_floor(resource: &ResourceId) -> bool {
    resource.as_str().starts_with(FLOOR_PREFIX)
}

fn resource_of(store: &StoreName, space: &str) -> Option<ResourceId> {
    ResourceId::new(&[FLOOR_PREFIX, store.as_str(), "/", space].concat()).ok()
}

/// What a transaction with these locks shows against the floor.
pub fn fence_against_floor(store: &StoreName, space: &str, shown: &[Fence]) -> Option<Fence> {
    let token = shown.iter().map(|fence| fence.token).min()?;
    Some(Fence { resource: resource_of(store, space)?, mode: LockMode::IntentShared, token })
}

/// The floor of one store in one token space.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenFloor {
    /// The reserved resource.
    pub resource: ResourceId,
    /// The lowest token that may be valid.
    pub token: u64,
    /// Begins the resources of the store's keys. It ends with a slash.
    pub keys: String,
}

impl TokenFloor {
    /// Computes a floor. `issued` is a token that was granted before `held` was listed.
    pub fn new(store: &StoreName, space: &str, issued: u64, held: &[LockInfo]) -> Option<Self> {
        let keys = format!("{store}/");
        let is_of_store = |lock: &&LockInfo| {
            lock.resource.as_str() == store.as_str() || lock.resource.as_str().starts_with(&keys)
        };
        let tokens = held.iter().filter(is_of_store).filter_map(|lock| lock.fencing_token);
        let token = tokens.fold(issued, u64::min);
        Some(Self { resource: resource_of(store, space)?, token, keys })
    }

    /// Begins the resources of all floors of the store. It ends with a slash.
    pub fn floors(&self) -> String {
        format!("{FLOOR_PREFIX}{}", self.keys)
    }

    /// The token below which keys may be forgotten, given the remembered tokens.
    pub fn limit<'a>(&self, rows: impl Iterator<Item = (&'a str, LockMode, u64)>) -> u64 {
        let prefix = self.floors();
        let mut floors = BTreeMap::new();
        for (resource, mode, token) in rows.filter(|(resource, ..)| resource.starts_with(&prefix)) {
            let floor = floors.entry(resource).or_insert(0);
            if mode == LockMode::Exclusive {
                *floor = token;
            }
        }
        floors.into_values().min().unwrap_or(0)
    }

    /// Raises the floor, and forgets the keys below the limit.
    pub fn apply(&self, remembered: &mut BTreeMap<ResourceId, HighestTokens>) {
        remembered.entry(self.resource.clone()).or_default().raise(LockMode::Exclusive, self.token);
        let limit = self.limit(remembered.iter().flat_map(|(resource, highest)| {
            highest.tokens().map(|(mode, token)| (resource.as_str(), mode, token))
        }));
        remembered.retain(|resource, highest| {
            !resource.as_str().starts_with(&self.keys)
                || highest.tokens().any(|(_, token)| token >= limit)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::fence::check;

    type Remembered = BTreeMap<ResourceId, HighestTokens>;

    fn is_admitted(remembered: &mut Remembered, space: &str, token: u64) -> bool {
        let store = StoreName::new("rows").unwrap();
        let resource = ResourceId::of_key(&store, space);
        let mut shown = vec![Fence { resource, mode: LockMode::Exclusive, token }];
        shown.extend(fence_against_floor(&store, space, &shown));
        let raised = check(&shown, |resource| remembered.get(resource));
        raised.map(|raised| remembered.extend(raised)).is_ok()
    }

    #[test]
    fn the_floors_of_two_spaces_admit_no_stale_token_and_reject_no_valid_one() {
        let store = StoreName::new("rows").unwrap();
        for case in 0..5_u64.pow(5) {
            let [seen, other_seen, floor, other_floor, shown] =
                [0, 1, 2, 3, 4].map(|digit| 1 + case / 5_u64.pow(digit) % 5);
            let mut remembered = Remembered::new();
            assert!(is_admitted(&mut remembered, "a", seen));
            assert!(is_admitted(&mut remembered, "b", other_seen));
            for (space, issued) in [("b", other_floor), ("a", floor)] {
                TokenFloor::new(&store, space, issued, &[]).unwrap().apply(&mut remembered);
            }
            let is_kept = remembered.contains_key(&ResourceId::of_key(&store, "a"));
            assert_eq!(is_kept, seen >= floor.min(other_floor), "{case}");
            assert_eq!(
                is_admitted(&mut remembered, "a", shown),
                shown >= seen.max(floor),
                "{case}"
            );
        }
    }
}
