//! Keeps a block's lock for the requests that use it, if the block's process dies.
//!
//! A *pin* is a second grant of that lock to the block's requester, which outlives its session.
//! A request acquires its pins before its guards, and its block releases them. An adopter joins an
//! orphaned pin under the name that the request has recorded.
//!
//! Invariant: an orphaned pin is released only after the tickets on its guard have been revoked,
//! and once no holder of that guard needs it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::base::reply::answer_of;
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::journal::StoredCoordination;
use crate::locks::{
    Grant, LockError, LockId, LockInfo, LockManager, LockMode, LockRequest, OrphanedLocks,
    RequesterId, ResourceId, Terms,
};
use crate::model::ids::CoordinationId;
use crate::model::request::CoordinationRequest;
use crate::model::request::CoordinationType::{EventualConsistency, SagaChoreography};
use crate::model::step::StepState;
use crate::protocol::key_order::{OrderingKey, Trouble, troubles};
use crate::protocol::lock_block::{guard_of, pins_in};
use crate::protocol::lock_plan::{PlannedLock, is_change};

use super::locking::release_grants;
use super::step_locks::locks_of_open;
use crate::engine::Coordinator;
use crate::engine::core::Core;
use crate::engine::drive::EngineState;

/// Grants, each with the name of the caller whose lock it has joined.
pub(crate) type Lent = Vec<(RequesterId, Grant)>;

#[derive(Default)]
pub(crate) struct Pins {
    /// The pins of this process, by request.
    held: Mutex<BTreeMap<CoordinationId, Lent>>,
    /// The holders of orphaned locks that the journal does not know, and that may be blocks.
    unknown: Mutex<OrphanedLocks>,
}

impl Pins {
    pub(super) fn add(&self, id: &CoordinationId, pins: Lent) {
        if !pins.is_empty() {
            lock(&self.held).entry(id.clone()).or_default().extend(pins);
        }
    }
}

pub(super) fn release_lent(manager: &dyn LockManager, lent: &[(RequesterId, Grant)]) {
    for (name, grant) in lent {
        release_grants(manager, name, std::slice::from_ref(grant));
    }
}

/// Orphans pins. A manager that cannot do so on request orphans them when it is closed.
pub(super) fn leave_pins(manager: &dyn LockManager, pins: &[(RequesterId, Grant)]) {
    for (name, grant) in pins {
        manager.leave_behind(&grant.lock_id, name);
    }
}

/// A busy lock is left out: its block has then lost it, or a service of another journal uses it.
pub(super) async fn acquire_pins(
    manager: &dyn LockManager,
    requests: Vec<LockRequest>,
) -> (Lent, Option<LockError>) {
    let mut pins = Lent::new();
    for request in requests {
        let name = request.requester.clone();
        let terms = Terms { skips_custom: true, ..Terms::default() };
        match answer_of(|reply| _ = manager.acquire_on_terms(vec![request], terms, reply)).await {
            Ok(acquired) => pins.extend(acquired.grants.into_iter().map(|it| (name.clone(), it))),
            Err(LockError::Timeout { .. }) => {}
            Err(error) => return (pins, Some(error)),
        }
    }
    (pins, None)
}

/// A change's pin is an intent lock, like its own, so that other changes can be accepted.
pub(super) fn pin_mode(request: &CoordinationRequest) -> LockMode {
    if is_change(request) { LockMode::IntentExclusive } else { LockMode::Exclusive }
}

/// What is parked among some open coordinations.
pub(super) struct Parked {
    pub(super) keys: BTreeSet<OrderingKey>,
    /// The choreographed sagas that have a parked hop.
    sagas: BTreeSet<CoordinationId>,
}

impl Parked {
    pub(super) fn among(open: &[StoredCoordination]) -> Self {
        let changes = open.iter().filter(|it| it.request.kind == EventualConsistency);
        let troubles = changes.flat_map(|it| troubles(&it.request, &it.steps));
        let keys = troubles.filter(|(_, it)| *it == Trouble::Parked).map(|(key, _)| key);
        let hops = open.iter().filter(|it| it.steps.iter().any(|it| it.state == StepState::Parked));
        let sagas = hops.filter_map(|it| it.request.root.clone());
        Self { keys: keys.collect(), sagas: sagas.collect() }
    }

    /// The pins that an open coordination needs.
    pub(super) fn pins_of(&self, stored: &StoredCoordination) -> Vec<(ResourceId, RequesterId)> {
        let request = &stored.request;
        let mut pins = pins_in(request);
        pins.retain(|_| !self.sagas.contains(&request.id));
        if !pins.is_empty() && (request.kind == EventualConsistency || request.root.is_some()) {
            let locks = locks_of_open(stored, &self.keys);
            pins.retain(|(pinned, _)| locks.iter().any(|(resource, _)| resource == pinned));
        }
        pins
    }
}

