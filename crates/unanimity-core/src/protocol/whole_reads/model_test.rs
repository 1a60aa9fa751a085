//! A model of two transactions over two stores, a reader, and a process crash at any point.
//!
//! It explores every interleaving. An accepted read must have seen each transaction in both stores
//! or in neither. This applies even if the reader has locked the stores, because not all
//! transactions take locks. If they all do, such a reader never sees a partial commit and does not
//! need to retry. [`Fault`] lists the bugs that the model must detect.

use std::collections::BTreeSet;

use super::{DeliveryList, OwnDelivery, ReadSet};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::outcome::Decision;
use crate::model::request::{CoordinationRequest, RequestParts};
use crate::model::time::Timestamp;
use crate::model::value::Value;

const STORES: [&str; 2] = ["a", "b"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    /// The decision is recorded after it was delivered to the first store.
    ListedLate,
    /// The end is recorded after the first acknowledgement.
    RemovedEarly,
    /// A delivery that a crashed process had started counts as finished.
    LostWithItsProcess,
    /// The reader does not check what was removed from the list.
    RemovalsForgotten,
    /// The reader takes its mark after its first read.
    LateMark,
    /// An adopted transaction is treated as not yet delivered to any store.
    ResumedIsUntold,
    /// A read with the stores locked is accepted without validation.
    LocksAreBelieved,
    /// A transaction's locks are released after the first acknowledgement.
    FreedEarly,
    /// A transaction's locks are released when its process exits.
    FreedWithItsProcess,
}

/// The locks that block new transactions during a read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Locks {
    /// The reader takes no locks.
    None,
    /// The reader may lock both stores, and both transactions lock their keys.
    All,
    /// The second transaction takes no locks.
    One,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Logged {
    Decided(usize),
    Ended(usize),
}

#[derive(Clone, Copy, Default)]
struct Transaction {
    is_told: bool,
    is_resumed: bool,
    committed: [bool; 2],
    acknowledged: [bool; 2],
    /// Its sequence number among the transactions that have finished in its process.
    ended: Option<u64>,
}

#[derive(Clone, Default)]
struct State {
    log: Vec<Logged>,
    transactions: [Transaction; 2],
    has_killed: bool,
    ended: u64,
    /// Whether the reader has locked the stores.
    has_locked: bool,
    /// The length of the log and the number of ended transactions when the reader began.
    mark: Option<(usize, u64)>,
    /// What the reader saw of each transaction, by store.
    seen: [Option<[bool; 2]>; 2],
}

impl State {
    /// Packs the state into an integer for faster comparison.
    fn packed(&self) -> u128 {
        let mut bits = 1_u128;
        let mut add = |value: u64, count: u32| bits = bits << count | u128::from(value);
        for record in &self.log {
            let (kind, index) = match record {
                Logged::Decided(index) => (2, index),
                Logged::Ended(index) => (4, index),
            };
            add(kind + *index as u64, 3);
        }
        add(0, 3);
        for it in &self.transactions {
            let flags = [it.is_told, it.is_resumed, it.committed[0], it.committed[1]];
            let flags = flags.into_iter().chain(it.acknowledged);
            flags.for_each(|flag| add(u64::from(flag), 1));
            add(it.ended.map_or(0, |number| number + 1), 3);
        }
        add(u64::from(self.has_killed), 1);
        add(u64::from(self.has_locked), 1);
        add(self.ended, 3);
        add(self.mark.map_or(0, |(followed, ended)| 1 + followed as u64 * 8 + ended), 7);
        for seen in self.seen {
            add(seen.map_or(0, |[x, y]| 4 + u64::from(x) * 2 + u64::from(y)), 3);
        }
        bits
    }
}

/// One configuration: whether both transactions change the same key, and the injected fault.
struct Model {
    is_same_key: bool,
    locks: Locks,
    fault: Fault,
    /// The list after both transactions have begun.
    begun: DeliveryList,
    read: ReadSet,
}

impl Model {
    fn new(is_same_key: bool, fault: Fault) -> Self {
        let (mut begun, mut read) = (DeliveryList::default(), ReadSet::default());
        for index in 0..2 {
            begun.add(
                &request(index, if is_same_key { "x" } else { ["x", "y"][index] }),
                Timestamp(0),
                None,
            );
        }
        for store in STORES {
            read.add_keys(&StoreName::new(store).unwrap(), ["x", "y"]);
        }
        Self { is_same_key, locks: Locks::None, fault, begun, read }
    }

