//! Stale claims: the waits and locks that the server may still have, although their callers were
//! told that they are gone.
//!
//! Invariant: a new request is deferred while its requester has a stale claim. Otherwise the two
//! could form a cycle, and the server would report a deadlock that no caller has caused.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use super::{Claim, Command, Effect, LockClient};
use crate::model::lock::{LockError, RequesterId, ResourceId, WaitId};

#[derive(Debug, Default)]
pub(super) struct StaleClaims {
    owners: BTreeMap<Claim, RequesterId>,
    requesters: BTreeMap<RequesterId, Backlog>,
}

#[derive(Debug, Default)]
struct Backlog {
    claims: usize,
    deferred: Vec<(ResourceId, WaitId)>,
}

impl<R, G, D> LockClient<R, G, D> {
    /// Marks a claim as stale, until [`Self::confirm_removal`].
    pub fn mark_stale(&mut self, requester: RequesterId, claim: Claim) {
        if let Entry::Vacant(entry) = self.stale.owners.entry(claim) {
            entry.insert(requester.clone());
            self.stale.requesters.entry(requester).or_default().claims += 1;
        }
    }

    /// Like [`Self::fail`], for a request that the server may still have, or may have granted.
    pub fn fail_unconfirmed(&mut self, id: WaitId, error: LockError) {
        if let Some(requester) = self.wait(id).map(|wait| wait.request.requester.clone()) {
            self.fail(id, error);
            self.mark_stale(requester, Claim::Wait(id));
        }
    }

    /// Records that the server no longer has a claim, and sends the requests that it has deferred.
    pub fn confirm_removal(&mut self, claim: &Claim) {
        let Some(requester) = self.stale.owners.remove(claim) else { return };
        let Entry::Occupied(mut backlog) = self.stale.requesters.entry(requester) else { return };
        backlog.get_mut().claims -= 1;
        if backlog.get().claims == 0 {
            let send = |(resource, id)| Effect::Send(resource, Command::Acquire(id));
            self.effects.extend(backlog.remove().deferred.into_iter().map(send));
        }
    }

    /// Whether a requester's new requests must wait.
    pub fn has_stale(&self, requester: &RequesterId) -> bool {
        self.stale.requesters.contains_key(requester)
    }

    /// Sends a new request as soon as its requester has no stale claim. The command is issued even
    /// if the request has failed by then.
    pub fn submit(&mut self, id: WaitId) {
        let Some(wait) = self.waits.get(&id) else { return };
        let resource = wait.request.resource.clone();
        match self.stale.requesters.get_mut(&wait.request.requester) {
            Some(backlog) => backlog.deferred.push((resource, id)),
            None => self.effects.push(Effect::Send(resource, Command::Acquire(id))),
        }
    }
}
