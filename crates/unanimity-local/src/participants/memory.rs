//! An in-memory key-value store.
//!
//! The store is not durable: a crash loses all of its data, including prepared transactions. It
//! responds inline on the caller's thread. A single mutex protects its state, and is never held
//! while a reply is sent.
//!
//! Invariants: from prepare until commit or abort, a key is held by one transaction, and any other
//! transaction that uses it is rejected rather than queued. [`MemoryStore::get`] reads committed
//! values, never prepared ones. A step and its barrier row (see `barrier.rs`) are written in one
//! critical section. A step neither reads nor writes a key that a prepared transaction holds.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use foldhash::fast::RandomState;

use super::barrier::{self, BarrierState};
use super::key_value::{
    self, Action, Expected, KeyOperation, describe_failed_check, read_operation, read_operations,
};
use super::{
    Abilities, DeliveryCall, EndedCoordination, ExecuteCall, KeyPage, Participant,
    ParticipantError, PrepareCall, StoreReply, committed_before_abort,
};
use crate::base::failpoint;
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::model::failure::{Explanation, FailureKind};
use crate::model::ids::{ClusterId, CoordinationId, StoreName};
use crate::model::lock::{Fence, ResourceId};
use crate::model::operation::Operation;
use crate::model::outcome::{Acknowledgement, Vote};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::step::StepAnswer;
use crate::model::value::Value;
use crate::protocol::fence::{self, HighestTokens};
use crate::protocol::token_floor::TokenFloor;

/// The maximum number of committed ids to remember. The engine calls `forget` long before this is
/// reached.
const COMMITTED_MAX: usize = 1 << 16;

/// The maximum number of operations with barrier rows. A row takes a few hundred bytes.
const OPERATIONS_MAX: usize = 1 << 18;

/// The number of keys per page. Each page scans all keys.
const KEYS_PER_PAGE: usize = 10_000;

/// The operation that a row belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct StepKey {
    cluster: Option<ClusterId>,
    store: StoreName,
    coordination: CoordinationId,
    operation: String,
}

/// The barrier rows of all operations.
#[derive(Default)]
struct Barrier {
    rows: HashMap<Arc<StepKey>, BarrierState, RandomState>,
    /// The keys, ordered by when their first row was written.
    order: VecDeque<(Arc<StepKey>, Instant)>,
}

impl Barrier {
    fn record(&mut self, key: StepKey, state: BarrierState) {
        if let Some(known) = self.rows.get_mut(&key) {
            *known = state;
            return;
        }
        let key = Arc::new(key);
        self.rows.insert(Arc::clone(&key), state);
        self.order.push_back((key, Instant::now()));
        for _ in 0..barrier::PURGE_BATCH {
            let is_over = |(_, since): &(_, Instant)| since.elapsed() > barrier::RETENTION;
            if self.order.len() <= OPERATIONS_MAX && !self.order.front().is_some_and(is_over) {
                return;
            }
            if let Some((oldest, _)) = self.order.pop_front() {
                self.rows.remove(&oldest);
            }
        }
    }

    /// Removes the rows of these operations.
    fn clear(&mut self, keys: impl Iterator<Item = StepKey>) {
        let before = self.rows.len();
        for key in keys {
            self.rows.remove(&key);
        }
        if self.rows.len() < before {
            let rows = &self.rows;
            self.order.retain(|(key, _)| rows.contains_key(key));
        }
    }
}

/// The state of a key: its committed value, and the transaction that holds it.
#[derive(Default)]
struct Slot {
    value: Option<Value>,
    holder: Option<CoordinationId>,
}

/// A transaction that has voted to commit. Its values stay in the request until it commits.
struct Prepared {
    request: Arc<CoordinationRequest>,
    store: StoreName,
    cluster: Option<ClusterId>,
    fences: Arc<[Fence]>,
}

#[derive(Default)]
struct State {
    slots: HashMap<String, Slot, RandomState>,
    prepared: HashMap<CoordinationId, Prepared, RandomState>,
    committed: HashSet<CoordinationId, RandomState>,
    committed_order: VecDeque<CoordinationId>,
    /// The highest tokens of every resource that a prepare has held a lock on.
    fences: BTreeMap<ResourceId, HighestTokens>,
    cluster: Option<ClusterId>,
    barrier: Barrier,
    /// The store's name in the service.
    attached_as: Option<StoreName>,
}

/// An in-memory key-value store.
pub struct MemoryStore {
    name: String,
    state: Mutex<State>,
}

