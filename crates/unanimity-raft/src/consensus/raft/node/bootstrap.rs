//! Bootstraps a new cluster.
//!
//! A node that is the only one in its list bootstraps immediately. Otherwise the node with the
//! lowest id does so, after a majority has confirmed that they belong to no cluster. This stops a
//! node that lost its data from starting a second cluster. All other nodes wait to be contacted.
//! Invariant: one node list produces at most one cluster.
//!
//! Lets one node continue alone after a majority lost its data, like etcd's `--force-new-cluster`.
//! An operator requests this by creating a file in the node's data directory, and accepts the loss
//! of any decisions that only the other nodes had. The other nodes' ids are retired, and the file
//! is removed once the new membership is durable.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use openraft::EntryPayload;
use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _};
use tokio::time::sleep;

use super::Inner;
use crate::consensus::raft::error::RaftError;
use crate::consensus::raft::log_store::LogStore;
use crate::consensus::raft::message::Answer;
use crate::consensus::raft::state_machine::Applied;
use crate::consensus::raft::transport::PeerAddress;
use crate::consensus::raft::types::{
    Entry, LogId, Member, Membership, Number, Payload, Vote, number,
};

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
    // A node without a data directory has no incarnation, and would forget the number.
    let is_new = members.values().all(|member| member.incarnation.is_some());
    let birth = is_new.then(|| getrandom::u64().ok()).flatten();
    for node in nodes {
        let member = members.entry(number(&node.id)).or_insert_with(|| Member::from(node));
        member.birth = birth;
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
    let mut empty = vec![(own, inner.incarnation)];
    for (other, answer) in others.iter().zip(answers) {
        match answer {
            Some(Answer::Hello { is_initialized: true, .. }) => return None,
            Some(Answer::Hello { incarnation, .. }) => empty.push((other, incarnation)),
            _ => {}
        }
    }
    let is_majority = empty.len() > usize::midpoint(others.len(), 1);
    let member = |(node, incarnation): (&PeerAddress, _)| {
        (number(&node.id), Member { incarnation, ..Member::from(node) })
    };
    is_majority.then(|| empty.into_iter().map(member).collect())
}

const REQUEST: &str = "force-new-cluster";

/// Makes this node the only member, if the request file exists in its data directory.
pub(super) async fn recover(
    data_dir: &Path,
    node_id: &str,
    log: &mut LogStore,
    applied: &Applied,
) -> Result<(), RaftError> {
    let (request, me) = (data_dir.join(REQUEST), number(node_id));
    if !request.exists() {
        return Ok(());
    }
    let membership = log.membership().unwrap_or_else(|| applied.membership());
    let (Some(last), Some(member)) = (log.last(), membership.get_node(&me)) else {
        return Err(RaftError::data(
            &request,
            "this node is not a member of any cluster; remove the file",
        ));
    };
    let others = membership.nodes().map(|(id, _)| *id).filter(|id| *id != me);
    let retired = others.map(|id| EntryPayload::Normal(Payload::Retire(id)));
    let alone = Membership::from(BTreeMap::from([(me, member.clone())]));
    let payloads = retired.chain([EntryPayload::Membership(alone)]);
    let entries = (last.index + 1..)
        .zip(payloads)
        .map(|(index, payload)| Entry { log_id: LogId::new(last.leader_id, index), payload });
    let written = log.blocking_append(entries.collect::<Vec<_>>()).await;
    written.map_err(|error| RaftError::Stopped(error.to_string()))?;
    // With a vote for another node, openraft would first wait for an election timeout.
    let term = log.vote().map_or(0, |vote| vote.leader_id.term).max(last.leader_id.term);
    let voted = log.save_vote(&Vote::new(term + 1, me)).await;
    voted.map_err(|error| RaftError::io(data_dir, error))?;
    fs::remove_file(&request).map_err(|error| RaftError::io(&request, error))?;
    tracing::warn!(
        node = node_id,
        "this node is now the cluster's only member; any data stored only on the other nodes \
         is lost"
    );
    Ok(())
}
