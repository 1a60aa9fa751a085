//! Lock managers decide which requester may use a resource, in which mode and in which order.
//!
//! [`LockManager`] is the interface. The queueing rules are in `protocol/lock_table`, and the
//! engine decides which locks a coordination acquires. A manager with a remote table keeps its
//! process's requests and locks in `protocol/lock_client`, through [`client`]. An implementation
//! has these duties:
//!
//! 1. All holders of a resource either have compatible modes or are the same requester, by name
//!    and owner (`protocol/lock_table/owners.rs`). Releases and lists go by name alone. Requests
//!    are granted in FIFO order. Adjacent compatible requests are granted together, and an upgrade
//!    goes to the front of the queue.
//! 2. Every wait ends with a grant, a timeout, a deadlock, [`LockManager::cancel`], or the manager
//!    closing. Its reply is sent exactly once. A request that is not granted leaves nothing behind:
//!    no row, node or queue entry.
//! 3. A resource's fencing token increases with every grant. If the manager's state outlives the
//!    process ([`LockManager::is_shared`]), this holds across restarts too.
//! 4. A release is acknowledged once it is visible to others. Calling [`LockManager::release`] for
//!    a lock that the requester does not hold returns false and changes nothing.
//! 5. When a lease or session expires by the holder's own clock, the holder is notified through
//!    [`LockListener::lost`] before any other requester can be granted the lock. If the server is
//!    unresponsive before then, the holder is notified that the lock is suspended, and later that
//!    it is resumed or lost.
//! 6. **Never block**: every method returns immediately and responds through its [`Reply`], from
//!    any thread, possibly before the method returns.
//! 7. **A coordination's locks outlive its process.** When a session ends, the locks that it
//!    acquired for a coordination ([`LockRequest::journal`]) are *orphaned*: the same requester
//!    still holds them, and they are not granted to anyone else. This requester can be granted
//!    the same lock again, in any session. Releasing that grant leaves the orphaned one in place,
//!    unless [`LockManager::has_superseded`] says otherwise. An orphaned lock is freed by
//!    [`LockManager::release_all`] or [`LockManager::release_orphaned`]. Until then, the manager
//!    repeatedly notifies the journal's engines through [`LockListener::left`]. A manager whose
//!    table is lost with its process asks for the table's locks through
//!    [`LockListener::table_lost`], and grants nothing new until [`LockManager::restore`] is
//!    called.
//! 8. Free locks that are requested together cost the server one request, and so does their
//!    release. A request is split, in lock order, only where it would exceed a server's limit.
//!
//! A manager may lend *kept* locks to requests with [`Terms::may_borrow`] (`protocol/kept_locks`).
//! Processes then take turns instead of keeping their order (duty 1), the tokens of compatible
//! loans may repeat (duty 3), and the release of a loan is acknowledged at once (duty 4).
//!
//! Processes of older releases lose their locks with the session. In PostgreSQL they respect
//! orphaned locks, because the rules are database functions; in a cluster the rule applies once
//! every member supports it.

pub mod acquire_many;
pub mod client;
#[doc(hidden)]
pub mod downgrade;
#[doc(hidden)]
pub mod heartbeat;
#[doc(hidden)]
pub mod kept;
#[doc(hidden)]
pub mod pace;
#[doc(hidden)]
pub mod shutdown;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::base::reply::{LOST, Lost, Reply};
use crate::model::ids::ClusterId;
pub use crate::model::lock::{
    Deadlock, Grant, LockError, LockId, LockInfo, LockMode, LockRequest, Owner, RequesterId,
    ResourceId, WaitId,
};

pub use self::shutdown::ShutdownSignal;

/// Receives a lock manager's response.
pub type LockReply<T> = Reply<Result<T, LockError>>;

/// Maps each waiting requester to the requesters that it is waiting for.
pub type WaitForGraph = BTreeMap<RequesterId, Vec<RequesterId>>;

/// The orphaned locks of each requester, named as [`LockManager::release_orphaned`] expects them.
pub type OrphanedLocks = BTreeMap<RequesterId, Vec<LockId>>;

/// Receives events from a lock manager. Its methods must not block.
pub trait LockListener: Send + Sync {
    /// A held lock was lost.
    fn lost(&self, lock_id: &LockId, requester: &RequesterId, reason: &str);

    /// The server is not responding. The lock remains held until `until`, and is then lost unless
    /// the server has responded.
    fn suspended(&self, _lock_id: &LockId, _requester: &RequesterId, _until: Instant) {}

    /// The server is responding again, and the suspended lock is still held.
    fn resumed(&self, _lock_id: &LockId, _requester: &RequesterId) {}

