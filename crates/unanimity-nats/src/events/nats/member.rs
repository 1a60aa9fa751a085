//! A subscription: the events that it holds, and its acknowledgements to the server.
//!
//! A group has one consumer per partition, with `max_ack_pending` 1, which keeps streams in order
//! across processes. A subscription without a group has a single consumer, and its relay keeps the
//! order.
//!
//! Invariants: held events are reported to the server as in progress, so that it does not redeliver
//! them elsewhere; an event is acknowledged once it is handled or parked; events that are returned
//! on shutdown are immediately available to other subscriptions.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_nats::jetstream::AckKind;
use async_nats::jetstream::message::Acker;
use futures_util::future::join_all;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::super::relay::{Offer, Relay, ResumeGuard, Settle};
use super::super::{BusEvent, SubscribeRequest};
use super::names::Source;
use super::order::Turns;
use super::parked::{self, Record};
use super::progress::{Position, Progress, SAVE_INTERVAL};
use super::server::{RESPONSE_TIMEOUT, Server};
use super::{SharedBus, consumer};
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;

const PAUSE: Duration = Duration::from_millis(200);

/// Identifies a held message.
#[derive(Debug)]
pub(super) struct Ticket {
    /// The position in the stream, which does not change when the message is redelivered.
    pub(super) sequence: u64,
    pub(super) source: Source,
}

/// An unacknowledged message.
pub(super) struct Held {
    pub(super) acker: Arc<Acker>,
    pub(super) position: Position,
    pub(super) progress: Arc<Progress>,
}

/// The event of a held message.
pub(super) struct Received {
    pub(super) event: BusEvent,
    pub(super) ticket: Ticket,
    /// The delivery count, starting at 1.
    pub(super) delivered: u32,
}

/// An acknowledgement to send to the server.
enum Settlement {
    Ack(u64, ResumeGuard<Ticket>),
    Park(u64, Box<Record>, Option<ResumeGuard<Ticket>>),
    Return(u64, Option<Duration>),
}

/// The group and event type of a subscription.
pub(super) struct Subscriber {
    pub(super) group: String,
    pub(super) kind: Option<String>,
    /// Whether the group is private to the subscription.
    pub(super) is_own: bool,
}

pub(super) struct Member {
    pub(super) subscriber: Arc<Subscriber>,
    pub(super) server: Arc<Server>,
    inner: Arc<SharedBus>,
    attempts_max: u32,
    /// Set while the member is running. The relay also holds a reference to the member.
    relay: Mutex<Option<Relay<Ticket>>>,
    held: Mutex<HashMap<u64, Held>>,
    progress: Mutex<Vec<Arc<Progress>>>,
    settlements: Mutex<Option<mpsc::UnboundedSender<Settlement>>>,
    /// Notified when an event is acknowledged, which frees capacity.
    pub(super) room: Notify,
    /// No event is fetched while this is false.
    pub(super) has_begun: watch::Sender<bool>,
    /// Whether the group may have other types, whose earlier events are handled first.
    takes_turns: bool,
    pub(super) stopped: watch::Sender<bool>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl Settle<Ticket> for Member {
    fn done(&self, offer: Offer<Ticket>, guard: ResumeGuard<Ticket>) {
        self.enqueue(Settlement::Ack(offer.ticket.sequence, guard));
    }

    fn park(&self, offer: Offer<Ticket>, message: String, guard: ResumeGuard<Ticket>) {
        let record = self.record(&offer.event, offer.attempts, message);
        self.enqueue(Settlement::Park(offer.ticket.sequence, record, Some(guard)));
    }

    fn failed(
        &self,
        offer: Offer<Ticket>,
        _message: &str,
        delay: Duration,
    ) -> Option<Offer<Ticket>> {
        if offer.ticket.source == Source::All {
            // Retry locally, because later events of its stream have already been fetched and must
            // wait.
            return Some(offer);
        }
        self.enqueue(Settlement::Return(offer.ticket.sequence, Some(delay)));
        None
    }
}

impl Member {
    pub(super) fn new(
        inner: &Arc<SharedBus>,
        server: &Arc<Server>,
        subscriber: Arc<Subscriber>,
        request: &SubscribeRequest,
    ) -> Arc<Self> {
        let (sender, settlements) = mpsc::unbounded_channel();
        let member = Arc::new(Self {
            subscriber,
            server: Arc::clone(server),
            inner: Arc::clone(inner),
            attempts_max: request.attempts_max.max(1),
            has_begun: watch::Sender::new(request.older.is_none()),
            takes_turns: request.older.is_some() && request.kind.is_some(),
            relay: Mutex::default(),
            held: Mutex::default(),
            progress: Mutex::default(),
            settlements: Mutex::new(Some(sender)),
            room: Notify::new(),
            stopped: watch::Sender::new(false),
            tasks: Mutex::default(),
        });
        let settling = run_settlements(Arc::clone(&member), settlements);
        let heartbeats = send_heartbeats(Arc::clone(&member));
        // Handlers still run after `stop`, so the heartbeats last until every event is settled.
        member.spawn(async move {
            tokio::select! {
                () = settling => {}
                () = heartbeats => {}
            }
        });
        member
    }

