//! Checkpoints of each consumer's progress. They are stored separately from the JetStream consumer,
//! which an operator may delete and a restored backup may lack.
//!
//! The last handled event is tracked in memory, and saved to the stream of parked events within a
//! second. Invariants: every event up to it has been handled; its timestamp distinguishes it from
//! another event that gets the same sequence number after a restore.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_nats::datetime;
use async_nats::jetstream::consumer::{DeliverPolicy, Info};
use async_nats::jetstream::stream::RawMessageErrorKind;
use bytes::Bytes;
use tokio::sync::Notify;

use super::super::EventBusError;
use super::names::entry;
use super::server::Server;
use crate::base::sync::lock;
use crate::model::value::Value;

pub(super) const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Identifies an event by its sequence number and its timestamp in nanoseconds since 1970 (0 if
/// unknown).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Position {
    pub(super) sequence: u64,
    pub(super) at: i64,
}

#[derive(Debug, Default)]
struct ProgressState {
    last: Option<Position>,
    saved: Option<Position>,
    is_loaded: bool,
}

/// The progress of one consumer.
#[derive(Debug)]
pub(super) struct Progress {
    /// The subject that it is saved to, or `None` for a subscription without a group.
    subject: Option<String>,
    state: Mutex<ProgressState>,
    /// Notified when this process has handled an event.
    pub(super) advanced: Notify,
}

/// The progress of the consumers that this process uses, by name.
#[derive(Debug, Default)]
pub(super) struct AllProgress(Mutex<HashMap<String, Arc<Progress>>>);

impl AllProgress {
    pub(super) fn of(&self, consumer: &str, subject: Option<String>) -> Arc<Progress> {
        let mut all = lock(&self.0);
        let made =
            || Arc::new(Progress { subject, state: Mutex::default(), advanced: Notify::new() });
        Arc::clone(all.entry(consumer.to_owned()).or_insert_with(made))
    }

    pub(super) fn forget(&self, consumer: &str) {
        lock(&self.0).remove(consumer);
    }
}

impl Progress {
    /// Records that this event and all earlier ones have been handled.
    pub(super) fn reached(&self, position: Position) {
        let mut state = lock(&self.state);
        // After the stream is restored, sequence numbers are reused but timestamps keep increasing.
        if state.last.is_none_or(|last| position.sequence > last.sequence || position.at > last.at)
        {
            state.last = Some(position);
        }
        drop(state);
        self.advanced.notify_waiters();
    }

    /// The sequence number up to which all events are known to be handled.
    pub(super) fn sequence(&self) -> Option<u64> {
        lock(&self.state).last.map(|last| last.sequence)
    }

    /// Whether an event has already been handled. Such an event is redelivered if the consumer was
    /// restored.
    pub(super) fn was_handled(&self, position: Position) -> bool {
        let last = lock(&self.state).last;
        last.is_some_and(|last| position.sequence <= last.sequence && position.at <= last.at)
    }

    /// Adopts the progress of an existing consumer.
    pub(super) fn take_over(&self, info: &Info) {
        let sequence = info.ack_floor.stream_sequence;
        let mut state = lock(&self.state);
        if state.last.is_none_or(|last| sequence > last.sequence) {
            state.last = Some(Position { sequence, at: 0 });
        }
    }

