//! Linearizable reads using `ReadIndex` (Ongaro, "Consensus: Bridging Theory and Practice", 6.4).
//!
//! The leader confirms its leadership with a majority, and returns the last committed entry. The
//! read runs once this node has applied that entry. No clock is involved. Reads that arrive during
//! a round are batched into the next one.

use std::sync::{Arc, OnceLock};

use openraft::ReadPolicy;
use openraft::errors::{LinearizableReadError, RaftError as OpenraftError};
use tokio::time::{Instant, sleep, sleep_until};

use super::{Inner, State};
use crate::cluster::{ClusterError, ReplicaReader};
use crate::consensus::raft::message::{Answer, ProposalError, Request};

/// The read timeout, as a multiple of the election timeout. Reads are always safe to retry.
const TIMEOUT_FACTOR: u32 = 2;

pub(super) async fn run(inner: Arc<Inner>) {
    loop {
        tokio::select! {
            biased;
            () = inner.ended() => return,
            () = inner.reads.ready() => {}
        }
        let readers = inner.reads.drain();
        let until = Instant::now() + inner.options.election_timeout * TIMEOUT_FACTOR;
        let index = OnceLock::new();
        let ready = tokio::select! {
            ready = wait_until_current(&inner, &index) => ready,
            () = inner.ended() => Err(end_error(&inner)),
            () = sleep_until(until) => {
                Err(index.get().map_or_else(|| no_leader(&inner), |index| behind(&inner, *index)))
            }
        };
        answer(&inner, readers, &ready);
        let failure = inner.applied.replica().archive_failure().map(str::to_owned);
        if let Some(reason) = failure {
            inner.set_state(State::Stopped(reason));
        }
    }
}

fn no_leader(inner: &Inner) -> ClusterError {
    let failures = inner.peers.failures();
    ClusterError::NoQuorum { message: format!("no leader responded; failed calls: {failures}") }
}

fn behind(inner: &Inner, index: u64) -> ClusterError {
    let applied = *inner.applied.index().borrow();
    let message = format!("it is catching up, and has applied {applied} of {index} log entries");
    ClusterError::Behind { message }
}

fn end_error(inner: &Inner) -> ClusterError {
    inner.state.borrow().error().unwrap_or(ClusterError::Closed)
}

fn answer(inner: &Inner, readers: Vec<ReplicaReader>, ready: &Result<(), ClusterError>) {
    for reader in readers {
        match ready {
            Ok(()) => inner.applied.with_replica(|replica| reader(Ok(replica))),
            Err(error) => reader(Err(error.clone())),
        }
    }
}

/// Waits until this node has applied everything that was committed at the time of the call.
/// `known` receives the index of the last such entry.
async fn wait_until_current(inner: &Inner, known: &OnceLock<u64>) -> Result<(), ClusterError> {
    loop {
        if let Some(index) = request_index(inner).await {
            known.get_or_init(|| index);
            let mut applied = inner.applied.index();
            let reached = applied.wait_for(|applied| *applied >= index).await;
            return reached.map(drop).map_err(|_| ClusterError::Closed);
        }
        sleep(inner.retry_pause()).await;
    }
}

async fn request_index(inner: &Inner) -> Option<u64> {
    let (leader, address) = inner.leader()?;
    if leader == inner.me {
        return read_index(inner).await.ok();
    }
    let timeout = inner.options.election_timeout;
    match inner.peers.call(&address, Request::ReadIndex, timeout).await {
        Ok(Answer::ReadIndex(Ok(index))) => Some(index),
        _ => None,
    }
}

/// Returns the entry that a read must wait for. Runs on the leader.
pub(in crate::consensus::raft) async fn read_index(inner: &Inner) -> Result<u64, ProposalError> {
    match inner.raft.get_read_log_id(ReadPolicy::ReadIndex).await {
        Ok((read, _)) => Ok(read.index()),
        Err(OpenraftError::APIError(LinearizableReadError::ForwardToLeader(_))) => {
            Err(ProposalError::NotLeader)
        }
        Err(OpenraftError::APIError(LinearizableReadError::QuorumNotEnough(error))) => {
            Err(ProposalError::NoQuorum(error.to_string()))
        }
        Err(OpenraftError::Fatal(error)) => Err(ProposalError::Refused(error.to_string())),
    }
}
