//! Determines which modes the lock table grants together, by actually requesting them.
//!
//! Invariant: this file does not use the compatibility rule directly, so a bug in the table shows
//! up in the printed matrix.

use unanimity_core::model::ids::IdError;
use unanimity_core::model::lock::{LockMode, RequesterId, ResourceId};
use unanimity_core::model::time::Timestamp;
use unanimity_core::protocol::lock_table::{AcquireRequest, LockTable};

/// The modes that one requester holds and, for each mode in [`LockMode::ALL`], whether another
/// requester can acquire it concurrently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MatrixRow {
    /// The modes that are held together.
    pub(crate) held: Vec<LockMode>,
    /// Whether each mode is granted.
    pub(crate) granted: Vec<bool>,
}

/// The matrix as the table implements it, including a row for SIX (S and IX held by one requester).
pub(crate) fn effective_matrix() -> Result<Vec<MatrixRow>, IdError> {
    use LockMode::{Exclusive, IntentExclusive, IntentShared, Shared};
    let rows: [&[LockMode]; 5] =
        [&[IntentShared], &[IntentExclusive], &[Shared], &[Shared, IntentExclusive], &[Exclusive]];
    rows.into_iter().map(row).collect()
}

fn row(held: &[LockMode]) -> Result<MatrixRow, IdError> {
    let resource = ResourceId::new("resource")?;
    let (holder, other) = (RequesterId::new("holder")?, RequesterId::new("other")?);
    let request = |requester, mode| AcquireRequest {
        resource: &resource,
        mode,
        requester,
        timeout: None,
        lease: None,
        working_since: Timestamp(0),
        is_protected: false,
        submission: None,
        owner: None,
    };
    let is_granted = |mode: &LockMode| {
        let mut table = LockTable::new(0, 1);
        let mut take = |one: AcquireRequest<'_>| {
            table.try_acquire(Timestamp(0), &one, &mut Vec::new()).is_some()
        };
        held.iter().all(|own| take(request(&holder, *own))) && take(request(&other, *mode))
    };
    let granted = LockMode::ALL.iter().map(is_granted).collect();
    Ok(MatrixRow { held: held.to_vec(), granted })
}
