//! What each coordination type does with the fields of an operation that the manual reserves.
//!
//! Invariant: a field takes effect, or changes no result, or the request is rejected. The checks
//! here apply only to new requests, because earlier releases have accepted some that fail them.

pub mod references;
pub mod stores;
pub mod versions;

use crate::model::ids::StoreName;
use crate::model::named_enum;
use crate::model::operation::{Invalid, Operation};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::value::Value;

use self::stores::FieldsByStore;
use super::choreography::Route;
use super::saga;

named_enum! {
    /// A reserved field of an operation.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Field {
        /// The store that the operation is for.
        Store = "store",
        /// The kind of operation or event.
        Type = "type",
        /// The id of the operation.
        OperationId = "operation_id",
        /// What the operation changes.
        Key = "key",
        /// What it locks in place of its key.
        Resource = "resource",
        /// Whether it only reads.
        Access = "access",
        /// Its retry limit.
        MaxRetries = "max_retries",
        /// The timeout of each attempt.
        TimeoutSeconds = "timeout_seconds",
        /// How it is undone.
        Compensation = "compensation",
        /// The steps that it waits for.
        DependsOn = "depends_on",
        /// Whether it is the point of no return.
        Pivot = "pivot",
        /// The event that triggers it.
        On = "on",
        /// The event that it emits.
        Emits = "emits",
        /// The stream of an event.
        Stream = "stream",
        /// The version that the stream must have.
        ExpectedVersion = "expected_version",
        /// The content of an event.
        Data = "data",
        /// The metadata of an event.
        Metadata = "metadata",
        /// Whether it runs after the commit instead of voting.
        AfterCommit = "after_commit",
    }
}

/// What becomes of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Treatment {
    /// It takes effect, or the request is rejected if it cannot.
    Honoured,
    /// It is not reserved in this type, and belongs to the store.
    Passed,
    /// It has no effect, and is accepted unless its absence would change the result.
    Harmless,
    /// The request is rejected.
    Rejected,
}

/// What a coordination type does with a field.
pub fn treatment(field: Field, kind: CoordinationType) -> Treatment {
    use CoordinationType::{
        EventSourcing, EventualConsistency, SagaChoreography, SagaOrchestration, TwoPhaseCommit,
    };
    use Field as F;
    use Treatment::{Harmless, Honoured, Passed, Rejected};
    match (field, kind) {
        (F::Store | F::Type | F::OperationId, _)
        | (F::Stream | F::ExpectedVersion | F::Data | F::Metadata, EventSourcing)
        | (F::On | F::Emits, SagaChoreography)
        | (F::Key | F::Resource | F::Access | F::AfterCommit, TwoPhaseCommit)
        | (F::Key | F::Resource | F::MaxRetries | F::TimeoutSeconds, EventualConsistency)
        | (
            F::Key
            | F::Resource
            | F::Access
            | F::MaxRetries
            | F::TimeoutSeconds
            | F::Compensation
            | F::DependsOn,
            SagaOrchestration | SagaChoreography,
        )
        | (F::Pivot, SagaOrchestration) => Honoured,
        (_, EventSourcing)
        | (F::AfterCommit, SagaOrchestration | SagaChoreography)
        | (F::Compensation | F::DependsOn | F::Pivot, EventualConsistency) => Rejected,
        (F::Stream | F::ExpectedVersion | F::Data | F::Metadata | F::On | F::Emits, _) => Passed,
        (F::Access | F::AfterCommit, EventualConsistency)
        | (F::Pivot, SagaChoreography)
        | (
            F::MaxRetries | F::TimeoutSeconds | F::Compensation | F::DependsOn | F::Pivot,
            TwoPhaseCommit,
        ) => Harmless,
    }
}

/// Rejects a new request with a field that cannot take effect, if ignoring it could change the
/// result. `is_store` says whether the service has a store. Returns whether a step refers to a
/// result.
pub fn check_new(
    request: &CoordinationRequest,
    stores: &FieldsByStore,
    is_store: impl Fn(&StoreName) -> bool,
) -> Result<bool, Invalid> {
    if request.is_workflow_run() {
        return Ok(false);
    }
    for (index, operation) in request.operations.iter().enumerate() {
        if request.kind == CoordinationType::EventSourcing {
            check_event(operation)?;
            continue;
        }
        check_timeout(request, operation)?;
        check_after_commit(request, operation)?;
        if request.kind == CoordinationType::TwoPhaseCommit {
            check_order(operation, &request.operations[index + 1..])?;
        } else if request.kind.is_saga() {
            check_compensation(request, operation, &is_store)?;
        }
        check_for_store(request.kind, operation, stores)?;
    }
    if request.kind == CoordinationType::SagaChoreography {
        Route::check(request, |_| true)?.check_steps(&request.operations)?;
    }
    references::check(request, stores)
}

/// Rejects a field that an operation's store would ignore. Only a process that has the store knows.
pub fn check_for_store(
    kind: CoordinationType,
    operation: &Operation,
    stores: &FieldsByStore,
) -> Result<(), Invalid> {
    stores.get(&operation.store).map_or(Ok(()), |fields| fields.check(kind, operation))
}

/// Describes a field that cannot take effect.
fn rejection(operation: &Operation, field: &str, problem: impl std::fmt::Display) -> Invalid {
    let Operation { id, kind, .. } = operation;
    let kind = if kind.is_empty() { String::new() } else { format!(" ({kind})") };
    Invalid(format!("operation '{id}'{kind} has the field '{field}', {problem}"))
}

