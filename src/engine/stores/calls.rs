//! Calls stores and the consensus service, alerts operators, and routes each response to the state
//! machine that is waiting for it.
//!
//! Invariant: a response reaches only the coordination that made the call, even if its slot has
//! been reused.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::base::failpoint;
use crate::consensus::{BEGIN_KEY, Begin, DecisionStatus, Proposal, Verdict};
use crate::journal::removal::is_erasure_note;
use crate::model::failure::{Explanation, FailureKind};
use crate::model::ids::CoordinationId;
use crate::model::operation::Operation;
use crate::model::outcome::{Acknowledgement, Vote};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::size::shortened;
use crate::model::step::{StepAnswer, TransientCause, Work};
use crate::model::value::{self, Value};
use crate::observe::{Activity, Alert, Severity};
use crate::participants::{DeliveryCall, ExecuteCall, PrepareCall};
use crate::protocol::reused_id::Reader;
use crate::protocol::two_phase::timeout_for_store;
use crate::protocol::{Effect, Input, TwoPhaseCall};

use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::monitoring::observing::two_phase_call;
use crate::engine::table::{Entry, SlotKey};

/// Whether the engine has written this request to the journal without calling its stores.
fn is_journal_only(request: &CoordinationRequest) -> bool {
    request.operations.is_empty()
        && (request.is_withdrawn() || request.id.is_tombstone() || is_erasure_note(request))
}

/// The journal can store this many maximum-size results in addition to the request.
pub(crate) const RESULTS_MIN: usize = 4;

