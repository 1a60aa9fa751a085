//! Publishes events in order, and waits for many acknowledgements at a time.
//!
//! Invariants: callers are answered after the server's acknowledgement; an event is sent again
//! under its id until its timeout, and the server counts it once; over [`QUEUE_MAX`] waiting
//! events, publishing is refused.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::context::{PublishError, PublishErrorKind};
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::{self, ErrorCode};
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::super::{BusEvent, BusReply, EventBusError};
use super::SharedBus;
use super::names::{encode, message_id};
use super::server::Server;

pub(super) const QUEUE_MAX: usize = 65_536;
/// Space for the headers of a message.
pub(super) const HEADERS_MAX: usize = 4_096;
/// Space for what parking adds to an event.
const PARK_OVERHEAD: usize = 32_768;
const PAUSE: Duration = Duration::from_millis(100);

pub(super) type Publication = (BusEvent, BusReply<()>);

/// Publishes until the queue is closed, then waits for the last acknowledgements.
pub(super) async fn run(inner: Arc<SharedBus>, mut queue: mpsc::Receiver<Publication>) {
    let mut waiting = JoinSet::new();
    while let Some((event, reply)) = queue.recv().await {
        while waiting.try_join_next().is_some() {}
        let queued_at = Instant::now();
        let server = match inner.server().await {
            Ok(server) => server,
            Err(error) => {
                reply.send(Err(error));
                continue;
            }
        };
        let message = Outgoing {
            subject: inner.names.subject(&event),
            id: message_id(&event.id),
            payload: encode(&event).to_json().into(),
            reserved: HEADERS_MAX + PARK_OVERHEAD,
            waits_for_room: false,
        };
        // Sent here to keep the order; the acknowledgement may come later.
        let sent = message.send(&server).await;
        let until = queued_at + inner.options.publish_timeout;
        waiting.spawn(async move { reply.send(message.acknowledged(&server, sent, until).await) });
    }
    while waiting.join_next().await.is_some() {}
}

/// A message to a stream. Its id makes it count once.
pub(super) struct Outgoing {
    pub(super) subject: String,
    pub(super) id: String,
    pub(super) payload: Bytes,
    /// How much of the server's size limit stays free.
    pub(super) reserved: usize,
    /// Whether it is sent again while the stream is full.
    pub(super) waits_for_room: bool,
}

/// Why the server has not kept a message, if that is certain.
enum Refusal {
    TooLarge(String),
    Full(String),
}

impl Refusal {
    fn of(error: &PublishError) -> Option<Self> {
        let Some(cause) = error.source().and_then(|cause| cause.downcast_ref::<jetstream::Error>())
        else {
            let is_too_large = error.kind() == PublishErrorKind::MaxPayloadExceeded;
            return is_too_large.then(|| Self::TooLarge(error.to_string()));
        };
        match cause.error_code() {
            ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM => Some(Self::TooLarge(cause.to_string())),
            // Also given for a disk that fails.
            ErrorCode::STREAM_STORE_FAILED if !cause.to_string().contains("maximum") => None,
            ErrorCode::STREAM_STORE_FAILED
            | ErrorCode::ACCOUNT_RESOURCES_EXCEEDED
            | ErrorCode::INSUFFICIENT_RESOURCES
            | ErrorCode::MEMORY_RESOURCES_EXCEEDED
            | ErrorCode::STORAGE_RESOURCES_EXCEEDED => Some(Self::Full(cause.to_string())),
            _ => None,
        }
    }
}

type Sent = Result<async_nats::jetstream::context::PublishAckFuture, EventBusError>;

impl Outgoing {
    pub(super) async fn send(&self, server: &Server) -> Sent {
        let limit = server.client.server_info().max_payload.saturating_sub(self.reserved);
        if self.payload.len() > limit {
            let length = self.payload.len();
            return Err(server.refused(format!(
                "the event has {length} bytes, and the server takes {limit}; publish where the \
                 data is instead of the data"
            )));
        }
        let message = PublishMessage::build().message_id(&self.id).payload(self.payload.clone());
        let sent = server.context.send_publish(self.subject.clone(), message).await;
        sent.map_err(|error| server.unavailable("cannot publish", &error))
    }

    /// Waits for the acknowledgement, and sends the message again if none comes.
    pub(super) async fn acknowledged(
        &self,
        server: &Server,
        sent: Sent,
        until: Instant,
    ) -> Result<(), EventBusError> {
        let mut connected = server.connected.clone();
        connected.mark_unchanged();
        let mut sent = sent;
        // A refusal is final only if no earlier attempt may have succeeded.
        let mut is_certain = true;
        loop {
            let error = match sent {
                Err(error @ EventBusError::Refused { .. }) => return Err(error),
                Err(error) => error,
                Ok(acknowledgement) => {
                    let answered = tokio::select! {
                        answered = timeout_at(until, acknowledgement) => answered.ok(),
                        // What was sent on the old connection may be lost.
                        _ = connected.changed() => None,
                    };
                    let error = match answered {
                        Some(Ok(_)) => return Ok(()),
                        Some(Err(error)) => error,
                        None => PublishErrorKind::TimedOut.into(),
                    };
                    let refusal = Refusal::of(&error);
                    is_certain &= refusal.is_some();
                    if let Some(refusal) = refusal.filter(|_| is_certain)
                        && let Some(error) = self.refused(server, &refusal)
                    {
                        return Err(error);
                    }
                    server.unavailable("the event was not acknowledged", &error)
                }
            };
            if Instant::now() + PAUSE >= until {
                return Err(unknown(error));
            }
            tokio::time::sleep(PAUSE).await;
            sent = self.send(server).await;
        }
    }

    /// The error for a refused message; `None` if it waits for room.
    fn refused(&self, server: &Server, refusal: &Refusal) -> Option<EventBusError> {
        let reason = match refusal {
            Refusal::Full(_) if self.waits_for_room => return None,
            Refusal::Full(why) => format!(
                "its stream is full ({why}); raise the limits of the stream or of the account, and \
                 publish again"
            ),
            Refusal::TooLarge(why) => format!(
                "the event has {} bytes, and its stream takes less ({why}); publish where the data \
                 is instead of the data",
                self.payload.len()
            ),
        };
        Some(server.refused(reason))
    }
}

/// Without an acknowledgement, the server may or may not have the event.
fn unknown(error: EventBusError) -> EventBusError {
    match error {
        EventBusError::Unavailable { bus, reason } => EventBusError::Unavailable {
            bus,
            reason: format!(
                "{reason}; whether the event is kept is not known: publish it again under the same \
                 id, and it counts once"
            ),
        },
        other => other,
    }
}
