//! Reports to observers (`observe::Observation`).
//!
//! Invariants: without an observer, nothing is timed or allocated. A response is reported before
//! the state machine receives it, so a coordination's end is reported after the responses that
//! caused it.

use std::sync::Arc;

use crate::journal::Answer;
use crate::locks::{Grant, LockError};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::outcome::{Decision, TransactionState};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::step::StepAnswer;
use crate::model::stream::StreamEvent;
use crate::model::time::Timestamp;
use crate::model::workflow::census::RunFacts;
use crate::model::workflow::history::Completion;
use crate::observe::{Activity, Call, Ending, FinishedRun, Observation};
use crate::protocol::workflow::TaskAnswer;
use crate::protocol::{DecisionStatus, TwoPhaseCall};

use crate::engine::core::Core;
use crate::engine::locks::locking::code_of;
use crate::engine::progress::PendingRecord;
use crate::engine::table::Entry;

/// The start time of a call, used to measure its duration.
pub(crate) struct Stopwatch {
    pub(crate) request: Arc<CoordinationRequest>,
    started_at: Timestamp,
}

impl Core {
    pub(crate) fn is_observed(&self) -> bool {
        !self.ports.observers.is_empty()
    }

    /// Starts timing a call. Returns `None` if there is no observer.
    pub(crate) fn stopwatch(&self, request: &Arc<CoordinationRequest>) -> Option<Stopwatch> {
        self.is_observed()
            .then(|| Stopwatch { request: Arc::clone(request), started_at: self.clock.now() })
    }

    /// Reports an activity and its duration.
    pub(crate) fn observe(&self, watch: Option<&Stopwatch>, act: Activity<'_>, ending: Ending<'_>) {
        if let Some(Stopwatch { request, started_at }) = watch {
            self.observe_since(&request.id, request.kind, act, *started_at, ending);
        }
    }

    /// Reports an attempt of a workflow's call, if it has failed.
    pub(crate) fn observe_attempt(&self, stopwatch: &Stopwatch, answer: &TaskAnswer) {
        let (cause, message) = match answer {
            TaskAnswer::Failed { message, is_outage: true, .. } => ("outage", message),
            TaskAnswer::Failed { message, .. }
            | TaskAnswer::Completed(Completion::Raised { message, .. }, _) => ("error", message),
            TaskAnswer::NeedsCode { message, is_bug: true, .. } => ("bug", message),
            _ => return,
        };
        let ending = Ending::Refused { code: "store.refused", message };
        self.observe(Some(stopwatch), Activity::AttemptFailed { cause }, ending);
    }

    /// The start time of a call to apply an event, or `None` if there is no observer.
    pub(crate) fn event_started_at(&self) -> Option<Timestamp> {
        self.is_observed().then(|| self.clock.now())
    }

    /// Reports whether a store applied an event.
    pub(crate) fn observe_event(
        &self,
        event: &StreamEvent,
        store: &StoreName,
        attempt: u32,
        started_at: Timestamp,
        answer: &StepAnswer,
    ) {
        let (operation, attempt) = (Some(event.stream.as_str()), Some(attempt));
        let act = Activity::Call { call: Call::Apply, store, operation, attempt };
        let kind = CoordinationType::EventSourcing;
        self.observe_since(&event.coordination, kind, act, started_at, answer.into());
    }

    /// Reports the consensus service's response to a proposal.
    pub(crate) fn observe_proposal(
        &self,
        stopwatch: Option<&Stopwatch>,
        decision: Decision,
        taken: bool,
    ) {
        let not_taken = Ending::Unknown {
            code: "consensus.not_taken",
            message: "the proposal was not accepted",
        };
        let ending = if taken { Ending::Done } else { not_taken };
        self.observe(stopwatch, Activity::Propose { decision }, ending);
    }

    /// Reports a read of the decision from the consensus service.
    pub(crate) fn observe_decision_read(
        &self,
        stopwatch: Option<&Stopwatch>,
        status: &DecisionStatus,
    ) {
        let unanswered =
            Ending::Unknown { code: "consensus.unknown", message: "no response was received" };
        let ending = if *status == DecisionStatus::Unknown { unanswered } else { Ending::Done };
        self.observe(stopwatch, Activity::ReadDecision, ending);
    }

    /// Reports the lock manager's response.
    pub(crate) fn observe_locks(
        &self,
        stopwatch: Option<&Stopwatch>,
        count: usize,
        result: &Result<Vec<Grant>, LockError>,
    ) {
        self.note_locks(result.as_ref().err());
        let error = stopwatch.and(result.as_ref().err());
        let refusal = error.map(|error| (code_of(error), error.to_string()));
        let ending = match &refusal {
            None => Ending::Done,
            Some((code, message)) => Ending::Refused { code, message },
        };
        self.observe(stopwatch, Activity::Locks { count }, ending);
    }

