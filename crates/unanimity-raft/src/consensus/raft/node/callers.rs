//! Notices that the other nodes cannot call this leader, and then hands over the leadership.
//!
//! A follower with a service calls its leader every second. If a majority has been silent for a
//! while, the leader asks them which nodes they reach, and `protocol::stepping_aside::leadership`
//! decides. Invariant: this only ever starts an election, so it cannot affect safety.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;
use tokio::time::{Duration, Instant, sleep};

use super::{Inner, State};
use crate::base::sync::lock;
use crate::consensus::raft::membership;
use crate::consensus::raft::message::{Answer, Request};
use crate::consensus::raft::types::Number;
use crate::protocol::stepping_aside::leadership::successors;

pub(super) async fn run(inner: Arc<Inner>) {
    // Together with the survey, this takes as long as it takes to replace a dead leader.
    let patience = inner.options.election_timeout / 2;
    let mut watched_since = Instant::now();
    loop {
        sleep(inner.options.heartbeat_interval / 2).await;
        if !inner.is_leader() || *inner.state.borrow() != State::Healthy {
            watched_since = Instant::now();
        } else if watched_since.elapsed() >= patience {
            let voters: BTreeSet<Number> = inner.membership().voter_ids().collect();
            let silent = silent_among(&inner, &voters, patience);
            if silent.len() * 2 > voters.len() {
                review(&inner, &voters, silent, patience).await;
                watched_since = Instant::now();
            }
        }
    }
}

/// The other voters that have not called this node for this long.
fn silent_among(inner: &Inner, voters: &BTreeSet<Number>, time: Duration) -> Vec<Number> {
    let called_at = lock(&inner.called_at);
    let is_silent = |it: &Number| called_at.get(it).is_none_or(|at| at.elapsed() >= time);
    voters.iter().copied().filter(|it| *it != inner.me && is_silent(it)).collect()
}

async fn review(inner: &Inner, voters: &BTreeSet<Number>, silent: Vec<Number>, time: Duration) {
    let (timeout, began) = (inner.options.election_timeout, Instant::now());
    let ask = |voter: Number| async move {
        match call(inner, voter, Request::Survey, timeout).await? {
            Answer::Reached(nodes) => Some((voter, nodes)),
            _ => None,
        }
    };
    let answers = join_all(silent.into_iter().map(ask)).await;
    // A node whose call has arrived in the meantime was only slow.
    let silent = silent_among(inner, voters, time + began.elapsed());
    let reached: BTreeMap<_, _> =
        answers.into_iter().flatten().filter(|(voter, _)| silent.contains(voter)).collect();
    if let Some(chosen) = successors(inner.me, voters, &reached) {
        membership::hand_over(inner, &chosen).await;
    }
}

/// Finds the other voters that respond to this node. Runs on a follower.
pub(in crate::consensus::raft) async fn survey(inner: &Inner) -> BTreeSet<Number> {
    let timeout = inner.options.election_timeout / 2;
    let greet = |voter: Number| async move {
        call(inner, voter, Request::Hello, timeout).await.map(|_| voter)
    };
    let others: Vec<Number> = inner.membership().voter_ids().filter(|it| *it != inner.me).collect();
    join_all(others.into_iter().map(greet)).await.into_iter().flatten().collect()
}

async fn call(inner: &Inner, node: Number, request: Request, timeout: Duration) -> Option<Answer> {
    let address = inner.peers.address_of(node, inner.membership().membership().get_node(&node))?;
    inner.peers.try_call(&address, request, timeout).await
}
