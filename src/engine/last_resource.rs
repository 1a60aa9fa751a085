//! The last resource: chooses the store whose commit is the decision, and calls it.
//!
//! Invariants: at most one store of a request is the last resource, and none if a consensus service
//! decides; the request names it before the begin record, and recovery uses that name only.

use std::sync::Arc;
use std::time::Duration;

use crate::base::failpoint;
use crate::base::reply::{Lost, Reply, answer_of};
use crate::model::ids::StoreName;
use crate::model::outcome::{Acknowledgement, Decision, Vote};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::time::Timestamp;
use crate::participants::last_resource::{DecideAnswer, DecideCall, LastResourceUse, RowCall};
use crate::participants::{Participant, ParticipantError, PrepareCall, committed_before};
use crate::protocol::{DecisionStatus, Effect, Input, TwoPhaseCall};

use super::admission::refuse;
use super::calls::failpoint_subject;
use super::core::{Core, Message, Submission};
use super::drive::EngineState;
use super::observing::Stopwatch;
use super::plan::Refusal;
use super::table::SlotKey;

/// A delivery to the last resource, which reads or writes its decision row.
pub(super) struct RowDelivery {
    pub(super) key: SlotKey,
    pub(super) participant: usize,
    pub(super) call: TwoPhaseCall,
    pub(super) timeout: Duration,
}

/// The chosen last resource, if any, and the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Choice {
    /// Its index among the request's stores.
    pub(super) last: Option<usize>,
    pub(super) why: String,
}

impl Choice {
    fn of(participant: usize, why: String) -> Self {
        Self { last: Some(participant), why }
    }

    fn none(why: impl Into<String>) -> Self {
        Self { last: None, why: why.into() }
    }
}

impl Core {
    /// Names the last resource in the request, if it is to have one.
    pub(super) fn choose_last_resource(
        &self,
        request: &mut Arc<CoordinationRequest>,
    ) -> Result<(), Refusal> {
        if let Some(participant) = request.last_resource() {
            return self.check_enlisted(request, participant);
        }
        // Most services have no such store, and skip the rest.
        let is_candidate = |store: &dyn Participant| {
            store.last_resource().is_some_and(|last| {
                matches!(last.usage(), LastResourceUse::Auto | LastResourceUse::Always)
            })
        };
        if !self.ports.stores.iter().any(|(_, store, _)| is_candidate(&**store)) {
            return Ok(());
        }
        if let Some(last) = self.last_resource_of(request)?.last {
            let name = request.stores[last].clone();
            Arc::make_mut(request).set_last_resource(&name);
        }
        Ok(())
    }

    /// Refuses a request because of its last resources. A restart may have changed what their
    /// servers support, so they are asked first, and the request is checked once more.
    pub(super) fn ask_usage_or_refuse(&self, mut submission: Submission, refusal: Refusal) {
        let request = Arc::clone(&submission.request);
        let always = self.candidates(&request, LastResourceUse::Always).into_iter();
        let stores = always.filter_map(|index| self.ports.store(&request.stores[index]).cloned());
        let stores: Vec<Arc<dyn Participant>> = stores.collect();
        if submission.has_asked_usage || stores.is_empty() {
            return refuse(&request, submission.waiter, refusal.code, refusal.message);
        }
        submission.has_asked_usage = true;
        let core = self.this.clone();
        self.ports.runtime.spawn(async move {
            for last in stores.iter().filter_map(|store| store.last_resource()) {
                let answer: Result<(), ParticipantError> =
                    answer_of(|reply| last.refresh_usage(reply)).await;
                if let Err(error) = answer {
                    tracing::debug!(%error, "a last resource does not say when it is one");
                }
            }
            if let Some(core) = core.upgrade() {
                core.post(Message::Submit(submission));
            }
        });
    }

    /// Checks a request with a transaction that the caller has open, and that decides instead of
    /// this store.
    fn check_enlisted(
        &self,
        request: &CoordinationRequest,
        participant: usize,
    ) -> Result<(), Refusal> {
        let store = &request.stores[participant];
        let found = self.ports.store(store).and_then(|found| found.last_resource());
        let refuse = |what: &str| {
            let message = format!("no connection can be enlisted for the store '{store}': {what}");
            Err(Refusal { code: "request.cannot_enlist", message })
        };
        if request.kind != CoordinationType::TwoPhaseCommit {
            return refuse("only two-phase commit has a last resource");
        }
        if self.ports.consensus.is_some() {
            return refuse("a consensus service decides here");
        }
        if found.is_none_or(|last| last.usage() == LastResourceUse::Never) {
            return refuse("it is no last resource; give it last_resource=\"auto\" or True");
        }
        if request.operations_of(store).next().is_some() {
            return refuse("it has operations in the request; run them on the connection");
        }
        match self.candidates(request, LastResourceUse::Always).first() {
            Some(other) => Err(two_last_resources(store, &request.stores[*other])),
            None => Ok(()),
        }
    }

