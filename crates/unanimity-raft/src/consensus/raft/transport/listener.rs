//! Accepts connections, authenticates them, and serves their requests.
//!
//! Invariants: pending handshakes are limited in number, duration and size, and the oldest is
//! dropped to make room for a new one, so idle unauthenticated connections cannot lock nodes out.
//! Reading from a peer pauses while it has `calls_max` requests in progress. All tasks exit with
//! the listener.
//!
//! Clients authenticate like nodes but have no id, and have a separate connection limit so that
//! they cannot lock out a node.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio::time::MissedTickBehavior;

use super::connection::{Connection, ConnectionError, Reader, Writer};
use super::counts::{Counts, DropCounter};
use super::handshake::{Caller, HandshakeError, Identity, accept};
use super::handshake_message::Rejection;
use super::message::{MESSAGE_HEADER_BYTES, Message};
use super::options::{TransportOptions, bytes_units};
use super::peer::KEEP_ALIVE_INTERVAL;
use super::port::Handler;
use super::socket::Socket;
use crate::base::tasks::SpawnBoxed;

/// A connection is closed after being idle for this long.
const IDLE_MAX: Duration = KEEP_ALIVE_INTERVAL.saturating_mul(4);
/// The delay before accepting again after the system runs out of sockets.
const OUT_OF_SOCKETS_PAUSE: Duration = Duration::from_millis(100);
/// How often to check the credential files for changes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Why acquiring a permit cannot fail.
const OPEN: &str = "the semaphore is never closed";

/// A response, with the permits that its request holds until the response is written.
type PendingResponse = (Message, (OwnedSemaphorePermit, OwnedSemaphorePermit));

pub(super) struct Acceptor {
    pub(super) identity: Arc<Identity>,
    pub(super) handler: Arc<dyn Handler>,
    pub(super) counts: Arc<Counts>,
    pub(super) options: Arc<TransportOptions>,
    /// One permit per node connection.
    pub(super) node_permits: Semaphore,
    /// One permit per client connection.
    pub(super) client_permits: Semaphore,
}

/// A connection whose handshake is in progress.
struct PendingHandshake {
    task: AbortHandle,
    is_over: Arc<AtomicBool>,
}

/// Accepts connections until the task is aborted.
pub(super) async fn run(listener: Socket<TcpListener>, acceptor: Arc<Acceptor>) {
    let mut connections = JoinSet::new();
    let mut handshakes = VecDeque::new();
    let mut refresh = tokio::time::interval(REFRESH_INTERVAL);
    refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = refresh.tick() => acceptor.identity.credentials.refresh(),
            taken = listener.inner.accept() => match taken {
                Ok((tcp, from)) => {
                    drop_oldest(&acceptor, &mut handshakes);
                    let is_over = Arc::new(AtomicBool::new(false));
                    let serving = serve(acceptor.clone(), tcp, from, is_over.clone());
                    let task = connections.spawn_boxed(serving);
                    handshakes.push_back(PendingHandshake { task, is_over });
                }
                Err(error) => {
                    tracing::warn!(%error, "could not accept a cluster connection");
                    tokio::time::sleep(OUT_OF_SOCKETS_PAUSE).await;
                }
            },
            Some(ended) = connections.join_next() => log_panic(ended),
        }
    }
}

/// Drops the oldest handshake if there are too many.
fn drop_oldest(acceptor: &Acceptor, handshakes: &mut VecDeque<PendingHandshake>) {
    handshakes.retain(|one| !one.is_over.load(Ordering::Acquire) && !one.task.is_finished());
    if handshakes.len() >= acceptor.options.handshakes_max
        && let Some(oldest) = handshakes.pop_front()
    {
        oldest.task.abort();
        let reason = "too many concurrent handshakes; dropping the oldest";
        acceptor.counts.crowded.record(&"unknown", &reason);
    }
}

fn log_panic(ended: Result<(), JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        tracing::error!(%error, "a cluster connection task panicked; this is a bug in unanimity");
    }
}