    /// A deadlock was detected, and the victim's request was rejected.
    fn deadlock(&self, deadlock: &Deadlock);

    /// The journal whose coordinations the listener can adopt, or `None` if the listener is not an
    /// engine.
    fn journal(&self) -> Option<ClusterId> {
        None
    }

    /// These coordinations of [`LockListener::journal`] hold orphaned locks. Called repeatedly
    /// until the locks are taken over or released.
    fn left(&self, _left: &OrphanedLocks) {}

    /// A protected request waits behind a lock that a process keeps for the request's journal. That
    /// process may have lent it to the same coordination.
    fn behind_kept(&self, _requester: &RequesterId) {}

    /// Lists the locks that the open coordinations of [`LockListener::journal`] may have borrowed,
    /// newest first.
    fn borrowed_locks(&self, _reply: LockReply<Vec<LockRequest>>) {}

    /// The process that owned the lock table has exited, and the table's contents are unknown.
    /// Returns whether the listener will call [`LockManager::restore`].
    fn table_lost(&self) -> bool {
        false
    }
}

impl<T> Lost for Result<T, LockError> {
    fn lost() -> Self {
        Err(LockError::Unavailable { server: "lock manager".to_owned(), message: LOST.to_owned() })
    }
}

/// A lock of a coordination that is open in the journal.
#[derive(Clone, Debug)]
pub struct OpenLock {
    /// The request that restores the lock.
    pub request: LockRequest,
    /// Whether the coordination ran under its caller's lock, which others may have used too.
    pub is_borrowed: bool,
}

/// What the engine adds to a request for several locks. A manager may ignore it.
#[derive(Clone, Debug, Default)]
pub struct Terms {
    /// Locks of this process that the server should confirm in the same request.
    pub under: Vec<LockId>,
    /// How long the wait may exceed its timeout, if it has been blocked by a process that has gone
    /// silent, and whose session must expire first.
    pub extension: Duration,
    /// Whether the request must not wait for an application's own manager, which knows neither
    /// orphaned locks nor those that a caller has lent.
    pub skips_custom: bool,
    /// Whether the request may borrow kept locks. The server may not know their borrower, so this
    /// is only for work that an adopter can finish without acquiring its locks.
    pub may_borrow: bool,
}

/// The response to a request with [`Terms`].
#[derive(Debug)]
pub struct Acquired {
    /// The locks, in the order of their requests.
    pub grants: Vec<Grant>,
    /// Whether the server still had the locks of [`Terms::under`] when it granted these. If not,
    /// they may still be held.
    pub is_confirmed: bool,
}

impl AsRef<[Grant]> for Acquired {
    fn as_ref(&self) -> &[Grant] {
        &self.grants
    }
}

/// A lock manager. The module documentation lists the duties of an implementation.
pub trait LockManager: Send + Sync {
    /// Whether the locks are visible to other processes.
    fn is_shared(&self) -> bool;

    /// Whether stores check its fencing tokens, to distinguish stale holders from current ones.
    fn has_fences(&self) -> bool {
        self.is_shared()
    }

    /// Identifies the counter from which a shared manager draws the tokens of all resources. It is
    /// known by the time that a coordination's lock is granted, and has at most 100 characters.
    fn token_space(&self) -> Option<Arc<str>> {
        None
    }

    /// Adds a listener for lost locks and deadlocks.
    fn listen(&self, listener: Arc<dyn LockListener>);

    /// Requests a lock. The returned id can be used to cancel the request until the reply is sent.
    fn acquire(&self, request: LockRequest, reply: LockReply<Grant>) -> WaitId;

    /// Requests several locks for one requester, all or nothing. They are acquired in order of
    /// resource name and mode, regardless of their order in `requests`, so that two such requests
    /// cannot deadlock.
    fn acquire_many(&self, requests: Vec<LockRequest>, reply: LockReply<Vec<Grant>>) -> WaitId;

    /// Like [`Self::acquire_many`], on these terms.
    fn acquire_on_terms(
        &self,
        requests: Vec<LockRequest>,
        _terms: Terms,
        reply: LockReply<Acquired>,
    ) -> WaitId {
        let unconfirmed = |granted: Result<Vec<Grant>, LockError>| {
            granted.map(|grants| Acquired { grants, is_confirmed: false })
        };
        self.acquire_many(requests, reply.from_answer(unconfirmed))
    }

    /// Whether this process still holds a lock that it was granted, by its own state and clock.
    /// Unlike [`LockListener::lost`], the result is never late.
    fn is_held(&self, _lock_id: &LockId) -> bool {
        true
    }

    /// Cancels a wait. The reply is [`LockError::Cancelled`], and no lock is held. If a grant was
    /// already in flight, the reply is that grant instead, and the caller must release it.
    fn cancel(&self, wait: WaitId);

