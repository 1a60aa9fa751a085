//! Keeps the order of a partition across the types of a group.
//!
//! Each type has its own consumer. An event therefore waits until the group's other consumers of
//! its partition have handled their earlier events, in whichever process they run. The earliest
//! event never waits, so there is no deadlock.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::consumer::{DeliverPolicy, Info};
use async_nats::jetstream::context::ConsumerInfoErrorKind;
use async_nats::jetstream::message::StreamMessage;
use async_nats::jetstream::stream::RawMessageErrorKind;
use futures_util::TryStreamExt as _;
use futures_util::future::try_join_all;
use tokio::time::Instant;

use super::super::EventBusError;
use super::SharedBus;
use super::member::Subscriber;
use super::names::{self, Source};
use super::progress::Progress;
use super::server::Server;
use crate::protocol::retry::{Backoff, Delays};

/// How long a process relies on its list of consumers.
pub(super) const LIST_LIFETIME: Duration = Duration::from_millis(200);
/// The pauses between checks of a consumer that may run in another process.
const POLLS: Delays = Backoff::doubling(Duration::from_millis(2), Duration::from_millis(250));
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How long an event waits for a type without a handler before that is logged.
const SILENCE: Duration = Duration::from_secs(10);
const CANNOT_READ: &str = "cannot read the group's position";

/// The names of the stream's consumers, and when they were requested.
pub(super) type ConsumerList = tokio::sync::Mutex<Option<(Instant, Arc<[String]>)>>;

/// Lists the stream's consumers as of `since`, or later.
pub(super) async fn consumers(
    inner: &SharedBus,
    server: &Server,
    since: Instant,
) -> Result<Arc<[String]>, EventBusError> {
    let mut list = inner.consumers.lock().await;
    if let Some((_, names)) = list.as_ref().filter(|(at, _)| *at >= since) {
        return Ok(Arc::clone(names));
    }
    let at = Instant::now();
    let names = server.events.consumer_names().try_collect::<Vec<String>>().await;
    let names: Arc<[String]> =
        names.map_err(|error| server.unavailable("cannot list consumers", &error))?.into();
    *list = Some((at, Arc::clone(&names)));
    Ok(names)
}

/// Selects the consumers that a subscriber's group has for its other types in a partition.
pub(super) fn siblings(all: &[String], subscriber: &Subscriber, partition: u32) -> Vec<String> {
    let (group, kind) = (subscriber.group.as_str(), subscriber.kind.as_deref());
    let own = names::consumer_name(Source::Partition(partition), group, kind);
    let (prefix, suffix) = (names::consumers_of(group), format!("_{partition}"));
    let is_sibling = |it: &&String| it.starts_with(&prefix) && it.ends_with(&suffix) && **it != own;
    all.iter().filter(is_sibling).cloned().collect()
}

/// Reads the state of a consumer, or `None` if it has been deleted.
pub(super) async fn info(server: &Server, name: &str) -> Result<Option<Info>, EventBusError> {
    match server.events.consumer_info(name).await {
        Ok(info) => Ok(Some(info)),
        Err(error) if error.kind() == ConsumerInfoErrorKind::NotFound => Ok(None),
        Err(error) => Err(server.unavailable(CANNOT_READ, &error)),
    }
}

/// Reads the first message on a subject that follows a sequence number.
pub(super) async fn next_message(
    server: &Server,
    subject: &str,
    after: u64,
) -> Result<Option<StreamMessage>, EventBusError> {
    match server.events.get_first_raw_message_by_subject(subject, after + 1).await {
        Ok(found) => Ok(Some(found)),
        Err(error) if error.kind() == RawMessageErrorKind::NoMessageFound => Ok(None),
        Err(error) => Err(server.unavailable(CANNOT_READ, &error)),
    }
}

/// The sequence number up to which a consumer has nothing left to handle.
fn floor_of(info: &Info) -> u64 {
    let reached = if info.num_ack_pending == 0 { &info.delivered } else { &info.ack_floor };
    let start = match info.config.deliver_policy {
        DeliverPolicy::ByStartSequence { start_sequence } => start_sequence,
        _ => 0,
    };
    reached.stream_sequence.max(start.saturating_sub(1))
}

/// What is known of the consumer of another type.
struct Sibling {
    subject: String,
    progress: Arc<Progress>,
    /// It has nothing left to handle up to this sequence number.
    floor: u64,
    /// Its first event after `floor`, if that has been looked up.
    next: Option<u64>,
}

