//! The engine: steps the state machines and executes their effects through the ports.
//!
//! This is layer 3, above the ports. It makes no protocol decisions.
//! [`Coordinator`] is the public handle. `core` contains the inbox, and `drive` steps the state
//! machines in `table` and executes their effects. `progress` says whether an entry may proceed,
//! `departure` how it leaves, and `visibility` what may be reported to callers about it.
//!
//! Each folder adds one role to the engine, and its header says which. The folders are groups, not
//! layers: all of them extend the same state. `background` runs the timer and the maintenance task,
//! `retention` removes finished coordinations, and `planted` has the bugs that the simulation must
//! find.
//!
//! Invariant: every waiter receives exactly one response.
//!
//! Only the engine, and adapters that own a session, start tasks. Every task has an owner that
//! awaits it when the service closes.
//!
//! The consensus service is on the commit path: it is asked before the decision is recorded, and
//! without its response the coordination is in doubt.

pub mod admission;
mod background;
mod choreography;
mod clock;
mod core;
mod departure;
mod drive;
mod error;
pub mod known;
pub mod locks;
mod monitoring;
pub mod operator;
mod options;
#[doc(hidden)]
pub mod planted;
mod progress;
mod projections;
mod recovery;
mod retention;
pub mod rewind;
mod shutdown;
mod stepping_aside;
pub mod stores;
mod table;
mod visibility;
mod workflows;

pub use admission::intake::too_large;
pub use choreography::{SLIP_PREFIX, with_hops};
pub use error::{EngineError, EngineReply};
#[doc(hidden)]
pub use operator::queries::LIST_WAIT;
pub use options::Options;
pub use projections::ProjectionStatus;
pub use retention::Removed;
pub use workflows::runs::RunsAtRest;

use std::sync::Arc;

use crate::base::tasks::SpawnBoxed;
use crate::consensus::Consensus;
use crate::events::{EventBus, EventSink};
use crate::journal::{Journal, StoredCoordination};
use crate::locks::LockManager;
use crate::model::ids::{ClusterId, CoordinationId, InstanceId, StoreName};
use crate::model::outcome::{CoordinationResult, Decision, Outcome};
use crate::model::request::{
    ConsistencyLevel, CoordinationRequest, CoordinationType, RequestParts,
};
use crate::model::value::{Text, Value};
use crate::model::workflow::dispatcher::{OTHER_WORKFLOWS, workflow_of};
use crate::observe::{Alerting, Observer};
use crate::participants::last_resource::Enlisted;
use crate::participants::{Attachment, Participant};

use self::core::{Core, JournalListener, Message};
use self::drive::EngineState;
use self::operator::commands::Command;
use recovery::reports::Collector;

/// The reply channel of a caller that is waiting for a result.
pub type Waiter = EngineReply<CoordinationResult>;

/// A store with its name, and whether it can distinguish this journal's prepared transactions from
/// those of other journals.
pub type NamedStore = (StoreName, Arc<dyn Participant>, bool);

/// The ports that an engine uses.
pub struct Ports {
    /// The journal.
    pub journal: Arc<dyn Journal>,
    /// The stores.
    pub stores: Vec<NamedStore>,
    /// The consensus service that makes decisions, if any.
    pub consensus: Option<Arc<dyn Consensus>>,
    /// Receives coordination events.
    pub bus: Option<Arc<dyn EventSink>>,
    /// Carries choreographed sagas between processes. They are rejected unless the bus is durable.
    /// The caller must close the bus after the engine.
    pub event_bus: Option<Arc<dyn EventBus>>,
    /// Receives alerts.
    pub alerting: Option<Arc<dyn Alerting>>,
    /// Observers for metrics and traces (see [`crate::observe::Observation`]). An empty list adds
    /// no overhead.
    pub observers: Vec<Arc<dyn Observer>>,
    /// The lock manager for strong coordinations. Without one, they run without locks. The caller
    /// must close it after the engine.
    pub locks: Option<Arc<dyn LockManager>>,
    /// Limits and timeouts.
    pub options: Options,
    /// The runtime for the engine's tasks.
    pub runtime: tokio::runtime::Handle,
}

impl Ports {
    fn store(&self, name: &StoreName) -> Option<&Arc<dyn Participant>> {
        // With only a few stores, a linear search is faster than hashing the name.
        let find = |name: &str| self.stores.iter().find(|(known, ..)| known.as_str() == name);
        let other = || workflow_of(name).and_then(|_| find(OTHER_WORKFLOWS));
        find(name.as_str()).or_else(other).map(|(_, store, _)| store)
    }

