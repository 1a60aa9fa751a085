//! Sends this process's calls to the leader, one proposal at a time, and keeps the process's
//! session alive.
//!
//! Results come from this node's own state machine, when it applies the proposal. Invariants:
//! - A proposal is resent with the same number until it is applied. The number prevents it from
//!   being applied twice.
//! - "No majority" is reported only for a proposal that never left this process. For any other, the
//!   outcome is unknown.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use serde_json::value::{RawValue, to_raw_value};
use tokio::time::{Instant, sleep, sleep_until};

use super::{Call, Inner, State};
use crate::base::reply::Reply;
use crate::cluster::ClusterError;
use crate::consensus::raft::message::{Answer, ProposalError, Request};
use crate::consensus::raft::state_machine::{PendingCall, fail};
use crate::consensus::raft::transport::{PeerAddress, TransportError};
use crate::consensus::raft::types::Number;
use crate::protocol::replica::{Command, Proposal, Rules};

/// The maximum number of commands in a proposal. This many small commands make an entry of about 1
/// MB, and more would delay other proposals.
const COMMANDS_MAX: usize = 4_096;
/// The proposal timeout, as a multiple of the election timeout.
const TIMEOUT_FACTOR: u32 = 4;

pub(super) async fn run(inner: Arc<Inner>) {
    let mut proposer = Proposer { inner, number: 0, renewal: Instant::now() };
    while proposer.serve().await {}
}

struct Proposer {
    inner: Arc<Inner>,
    /// The number of the last proposal.
    number: u64,
    /// When the session must be renewed.
    renewal: Instant,
}

/// The result of sending a proposal to the leader.
enum Sent {
    /// The proposal is committed, and this node will apply it.
    Logged,
    /// The proposal may be in a log.
    Unknown,
    /// The proposal is not in any log.
    Failed,
}

impl Proposer {
    /// Sends one proposal if necessary. Returns false once the node has stopped.
    async fn serve(&mut self) -> bool {
        let is_leaving = self.inner.is_leaving.load(Ordering::SeqCst);
        tokio::select! {
            biased;
            () = self.inner.ended() => return false,
            () = self.inner.calls.ready() => {}
            () = sleep_until(self.renewal), if !is_leaving => {}
        }
        let mut calls = self.take();
        if self.renewal <= Instant::now() {
            self.renew(&mut calls);
        }
        if !calls.is_empty() {
            calls.splice(..0, self.upgrade().into_iter().chain(self.inner.retirement.repeat()));
            self.propose(calls).await;
        }
        true
    }

    fn take(&self) -> Vec<Call> {
        let mut commands = 0;
        self.inner.calls.take_while(|call| {
            let is_first = commands == 0;
            commands += call.commands.len();
            is_first || commands <= COMMANDS_MAX
        })
    }

    /// Precedes every proposal until the cluster has the latest rules, so that no command of this
    /// release is applied under earlier ones.
    fn upgrade(&self) -> Option<Call> {
        (self.inner.applied.replica().rules() < Rules::LATEST).then(|| Call {
            commands: vec![Command::Upgrade { rules: Rules::LATEST }],
            pending: PendingCall { count: 1, reply: Reply::new(drop) },
        })
    }

    /// Prepends a session renewal, because the other commands need a session.
    fn renew(&mut self, calls: &mut Vec<Call>) {
        let lease = self.inner.options.lease();
        let is_healthy = *self.inner.state.borrow() == State::Healthy;
        self.renewal =
            Instant::now() + if is_healthy { lease / 3 } else { self.inner.retry_pause() };
        if is_healthy && !self.inner.is_leaving.load(Ordering::SeqCst) {
            let pending = PendingCall { count: 1, reply: Reply::new(|_| ()) };
            calls.insert(0, Call { commands: vec![Command::KeepAlive { lease }], pending });
        }
    }

    async fn propose(&mut self, calls: Vec<Call>) {
        self.number += 1;
        let (mut commands, mut pending) = (Vec::new(), Vec::with_capacity(calls.len()));
        for call in calls {
            commands.extend(call.commands);
            pending.push(call.pending);
        }
        let (instance, number) = (self.inner.instance.clone(), self.number);
        let proposal = Proposal { instance, number, commands };
        let text = to_raw_value(&proposal).expect("commands always serialize to JSON").into();
        let applied = self.inner.applied.expect(number, pending);
        let timeout = self.inner.options.election_timeout * TIMEOUT_FACTOR;
        let error = tokio::select! {
            // Poll this first, so that an applied proposal is never reported as unknown.
            biased;
            _ = applied => return,
            error = self.send_until_applied(text, timeout) => error,
        };
        fail(self.inner.applied.take_pending(), || error.clone());
        if matches!(error, ClusterError::Unknown { .. }) {
            // The session may have expired.
            self.renewal = Instant::now();
        }
    }

