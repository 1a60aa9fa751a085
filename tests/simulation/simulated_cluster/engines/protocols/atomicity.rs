//! The invariants of two-phase commit: for each call of a store, for each response to a client, and
//! for the stores at the end.

use super::super::checks::{Moment, Verdict, ensure};
use super::model::Model;
use super::rows;
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::outcome::{CoordinationResult, Decision, OutcomeKind};
use crate::model::request::CoordinationRequest;
use crate::participants::PrepareCall;
use crate::protocol::lock_plan::locks_of;

/// How the message of a heuristic record starts if an operator has taken over a silent store.
const BY_OPERATOR: &str = "an operator answered for it";

fn conflicts(one: &CoordinationRequest, other: &CoordinationRequest) -> bool {
    let theirs = locks_of(other);
    locks_of(one).iter().any(|our| {
        theirs.iter().any(|it| it.resource == our.resource && !it.mode.is_compatible_with(our.mode))
    })
}

impl Model {
    /// Whether a request has all its locks, through this process or through any.
    fn is_locked(&self, request: &CoordinationRequest, process: Option<&InstanceId>) -> bool {
        let leader = self.journals[0].leader();
        let mut held = leader.replica.lock_table().status(None);
        held.retain(|lock| {
            let is_held = |id| process.is_none() || leader.replica.holder_of(id) == process;
            lock.requester.as_str() == request.id.as_str()
                && lock.lock_id.as_ref().is_some_and(is_held)
        });
        locks_of(request).iter().all(|wanted| {
            held.iter().any(|lock| lock.resource == wanted.resource && lock.mode == wanted.mode)
        })
    }

    /// Whether the commit would survive a power failure, in the journal or in a last resource.
    fn is_durably_committed(&self, id: &CoordinationId) -> bool {
        let decision = self.row(id).and_then(|row| rows::decision(&row));
        let is_synced = !self.journals[0].leader().disk.is_unsynced(id, "decision");
        if decision.is_none() && self.journals[0].leader().has_committed_on_votes(id) {
            return true;
        }
        if decision == Some(Decision::Commit) && self.journals[0].leader().has_durable_votes(id) {
            return true;
        }
        let state = self.state();
        let row = state.stores.values().find_map(|store| store.rows.get(id));
        decision.filter(|_| is_synced).or(row.map(|row| row.0)) == Some(Decision::Commit)
    }

    fn has_writer(&self, request: &CoordinationRequest) -> bool {
        let state = self.state();
        request.stores.iter().any(|it| !state.stores[it.as_str()].read_only.contains(&request.id))
    }

    /// Checks a prepare, or the call that asks a last resource to decide.
    pub(super) fn check_prepare(&self, call: &PrepareCall, caller: &InstanceId) -> Verdict {
        let (id, request) = (call.id(), &*call.request);
        ensure(self.row(id).is_some(), "a store is called without a begin record")?;
        let is_swept = self.with_store(call.store.as_str(), |it| it.abilities.lists_prepared)
            && request.last_resource().is_none();
        let is_synced = !self.journals[0].leader().disk.is_unsynced(id, "begin");
        ensure(is_swept || is_synced, "a store is called before the begin record is durable")?;
        // A process whose session has ended may not know yet that it has lost its locks.
        if !self.has_locks || self.journals[0].leader().ended_sessions.contains(caller) {
            return Ok(());
        }
        ensure(self.is_locked(request, Some(caller)), "a store is called without its locks")?;
        let mut open = self.open_rows();
        // A prepare that arrives after its abort is harmless, even without locks.
        open.retain(|row| rows::decision(row) != Some(Decision::Abort));
        let mut state = self.state();
        state.locked.insert(id.clone());
        let rival = open.iter().map(|row| &*row.request).find(|other| {
            other.id != *id
                && state.locked.contains(&other.id)
                && state.stores.values().any(|store| store.prepared.contains(&other.id))
                && conflicts(request, other)
        });
        rival.map_or(Ok(()), |it| Err(format!("it conflicts with {}, which is prepared", it.id)))
    }

