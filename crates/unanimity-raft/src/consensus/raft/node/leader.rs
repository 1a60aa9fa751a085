//! Writes log entries while this node is the leader. Entries carry the proposals of all processes
//! and advance cluster time. Invariants:
//! - One entry is written at a time, and proposals that arrive in the meantime are batched into the
//!   next. An entry costs each node one sync, regardless of how many proposals it contains.
//! - An entry contains proposals exactly as their processes serialized them. Invalid ones are
//!   rejected here, because once in an entry they would stop every node.
//! - Cluster time advances only through entries, measured by the leader's monotonic clock.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ClientWriteError, RaftError as OpenraftError};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use super::{Inner, State};
use crate::base::clock;
use crate::consensus::raft::message::ProposalError;
use crate::consensus::raft::types::Payload;
use crate::model::decode::Decode;
use crate::model::time::Timestamp;
use crate::protocol::replica::{Proposal, STEP_MAX};

/// The maximum size of the proposals in an entry, unless a single one is larger.
const ENTRY_BYTES_MAX: usize = 1 << 20;

/// The minimum interval between entries that only advance the time.
const TICK_MIN: Duration = Duration::from_millis(10);

pub(in crate::consensus::raft) struct SubmittedProposal {
    pub(in crate::consensus::raft) proposal: Arc<RawValue>,
    pub(in crate::consensus::raft) reply: oneshot::Sender<Result<(), ProposalError>>,
}

/// Checks that every node of this version can apply a proposal.
pub(in crate::consensus::raft) fn check(proposal: &RawValue) -> Result<(), ProposalError> {
    let read = Proposal::decode(proposal.get());
    read.map(drop).map_err(|error| ProposalError::Refused(format!("invalid proposal: {error}")))
}

/// Like `protocol::replica::Entry`, but with the proposals left as raw JSON.
#[derive(Serialize)]
struct Entry<'a> {
    elapsed: Duration,
    at: Timestamp,
    proposals: Vec<&'a RawValue>,
}

pub(super) async fn run(inner: Arc<Inner>, submissions: mpsc::Receiver<SubmittedProposal>) {
    let mut leader = Leader { inner, submissions, last: None };
    while leader.serve().await {}
}

struct Leader {
    inner: Arc<Inner>,
    submissions: mpsc::Receiver<SubmittedProposal>,
    /// The term of this node's last entry, and when it was written.
    last: Option<(u64, Instant)>,
}

impl Leader {
    /// Writes one entry if necessary. Returns false once the node has stopped.
    async fn serve(&mut self) -> bool {
        let (due, is_needed) = self.due();
        let first = tokio::select! {
            () = self.inner.ended() => return false,
            first = self.submissions.recv() => first,
            () = sleep_until(due) => None,
        };
        match first {
            Some(first) => {
                let batch = self.collect(first);
                self.write(batch).await;
            }
            None if is_needed && self.is_writing() => self.write(Vec::new()).await,
            None => {}
        }
        true
    }

    /// When to run next, and whether an entry is needed then to advance cluster time towards a
    /// deadline.
    fn due(&self) -> (Instant, bool) {
        let now = Instant::now();
        if !self.is_writing() {
            return (now + self.inner.retry_pause(), false);
        }
        let deadline = {
            let replica = self.inner.applied.replica();
            replica.deadline().map(|deadline| deadline.since(replica.now()))
        };
        match (deadline, self.last) {
            (None, _) => (now + STEP_MAX, false),
            // One entry advances the time by at most `STEP_MAX`.
            (Some(left), Some((term, last))) if term == self.term() => {
                (last + left.clamp(TICK_MIN, STEP_MAX), true)
            }
            // The first entry of a term only starts its clock.
            (Some(_), _) => (now, true),
        }
    }

    fn is_writing(&self) -> bool {
        let is_transferring = self.inner.is_transferring.load(Ordering::SeqCst);
        !is_transferring && self.inner.is_leader() && *self.inner.state.borrow() == State::Healthy
    }

    fn term(&self) -> u64 {
        self.inner.vote().leader_id.term
    }

    /// Batches `first` with any other pending proposals.
    fn collect(&mut self, first: SubmittedProposal) -> Vec<SubmittedProposal> {
        let mut bytes = first.proposal.get().len();
        let mut batch = vec![first];
        while bytes < ENTRY_BYTES_MAX
            && let Ok(next) = self.submissions.try_recv()
        {
            bytes += next.proposal.get().len();
            batch.push(next);
        }
        batch
    }

    async fn write(&mut self, batch: Vec<SubmittedProposal>) {
        let written = match self.refusal() {
            Some(refusal) => Err(refusal),
            None => self.write_entry(&batch).await,
        };
        for submission in batch {
            // The caller may have stopped waiting.
            let _ = submission.reply.send(written.clone());
        }
    }

    fn refusal(&self) -> Option<ProposalError> {
        if !self.inner.is_leader() || self.inner.is_transferring.load(Ordering::SeqCst) {
            return Some(ProposalError::NotLeader);
        }
        match &*self.inner.state.borrow() {
            State::Healthy => None,
            State::NoQuorum(lost) => Some(ProposalError::NoQuorum(lost.message.clone())),
            State::Stopped(reason) => Some(ProposalError::Refused(reason.clone())),
            State::Closed => Some(ProposalError::Refused("the node is closed".to_owned())),
        }
    }

    /// Waits briefly for a majority to respond to a new leader, which rejects writes until then.
    async fn first_response(&self) {
        if !self.inner.is_alone() {
            let mut data = self.inner.raft.data_metrics();
            let responded = data.wait_until(|data| data.last_quorum_acked.is_some());
            let _ = timeout(self.inner.retry_pause(), responded).await;
        }
    }

    async fn write_entry(&mut self, batch: &[SubmittedProposal]) -> Result<(), ProposalError> {
        let (now, term) = (Instant::now(), self.term());
        let elapsed = match self.last {
            Some((last_term, last)) if last_term == term => now - last,
            _ => {
                self.first_response().await;
                Duration::ZERO
            }
        };
        let proposals = batch.iter().map(|submission| &*submission.proposal).collect();
        let entry = Entry { elapsed, at: clock::now(), proposals };
        let text = to_raw_value(&entry).expect("an entry always serializes to JSON");
        self.last = Some((term, now));
        let write = self.inner.raft.client_write(Payload::Entry(text.into()));
        let Some(written) = self.inner.while_leading(write).await else {
            return Err(ProposalError::Lost);
        };
        match written {
            Ok(_) => Ok(()),
            // Also returned by a leader that has not heard from a majority recently.
            Err(OpenraftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                Err(ProposalError::NotLeader)
            }
            Err(OpenraftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => {
                Err(ProposalError::Lost)
            }
            Err(error) => {
                if !self.inner.state.borrow().has_ended() {
                    tracing::warn!(%error, "could not determine whether a log entry was written");
                }
                Err(ProposalError::Lost)
            }
        }
    }
}