async fn serve(
    acceptor: Arc<Acceptor>,
    tcp: TcpStream,
    from: SocketAddr,
    is_over: Arc<AtomicBool>,
) {
    let counts = &acceptor.counts;
    // Avoid delaying small responses. If this fails, the socket is about to fail anyway.
    let _ = tcp.set_nodelay(true);
    let handshake = accept(&acceptor.identity, tcp);
    let outcome = tokio::time::timeout(acceptor.options.handshake_timeout, handshake).await;
    is_over.store(true, Ordering::Release);
    let (connection, peer) = match outcome {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(error)) => {
            let (counter, reason) = rejection(counts, error);
            return counter.record(&from, &reason);
        }
        Err(_) => return counts.unfinished.record(&from, &"the handshake timed out"),
    };
    let permits = match &peer {
        Caller::Node(_) => &acceptor.node_permits,
        Caller::Client => &acceptor.client_permits,
    };
    let Ok(_permit) = permits.try_acquire() else {
        return counts.crowded.record(&from, &"too many connections are open");
    };
    counts.connections.fetch_add(1, Ordering::Relaxed);
    let _open = Open(counts);
    if let Err(error) = exchange(&acceptor, connection, &peer).await
        && error.is_protocol_error()
    {
        counts.garbage.record(&format!("{peer} at {from}"), &error);
    }
}

/// A guard that counts a connection as open.
struct Open<'a>(&'a Counts);

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The counter to increment and the reason to log for a failed handshake.
fn rejection(counts: &Counts, error: HandshakeError) -> (&DropCounter, String) {
    match error {
        HandshakeError::Rejected(Rejection::Malformed(reason)) => {
            (&counts.garbage, reason.to_owned())
        }
        HandshakeError::Rejected(Rejection::Untrusted(reason)) => (&counts.refused, reason),
        // rustls reports a rejected certificate as invalid data.
        HandshakeError::Io(error) if error.kind() == std::io::ErrorKind::InvalidData => {
            (&counts.refused, error.to_string())
        }
        HandshakeError::Io(error) => (&counts.unfinished, error.to_string()),
        HandshakeError::Refused => (&counts.unfinished, "the caller disconnected".to_owned()),
    }
}

/// Serves a caller until the connection closes.
async fn exchange(
    acceptor: &Arc<Acceptor>,
    connection: Connection,
    peer: &Caller,
) -> Result<(), ConnectionError> {
    let Connection { mut reader, mut writer, frame_max, secret } = connection;
    let (answers, mut ready) = mpsc::channel(acceptor.options.calls_max);
    tokio::select! {
        ended = read_requests(acceptor, &mut reader, peer, frame_max, answers) => ended,
        ended = write_responses(&mut writer, &mut ready) => ended,
        // Close the connection. A node that has the new secret will reconnect.
        () = acceptor.identity.credentials.revoked(secret.as_ref()) => Ok(()),
    }
}

async fn read_requests(
    acceptor: &Arc<Acceptor>,
    reader: &mut Reader,
    peer: &Caller,
    frame_max: usize,
    answers: mpsc::Sender<PendingResponse>,
) -> Result<(), ConnectionError> {
    let calls = Arc::new(Semaphore::new(acceptor.options.calls_max));
    let bytes = Arc::new(Semaphore::new(acceptor.options.bytes_max()));
    let mut work = JoinSet::new();
    loop {
        let call_permit = calls.clone().acquire_owned().await.expect(OPEN);
        let Ok(message) = tokio::time::timeout(IDLE_MAX, reader.next()).await else {
            return Ok(());
        };
        match message? {
            Some(Message::Request { number, body }) => {
                let units = bytes_units(body.len());
                let bytes_permit = bytes.clone().acquire_many_owned(units).await.expect(OPEN);
                let request = Vec::from(body);
                let answering = match peer {
                    Caller::Node(id) => acceptor.handler.handle(id.clone(), request),
                    Caller::Client => acceptor.handler.handle_client(request),
                };
                let answers = answers.clone();
                work.spawn_boxed(async move {
                    let answer = response_message(number, answering.await, frame_max);
                    // This fails only if the connection has closed, which the caller detects.
                    let _ = answers.send((answer, (call_permit, bytes_permit))).await;
                });
            }
            Some(Message::KeepAlive) => {}
            Some(_) => return Err(super::message::InvalidMessage.into()),
            None => return Ok(()),
        }
        while let Some(ended) = work.try_join_next() {
            log_panic(ended);
        }
    }
}

fn response_message(number: u64, answer: Vec<u8>, frame_max: usize) -> Message {
    if answer.len() + MESSAGE_HEADER_BYTES > frame_max {
        return Message::ResponseTooLarge { number };
    }
    Message::Answer { number, body: Bytes::from(answer) }
}

async fn write_responses(
    writer: &mut Writer,
    ready: &mut mpsc::Receiver<PendingResponse>,
) -> Result<(), ConnectionError> {
    while let Some((message, _permits)) = ready.recv().await {
        writer.put(&message);
        while writer.has_room()
            && let Ok((message, _permits)) = ready.try_recv()
        {
            writer.put(&message);
        }
        writer.flush().await?;
    }
    Ok(())
}
