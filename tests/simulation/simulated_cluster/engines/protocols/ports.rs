//! Connects an engine to the stores and the consensus service of the model.

use std::sync::Arc;
use std::time::Duration;

use super::super::checks::Verdict;
use super::super::network::{Flag, Host};
use super::super::process::{Adapters, JournalWrapper};
use super::super::store::{Connection, Server};
use super::journal::WrappedJournal;
use super::model::{Flaw, Model, Protocol};
use super::steps::{done, failed, transient};
use crate::base::reply::Reply;
use crate::consensus::{Consensus, DecisionStatus, Proposal};
use crate::engine::NamedStore;
use crate::model::ids::{ClusterId, CoordinationId, StoreName};
use crate::model::outcome::{Acknowledgement, Decision, Vote};
use crate::model::request::CoordinationType;
use crate::model::step::{StepAnswer, StepResults, TransientCause, Work};
use crate::model::value::Value;
use crate::participants::last_resource::LastResource;
use crate::participants::{
    Abilities, DeliveryCall, EventCall, ExecuteCall, Participant, ParticipantError, PrepareCall,
};

/// A process turn is not instantaneous, so a timer may fire this much early by the run's clock.
const CLOCK_ERROR: Duration = Duration::from_millis(20);

/// One connection of a process. It shares the outages of the server that it leads to.
#[derive(Clone)]
pub(super) struct Port {
    pub(super) model: Arc<Model>,
    pub(super) link: Connection,
}

impl Port {
    /// Checks a call that the engine makes, unless its process has crashed.
    pub(super) fn verify(&self, check: impl FnOnce(&Model) -> Verdict, call: &str) {
        let host = &self.link.host;
        if !host.is_dead.is_on() {
            self.model.network.note(|| format!("{} calls {call}", host.instance));
            self.model.verify(check(&self.model), || format!("{call} from {}", host.instance));
        }
    }
}

impl Model {
    /// The adapters of a process. A separate service has the last store, and no other has it.
    pub(in super::super) fn adapters(
        self: &Arc<Self>,
        host: &Arc<Host>,
        servers: &[Arc<Server>],
        is_separate: bool,
    ) -> Adapters {
        let port = |server: &Arc<Server>| {
            let link = Connection { server: Arc::clone(server), host: Arc::clone(host) };
            Arc::new(Port { model: Arc::clone(self), link })
        };
        let store =
            |it: &Arc<Server>| -> NamedStore { (StoreName::new(it.name).unwrap(), port(it), true) };
        let (common, separate) = servers.split_at(servers.len() + 1 - self.journals.len());
        let (cluster, flaw, is_alone) =
            (Arc::clone(&self.journals[0]), self.flaw, self.processes == 1);
        let records_votes = self.records_votes;
        let wrap: JournalWrapper = Box::new(move |inner| {
            Arc::new(WrappedJournal {
                inner: Arc::new(inner),
                chains: None,
                cluster,
                flaw,
                is_alone,
                records_votes,
                has_recovered: Flag::default(),
            })
        });
        let is_wrapped = matches!(self.protocol, Protocol::Transaction | Protocol::Eventual);
        Adapters {
            wrap_journal: is_wrapped.then_some(wrap),
            lock_server: None,
            has_locks: self.has_locks && !self.has(Flaw::NoLocks),
            stores: if is_separate { separate } else { common }.iter().map(store).collect(),
            consensus: self.has_consensus.then(|| port(&servers[0]) as _),
            event_bus: (self.protocol == Protocol::Route).then(|| port(&servers[0]) as _),
        }
    }

    /// Notes what the engine is told about a step.
    fn note_answer(
        &self,
        call: &ExecuteCall,
        (number, deadline): (u64, Duration),
        answer: &StepAnswer,
    ) {
        let is_limited = call.operation().body.get("max_retries").is_some();
        let mut state = self.state();
        let operation = state.operations.entry(call.operation().id.clone()).or_default();
        operation.in_flight.remove(&number);
        let told = operation.told.entry(call.work.as_str()).or_default();
        match answer {
            StepAnswer::Failed { retryable: false, .. } => told.is_permanent = true,
            // The attempt has already been counted as timed out.
            _ if self.network.now() >= deadline => {}
            StepAnswer::Transient { cause: TransientCause::Paused, .. } => told.uncounted += 1,
            StepAnswer::Transient {
                cause: TransientCause::Unreachable | TransientCause::Conflict,
                ..
            } => {
                told.uncounted += u32::from(!is_limited);
            }
            _ => {}
        }
    }