    fn with_locks(self, locks: Locks) -> Self {
        Self { locks, ..self }
    }

    /// Whether any interleaving lets a reader accept a partial commit.
    fn finds_half(&self) -> bool {
        self.finds(|state| self.has_seen_half(state) && self.believes(state))
    }

    /// Whether any interleaving exposes a partial commit to a reader that has locked the stores.
    fn shows_half_in_spite_of_locks(&self) -> bool {
        self.finds(|state| state.has_locked && self.has_seen_half(state))
    }

    /// Whether a matching state is reachable once the reader has read both stores.
    fn finds(&self, is_wanted: impl Fn(&State) -> bool) -> bool {
        let (mut seen, mut next) = (BTreeSet::new(), vec![State::default()]);
        while let Some(state) = next.pop() {
            if !seen.insert(state.packed()) {
                continue;
            }
            if state.seen.iter().all(Option::is_some) {
                if is_wanted(&state) {
                    return true;
                }
                continue;
            }
            for transaction in 0..2 {
                self.deliver(&state, transaction, &mut next);
            }
            self.read(&state, &mut next);
        }
        assert!(seen.len() > 1_000, "{} states", seen.len());
        false
    }

    fn deliver(&self, state: &State, index: usize, next: &mut Vec<State>) {
        let transaction = &state.transactions[index];
        let mut step = |change: &dyn Fn(&mut State)| {
            let mut later = state.clone();
            change(&mut later);
            next.push(later);
        };
        let is_decided = state.log.contains(&Logged::Decided(index));
        let has_ended = state.log.contains(&Logged::Ended(index));
        // The key's lock is free once the other transaction has finished.
        let is_free = !self.is_same_key || index == 0 || state.transactions[0].ended.is_some();
        let is_free = is_free && !(state.has_locked && self.takes_locks(index));
        if !is_decided && is_free {
            step(&|state| state.log.push(Logged::Decided(index)));
        }
        let may_tell = is_decided || is_free && self.fault == Fault::ListedLate;
        for store in 0..2 {
            if may_tell && !transaction.committed[store] && !has_ended {
                step(&|state| {
                    state.transactions[index].is_told = true;
                    state.transactions[index].committed[store] = true;
                });
            }
            if transaction.committed[store] && !transaction.acknowledged[store] {
                step(&|state| state.transactions[index].acknowledged[store] = true);
            }
        }
        let needed = if self.fault == Fault::RemovedEarly { 1 } else { 2 };
        let acknowledged = transaction.acknowledged.iter().filter(|it| **it).count();
        if is_decided && acknowledged >= needed && transaction.ended.is_none() {
            step(&|state| {
                state.ended += 1;
                state.transactions[index].ended = Some(state.ended);
            });
        }
        if transaction.ended.is_some() && !has_ended {
            step(&|state| state.log.push(Logged::Ended(index)));
        }
        if is_decided && !has_ended && !state.has_killed {
            // The process crashes. The reader's process adopts the transaction and calls every
            // store.
            step(&|state| {
                let transaction = &mut state.transactions[index];
                let committed = transaction.committed;
                *transaction =
                    Transaction { committed, is_resumed: true, ..Transaction::default() };
                state.has_killed = true;
                if self.fault == Fault::LostWithItsProcess {
                    state.log.push(Logged::Ended(index));
                }
            });
        }
    }

    fn takes_locks(&self, index: usize) -> bool {
        self.locks == Locks::All || self.locks == Locks::One && index == 0
    }

    /// Whether a transaction holds its locks.
    fn holds_locks(&self, state: &State, index: usize) -> bool {
        let transaction = &state.transactions[index];
        let is_free = match self.fault {
            Fault::FreedEarly => transaction.acknowledged.contains(&true),
            Fault::FreedWithItsProcess => transaction.is_resumed,
            _ => false,
        };
        let is_under_way =
            state.log.contains(&Logged::Decided(index)) && transaction.ended.is_none();
        self.takes_locks(index) && is_under_way && !is_free
    }

