//! A simulated remote key-value store that can prepare, and checks fencing tokens.
//!
//! Its data survives every fault, but calls and responses may be delayed or lost. Invariant: a
//! transaction stays prepared until the store receives a commit or abort for it.

use std::collections::{BTreeMap, BTreeSet};

use super::random::Random;
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::lock::{Fence, LockMode, ResourceId};
use crate::model::outcome::{Acknowledgement, Vote};
use crate::protocol::fence::{self, HighestTokens};

/// The store's part of a coordination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LocalTransaction {
    Prepared(Vec<Fence>),
    Committed,
    Aborted,
}

/// A simulated store.
pub(super) struct Store {
    pub(super) name: StoreName,
    pub(super) transactions: BTreeMap<CoordinationId, LocalTransaction>,
    /// Every coordination that it has prepared.
    pub(super) promised: BTreeSet<CoordinationId>,
    fences: BTreeMap<ResourceId, HighestTokens>,
    /// For each key, the tokens under which it was written, in order.
    pub(super) written: BTreeMap<ResourceId, Vec<(u64, CoordinationId)>>,
}

impl Store {
    pub(super) fn new(name: &str) -> Self {
        Self {
            name: StoreName::new(name).expect("it is short"),
            transactions: BTreeMap::new(),
            promised: BTreeSet::new(),
            fences: BTreeMap::new(),
            written: BTreeMap::new(),
        }
    }

    pub(super) fn prepare(
        &mut self,
        id: &CoordinationId,
        shown: &[Fence],
        random: &mut Random,
        is_fault_free: bool,
    ) -> Vote {
        let refuse = |reason: String| Vote::Abort { reason: reason.into() };
        match self.transactions.get(id) {
            Some(LocalTransaction::Aborted) => return refuse("it was aborted before".to_owned()),
            Some(_) => return Vote::Commit,
            None => {}
        }
        let raised = match fence::check(shown, |resource| self.fences.get(resource)) {
            Ok(raised) => raised,
            Err(refusal) => return refuse(refusal.to_string()),
        };
        let mut prepared =
            self.transactions.values().filter_map(|transactions| match transactions {
                LocalTransaction::Prepared(fences) => Some(fences),
                _ => None,
            });
        if prepared.any(|fences| fence::conflicting_fence(shown, fences).is_some()) {
            return refuse("another one is prepared".to_owned());
        }
        self.fences.extend(raised);
        let drawn = if is_fault_free { 99 } else { random.below(100) };
        if drawn < 5 {
            return refuse("it cannot".to_owned());
        }
        let reads = |fence: &Fence| matches!(fence.mode, LockMode::Shared | LockMode::IntentShared);
        if !shown.is_empty() && shown.iter().all(reads) {
            return Vote::ReadOnly;
        }
        self.transactions.insert(id.clone(), LocalTransaction::Prepared(shown.to_vec()));
        self.promised.insert(id.clone());
        if drawn < 8 { Vote::Unknown { reason: "its answer is lost".into() } } else { Vote::Commit }
    }

    /// Commits. A write that comes after the write of a later lock holder is an error.
    pub(super) fn commit(&mut self, id: &CoordinationId) -> Result<Acknowledgement, String> {
        match self.transactions.get(id).cloned() {
            Some(LocalTransaction::Prepared(fences)) => {
                self.transactions.insert(id.clone(), LocalTransaction::Committed);
                self.write(id, &fences)?;
                Ok(Acknowledgement::Done)
            }
            Some(LocalTransaction::Committed) => Ok(Acknowledgement::Done),
            Some(LocalTransaction::Aborted) => {
                Ok(Acknowledgement::Failed { message: "it was aborted".to_owned() })
            }
            None => Ok(Acknowledgement::NeverPrepared),
        }
    }

    fn write(&mut self, id: &CoordinationId, fences: &[Fence]) -> Result<(), String> {
        for fence in fences.iter().filter(|fence| fence.mode == LockMode::Exclusive) {
            let writes = self.written.entry(fence.resource.clone()).or_default();
            if let Some((token, other)) = writes.last().filter(|(token, _)| *token >= fence.token) {
                let (resource, own) = (&fence.resource, fence.token);
                return Err(format!(
                    "locks do not exclude: {id} writes {resource} under the token {own} after \
                     {other} under {token}"
                ));
            }
            writes.push((fence.token, id.clone()));
        }
        Ok(())
    }

    pub(super) fn abort(&mut self, id: &CoordinationId) -> Acknowledgement {
        if self.transactions.get(id) == Some(&LocalTransaction::Committed) {
            return Acknowledgement::Failed { message: "it has committed".to_owned() };
        }
        self.transactions.insert(id.clone(), LocalTransaction::Aborted);
        Acknowledgement::Done
    }
}
