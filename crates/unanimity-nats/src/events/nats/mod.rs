//! A bus on NATS JetStream: durable, ordered, and shared by processes and machines.
//!
//! All events go into one JetStream stream, each in a partition chosen by hashing the event's
//! `stream`. A group has one consumer per partition and subscribed type. The server delivers one
//! event per consumer at a time, to whichever process asks for it, which keeps streams in order
//! while partitions run in parallel. `order` keeps that order across the types of a group.
//!
//! A second JetStream stream holds the parked events, and a
//! checkpoint for each consumer in case the consumer is deleted. Redriven events have a separate
//! consumer, and are delivered out of order.
//!
//! Behaviour that users see: the server retains an event for `retention` and its id for
//! `duplicate_window`; a failing event blocks its partition until it is parked.
//!
//! Invariants: an acknowledged event is stored on the server; a missing response is reported as an
//! unknown outcome, not as a failure; every wait has a timeout. The client library handles
//! reconnection and server discovery.

mod consumer;
mod member;
mod names;
mod new_type;
mod order;
mod parked;
mod progress;
mod publish;
mod server;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc as blocking};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;

use super::check::{PRIVATE_GROUP_PREFIX, check_event, check_subscription};
use super::relay::{BACKOFF, Consumer, Relay};
use super::{
    BusEvent, BusReply, EventBus, EventBusError, ParkedEvent, SubscribeRequest, SubscriptionId,
};
use crate::base::clock;
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::model::ids::hex;
use crate::protocol::retry::Backoff;

use member::{Member, Subscriber};
use names::Names;
use progress::AllProgress;
use publish::Publication;
use server::{RESPONSE_TIMEOUT, Server, Settings, addresses};

const BUS: &str = "on NATS";

/// The maximum number of events that a subscription without a group holds.
const HELD_MAX: usize = 1_000;

/// The address and options of a bus.
#[derive(Clone, Debug)]
pub struct NatsOptions {
    /// `nats://user:password@host:port`, or `tls://` for TLS. Separate multiple servers with
    /// commas. The query parameters `credentials`, `nkey`, `tls_ca`, `tls_cert` and `tls_key` name
    /// files.
    pub url: String,
    /// The name of the stream on the server. The stream of parked events has the suffix `_PARKED`.
    pub stream: String,
    /// The maximum number of streams that a group handles in parallel. It cannot be changed later.
    pub partitions: u32,
    /// The number of replicas in a NATS cluster.
    pub replicas: usize,
    /// How long a publisher waits before the outcome is reported as unknown.
    pub publish_timeout: Duration,
    /// How long a process may be unresponsive before the server redelivers its events to another.
    pub redelivery: Duration,
    /// How long the server retains events.
    pub retention: Duration,
    /// How long the server retains event ids for deduplication.
    pub duplicate_window: Duration,
}

/// An event bus on a NATS server. It connects on first use.
pub struct NatsEventBus {
    inner: Arc<SharedBus>,
    publications: Mutex<Option<mpsc::Sender<Publication>>>,
    publisher: Mutex<Option<JoinHandle<()>>>,
}

struct SharedBus {
    options: NatsOptions,
    names: Names,
    runtime: Handle,
    server: tokio::sync::Mutex<Option<Arc<Server>>>,
    /// `None` once the bus is closed.
    members: Mutex<Option<HashMap<SubscriptionId, Arc<Member>>>>,
    ids: AtomicU64,
    progress: AllProgress,
    consumers: order::ConsumerList,
}

fn refused(reason: impl Into<String>) -> EventBusError {
    EventBusError::Refused { bus: BUS.to_owned(), reason: reason.into() }
}

impl NatsOptions {
    fn check(&self) -> Result<(), EventBusError> {
        addresses(&self.url)?;
        Settings::of(&self.url)?;
        let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
        if self.stream.is_empty() || self.stream.len() > 64 || !self.stream.chars().all(is_plain) {
            let name = &self.stream;
            return Err(refused(format!(
                "{name:?} is not a valid stream name; use up to 64 letters, digits, _ and -"
            )));
        }
        if !(1..=256).contains(&self.partitions) {
            return Err(refused("partitions must be between 1 and 256"));
        }
        if self.duplicate_window > self.retention {
            return Err(refused(
                "the duplicate window must not be longer than the retention period",
            ));
        }
        if self.redelivery < Duration::from_millis(100) {
            return Err(refused("redelivery must be at least 0.1 s"));
        }
        Ok(())
    }
}

