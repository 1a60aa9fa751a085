//! The names and requests of dispatchers. A dispatcher is a queue or a schedule. The journal stores
//! it like a workflow run, with a history and an inbox, but it has no function.

use sha2::{Digest, Sha256};

use crate::model::ids::{CoordinationId, StoreName, hex};
use crate::model::notes::WORKFLOW_KEY;
use crate::model::operation::Operation;
use crate::model::request::{ConsistencyLevel, CoordinationRequest, CoordinationType, TIMEOUT_MAX};
use crate::model::time::Timestamp;
use crate::model::value::{Entry, Value};

/// The workflow name under which the journal indexes queues.
pub const QUEUE: &str = "unanimity.queue";
/// The workflow name under which the journal indexes schedules.
pub const SCHEDULE: &str = "unanimity.schedule";
/// The prefix of the queue that orders the runs of a workflow with debounce or replace.
pub const KEYS_PREFIX: &str = "unanimity.keys ";
/// The name under which the journal stores the registry of workers, as if it were a queue.
pub const REGISTRY: &str = "unanimity.workers";
/// Likewise for the list of dropped work. Because of its prefix, no release shows it as a queue.
pub const DROPPED: &str = "unanimity.keys unanimity.dropped";
/// The store that stands for every workflow that a process does not execute.
pub const OTHER_WORKFLOWS: &str = "workflow unanimity.other";

/// The id of a queue. Names are validated where they are declared.
pub fn queue_id(name: &str) -> CoordinationId {
    CoordinationId::new(&format!("{QUEUE}/{name}")).unwrap_or_else(|_| hashed(QUEUE, name))
}

/// The id of a schedule. It outlives the schedule, so it does not reveal the name.
pub fn schedule_id(name: &str) -> CoordinationId {
    hashed(SCHEDULE, name)
}

fn hashed(kind: &str, name: &str) -> CoordinationId {
    let digest = hex(&Sha256::digest(name)[..16]);
    CoordinationId::new(&format!("{kind}/{digest}")).expect("the id is short")
}

/// [`QUEUE`] or [`SCHEDULE`], if this is the id of a dispatcher.
pub fn kind_of(id: &CoordinationId) -> Option<&'static str> {
    let has = |kind: &&str| id.as_str().strip_prefix(*kind).is_some_and(|it| it.starts_with('/'));
    [QUEUE, SCHEDULE].into_iter().find(has)
}

/// The store names of all dispatchers.
pub fn stores() -> impl Iterator<Item = StoreName> {
    [QUEUE, SCHEDULE].into_iter().filter_map(store_of)
}

/// The name of the workflow that a store stands for, if it does.
pub fn workflow_of(store: &StoreName) -> Option<&str> {
    store.as_str().strip_prefix("workflow ")
}

/// The store name of a workflow, unless its name is invalid.
pub fn store_of(workflow: &str) -> Option<StoreName> {
    StoreName::new(&format!("workflow {workflow}")).ok()
}

impl CoordinationRequest {
    /// The request of a workflow run. `None` if the workflow's name is invalid.
    pub fn of_run(
        id: CoordinationId,
        (workflow, arguments): (&str, Value),
        mut metadata: Vec<Entry>,
        now: Timestamp,
    ) -> Option<Self> {
        let store = store_of(workflow)?;
        let body = Value::Map(vec![
            ("store".into(), store.as_str().into()),
            ("type".into(), workflow.into()),
            ("work".into(), "run".into()),
            ("arguments".into(), arguments),
        ]);
        metadata.push((WORKFLOW_KEY.into(), now.0.into()));
        let stores = vec![store.clone()];
        let operation = Operation { id: format!("{id}:0"), store, kind: workflow.into(), body };
        Some(Self {
            id,
            kind: CoordinationType::SagaOrchestration,
            stores,
            operations: vec![operation],
            timeout: TIMEOUT_MAX,
            consistency: ConsistencyLevel::Session,
            metadata: Value::Map(metadata),
            root: None,
        })
    }

    /// The request that creates a dispatcher. `None` if this is not the id of one.
    pub fn of_dispatcher(id: &CoordinationId, now: Timestamp) -> Option<Self> {
        Self::of_run(id.clone(), (kind_of(id)?, Value::Map(Vec::new())), Vec::new(), now)
    }

    /// Whether this is a queue or a schedule.
    pub fn is_dispatcher(&self) -> bool {
        kind_of(&self.id)
            .is_some_and(|kind| self.is_workflow_run() && self.operations[0].kind == kind)
    }
}
