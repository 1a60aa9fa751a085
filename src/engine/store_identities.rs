//! Keeps a resumed coordination away from stores that merely have the names of its own.
//!
//! A store's identity is the creation time that it has recorded, which a backup or a move keeps.
//! The begin record has the identities. A service can have other stores under the same names
//! because of a typo in a path, or because it shares its journal with another service. It then
//! makes no change in them, and hands the coordination over. An abort needs no such check, because
//! the correct store receives the abort once it is attached.

use crate::model::history::StoreIdentities;
use crate::model::ids::StoreName;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::participants::SUBCLASS_IDENTITY;

use super::core::Core;
use super::table::Entry;

/// The number of stores that a workflow run is bound to. Every run records them.
const STORES_OF_RUNS_MAX: usize = 64;

impl Core {
    fn identity_of(&self, store: &StoreName) -> Option<Timestamp> {
        self.ports.store(store)?.created_at()
    }

    /// The identities for the history of a workflow run, which may use any store.
    pub(super) fn identities_for_runs(&self) -> StoreIdentities {
        let stores = self.ports.stores.iter();
        let identified =
            stores.filter_map(|(name, store, _)| store.created_at().map(|at| (name.clone(), at)));
        // A change of class affects only the coordinations that are open in the store.
        let identified = identified.filter(|(_, at)| *at != SUBCLASS_IDENTITY);
        identified.take(STORES_OF_RUNS_MAX).collect()
    }

    /// The identities for the begin record of a request.
    pub(super) fn identities_of(&self, request: &CoordinationRequest) -> Vec<Option<Timestamp>> {
        let mut all: Vec<_> = request.stores.iter().map(|store| self.identity_of(store)).collect();
        // Other services execute the steps of a choreographed saga.
        if !request.needs_stores_here() || all.iter().all(Option::is_none) {
            all.clear();
        }
        all
    }

    /// Explains why a store cannot be the one that an earlier process's coordination used, or
    /// returns `None` if it may be. A store without an identity is judged by the others.
    pub(super) fn store_mismatch(&self, entry: &Entry, store: &StoreName) -> Option<String> {
        self.own_mismatch(entry, &self.replaced_store(entry, store)?)
    }

    /// The store that [`Self::store_mismatch`] is about.
    pub(super) fn replaced_store(&self, entry: &Entry, store: &StoreName) -> Option<StoreName> {
        if !entry.locks.is_resumed {
            return None;
        }
        if self.identity_of(store).is_some_and(|at| at != SUBCLASS_IDENTITY) {
            return self.own_mismatch(entry, store).map(|_| store.clone());
        }
        let stores = &entry.machine.request().stores;
        let mut identified = stores.iter().filter(|_| !entry.store_identities.is_empty());
        identified.find(|other| self.own_mismatch(entry, other).is_some()).cloned()
    }

    fn own_mismatch(&self, entry: &Entry, store: &StoreName) -> Option<String> {
        let created_at = self.identity_of(store)?;
        let position = entry.machine.request().stores.iter().position(|it| it == store)?;
        let is_newer = created_at > entry.machine.began_at();
        let evidence = match entry.store_identities.get(position).copied().flatten() {
            Some(recorded) if recorded == created_at => return None,
            Some(recorded) if recorded == SUBCLASS_IDENTITY || created_at == SUBCLASS_IDENTITY => {
                return Some(format!(
                    "store '{store}' was switched between a built-in class and a subclass after \
                     this coordination started, and neither sees the transactions of the other; \
                     run the service with the previous class until the coordination has finished"
                ));
            }
            _ if is_newer => "after this coordination started".to_owned(),
            Some(recorded) => format!("not at {recorded}"),
            None => return None,
        };
        Some(format!(
            "store '{store}' was created at {created_at}, {evidence}, so the coordination used a \
             different store; if the store's path or address is wrong, correct it and restart the \
             service; if the coordination belongs to another service, start that one; if the old \
             store is lost, resolve the coordination"
        ))
    }

    /// Whether a resumed coordination changes none of the stores that this service can identify.
    pub(super) fn is_of_other_stores(&self, entry: &Entry) -> bool {
        let mut stores = entry.machine.request().stores.iter();
        stores.all(|store| self.store_mismatch(entry, store).is_some())
    }

    /// Why a resumed coordination cannot be finished with this service's stores, if it cannot.
    pub(super) fn first_store_mismatch(&self, entry: &Entry) -> Option<String> {
        let mut stores = entry.machine.request().stores.iter().filter(|_| entry.locks.is_resumed);
        stores.find_map(|store| self.own_mismatch(entry, store))
    }
}
