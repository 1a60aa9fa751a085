//! Membership changes: adding and removing nodes, and transferring leadership.
//!
//! Any node accepts a request, and the leader executes it. Invariants:
//! - A node becomes a voter only after it has caught up.
//! - A removed node's id is rejected permanently, because promises made under that id may still be
//!   relied on.
//! - A change starts only if a majority is responding in both the old and the new configuration. A
//!   log entry cannot be retracted, and without such a majority the cluster could make no more
//!   decisions.
//! - A change that has started is completed, by the next leader if necessary.
//! - Nothing is written during a leadership transfer, so no write is lost in it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError as OpenraftError};
use openraft::metrics::RaftDataMetrics;
use tokio::time::{Instant, sleep, timeout_at};

use super::error::RaftError;
use super::incarnation::Incarnation;
use super::message::{Answer, MembershipError, Request};
use super::node::{Inner, RaftNode, State};
use super::transport::{PeerAddress, TransportError};
use super::types::{Member, Metrics, Number, Payload, Types, number};

/// The lower bound of [`catch_up_max`].
const CATCH_UP_MIN: Duration = Duration::from_secs(30);

/// A change of membership or leadership.
pub enum Change {
    /// Adds a running node that has an empty data directory, first as a learner and then, once it
    /// has caught up, as a voter. Succeeds if the node is already a member.
    Add(PeerAddress),
    /// Removes a node. Its id can never be reused. Succeeds if the node has already been removed.
    Remove(String),
    /// Makes another node the leader. Proposals wait until it has been elected.
    Transfer(String),
}

impl RaftNode {
    /// Has the leader make a change.
    pub async fn change(&self, wanted: Change) -> Result<(), RaftError> {
        let request = || match &wanted {
            Change::Add(node) => Request::Add(Member::from(node)),
            Change::Remove(id) => Request::Remove(id.clone()),
            Change::Transfer(id) => Request::Transfer(id.clone()),
        };
        change(&self.inner, &request).await
    }

    /// If the other nodes have already formed a cluster, waits until this node is added to it.
    pub async fn admitted(&self) {
        let inner = &self.inner;
        if inner.has_member(&inner.options.node_id) || !cluster_exists(inner).await {
            return;
        }
        let mut server = inner.raft.server_metrics();
        let mut is_member = std::pin::pin!(server.wait_until(|server| {
            server.membership_config.membership().get_node(&inner.me).is_some()
        }));
        // A member that has just restarted hears from its leader within this time.
        let soon = Instant::now() + inner.options.election_timeout * 2;
        let is_late = tokio::select! {
            waited = timeout_at(soon, &mut is_member) => waited.is_err(),
            () = inner.ended() => return,
        };
        if is_late {
            self.log_waiting_for_admission();
            tokio::select! {
                _ = is_member => {}
                () = inner.ended() => return,
            }
        }
        // Until the node is healthy, calls would still be rejected.
        let mut state = inner.state.subscribe();
        let is_healthy = state.wait_for(|state| *state == State::Healthy || state.has_ended());
        let soon = Instant::now() + inner.options.election_timeout * 4;
        let _ = timeout_at(soon, is_healthy).await;
    }

    fn log_waiting_for_admission(&self) {
        let inner = &self.inner;
        let own = inner.options.nodes.iter().find(|node| node.id == inner.options.node_id);
        let own = own.map_or_else(String::new, ToString::to_string);
        tracing::warn!(
            "this node is waiting to be added to the cluster; run `unanimity raft add-node \
             {own} --config FILE` with the configuration of an existing member"
        );
    }
}

/// Sends a change to the leader, retrying for a while if there is no leader.
pub(super) async fn change(
    inner: &Arc<Inner>,
    request: &(impl Fn() -> Request + Sync),
) -> Result<(), RaftError> {
    let until = Instant::now() + inner.options.election_timeout * 4;
    loop {
        let changed = change_once(inner, request()).await;
        match changed {
            Ok(()) => return Ok(()),
            Err(MembershipError::Impossible(reason)) => return Err(RaftError::Membership(reason)),
            Err(MembershipError::NoAnswer(reason)) => return Err(RaftError::NoAnswer(reason)),
            Err(MembershipError::NotLeader) => {}
        }
        if Instant::now() >= until {
            let reason = format!("there is no leader; failed calls: {}", inner.peers.failures());
            return Err(RaftError::NoAnswer(reason));
        }
        tokio::select! {
            () = sleep(inner.retry_pause()) => {}
            () = inner.ended() => return Err(RaftError::Stopped("it was closed".to_owned())),
        }
    }
}

