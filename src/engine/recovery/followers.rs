//! Follows coordinations that another process drives. Their states are polled periodically and
//! after an announcement, and a row is read only when it has settled or was suspended anew.
//!
//! Invariants: each coordination has at most one query in flight, in case the journal is slow. Once
//! the journal has its end record, its callers receive a response and any locks that this process
//! kept for it are released.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crate::journal::{JournalError, StoredCoordination, Unsettled};
use crate::model::ids::CoordinationId;
use crate::model::lock::{Grant, RequesterId};
use crate::model::outcome::{CoordinationResult, Outcome, OutcomeKind};
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::workflow::sleep::READY;

use crate::engine::Waiter;
use crate::engine::core::Core;
use crate::engine::error::EngineError;
use crate::engine::locks::locking::release_grants;
use crate::engine::operator::queries::{find_results, found_result, is_settled};
use crate::engine::table::{Entry, unconfirmed_outcome, unknown_outcome};

/// Suspended runs are polled only once per this many maintenance ticks.
const SLEEPERS_EVERY: u32 = 20;
/// The number of coordinations read per query.
pub(crate) const BATCH_SIZE: usize = 250;
/// While coordinations end concurrently, a poll waits this long for each that is followed,
/// up to a limit. Their callers then share the queries, and the commits of their next work.
const POLL_DELAY_EACH: Duration = Duration::from_micros(300);
const POLL_DELAY_MAX: Duration = Duration::from_millis(20);
/// The announcements of one commit arrive one by one, within about this time.
const POLL_DELAY_MIN: Duration = Duration::from_millis(1);
/// With fewer, there is too little to share.
const DELAYED_FROM: u32 = 16;

/// A caller that is waiting for another process's coordination.
pub(crate) struct Follower {
    pub(crate) waiter: Waiter,
    /// When the response is due, or `None` for `wait_for`, whose caller has its own timeout.
    pub(crate) until: Option<Timestamp>,
    /// The caller's request and when it began, unless the caller is in `wait_for`.
    pub(crate) submitted: Option<(Arc<CoordinationRequest>, Timestamp)>,
    /// Whether the journal is known to have had the coordination.
    pub(crate) has_begun: bool,
    /// The time of the begin record, if this process has written it.
    pub(crate) begun_at: Option<Timestamp>,
}

/// The extra time that the caller of a repeated request waits. The owning process responds to its
/// own caller at the timeout, and the outcome reaches the journal shortly afterwards.
const GRACE: Duration = Duration::from_secs(1);
/// How much longer that caller waits for a journal that does not respond.
const READ_WAIT: Duration = Duration::from_secs(1);

impl Follower {
    /// The follower for a caller of `wait_for`.
    pub(crate) fn of_end(waiter: Waiter) -> Self {
        Self { waiter, until: None, submitted: None, has_begun: true, begun_at: None }
    }

    /// The follower for a caller whose response is due `grace` after the timeout of its request.
    pub(crate) fn of_caller(
        waiter: Waiter,
        (request, began_at): (&Arc<CoordinationRequest>, Timestamp),
        grace: Duration,
    ) -> Self {
        let until = Some(began_at + request.timeout + grace);
        Self { until, submitted: Some((Arc::clone(request), began_at)), ..Self::of_end(waiter) }
    }

    /// The followers for the callers of a request that started at `began_at`.
    pub(crate) fn of_request(
        waiters: Vec<Waiter>,
        request: &Arc<CoordinationRequest>,
        began_at: Timestamp,
    ) -> impl Iterator<Item = Self> {
        waiters.into_iter().map(move |waiter| Self::of_caller(waiter, (request, began_at), GRACE))
    }

    /// Responds to the callers of a request that never began. Only one of them reports the result.
    pub(crate) fn respond_unstarted(callers: Vec<Self>, mut result: CoordinationResult) {
        result.is_unreported = true;
        for caller in callers {
            let is_submitter = caller.until.is_some();
            // A rejection applies to a request, and `wait_for` has submitted none.
            caller.waiter.send(if result.outcome.kind == OutcomeKind::Refused && !is_submitter {
                Err(EngineError::NotFound { id: result.id.to_string() })
            } else {
                Ok(result.clone())
            });
            result.is_unreported &= !is_submitter;
        }
    }

    fn respond(self, mut result: CoordinationResult) {
        if let Some((request, _)) = self.submitted {
            result.stores = request.all_stores();
        }
        self.waiter.send(Ok(result));
    }