impl EngineState {
    pub(crate) fn call_store(
        &mut self,
        core: &Core,
        key: SlotKey,
        participant: usize,
        call: TwoPhaseCall,
        timeout: Duration,
    ) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let request = entry.machine.request();
        if call == TwoPhaseCall::Abort && is_journal_only(request) {
            // Nothing is prepared, and the stores of a saga may have no `abort`.
            let answer = Acknowledgement::Done;
            return core.post_input(key, Input::Acknowledged { participant, answer });
        }
        let store = request.stores[participant].clone();
        failpoint::hit("before_ask", &failpoint_subject(call.as_str(), store.as_str()));
        let Some(adapter) = core.ports.store(&store) else {
            let message = format!("this service has no store named '{store}'");
            let answer = Acknowledgement::Unknown { message };
            return core.post_input(key, Input::Acknowledged { participant, answer });
        };
        if let Some(message) = core.pauses.of(&store) {
            let input = if call == TwoPhaseCall::Prepare {
                // The store was not called, so it has prepared nothing.
                let reason = Explanation::new(message, FailureKind::Outage);
                Input::Voted { participant, vote: Vote::Abort { reason } }
            } else {
                Input::Acknowledged { participant, answer: Acknowledgement::Unknown { message } }
            };
            return core.post_input(key, input);
        }
        if call == TwoPhaseCall::Commit
            && let Some(message) = core.store_mismatch(entry, &store)
        {
            let answer = Acknowledgement::Unknown { message };
            return core.post_input(key, Input::Acknowledged { participant, answer });
        }
        entry.is_commit_unsent &= call != TwoPhaseCall::Commit;
        let request = entry.machine.request();
        let stopwatch = core.stopwatch(request);
        if call != TwoPhaseCall::Prepare
            && entry.machine.last_resource().is_some_and(|(last, _)| last == participant)
        {
            return self.deliver_to_last_resource(core, key, (participant, call), timeout, adapter);
        }
        let attachment = entry.attachment.clone();
        let attempt = core.attempt_for(&**adapter, entry.begin_time());
        if call == TwoPhaseCall::Prepare {
            let request = Arc::clone(request);
            let point = store.clone();
            let new = (!entry.origin.is_exempt).then(|| Arc::clone(&request));
            let reply = core.reply(move |core, vote: Vote| {
                let vote = match &new {
                    Some(request) => core.vote_unless_objected(request, &point, shorten_vote(vote)),
                    None => shorten_vote(vote),
                };
                failpoint::hit("after_ask", &failpoint_subject(call.as_str(), point.as_str()));
                core.observe(stopwatch.as_ref(), two_phase_call(call, &point), (&vote).into());
                core.post_input(key, Input::Voted { participant, vote });
            });
            let fences = core.fences(entry, participant);
            let timeout = timeout_for_store(timeout);
            let call = PrepareCall { request, store, timeout, attachment, fences, attempt };
            let adapter = Arc::clone(adapter);
            let prepare = move |call, reply| adapter.prepare(call, reply);
            return core.call_unless_repeated((call, false), prepare, reply);
        }
        let receipt = entry.machine.receipt(participant);
        let delivery =
            DeliveryCall { id: request.id.clone(), timeout, attachment, receipt, attempt };
        let reply = core.reply(move |core, answer: Acknowledgement| {
            let answer = shorten_acknowledgement(answer);
            failpoint::hit("after_ask", &failpoint_subject(call.as_str(), store.as_str()));
            core.observe(stopwatch.as_ref(), two_phase_call(call, &store), (&answer).into());
            core.post_input(key, Input::Acknowledged { participant, answer });
        });
        match call {
            TwoPhaseCall::Commit => adapter.commit(delivery, reply),
            _ => core.abort_own(entry, (participant, adapter), delivery, reply),
        }
    }

    /// Calls a store to execute or compensate one operation.
    pub(crate) fn call_step(&mut self, core: &Core, key: SlotKey, effect: Effect) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let Effect::Execute { step, work, attempt, context, timeout } = effect else { return };
        let request = Arc::clone(entry.machine.request());
        let store_work = work_at_store(&request, work);
        let store = request.operations[step].store.clone();
        let point = failpoint_subject(work.as_str(), &request.operations[step].id);
        failpoint::hit("before_ask", &point);
        let stopwatch = core.stopwatch(&request);
        let result_max = core.ports.journal.request_bytes_max() / RESULTS_MIN;
        // The result of a saga step is passed to later steps. All other results are only displayed.
        let is_needed =
            work == Work::Execute && request.kind == CoordinationType::SagaOrchestration;
        let lacks_key = work == Work::Compensate && entry.lacks_late_key(step, &context);
        let lost_result = lacks_key.then(|| Arc::new(OnceLock::new()));
        let lost = lost_result.clone().map(|result| (result, context.clone()));
        let reply = core.reply(move |core, answer: StepAnswer| {
            if let Some((result, context)) = &lost
                && let Some(result) = result.get()
            {
                let results = context.with(step, Arc::new(Value::clone(result)));
                core.post_work(move |state, _| state.note_revealed(key, step, &results));
            }
            let answer = shorten_step_answer(answer, result_max, is_needed);
            failpoint::hit("after_ask", &point);
            if let Some(stopwatch) = &stopwatch {
                let Operation { id, store, .. } = &stopwatch.request.operations[step];
                let (operation, attempt) = (Some(id.as_str()), Some(attempt));
                let call = Activity::Call { call: store_work.into(), store, operation, attempt };
                core.observe(Some(stopwatch), call, (&answer).into());
            }
            core.post_input(key, Input::StepAnswered { step, work, attempt, answer });
        });
        let Some(adapter) = core.ports.store(&store) else {
            let message = format!("this service has no store named '{store}'");
            let cause = TransientCause::UnknownOperation;
            return reply.send(StepAnswer::Transient { message: message.into(), cause });
        };
        if let Some(message) = core.pauses.of(&store) {
            return reply.send(StepAnswer::Transient {
                message: message.into(),
                cause: TransientCause::Paused,
            });
        }
        if let Some(message) = core.store_mismatch(entry, &store) {
            return reply.send(StepAnswer::Transient {
                message: message.into(),
                cause: TransientCause::Unreachable,
            });
        }
        if let Some(answer) = core.answer_for_other_store(&request, &store, store_work) {
            return reply.send(answer);
        }
        let attachment = entry.attachment.clone();
        let work = store_work;
        let call =
            ExecuteCall { request, step, work, attempt, context, timeout, attachment, lost_result };
        adapter.execute(call, reply);
    }

    /// Notifies a store that an operation it is executing is no longer needed.
    pub(crate) fn cancel_step(&mut self, core: &Core, key: SlotKey, step: usize) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let request = entry.machine.request();
        let operation = &request.operations[step];
        if let Some(adapter) = core.ports.store(&operation.store) {
            adapter.cancel(&request.id, &operation.id);
        }
    }

    pub(crate) fn call_decider(&mut self, core: &Core, key: SlotKey, effect: Effect) {
        if let Some(entry) = self.table.get_mut(key) {
            entry.decided_at.get_or_insert(core.clock.now());
        }
        let last = self.table.get_mut(key).and_then(|entry| entry.machine.last_resource());
        if let Some((participant, until)) = last {
            return self.call_last_resource(core, key, (participant, until), &effect);
        }
        let Some(entry) = self.table.get_mut(key) else { return };
        let request = entry.machine.request();
        // After recorded votes, a marker shows no loss, and its absence allows no abort.
        let may_ask = entry.locks.is_resumed && !entry.machine.has_inherited_votes();
        let adopted = (may_ask && core.asks_stores(request))
            .then(|| (Arc::clone(request), entry.begin_time()));
        // Without a decision elsewhere, a store may have a commit that the journal has lost.
        let conclude = move |core: &Core, status| {
            let read = move |core: &Core, status| core.post_input(key, Input::DecisionRead(status));
            match adopted.filter(|_| status == DecisionStatus::Open) {
                Some((request, began)) => {
                    core.read_from_stores(
                        request,
                        began,
                        core.reply(move |core, it| read(core, it)),
                    );
                }
                None => read(core, status),
            }
        };
        let Some(consensus) = &core.ports.consensus else {
            return match effect {
                Effect::Propose { .. } => core.post_input(key, Input::Proposed { taken: true }),
                _ => conclude(core, DecisionStatus::Open),
            };
        };
        let stopwatch = core.stopwatch(entry.machine.request());
        if let Effect::Propose { decision } = effect {
            entry.proposed = Some(decision);
            let evidence = evidence(core, entry);
            let reply = core.reply(move |core, answer| {
                let taken = answer == Proposal::Taken;
                core.note_consensus(taken);
                core.observe_proposal(stopwatch.as_ref(), decision, taken);
                core.post_input(key, Input::Proposed { taken });
            });
            consensus.propose(entry.id(), decision, evidence, reply);
        } else {
            let (id, reader) = (entry.id().clone(), reader(core, entry));
            let reply = core.reply(move |core, verdict: Verdict| {
                if reader.is_of_another(&verdict) {
                    tracing::warn!(
                        coordination = %id,
                        "the consensus service has the decision of an earlier coordination with \
                         this id, so only the journal records the new decision"
                    );
                }
                let status = reader.status(verdict);
                if status != DecisionStatus::Open {
                    core.note_consensus(status != DecisionStatus::Unknown);
                }
                core.observe_decision_read(stopwatch.as_ref(), &status);
                conclude(core, status);
            });
            consensus.read_verdict(entry.id(), reply);
        }
    }

    pub(crate) fn alert(&mut self, core: &Core, key: SlotKey, message: String) {
        let Some(entry) = self.table.get_mut(key) else { return };
        if entry.machine.is_held() && self.is_closing {
            // The next process will try it, and will alert if it cannot run it either.
            return self.close_when_idle();
        }
        if entry.machine.is_held() && !self.offers.add(core.clock.now(), entry.id(), &message) {
            // The alert was already raised when this process last owned the coordination.
            return;
        }
        let code = entry.machine.outcome().code.unwrap_or_default();
        tracing::error!(
            coordination = %entry.id(),
            code,
            trouble = message,
            "manual intervention required"
        );
        core.raise_alert(entry.id(), message);
    }
}

