//! Removes decisions from the consensus service, together with their coordinations.
//!
//! Only the journal's record leads to a decision, so the decision goes first, and an interrupted
//! removal can be repeated. That is safe because the coordination has finished, and the journal
//! has its decision. A part that the journal keeps for an open run therefore loses its decision in
//! the consensus service, as it loses its records in the stores.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crate::base::reply::answer_of;
use crate::consensus::Begin;
use crate::engine::clock::Clock;
use crate::engine::error::EngineError;
use crate::journal::StoredCoordination;
use crate::journal::removal::Removal;
use crate::model::request::CoordinationRequest;

use super::round::{Purpose, Round};
use super::{PAGE, had_ended};

impl Round {
    /// Like [`Removal::remove`], but also removes the decisions. `found` includes the `requests`.
    pub(super) async fn remove(
        &mut self,
        removal: &mut Removal,
        found: &[&StoredCoordination],
        mut requests: Vec<Arc<CoordinationRequest>>,
        age: Duration,
    ) -> Result<u64, EngineError> {
        let until = Clock::start().now() - age;
        let old = found.iter().filter(|it| had_ended(it, until));
        let old: HashMap<_, _> = old.map(|it| (&it.request.id, *it)).collect();
        // The journal reads the clock later, and would remove more than these.
        requests.extract_if(.., |it| !old.contains_key(&it.id)).for_each(|it| removal.keep(&it));
        self.forget_decisions(&requests.iter().map(|it| old[&it.id]).collect::<Vec<_>>()).await?;
        Ok(removal.remove(&*self.journal, requests, age).await?)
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