    /// The start position for recreating a missing consumer, or `None` if its group is new.
    pub(super) async fn start_policy(
        &self,
        server: &Server,
    ) -> Result<Option<DeliverPolicy>, EventBusError> {
        self.load(server).await?;
        let Some(last) = lock(&self.state).last else { return Ok(None) };
        let behind = DeliverPolicy::ByStartSequence { start_sequence: last.sequence + 1 };
        if last.sequence == 0 {
            return Ok(Some(behind));
        }
        match server.events.get_raw_message(last.sequence).await {
            Ok(found) if last.at == 0 || nanoseconds(found.time) == last.at => {
                return Ok(Some(behind));
            }
            Err(error) if error.kind() != RawMessageErrorKind::NoMessageFound => {
                return Err(server.unavailable("cannot read the group's position", &error));
            }
            _ => {}
        }
        let info = server.events.get_info().await;
        let info =
            info.map_err(|error| server.unavailable("cannot read the group's position", &error))?;
        if info.state.last_sequence >= last.sequence && info.state.first_sequence > last.sequence {
            // The event has expired.
            return Ok(Some(behind));
        }
        // The stream was restored, so resume by timestamp.
        Ok(Some(match datetime::from_nanos(i128::from(last.at)) {
            Ok(start_time) if last.at > 0 => DeliverPolicy::ByStartTime { start_time },
            _ => DeliverPolicy::All,
        }))
    }

    /// Loads the saved progress, unless it has already been loaded.
    pub(super) async fn load(&self, server: &Server) -> Result<(), EventBusError> {
        let Some(subject) = self.subject.as_ref().filter(|_| !lock(&self.state).is_loaded) else {
            return Ok(());
        };
        match server.parked.get_last_raw_message_by_subject(subject).await {
            Ok(found) => {
                if let Some(position) = decode(&found.payload) {
                    self.reached(position);
                }
            }
            Err(error) if error.kind() == RawMessageErrorKind::NoMessageFound => {}
            Err(error) => {
                return Err(server.unavailable("cannot read the group's position", &error));
            }
        }
        lock(&self.state).is_loaded = true;
        Ok(())
    }

    /// Saves the progress if it has changed.
    pub(super) async fn save(&self, server: &Server) {
        let Some(subject) = &self.subject else { return };
        let unsaved = {
            let state = lock(&self.state);
            state.last.filter(|last| state.saved != Some(*last))
        };
        let Some(position) = unsaved else { return };
        let saved =
            async { server.context.publish(subject.clone(), encode(position)).await?.await };
        match saved.await {
            Ok(_) => lock(&self.state).saved = Some(position),
            // The next call retries. Until then, only the consumer has this progress.
            Err(error) => tracing::debug!("cannot save the group's position: {error}"),
        }
    }
}

pub(super) fn nanoseconds(time: datetime::DateTime) -> i64 {
    i64::try_from(time.unix_timestamp_nanos()).unwrap_or(0)
}

fn encode(position: Position) -> Bytes {
    let number = |number: i64| Value::Int(number);
    let sequence = i64::try_from(position.sequence).unwrap_or(i64::MAX);
    let body = vec![entry("handled", number(sequence)), entry("published_at", number(position.at))];
    Value::Map(body).to_json().into()
}

fn decode(payload: &[u8]) -> Option<Position> {
    let value = Value::from_json(std::str::from_utf8(payload).ok()?).ok()?;
    let number = |key: &str| value.get(key).and_then(Value::as_int);
    Some(Position {
        sequence: u64::try_from(number("handled")?).ok()?,
        at: number("published_at")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(sequence: u64, at: i64) -> Position {
        Position { sequence, at }
    }

    #[test]
    fn a_handled_event_is_recognized_until_its_number_is_reused() {
        let progress = AllProgress::default().of("c", None);
        assert!(!progress.was_handled(position(1, 10)));
        progress.reached(position(5, 50));
        progress.reached(position(4, 40));
        assert!(progress.was_handled(position(5, 50)) && progress.was_handled(position(3, 30)));
        assert!(!progress.was_handled(position(6, 60)));
        // An older state of the stream was brought back, and others were published since.
        assert!(!progress.was_handled(position(4, 70)));
        progress.reached(position(4, 70));
        assert!(!progress.was_handled(position(5, 80)));
    }

    #[test]
    fn a_position_is_decoded_as_it_was_encoded() {
        assert_eq!(decode(&encode(position(7, 1_790_230_470_084_404_000))).unwrap().sequence, 7);
        assert_eq!(decode(b"{}"), None);
    }
}
