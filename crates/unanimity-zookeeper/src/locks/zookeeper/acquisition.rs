//! Drives one request for locks to completion, handling retries, timeout, cancellation and session
//! expiry.
//!
//! It requests the locks in their order, a `batch` at a time, and waits for one that is blocked.
//! Invariant: a request that is not granted fails only after its nodes are deleted, or after a
//! bounded time if the server does not confirm the deletion. In that case the deletion continues in
//! the background, and the nodes disappear with the session at the latest.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, sleep_until, timeout};

use crate::base::clock;
use crate::base::tasks::SpawnBoxed;
use crate::locks::acquire_many::{in_request_order, lock_order};
use crate::locks::client::Wire;
use crate::locks::{Acquired, LockRequest, Terms, WaitId};
use crate::model::lock::{Grant, LockError, LockId};
use crate::protocol::lock_client::Claim;

use super::batch::{Batch, Checks};
use super::grant::Watch;
use super::lock_node::{AttemptError, LockNode, attempt_error, rediscover};
use super::node_data::{as_millis_u64, token_of};
use super::session::{Session, describe};
use super::shared::{InFlight, SharedManager};

/// The minimum time allowed for the server's response, even if the request's timeout is shorter.
const RESPONSE_MIN: Duration = Duration::from_millis(500);
/// How long the reply waits for the nodes to be deleted.
const DELETE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay between attempts in the same session.
const PAUSE: Duration = Duration::from_millis(20);
/// The maximum number of blockers named in an error.
const BLOCKERS_NAMED: usize = 3;
const DAY: Duration = Duration::from_secs(86_400);
/// How long to spend fetching the blockers' names for an error.
const NAME_BLOCKERS_TIMEOUT: Duration = Duration::from_millis(200);
/// After a wait, this many of the earlier nodes are checked. The audit finds others that are gone.
const CHECKS_MAX: usize = 100;

/// A call for locks. There is at least one request, and all have the same requester.
pub(super) struct Call {
    pub(super) wait: WaitId,
    pub(super) requests: Vec<LockRequest>,
    pub(super) terms: Terms,
    pub(super) started: Instant,
}

impl Call {
    pub(super) fn timeout(&self) -> Option<Duration> {
        self.requests.iter().filter_map(|request| request.timeout).min()
    }
}

pub(super) struct Acquisition {
    shared: Arc<SharedManager>,
    wait: WaitId,
    requests: Vec<LockRequest>,
    /// See [`lock_order`].
    order: Vec<usize>,
    timeout: Option<Duration>,
    terms: Terms,
    started: Instant,
}

/// One pass over the locks, with new nodes.
struct Attempt {
    /// In lock order.
    nodes: Vec<LockNode>,
    /// Each fires when the node with its index is deleted. Only a node that had to wait has one.
    watches: Vec<(usize, Watch)>,
    checks: Checks,
    /// Set once a companion may exist.
    in_flight: Option<InFlight>,
}

/// How far an attempt has come.
#[derive(Clone, Copy)]
struct Progress {
    /// The index of the node that is known to be blocked.
    blocked: Option<usize>,
    /// Whether it is blocked only by kept nodes, which get some time to yield.
    is_kept: bool,
    /// When the attempt last completed a step.
    at: Instant,
}

impl Progress {
    fn unblocked(at: Instant) -> Self {
        Self { blocked: None, is_kept: false, at }
    }
}

enum Failure {
    Attempt(AttemptError),
    Final(LockError),
    TimedOut,
}

impl From<AttemptError> for Failure {
    fn from(error: AttemptError) -> Self {
        Self::Attempt(error)
    }
}

impl Acquisition {
    pub(super) fn new(shared: Arc<SharedManager>, call: Call) -> Self {
        let (order, timeout) = (lock_order(&call.requests), call.timeout());
        let Call { wait, requests, terms, started } = call;
        Self { shared, wait, requests, order, timeout, terms, started }
    }

