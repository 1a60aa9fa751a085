//! What the adapters that lend kept locks (`protocol::kept_locks`) have in common.

use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::client::{Driver, Wire};
use super::{Grant, LockListener, LockRequest, RequesterId, Terms};
use crate::base::reply::answer_of;
use crate::model::ids::ClusterId;
use crate::model::time::Timestamp;
use crate::protocol::kept_locks::{KeptLocks, Loan, Lock, Periods};
use crate::protocol::lock_client::LockClient;

/// Begins the name of a kept lock's holder, and is followed by its session.
pub const HOLDER_PREFIX: &str = "unanimity.kept.";
/// How often the time limits are applied while there are kept locks.
const TICK: Duration = Duration::from_millis(5);
/// A request for more locks fills a write by itself.
const LOCKS_MAX: usize = 64;
/// The ids of loans count from above this number, which no token reaches.
const SERIALS_FROM: u64 = 1 << 62;
/// How long the journal may take to list the borrowers.
const LISTING_MAX: Duration = Duration::from_secs(30);

/// The machine for a new session. `random` keeps its ids apart from those of other sessions.
pub fn machine(periods: Periods, random: u64) -> KeptLocks {
    KeptLocks::new(periods, SERIALS_FROM + (random >> 3))
}

/// The kept lock that could serve a request.
pub fn lock_of(request: &LockRequest) -> Option<Lock> {
    let owner = request.owner.filter(|_| request.journal.is_some() && request.lease.is_none())?;
    Some(Lock { resource: request.resource.clone(), mode: request.mode, owner })
}

/// The locks that a call may borrow, or `None` if it must go to the server. `own_waits` is the
/// number of waits that the client has for this call.
pub fn locks_to_borrow<R, G, D>(
    client: &LockClient<R, G, D>,
    (requests, terms): (&[LockRequest], &Terms),
    own_waits: usize,
) -> Option<Vec<Lock>> {
    let requester = &requests.first()?.requester;
    // The server must see a requester that waits while it has other locks.
    let may_borrow = terms.may_borrow
        && terms.under.is_empty()
        && requests.len() <= LOCKS_MAX
        && requests.is_sorted_by(|one, next| one.resource < next.resource)
        && client.locks_of(requester).is_empty()
        && client.waits_of(requester).len() == own_waits
        && !client.has_stale(requester);
    may_borrow.then(|| requests.iter().map(lock_of).collect())?
}

/// The grant for a loan.
pub fn grant_of(loan: Loan, request: &LockRequest, acquired_at: Timestamp) -> Grant {
    let (resource, mode) = (request.resource.clone(), request.mode);
    let (lock_id, fencing_token) = (loan.lock_id, loan.token);
    Grant { lock_id, resource, mode, acquired_at, fencing_token, zk_path: None }
}

/// Calls `tick` regularly. Once that returns false, it pauses until `has_locks` is notified.
pub async fn run_ticks(has_locks: &Notify, mut tick: impl FnMut() -> bool) {
    loop {
        sleep(TICK).await;
        if !tick() {
            has_locks.notified().await;
        }
    }
}

/// The locks that the open coordinations of an engine's journal may have borrowed, newest first.
///
/// A borrower calls a store only if its session was still valid after its begin record. So the list
/// is complete for the sessions that had ended before this call.
pub async fn borrowed_locks(engine: &dyn LockListener) -> Option<Vec<LockRequest>> {
    timeout(LISTING_MAX, answer_of(|reply| engine.borrowed_locks(reply))).await.ok()?.ok()
}

impl<W: Wire> Driver<W> {
    /// Tells the engines of a journal that a coordination is waiting behind a kept lock.
    pub fn report_behind_kept(&self, requester: &RequesterId, journal: Option<&ClusterId>) {
        for listener in self.listeners() {
            if listener.journal().as_ref() == journal {
                listener.behind_kept(requester);
            }
        }
    }
}
