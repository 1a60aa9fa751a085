//! Lets one service at a time clear a store and remove its coordinations.
//!
//! A store forgets a coordination by its id. If another service removed the id meanwhile, a slow
//! round would delete the records of a new request with that id.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::base::reply::answer_of;
use crate::locks::{
    Acquired, Grant, LockError, LockManager, LockMode, LockRequest, RequesterId, ResourceId, Terms,
};
use crate::model::ids::StoreName;
use crate::participants::ParticipantError;

use crate::engine::core::Core;
use crate::engine::error::EngineError;
use crate::engine::locks::locking::release_grants;

const CALLER_WAIT_MAX: Duration = Duration::from_secs(30);

/// The exclusive locks for the retention of a service's stores. Dropping it releases them.
pub(super) struct Turn(Option<(Arc<dyn LockManager>, RequesterId, Vec<Grant>)>);

impl Turn {
    /// Waits for the other services' rounds. The wait is bounded if a caller is waiting too.
    pub(super) async fn take(core: &Weak<Core>, has_caller: bool) -> Result<Self, EngineError> {
        let core = Core::running(core).ok_or(EngineError::Closed)?;
        let (Some(manager), Some((first, ..))) =
            (core.ports.locks.clone(), core.ports.stores.first())
        else {
            return Ok(Self(None));
        };
        let name =
            format!("unanimity.retention/{}/{}", core.ports.journal.instance(), core.clock.now().0);
        let requester = RequesterId::new(&name).expect("the name is valid");
        let request = |store: &StoreName| LockRequest {
            resource: ResourceId::new(&format!("unanimity.retention.{store}"))
                .expect("the name is valid"),
            mode: LockMode::Exclusive,
            requester: requester.clone(),
            timeout: has_caller.then_some(CALLER_WAIT_MAX),
            lease: None,
            working_since: None,
            is_protected: false,
            coordination: None,
            journal: None,
            owner: Some(core.lock_owner()),
        };
        let requests: Vec<_> = core.ports.stores.iter().map(|(store, ..)| request(store)).collect();
        let first = first.clone();
        // A waiting round must not keep its service alive.
        drop(core);
        let terms = Terms { skips_custom: true, ..Terms::default() };
        let acquired: Result<Acquired, LockError> = answer_of(|reply| {
            manager.acquire_on_terms(requests, terms, reply);
        })
        .await;
        let grants = acquired.map_err(|error| not_cleared(&first, &error.to_string()))?.grants;
        Ok(Self(Some((manager, requester, grants))))
    }

    /// Fails if a lock has been lost.
    pub(super) fn check(&self, store: &StoreName) -> Result<(), EngineError> {
        match &self.0 {
            Some((manager, _, grants)) if !grants.iter().all(|it| manager.is_held(&it.lock_id)) => {
                Err(not_cleared(store, "the lock was lost"))
            }
            _ => Ok(()),
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some((manager, requester, grants)) = &self.0 {
            release_grants(manager.as_ref(), requester, grants);
        }
    }
}

fn not_cleared(store: &StoreName, cause: &str) -> EngineError {
    let message = format!("not cleared, because another service may be clearing it: {cause}");
    EngineError::Store { store: store.to_string(), error: ParticipantError::new(message) }
}
