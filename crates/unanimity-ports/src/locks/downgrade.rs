//! Downgrades a lock to a weaker mode, for managers that cannot do so atomically.
//!
//! The weaker lock is acquired first, and the stronger one is released afterwards. A requester is
//! never blocked by its own locks, so the weaker lock is granted immediately, ahead of the queue.
//!
//! Invariants: the requester holds at least the weaker lock throughout, so no conflicting lock is
//! granted between the two steps. After a crash between them, both locks expire with the session. A
//! failed downgrade releases the weaker lock before it replies.

use std::sync::Arc;

use super::acquire_many::SingleLocks;
use super::client::Wire;
use super::{Grant, LockError, LockId, LockMode, LockReply, RequesterId};
use crate::base::reply::Reply;
use crate::protocol::claim::covers;

/// Rejects a mode that is not weaker than the lock's current mode.
pub fn check(lock_id: &LockId, mode: LockMode) -> Result<(), LockError> {
    let Some((_, held, _)) = LockId::parse(lock_id.as_str()) else { return Ok(()) };
    if held != mode && covers(held, mode) {
        return Ok(());
    }
    let message = format!(
        "cannot downgrade lock {lock_id} from {held} to {mode}, which is not weaker; acquire a \
         separate lock in that mode instead (it is granted ahead of any waiters)"
    );
    Err(LockError::Invalid { message })
}

/// Acquires the lock in the weaker mode, then releases `lock_id`.
pub fn acquire_then_release<W: Wire>(
    (wire, manager): (&W, Arc<dyn SingleLocks>),
    (lock_id, requester): (&LockId, &RequesterId),
    mode: LockMode,
    reply: LockReply<Option<Grant>>,
) {
    if let Err(error) = check(lock_id, mode) {
        return reply.send(Err(error));
    }
    let request = wire.state().client.in_mode(wire.now(), (lock_id, requester), mode);
    let Some(request) = request else { return reply.send(Ok(None)) };
    let (taker, lock_id, requester) = (manager.clone(), lock_id.clone(), requester.clone());
    taker.acquire_one(
        request,
        Reply::new(move |answer| match answer {
            Ok(grant) => release(manager, (lock_id, requester), grant, reply),
            // The request would have been granted if the requester still held `lock_id`.
            Err(LockError::Timeout { .. }) => reply.send(Ok(None)),
            Err(error) => reply.send(Err(error)),
        }),
    );
}

fn release(
    manager: Arc<dyn SingleLocks>,
    (lock_id, requester): (LockId, RequesterId),
    grant: Grant,
    reply: LockReply<Option<Grant>>,
) {
    let (releaser, holder) = (manager.clone(), requester.clone());
    releaser.release_one(
        &lock_id,
        &holder,
        Reply::new(move |released| {
            let answer = match released {
                Ok(true) => return reply.send(Ok(Some(grant))),
                Ok(false) => Ok(None),
                Err(error) => Err(error),
            };
            // The caller will not receive the new lock, so release it.
            let released = Reply::new(move |_: Result<bool, LockError>| reply.send(answer));
            manager.release_one(&grant.lock_id, &requester, released);
        }),
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::lock::LockMode::{Exclusive, IntentExclusive, IntentShared, Shared};
    use crate::model::lock::ResourceId;

    #[test]
    fn only_a_weaker_mode_is_a_downgrade() {
        let all = LockMode::ALL;
        let weaker = |held: LockMode| {
            let id = LockId::new(&ResourceId::new("r").unwrap(), held, 1);
            all.into_iter().filter(move |mode| check(&id, *mode).is_ok()).collect::<Vec<_>>()
        };
        assert_eq!(
            weaker(Exclusive),
            all.into_iter().filter(|m| *m != Exclusive).collect::<Vec<_>>()
        );
        assert_eq!(weaker(Shared), [IntentShared]);
        assert_eq!(weaker(IntentExclusive), [IntentShared]);
        assert_eq!(weaker(IntentShared), []);
    }
}
