//! Coordinations that are moved here from another journal, and that journal's identity.
//!
//! The cluster may have made that journal's decisions, and the journal still needs them if the move
//! is abandoned. Invariant: the decision for an unfinished coordination is never removed.

use std::sync::Arc;

use super::super::command::{Coordination, StandingDecision};
use super::{IDENTITY, Ledger, LogPoint};
use crate::model::ids::{ClusterId, CoordinationId, InstanceId};
use crate::model::outcome::Decision;
use crate::model::record::Record;
use crate::model::request::CoordinationType;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::model::workflow::sleep::ASLEEP;

fn identity_id() -> CoordinationId {
    CoordinationId::new(IDENTITY).expect("the constant is a valid id")
}

impl Ledger {
    /// The decision that establishes the cluster's identity.
    pub(in super::super) fn identity(&self) -> Option<Arc<StandingDecision>> {
        self.decision(&identity_id())
    }

    /// Gives the cluster the identity of a journal whose move has completed.
    pub(in super::super) fn take_identity(&mut self, point: LogPoint, journal: &ClusterId) {
        self.decide(point, &identity_id(), Decision::Commit, || Value::from(journal.as_str()));
    }

    /// Stores a coordination with these records, replacing any earlier copy.
    pub(in super::super) fn put_moved(&mut self, point: LogPoint, records: &[(Timestamp, Record)]) {
        let Some((_, Record::Begin { request, owner, epoch, .. })) = records.first() else {
            return;
        };
        self.remove_moved(point, &request.id);
        let suspended = InstanceId::suspended();
        let (mut owner, mut epoch) = (owner, epoch);
        // For event sourcing, the begin record is also the decision.
        let appends = request.kind == CoordinationType::EventSourcing;
        let mut first_decision = appends.then_some(Decision::Commit);
        for (_, record) in records {
            match record {
                Record::Adopted { owner: next, epoch: higher } => (owner, epoch) = (next, higher),
                Record::Suspended { epoch: higher, .. } => (owner, epoch) = (&suspended, higher),
                Record::Decision { decision, .. } => drop(first_decision.get_or_insert(*decision)),
                _ => {}
            }
        }
        if let Some(decision) = first_decision {
            self.decide(point, &request.id, decision, || Value::Null);
        }
        self.last_order += 1;
        let coordination = Coordination {
            request: Arc::clone(request),
            owner: owner.clone(),
            epoch: *epoch,
            order: self.last_order,
            records: records.to_vec(),
            events_through: None,
        };
        self.keep(point.position.index, Arc::new(coordination));
    }

    /// Removes the copy of a coordination, if any.
    pub(in super::super) fn remove_moved(&mut self, point: LogPoint, id: &CoordinationId) {
        let Some(copy) = self.coordination(id) else { return };
        let kept = self.decision(id).filter(|_| copy.ended_at().is_none());
        self.remove(point, id);
        if let Some(kept) = kept {
            // The new index makes the next checkpoint write the decision again after the removal.
            let kept = StandingDecision { index: point.position.index, ..(*kept).clone() };
            self.decisions.insert(id.clone(), Arc::new(kept));
        }
    }

    /// Removes one batch of copies. Returns true if none remained, in which case the ledger is
    /// reset.
    pub(in super::super) fn discard_moved(&mut self, point: LogPoint, at_most: u32) -> bool {
        if self.forget(point, Timestamp(i64::MAX), at_most) > 0 {
            return false;
        }
        let limit = usize::try_from(at_most).unwrap_or(usize::MAX);
        let sleepers = self.sleepers(&ASLEEP.map(str::to_owned), limit);
        let mut left: Vec<CoordinationId> = sleepers.into_iter().map(|(_, id)| id).collect();
        left.extend(self.open.iter().take(limit).map(|(_, id)| id.clone()));
        for id in &left {
            self.remove_moved(point, id);
        }
        if left.is_empty() {
            self.last_order = 0;
        }
        left.is_empty()
    }
}
