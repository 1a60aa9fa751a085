//! Coordination requests and their validation.
//!
//! Invariants: every operation targets a participating store, store names and operation ids are
//! unique, and the timeout is at least one microsecond.

pub mod after_commit;
mod form;

use std::collections::HashSet;
use std::fmt::Display;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::after_commit::{AFTER_COMMIT_KEY, FOLLOWS_KEY};
use super::ids::{CoordinationId, StoreName};
use super::named_enum;
use super::notes::{LAST_RESOURCE_KEY, RUN_KEY, WORKFLOW_KEY, is_internal_key};
use super::operation::{Invalid, Operation};
use super::size::shortened;
use super::stream::EventDraft;
use super::trace::is_equal_ignoring_keys;
use super::value::{Text, Value};

named_enum! {
    /// The protocol of a coordination.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum CoordinationType {
        /// Atomic commit, using prepare and commit phases.
        TwoPhaseCommit = "two_phase_commit",
        /// Steps and compensations, driven by a central coordinator.
        SagaOrchestration = "saga_orchestration",
        /// Steps and compensations, driven by events.
        SagaChoreography = "saga_choreography",
        /// Events are appended with version checks and then projected.
        EventSourcing = "event_sourcing",
        /// Operations are accepted durably and delivered later.
        EventualConsistency = "eventual_consistency",
    }
}

impl CoordinationType {
    /// Whether this type has steps that can be compensated.
    pub fn is_saga(self) -> bool {
        matches!(self, Self::SagaOrchestration | Self::SagaChoreography)
    }

    /// Whether stores execute each operation separately and remember it until the engine tells them
    /// to forget the coordination.
    pub fn has_steps(self) -> bool {
        self.is_saga() || self == Self::EventualConsistency
    }
}

named_enum! {
    /// Determines what is locked and how long the caller waits.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum ConsistencyLevel {
        /// Locks the affected resources and waits for every effect.
        Strong = "strong",
        /// Takes no locks and waits for every effect.
        Session = "session",
        /// Takes no locks and returns once the outcome is durable and guaranteed to be delivered.
        Eventual = "eventual",
    }
}

/// A validated request.
#[derive(Clone, Debug, PartialEq)]
pub struct CoordinationRequest {
    /// The coordination id. Repeating a request with the same id refers to the same coordination.
    pub id: CoordinationId,
    /// The protocol.
    pub kind: CoordinationType,
    /// The participating stores, in the caller's order.
    pub stores: Vec<StoreName>,
    /// The operations, in the caller's order.
    pub operations: Vec<Operation>,
    /// The caller's timeout for the entire coordination.
    pub timeout: Duration,
    /// Determines what is locked and how long the caller waits.
    pub consistency: ConsistencyLevel,
    /// The caller's metadata, a map.
    pub metadata: Value,
    /// The id of the choreographed saga, if this request is one of its hops. Only the engine
    /// creates such requests.
    pub root: Option<CoordinationId>,
}

/// The maximum timeout: 300 years, which keeps all time arithmetic within 64 bits.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(86_400 * 365 * 300);

/// The `metadata` key for the data of one hop of a choreographed saga.
pub const HOP_KEY: &str = "unanimity.stop";

/// The id of the choreographed saga, if this metadata belongs to one of its hops.
pub fn root_of(metadata: &Value) -> Option<CoordinationId> {
    let root = metadata.get(HOP_KEY)?.get("coordination_id")?.as_text()?;
    CoordinationId::new(root).ok()
}

/// A request as received from the caller, before validation.
#[derive(Clone, Debug)]
pub struct RequestParts {
    /// See [`CoordinationRequest::id`].
    pub id: Text,
    /// The public name of the coordination type.
    pub kind: Text,
    /// The names of the stores.
    pub stores: Vec<Text>,
    /// The operations, as maps.
    pub operations: Vec<Value>,
    /// The timeout in seconds.
    pub timeout_seconds: f64,
    /// The public name of the consistency level.
    pub consistency: Text,
    /// The caller's metadata.
    pub metadata: Value,
}

impl CoordinationRequest {
    /// Validates everything that does not depend on the service's stores.
    pub fn check(mut parts: RequestParts) -> Result<Self, Invalid> {
        Self::take(&mut parts)
    }