    /// Keeps resending a proposal. The caller drops this future when the proposal is applied, so it
    /// returns only on failure.
    async fn send_until_applied(&self, text: Arc<RawValue>, timeout: Duration) -> ClusterError {
        let mut may_be_logged = false;
        let until = Instant::now() + timeout;
        let mut state = self.inner.state.subscribe();
        loop {
            let (leader, was_logged) = (self.inner.leader(), may_be_logged);
            // Set this first, because sending may be interrupted at any point.
            may_be_logged |= leader.is_some();
            let sent = tokio::select! {
                sent = self.send(&text, leader) => sent,
                () = sleep_until(until) => {
                    return abandoned_error("the leader did not respond in time", may_be_logged);
                }
                error = state_error(&mut state, may_be_logged) => return error,
            };
            match sent {
                Sent::Failed => may_be_logged = was_logged,
                Sent::Unknown => {}
                Sent::Logged => {
                    // This node usually applies it shortly. If it arrived in a snapshot instead,
                    // only resending it reveals that.
                    tokio::select! {
                        () = sleep(self.inner.options.election_timeout) => continue,
                        () = sleep_until(until) => {}
                        () = self.inner.ended() => {}
                    }
                    return abandoned_error(
                        "this node did not apply the replicated write in time",
                        true,
                    );
                }
            }
            tokio::select! {
                () = self.pause_for_leader() => {}
                () = sleep_until(until) => {
                    return abandoned_error("there is no leader", may_be_logged);
                }
                error = state_error(&mut state, may_be_logged) => return error,
            }
        }
    }

    /// Waits briefly, or until the leader changes.
    async fn pause_for_leader(&self) {
        let mut server = self.inner.raft.server_metrics();
        let leader = server.borrow_and_update().current_leader;
        let changed = server.wait_until(|now| now.current_leader != leader);
        tokio::select! {
            _ = changed => {}
            () = sleep(self.inner.retry_pause()) => {}
        }
    }

    async fn send(&self, text: &Arc<RawValue>, leader: Option<(Number, PeerAddress)>) -> Sent {
        let Some((leader, address)) = leader else { return Sent::Failed };
        if leader == self.inner.me {
            return sent(self.inner.submit(Arc::clone(text)).await);
        }
        let timeout = self.inner.options.election_timeout;
        match self.inner.peers.call(&address, Request::Propose(Arc::clone(text)), timeout).await {
            Ok(Answer::Proposed(answer)) => sent(answer),
            Err(TransportError::Refused(reason) | TransportError::TooLarge(reason)) => {
                tracing::warn!(leader = %address, %reason, "the cluster's leader rejected a write");
                Sent::Failed
            }
            Ok(_) | Err(_) => Sent::Unknown,
        }
    }
}

fn sent(answer: Result<(), ProposalError>) -> Sent {
    match answer {
        Ok(()) => Sent::Logged,
        Err(ProposalError::Lost) => Sent::Unknown,
        Err(ProposalError::NotLeader | ProposalError::NoQuorum(_) | ProposalError::Refused(_)) => {
            Sent::Failed
        }
    }
}

/// Completes when the node's state fails the proposal. Losing the majority does not fail a proposal
/// that may be in a log.
async fn state_error(
    state: &mut tokio::sync::watch::Receiver<State>,
    may_be_logged: bool,
) -> ClusterError {
    let ends = |state: &State| state.has_ended() || !may_be_logged && *state != State::Healthy;
    let error = match state.wait_for(ends).await {
        Ok(state) => state.error().unwrap_or(ClusterError::Closed),
        Err(_) => ClusterError::Closed,
    };
    if may_be_logged { abandoned_error(&error.to_string(), true) } else { error }
}

/// The error for an abandoned proposal. If it may be in a log, its outcome is unknown.
fn abandoned_error(reason: &str, may_be_logged: bool) -> ClusterError {
    let message = reason.to_owned();
    if may_be_logged {
        ClusterError::Unknown { message }
    } else {
        ClusterError::NoQuorum { message }
    }
}
