//! Removes decisions from the consensus service, together with their coordinations.
//!
//! Only the journal's record leads to a decision, so the decision goes first, and an interrupted
//! removal can be repeated. That is safe because the coordination has finished, and the journal
//! has its decision. Only the journal knows whether an open run still needs one of its parts, so
//! the decisions of parts go afterwards.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use crate::base::reply::answer_of;
use crate::consensus::Begin;
use crate::engine::clock::Clock;
use crate::engine::error::EngineError;
use crate::journal::StoredCoordination;
use crate::journal::removal::{Removal, whole_of};
use crate::model::request::CoordinationRequest;

use super::round::{Purpose, Round};
use super::{PAGE, had_ended};

impl Round {
    /// Like [`Removal::remove`], but also removes the decisions. `found` includes the `requests`.
    pub(super) async fn remove(
        &mut self,
        removal: &mut Removal,
        found: &[&StoredCoordination],
        requests: Vec<Arc<CoordinationRequest>>,
        age: Duration,
    ) -> Result<u64, EngineError> {
        let chosen: HashSet<_> = requests.iter().map(|it| &it.id).collect();
        let until = Clock::start().now() - age;
        let (certain, others): (Vec<_>, Vec<_>) = found
            .iter()
            .filter(|it| self.consensus.is_some() && chosen.contains(&it.request.id))
            .partition(|it| had_ended(it, until) && whole_of(&it.request).is_none());
        self.forget_decisions(&certain).await?;
        let removed = removal.remove(&*self.journal, requests, age).await?;
        for some in others.chunks(PAGE).filter(|_| removed > 0) {
            let ids = some.iter().map(|it| it.request.id.clone()).collect();
            let gone = answer_of(|reply| self.journal.find_unknown(ids, reply)).await?;
            let gone: Vec<_> =
                some.iter().copied().filter(|it| gone.contains(&it.request.id)).collect();
            self.forget_decisions(&gone).await?;
        }
        Ok(removed)
    }

    /// Removes the decisions of these finished coordinations.
    pub(super) async fn forget_decisions(
        &mut self,
        ended: &[&StoredCoordination],
    ) -> Result<(), EngineError> {
        for some in ended.chunks(PAGE) {
            let Some(consensus) = self.consensus.clone() else { break };
            let begin = |it: &StoredCoordination| Begin::new(self.journal.cluster(), it.created_at);
            let begins = some.iter().map(|it| (it.request.id.clone(), begin(it))).collect();
            match answer_of(|reply| consensus.forget(begins, reply)).await {
                // An operator can continue with the journal alone.
                Err(error) if self.purpose != Purpose::Retention => {
                    tracing::warn!(%error, "old decisions stay in the cluster");
                    self.consensus = None;
                }
                other => other?,
            }
        }
        Ok(())
    }
}
