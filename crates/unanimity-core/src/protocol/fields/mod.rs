//! What each coordination type does with the fields of an operation that the manual reserves.
//!
//! Invariant: a reserved field takes effect, or causes an error or a warning. The checks
//! here apply only to new requests, because earlier releases have accepted some that fail them.

pub mod versions;

use crate::model::ids::StoreName;
use crate::model::named_enum;
use crate::model::operation::Invalid;
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::value::Value;

use super::choreography::Route;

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
    }
}

/// What becomes of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Treatment {
    /// It takes effect, or the request is rejected if it cannot.
    Honoured,
    /// It is not reserved in this type, and belongs to the store.
    Passed,
    /// It has no effect. The caller is warned with this advice.
    Ignored(&'static str),
    /// The request is rejected.
    Rejected,
}

/// What a coordination type does with a field.
pub fn treatment(field: Field, kind: CoordinationType) -> Treatment {
    use CoordinationType::{
        EventSourcing, EventualConsistency, SagaChoreography, SagaOrchestration, TwoPhaseCommit,
    };
    use Field as F;
    use Treatment::{Honoured, Ignored, Passed, Rejected};
    match (field, kind) {
        (F::Store | F::Type | F::OperationId, _)
        | (F::Stream | F::ExpectedVersion | F::Data | F::Metadata, EventSourcing)
        | (F::On | F::Emits, SagaChoreography)
        | (F::Key | F::Resource | F::Access, TwoPhaseCommit)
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
        (_, EventSourcing) => Ignored(NOT_STORED),
        (F::Stream | F::ExpectedVersion | F::Data | F::Metadata | F::On | F::Emits, _) => Passed,
        (F::Access, EventualConsistency) => {
            Ignored("eventual consistency takes no locks, and orders every operation on a key")
        }
        (F::Compensation | F::DependsOn | F::Pivot, EventualConsistency) => Rejected,
        (F::Pivot, SagaChoreography) => Ignored(
            "if the outcome of this step stays unknown, the earlier steps are compensated; use \
             CoordinationType.SAGA_ORCHESTRATION to have it parked instead",
        ),
        (F::MaxRetries, TwoPhaseCommit) => {
            Ignored("a transaction is retried as a whole, with service.retry()")
        }
        (F::TimeoutSeconds, TwoPhaseCommit) => {
            Ignored("a transaction has one timeout, the timeout_seconds of its request")
        }
        (F::Compensation | F::DependsOn | F::Pivot, TwoPhaseCommit) => Ignored(
            "a transaction applies all operations or none; for steps, use \
             CoordinationType.SAGA_ORCHESTRATION",
        ),
    }
}

/// The advice for any field of an event that is not honoured, reserved or not.
pub const NOT_STORED: &str = "an event stores only its stream, type, data and metadata, and is \
    checked only against expected_version; move other content into data";

/// Rejects a new request with a field that cannot take effect, if ignoring it could change the
/// result. `is_store` says whether the service has a store.
pub fn check_new(
    request: &CoordinationRequest,
    is_store: impl Fn(&StoreName) -> bool,
) -> Result<(), Invalid> {
    // The saga of a hop was checked when it was submitted, possibly by an earlier release.
    if !request.kind.is_saga() || request.root.is_some() || request.is_workflow_run() {
        return Ok(());
    }
    for operation in &request.operations {
        let named = operation.body.get("compensation").and_then(|it| it.get("store"));
        let other = named.and_then(Value::as_text).and_then(|it| StoreName::new(it).ok());
        // A name that is not a store's is the compensation's own data.
        let is_other = |it: &StoreName| {
            *it != operation.store && (request.stores.contains(it) || is_store(it))
        };
        if let Some(other) = other.filter(is_other) {
            return Err(Invalid(format!(
                "operation '{}' has a compensation for the store '{other}', but a compensation \
                 runs on the store of its step, '{}'; add a separate step for '{other}'",
                operation.id, operation.store
            )));
        }
    }
    if request.kind == CoordinationType::SagaChoreography {
        Route::check(request, |_| true)?.check_steps(&request.operations)?;
    }
    Ok(())
}