    /// Retries until the request is granted or fails. `cancelled` receives the error if the request
    /// is cancelled.
    pub(super) async fn run(
        self,
        mut cancelled: oneshot::Receiver<LockError>,
    ) -> Result<(), LockError> {
        let first_sent = Instant::now();
        loop {
            let mut attempt = self.new_attempt();
            let (progress, observed) = watch::channel(Progress::unblocked(first_sent));
            let outcome = tokio::select! {
                biased;
                error = &mut cancelled => Err(Failure::Final(error.unwrap_or(LockError::Closed))),
                outcome = self.acquire(&mut attempt, &progress) => outcome,
                () = self.timed_out(observed) => Err(Failure::TimedOut),
            };
            let error = match outcome {
                Ok(()) if self.grant(&mut attempt) => return Ok(()),
                // The request was cancelled just now, or the session ended.
                Ok(()) => match cancelled.try_recv() {
                    Err(oneshot::error::TryRecvError::Empty) => None,
                    received => Some(received.unwrap_or(LockError::Closed)),
                },
                Err(Failure::Attempt(AttemptError::Blocked) | Failure::TimedOut) => {
                    let blocked = progress.borrow().blocked;
                    Some(self.timeout_error(blocked.map(|at| &attempt.nodes[at])).await)
                }
                Err(Failure::Attempt(AttemptError::Refused(error))) => {
                    Some(self.shared.sessions.server.unavailable(&describe(&error)))
                }
                Err(Failure::Attempt(AttemptError::Retry)) => None,
                Err(Failure::Final(error)) => Some(error),
            };
            self.delete_nodes(attempt).await;
            if let Some(error) = error {
                self.shared.withdraw(&self.requests);
                return Err(error);
            }
            sleep(PAUSE).await;
        }
    }

    fn new_attempt(&self) -> Attempt {
        let shared = &self.shared;
        let node = |at: &usize| {
            let request = &self.requests[*at];
            let details = shared.details_of(request);
            LockNode::new(
                shared.sessions.server.clone(),
                details,
                request.mode,
                shared.next_tag(request.owner),
            )
        };
        let nodes: Vec<LockNode> = self.order.iter().map(node).collect();
        let mut state = shared.state();
        state.wire.tags.extend(nodes.iter().map(|node| node.tag.clone()));
        let path = |id: &LockId| Some(state.client.lock(id)?.data.as_ref()?.path.clone());
        let under = self.terms.under.iter().map(path).collect::<Option<_>>().unwrap_or_default();
        let checks = Checks { under, earlier: Vec::new() };
        Attempt { nodes, watches: Vec::new(), checks, in_flight: None }
    }

    /// Completes when every node has its token.
    async fn acquire(
        &self,
        attempt: &mut Attempt,
        progress: &watch::Sender<Progress>,
    ) -> Result<(), Failure> {
        let (mut next, mut own_watch) = (0, None);
        while next < attempt.nodes.len() {
            let session = self.session_for(&mut attempt.nodes[next]).await?;
            let step = self.step((attempt, next), &session, &mut own_watch, progress);
            next = session.until_ended(step).await.ok_or(AttemptError::Retry)??;
        }
        Ok(())
    }

    /// Waits until the requester's stale nodes are deleted, and a session has room for the node.
    async fn session_for(&self, node: &mut LockNode) -> Result<Arc<Session>, Failure> {
        if let Some(room) = &node.room {
            return Ok(Arc::clone(&room.session));
        }
        let deadline = self.connect_deadline();
        while self.shared.state().client.has_stale(&self.requests[0].requester) {
            if Instant::now() >= deadline {
                return Err(Failure::Final(self.shared.state().client.unavailable()));
            }
            sleep(PAUSE).await;
        }
        self.shared.pool.admit(node, deadline).await.map_err(Failure::Final)
    }

