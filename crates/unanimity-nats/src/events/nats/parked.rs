//! Parked events, which are kept in a separate stream with one message per event and group.
//!
//! An event is parked before it is acknowledged, and republished before it is removed from this
//! stream. A crash in between can duplicate the event, but never lose it.

use async_nats::jetstream::consumer::pull::Config as PullConfig;
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, PullConsumer};
use async_nats::jetstream::stream::RawMessageErrorKind;
use futures_util::StreamExt as _;
use std::time::Duration;
use tokio::time::{Instant, timeout};

use super::super::{BusEvent, EventBusError, ParkedEvent};
use super::names::{Names, decode, encode, entry, message_id};
use super::publish::{HEADERS_MAX, Outgoing};
use super::server::{RESPONSE_TIMEOUT, Server};
use crate::base::clock;
use crate::model::time::Timestamp;
use crate::model::value::Value;

/// The maximum length of the error message, which must fit in one NATS message with the event.
const MESSAGE_CHARACTERS_MAX: usize = 2_000;
/// How often a listing is started when the server leaves one of its batches unfinished.
const LIST_ATTEMPTS: usize = 3;
const CANNOT_LIST: &str = "cannot list parked events";

/// A parked event, with the type that its group subscribed to.
pub(super) struct Record {
    pub(super) parked: ParkedEvent,
    pub(super) kind: Option<String>,
}

impl Record {
    fn to_value(&self) -> Value {
        let ParkedEvent { event, group, attempts, message, parked_at } = &self.parked;
        let kind = self.kind.as_deref().map_or(Value::Null, Value::from);
        Value::Map(vec![
            entry("event", encode(event)),
            entry("group", group.as_str().into()),
            entry("wish", kind),
            entry("attempts", i64::from(*attempts).into()),
            entry("message", message.as_str().into()),
            entry("parked_at", parked_at.0.into()),
        ])
    }

    fn from_payload(payload: &[u8]) -> Option<Self> {
        let value = Value::from_json(std::str::from_utf8(payload).ok()?).ok()?;
        let text = |key: &str| value.get(key).and_then(Value::as_text).map(str::to_owned);
        let parked = ParkedEvent {
            event: decode(value.get("event")?)?,
            group: text("group")?,
            attempts: u32::try_from(value.get("attempts")?.as_int()?).ok()?,
            message: text("message")?,
            parked_at: Timestamp(value.get("parked_at")?.as_int()?),
        };
        Some(Self { parked, kind: text("wish") })
    }
}

pub(super) async fn park(
    server: &Server,
    names: &Names,
    record: &Record,
    until: Instant,
) -> Result<(), EventBusError> {
    let ParkedEvent { event, group, .. } = &record.parked;
    let message = Outgoing {
        subject: names.parked(group, &event.id),
        // Include the time, because the event may be parked again after a redrive.
        id: format!("{}:{}", message_id(&event.id), record.parked.parked_at.0),
        payload: record.to_value().to_json().into(),
        reserved: HEADERS_MAX,
        retries_when_full: true,
    };
    let sent = message.send(server).await;
    message.acknowledged(server, sent, until).await.map(drop)
}

pub(super) fn record(
    event: &BusEvent,
    group: &str,
    kind: Option<&str>,
    attempts: u32,
    message: String,
) -> Record {
    let (event, group) = (event.clone(), group.to_owned());
    let message = message.chars().take(MESSAGE_CHARACTERS_MAX).collect();
    let parked = ParkedEvent { event, group, attempts, message, parked_at: clock::now() };
    Record { parked, kind: kind.map(str::to_owned) }
}

/// Lists parked events, oldest first.
pub(super) async fn list(server: &Server, limit: usize) -> Result<Vec<ParkedEvent>, EventBusError> {
    for _ in 0..LIST_ATTEMPTS {
        if let Some(found) = try_list(server, limit).await? {
            return Ok(found);
        }
    }
    Err(server.unavailable(CANNOT_LIST, &"timed out"))
}

