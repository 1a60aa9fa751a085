//! Stops taking a store's slips from the bus while the service has stepped aside.
//!
//! A bus gives a subscription's slips to others only once its handlers have responded, so the hops
//! in progress are reported as an outage. They continue; a second delivery finds them in the
//! journal. Invariant: each delivery gets exactly one response.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use tokio::sync::Notify;

use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::events::{Delivery, EventHandler, Handled, SubscribeRequest, SubscriptionId};
use crate::model::ids::StoreName;
use crate::protocol::stepping_aside::Dependency;

use super::subscribe;
use crate::engine::core::Core;

/// The subscriptions for slips.
#[derive(Default)]
pub(super) struct Takers {
    all: Mutex<Vec<Taker>>,
    /// Signals that the slips of some store are left to others.
    pub(super) left: Arc<Notify>,
}

struct Taker {
    store: StoreName,
    request: SubscribeRequest,
    gate: Arc<Gate>,
    id: Option<SubscriptionId>,
    is_cancelled: bool,
}

/// Passes slips to a handler while it is open.
struct Gate {
    handler: Arc<dyn EventHandler>,
    state: Arc<Mutex<Deliveries>>,
}

#[derive(Default)]
struct Deliveries {
    is_closed: bool,
    count: u64,
    replies: BTreeMap<u64, Reply<Handled>>,
}

impl EventHandler for Gate {
    fn handle(&self, delivery: Delivery, reply: Reply<Handled>) {
        let mut deliveries = lock(&self.state);
        if deliveries.is_closed {
            drop(deliveries);
            return reply.send(Handled::Outage);
        }
        deliveries.count += 1;
        let (number, state) = (deliveries.count, Arc::clone(&self.state));
        deliveries.replies.insert(number, reply);
        drop(deliveries);
        let respond = move |handled: Handled| {
            let reply = lock(&state).replies.remove(&number);
            if let Some(reply) = reply {
                reply.send(handled);
            }
        };
        self.handler.handle(delivery, Reply::new(respond));
    }
}

impl Takers {
    /// Registers the subscription of a store, and returns the request to make.
    pub(super) fn add(&self, store: &StoreName, request: SubscribeRequest) -> SubscribeRequest {
        let gate = Arc::new(Gate { handler: Arc::clone(&request.handler), state: Arc::default() });
        let request = SubscribeRequest { handler: gate.clone(), ..request };
        let (store, kept) = (store.clone(), request.clone());
        lock(&self.all).push(Taker { store, request: kept, gate, id: None, is_cancelled: false });
        request
    }

    /// Notes that the bus has accepted a request.
    pub(super) fn subscribed(&self, request: &SubscribeRequest, id: SubscriptionId) {
        if let Some(taker) = lock(&self.all).iter_mut().find(|it| it.request.kind == request.kind) {
            taker.id = Some(id);
        }
    }
}

impl Core {
    /// Whether other services should take a store's slips.
    pub(super) fn leaves_slips_of(&self, store: &StoreName) -> bool {
        // A private bus reaches no other service, and drops a slip that has no subscriber.
        self.ports.event_bus.as_ref().is_some_and(|it| !it.is_private())
            && (self.reachability.get().lacks(Dependency::Journal)
                || self.is_relieved_of(std::slice::from_ref(store)))
    }

    /// Cancels the subscriptions whose slips others should take, and renews the rest.
    pub(crate) fn review_takers(&self) {
        let Some(bus) = &self.ports.event_bus else { return };
        let (mut cancelled, mut replies) = (Vec::new(), Vec::new());
        for taker in &mut *lock(&self.subscriptions.takers.all) {
            let leaves = self.leaves_slips_of(&taker.store);
            let mut deliveries = lock(&taker.gate.state);
            deliveries.is_closed = leaves;
            if leaves {
                self.subscriptions.takers.left.notify_waiters();
                replies.extend(std::mem::take(&mut deliveries.replies).into_values());
                taker.is_cancelled |= taker.id.is_some();
                cancelled.extend(taker.id.take());
            } else if std::mem::take(&mut taker.is_cancelled) && !self.is_stopped() {
                let (core, request) = (Weak::clone(&self.this), taker.request.clone());
                let subscribing = subscribe(core, Arc::clone(bus), request);
                self.ports.runtime.spawn_boxed(async move {
                    let _ = subscribing.await;
                });
            }
        }
        for id in cancelled {
            bus.unsubscribe(id, Reply::new(drop));
        }
        for reply in replies {
            reply.send(Handled::Outage);
        }
    }
}
