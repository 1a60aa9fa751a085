//! Takes waiting slips out of the way on a bus with partitions, where a slip that is not
//! acknowledged holds up the slips of other sagas.
//!
//! The bus parks such a slip, while its hop runs. Every process with the store redrives it once
//! the hop is no longer open. Invariant: the slip stays on the bus until the next message is there.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::time::Instant;

use crate::base::reply::{Reply, answer_of};
use crate::base::sync::lock;
use crate::events::{EventBus, Handled, ParkedEvent, SET_ASIDE};
use crate::journal::StoredCoordination;
use crate::model::ids::CoordinationId;
use crate::protocol::choreography::Route;

use super::hop::id_of_hop;
use super::slip::{RoutingSlip, kind_for};
use crate::engine::core::Core;
use crate::engine::error::EngineError;

/// How long a slip may hold up its partition, and how often those that were set aside are checked.
const HOLD: Duration = Duration::from_secs(1);
/// How many checks are left out while no such slip is known. Another process may have left one.
const QUIET_ROUNDS: u32 = 5;
/// The cost of a check grows with the number of parked events, so it is followed by a longer pause.
const PAUSE_FACTOR: u32 = 10;

impl Core {
    /// Wraps a slip's reply, so that the slip is set aside if its hop is slow or cannot continue.
    pub(super) fn setting_aside(&self, reply: Reply<Handled>) -> Reply<Handled> {
        if !self.ports.event_bus.as_ref().is_some_and(|bus| bus.has_partitions()) {
            return reply;
        }
        let unsent = Arc::new(Mutex::new(Some(reply)));
        let (of_timer, this) = (Arc::clone(&unsent), Weak::clone(&self.this));
        self.after(HOLD, move |core| {
            let reply = lock(&of_timer).take();
            if let Some(reply) = reply {
                reply.send(core.set_aside("its step has not finished"));
            }
        });
        Reply::new(move |handled| {
            let Some(reply) = lock(&unsent).take() else { return };
            let open = Self::running(&this).filter(|it| !it.is_closing.load(Ordering::SeqCst));
            reply.send(match (handled, open) {
                (Handled::Failed { message }, Some(core)) => core.set_aside(&message),
                (handled, _) => handled,
            });
        })
    }

    fn set_aside(&self, reason: &str) -> Handled {
        self.subscriptions.has_set_aside.store(true, Ordering::Relaxed);
        Handled::Rejected { message: format!("{SET_ASIDE}{reason}") }
    }

    /// Redrives this process's slips whose hops are not open. Returns whether any was set aside.
    async fn redrive_slips(&self, bus: &dyn EventBus) -> Result<bool, EngineError> {
        let Ok(parked) = answer_of(|reply| bus.parked(usize::MAX, reply)).await else {
            return Ok(true);
        };
        let mut slips: HashMap<CoordinationId, Vec<ParkedEvent>> = HashMap::new();
        for event in parked.into_iter().filter(|it| it.message.starts_with(SET_ASIDE)) {
            if let Some(hop) = self.own_hop_of(&event) {
                slips.entry(hop).or_default().push(event);
            }
        }
        if slips.is_empty() {
            return Ok(false);
        }
        let mut ids: Vec<CoordinationId> = slips.keys().cloned().collect();
        let not_here: Vec<CoordinationId> = answer_of(|reply| {
            self.post_request(reply, move |state, _, reply| {
                ids.retain(|id| state.table.slot_of(id).is_none());
                reply.send(Ok(ids));
            });
        })
        .await?;
        let find = |reply| self.ports.journal.find_states(not_here.clone(), reply);
        let found: Vec<StoredCoordination> = answer_of(find).await?;
        for open in found.iter().filter(|hop| hop.completed_at.is_none()) {
            slips.remove(&open.request.id);
        }
        let due: Vec<_> = not_here.iter().filter_map(|id| slips.remove(id)).flatten().collect();
        for ParkedEvent { event, group, .. } in due {
            // The next check repeats a redrive that has failed.
            drop(answer_of(|reply| bus.redrive(event.id, group, reply)).await);
        }
        Ok(true)
    }

    fn own_hop_of(&self, parked: &ParkedEvent) -> Option<CoordinationId> {
        let slip = RoutingSlip::from_event(&parked.event).ok()?;
        let index = slip.operation(&Route::check(&slip.request, |_| true).ok()?).ok()?;
        let store = &slip.request.operations[index].store;
        let is_own = parked.group == kind_for(store) && self.runs_hops_of(store);
        id_of_hop(&slip.request.id, index, slip.work, slip.hashes_hop_ids).ok().filter(|_| is_own)
    }
}

/// Redrives slips until the engine is closed.
pub(super) async fn run(core: Weak<Core>, bus: Arc<dyn EventBus>) {
    let mut pause = HOLD;
    for round in (0..QUIET_ROUNDS).cycle() {
        tokio::time::sleep(pause).await;
        let Some(core) = Core::running(&core).filter(|core| !core.is_stopped()) else { return };
        let (began, is_known) = (Instant::now(), &core.subscriptions.has_set_aside);
        if (is_known.swap(false, Ordering::Relaxed) || round == 0)
            && core.redrive_slips(&*bus).await.unwrap_or(true)
        {
            is_known.store(true, Ordering::Relaxed);
        }
        pause = (began.elapsed() * PAUSE_FACTOR).clamp(HOLD, HOLD * PAUSE_FACTOR);
    }
}
