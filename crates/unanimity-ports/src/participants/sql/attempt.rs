//! Runs a coordination's statements, and either prepares them for a vote or commits them with the
//! decision row.
//!
//! This module validates the statements, leases a connection, cancels at the deadline, and retries
//! if nothing was kept. Invariants: a rejection is only reported if nothing was kept; if an attempt
//! is interrupted after something was sent, its outcome is unknown.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::base::failpoint;
use crate::model::failure::{Explanation, FailureKind};
use crate::model::outcome::{Decision, Vote};
use crate::participants::PrepareCall;
use crate::participants::last_resource::{DecideAnswer, DecideCall, RowCall};
use crate::protocol::DecisionStatus;
use crate::protocol::retry::{Backoff, Delays};

use super::cancellation::run_until;
use super::decision_row;
use super::in_flight::PrepareGuard;
use super::statement::Statement;
use super::{Dialect, Lease, Scope, Store, TIMEOUT_MAX};

/// The error when an abort or an earlier prepare has left a marker.
const ALREADY_FINISHED: &str = "this coordination was already aborted or prepared in this database";
/// The error when a decision row already exists.
const ALREADY_DECIDED: &str =
    "this coordination is already decided by a row in unanimity_decisions";

/// The maximum number of connections to try.
const ATTEMPTS_MAX: u32 = 3;

/// The back-off when other programs have taken all of the server's prepared transaction slots.
const FULL_BACKOFF: Delays =
    Backoff::doubling(Duration::from_millis(10), Duration::from_millis(250));

/// Why a coordination's statements were neither prepared nor committed.
#[derive(Debug)]
pub enum AttemptError {
    /// Nothing was kept.
    Refused(Explanation),
    /// Nothing was kept, because an earlier attempt left a marker or a decision row.
    AlreadyFinished,
    /// The statements may have been prepared or committed.
    Unknown(String),
    /// Nothing was kept, because the connection failed. Another connection may work.
    Disconnected(String),
    /// Nothing was kept, because a statement met an outage. Only the caller may repeat it.
    Outage(Explanation),
    /// Nothing was kept. The retry must describe each statement only after the preceding ones have
    /// run.
    Outdated(Explanation),
    /// Nothing was kept. A lock wait, shortened so as not to tie up a pooler's connection, timed
    /// out. The retry waits again.
    Blocked(Explanation),
    /// Nothing was kept. The server currently has no free slot for a prepared transaction.
    Full(String),
}

impl AttemptError {
    /// Converts a rejection to [`AttemptError::Blocked`] if a shortened lock wait caused it.
    pub fn or_blocked(self, is_short_wait_timeout: bool) -> Self {
        match self {
            Self::Refused(reason) if is_short_wait_timeout => Self::Blocked(reason),
            error => error,
        }
    }

    /// A rejection because of concurrent work, such as a later holder of a lock.
    pub fn conflict(reason: String) -> Self {
        Self::Refused(Explanation::conflict(reason))
    }

    pub fn reason(self) -> Explanation {
        match self {
            Self::AlreadyFinished => Explanation::conflict(ALREADY_FINISHED),
            Self::Unknown(reason) | Self::Disconnected(reason) => {
                Explanation::new(reason, FailureKind::Outage)
            }
            Self::Full(reason) => Explanation::new(reason, FailureKind::Overloaded),
            Self::Refused(reason)
            | Self::Outage(reason)
            | Self::Outdated(reason)
            | Self::Blocked(reason) => reason,
        }
    }
}

/// One attempt to run a coordination's statements.
pub struct Attempt<'a, D: Dialect> {
    pub store: &'a Store<D>,
    pub scope: &'a Scope<D::Names>,
    pub call: &'a PrepareCall,
    pub statements: &'a [Statement<'a>],
    /// Nothing is sent after this time.
    pub deadline: Instant,
    /// Whether each statement is described only after the preceding ones have run.
    pub is_sequential: bool,
    guard: &'a PrepareGuard,
}