async fn change_once(inner: &Arc<Inner>, request: Request) -> Result<(), MembershipError> {
    let Some((leader, address)) = inner.leader() else { return Err(MembershipError::NotLeader) };
    if leader == inner.me {
        return match request {
            Request::Add(member) => add(inner, member).await,
            Request::Remove(id) => remove(inner, &id).await,
            Request::Transfer(id) => transfer(inner, &id).await,
            other => Err(impossible(format!("{other:?} is not a membership change"))),
        };
    }
    let timeout = catch_up_max(inner) + inner.options.election_timeout * 4;
    match inner.peers.probe(&address, request, timeout).await {
        Ok(Answer::Changed(changed)) => changed,
        Ok(other) => Err(MembershipError::NoAnswer(format!("unexpected response: {other:?}"))),
        Err(TransportError::Refused(reason)) => Err(impossible(reason)),
        Err(error) => Err(MembershipError::NoAnswer(error.to_string())),
    }
}

/// How long a new node may take to catch up.
fn catch_up_max(inner: &Inner) -> Duration {
    CATCH_UP_MIN.max(inner.options.election_timeout * 10)
}

fn impossible(reason: impl Into<String>) -> MembershipError {
    MembershipError::Impossible(reason.into())
}

type WriteError = OpenraftError<Types, ClientWriteError<Types>>;

fn membership_error(error: WriteError) -> MembershipError {
    match error {
        // Another change, or a new leader's first entry, may not be committed yet. Retry, just as
        // when there is no leader.
        OpenraftError::APIError(
            ClientWriteError::ForwardToLeader(_)
            | ClientWriteError::LogEntryDiscarded(_)
            | ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_)
                | ChangeMembershipError::UncommittedLeaderLog(_),
            ),
        ) => MembershipError::NotLeader,
        OpenraftError::APIError(error) => impossible(error.to_string()),
        OpenraftError::Fatal(error) => MembershipError::NoAnswer(error.to_string()),
    }
}

/// Waits for a change to be committed, as long as this node remains the leader.
async fn commit<T>(
    inner: &Inner,
    write: impl Future<Output = Result<T, WriteError>>,
) -> Result<(), MembershipError> {
    let reason = "the leader lost its leadership; the change may or may not have been applied";
    let written = inner.while_leading(write).await;
    written
        .ok_or_else(|| MembershipError::NoAnswer(reason.to_owned()))?
        .map(drop)
        .map_err(membership_error)
}

fn voters(metrics: &Metrics) -> BTreeSet<Number> {
    metrics.membership_config.membership().voter_ids().collect()
}

fn members(metrics: &Metrics) -> BTreeMap<Number, Member> {
    let nodes = metrics.membership_config.membership().nodes();
    nodes.map(|(number, member)| (*number, member.clone())).collect()
}

/// Whether any other node already belongs to a cluster.
async fn cluster_exists(inner: &Inner) -> bool {
    let answers = inner.greet(&inner.others(), inner.options.election_timeout).await;
    answers.iter().any(|answer| matches!(answer, Some(Answer::Hello { is_initialized: true, .. })))
}

/// Describes the required majority, such as "2 of a, b, c". During a membership change, two
/// majorities are required.
pub(super) fn needed_majority(metrics: &Metrics) -> String {
    let members = members(metrics);
    let configurations = metrics.membership_config.membership().get_joint_config().iter();
    let needed: Vec<_> = configurations.map(|voters| majority_of(voters, &members)).collect();
    if needed.is_empty() {
        "the other initial nodes to start, or to be added to a cluster".to_owned()
    } else {
        needed.join(", and ")
    }
}

fn majority_of(voters: &BTreeSet<Number>, members: &BTreeMap<Number, Member>) -> String {
    format!("{} of {}", voters.len() / 2 + 1, names(voters, members))
}

fn names<'a>(
    ids: impl IntoIterator<Item = &'a Number>,
    members: &'a BTreeMap<Number, Member>,
) -> String {
    let name = |id: &'a Number| members.get(id).map_or("the new node", |member| member.id.as_str());
    let mut names: Vec<_> = ids.into_iter().map(name).collect();
    names.sort_unstable();
    names.join(", ")
}