impl NatsEventBus {
    /// Creates a bus whose tasks run on `runtime`. It connects on first use.
    pub fn new(options: NatsOptions, runtime: Handle) -> Result<Self, EventBusError> {
        options.check()?;
        let (sender, queue) = mpsc::channel(publish::QUEUE_MAX);
        let names = Names { stream: options.stream.clone(), partitions: options.partitions };
        let inner = Arc::new(SharedBus {
            options,
            names,
            runtime: runtime.clone(),
            server: tokio::sync::Mutex::default(),
            members: Mutex::new(Some(HashMap::new())),
            ids: AtomicU64::new(0),
            progress: AllProgress::default(),
            consumers: order::ConsumerList::default(),
        });
        let publisher = runtime.spawn_boxed(publish::run(Arc::clone(&inner), queue));
        Ok(Self {
            inner,
            publications: Mutex::new(Some(sender)),
            publisher: Mutex::new(Some(publisher)),
        })
    }

    /// Spawns `work`, and replies with its result.
    fn answer<T, W>(&self, reply: BusReply<T>, work: W)
    where
        T: Send + 'static,
        W: Future<Output = Result<T, EventBusError>> + Send + 'static,
    {
        if lock(&self.inner.members).is_none() {
            return reply.send(Err(EventBusError::Closed));
        }
        self.inner.runtime.spawn_boxed(async move { reply.send(work.await) });
    }
}

impl SharedBus {
    /// Returns the connection, opening it if necessary.
    async fn server(&self) -> Result<Arc<Server>, EventBusError> {
        let mut server = self.server.lock().await;
        if let Some(server) = &*server {
            return Ok(Arc::clone(server));
        }
        let opened = Arc::new(Server::open(&self.options, &self.names).await?);
        Ok(Arc::clone(server.insert(opened)))
    }

    async fn subscribe(
        self: Arc<Self>,
        request: SubscribeRequest,
    ) -> Result<SubscriptionId, EventBusError> {
        let id = SubscriptionId(self.ids.fetch_add(1, Ordering::Relaxed) + 1);
        let server = self.server().await?;
        let is_own = request.group.is_none();
        let group = request.group.clone().unwrap_or_else(private_group_name);
        let subscriber = Arc::new(Subscriber { group, kind: request.kind.clone(), is_own });
        let sources = if is_own {
            self.open_consumers(&server, &subscriber).await?
        } else {
            let all = order::consumers(&self, &server, Instant::now()).await?;
            self.check_kinds(&server, &subscriber, &all)?;
            self.join_group(&server, &subscriber, &request, &all).await?
        };
        let member = Member::new(&self, &server, Arc::clone(&subscriber), &request);
        let seed = id.0 ^ (u64::from(std::process::id()) << 32);
        // Each consumer of a group delivers only one event at a time, so no limit is needed.
        let held_max = if is_own { HELD_MAX } else { usize::MAX };
        let settle = Arc::clone(&member) as _;
        let relay = Relay::new(held_max, Backoff { seed, ..BACKOFF }, settle, &self.runtime);
        relay.join(Consumer { kind: None, ..Consumer::of(&request) });
        member.begin(relay, sources);
        let is_open = match &mut *lock(&self.members) {
            Some(members) => members.insert(id, Arc::clone(&member)).is_none(),
            None => false,
        };
        if is_open {
            return Ok(id);
        }
        self.end(&member).await;
        Err(EventBusError::Closed)
    }

    /// Rejects subscribing a group both to all types and to a single type, because it would receive
    /// events twice.
    fn check_kinds(
        &self,
        server: &Server,
        subscriber: &Subscriber,
        known: &[String],
    ) -> Result<(), EventBusError> {
        let all = names::consumers_of_kind(&subscriber.group, None);
        let of_group = names::consumers_of(&subscriber.group);
        for name in known {
            let is_other = name.starts_with(&all) == subscriber.kind.is_some();
            if name.starts_with(&of_group) && is_other {
                return Err(server.refused(format!(
                    "group {:?} would subscribe both to all types and to a single type, so it \
                     would receive events twice; keep only one of the two subscriptions, or use \
                     another group (this group's state is kept in the consumers {of_group}* of \
                     the stream {})",
                    subscriber.group, self.names.stream
                )));
            }
        }
        Ok(())
    }

    async fn open_consumers(
        &self,
        server: &Arc<Server>,
        subscriber: &Arc<Subscriber>,
    ) -> Result<Vec<consumer::Pull>, EventBusError> {
        let mut opening = JoinSet::new();
        for source in self.names.sources(subscriber.is_own) {
            let config = consumer::config(&self.names, subscriber, source, self.options.redelivery);
            let name = names::consumer_name(source, &subscriber.group, subscriber.kind.as_deref());
            let subject =
                (!subscriber.is_own).then(|| self.names.progress(&subscriber.group, &name));
            let progress = self.progress.of(&name, subject);
            opening.spawn_boxed(consumer::open(Arc::clone(server), source, config, progress));
        }
        let mut sources = Vec::new();
        while let Some(opened) = opening.join_next().await {
            sources.push(opened.map_err(|error| server.unavailable("cannot subscribe", &error))??);
        }
        Ok(sources)
    }

