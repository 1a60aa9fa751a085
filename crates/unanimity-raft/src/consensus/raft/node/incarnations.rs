//! Records each node's incarnation in the membership, and rejects nodes whose data does not match.
//!
//! A node announces itself to the others when it starts, and to the leader until its incarnation is
//! recorded. Every request carries the incarnations of the sender and the receiver, so responses
//! from a node that has forgotten its promises never count. Nodes without an incarnation (no
//! data directory) are accepted.
//!
//! Invariant: a node stops participating if it learns of a later incarnation of its data, or of
//! different data under its id.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use openraft::ChangeMembers;
use tokio::time::{sleep, timeout};

use super::{Inner, State};
use crate::base::sync::lock;
use crate::consensus::raft::incarnation::Incarnation;
use crate::consensus::raft::membership;
use crate::consensus::raft::message::{Answer, Request, Route};
use crate::consensus::raft::server::removed_message;
use crate::consensus::raft::transport::{PeerAddress, TransportError};
use crate::consensus::raft::types::{Member, Number, number};

const NEW_NODE_HINT: &str = "start the node with a new id and an empty data_dir, and run \
    `unanimity raft add-node NEW_ID=HOST:PORT --config FILE`";

/// Keeps running on a node that stopped because of its data, so that all other nodes find out.
pub(super) async fn run(inner: Arc<Inner>) {
    let work = async {
        introduce(&inner, &inner.others()).await;
        loop {
            sleep(inner.options.heartbeat_interval).await;
            if inner.is_leader() {
                record(&inner).await;
                membership::finish_interrupted(&inner).await;
            } else if inner.incarnation.is_some() && !inner.is_recorded() {
                let has_ended = inner.state.borrow().has_ended();
                let leader =
                    inner.leader().filter(|_| !has_ended).map(|(_, address)| vec![address]);
                introduce(&inner, &leader.unwrap_or_else(|| inner.others())).await;
            }
        }
    };
    let mut state = inner.state.subscribe();
    tokio::select! {
        _ = state.wait_for(|state| *state == State::Closed) => {}
        () = work => {}
    }
}

/// Sends this node's incarnation to other nodes, and checks the one that they have recorded.
async fn introduce(inner: &Inner, to: &[PeerAddress]) {
    let Some(own) = inner.incarnation else { return };
    for (other, answer) in to.iter().zip(inner.greet(to, inner.options.election_timeout).await) {
        let Some(Answer::Hello { incarnation, recorded, .. }) = answer else { continue };
        let _ = inner.record_incarnation(&other.id, incarnation);
        if let Some(recorded) = recorded.filter(|recorded| !own.continues(*recorded)) {
            inner.refuse_incarnation(recorded, &other.id);
        }
    }
}

/// Records new incarnations in the membership. Runs on the leader.
async fn record(inner: &Inner) {
    // If an operator's change is in progress, leave this for the next iteration.
    let Ok(_changing) = inner.membership_changes.try_write() else { return };
    let unrecorded = inner.unrecorded();
    if unrecorded.is_empty() {
        return;
    }
    let writing = inner.raft.change_membership(ChangeMembers::SetNodes(unrecorded), true);
    let writing = inner.while_leading(writing);
    if let Ok(Some(Err(error))) = timeout(inner.options.election_timeout * 2, writing).await {
        tracing::debug!(%error, "could not record the ids of the nodes' data; will retry");
    }
}

impl Inner {
    /// Stops this node if the first member that responds rejects it, or has removed it.
    pub(in crate::consensus::raft) async fn check_acceptance(&self) {
        let (others, id) = (self.others(), &self.options.node_id);
        let timeout = self.options.election_timeout;
        let hello = |to| async move { (to, self.peers.call(to, Request::Hello, timeout).await) };
        let mut answers: FuturesUnordered<_> = others.iter().map(hello).collect();
        while let Some((other, answer)) = answers.next().await {
            match answer {
                Ok(Answer::Hello { recorded: Some(recorded), .. }) => {
                    if self.incarnation.is_some_and(|own| !own.continues(recorded)) {
                        self.refuse_incarnation(recorded, &other.id);
                    }
                    return;
                }
                Err(TransportError::Refused(reason)) if reason == removed_message(id) => {
                    self.set_state(State::Stopped(format!(
                        "{reason}. To replace it, {NEW_NODE_HINT}"
                    )));
                    return;
                }
                _ => {}
            }
        }
    }

    /// The last recorded incarnation of a node.
    pub(in crate::consensus::raft) fn recorded(&self, id: &str) -> Option<Incarnation> {
        self.membership().membership().get_node(&number(id))?.incarnation
    }

    /// The incarnation that a member's data must continue. A member that missed the bootstrap makes
    /// promises before it is recorded, so until then the one that this node has seen counts.
    pub(in crate::consensus::raft) fn expected(&self, id: &str) -> Option<Incarnation> {
        let recorded = self.membership().membership().get_node(&number(id))?.incarnation;
        let first = recorded.or_else(|| self.peers.first_contacts.of(id));
        first.or_else(|| lock(&self.last_incarnations).get(id).copied())
    }