    /// Applies the planted flaw to a response.
    fn distort(&self, work: Work, answer: StepAnswer) -> StepAnswer {
        match (self.flaw, work, answer) {
            (Some(Flaw::LostIsDone), Work::Execute, StepAnswer::Unknown { .. })
            | (Some(Flaw::LostUndoIsDone), Work::Compensate, StepAnswer::Unknown { .. }) => done(),
            (Some(Flaw::LostIsFailed), Work::Execute, StepAnswer::Unknown { .. })
            | (Some(Flaw::TransientIsFailed), _, StepAnswer::Transient { .. }) => failed(true),
            (_, _, answer) => answer,
        }
    }
}

impl Participant for Port {
    fn abilities(&self) -> Abilities {
        let state = self.model.state();
        state.stores.get(self.link.server.name).map_or_default(|it| it.abilities)
    }

    fn missing_for(&self, kind: CoordinationType) -> Option<&'static str> {
        let lacks =
            kind == CoordinationType::EventSourcing && self.model.protocol != Protocol::Events;
        lacks.then_some("apply_event")
    }

    fn attach(&self, _: &ClusterId, _: &StoreName) -> Result<(), ParticipantError> {
        Ok(())
    }

    fn prepare(&self, call: PrepareCall, reply: Reply<Vote>) {
        let what = format!("prepare {} in '{}'", call.id(), call.store);
        self.verify(|model| model.check_prepare(&call, &self.link.host.instance), &what);
        let deadline = self.model.network.now() + call.timeout;
        self.send_prepare(call, deadline, reply);
    }

    fn commit(&self, call: DeliveryCall, reply: Reply<Acknowledgement>) {
        self.send_decision(call.id, Decision::Commit, reply);
    }

    fn abort(&self, call: DeliveryCall, reply: Reply<Acknowledgement>) {
        self.send_decision(call.id, Decision::Abort, reply);
    }

    fn last_resource(&self) -> Option<&dyn LastResource> {
        (self.model.protocol == Protocol::Transaction).then_some(self as _)
    }

    fn list_prepared(&self, reply: Reply<Result<Vec<CoordinationId>, ParticipantError>>) {
        let (model, if_down) = (Arc::clone(&self.model), ParticipantError::new("it is down"));
        self.link.send(("list".to_owned(), false), (reply, Err(if_down.away())), move |it, _| {
            let ids = model.with_store(it.name, |store| store.prepared.clone());
            Ok(ids.into_iter().filter(|_| !model.has(Flaw::ListsNothing)).collect())
        });
    }

    fn forget(&self, ids: Vec<CoordinationId>) {
        let mut state = self.model.state();
        if let Some(store) = state.stores.get_mut(self.link.server.name)
            && !self.link.host.is_dead.is_on()
        {
            for id in &ids {
                store.forget(id);
            }
        }
    }

    fn execute(&self, mut call: ExecuteCall, reply: Reply<StepAnswer>) {
        let (model, host) = (Arc::clone(&self.model), &self.link.host);
        if host.is_dead.is_on() {
            return;
        }
        if model.has(Flaw::NoContext) {
            call.context = StepResults::default();
        }
        let (work, operation) = (call.work, call.operation().id.clone());
        let what = format!("{} {operation} attempt {}", work.as_str(), call.attempt);
        model.network.count(work.as_str());
        model.network.note(|| format!("{} calls {what}", host.instance));
        model.verify(model.check_call(&call, &host.instance), || what.clone());
        let number = model.network.next_call();
        let deadline = model.network.now() + call.timeout.saturating_sub(CLOCK_ERROR);
        let mut state = model.state();
        let operation = state.operations.entry(operation).or_default();
        operation.told.entry(work.as_str()).or_default().calls += 1;
        if work == Work::Execute {
            operation.in_flight.insert(number, (host.instance.clone(), deadline));
        }
        drop(state);
        let (same_model, same_call) = (Arc::clone(&model), call.clone());
        let reply = reply.from_answer(move |answer: StepAnswer| {
            same_model.note_answer(&same_call, (number, deadline), &answer);
            same_model.distort(work, answer)
        });
        let (hangs, if_down) = (model.draw() < 3, transient(TransientCause::Unreachable));
        self.link.send((what, hangs), (reply, if_down), move |_, host| {
            model.execute(&call, &host.instance, number)
        });
    }

    fn apply_event(&self, call: EventCall, reply: Reply<StepAnswer>) {
        let (model, host) = (Arc::clone(&self.model), &self.link.host);
        if host.is_dead.is_on() {
            return;
        }
        let (store, position) = (self.link.server.name, call.event.position);
        let what = format!("event {position}");
        let verdict = model.check_event(store, position, &host.instance);
        model.verify(verdict, || format!("{what} in '{store}' from {}", host.instance));
        let same_model = Arc::clone(&model);
        let reply = reply.from_answer(move |answer| same_model.distort(Work::Execute, answer));
        let if_down = transient(TransientCause::Unreachable);
        self.link
            .send((what, false), (reply, if_down), move |_, _| model.apply_event(store, position));
    }
}

