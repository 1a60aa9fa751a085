//! Chooses and calls the last resource, the store whose commit is the decision.
//!
//! Invariants: a request has at most one last resource. Next to a consensus service, it has one
//! only if that store does not prepare. Its name is stored in the request before the begin record
//! is written, and recovery uses only that name.

use std::sync::Arc;
use std::time::Duration;

use crate::base::failpoint;
use crate::base::reply::{Lost, Reply, answer_of};
use crate::base::tasks::SpawnBoxed;
use crate::model::ids::StoreName;
use crate::model::outcome::{Acknowledgement, Decision, Vote};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::time::Timestamp;
use crate::participants::last_resource::{DecideAnswer, DecideCall, LastResourceUse, RowCall};
use crate::participants::{Participant, ParticipantError, PrepareCall, committed_before};
use crate::protocol::{DecisionStatus, Effect, Input, TwoPhaseCall};

use super::calls::failpoint_subject;
use crate::engine::admission::intake::refuse;
use crate::engine::admission::plan::Refusal;
use crate::engine::core::{Core, Message, Submission};
use crate::engine::drive::EngineState;
use crate::engine::monitoring::observing::Stopwatch;
use crate::engine::table::SlotKey;

/// The chosen last resource, if any, and the reason for the choice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Choice {
    /// Its index among the request's stores.
    pub(crate) last: Option<usize>,
    pub(crate) why: String,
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
    /// Stores the name of the last resource in the request, if it should have one.
    pub(crate) fn choose_last_resource(
        &self,
        request: &mut Arc<CoordinationRequest>,
    ) -> Result<(), Refusal> {
        if let Some(participant) = request.last_resource() {
            return self.check_enlisted(request, participant);
        }
        // Fast path: most services have no such store.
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

    /// Rejects a request because of its last resources. A restart may have changed what their
    /// servers support, so they are first queried again and the request is rechecked once.
    pub(crate) fn refresh_usage_or_reject(&self, mut submission: Submission, refusal: Refusal) {
        let request = Arc::clone(&submission.request);
        let always = self.candidates(&request, LastResourceUse::Always).into_iter();
        let stores = always.filter_map(|index| self.ports.store(&request.stores[index]).cloned());
        let stores: Vec<Arc<dyn Participant>> = stores.collect();
        if submission.has_refreshed_usage || stores.is_empty() {
            return refuse(&request, submission.waiter, refusal.code, refusal.message);
        }
        submission.has_refreshed_usage = true;
        let core = self.this.clone();
        self.ports.runtime.spawn_boxed(async move {
            for last in stores.iter().filter_map(|store| store.last_resource()) {
                let answer: Result<(), ParticipantError> =
                    answer_of(|reply| last.refresh_usage(reply)).await;
                if let Err(error) = answer {
                    tracing::debug!(%error, "cannot check whether a store is a last resource");
                }
            }
            if let Some(core) = core.upgrade() {
                core.post(Message::Submit(submission));
            }
        });
    }

    /// Validates a request with an enlisted transaction, which the caller has open and which
    /// decides on behalf of this store.
    fn check_enlisted(
        &self,
        request: &CoordinationRequest,
        participant: usize,
    ) -> Result<(), Refusal> {
        let store = &request.stores[participant];
        let found = self.ports.store(store).and_then(|found| found.last_resource());
        let refuse = |what: &str| {
            let message = format!("cannot enlist a connection for store '{store}': {what}");
            Err(Refusal { code: "request.cannot_enlist", message })
        };
        if request.kind != CoordinationType::TwoPhaseCommit {
            return refuse("only two-phase commit supports a last resource");
        }
        if found.is_none_or(|last| last.usage() == LastResourceUse::Never) {
            return refuse(
                "the store is not a last resource; configure it with last_resource=\"auto\" or \
                 True",
            );
        }
        if request.operations_of(store).next().is_some() {
            return refuse(
                "the request contains operations for this store; run them on the connection \
                 instead",
            );
        }
        match self.candidates(request, LastResourceUse::Always).first() {
            Some(other) => Err(two_last_resources(store, &request.stores[*other])),
            None => Ok(()),
        }
    }

    /// Chooses a request's last resource.
    pub(crate) fn last_resource_of(
        &self,
        request: &CoordinationRequest,
    ) -> Result<Choice, Refusal> {
        if request.kind != CoordinationType::TwoPhaseCommit {
            return Ok(Choice::none("only two-phase commit supports a last resource"));
        }
        let stores_with = |wanted| self.candidates(request, wanted);
        match stores_with(LastResourceUse::Always).as_slice() {
            [] => Ok(self.choose_automatic(request, &stores_with(LastResourceUse::Auto))),
            [only] => Ok(Choice::of(
                *only,
                format!("'{}' is always the last resource", request.stores[*only]),
            )),
            [first, second, ..] => {
                Err(two_last_resources(&request.stores[*first], &request.stores[*second]))
            }
        }
    }

    /// The request's stores that have this setting and at least one operation. For `Auto`, only
    /// stores that write are included.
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
                [] => "no store that writes is eligible as the last resource",
                _ => {
                    "several stores are eligible as the last resource, and all of them can prepare"
                }
            });
        };
        if self.ports.consensus.is_some() {
            return Choice::none("the consensus service decides");
        }
        let name = &request.stores[*only];
        let is_single = |store: &StoreName| {
            self.ports.store(store).is_some_and(|store| store.abilities().single_writer)
        };
        // Single-writer stores must be called in name order, but the last resource is always called
        // last.
        let blocks = |other: &&StoreName| is_single(name) && is_single(other) && *other > name;
        if let Some(other) = request.stores.iter().find(blocks) {
            return Choice::none(format!(
                "'{name}' is eligible as the last resource, but both it and '{other}' are \
                 single-writer stores, which are called in name order, and '{other}' comes later"
            ));
        }
        Choice::of(*only, format!("'{name}' is the only store eligible as the last resource"))
    }
}

