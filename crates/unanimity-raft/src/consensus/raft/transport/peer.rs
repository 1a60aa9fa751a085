//! The connection to one peer. It multiplexes many calls, and is reopened when it breaks.
//!
//! A call registers itself in a table and waits. The peer's task connects on demand, writes
//! requests, and routes responses to calls by number. While the peer is unreachable, calls fail
//! immediately until the next attempt is due, or a probe asks for one.
//!
//! Invariants: a finished call is always removed from the table. When a connection breaks, all of
//! its calls fail. Permits bound the number of calls, and therefore the table and the queue.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use super::connection::{Connection, ConnectionError, Reader, Writer};
use super::counts::Counts;
use super::handshake::Identity;
use super::message::{MESSAGE_HEADER_BYTES, Message};
use super::options::{TransportOptions, bytes_units};
use super::port::{PeerAddress, TransportError, sending_time};
use crate::base::sync::lock;
use crate::protocol::retry::Backoff;

/// The minimum back-off between attempts to reach a peer.
const RECONNECT_MIN: Duration = Duration::from_millis(25);
/// The keep-alive interval on an idle connection.
pub(super) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

type Answer = Result<Bytes, TransportError>;

/// What a call does during the back-off.
pub(super) enum CallKind {
    /// It fails with the last error.
    Ordinary,
    /// It ends the back-off.
    Probe,
}

/// A request queued for the peer's task.
pub(super) struct QueuedRequest {
    number: u64,
    kind: CallKind,
    body: Bytes,
}

/// The connection to one peer.
pub(super) struct Peer {
    pub(super) address: PeerAddress,
    identity: Arc<Identity>,
    counts: Arc<Counts>,
    options: Arc<TransportOptions>,
    queue: mpsc::Sender<QueuedRequest>,
    /// One permit per call.
    call_permits: Semaphore,
    /// Limits the total size of outstanding requests.
    byte_permits: Semaphore,
    numbers: AtomicU64,
    calls: Mutex<HashMap<u64, oneshot::Sender<Answer>>>,
    silence: Mutex<Silence>,
}

/// Detects a peer that has stopped responding to calls.
#[derive(Default)]
struct Silence {
    /// When the first request was written after the peer last sent anything.
    since: Option<Instant>,
    /// Closes the current connection.
    end: Arc<Notify>,
}

/// Removes a call from the table when it finishes or is dropped.
struct CallGuard<'a> {
    peer: &'a Peer,
    number: u64,
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.peer.calls().remove(&self.number);
    }
}

impl Peer {
    /// Creates a peer and the queue for its task.
    pub(super) fn new(
        address: PeerAddress,
        identity: Arc<Identity>,
        counts: Arc<Counts>,
        options: Arc<TransportOptions>,
    ) -> (Arc<Self>, mpsc::Receiver<QueuedRequest>) {
        let (queue, requests) = mpsc::channel(options.calls_max);
        let peer = Self {
            address,
            identity,
            counts,
            queue,
            call_permits: Semaphore::new(options.calls_max),
            byte_permits: Semaphore::new(options.bytes_max()),
            options,
            numbers: AtomicU64::new(1),
            calls: Mutex::default(),
            silence: Mutex::default(),
        };
        (Arc::new(peer), requests)
    }

    /// Sends a request and waits for its response.
    pub(super) async fn call(
        &self,
        request: Vec<u8>,
        kind: CallKind,
        timeout: Duration,
    ) -> Result<Vec<u8>, TransportError> {
        match tokio::time::timeout(timeout, self.submit(request.into(), kind)).await {
            Ok(answer) => answer.map(Vec::from),
            Err(_) => {
                self.check_silence();
                let waited = format!("{} did not respond within {timeout:?}", self.address);
                Err(TransportError::Timeout(waited))
            }
        }
    }

    async fn submit(&self, body: Bytes, kind: CallKind) -> Answer {
        check_size(&self.address, &body, self.options.frame_bytes_max)?;
        let _call_permit = self.call_permits.acquire().await.map_err(|_| TransportError::Closed)?;
        let permit = self.byte_permits.acquire_many(bytes_units(body.len())).await;
        let _byte_permit = permit.map_err(|_| TransportError::Closed)?;
        let (reply, answer) = oneshot::channel();
        let number = self.numbers.fetch_add(1, Ordering::Relaxed);
        self.calls().insert(number, reply);
        let _call = CallGuard { peer: self, number };
        let request = QueuedRequest { number, kind, body };
        self.queue.send(request).await.map_err(|_| TransportError::Closed)?;
        answer.await.unwrap_or(Err(TransportError::Closed))
    }

    /// Fails all current and future calls.
    pub(super) fn close(&self) {
        self.call_permits.close();
        self.byte_permits.close();
        self.fail_all(&TransportError::Closed);
    }

