//! Records this service's lock manager in the journal, and compares it with those of the other live
//! services (`protocol::service_record`).
//!
//! Invariants: a service writes its record before it reads the others, so at least one of two sees
//! the other when it starts. If the earlier one must yield, the later one waits until that has read
//! the records again. A request is rejected only after a new read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::runtime::RuntimeFlavor;
use tokio::time::{sleep, timeout};

use crate::base::reply::answer_of;
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::journal::{JournalError, ServiceEntry};
use crate::model::ids::StoreName;
use crate::model::request::CoordinationRequest;
use crate::participants::SUBCLASS_IDENTITY;
use crate::protocol::service_record::ServiceRecord;
use crate::protocol::stepping_aside::can_relieve;

use crate::engine::Coordinator;
use crate::engine::core::{Core, Message, Submission};
use crate::engine::error::EngineReply;

/// How often a service that may have to yield reads the records.
const INTERVAL: Duration = Duration::from_secs(1);
/// The other services read them once per this many intervals.
const QUIET_INTERVALS: u64 = 10;
/// How long a start or a request waits for the records.
const READ_MAX: Duration = Duration::from_secs(5);

/// What the latest read has found.
#[derive(Default)]
pub(crate) struct Services(Mutex<Findings>);

#[derive(Default)]
struct Findings {
    /// This service's record, as the journal has it.
    recorded: Option<ServiceRecord>,
    /// The records of the other live services.
    others: Vec<ServiceRecord>,
    /// The stores that another lock manager protects, each with the explanation.
    protected: BTreeMap<StoreName, String>,
    /// The other lock managers that have been logged.
    logged: BTreeSet<String>,
}

impl Services {
    /// Whether another service is healthy, and has these stores.
    pub(crate) fn can_relieve(&self, stores: &[StoreName]) -> bool {
        let findings = lock(&self.0);
        let Some(own) = &findings.recorded else { return false };
        findings.others.iter().any(|other| can_relieve(own, other, stores))
    }

    pub(crate) fn is_protected(&self, store: &StoreName) -> bool {
        lock(&self.0).protected.contains_key(store)
    }

    /// Why a request cannot rely on this service's locks.
    pub(crate) fn objection_to(&self, request: &CoordinationRequest) -> Option<String> {
        let findings = lock(&self.0);
        if findings.protected.is_empty() {
            return None;
        }
        let read = request.read_locks().map(|(store, ..)| store);
        request.stores.iter().cloned().chain(read).find_map(|store| {
            let why = findings.protected.get(&store)?;
            Some(format!("store '{store}' is protected by another lock manager: {why}"))
        })
    }
}

/// Records the service, and keeps the comparison current. Blocks.
pub(crate) fn start(core: &Arc<Core>) {
    let Some(own) = core.own_record() else { return };
    let first_read = async {
        // Only the server knows whether it has the journal's own lock table.
        if own.kind == "postgres"
            && own.space.is_none()
            && let Some(manager) = &core.ports.locks
        {
            // After an outage, the record is updated when the manager connects.
            drop(timeout(INTERVAL, answer_of(|reply| manager.reach(INTERVAL, reply))).await);
        }
        match timeout(READ_MAX, core.compare_services()).await {
            Ok(Ok(true)) => sleep(2 * INTERVAL).await,
            Ok(Ok(false)) | Err(_) => {}
            Ok(Err(error)) => {
                tracing::warn!(%error, "could not record this service's lock manager");
            }
        }
    };
    // Nothing would drive a runtime without threads in the meantime.
    if core.ports.runtime.runtime_flavor() != RuntimeFlavor::CurrentThread {
        core.ports.runtime.block_on(first_read);
    }
    core.ports.runtime.spawn_boxed(watch(Arc::downgrade(core)));
}