/// Rejects a change that could not be committed, or that would leave the cluster without a
/// majority.
async fn check_majorities(inner: &Inner, next: &BTreeSet<Number>) -> Result<(), MembershipError> {
    let metrics = inner.metrics();
    let (members, silent) = (members(&metrics), unresponsive_members(inner, &metrics).await);
    let lacking = |voters: &BTreeSet<Number>| {
        let missing: Vec<Number> = voters.intersection(&silent).copied().collect();
        let has_majority = (voters.len() - missing.len()) * 2 > voters.len();
        (!has_majority).then(|| (majority_of(voters, &members), names(&missing, &members)))
    };
    let current = metrics.membership_config.membership().get_joint_config();
    if let Some((needed, missing)) = current.iter().find_map(lacking) {
        return Err(impossible(format!(
            "nothing was changed: the change needs {needed}, but these nodes are not \
             responding: {missing}. Start those nodes. If they are permanently lost, see \
             \"When a majority is lost\" in docs/operate/cluster.md"
        )));
    }
    if let Some((needed, missing)) = lacking(next) {
        return Err(impossible(format!(
            "nothing was changed: after the change the cluster would need {needed}, but these \
             nodes are not responding: {missing}. Start them, or remove them first"
        )));
    }
    Ok(())
}

/// The members that are not responding, or whose data is rejected.
async fn unresponsive_members(inner: &Inner, metrics: &Metrics) -> BTreeSet<Number> {
    let timeout = inner.options.election_timeout;
    let members = members(metrics);
    let others = members.iter().filter(|(id, _)| **id != inner.me);
    let calls = others.map(|(id, member)| async move {
        let address = inner.peers.address_of(*id, Some(member));
        let address = address.unwrap_or_else(|| PeerAddress::from(member));
        let answer = inner.peers.probe(&address, Request::Hello, timeout).await;
        (answer.is_err() || inner.refusal_of(member).is_some()).then_some(*id)
    });
    futures_util::future::join_all(calls).await.into_iter().flatten().collect()
}

/// Completes a change that was interrupted by a crash or a lost majority. Runs on the leader.
pub(super) async fn finish_interrupted(inner: &Inner) {
    let metrics = inner.metrics();
    let members = members(&metrics);
    let removed = members.iter().find(|(id, _)| inner.applied.is_retired(**id));
    let is_joint = metrics.membership_config.membership().get_joint_config().len() > 1;
    if removed.is_none() && !is_joint {
        return;
    }
    // If the lock is taken, an operator's change is in progress.
    let Ok(_changing) = inner.membership_changes.try_write() else { return };
    let finish = async {
        if let Some((_, member)) = removed {
            return remove_member(inner, &member.id).await;
        }
        let nothing_more = ChangeMembers::AddVoterIds(BTreeSet::new());
        commit(inner, inner.raft.change_membership(nothing_more, true)).await
    };
    match timeout_at(Instant::now() + inner.options.election_timeout * 4, finish).await {
        Ok(Ok(())) => tracing::info!("completed an interrupted membership change"),
        other => tracing::debug!(
            ?other,
            "could not complete an interrupted membership change; will retry"
        ),
    }
}

/// Runs on the leader.
pub(super) async fn add(inner: &Inner, mut member: Member) -> Result<(), MembershipError> {
    let _changing = inner.membership_changes.read().await;
    let (id, metrics) = (number(&member.id), inner.metrics());
    if inner.applied.is_retired(id) {
        return Err(impossible(format!(
            "node id {} was removed from this cluster and cannot be reused; choose another id \
             for the new node",
            member.id
        )));
    }
    for (other_number, other) in members(&metrics) {
        let is_same_address = (&other.host, other.port) == (&member.host, member.port);
        if other.id == member.id && !is_same_address {
            let address = PeerAddress::from(&other);
            return Err(impossible(format!(
                "node {} is already in the cluster at {address}",
                member.id
            )));
        }
        if other.id != member.id && (is_same_address || other_number == id) {
            return Err(impossible(format!(
                "node {} has the same address, or the same hashed id, as node {}",
                member.id, other.id
            )));
        }
    }
    if voters(&metrics).contains(&id) {
        return Ok(());
    }
    if !members(&metrics).contains_key(&id) {
        member.incarnation = check_new_node(inner, &member).await?;
    }
    let next = voters(&metrics).into_iter().chain([id]).collect();
    check_majorities(inner, &next).await?;
    let name = member.id.clone();
    let until = Instant::now() + catch_up_max(inner);
    let catching_up = async {
        commit(inner, inner.raft.add_learner(id, member, false)).await?;
        catch_up(inner, id).await
    };
    match timeout_at(until, catching_up).await {
        Ok(added) => added?,
        Err(_) => {
            return Err(MembershipError::NoAnswer(format!(
                "node {name} was added as a learner but did not catch up in time; check that \
                 it is running, then add it again"
            )));
        }
    }
    // Another node may have failed while this one was catching up.
    check_majorities(inner, &next).await?;
    let change = ChangeMembers::AddVoterIds(BTreeSet::from([id]));
    commit(inner, inner.raft.change_membership(change, true)).await
}

