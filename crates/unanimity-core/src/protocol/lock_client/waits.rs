//! The rules for requests: timeouts, cancellation and repetition.
//!
//! Invariant: a wait keeps its reply until the reply is sent. It stays after that only if the
//! server may still have the request.

use std::time::Duration;

use super::{Claim, Command, Effect, LockClient};
use crate::model::lock::{LockError, LockRequest, RequesterId, WaitId, ZERO_LEASE};
use crate::model::time::Timestamp;

/// How long the server has to confirm that a wait has been removed.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

/// Who ends a wait at its timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timeouts {
    /// The client cancels it, and replies when the server has confirmed that.
    Client {
        /// How long a request may take to reach the server's queue.
        queue_within: Duration,
    },
    /// The server rejects it, and names the blockers.
    Server {
        /// How much longer the client waits before it gives up.
        grace: Duration,
    },
    /// The adapter's call has the timeout.
    Adapter,
}

/// How far a request has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Not sent yet, or due to be sent again.
    Queued,
    /// Its response is in flight.
    Sent,
    /// Waiting in the server's queue.
    Waiting,
}

/// Why a request is ending without a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndReason {
    /// Its timeout has elapsed.
    Timeout,
    /// Its caller has cancelled it. A grant that is in flight is still reported.
    Cancelled,
    /// It is a deadlock victim. The response to the cancellation describes the deadlock.
    Deadlock,
    /// The reply has already been sent, or all of the requester's locks were released. A late grant
    /// is released.
    Abandoned,
}

/// A request that is still pending, or that the server may still have.
#[derive(Debug)]
pub struct Wait<R> {
    /// The request. For several locks, it has the first resource and the shortest limits.
    pub request: LockRequest,
    /// How far it has come.
    pub stage: Stage,
    /// Why it is ending without a grant, once that is decided.
    pub end_reason: Option<EndReason>,
    /// Whether an earlier attempt may have reached the server.
    pub is_resent: bool,
    pub(super) reply: Option<R>,
    /// The timeout that [`LockClient::prolong`] gives it.
    longer_timeout: Option<Duration>,
    /// Whether it has ever waited in the server's queue. If so, it survives a server outage.
    has_waited: bool,
    began: Timestamp,
    /// The deadline for replying to an ending request, even if the server does not respond.
    reply_deadline: Option<Timestamp>,
    timer: Option<Timestamp>,
}

impl<R> Wait<R> {
    /// A zero timeout is no deadline, because the server does not queue such a request.
    fn deadline(&self) -> Option<Timestamp> {
        self.request.timeout.filter(|it| !it.is_zero()).map(|timeout| self.began + timeout)
    }

    fn next_check(&self, timeouts: Timeouts) -> Option<Timestamp> {
        self.reply.as_ref()?;
        match timeouts {
            Timeouts::Client { .. } if self.end_reason.is_some() => self.reply_deadline,
            Timeouts::Client { queue_within } => {
                let queued_by = (!self.has_waited).then_some(self.began + queue_within);
                self.deadline().into_iter().chain(queued_by).min()
            }
            Timeouts::Server { .. } => self.request.timeout.map(|timeout| self.began + timeout),
            Timeouts::Adapter => None,
        }
    }

    fn timeout_error(&self, now: Timestamp, blockers: String) -> LockError {
        LockError::Timeout {
            resource: self.request.resource.clone(),
            mode: self.request.mode,
            waited_ms: u64::try_from(now.since(self.began).as_millis()).unwrap_or(u64::MAX),
            blockers,
        }
    }
}

impl<R, G, D> LockClient<R, G, D> {
    /// Adds a request, which the adapter then sends. Returns `None` if it was rejected.
    pub fn begin(&mut self, now: Timestamp, request: LockRequest, reply: R) -> Option<WaitId> {
        let invalid = request.lease.filter(Duration::is_zero);
        let invalid = invalid.map(|_| LockError::Invalid { message: ZERO_LEASE.to_owned() });
        if let Some(error) = invalid.or(self.is_closed.then_some(LockError::Closed)) {
            self.effects.push(Effect::Reply(reply, Err(error)));
            return None;
        }
        let id = self.next_wait;
        self.next_wait.0 += 1;
        self.claims.insert((request.requester.clone(), Claim::Wait(id)));
        let wait = Wait {
            request,
            stage: Stage::Queued,
            end_reason: None,
            is_resent: false,
            reply: Some(reply),
            longer_timeout: None,
            has_waited: false,
            began: now,
            reply_deadline: None,
            timer: None,
        };
        self.waits.insert(id, wait);
        self.schedule_wait(id);
        Some(id)
    }