/// Lists parked events with a new consumer. Returns `None` if a batch stalls; the consumer is then
/// useless, because it does not redeliver the messages that may have been lost.
async fn try_list(
    server: &Server,
    limit: usize,
) -> Result<Option<Vec<ParkedEvent>>, EventBusError> {
    let unavailable = |error: &dyn std::fmt::Display| server.unavailable(CANNOT_LIST, error);
    let config = PullConfig {
        deliver_policy: DeliverPolicy::All,
        ack_policy: AckPolicy::None,
        inactive_threshold: Duration::from_secs(30),
        ..PullConfig::default()
    };
    let consumer: PullConsumer =
        server.parked.create_consumer(config).await.map_err(|error| unavailable(&error))?;
    let mut found = Vec::new();
    while found.len() < limit {
        // The stream also contains the groups' checkpoints.
        let batch_max = (limit - found.len()).clamp(64, 500);
        let batch = consumer.fetch().max_messages(batch_max).messages().await;
        let mut batch = batch.map_err(|error| unavailable(&error))?;
        let mut count = 0;
        loop {
            // The driver has no timeout for a batch. The server deletes an abandoned consumer.
            let Ok(next) = timeout(RESPONSE_TIMEOUT, batch.next()).await else { return Ok(None) };
            let Some(message) = next else { break };
            count += 1;
            let message = message.map_err(|error| unavailable(&error))?;
            found.extend(Record::from_payload(&message.payload).map(|record| record.parked));
        }
        if count == 0 {
            break;
        }
    }
    found.truncate(limit);
    let _ = server.parked.delete_consumer(&consumer.cached_info().name).await;
    Ok(Some(found))
}

/// Republishes a parked event, for its group only. Returns false if it is not parked.
pub(super) async fn redrive(
    server: &Server,
    names: &Names,
    (event_id, group): (&str, &str),
    until: Instant,
) -> Result<bool, EventBusError> {
    let subject = names.parked(group, event_id);
    let found = match server.parked.get_last_raw_message_by_subject(&subject).await {
        Ok(found) => found,
        Err(error) if error.kind() == RawMessageErrorKind::NoMessageFound => return Ok(false),
        Err(error) => return Err(server.unavailable("cannot read the parked event", &error)),
    };
    let Some(record) = Record::from_payload(&found.payload) else {
        return Err(server
            .unavailable("cannot read the parked event", &"it was not written by an event bus"));
    };
    let message = Outgoing {
        subject: names.redriven(group, record.kind.as_deref()),
        id: format!("redriven:{}:{}", message_id(event_id), found.sequence),
        payload: encode(&record.parked.event).to_json().into(),
        reserved: HEADERS_MAX,
        retries_when_full: false,
    };
    let sent = message.send(server).await;
    message.acknowledged(server, sent, until).await?;
    let deleted = server.parked.delete_message(found.sequence).await;
    deleted.map_err(|error| {
        server.unavailable(
            "the event was redriven, but could not be removed from the parked events",
            &error,
        )
    })
}

/// Deletes the parked events of a removed group.
pub(super) async fn forget(server: &Server, names: &Names, group: &str) {
    if let Err(error) = server.parked.purge().filter(names.parked_of(group)).await {
        tracing::debug!("cannot delete the parked events of a closed subscription: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_comes_back_as_it_was_written() {
        let (id, kind, stream) = ("1".to_owned(), "K".to_owned(), "s".to_owned());
        let event = BusEvent { id, kind, stream, body: Value::Map(Vec::new()) };
        for kind in [None, Some("K")] {
            let record = record(&event, "g", kind, 3, "no".to_owned());
            let back = Record::from_payload(record.to_value().to_json().as_bytes()).unwrap();
            assert_eq!(back.parked, record.parked);
            assert_eq!(back.kind.as_deref(), kind);
        }
        assert!(Record::from_payload(b"{}").is_none());
    }
}
