//! Resolves the transactions that a process had prepared before another process took over their
//! coordination.
//!
//! Some stores tie a prepared transaction to the process that prepared it, for as long as that
//! process lives: SQLite through its write lock, and MySQL through its connection. The new owner
//! cannot resolve such a transaction and would wait forever, so the replaced process also delivers
//! the decision to its own stores. Invariant: it delivers only a decision that it has read from the
//! journal.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::base::reply::answer_of;
use crate::base::tasks::SpawnBoxed;
use crate::journal::StoredCoordination;
use crate::model::outcome::{Decision, TransactionState};
use crate::model::request::CoordinationRequest;
use crate::protocol::retry::{Backoff, Delays};

use super::core::Core;
use super::planted::Bug;

/// The delay between polls for the decision.
const QUERY_PAUSE: Duration = Duration::from_millis(200);
/// The delays between deliveries.
const BACKOFF: Delays = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(30));

impl Core {
    /// Delivers the decision of a two-phase commit that another process now drives.
    pub(super) fn deliver_for_successor(&self, request: Arc<CoordinationRequest>) {
        if !Bug::KeepsPrepared.is_planted() {
            self.ports.runtime.spawn_boxed(deliver_until_ended(self.this.clone(), request));
        }
    }

    fn deliver_once(&self, request: &CoordinationRequest, decision: Decision) {
        let prepared = request.stores.iter().enumerate();
        let prepared = prepared.filter(|(index, _)| request.last_resource() != Some(*index));
        for (_, name) in prepared.filter(|(_, name)| self.pauses.of(name).is_none()) {
            let Some(store) = self.ports.store(name) else { continue };
            // Only the new owner's deliveries count.
            self.deliver_unawaited(&**store, request.id.clone(), decision);
        }
    }
}

/// Delivers the decision until the coordination has finished. An acknowledgement does not stop
/// this, because a prepare from this process may complete after it.
async fn deliver_until_ended(this: Weak<Core>, request: Arc<CoordinationRequest>) {
    let mut delays = BACKOFF;
    loop {
        let Some(journal) = Core::running(&this).map(|core| Arc::clone(&core.ports.journal)) else {
            return;
        };
        let found = answer_of(|reply| journal.find(request.id.clone(), reply)).await;
        drop(journal);
        let mut pause = QUERY_PAUSE;
        match found {
            Ok(None) => return,
            Ok(Some(stored)) => {
                if let (Some(decision), Some(core)) = (to_deliver(&stored), Core::running(&this)) {
                    core.deliver_once(&request, decision);
                }
                if stored.completed_at.is_some() {
                    return;
                }
                if stored.decision.is_some() {
                    pause = delays.advance();
                }
            }
            Err(error) => {
                tracing::debug!(coordination = %request.id, %error, "cannot read the decision yet");
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// The decision to deliver, unless a store has rejected it, in which case an operator must act.
pub(super) fn to_deliver(stored: &StoredCoordination) -> Option<Decision> {
    stored.decision.filter(|_| stored.state != TransactionState::Failed)
}
