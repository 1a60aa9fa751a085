//! Writes the tombstones and the notes of an erasure.
//!
//! Invariant: they have no operations and no owner, so recovery finishes them if this process does
//! not.

use std::sync::Arc;

use crate::base::reply::{Reply, answer_of};
use crate::base::tasks::SpawnBoxed;
use crate::journal::Append;
use crate::model::ids::InstanceId;
use crate::model::outcome::{Outcome, OutcomeKind, TransactionState};
use crate::model::record::Record;
use crate::model::request::CoordinationRequest;

use super::Coordinator;
use super::core::{Core, Message};
use super::error::EngineError;

impl Coordinator {
    /// Durably records a request without operations as finished, unless its id is taken.
    pub fn record_empty(
        &self,
        request: CoordinationRequest,
        reply: Reply<Result<(), EngineError>>,
    ) {
        let core = Arc::clone(&self.core);
        self.core.ports.runtime.spawn_boxed(async move {
            reply.send(core.record_empty(request).await);
        });
    }
}

impl Core {
    pub(super) async fn record_empty(
        &self,
        request: CoordinationRequest,
    ) -> Result<(), EngineError> {
        let request = Arc::new(request);
        let write = |record| {
            let append = Append::forced(request.id.clone(), 1, self.clock.now(), record);
            answer_of(move |reply| self.post(Message::Send(append, reply)))
        };
        write(Record::begin(Arc::clone(&request), InstanceId::nobody(), 1, Vec::new())).await?;
        let found = answer_of(|reply| self.ports.journal.find(request.id.clone(), reply)).await?;
        if found.is_some_and(|it| it.completed_at.is_none() && it.request.is_same_work(&request)) {
            let outcome =
                Outcome::for_all_operations(OutcomeKind::Committed, TransactionState::Committed, 0);
            write(Record::End { outcome, stores: Vec::new(), steps: Vec::new() }).await?;
        }
        Ok(())
    }
}
