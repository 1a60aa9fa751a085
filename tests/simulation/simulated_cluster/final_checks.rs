//! Decides when a run is over, and checks its final state.
//!
//! Invariants: every coordination has finished, and nothing is prepared or locked; each store
//! applied the decision; every reported outcome is correct; every node has applied every
//! acknowledged entry.

use super::store::LocalTransaction;
use super::world::{NAMES, World};
use crate::cluster::ReplicatedLog as _;
use crate::model::ids::CoordinationId;
use crate::model::outcome::{Decision, OutcomeKind};
use crate::protocol::replica::Replica;

impl World {
    fn replica_of(&self, node: usize) -> Option<Replica> {
        let process = self.nodes[node].process.as_ref()?;
        let mut copy = None;
        process.log.read_local(&mut |replica| copy = Some(replica.clone()));
        copy
    }

    pub(super) fn is_over(&self) -> bool {
        self.unfinished_work().is_empty()
    }

    /// Describes everything that is not finished.
    pub(super) fn unfinished_work(&self) -> Vec<String> {
        let mut open = Vec::new();
        for (node, name) in NAMES.iter().enumerate() {
            let Some(process) = &self.nodes[node].process else {
                open.push(format!("{name} does not run"));
                continue;
            };
            open.extend(process.driven().iter().map(|id| format!("{name} drives {id}")));
            let clients = process.host.lock().clients;
            open.extend((clients > 0).then(|| format!("{name} has {clients} unfinished clients")));
            let Some(replica) = self.replica_of(node) else { continue };
            if replica.applied().index < self.monitor.floor() {
                let (index, floor) = (replica.applied().index, self.monitor.floor());
                open.push(format!("{name} is at {index}, and {floor} is lost"));
            }
            let without_end = replica.open_coordinations();
            open.extend(without_end.map(|it| format!("{} has no end", it.request.id)));
            if !replica.lock_table().is_empty() {
                open.push(format!("{name} has locks: {:?}", replica.lock_table()));
            }
        }
        for store in &self.stores {
            let prepared = store
                .transactions
                .iter()
                .filter(|(_, transactions)| matches!(transactions, LocalTransaction::Prepared(_)));
            open.extend(prepared.map(|(id, _)| format!("{id} is prepared at {}", store.name)));
        }
        open
    }

    /// All nodes run and have caught up. `audit` has compared their states entry by entry.
    pub(super) fn check_final_state(&mut self) -> Result<(), String> {
        let decisions = self.monitor.lock().decisions.clone();
        for (node, name) in NAMES.iter().enumerate() {
            let Some(replica) = self.replica_of(node) else { continue };
            for (id, (decision, index)) in &decisions {
                let standing = replica.decision(id).map(|made| made.decision);
                if standing != Some(*decision) {
                    return Err(format!(
                        "the decision on {id}, {decision:?} in {index}, is lost on {name}: \
                         {standing:?}"
                    ));
                }
            }
        }
        for id in (0..self.requests.len()).map(|request| self.id_of(request)) {
            let decision = decisions.get(&id).map(|(decision, _)| *decision);
            self.check_stores(&id, decision)?;
            self.check_answers(&id, decision)?;
        }
        Ok(())
    }

    fn check_stores(&self, id: &CoordinationId, decision: Option<Decision>) -> Result<(), String> {
        for store in &self.stores {
            let is_committed = store.transactions.get(id) == Some(&LocalTransaction::Committed);
            let should = decision == Some(Decision::Commit) && store.promised.contains(id);
            if is_committed != should {
                return Err(format!(
                    "{} has committed {id}: {is_committed}, and {decision:?} stands",
                    store.name
                ));
            }
        }
        Ok(())
    }

    fn check_answers(&self, id: &CoordinationId, decision: Option<Decision>) -> Result<(), String> {
        let reported = self.reported.get(id).map_or_default(Vec::as_slice);
        let has_writer = self.stores.iter().any(|store| store.promised.contains(id));
        let is_committed = decision == Some(Decision::Commit);
        if reported.contains(&OutcomeKind::Committed) && !is_committed && has_writer {
            return Err(format!("{id} was told as committed and is lost"));
        }
        if reported.contains(&OutcomeKind::Aborted) && is_committed {
            return Err(format!("{id} was told as aborted and is committed"));
        }
        Ok(())
    }
}
