//! Calls other nodes, implementing openraft's network layer on top of a `transport`.
//!
//! A configured address takes precedence over the one in the log, so that a node can change its
//! address. Each node's last failure is kept for error messages.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use openraft::error::{
    Fatal, Infallible, InstallSnapshotError, NetworkError, RPCError, RaftError as OpenraftError,
    RemoteError, ReplicationClosed, StreamingError, Unreachable,
};
use openraft::network::snapshot_transport::{Chunked, SnapshotTransport};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{AnyError, OptionalSend};
use tokio::sync::mpsc;

use super::archive::ArchiveRows;
use super::incarnation::Incarnation;
use super::large_appends::LargeAppends;
use super::message::{Answer, Request, Route};
use super::node::{FirstContacts, Inner};
use super::state_machine::{Applied, needs_archive, pack_complete, run_blocking};
use super::transport::{PeerAddress, Transport, TransportError};
use super::types::{Member, Number, Snapshot, Types, Vote, number};
use crate::base::sync::lock;

/// How many archive parts are read ahead of the one being sent.
const PARTS_READ_AHEAD: usize = 2;
/// Simulated runs read all parts first.
const SIMULATED_READ_AHEAD: usize = 1_000;

/// The other nodes. Clones share their state.
#[derive(Clone)]
pub(super) struct Peers {
    pub(super) transport: Arc<dyn Transport>,
    incarnation: Option<Incarnation>,
    pub(super) first_contacts: Arc<FirstContacts>,
    configured: Arc<BTreeMap<Number, PeerAddress>>,
    /// The reason for the last failure, by node id.
    failures: Arc<Mutex<BTreeMap<String, String>>>,
    /// The delay before retrying an unreachable node.
    retry_pause: Duration,
    /// This node's state, whose archive supplies rows to other nodes.
    applied: Arc<Applied>,
    /// This node, once it has started.
    pub(super) node: Arc<OnceLock<Weak<Inner>>>,
}

impl Peers {
    pub(super) fn new(
        transport: Arc<dyn Transport>,
        (incarnation, first_contacts): (Option<Incarnation>, FirstContacts),
        nodes: &[PeerAddress],
        retry_pause: Duration,
        applied: Arc<Applied>,
    ) -> Self {
        let configured = nodes.iter().map(|node| (number(&node.id), node.clone())).collect();
        let (configured, failures, node) = (Arc::new(configured), Arc::default(), Arc::default());
        let first_contacts = Arc::new(first_contacts);
        Self {
            transport,
            incarnation,
            first_contacts,
            configured,
            failures,
            retry_pause,
            applied,
            node,
        }
    }

    pub(super) fn address_of(
        &self,
        target: Number,
        member: Option<&Member>,
    ) -> Option<PeerAddress> {
        self.configured.get(&target).cloned().or_else(|| member.map(PeerAddress::from))
    }

    /// Calls a node, regardless of its incarnation.
    pub(super) async fn call(
        &self,
        to: &PeerAddress,
        request: Request,
        timeout: Duration,
    ) -> Result<Answer, TransportError> {
        self.call_incarnation(to, None, request, timeout).await
    }

    /// Calls a node on behalf of an operator, even if the last attempt to reach it has just failed.
    pub(super) async fn probe(
        &self,
        to: &PeerAddress,
        request: Request,
        timeout: Duration,
    ) -> Result<Answer, TransportError> {
        let route = Route { from: self.incarnation, to: None };
        self.answer_of(to, self.transport.probe(to, request.encode(route), timeout).await)
    }

    /// Calls a node without noting a failure, which the status would show: no later call may
    /// correct the note.
    pub(super) async fn try_call(
        &self,
        to: &PeerAddress,
        request: Request,
        timeout: Duration,
    ) -> Option<Answer> {
        let route = Route { from: self.incarnation, to: None };
        let bytes = self.transport.probe(to, request.encode(route), timeout).await.ok()?;
        Answer::decode(&bytes).ok().filter(|it| !matches!(it, Answer::Refused(_)))
    }

    /// Calls a node that must have this incarnation or a later one.
    async fn call_incarnation(
        &self,
        to: &PeerAddress,
        incarnation: Option<Incarnation>,
        request: Request,
        timeout: Duration,
    ) -> Result<Answer, TransportError> {
        let route = Route { from: self.incarnation, to: incarnation };
        self.answer_of(to, self.transport.call(to, request.encode(route), timeout).await)
    }

