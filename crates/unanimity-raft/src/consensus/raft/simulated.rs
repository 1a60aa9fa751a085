//! Hooks into a node's internals, for simulated runs (`tests/simulation`).
//!
//! Invariant: on a thread without an auditor, nothing here changes a node's behaviour.

use std::cell::RefCell;
use std::rc::Rc;

use openraft::ServerState;

use super::RaftNode;
use super::message::{Answer, Appended, Request};
use super::node::State;
use super::state_machine::fail;
use super::types::Vote;
use crate::cluster::ClusterError;
use crate::model::ids::InstanceId;
use crate::protocol::replica::{Answered, Effect, Entry, Position, Replica};

/// The result of applying an entry on one node.
pub struct AppliedEntry<'a> {
    pub position: Position,
    pub replica: &'a mut Replica,
    pub answered: Vec<Answered>,
    pub effects: &'a mut Vec<Effect>,
}

/// Checks every entry on every node, and may inject a fault.
pub trait Auditor {
    /// Returns the entry that this node should apply.
    fn before(&self, node: &InstanceId, at: Position, entry: &Entry) -> Entry;
    /// Receives the result, and returns the responses for the callers.
    fn after(&self, node: &InstanceId, applied: AppliedEntry<'_>) -> Vec<Answered>;
}

thread_local! {
    static AUDITOR: RefCell<Option<Rc<dyn Auditor>>> = const { RefCell::new(None) };
}

pub fn audit_by(auditor: Rc<dyn Auditor>) {
    AUDITOR.with(|current| *current.borrow_mut() = Some(auditor));
}

fn auditor() -> Option<Rc<dyn Auditor>> {
    AUDITOR.with(|auditor| auditor.borrow().clone())
}

pub(super) fn before(node: &InstanceId, at: Position, entry: &Entry) -> Entry {
    auditor().map_or_else(|| entry.clone(), |auditor| auditor.before(node, at, entry))
}

pub(super) fn after(node: &InstanceId, applied: AppliedEntry<'_>) -> Vec<Answered> {
    match auditor() {
        Some(auditor) => auditor.after(node, applied),
        None => applied.answered,
    }
}

impl RaftNode {
    /// Fails all pending calls, as if the process had crashed. The caller then drops the runtime.
    pub fn die(&self) {
        self.inner.set_state(State::Closed);
        fail(self.inner.applied.take_pending(), || ClusterError::Closed);
    }

    /// The vote under which the node is the leader, or `None` if it is not the leader.
    pub fn leads_by(&self) -> Option<(u64, u64)> {
        let metrics = self.inner.metrics();
        (metrics.state == ServerState::Leader).then(|| order(&metrics.vote))
    }

    /// Why the node stopped itself, if it did.
    pub fn why_stopped(&self) -> Option<String> {
        match &*self.inner.state.borrow() {
            State::Stopped(reason) => Some(reason.clone()),
            _ => None,
        }
    }
}

/// The sort key of a vote: its term, then its node's number.
fn order(vote: &Vote) -> (u64, u64) {
    (vote.leader_id.term, vote.leader_id.node_id)
}

/// The vote that a node has committed to by sending this response.
pub fn promise(request: &[u8], answer: &[u8]) -> Option<(u64, u64)> {
    match (Request::decode(request).ok()?.0, Answer::decode(answer).ok()?) {
        (Request::Vote(request), Answer::Vote(answer)) if answer.vote_granted => {
            Some(order(&request.vote))
        }
        (Request::Append(request), Answer::Append(answer)) => {
            let is_accepted = !matches!(answer, Appended::HigherVote(_));
            is_accepted.then(|| order(&request.vote))
        }
        _ => None,
    }
}