    fn index_of(&self, name: &StoreName) -> Option<usize> {
        self.stores.iter().position(|(known, ..)| known == name)
    }

    fn store_names(&self) -> String {
        let names: Vec<String> = self
            .stores
            .iter()
            .filter(|(name, ..)| name.as_str() != OTHER_WORKFLOWS)
            .map(|(name, ..)| format!("'{name}'"))
            .collect();
        if names.is_empty() { "no stores".to_owned() } else { names.join(", ") }
    }
}

/// The result of looking up a coordination.
#[derive(Clone, Debug)]
pub struct Found {
    /// The coordination's state, as the journal would report it.
    pub stored: StoredCoordination,
    /// Whether this process is currently driving it.
    pub active: bool,
}

/// The ids that one recovery pass handled, grouped by result.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// Committed.
    pub committed: Vec<String>,
    /// Aborted.
    pub aborted: Vec<String>,
    /// Decided, but still being delivered to some store.
    pub resumed: Vec<String>,
    /// Undone by compensations.
    pub compensated: Vec<String>,
    /// Not decided yet, or waiting for an operator.
    pub in_doubt: Vec<String>,
    /// Whether a start has found a commit that a store may have lacked, whoever finishes it.
    pub has_found_commits: bool,
    /// The recovered commits that a start has left unfinished.
    pub repairs: Vec<Repair>,
}

/// A recovered commit that one store may still lack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repair {
    /// The transaction.
    pub id: String,
    /// The store.
    pub store: String,
    /// The keys that it changes there.
    pub keys: Vec<String>,
}

/// The handle to an engine. Dropping it does not close the engine; use [`Coordinator::close`].
#[derive(Clone)]
pub struct Coordinator {
    core: Arc<Core>,
}

impl Coordinator {
    /// Attaches the stores, adopts the coordinations of dead processes, and starts the background
    /// tasks. This blocks while stores open, so it must not be called from a runtime task. `reply`
    /// receives the result of the first recovery, which does not wait for steps.
    pub fn start(ports: Ports, reply: EngineReply<RecoveryReport>) -> Result<Self, EngineError> {
        let late_stores = stores::late_stores::attach_all(&ports)?;
        let core = Core::new(ports, late_stores);
        core.ports.journal.attach(Arc::new(JournalListener(Arc::downgrade(&core))));
        if let Some(locks) = &core.ports.locks {
            locks.listen(Arc::new(locks::locking::LockEventListener(Arc::downgrade(&core))));
        }
        locks::services::start(&core);
        let coordinator = Self { core };
        let reply = coordinator.core.once_caught_up(coordinator.core.once_registered(reply));
        coordinator.recover_into(Collector::for_start(reply));
        let wait = coordinator.core.ports.options.recovery_wait;
        // Admit new coordinations even if the journal cannot report which ones were left open.
        coordinator.core.after(wait, |core| core.post_work(EngineState::open_admission));
        background::start(&coordinator.core);
        choreography::subscribe_to_sagas(&coordinator.core);
        projections::start(&coordinator.core);
        stores::late_stores::serve(&coordinator.core);
        Ok(coordinator)
    }

    /// Validates and runs a request. `waiter` receives the initial response.
    pub fn coordinate(&self, parts: RequestParts, attachment: Option<Attachment>, waiter: Waiter) {
        self.coordinate_from(parts, None, attachment, waiter, false);
    }

    /// Like [`Coordinator::coordinate`]. `is_nested` indicates that a step of another coordination
    /// is waiting for this one. `enlisted` is the caller's open transaction. It decides on behalf
    /// of the store, which uses the same database and reads the decision row afterwards.
    pub fn coordinate_from(
        &self,
        mut parts: RequestParts,
        enlisted: Option<(StoreName, Arc<dyn Enlisted>)>,
        attachment: Option<Attachment>,
        waiter: Waiter,
        is_nested: bool,
    ) {
        let count = parts.operations.len();
        match CoordinationRequest::take(&mut parts) {
            Ok(mut request) => {
                let (store, enlisted) = enlisted.unzip();
                if let Some(store) = &store {
                    // Its only operations may run after the commit.
                    if request.has_follow_ups() && !request.stores.contains(store) {
                        request.stores.push(store.clone());
                    }
                    request.set_last_resource(store);
                }
                if let Some((request, waiter)) = self.core.admit_fields(request, waiter) {
                    self.core.submit(request, (attachment, enlisted), waiter, is_nested);
                }
            }
            Err(error) => {
                let outcome = Outcome::refused("request.invalid", error.to_string(), count);
                let result = refused_result(&parts.id, &parts.stores, outcome);
                self.note_refusal(&result, &parts.kind, parts.metadata);
                self.core.report_result(None, &result);
                waiter.send(Ok(result));
            }
        }
    }