    /// Chooses the last resource of a request.
    pub(super) fn last_resource_of(
        &self,
        request: &CoordinationRequest,
    ) -> Result<Choice, Refusal> {
        if request.kind != CoordinationType::TwoPhaseCommit {
            return Ok(Choice::none("only two-phase commit has a last resource"));
        }
        let stores_with = |wanted| self.candidates(request, wanted);
        match stores_with(LastResourceUse::Always).as_slice() {
            [] => Ok(self.choose_automatic(request, &stores_with(LastResourceUse::Auto))),
            [only] if self.ports.consensus.is_none() => {
                Ok(Choice::of(*only, format!("'{}' is always one", request.stores[*only])))
            }
            [only, ..] if self.ports.consensus.is_some() => {
                Err(last_resource_with_consensus(&request.stores[*only]))
            }
            [first, second, ..] => {
                Err(two_last_resources(&request.stores[*first], &request.stores[*second]))
            }
            [_] => unreachable!("there is a consensus service, or there is none"),
        }
    }

    /// The stores of the request that have this setting and operations in it. With `Auto`, only
    /// those that write.
    fn candidates(&self, request: &CoordinationRequest, wanted: LastResourceUse) -> Vec<usize> {
        let matches = |participant: &usize| {
            let name = &request.stores[*participant];
            let store = self.ports.store(name);
            let Some(last) = store.and_then(|store| store.last_resource()) else { return false };
            let always = wanted == LastResourceUse::Always;
            let mut operations = request.operations_of(name);
            last.usage() == wanted
                && operations.any(|operation| always || !last.only_reads(operation))
        };
        (0..request.stores.len()).filter(matches).collect()
    }

    fn choose_automatic(&self, request: &CoordinationRequest, candidates: &[usize]) -> Choice {
        let [only] = candidates else {
            return Choice::none(match candidates {
                [] => "no store with something to write in it may be one",
                _ => "several stores may be one, and all of them can prepare",
            });
        };
        if self.ports.consensus.is_some() {
            return Choice::none("the consensus service decides");
        }
        let name = &request.stores[*only];
        let is_single = |store: &StoreName| {
            self.ports.store(store).is_some_and(|store| store.abilities().single_writer)
        };
        // Stores with a single writer are called in the order of their names, and the last resource
        // is called last.
        let blocks = |other: &&StoreName| is_single(name) && is_single(other) && *other > name;
        if let Some(other) = request.stores.iter().find(blocks) {
            return Choice::none(format!(
                "'{name}' may be one, but has one writer at a time, and so has '{other}', which \
                 comes after it by name"
            ));
        }
        Choice::of(*only, format!("'{name}' is the only store that may be one"))
    }
}

const PREPARED_BY_POSTGRES: &str =
    "(a PostgreSQL server needs max_prepared_transactions above 0 for that)";

fn two_last_resources(first: &StoreName, second: &StoreName) -> Refusal {
    let message = format!(
        "the stores '{first}' and '{second}' are both always the last resource, and a coordination \
         has one: the store whose commit is the decision; give one of them \
         last_resource=\"auto\" or False, so that it is prepared {PREPARED_BY_POSTGRES}"
    );
    Refusal { code: "request.two_last_resources", message }
}

fn last_resource_with_consensus(store: &StoreName) -> Refusal {
    let message = format!(
        "the store '{store}' is always the last resource, whose commit is the decision, but here a \
         consensus service decides; give it last_resource=\"auto\" or False, so that it is \
         prepared {PREPARED_BY_POSTGRES}"
    );
    Refusal { code: "request.last_resource_with_consensus", message }
}

