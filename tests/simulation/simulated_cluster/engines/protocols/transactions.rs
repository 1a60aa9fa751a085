//! The stores of two-phase commit, which may also be last resources.
//!
//! They fulfill the duties of a participant, except that they sometimes contradict a decision.
//! Invariant: a prepared transaction changes only in a call that delivers a decision.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use super::super::network::{Flag, Host, Network};
use super::model::{Flaw, Model};
use super::ports::Port;
use super::rows;
use crate::base::reply::{Lost, Reply};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::operation::Operation;
use crate::model::outcome::{Acknowledgement, Decision, Vote};
use crate::model::value::Value;
use crate::participants::last_resource::{
    DecideAnswer, DecideCall, LastResource, LastResourceUse, RowCall,
};
use crate::participants::{Abilities, PrepareCall};
use crate::protocol::DecisionStatus;

/// The names of the stores, starting with those that every run has.
pub(super) const ALL_STORES: [&str; 4] = ["shared", "tied", "third", "fourth"];
const BUSY: &str = "it is busy";

#[derive(Default)]
pub(super) struct Store {
    pub(super) abilities: Abilities,
    pub(super) usage: LastResourceUse,
    /// A prepare that arrives after its abort leaves nothing behind.
    remembers_aborts: bool,
    /// It runs inside its caller, so no call arrives after its response was lost or after a crash.
    is_embedded: bool,
    pub(super) prepared: BTreeSet<CoordinationId>,
    pub(super) committed: BTreeSet<CoordinationId>,
    pub(super) read_only: BTreeSet<CoordinationId>,
    /// The transactions in which it has contradicted the decision.
    pub(super) heuristic: BTreeSet<CoordinationId>,
    /// Its next vote is to abort.
    pub(super) refuses: bool,
    aborted: BTreeSet<CoordinationId>,
    markers: BTreeSet<CoordinationId>,
    /// The decision rows, with the read-only stores.
    pub(super) rows: BTreeMap<CoordinationId, (Decision, Vec<StoreName>)>,
}

impl Store {
    pub(super) fn generate(network: &Network, usage: LastResourceUse, processes: usize) -> Self {
        let (lists_prepared, single_writer) = (network.chance(70), network.chance(25));
        let is_embedded = processes == 1 && network.chance(50);
        Self {
            abilities: Abilities { lists_prepared, single_writer },
            usage,
            // Otherwise nobody could find a prepare that arrives after the end.
            remembers_aborts: !lists_prepared && !is_embedded || network.chance(40),
            is_embedded,
            ..Self::default()
        }
    }

    fn is_busy(&self) -> bool {
        self.abilities.single_writer && !self.prepared.is_empty()
    }

    fn prepare(&mut self, call: &PrepareCall, drawn: usize) -> Vote {
        let (id, reason) = (call.id(), "it cannot".to_owned());
        if self.committed.contains(id) {
            return call.committed_before();
        }
        if self.prepared.contains(id) {
            return call.already_prepared();
        }
        if self.remembers_aborts && self.aborted.contains(id) || std::mem::take(&mut self.refuses) {
            return Vote::Abort { reason: reason.into() };
        }
        if self.is_busy() {
            return Vote::Abort { reason: BUSY.into() };
        }
        self.read_only.remove(id);
        match drawn {
            0..4 => Vote::Abort { reason: reason.into() },
            4..6 => Vote::Unknown { reason: reason.into() },
            _ if drawn < 14 || call.operations().all(is_read) => {
                self.read_only.insert(id.clone());
                Vote::ReadOnly
            }
            _ => {
                self.prepared.insert(id.clone());
                if drawn < 17 { Vote::Unknown { reason: reason.into() } } else { Vote::Commit }
            }
        }
    }

    fn deliver(
        &mut self,
        id: &CoordinationId,
        decision: Decision,
        defies: bool,
    ) -> Acknowledgement {
        if self.prepared.remove(id) {
            let defies = defies && !self.aborted.contains(id);
            self.heuristic.extend(defies.then(|| id.clone()));
            if (decision == Decision::Commit) != defies {
                self.committed.insert(id.clone());
                self.markers.insert(id.clone());
            }
        }
        let failed = |message: &str| Acknowledgement::Failed { message: message.to_owned() };
        match decision {
            _ if self.heuristic.contains(id) => failed("it has decided alone"),
            Decision::Commit if self.markers.contains(id) => Acknowledgement::Done,
            Decision::Commit => Acknowledgement::NeverPrepared,
            Decision::Abort if self.committed.contains(id) => failed("it has committed"),
            Decision::Abort => {
                self.aborted.insert(id.clone());
                Acknowledgement::Done
            }
        }
    }