/// Handles a prepare, and returns the vote.
pub(super) async fn vote<D: Dialect>(
    store: &Store<D>,
    call: &PrepareCall,
    mut slot: D::Slot,
) -> Vote {
    let abort = |reason| Vote::Abort { reason };
    let scope = match store.attached() {
        Ok(scope) => scope,
        Err(reason) => return Vote::Unreachable { reason: reason.into() },
    };
    let statements = match Statement::read_all::<D>(call) {
        Ok(statements) if statements.is_empty() => return Vote::ReadOnly,
        Ok(statements) => statements,
        Err(reason) => return abort(reason),
    };
    let Some(guard) = store.prepares.start(call.id()) else {
        let reason = "a prepare of this coordination is already running".into();
        return Vote::Unknown { reason };
    };
    let (scope, statements, guard) = (&*scope, &statements[..], &guard);
    let deadline = Instant::now() + call.timeout.min(TIMEOUT_MAX);
    let attempt = Attempt { store, scope, call, statements, deadline, is_sequential: false, guard };
    if statements.iter().all(|statement| D::is_read(statement.text))
        && let Some(vote) = attempt.read().await
    {
        return vote;
    }
    failpoint::hit("store_prepare", scope.store.as_str());
    let prepared = match D::admitted(&attempt, &mut slot).await {
        Ok(()) => attempt.run(None).await,
        Err(error) => Err(error),
    };
    match prepared {
        Ok(lease) => {
            D::keep(&attempt, lease, slot);
            failpoint::hit("store_staged", scope.store.as_str());
            Vote::Commit
        }
        Err(AttemptError::Unknown(reason)) => Vote::Unknown { reason: reason.into() },
        Err(error @ (AttemptError::Disconnected(_) | AttemptError::Outage(_))) => {
            Vote::Unreachable { reason: error.reason() }
        }
        Err(AttemptError::AlreadyFinished) => {
            match timeout(call.timeout, D::has_committed(store, scope, call.id())).await {
                Ok(Ok(true)) => call.committed_before(),
                _ => abort(AttemptError::AlreadyFinished.reason()),
            }
        }
        Err(error) => abort(error.reason()),
    }
}

/// Commits the operations together with the decision row.
pub(super) async fn decide<D: Dialect>(store: &Store<D>, call: &DecideCall) -> DecideAnswer {
    let refused = |reason| DecideAnswer::Refused { reason };
    let work = &call.work;
    let scope = match store.attached() {
        Ok(scope) => scope,
        Err(reason) => return DecideAnswer::Unreachable { reason: reason.into() },
    };
    let statements = match Statement::read_all::<D>(work) {
        Ok(statements) => statements,
        Err(reason) => return refused(reason),
    };
    let Some(guard) = store.prepares.start(work.id()) else {
        let message = "this coordination is already running in this store".to_owned();
        return DecideAnswer::Unknown { message };
    };
    let (scope, statements, guard) = (&*scope, &statements[..], &guard);
    // Cancel before the caller's deadline, to leave time for a definite response from the server.
    let deadline = Instant::now() + work.timeout.min(TIMEOUT_MAX) * 19 / 20;
    let attempt =
        Attempt { store, scope, call: work, statements, deadline, is_sequential: false, guard };
    let row = decision_row::insert::<D>(
        scope,
        work.id(),
        Decision::Commit,
        (&call.read_only, work.attempt),
    );
    failpoint::hit("store_decide", scope.store.as_str());
    match attempt.run(Some(&row)).await {
        Ok(_) => {
            failpoint::hit("store_decided", scope.store.as_str());
            DecideAnswer::Committed
        }
        Err(AttemptError::Unknown(message)) => DecideAnswer::Unknown { message },
        Err(error @ (AttemptError::Disconnected(_) | AttemptError::Outage(_))) => {
            DecideAnswer::Unreachable { reason: error.reason() }
        }
        Err(AttemptError::AlreadyFinished) => {
            let row = RowCall { id: work.id().clone(), timeout: work.timeout };
            match decision_row::read(store, &row).await {
                DecisionStatus::Decided { decision: Decision::Commit, .. } => {
                    DecideAnswer::CommittedBefore
                }
                _ => refused(Explanation::conflict(ALREADY_DECIDED)),
            }
        }
        Err(error) => refused(error.reason()),
    }
}

