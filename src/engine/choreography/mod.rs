//! Choreographed sagas: how this process handles the routing slips that travel between processes.
//!
//! `slip` converts slips to and from messages, and `hop` executes an operation. `carrier` runs a
//! saga's local hops without the bus. `whole` leads from a saga to its hops. This file subscribes
//! to the bus, and forwards its slips.
//!
//! `protocol::choreography` is the state machine in the process that started the saga. Each
//! hop is a coordination in this process's journal, so a slip that is delivered twice, or to
//! another process with the same journal, gets the same result. Processes that share a store must
//! therefore share a journal.
//!
//! A service whose journal is in a cluster has a private bus by default. It runs all hops itself,
//! so it must have all stores of a saga to start or resume it.
//!
//! The outcome is addressed to the process that sent the slip. A new owner sends its own slip,
//! which starts after the hops that its journal shows as finished.
//!
//! Invariants: a message is acknowledged only once the next one is on the bus. No slip is sent
//! until this process has subscribed to the saga's outcome.

mod carrier;
mod hop;
mod set_aside;
mod slip;
mod takers;
mod whole;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use crate::base::reply::{Reply, answer_of};
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::events::{
    BusEvent, Delivery, EventBus, EventBusError, EventHandler, Handled, SubscribeRequest,
    SubscriptionId,
};
use crate::journal::HistoryFilter;
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::time::Timestamp;
use crate::protocol::choreography::{Route, is_first_attempt};

use self::hop::HopEnd;
pub(crate) use self::hop::operation_with_compensation;
pub use self::slip::SLIP_PREFIX;
use self::slip::{ENDED, Next, RoutingSlip};
pub(crate) use self::whole::is_choreographed;
pub use self::whole::with_hops;
pub(crate) use self::whole::{Hops, find_hops};
use super::core::Core;
use super::drive::EngineState;
use super::table::SlotKey;

/// The fewest slips that a process may hold per store. The limit only bounds their memory: a slip
/// stays here while its hop waits, and permits limit the hops that call the store.
const SLIPS_MIN: usize = 10_000;
/// The bus redelivers a slip after this time. The second delivery joins the first.
const HOP_TIMEOUT: Duration = Duration::from_secs(300);
const BUS_RETRY: Duration = Duration::from_secs(1);
/// The most events that are published with one call.
const PUBLISHED_MAX: usize = 64;

/// How often a process checks whether others with the same journal have started using the bus.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// This process's subscriptions.
#[derive(Default)]
pub(crate) struct Subscriptions {
    has_begun: AtomicBool,
    /// Whether slips may have been set aside on the bus.
    has_set_aside: AtomicBool,
    /// The type of the outcomes that are addressed to this process, once it receives them.
    reply_to: OnceLock<String>,
    ids: Mutex<Vec<SubscriptionId>>,
    first_slips: Mutex<FirstSlips>,
    takers: takers::Takers,
}

/// Holds the first slips back until this process is subscribed to saga outcomes.
#[derive(Default)]
struct FirstSlips {
    receives_ends: bool,
    /// The messages of each saga, in order.
    unsent: Vec<Vec<BusEvent>>,
}

/// Handles slips for one of this process's stores.
struct HopHandler(Weak<Core>);

impl EventHandler for HopHandler {
    fn handle(&self, delivery: Delivery, reply: Reply<Handled>) {
        let Some(core) = self.0.upgrade() else { return };
        match RoutingSlip::from_event(&delivery.event) {
            Ok(slip) => core.handle_slip(slip, core.setting_aside(reply)),
            Err(message) => reply.send(failed(message)),
        }
    }
}

fn failed(message: impl std::fmt::Display) -> Handled {
    Handled::Failed { message: message.to_string() }
}

/// Receives saga outcomes.
struct EndHandler(Weak<Core>);