    /// Takes all callers that are waiting for an entry that another process now drives.
    pub(crate) fn of_entry(entry: &mut Entry) -> Vec<Self> {
        let until_end = std::mem::take(&mut entry.end_waiters);
        let mut followers: Vec<Self> = until_end.into_iter().map(Self::of_end).collect();
        followers.append(&mut entry.repeat_waiters);
        let waiters = entry.take_waiters();
        let (request, began_at) = (entry.machine.request(), entry.machine.began_at());
        followers.extend(Self::of_request(waiters, request, began_at));
        for follower in &mut followers {
            follower.begun_at = entry.recorded_at.filter(|_| entry.is_recorded());
        }
        followers
    }
}

/// The callers and locks that are waiting for one coordination to finish.
#[derive(Default)]
struct Followed {
    callers: Vec<Follower>,
    /// The locks that this process held for the coordination. The new owner may not hold them yet.
    kept_locks: Vec<Grant>,
    /// When the query in flight began.
    queried_at: Option<Timestamp>,
    /// Whether the last poll found a suspended run.
    is_asleep: bool,
    /// The epoch of the row that was last read.
    epoch: Option<u32>,
    /// Whether a record was announced after the latest query began.
    is_notified: bool,
}

/// The coordinations of other processes that this process follows.
#[derive(Default)]
pub(crate) struct Followers {
    by_id: HashMap<CoordinationId, Followed>,
    /// The number of maintenance ticks so far.
    ticks: u32,
    /// The announced coordinations, which share the next query.
    notified: Vec<CoordinationId>,
    /// The earliest time of that query, while coordinations end concurrently.
    poll_at: Option<Timestamp>,
    /// One of the coordinations in the previous such query.
    last_notified: Option<CoordinationId>,
}

impl Followers {
    /// Registers callers as waiting for a coordination.
    pub(crate) fn add(&mut self, id: &CoordinationId, callers: Vec<Follower>) {
        if !callers.is_empty() {
            self.by_id.entry(id.clone()).or_default().callers.extend(callers);
        }
    }

    /// Keeps these locks until the coordination's end record is in the journal.
    pub(crate) fn keep_locks(&mut self, id: &CoordinationId, grants: Vec<Grant>) {
        if !grants.is_empty() {
            self.by_id.entry(id.clone()).or_default().kept_locks.extend(grants);
        }
    }

    pub(crate) fn has_kept_locks(&self, id: &CoordinationId) -> bool {
        self.by_id.get(id).is_some_and(|it| !it.kept_locks.is_empty())
    }

    /// Removes and returns some of a coordination's kept locks.
    pub(crate) fn take_kept_locks(
        &mut self,
        id: &CoordinationId,
        is_taken: impl Fn(&Grant) -> bool,
    ) -> Vec<Grant> {
        let Some(followed) = self.by_id.get_mut(id) else { return Vec::new() };
        followed.kept_locks.extract_if(.., |it| is_taken(it)).collect()
    }

    /// Marks a run as no longer suspended.
    pub(crate) fn woke(&mut self, id: &CoordinationId) {
        if let Some(followed) = self.by_id.get_mut(id) {
            followed.is_asleep = false;
        }
    }

    /// Takes the callers that are waiting for the end of a run that this process has adopted.
    pub(crate) fn take_end_waiters(&mut self, id: &CoordinationId) -> Vec<Waiter> {
        let Some(followed) = self.by_id.get_mut(id) else { return Vec::new() };
        let callers = followed.callers.extract_if(.., |caller| caller.until.is_none());
        let waiters = callers.map(|caller| caller.waiter).collect();
        if followed.callers.is_empty()
            && followed.kept_locks.is_empty()
            && followed.queried_at.is_none()
        {
            self.by_id.remove(id);
        }
        waiters
    }

    /// Polls a coordination as soon as possible, because it may have ended.
    pub(crate) fn notify(&mut self, core: &Core, id: CoordinationId) {
        let Some(followed) = self.by_id.get_mut(&id) else { return };
        followed.is_notified = true;
        self.notified.push(id);
        if self.notified.len() == 1 {
            let poll =
                |core: &Core| core.post_work(|state, core| state.followers.poll_notified(core));
            match self.poll_at {
                Some(at) => core.after(at.since(core.clock.now()).max(POLL_DELAY_MIN), poll),
                None => poll(core),
            }
        }
    }

