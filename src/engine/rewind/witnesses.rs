//! Asks the stores and the consensus service before anything is rolled back that the journal may
//! once have committed.
//!
//! That is an orphan, an undecided coordination that recovery has adopted, or what an aborted
//! repeat finds prepared. Invariant: an orphan is committed only on an operator's word, because
//! nothing shows which attempt has prepared it.

use std::sync::Arc;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::PATIENCE;
use super::survey::is_store;
use crate::base::reply::{Reply, answer_of};
use crate::base::tasks::SpawnBoxed;
use crate::engine::core::Core;
use crate::engine::table::Entry;
use crate::journal::NoteChange;
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::outcome::{Acknowledgement, Decision};
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::participants::markers::Attempt;
use crate::participants::{DeliveryCall, Participant};
use crate::protocol::DecisionStatus;
use crate::protocol::reused_id::Begin;
use crate::protocol::rewind::{AbortRule, Evidence, Owner, Verdict};

impl Core {
    /// Looks up an id in these stores, or else in all.
    pub(super) async fn evidence(
        &self,
        id: &CoordinationId,
        stores: Option<&[StoreName]>,
    ) -> Evidence {
        let patience = if self.is_suspect() { PATIENCE * 5 } else { PATIENCE / 2 };
        let asked = self.witnesses().filter(|(name, _)| stores.is_none_or(|it| it.contains(name)));
        let answers = asked.map(|(_, markers)| {
            timeout(patience, answer_of(move |reply| markers.find(id.clone(), reply)))
        });
        let mut evidence = Evidence::default();
        for answer in join_all(answers.collect::<Vec<_>>()).await {
            match answer {
                Ok(Ok(markers)) => evidence.markers.extend(markers),
                _ => evidence.is_incomplete = true,
            }
        }
        evidence
    }

    /// Judges the evidence by the journal's present notes.
    async fn verdict(&self, evidence: &Evidence, began: Option<Timestamp>) -> Verdict {
        let recorded = began.map(Attempt::of);
        if evidence.verdict(recorded, None, true) == Verdict::RollBack {
            return Verdict::RollBack;
        }
        let Ok(notes) = self.update_notes(NoteChange::default()).await else {
            return Verdict::Wait;
        };
        evidence.verdict(recorded, notes.freed, self.is_suspect())
    }

    /// Whether an undecided coordination's stores are asked before it is finished.
    pub(crate) fn asks_stores(&self, request: &CoordinationRequest) -> bool {
        self.compares_markers() && request.stores.iter().any(|it| self.markers_of(it).is_some())
    }

    /// Reads the decision of an adopted coordination from its stores' markers.
    pub(crate) fn read_from_stores(
        &self,
        request: Arc<CoordinationRequest>,
        began: Timestamp,
        reply: Reply<DecisionStatus>,
    ) {
        let Some(core) = self.this.upgrade() else { return };
        self.ports.runtime.spawn_boxed(async move {
            let (id, evidence) =
                (&request.id, core.evidence(&request.id, Some(&request.stores)).await);
            reply.send(match core.verdict(&evidence, Some(began)).await {
                Verdict::Commit => {
                    core.note_loss(format!("it lacks the decision of '{id}', which has committed"));
                    DecisionStatus::Decided { decision: Decision::Commit, read_only: Vec::new() }
                }
                Verdict::RollBack => DecisionStatus::Open,
                Verdict::Hold => {
                    tracing::warn!(
                        coordination = %id,
                        "in doubt: the journal has no decision, but a store has committed this id; \
                         look at the data, and run `unanimity resolve`"
                    );
                    DecisionStatus::Unknown
                }
                Verdict::Wait => DecisionStatus::Unknown,
            });
        });
    }

    /// Reads the decision row of a last resource, unless another attempt has written it.
    pub(crate) fn read_own_row(
        &self,
        (id, began): (CoordinationId, Timestamp),
        store: &StoreName,
        reply: Reply<DecisionStatus>,
    ) -> Reply<DecisionStatus> {
        let Some(adapter) = self.ports.store(store).filter(|_| self.compares_markers()).cloned()
        else {
            return reply;
        };
        self.reply(move |core, status: DecisionStatus| {
            if !matches!(status, DecisionStatus::Decided { decision: Decision::Commit, .. }) {
                return reply.send(status);
            }
            let core = Arc::clone(core);
            core.ports.runtime.clone().spawn_boxed(async move {
                let Some(markers) = adapter.markers() else { return reply.send(status) };
                let found = answer_of(|reply| markers.find(id.clone(), reply)).await;
                let own = Some(Attempt::of(began));
                let is_own = |it: &crate::participants::markers::Marker| {
                    matches!(it.owner(own, None), Owner::Recorded | Owner::Unknown)
                };
                if found.as_ref().is_ok_and(|found| found.iter().any(is_own)) {
                    return reply.send(status);
                }
                // The next read finds no row if it was that of a removed coordination.
                core.free(&id, true, Some(markers), markers).await;
                reply.send(DecisionStatus::Unknown);
            });
        })
    }

