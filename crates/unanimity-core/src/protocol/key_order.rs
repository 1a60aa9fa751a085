//! Per-key queues, which make operations on the same key run in the order in which their
//! coordinations were accepted.
//!
//! Unlike a lock request, a ticket in a queue is never rejected and never times out. A parked
//! coordination blocks everything behind it, because the order is guaranteed. Invariants: only the
//! ticket at the front of a queue may run, and a key without a queue uses no memory.
//!
//! Keyless operations are not ordered across coordinations. Their queue only limits concurrency, so
//! several tickets at its front may run together.

use std::collections::{BTreeMap, VecDeque};

use crate::model::ids::StoreName;
use crate::model::operation::Operation;
use crate::model::request::CoordinationRequest;
use crate::model::step::{StepState, StepSummary};

/// Operations with the same key are delivered in order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OrderingKey {
    /// The store.
    pub store: StoreName,
    /// The operation's `resource` or `key`. A store's keyless operations share one queue. Its first
    /// [`KEYLESS_MAX`] tickets may run, and a failing operation leaves it.
    pub key: Option<String>,
}

impl OrderingKey {
    /// The queues of an operation: one for each of its names, or its store's keyless one.
    pub fn of(operation: &Operation) -> impl Iterator<Item = Self> {
        let keys = operation.keys();
        let keyless = keys.is_empty().then_some(None);
        let names = keys.names().map(|name| Some(name.into_owned())).chain(keyless);
        names.map(|key| Self { store: operation.store.clone(), key })
    }
}

/// Why the queue of a key does not move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// An operation is being retried after this error.
    Failing(String),
    /// An operation waits for an operator.
    Parked,
}

/// The keys on which the operations of a coordination are in trouble.
pub fn troubles(
    request: &CoordinationRequest,
    steps: &[StepSummary],
) -> BTreeMap<OrderingKey, Trouble> {
    let mut found = BTreeMap::new();
    for (operation, step) in request.operations.iter().zip(steps) {
        let trouble = match (step.state, &step.note) {
            (StepState::Parked, _) => Trouble::Parked,
            (StepState::Pending | StepState::Executing, Some(it)) => Trouble::Failing(it.clone()),
            _ => continue,
        };
        let keys = OrderingKey::of(operation).filter(|it| it.key.is_some());
        found.extend(keys.map(|key| (key, trouble.clone())));
    }
    found
}

/// The maximum number of coordinations that run keyless operations concurrently on one store.
pub const KEYLESS_MAX: usize = 100;

/// The queues of all keys.
#[derive(Clone, Debug)]
pub struct KeyQueues<T> {
    queues: BTreeMap<OrderingKey, VecDeque<T>>,
    keyless_max: usize,
}

impl<T> Default for KeyQueues<T> {
    fn default() -> Self {
        Self::with_keyless_max(KEYLESS_MAX)
    }
}

impl<T> KeyQueues<T> {
    /// Creates queues with a keyless limit other than [`KEYLESS_MAX`].
    pub fn with_keyless_max(keyless_max: usize) -> Self {
        Self { queues: BTreeMap::new(), keyless_max }
    }

    /// How many tickets at the front of a queue may run.
    fn width(&self, key: &OrderingKey) -> usize {
        if key.key.is_some() { 1 } else { self.keyless_max }
    }
}

impl<T: Clone + Eq> KeyQueues<T> {
    /// Appends a ticket to a key's queue, and returns true if it may run now. A ticket must leave a
    /// queue before joining it again.
    pub fn enter(&mut self, key: &OrderingKey, ticket: T) -> bool {
        let width = self.width(key);
        let queue = self.queues.entry(key.clone()).or_default();
        queue.push_back(ticket);
        queue.len() <= width
    }

    /// Removes a ticket from a key's queue, and returns the ticket that may run as a result, if
    /// any. Unknown tickets are ignored.
    pub fn leave(&mut self, key: &OrderingKey, ticket: &T) -> Option<T> {
        let width = self.width(key);
        let queue = self.queues.get_mut(key)?;
        let at = queue.iter().position(|other| other == ticket)?;
        queue.remove(at);
        if queue.is_empty() {
            self.queues.remove(key);
            return None;
        }
        if at < width { queue.get(width - 1).cloned() } else { None }
    }

