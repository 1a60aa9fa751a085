//! Lists parked projections among the dead letters and restarts them.

use std::sync::Arc;

use crate::base::reply::{Reply, answer_of};
use crate::base::tasks::SpawnBoxed;
use crate::engine::dead_letters::Letters;
use crate::journal::streams::Projection;
use crate::journal::{Journal, JournalError};
use crate::model::step::Work;

use super::super::Coordinator;
use super::super::core::Core;
use super::super::dead_letters::DeadLetter;
use super::super::error::{EngineError, EngineReply};

/// A parked projection's operation id is this prefix followed by the store's name.
pub(super) const PREFIX: &str = "projection:";

/// The dead letter for a parked projection.
fn letter_of(projection: Projection) -> Option<DeadLetter> {
    let parked = projection.parked?;
    Some(DeadLetter {
        coordination: parked.coordination,
        operation_id: format!("{PREFIX}{}", projection.store),
        store: projection.store,
        kind: parked.kind,
        work: Work::Execute,
        attempts: parked.attempts,
        message: format!("event {}: {}", parked.position, parked.message),
        parked_at: parked.at,
        call: None,
    })
}

/// Whether a dead letter belongs to a projection rather than an operation.
pub(in crate::engine) fn is_projection(letter: &DeadLetter) -> bool {
    letter.operation_id.strip_prefix(PREFIX) == Some(letter.store.as_str())
}

/// Lists the dead letters of parked projections.
pub(in crate::engine) fn list_parked(journal: &dyn Journal, reply: Reply<Letters>) {
    let Some(streams) = journal.streams() else { return reply.send(Ok(Vec::new())) };
    streams.projections(reply.from_answer(|rows: Result<Vec<Projection>, JournalError>| {
        Ok(rows?.into_iter().filter_map(letter_of).collect())
    }));
}

impl Coordinator {
    /// Redrives a coordination's operation, or a store's projection using the id
    /// `projection:<store>`. Responds with false if nothing with this id is parked. `coordination`
    /// disambiguates if several coordinations have a parked operation with this id. `reason` is the
    /// operator's reason, which is stored in the journal.
    pub fn redrive(
        &self,
        operation_id: String,
        coordination: Option<crate::model::ids::CoordinationId>,
        reason: Option<String>,
        reply: EngineReply<bool>,
    ) {
        let redrive_step = move |core: &Core, operation_id: String, reply: EngineReply<bool>| {
            core.post_request(reply, move |state, core, reply| {
                state.redrive(core, operation_id, (coordination, reason), reply);
            });
        };
        if !operation_id.starts_with(PREFIX) {
            return redrive_step(&self.core, operation_id, reply);
        }
        let core = Arc::clone(&self.core);
        self.core.ports.runtime.spawn_boxed(async move {
            match core.redrive_projection(&operation_id).await {
                // An ordinary operation may also have such an id.
                Ok(false) => redrive_step(&core, operation_id, reply),
                answer => reply.send(answer),
            }
        });
    }
}

impl Core {
    async fn redrive_projection(&self, operation_id: &str) -> Result<bool, EngineError> {
        let Ok(streams) = self.streams() else { return Ok(false) };
        let rows = answer_of(|reply| streams.projections(reply)).await?;
        let matches = |row: &Projection| {
            row.parked.is_some() && operation_id.strip_prefix(PREFIX) == Some(row.store.as_str())
        };
        let Some(row) = rows.into_iter().find(matches) else { return Ok(false) };
        let restarted =
            answer_of(|reply| streams.restart_projection(row.store, None, reply)).await?;
        self.signals.appended.notify_waiters();
        Ok(restarted.is_some())
    }
}
