//! Keeps a backlog in this process, because each lock costs more the longer a server's queues are.
//!
//! While few requests wait, a new one asks for its locks directly. Otherwise it queues for a permit
//! first, and then *tries* its locks without waiting. If one is busy, the request returns its
//! permit and joins that lock's *line*. Only the first members, the *heads*, wait on the server.
//!
//! Invariants: a request that waits for a lock has no permit. One that shares its caller's locks
//! joins no line, because the heads may be waiting for that caller.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::locks::{LockError, LockMode};
use crate::model::time::Timestamp;

use super::step_locks::Lock;
use crate::engine::admission::permits::Permit;
use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::table::SlotKey;

/// Requests ask directly while fewer than this many wait for locks or permits.
const DIRECT_MAX: usize = 64;
/// More than one, because a head may be waiting for another of its locks.
const HEADS_MAX: usize = 16;
/// How long a lock that many can hold together counts as busy, before its line tries again.
const BUSY_FOR: Duration = Duration::from_secs(1);

/// The requests that wait for one lock.
#[derive(Default)]
pub(crate) struct Line {
    heads: Vec<SlotKey>,
    /// The others, by arrival.
    behind: BTreeSet<(Timestamp, SlotKey)>,
    /// The latest known holders, for messages.
    blockers: String,
    /// When the lock was found or made busy, unless it may be free by now.
    busy_at: Option<Timestamp>,
}

pub(crate) type Lines = BTreeMap<Lock, Line>;

impl EngineState {
    /// Starts a new request, or queues it.
    pub(crate) fn start_request(&mut self, core: &Core, key: SlotKey) {
        let Some(entry) = self.table.get(key) else { return };
        let is_direct = || {
            self.permits.backlog() < DIRECT_MAX
                && self.lines.values().all(|line| line.behind.is_empty())
        };
        if self.permits.admits() && !entry.machine.locks().is_empty() && is_direct() {
            self.start_locking(core, key);
        } else {
            self.request_permit(core, key);
        }
    }

    /// Sends a request with a permit to the line of a lock that is known to be busy, if it has one.
    pub(crate) fn skips_try(&mut self, core: &Core, key: SlotKey) -> bool {
        let Some(entry) = self.table.get(key) else { return false };
        if entry.origin.shares_locks() {
            return false;
        }
        let (request, planned) = (entry.machine.request(), entry.machine.locks().iter());
        let needed = planned.filter(|it| !request.is_held_by_caller(it.resource.as_str()));
        let locks = needed.map(|it| (it.resource.clone(), it.mode));
        let is_busy = |lock: &Lock| self.lines.get(lock).is_some_and(|it| it.busy_at.is_some());
        let Some(lock) = locks.clone().find(is_busy) else {
            // Otherwise all that have a permit would try one lock before the first has its answer.
            for lock in locks.filter(|(_, mode)| *mode == LockMode::Exclusive) {
                let line = self.lines.entry(lock).or_default();
                line.blockers = format!("'{}'", entry.id());
                line.busy_at = Some(core.clock.now());
            }
            return false;
        };
        // Not called here, because the permit would start the next request in a deeper call.
        core.post_work(move |state, core| state.join_line(core, key, Some(lock)));
        true
    }

    /// Lets a request wait whose try has failed.
    pub(crate) fn try_failed(&mut self, core: &Core, key: SlotKey, error: LockError) {
        let LockError::Timeout { resource, mode, blockers, .. } = error else {
            return self.join_line(core, key, None);
        };
        let line = self.lines.entry((resource.clone(), mode)).or_default();
        (line.blockers, line.busy_at) = (blockers, Some(core.clock.now()));
        self.join_line(core, key, Some((resource, mode)));
    }

    fn join_line(&mut self, core: &Core, key: SlotKey, lock: Option<Lock>) {
        self.return_permit_for_locks(core, key);
        let Some(entry) = self.table.get_mut(key) else { return };
        let line = lock.as_ref().and_then(|it| self.lines.get_mut(it));
        let joins = entry.locks.may_wait && !entry.origin.shares_locks();
        if let Some((line, lock)) = line.zip(lock.as_ref()).filter(|_| joins) {
            line.behind.insert((entry.machine.began_at(), key));
            self.advance_line(core, lock);
        } else {
            self.request_locks(core, key);
        }
        self.begin_next(core);
    }

    /// Advances the line of a head whose wait is over. `failure` applies to the entire line.
    pub(crate) fn head_answered(&mut self, core: &Core, key: SlotKey, failure: Option<LockError>) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let Some(lock) = entry.locks.line.take() else { return };
        let Some(line) = self.lines.get_mut(&*lock) else { return };
        if let Some(error) = failure {
            for (_, key) in std::mem::take(&mut line.behind) {
                self.refuse_locks(core, key, &error);
            }
        } else if lock.1 != LockMode::Exclusive {
            // They would all be granted together, and then hold their locks without a permit.
            self.reopen_line(core, &lock);
        } else if entry.locks.granted.is_some() {
            line.blockers = format!("'{}'", entry.id());
        }
        self.advance_line(core, &lock);
    }

    fn reopen_line(&mut self, core: &Core, lock: &Lock) {
        let Some(line) = self.lines.get_mut(lock) else { return };
        line.busy_at = None;
        let behind = std::mem::take(&mut line.behind);
        self.queue_again(core, behind.into_iter().map(|(_, key)| key));
    }

    /// Sends the next members of a line to the server, and removes a line without members.
    fn advance_line(&mut self, core: &Core, lock: &Lock) {
        while let Some(line) = self.lines.get_mut(lock) {
            line.heads.retain(|key| self.table.get(*key).is_some_and(|it| it.locks.line.is_some()));
            if line.heads.len() >= HEADS_MAX {
                return;
            }
            let Some((_, key)) = line.behind.pop_first() else {
                if line.heads.is_empty() {
                    self.lines.remove(lock);
                }
                return;
            };
            if let Some(entry) = self.table.get_mut(key).filter(|it| it.permit == Permit::Locking) {
                entry.locks.line = Some(Box::new(lock.clone()));
                line.heads.push(key);
                self.request_locks(core, key);
            }
        }
    }

    /// Ends the waits that have timed out, and replaces the heads that have left.
    pub(crate) fn maintain_lines(&mut self, core: &Core) {
        let now = core.clock.now();
        for lock in self.lines.keys().cloned().collect::<Vec<_>>() {
            let Some(line) = self.lines.get(&lock) else { continue };
            let waited = |key: SlotKey| self.table.get(key)?.locks.waited_out(core, now);
            let late = line.behind.iter().filter_map(|(_, key)| Some((*key, waited(*key)?)));
            let (late, blockers): (Vec<_>, _) = (late.collect(), line.blockers.clone());
            let is_outdated = line.busy_at.is_some_and(|at| now.since(at) >= BUSY_FOR);
            for (key, waited) in late {
                let ((resource, mode), blockers) = (lock.clone(), blockers.clone());
                let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
                let error = LockError::Timeout { resource, mode, waited_ms, blockers };
                self.refuse_locks(core, key, &error);
            }
            if is_outdated && lock.1 != LockMode::Exclusive {
                self.reopen_line(core, &lock);
            }
            self.advance_line(core, &lock);
        }
    }
}