    /// Records that the request has left the process.
    pub fn sent(&mut self, id: WaitId) {
        if let Some(wait) = self.waits.get_mut(&id) {
            wait.stage = Stage::Sent;
        }
    }

    /// Records that the request is waiting in the server's queue. Returns whether it may have
    /// completed a cycle, which requires that its requester has other waits or locks.
    pub fn waiting(&mut self, id: WaitId) -> bool {
        let Some(wait) = self.waits.get_mut(&id) else { return false };
        wait.stage = Stage::Waiting;
        wait.has_waited = true;
        let (requester, is_ending) = (wait.request.requester.clone(), wait.end_reason.is_some());
        if is_ending {
            self.effects.push(Effect::Send(wait.request.resource.clone(), Command::Cancel(id)));
        }
        self.schedule_wait(id);
        !is_ending && self.claims_of(&requester).nth(1).is_some()
    }

    /// Records that the response to a request was lost. Returns whether to send it again.
    pub fn requeue(&mut self, id: WaitId) -> bool {
        let Some(wait) = self.waits.get_mut(&id) else { return false };
        wait.stage = Stage::Queued;
        wait.is_resent = true;
        true
    }

    /// Resends a request that may already have reached the server.
    pub fn resend(&mut self, id: WaitId) {
        if self.requeue(id) {
            let resource = self.waits[&id].request.resource.clone();
            self.effects.push(Effect::Send(resource, Command::Acquire(id)));
        }
    }

    /// Lets [`Self::prolong`] raise the timeout of a request to this one.
    pub fn allow_timeout(&mut self, id: WaitId, timeout: Duration) {
        if let Some(wait) = self.waits.get_mut(&id) {
            wait.longer_timeout = Some(timeout);
        }
    }

    /// Resends a request that has timed out at the server, if it is allowed more time. Otherwise
    /// returns false.
    pub fn prolong(&mut self, now: Timestamp, id: WaitId) -> bool {
        let Some(wait) = self.waits.get_mut(&id) else { return false };
        let longer = wait.longer_timeout.take().filter(|it| now < wait.began + *it);
        if longer.is_none() || !matches!(wait.end_reason, None | Some(EndReason::Timeout)) {
            return false;
        }
        (wait.request.timeout, wait.end_reason, wait.reply_deadline) = (longer, None, None);
        self.resend(id);
        self.schedule_wait(id);
        true
    }

    /// Starts ending a wait. One whose response is in flight is cancelled after that response.
    pub fn end(&mut self, now: Timestamp, id: WaitId, reason: EndReason) {
        let Some(wait) = self.waits.get_mut(&id) else { return };
        if wait.end_reason.is_some() && reason != EndReason::Abandoned {
            return;
        }
        wait.end_reason = Some(reason);
        wait.reply_deadline = Some(now + CANCEL_TIMEOUT);
        match wait.stage {
            Stage::Queued if !wait.is_resent => self.withdrawn(now, id, None),
            Stage::Queued | Stage::Sent => {}
            Stage::Waiting => {
                self.effects.push(Effect::Send(wait.request.resource.clone(), Command::Cancel(id)));
            }
        }
        self.schedule_wait(id);
    }

    /// Fails a wait that the server does not have, because it was cancelled or has timed out.
    pub fn withdrawn(&mut self, now: Timestamp, id: WaitId, blockers: Option<String>) {
        let Some(wait) = self.waits.get(&id) else { return };
        let is_unreachable = self.last_error.is_some() || self.session.is_none();
        let error = match wait.end_reason {
            Some(EndReason::Cancelled | EndReason::Abandoned | EndReason::Deadlock) => {
                LockError::Cancelled
            }
            _ if wait.stage == Stage::Queued && is_unreachable => self.unavailable(),
            _ => wait.timeout_error(now, blockers.unwrap_or_else(|| "earlier requests".to_owned())),
        };
        self.fail(id, error);
    }

    /// Removes a wait, and replies with the error.
    pub fn fail(&mut self, id: WaitId, error: LockError) {
        let Some(wait) = self.take_wait(id) else { return };
        match wait.reply {
            Some(reply) => self.effects.push(Effect::Reply(reply, Err(error))),
            None => self.confirm_removal(&Claim::Wait(id)),
        }
    }