    /// Requests a batch that starts at the node `first`, and waits if one of them is blocked.
    /// Returns the index of the first node without a token.
    async fn step(
        &self,
        (attempt, first): (&mut Attempt, usize),
        session: &Arc<Session>,
        own_watch: &mut Option<Watch>,
        progress: &watch::Sender<Progress>,
    ) -> Result<usize, AttemptError> {
        self.shared.await_restored(session, self.requests[0].is_protected).await?;
        let Attempt { nodes, watches, checks, in_flight } = attempt;
        let may_wait = self.timeout != Some(Duration::ZERO);
        let node = &nodes[first];
        if node.path.is_none() && session.containers.is_exhausted(&node.container) {
            progress.send_modify(|it| it.blocked = Some(first));
            if !may_wait {
                return Err(AttemptError::Blocked);
            }
            let recreated = session.containers.recreate(&session.client, &node.container).await;
            recreated.map_err(attempt_error)?;
        }
        let is_coordination = node.details.journal.is_some();
        *in_flight = is_coordination.then(|| self.shared.in_flight.clone());
        let server = &self.shared.sessions.server;
        let next = first + Batch::of(server, session, &mut nodes[first..]).request(checks).await?;
        if is_coordination {
            self.shared.read_token_space(session).await?;
        }
        if self.terms.may_borrow {
            // The session has now compared the lock root, which kept locks need not do again.
            self.shared.start_keeping(session);
        }
        checks.earlier.clear();
        if next > first {
            watches.extend(own_watch.take().map(|watch| (first, watch)));
            progress.send_replace(Progress::unblocked(Instant::now()));
            self.shared.state().wire.blocked.remove(&self.wait);
        }
        let (earlier, rest) = nodes.split_at_mut(next);
        let Some(node) = rest.first_mut().filter(|it| it.room.is_some() && !it.is_granted) else {
            return Ok(next);
        };
        let may_close_cycle = earlier.iter().any(|it| !it.mode.is_intent() || it.is_waited_for());
        self.shared.note_waiting(self.wait, node, may_close_cycle);
        let LockRequest { requester, is_protected, owner, .. } = &self.requests[0];
        if *is_protected && is_coordination && node.queue.is_kept_for(node.mode, *owner) {
            self.shared.driver().report_behind_kept(requester, node.details.journal.as_ref());
        }
        let on_blocked =
            |is_kept| progress.send_modify(|it| (it.blocked, it.is_kept) = (Some(next), is_kept));
        node.wait(session, may_wait, own_watch, on_blocked).await?;
        let paths = earlier.iter().rev().take(CHECKS_MAX).filter_map(|it| it.path.clone());
        checks.earlier = paths.collect();
        Ok(next)
    }

    /// The deadline for establishing a session.
    fn connect_deadline(&self) -> Instant {
        let time_limit = self.timeout.map_or_else(
            || self.shared.sessions.server.options.session_timeout,
            |timeout| timeout.max(RESPONSE_MIN),
        );
        let from = if self.timeout.is_some() { self.started } else { Instant::now() };
        // If the deadline overflows the clock, one day is just as good.
        from.checked_add(time_limit).unwrap_or(from + DAY)
    }

    /// Completes when the timeout has elapsed, and either a blocker is known or the server has had
    /// enough time to report one.
    async fn timed_out(&self, mut progress: watch::Receiver<Progress>) {
        let until = self.timeout.and_then(|timeout| self.started.checked_add(timeout));
        let Some(until) = until else { return std::future::pending().await };
        sleep_until(until.into()).await;
        // The session may have expired just now, so it need not block the request any more.
        let is_stalled = self.shared.state().wire.stalled.contains(&self.wait);
        if is_stalled {
            sleep(self.terms.extension.saturating_sub(until.elapsed())).await;
        }
        loop {
            let Progress { blocked, is_kept, at } = *progress.borrow_and_update();
            if blocked.is_some() && !is_kept {
                return;
            }
            // The session's own error comes first, because it says why there is no response.
            let deadline = self.connect_deadline().max(at + RESPONSE_MIN);
            tokio::select! {
                Ok(()) = progress.changed() => {}
                () = sleep_until(deadline.into()) => return,
            }
        }
    }

