//! Handles lock requests, which are granted immediately, rejected immediately, or queued.
//!
//! Invariant: an immediate grant is returned to the caller, and is not listed in the effects.

use std::time::Duration;

use super::owners::Match;
use super::queue::{Holder, OwnLock, Rank, Waiter};
use super::registry::Slot;
use super::submissions::Submissions;
use super::{AcquireRequest, Answer, Effect, LockTable, Rule, State, Timer};
use crate::model::lock::{Grant, LockError, LockId, LockMode, Owner, WaitId, ZERO_LEASE};
use crate::model::time::Timestamp;

/// The result of checking a request against the queue.
enum Verdict {
    /// Grant the request immediately, using this rule.
    Grant(Rule),
    /// Queue the request behind this many waiters, using this rule.
    Wait(Rule, usize),
}

impl LockTable {
    /// Requests a lock. After [`Answer::Waits`], the result arrives as an effect with the id
    /// `wait`. That effect may already be in `effects` if the request completes a deadlock. The id
    /// must not be in use.
    pub fn acquire(
        &mut self,
        now: Timestamp,
        wait: WaitId,
        request: &AcquireRequest<'_>,
        effects: &mut Vec<Effect>,
    ) -> Answer {
        self.expire_due(now, effects);
        if let Err(error) = check(request) {
            return self.impossible(error);
        }
        let at = self.queues.find_or_add(request.resource);
        let (rule, ahead) = match self.classify(at, request) {
            Verdict::Grant(rule) => {
                self.record(rule, State::Requested);
                let grant = self.hold(now, at, request);
                self.break_upgrade_cycle(now, rule, request, effects);
                return Answer::Granted(grant);
            }
            Verdict::Wait(rule, ahead) => (rule, ahead),
        };
        if request.timeout == Some(Duration::ZERO) {
            self.record(Rule::RefusedAtOnce, State::Requested);
            let requester = self.requester_of(request);
            let error = self.timed_out(at, requester, (request.mode, ahead), Duration::ZERO);
            return Answer::Refused(error);
        }
        if self.waits.len() >= self.waits_max {
            return self.impossible(LockError::Invalid {
                message: format!(
                    "too many lock requests are already waiting ({}); hold locks for a shorter \
                     time, or raise the limit",
                    self.waits.len()
                ),
            });
        }
        self.record(rule, State::Requested);
        let (is_no_upgrade, order) = (rule != Rule::QueuedUpgrade, self.next_order);
        self.next_order += 1;
        let (ahead, rank) = match self.last_equal_wait(at, request, is_no_upgrade) {
            Some((position, rank)) => (position + 1, Rank { repeat: Some(order), ..rank }),
            None => (ahead, Rank { is_no_upgrade, order, repeat: None }),
        };
        let requester = self.enqueue(now, (at, ahead, rank), wait, request);
        self.break_cycles(now, requester, effects);
        Answer::Waits
    }

    /// The position and rank of the last wait that a request repeats. At the end of the queue, the
    /// request would seem to deadlock with every waiter between the two.
    fn last_equal_wait(
        &self,
        at: Slot,
        request: &AcquireRequest<'_>,
        is_no_upgrade: bool,
    ) -> Option<(usize, Rank)> {
        let requester = self.requester_of(request);
        let waiting = &self.requesters[requester.filter(|_| self.groups_repeats)?].waiting;
        let here = waiting.iter().filter(|(queue, _)| *queue == at);
        let equal = here.filter_map(|(_, wait)| {
            let (_, position) = self.position_of(*wait)?;
            let Waiter { mode, rank, .. } = self.queues[at].waiters[position];
            (mode == request.mode && rank.is_no_upgrade == is_no_upgrade)
                .then_some((position, rank))
        });
        equal.max()
    }

    /// Acquires a lock if it is free. This is fast but gives no reason on failure. To get one, use
    /// a request with a zero timeout.
    pub fn try_acquire(
        &mut self,
        now: Timestamp,
        request: &AcquireRequest<'_>,
        effects: &mut Vec<Effect>,
    ) -> Option<Grant> {
        self.expire_due(now, effects);
        if check(request).is_err() {
            self.record(Rule::Impossible, State::Requested);
            return None;
        }
        let at = self.queues.find_or_add(request.resource);
        let Verdict::Grant(rule) = self.classify(at, request) else {
            self.record(Rule::RefusedAtOnce, State::Requested);
            return None;
        };
        self.record(rule, State::Requested);
        let grant = self.hold(now, at, request);
        self.break_upgrade_cycle(now, rule, request, effects);
        Some(grant)
    }

