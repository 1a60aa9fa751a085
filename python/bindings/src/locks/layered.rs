//! Puts a user's lock manager in front of a built-in one.
//!
//! The user's interface cannot keep the locks of a dead process, so every lock is also taken from
//! the built-in manager, which is the one that the engine sees. Invariants: the user's lock is
//! acquired first, and is released with the built-in one. An adopter never waits for it, because
//! its holder may be waiting for the adopter's orphaned lock.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use unanimity::base::reply::Reply;
use unanimity::base::sync::lock;
use unanimity::locks::{
    Acquired, Deadlock, Grant, LockError, LockId, LockInfo, LockListener, LockManager, LockReply,
    LockRequest, OpenLock, Owner, RequesterId, ResourceId, Terms, WaitForGraph, WaitId,
};
use unanimity::protocol::lock_block::is_guard;

use super::python::PythonLocks;

pub(super) struct LayeredLocks(Arc<Layers>);

struct Layers {
    custom: PythonLocks,
    built_in: Arc<dyn LockManager>,
    last_wait: AtomicU64,
    waits: Mutex<HashMap<WaitId, Wait>>,
    /// For each requester and built-in lock, the user's lock, once that is held too.
    held: Mutex<HashMap<RequesterId, HashMap<LockId, Option<LockId>>>>,
}

/// A pending request, with its id in each layer that it has reached.
#[derive(Clone, Copy, Default)]
struct Wait {
    custom: Option<WaitId>,
    built_in: Option<WaitId>,
    is_cancelled: bool,
}

impl LayeredLocks {
    pub(super) fn new(custom: PythonLocks, built_in: Arc<dyn LockManager>) -> Self {
        let (waits, held) = Default::default();
        Self(Arc::new(Layers { custom, built_in, last_wait: AtomicU64::new(0), waits, held }))
    }
}

impl Layers {
    /// Changes a pending request, and passes a cancellation on to its layers.
    fn update(&self, id: WaitId, change: impl FnOnce(&mut Wait)) {
        let wait = lock(&self.waits).get_mut(&id).map(|wait| {
            change(wait);
            *wait
        });
        if let Some(wait) = wait.filter(|it| it.is_cancelled) {
            wait.custom.into_iter().for_each(|it| self.custom.cancel(it));
            wait.built_in.into_iter().for_each(|it| self.built_in.cancel(it));
        }
    }

    /// Acquires the built-in locks. `custom` has the user's, unless they were skipped.
    fn acquire_built_in(
        self: &Arc<Self>,
        id: WaitId,
        (requests, terms): (Vec<LockRequest>, Terms),
        custom: Vec<Grant>,
        reply: LockReply<Acquired>,
    ) {
        let (this, asked) = (Arc::clone(self), requests.clone());
        let answered = Reply::new(move |result: Result<Acquired, LockError>| {
            lock(&this.waits).remove(&id);
            match (&result, asked.first().map(|it| it.requester.clone())) {
                (Ok(acquired), Some(requester)) if !is_guard(asked[0].resource.as_str()) => {
                    let ids: Vec<LockId> =
                        acquired.grants.iter().map(|it| it.lock_id.clone()).collect();
                    let unpaired = ids.iter().map(|it| (it.clone(), None));
                    lock(&this.held).entry(requester.clone()).or_default().extend(unpaired);
                    if custom.is_empty() {
                        this.acquire_if_free(asked, requester, ids);
                    } else {
                        this.pair(&requester, &ids, custom);
                    }
                }
                (_, Some(requester)) => {
                    this.release_custom(&requester, custom.into_iter().map(|it| it.lock_id));
                }
                (_, None) => {}
            }
            reply.send(result);
        });
        let wait = self.built_in.acquire_on_terms(requests, terms, answered);
        self.update(id, |it| it.built_in = Some(wait));
    }

