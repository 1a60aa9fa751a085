//! Keeps sagas and repeated requests from being taken for the work of another store.
//!
//! A saga records the [`store_identity`] of each store that has a place, such as a collection. A
//! finished request has only its time, which is compared with when each store was created, and with
//! the journal's note of its first use. Invariant: a store without an identity is never rejected.

use std::sync::Arc;

use crate::base::reply::Reply;
use crate::journal::JournalError;
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::notes::STORES_KEY;
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::step::{StepAnswer, TransientCause, Work};
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::participants::SUBCLASS_IDENTITY;
use crate::protocol::store_identity::{self, FirstUse, KEY_PREFIX, differ, note_key};

use crate::engine::core::Core;
use crate::engine::known::change_notes;
use crate::engine::{Coordinator, EngineError, Found};

impl Core {
    fn creation_of(&self, store: &StoreName) -> Option<Timestamp> {
        self.ports.store(store)?.created_at().filter(|at| *at != SUBCLASS_IDENTITY)
    }

    fn full_identity(&self, store: &StoreName) -> Option<String> {
        store_identity::identity(self.creation_of(store), self.ports.store(store)?.place())
    }

    /// Records the identities that the begin record of a saga lacks. The compensation of a hop is
    /// another coordination, so it needs even those that are in the hop's begin record.
    pub(crate) fn note_stores(&self, request: &mut Arc<CoordinationRequest>) {
        if request.kind != CoordinationType::SagaOrchestration || request.is_workflow_run() {
            return;
        }
        let is_needed = |store: &&StoreName| {
            request.root.is_some() || self.ports.store(store).is_some_and(|it| it.place().is_some())
        };
        let entry = |store: &StoreName| {
            Some((store.as_str().into(), Value::from(self.full_identity(store)?.as_str())))
        };
        let entries: Vec<_> = request.stores.iter().filter(is_needed).filter_map(entry).collect();
        if !entries.is_empty() {
            Arc::make_mut(request).set_note(STORES_KEY, Some(Value::Map(entries)));
        }
    }

    /// Gives the compensation of a hop the identity that its step has recorded.
    pub(crate) fn inherit_stores(
        &self,
        mut request: Arc<CoordinationRequest>,
        step: Option<CoordinationId>,
        reply: Reply<Result<Arc<CoordinationRequest>, EngineError>>,
    ) {
        let has_identity = || request.stores.iter().any(|it| self.full_identity(it).is_some());
        let Some(step) = step.filter(|_| has_identity()) else { return reply.send(Ok(request)) };
        let inherit = move |found: Result<Option<Found>, EngineError>| {
            let noted = found?.and_then(|it| it.stored.request.metadata.get(STORES_KEY).cloned());
            Arc::make_mut(&mut request).set_note(STORES_KEY, noted);
            Ok(request)
        };
        self.find_stored(&step, reply.from_answer(inherit));
    }

    /// The response to a step or a compensation whose saga began with another store.
    pub(crate) fn answer_for_other_store(
        &self,
        request: &CoordinationRequest,
        store: &StoreName,
        work: Work,
    ) -> Option<StepAnswer> {
        let recorded = request.metadata.get(STORES_KEY)?.get(store.as_str())?.as_text()?;
        self.full_identity(store).filter(|own| differ(own, recorded))?;
        let message = format!(
            "store '{store}' is not the one that this saga began with: its database, collection, \
             prefix or staging area has changed; start a service with the previous one"
        );
        Some(match work {
            Work::Execute => StepAnswer::Transient {
                message: message.into(),
                cause: TransientCause::UnknownOperation,
            },
            Work::Compensate => StepAnswer::Failed {
                message: format!("{message} and redrive this step, or undo it manually").into(),
                retryable: false,
            },
        })
    }
}

impl Coordinator {
    /// Notes the stores that the journal has not used before `started`. This call blocks.
    pub fn register_stores(&self, started: Timestamp) -> Result<(), JournalError> {
        let (core, journal) = (&self.core, &*self.core.ports.journal);
        let names = core.ports.stores.iter().map(|(name, ..)| name);
        let stores: Vec<_> = names.filter_map(|it| Some((it, core.full_identity(it)?))).collect();
        if stores.is_empty() || !journal.has_notes() || core.ports.options.is_command {
            return Ok(());
        }
        let mut notes = change_notes(journal, Vec::new(), KEY_PREFIX)?;
        let first_use = |notes: &[(String, String)], name, identity: &str| {
            FirstUse::of(name, identity, notes.iter().map(|(key, _)| key.as_str()))
        };
        let new = stores.iter().filter(|(name, it)| first_use(&notes, *name, it).own.is_none());
        let new: Vec<_> =
            new.map(|(name, it)| (note_key(name, it, started), String::new())).collect();
        if !new.is_empty() {
            notes = change_notes(journal, new, KEY_PREFIX)?;
        }
        let all = stores.iter().map(|(name, it)| ((*name).clone(), first_use(&notes, *name, it)));
        drop(core.first_uses.set(all.collect()));
        Ok(())
    }

    /// The stores that a coordination cannot have used if it began at this time.
    pub fn stores_newer_than(&self, began_at: Timestamp) -> Vec<StoreName> {
        let first_uses = self.core.first_uses.get();
        let is_newer = |name: &&StoreName| {
            self.core.creation_of(name).is_some_and(|at| at > began_at)
                || first_uses.and_then(|it| it.get(*name)).is_some_and(|it| it.is_after(began_at))
        };
        self.core.ports.stores.iter().map(|(name, ..)| name).filter(is_newer).cloned().collect()
    }
}