impl EventHandler for EndHandler {
    fn handle(&self, delivery: Delivery, reply: Reply<Handled>) {
        let Some(core) = self.0.upgrade() else { return };
        match slip::read_end(&delivery.event) {
            Ok((id, began_at, end)) => core.post_work(move |state, core| {
                if !state.is_other_saga(&id, began_at) {
                    state.route_ended(core, &id, end);
                }
            }),
            Err(error) => {
                tracing::warn!(
                    error,
                    "could not parse the outcome message of a choreographed saga"
                );
            }
        }
        reply.send(Handled::Done);
    }
}

/// Subscribes to slips. If the bus is opened on demand, this is deferred until there is a saga.
pub(crate) fn subscribe_to_sagas(core: &Arc<Core>) {
    let Some(bus) = core.ports.event_bus.as_ref().filter(|bus| bus.is_durable()) else { return };
    if let Some(reason) = core.ports.journal.lacks_bus().filter(|_| bus.is_on_demand()) {
        tracing::info!("{reason}");
    } else if bus.is_on_demand() {
        core.ports.runtime.spawn_boxed(subscribe_on_demand(Arc::downgrade(core)));
    } else {
        subscribe_to_hops(core, bus);
    }
}

/// Subscribes once another process that shares the journal has started a saga.
async fn subscribe_on_demand(core: Weak<Core>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let needed = Core::running(&core)
            .filter(|core| !core.subscriptions.has_begun.load(Ordering::SeqCst));
        let Some(journal) = needed.map(|core| Arc::clone(&core.ports.journal)) else { return };
        if journal.is_alone() {
            continue;
        }
        let kind = Some(CoordinationType::SagaChoreography);
        let open = HistoryFilter { kind, open: true, limit: 1, ..HistoryFilter::default() };
        let found = answer_of(|reply| journal.history(open, reply)).await;
        if found.is_ok_and(|found| !found.is_empty())
            && let Some(core) = core.upgrade()
            && let Some(bus) = &core.ports.event_bus
        {
            return subscribe_to_hops(&core, bus);
        }
    }
}

/// Subscribes to saga outcomes, and to the slips of every store that can execute operations.
fn subscribe_to_hops(core: &Arc<Core>, bus: &Arc<dyn EventBus>) {
    if core.subscriptions.has_begun.swap(true, Ordering::SeqCst) {
        return;
    }
    let weak = Arc::downgrade(core);
    let options = &core.ports.options;
    let in_flight_max = options.concurrent_max + options.queued_max.max(SLIPS_MIN);
    let subscription =
        |kind: String, group: Option<String>, handler: Arc<dyn EventHandler>| SubscribeRequest {
            kind: Some(kind),
            group,
            handler,
            // The bus redelivers a slip indefinitely, until an operator fixes or redrives whatever
            // blocks it.
            attempts_max: u32::MAX,
            in_flight_max,
            timeout: HOP_TIMEOUT,
            older: None,
        };
    let ended = subscription(ENDED.to_owned(), None, Arc::new(EndHandler(Weak::clone(&weak))));
    let own_kind = slip::ended_for(core.ports.journal.instance());
    let own = subscription(own_kind.clone(), None, Arc::new(EndHandler(Weak::clone(&weak))));
    let stores = core.ports.stores.iter();
    let mut hops: Vec<SubscribeRequest> = stores
        .filter(|(name, ..)| core.runs_hops_of(name))
        .map(|(name, ..)| {
            let kind = slip::kind_for(name);
            let handler = Arc::new(HopHandler(Weak::clone(&weak)));
            core.subscriptions.takers.add(name, subscription(kind.clone(), Some(kind), handler))
        })
        .collect();
    // The service may have stepped aside before the first saga.
    core.review_takers();
    if bus.has_partitions() && !hops.is_empty() {
        core.ports.runtime.spawn_boxed(set_aside::run(Weak::clone(&weak), Arc::clone(bus)));
    }
    // A private bus drops a slip that has no subscriber yet.
    let mut required = if bus.is_private() { std::mem::take(&mut hops) } else { Vec::new() };
    required.push(ended);
    let (core_of_ends, bus_of_ends) = (Weak::clone(&weak), Arc::clone(bus));
    core.ports.runtime.spawn_boxed(async move {
        for request in required {
            if !subscribe(Weak::clone(&core_of_ends), Arc::clone(&bus_of_ends), request).await {
                return;
            }
        }
        if let Some(core) = core_of_ends.upgrade() {
            lock(&core.subscriptions.first_slips).receives_ends = true;
            core.send_first_slips(&bus_of_ends);
        }
        if subscribe(Weak::clone(&core_of_ends), bus_of_ends, own).await
            && let Some(core) = core_of_ends.upgrade()
        {
            core.subscriptions.reply_to.get_or_init(|| own_kind);
        }
    });
    for request in hops {
        let subscribing = subscribe(Weak::clone(&weak), Arc::clone(bus), request);
        core.ports.runtime.spawn_boxed(async move {
            let _ = subscribing.await;
        });
    }
}

