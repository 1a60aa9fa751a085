//! The fencing logic that the SQL stores share: finding the tokens that conflict with a lock, and
//! reporting errors.
//!
//! See `protocol/fence.rs` for the rule. Both stores use the table `unanimity_fencing_tokens`. Each
//! dialect has its own way of writing tokens and of waiting for earlier holders that are still
//! prepared.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::lock::{Fence, LockMode, ResourceId};
use crate::protocol::fence::{self, HighestTokens};
use crate::protocol::token_floor::TokenFloor;

/// Returns the keys of the tokens that conflict with these locks. They are sorted bytewise, as in
/// the database, so that rows are always locked in the same order.
pub fn conflicting_keys(fences: &[Fence]) -> BTreeSet<(&ResourceId, &'static str)> {
    let all = fences.iter().flat_map(|fence| {
        let modes = LockMode::ALL.into_iter().filter(|mode| !fence.mode.is_compatible_with(*mode));
        modes.map(|mode| (&fence.resource, mode.as_str()))
    });
    all.collect()
}

/// Checks locks against table rows of resource, mode and token. An error is the reason for
/// rejecting the transaction.
pub fn check(fences: &[Fence], rows: impl Iterator<Item = [String; 3]>) -> Result<(), String> {
    let mut remembered: BTreeMap<ResourceId, HighestTokens> = BTreeMap::new();
    for [resource, mode, token] in rows {
        let read = (ResourceId::new(&resource), LockMode::parse(&mode), token.parse());
        let (Ok(name), Some(mode), Ok(token)) = read else {
            return Err(format!(
                "the table unanimity_fencing_tokens contains an invalid row: resource \
                 {resource:?}, mode {mode:?}, token {token:?}"
            ));
        };
        remembered.entry(name).or_default().raise(mode, token);
    }
    let checked = fence::check(fences, |resource| remembered.get(resource));
    checked.map(drop).map_err(|refusal| refusal.to_string())
}

/// The first string that sorts after all those with a prefix, which must end with a slash.
pub fn end_of(prefix: &str) -> String {
    format!("{}0", prefix.strip_suffix('/').unwrap_or(prefix))
}

/// Returns SQL for [`TokenFloor::limit`], on a table with a row for each mode of a resource.
pub fn limit_of(floor: &TokenFloor, literal: fn(&str) -> String) -> String {
    format!(
        "SELECT min(token) FROM unanimity_fencing_tokens \
         WHERE mode = 'exclusive' AND resource >= {} AND resource < {}",
        literal(&floor.floors()),
        literal(&end_of(&floor.floors()))
    )
}

/// Returns the SQL conditions for the rows of a store's keys, and for those of its floors.
pub fn rows_of_store(floor: &TokenFloor, literal: fn(&str) -> String) -> [String; 2] {
    [floor.keys.clone(), floor.floors()].map(|prefix| {
        format!("resource >= {} AND resource < {}", literal(&prefix), literal(&end_of(&prefix)))
    })
}

/// Explains why the tokens could not be checked. `has_waited` means that a wait for a row lock
/// ended with the server's timeout, or was cancelled at our deadline.
pub fn describe_failure(cause: &str, has_waited: bool) -> String {
    if has_waited {
        return format!(
            "timed out waiting for a transaction prepared in this store by an earlier holder \
             of the lock ({cause}); try again after that transaction finishes"
        );
    }
    format!("could not check the fencing tokens: {cause}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_conflicting_tokens_are_locked_and_in_one_order() {
        let fence =
            |name: &str, mode| Fence { resource: ResourceId::new(name).unwrap(), mode, token: 1 };
        let fences = [fence("b", LockMode::Shared), fence("a", LockMode::Exclusive)];
        let keys =
            conflicting_keys(&fences).into_iter().map(|(name, mode)| format!("{name} {mode}"));
        let expected = [
            "a exclusive",
            "a intent_exclusive",
            "a intent_shared",
            "a shared",
            "b exclusive",
            "b intent_exclusive",
        ];
        assert_eq!(keys.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_token_that_cannot_be_read_refuses_the_lock() {
        let fences = [Fence {
            resource: ResourceId::new("a").unwrap(),
            mode: LockMode::Exclusive,
            token: 7,
        }];
        let check = |mode: &str, token: &str| {
            check(&fences, [["a", mode, token].map(str::to_owned)].into_iter())
        };
        assert_eq!(check("exclusive", "7"), Ok(()));
        assert!(check("exclusive", "8").unwrap_err().contains("was lost"));
        for (mode, token) in [("exclusive", "x"), ("other", "1")] {
            assert!(check(mode, token).unwrap_err().contains("contains an invalid row"));
        }
    }
}