/// The stores whose vote in the evidence of a proposal is read-only.
fn read_only_in(evidence: &Value) -> Vec<StoreName> {
    let Some(Value::Map(votes)) = evidence.get("votes") else { return Vec::new() };
    let read_only = votes.iter().filter(|(_, vote)| vote.as_text() == Some("READ_ONLY"));
    read_only.map(|(store, _)| StoreName::new(store.as_str()).unwrap()).collect()
}

impl Consensus for Port {
    fn is_built_in(&self) -> bool {
        self.model.records_votes
    }

    fn propose(
        &self,
        id: &CoordinationId,
        decision: Decision,
        evidence: Value,
        reply: Reply<Proposal>,
    ) {
        let (model, id) = (Arc::clone(&self.model), id.clone());
        let what = (format!("propose {decision:?} for {id}"), false);
        if model.protocol == Protocol::Transaction {
            self.verify(|model| model.check_proposal(&id), &what.0);
        }
        self.link.send(what, (reply, Proposal::NotTaken), move |_, host| {
            model.network.count("proposals");
            let (drawn, mut state) = (model.draw(), model.state());
            state.deciding = Some(host.instance.clone());
            // Sometimes the service fails, before or after it has stored the decision.
            if drawn < 8 {
                return Proposal::NotTaken;
            }
            state.read_only.entry(id.clone()).or_insert_with(|| read_only_in(&evidence));
            let is_taken = model.has(Flaw::ConsensusForgets)
                || *state.agreed.entry(id.clone()).or_insert(decision) == decision;
            if is_taken && decision == Decision::Commit && model.records_votes {
                model.network.count("commits on recorded votes");
                model.journals[0].leader().agreed_commits.insert(id);
            }
            if is_taken && drawn >= 16 { Proposal::Taken } else { Proposal::NotTaken }
        });
    }

    fn read(&self, id: &CoordinationId, reply: Reply<DecisionStatus>) {
        let (model, same_model, id) =
            (Arc::clone(&self.model), Arc::clone(&self.model), id.clone());
        let reply = reply.from_answer(move |status| same_model.distort_status(status));
        let what = (format!("read {id}"), false);
        self.link.send(what, (reply, DecisionStatus::Unknown), move |_, _| {
            let state = model.state();
            match state.agreed.get(&id).copied() {
                _ if model.draw() < 20 => DecisionStatus::Unknown,
                Some(decision) => {
                    DecisionStatus::Decided { decision, read_only: state.read_only[&id].clone() }
                }
                None => DecisionStatus::Open,
            }
        });
    }
}