async fn watch(core: Weak<Core>) {
    for round in 1..u64::MAX {
        sleep(INTERVAL).await;
        let Some(core) = Core::running(&core) else { return };
        let Some(own) = core.own_record() else { return };
        let is_due = !own.stores.is_empty()
            || !own.lacks.is_empty()
            || round.is_multiple_of(QUIET_INTERVALS)
            || lock(&core.services.0).recorded != Some(own);
        if is_due && let Err(error) = core.compare_services().await {
            tracing::debug!(%error, "could not read the records of the other services");
        }
    }
}

impl Core {
    fn own_record(&self) -> Option<ServiceRecord> {
        let mut own = self.ports.options.service.clone()?;
        own.space = self.ports.locks.as_ref()?.token_space().map(|space| space.to_string());
        own.lacks = self.reachability.get().reported().map(|it| it.as_str().to_owned()).collect();
        for (name, created_at) in &mut own.stores {
            *created_at =
                self.ports.store(name)?.created_at().filter(|at| *at != SUBCLASS_IDENTITY);
        }
        Some(own)
    }

    /// Compares again before a rejection. The records at a node of a cluster may lag, but a lookup
    /// waits until the node is current.
    async fn confirm_services(&self) -> Result<bool, JournalError> {
        answer_of(|reply| self.ports.journal.find_all(Vec::new(), reply)).await?;
        self.compare_services().await
    }

    /// Returns whether another service must yield to this one.
    async fn compare_services(&self) -> Result<bool, JournalError> {
        let Some(own) = self.own_record() else { return Ok(false) };
        let is_recorded = lock(&self.services.0).recorded.as_ref() == Some(&own);
        let text = if is_recorded { None } else { serde_json::to_string(&own).ok() };
        let entries = answer_of(|reply| self.ports.journal.services(text, reply)).await?;
        let records: Vec<ServiceRecord> =
            entries.iter().filter_map(|entry| serde_json::from_str(&entry.record).ok()).collect();
        let mut findings = lock(&self.services.0);
        findings.recorded = records.iter().find(|it| it.id == own.id).cloned();
        findings.others = records.iter().filter(|it| it.id != own.id).cloned().collect();
        findings.protected.clear();
        for other in records.iter().filter(|it| own.has_other_locks_than(it)) {
            let why = own.describe_difference(other);
            if findings.logged.insert(other.label.clone()) {
                tracing::warn!("{why}");
            }
            for store in own.stores_protected_by(other) {
                findings.protected.insert(store.clone(), why.clone());
            }
        }
        Ok(records.iter().any(|other| !other.stores_protected_by(&own).is_empty()))
    }

    /// Submits a request again after a new read, because the other service may have closed.
    pub(crate) fn resubmit_after_comparing(&self, mut submission: Submission) {
        let Some(core) = self.this.upgrade() else { return };
        submission.has_compared_services = true;
        self.ports.runtime.spawn_boxed(async move {
            // Without a response, the earlier findings reject the request.
            drop(timeout(READ_MAX, core.confirm_services()).await);
            core.post(Message::Submit(submission));
        });
    }
}

impl Coordinator {
    /// The owner of this journal's locks, as text. A transaction's block locks its keys under it.
    pub fn lock_owner(&self) -> String {
        self.core.lock_owner().to_string()
    }

    /// Whether the latest read has found a store that another lock manager protects.
    pub fn has_protected_store(&self) -> bool {
        !lock(&self.core.services.0).protected.is_empty()
    }

    /// Reads the records again, and says why this service must not use its locks.
    pub fn lock_objections(&self, reply: EngineReply<Vec<String>>) {
        let core = Arc::clone(&self.core);
        self.core.ports.runtime.spawn_boxed(async move {
            drop(timeout(READ_MAX, core.confirm_services()).await);
            let objections = lock(&core.services.0).protected.values().cloned().collect();
            reply.send(Ok(objections));
        });
    }

    /// Reads the records of the live services.
    pub fn services(&self, reply: EngineReply<Vec<ServiceEntry>>) {
        self.core.ports.journal.services(None, reply.from_answer(|found| Ok(found?)));
    }
}
