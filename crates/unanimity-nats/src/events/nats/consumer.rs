//! Fetches events from one JetStream consumer for the lifetime of its subscription. Retries after
//! errors and timeouts, and immediately after a reconnect.

use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::consumer::pull::Config;
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, PullConsumer};
use async_nats::jetstream::context::ConsumerInfoErrorKind;
use async_nats::jetstream::{AckKind, Message};
use futures_util::StreamExt as _;

use super::super::EventBusError;
use super::member::{Held, Member, Received, Subscriber, Ticket};
use super::names::{Names, Source, consumer_name, event_of};
use super::progress::{Position, Progress, nanoseconds};
use super::server::Server;
use crate::protocol::retry::{Backoff, Delays};

/// How long a pull request stays open on the server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The batch size for a subscription without a group.
const BATCH: usize = 256;
/// The maximum number of unacknowledged events for a subscription without a group.
const ALL_PENDING_MAX: i64 = 1_000;
/// The server deletes the consumer of a subscription without a group after it has been inactive
/// this long.
const INACTIVE_THRESHOLD: Duration = Duration::from_secs(600);
/// The maximum number of attempts to create a consumer, which several processes may do
/// concurrently.
const ATTEMPTS_MAX: u32 = 3;
const BACKOFF: Delays = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(2));

/// A consumer with its configuration.
pub(super) struct Pull {
    source: Source,
    config: Config,
    consumer: PullConsumer,
    pub(super) progress: Arc<Progress>,
}

/// Builds the configuration of a consumer.
pub(super) fn config(
    names: &Names,
    subscriber: &Subscriber,
    source: Source,
    redelivery: Duration,
) -> Config {
    let (group, kind) = (subscriber.group.as_str(), subscriber.kind.as_deref());
    let name = consumer_name(source, group, kind);
    Config {
        durable_name: Some(name),
        description: Some(format!("{group}: {} ({source:?})", kind.unwrap_or("*"))),
        // A new group receives all retained events.
        deliver_policy: if subscriber.is_own { DeliverPolicy::New } else { DeliverPolicy::All },
        ack_policy: AckPolicy::Explicit,
        ack_wait: redelivery,
        // The bus does its own parking.
        max_deliver: -1,
        filter_subject: names.filter(source, group, kind),
        max_ack_pending: if source == Source::All { ALL_PENDING_MAX } else { 1 },
        inactive_threshold: if subscriber.is_own { INACTIVE_THRESHOLD } else { Duration::ZERO },
        ..Config::default()
    }
}

/// Opens a consumer, or creates it. A consumer that was deleted resumes after the events that it
/// had handled.
pub(super) async fn open(
    server: Arc<Server>,
    source: Source,
    mut config: Config,
    progress: Arc<Progress>,
) -> Result<Pull, EventBusError> {
    let name = config.durable_name.clone().unwrap_or_default();
    let unavailable = |error: &dyn std::fmt::Display| server.unavailable("cannot subscribe", error);
    let mut attempts = 0;
    let consumer: PullConsumer = loop {
        attempts += 1;
        match server.events.consumer_info(&name).await {
            Ok(info) => {
                progress.load(&server).await?;
                progress.take_over(&info);
                // The start position of an existing consumer cannot be changed.
                config.deliver_policy = info.config.deliver_policy;
            }
            Err(error) if error.kind() == ConsumerInfoErrorKind::NotFound => {
                if let Some(start) = progress.start_policy(&server).await? {
                    config.deliver_policy = start;
                }
            }
            Err(error) => return Err(unavailable(&error)),
        }
        match server.events.create_consumer(config.clone()).await {
            Ok(consumer) => break consumer,
            // Another process may have created it concurrently, so retry a few times.
            Err(error) if attempts == ATTEMPTS_MAX => return Err(unavailable(&error)),
            Err(_) => {}
        }
    };
    progress.take_over(consumer.cached_info());
    Ok(Pull { source, config, consumer, progress })
}

