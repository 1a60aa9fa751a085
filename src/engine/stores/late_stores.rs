//! Attaches the stores, including those that are unreachable when the service starts.
//!
//! If the options allow it, the service starts without them. Until such a store becomes reachable,
//! every call to it fails as unavailable: coordinations that need it are aborted, and decisions
//! wait for it. Invariant: a reachable store that rejects the service prevents startup.
//!
//! Keeps a resumed coordination away from stores that merely have the names of its own.
//! A store's identity is the creation time that it has recorded, which a backup or a move keeps.
//! The begin record has the identities. A service can have other stores under the same names
//! because of a typo in a path, or because it shares its journal with another service. It then
//! makes no change in them, and hands the coordination over. An abort needs no such check, because
//! the correct store receives the abort once it is attached.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::model::ids::StoreName;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::workflow::history::StoreIdentities;
use crate::participants::SUBCLASS_IDENTITY;

use super::outages::Replaced;
use super::outbox;
use crate::engine::core::Core;
use crate::engine::error::EngineError;
use crate::engine::table::Entry;
use crate::engine::{Coordinator, Ports};

/// How often the service tries to connect to an unreachable store.
const TRY_INTERVAL: Duration = Duration::from_secs(1);

/// The stores that have not been reached yet, each with its error.
#[derive(Default)]
pub(crate) struct LateStores(Mutex<BTreeMap<StoreName, String>>);

impl LateStores {
    pub(crate) fn has(&self, store: &StoreName) -> bool {
        lock(&self.0).contains_key(store)
    }
}

/// Attaches all stores. This call blocks.
pub(crate) fn attach_all(ports: &Ports) -> Result<LateStores, EngineError> {
    let mut late = BTreeMap::new();
    for (name, store, _) in &ports.stores {
        match store.attach(ports.journal.cluster(), name) {
            Ok(()) => {}
            Err(error) if error.is_away && ports.options.starts_without_stores => {
                tracing::error!(
                    store = %name,
                    %error,
                    "a store is unavailable; the service is starting without this store"
                );
                late.insert(name.clone(), error.message);
            }
            Err(error) => return Err(EngineError::Store { store: name.to_string(), error }),
        }
    }
    Ok(LateStores(Mutex::new(late)))
}

/// Opens the outboxes of the attached stores and keeps trying to attach the others.
pub(crate) fn serve(core: &Arc<Core>) {
    for (index, (name, store, _)) in core.ports.stores.iter().enumerate() {
        if core.late_stores.has(name) {
            core.ports.runtime.spawn_boxed(attach_later(Arc::downgrade(core), index));
        } else {
            outbox::open(core, &**store);
        }
    }
}

async fn attach_later(core: Weak<Core>, index: usize) {
    loop {
        tokio::time::sleep(TRY_INTERVAL).await;
        let Some(core) = Core::running(&core) else { return };
        let attached = tokio::task::spawn_blocking(move || attach(&core, index));
        if !matches!(attached.await, Ok(false)) {
            return;
        }
    }
}

/// Makes one attempt. Returns whether no further attempt is needed.
fn attach(core: &Arc<Core>, index: usize) -> bool {
    let (name, store, _) = &core.ports.stores[index];
    if let Err(error) = store.attach(core.ports.journal.cluster(), name) {
        let previous = lock(&core.late_stores.0).insert(name.clone(), error.message.clone());
        if previous.as_ref() != Some(&error.message) {
            tracing::error!(store = %name, %error, "this store cannot be used yet");
        }
        return false;
    }
    if Core::running(&core.this).is_none() {
        // The service was closed in the meantime, and closed only the stores that were attached
        // then.
        store.close();
        return true;
    }
    lock(&core.late_stores.0).remove(name);
    tracing::info!(store = %name, "this store is now available");
    outbox::open(core, &**store);
    core.sweep(None);
    true
}

impl Coordinator {
    /// The stores that have been unreachable since startup, each with its error.
    pub fn late_stores(&self) -> Vec<(StoreName, String)> {
        let late = lock(&self.core.late_stores.0);
        late.iter().map(|(store, reason)| (store.clone(), reason.clone())).collect()
    }
}

/// The number of stores that a workflow run is bound to. Every run records them.
const STORES_OF_RUNS_MAX: usize = 64;

