//! Admission control for a server's prepared transaction slots, which all of its databases share.
//!
//! The server rejects a prepare that exceeds `max_prepared_transactions`, but only after all of its
//! statements have run. A prepare therefore waits here for a slot first. A coordination that holds
//! one slot gets the slots for its other stores immediately, because coordinations could deadlock
//! if they had to wait for them. To allow for that, a coordination is only admitted while there are
//! as many free slots as any other coordination has needed. Other processes use slots too, so the
//! server may still reject a prepare; see `prepare`.
//!
//! Invariant: coordinations are admitted in arrival order.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use tokio::sync::oneshot;

use crate::base::sync::lock;
use crate::db::postgres::Server;
use crate::model::ids::CoordinationId;

/// The prepared transaction slots of one server.
#[derive(Default)]
pub(super) struct Slots(Mutex<State>);

#[derive(Default)]
struct State {
    /// The number of slots on the server, or 0 if not yet known.
    capacity: usize,
    /// For each coordination, the stores in which it holds a slot.
    taken: HashMap<CoordinationId, Vec<usize>>,
    /// The most slots that a single coordination has needed since the server was last idle.
    needed: usize,
    /// The waiting coordinations in arrival order, and the slots that each is waiting for.
    order: VecDeque<CoordinationId>,
    waiting: HashMap<CoordinationId, Vec<(usize, oneshot::Sender<()>)>>,
}

impl Slots {
    /// Returns the slots of a server, which all of this process's stores on that server share.
    pub(super) fn on(server: &Server) -> Arc<Self> {
        type Key = (u32, String);
        static SERVERS: OnceLock<Mutex<HashMap<Key, Weak<Slots>>>> = OnceLock::new();
        let hosts = server.label.split(", database").next().unwrap_or_default().to_owned();
        // Key by process id, because a forked child would never release the slots that its parent
        // held.
        let key = (std::process::id(), hosts);
        let mut servers = lock(SERVERS.get_or_init(Mutex::default));
        servers.retain(|_, places| places.strong_count() > 0);
        let known = servers.get(&key).and_then(Weak::upgrade);
        known.unwrap_or_else(|| {
            let places = Arc::default();
            servers.insert(key, Arc::downgrade(&places));
            places
        })
    }

    pub(super) fn set_capacity(&self, capacity: usize) {
        let mut state = lock(&self.0);
        state.capacity = capacity;
        state.admit();
    }

    /// The number of slots on the server.
    pub(super) fn capacity(&self) -> usize {
        lock(&self.0).capacity
    }

    /// Requests a slot. Dropping the result releases the slot, unless it is kept.
    pub(super) fn enter(self: &Arc<Self>, id: &CoordinationId, store: usize) -> Slot {
        let mut state = lock(&self.0);
        let admitted = if state.taken.contains_key(id) {
            state.take(id, store);
            None
        } else {
            let (admission, admitted) = oneshot::channel();
            if !state.waiting.contains_key(id) {
                state.order.push_back(id.clone());
            }
            let places = state.waiting.entry(id.clone()).or_default();
            places.push((store, admission));
            let needed = places.len();
            state.needed = state.needed.max(needed);
            state.admit();
            Some(admitted)
        };
        Slot { places: Arc::clone(self), id: id.clone(), store, admitted, is_kept: false }
    }

    /// Releases a coordination's slot in a store, if it holds one.
    pub(super) fn leave(&self, id: &CoordinationId, store: usize) {
        let mut state = lock(&self.0);
        let Some(stores) = state.taken.get_mut(id) else { return };
        stores.retain(|other| *other != store);
        if stores.is_empty() {
            state.taken.remove(id);
            state.admit();
        }
    }

    /// Whether a coordination also holds a slot in another store.
    pub(super) fn has_another(&self, id: &CoordinationId, store: usize) -> bool {
        let state = lock(&self.0);
        state.taken.get(id).is_some_and(|stores| stores.iter().any(|other| *other != store))
    }
}

impl State {
    fn take(&mut self, id: &CoordinationId, store: usize) {
        let stores = self.taken.entry(id.clone()).or_default();
        if !stores.contains(&store) {
            stores.push(store);
        }
        self.needed = self.needed.max(stores.len());
    }

    fn admit(&mut self) {
        if self.taken.is_empty() {
            self.needed = 1;
        }
        let is_free = |state: &Self| {
            let used = (state.taken.len() + 1) * state.needed;
            state.taken.is_empty() || state.capacity == 0 || used <= state.capacity
        };
        while is_free(self)
            && let Some(id) = self.order.pop_front()
        {
            for (store, admission) in self.waiting.remove(&id).into_iter().flatten() {
                // A waiter that has given up needs no slot.
                if admission.send(()).is_ok() {
                    self.take(&id, store);
                }
            }
        }
    }
}

/// A slot that is either held or awaited.
pub struct Slot {
    places: Arc<Slots>,
    id: CoordinationId,
    store: usize,
    admitted: Option<oneshot::Receiver<()>>,
    is_kept: bool,
}

impl Slot {
    /// Waits until the coordination may prepare.
    pub(super) async fn admitted(&mut self) {
        if let Some(admitted) = &mut self.admitted {
            // This cannot fail, because the sender always sends before it is dropped.
            let _ = admitted.await;
            self.admitted = None;
        }
    }

    /// Keeps the slot until [`Slots::leave`] is called.
    pub(super) fn keep(mut self) {
        self.is_kept = true;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        // Close the channel first, so that this waiter cannot be admitted after it is gone.
        drop(self.admitted.take());
        if !self.is_kept {
            self.places.leave(&self.id, self.store);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: usize) -> CoordinationId {
        CoordinationId::new(&format!("c{number}")).unwrap()
    }

    fn is_admitted(slot: &mut Slot) -> bool {
        slot.admitted.as_mut().is_none_or(|admitted| admitted.try_recv().is_ok())
    }

    #[test]
    fn coordinations_wait_in_their_order_and_those_that_gave_up_are_passed_over() {
        let places = Arc::new(Slots::default());
        places.set_capacity(2);
        let mut all: Vec<Slot> = (0..5).map(|number| places.enter(&id(number), 0)).collect();
        let admitted: Vec<bool> = all.iter_mut().map(is_admitted).collect();
        assert_eq!(admitted, [true, true, false, false, false]);
        drop(all.remove(2));
        all.remove(0).keep();
        assert!(!is_admitted(&mut all[1]), "a place that is kept is still taken");
        places.leave(&id(0), 0);
        assert!(is_admitted(&mut all[1]) && !is_admitted(&mut all[2]));
    }

    #[test]
    fn coordinations_over_two_stores_never_wait_for_each_other() {
        let places = Arc::new(Slots::default());
        places.set_capacity(5);
        let mut admitted = 0;
        let all: Vec<Slot> = (0..10)
            .flat_map(|number| [places.enter(&id(number), 0), places.enter(&id(number), 1)])
            .collect();
        for pair in lock(&places.0).taken.values() {
            assert_eq!(pair.len(), 2);
            admitted += 1;
        }
        assert_eq!(admitted, 2, "two of them need four of the five places");
        drop(all);
        assert!(lock(&places.0).taken.is_empty() && lock(&places.0).waiting.is_empty());
    }

    #[test]
    fn a_coordination_that_needs_more_places_than_there_are_is_left_to_the_server() {
        let places = Arc::new(Slots::default());
        places.set_capacity(1);
        let mut both = [places.enter(&id(1), 0), places.enter(&id(1), 1)];
        assert!(both.iter_mut().all(is_admitted));
        assert!(places.has_another(&id(1), 0) && !places.has_another(&id(2), 0));
    }
}
