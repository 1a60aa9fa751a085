//! Applies the rule of lock blocks (`protocol::lock_block`) to every coordination type.
//!
//! A begin record is delayed until the lock server has confirmed the locks of its blocks. The
//! guards then join the coordination's other grants, and are kept, left behind and released with
//! them.
//!
//! Invariants: delayed records reach the journal in their original order, and no later request
//! overtakes one on a key or a stream. A ticket is released only when its begin record can no
//! longer be written.

use std::collections::{HashMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, try_join_all};

use crate::base::failpoint;
use crate::base::reply::answer_of;
use crate::base::tasks::SpawnBoxed;
use crate::locks::{
    Acquired, Grant, LockError, LockId, LockManager, LockRequest, RequesterId, Terms,
};
use crate::model::ids::CoordinationId;
use crate::model::record::{Durability, Record};
use crate::model::request::CoordinationRequest;
use crate::protocol::Effect;
use crate::protocol::lock_block::{
    guards_in, is_guard, is_ticket, ordered_names, revocation, ticket_for,
};
use crate::protocol::stepping_aside::Dependency;

use super::locking::release_grants;
use super::pins::{Lent, acquire_pins, release_lent};
use crate::engine::Coordinator;
use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::error::{EngineError, EngineReply};
use crate::engine::progress::{Hold, Standing};
use crate::engine::table::{Entry, SlotKey};

const RETRY_WAIT: Duration = Duration::from_millis(200);

/// The locks that announce a begin record which may be on its way.
pub(crate) struct Ticket {
    pub(crate) id: CoordinationId,
    pub(crate) grants: Vec<Grant>,
}

impl Ticket {
    fn release(&self, core: &Core) {
        if let Some(manager) = &core.ports.locks {
            release_grants(manager.as_ref(), &RequesterId::from(&self.id), &self.grants);
        }
    }
}

/// The requests whose begin records are delayed, oldest first.
#[derive(Default)]
pub(crate) struct DelayedBegins {
    queue: VecDeque<(SlotKey, Arc<CoordinationRequest>)>,
    /// The latest of them for each key or stream.
    latest: HashMap<String, SlotKey>,
}

impl DelayedBegins {
    /// Whether a record must wait for its own blocks to be confirmed, or for an earlier record.
    pub(crate) fn delays(&self, entry: &Entry, record: &Record) -> bool {
        let Record::Begin { request, .. } = record else { return false };
        !entry.locks.was_delayed
            && !request.is_withdrawn()
            && (entry.needs_confirmation()
                || ordered_names(request).any(|name| self.latest.contains_key(&*name)))
    }

    fn push(&mut self, key: SlotKey, request: &Arc<CoordinationRequest>) {
        self.latest.extend(ordered_names(request).map(|name| (name.into_owned(), key)));
        self.queue.push_back((key, Arc::clone(request)));
    }

    fn pop(&mut self) {
        let Some((key, request)) = self.queue.pop_front() else { return };
        for name in ordered_names(&request) {
            if self.latest.get(&*name) == Some(&key) {
                self.latest.remove(&*name);
            }
        }
    }
}

/// What a request has acquired, and why it must not begin.
struct Confirmation {
    ticket: Ticket,
    guards: Vec<Grant>,
    pins: Lent,
    problem: Option<String>,
}

impl Entry {
    /// Whether it has blocks that are not confirmed yet.
    fn needs_confirmation(&self) -> bool {
        (!self.origin.locks.is_empty() || self.origin.problem.is_some())
            && self.locks.ticket.is_none()
    }

    /// Releases what only the begin record has needed, now that the journal has responded.
    pub(crate) fn release_ticket(&mut self, core: &Core, is_recorded: bool) {
        let Some(ticket) = self.locks.ticket.take() else { return };
        ticket.release(core);
        if is_recorded
            && !self.origin.keeps_guards(self.machine.request())
            && let Some(manager) = &core.ports.locks
        {
            // A delivery has no other locks.
            let guards = std::mem::take(&mut self.locks.grants);
            release_grants(manager.as_ref(), &RequesterId::from(self.id()), &guards);
        }
    }