fn entries_of(body: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let entries = if let Value::Map(entries) = body { entries.as_slice() } else { &[] };
    entries.iter().map(|(name, value)| (name.as_str(), value))
}

/// Whether a field asks for nothing, or is the package's own.
fn is_inert(name: &str, value: &Value) -> bool {
    match (name, value.plain()) {
        (_, Value::Null) | ("listed_as", _) | ("pivot" | "after_commit", Value::Bool(false)) => {
            true
        }
        ("depends_on", Value::List(steps)) => steps.is_empty(),
        ("access", Value::Text(access)) => access == "write",
        _ => name.starts_with("unanimity."),
    }
}

/// Suggests the valid field whose spelling is nearest to `given`, unless none is similar.
fn nearest<'a>(given: &str, valid: impl Iterator<Item = &'a str>) -> String {
    let given: String = given.chars().take(64).flat_map(char::to_lowercase).collect();
    let letters: Vec<char> = given.chars().collect();
    let similar = valid.filter_map(|name| {
        let percent = 100 * edit_distance(&letters, name) / letters.len().max(name.len()).max(1);
        let (short, long) =
            if name.len() < given.len() { (name, &*given) } else { (&*given, name) };
        (percent <= 50 || (short.len() > 2 && long.contains(short))).then_some((percent, name))
    });
    similar.min().map_or_default(|(_, name)| format!(" (did you mean '{name}'?)"))
}

fn edit_distance(one: &[char], other: &str) -> usize {
    let mut row: Vec<usize> = (0..=one.len()).collect();
    for letter in other.chars() {
        let mut diagonal = row[0];
        row[0] += 1;
        for (at, own) in one.iter().enumerate() {
            let best = (diagonal + usize::from(*own != letter)).min(row[at].min(row[at + 1]) + 1);
            diagonal = std::mem::replace(&mut row[at + 1], best);
        }
    }
    row[one.len()]
}

fn check_event(operation: &Operation) -> Result<(), Invalid> {
    let is_stored =
        |it: &Field| treatment(*it, CoordinationType::EventSourcing) == Treatment::Honoured;
    let stray = entries_of(&operation.body).find(|(name, value)| {
        !Field::parse(name).is_some_and(|it| is_stored(&it)) && !is_inert(name, value)
    });
    let Some((name, _)) = stray else { return Ok(()) };
    let nearest = nearest(name, Field::ALL.into_iter().filter(is_stored).map(Field::as_str));
    let problem = format!(
        "which an event does not store{nearest}; an event has only a 'stream', a 'type', 'data', \
         'metadata' and an 'expected_version', so move other content into 'data'"
    );
    Err(rejection(operation, name, problem))
}

fn check_timeout(request: &CoordinationRequest, operation: &Operation) -> Result<(), Invalid> {
    let name = Field::TimeoutSeconds.as_str();
    let problem = match operation.body.get(name) {
        Some(Value::Int(0) | Value::Float(0.0)) => "which is 0; pass a positive number, or None",
        Some(_)
            if request.kind == CoordinationType::TwoPhaseCommit
                && saga::timeout(operation).is_some_and(|own| own < request.timeout) =>
        {
            "but a two-phase commit has one timeout; set the timeout_seconds of the request instead"
        }
        _ => return Ok(()),
    };
    Err(rejection(operation, name, problem))
}

fn check_after_commit(request: &CoordinationRequest, operation: &Operation) -> Result<(), Invalid> {
    let name = Field::AfterCommit.as_str();
    let problem = match operation.body.get(name) {
        None | Some(Value::Null | Value::Bool(false)) => return Ok(()),
        Some(Value::Bool(true)) if !request.kind.is_saga() => return Ok(()),
        Some(Value::Bool(true)) => "which a saga does not support; make it a step after the pivot",
        Some(_) => "which must be True or False",
    };
    Err(rejection(operation, name, problem))
}

/// A store applies the operations of a transaction in their order, whatever `depends_on` says.
fn check_order(operation: &Operation, later: &[Operation]) -> Result<(), Invalid> {
    let name = Field::DependsOn.as_str();
    let Some(ids) = operation.body.get(name).and_then(Value::as_list) else { return Ok(()) };
    let is_overtaken = |other: &&Operation| {
        let keys = operation.body.get("key").zip(other.body.get("key"));
        other.store == operation.store
            && ids.iter().any(|id| id.as_text() == Some(&other.id))
            && keys.is_none_or(|(own, theirs)| own == theirs)
    };
    let Some(Operation { id, .. }) = later.iter().find(is_overtaken) else { return Ok(()) };
    let problem = format!(
        "but a two-phase commit applies the operations of a store in their order; move '{id}' \
         before it"
    );
    Err(rejection(operation, name, problem))
}

fn check_compensation(
    request: &CoordinationRequest,
    operation: &Operation,
    is_store: impl Fn(&StoreName) -> bool,
) -> Result<(), Invalid> {
    let named = operation.body.get("compensation").and_then(|it| it.get("store"));
    let other = named.and_then(Value::as_text).and_then(|it| StoreName::new(it).ok());
    // A name that is not a store's is the compensation's own data.
    let is_other =
        |it: &StoreName| *it != operation.store && (request.stores.contains(it) || is_store(it));
    let Some(other) = other.filter(is_other) else { return Ok(()) };
    Err(Invalid(format!(
        "operation '{}' has a compensation for the store '{other}', but a compensation runs on \
         the store of its step, '{}'; add a separate step for '{other}'",
        operation.id, operation.store
    )))
}
