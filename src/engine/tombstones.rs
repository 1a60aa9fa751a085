//! Writes the notes of an erasure, and replaces a tombstone with a new request.
//!
//! Invariant: a note has no operations and no owner, so recovery finishes it if this
//! process does not.

use std::sync::Arc;
use std::time::Duration;

use crate::base::reply::{Reply, answer_of};
use crate::base::tasks::SpawnBoxed;
use crate::journal::removal::empty_records;
use crate::journal::{Append, JournalError, Removable};
use crate::model::ids::CoordinationId;
use crate::model::record::Record;
use crate::model::request::CoordinationRequest;

use super::Coordinator;
use super::core::{Core, Message};
use super::drive::EngineState;
use super::error::EngineError;
use super::followers::Follower;
use super::table::SlotKey;

const REMOVALS_MAX: u32 = 20;
const PAUSE: Duration = Duration::from_millis(50);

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
    async fn record_empty(&self, request: CoordinationRequest) -> Result<(), EngineError> {
        let request = Arc::new(request);
        let write = |record| {
            let append = Append::forced(request.id.clone(), 1, self.clock.now(), record);
            answer_of(move |reply| self.post(Message::Send(append, reply)))
        };
        let [begin, end] = empty_records(&request, 1);
        write(begin).await?;
        let found = answer_of(|reply| self.ports.journal.find(request.id.clone(), reply)).await?;
        if found.is_some_and(|it| it.completed_at.is_none() && it.request.is_same_work(&request)) {
            write(end).await?;
        }
        Ok(())
    }

    async fn remove_tombstone(&self, id: CoordinationId) -> Result<(), JournalError> {
        let journal = &self.ports.journal;
        for attempt in 0..REMOVALS_MAX {
            let found = answer_of(|reply| journal.find(id.clone(), reply)).await?;
            let Some(found) = found.filter(|it| it.request.tombstone().is_some()) else {
                return Ok(());
            };
            // The age spares a request of another process that replaces the tombstone first.
            let age = self.clock.now().since(found.updated_at) / 2;
            let this = Removable::WithIds([id.clone()].into());
            answer_of(|reply| journal.retain_some(age, this, u64::MAX, reply)).await?;
            tokio::time::sleep(PAUSE * attempt).await;
        }
        let reason = format!("an erasure is still using the id '{id}'");
        Err(JournalError::Unavailable { path: "of this service".to_owned(), reason })
    }
}

impl EngineState {
    /// Removes the tombstone that has rejected a begin record, which stays pending until then.
    pub(super) fn replace_tombstone(core: &Core, key: SlotKey, id: CoordinationId) {
        let Some(this) = core.this.upgrade() else { return };
        core.ports.runtime.spawn_boxed(async move {
            let removed = this.remove_tombstone(id).await;
            this.post_work(move |state, core| match removed {
                Ok(()) => state.begin_again(core, key),
                Err(error) => state.begin_failed(core, key, &error),
            });
        });
    }

    fn begin_again(&mut self, core: &Core, key: SlotKey) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let Some(pending) = entry.pending_record.take() else { return };
        let request = Arc::clone(entry.machine.request());
        if entry.machine.run().is_none() {
            // The entry keeps its locks, under which the caller may have read.
            entry.recorded = core.recorded_operations(&request);
            let (owner, epoch) = (core.ports.journal.instance().clone(), entry.machine.epoch());
            let record = Record::begin(request, owner, epoch, entry.lock_tokens.clone());
            self.record(core, key, record, pending.durability);
            return;
        }
        // A run has no locks, but has lost the records that were chained to its begin.
        self.release_permit(core, key);
        let Some(mut entry) = self.remove(core, key) else { return };
        for Follower { waiter, until } in Follower::of_entry(&mut entry) {
            if until.is_some() {
                let attached = (entry.attachment.take(), None);
                core.submit(Arc::clone(&request), attached, waiter, entry.is_nested);
            } else {
                core.post(Message::Wait { id: request.id.clone(), waiter });
            }
        }
        self.close_when_idle();
    }
}