    /// Gives up a begin record that the journal may still write. The guards stay until it cannot.
    pub(crate) fn abandon_ticket(&mut self, core: &Core) {
        let Some(ticket) = self.locks.ticket.take() else { return };
        let guards = self.locks.grants.extract_if(.., |it| is_guard(it.resource.as_str()));
        let guards: Vec<Grant> = guards.collect();
        let id = self.id().clone();
        let Some(engine) = core.this.upgrade() else { return };
        core.ports.runtime.spawn_boxed(async move {
            while engine.revoke(vec![ticket.id.clone()]).await.is_err() {
                let is_aside = engine.reachability.get().lacks(Dependency::Journal)
                    && engine.ports.locks.as_ref().is_some_and(|it| it.orphans_on_request());
                if is_aside || Core::running(&engine.this).is_none() {
                    engine.leave_behind(&ticket.id, &ticket.grants);
                    return engine.leave_behind(&id, &guards);
                }
                tokio::time::sleep(RETRY_WAIT).await;
            }
            ticket.release(&engine);
            engine.post_work(move |state, _| state.followers.keep_locks(&id, guards));
        });
    }
}

impl EngineState {
    /// Delays a begin record, and starts to confirm its blocks.
    pub(crate) fn delay_begin(
        &mut self,
        core: &Core,
        key: SlotKey,
        record: Record,
        durability: Durability,
    ) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let at = self.begin_times.next(core.clock.now());
        entry.progress.set_standing(Standing::Beginning);
        entry.locks.was_delayed = true;
        entry.progress.hold(Hold::UnconfirmedBlock, at);
        entry.progress.effects_mut().push_front(Effect::Record { record, durability });
        if let Some(problem) = entry.origin.problem.take() {
            return self.block_lost(core, key, &problem);
        }
        let Some(manager) = core.ports.locks.clone() else {
            return self.block_lost(core, key, "this service has no lock manager");
        };
        self.delayed_begins.push(key, entry.machine.request());
        if !entry.needs_confirmation() {
            return;
        }
        let id = entry.id().clone();
        let ticket = ticket_for(&id, core.ports.journal.instance(), at);
        let limit = entry.machine.request().timeout.min(core.ports.options.lock_answer_timeout());
        let guards = entry.origin.guards();
        let requests = [&ticket, &id].map(|requester| {
            let request = |guard| LockRequest {
                timeout: Some(limit),
                is_protected: false,
                ..core.lock_request(requester, guard)
            };
            guards.iter().map(request).collect()
        });
        let requests = (requests, core.pin_requests(entry.machine.request()));
        let locks = entry.origin.locks.clone();
        let Some(engine) = core.this.upgrade() else { return };
        core.ports.runtime.spawn_boxed(async move {
            let mut confirming = pin!(confirm(manager.as_ref(), ticket, requests, &locks));
            let timely = tokio::time::timeout(limit, &mut confirming).await;
            let confirmation = if let Ok(confirmation) = timely {
                confirmation
            } else {
                let problem = unconfirmed(&"the lock server did not respond in time");
                engine.post_work(move |state, core| state.block_lost(core, key, &problem));
                confirming.await
            };
            engine.post_work(move |state, core| state.confirmed(core, key, &id, confirmation));
        });
    }

    fn confirmed(&mut self, core: &Core, key: SlotKey, id: &CoordinationId, found: Confirmation) {
        let Confirmation { ticket, guards, pins, problem } = found;
        if let Some(entry) = self.table.get_mut(key).filter(|_| problem.is_none()) {
            entry.locks.grants.extend(guards);
            entry.locks.has_guards = true;
            core.pins.add(id, pins);
            entry.locks.ticket = Some(Box::new(ticket));
            return self.send_confirmed(core);
        }
        ticket.release(core);
        core.give_back(id, guards);
        if let Some(manager) = &core.ports.locks {
            release_lent(manager.as_ref(), &pins);
        }
        self.block_lost(core, key, &problem.unwrap_or_default());
    }

    fn send_confirmed(&mut self, core: &Core) {
        while let Some(&(key, _)) = self.delayed_begins.queue.front() {
            if let Some(entry) = self.table.get_mut(key) {
                if entry.needs_confirmation() {
                    return;
                }
                entry.progress.release(Hold::UnconfirmedBlock);
            }
            self.delayed_begins.pop();
            self.pump(core, key);
        }
    }

    /// Rejects a request that cannot rely on the lock of its block.
    pub(crate) fn block_lost(&mut self, core: &Core, key: SlotKey, problem: &str) {
        let message = format!("not started: {problem}; run the block again from its beginning");
        self.begin_refused(core, key, "request.lock_lost", message);
        self.send_confirmed(core);
    }

    /// Locks the guards of an adopted coordination, in case the manager has not kept them.
    pub(crate) fn resume_guards(&mut self, core: &Core, key: SlotKey) {
        let (Some(entry), Some(manager)) = (self.table.get_mut(key), &core.ports.locks) else {
            return;
        };
        let guards = guards_in(entry.machine.request());
        entry.locks.has_guards = !guards.is_empty();
        if guards.is_empty() || manager.keeps_orphaned() {
            return;
        }
        let id = entry.id().clone();
        let requests = guards.iter().map(|guard| core.lock_request(&id, guard)).collect();
        let reply = core.reply(move |core, granted: Result<Vec<Grant>, LockError>| match granted {
            Ok(grants) => core.post_work(move |state, core| match state.table.get_mut(key) {
                Some(entry) => entry.locks.grants.extend(grants),
                None => core.give_back(&id, grants),
            }),
            Err(error) => tracing::warn!(coordination = %id, %error, "could not guard its block"),
        });
        manager.acquire_many(requests, reply);
    }

    /// Releases the guards of a finished coordination whose machine has no locks to release.
    pub(crate) fn release_guards(&mut self, core: &Core, key: SlotKey) {
        if let Some(entry) = self.table.get(key).filter(|entry| entry.locks.has_guards) {
            core.unpin(entry.id());
            self.release(core, key);
            self.release_left_behind(core, key);
        }
    }
}