/// Waits until a learner has received, within one election timeout, all entries that it lacked.
/// Openraft only counts the missing entries, whatever their size.
async fn catch_up(inner: &Inner, learner: Number) -> Result<(), MembershipError> {
    let mut data = inner.raft.data_metrics();
    loop {
        let (began, last) = (Instant::now(), data.borrow_watched().last_log);
        let has_all = data.wait_until(|data| match &data.replication {
            Some(matched) => matched.get(&learner).is_some_and(|matched| *matched >= last),
            None => true,
        });
        if !has_all.await.is_ok_and(|data| data.replication.is_some()) {
            return Err(MembershipError::NotLeader);
        }
        if began.elapsed() < inner.options.election_timeout {
            return Ok(());
        }
    }
}

/// Checks that a new node is running and does not belong to a cluster, whose votes and log would
/// conflict with this cluster's. Returns the incarnation that will join.
async fn check_new_node(
    inner: &Inner,
    member: &Member,
) -> Result<Option<Incarnation>, MembershipError> {
    let (address, timeout) = (PeerAddress::from(member), inner.options.election_timeout);
    match inner.peers.probe(&address, Request::Hello, timeout).await {
        Ok(Answer::Hello { is_initialized: false, incarnation, .. }) => Ok(incarnation),
        Ok(_) => Err(impossible(format!(
            "node {address} already belongs to a cluster; start it with an empty data_dir, and \
             include this cluster's nodes in its cluster_nodes"
        ))),
        Err(error) => {
            Err(impossible(format!("node {address} is not responding; start it first ({error})")))
        }
    }
}

/// Runs on the leader.
pub(super) async fn remove(inner: &Inner, name: &str) -> Result<(), MembershipError> {
    let _changing = inner.membership_changes.read().await;
    remove_member(inner, name).await
}

async fn remove_member(inner: &Inner, name: &str) -> Result<(), MembershipError> {
    let (id, metrics) = (number(name), inner.metrics());
    if !members(&metrics).contains_key(&id) {
        if inner.applied.is_retired(id) {
            return Ok(());
        }
        let known: Vec<_> = members(&metrics).into_values().map(|member| member.id).collect();
        return Err(impossible(format!(
            "{name} is not a member of the cluster; the members are: {}",
            known.join(", ")
        )));
    }
    let voters = voters(&metrics);
    if voters.len() == 1 && voters.contains(&id) {
        return Err(impossible(format!(
            "cannot remove {name} because it is the last node; add another node first"
        )));
    }
    check_majorities(inner, &voters.iter().copied().filter(|voter| *voter != id).collect()).await?;
    if id == inner.me {
        // Hand over first and let the next leader remove this node, so that the cluster is not left
        // without a leader.
        let next = others_by_progress(&metrics, id).into_iter().next();
        transfer(inner, &next.ok_or_else(|| impossible("there is no other voting node"))?).await?;
        return Err(MembershipError::NotLeader);
    }
    // Retire the id first, so that a crash between the two steps cannot make it usable again.
    commit(inner, inner.raft.client_write(Payload::Retire(id))).await?;
    let only = BTreeSet::from([id]);
    let change = if voters.contains(&id) {
        ChangeMembers::RemoveVoters(only)
    } else {
        ChangeMembers::RemoveNodes(only)
    };
    commit(inner, inner.raft.change_membership(change, false)).await
}

/// The ids of the other voters, most up-to-date first.
fn others_by_progress(metrics: &Metrics, node: Number) -> Vec<String> {
    let (voters, members) = (voters(metrics), members(metrics));
    let matched = |id: &Number| metrics.replication.as_ref().and_then(|all| all.get(id)).copied();
    let mut others: Vec<_> = voters.into_iter().filter(|id| *id != node).collect();
    others.sort_by_key(|id| std::cmp::Reverse(matched(id).flatten()));
    others.iter().filter_map(|id| members.get(id)).map(|member| member.id.clone()).collect()
}

