//! Calls other nodes, implementing openraft's network layer on top of a `transport`.
//!
//! A configured address takes precedence over the one in the log, so that a node can change its
//! address. Each node's last failure is kept for error messages.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tokio::sync::mpsc;

use super::archive::ArchiveRows;
use super::incarnation::Incarnation;
use super::log_store::payload_bytes;
use super::message::{Answer, Request, Route, SnapshotChunk, transfer_name};
use super::node::FirstContacts;
use super::state_machine::{Applied, needs_archive, pack_complete, run_blocking};
use super::transport::{PeerAddress, Transport, TransportError, sending_time};
use super::types::{Member, Number, Snapshot, SnapshotData, Types, Vote, number};
use crate::base::sync::lock;

/// The size of snapshot chunks, well below the frame size limit.
const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;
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
        let (configured, failures) = (Arc::new(configured), Arc::default());
        let first_contacts = Arc::new(first_contacts);
        Self { transport, incarnation, first_contacts, configured, failures, retry_pause, applied }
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
    type Network = Link;

    async fn new_client(&mut self, target: Number, node: &Member) -> Link {
        let address =
            self.address_of(target, Some(node)).unwrap_or_else(|| PeerAddress::from(node));
        Link {
            peers: self.clone(),
            address,
            incarnation: node.incarnation,
            has_none: AtomicBool::new(self.incarnation.is_none()),
        }
    }
}

/// Openraft's connection to one node.
pub(super) struct Link {
    peers: Peers,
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
        vote: Vote,
        snapshot: &mut Snapshot,
        option: &RPCOption,
    ) -> Result<(), String> {
        if !needs_archive(&snapshot.snapshot.bytes) {
            return Ok(());
        }
        let archive = self.peers.applied.archive()?.ok_or("this node has no archive")?;
        let mark = match self.ask(Request::ArchiveMark, option).await? {
            Answer::ArchiveMark(mark) => mark?,
            other => return Err(format!("unexpected response: {other:?}")),
        };
        let meta = snapshot.meta.clone();
        let Some(mark) = mark else {
            snapshot.snapshot.bytes = run_blocking(move || pack_complete(&meta, &archive)).await?;
            return Ok(());
        };
        let is_simulated = crate::base::simulated::is_on();
        let ahead = if is_simulated { SIMULATED_READ_AHEAD } else { PARTS_READ_AHEAD };
        let (sender, mut parts) = mpsc::channel(ahead);
        let last = meta.last_log_id.map_or(0, |id| id.index);
        let reading = run_blocking(move || {
            let mut send = |part| send_part(&sender, part);
            archive.read_after(mark, (&transfer_name(&vote, &meta), last), &mut send)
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

    /// Sends the archive rows that the node is missing, then the snapshot.
    async fn send_snapshot(
        &self,
        vote: Vote,
        mut snapshot: Snapshot,
        option: &RPCOption,
    ) -> Result<SnapshotResponse<Types>, String> {
        self.send_archive(vote, &mut snapshot, option).await?;
        let bytes = &snapshot.snapshot.bytes;
        let whole = (bytes.len(), crc32fast::hash(bytes));
        for (count, data) in bytes.chunks(SNAPSHOT_CHUNK_BYTES).enumerate() {
            let (meta, offset) = (snapshot.meta.clone(), count * SNAPSHOT_CHUNK_BYTES);
            let chunk = SnapshotChunk { vote, meta, whole, offset, data: data.to_vec() };
            match self.ask(Request::Snapshot(chunk), option).await? {
                Answer::Snapshot(None) => {}
                Answer::Snapshot(Some(response)) => return Ok(response),
                other => return Err(format!("unexpected response: {other:?}")),
            }
        }
        Err("the node did not install the snapshot".to_owned())
    }

    async fn call(&self, request: Request, timeout: Duration) -> Result<Answer, CallError> {
        self.send(request, timeout).await.map_err(|error| match error {
            // After a timeout, openraft retries without a delay.
            TransportError::Timeout(_) => RPCError::Network(NetworkError::new(&error)),
            other => RPCError::Unreachable(Unreachable::new(&other)),
        })
    }

    async fn ask_for_vote(
        &self,
        request: Request,
        option: &RPCOption,
    ) -> Result<VoteResponse<Types>, CallError> {
        match self.call(request, option.hard_ttl()).await? {
            Answer::Vote(response) => Ok(response),
            other => Err(unexpected_response(&other)),
        }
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

type CallError = RPCError<Types>;

fn unexpected_response(answer: &Answer) -> CallError {
    RPCError::Unreachable(Unreachable::from_string(format!("unexpected response: {answer:?}")))
}

impl RaftNetworkV2<Types> for Link {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, CallError> {
        // Openraft suggests one heartbeat interval, in which a large append would never succeed.
        let timeout = option.hard_ttl() + sending_time(rpc.entries.iter().map(payload_bytes).sum());
        match self.call(Request::Append(rpc), timeout).await? {
            Answer::Append(appended) => Ok(appended.into()),
            other => Err(unexpected_response(&other)),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = self.send_snapshot(vote, snapshot, &option) => {
                sent.map_err(|reason| Unreachable::from_string(reason).into())
            }
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, CallError> {
        self.ask_for_vote(Request::Vote(rpc), &option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, CallError> {
        self.ask_for_vote(Request::PreVote(rpc), &option).await
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, CallError> {
        match self.call(Request::Successor(rpc), option.hard_ttl()).await? {
            Answer::Successor(response) => Ok(response),
            other => Err(unexpected_response(&other)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(self.peers.retry_pause)))
    }
}