    /// Replies to a request without waiting for the server to confirm its removal.
    pub fn abandon(&mut self, id: WaitId) {
        let error = self.unavailable();
        let Some(wait) = self.waits.get_mut(&id) else { return };
        let was_cancelled = wait.end_reason == Some(EndReason::Cancelled);
        wait.end_reason = Some(EndReason::Abandoned);
        if let Some(reply) = wait.reply.take() {
            let error = if was_cancelled { LockError::Cancelled } else { error };
            self.effects.push(Effect::Reply(reply, Err(error)));
        }
        if wait.stage == Stage::Queued && !wait.is_resent {
            self.take_wait(id);
        } else {
            let requester = wait.request.requester.clone();
            self.mark_stale(requester, Claim::Wait(id));
        }
        self.schedule_wait(id);
    }

    /// The error for requests that the server did not respond to.
    pub fn unavailable(&self) -> LockError {
        let message = self.last_error.clone();
        let message = message.unwrap_or_else(|| "the server did not respond in time".to_owned());
        LockError::Unavailable { server: self.server.clone(), message }
    }

    /// A wait, if it still exists.
    pub fn wait(&self, id: WaitId) -> Option<&Wait<R>> {
        self.waits.get(&id)
    }

    /// All waits, in the order of their requests.
    pub fn waits(&self) -> impl Iterator<Item = (WaitId, &Wait<R>)> {
        self.waits.iter().map(|(id, wait)| (*id, wait))
    }

    /// The waits in a stage, in the order of their requests.
    pub fn waits_in(&self, stage: Stage) -> Vec<WaitId> {
        self.waits().filter(|(_, wait)| wait.stage == stage).map(|(id, _)| id).collect()
    }

    /// Whether any request is waiting in the server's queue.
    pub fn has_waiting(&self) -> bool {
        self.waits.values().any(|wait| wait.stage == Stage::Waiting)
    }

    /// The waits of a requester.
    pub fn waits_of(&self, requester: &RequesterId) -> Vec<WaitId> {
        let wait = |claim: &Claim| if let Claim::Wait(id) = claim { Some(*id) } else { None };
        self.claims_of(requester).map_while(wait).collect()
    }

    /// The id that the next wait will get. All lower ones have been assigned.
    pub fn next_wait(&self) -> WaitId {
        self.next_wait
    }

    pub(super) fn take_wait(&mut self, id: WaitId) -> Option<Wait<R>> {
        let wait = self.waits.remove(&id)?;
        if let Some(at) = wait.timer {
            self.wait_timers.remove(&(at, id));
        }
        self.claims.remove(&(wait.request.requester.clone(), Claim::Wait(id)));
        Some(wait)
    }

    fn schedule_wait(&mut self, id: WaitId) {
        let Some(wait) = self.waits.get_mut(&id) else { return };
        let at = wait.next_check(self.timeouts);
        let before = std::mem::replace(&mut wait.timer, at);
        if before == at {
            return;
        }
        if let Some(before) = before {
            self.wait_timers.remove(&(before, id));
        }
        if let Some(at) = at {
            self.wait_timers.insert((at, id));
            self.reschedule(at + self.grace());
        }
    }

    fn grace(&self) -> Duration {
        if let Timeouts::Server { grace } = self.timeouts { grace } else { Duration::ZERO }
    }

    /// Handles the waits that are due, and returns when the next one is.
    pub(super) fn expire_waits(&mut self, now: Timestamp) -> Option<Timestamp> {
        loop {
            let (at, id) = *self.wait_timers.first()?;
            if at + self.grace() > now {
                return Some(at + self.grace());
            }
            let wait = &self.waits[&id];
            if matches!(self.timeouts, Timeouts::Server { .. }) && wait.stage != Stage::Queued {
                let error = wait.timeout_error(now, "a cluster that is not responding".to_owned());
                self.effects.push(Effect::Send(wait.request.resource.clone(), Command::Cancel(id)));
                self.fail_unconfirmed(id, error);
            } else if wait.end_reason.is_none() && wait.deadline().is_some_and(|at| at <= now) {
                self.end(now, id, EndReason::Timeout);
            } else {
                self.abandon(id);
            }
        }
    }
}