/// Runs on the leader.
pub(super) async fn transfer(inner: &Inner, name: &str) -> Result<(), MembershipError> {
    let target = number(name);
    if target == inner.me {
        return if inner.is_leader() { Ok(()) } else { Err(MembershipError::NotLeader) };
    }
    if !inner.is_leader() {
        return Err(MembershipError::NotLeader);
    }
    let metrics = inner.metrics();
    if !voters(&metrics).contains(&target) {
        return Err(impossible(format!("{name} is not a voting member of this cluster")));
    }
    if inner.is_transferring.swap(true, Ordering::SeqCst) {
        return Err(impossible("a leadership transfer is already in progress"));
    }
    let _transfer = LeadershipTransfer(inner);
    transfer_to(inner, target, &metrics).await
}

/// A guard that ends the leadership transfer, even if the request is dropped.
struct LeadershipTransfer<'a>(&'a Inner);

impl Drop for LeadershipTransfer<'_> {
    fn drop(&mut self) {
        self.0.is_transferring.store(false, Ordering::SeqCst);
    }
}

/// Waits for the target to catch up, and has it start an election.
async fn transfer_to(
    inner: &Inner,
    target: Number,
    metrics: &Metrics,
) -> Result<(), MembershipError> {
    let until = Instant::now() + inner.options.election_timeout * 3;
    let failed = |reason: &str| {
        MembershipError::NoAnswer(format!("{reason}; this node may still be the leader"))
    };
    let mut data = inner.raft.data_metrics();
    let caught_up = data.wait_until(|data| {
        let matched = data.replication.as_ref().and_then(|matched| matched.get(&target)).copied();
        data.replication.is_none() || matched.flatten() == data.last_log
    });
    if !timeout_at(until, caught_up).await.is_ok_and(|caught_up| caught_up.is_ok()) {
        return Err(failed("the target node did not catch up"));
    }
    let member = members(metrics).remove(&target);
    let Some(address) = inner.peers.address_of(target, member.as_ref()) else {
        return Err(impossible("the target node has no known address"));
    };
    // Once a transfer has begun, only an election ends it.
    let answer = inner.peers.probe(&address, Request::Hello, inner.options.election_timeout).await;
    answer.map_err(|error| failed(&error.to_string()))?;
    yield_to(inner, target, inner.options.election_timeout).await;
    let mut server = inner.raft.server_metrics();
    let leads = server.wait_until(|server| server.current_leader == Some(target));
    match timeout_at(until, leads).await {
        Ok(Ok(_)) => Ok(()),
        _ => Err(failed("the target node did not win the election")),
    }
}

/// Stops writing, and chooses one of a majority of other voters that have this leader's entire log.
/// `among` restricts that majority.
pub(super) async fn successor(inner: &Inner, among: Option<&[Number]>) -> Option<Number> {
    let mut others = voters(&inner.metrics());
    let majority = others.len() / 2 + 1;
    others.retain(|id| *id != inner.me && among.is_none_or(|it| it.contains(id)));
    if !inner.is_leader() || others.len() < majority {
        return None;
    }
    inner.is_transferring.store(true, Ordering::SeqCst);
    let current = |data: &RaftDataMetrics<Types>| -> Vec<Number> {
        let all = data.replication.iter().flatten();
        all.filter(|(id, it)| others.contains(id) && **it == data.last_log)
            .map(|(id, _)| *id)
            .collect()
    };
    let mut data = inner.raft.data_metrics();
    let caught_up = data.wait_until(|data| current(data).len() >= majority);
    let until = Instant::now() + inner.options.heartbeat_interval;
    current(&timeout_at(until, caught_up).await.ok()?.ok()?).pop()
}

/// Has a voter start an election, in which the others do not wait for this leader's lease to end.
/// Returns when this node has learned of that election, or after `patience`.
pub(super) async fn yield_to(inner: &Inner, successor: Number, patience: Duration) {
    let transfer = async {
        if inner.raft.trigger().transfer_leader(successor).await.is_ok() {
            sleep(patience).await;
        }
    };
    inner.while_leading(transfer).await;
}

/// Hands the leadership over to a majority that cannot call this node, and so cannot get its vote.
pub(super) async fn hand_over(inner: &Inner, chosen: &[Number]) {
    let Ok(_changing) = inner.membership_changes.try_write() else { return };
    let is_joint = inner.membership().membership().get_joint_config().len() > 1;
    if is_joint || inner.is_transferring.swap(true, Ordering::SeqCst) {
        return;
    }
    let _transfer = LeadershipTransfer(inner);
    let Some(successor) = successor(inner, Some(chosen)).await else { return };
    tracing::warn!(
        node = %inner.options.node_id,
        "the other nodes cannot connect to this node, so it hands its leadership over to {}; check \
         that its port is open",
        names([&successor], &members(&inner.metrics()))
    );
    yield_to(inner, successor, inner.options.election_timeout).await;
}