    fn is_recorded(&self) -> bool {
        self.recorded(&self.options.node_id) == self.incarnation
    }

    /// The members whose latest incarnation is not recorded yet.
    fn unrecorded(&self) -> BTreeMap<Number, Member> {
        let last_incarnations = lock(&self.last_incarnations);
        let mut unrecorded = BTreeMap::new();
        for (number, member) in self.membership().nodes() {
            let is_self = *number == self.me;
            let first = || self.peers.first_contacts.of(&member.id);
            let seen = last_incarnations.get(&member.id).copied().or_else(first);
            let last = if is_self { self.incarnation } else { seen };
            if let Some(last) = last
                && member.incarnation.is_none_or(|known| last.supersedes(known))
            {
                unrecorded.insert(*number, Member { incarnation: Some(last), ..member.clone() });
            }
        }
        unrecorded
    }

    /// Checks the incarnations of a request's sender and receiver. The error explains why the
    /// request is rejected.
    pub(in crate::consensus::raft) fn check_route(
        &self,
        from: &str,
        route: Route,
    ) -> Result<(), String> {
        if let Some(expected) = route.to
            && self.incarnation.is_none_or(|own| !own.continues(expected))
        {
            return Err(self.refuse_incarnation(expected, from));
        }
        match self.record_incarnation(from, route.from) {
            Some(reason) => Err(reason),
            None => Ok(()),
        }
    }

    /// Records a node's incarnation. Returns an error message if that node has forgotten its
    /// promises.
    pub(in crate::consensus::raft) fn record_incarnation(
        &self,
        from: &str,
        incarnation: Option<Incarnation>,
    ) -> Option<String> {
        let (incarnation, recorded) = (incarnation?, self.recorded(from));
        if recorded.is_none()
            && self.expected(from).is_some_and(|seen| !incarnation.shares_directory(seen))
        {
            // Keep the first directory, which the leader is about to record.
            return Some(lost_data_message(from));
        }
        if recorded.is_none()
            && self.has_member(from)
            && !self.state.borrow().has_ended()
            && let Err(error) = self.peers.first_contacts.note(from, incarnation)
        {
            return Some(error.to_string());
        }
        let is_new = {
            let mut last_incarnations = lock(&self.last_incarnations);
            let last = last_incarnations.get(from).copied();
            // A request sent before a restart may arrive late.
            let is_new = last.is_none_or(|last| !last.continues(incarnation));
            if is_new {
                last_incarnations.insert(from.to_owned(), incarnation);
            }
            is_new
        };
        if recorded.is_none_or(|recorded| incarnation.continues(recorded)) {
            return None;
        }
        let reason = lost_data_message(from);
        if is_new {
            tracing::error!(
                node = %self.options.node_id,
                %reason,
                "rejected a cluster node that has lost its data"
            );
        }
        Some(reason)
    }

    /// Why a member is rejected, if its last request came from data other than the recorded
    /// incarnation.
    pub(in crate::consensus::raft) fn refusal_of(&self, member: &Member) -> Option<String> {
        let last_incarnations = lock(&self.last_incarnations);
        let (last, recorded) = (last_incarnations.get(&member.id)?, member.incarnation?);
        (!last.continues(recorded)).then(|| lost_data_message(&member.id))
    }

    /// Handles an incarnation that this node's data does not continue. The node stops, unless its
    /// own cluster has recorded its data. In that case, the other node belongs to an old cluster
    /// that lost its majority and was replaced by this one.
    fn refuse_incarnation(&self, known: Incarnation, by: &str) -> String {
        let id = &self.options.node_id;
        let is_member = |own: Incarnation| {
            let recorded = self.recorded(id);
            !own.shares_directory(known) && recorded.is_some_and(|it| own.shares_directory(it))
        };
        if self.incarnation.is_some_and(is_member) {
            let reason = format!(
                "{by} belongs to an older cluster that lost a majority of its nodes and was \
                 replaced by this one. Keep only one of the two clusters: see \"When a \
                 majority is lost\" in docs/operate/cluster.md"
            );
            tracing::error!(
                node = %id,
                %reason,
                "rejected a node that belongs to an older cluster"
            );
            return reason;
        }
        let reason = lost_data_message(id);
        if self.set_state(State::Stopped(reason.clone())) {
            tracing::error!(node = %id, %by, %reason, "stopping this node");
        }
        reason
    }
}

fn lost_data_message(id: &str) -> String {
    format!(
        "the data of node {id} was lost or is an old copy, so {id} may have forgotten votes \
         and decisions and cannot participate. Run `unanimity raft remove-node {id} --config \
         FILE`, then {NEW_NODE_HINT}"
    )
}