    /// Starts fetching events.
    pub(super) fn begin(self: &Arc<Self>, relay: Relay<Ticket>, sources: Vec<consumer::Pull>) {
        *lock(&self.relay) = Some(relay);
        *lock(&self.progress) = sources.iter().map(|pull| Arc::clone(&pull.progress)).collect();
        self.spawn(save_progress_task(Arc::clone(self)));
        for pull in sources {
            self.spawn(consumer::run(Arc::clone(self), pull));
        }
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        lock(&self.tasks).push(self.inner.runtime.spawn_boxed(task));
    }

    pub(super) fn room(&self) -> usize {
        self.relay().map_or(0, |relay| relay.room())
    }

    fn relay(&self) -> Option<Relay<Ticket>> {
        lock(&self.relay).clone()
    }

    /// The means to order a consumer's events among those of other types, if it needs that.
    pub(super) fn turns(&self, source: Source) -> Option<Turns> {
        let Source::Partition(partition) = source else { return None };
        let (inner, server) = (Arc::clone(&self.inner), Arc::clone(&self.server));
        self.takes_turns.then(|| Turns::new(inner, server, Arc::clone(&self.subscriber), partition))
    }

    /// Holds a message until it is settled. Returns false for a redelivery of a held event, whose
    /// acknowledgement will use the new message.
    pub(super) fn hold(&self, held: Held, source: Source) -> bool {
        if source == Source::All {
            // No other process receives these events, so a new consumer can resume after them.
            held.progress.reached(held.position);
        }
        lock(&self.held).insert(held.position.sequence, held).is_none()
    }

    /// Handles a held message once it is its turn, or returns it if the subscription stops first.
    pub(super) async fn handle_in_turn(&self, mut message: Received, turns: &mut Turns) {
        let (sequence, delivered) = (message.ticket.sequence, message.delivered);
        let mut stopped = self.stopped.subscribe();
        let unused = tokio::select! {
            _ = stopped.wait_for(|stopped| *stopped) => None,
            unused = turns.wait(sequence, delivered) => Some(unused),
        };
        if let Some(unused) = unused {
            message.delivered = delivered.saturating_sub(unused);
            return self.handle(message);
        }
        let _ = tokio::time::timeout(RESPONSE_TIMEOUT, turns.give_up(sequence, delivered)).await;
        self.answer(sequence, AckKind::Nak(None)).await;
    }

    /// Handles a held message.
    pub(super) fn handle(&self, Received { event, ticket, delivered }: Received) {
        let sequence = ticket.sequence;
        let offer = Offer { event: Arc::new(event), attempts: delivered.saturating_sub(1), ticket };
        if offer.attempts >= self.attempts_max {
            let message = "the event reached its maximum number of deliveries, and the last \
                 delivery was not acknowledged: the process that was handling it exited or lost \
                 its connection to the server";
            let record = self.record(&offer.event, offer.attempts, message.to_owned());
            return self.enqueue(Settlement::Park(sequence, record, None));
        }
        let offered = self.relay().map(|relay| relay.offer(offer));
        if !matches!(offered, Some(Ok(()))) {
            self.enqueue(Settlement::Return(sequence, None));
        }
    }

    fn record(&self, event: &BusEvent, attempts: u32, message: String) -> Box<Record> {
        let Subscriber { group, kind, .. } = &*self.subscriber;
        Box::new(parked::record(event, group, kind.as_deref(), attempts, message))
    }