impl MemoryStore {
    /// Creates an empty store. `name` appears in messages, and may differ from the store's name in
    /// a service.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), state: Mutex::default() }
    }

    /// The name that the store was created with.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Runs `act` under the mutex. Poisoning is ignored, because failing every later request would
    /// be worse than the partial change that a panic can leave.
    fn with<T>(&self, act: impl FnOnce(&mut State) -> T) -> T {
        act(&mut lock(&self.state))
    }
}

impl State {
    fn keys(&self, prefix: &str, after: Option<&str>) -> KeyPage {
        let committed = self.slots.iter().filter(|(_, slot)| slot.value.is_some());
        let mut keys: Vec<&str> = committed
            .map(|(key, _)| key.as_str())
            .filter(|key| key.starts_with(prefix) && after.is_none_or(|after| *key > after))
            .collect();
        let is_last = keys.len() <= KEYS_PER_PAGE;
        if !is_last {
            keys.select_nth_unstable(KEYS_PER_PAGE);
            keys.truncate(KEYS_PER_PAGE);
        }
        keys.sort_unstable();
        let next = if is_last { None } else { keys.last().map(|key| (*key).to_owned()) };
        KeyPage { keys: keys.into_iter().map(str::to_owned).collect(), next }
    }

    fn prepare(&mut self, call: &PrepareCall) -> Result<Vote, Explanation> {
        let operations = read_operations(call)?;
        if self.prepared.contains_key(call.id()) {
            return Ok(call.already_prepared());
        }
        if self.committed.contains(call.id()) {
            return Ok(call.committed_before());
        }
        let raised = self.check_fences(&call.fences).map_err(Explanation::conflict)?;
        self.check(&operations, Some(call))?;
        self.fences.extend(raised);
        if !operations.iter().any(KeyOperation::is_write) {
            return Ok(Vote::ReadOnly);
        }
        self.lock_keys(&operations, call.id());
        let prepared = Prepared {
            request: Arc::clone(&call.request),
            store: call.store.clone(),
            cluster: self.cluster.clone(),
            fences: Arc::clone(&call.fences),
        };
        self.prepared.insert(call.id().clone(), prepared);
        Ok(Vote::Commit)
    }

    /// Checks that no later lock holder has used this store, and that no earlier one is still
    /// prepared. Returns the tokens to record.
    fn check_fences(
        &self,
        fences: &[Fence],
    ) -> Result<BTreeMap<ResourceId, HighestTokens>, String> {
        if fences.is_empty() {
            return Ok(BTreeMap::new());
        }
        let raised = fence::check(fences, |resource| self.fences.get(resource))
            .map_err(|refusal| refusal.to_string())?;
        for (holder, prepared) in &self.prepared {
            if let Some(conflict) = fence::conflicting_fence(fences, &prepared.fences) {
                return Err(fence::describe_conflict(conflict, holder.as_str()));
            }
        }
        Ok(raised)
    }