/// Retries until the bus accepts the subscription. Returns false if the engine or the bus is closed
/// first.
async fn subscribe(core: Weak<Core>, bus: Arc<dyn EventBus>, request: SubscribeRequest) -> bool {
    loop {
        let answer = answer_of(|reply| bus.subscribe(request.clone(), reply)).await;
        let Some(core) = Core::running(&core) else {
            if let Ok(id) = answer {
                bus.unsubscribe(id, Reply::new(drop));
            }
            return false;
        };
        match answer {
            Ok(id) => {
                lock(&core.subscriptions.ids).push(id);
                core.subscriptions.takers.subscribed(&request, id);
                return true;
            }
            Err(EventBusError::Closed) => return false,
            Err(error) => {
                tracing::warn!(%error, "could not subscribe to choreographed sagas; retrying");
            }
        }
        drop(core);
        tokio::time::sleep(BUS_RETRY).await;
    }
}

/// Retries until the bus has accepted the events in order. Returns false if the engine or the bus
/// is closed first.
async fn send(core: Weak<Core>, bus: Arc<dyn EventBus>, events: Vec<BusEvent>) -> bool {
    for events in events.chunks(PUBLISHED_MAX) {
        let publish = |reply| Arc::clone(&bus).publish_all(events.to_vec(), reply);
        while let Err(error) = answer_of(publish).await {
            if matches!(error, EventBusError::Closed) {
                return false;
            }
            let saga = &events[0].stream;
            tracing::warn!(%error, saga, "could not send a routing slip or an event; retrying");
            if Core::running(&core).is_none() {
                return false;
            }
            tokio::time::sleep(BUS_RETRY).await;
        }
    }
    true
}

impl EngineState {
    /// Sends a saga's first slip. The result goes to [`Self::route_ended`].
    pub(crate) fn send_slip(&mut self, core: &Core, key: SlotKey, attempt: u32) {
        let (Some(entry), Some(this)) = (self.table.get(key), core.this.upgrade()) else { return };
        if core.unreachable_hop(entry.machine.request()).is_some() {
            // The saga is handed over.
            return;
        }
        let saga = Arc::clone(entry.machine.request());
        let route = match Route::check(&saga, |_| true) {
            Ok(route) => route,
            Err(error) => return log_unsent(&saga.id, &error.to_string()),
        };
        let mut slip = RoutingSlip::first(saga, attempt, entry.begin_time());
        slip.reply_to = core.subscriptions.reply_to.get().cloned();
        if !entry.locks.is_resumed && is_first_attempt(attempt) {
            return this.carry(key, slip, route);
        }
        core.ports.runtime.spawn_boxed(async move {
            // The services that ran the finished hops may be gone, and none ran a skipped one.
            let next = match this.hops_of(&slip.request).await {
                Ok(hops) => hops.catch_up(slip.clone(), &route),
                Err(_) => (Vec::new(), Next::Hop(slip.clone())),
            };
            this.send_next(&slip, next, &route);
        });
    }

    /// Whether a message is from an earlier saga with the id of one that this process drives.
    fn is_other_saga(&self, id: &CoordinationId, began_at: Option<Timestamp>) -> bool {
        let saga = self.table.recorded(id).and_then(|key| self.table.get(key));
        saga.zip(began_at).is_some_and(|(saga, at)| saga.begin_time() != at)
    }
}