impl<D: Dialect> Attempt<'_, D> {
    /// The time remaining until the deadline.
    pub fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// The time since the attempt started.
    pub fn elapsed(&self) -> Duration {
        self.call.timeout.min(TIMEOUT_MAX).saturating_sub(self.left())
    }

    /// Prepares the statements, or commits them together with `row`. Returns the connection that
    /// was used.
    async fn run(&self, row: Option<&str>) -> Result<Lease<D>, AttemptError> {
        let (mut tries, mut is_sequential) = (1, false);
        let mut delays = FULL_BACKOFF;
        let mut turn: Option<tokio::sync::MutexGuard<'_, ()>> = None;
        loop {
            let mut lease = self.lease().await.map_err(AttemptError::Disconnected)?;
            let key = Some(D::cancel_key(&mut lease));
            let attempt = Self { is_sequential, ..*self };
            let work = async {
                match row {
                    Some(row) => D::decide(&attempt, &mut lease, row).await,
                    None => D::prepare(&attempt, &mut lease).await,
                }
            };
            let (ended, is_cancelled) =
                run_until(self.store, key, self.cancelled_or_expired(), work).await;
            if is_cancelled {
                lease.discard();
            }
            drop(turn.take());
            match ended {
                Ok(Ok(())) => {
                    if row.is_none() && !D::KEEPS_CONNECTIONS {
                        self.store.pool.reserve(self.call.id());
                    }
                    return Ok(lease);
                }
                // The server may have restarted, in which case all idle connections are broken.
                Ok(Err(AttemptError::Disconnected(_))) if tries < ATTEMPTS_MAX => {
                    self.store.pool.drop_idle();
                    tries += 1;
                }
                Ok(Err(AttemptError::Outdated(_))) if !is_sequential => is_sequential = true,
                Ok(Err(AttemptError::Blocked(_))) if !self.left().is_zero() => {
                    drop(lease);
                    turn = tokio::select! {
                        biased;
                        turn = self.store.pool.retry_turn.lock() => Some(turn),
                        () = sleep(self.left() / 4) => None,
                        () = self.guard.cancelled() => None,
                    };
                }
                Ok(Err(AttemptError::Full(_))) if self.left() > delays.peek() => {
                    drop(lease);
                    tokio::select! {
                        () = sleep(delays.advance()) => {}
                        () = self.guard.cancelled() => {}
                    }
                }
                // After a failover, only a new connection finds the primary.
                Ok(Err(error @ AttemptError::Outage(_))) => {
                    lease.discard();
                    self.store.pool.drop_idle();
                    return Err(error);
                }
                Ok(Err(error)) => return Err(error),
                Err(reason) => return Err(AttemptError::Unknown(reason)),
            }
        }
    }

    /// Runs statements that appear to be reads. Returns `None` if one of them turns out to write.
    async fn read(&self) -> Option<Vote> {
        let abort = |reason| Some(Vote::Abort { reason });
        let mut lease = match self.lease().await {
            Ok(lease) => lease,
            Err(reason) => return Some(Vote::Unreachable { reason: reason.into() }),
        };
        let key = Some(D::cancel_key(&mut lease));
        let work = D::read(self, &mut lease);
        let (ended, is_cancelled) =
            run_until(self.store, key, self.cancelled_or_expired(), work).await;
        if is_cancelled {
            lease.discard();
        }
        match ended {
            Ok(Ok(true)) => Some(Vote::ReadOnly),
            Ok(Ok(false)) => None,
            // Reads leave nothing behind, even if they are interrupted.
            Ok(Err(reason)) => abort(reason),
            Err(reason) => abort(Explanation::new(reason, FailureKind::Timeout)),
        }
    }

    /// Leases a connection. If this fails, nothing was sent, so the failure is definite.
    async fn lease(&self) -> Result<Lease<D>, String> {
        tokio::select! {
            () = self.guard.cancelled() => Err("it was aborted before it started".to_owned()),
            lease = self.store.lease_until(self.deadline) => lease,
        }
    }

    /// Waits until the deadline, or until an abort cancels the prepare.
    pub async fn cancelled_or_expired(&self) {
        tokio::select! {
            () = self.guard.cancelled() => {}
            () = sleep_until(self.deadline) => {}
        }
    }
}
