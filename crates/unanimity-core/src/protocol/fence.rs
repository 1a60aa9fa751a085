//! Fencing: a store rejects a lock holder whose token is stale.
//!
//! A suspended process may lose its lock without noticing, and then write with the token of its old
//! grant. Tokens increase with every grant of a resource, and a grant proves that all earlier
//! incompatible grants are over. A store therefore rejects a token if it has seen a higher one in
//! an incompatible mode. It tracks the highest token per mode, because a single number would reject
//! compatible holders, such as the earlier of two readers.
//!
//! Invariants: a current holder is never rejected. A former holder is rejected as soon as the store
//! has seen a later one. Remembered tokens only increase, so it is safe to remember the token of a
//! transaction that is later rejected or aborted.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use serde::{Deserialize, Serialize};

use crate::model::lock::{Fence, LockMode, ResourceId};

use super::token_floor::is_floor;

/// The highest fencing token that a store has seen for one resource, per mode.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct HighestTokens(BTreeMap<LockMode, u64>);

/// A token was rejected because a newer, conflicting one has been seen.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the lock on '{resource}' was lost: a later holder has the {standing_mode} token \
     {standing}, but this transaction has the {mode} token {token}; acquire the lock again and \
     submit a new transaction"
)]
pub struct Refusal {
    /// The resource.
    pub resource: ResourceId,
    /// The mode of the stale lock.
    pub mode: LockMode,
    /// The stale token.
    pub token: u64,
    /// The mode of the later lock.
    pub standing_mode: LockMode,
    /// The token of the later lock.
    pub standing: u64,
}

impl HighestTokens {
    /// Remembers a token. Returns false if an equal or higher one is already known.
    pub fn raise(&mut self, mode: LockMode, token: u64) -> bool {
        match self.0.entry(mode) {
            Entry::Vacant(vacant) => drop(vacant.insert(token)),
            Entry::Occupied(mut highest) if *highest.get() < token => drop(highest.insert(token)),
            Entry::Occupied(_) => return false,
        }
        true
    }

    /// Remembers all tokens from another set. Returns false if none was new.
    pub fn raise_all(&mut self, other: &Self) -> bool {
        other.tokens().fold(false, |is_new, (mode, token)| self.raise(mode, token) || is_new)
    }

    /// The modes and their highest tokens.
    pub fn tokens(&self) -> impl Iterator<Item = (LockMode, u64)> {
        self.0.iter().map(|(mode, token)| (*mode, *token))
    }

    /// Checks a token against later conflicting ones. Locks held together by one holder do not
    /// conflict with each other, so `shown` lists all of them.
    fn check(&self, fence: &Fence, shown: &[Fence]) -> Result<(), Refusal> {
        for (standing_mode, standing) in self.tokens() {
            if fence.token >= standing || fence.mode.is_compatible_with(standing_mode) {
                continue;
            }
            let is_own = shown.iter().any(|own| {
                own.resource == fence.resource && own.mode == standing_mode && own.token == standing
            });
            if !is_own {
                let (resource, mode, token) = (fence.resource.clone(), fence.mode, fence.token);
                return Err(Refusal { resource, mode, token, standing_mode, standing });
            }
        }
        Ok(())
    }
}

/// Checks all of a transaction's tokens against the remembered ones. Returns the updated tokens for
/// each resource where they increased.
pub fn check<'a>(
    shown: &[Fence],
    remembered: impl Fn(&ResourceId) -> Option<&'a HighestTokens>,
) -> Result<BTreeMap<ResourceId, HighestTokens>, Refusal> {
    for fence in shown {
        remembered(&fence.resource).map_or(Ok(()), |memory| memory.check(fence, shown))?;
    }
    let mut raised = BTreeMap::new();
    for (resource, highest) in highest(shown) {
        let mut memory = remembered(&resource).cloned().unwrap_or_default();
        if memory.raise_all(&highest) {
            raised.insert(resource, memory);
        }
    }
    Ok(raised)
}

/// The highest token for each resource and mode.
pub fn highest(shown: &[Fence]) -> BTreeMap<ResourceId, HighestTokens> {
    let mut highest: BTreeMap<ResourceId, HighestTokens> = BTreeMap::new();
    for fence in shown {
        // A floor only needs to exist. Raising it with each transaction would cost a write.
        let token = if is_floor(&fence.resource) { 0 } else { fence.token };
        highest.entry(fence.resource.clone()).or_default().raise(fence.mode, token);
    }
    highest
}

/// The first lock of a prepared transaction that conflicts with these locks. That transaction may
/// still commit, and its write would then land after a write with a higher token.
pub fn conflicting_fence<'a>(shown: &[Fence], prepared: &'a [Fence]) -> Option<&'a Fence> {
    prepared.iter().find(|standing| {
        let is_own = shown.contains(standing);
        let conflicts = |fence: &Fence| {
            fence.resource == standing.resource && !fence.mode.is_compatible_with(standing.mode)
        };
        !is_own && shown.iter().any(conflicts)
    })
}

/// The message for a transaction that is blocked by a prepared one.
pub fn describe_conflict(standing: &Fence, holder: &str) -> String {
    format!(
        "the prepared transaction '{holder}' relies on the {} lock on '{}' with token {}; try \
         again after that transaction finishes",
        standing.mode, standing.resource, standing.token
    )
}
