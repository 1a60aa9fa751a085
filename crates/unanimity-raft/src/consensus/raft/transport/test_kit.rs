//! Helpers for the transport tests: loopback nodes, handlers, random numbers and timeouts.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use tokio::sync::Notify;

use super::{Handler, Network, PeerAddress, Secrets, Security, Transport, TransportError};
use super::{TransportCounts, TransportOptions};

/// The timeout for any operation.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);

/// Echoes each request and records its sender. `"wait"` waits for `go`, and `"big"` gets a response
/// that exceeds the frame size limit.
#[derive(Default)]
pub(super) struct Echo {
    pub(super) asked: AtomicUsize,
    pub(super) from: Mutex<Vec<String>>,
    pub(super) go: Arc<Notify>,
    pub(super) big: usize,
}

impl Handler for Echo {
    fn handle(&self, from: String, request: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        self.asked.fetch_add(1, Ordering::SeqCst);
        self.from.lock().unwrap().push(from);
        let (go, big) = (self.go.clone(), self.big);
        Box::pin(async move {
            match request.as_slice() {
                b"wait" => go.notified().await,
                b"big" => return vec![0; big],
                _ => {}
            }
            request
        })
    }

    fn handle_client(&self, request: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        self.handle("a client".to_owned(), request)
    }
}

/// A running node.
pub(super) struct Node {
    pub(super) network: Network,
    pub(super) echo: Arc<Echo>,
    pub(super) address: PeerAddress,
}

pub(super) fn open() -> Security {
    Security::Open { trusted: false }
}

pub(super) fn secret(text: &str) -> Security {
    Security::Secret(Secrets::new(text.as_bytes()).unwrap())
}

pub(super) fn options(id: &str, security: Security) -> TransportOptions {
    let own = PeerAddress { id: id.to_owned(), host: "127.0.0.1".to_owned(), port: 1 };
    let listen = Some(("127.0.0.1".to_owned(), 0));
    TransportOptions { listen, ..TransportOptions::new(own, security) }
}

pub(super) async fn node_of(options: TransportOptions) -> Node {
    let (id, big) = (options.own.id.clone(), options.frame_bytes_max);
    let network = Network::bind(options).await.unwrap();
    let echo = Arc::new(Echo { big, ..Echo::default() });
    network.serve(echo.clone());
    let address = PeerAddress { id, host: "127.0.0.1".to_owned(), port: network.port() };
    Node { network, echo, address }
}

pub(super) async fn node(id: &str, security: Security) -> Node {
    node_of(options(id, security)).await
}

impl Node {
    pub(super) async fn call(
        &self,
        to: &PeerAddress,
        request: &[u8],
    ) -> Result<Vec<u8>, TransportError> {
        self.network.call(to, request.to_vec(), PATIENCE).await
    }

    /// Waits until the node's counters satisfy the predicate.
    pub(super) async fn counts(&self, is_so: impl Fn(TransportCounts) -> bool) {
        eventually(|| is_so(self.network.counts())).await;
    }
}

/// Polls for a condition that has no notification.
pub(super) async fn eventually(is_so: impl Fn() -> bool) {
    let begin = Instant::now();
    while !is_so() {
        assert!(begin.elapsed() < PATIENCE, "the condition was never met");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Random numbers from the test's seed.
pub(super) struct Random(u64);

impl Random {
    pub(super) fn new() -> Self {
        Self(crate::base::seed::seed())
    }

    /// `SplitMix64` (Steele, Lea, Flood 2014).
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub(super) fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next() % u64::try_from(bound.max(1)).unwrap()).unwrap()
    }

    pub(super) fn bytes(&mut self, most: usize) -> Vec<u8> {
        (0..self.below(most + 1)).map(|_| self.next().to_le_bytes()[0]).collect()
    }
}