    /// Decodes a node's response, and notes whether the call has failed.
    fn answer_of(
        &self,
        to: &PeerAddress,
        called: Result<Vec<u8>, TransportError>,
    ) -> Result<Answer, TransportError> {
        let answer = called.and_then(|bytes| match Answer::decode(&bytes) {
            Ok(Answer::Refused(reason)) | Err(reason) => Err(TransportError::Refused(reason)),
            Ok(answer) => Ok(answer),
        });
        let mut failures = lock(&self.failures);
        match &answer {
            Ok(_) => failures.remove(&to.id),
            Err(error) => failures.insert(to.id.clone(), error.to_string()),
        };
        answer
    }

    /// Whether the last call to the node failed.
    pub(super) fn has_failed(&self, id: &str) -> bool {
        lock(&self.failures).contains_key(id)
    }

    /// Describes the nodes whose last call failed, and why.
    pub(super) fn failures(&self) -> String {
        let failures = lock(&self.failures);
        let each: Vec<_> = failures.iter().map(|(id, reason)| format!("{id} ({reason})")).collect();
        if each.is_empty() { "none".to_owned() } else { each.join(", ") }
    }
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: Number, node: &Member) -> Peer {
        let address =
            self.address_of(target, Some(node)).unwrap_or_else(|| PeerAddress::from(node));
        let link = Link {
            peers: self.clone(),
            target,
            address,
            incarnation: node.incarnation,
            has_none: AtomicBool::new(self.incarnation.is_none()),
        };
        Peer { link: Arc::new(link), large: LargeAppends::new() }
    }
}

/// Openraft's connection to one node.
pub(super) struct Peer {
    link: Arc<Link>,
    large: LargeAppends<CallError<Infallible>>,
}

/// How to reach one node.
struct Link {
    peers: Peers,
    target: Number,
    address: PeerAddress,
    /// The recorded incarnation. Only votes and acknowledgements from this incarnation count.
    incarnation: Option<Incarnation>,
    /// Whether either node is known to have no incarnation, so that there is no need to ask.
    has_none: AtomicBool,
}

impl Link {
    /// Calls the node, which must still have the data with which it was recorded or first met.
    async fn send(&self, request: Request, timeout: Duration) -> Result<Answer, TransportError> {
        let (to, contacts) = (&self.address, &self.peers.first_contacts);
        let mut expected = self.incarnation.or_else(|| contacts.of(&to.id));
        if expected.is_none()
            && !self.has_none.load(Ordering::Relaxed)
            && let Answer::Hello { incarnation, .. } =
                self.peers.call(to, Request::Hello, timeout).await?
        {
            self.has_none.store(incarnation.is_none(), Ordering::Relaxed);
            let noted = incarnation.map(|it| contacts.note(&to.id, it)).transpose();
            expected = noted.map_err(|error| TransportError::Unreachable(error.to_string()))?;
        }
        self.peers.call_incarnation(to, expected, request, timeout).await
    }

    /// Sends the rows that the node's archive is missing. A node without an archive receives them
    /// in the snapshot.
    async fn send_archive(
        &self,
        snapshot: &mut Snapshot,
        option: &RPCOption,
    ) -> Result<(), String> {
        if !needs_archive(snapshot.snapshot.get_ref()) {
            return Ok(());
        }
        let archive = self.peers.applied.archive()?.ok_or("this node has no archive")?;
        let mark = match self.ask(Request::ArchiveMark, option).await? {
            Answer::ArchiveMark(mark) => mark?,
            other => return Err(format!("unexpected response: {other:?}")),
        };
        let meta = snapshot.meta.clone();
        let Some(mark) = mark else {
            let whole = run_blocking(move || pack_complete(&meta, &archive)).await?;
            *snapshot.snapshot = Cursor::new(whole);
            return Ok(());
        };
        let is_simulated = crate::base::simulated::is_on();
        let ahead = if is_simulated { SIMULATED_READ_AHEAD } else { PARTS_READ_AHEAD };
        let (sender, mut parts) = mpsc::channel(ahead);
        let last = meta.last_log_id.map_or(0, |id| id.index);
        let reading = run_blocking(move || {
            let mut send = |part| send_part(&sender, part);
            archive.read_after(mark, (&meta.snapshot_id, last), &mut send)
        });
        // On error the receiver is dropped, which stops the reader.
        let sending = async move {
            while let Some(part) = parts.recv().await {
                match self.ask(Request::ArchiveRows(part), option).await? {
                    Answer::ArchiveRows(received) => received?,
                    other => return Err(format!("unexpected response: {other:?}")),
                }
            }
            Ok(())
        };
        let (read, sent) = tokio::join!(reading, sending);
        sent.and(read)
    }

