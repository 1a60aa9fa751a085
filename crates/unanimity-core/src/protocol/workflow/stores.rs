//! Binds a run to the stores of the first service that executes it.
//!
//! Another service on the same journal can have other stores under the same names. Invariant: no
//! transaction changes a store that has replaced one of them, until an operator says so. The rest
//! of the run continues, because it may never use that store.

use super::Workflow;
use super::status::RETRY_HINT;
use crate::model::ids::StoreName;
use crate::model::older;
use crate::model::time::Timestamp;
use crate::model::workflow::history::{Entry, HISTORY_VERSION, StoreIdentities};

fn find(identities: &[(StoreName, Timestamp)], store: &StoreName) -> Option<Timestamp> {
    identities.iter().find(|(name, _)| name == store).map(|(_, at)| *at)
}

impl Workflow {
    /// Sets the identities of this service's stores.
    pub fn with_stores(self, stores: StoreIdentities) -> Self {
        Self { stores, ..self }
    }

    /// The stores of this service that are not those of the run.
    pub(crate) fn replacements(&self) -> impl Iterator<Item = &(StoreName, Timestamp)> {
        self.stores
            .iter()
            .filter(|it| find(&self.history.stores, &it.0).is_some_and(|at| at != it.1))
    }

    /// The same stores, each with an explanation.
    pub(crate) fn other_stores(&self) -> impl Iterator<Item = (StoreName, String)> {
        self.replacements().filter_map(|(store, at)| {
            let recorded = find(&self.history.stores, store)?;
            let message = format!(
                "store '{store}' was created at {at}, not at {recorded}, so the run began with a \
                 different store; correct the store's path or address, or start the service that \
                 the run belongs to; to continue with this store, {RETRY_HINT}"
            );
            Some((store.clone(), message))
        })
    }

    /// Records the stores that the history does not know yet. They need no record of their own.
    pub(crate) fn bind_stores(&mut self) {
        let known = &self.history.stores;
        let new = || self.stores.iter().filter(|(store, _)| find(known, store).is_none());
        if new().next().is_some() {
            self.note_lazily(self.binding(known.iter().chain(new()).cloned().collect()));
        }
    }

    /// Adopts this service's stores, if an operator retries a run that is parked because of them.
    pub(crate) fn rebind_stores(&mut self) {
        // The operator must have seen exactly this replacement.
        let is_shown = self.replacements().any(|store| match &self.status.trouble {
            Some(trouble) => trouble.other_stores.contains(store),
            None => self.status.message.iter().any(|it| older::texts::names_store(it, store)),
        });
        if self.has_code() && is_shown {
            self.note(self.binding(self.stores.clone()));
        }
    }

    pub(crate) fn binding(&self, stores: StoreIdentities) -> Entry {
        let version = self.history.version.unwrap_or(HISTORY_VERSION);
        let options = self.history.options.clone();
        Entry::Started { version, converted: 0, next_call: 0, options, stores, code: None }
    }
}
