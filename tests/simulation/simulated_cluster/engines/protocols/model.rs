//! The state of the simulated stores and services of one run.
//!
//! Invariant: no reply is sent or dropped while the state is locked.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use super::super::checks::Verdict;
use super::super::log::Cluster;
use super::super::network::{Flag, Network};
use super::super::world::World;
use super::bus::Bus;
use super::events::View;
use super::steps::Operation;
use super::transactions::Store;
use crate::base::sync::lock;
use crate::model::ids::{CoordinationId, InstanceId, StoreName};
use crate::model::outcome::{Decision, OutcomeKind};
use crate::model::request::CoordinationRequest;
use crate::protocol::replica::Coordination;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Transaction,
    Saga,
    Eventual,
    Events,
    Route,
}

/// A breach of an adapter's duties. To the checks, it looks like the corresponding engine bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flaw {
    /// The journal acknowledges the records of this kind without writing them.
    Unwritten(&'static str),
    /// The journal acknowledges forced records before they are on disk.
    NoSync,
    /// The journal reports a second decision as written.
    SecondDecisionAccepted,
    /// The journal reports the records of a replaced owner as written.
    ReplacedOwnerAccepted,
    /// The journal adds a commit to the undecided coordinations that it hands to recovery.
    PresumedCommit,
    /// The journal withholds undecided coordinations from recovery.
    UndecidedNotRecovered,
    /// The journal has nothing for the recovery at the start, so new requests come first.
    RecoveryComesLate,
    /// The engine gets no lock manager.
    NoLocks,
    /// A lost response to a step or a commit becomes an acknowledgement.
    LostIsDone,
    /// A lost response to a step or from a last resource becomes a failure.
    LostIsFailed,
    /// A lost response to a compensation or an abort becomes an acknowledgement.
    LostUndoIsDone,
    LostReadIsAbort,
    /// A store acknowledges a decision that it has contradicted.
    HeuristicIsDone,
    /// A store keeps no marker of a commit.
    NoMarker,
    ListsNothing,
    /// A last resource commits without the decision row.
    NoCommitRow,
    /// A last resource confirms an abort without the row that forbids a later commit.
    NoAbortRow,
    /// A last resource or the consensus service does not store which stores are read-only.
    ReadOnlyForgotten,
    /// A store that does not deduplicate executes calls that the engine has given up.
    LateStepRuns,
    TransientIsFailed,
    /// Steps receive no results of earlier steps.
    NoContext,
    /// The consensus service accepts a decision without storing it.
    ConsensusForgets,
    /// The bus acknowledges a forwarded slip without storing it.
    SlipLost,
    /// The bus acknowledges a subscription before it has taken effect.
    SubscribedEarly,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) requests: BTreeMap<CoordinationId, Arc<CoordinationRequest>>,
    /// By operation id, which is unique within a run.
    pub(super) operations: BTreeMap<String, Operation>,
    pub(super) views: BTreeMap<&'static str, View>,
    pub(super) agreed: BTreeMap<CoordinationId, Decision>,
    /// The read-only stores in the evidence for each agreed decision.
    pub(super) read_only: BTreeMap<CoordinationId, Vec<StoreName>>,
    /// The stores of two-phase commit. Empty in other runs.
    pub(super) stores: BTreeMap<&'static str, Store>,
    /// The transactions that were seen with all their locks.
    pub(super) locked: BTreeSet<CoordinationId>,
    /// The transactions whose begin record was lost in a power failure.
    pub(super) lost_begins: BTreeSet<CoordinationId>,
    /// A process whose proposal has just reached a consensus service or a last resource.
    pub(super) deciding: Option<InstanceId>,
    pub(super) bus: Bus,
    /// The results of requests that were submitted only once.
    pub(super) reported: Vec<(CoordinationId, OutcomeKind)>,
    /// The coordinations in which an operator has interfered.
    pub(super) resolved: BTreeSet<CoordinationId>,
    /// The event-sourced coordinations whose end has not been checked yet.
    pub(super) unended: BTreeSet<CoordinationId>,
    /// When the last fault of a process ends.
    pub(super) faulty_until: Duration,
}