    async fn ask(&self, request: Request, option: &RPCOption) -> Result<Answer, String> {
        self.send(request, option.hard_ttl()).await.map_err(|error| error.to_string())
    }
}

/// Waits until the channel has room for the part. Returns false if the sending task has stopped.
fn send_part(sender: &mpsc::Sender<ArchiveRows>, part: ArchiveRows) -> bool {
    if crate::base::simulated::is_on() {
        // There is no other thread that could make room.
        return sender.try_send(part).is_ok();
    }
    sender.blocking_send(part).is_ok()
}

type CallError<E> = RPCError<Number, Member, OpenraftError<Number, E>>;

impl Link {
    #[expect(clippy::result_large_err, reason = "openraft's traits require this error type")]
    async fn append(
        self: Arc<Self>,
        rpc: AppendEntriesRequest<Types>,
        timeout: Duration,
    ) -> Result<AppendEntriesResponse<Number>, CallError<Infallible>> {
        match self.call(Request::Append(rpc), timeout).await? {
            Answer::Append(result) => self.remote_result(result),
            other => Err(unexpected_response(&other)),
        }
    }

    #[expect(clippy::result_large_err, reason = "openraft's traits require this error type")]
    async fn call<E: std::error::Error>(
        &self,
        request: Request,
        timeout: Duration,
    ) -> Result<Answer, CallError<E>> {
        self.send(request, timeout).await.map_err(|error| match error {
            // After a timeout, openraft retries without a delay.
            TransportError::Timeout(_) => RPCError::Network(NetworkError::new(&error)),
            other => RPCError::Unreachable(Unreachable::new(&other)),
        })
    }

    #[expect(clippy::result_large_err, reason = "openraft's traits require this error type")]
    fn remote_result<T, E: std::error::Error>(
        &self,
        result: Result<T, OpenraftError<Number, E>>,
    ) -> Result<T, CallError<E>> {
        result.map_err(|error| RPCError::RemoteError(RemoteError::new(self.target, error)))
    }
}

fn unexpected_response<E: std::error::Error>(answer: &Answer) -> CallError<E> {
    let reason = format!("unexpected response: {answer:?}");
    RPCError::Unreachable(Unreachable::new(&AnyError::error(reason)))
}

impl RaftNetwork<Types> for Peer {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Number>, RPCError<Number, Member, OpenraftError<Number>>>
    {
        let link = &self.link;
        let send = |rpc, timeout| Arc::clone(link).append(rpc, timeout);
        let response = self.large.append(rpc, option.hard_ttl(), send).await?;
        // This response ends openraft's replication task. If that task's report of an earlier
        // failure were still unread, openraft could then ask it for a snapshot, and stop the node.
        if matches!(response, AppendEntriesResponse::HigherVote(_))
            && let Some(node) = link.peers.node.get().and_then(Weak::upgrade)
        {
            node.reports_handled().await;
        }
        Ok(response)
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<Types>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<Number>, CallError<InstallSnapshotError>> {
        match self.link.call(Request::Snapshot(rpc), option.hard_ttl()).await? {
            Answer::Snapshot(result) => self.link.remote_result(result),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Sends the archive rows that the node is missing, then the snapshot.
    async fn full_snapshot(
        &mut self,
        vote: Vote,
        mut snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Number>, StreamingError<Types, Fatal<Number>>> {
        let mut cancel = Box::pin(cancel);
        let sent = tokio::select! {
            closed = &mut cancel => return Err(closed.into()),
            sent = self.link.send_archive(&mut snapshot, &option) => sent,
        };
        sent.map_err(|reason| Unreachable::new(&AnyError::error(reason)))?;
        Chunked::send_snapshot(self, vote, snapshot, cancel, option).await
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Number>,
        option: RPCOption,
    ) -> Result<VoteResponse<Number>, RPCError<Number, Member, OpenraftError<Number>>> {
        match self.link.call(Request::Vote(rpc), option.hard_ttl()).await? {
            Answer::Vote(result) => self.link.remote_result(result),
            other => Err(unexpected_response(&other)),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(self.link.peers.retry_pause))
    }
}
