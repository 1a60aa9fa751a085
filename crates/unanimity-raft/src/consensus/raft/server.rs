//! Handles requests from other nodes, and passes client requests to `client`.
//!
//! Requests from a removed node are rejected, because it would only disrupt the others.

use std::future::ready;
use std::sync::{Arc, Mutex};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use openraft::raft::AppendError;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::access::protocol;
use super::client;
use super::membership;
use super::message::{Answer, Request, Route, SnapshotChunk, transfer_name};
use super::node::leader::check;
use super::node::{Inner, State, read_index, survey};
use super::state_machine::{needs_archive, run_blocking};
use super::transport::Handler;
use super::types::{Snapshot, SnapshotData, number};
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;

/// The maximum number of concurrent requests from operators.
const CLIENT_WORK_MAX: usize = 64;

pub(super) struct Server {
    inner: Arc<Inner>,
    /// Client requests keep running after a disconnect, because an interrupted change would leave
    /// the cluster between two memberships. They are aborted when the transport is dropped.
    client_work: Mutex<JoinSet<()>>,
}

impl Server {
    pub(super) fn new(inner: Arc<Inner>) -> Self {
        Self { inner, client_work: Mutex::default() }
    }
}

impl Handler for Server {
    fn handle(&self, from: String, request: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        let inner = Arc::clone(&self.inner);
        async move {
            let answer = match Request::decode(&request) {
                // A retired node that is still a member may have to lead its own removal.
                _ if inner.applied.is_retired(number(&from)) && !inner.has_member(&from) => {
                    Answer::Refused(removed_message(&from))
                }
                Ok((request, route)) => answer(&inner, &from, route, request).await,
                Err(reason) => Answer::Refused(reason),
            };
            answer.encode()
        }
        .boxed()
    }

    fn handle_client(&self, request: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        // These may be interrupted at any point, and the transport limits their number.
        if let Some(request) = protocol::Request::decode(&request) {
            return protocol::respond(Arc::clone(&self.inner), request).boxed();
        }
        let mut work = lock(&self.client_work);
        while work.try_join_next().is_some() {}
        if work.len() >= CLIENT_WORK_MAX {
            return ready(client::refused("too many concurrent client requests; try again"))
                .boxed();
        }
        let (inner, (reply, answered)) = (Arc::clone(&self.inner), oneshot::channel());
        work.spawn_boxed(async move {
            let _ = reply.send(client::answer(&inner, &request).await);
        });
        async { answered.await.unwrap_or_else(|_| client::refused("the node has stopped")) }.boxed()
    }
}

/// The reason with which a node rejects the requests of a removed node.
pub(super) fn removed_message(id: &str) -> String {
    format!("node {id} was removed from this cluster")
}

/// Responds to a hello, even from a node that lost its data, so that the node finds out.
async fn hello(inner: &Inner, from: &str, route: Route) -> Answer {
    if let State::Stopped(reason) = &*inner.state.borrow() {
        return Answer::Refused(reason.clone());
    }
    let _ = inner.record_incarnation(from, route.from);
    // A stopped node is treated as initialized.
    let is_initialized = inner.raft.is_initialized().await.unwrap_or(true);
    let recorded = inner.expected(from);
    Answer::Hello { is_initialized, incarnation: inner.incarnation, recorded, vote: inner.vote() }
}

async fn answer(inner: &Arc<Inner>, from: &str, route: Route, request: Request) -> Answer {
    if inner.has_member(from) {
        lock(&inner.called_at).insert(number(from), Instant::now());
    }
    if !matches!(request, Request::Hello)
        && let Err(reason) = inner.check_route(from, route)
    {
        return Answer::Refused(reason);
    }
    match request {
        Request::Hello => hello(inner, from, route).await,
        Request::Append(rpc) => {
            let answer = inner.raft.append_entries(rpc).await;
            if answer.as_ref().is_ok_and(|it| !matches!(it, Err(AppendError::HigherVote(_)))) {
                inner.note_leader_heard();
            }
            answer.map_or_else(stopped, |it| Answer::Append(it.into()))
        }
        Request::Vote(rpc) => inner.raft.vote(rpc).await.map_or_else(stopped, Answer::Vote),
        Request::PreVote(rpc) => inner.raft.pre_vote(rpc).await.map_or_else(stopped, Answer::Vote),
        Request::Successor(rpc) => {
            inner.raft.handle_transfer_leader(rpc).await.map_or_else(stopped, Answer::Successor)
        }
        Request::Snapshot(chunk) => {
            inner.note_leader_heard();
            receive_snapshot(inner, chunk).await.unwrap_or_else(Answer::Refused)
        }
        Request::Propose(proposal) => Answer::Proposed(match check(&proposal) {
            Ok(()) => inner.submit(proposal).await,
            Err(error) => Err(error),
        }),
        Request::ReadIndex => Answer::ReadIndex(read_index(inner).await),
        Request::Add(member) => Answer::Changed(membership::add(inner, member).await),
        Request::Remove(id) => Answer::Changed(membership::remove(inner, &id).await),
        Request::Transfer(id) => Answer::Changed(membership::transfer(inner, &id).await),
        Request::Survey => Answer::Reached(survey(inner).await),
        Request::ArchiveMark => {
            let applied = Arc::clone(&inner.applied);
            let mark =
                run_blocking(move || applied.archive()?.map(|archive| archive.mark()).transpose());
            Answer::ArchiveMark(mark.await)
        }
        Request::ArchiveRows(rows) => {
            let applied = Arc::clone(&inner.applied);
            let received = run_blocking(move || {
                let archive = applied.archive()?.ok_or("this node has no archive")?;
                archive.receive(&rows)
            });
            Answer::ArchiveRows(received.await)
        }
    }
}

fn stopped(error: impl std::fmt::Display) -> Answer {
    Answer::Refused(format!("the node has stopped: {error}"))
}

/// Collects a snapshot's parts, and installs it after the last one. After an error, the leader
/// starts again.
async fn receive_snapshot(inner: &Inner, chunk: SnapshotChunk) -> Result<Answer, String> {
    let SnapshotChunk { vote, meta, whole, data, .. } = {
        let mut partial = lock(&inner.partial_snapshot);
        let follows = |it: &mut SnapshotChunk| {
            (it.vote, it.whole, it.data.len()) == (chunk.vote, chunk.whole, chunk.offset)
        };
        if chunk.offset == 0 {
            *partial = Some(chunk);
        } else {
            let earlier = partial.as_mut().and_then(|it| follows(it).then_some(it));
            earlier.ok_or("a part of the snapshot is missing")?.data.extend(chunk.data);
        }
        match partial.take_if(|it| it.data.len() >= it.whole.0) {
            Some(complete) => complete,
            None => return Ok(Answer::Snapshot(None)),
        }
    };
    if whole != (data.len(), crc32fast::hash(&data)) {
        return Err("the snapshot's checksum does not match".to_owned());
    }
    let transfer = transfer_name(&vote, &meta);
    if needs_archive(&data) {
        let (applied, transfer) = (Arc::clone(&inner.applied), transfer.clone());
        let received = run_blocking(move || {
            applied.archive()?.ok_or("this node has no archive")?.has_received(&transfer)
        });
        // The rows are gone if this node has restarted.
        if !received.await? {
            return Err("the archive rows for this snapshot are missing".to_owned());
        }
    }
    let snapshot = Snapshot { meta, snapshot: SnapshotData { bytes: data, transfer } };
    let installed = inner.raft.install_full_snapshot(vote, snapshot).await;
    Ok(installed.map_or_else(stopped, |response| Answer::Snapshot(Some(response))))
}
