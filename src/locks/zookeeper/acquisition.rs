//! Drives one lock request to completion, handling retries, timeout, cancellation and session
//! expiry.
//!
//! `lock_node` manages the request's node in the queue. Invariant: a request that is not granted
//! fails only after its node is deleted, or after a bounded time if the server does not confirm the
//! deletion. In that case the deletion continues in the background, and the node disappears with
//! the session at the latest.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, sleep_until, timeout};

use crate::base::clock;
use crate::base::tasks::SpawnBoxed;
use crate::locks::client::Wire;
use crate::locks::{LockRequest, WaitId};
use crate::model::lock::{Grant, LockError, LockId};
use crate::protocol::lock_client::Claim;

use super::grant::Granted;
use super::lock_node::{AttemptError, LockNode};
use super::node_data::{Details, as_millis_u64};
use super::session::{Session, describe};
use super::shared::{HeldLock, SharedManager};

/// The minimum time allowed for the server's first response, even if the request's timeout is
/// shorter.
const FIRST_RESPONSE_MIN: Duration = Duration::from_millis(500);
/// How long the reply waits for the node to be deleted.
const DELETE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay between attempts in the same session.
const PAUSE: Duration = Duration::from_millis(20);
/// The maximum number of blockers named in an error.
const BLOCKERS_NAMED: usize = 3;
const DAY: Duration = Duration::from_secs(86_400);
/// How long to spend fetching the blockers' names for an error.
const NAME_BLOCKERS_TIMEOUT: Duration = Duration::from_millis(200);

pub(super) struct Acquisition {
    shared: Arc<SharedManager>,
    wait: WaitId,
    request: LockRequest,
    details: Details,
    started: Instant,
}

enum Outcome {
    Granted(Granted),
    Failed(AttemptError),
    Cancelled(LockError),
    TimedOut,
    SessionEnded,
}

impl Acquisition {
    pub(super) fn new(shared: Arc<SharedManager>, wait: WaitId, request: LockRequest) -> Self {
        let details = Details::of(&request, clock::now());
        Self { shared, wait, request, details, started: Instant::now() }
    }

    /// Retries until the request is granted or fails. `cancelled` receives the error if the request
    /// is cancelled.
    pub(super) async fn run(
        self,
        mut cancelled: oneshot::Receiver<LockError>,
    ) -> Result<(), LockError> {
        loop {
            let session = tokio::select! {
                biased;
                error = &mut cancelled => return Err(error.unwrap_or(LockError::Closed)),
                session = self.session() => session?,
            };
            let tag = self.shared.next_tag();
            let server = self.shared.sessions.server.clone();
            let mut node = LockNode::new(server, &self.details, self.request.mode, tag);
            let outcome = self.attempt(&mut node, &session, &mut cancelled).await;
            let error = match outcome {
                Outcome::Granted(granted) => {
                    if self.grant(&node, &session, granted) {
                        return Ok(());
                    }
                    // The request was cancelled just now, or the session ended.
                    match cancelled.try_recv() {
                        Err(oneshot::error::TryRecvError::Empty) => None,
                        received => Some(received.unwrap_or(LockError::Closed)),
                    }
                }
                Outcome::Failed(AttemptError::Blocked) | Outcome::TimedOut => {
                    Some(self.timeout_error(&node, &session).await)
                }
                Outcome::Failed(AttemptError::Refused(error)) => {
                    Some(self.shared.sessions.server.unavailable(&describe(&error)))
                }
                Outcome::Failed(AttemptError::Retry) => {
                    sleep(PAUSE).await;
                    None
                }
                Outcome::Cancelled(error) => Some(error),
                Outcome::SessionEnded => None,
            };
            self.delete_node(node, session).await;
            if let Some(error) = error {
                return Err(error);
            }
        }
    }

    /// Waits until the requester's stale nodes are deleted, and there is a session.
    async fn session(&self) -> Result<Arc<Session>, LockError> {
        let deadline = self.connect_deadline();
        while self.shared.state().client.has_stale(&self.request.requester) {
            if Instant::now() >= deadline {
                return Err(self.shared.state().client.unavailable());
            }
            sleep(PAUSE).await;
        }
        self.shared.sessions.session(deadline).await
    }