    fn decide(&mut self, call: DecideCall, drawn: usize, flaw: Option<Flaw>) -> DecideAnswer {
        let (id, message) = (call.work.id(), "it raised".to_owned());
        match self.rows.get(id) {
            Some((Decision::Commit, _)) => return DecideAnswer::CommittedBefore,
            None if drawn < 5 => return DecideAnswer::Unknown { message },
            None if drawn >= 13 && !self.is_busy() => {}
            _ => return DecideAnswer::Refused { reason: "it rolled back".into() },
        }
        self.committed.insert(id.clone());
        if flaw != Some(Flaw::NoCommitRow) {
            self.rows.insert(id.clone(), (Decision::Commit, call.read_only));
        }
        if drawn < 25 { DecideAnswer::Unknown { message } } else { DecideAnswer::Committed }
    }

    fn read(&self, id: &CoordinationId) -> DecisionStatus {
        let decided = |(decision, read_only)| DecisionStatus::Decided { decision, read_only };
        self.rows.get(id).cloned().map_or(DecisionStatus::Open, decided)
    }

    pub(super) fn forget(&mut self, id: &CoordinationId) {
        self.markers.remove(id);
        self.rows.retain(|other, (decision, _)| other != id || *decision == Decision::Abort);
    }
}

fn is_read(operation: &Operation) -> bool {
    operation.body.get("access").and_then(Value::as_text) == Some("read")
}

impl Model {
    pub(super) fn with_store<T>(&self, name: &str, work: impl FnOnce(&mut Store) -> T) -> T {
        work(self.state().stores.get_mut(name).expect("the run has transactions"))
    }

    /// Applies the planted flaw to a decision that was read.
    pub(super) fn distort_status(&self, status: DecisionStatus) -> DecisionStatus {
        let decided = |decision| DecisionStatus::Decided { decision, read_only: Vec::new() };
        match (self.flaw, status) {
            (Some(Flaw::LostReadIsAbort), DecisionStatus::Unknown) => decided(Decision::Abort),
            (Some(Flaw::ReadOnlyForgotten), DecisionStatus::Decided { decision, .. }) => {
                decided(decision)
            }
            (_, status) => status,
        }
    }

    /// Handles a commit or an abort that has reached a store.
    fn deliver(&self, name: &str, id: &CoordinationId, decision: Decision) -> Acknowledgement {
        let is_open = self.row(id).is_some_and(|row| rows::outcome(&row).is_none());
        let defies = self.draw() < 3 && is_open && !self.state().lost_begins.contains(id);
        if decision == Decision::Commit && self.with_store(name, |it| it.prepared.contains(id)) {
            self.verify(self.check_still_locked(id), || format!("{id} in '{name}'"));
        }
        let answer = self.with_store(name, |store| {
            let answer = store.deliver(id, decision, defies);
            if self.has(Flaw::NoMarker) {
                store.forget(id);
            }
            answer
        });
        if self.draw() < 5 { Acknowledgement::lost() } else { answer }
    }
}

impl Port {
    /// Sends a call to the store.
    fn send<T: Lost + Send + Debug + 'static>(
        &self,
        (what, takes_long): (String, bool),
        (reply, if_down): (Reply<T>, T),
        call: impl FnOnce(&Model, &'static str, &Host) -> T + Send + 'static,
    ) {
        let (model, is_answered) = (Arc::clone(&self.model), Arc::new(Flag::default()));
        let answered = Arc::clone(&is_answered);
        let reply = reply.from_answer(move |answer: T| {
            answered.set(true);
            answer
        });
        self.link.send((what, takes_long), (reply, if_down), move |server, host| {
            let is_late = is_answered.is_on() || host.is_dead.is_on();
            if is_late && model.with_store(server.name, |store| store.is_embedded) {
                return T::lost();
            }
            call(&model, server.name, host)
        });
    }

