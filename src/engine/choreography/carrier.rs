//! Carries the first slip of a saga from hop to hop in the process that owns the saga.
//!
//! The journal's own bus need not hold that slip: if the owner dies, any other service adopts the
//! saga, and sends a new slip that starts after the finished hops. The carrier therefore runs hops
//! for as long as they are local. At the first one that is not, or that cannot finish, it puts the
//! slip on the bus, which delivers it like any other.
//!
//! Invariants: the events of finished hops reach the bus in order, and before the slip does or the
//! saga ends. The slip goes no further once the saga has left this process.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;

use super::hop::HopEnd;
use super::slip::{Next, RoutingSlip};
use super::{send, subscribe_to_hops};
use crate::base::reply::{Reply, answer_of};
use crate::base::tasks::SpawnBoxed;
use crate::events::{BusEvent, EventBus};
use crate::model::ids::StoreName;
use crate::protocol::choreography::Route;
use crate::protocol::{Input, RouteEnd};

use crate::engine::core::Core;
use crate::engine::planted::Bug;
use crate::engine::table::SlotKey;

/// How long an event waits for those of the next hops, so that they share a write.
const EVENTS_WAIT: Duration = Duration::from_millis(5);

struct Carrier {
    core: Weak<Core>,
    bus: Arc<dyn EventBus>,
    saga: SlotKey,
    route: Arc<Route>,
    /// The events that are not on the bus yet, and when they are due.
    events: Vec<BusEvent>,
    due: Option<Instant>,
}

impl Core {
    /// Starts a new saga on its route.
    pub(super) fn carry(self: &Arc<Self>, saga: SlotKey, slip: RoutingSlip, route: Route) {
        let Some(bus) = self.ports.event_bus.clone() else { return };
        if self.local_store_of(&slip, &route).is_none() {
            return self.send_next(&slip, (Vec::new(), Next::Hop(slip.clone())), &route);
        }
        subscribe_to_hops(self, &bus);
        let (core, route) = (Arc::downgrade(self), Arc::new(route));
        let carrier = Carrier { core, bus, saga, route, events: Vec::new(), due: None };
        self.ports.runtime.spawn_boxed(carrier.run(slip));
    }

    /// The store of a slip's hop, if this process may run the hop without the bus.
    fn local_store_of<'a>(&self, slip: &'a RoutingSlip, route: &Route) -> Option<&'a StoreName> {
        let store = &slip.request.operations[slip.operation(route).ok()?].store;
        // A service with another journal could not adopt the saga.
        let is_local = (self.has_all_hops() || Bug::SkipsSharedBus.is_planted())
            && self.runs_hops_of(store)
            && !self.leaves_slips_of(store)
            && !self.is_stopped();
        is_local.then_some(store)
    }
}

impl Carrier {
    async fn run(mut self, mut slip: RoutingSlip) {
        loop {
            match self.run_hop(&slip).await {
                HopEnd::Finished(next, emitted) => {
                    if let Some(event) = emitted {
                        self.events.push(event);
                        self.due.get_or_insert_with(|| Instant::now() + EVENTS_WAIT);
                    }
                    match next {
                        Next::Hop(next) => slip = next,
                        Next::End(end) => return self.end(end).await,
                    }
                }
                HopEnd::Unfinished(_) if Bug::KeepsUnfinishedSlip.is_planted() => return,
                HopEnd::Unfinished(_) => break,
                HopEnd::Outdated => return,
            }
        }
        let Some(core) = Core::running(&self.core) else { return };
        // The subscription may have been accepted since the saga began.
        slip.reply_to = core.subscriptions.reply_to.get().cloned();
        core.post_work(move |state, core| {
            if state.table.get(self.saga).is_some() {
                core.send_next(&slip, (self.events, Next::Hop(slip.clone())), &self.route);
            }
        });
    }

    /// Runs a hop if it is local, and publishes the events that fall due in the meantime.
    async fn run_hop(&mut self, slip: &RoutingSlip) -> HopEnd {
        let for_the_bus = || HopEnd::Unfinished(String::new());
        let Some(core) = Core::running(&self.core) else { return HopEnd::Outdated };
        let Some(store) = core.local_store_of(slip, &self.route) else { return for_the_bus() };
        let left = Arc::clone(&core.subscriptions.takers.left);
        let (hop, saga) = ((slip.clone(), Arc::clone(&self.route)), Some(self.saga));
        // This drops `core`, because a hop that waits must not keep the engine alive.
        let start = move |reply: Reply<HopEnd>| core.start_hop(hop, saga, reply);
        let mut ended = pin!(answer_of(start));
        loop {
            let due = tokio::time::sleep_until(self.due.unwrap_or_else(Instant::now));
            tokio::select! {
                biased;
                end = &mut ended => return end,
                () = due, if self.due.is_some() => {
                    if !self.publish().await {
                        return HopEnd::Outdated;
                    }
                }
                () = left.notified() => {
                    // The hop continues, and a delivery of the slip finds it in the journal.
                    if self.core.upgrade().is_some_and(|core| core.leaves_slips_of(store)) {
                        return for_the_bus();
                    }
                }
            }
        }
    }

    /// Returns false if the engine has been closed. The next owner then publishes the events.
    async fn publish(&mut self) -> bool {
        self.due = None;
        let events = std::mem::take(&mut self.events);
        send(Weak::clone(&self.core), Arc::clone(&self.bus), events).await
    }

    async fn end(mut self, end: RouteEnd) {
        if (Bug::EndsBeforeEvents.is_planted() || self.publish().await)
            && let Some(core) = Core::running(&self.core)
        {
            let saga = self.saga;
            core.post_work(move |state, core| state.step(core, saga, Input::RouteEnded(end)));
        }
    }
}