    async fn attempt(
        &self,
        node: &mut LockNode,
        session: &Session,
        cancelled: &mut oneshot::Receiver<LockError>,
    ) -> Outcome {
        self.shared.state().wire.tags.insert(node.tag.clone());
        let is_blocked = node.is_blocked.subscribe();
        let tag = node.tag.clone();
        let may_wait = self.request.timeout.is_none_or(|timeout| !timeout.is_zero());
        let on_waiting = || self.shared.note_waiting(self.wait, &tag);
        let acquiring = async {
            let granted = node.acquire(session, may_wait, on_waiting).await?;
            if self.request.journal.is_some() {
                self.shared.read_token_space(session).await?;
                node.create_persistent(session, self.shared.in_flight.clone()).await?;
                self.shared.remember_paths(&self.request.requester, node.orphaned_companions());
            }
            Ok(granted)
        };
        tokio::select! {
            biased;
            found = acquiring => match found {
                Ok(granted) => Outcome::Granted(granted),
                Err(error) => Outcome::Failed(error),
            },
            error = cancelled => Outcome::Cancelled(error.unwrap_or(LockError::Closed)),
            () = session.ended() => Outcome::SessionEnded,
            () = self.timed_out(is_blocked) => Outcome::TimedOut,
        }
    }

    /// The deadline for establishing a session.
    fn connect_deadline(&self) -> Instant {
        let time_limit = self.request.timeout.map_or_else(
            || self.shared.sessions.server.options.session_timeout,
            |timeout| timeout.max(FIRST_RESPONSE_MIN),
        );
        let from = if self.request.timeout.is_some() { self.started } else { Instant::now() };
        // If the deadline overflows the clock, one day is just as good.
        from.checked_add(time_limit).unwrap_or(from + DAY)
    }

    /// Completes when the timeout has elapsed, and either a blocker is known or the server has had
    /// enough time to report one.
    async fn timed_out(&self, mut is_blocked: watch::Receiver<bool>) {
        let until = self.request.timeout.and_then(|timeout| self.started.checked_add(timeout));
        let Some(until) = until else { return std::future::pending().await };
        sleep_until(until.into()).await;
        tokio::select! {
            Ok(_) = is_blocked.wait_for(|is_blocked| *is_blocked) => {}
            () = sleep_until(self.connect_deadline().into()) => {}
        }
    }

    fn grant(&self, node: &LockNode, session: &Arc<Session>, granted: Granted) -> bool {
        let LockRequest { resource, mode, .. } = &self.request;
        let id = LockId::new(resource, *mode, granted.token);
        let grant = Grant {
            lock_id: id.clone(),
            resource: resource.clone(),
            mode: *mode,
            acquired_at: clock::now(),
            fencing_token: granted.token,
            zk_path: Some(granted.path.clone()),
        };
        let held = HeldLock {
            grant,
            details: self.details.clone(),
            path: granted.path,
            persistent: node.persistent.clone(),
            tag: node.tag.clone(),
            session: session.clone(),
        };
        let is_granted = self.shared.grant(self.wait, held);
        if let Some(watch) = granted.own_watch.filter(|_| is_granted) {
            self.shared.watch_node(id, session.clone(), watch);
        }
        is_granted
    }

    async fn timeout_error(&self, node: &LockNode, session: &Session) -> LockError {
        if !*node.is_blocked.borrow() {
            return self.shared.sessions.server.unavailable("the server did not respond in time");
        }
        LockError::Timeout {
            resource: self.request.resource.clone(),
            mode: self.request.mode,
            waited_ms: as_millis_u64(self.started.elapsed()),
            blockers: timeout(NAME_BLOCKERS_TIMEOUT, node.name_blockers(session, BLOCKERS_NAMED))
                .await
                .unwrap_or_else(|_| "other requesters".to_owned()),
        }
    }

    /// Deletes the node, if it may exist.
    async fn delete_node(&self, node: LockNode, session: Arc<Session>) {
        let (shared, wait, tag) = (self.shared.clone(), self.wait, node.tag.clone());
        let deleting = shared.handle.clone().spawn_boxed(async move {
            let tag = node.tag.clone();
            session.until_ended(node.delete(&session)).await;
            let mut state = shared.state();
            state.wire.tags.remove(&tag);
            state.client.confirm_removal(&Claim::Wait(wait));
        });
        // If this times out, the deletion continues in the background.
        let _ = timeout(DELETE_TIMEOUT, deleting).await;
        let mut state = self.shared.state();
        if state.wire.tags.contains(&tag) {
            state.client.mark_stale(self.request.requester.clone(), Claim::Wait(wait));
        }
    }
}