const POSTGRES_PREPARE_HINT: &str =
    "(PostgreSQL requires max_prepared_transactions above 0 for this)";

fn two_last_resources(first: &StoreName, second: &StoreName) -> Refusal {
    let message = format!(
        "stores '{first}' and '{second}' are both always the last resource (the store whose \
         commit is the decision), but a coordination can have only one; configure one of them \
         with last_resource=\"auto\" or False so that it is prepared {POSTGRES_PREPARE_HINT}"
    );
    Refusal { code: "request.two_last_resources", message }
}

impl EngineState {
    /// Calls the last resource to make the decision or to read it.
    pub(crate) fn call_last_resource(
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
        // If the store is not the one that the coordination began with, the decision row is in
        // another database.
        let Some(last) = adapter.filter(|_| core.store_mismatch(entry, &store).is_none()) else {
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
                entry.is_commit_unsent = false;
                let timeout = until.since(core.clock.now());
                let attachment = entry.attachment.clone();
                let enlisted = entry.enlisted.take();
                let fences = core.fences(entry, participant);
                let read_only = entry.machine.read_only_stores();
                let repeated = Arc::clone(&request);
                let Some(adapter) = core.ports.store(&store).cloned() else { return };
                let attempt = core.attempt_for(&*adapter, entry.begin_time());
                let work = PrepareCall { request, store, timeout, attachment, fences, attempt };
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
                                "the last resource did not respond to the commit; checking \
                                 unanimity_decisions for the outcome"
                            );
                            Input::Proposed { taken: false }
                        }
                    });
                let (cluster, is_enlisted) =
                    (core.ports.journal.cluster().clone(), enlisted.is_some());
                let decide = move |work, reply| {
                    let call = DecideCall { work, read_only: read_only.clone() };
                    if let Some(enlisted) = &enlisted {
                        enlisted.decide(&cluster, call, reply);
                    } else if let Some(last) = adapter.last_resource() {
                        last.decide(call, reply);
                    }
                };
                core.call_unless_repeated((work, is_enlisted), decide, reply);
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
                let (own, name) = ((row.id.clone(), entry.begin_time()), store.clone());
                let reply = core.row_reply(key, (store, stopwatch), "read", Input::DecisionRead);
                last.read(row, core.read_own_row(own, &name, reply));
            }
        }
    }

    /// Delivers a decision to the last resource, which may have decided differently or removed its
    /// row.
    pub(crate) fn deliver_to_last_resource(
        &self,
        core: &Core,
        key: SlotKey,
        (participant, call): (usize, TwoPhaseCall),
        timeout: Duration,
        adapter: &Arc<dyn Participant>,
    ) {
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
            message: format!("could not read the decision row of the last resource '{store}'"),
        },
    }
}

impl Core {
    /// Creates a reply that passes the last resource's response to the state machine.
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

    /// Reports the response to observers as if it came from a consensus service.
    fn observe_decision_row(&self, stopwatch: Option<&Stopwatch>, call: &str, input: &Input) {
        let proposed = if call == "forbid" { Decision::Abort } else { Decision::Commit };
        match input {
            Input::Proposed { taken } => self.observe_proposal(stopwatch, proposed, *taken),
            Input::ProposalRefused { .. } => self.observe_proposal(stopwatch, proposed, false),
            Input::DecisionRead(status) => self.observe_decision_read(stopwatch, status),
            // A delivery only compares the decision with the row, which has already been reported.
            _ => {}
        }
    }
}