    /// Returns false, and leaves the nodes to the attempt, if it is too late for a grant.
    fn grant(&self, attempt: &mut Attempt) -> bool {
        let acquired_at = clock::now();
        let grant_of = |node: &LockNode| {
            let (resource, fencing_token) = (node.resource().clone(), token_of(node.token?));
            let lock_id = LockId::new(&resource, node.mode, fencing_token);
            let zk_path = Some(node.path.clone()?);
            Some(Grant { lock_id, resource, mode: node.mode, acquired_at, fencing_token, zk_path })
        };
        let grants: Option<Vec<Grant>> = attempt.nodes.iter().map(grant_of).collect();
        let Some(grants) = grants else { return false };
        let is_confirmed = !attempt.checks.under.is_empty();
        let acquired =
            Acquired { grants: in_request_order(&self.order, grants.clone()), is_confirmed };
        let earlier = attempt.nodes.iter().flat_map(LockNode::earlier_companions).collect();
        let watched = |(at, watch): (usize, Watch)| {
            let session = Arc::clone(&attempt.nodes[at].room.as_ref()?.session);
            Some((grants[at].lock_id.clone(), session, watch))
        };
        let watches: Vec<_> = attempt.watches.drain(..).filter_map(watched).collect();
        if !self.shared.grant(self.wait, acquired, &mut attempt.nodes, grants) {
            return false;
        }
        if self.requests[0].journal.is_some() {
            self.shared.remember_paths(&self.requests[0].requester, earlier);
        }
        for (lock_id, session, watch) in watches {
            self.shared.watch_node(lock_id, session, watch);
        }
        true
    }

    async fn timeout_error(&self, blocked: Option<&LockNode>) -> LockError {
        let Some(node) = blocked else {
            return self.shared.sessions.server.unavailable("the server did not respond in time");
        };
        LockError::Timeout {
            resource: node.resource().clone(),
            mode: node.mode,
            waited_ms: as_millis_u64(self.started.elapsed()),
            blockers: timeout(NAME_BLOCKERS_TIMEOUT, node.name_blockers(BLOCKERS_NAMED))
                .await
                .unwrap_or_else(|_| "other requesters".to_owned()),
        }
    }

    /// Deletes the nodes that may exist.
    async fn delete_nodes(&self, attempt: Attempt) {
        let Attempt { mut nodes, in_flight, .. } = attempt;
        let (shared, wait, tag) = (self.shared.clone(), self.wait, nodes[0].tag.clone());
        shared.state().wire.blocked.remove(&wait);
        let deleting = shared.handle.clone().spawn_boxed(async move {
            let number = |node: &LockNode| node.room.as_ref().map(|room| room.session.number);
            for nodes in nodes.chunk_by_mut(|one, other| number(one) == number(other)) {
                delete_in_session(&shared, nodes).await;
            }
            let mut state = shared.state();
            for node in &nodes {
                state.wire.tags.remove(&node.tag);
            }
            state.client.confirm_removal(&Claim::Wait(wait));
            drop(in_flight);
        });
        // If this times out, the deletion continues in the background.
        let _ = timeout(DELETE_TIMEOUT, deleting).await;
        let mut state = self.shared.state();
        if state.wire.tags.contains(&tag) {
            state.client.mark_stale(self.requests[0].requester.clone(), Claim::Wait(wait));
        }
    }
}

/// Returns once the server has confirmed the deletion of one session's nodes, or that has ended.
async fn delete_in_session(shared: &SharedManager, nodes: &mut [LockNode]) {
    let Some(session) = nodes[0].room.as_ref().map(|room| Arc::clone(&room.session)) else {
        return;
    };
    let deleting = async {
        if let Err(error) = rediscover(&session, nodes).await {
            tracing::debug!(?error, "could not look for a lock node; the audit will");
        }
        let paths = nodes.iter().flat_map(|node| [&node.companion, &node.path]);
        let paths: Vec<&str> = paths.flatten().map(String::as_str).collect();
        session.delete_all(&paths).await
    };
    match session.until_ended(deleting).await {
        Some(Ok(true)) => {}
        Some(Err(error)) => tracing::warn!(%error, "could not delete a lock node"),
        Some(Ok(false)) | None => {
            shared.delete_companions(nodes.iter().filter_map(|it| it.companion.clone()).collect());
        }
    }
}