    /// Like [`Self::check`], but leaves the names in `parts` for the caller's error report.
    pub fn take(parts: &mut RequestParts) -> Result<Self, Invalid> {
        let id = CoordinationId::new(&parts.id)
            .map_err(|error| Invalid(format!("invalid coordination_id: {error}")))?;
        let kind = CoordinationType::parse(&parts.kind).ok_or_else(|| {
            let given = shortened(parts.kind.to_string());
            Invalid(format!(
                "coordination_type must be a member of CoordinationType, got {given:?}"
            ))
        })?;
        let is_named = |it: &ConsistencyLevel| it.as_str().eq_ignore_ascii_case(&parts.consistency);
        let consistency = ConsistencyLevel::ALL.into_iter().find(is_named).ok_or_else(|| {
            let given = shortened(parts.consistency.to_string());
            Invalid(format!(
                "consistency_level must be \"strong\", \"session\" or \"eventual\", got {given:?}"
            ))
        })?;
        let timeout = check_timeout(parts.timeout_seconds)?;
        let stores = check_stores(&parts.stores)?;
        let operations = check_operations(&id, &stores, std::mem::take(&mut parts.operations))?;
        if kind == CoordinationType::EventSourcing {
            for (index, operation) in operations.iter().enumerate() {
                EventDraft::of(operation).map_err(|reason| in_operation(index, reason))?;
            }
        }
        if !matches!(parts.metadata, Value::Map(_)) {
            return Err(Invalid(format!("metadata must be a dict, got {}", parts.metadata.kind())));
        }
        for key in [HOP_KEY, LAST_RESOURCE_KEY, AFTER_COMMIT_KEY, FOLLOWS_KEY] {
            if parts.metadata.get(key).is_some() {
                return Err(Invalid(format!(
                    "metadata key '{key}' is reserved by unanimity; use another key"
                )));
            }
        }
        let (metadata, root) = (std::mem::take(&mut parts.metadata), None);
        let mut request =
            Self { id, kind, stores, operations, timeout, consistency, metadata, root };
        if kind == CoordinationType::EventSourcing {
            let events = std::mem::take(&mut request.operations).into_iter();
            request.operations = events.map(|it| request.with_subject(&it).unwrap_or(it)).collect();
        } else if kind == CoordinationType::TwoPhaseCommit {
            request.set_aside_after_commit()?;
        }
        Ok(request)
    }

    /// The operations addressed to one store.
    pub fn operations_of<'a>(
        &'a self,
        store: &'a StoreName,
    ) -> impl Iterator<Item = &'a Operation> + 'a {
        self.operations.iter().filter(move |operation| operation.store == *store)
    }

    /// The id that participants receive: the choreographed saga's id for a hop, otherwise the
    /// request's own.
    pub fn transaction_id(&self) -> &CoordinationId {
        self.root.as_ref().unwrap_or(&self.id)
    }

    /// Whether the results of its steps are returned to the caller.
    pub fn returns_results(&self) -> bool {
        self.kind.is_saga()
            && self.root.is_none()
            && !self.is_workflow_run()
            && !self.is_dispatcher()
    }

    /// Whether the owning process must have all of the request's stores. A choreographed saga does
    /// not require this, because it is routed to them.
    pub fn needs_stores_here(&self) -> bool {
        self.kind != CoordinationType::SagaChoreography
    }

    /// A copy without operation values. Of the metadata, it keeps only what marks a workflow run.
    pub fn outline(&self) -> Self {
        let operations = self.operations.iter().map(Operation::outline).collect();
        let kept = |key: &str| Some((key.into(), self.metadata.get(key)?.clone()));
        let marks = [WORKFLOW_KEY, RUN_KEY].into_iter().filter(|_| self.is_workflow_run());
        Self {
            operations,
            metadata: Value::Map(marks.filter_map(kept).collect()),
            ..self.without_contents()
        }
    }

    /// A copy with different operations.
    pub fn with_operations(&self, operations: Vec<Operation>) -> Self {
        Self { operations, metadata: self.metadata.clone(), ..self.without_contents() }
    }

    /// A copy without operations or metadata.
    fn without_contents(&self) -> Self {
        Self {
            id: self.id.clone(),
            kind: self.kind,
            stores: self.stores.clone(),
            operations: Vec::new(),
            timeout: self.timeout,
            consistency: self.consistency,
            metadata: Value::Null,
            root: self.root.clone(),
        }
    }

    /// Whether `other` is a repeat of this request. The timeout, the trace context and the order
    /// of the stores may differ.
    pub fn is_same_work(&self, other: &Self) -> bool {
        self.id == other.id && self.differing_field(other).is_none()
    }

    /// The first field that keeps `other` from being a repeat, apart from its id.
    pub fn differing_field(&self, other: &Self) -> Option<String> {
        let has_stores = self.stores.iter().all(|store| other.stores.contains(store));
        let mut pairs = self.compared_operations().zip(other.compared_operations());
        let field = if self.kind != other.kind {
            "coordination_type"
        } else if !has_stores || self.stores.len() != other.stores.len() {
            "participating_stores"
        } else if self.compared_operations().count() != other.compared_operations().count() {
            "the number of operations"
        } else if let Some(index) = pairs.position(|(one, two)| !one.is_same_work(&two)) {
            return Some(format!("operations[{index}]"));
        } else if !self.has_same_follow_ups(other) {
            "the operations with 'after_commit'"
        } else if self.consistency != other.consistency && self.root.is_none() {
            // A hop's level follows from its saga. Up to 0.5.0, a compensation had "session".
            "consistency_level"
        } else if !is_equal_ignoring_keys(&self.metadata, &other.metadata, is_internal_key) {
            "metadata"
        } else {
            return None;
        };
        Some(field.to_owned())
    }
}