    fn calls(&self) -> MutexGuard<'_, HashMap<u64, oneshot::Sender<Answer>>> {
        lock(&self.calls)
    }

    fn silence(&self) -> MutexGuard<'_, Silence> {
        lock(&self.silence)
    }

    /// Called after a timeout. Closes the connection if the peer has sent nothing for
    /// `silence_max`, because the connection may be half-open. Large requests extend that time,
    /// since the peer cannot respond to a heartbeat that is queued behind them.
    fn check_silence(&self) {
        let unanswered_kib = self.options.bytes_max() - self.byte_permits.available_permits();
        let patience = self.options.silence_max + sending_time(unanswered_kib * 1_024);
        let silence = self.silence();
        if silence.since.is_some_and(|since| since.elapsed() >= patience) {
            silence.end.notify_one();
        }
    }

    /// Delivers a response to its call.
    fn settle(&self, number: u64, answer: Answer) {
        if let Some(reply) = self.calls().remove(&number) {
            // The caller may have stopped waiting.
            let _ = reply.send(answer);
        }
    }

    fn fail_all(&self, error: &TransportError) {
        let calls = std::mem::take(&mut *self.calls());
        for reply in calls.into_values() {
            let _ = reply.send(Err(error.clone()));
        }
    }

    /// The peer's task, which runs until it is aborted.
    pub(super) async fn run(self: Arc<Self>, mut requests: mpsc::Receiver<QueuedRequest>) {
        let seed = RandomState::new().hash_one(&self.address);
        let backoff = Backoff { base: RECONNECT_MIN, cap: self.options.reconnect_max, seed };
        let (mut attempt, mut next) = (0, requests.recv().await);
        while let Some(request) = next {
            let error = match self.connect().await {
                Ok(connection) => {
                    let (error, has_responded) =
                        self.exchange(connection, request, &mut requests).await;
                    attempt = if has_responded { 0 } else { attempt };
                    error
                }
                Err(error) => error,
            };
            self.fail_all(&error);
            next = self.fail_until_retry(backoff.delay(attempt), &error, &mut requests).await;
            attempt = attempt.saturating_add(1);
        }
    }

    /// Fails calls with the last error until the next attempt is due. Returns the request that
    /// starts that attempt.
    async fn fail_until_retry(
        &self,
        delay: Duration,
        error: &TransportError,
        requests: &mut mpsc::Receiver<QueuedRequest>,
    ) -> Option<QueuedRequest> {
        let due = tokio::time::sleep(delay);
        tokio::pin!(due);
        loop {
            tokio::select! {
                () = &mut due => return requests.recv().await,
                request = requests.recv() => match request {
                    Some(QueuedRequest { number, kind: CallKind::Ordinary, .. }) => {
                        self.settle(number, Err(error.clone()));
                    }
                    other => return other,
                },
            }
        }
    }

    async fn connect(&self) -> Result<Connection, TransportError> {
        let connected = self.identity.connect(&self.address, self.options.handshake_timeout).await;
        if let Err(TransportError::Refused(reason)) = &connected {
            self.counts.calls_refused.record(&self.address, reason);
        }
        connected
    }

    /// Exchanges messages until the connection closes. Also returns whether the peer sent any
    /// message.
    async fn exchange(
        &self,
        connection: Connection,
        first: QueuedRequest,
        requests: &mut mpsc::Receiver<QueuedRequest>,
    ) -> (TransportError, bool) {
        let end = Arc::new(Notify::new());
        *self.silence() = Silence { since: None, end: end.clone() };
        let Connection { mut reader, mut writer, frame_max, .. } = connection;
        let mut has_responded = false;
        let error = tokio::select! {
            error = self.read_responses(&mut reader, &mut has_responded) => error,
            error = self.write_requests(&mut writer, frame_max, first, requests) => error,
            () = end.notified() => None,
        };
        self.silence().since = None;
        if let Some(error) = error.as_ref().filter(|error| error.is_protocol_error()) {
            self.counts.garbage.record(&self.address, error);
        }
        let reason = match error {
            Some(error) => error.to_string(),
            None => "the peer stopped responding or closed the connection".to_owned(),
        };
        (TransportError::Unreachable(format!("{}: {reason}", self.address)), has_responded)
    }

    async fn read_responses(
        &self,
        reader: &mut Reader,
        has_responded: &mut bool,
    ) -> Option<ConnectionError> {
        loop {
            let message = match reader.next().await {
                Ok(message) => message?,
                Err(error) => return Some(error),
            };
            self.silence().since = None;
            *has_responded = true;
            match message {
                Message::Answer { number, body } => self.settle(number, Ok(body)),
                Message::ResponseTooLarge { number } => {
                    let reason =
                        format!("the response from {} exceeds the size limit", self.address);
                    self.settle(number, Err(TransportError::TooLarge(reason)));
                }
                Message::KeepAlive => {}
                Message::Request { .. } => return Some(super::message::InvalidMessage.into()),
            }
        }
    }

    async fn write_requests(
        &self,
        writer: &mut Writer,
        frame_max: usize,
        first: QueuedRequest,
        requests: &mut mpsc::Receiver<QueuedRequest>,
    ) -> Option<ConnectionError> {
        self.put(writer, frame_max, first);
        loop {
            while writer.has_room()
                && let Ok(request) = requests.try_recv()
            {
                self.put(writer, frame_max, request);
            }
            if let Err(error) = writer.flush().await {
                return Some(error);
            }
            match tokio::time::timeout(KEEP_ALIVE_INTERVAL, requests.recv()).await {
                Ok(request) => self.put(writer, frame_max, request?),
                Err(_) => writer.put(&Message::KeepAlive),
            }
        }
    }

    fn put(&self, writer: &mut Writer, frame_max: usize, request: QueuedRequest) {
        let QueuedRequest { number, body, .. } = request;
        if !self.calls().contains_key(&number) {
            return;
        }
        if let Err(error) = check_size(&self.address, &body, frame_max) {
            return self.settle(number, Err(error));
        }
        writer.put(&Message::Request { number, body });
        self.silence().since.get_or_insert_with(Instant::now);
    }
}

pub(super) fn check_size(to: &PeerAddress, body: &[u8], max: usize) -> Result<(), TransportError> {
    let bytes = body.len() + MESSAGE_HEADER_BYTES;
    if bytes <= max {
        return Ok(());
    }
    let reason = format!("the request to {to} is {bytes} bytes, but the limit is {max}");
    Err(TransportError::TooLarge(reason))
}
