//! Releases the locks of a coordination that this process has handed over, once its new owner has
//! its own. Otherwise each handover would add a copy of each lock.
//!
//! Invariant: a lock is released only if the coordination has been adopted since, and the manager
//! lists a later grant of that lock to the coordination.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use crate::base::reply::answer_of;
use crate::base::tasks::SpawnBoxed;
use crate::journal::{JournalError, StoredCoordination};
use crate::locks::{Grant, LockError, LockInfo, RequesterId};
use crate::model::ids::CoordinationId;
use crate::model::time::Timestamp;
use crate::protocol::retry::{Backoff, Delays};

use super::locking::release_grants;
use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::table::Entry;

const BACKOFF: Delays = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(30));
/// A handover raises the epoch, and so does the adoption.
const EPOCHS_TO_ADOPTION: u32 = 2;

/// The coordinations whose locks this process has kept.
#[derive(Default)]
pub(crate) struct Copies {
    /// The epoch in which this process has last driven each.
    epochs: BTreeMap<CoordinationId, u32>,
    next: Option<(Timestamp, Delays)>,
}

impl Copies {
    pub(crate) fn note(&mut self, now: Timestamp, id: &CoordinationId, epoch: u32) {
        self.epochs.insert(id.clone(), epoch);
        self.next = Some((self.next.map_or(now, |(at, _)| at.min(now + BACKOFF.peek())), BACKOFF));
    }
}

impl Entry {
    /// Releases the locks that an earlier owner has orphaned, if this process has them all again.
    pub(crate) fn release_earlier_copies(&self, core: &Core) {
        let (Some(manager), locks) = (&core.ports.locks, &self.locks) else { return };
        if locks.is_resumed
            && !locks.has_guards
            && locks.steps.is_none()
            && locks.grants.len() >= self.machine.locks().len().max(1)
            && locks.grants.iter().all(|it| manager.is_held(&it.lock_id))
        {
            manager.release_orphaned(&RequesterId::from(self.id()), core.lock_owner(), None);
        }
    }
}

impl EngineState {
    /// Looks for later copies of the kept locks, if that is due.
    pub(crate) fn find_copies(&mut self, core: &Core) {
        let now = core.clock.now();
        let Some((_, mut delays)) = self.copies.next.filter(|(at, _)| *at <= now) else { return };
        self.copies.epochs.retain(|id, _| self.followers.has_kept_locks(id));
        let epochs = self.copies.epochs.clone();
        self.copies.next = (!epochs.is_empty()).then(|| (now + delays.advance(), delays));
        let (Some(engine), Some(manager)) = (core.this.upgrade(), core.ports.locks.clone()) else {
            return;
        };
        core.ports.runtime.spawn_boxed(async move {
            // After an error, the next round asks again.
            let ids = epochs.keys().cloned().collect();
            let found: Result<Vec<StoredCoordination>, JournalError> =
                answer_of(|reply| engine.ports.journal.find_states(ids, reply)).await;
            let is_adopted = |it: &StoredCoordination| {
                epochs.get(&it.request.id).is_some_and(|own| it.epoch >= own + EPOCHS_TO_ADOPTION)
            };
            let adopted = found.into_iter().flatten().filter(is_adopted);
            let adopted: Vec<CoordinationId> = adopted.map(|it| it.request.id.clone()).collect();
            if adopted.is_empty() {
                return;
            }
            let listed: Result<Vec<LockInfo>, LockError> =
                answer_of(|reply| manager.status(None, reply)).await;
            let mut latest = HashMap::new();
            for claim in listed.into_iter().flatten() {
                let token = latest.entry((claim.requester, claim.resource, claim.mode));
                let token: &mut Option<u64> = token.or_default();
                *token = claim.fencing_token.max(*token);
            }
            engine.post_work(move |state, _| {
                for id in adopted {
                    let name = RequesterId::from(&id);
                    let is_replaced = |it: &Grant| {
                        let token = latest.get(&(name.clone(), it.resource.clone(), it.mode));
                        token.copied().flatten() > Some(it.fencing_token)
                    };
                    let replaced = state.followers.take_kept_locks(&id, is_replaced);
                    release_grants(manager.as_ref(), &name, &replaced);
                }
            });
        });
    }
}