    fn enqueue(&self, settlement: Settlement) {
        if let Some(settlements) = &*lock(&self.settlements) {
            let _ = settlements.send(settlement);
        }
    }

    async fn answer(&self, sequence: u64, kind: AckKind) {
        let held = lock(&self.held).remove(&sequence);
        self.room.notify_one();
        let Some(Held { acker, position, progress }) = held else { return };
        if matches!(kind, AckKind::Ack) {
            progress.reached(position);
        }
        // If the acknowledgement is lost, the event is redelivered.
        match tokio::time::timeout(RESPONSE_TIMEOUT, acker.ack_with(kind)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!("an acknowledgement was lost: {error}"),
            Err(_) => tracing::debug!("an acknowledgement was lost: sending it timed out"),
        }
    }

    /// Parks an event, retrying until the subscription stops. At that point, the event is returned
    /// to the server.
    async fn park(&self, sequence: u64, record: &Record) {
        let mut stopped = self.stopped.subscribe();
        loop {
            let until = Instant::now() + self.inner.options.publish_timeout;
            match parked::park(&self.server, &self.inner.names, record, until).await {
                Ok(()) => return self.answer(sequence, AckKind::Ack).await,
                // Even a rejection is retried, because an operator can raise the server's limit.
                Err(error) => tracing::warn!(
                    "could not move a failed event to the parked events; retrying: {error}"
                ),
            }
            let waited = stopped.wait_for(|stopped| *stopped);
            if tokio::time::timeout(PAUSE, waited).await.is_ok() {
                return self.answer(sequence, AckKind::Nak(None)).await;
            }
        }
    }

    async fn save_progress(&self) {
        let all = lock(&self.progress).clone();
        join_all(all.iter().map(|progress| progress.save(&self.server))).await;
    }

    /// Stops fetching and handling events. Unhandled events are returned to the server once no
    /// handler is running.
    pub(super) fn stop(self: &Arc<Self>) {
        if self.stopped.send_replace(true) {
            return;
        }
        let member = Arc::clone(self);
        if let Some(relay) = self.relay() {
            relay.stop(move |rest| {
                for offer in rest {
                    member.enqueue(Settlement::Return(offer.ticket.sequence, None));
                }
            });
        }
    }

    /// Stops, and waits until all events have been acknowledged or returned.
    pub(super) async fn end(self: &Arc<Self>) {
        self.stop();
        let (sender, quiet) = oneshot::channel::<()>();
        if let Some(relay) = lock(&self.relay).take() {
            // This runs after the callback that returns the unhandled events.
            relay.stop(move |_| drop(sender));
        }
        let _ = quiet.await;
        lock(&self.settlements).take();
        let tasks = std::mem::take(&mut *lock(&self.tasks));
        for task in tasks {
            let _ = task.await;
        }
        // This times out if the server is unavailable.
        let _ = tokio::time::timeout(RESPONSE_TIMEOUT, self.save_progress()).await;
    }
}

/// Sends the acknowledgements in order. A stream resumes after that of its event.
async fn run_settlements(
    member: Arc<Member>,
    mut settlements: mpsc::UnboundedReceiver<Settlement>,
) {
    while let Some(settlement) = settlements.recv().await {
        match settlement {
            Settlement::Ack(sequence, _guard) => member.answer(sequence, AckKind::Ack).await,
            Settlement::Park(sequence, record, _guard) => member.park(sequence, &record).await,
            Settlement::Return(sequence, delay) => {
                member.answer(sequence, AckKind::Nak(delay)).await;
            }
        }
    }
}

/// Saves the progress periodically, in case a consumer is deleted.
async fn save_progress_task(member: Arc<Member>) {
    let mut stopped = member.stopped.subscribe();
    while tokio::time::timeout(SAVE_INTERVAL, stopped.wait_for(|stopped| *stopped)).await.is_err() {
        member.save_progress().await;
    }
}

/// Reports held events as in progress, three times per redelivery timeout.
async fn send_heartbeats(member: Arc<Member>) {
    loop {
        tokio::time::sleep(member.inner.options.redelivery / 3).await;
        let held: Vec<_> =
            lock(&member.held).values().map(|held| Arc::clone(&held.acker)).collect();
        for acker in held {
            let _ = acker.ack_with(AckKind::Progress).await;
        }
    }
}