impl EngineState {
    /// Calls the last resource, to decide or to read its decision.
    pub(super) fn call_last_resource(
        &mut self,
        core: &Core,
        key: SlotKey,
        (participant, until): (usize, Timestamp),
        effect: &Effect,
    ) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let request = Arc::clone(entry.machine.request());
        let store = request.stores[participant].clone();
        let stopwatch = core.stopwatch(&request);
        let adapter = core.ports.store(&store).and_then(|found| found.last_resource());
        let Some(last) = adapter else {
            let input = match effect {
                Effect::Propose { .. } => Input::Proposed { taken: false },
                _ => Input::DecisionRead(DecisionStatus::Unknown),
            };
            return core.post_input(key, input);
        };
        let row = RowCall { id: request.id.clone(), timeout: core.ports.options.commit_timeout };
        match effect {
            Effect::Propose { decision: Decision::Commit } => {
                failpoint::hit("before_ask", &failpoint_subject("decide", store.as_str()));
                entry.is_untold = false;
                let timeout = until.since(core.clock.now());
                let attachment = entry.attachment.clone();
                let enlisted = entry.enlisted.take();
                let fences = core.fences(entry, participant);
                let read_only = entry.machine.read_only_stores();
                let repeated = Arc::clone(&request);
                let work = PrepareCall { request, store, timeout, attachment, fences };
                let point = work.store.clone();
                let reply =
                    core.row_reply(key, (point, stopwatch), "decide", move |answer| match answer {
                        DecideAnswer::Committed => Input::Proposed { taken: true },
                        DecideAnswer::Refused { reason } => {
                            Input::ProposalRefused { vote: Vote::Abort { reason } }
                        }
                        DecideAnswer::CommittedBefore => {
                            Input::ProposalRefused { vote: committed_before(&repeated.id) }
                        }
                        DecideAnswer::Unreachable { reason } => {
                            Input::ProposalRefused { vote: Vote::Unreachable { reason } }
                        }
                        DecideAnswer::Unknown { message } => {
                            tracing::warn!(
                                message,
                                "a last resource's answer was lost; its row tells"
                            );
                            Input::Proposed { taken: false }
                        }
                    });
                let call = DecideCall { work, read_only };
                match enlisted {
                    Some(enlisted) => enlisted.decide(core.ports.journal.cluster(), call, reply),
                    None => last.decide(call, reply),
                }
            }
            Effect::Propose { decision: Decision::Abort } => {
                failpoint::hit("before_ask", &failpoint_subject("forbid", store.as_str()));
                let reply = core.row_reply(key, (store, stopwatch), "forbid", |status| {
                    Input::Proposed { taken: decision_in(&status) == Some(Decision::Abort) }
                });
                last.forbid(row, reply);
            }
            _ => {
                failpoint::hit("before_ask", &failpoint_subject("read", store.as_str()));
                let reply = core.row_reply(key, (store, stopwatch), "read", Input::DecisionRead);
                last.read(row, reply);
            }
        }
    }

    /// Delivers a decision to the last resource, which may not have decided so, or may have removed
    /// its row.
    pub(super) fn deliver_to_last_resource(
        &self,
        core: &Core,
        delivery: RowDelivery,
        adapter: &Arc<dyn Participant>,
    ) {
        let RowDelivery { key, participant, call, timeout } = delivery;
        let Some(entry) = self.table.get(key) else { return };
        let request = entry.machine.request();
        let store = request.stores[participant].clone();
        let wanted = if call == TwoPhaseCall::Commit { Decision::Commit } else { Decision::Abort };
        let name = store.clone();
        let observed = (store, core.stopwatch(request));
        let reply = core.row_reply(key, observed, call.as_str(), move |status| {
            let answer = acknowledgement(&status, wanted, &name);
            Input::Acknowledged { participant, answer }
        });
        let row = RowCall { id: request.id.clone(), timeout };
        match adapter.last_resource() {
            Some(last) if wanted == Decision::Commit => last.read(row, reply),
            Some(last) => last.forbid(row, reply),
            None => reply.send(DecisionStatus::Unknown),
        }
    }
}

fn decision_in(status: &DecisionStatus) -> Option<Decision> {
    match status {
        DecisionStatus::Decided { decision, .. } => Some(*decision),
        DecisionStatus::Open | DecisionStatus::Unknown => None,
    }
}

/// Compares the last resource's row with the decision.
fn acknowledgement(
    status: &DecisionStatus,
    wanted: Decision,
    store: &StoreName,
) -> Acknowledgement {
    match decision_in(status) {
        Some(decision) if decision == wanted => Acknowledgement::Done,
        Some(decision) => Acknowledgement::Failed {
            message: format!("its row in unanimity_decisions says {}", decision.as_str()),
        },
        None if *status == DecisionStatus::Open && wanted == Decision::Commit => {
            Acknowledgement::NeverPrepared
        }
        None => Acknowledgement::Unknown {
            message: format!("the row of the last resource '{store}' could not be read"),
        },
    }
}

impl Core {
    /// A reply that passes the last resource's answer to the state machine.
    fn row_reply<T: Lost>(
        &self,
        key: SlotKey,
        (store, stopwatch): (StoreName, Option<Stopwatch>),
        call: &'static str,
        input: impl FnOnce(T) -> Input + Send + 'static,
    ) -> Reply<T> {
        self.reply(move |core, answer| {
            failpoint::hit("after_ask", &failpoint_subject(call, store.as_str()));
            let input = input(answer);
            core.observe_decision_row(stopwatch.as_ref(), call, &input);
            core.post_input(key, input);
        })
    }

    /// Reports the answer to observers, as if it were a consensus service's.
    fn observe_decision_row(&self, stopwatch: Option<&Stopwatch>, call: &str, input: &Input) {
        let proposed = if call == "forbid" { Decision::Abort } else { Decision::Commit };
        match input {
            Input::Proposed { taken } => self.observe_proposal(stopwatch, proposed, *taken),
            Input::ProposalRefused { .. } => self.observe_proposal(stopwatch, proposed, false),
            Input::DecisionRead(status) => self.observe_decision_read(stopwatch, status),
            // A delivery only compares the decision with the row, which was reported already.
            _ => {}
        }
    }
}