    /// Releases a lock. Replies false if this requester does not hold it.
    fn release(&self, lock_id: &LockId, requester: &RequesterId, reply: LockReply<bool>);

    /// Releases several locks of one requester together. Each has a reply like that of
    /// [`Self::release`].
    fn release_many(&self, requester: &RequesterId, locks: Vec<(LockId, LockReply<bool>)>) {
        for (lock_id, reply) in locks {
            self.release(&lock_id, requester, reply);
        }
    }

    /// Releases all of a requester's locks and cancels its waits. Replies with the number of locks
    /// that it held.
    fn release_all(&self, requester: &RequesterId, reply: LockReply<usize>);

    /// Like [`Self::release_all`], for a coordination. A manager whose `release_all` reaches other
    /// processes spares the locks of other owners.
    fn release_all_of(&self, requester: &RequesterId, _owner: Owner, reply: LockReply<usize>) {
        self.release_all(requester, reply);
    }

    /// Releases a requester's orphaned locks, because its coordination has finished or never
    /// started. Locks of live sessions are not affected. If `only` is given, neither are the
    /// requester's other orphaned locks, which a later submission may have left.
    fn release_orphaned(&self, _requester: &RequesterId, _owner: Owner, _only: Option<&[LockId]>) {}

    /// Orphans a coordination's lock, because its engine has shut down while this manager stays
    /// open. Needless if [`LockManager::release_all`] also reaches the locks of other sessions.
    fn leave_behind(&self, _lock_id: &LockId, _requester: &RequesterId) {}

    /// Whether [`LockManager::leave_behind`] orphans a lock, so that it need not be released.
    fn orphans_on_request(&self) -> bool {
        false
    }

    /// Looks for orphaned locks in the background, even if no request is waiting for them.
    fn find_orphaned(&self) {}

    /// Whether the locks of coordinations currently outlive their sessions. If not, the engine
    /// releases them when it is closed.
    fn keeps_orphaned(&self) -> bool {
        false
    }

    /// Whether this grant has replaced an orphaned lock, as in a cluster, or may do so, as when the
    /// server of a host changes. Releasing it leaves an open coordination without its lock.
    fn has_superseded(&self, _lock_id: &LockId) -> bool {
        false
    }

    /// Reacquires the locks of open coordinations, without a session, after
    /// [`LockListener::table_lost`]. They are grouped by coordination, newest first. If another
    /// requester holds one of the locks, it keeps that lock.
    fn restore(&self, _held: Vec<OpenLock>) {}

    /// Renews a lock's lease so that it expires `lease` from now. Replies false if the lock is not
    /// held.
    fn renew(&self, lock_id: &LockId, lease: Duration, reply: LockReply<bool>);

    /// Downgrades a lock to a weaker mode. The requester holds at least the weaker lock throughout.
    /// Replies `None` if this requester does not hold the lock. The new lock has a new fencing
    /// token and keeps the lease. A mode that is not weaker fails with [`LockError::Invalid`].
    fn downgrade(
        &self,
        lock_id: &LockId,
        _requester: &RequesterId,
        mode: LockMode,
        reply: LockReply<Option<Grant>>,
    ) {
        let message = format!(
            "this lock manager cannot downgrade {lock_id} to {mode}; acquire a lock in that \
             mode, then release the original lock"
        );
        reply.send(Err(LockError::Invalid { message }));
    }

    /// Lists a resource's holders, followed by its waiters in order. `None` lists all resources.
    fn status(&self, resource: Option<ResourceId>, reply: LockReply<Vec<LockInfo>>);

    /// Replies with the current wait-for graph.
    fn wait_for_graph(&self, reply: LockReply<WaitForGraph>);

    /// Checks that the server is reachable, and replies with the reason if it is not.
    fn reach(&self, _within: Duration, reply: LockReply<()>) {
        self.wait_for_graph(Reply::new(move |graph: Result<WaitForGraph, LockError>| {
            reply.send(graph.map(|_| ()));
        }));
    }

    /// Whether the server's latest error was a missing privilege. Only the PostgreSQL manager
    /// reports that.
    fn was_denied(&self) -> bool {
        false
    }

    /// The locks held by this process and their holders, without querying a server. Only the
    /// ZooKeeper manager reports them.
    fn held_here(&self) -> Vec<(Grant, RequesterId)> {
        Vec::new()
    }

    /// The most recent deadlocks that this manager detected, newest first.
    fn deadlocks(&self) -> Vec<Deadlock>;

    /// Fails all waits, releases all locks of this process, and closes connections. Blocks for a
    /// bounded time. Dropping the manager does the same without blocking.
    fn close(&self);
}
