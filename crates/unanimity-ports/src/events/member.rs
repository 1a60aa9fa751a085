//! A member of a group: one subscription to a durable bus in this process.
//!
//! The bus claims streams for the member and stores its reports, and a relay calls the handler.
//! Invariant: once a stream is lost or released, its events are no longer passed to the handler.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::runtime::Handle;

use super::claims::{Claims, Park, Report, StreamBatch};
use super::relay::{BACKOFF, Consumer, Offer, Relay, ResumeGuard, Settle};
use super::{Delivery, EventHandler, Handled, SubscribeRequest, SubscriptionId};
use crate::base::clock;
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::protocol::retry::Backoff;

/// Called when a member has results to store. Must not block.
pub type Wake = Arc<dyn Fn() + Send + Sync>;

/// A member of a group.
pub struct Member {
    pub id: SubscriptionId,
    /// The group's id in the store, which changes if the group is recreated.
    group: AtomicI64,
    /// The position up to which the group has handled all events, as last read. -1 until the first
    /// read.
    ack_floor: AtomicI64,
    /// The group name, or `None` for a private group, which is removed with this subscription.
    pub name: Option<String>,
    pub kind: Option<String>,
    attempts_max: u32,
    // Never held while a handler is called.
    claims: Mutex<Claims>,
    relay: Mutex<Option<Relay<()>>>,
    wake: Wake,
}

impl Member {
    /// Starts a subscription. The relay's timer runs on `runtime`.
    pub fn start(
        id: SubscriptionId,
        (group, ack_floor): (i64, Option<i64>),
        request: &SubscribeRequest,
        wake: Wake,
        runtime: &Handle,
    ) -> Arc<Self> {
        let member = Arc::new(Self {
            id,
            group: AtomicI64::new(group),
            ack_floor: AtomicI64::new(ack_floor.unwrap_or(-1)),
            name: request.group.clone(),
            kind: request.kind.clone(),
            attempts_max: request.attempts_max.max(1),
            claims: Mutex::new(Claims::new(request.in_flight_max)),
            relay: Mutex::new(None),
            wake,
        });
        member.claims().has_begun = request.older.is_none();
        // The claims already bound the number of events. Each member of a group gets a different
        // seed.
        let seed = id.0 ^ (u64::from(std::process::id()) << 32);
        let filter = ClaimedOnly { member: member.clone(), handler: request.handler.clone() };
        let relay =
            Relay::<()>::new(usize::MAX, Backoff { seed, ..BACKOFF }, member.clone(), runtime);
        relay.join(Consumer { kind: None, handler: Arc::new(filter), ..Consumer::of(request) });
        *lock(&member.relay) = Some(relay);
        member
    }

    pub fn group(&self) -> i64 {
        self.group.load(Ordering::Acquire)
    }

    /// Whether the group is private to this subscription.
    pub fn is_own(&self) -> bool {
        self.name.is_none()
    }

    pub fn set_group(&self, group: i64) {
        self.group.store(group, Ordering::Release);
    }

    /// The position from which the group resumes if it has to be recreated.
    pub fn ack_floor(&self) -> Option<i64> {
        Some(self.ack_floor.load(Ordering::Acquire)).filter(|ack_floor| *ack_floor >= 0)
    }

    pub fn set_ack_floor(&self, ack_floor: i64) {
        self.ack_floor.store(ack_floor, Ordering::Release);
    }

    pub fn claims(&self) -> MutexGuard<'_, Claims> {
        lock(&self.claims)
    }

    /// Takes the reports to store.
    pub fn with_reports(self: Arc<Self>) -> (Arc<Self>, Vec<Report>) {
        let reports = self.claims().reports();
        (self, reports)
    }

    /// Passes claimed events to the relay.
    pub fn dispatch(&self, batches: Vec<StreamBatch>) {
        let relay = lock(&self.relay).clone();
        for batch in batches {
            self.claims().add(&batch);
            let mut attempts = batch.deaths;
            for item in batch.events {
                let offer = Offer { event: item.event, attempts, ticket: () };
                if std::mem::take(&mut attempts) >= self.attempts_max {
                    self.settle(&offer, Some(park_after_deaths(&offer)));
                    continue;
                }
                // A stopped relay releases all claims when it finishes.
                if let Some(Err(_)) = relay.as_ref().map(|relay| relay.offer(offer)) {
                    break;
                }
            }
        }
    }

    /// Stops the relay. `ended` is called once no handler is running and all results can be
    /// reported.
    pub fn end(self: &Arc<Self>, ended: impl FnOnce() + Send + 'static) {
        let Some(relay) = lock(&self.relay).take() else { return ended() };
        let member = self.clone();
        relay.stop(move |_| {
            member.claims().end();
            ended();
        });
    }

    fn settle(&self, offer: &Offer<()>, park: Option<Park>) {
        if self.claims().settled(&offer.event, park) {
            (self.wake)();
        }
    }
}

/// Parks an event that may have crashed the processes that handled it.
fn park_after_deaths(offer: &Offer<()>) -> Park {
    let (event_id, attempts) = (offer.event.id.clone(), offer.attempts);
    let message = format!(
        "{attempts} processes exited or lost their connection to the bus while handling this event"
    );
    Park { event_id, attempts, message, at: clock::now() }
}

impl Settle<()> for Member {
    fn done(&self, offer: Offer<()>, guard: ResumeGuard<()>) {
        self.settle(&offer, None);
        // The stream continues before the result is stored. After a crash, events whose results
        // were not stored are redelivered, in order.
        drop(guard);
    }

    fn park(&self, offer: Offer<()>, message: String, guard: ResumeGuard<()>) {
        let (event_id, attempts) = (offer.event.id.clone(), offer.attempts);
        self.settle(&offer, Some(Park { event_id, attempts, message, at: clock::now() }));
        drop(guard);
    }
}

/// Passes an event to the handler if its stream is still claimed, and skips it otherwise.
struct ClaimedOnly {
    member: Arc<Member>,
    handler: Arc<dyn EventHandler>,
}

impl EventHandler for ClaimedOnly {
    fn handle(&self, delivery: Delivery, reply: Reply<Handled>) {
        let is_held = self.member.claims().holds(&delivery.event);
        if is_held { self.handler.handle(delivery, reply) } else { reply.send(Handled::Done) }
    }
}
