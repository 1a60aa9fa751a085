//! The simulated network between the nodes, with seeded delays, losses and partitions.
//!
//! One queue holds all messages in arrival order. Invariants (the duties of the transport's port):
//! a call returns within its timeout, and a refused request was not delivered. A late request is
//! delivered even if its caller has stopped waiting.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use super::monitor::SharedMonitor;
use super::random::Random;
use crate::consensus::raft::simulated::promise;
use crate::consensus::raft::transport::{Handler, PeerAddress, Transport, TransportError};
use crate::model::time::Timestamp;

type ResponseSender = oneshot::Sender<Result<Vec<u8>, TransportError>>;

/// A message in flight.
pub(super) enum Message {
    Request { from: String, to: String, bytes: Vec<u8>, reply: ResponseSender },
    Response { from: String, to: String, bytes: Vec<u8>, reply: ResponseSender },
}

/// The number of messages per 1,000 that are lost or delayed.
#[derive(Clone, Copy, Default)]
pub(super) struct NetworkFaults {
    pub(super) lost_per_mille: usize,
    pub(super) late_per_mille: usize,
}

/// The network of one run.
pub(super) struct Network {
    in_flight: BTreeMap<(Timestamp, u64), Message>,
    sent: u64,
    random: Random,
    pub(super) faults: NetworkFaults,
    /// The (sender, receiver) pairs whose messages are dropped.
    pub(super) blocked: BTreeSet<(String, String)>,
    pub(super) now: Timestamp,
    monitor: SharedMonitor,
}

/// The handle that all nodes share.
#[derive(Clone)]
pub(super) struct SharedNetwork(Arc<Mutex<Network>>);

impl SharedNetwork {
    pub(super) fn new(random: Random, monitor: SharedMonitor) -> Self {
        let (in_flight, blocked) = (BTreeMap::new(), BTreeSet::new());
        let faults = NetworkFaults::default();
        let net =
            Network { in_flight, sent: 0, random, faults, blocked, now: Timestamp(0), monitor };
        Self(Arc::new(Mutex::new(net)))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Network> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Handles a request on the runtime of the node `me`.
    pub(super) async fn serve(self, me: String, handler: Arc<dyn Handler>, message: Message) {
        let Message::Request { from, bytes, reply, .. } = message else { return };
        let monitor = self.lock().monitor.clone();
        let before = monitor.promise_of(&me);
        let answer = handler.handle(from.clone(), bytes.clone()).await;
        if let Some(vote) = promise(&bytes, &answer) {
            monitor.promised(&me, before, vote);
        }
        self.lock().send(Message::Response { from: me, to: from, bytes: answer, reply });
    }
}

impl Network {
    fn is_cut(&self, from: &str, to: &str) -> bool {
        self.blocked.contains(&(from.to_owned(), to.to_owned()))
    }

    fn send(&mut self, message: Message) {
        let late = self.random.below(1_000) < self.faults.late_per_mille;
        let delay = if late { self.random.millis(100, 3_000) } else { self.random.millis(1, 12) };
        let is_lost = self.random.below(1_000) < self.faults.lost_per_mille;
        self.note("sends", &message, is_lost);
        if !is_lost {
            self.put(self.now + delay, message);
        }
    }

    pub(super) fn put(&mut self, at: Timestamp, message: Message) {
        self.sent += 1;
        self.in_flight.insert((at, self.sent), message);
    }

    /// Takes the next message that has arrived.
    pub(super) fn next(&mut self) -> Option<Message> {
        let first = self.in_flight.first_entry().filter(|first| first.key().0 <= self.now)?;
        let message = first.remove();
        let (Message::Request { from, to, .. } | Message::Response { from, to, .. }) = &message;
        let is_cut = self.is_cut(from, to);
        self.note("arrives", &message, is_cut);
        // The caller waits until its timeout.
        if is_cut { self.next() } else { Some(message) }
    }

    fn note(&self, what: &str, message: &Message, is_lost: bool) {
        let (kind, from, to, bytes) = match message {
            Message::Request { from, to, bytes, .. } => ("asks", from, to, bytes),
            Message::Response { from, to, bytes, .. } => ("answers", from, to, bytes),
        };
        self.monitor.note(|| {
            let mut hasher = DefaultHasher::new();
            bytes.hash(&mut hasher);
            let (hash, length) = (hasher.finish(), bytes.len());
            let lost = if is_lost { ", lost" } else { "" };
            format!("   {from} {kind} {to}: {what} {length} bytes {hash:016x}{lost}")
        });
    }
}

/// The transport of one node.
pub(super) struct NodeTransport {
    pub(super) network: SharedNetwork,
    pub(super) from: String,
}

impl Transport for NodeTransport {
    fn call(
        &self,
        to: &PeerAddress,
        request: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        let (network, from, to) = (self.network.clone(), self.from.clone(), to.id.clone());
        async move {
            let (reply, answer) = oneshot::channel();
            network.lock().send(Message::Request { from, to: to.clone(), bytes: request, reply });
            match tokio::time::timeout(timeout, answer).await {
                Ok(Ok(answer)) => answer,
                // The message was lost, which the caller cannot distinguish from a slow response.
                Ok(Err(_)) | Err(_) => Err(TransportError::Timeout(format!("{to} did not answer"))),
            }
        }
        .boxed()
    }
}
