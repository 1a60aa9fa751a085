//! Publishes events in order, with many acknowledgements outstanding at a time.
//!
//! Invariants: callers get their response after the server's acknowledgement; an event is resent
//! with the same id until it times out, and the server deduplicates it; publishing is rejected
//! while [`QUEUE_MAX`] events are queued.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::context::{PublishError, PublishErrorKind};
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::stream::RawMessageErrorKind;
use async_nats::jetstream::{self, ErrorCode};
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::super::{BusEvent, BusReply, EventBusError};
use super::SharedBus;
use super::names::{encode, event_of, message_id};
use super::server::Server;
use crate::base::tasks::SpawnBoxed;

pub(super) const QUEUE_MAX: usize = 65_536;
/// The space reserved for a message's headers.
pub(super) const HEADERS_MAX: usize = 4_096;
/// The space reserved for the data that parking adds to an event.
const PARK_OVERHEAD: usize = 32_768;
const PAUSE: Duration = Duration::from_millis(100);

pub(super) type Publication = (BusEvent, BusReply<()>);

/// Publishes until the queue is closed, then waits for the outstanding acknowledgements.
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
        let message = Outgoing::of(&inner, &event);
        // Send here to preserve the order. The acknowledgement is awaited separately.
        let sent = message.send(&server).await;
        let until = queued_at + inner.options.publish_timeout;
        let inner = Arc::clone(&inner);
        waiting.spawn_boxed(async move {
            reply.send(stored(&inner, &server, event, (message, sent), until).await);
        });
    }
    while waiting.join_next().await.is_some() {}
}

/// Waits until an event is stored. Renames it if the server has its id for another type.
async fn stored(
    inner: &SharedBus,
    server: &Server,
    mut event: BusEvent,
    (mut message, mut sent): (Outgoing, Sent),
    until: Instant,
) -> Result<(), EventBusError> {
    while let Some(original) = message.acknowledged(server, sent, until).await? {
        let original = match server.events.get_raw_message(original).await {
            Ok(found) => event_of(&found.payload),
            // Without the original, the event is not known to be a repeat.
            Err(error) if error.kind() == RawMessageErrorKind::NoMessageFound => None,
            Err(error) => return Err(server.unavailable("cannot publish", &error)),
        };
        if original.is_some_and(|it| it.kind == event.kind) {
            break;
        }
        event = event.renamed();
        message = Outgoing::of(inner, &event);
        sent = message.send(server).await;
    }
    Ok(())
}

/// A message to publish to a stream. The server deduplicates it by id.
pub(super) struct Outgoing {
    pub(super) subject: String,
    pub(super) id: String,
    pub(super) payload: Bytes,
    /// How much of the server's size limit must remain unused.
    pub(super) reserved: usize,
    /// Whether to keep retrying while the stream is full.
    pub(super) retries_when_full: bool,
}

/// Why the server definitely did not store a message.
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
            // The server also returns this code for a disk failure.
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
    fn of(inner: &SharedBus, event: &BusEvent) -> Self {
        Self {
            subject: inner.names.subject(event),
            id: message_id(&event.id),
            payload: encode(event).to_json().into(),
            reserved: HEADERS_MAX + PARK_OVERHEAD,
            retries_when_full: false,
        }
    }

    pub(super) async fn send(&self, server: &Server) -> Sent {
        let limit = server.client.server_info().max_payload.saturating_sub(self.reserved);
        if self.payload.len() > limit {
            let length = self.payload.len();
            return Err(server.refused(format!(
                "the event is {length} bytes, but the server accepts at most {limit}; store \
                 the data elsewhere, and publish a reference to it"
            )));
        }
        let message = PublishMessage::build().message_id(&self.id).payload(self.payload.clone());
        let sent = server.context.send_publish(self.subject.clone(), message).await;
        sent.map_err(|error| server.unavailable("cannot publish", &error))
    }

    /// Waits for the acknowledgement, and resends the message if none arrives. If the server
    /// already has the id, returns the sequence number of that message.
    pub(super) async fn acknowledged(
        &self,
        server: &Server,
        sent: Sent,
        until: Instant,
    ) -> Result<Option<u64>, EventBusError> {
        let mut connected = server.connected.clone();
        connected.mark_unchanged();
        let mut sent = sent;
        // A rejection is final only if no earlier attempt can have succeeded.
        let mut is_certain = true;
        loop {
            let error = match sent {
                Err(error @ EventBusError::Refused { .. }) => return Err(error),
                Err(error) => error,
                Ok(acknowledgement) => {
                    let answered = tokio::select! {
                        answered = timeout_at(until, acknowledgement) => answered.ok(),
                        // A message sent on the old connection may have been lost.
                        _ = connected.changed() => None,
                    };
                    let error = match answered {
                        Some(Ok(ack)) => return Ok(ack.duplicate.then_some(ack.sequence)),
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

    /// The error for a rejected message, or `None` if it should be retried until there is space.
    fn refused(&self, server: &Server, refusal: &Refusal) -> Option<EventBusError> {
        let reason = match refusal {
            Refusal::Full(_) if self.retries_when_full => return None,
            Refusal::Full(why) => format!(
                "its stream is full ({why}); raise the limits of the stream or the account, \
                 then publish again"
            ),
            Refusal::TooLarge(why) => format!(
                "the event is {} bytes, which exceeds its stream's limit ({why}); store the \
                 data elsewhere, and publish a reference to it",
                self.payload.len()
            ),
        };
        Some(server.refused(reason))
    }
}

/// Marks the outcome as unknown: without an acknowledgement, the server may or may not have the
/// event.
fn unknown(error: EventBusError) -> EventBusError {
    match error {
        EventBusError::Unavailable { bus, reason } => EventBusError::Unavailable {
            bus,
            reason: format!(
                "{reason}; the event may or may not have been stored, so publish it again with \
                 the same id (duplicates are discarded)"
            ),
        },
        other => other,
    }
}