impl Core {
    /// Raises an alert that requires operator action.
    pub(crate) fn raise_alert(&self, coordination: &CoordinationId, message: String) {
        if let Some(alerting) = &self.ports.alerting {
            let title = "Manual intervention required".to_owned();
            let (severity, coordination) = (Severity::High, coordination.clone());
            alerting.raise(Alert { severity, title, message, coordination });
        }
    }
}

/// Truncates a store's message.
fn shorten_vote(vote: Vote) -> Vote {
    match vote {
        Vote::Abort { reason } => Vote::Abort { reason: reason.shortened() },
        Vote::CommittedBefore { reason } => Vote::CommittedBefore { reason: reason.shortened() },
        Vote::Unreachable { reason } => Vote::Unreachable { reason: reason.shortened() },
        Vote::Unknown { reason } => Vote::Unknown { reason: reason.shortened() },
        other => other,
    }
}

fn shorten_acknowledgement(answer: Acknowledgement) -> Acknowledgement {
    match answer {
        Acknowledgement::Failed { message } => {
            Acknowledgement::Failed { message: shortened(message) }
        }
        Acknowledgement::Held { message } => Acknowledgement::Held { message: shortened(message) },
        Acknowledgement::Unknown { message } => {
            Acknowledgement::Unknown { message: shortened(message) }
        }
        other => other,
    }
}

