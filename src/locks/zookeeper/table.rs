//! The nodes and tasks behind this process's locks and requests, which are in
//! `protocol::lock_client`.
//!
//! Invariants: a wait ends with either a grant or a cancellation, never both. A grant is added only
//! while its session is valid, and is removed when the session ends. The table knows every tag that
//! may have a node.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use tokio::sync::oneshot;

use crate::locks::client::{State, Wire};
use crate::locks::{Grant, WaitId};
use crate::model::lock::{LockError, LockId, RequesterId, ResourceId};
use crate::model::time::Timestamp;
use crate::protocol::lock_client::{Standing, Validity, Verdict};

use super::node_data::Details;
use super::session::Session;
use super::shared::SharedManager;

#[derive(Clone)]
pub(super) struct HeldLock {
    pub(super) grant: Grant,
    pub(super) details: Details,
    pub(super) path: String,
    /// The path of the persistent companion node, which outlives the session.
    pub(super) persistent: Option<String>,
    pub(super) tag: String,
    pub(super) session: Arc<Session>,
}

#[derive(Default)]
pub(super) struct Table {
    /// Sends an error to the task of each request that has been neither granted nor cancelled.
    pub(super) cancellations: HashMap<WaitId, oneshot::Sender<LockError>>,
    /// The tag of the node of each request that is blocked.
    pub(super) blocked: HashMap<WaitId, String>,
    pub(super) tags: HashSet<String>,
}

impl Table {
    /// Cancels a request. Returns false if it was already cancelled or has completed.
    pub(super) fn cancel(&mut self, wait: WaitId, error: LockError) -> bool {
        self.cancellations.remove(&wait).is_some_and(|task| task.send(error).is_ok())
    }
}

impl SharedManager {
    /// Whether any request is blocked.
    pub(super) fn has_waits(&self) -> bool {
        !self.state().wire.blocked.is_empty()
    }

    /// The ids and tags of a requester's blocked requests for a resource.
    pub(super) fn waits_of(
        &self,
        requester: &RequesterId,
        resource: &ResourceId,
    ) -> Vec<(WaitId, String)> {
        let State { client, wire, .. } = &*self.state();
        let is_for =
            |id: &WaitId| client.wait(*id).is_some_and(|it| it.request.resource == *resource);
        let waits = client.waits_of(requester).into_iter().filter(is_for);
        waits.filter_map(|wait| Some((wait, wire.blocked.get(&wait)?.clone()))).collect()
    }

    /// Turns a request into a held lock, unless it was cancelled or the session is no longer valid.
    /// The reply is sent by the next step.
    pub(super) fn grant(&self, wait: WaitId, held: HeldLock) -> bool {
        let (state, now) = (&mut *self.state(), self.now());
        if !state.wire.cancellations.contains_key(&wait) || !held.session.is_alive() {
            return false;
        }
        self.update_validity(state, &held.session);
        let verdict = state.client.granted(now, wait, (held.grant.clone(), held), now);
        verdict == Verdict::Accepted && state.wire.cancellations.remove(&wait).is_some()
    }

    /// `session_manager` decides when a session is suspended, and when it ends.
    pub(super) fn update_validity(&self, state: &mut State<Self>, session: &Session) {
        let suspend_at = if session.is_suspended() { Timestamp::PAST } else { Timestamp::NEVER };
        let until = self.driver().time_of(session.valid_until());
        state.client.renew_session(Validity { suspend_at, until });
    }

    /// The ids and node paths of the locks that a session holds.
    pub(super) fn held_paths(&self, session: &Session) -> Vec<(LockId, String)> {
        let state = self.state();
        let held = state.client.locks().filter(|(_, it)| it.data.session.number == session.number);
        held.map(|(id, held)| (id.clone(), held.data.path.clone())).collect()
    }
}

/// Removes a lock that this requester holds, in order to release it.
pub(super) fn take(
    state: &mut State<SharedManager>,
    id: &LockId,
    requester: &RequesterId,
) -> Option<HeldLock> {
    state.client.standing(id).filter(|standing| *standing == Standing::Held)?;
    state.client.forget(id, requester).map(|held| held.data)
}