    /// Takes the user's locks in the background. That also frees those that the user's manager has
    /// kept for the dead process, if it lets their requester acquire them again.
    fn acquire_if_free(
        self: &Arc<Self>,
        requests: Vec<LockRequest>,
        requester: RequesterId,
        ids: Vec<LockId>,
    ) {
        // A lock under the name of its caller has the caller's in front of it.
        if requests.iter().any(|it| it.journal.is_none()) {
            return;
        }
        let at_once = |request| LockRequest { timeout: Some(Duration::ZERO), ..request };
        let this = Arc::clone(self);
        let reply = Reply::new(move |granted: Result<Vec<Grant>, LockError>| {
            this.pair(&requester, &ids, granted.unwrap_or_default());
        });
        self.custom.acquire(requests.into_iter().map(at_once).collect(), reply);
    }

    /// Ties the user's locks to the built-in ones, which may already have been released.
    fn pair(&self, requester: &RequesterId, ids: &[LockId], custom: Vec<Grant>) {
        let (mut held, mut unused) = (lock(&self.held), Vec::new());
        for (id, grant) in ids.iter().zip(custom) {
            match held.get_mut(requester).and_then(|own| own.get_mut(id)) {
                Some(paired) => *paired = Some(grant.lock_id),
                None => unused.push(grant.lock_id),
            }
        }
        drop(held);
        self.release_custom(requester, unused);
    }

    fn release_custom(&self, requester: &RequesterId, ids: impl IntoIterator<Item = LockId>) {
        ids.into_iter().for_each(|id| self.custom.release(&id, requester));
    }

    /// Releases the user's locks in front of some built-in ones, in this order.
    fn unpair<'a>(&self, requester: &RequesterId, ids: impl IntoIterator<Item = &'a LockId>) {
        let mut held = lock(&self.held);
        let Some(own) = held.get_mut(requester) else { return };
        let custom: Vec<LockId> = ids.into_iter().filter_map(|id| own.remove(id)?).collect();
        if own.is_empty() {
            held.remove(requester);
        }
        drop(held);
        self.release_custom(requester, custom);
    }

    fn locks_of(&self, requester: &RequesterId) -> Vec<LockId> {
        lock(&self.held).get(requester).iter().flat_map(|own| own.keys().cloned()).collect()
    }
}

impl LockManager for LayeredLocks {
    fn is_shared(&self) -> bool {
        self.0.built_in.is_shared()
    }

    /// Services on other journals may share the user's manager and the stores, but not the counter.
    fn has_fences(&self) -> bool {
        false
    }

    fn token_space(&self) -> Option<Arc<str>> {
        self.0.built_in.token_space()
    }

    fn listen(&self, listener: Arc<dyn LockListener>) {
        self.0.custom.listen(Arc::clone(&listener));
        self.0.built_in.listen(listener);
    }

    fn acquire(&self, request: LockRequest, reply: LockReply<Grant>) -> WaitId {
        let only = |granted: Result<Acquired, LockError>| Ok(granted?.grants.swap_remove(0));
        self.acquire_on_terms(vec![request], Terms::default(), reply.from_answer(only))
    }

    /// The engine uses this only for locks that it has already held.
    fn acquire_many(&self, requests: Vec<LockRequest>, reply: LockReply<Vec<Grant>>) -> WaitId {
        let grants = |granted: Result<Acquired, LockError>| granted.map(|it| it.grants);
        let terms = Terms { skips_custom: true, ..Terms::default() };
        self.acquire_on_terms(requests, terms, reply.from_answer(grants))
    }