    fn poll_notified(&mut self, core: &Core) {
        let ids = std::mem::take(&mut self.notified);
        let followed = u32::try_from(self.by_id.len()).unwrap_or(u32::MAX);
        let previous = std::mem::replace(&mut self.last_notified, ids.first().cloned());
        let in_flight =
            previous.filter(|id| self.by_id.get(id).is_some_and(|it| it.queried_at.is_some()));
        let is_concurrent = ids.iter().chain(&in_flight).any(|id| Some(id) != ids.first());
        self.poll_at = (is_concurrent && followed >= DELAYED_FROM)
            .then(|| core.clock.now() + POLL_DELAY_MAX.min(POLL_DELAY_EACH * followed));
        self.poll(core, ids);
    }

    /// Polls the journal on a maintenance tick.
    pub(crate) fn query(&mut self, core: &Core) {
        let now = core.clock.now();
        let is_slow = |it: &&mut Followed| it.queried_at.is_some_and(|at| at + READ_WAIT <= now);
        for followed in self.by_id.values_mut().filter(is_slow) {
            followed.respond_to_overdue(core);
        }
        self.ticks = self.ticks.wrapping_add(1);
        let queries_sleepers = self.ticks.is_multiple_of(SLEEPERS_EVERY);
        let due = self.by_id.iter().filter(|(_, it)| queries_sleepers || !it.is_asleep);
        let due = due.map(|(id, _)| id.clone()).collect();
        self.poll(core, due);
    }

    fn poll(&mut self, core: &Core, mut due: Vec<CoordinationId>) {
        due.retain(|id| {
            let idle = self.by_id.get_mut(id).filter(|it| it.queried_at.is_none());
            let Some(it) = idle else { return false };
            (it.queried_at, it.is_notified) = (Some(core.clock.now()), false);
            true
        });
        // The order of a hash map would make a simulation irreproducible.
        due.sort_unstable();
        for batch in due.chunks(BATCH_SIZE) {
            let ids = batch.to_vec();
            let reply = core.reply(|core, open: Result<Vec<Unsettled>, JournalError>| {
                core.post_work(move |state, core| match open {
                    Ok(open) => state.followers.polled(core, ids, open),
                    Err(_) => state.followers.read(core, &ids, None),
                });
            });
            core.ports.journal.find_unsettled(batch.to_vec(), reply);
        }
    }

    /// Reads the rows that have changed, and those that a caller needs because it has timed out.
    fn polled(&mut self, core: &Core, ids: Vec<CoordinationId>, open: Vec<Unsettled>) {
        let (open, now): (HashMap<_, _>, _) = (open.into_iter().collect(), core.clock.now());
        let (same, changed): (Vec<_>, Vec<_>) = ids.into_iter().partition(|id| {
            let Some((followed, epoch)) = self.by_id.get_mut(id).zip(open.get(id)) else {
                return false;
            };
            followed.is_asleep &= epoch.is_some();
            (epoch.is_none() || *epoch == followed.epoch)
                && followed.callers.iter().all(|it| it.until.is_none_or(|until| until > now))
        });
        self.read(core, &same, None);
        if !changed.is_empty() {
            let ids = changed.clone();
            let reply = core.reply(|core, found: Result<Vec<StoredCoordination>, JournalError>| {
                core.post_work(move |state, core| state.followers.read(core, &ids, found.ok()));
            });
            find_results(&core.ports.journal, changed, reply);
        }
    }

    /// Ends a poll, with the rows if they were read. After an error, a later tick polls again.
    fn read(
        &mut self,
        core: &Core,
        ids: &[CoordinationId],
        found: Option<Vec<StoredCoordination>>,
    ) {
        let found: Option<HashMap<_, _>> =
            found.map(|all| all.into_iter().map(|it| (it.request.id.clone(), it)).collect());
        for id in ids {
            if let Some(followed) = self.by_id.get_mut(id) {
                followed.queried_at = None;
                if found.is_none() {
                    followed.respond_to_overdue(core);
                }
            }
            if let Some(found) = &found {
                self.answered(core, id, found.get(id));
            }
            if self.by_id.get(id).is_some_and(|it| it.is_notified) {
                self.notify(core, id.clone());
            }
        }
    }