    pub(crate) fn observe_since(
        &self,
        coordination: &CoordinationId,
        kind: CoordinationType,
        act: Activity<'_>,
        began_at: Timestamp,
        ending: Ending<'_>,
    ) {
        let duration = self.clock.now().since(began_at);
        let observation = Observation { coordination, kind, act, began_at, duration, ending };
        for observer in &self.ports.observers {
            observer.observe(&observation);
        }
    }

    /// Reports that a coordination is taking its first step in this process.
    pub(crate) fn observe_begin(&self, entry: &Entry) {
        if self.is_observed() && !entry.machine.is_dispatcher() {
            let request = entry.machine.request();
            let act = Activity::Began { request, is_resumed: entry.locks.is_resumed };
            let now = self.clock.now();
            self.observe_since(&request.id, request.kind, act, now, Ending::Done);
        }
    }

    /// Reports the end of a coordination, unless it never started.
    pub(crate) fn observe_end(&self, entry: &Entry) {
        if self.is_observed() && entry.is_begun && !entry.machine.is_dispatcher() {
            let request = entry.machine.request();
            let outcome = entry.machine.outcome();
            let (is_resumed, is_workflow_run) = (entry.locks.is_resumed, request.is_workflow_run());
            let act = Activity::Ended { outcome: &outcome, is_resumed, is_workflow_run };
            let began_at = entry.machine.began_at();
            self.observe_since(&request.id, request.kind, act, began_at, (&outcome).into());
            if let Some(run) = entry.machine.run()
                && matches!(outcome.state, TransactionState::Committed | TransactionState::Aborted)
            {
                let (queue, waited) = run.admission().unwrap_or_default();
                let (end, is_joined) = (Some(outcome.state), run.status().joined.is_some());
                let state = RunFacts { end, is_joined, ..RunFacts::default() }.state();
                let workflow = request.operations[0].kind.as_str();
                let duration = self.clock.now().since(began_at);
                let run = FinishedRun { workflow, queue, state, waited, duration };
                self.ports.observers.iter().for_each(|it| it.run_finished(&run));
            }
        }
    }

    /// Reports the journal's response to an awaited record.
    pub(crate) fn observe_record(&self, entry: &Entry, awaited: &PendingRecord, answer: &Answer) {
        if self.is_observed() && !entry.machine.is_dispatcher() {
            let request = entry.machine.request();
            let act = Activity::Record { kind: awaited.kind };
            let message = answer_message(answer);
            let ending = ending_of(answer, &message, awaited.decision);
            self.observe_since(&request.id, request.kind, act, awaited.at, ending);
        }
    }
}

/// A two-phase commit call. Only prepare has an attempt number, because it is called exactly once.
pub(crate) fn two_phase_call(call: TwoPhaseCall, store: &StoreName) -> Activity<'_> {
    let (call, attempt) = match call {
        TwoPhaseCall::Prepare => (Call::Prepare, Some(1)),
        TwoPhaseCall::Commit => (Call::Commit, None),
        TwoPhaseCall::Abort => (Call::Abort, None),
    };
    Activity::Call { call, store, operation: None, attempt }
}

fn answer_message(answer: &Answer) -> String {
    match answer {
        Answer::Failed(error) | Answer::Unconfirmed(error) => error.to_string(),
        Answer::VersionMismatch { stream, expected, actual } => {
            format!("stream '{stream}' is at version {actual}; expected version {expected}")
        }
        _ => String::new(),
    }
}

fn ending_of<'a>(answer: &Answer, message: &'a str, decision: Option<Decision>) -> Ending<'a> {
    let refused = |code, message| Ending::Refused { code, message };
    match answer {
        Answer::Recorded | Answer::Appended { .. } => Ending::Done,
        Answer::Decided(status) if decision == Some(*status) => Ending::Done,
        Answer::Decided(_) => {
            refused("journal.decided", "a different decision is already recorded")
        }
        Answer::Exists(_) => {
            refused("journal.exists", "a coordination with this id already exists")
        }
        Answer::VersionMismatch { .. } => refused("transaction.aborted.version", message),
        Answer::Deposed => refused("journal.deposed", "another process has taken it over"),
        Answer::Outdated | Answer::Skipped => {
            refused("journal.outdated", "the run has a new message")
        }
        Answer::Closed => refused("journal.closed", "the run has finished"),
        // The record may still have reached the disk, in which case the next process reads it.
        Answer::Failed(_) | Answer::Unconfirmed(_) => {
            Ending::Unknown { code: "journal.unavailable", message }
        }
    }
}