    /// Rejects a malformed request, and reports that.
    pub fn reject(&self, id: &str, stores: &[Text], outcome: Outcome, waiter: Waiter) {
        let result = refused_result(id, stores, outcome);
        self.note_refusal(&result, "", Value::Null);
        self.core.report_result(None, &result);
        waiter.send(Ok(result));
    }

    /// Records the result of a request that was not submitted, for histories.
    pub fn note_refusal(&self, result: &CoordinationResult, kind: &str, metadata: Value) {
        let request = CoordinationRequest {
            id: result.id.clone(),
            kind: CoordinationType::parse(kind).unwrap_or(CoordinationType::TwoPhaseCommit),
            stores: result.stores.clone(),
            operations: Vec::new(),
            timeout: std::time::Duration::ZERO,
            consistency: ConsistencyLevel::Strong,
            metadata,
            root: None,
        };
        self.core.note_refusal(&request, result);
    }

    /// The journal's id and this process's instance id.
    pub fn identity(&self) -> (&ClusterId, &InstanceId) {
        (self.core.ports.journal.cluster(), self.core.ports.journal.instance())
    }

    /// The maximum size of a request, as JSON.
    pub fn request_bytes_max(&self) -> usize {
        self.core.ports.journal.request_bytes_max()
    }

    /// The maximum size of a step's result, as JSON.
    pub fn result_bytes_max(&self) -> usize {
        self.request_bytes_max() / stores::calls::RESULTS_MIN
    }

    /// Responds when the coordination has finished or is waiting for an operator.
    pub fn wait_for(&self, id: CoordinationId, waiter: Waiter) {
        self.core.post(Message::Wait { id, waiter });
    }

    /// Requests an abort. Responds with true once the abort decision is recorded, or if the request
    /// was withdrawn before its begin record.
    pub fn abort(&self, id: CoordinationId, reason: String, reply: EngineReply<bool>) {
        self.core.post(Message::Command { id, command: Command::Abort { reason, reply } });
    }

    /// Applies an operator's decision.
    pub fn resolve(&self, id: CoordinationId, decision: Decision, reason: String, waiter: Waiter) {
        let command = Command::Resolve { decision, reason, is_mark: false, waiter };
        self.core.post(Message::Command { id, command });
    }

    /// Adopts the coordinations of dead processes, resolves orphans, and reports the results. The
    /// first report also covers the coordinations whose steps startup did not wait for.
    pub fn recover(&self, reply: EngineReply<RecoveryReport>) {
        if let Some(locks) = &self.core.ports.locks {
            locks.find_orphaned();
        }
        self.recover_into(Collector::new(Some(reply)));
    }

    fn recover_into(&self, report: Collector) {
        let sweep = report.await_sweep();
        if report.is_start() {
            self.core.survey(Arc::clone(&sweep));
        }
        self.core.recover(report.clone());
        self.core.sweep(Some(sweep));
        let wait = self.core.ports.options.recovery_wait;
        self.core.ports.runtime.spawn_boxed(async move {
            tokio::time::sleep(wait).await;
            report.send_if_complete(true);
        });
    }

    /// The ids of the coordinations that this process drives, and of its requests that are about to
    /// start. The latter require a journal query.
    pub fn active(&self, reply: EngineReply<Vec<CoordinationId>>) {
        self.core.post_request(reply, EngineState::list_active);
    }

    /// The ids of the coordinations that this process drives. Served from memory.
    pub fn driven(&self, reply: EngineReply<Vec<CoordinationId>>) {
        self.core.post_request(reply, |state, _, reply| reply.send(Ok(state.driven_ids())));
    }
}

/// Builds a result for request parts that may not even have a valid id.
pub fn refused_result(id: &str, stores: &[Text], outcome: Outcome) -> CoordinationResult {
    let shown: String = id.chars().filter(|c| *c != '\0').take(128).collect();
    let placeholder = || CoordinationId::new("(no id)").expect("the placeholder is a valid id");
    CoordinationResult {
        id: CoordinationId::new(&shown).unwrap_or_else(|_| placeholder()),
        outcome,
        duration_ms: 0,
        stores: stores.iter().filter_map(|name| StoreName::new(name).ok()).collect(),
        is_repeated: false,
        is_unreported: true,
        lock_error: None,
        results: Vec::new(),
        follow_ups: Vec::new(),
    }
}