    /// Verifies that no other transaction holds any of the keys, and that each check passes given
    /// the operations before it.
    fn check(
        &self,
        operations: &[KeyOperation<'_>],
        call: Option<&PrepareCall>,
    ) -> Result<(), Explanation> {
        // Only checks need to know the effects of earlier operations.
        let has_checks = operations.iter().any(|operation| !operation.is_write());
        let mut effects: HashMap<&str, Option<&Value>> = HashMap::new();
        for operation in operations {
            let slot = self.slots.get(operation.key);
            if let Some(holder) = slot.and_then(|slot| slot.holder.as_ref()) {
                return Err(operation.fail(
                    FailureKind::Conflict,
                    format_args!(
                        "the prepared transaction '{holder}' holds it; try again after that \
                     transaction finishes"
                    ),
                ));
            }
            match operation.action {
                Action::Put(_) | Action::Delete if !has_checks => {}
                Action::Put(value) => {
                    effects.insert(operation.key, Some(value));
                }
                Action::Delete => {
                    effects.insert(operation.key, None);
                }
                Action::Check(expected) => {
                    let committed = || slot.and_then(|slot| slot.value.as_ref());
                    let found = effects.get(operation.key).copied().unwrap_or_else(committed);
                    let holds = match expected {
                        Expected::Value(value) => found == Some(value),
                        Expected::Exists(exists) => found.is_some() == exists,
                    };
                    if !holds {
                        call.inspect(|call| call.report_failed_check(operation.id));
                        let what = describe_failed_check(expected, found.is_some());
                        return Err(operation.fail(FailureKind::Condition, what));
                    }
                }
            }
        }
        Ok(())
    }

    fn lock_keys(&mut self, operations: &[KeyOperation<'_>], id: &CoordinationId) {
        for operation in operations {
            if let Some(slot) = self.slots.get_mut(operation.key) {
                slot.holder = Some(id.clone());
            } else {
                let slot = Slot { value: None, holder: Some(id.clone()) };
                self.slots.insert(operation.key.to_owned(), slot);
            }
        }
    }

    /// Releases the keys, and applies the changes if `is_commit` is set.
    fn end(&mut self, prepared: &Prepared, is_commit: bool) {
        for operation in prepared.request.operations_of(&prepared.store) {
            let Some(key) = operation.body.get("key").and_then(Value::as_text) else { continue };
            if is_commit && operation.kind == "put" {
                let value = operation.body.entry("value").cloned();
                match self.slots.get_mut(key) {
                    Some(slot) => *slot = Slot { value, holder: None },
                    // An earlier delete in the same transaction removed the slot.
                    None => drop(self.slots.insert(key.to_owned(), Slot { value, holder: None })),
                }
                continue;
            }
            let Some(slot) = self.slots.get_mut(key) else { continue };
            slot.holder = None;
            if slot.value.is_none() || (is_commit && operation.kind == "delete") {
                self.slots.remove(key);
            }
        }
    }

    fn commit(&mut self, id: &CoordinationId) -> Acknowledgement {
        let Some(prepared) = self.prepared.remove(id) else {
            let is_committed = self.committed.contains(id);
            let unknown = Acknowledgement::NeverPrepared;
            return if is_committed { Acknowledgement::Done } else { unknown };
        };
        self.end(&prepared, true);
        self.committed.insert(id.clone());
        self.committed_order.push_back(id.clone());
        while self.committed_order.len() > COMMITTED_MAX {
            if let Some(oldest) = self.committed_order.pop_front() {
                self.committed.remove(&oldest);
            }
        }
        Acknowledgement::Done
    }

    fn abort(&mut self, id: &CoordinationId) -> Acknowledgement {
        if let Some(prepared) = self.prepared.remove(id) {
            self.end(&prepared, false);
        } else if self.committed.contains(id) {
            return committed_before_abort(id);
        }
        Acknowledgement::Done
    }

    /// The store's name for failpoints.
    fn attached_name(&self) -> &str {
        self.attached_as.as_ref().map_or("", StoreName::as_str)
    }

    fn forget(&mut self, ids: &[CoordinationId]) {
        for id in ids {
            self.committed.remove(id);
        }
        // Ids are forgotten roughly in commit order, so the front of the queue drains quickly.
        while self.committed_order.front().is_some_and(|id| !self.committed.contains(id)) {
            self.committed_order.pop_front();
        }
    }

    /// Runs a step, unless it has already run.
    fn step(&mut self, call: &ExecuteCall) -> Result<StepAnswer, StepAnswer> {
        let operation = call.operation();
        let key = StepKey {
            cluster: self.cluster.clone(),
            store: operation.store.clone(),
            coordination: call.id().clone(),
            operation: operation.id.clone(),
        };
        let state = self.barrier.rows.get(&key).cloned().unwrap_or_default();
        let result = state.plan(call)?.map_or(Ok(Value::Null), |it| self.perform(call, &it))?;
        self.barrier.record(key, state.with(call.work, result.clone()));
        Ok(StepAnswer::Done { result })
    }

    /// Removes the barrier rows of finished coordinations.
    fn clear_steps(&mut self, store: &StoreName, ended: &[EndedCoordination]) {
        let cluster = self.cluster.clone();
        let keys = ended.iter().flat_map(|one| {
            one.operations.iter().map(|operation| StepKey {
                cluster: cluster.clone(),
                store: store.clone(),
                coordination: one.id.clone(),
                operation: operation.clone(),
            })
        });
        self.barrier.clear(keys);
    }

    fn perform(&mut self, call: &ExecuteCall, operation: &Operation) -> Result<Value, StepAnswer> {
        let operation = read_operation(operation).map_err(|what| barrier::invalid(call, &what))?;
        let slot = self.slots.get(operation.key);
        if let Some(holder) = slot.and_then(|slot| slot.holder.as_ref()) {
            let what = format_args!("the prepared transaction '{holder}' holds it");
            return Err(barrier::conflicted(barrier::prefix_compensation(
                call,
                operation.refuse(what),
            )));
        }
        let existed = slot.is_some_and(|slot| slot.value.is_some());
        self.check(&[operation], None).map_err(|what| {
            barrier::failed(what.map(|it| barrier::prefix_compensation(call, it)))
        })?;
        match operation.action {
            Action::Put(value) => {
                let slot = Slot { value: Some(value.clone()), holder: None };
                self.slots.insert(operation.key.to_owned(), slot);
            }
            Action::Delete => drop(self.slots.remove(operation.key)),
            Action::Check(_) => {}
        }
        Ok(barrier::key_result(existed))
    }
}

impl Participant for MemoryStore {
    fn abilities(&self) -> Abilities {
        Abilities { lists_prepared: true, single_writer: false }
    }

    fn missing_for(&self, kind: CoordinationType) -> Option<&'static str> {
        barrier::missing_for(kind)
    }

    fn can_compensate(&self, operation: &Operation) -> bool {
        barrier::can_compensate(operation, &key_value::KINDS, "key")
    }

    fn check_operation(&self, operation: &Operation) -> Result<(), String> {
        key_value::parse_with_id(operation).map(drop)
    }

    fn attach(&self, cluster: &ClusterId, name: &StoreName) -> Result<(), ParticipantError> {
        self.with(|state| {
            state.cluster = Some(cluster.clone());
            state.attached_as = Some(name.clone());
        });
        Ok(())
    }

    fn prepare(&self, call: PrepareCall, reply: Reply<Vote>) {
        failpoint::hit("store_prepare", call.store.as_str());
        let vote = self.with(|state| state.prepare(&call));
        failpoint::hit("store_staged", call.store.as_str());
        reply.send(vote.unwrap_or_else(|reason| Vote::Abort { reason }));
    }

    fn commit(&self, call: DeliveryCall, reply: Reply<Acknowledgement>) {
        let acknowledgement = self.with(|state| {
            failpoint::hit("store_commit", state.attached_name());
            let acknowledgement = state.commit(&call.id);
            failpoint::hit("store_committed", state.attached_name());
            acknowledgement
        });
        reply.send(acknowledgement);
    }

    fn abort(&self, call: DeliveryCall, reply: Reply<Acknowledgement>) {
        let acknowledgement = self.with(|state| state.abort(&call.id));
        reply.send(acknowledgement);
    }

    fn execute(&self, call: ExecuteCall, reply: Reply<StepAnswer>) {
        let store = call.operation().store.as_str();
        let answer = self.with(|state| {
            failpoint::hit("store_step", store);
            let answer = state.step(&call).unwrap_or_else(|answer| answer);
            failpoint::hit("store_step_committed", store);
            answer
        });
        reply.send(answer);
    }

    fn list_prepared(&self, reply: StoreReply<Vec<CoordinationId>>) {
        let ids = self.with(|state| {
            let ours = |prepared: &Prepared| prepared.cluster == state.cluster;
            let prepared = state.prepared.iter();
            prepared.filter(|(_, prepared)| ours(prepared)).map(|(id, _)| id.clone()).collect()
        });
        reply.send(Ok(ids));
    }

    fn get(&self, key: String, reply: StoreReply<Option<Value>>) {
        let value = self.with(|state| state.slots.get(&key).and_then(|slot| slot.value.clone()));
        reply.send(Ok(value));
    }

    /// Returns the keys in order, starting after `after`.
    fn keys(&self, prefix: String, after: Option<String>, reply: StoreReply<KeyPage>) {
        reply.send(Ok(self.with(|state| state.keys(&prefix, after.as_deref()))));
    }

    fn forget(&self, ids: Vec<CoordinationId>) {
        self.with(|state| state.forget(&ids));
    }

    fn has_token_floor(&self) -> bool {
        true
    }

    fn raise_token_floor(&self, floor: TokenFloor, reply: StoreReply<()>) {
        self.with(|state| floor.apply(&mut state.fences));
        reply.send(Ok(()));
    }

    fn clear(&self, ended: Vec<EndedCoordination>, reply: StoreReply<()>) {
        let ids: Vec<_> = ended.iter().map(|one| one.id.clone()).collect();
        self.with(|state| {
            state.forget(&ids);
            if let Some(store) = state.attached_as.clone() {
                state.clear_steps(&store, &ended);
            }
        });
        reply.send(Ok(()));
    }
}