/// Fetches events until the subscription stops.
pub(super) async fn run(member: Arc<Member>, mut pull: Pull) {
    let mut stopped = member.stopped.subscribe();
    let mut connected = member.server.connected.clone();
    let mut delays = BACKOFF;
    let (mut has_begun, mut turns) = (member.has_begun.subscribe(), member.turns(pull.source));
    let begin = async {
        if *has_begun.borrow() {
            return None;
        }
        drop(has_begun.wait_for(|has_begun| *has_begun).await);
        // The server does not respond to a request for a consumer that was deleted meanwhile.
        let (config, progress) = (pull.config.clone(), Arc::clone(&pull.progress));
        open(Arc::clone(&member.server), pull.source, config, progress).await.ok()
    };
    let opened = tokio::select! {
        _ = stopped.wait_for(|stopped| *stopped) => return,
        opened = begin => opened,
    };
    pull = opened.unwrap_or(pull);
    loop {
        connected.mark_unchanged();
        let fetched = tokio::select! {
            _ = stopped.wait_for(|stopped| *stopped) => return,
            // The server forgets the open request when the connection is lost.
            _ = connected.changed() => continue,
            fetched = fetch(&member, &pull) => fetched,
        };
        let error = match fetched {
            Ok(received) => {
                match (received, &mut turns) {
                    (Some(received), Some(turns)) => member.handle_in_turn(received, turns).await,
                    (Some(received), None) => member.handle(received),
                    (None, _) => {}
                }
                delays.reset();
                continue;
            }
            Err(error) => error,
        };
        if delays == BACKOFF {
            tracing::warn!(
                "cannot fetch events for {:?} from the NATS server: {error}; retrying",
                member.subscriber.group
            );
        }
        tokio::select! {
            _ = stopped.wait_for(|stopped| *stopped) => return,
            _ = connected.changed() => {}
            () = tokio::time::sleep(delays.peek()) => {
                delays.advance();
            }
        }
        // The consumer may have expired during a long outage, or been deleted.
        let (server, config) = (Arc::clone(&member.server), pull.config.clone());
        let progress = Arc::clone(&pull.progress);
        tokio::select! {
            _ = stopped.wait_for(|stopped| *stopped) => return,
            opened = open(server, pull.source, config, progress) => {
                if let Ok(opened) = opened {
                    pull = opened;
                }
            }
        }
    }
}

/// Fetches and handles a batch. A consumer that delivers one event at a time returns it instead.
async fn fetch(member: &Member, pull: &Pull) -> Result<Option<Received>, async_nats::Error> {
    let wanted = if pull.source == Source::All { BATCH } else { 1 };
    let room = loop {
        match member.room().min(wanted) {
            0 => member.room.notified().await,
            room => break room,
        }
    };
    let batch = pull.consumer.batch().max_messages(room).expires(REQUEST_TIMEOUT).messages();
    let mut messages = batch.await?;
    let silence = REQUEST_TIMEOUT + Duration::from_secs(2);
    while let Some(message) = tokio::time::timeout(silence, messages.next()).await? {
        match receive(member, message?, pull).await {
            Some(received) if pull.source == Source::All => member.handle(received),
            Some(received) => return Ok(Some(received)),
            None => {}
        }
    }
    Ok(None)
}

/// Holds a message, or settles it if it needs no handler.
async fn receive(member: &Member, message: Message, pull: &Pull) -> Option<Received> {
    let event = event_of(&message.payload);
    let info = message.info().map(|info| {
        let (sequence, at) = (info.stream_sequence, nanoseconds(info.published));
        (Position { sequence, at }, info.delivered)
    });
    match (event, info) {
        (Some(_), Ok((position, _)))
            if pull.source != Source::All && pull.progress.was_handled(position) =>
        {
            // The event was already handled, but the consumer's state was lost.
            let _ = message.ack().await;
        }
        (Some(event), Ok((position, delivered))) => {
            let (_, acker) = message.split();
            let delivered = u32::try_from(delivered).unwrap_or(u32::MAX);
            let (sequence, source) = (position.sequence, pull.source);
            let held =
                Held { acker: Arc::new(acker), position, progress: Arc::clone(&pull.progress) };
            let ticket = Ticket { sequence, source };
            return member.hold(held, source).then_some(Received { event, ticket, delivered });
        }
        _ => {
            tracing::warn!("skipping a message on {} that is not a bus event", message.subject);
            let _ = message.ack_with(AckKind::Term).await;
        }
    }
    None
}
