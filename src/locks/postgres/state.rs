//! The session that this process's requests and locks belong to. `protocol::lock_client` has the
//! requests and locks themselves.
//!
//! Invariant: a response or heartbeat from a session that has ended changes nothing, except that
//! its request is resent.

use std::time::Instant;

use super::shared::Inner;
use crate::locks::client::{self, Wire};
use crate::locks::{Grant, LockId, RequesterId, WaitId};
use crate::model::time::Timestamp;
use crate::protocol::lock_client::{Validity, Verdict};

/// The maximum number of candidates between two checks. The full search finds the cycles of any
/// others.
const CANDIDATES_MAX: usize = 10_000;

pub(super) type State = client::State<Inner>;

#[derive(Clone, Copy, Debug)]
pub(super) struct Session {
    pub(super) id: i64,
    /// A local time no later than `server_time`. Used to convert lease expiry times, which follow
    /// the server's clock.
    pub(super) local_time: Timestamp,
    pub(super) server_time: Timestamp,
}

#[derive(Default)]
pub(super) struct Sessions {
    current: Option<Session>,
    /// Lost sessions that may still have rows on the server.
    pub(super) ended: Vec<i64>,
    /// New waiters that other requesters may be waiting for.
    pub(super) candidates: Vec<RequesterId>,
}

impl Sessions {
    pub(super) fn current(&self, id: i64) -> Option<Session> {
        self.current.filter(|current| current.id == id)
    }
}

impl Inner {
    pub(super) fn begin_session(&self, session: Session) {
        self.step(|state| {
            self.set_session(state, session);
            // Hold the mutex, so that the end of this session cannot be published before its start.
            self.session.send_replace(Some(session.id));
        });
    }

    /// Records a heartbeat. Returns false if its session is no longer current.
    pub(super) fn renew_session(&self, renewed: Session) -> bool {
        self.step(|state| {
            let Some(current) = state.wire.current(renewed.id) else { return false };
            // Two heartbeats may be in flight.
            let is_later = renewed.local_time > current.local_time;
            self.set_session(state, if is_later { renewed } else { current });
            true
        })
    }

    fn set_session(&self, state: &mut State, session: Session) {
        state.wire.current = Some(session);
        let timeout = self.options.session_timeout;
        state.client.renew_session(Validity {
            // This leaves time for two heartbeats.
            suspend_at: session.local_time + timeout / 2,
            // This allows for up to 5% of clock drift between client and server.
            until: session.local_time + timeout * 19 / 20,
        });
    }

    pub(super) fn lose_session(&self, session: i64, reason: &str) {
        self.step(|state| {
            if state.wire.current(session).is_some() {
                self.end_session(state, || reason.to_owned());
            }
        });
    }

    /// Ends the current session, if there is one.
    pub(super) fn end_session(&self, state: &mut State, reason: impl FnOnce() -> String) {
        if let Some(session) = state.wire.current.take() {
            state.wire.ended.push(session.id);
            self.session.send_replace(None);
            state.client.lose_session(&reason());
        }
    }

    /// Records that a request of `session` is waiting in the server's queue.
    pub(super) fn waiting(&self, state: &mut State, id: WaitId, session: i64) {
        if state.wire.current(session).is_none() {
            return state.client.resend(id);
        }
        if state.client.waiting(id) && state.wire.candidates.len() < CANDIDATES_MAX {
            let requester = state.client.wait(id).map(|wait| wait.request.requester.clone());
            state.wire.candidates.extend(requester);
        }
        self.wait_began.notify_one();
    }

    /// Applies a grant made in a session. `sent` is the send time of the statement that returned
    /// it, or `None` for a notification.
    pub(super) fn granted(
        &self,
        state: &mut State,
        id: WaitId,
        (fencing_token, acquired_at): (u64, Timestamp),
        (session, sent): (i64, Option<Instant>),
    ) {
        let Some(session) = state.wire.current(session) else { return state.client.resend(id) };
        let Some(wait) = state.client.wait(id) else { return };
        let (resource, mode) = (wait.request.resource.clone(), wait.request.mode);
        let lock_id = LockId::new(&resource, mode, fencing_token);
        let grant = Grant { lock_id, resource, mode, acquired_at, fencing_token, zk_path: None };
        let by_server = Timestamp(session.local_time.0 + (acquired_at.0 - session.server_time.0));
        let lease_from = sent.map_or(by_server, |sent| self.driver.time_of(sent));
        if let Verdict::Unproven(_) = state.client.granted(self.now(), id, (grant, ()), lease_from)
        {
            state.client.resend(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::postgres::Server;
    use crate::locks::postgres::PostgresLockOptions;

    #[test]
    fn a_late_heartbeat_does_not_revive_an_ended_session() {
        let server = Server::parse("postgresql://localhost/unused", "a test").unwrap();
        let inner = Inner::new(server, PostgresLockOptions::default()).unwrap();
        let session = |id| Session { id, local_time: inner.now(), server_time: Timestamp(0) };
        inner.begin_session(session(1));
        assert!(inner.renew_session(session(1)));
        inner.lose_session(1, "it has ended");
        assert!(!inner.renew_session(session(1)) && inner.session_id().is_none());
        inner.begin_session(session(2));
        assert!(!inner.renew_session(session(1)));
        assert_eq!(inner.session_id(), Some(2));
    }
}