impl Core {
    pub(super) fn pin_request(
        &self,
        request: &CoordinationRequest,
        (resource, requester): (ResourceId, RequesterId),
    ) -> LockRequest {
        let lock = PlannedLock { resource, mode: pin_mode(request), participant: usize::MAX };
        LockRequest { requester, ..self.lock_request(&request.id, &lock) }
    }

    /// The requests for the pins of a new coordination. They join a lock, so they never wait.
    pub(super) fn pin_requests(&self, request: &CoordinationRequest) -> Vec<LockRequest> {
        let can_pin = self.ports.locks.as_ref().is_some_and(|it| it.keeps_orphaned());
        let pins = pins_in(request).into_iter().filter(|_| can_pin);
        let timeout = Some(Duration::ZERO);
        let try_pin = |it| LockRequest { timeout, is_protected: false, ..it };
        pins.map(|it| try_pin(self.pin_request(request, it))).collect()
    }

    /// Releases the orphaned locks of a requester that is no coordination, unless they are needed.
    /// After an error, the manager will notify the engine again.
    pub(super) fn release_unless_pinned(&self, requester: RequesterId, left: Vec<LockId>) {
        let (Some(core), Some(manager)) = (self.this.upgrade(), self.ports.locks.clone()) else {
            return;
        };
        let mut unknown = lock(&self.pins.unknown);
        if unknown.insert(requester, left).is_some() || unknown.len() > 1 {
            return;
        }
        // One list of the locks serves all requesters that are known by then.
        self.ports.runtime.spawn_boxed(async move {
            let mut names = lock(&core.pins.unknown).clone();
            while !names.is_empty() {
                if let Some(needed) = core.needed_pins(manager.as_ref(), &names).await {
                    for (requester, left) in names.iter().filter(|it| !needed.contains(it.0)) {
                        tracing::info!(%requester, "releasing the locks of a dead process");
                        manager.release_orphaned(requester, core.lock_owner(), Some(left));
                    }
                }
                let mut unknown = lock(&core.pins.unknown);
                unknown.retain(|name, left| names.get(name) != Some(left));
                names.clone_from(&unknown);
            }
        });
    }

    /// The names under which open coordinations have pinned one of these requesters' locks.
    async fn needed_pins(
        &self,
        manager: &dyn LockManager,
        names: &OrphanedLocks,
    ) -> Option<BTreeSet<RequesterId>> {
        let claims: Vec<LockInfo> = answer_of(|reply| manager.status(None, reply)).await.ok()?;
        let held = claims.iter().filter(|it| it.lock_id.is_some());
        let own = held.clone().filter(|it| names.contains_key(&it.requester));
        let guards: BTreeSet<_> = own.map(|it| guard_of(it.resource.as_str())).collect();
        let holders = held.filter(|it| guards.contains(&it.resource));
        let ids: Vec<_> =
            holders.filter_map(|it| CoordinationId::new(it.requester.as_str()).ok()).collect();
        if ids.is_empty() {
            return Some(BTreeSet::new());
        }
        self.revoke(ids.clone()).await.ok()?;
        let journal = &self.ports.journal;
        let mut open = answer_of(|reply| journal.find_all(ids.clone(), reply)).await.ok()?;
        if open.iter().any(|it| it.request.kind == SagaChoreography) {
            let all = answer_of(|reply| journal.open_requests(reply)).await.ok()?;
            let hops = all.iter().filter(|it| it.root.as_ref().is_some_and(|it| ids.contains(it)));
            let hops = hops.map(|it| it.id.clone()).collect();
            open.extend(answer_of(|reply| journal.find_all(hops, reply)).await.ok()?);
        }
        open.retain(|it| it.completed_at.is_none());
        let parked = Parked::among(&open);
        Some(open.iter().flat_map(|it| parked.pins_of(it)).map(|(_, name)| name).collect())
    }

    pub(super) fn unpin(&self, id: &CoordinationId) {
        let pins = lock(&self.pins.held).remove(id);
        if let (Some(pins), Some(manager)) = (pins, &self.ports.locks) {
            release_lent(manager.as_ref(), &pins);
        }
    }
}

impl EngineState {
    pub(super) fn unpin_at_shutdown(&self, core: &Core, manager: &dyn LockManager) {
        let held = std::mem::take(&mut *lock(&core.pins.held));
        for (id, pins) in held {
            if self.table.slot_of(&id).is_some() || self.followers.has_kept_locks(&id) {
                leave_pins(manager, &pins);
            } else {
                release_lent(manager, &pins);
            }
        }
    }
}

impl Coordinator {
    /// Releases the pins of a request that no longer needs the locks of its blocks.
    pub fn unpin(&self, id: &CoordinationId) {
        // A closed service stops waiting for its requests, although they may be unfinished.
        if !self.core.closed.load(Ordering::SeqCst) {
            self.core.unpin(id);
        }
    }
}