/// Truncates a store's message. A result that is too large for the journal fails the step, even
/// though the step ran. If the result is not needed, it is replaced by a note instead.
fn shorten_step_answer(answer: StepAnswer, result_max: usize, is_needed: bool) -> StepAnswer {
    match answer {
        StepAnswer::Done { result } => match result.json_size_over(result_max) {
            None => StepAnswer::Done { result },
            Some(bytes) => {
                let words = format!(
                    "a result of {} MiB, but the journal stores at most {} MiB per result",
                    bytes.div_ceil(1 << 20),
                    result_max >> 20
                );
                if is_needed {
                    let advice = "store large content elsewhere and return its name instead";
                    return StepAnswer::Unusable {
                        message: format!("it returned {words}; {advice}").into(),
                    };
                }
                tracing::error!(words, "an operation's result is too large and was omitted");
                let words = Value::from(words.as_str());
                StepAnswer::Done { result: Value::Map(vec![("left_out".into(), words)]) }
            }
        },
        StepAnswer::Failed { message, retryable } => {
            StepAnswer::Failed { message: message.shortened(), retryable }
        }
        StepAnswer::Unknown { message } => StepAnswer::Unknown { message: message.shortened() },
        StepAnswer::Unusable { message } => StepAnswer::Unusable { message: message.shortened() },
        StepAnswer::Transient { message, cause } => {
            StepAnswer::Transient { message: message.shortened(), cause }
        }
        StepAnswer::Raised(raised) => {
            let (answer, traceback) = *raised;
            let answer = shorten_step_answer(answer, result_max, is_needed);
            StepAnswer::Raised(Box::new((answer, traceback)))
        }
    }
}

/// Returns the work from the store's point of view. When a choreographed saga is compensating, the
/// hop's own operation is the compensation.
fn work_at_store(request: &CoordinationRequest, work: Work) -> Work {
    let is_compensating =
        request.root.is_some() && request.kind == CoordinationType::EventualConsistency;
    if is_compensating { Work::Compensate } else { work }
}

/// The subject of a failpoint, such as `prepare:payments`. Empty unless a failpoint is armed.
pub(crate) fn failpoint_subject(call: &str, store: &str) -> String {
    if failpoint::is_armed() { format!("{call}:{store}") } else { String::new() }
}

/// The votes and the begin, which are sent to the consensus service with a proposed decision.
pub(super) fn evidence(core: &Core, entry: &Entry) -> Value {
    let view = entry.machine.view();
    let votes = view.stores.iter().map(|store| {
        let vote = store.vote.as_deref().map_or(Value::Null, Value::from);
        (store.store.as_str().into(), vote)
    });
    evidence_of(votes.collect(), &Begin::new(core.ports.journal.cluster(), entry.begin_time()))
}

pub(crate) fn evidence_of(votes: Vec<value::Entry>, begin: &Begin) -> Value {
    let begin = Value::from(begin.to_string().as_str());
    Value::Map(vec![("votes".into(), Value::Map(votes)), (BEGIN_KEY.into(), begin)])
}

fn reader(core: &Core, entry: &Entry) -> Reader {
    Reader {
        begin: Begin::new(core.ports.journal.cluster(), entry.begin_time()),
        proposed: entry.proposed,
        is_vetoed: entry.machine.view().stores.iter().any(|it| it.vote.as_deref() == Some("ABORT")),
    }
}