    /// Delivers an abort, unless the store may have another attempt's commit prepared.
    pub(crate) fn abort_own(
        &self,
        entry: &Entry,
        (participant, store): (usize, &Arc<dyn Participant>),
        call: DeliveryCall,
        reply: Reply<Acknowledgement>,
    ) {
        if !self.compares_markers() {
            return store.abort(call, reply);
        }
        let view = entry.machine.view();
        let (code, vote) = (view.outcome.code.as_deref(), view.stores[participant].vote.as_deref());
        let rule = AbortRule::of(code, vote, store.abilities().lists_prepared, self.is_suspect());
        let core = match (rule, self.this.upgrade()) {
            (AbortRule::LeaveToSweep, _) => return reply.send(Acknowledgement::Done),
            (AbortRule::AskWitnesses, Some(core)) => core,
            _ => return store.abort(call, reply),
        };
        let (request, began) = (Arc::clone(entry.machine.request()), entry.begin_time());
        let store = Arc::clone(store);
        self.ports.runtime.spawn_boxed(async move {
            let evidence = core.evidence(&request.id, Some(&request.stores)).await;
            match core.verdict(&evidence.without(Some(Attempt::of(began))), None).await {
                Verdict::Hold if store.abilities().lists_prepared => {
                    reply.send(Acknowledgement::Done);
                }
                Verdict::Wait => {
                    let message = "the journal has gone back in time, so the rollback waits until \
                        every store has said whether it has committed this id";
                    reply.send(Acknowledgement::Unknown { message: message.to_owned() });
                }
                _ => store.abort(call, reply),
            }
        });
    }

    /// Decides about a prepared transaction that no open coordination has. `finished` is the begin
    /// of the one that the journal has under its id. Returns `None` if it must stay prepared.
    pub(crate) async fn judge_orphan(
        &self,
        id: &CoordinationId,
        store: &StoreName,
        finished: Option<Timestamp>,
    ) -> Option<Orphan> {
        let notes = self.update_notes(NoteChange::default()).await.ok()?;
        if let Some(stores) = notes.held.get(id) {
            if stores.contains(store) {
                return notes.resolved.get(id).copied().map(Orphan::Resolved);
            }
        } else {
            let mut evidence = self.evidence(id, None).await.without(finished.map(Attempt::of));
            if finished.is_none() {
                self.ask_consensus(id, notes.freed, &mut evidence).await;
            }
            match self.verdict(&evidence, None).await {
                Verdict::RollBack => return Some(Orphan::Uncommitted),
                Verdict::Wait => return None,
                Verdict::Hold | Verdict::Commit => {}
            }
        }
        self.update_notes(NoteChange::default().held(id, store)).await.ok()?;
        let message = format!(
            "the transaction '{id}' stays prepared in store '{store}': the journal has no commit \
             for it, but another store may have committed it. Run `unanimity reconcile`"
        );
        tracing::error!(coordination = %id, code = "journal.rewound", "{message}");
        self.raise_alert(id, message);
        None
    }

    /// The consensus service decides before any store commits, so its word counts only for the
    /// stores that have no markers.
    async fn ask_consensus(
        &self,
        id: &CoordinationId,
        freed: Option<Timestamp>,
        to: &mut Evidence,
    ) {
        let is_blind =
            |it: &crate::engine::NamedStore| is_store(&it.0, &*it.1) && it.1.markers().is_none();
        let is_needed = to.is_incomplete || self.ports.stores.iter().any(is_blind);
        let Some(consensus) = self.ports.consensus.as_ref().filter(|_| is_needed) else { return };
        let found = timeout(PATIENCE, answer_of(|reply| consensus.read_verdict(id, reply))).await;
        let is_lost = |it: &Begin| {
            it.time_in(self.ports.journal.cluster()).is_some_and(|at| Some(at) > freed)
        };
        match found.map(|it| (it.status, it.begin)) {
            Ok((DecisionStatus::Decided { decision, .. }, begin)) => {
                to.may_have_unmarked_commit =
                    decision == Decision::Commit && begin.as_ref().is_some_and(is_lost);
            }
            Ok((DecisionStatus::Open, _)) => {}
            _ => to.is_incomplete = true,
        }
    }

    /// Deletes the notes of the held transactions that a store no longer has prepared.
    pub(crate) fn release_held(&self, store: &StoreName, prepared: &[CoordinationId]) {
        let (notes, mut change) = (self.rewind.notes(), NoteChange::default());
        for (id, stores) in &notes.held {
            if stores.contains(store) && !prepared.contains(id) {
                change = change.released(id, store);
            }
        }
        let Some(core) = self.this.upgrade().filter(|_| !change.is_empty()) else { return };
        // After an error, the next sweep repeats this.
        self.ports.runtime.spawn_boxed(async move { drop(core.update_notes(change).await) });
    }
}

/// An orphan that need not stay prepared.
pub(crate) enum Orphan {
    /// No witness knows of a commit.
    Uncommitted,
    /// An operator has decided.
    Resolved(Decision),
}