fn check_timeout(seconds: f64) -> Result<Duration, Invalid> {
    let capped = if seconds.is_finite() { seconds.min(TIMEOUT_MAX.as_secs_f64()) } else { 0.0 };
    let timeout = Duration::try_from_secs_f64(capped).unwrap_or_default();
    if timeout.as_micros() == 0 {
        return Err(Invalid(format!(
            "timeout_seconds must be a finite number greater than 0, got {seconds}"
        )));
    }
    Ok(timeout)
}

fn check_stores(names: &[Text]) -> Result<Vec<StoreName>, Invalid> {
    if names.is_empty() {
        return Err(Invalid("participating_stores is empty; specify at least one store".into()));
    }
    let mut stores: Vec<StoreName> = Vec::with_capacity(names.len());
    for (index, name) in names.iter().enumerate() {
        let store = StoreName::new(name).map_err(|reason| {
            Invalid(format!("participating_stores[{index}] is invalid: {reason}"))
        })?;
        if stores.contains(&store) {
            return Err(Invalid(format!(
                "participating_stores contains '{store}' twice; list each store only once"
            )));
        }
        stores.push(store);
    }
    Ok(stores)
}

fn check_operations(
    id: &CoordinationId,
    stores: &[StoreName],
    bodies: Vec<Value>,
) -> Result<Vec<Operation>, Invalid> {
    let mut operations = Vec::with_capacity(bodies.len());
    for (index, body) in bodies.into_iter().enumerate() {
        let operation = Operation::parse_with_stores(stores, id, index, body)
            .map_err(|reason| in_operation(index, reason))?;
        if operation.body.has_omitted() {
            let problem = "contains {\"$omitted\": ...}, a placeholder for a large value that the \
                           journal did not store; pass the original value";
            return Err(in_operation(index, problem));
        }
        if !stores.contains(&operation.store) {
            return Err(Invalid(format!(
                "operations[{index}] targets store '{}', which is not in participating_stores; \
                 add the store to that list or correct the operation's 'store'",
                operation.store
            )));
        }
        operations.push(operation);
    }
    // Generated ids cannot collide with each other, so a typical request needs no set.
    if operations.iter().any(|operation| operation.body.get("operation_id").is_some()) {
        let mut seen = HashSet::new();
        for (index, operation) in operations.iter().enumerate() {
            if !seen.insert(operation.id.as_str()) {
                return Err(Invalid(format!(
                    "operations[{index}] has a duplicate operation_id '{}'; operation ids must be \
                     unique",
                    operation.id
                )));
            }
        }
    }
    Ok(operations)
}

pub(crate) fn in_operation(index: usize, problem: impl Display) -> Invalid {
    Invalid(format!("operations[{index}] {problem}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_timeout_is_capped_and_an_invalid_one_is_rejected() {
        for seconds in [1e12, 1e30, f64::MAX] {
            assert_eq!(check_timeout(seconds).ok(), Some(TIMEOUT_MAX), "{seconds}");
        }
        for seconds in [0.0, -1.0, f64::NAN, f64::INFINITY] {
            assert!(check_timeout(seconds).is_err(), "{seconds}");
        }
    }
}