    /// Sends a prepare, and repeats it until the deadline while a single-writer store is busy.
    pub(super) fn send_prepare(&self, call: PrepareCall, deadline: Duration, reply: Reply<Vote>) {
        let (port, same_call) = (self.clone(), call.clone());
        let reply = Reply::new(move |vote: Vote| {
            let (network, host) = (&port.model.network, Arc::clone(&port.link.host));
            let is_busy = matches!(&vote, Vote::Abort { reason } if reason.text == BUSY);
            if !is_busy || network.now() >= deadline {
                return reply.send(vote);
            }
            network.count("waits for a single writer");
            let later = network.after(20, 100);
            host.inbox.add(later, move || port.send_prepare(same_call, deadline, reply));
        });
        let what = (format!("prepare {}", call.id()), self.model.draw() < 4);
        let if_down = Vote::Unreachable { reason: "it is down".into() };
        self.send(what, (reply, if_down), move |model, name, _| {
            let drawn = model.draw();
            let vote = model.with_store(name, |store| store.prepare(&call, drawn));
            if vote == Vote::ReadOnly {
                model.network.count("read-only votes");
            }
            vote
        });
    }

    pub(super) fn send_decision(
        &self,
        id: CoordinationId,
        decision: Decision,
        reply: Reply<Acknowledgement>,
    ) {
        let what = format!("{} {id}", decision.as_str());
        if decision == Decision::Commit {
            self.verify(|model| model.check_commit(&id), &what);
        }
        let flaw = self.model.flaw;
        let reply =
            reply.from_answer(move |answer: Acknowledgement| match (flaw, decision, answer) {
                (Some(Flaw::LostIsDone), Decision::Commit, Acknowledgement::Unknown { .. })
                | (Some(Flaw::LostUndoIsDone), Decision::Abort, Acknowledgement::Unknown { .. })
                | (Some(Flaw::HeuristicIsDone), _, Acknowledgement::Failed { .. }) => {
                    Acknowledgement::Done
                }
                (_, _, answer) => answer,
            });
        let takes_long = self.model.draw() < 2;
        self.send((what, takes_long), (reply, Acknowledgement::lost()), move |model, name, _| {
            model.deliver(name, &id, decision)
        });
    }
}

impl LastResource for Port {
    fn usage(&self) -> LastResourceUse {
        self.model.with_store(self.link.server.name, |store| store.usage)
    }

    fn only_reads(&self, operation: &Operation) -> bool {
        is_read(operation)
    }

    fn decide(&self, call: DecideCall, reply: Reply<DecideAnswer>) {
        let (what, flaw) = (format!("decide {}", call.work.id()), self.model.flaw);
        let check = |model: &Model| {
            model.check_prepare(&call.work, &self.link.host.instance)?;
            model.check_fences(&call.work)
        };
        self.verify(check, &what);
        let reply = reply.from_answer(move |answer: DecideAnswer| match answer {
            DecideAnswer::Unknown { message } if flaw == Some(Flaw::LostIsFailed) => {
                DecideAnswer::Refused { reason: message.into() }
            }
            answer => answer,
        });
        let if_down = DecideAnswer::Unreachable { reason: "it is down".into() };
        self.send((what, self.model.draw() < 5), (reply, if_down), move |model, name, host| {
            model.network.count("decisions of last resources");
            model.state().deciding = Some(host.instance.clone());
            let drawn = model.draw();
            model.with_store(name, |store| store.decide(call, drawn, flaw))
        });
    }

    fn forbid(&self, call: RowCall, reply: Reply<DecisionStatus>) {
        let what = (format!("forbid {}", call.id), false);
        self.send(what, (reply, DecisionStatus::Unknown), move |model, name, _| {
            model.network.count("abort rows");
            model.with_store(name, |store| {
                let (decision, read_only) = (Decision::Abort, Vec::new());
                if model.has(Flaw::NoAbortRow) && !store.rows.contains_key(&call.id) {
                    return DecisionStatus::Decided { decision, read_only };
                }
                store.rows.entry(call.id.clone()).or_insert((decision, read_only));
                store.read(&call.id)
            })
        });
    }

    fn read(&self, call: RowCall, reply: Reply<DecisionStatus>) {
        let (what, model) = ((format!("read {}", call.id), false), Arc::clone(&self.model));
        let reply = reply.from_answer(move |status| model.distort_status(status));
        self.send(what, (reply, DecisionStatus::Unknown), move |model, name, _| {
            if model.draw() < 20 {
                return DecisionStatus::Unknown;
            }
            model.with_store(name, |store| store.read(&call.id))
        });
    }
}