    fn read(&self, state: &State, next: &mut Vec<State>) {
        let may_lock = self.locks != Locks::None && state.mark.is_none() && !state.has_locked;
        if may_lock && (0..2).all(|index| !self.holds_locks(state, index)) {
            next.push(State { has_locked: true, ..state.clone() });
        }
        let has_read = state.seen.iter().any(Option::is_some);
        let is_late = self.fault == Fault::LateMark;
        if state.mark.is_none() && has_read == is_late {
            // The reader may not have caught up with the log yet.
            for followed in BTreeSet::from([0, state.log.len()]) {
                next.push(State { mark: Some((followed, state.ended)), ..state.clone() });
            }
        }
        for store in 0..2 {
            // The stores are symmetric, so one read order covers both.
            let is_next = store == 0 || has_read;
            let may_read = is_next && (state.mark.is_some() || is_late && !has_read);
            if may_read && state.seen[store].is_none() {
                let mut later = state.clone();
                later.seen[store] = Some([0, 1].map(|it| state.transactions[it].committed[store]));
                next.push(later);
            }
        }
    }

    fn has_seen_half(&self, state: &State) -> bool {
        let [Some(first), Some(second)] = state.seen else { return false };
        // Only the latest change to a key is visible.
        let shown = |seen: [bool; 2]| if seen[1] { 2 } else { usize::from(seen[0]) };
        if self.is_same_key { shown(first) != shown(second) } else { first != second }
    }

    fn believes(&self, state: &State) -> bool {
        let Some((followed, ended)) = state.mark else { return true };
        if self.fault == Fault::LocksAreBelieved && state.has_locked {
            return true;
        }
        let mut list = self.begun.clone();
        let follow = |list: &mut DeliveryList, records: &[Logged]| {
            for record in records {
                match *record {
                    Logged::Decided(index) => list.decided(&id(index), Decision::Commit),
                    Logged::Ended(index) => list.ended(&id(index)),
                }
            }
        };
        follow(&mut list, &state.log[..followed]);
        let mark = list.begin_read();
        follow(&mut list, &state.log[followed..]);
        let conflicts = list.conflicts(mark, &self.read);
        conflicts.into_iter().all(|conflict| {
            let is_forgotten = self.fault == Fault::RemovalsForgotten && conflict.is_over;
            let index = (0..2).find(|index| conflict.id == Some(id(*index)));
            let own = index.map_or(OwnDelivery::Unknown, |index| self.own(state, index));
            is_forgotten || own.is_atomic(ended)
        })
    }

    /// The delivery state according to the reader's engine, which began the first transaction.
    fn own(&self, state: &State, index: usize) -> OwnDelivery {
        let transaction = &state.transactions[index];
        let is_known = !transaction.is_resumed || self.fault == Fault::ResumedIsUntold;
        match transaction.ended {
            Some(number) => OwnDelivery::Ended(number),
            None if index == 0 && is_known && !transaction.is_told => OwnDelivery::CommitNotSent,
            None => OwnDelivery::Unknown,
        }
    }
}

fn request(index: usize, key: &str) -> CoordinationRequest {
    let operation = |store: &str| {
        let fields = [("store", store), ("type", "put"), ("key", key)];
        Value::Map(fields.iter().map(|(name, it)| ((*name).into(), (*it).into())).collect())
    };
    CoordinationRequest::check(RequestParts {
        id: id(index).as_str().into(),
        kind: "two_phase_commit".into(),
        stores: STORES.map(Into::into).to_vec(),
        operations: STORES.map(operation).to_vec(),
        timeout_seconds: 1.0,
        consistency: "strong".into(),
        metadata: Value::Map(Vec::new()),
    })
    .unwrap()
}

fn id(index: usize) -> CoordinationId {
    CoordinationId::new(&format!("c{index}")).unwrap()
}

#[test]
fn who_has_locked_the_stores_sees_no_half() {
    let shows_half =
        |fault| Model::new(false, fault).with_locks(Locks::All).shows_half_in_spite_of_locks();
    assert!(!shows_half(Fault::None));
    assert!(shows_half(Fault::FreedEarly));
    assert!(shows_half(Fault::FreedWithItsProcess));
}

mod long {
    use super::*;

    #[test]
    fn no_order_of_steps_shows_a_half() {
        for is_same_key in [false, true] {
            for locks in [Locks::None, Locks::All, Locks::One] {
                assert!(!Model::new(is_same_key, Fault::None).with_locks(locks).finds_half());
            }
        }
    }

    #[test]
    fn the_model_finds_every_planted_fault() {
        for fault in [
            Fault::ListedLate,
            Fault::RemovedEarly,
            Fault::LostWithItsProcess,
            Fault::RemovalsForgotten,
            Fault::LateMark,
            Fault::ResumedIsUntold,
        ] {
            assert!(Model::new(false, fault).finds_half(), "{fault:?}");
        }
        assert!(Model::new(false, Fault::LocksAreBelieved).with_locks(Locks::One).finds_half());
    }
}
