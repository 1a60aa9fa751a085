//! Finds the waits of a coordination that are no edges of the wait-for graph.
//!
//! All submissions of one id are one holder, so that a repeat does not wait for its original. But
//! they do not wait for each other either: the original releases its locks whether or not a repeat
//! gets its own. A change that has released some of its keys, or a batch that has yet to withdraw
//! its later requests, would close a cycle through the repeat's wait that is no deadlock. So would
//! the orphaned locks of an interrupted batch, whose release depends only on the journal.
//!
//! The claims of one submission have the same `working_since`. Invariant: only an unprotected wait
//! is left out. It has a timeout, which ends a real deadlock through it.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::ids::CoordinationId;
use crate::model::lock::{RequesterId, ResourceId};
use crate::model::time::Timestamp;
use crate::protocol::lock_block::is_guard;

/// Identifies the submission behind a claim. `None` unless a coordination has made the claim under
/// its own id: a block's `tx.lock` has that name too, but each of its calls has another time.
pub fn submission_of(
    requester: &RequesterId,
    coordination: Option<&CoordinationId>,
    working_since: Timestamp,
) -> Option<Timestamp> {
    coordination.filter(|id| id.as_str() == requester.as_str()).map(|_| working_since)
}

/// The submissions that hold or wait for each resource of each holder.
#[derive(Debug, Default)]
pub struct Submissions<'a> {
    claims: BTreeMap<RequesterId, BTreeMap<&'a ResourceId, BTreeSet<Timestamp>>>,
}

impl<'a> Submissions<'a> {
    /// Adds a lock or a wait. A guard is ignored, because it blocks no request.
    pub fn add(&mut self, holder: &RequesterId, resource: &'a ResourceId, by: Option<Timestamp>) {
        if let Some(by) = by.filter(|_| !is_guard(resource.as_str())) {
            self.of(holder, resource).insert(by);
        }
    }

    /// Adds a claim that a coordination's session has left behind. It is part of no submission.
    pub fn add_orphan(&mut self, holder: &RequesterId, resource: &'a ResourceId) {
        if !is_guard(resource.as_str()) {
            self.of(holder, resource);
        }
    }

    fn of(&mut self, holder: &RequesterId, resource: &'a ResourceId) -> &mut BTreeSet<Timestamp> {
        self.claims.entry(holder.clone()).or_default().entry(resource).or_default()
    }

    /// Whether a wait is left out, because its holder has claims that its submission has not made.
    pub fn is_left_out(
        &self,
        holder: &RequesterId,
        by: Option<Timestamp>,
        protected: bool,
    ) -> bool {
        let (Some(by), Some(claims)) = (by, self.claims.get(holder)) else { return false };
        !protected && claims.values().any(|submissions| !submissions.contains(&by))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::lock::{LockMode, Owner, WaitId};
    use crate::protocol::lock_table::{AcquireRequest, Effect, LockTable};

    /// Whether the table finds a deadlock. Each request is `<name><working_since>:<resource>`. A
    /// `?` marks the request of a block, and `!` a protected one.
    fn has_deadlock(requests: &str) -> bool {
        let (mut table, mut effects) = (LockTable::new(10, 1), Vec::new());
        for (wait, text) in (1..).zip(requests.split_whitespace()) {
            let requester = RequesterId::new(&text[..1]).unwrap();
            let id = CoordinationId::new(&text[..1]).ok().filter(|_| !text.ends_with('?'));
            let working_since = Timestamp(text[1..2].parse().unwrap());
            let request = AcquireRequest {
                resource: &ResourceId::new(&text[3..4]).unwrap(),
                mode: LockMode::Exclusive,
                requester: &requester,
                owner: Some(Owner::Journal(1)),
                timeout: None,
                lease: None,
                working_since,
                submission: submission_of(&requester, id.as_ref(), working_since),
                is_protected: text.ends_with('!'),
            };
            table.acquire(Timestamp(0), WaitId(wait), &request, &mut effects);
            table = serde_json::from_str(&serde_json::to_string(&table).unwrap()).unwrap();
        }
        effects.iter().any(|it| matches!(it, Effect::Deadlock(_)))
    }

    #[test]
    fn a_repeat_closes_no_cycle_through_the_claims_of_its_original() {
        for requests in [
            "a1:w b2:e b2:w a3:e",
            "a1:w b2:e a3:e b2:w",
            "a3:w b2:e b2:w a1:e",
            "c0:w a1:w b2:e b2:w a3:e",
        ] {
            assert!(!has_deadlock(requests), "{requests}");
        }
    }

    #[test]
    fn other_cycles_are_deadlocks() {
        for requests in [
            "a1:w b2:e b2:w a1:e",
            "a1:w a3:w b2:e b2:w a3:e",
            "a1:w b2:e b2:w a3:e!",
            "a1:w? b2:e b2:w a3:e?",
            "a1:w? b2:e b2:w a3:e",
            "a1:w b2:e a3:e b2:w a1:e",
        ] {
            assert!(has_deadlock(requests), "{requests}");
        }
    }
}
