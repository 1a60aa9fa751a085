//! Keeps sagas and repeated requests from being taken for the work of another store.
//!
//! A saga records the [`store_identity`] of each store that has a place, such as a collection, and
//! every request records that of a store whose name has stood for another. Otherwise a finished
//! request has only its time, which is compared with when each store was created, and with the
//! journal's note of its first use. Invariant: a store without an identity is never rejected.

use std::collections::HashMap;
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

    fn first_use(&self, store: &StoreName) -> Option<&FirstUse> {
        self.first_uses.get()?.get(store)
    }

    /// Records the identities that a begin record lacks, or that must outlast it. The compensation
    /// of a hop is another coordination, so it needs even those that are in the hop's begin record.
    pub(crate) fn note_stores(&self, request: &mut Arc<CoordinationRequest>) {
        let is_saga = request.kind == CoordinationType::SagaOrchestration;
        if request.is_workflow_run() || !is_saga && request.root.is_some() {
            return;
        }
        let has_place =
            |store: &StoreName| self.ports.store(store).is_some_and(|it| it.place().is_some());
        let is_needed = |store: &&StoreName| {
            is_saga && (request.root.is_some() || has_place(store))
                || self.first_use(store).is_some_and(FirstUse::has_others)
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
        if request.kind != CoordinationType::SagaOrchestration && request.root.is_none() {
            return None;
        }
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

    /// The stores that a coordination cannot have used, by its time and its recorded identities.
    pub fn other_stores(
        &self,
        began_at: Timestamp,
        recorded: &HashMap<String, String>,
    ) -> Vec<StoreName> {
        let core = &self.core;
        let is_other = |name: &&StoreName| {
            let identities = recorded.get(name.as_str()).zip(core.full_identity(name));
            core.creation_of(name).is_some_and(|at| at > began_at)
                || core.first_use(name).is_some_and(|it| it.is_after(began_at))
                || identities.is_some_and(|(recorded, own)| differ(recorded, &own))
        };
        core.ports.stores.iter().map(|(name, ..)| name).filter(is_other).cloned().collect()
    }
}
