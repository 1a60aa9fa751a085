//! Tracks whether the lock manager, the consensus service and the event bus are available.
//!
//! `journal_health` and `stores/outages` do this for the journal and the stores. Invariant: a
//! dependency is unavailable only if its two latest calls failed, and the last one was recent.

use std::time::Duration;

use crate::base::reply::answer_of;
use crate::base::tasks::SpawnBoxed;
use crate::base::waits::LatestError;
use crate::model::lock::{LockError, ResourceId};

use crate::engine::Coordinator;
use crate::engine::core::Core;
use crate::engine::error::EngineReply;

/// A probe reads the status of this resource, which is never locked.
const PROBED_RESOURCE: &str = "unanimity.probe";
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct Dependencies {
    locks: LatestError,
    /// Separate, because a server that responds to a probe may still reject writes.
    lock_probe: LatestError,
    consensus: LatestError,
}

impl Core {
    /// Notes the lock manager's response to a request.
    pub(crate) fn note_locks(&self, error: Option<&LockError>) {
        match error {
            None => {
                self.dependencies.locks.set(None);
                self.dependencies.lock_probe.set(None);
            }
            Some(error @ LockError::Unavailable { .. }) => {
                self.dependencies.locks.set(Some(error.to_string()));
            }
            Some(_) => {}
        }
    }

    /// Whether the latest request has found the lock manager unavailable, twice in a row.
    pub(crate) fn has_lock_error(&self) -> bool {
        self.dependencies.locks.get().is_some()
    }

    /// Notes whether a call to the consensus service has led to a decision.
    pub(crate) fn note_consensus(&self, has_decision: bool) {
        let error = (!has_decision).then(|| "it is not accepting decisions".to_owned());
        self.dependencies.consensus.set(error);
    }
}

impl Coordinator {
    /// The name of each dependency, with its error if it is unavailable.
    pub fn dependencies(&self) -> [(&'static str, Option<String>); 3] {
        let core = &self.core;
        [
            ("lock_manager", core.dependencies.locks.get().or(core.dependencies.lock_probe.get())),
            ("consensus", core.dependencies.consensus.get()),
            ("event_bus", core.ports.bus.as_ref().and_then(|bus| bus.error())),
        ]
    }

    /// The stores whose latest prepare met an outage, each with the error.
    pub fn prepare_outages(&self) -> Vec<(String, String)> {
        let stores = self.core.ports.stores.iter();
        stores.filter_map(|(name, it, _)| Some((name.to_string(), it.prepare_outage()?))).collect()
    }

    /// Probes the lock manager, and responds with its error if it is unavailable.
    pub fn probe_locks(&self, reply: EngineReply<Option<String>>) {
        let Some(manager) = self.core.ports.locks.clone() else { return reply.send(Ok(None)) };
        let this = self.core.this.clone();
        self.core.ports.runtime.spawn_boxed(async move {
            let resource = ResourceId::new(PROBED_RESOURCE).expect("the name is valid");
            let status = answer_of(|reply| manager.status(Some(resource), reply));
            let error = match tokio::time::timeout(PROBE_TIMEOUT, status).await {
                Ok(answer) => answer.err().map(|error| error.to_string()),
                Err(_) => Some(format!("it did not respond within {} s", PROBE_TIMEOUT.as_secs())),
            };
            if let Some(core) = this.upgrade() {
                let probe = &core.dependencies.lock_probe;
                if error.is_none() && probe.has_failed() {
                    // The outage that the requests met is over.
                    core.note_locks(None);
                }
                probe.set(error.clone());
            }
            reply.send(Ok(error));
        });
    }
}