#[expect(clippy::struct_excessive_bools, reason = "they are independent of each other")]
pub(in super::super) struct Model {
    pub(super) protocol: Protocol,
    pub(super) flaw: Option<Flaw>,
    /// The number of processes that clients can call.
    pub(super) processes: usize,
    pub(super) has_consensus: bool,
    /// Whether the journal records the votes while the consensus service decides.
    pub(super) records_votes: bool,
    pub(super) has_locks: bool,
    /// Whether the bus belongs to the journal, so that local hops skip it.
    pub(super) has_own_bus: bool,
    /// Whether the stores recognize repeated steps, and steps that follow their compensation.
    pub(super) deduplicates: bool,
    /// The percentage of calls that fail with a transient error.
    pub(super) transient: usize,
    /// Whether the stores have stopped failing at random.
    pub(in super::super) is_calm: Flag,
    pub(super) network: Arc<Network>,
    /// The journal of the clients' requests, followed by that of a separate service, if any.
    pub(super) journals: Vec<Arc<Cluster>>,
    pub(super) state: Mutex<State>,
}

impl Model {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub(super) fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    /// A random percentile that selects a store's response. It is 99 once the faults have stopped.
    pub(super) fn draw(&self) -> usize {
        if self.is_calm.is_on() { 99 } else { self.network.below(100) }
    }

    pub(super) fn row(&self, id: &CoordinationId) -> Option<Arc<Coordination>> {
        self.journals.iter().find_map(|journal| journal.leader().replica.coordination(id))
    }

    pub(super) fn open_rows(&self) -> Vec<Arc<Coordination>> {
        let open = |journal: &Arc<Cluster>| -> Vec<_> {
            journal.leader().replica.open_coordinations().cloned().collect()
        };
        self.journals.iter().flat_map(open).collect()
    }

    pub(super) fn verify(&self, verdict: Verdict, subject: impl FnOnce() -> String) {
        if let Err(invariant) = verdict {
            self.network.fail(format!("{invariant}: {}", subject()));
        }
    }

    /// Gives the bus and the operator their turn, and checks the journal.
    pub(in super::super) fn tick(self: &Arc<Self>, world: &World) {
        match self.protocol {
            Protocol::Route => self.deliver_messages(),
            Protocol::Events => self.verify(self.check_projections(), String::new),
            Protocol::Transaction if self.network.now().as_millis().is_multiple_of(2_000) => {
                self.journals[0].leader().sync();
            }
            Protocol::Transaction | Protocol::Saga | Protocol::Eventual => {}
        }
        if self.network.now().as_millis().is_multiple_of(200) {
            self.operate(world);
        }
    }

    /// Describes something that has not finished.
    pub(in super::super) fn unfinished(&self) -> Option<String> {
        if let Some(row) = self.open_rows().first() {
            return Some(format!("{} is open: {:?}", row.request.id, &row.records[1..]));
        }
        let left = self.lagging_projection().or_else(|| self.prepared_transaction());
        left.or_else(|| self.state().bus.waiting())
    }

    /// Compares the stores with the journal, once everything has finished.
    pub(in super::super) fn check_final_state(&self) {
        let requests = self.state().requests.clone();
        for (id, request) in requests {
            let verdict = match self.protocol {
                Protocol::Events => self.check_events_of(&request),
                Protocol::Transaction => self.check_atomicity_of(&request),
                Protocol::Route => {
                    self.check_effects_of(&request).and_then(|()| self.check_emitted(&request))
                }
                _ => self.check_effects_of(&request),
            };
            self.verify(verdict.and_then(|()| self.check_reported(&id)), || id.to_string());
        }
    }
}