impl Core {
    fn identity_of(&self, store: &StoreName) -> Option<Timestamp> {
        self.ports.store(store)?.created_at()
    }

    /// The identities for the history of a workflow run, which may use any store.
    pub(crate) fn identities_for_runs(&self) -> StoreIdentities {
        let stores = self.ports.stores.iter();
        let identified =
            stores.filter_map(|(name, store, _)| store.created_at().map(|at| (name.clone(), at)));
        // A change of class affects only the coordinations that are open in the store.
        let identified = identified.filter(|(_, at)| *at != SUBCLASS_IDENTITY);
        identified.take(STORES_OF_RUNS_MAX).collect()
    }

    /// The identities for the begin record of a request.
    pub(crate) fn identities_of(&self, request: &CoordinationRequest) -> Vec<Option<Timestamp>> {
        let mut all: Vec<_> = request.stores.iter().map(|store| self.identity_of(store)).collect();
        // Other services execute the steps of a choreographed saga.
        if !request.needs_stores_here() || all.iter().all(Option::is_none) {
            all.clear();
        }
        all
    }

    /// Explains why a store cannot be the one that an earlier process's coordination used, or
    /// returns `None` if it may be. A store without an identity is judged by the others.
    pub(crate) fn store_mismatch(&self, entry: &Entry, store: &StoreName) -> Option<String> {
        self.replaced_store(entry, store).map(|it| it.to_string())
    }

    /// The store that [`Self::store_mismatch`] is about.
    pub(crate) fn replaced_store(&self, entry: &Entry, store: &StoreName) -> Option<Replaced> {
        if !entry.locks.is_resumed {
            return None;
        }
        if self.identity_of(store).is_some_and(|at| at != SUBCLASS_IDENTITY) {
            return self.own_mismatch(entry, store);
        }
        let stores = &entry.machine.request().stores;
        let mut identified = stores.iter().filter(|_| !entry.store_identities.is_empty());
        identified.find_map(|other| self.own_mismatch(entry, other))
    }

    fn own_mismatch(&self, entry: &Entry, store: &StoreName) -> Option<Replaced> {
        // For an invalidation, a cache that was emptied is the same store.
        if entry.machine.request().follows().is_some() && self.ports.store(store)?.is_cache() {
            return None;
        }
        let created_at = self.identity_of(store)?;
        let position = entry.machine.request().stores.iter().position(|it| it == store)?;
        let is_newer = created_at > entry.machine.began_at();
        let evidence = match entry.store_identities.get(position).copied().flatten() {
            Some(recorded) if recorded == created_at => return None,
            Some(recorded) if recorded == SUBCLASS_IDENTITY || created_at == SUBCLASS_IDENTITY => {
                let cause = "was switched between a built-in class and a subclass after this \
                    coordination started, and neither sees the transactions of the other";
                let remedy =
                    "run the service with the previous class until the coordination has finished";
                return Some(Replaced { store: store.clone(), cause: cause.to_owned(), remedy });
            }
            _ if is_newer => "after this coordination started".to_owned(),
            Some(recorded) => format!("not at {recorded}"),
            None => return None,
        };
        let cause = format!(
            "was created at {created_at}, {evidence}, so the coordination used a different store"
        );
        let remedy = "if the store's path or address is wrong, correct it and restart the service; \
            if the coordination belongs to another service, start that one; if the old store is \
            lost, resolve the coordination";
        Some(Replaced { store: store.clone(), cause, remedy })
    }

    /// Whether a resumed coordination changes none of the stores that this service can identify.
    pub(crate) fn is_of_other_stores(&self, entry: &Entry) -> bool {
        let mut stores = entry.machine.request().stores.iter();
        stores.all(|store| self.store_mismatch(entry, store).is_some())
    }

    /// Why a resumed coordination cannot be finished with this service's stores, if it cannot.
    pub(crate) fn first_store_mismatch(&self, entry: &Entry) -> Option<String> {
        let request = entry.machine.request();
        let mut stores = request.stores.iter().filter(|_| entry.locks.is_resumed);
        let mismatch = stores.find_map(|store| Some(self.own_mismatch(entry, store)?.to_string()));
        mismatch.or_else(|| self.unreachable_hop(request))
    }
}