impl Sibling {
    /// Waits until it has handled all of its events before `sequence`.
    async fn wait(
        &mut self,
        server: &Server,
        name: &str,
        sequence: u64,
    ) -> Result<(), EventBusError> {
        let (mut delays, mut warn_at) = (POLLS, Some(Instant::now() + SILENCE));
        let progress = Arc::clone(&self.progress);
        loop {
            let advanced = progress.advanced.notified();
            self.floor = self.floor.max(progress.sequence().unwrap_or(0));
            if self.floor + 1 >= sequence {
                return Ok(());
            }
            if self.next.is_none_or(|next| next <= self.floor) {
                let found = next_message(server, &self.subject, self.floor).await?;
                self.next = found.map(|it| it.sequence);
                self.floor = self.next.map_or(sequence, |next| next - 1);
                continue;
            }
            if tokio::time::timeout(delays.advance(), advanced).await.is_ok() {
                continue;
            }
            let Some(info) = info(server, name).await? else { return Ok(()) };
            if floor_of(&info) > self.floor {
                (self.floor, delays) = (floor_of(&info), POLLS);
            } else if info.num_pending == 0 && info.num_ack_pending == 0 {
                // Its event may have expired.
                self.next = None;
            } else if info.num_waiting + info.num_ack_pending == 0
                && warn_at.take_if(|at| *at <= Instant::now()).is_some()
            {
                let what = info.config.description.unwrap_or_default();
                tracing::warn!(
                    "no handler takes the events of {what}, which hold up the group's other \
                     types; subscribe the group to that type, with a handler that may do nothing"
                );
            }
        }
    }
}

/// Makes the events of one consumer wait for their turn.
pub(super) struct Turns {
    inner: Arc<SharedBus>,
    server: Arc<Server>,
    subscriber: Arc<Subscriber>,
    partition: u32,
    siblings: HashMap<String, Sibling>,
    latest: u64,
}

impl Turns {
    pub(super) fn new(
        inner: Arc<SharedBus>,
        server: Arc<Server>,
        subscriber: Arc<Subscriber>,
        partition: u32,
    ) -> Self {
        Self { inner, server, subscriber, partition, siblings: HashMap::new(), latest: 0 }
    }

    /// Waits until the group has handled the partition's events before `sequence`. Returns how many
    /// of the event's `delivered` deliveries have ended here, without reaching a handler.
    pub(super) async fn wait(&mut self, sequence: u64, delivered: u32) -> u32 {
        if sequence < std::mem::replace(&mut self.latest, sequence) {
            // A restored stream reuses its sequence numbers.
            self.siblings.clear();
        }
        loop {
            match self.try_wait(sequence, delivered).await {
                Ok(unused) => return unused,
                Err(error) => tracing::debug!("{error}; retrying"),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn try_wait(&mut self, sequence: u64, delivered: u32) -> Result<u32, EventBusError> {
        let now = Instant::now();
        let since = now.checked_sub(LIST_LIFETIME).unwrap_or(now);
        let all = consumers(&self.inner, &self.server, since).await?;
        let names = siblings(&all, &self.subscriber, self.partition);
        self.siblings.retain(|name, _| names.contains(name));
        for name in names {
            if !self.siblings.contains_key(&name)
                && let Some(info) = info(&self.server, &name).await?
            {
                let checkpoint = self.inner.names.progress(&self.subscriber.group, &name);
                let progress = self.inner.progress.of(&name, Some(checkpoint));
                let (floor, subject) = (floor_of(&info), info.config.filter_subject);
                self.siblings.insert(name, Sibling { subject, progress, floor, next: None });
            }
        }
        let mut waits = Vec::new();
        for (name, sibling) in &mut self.siblings {
            waits.push(sibling.wait(&self.server, name, sequence));
        }
        try_join_all(waits).await?;
        if delivered <= 1 {
            return Ok(0);
        }
        match self.server.parked.get_last_raw_message_by_subject(&self.note_subject()).await {
            Ok(note) => {
                let note = String::from_utf8_lossy(&note.payload);
                let unused = note.strip_prefix(&format!("{sequence} "));
                Ok(unused.and_then(|it| it.parse().ok()).unwrap_or(0))
            }
            Err(error) if error.kind() == RawMessageErrorKind::NoMessageFound => Ok(0),
            Err(error) => Err(self.server.unavailable(CANNOT_READ, &error)),
        }
    }

    /// Notes that an event is returned before its turn, so that its deliveries use up no attempts.
    pub(super) async fn give_up(&self, sequence: u64, delivered: u32) {
        let note = format!("{sequence} {delivered}");
        let saved =
            async { self.server.context.publish(self.note_subject(), note.into()).await?.await };
        if let Err(error) = saved.await {
            tracing::debug!("cannot note that an event has not reached its handler: {error}");
        }
    }

    fn note_subject(&self) -> String {
        let (group, kind) = (self.subscriber.group.as_str(), self.subscriber.kind.as_deref());
        let name = names::consumer_name(Source::Partition(self.partition), group, kind);
        self.inner.names.progress(group, &format!("{name}_returned"))
    }
}
