//! Prevents needless elections, which would depose a healthy leader.
//!
//! Openraft measures the time since it last heard from the leader with a clock that keeps running
//! while the process is suspended (SIGSTOP, a paused virtual machine). So only the time during
//! which this process was running counts towards an election.
//!
//! Openraft 0.9 also has no pre-vote (Ongaro, "Consensus: Bridging Theory and Practice", 9.6): a
//! follower that is cut off keeps raising its term, and deposes the leader when it returns. So
//! elections are enabled only while a majority responds, and hears no leader either. Invariant:
//! this only ever withholds an election, so it cannot affect safety.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Duration, Instant, sleep};

use super::{Inner, State};
use crate::consensus::raft::message::{Answer, Request};
use crate::consensus::raft::types::Number;

pub(super) async fn run(inner: Arc<Inner>) {
    tokio::join!(count_silence(&inner), allow_elections(&inner));
}

async fn count_silence(inner: &Inner) {
    let (step, mut last) = (inner.options.heartbeat_interval / 2, Instant::now());
    loop {
        sleep(step).await;
        let now = Instant::now();
        inner.silence_micros.fetch_add(micros((now - last).min(step * 2)), Ordering::Relaxed);
        last = now;
    }
}

async fn allow_elections(inner: &Inner) {
    loop {
        let is_alone = inner.membership().voter_ids().count() <= 1;
        let is_allowed = is_alone
            || !inner.is_leader() && inner.misses_leader() && majority_misses_leader(inner).await;
        inner.raft.runtime_config().elect(is_allowed);
        sleep(inner.options.heartbeat_interval / 2).await;
    }
}

/// Asks the other voters, until a majority has agreed or all have responded.
async fn majority_misses_leader(inner: &Inner) -> bool {
    let stored = inner.membership();
    let membership = stored.membership();
    let ask = |voter: Number| async move {
        let address = inner.peers.address_of(voter, membership.get_node(&voter))?;
        let timeout = inner.options.election_timeout / 2;
        let answer = inner.peers.call(&address, Request::Hello, timeout).await;
        matches!(answer, Ok(Answer::Hello { hears_leader: false, .. })).then_some(voter)
    };
    let others = membership.voter_ids().filter(|voter| *voter != inner.me);
    let mut answers: FuturesUnordered<_> = others.map(ask).collect();
    let mut agreed = vec![inner.me];
    while let Some(answer) = answers.next().await {
        agreed.extend(answer);
        let mut configurations = membership.get_joint_config().iter();
        if configurations
            .any(|it| agreed.iter().filter(|id| it.contains(id)).count() * 2 > it.len())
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

    fn silence(&self) -> Duration {
        Duration::from_micros(self.silence_micros.load(Ordering::Relaxed))
    }

    /// Whether no other node has led this one for an election timeout. Without an election,
    /// openraft keeps naming the last leader.
    pub(in crate::consensus::raft) fn misses_leader(&self) -> bool {
        self.silence() >= self.options.election_timeout
    }

    /// Whether this node would object to an election.
    pub(in crate::consensus::raft) fn hears_leader(&self) -> bool {
        if self.is_leader() {
            return *self.state.borrow() == State::Healthy;
        }
        self.silence() < self.options.leader_lease()
    }
}