async fn confirm(
    manager: &dyn LockManager,
    ticket: CoordinationId,
    ([of_ticket, of_request], pins): ([Vec<LockRequest>; 2], Vec<LockRequest>),
    locks: &[LockId],
) -> Confirmation {
    let acquire = |requests| {
        let terms = Terms { under: locks.to_vec(), ..Terms::default() };
        answer_of(move |reply| {
            manager.acquire_on_terms(requests, terms, reply);
        })
    };
    // The confirmation follows, and so shows that nobody else had the lock in between.
    let (pins, unpinned) = acquire_pins(manager, pins).await;
    let (grants, guards) = join(acquire(of_ticket), acquire(of_request)).await;
    let problem = match (&grants, &guards) {
        (Ok(one), Ok(other)) if one.is_confirmed && other.is_confirmed => None,
        (Ok(_), Ok(_)) => {
            try_join_all(locks.iter().map(|lock| check_held(manager, lock))).await.err()
        }
        (Err(error), _) | (_, Err(error)) => Some(unconfirmed(error)),
    };
    let problem = problem.or(unpinned.map(|error| unconfirmed(&error)));
    failpoint::hit("after_confirm", "locks");
    let locks_of = |acquired: Result<Acquired, _>| acquired.map_or_default(|it| it.grants);
    let ticket = Ticket { id: ticket, grants: locks_of(grants) };
    Confirmation { ticket, guards: locks_of(guards), pins, problem }
}

async fn check_held(manager: &dyn LockManager, lock: &LockId) -> Result<(), String> {
    let resource = LockId::parse(lock.as_str()).map(|(resource, ..)| resource);
    let claims = answer_of(|reply| manager.status(resource, reply)).await;
    let claims = claims.map_err(|error| unconfirmed(&error))?;
    if claims.iter().any(|claim| claim.lock_id.as_ref() == Some(lock)) {
        return Ok(());
    }
    Err(format!("the lock {lock} of its block was lost"))
}

fn unconfirmed(cause: &dyn std::fmt::Display) -> String {
    format!("the lock of its block may have been lost ({cause})")
}

impl Core {
    /// Makes the journal reject the begin records with these tickets.
    pub(crate) async fn revoke(&self, tickets: Vec<CoordinationId>) -> Result<(), EngineError> {
        let tickets = tickets.into_iter().filter(is_ticket);
        try_join_all(tickets.map(|ticket| self.record_empty(revocation(ticket), true)))
            .await
            .map(drop)
    }

    fn leave_behind(&self, id: &CoordinationId, grants: &[Grant]) {
        let Some(manager) = &self.ports.locks else { return };
        for grant in grants {
            manager.leave_behind(&grant.lock_id, &RequesterId::from(id));
        }
    }
}

impl Coordinator {
    /// Lists the changes that are first in the queues of a delivery's keys.
    pub fn first_in_queues(&self, id: CoordinationId, reply: EngineReply<Vec<String>>) {
        self.core.post_work(move |state, _| {
            let entry = state.table.recorded(&id).and_then(|key| state.table.get(key));
            let keys = entry.and_then(|it| it.queued_keys.as_deref()).unwrap_or_default();
            let first = keys.iter().filter_map(|key| state.key_order.queues.tickets(key).next());
            reply.send(Ok(first.map(|(_, id)| id.as_str().to_owned()).collect()));
        });
    }

    /// Revokes the tickets of earlier holders of a lock. Each of their requests is then in the
    /// journal, or never will be.
    pub fn revoke(&self, tickets: Vec<CoordinationId>, reply: EngineReply<()>) {
        let core = Arc::clone(&self.core);
        self.core.ports.runtime.spawn_boxed(async move { reply.send(core.revoke(tickets).await) });
    }
}
