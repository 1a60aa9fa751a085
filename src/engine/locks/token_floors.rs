//! Periodically lets the stores forget old fencing tokens (`protocol::token_floor`).
//!
//! Invariant: a floor is computed from a token that was granted well before the locks are listed,
//! so that the list includes every valid lock with a lower token.

use std::collections::HashSet;
use std::error::Error;
use std::sync::Weak;
use std::time::Duration;

use crate::base::reply::answer_of;
use crate::locks::{LockManager, LockMode, LockRequest, RequesterId, ResourceId};
use crate::model::ids::CoordinationId;
use crate::model::request::CoordinationType;
use crate::protocol::lock_block::is_block;
use crate::protocol::token_floor::{FLOOR_PREFIX, TokenFloor};

use super::locking::release_grants;
use crate::engine::core::Core;

/// How long a grant may take to become visible.
const SETTLING_TIME: Duration = Duration::from_secs(60);
const SETTLING_TIME_MIN: Duration = Duration::from_secs(1);
/// The first round comes early, because a process may not live for a whole interval.
const FIRST_WAIT: Duration = Duration::from_secs(10);

type Failure = Box<dyn Error + Send + Sync>;

impl crate::engine::Coordinator {
    /// Identifies the counter of the lock manager, once it has granted a lock.
    pub fn token_space(&self) -> Option<String> {
        let manager = self.core.ports.locks.as_ref().filter(|it| it.has_fences())?;
        manager.token_space().map(|space| space.to_string())
    }
}

/// Runs until the engine is closed.
pub(crate) async fn run(core: Weak<Core>, interval: Duration) {
    let mut wait = interval.min(FIRST_WAIT);
    loop {
        tokio::time::sleep(wait).await;
        wait = interval;
        let raised = raise_floors(&core, interval.clamp(SETTLING_TIME_MIN, SETTLING_TIME)).await;
        if Core::running(&core).is_none() {
            return;
        }
        if let Err(error) = raised {
            tracing::warn!(%error, "could not remove old fencing tokens");
        }
    }
}

async fn raise_floors(core: &Weak<Core>, settling_time: Duration) -> Result<(), Failure> {
    let Some(manager) = Core::running(core).and_then(|it| it.ports.locks.clone()) else {
        return Ok(());
    };
    let Some(space) = manager.token_space() else { return Ok(()) };
    let issued = next_token(manager.as_ref()).await?;
    drop(manager);
    tokio::time::sleep(settling_time).await;
    let Some(core) = Core::running(core) else { return Ok(()) };
    let Some(manager) = &core.ports.locks else { return Ok(()) };
    let mut held = answer_of(|reply| manager.status(None, reply)).await?;
    if manager.token_space().as_ref() != Some(&space) {
        return Ok(());
    }
    held.retain(|lock| lock.fencing_token.is_some_and(|token| token < issued));
    // A transaction shows no token for a lock that it has borrowed from a block.
    held.retain(|lock| !is_block(lock.requester.as_str()));
    let ids = held.iter().filter_map(|lock| CoordinationId::new(lock.requester.as_str()).ok());
    let ids: Vec<CoordinationId> = ids.collect();
    let found = answer_of(|reply| core.ports.journal.find_all(ids, reply)).await?;
    // Only a prepare shows tokens, so parked work does not hold the floor down.
    let past_prepare: HashSet<RequesterId> = found
        .iter()
        .filter(|it| it.completed_at.is_none())
        .filter(|it| it.request.kind != CoordinationType::TwoPhaseCommit || it.decision.is_some())
        .map(|it| RequesterId::from(&it.request.id))
        .collect();
    held.retain(|lock| !past_prepare.contains(&lock.requester));
    let mut outcome = Ok(());
    for (name, store, _) in &core.ports.stores {
        if store.has_token_floor()
            && let Some(floor) = TokenFloor::new(name, &space, issued, &held)
        {
            outcome = outcome.and(answer_of(|reply| store.raise_token_floor(floor, reply)).await);
        }
    }
    Ok(outcome?)
}

async fn next_token(manager: &dyn LockManager) -> Result<u64, Failure> {
    let requester = RequesterId::new("unanimity.retention")?;
    let request = LockRequest {
        resource: ResourceId::new(FLOOR_PREFIX)?,
        mode: LockMode::IntentShared,
        requester: requester.clone(),
        timeout: Some(SETTLING_TIME),
        lease: None,
        working_since: None,
        is_protected: false,
        coordination: None,
        journal: None,
        owner: None,
    };
    let grant = answer_of(|reply| {
        manager.acquire(request, reply);
    })
    .await?;
    release_grants(manager, &requester, grant.as_ref());
    Ok(grant.fencing_token)
}