fn log_unsent(saga: &CoordinationId, error: &str) {
    tracing::error!(coordination = %saga, error, "could not encode a saga's routing slip");
}

impl Core {
    /// Runs the hop of a slip from the bus, publishes the next message, and acknowledges the slip.
    fn handle_slip(self: &Arc<Self>, slip: RoutingSlip, reply: Reply<Handled>) {
        let route = match Route::check(&slip.request, |_| true) {
            Ok(route) => Arc::new(route),
            Err(error) => return reply.send(failed(error)),
        };
        let hop = (slip.clone(), Arc::clone(&route));
        let forward = move |core: &Arc<Self>, end| {
            let (next, emitted) = match end {
                HopEnd::Finished(next, emitted) => (next, emitted),
                HopEnd::Unfinished(message) => return reply.send(failed(message)),
                HopEnd::Outdated => return reply.send(Handled::Done),
            };
            let events = match slip.event_for(&next, &route) {
                Ok(following) => emitted.into_iter().chain([following]).collect(),
                Err(message) => return reply.send(failed(message)),
            };
            let Some(bus) = core.ports.event_bus.clone() else { return };
            let handled =
                |it: Result<(), EventBusError>| it.map_or_else(failed, |()| Handled::Done);
            bus.publish_all(events, reply.from_answer(handled));
        };
        self.start_hop(hop, None, self.reply(forward));
    }

    /// Sends events and then a message for the saga's owner, once its outcome can be received.
    fn send_next(&self, first: &RoutingSlip, next: (Vec<BusEvent>, Next), route: &Route) {
        let (mut events, next) = next;
        let (Some(this), Some(bus)) = (self.this.upgrade(), &self.ports.event_bus) else { return };
        subscribe_to_hops(&this, bus);
        match first.event_for(&next, route) {
            Ok(event) => {
                events.push(event);
                lock(&self.subscriptions.first_slips).unsent.push(events);
                self.send_first_slips(bus);
            }
            Err(error) => log_unsent(&first.request.id, &error),
        }
    }

    fn runs_hops_of(&self, store: &StoreName) -> bool {
        let kind = CoordinationType::SagaChoreography;
        self.ports.store(store).is_some_and(|store| store.missing_for(kind).is_none())
    }

    /// Explains why this service's bus cannot take a choreographed saga to one of its stores.
    pub(crate) fn unreachable_hop(&self, request: &CoordinationRequest) -> Option<String> {
        if !is_choreographed(request) || !self.ports.event_bus.as_ref()?.is_private() {
            return None;
        }
        let store =
            request.operations.iter().map(|it| &it.store).find(|it| !self.runs_hops_of(it))?;
        Some(format!(
            "this service has no store '{store}' with execute_operation(), and no event bus that \
             reaches other services; add the store, or pass every service the same \
             PostgresEventBus or NatsEventBus as event_bus"
        ))
    }

    /// Sends the slips that were held back, if their outcomes can be received.
    fn send_first_slips(&self, bus: &Arc<dyn EventBus>) {
        let mut slips = lock(&self.subscriptions.first_slips);
        let ready = if slips.receives_ends { std::mem::take(&mut slips.unsent) } else { return };
        drop(slips);
        for events in ready {
            let sending = send(Weak::clone(&self.this), Arc::clone(bus), events);
            self.ports.runtime.spawn_boxed(async move {
                let _ = sending.await;
            });
        }
    }

    /// Cancels the subscriptions.
    pub(crate) fn unsubscribe_from_sagas(&self) {
        let Some(bus) = &self.ports.event_bus else { return };
        for id in lock(&self.subscriptions.ids).drain(..) {
            bus.unsubscribe(id, Reply::new(drop));
        }
    }

    /// Closes the bus if the engine owns it. All handlers have responded by this point. This call
    /// blocks.
    pub(crate) fn close_own_bus(&self) {
        if let Some(bus) = self.ports.event_bus.as_ref().filter(|bus| bus.is_on_demand()) {
            bus.close();
        }
    }
}
