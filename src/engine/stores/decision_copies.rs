//! Copies the decisions of coordinations with a last resource to the consensus service.
//!
//! Invariants: no store, lock or record waits for a copy, and the engine never follows one. The
//! number of copies that are being retried is bounded.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::base::reply::{Reply, answer_of};
use crate::base::tasks::SpawnBoxed;
use crate::consensus::{Begin, Consensus, DecisionStatus, Proposal};
use crate::model::ids::CoordinationId;
use crate::model::outcome::Decision;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::protocol::retry::{Backoff, Delays};

use super::calls::evidence;
use crate::engine::Waiter;
use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::table::SlotKey;

/// The maximum number of copies that are retried.
pub(crate) const RETRIES_MAX: usize = 1_000;
/// How long a response waits for the first attempt, so that the caller can read the copy.
const CALLER_WAIT: Duration = Duration::from_secs(1);
const BACKOFF: Delays = Backoff::doubling(Duration::from_millis(250), Duration::from_secs(10));

struct DecisionCopy {
    core: Weak<Core>,
    consensus: Arc<dyn Consensus>,
    id: CoordinationId,
    began_at: Timestamp,
    decision: Decision,
    evidence: Value,
}

impl DecisionCopy {
    /// Returns whether the consensus service has a decision now.
    async fn attempt(&self) -> bool {
        let Self { consensus, id, decision, evidence, .. } = self;
        let propose = |reply| consensus.copy(id, *decision, evidence.clone(), reply);
        let mut has_decision = answer_of(propose).await == Proposal::Taken;
        if !has_decision
            && let DecisionStatus::Decided { decision: found, .. } =
                answer_of(|reply| consensus.read(id, reply)).await
        {
            has_decision = true;
            if found != *decision {
                tracing::warn!(
                    coordination = %id,
                    "ignoring the opposite decision in the consensus service, because this \
                     coordination has a last resource"
                );
            }
        }
        if let Some(core) = self.core.upgrade() {
            core.note_consensus(has_decision);
        }
        has_decision
    }

    async fn retry(&self) {
        let retries = self.core.upgrade().map(|core| Arc::clone(&core.copy_retries));
        let permit = retries.and_then(|it| it.try_acquire_owned().ok());
        let mut delays = BACKOFF;
        while permit.is_some() {
            tokio::time::sleep(delays.advance()).await;
            if Core::running(&self.core).is_none() {
                break;
            }
            if self.attempt().await {
                return self.forget_if_removed().await;
            }
        }
        tracing::warn!(
            coordination = %self.id,
            "could not copy the decision to the consensus service; the decision is still valid"
        );
    }

    /// Removes a copy that has arrived after its coordination was removed, as nothing else would.
    async fn forget_if_removed(&self) {
        let Some(journal) = Core::running(&self.core).map(|it| Arc::clone(&it.ports.journal))
        else {
            return;
        };
        let found = answer_of(|reply| journal.find_states(vec![self.id.clone()], reply)).await;
        let found = found.inspect_err(|error| {
            tracing::warn!(coordination = %self.id, %error, "a late decision may remain");
        });
        if found.is_ok_and(|found| found.iter().all(|it| it.created_at != self.began_at)) {
            let begins = vec![(self.id.clone(), Begin::new(journal.cluster(), self.began_at))];
            match answer_of(|reply| self.consensus.forget(begins, reply)).await {
                Ok(()) => tracing::info!("removed the late copy of a decision"),
                Err(error) => tracing::warn!(%error, "old decisions stay in the cluster"),
            }
        }
    }
}

/// Delays a response until the sender of `attempted` is dropped, or for [`CALLER_WAIT`].
fn delayed(core: &Core, waiter: Waiter, mut attempted: watch::Receiver<()>) -> Waiter {
    let runtime = core.ports.runtime.clone();
    Reply::new(move |answer| {
        runtime.spawn_boxed(async move {
            let _ = tokio::time::timeout(CALLER_WAIT, attempted.changed()).await;
            waiter.send(answer);
        });
    })
}

impl EngineState {
    pub(crate) fn copy_decision(&mut self, core: &Core, key: SlotKey, decision: Decision) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let Some(consensus) = core.ports.consensus.clone() else { return };
        let copy = DecisionCopy {
            core: core.this.clone(),
            consensus,
            id: entry.id().clone(),
            began_at: entry.begin_time(),
            decision,
            evidence: evidence(core, entry),
        };
        let (attempting, attempted) = watch::channel(());
        let waiters = std::mem::take(&mut entry.waiters).into_iter();
        entry.waiters = waiters.map(|it| delayed(core, it, attempted.clone())).collect();
        core.ports.runtime.spawn_boxed(async move {
            let started = Instant::now();
            let is_done = copy.attempt().await;
            drop(attempting);
            if !is_done {
                copy.retry().await;
            } else if started.elapsed() >= CALLER_WAIT {
                copy.forget_if_removed().await;
            }
        });
    }
}