    /// Acquires several locks in request order if all are free. Otherwise returns `Ok(None)` and
    /// changes nothing.
    pub fn try_acquire_all(
        &mut self,
        now: Timestamp,
        requests: &[AcquireRequest<'_>],
        effects: &mut Vec<Effect>,
    ) -> Result<Option<Vec<Grant>>, LockError> {
        self.expire_due(now, effects);
        if let Some(error) = requests.iter().find_map(|request| check(request).err()) {
            self.record(Rule::Impossible, State::Requested);
            return Err(error);
        }
        let mut grants = Vec::with_capacity(requests.len());
        let mut over = None;
        for request in requests {
            let at = self.queues.find_or_add(request.resource);
            let Verdict::Grant(rule) = self.classify(at, request) else {
                self.record(Rule::RefusedAll, State::Requested);
                self.revert(&grants);
                return Ok(None);
            };
            over = if rule == Rule::GrantedUpgrade { Some((rule, request)) } else { over };
            grants.push(self.hold(now, at, request));
        }
        self.record(Rule::GrantedAll, State::Requested);
        if let Some((rule, request)) = over {
            self.break_upgrade_cycle(now, rule, request, effects);
        }
        Ok(Some(grants))
    }

    /// Waiters that an upgrade overtook may now be waiting for the upgrader. If the upgrader is
    /// waiting for another resource, the upgrade can complete a deadlock, just as a new wait can.
    fn break_upgrade_cycle(
        &mut self,
        now: Timestamp,
        rule: Rule,
        request: &AcquireRequest<'_>,
        effects: &mut Vec<Effect>,
    ) {
        if rule != Rule::GrantedUpgrade {
            return;
        }
        if let Some(requester) = self.requester_of(request)
            && !self.requesters[requester].waiting.is_empty()
        {
            self.break_cycles(now, requester, effects);
        }
    }

    /// The requester that a request belongs to, if that has a lock or a wait. Of several that its
    /// owner could join, one that holds a lock is preferred, because the request may be for it. A
    /// coordination may join several, if its program has locked its keys from several tasks.
    fn requester_of(&self, request: &AcquireRequest<'_>) -> Option<Slot> {
        let is_of_caller = matches!(request.owner, Some(Owner::Caller(_)));
        let has_resource = |slot| {
            let at = self.queues.find(request.resource.as_str());
            at.is_some_and(|at| self.queues[at].own_lock(slot, request.mode) != OwnLock::None)
        };
        let ranked = self.requesters.find_all(request.requester.as_str()).filter_map(|slot| {
            let requester = &self.requesters[slot];
            Some((requester.owners.matches(request.owner)?, requester.held.is_empty(), slot))
        });
        let preferred = |one, other| {
            let key = |it: (Match, bool, Slot)| (is_of_caller || !has_resource(it.2), it);
            key(one).min(key(other)).1
        };
        ranked.reduce(preferred).map(|(_, _, slot)| slot)
    }

    fn add_requester(&mut self, request: &AcquireRequest<'_>) -> Slot {
        let slot =
            self.requester_of(request).unwrap_or_else(|| self.requesters.add(request.requester));
        self.requesters[slot].owners.add(request.owner);
        slot
    }

    fn impossible(&mut self, error: LockError) -> Answer {
        self.record(Rule::Impossible, State::Requested);
        Answer::Refused(error)
    }

    fn classify(&self, at: Slot, request: &AcquireRequest<'_>) -> Verdict {
        let queue = &self.queues[at];
        if queue.is_free_for(request.mode) {
            return Verdict::Grant(Rule::Granted);
        }
        // A new requester has no locks or waits on this resource.
        let Some(requester) = self.requester_of(request) else {
            return Verdict::Wait(Rule::Queued, queue.waiters.len());
        };
        let (granted, queued, ahead) = match queue.own_lock(requester, request.mode) {
            OwnLock::Sufficient => return Verdict::Grant(Rule::GrantedReentrant),
            OwnLock::Weaker => (Rule::GrantedUpgrade, Rule::QueuedUpgrade, queue.upgrades()),
            OwnLock::None => (Rule::Granted, Rule::Queued, queue.waiters.len()),
        };
        let is_blocked = queue.blockers(Some(requester), request.mode, ahead).next().is_some();
        if is_blocked { Verdict::Wait(queued, ahead) } else { Verdict::Grant(granted) }
    }

    /// Grants a request.
    fn hold(&mut self, now: Timestamp, at: Slot, request: &AcquireRequest<'_>) -> Grant {
        let requester = self.add_requester(request);
        self.requesters[requester].add_claim(request.working_since, request.is_protected);
        self.add_holder(now, (at, requester), request.mode, request.lease, self.submission(request))
    }

    fn submission(&self, request: &AcquireRequest<'_>) -> Option<Timestamp> {
        request.submission.filter(|_| self.knows_submissions)
    }

    /// Whether the wait of a request is no edge of the wait-for graph.
    fn is_left_out(&self, requester: Slot, request: &AcquireRequest<'_>) -> bool {
        let (record, by) = (&self.requesters[requester], self.submission(request));
        let held = record.held.iter().filter_map(|(at, token)| {
            let queue = &self.queues[*at];
            Some((&queue.name, queue.holders[queue.holder_at(*token)?].submission))
        });
        let waiting = record.waiting.iter().filter_map(|(_, wait)| {
            let (at, position) = self.position_of(*wait)?;
            Some((&self.queues[at].name, self.queues[at].waiters[position].submission))
        });
        let claims = held.chain(waiting);
        if by.is_none() || claims.clone().all(|(_, other)| other == by) {
            return false;
        }
        let mut submissions = Submissions::default();
        for (resource, by) in claims.chain([(request.resource, by)]) {
            submissions.add(&record.name, resource, by);
        }
        submissions.is_left_out(&record.name, by, request.is_protected)
    }

    /// Adds a holder with the next token.
    pub(super) fn add_holder(
        &mut self,
        now: Timestamp,
        (at, requester): (Slot, Slot),
        mode: LockMode,
        lease: Option<Duration>,
        submission: Option<Timestamp>,
    ) -> Grant {
        let token = self.next_token;
        self.next_token += 1;
        let until = lease.map(|lease| now + lease);
        if let Some(until) = until {
            self.timers.insert((until, Timer::Lease(at, token)));
        }
        self.queues[at].add_holder(Holder {
            token,
            requester,
            mode,
            since: now,
            until,
            submission,
        });
        self.requesters[requester].held.push((at, token));
        self.verify_grant(at);
        let queue = &self.queues[at];
        Grant {
            lock_id: LockId::new(&queue.name, mode, token),
            resource: queue.name.clone(),
            mode,
            acquired_at: now,
            fencing_token: token,
            zk_path: None,
        }
    }

    /// Reverts grants that have not been returned yet. Every waiter was already blocked before
    /// these grants, so none can be granted now.
    fn revert(&mut self, grants: &[Grant]) {
        for grant in grants {
            if let Some(at) = self.queues.find(grant.resource.as_str()) {
                self.remove_holder(at, grant.fencing_token);
            }
        }
    }

    /// Queues a request and returns its requester's slot.
    fn enqueue(
        &mut self,
        now: Timestamp,
        (at, ahead, rank): (Slot, usize, Rank),
        wait: WaitId,
        request: &AcquireRequest<'_>,
    ) -> Slot {
        let requester = self.add_requester(request);
        let (submission, is_left_out) =
            (self.submission(request), self.is_left_out(requester, request));
        let record = &mut self.requesters[requester];
        record.add_claim(request.working_since, request.is_protected);
        record.waiting.push((at, wait));
        let until = request.timeout.map(|timeout| now + timeout);
        if let Some(until) = until {
            self.timers.insert((until, Timer::Wait(at, wait)));
        }
        let AcquireRequest { mode, lease, .. } = *request;
        let waiter = Waiter {
            rank,
            wait,
            requester,
            mode,
            since: now,
            until,
            lease,
            submission,
            is_left_out,
        };
        self.queues[at].insert_waiter(ahead, waiter);
        let before = self.waits.insert(wait, (at, rank));
        debug_assert!(before.is_none(), "{wait:?} is in use");
        requester
    }

    /// The error for a request in this mode that timed out behind `ahead` waiters.
    pub(super) fn timed_out(
        &self,
        at: Slot,
        requester: Option<Slot>,
        (mode, ahead): (LockMode, usize),
        waited: Duration,
    ) -> LockError {
        LockError::Timeout {
            resource: self.queues[at].name.clone(),
            mode,
            waited_ms: u64::try_from(waited.as_millis()).unwrap_or(u64::MAX),
            blockers: self.blocker_names(at, requester, (mode, ahead)),
        }
    }
}

fn check(request: &AcquireRequest<'_>) -> Result<(), LockError> {
    if request.lease == Some(Duration::ZERO) {
        return Err(LockError::Invalid { message: ZERO_LEASE.to_owned() });
    }
    Ok(())
}
