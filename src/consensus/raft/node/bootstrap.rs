//! Bootstraps a new cluster.
//!
//! A node that is the only one in its list bootstraps immediately. Otherwise the node with the
//! lowest id does so, after a majority has confirmed that they belong to no cluster. This stops a
//! node that lost its data from starting a second cluster. All other nodes wait to be contacted.
//! Invariant: one node list produces at most one cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::sleep;

use super::Inner;
use crate::consensus::raft::message::Answer;
use crate::consensus::raft::transport::PeerAddress;
use crate::consensus::raft::types::{Member, Number, number};
use crate::protocol::replica::Rules;

pub(super) async fn run(inner: Arc<Inner>) {
    let nodes = &inner.options.nodes;
    let is_first = nodes.iter().all(|node| inner.options.node_id <= node.id);
    if !is_first || !inner.log.is_empty() {
        return;
    }
    let others: Vec<_> =
        nodes.iter().filter(|node| node.id != inner.options.node_id).cloned().collect();
    let mut members = loop {
        if let Some(members) = uninitialized_majority(&inner, &others).await {
            break members;
        }
        sleep(inner.options.heartbeat_interval).await;
        if inner.raft.is_initialized().await.unwrap_or(true) {
            return;
        }
    };
    // Version 0.1.0 has no incarnations.
    let is_new = members.values().all(|member| member.incarnation.is_some());
    let birth = is_new.then(|| getrandom::u64().ok()).flatten();
    let rules = members.values().map(|member| member.rules).min().unwrap_or(0);
    for node in nodes {
        let member = members.entry(number(&node.id)).or_insert_with(|| Member::from(node));
        (member.birth, member.rules) = (birth, rules);
    }
    // The node may have joined a cluster in the meantime.
    if let Err(error) = inner.raft.initialize(members).await {
        tracing::info!(%error, "the cluster was already initialized by another node");
    }
}

/// The nodes that belong to no cluster, including this one, if they form a majority.
async fn uninitialized_majority(
    inner: &Inner,
    others: &[PeerAddress],
) -> Option<BTreeMap<Number, Member>> {
    let answers = inner.greet(others, inner.options.election_timeout).await;
    let own = inner.options.nodes.iter().find(|node| node.id == inner.options.node_id)?;
    let mut empty = vec![(own, inner.incarnation, Rules::LATEST.number())];
    for (other, answer) in others.iter().zip(answers) {
        match answer {
            Some(Answer::Hello { is_initialized: true, .. }) => return None,
            Some(Answer::Hello { incarnation, rules, .. }) => {
                empty.push((other, incarnation, rules))
            }
            _ => {}
        }
    }
    let is_majority = empty.len() > usize::midpoint(others.len(), 1);
    let member = |(node, incarnation, rules): (&PeerAddress, _, _)| {
        (number(&node.id), Member { incarnation, rules, ..Member::from(node) })
    };
    is_majority.then(|| empty.into_iter().map(member).collect())
}
