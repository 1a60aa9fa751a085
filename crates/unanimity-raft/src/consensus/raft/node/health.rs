//! Monitors whether this node is still running and can reach a majority.
//!
//! A leader is unhealthy if no majority has responded for two election timeouts. Any other node is
//! unhealthy if it has had no leader for that long. Listeners are notified of each change once.

use std::sync::Arc;

use openraft::async_runtime::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use openraft::{Instant as _, ServerState};
use tokio::time::{Duration, Instant, sleep};

use super::{Inner, State};
use crate::cluster::QuorumLost;
use crate::consensus::raft::membership;
use crate::consensus::raft::transport::PeerAddress;
use crate::consensus::raft::types::{Metrics, Types};

pub(super) async fn run(inner: Arc<Inner>) {
    monitor(&inner).await;
    let stopped = inner.state.borrow().quorum_lost(&inner.options.node_id);
    if stopped.is_some() {
        notify(&inner, stopped.as_ref());
    }
    // A node that the others reject must stop voting.
    let _ = inner.raft.shutdown().await;
}

async fn monitor(inner: &Inner) {
    let mut server = inner.raft.server_metrics();
    let mut healthy_at = Instant::now();
    // A follower's metrics also change with every message from its leader.
    let role = |it: &RaftServerMetrics<Types>| (it.state, it.vote, it.current_leader);
    let mut known = None;
    loop {
        let is_running = tokio::select! {
            () = inner.ended() => return,
            changed = server.wait_until(move |now| Some(role(now)) != known) => {
                changed.map(|now| known = Some(role(&now))).is_ok()
            }
            () = sleep(inner.options.heartbeat_interval) => true,
        };
        let metrics = inner.metrics();
        if let Err(reason) = check_running(&metrics, is_running) {
            // Closing a node also stops it, but that is not an error.
            if inner.set_state(State::Stopped(reason.clone())) {
                tracing::error!(node = %inner.options.node_id, %reason, "stopping this node");
            }
            return;
        }
        healthy_at = last_healthy(inner, &metrics).unwrap_or(healthy_at).max(healthy_at);
        tokio::select! {
            () = inner.ended() => return,
            () = check_quorum(inner, &metrics, healthy_at) => {}
        }
        compact(inner, &metrics).await;
    }
}

/// Compacts the log based on its size, since openraft only counts entries.
async fn compact(inner: &Inner, metrics: &Metrics) {
    if inner.log.bytes() <= inner.options.log_bytes_max {
        return;
    }
    // An error means that openraft has stopped, which the next iteration detects.
    if metrics.last_applied > metrics.snapshot {
        let _ = inner.raft.trigger().snapshot().await;
    }
    if let Some(snapshot) = metrics.snapshot {
        let _ = inner.raft.trigger().purge_log(snapshot.index).await;
    }
}

fn check_running(metrics: &Metrics, is_running: bool) -> Result<(), String> {
    match &metrics.running_state {
        Err(error) => Err(format!("{error}; check the disk, then restart the node")),
        Ok(()) if !is_running => Err("the Raft task exited; restart the node".to_owned()),
        Ok(()) => Ok(()),
    }
}

/// When the node was last healthy, according to these metrics.
fn last_healthy(inner: &Inner, metrics: &Metrics) -> Option<Instant> {
    let now = Instant::now();
    if metrics.state == ServerState::Leader {
        if inner.is_alone() {
            return Some(now);
        }
        return now.checked_sub(metrics.last_quorum_acked?.elapsed());
    }
    let leader = metrics.current_leader.filter(|leader| *leader != inner.me);
    leader.filter(|_| !inner.misses_leader()).map(|_| now)
}

async fn check_quorum(inner: &Inner, metrics: &Metrics, healthy_at: Instant) {
    let silence = healthy_at.elapsed();
    if silence <= inner.options.election_timeout * 2 {
        if inner.set_state(State::Healthy) {
            inner.raft.runtime_config().heartbeat(true);
            notify(inner, None);
        }
        return;
    }
    // Report the loss only once, even though the reasons keep changing.
    if *inner.state.borrow() != State::Healthy {
        return;
    }
    let lost = quorum_lost(inner, metrics, silence);
    tracing::warn!(reason = %lost.message, "cannot reach a majority of the cluster");
    if inner.set_state(State::NoQuorum(lost)) {
        if metrics.state == ServerState::Leader {
            // Stop heartbeats, or a node that still receives them would consider the cluster
            // healthy.
            inner.raft.runtime_config().heartbeat(false);
        }
        // Find all unreachable nodes, including those that were not called recently.
        inner.greet(&others(inner, metrics), inner.options.election_timeout / 2).await;
        let lost = quorum_lost(inner, metrics, silence);
        inner.set_state(State::NoQuorum(lost.clone()));
        notify(inner, Some(&lost));
    }
}

fn quorum_lost(inner: &Inner, metrics: &Metrics, silence: Duration) -> QuorumLost {
    let problem = if metrics.state == ServerState::Leader {
        "has not heard from a majority"
    } else {
        "has had no leader"
    };
    let (node, failures) = (inner.options.node_id.clone(), inner.peers.failures());
    let needed = membership::needed_majority(metrics);
    let message = format!(
        "node {node} {problem} for {silence:.1?} and needs {needed}; failed calls: {failures}"
    );
    let ids = others(inner, metrics).into_iter().map(|address| address.id);
    let unreachable = ids.filter(|id| inner.peers.has_failed(id)).collect();
    QuorumLost { node, unreachable, message }
}

fn others(inner: &Inner, metrics: &Metrics) -> Vec<PeerAddress> {
    let members = metrics.membership_config.membership().nodes();
    let others = members.filter(|(number, _)| **number != inner.me);
    others.filter_map(|(number, member)| inner.peers.address_of(*number, Some(member))).collect()
}

fn notify(inner: &Inner, lost: Option<&QuorumLost>) {
    for listener in inner.applied.listeners() {
        listener.quorum_changed(lost);
    }
}
