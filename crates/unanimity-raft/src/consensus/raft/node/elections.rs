//! Decides when this node may start an election, and helps a leader to continue after an outage.
//!
//! Openraft measures the time since it last heard from the leader with a clock that keeps running
//! while the process is suspended (SIGSTOP, a paused virtual machine). So only the time during
//! which this process was running counts towards an election.
//!
//! Invariant: this only withholds or starts elections and heartbeats, so it cannot affect safety.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Duration, Instant, sleep};

use super::{Inner, State};
use crate::consensus::raft::message::{Answer, Request};
use crate::consensus::raft::types::{Number, Vote};

/// `led` is the vote under which this node was the leader when it last stopped.
pub(super) async fn run(inner: Arc<Inner>, led: Option<Vote>) {
    tokio::join!(count_silence(&inner), async {
        if let Some(vote) = led {
            resume_after_restart(&inner, vote).await;
        }
        resume_heartbeats(&inner).await;
    });
}

async fn count_silence(inner: &Inner) {
    let (step, mut last) = (inner.options.heartbeat_interval / 2, Instant::now());
    loop {
        sleep(step).await;
        let now = Instant::now();
        inner.silence_micros.fetch_add(micros((now - last).min(step * 2)), Ordering::Relaxed);
        last = now;
        inner.raft.runtime_config().elect(inner.is_alone() || inner.misses_leader());
    }
}

/// Starts an election as soon as a majority is running and has elected no other node. The followers
/// of a leader vote for it without waiting for their timeout.
async fn resume_after_restart(inner: &Inner, led: Vote) {
    loop {
        let is_missed = majority_responds(inner, |vote| vote <= led).await;
        if inner.vote() > led {
            return;
        }
        if is_missed {
            // An error means that openraft has stopped.
            let _ = inner.raft.trigger().elect(false).await;
            return;
        }
        sleep(inner.retry_pause()).await;
    }
}

/// A leader without a majority sends neither heartbeats nor new entries, so only a heartbeat from
/// here shows it that the majority is back.
async fn resume_heartbeats(inner: &Inner) {
    loop {
        sleep(inner.options.heartbeat_interval / 2).await;
        let is_cut_off = inner.is_leader() && matches!(*inner.state.borrow(), State::NoQuorum(_));
        if is_cut_off && majority_responds(inner, |_| true).await {
            let _ = inner.raft.trigger().heartbeat().await;
        }
    }
}

/// Asks the other voters for their votes, until those that `accepts` form a majority with this
/// node, or all have responded.
async fn majority_responds(inner: &Inner, accepts: impl Fn(Vote) -> bool + Copy) -> bool {
    let stored = inner.membership();
    let membership = stored.membership();
    let ask = |voter: Number| async move {
        let address = inner.peers.address_of(voter, membership.get_node(&voter))?;
        let timeout = inner.options.election_timeout / 2;
        let answer = inner.peers.call(&address, Request::Hello, timeout).await;
        matches!(answer, Ok(Answer::Hello { vote, .. }) if accepts(vote)).then_some(voter)
    };
    let others = membership.voter_ids().filter(|voter| *voter != inner.me);
    let mut answers: FuturesUnordered<_> = others.map(ask).collect();
    let mut agreed = vec![inner.me];
    while let Some(answer) = answers.next().await {
        agreed.extend(answer);
        let mut configurations = membership.get_joint_config().iter();
        if configurations
            .all(|it| agreed.iter().filter(|id| it.contains(id)).count() * 2 > it.len())
        {
            return true;
        }
    }
    false
}

pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

impl Inner {
    pub(in crate::consensus::raft) fn note_leader_heard(&self) {
        self.silence_micros.store(0, Ordering::Relaxed);
    }

    /// Whether no other node has led this one for an election timeout. Without an election,
    /// openraft keeps naming the last leader.
    pub(in crate::consensus::raft) fn misses_leader(&self) -> bool {
        self.silence_micros.load(Ordering::Relaxed) >= micros(self.options.election_timeout)
    }
}