    /// A process may have lost its locks without knowing, so the store must be able to reject it.
    pub(super) fn check_fences(&self, call: &PrepareCall) -> Verdict {
        let is_free = !self.has_locks || locks_of(&call.request).is_empty();
        ensure(is_free || !call.fences.is_empty(), "a last resource commits without fencing tokens")
    }

    /// The consensus service keeps a decision, so the journal must keep the request that it is for.
    pub(super) fn check_proposal(&self, id: &CoordinationId) -> Verdict {
        let is_synced = !self.journals[0].leader().disk.is_unsynced(id, "begin");
        ensure(is_synced, "a decision is proposed before the begin record is durable")
    }

    pub(super) fn check_commit(&self, id: &CoordinationId) -> Verdict {
        ensure(self.is_durably_committed(id), "a commit is delivered before it is durable")
    }

    /// Checks the locks at the moment when a store commits a prepared transaction.
    pub(super) fn check_still_locked(&self, id: &CoordinationId) -> Verdict {
        let Some(row) = self.row(id).filter(|_| self.state().locked.contains(id)) else {
            return Ok(());
        };
        // An operator may finish a transaction without waiting for its stores.
        let is_free = !rows::heuristics(&row).is_empty() || self.state().resolved.contains(id);
        ensure(is_free || self.is_locked(&row.request, None), "a store commits without the locks")
    }

    pub(super) fn check_transaction_result(
        &self,
        moment: &Moment,
        request: &CoordinationRequest,
        result: &CoordinationResult,
    ) -> Verdict {
        let (id, kind) = (&request.id, result.outcome.kind);
        let decision = moment.after.as_ref().and_then(|facts| facts.decision);
        match kind {
            // If nothing was written, there is no decision to lose.
            OutcomeKind::Committed if !self.has_writer(request) => {
                self.network.count("read-only commits");
                return Ok(());
            }
            OutcomeKind::Committed => {
                ensure(self.is_durably_committed(id), "a commit was reported and is not durable")?;
                self.state().reported.push((id.clone(), kind));
            }
            OutcomeKind::Aborted if decision == Some(Decision::Abort) => {
                self.state().reported.push((id.clone(), kind));
            }
            _ => {}
        }
        moment.result(result, Some(0))
    }

    pub(super) fn prepared_transaction(&self) -> Option<String> {
        self.state().stores.iter().find_map(|(name, store)| {
            store.prepared.first().map(|id| format!("{id} is prepared in '{name}'"))
        })
    }

    pub(super) fn check_atomicity_of(&self, request: &CoordinationRequest) -> Verdict {
        let (id, row) = (&request.id, self.row(&request.id));
        let decision = row.as_deref().and_then(rows::decision);
        let heuristics = row.as_deref().map_or_default(rows::heuristics);
        let has_writer = self.has_writer(request);
        let state = self.state();
        let is_resolved = state.resolved.contains(id);
        for name in &request.stores {
            let store = &state.stores[name.as_str()];
            let mut declared = heuristics.iter().filter(|(it, _)| *it == name).peekable();
            if declared.peek().is_some() {
                let is_right = store.heuristic.contains(id)
                    || is_resolved
                    || declared.all(|(_, message)| message.starts_with(BY_OPERATOR));
                ensure(is_right, "a store is falsely said to contradict the decision")?;
            } else if store.heuristic.contains(id) {
                ensure(state.lost_begins.contains(id), "a heuristic outcome is not recorded")?;
            } else {
                let should = decision == Some(Decision::Commit) && !store.read_only.contains(id);
                ensure(store.committed.contains(id) == should, "a store differs from the journal")?;
            }
        }
        let is_consistent = match row.as_deref().and_then(rows::outcome).map(|it| it.kind) {
            Some(OutcomeKind::Committed) => decision == Some(Decision::Commit) || !has_writer,
            Some(OutcomeKind::Aborted) => decision == Some(Decision::Abort),
            Some(_) => !heuristics.is_empty(),
            None => row.is_none(),
        };
        ensure(is_consistent, "the outcome differs from the decision")?;
        let is_free = !self.has_consensus || is_resolved || decision.is_none();
        let is_agreed =
            row.as_deref().is_some_and(|it| rows::is_agreed(it, state.agreed.get(id).copied()));
        ensure(is_free || is_agreed, "the journal differs from the consensus service")
    }
}
