//! Rows of `distributed_locks`, which show the locks of open coordinations to people.
//!
//! The lock manager does not read them. The table writer writes them, so a coordination that
//! ends sooner has no rows. Invariants: the rows of a coordination are deleted when its
//! end is projected; a row has the token of the begin, also when recovery has taken the lock again.

use rusqlite::{Connection, params};

use super::error::Result;
use crate::journal::StoredCoordination;
use crate::model::lock::LockId;
use crate::protocol::lock_plan::locks_of;

/// The column requires an expiry, and these locks last until their coordination has ended.
const NEVER: &str = "9999-12-31T23:59:59.999999+00:00";

/// Writes the locks of a begin record. `tokens` has the order of the request's locks.
pub(super) fn write(
    connection: &Connection,
    stored: &StoredCoordination,
    tokens: &[u64],
) -> Result<()> {
    let mut statement = connection.prepare_cached(
        "INSERT OR REPLACE INTO distributed_locks (lock_id, resource_id, lock_type, holder_id, \
             coordination_id, acquired_at, expires_at, renewed_at, metadata) \
         VALUES (?1, ?2, ?3, ?4, ?4, ?5, ?6, ?5, ?7)",
    )?;
    let acquired_at = stored.created_at.to_rfc3339();
    for (lock, token) in locks_of(&stored.request).iter().zip(tokens) {
        statement.execute(params![
            LockId::new(&lock.resource, lock.mode, *token).as_str(),
            lock.resource.as_str(),
            lock.mode.as_str(),
            stored.request.id.as_str(),
            acquired_at,
            NEVER,
            format!("{{\"fencing_token\":{token}}}"),
        ])?;
    }
    Ok(())
}

/// Deletes the rows of a coordination that has ended.
pub(super) fn remove(connection: &Connection, stored: &StoredCoordination) -> Result<()> {
    connection
        .prepare_cached("DELETE FROM distributed_locks WHERE coordination_id = ?1")?
        .execute([stored.request.id.as_str()])?;
    Ok(())
}
