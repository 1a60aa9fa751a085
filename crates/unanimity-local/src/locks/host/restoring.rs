//! Chooses the locks that a new lock server restores for the journal's open coordinations.
//!
//! A coordination releases its locks before its end record is written, so one that has finished may
//! still look open after its process was killed. A begin record is written only while the locks are
//! held. Therefore, of two open coordinations that conflict, the older has released its locks.
//! A lock that it borrowed from its caller proves nothing, because several can borrow the same one.
//!
//! Invariant: such a coordination gets none of its locks. With all of them, it would displace the
//! one that still needs them. With some, it could deadlock when recovery requests the others.

use std::collections::{HashMap, HashSet};

use crate::locks::{LockInfo, LockRequest, OpenLock};
use crate::model::lock::{LockMode, ResourceId};

/// The locks in `open` that their coordinations still hold, but that `table` lacks. `open` is
/// grouped by coordination, newest first.
pub(super) fn missing_locks<'a>(open: &'a [OpenLock], table: &[LockInfo]) -> Vec<&'a LockRequest> {
    let granted = || table.iter().filter(|info| info.lock_id.is_some());
    let known: HashSet<_> = granted().map(|it| (&it.requester, &it.resource, it.mode)).collect();
    let requesters: HashSet<_> = open.iter().map(|it| &it.request.requester).collect();
    let mut later: HashMap<&ResourceId, HashSet<LockMode>> = HashMap::new();
    for info in granted().filter(|info| !requesters.contains(&info.requester)) {
        later.entry(&info.resource).or_default().insert(info.mode);
    }
    let mut missing = Vec::new();
    for locks in open.chunk_by(|one, next| one.request.requester == next.request.requester) {
        let has_released =
            locks.iter().filter(|it| !it.is_borrowed).map(|it| &it.request).any(|lock| {
                let mut modes = later.get(&lock.resource).into_iter().flatten();
                modes.any(|mode| !mode.is_compatible_with(lock.mode))
            });
        for OpenLock { request: lock, .. } in locks {
            later.entry(&lock.resource).or_default().insert(lock.mode);
            if !has_released && !known.contains(&(&lock.requester, &lock.resource, lock.mode)) {
                missing.push(lock);
            }
        }
    }
    missing
}