    /// Whether a new ticket for this key would have to wait.
    pub fn is_taken(&self, key: &OrderingKey) -> bool {
        self.queues.get(key).is_some_and(|queue| queue.len() >= self.width(key))
    }

    /// The tickets in a key's queue, in order.
    pub fn tickets(&self, key: &OrderingKey) -> impl Iterator<Item = &T> {
        self.queues.get(key).into_iter().flatten()
    }

    /// The keys of a store that have a queue, in order.
    pub fn keys_in(&self, store: &StoreName) -> impl Iterator<Item = &OrderingKey> {
        let first = OrderingKey { store: store.clone(), key: None };
        self.queues.range(first..).map(|(key, _)| key).take_while(move |key| key.store == *store)
    }

    /// The number of keys that have a queue.
    pub fn len(&self) -> usize {
        self.queues.len()
    }

    /// Whether all queues are empty.
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_key_many_have_their_turn_and_each_that_leaves_lets_one_in() {
        let key = OrderingKey { store: StoreName::new("s").unwrap(), key: None };
        let mut order = KeyQueues::default();
        for ticket in 0..=KEYLESS_MAX + 1 {
            assert_eq!(order.enter(&key, ticket), ticket < KEYLESS_MAX);
        }
        assert_eq!(order.leave(&key, &7), Some(KEYLESS_MAX));
        assert_eq!(order.leave(&key, &(KEYLESS_MAX + 1)), None, "it had no turn yet");
        assert_eq!(order.leave(&key, &0), None, "all others have their turn");
    }

    fn key(name: &str) -> OrderingKey {
        OrderingKey { store: StoreName::new("s").unwrap(), key: Some(name.to_owned()) }
    }

    /// The specification: the first ticket that has entered and not left a key has its turn.
    #[derive(Clone, Default)]
    struct Oracle(Vec<(usize, u8)>);

    impl Oracle {
        fn turn(&self, key: usize) -> Option<u8> {
            self.0.iter().find(|(entered, _)| *entered == key).map(|(_, ticket)| *ticket)
        }
    }

    fn every_history(
        order: &KeyQueues<u8>,
        oracle: &Oracle,
        keys: &[OrderingKey],
        left: usize,
    ) -> usize {
        if left == 0 {
            return 1;
        }
        let mut histories = 0;
        for (at, key) in keys.iter().enumerate() {
            for ticket in 0..3 {
                let (mut order, mut oracle) = (order.clone(), oracle.clone());
                match oracle.0.iter().position(|entry| *entry == (at, ticket)) {
                    None => {
                        oracle.0.push((at, ticket));
                        let has_turn = order.enter(key, ticket);
                        assert_eq!(has_turn, oracle.turn(at) == Some(ticket));
                    }
                    Some(entry) => {
                        let before = oracle.turn(at);
                        oracle.0.remove(entry);
                        let next = order.leave(key, &ticket);
                        assert_eq!(next, oracle.turn(at).filter(|_| before == Some(ticket)));
                    }
                }
                let waited_for = (0..keys.len()).filter(|key| oracle.turn(*key).is_some()).count();
                assert_eq!((order.len(), order.is_empty()), (waited_for, waited_for == 0));
                histories += every_history(&order, &oracle, keys, left - 1);
            }
        }
        histories
    }

    #[test]
    fn in_every_history_the_first_in_a_queue_has_its_turn_and_empty_queues_are_removed() {
        let keys = [key("k"), key("j")];
        let histories = every_history(&KeyQueues::default(), &Oracle::default(), &keys, 6);
        assert_eq!(histories, 46_656);
    }

    #[test]
    fn leaving_a_queue_without_being_in_it_changes_nothing() {
        let mut order = KeyQueues::default();
        assert_eq!(order.leave(&key("k"), &1), None);
        assert!(order.enter(&key("k"), 1));
        assert!(!order.enter(&key("k"), 2));
        assert_eq!(order.leave(&key("k"), &3), None);
        assert_eq!(order.leave(&key("k"), &2), None, "the turn was another's, and stays so");
        assert_eq!(order.leave(&key("k"), &1), None);
        assert!(order.is_empty());
    }
}
