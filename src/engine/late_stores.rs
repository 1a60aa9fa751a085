//! Attaches the stores, including those that are unreachable when the service starts.
//!
//! If the options allow it, the service starts without them. Until such a store becomes reachable,
//! every call to it fails as unavailable: coordinations that need it are aborted, and decisions
//! wait for it. Invariant: a reachable store that rejects the service prevents startup.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::model::ids::StoreName;

use super::core::Core;
use super::error::EngineError;
use super::{Coordinator, Ports, outbox};

/// How often the service tries to connect to an unreachable store.
const TRY_INTERVAL: Duration = Duration::from_secs(1);

/// The stores that have not been reached yet, each with its error.
#[derive(Default)]
pub(super) struct LateStores(Mutex<BTreeMap<StoreName, String>>);

impl LateStores {
    fn has(&self, store: &StoreName) -> bool {
        lock(&self.0).contains_key(store)
    }
}

/// Attaches all stores. This call blocks.
pub(super) fn attach_all(ports: &Ports) -> Result<LateStores, EngineError> {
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
pub(super) fn serve(core: &Arc<Core>) {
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
    core.sweep();
    true
}

impl Coordinator {
    /// The stores that have been unreachable since startup, each with its error.
    pub fn late_stores(&self) -> Vec<(StoreName, String)> {
        let late = lock(&self.core.late_stores.0);
        late.iter().map(|(store, reason)| (store.clone(), reason.clone())).collect()
    }
}