    fn acquire_on_terms(
        &self,
        mut requests: Vec<LockRequest>,
        terms: Terms,
        reply: LockReply<Acquired>,
    ) -> WaitId {
        let id = WaitId(self.0.last_wait.fetch_add(1, Ordering::Relaxed));
        lock(&self.0.waits).insert(id, Wait::default());
        if terms.skips_custom || requests.iter().all(|it| is_guard(it.resource.as_str())) {
            self.0.acquire_built_in(id, (requests, terms), Vec::new(), reply);
            return id;
        }
        let (layers, began, first) = (Arc::clone(&self.0), Instant::now(), requests.clone());
        let answered = Reply::new(move |granted: Result<Vec<Grant>, LockError>| match granted {
            Ok(custom) => {
                for request in &mut requests {
                    request.timeout = request.timeout.map(|it| it.saturating_sub(began.elapsed()));
                }
                layers.acquire_built_in(id, (requests, terms), custom, reply);
            }
            Err(error) => {
                lock(&layers.waits).remove(&id);
                reply.send(Err(error));
            }
        });
        let wait = self.0.custom.acquire(first, answered);
        self.0.update(id, |it| it.custom = Some(wait));
        id
    }

    fn is_held(&self, lock_id: &LockId) -> bool {
        self.0.built_in.is_held(lock_id)
    }

    fn cancel(&self, wait: WaitId) {
        self.0.update(wait, |it| it.is_cancelled = true);
    }

    fn release(&self, lock_id: &LockId, requester: &RequesterId, reply: LockReply<bool>) {
        self.release_many(requester, vec![(lock_id.clone(), reply)]);
    }

    fn release_many(&self, requester: &RequesterId, locks: Vec<(LockId, LockReply<bool>)>) {
        self.0.unpair(requester, locks.iter().map(|(id, _)| id));
        self.0.built_in.release_many(requester, locks);
    }

    fn release_all(&self, requester: &RequesterId, reply: LockReply<usize>) {
        self.0.unpair(requester, &self.0.locks_of(requester));
        self.0.built_in.release_all(requester, reply);
    }

    fn release_all_of(&self, requester: &RequesterId, owner: Owner, reply: LockReply<usize>) {
        self.0.unpair(requester, &self.0.locks_of(requester));
        self.0.built_in.release_all_of(requester, owner, reply);
    }

    fn release_orphaned(&self, requester: &RequesterId, owner: Owner, only: Option<&[LockId]>) {
        let mut lost = self.0.locks_of(requester);
        lost.retain(|id| !self.is_held(id));
        self.0.unpair(requester, &lost);
        self.0.built_in.release_orphaned(requester, owner, only);
    }

    fn leave_behind(&self, lock_id: &LockId, requester: &RequesterId) {
        self.0.unpair(requester, [lock_id]);
        self.0.built_in.leave_behind(lock_id, requester);
    }

    fn orphans_on_request(&self) -> bool {
        self.0.built_in.orphans_on_request()
    }

    fn find_orphaned(&self) {
        self.0.built_in.find_orphaned();
    }

    fn keeps_orphaned(&self) -> bool {
        self.0.built_in.keeps_orphaned()
    }

    fn has_superseded(&self, lock_id: &LockId) -> bool {
        self.0.built_in.has_superseded(lock_id)
    }

    fn restore(&self, held: Vec<OpenLock>) {
        self.0.built_in.restore(held);
    }

    fn renew(&self, lock_id: &LockId, lease: Duration, reply: LockReply<bool>) {
        self.0.built_in.renew(lock_id, lease, reply);
    }

    fn status(&self, resource: Option<ResourceId>, reply: LockReply<Vec<LockInfo>>) {
        self.0.built_in.status(resource, reply);
    }

    fn wait_for_graph(&self, reply: LockReply<WaitForGraph>) {
        self.0.built_in.wait_for_graph(reply);
    }

    fn reach(&self, within: Duration, reply: LockReply<()>) {
        self.0.built_in.reach(within, reply);
    }

    fn deadlocks(&self) -> Vec<Deadlock> {
        [self.0.custom.deadlocks(), self.0.built_in.deadlocks()].concat()
    }

    /// Each manager belongs to its Python object.
    fn close(&self) {
        self.0.custom.close();
    }
}
