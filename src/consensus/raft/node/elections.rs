//! Prevents a node from starting a needless election after it was suspended.
//!
//! Openraft measures the time since it last heard from the leader with a clock that keeps running
//! while the process is suspended (SIGSTOP, a paused virtual machine). On waking, a follower would
//! start an election and depose a healthy leader. So only the time during which this process was
//! running counts towards an election. Invariant: this does not delay elections on a node that is
//! running normally.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Inner;

pub(super) async fn allow_elections(inner: Arc<Inner>) {
    let step = inner.options.heartbeat_interval / 2;
    // Openraft waits longer than this for a leader that it has heard from.
    let patience = inner.options.election_timeout;
    // A process that has just started was not suspended.
    let (mut silence, mut heard) = (patience, 0);
    let mut last = Instant::now();
    loop {
        let is_alone = inner.membership().voter_ids().count() <= 1;
        inner.raft.runtime_config().elect(silence >= patience || is_alone);
        sleep(step).await;
        let now = Instant::now();
        silence += (now - last).min(step * 2);
        last = now;
        let heard_now = inner.leader_heard.load(Ordering::Relaxed);
        if std::mem::replace(&mut heard, heard_now) != heard_now {
            silence = Duration::ZERO;
        }
    }
}