    fn answered(&mut self, core: &Core, id: &CoordinationId, found: Option<&StoredCoordination>) {
        let Some(followed) = self.by_id.get_mut(id) else { return };
        // The outcome of a later request with the same id is not theirs.
        let is_replaced = |caller: &mut Follower| {
            found.zip(caller.begun_at).is_some_and(|(stored, at)| stored.created_at != at)
        };
        for caller in followed.callers.extract_if(.., is_replaced) {
            caller.respond(lost_result(id));
        }
        let result = match found {
            Some(stored) if !is_settled(stored) => {
                let wake_at = stored.run.as_ref().and_then(|run| run.wake_at);
                followed.is_asleep = stored.is_asleep() && wake_at.is_none_or(|at| at > READY);
                followed.epoch = Some(stored.epoch);
                return followed.respond_to_expired(core.clock.now(), stored);
            }
            // The coordination is waiting for an operator, so it keeps its locks.
            Some(stored) if stored.completed_at.is_none() && !followed.kept_locks.is_empty() => {
                for caller in followed.callers.drain(..) {
                    caller.waiter.send(Ok(found_result(stored)));
                }
                return;
            }
            Some(stored) => found_result(stored),
            None => lost_result(id),
        };
        let Followed { callers, kept_locks, .. } = self.by_id.remove(id).unwrap_or_default();
        if let Some(manager) = &core.ports.locks {
            release_grants(manager.as_ref(), &RequesterId::from(id), &kept_locks);
        }
        for caller in callers {
            if found.is_none() && !caller.has_begun {
                caller.waiter.send(Err(EngineError::NotFound { id: id.to_string() }));
            } else {
                caller.respond(result.clone());
            }
        }
    }

    /// The kept locks of each coordination that has any.
    pub(crate) fn kept_locks(&self) -> impl Iterator<Item = (&CoordinationId, &[Grant])> {
        let all = self.by_id.iter().map(|(id, followed)| (id, &followed.kept_locks[..]));
        all.filter(|(_, grants)| !grants.is_empty())
    }

    /// Removes and returns the kept locks of each coordination.
    pub(crate) fn take_locks(&mut self) -> impl Iterator<Item = (&CoordinationId, Vec<Grant>)> {
        self.by_id.iter_mut().map(|(id, followed)| (id, std::mem::take(&mut followed.kept_locks)))
    }

    /// Removes and returns the callers that have submitted a request.
    pub(crate) fn take_submitters(&mut self) -> Vec<Follower> {
        let all = self.by_id.values_mut();
        all.flat_map(|it| it.callers.extract_if(.., |caller| caller.submitted.is_some())).collect()
    }

    /// Removes and returns all waiting callers.
    pub(crate) fn take_waiters(&mut self) -> impl Iterator<Item = Waiter> {
        let callers = self.by_id.values_mut().flat_map(|followed| followed.callers.drain(..));
        callers.map(|caller| caller.waiter)
    }
}

impl Followed {
    /// Sends the current state to callers that have timed out.
    fn respond_to_expired(&mut self, now: Timestamp, stored: &StoredCoordination) {
        let is_over = |caller: &mut Follower| caller.until.is_some_and(|until| until <= now);
        for caller in self.callers.extract_if(.., is_over) {
            caller.waiter.send(Ok(unfinished_result(stored)));
        }
    }

    /// Responds to callers that have timed out, although the journal has not told the state.
    fn respond_to_overdue(&mut self, core: &Core) {
        let now = core.clock.now();
        let is_overdue = |it: &mut Follower| it.until.is_some_and(|at| at + READ_WAIT <= now);
        for Follower { waiter, submitted, .. } in self.callers.extract_if(.., is_overdue) {
            let Some((request, began_at)) = submitted else { continue };
            let message = "in doubt: another process is running this coordination, and the journal \
                 has not reported its state; call wait_for() to wait for the outcome";
            let outcome = Outcome { message: Some(message.to_owned()), ..unconfirmed_outcome() };
            waiter.send(Ok(core.result_of(&request, outcome, began_at)));
        }
    }
}

/// The result for a coordination that has begun, but is no longer in the journal.
pub(crate) fn lost_result(id: &CoordinationId) -> CoordinationResult {
    let message = "in doubt: it has begun, but the journal has lost or removed it since; its steps \
        may have taken effect; run `unanimity reconcile`, and check its stores";
    CoordinationResult {
        id: id.clone(),
        outcome: unknown_outcome("journal.rewound", message),
        duration_ms: 0,
        stores: Vec::new(),
        is_repeated: false,
        is_unreported: false,
        lock_error: None,
        results: Vec::new(),
        follow_ups: Vec::new(),
    }
}

/// The result for a repeated request that timed out while another process is still driving the
/// coordination.
fn unfinished_result(stored: &StoredCoordination) -> CoordinationResult {
    let mut result = found_result(stored);
    let outcome = &mut result.outcome;
    if outcome.kind == OutcomeKind::Unknown {
        outcome.code = Some("transaction.under_way".to_owned());
        outcome.message = Some(
            "another process is running this coordination and did not finish it within the \
             timeout; call wait_for() to wait for the outcome"
                .to_owned(),
        );
    }
    result
}