    /// Stops a subscription, and deletes its group if that is private.
    async fn end(&self, member: &Arc<Member>) {
        member.end().await;
        let (server, subscriber) = (&member.server, &member.subscriber);
        if !subscriber.is_own {
            return;
        }
        let forget = async {
            for source in self.names.sources(true) {
                let name =
                    names::consumer_name(source, &subscriber.group, subscriber.kind.as_deref());
                self.progress.forget(&name);
                if let Err(error) = server.events.delete_consumer(&name).await {
                    tracing::debug!(
                        "cannot delete a subscription's consumer (the server will expire it \
                         later): {error}"
                    );
                }
            }
            parked::forget(server, &self.names, &subscriber.group).await;
        };
        if tokio::time::timeout(RESPONSE_TIMEOUT, forget).await.is_err() {
            tracing::debug!(
                "the server is unavailable, and will expire the subscription's consumer later"
            );
        }
    }

    fn until(&self) -> Instant {
        Instant::now() + self.options.publish_timeout
    }
}

fn private_group_name() -> String {
    let mut bytes = [0_u8; 12];
    // Fall back to the current time if random numbers are unavailable.
    if getrandom::fill(&mut bytes).is_err() {
        bytes[..8].copy_from_slice(&clock::now().0.to_be_bytes());
    }
    format!("{PRIVATE_GROUP_PREFIX}{}", hex(&bytes))
}

impl EventBus for NatsEventBus {
    fn is_durable(&self) -> bool {
        true
    }

    fn has_partitions(&self) -> bool {
        true
    }

    fn publish(&self, event: BusEvent, reply: BusReply<()>) {
        if let Err(error) = check_event(BUS, &event) {
            return reply.send(Err(error));
        }
        let publications = lock(&self.publications).clone();
        let Some(publications) = publications else {
            return reply.send(Err(EventBusError::Closed));
        };
        match publications.try_send((event, reply)) {
            Ok(()) => {}
            Err(TrySendError::Full((_, reply))) => reply.send(Err(refused(format!(
                "{} events are waiting to be sent; publish again once the server has caught up",
                publish::QUEUE_MAX
            )))),
            Err(TrySendError::Closed((_, reply))) => reply.send(Err(EventBusError::Closed)),
        }
    }

    fn subscribe(&self, request: SubscribeRequest, reply: BusReply<SubscriptionId>) {
        if let Err(error) = check_subscription(BUS, &request) {
            return reply.send(Err(error));
        }
        self.answer(reply, Arc::clone(&self.inner).subscribe(request));
    }

    fn begin(&self, id: SubscriptionId) {
        if let Some(member) = lock(&self.inner.members).as_ref().and_then(|it| it.get(&id)) {
            member.has_begun.send_replace(true);
        }
    }

    fn unsubscribe(&self, id: SubscriptionId, reply: BusReply<bool>) {
        let member = lock(&self.inner.members).as_mut().and_then(|members| members.remove(&id));
        if let Some(member) = &member {
            member.stop();
        }
        let inner = Arc::clone(&self.inner);
        self.answer(reply, async move {
            let Some(member) = member else { return Ok(false) };
            inner.end(&member).await;
            Ok(true)
        });
    }

    fn parked(&self, limit: usize, reply: BusReply<Vec<ParkedEvent>>) {
        let inner = Arc::clone(&self.inner);
        self.answer(reply, async move { parked::list(&*inner.server().await?, limit).await });
    }

    fn redrive(&self, event_id: String, group: String, reply: BusReply<bool>) {
        let inner = Arc::clone(&self.inner);
        self.answer(reply, async move {
            let (server, until) = (inner.server().await?, inner.until());
            parked::redrive(&server, &inner.names, (&event_id, &group), until).await
        });
    }

    fn close(&self) {
        lock(&self.publications).take();
        let members = lock(&self.inner.members).take().unwrap_or_default();
        let publisher = lock(&self.publisher).take();
        let inner = Arc::clone(&self.inner);
        let (sender, closed) = blocking::channel::<()>();
        self.inner.runtime.spawn_boxed(async move {
            let mut ending = JoinSet::new();
            for member in members.into_values() {
                let inner = Arc::clone(&inner);
                ending.spawn_boxed(async move { inner.end(&member).await });
            }
            while ending.join_next().await.is_some() {}
            if let Some(publisher) = publisher {
                let _ = publisher.await;
            }
            if let Some(server) = inner.server.lock().await.take() {
                let _ = tokio::time::timeout(RESPONSE_TIMEOUT, server.client.flush()).await;
            }
            drop(sender);
        });
        // Returns once the task has dropped its sender.
        let _ = closed.recv();
    }
}
