//! What a journal reports about a coordination. `fold` derives it from the records.

use std::sync::Arc;

use super::lifecycle::{REQUESTED, RESOLVED};
use super::workflow::Outline;
use crate::model::failure::{Failure, FailureKind};
use crate::model::ids::{CoordinationId, InstanceId, StoreName};
use crate::model::intervention::{Contradiction, Intervention};
use crate::model::older;
use crate::model::outcome::{Decision, Outcome, OutcomeKind, StoreSummary, TransactionState};
use crate::model::record::Reason;
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::step::{StepState, StepSummary};
use crate::model::time::Timestamp;
use crate::model::workflow::census::RunFacts;
use crate::model::workflow::dispatcher::KEYS_PREFIX;
use crate::model::workflow::run::{Kept, RunState, RunSummary, Trouble};

/// The current state of a coordination.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredCoordination {
    /// The request.
    pub request: Arc<CoordinationRequest>,
    /// The current or last owner process.
    pub owner: InstanceId,
    /// The ownership epoch.
    pub epoch: u32,
    /// The public state.
    pub state: TransactionState,
    /// The decision, if there is one.
    pub decision: Option<Decision>,
    /// The reason for the state.
    pub reason: Option<Reason>,
    /// The outcome, once finished.
    pub outcome: Option<Outcome>,
    /// The result of each store, once finished. Until then, those that contradict the decision.
    pub stores: Vec<StoreSummary>,
    /// The progress of each operation, if the coordination has steps.
    pub steps: Vec<StepSummary>,
    /// When it began.
    pub created_at: Timestamp,
    /// When its last record was written.
    pub updated_at: Timestamp,
    /// When it finished.
    pub completed_at: Option<Timestamp>,
    /// The fencing tokens of its locks, from the begin record. Empty if that record has been
    /// removed.
    pub locks: Vec<u64>,
    /// The state of a workflow run, once it has a history or a message.
    pub run: Option<Box<RunSummary>>,
}

/// An operator's action, or a program's abort.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ManualAction<'a> {
    /// What was done.
    pub action: Intervention,
    /// The operation or the store, unless it concerns the whole coordination.
    pub target: Option<&'a str>,
    /// The reason that was given.
    pub reason: &'a str,
}

impl<'a> ManualAction<'a> {
    fn new(action: Intervention, target: Option<&'a str>, note: &'a str) -> Self {
        let mut reason = Intervention::reason_in(note);
        if action == Intervention::NotDone {
            // This note quotes that of the abort.
            reason = Intervention::reason_in(reason);
        }
        Self { action, target, reason }
    }
}

impl StoredCoordination {
    /// Whether its last record is [`Record::Prepared`], so that stores may be committing it.
    ///
    /// [`Record::Prepared`]: crate::model::record::Record::Prepared
    pub fn is_prepared(&self) -> bool {
        self.state == TransactionState::Prepared
    }

    /// What has failed. `None` after a commit, and while the outcome is unknown.
    pub fn failure(&self) -> Option<Failure> {
        if let Some(outcome) = &self.outcome {
            return outcome.failure();
        }
        let of_step = |state| self.steps.iter().find(|it| it.state == state)?.failure.clone();
        let of_reason = || self.reason.as_ref().map(Reason::cause);
        let found = match self.state {
            TransactionState::Failed => {
                of_step(StepState::Parked).map(|it| it.permanent()).or_else(of_reason)
            }
            // A redrive removes the reason.
            TransactionState::Aborting => {
                of_reason().or_else(|| of_step(StepState::Failed).map(|it| *it))
            }
            _ => return None,
        };
        Some(found.unwrap_or_else(|| FailureKind::Unrecorded.into()))
    }

    /// The manual actions. One may be listed twice. Those on a run are in its inbox.
    pub fn manual_actions(&self) -> Vec<ManualAction<'_>> {
        let mut found = Vec::new();
        for step in &self.steps {
            let target = Some(step.operation_id.as_str());
            for note in &step.redrives {
                found.push(ManualAction::new(Intervention::Retried, target, note));
            }
            let note = step.note.as_deref().unwrap_or_default();
            let action = step.intervention.or_else(|| Intervention::older(note));
            found.extend(action.map(|it| ManualAction::new(it, target, note)));
        }
        for store in &self.stores {
            let Some(note) = &store.note else { continue };
            let cause = store.contradiction.unwrap_or_else(|| Contradiction::older(note));
            if cause == Contradiction::AnsweredByOperator {
                let target = Some(store.store.as_str());
                found.push(ManualAction::new(Intervention::Answered, target, note));
            }
        }
        let of_code = |code: &str, note| match code {
            RESOLVED => Some(ManualAction::new(Intervention::Resolved, None, note)),
            REQUESTED => Some(ManualAction::new(Intervention::Aborted, None, note)),
            _ => None,
        };
        let of_decision =
            self.reason.as_ref().and_then(|it| of_code(&it.code, it.message.as_str()));
        // The outcomes of contradicted commits and of abandoned deliveries have other messages.
        let outcome = self.outcome.as_ref().filter(|it| {
            it.kind != OutcomeKind::Heuristic
                && self.request.kind != CoordinationType::EventualConsistency
        });
        let of_end = outcome.and_then(|it| {
            // A commit that the owner has resolved has a message without an error code.
            let is_commit = it.kind == OutcomeKind::Committed;
            of_code(it.code.as_deref().or(is_commit.then_some(RESOLVED))?, it.message.as_deref()?)
        });
        found.extend(of_decision);
        found.extend(self.contrary_resolution());
        found.extend(of_end.filter(|end| of_decision.is_none_or(|it| it.action != end.action)));
        found
    }

    /// The action that has ended the coordination against its decision.
    fn contrary_resolution(&self) -> Option<ManualAction<'_>> {
        let outcome = self.outcome.as_ref().filter(|it| it.code.as_deref() == Some(RESOLVED));
        let message = outcome.filter(|it| it.kind == OutcomeKind::Heuristic)?.message.as_deref()?;
        let recorded = self.stores.iter().find_map(|it| it.resolution.as_deref());
        let reason = recorded.or_else(|| older::texts::contrary_reason(message))?;
        let target = Some(if self.decision? == Decision::Commit { "abort" } else { "commit" });
        Some(ManualAction { action: Intervention::Resolved, target, reason })
    }

    /// The stores whose summaries have one of these contradictions.
    pub fn stores_with<'a>(
        &'a self,
        causes: &'a [Contradiction],
    ) -> impl Iterator<Item = &'a StoreName> {
        let has_it = |it: &&StoreSummary| it.contradiction.is_some_and(|it| causes.contains(&it));
        self.stores.iter().filter(has_it).map(|it| &it.store)
    }

    /// How long a finished coordination waited for its locks, in microseconds.
    pub fn lock_wait_us(&self) -> u64 {
        let of_step = self.steps.first().map(|it| it.lock_wait_us);
        self.stores.first().map(|it| it.lock_wait_us).max(of_step).unwrap_or_default()
    }

    /// Whether this is a suspended run, which has no owner process.
    pub fn is_asleep(&self) -> bool {
        self.completed_at.is_none() && self.owner.is_asleep()
    }

    /// When a suspended run is due, in RFC 3339.
    pub fn wake_time(&self) -> Option<String> {
        let wake_at = self.run.as_ref().and_then(|run| run.wake_at).map(Timestamp::to_rfc3339);
        let encoded = || self.owner.encoded_wake_time().map(str::to_owned);
        wake_at.or_else(encoded).filter(|_| self.is_asleep())
    }

    /// The records that a workflow run keeps.
    pub fn kept(&self) -> Kept {
        self.run.as_ref().map_or_default(|run| run.status.kept)
    }

    /// The run that a debounced run has joined.
    pub fn joined(&self) -> Option<&CoordinationId> {
        self.run.as_ref().filter(|run| run.is_sealed)?.status.joined.as_ref()
    }

    /// Whether this is a start that has given its messages to another run.
    pub fn has_host(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.status.joined.is_some())
    }

    /// Whether this start, if it joins, may still have to tell the queue of its key about itself.
    pub fn may_lack_key(&self) -> bool {
        let is_for_keys = |queue: &str| queue.starts_with(KEYS_PREFIX);
        let is_waiting = |run: &RunSummary| {
            let status = &run.status;
            !run.is_sealed
                && (run.batches == 0 || matches!(status.state, RunState::Queued | RunState::Parked))
                && status.joined.is_none()
                && status.queue.as_deref().is_none_or(is_for_keys)
        };
        self.completed_at.is_none() && self.run.as_deref().is_none_or(is_waiting)
    }

    /// The state of a workflow run.
    pub fn run_state(&self) -> RunState {
        let reported = self.run.as_ref().map_or(RunState::Running, |run| run.status.state);
        let facts = RunFacts {
            reported,
            end: self.completed_at.map(|_| self.state),
            is_joined: self.joined().is_some(),
            is_aborted: self.decision == Some(Decision::Abort),
            is_asleep: self.is_asleep(),
        };
        facts.state()
    }

    /// The cause of the message of an open run, or of its note if it has no history.
    pub fn trouble(&self) -> Trouble {
        match &self.run {
            _ if self.completed_at.is_some() => Trouble::default(),
            Some(run) if run.batches > 0 => run.status.trouble(),
            _ => {
                let note = self.steps.iter().find_map(|step| step.note.as_deref());
                older::texts::trouble(note.unwrap_or_default(), &[])
            }
        }
    }

    /// What the search for deadlocks needs to know about an open run.
    pub fn outline(&self) -> Option<Outline> {
        let summary = (**self.run.as_ref().filter(|_| self.completed_at.is_none())?).clone();
        Some(Outline { created_at: self.created_at, parent: self.request.parent(), summary })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::record::Record;
    use crate::model::value::Value;
    use crate::protocol::fold;
    use crate::protocol::operator::{Command, Rejection, decide};

    fn after(kind: CoordinationType, records: &[&str]) -> StoredCoordination {
        let id = CoordinationId::new("c").unwrap();
        let request = CoordinationRequest::of_run(id, ("a", Value::Null), Vec::new(), Timestamp(0));
        let request = Arc::new(CoordinationRequest { kind, ..request.unwrap() });
        let begin = Record::begin(request, InstanceId::nobody(), 1, Vec::new());
        let mut stored = fold::from_begin(Timestamp(0), &begin).unwrap();
        for record in records {
            fold::apply(&mut stored, Timestamp(1), &serde_json::from_str(record).unwrap());
        }
        stored
    }

    #[test]
    fn a_sentence_names_an_action_only_in_records_without_the_field() {
        for (fields, action) in [
            (r#""an operator gave it up: see: 7""#, Some(Intervention::Abandoned)),
            (r#""an operator gave it up: see: 7","intervention":"done""#, Some(Intervention::Done)),
            (r#""reworded: see: 7","intervention":"undone""#, Some(Intervention::Undone)),
            (r#""the store said: an operator gave it up: see: 7""#, None),
        ] {
            let record = format!(
                r#"{{"record":"step_failed","step":0,"work":"execute","is_unknown":false,
                    "is_final":true,"message":{fields}}}"#
            );
            let stored = after(CoordinationType::SagaOrchestration, &[&record]);
            let found = stored.manual_actions().first().map(|it| (it.action, it.reason));
            assert_eq!(found, action.map(|it| (it, "see: 7")), "{fields}");
        }
    }

    #[test]
    fn a_failure_is_read_from_its_field_or_else_from_the_code() {
        let veto = r#","failure":{"kind":"veto","is_temporary":false,"store":"a","reason":"no"}"#;
        for (code, field, kind) in [
            ("vote", veto, FailureKind::Veto),
            ("vote", "", FailureKind::Unrecorded),
            ("timeout", "", FailureKind::Timeout),
        ] {
            let why = format!(r#""code":"transaction.aborted.{code}","message":"no"{field}"#);
            let decision =
                format!(r#"{{"record":"decision","decision":"ABORT","reason":{{{why}}}}}"#);
            let end = format!(
                r#"{{"record":"end","outcome":{{"kind":"aborted","state":"aborted",{why},
                    "operations_completed":0,"operations_failed":1}}}}"#
            );
            for records in [&[&*decision][..], &[&*decision, &*end]] {
                let failure = after(CoordinationType::TwoPhaseCommit, records).failure();
                assert_eq!(failure.map(|it| it.kind), Some(kind), "{records:?}");
            }
        }
    }

    #[test]
    fn votes_are_read_as_they_were_written() {
        let votes = r#"{"record":"prepared","read_only":["a"]}"#;
        let record: Record = serde_json::from_str(votes).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), votes);
        assert!(after(CoordinationType::TwoPhaseCommit, &[votes]).is_prepared());
        let decision = serde_json::to_string(&Record::decision(Decision::Abort, None)).unwrap();
        for next in [&decision, r#"{"record":"votes_withdrawn"}"#] {
            assert!(!after(CoordinationType::TwoPhaseCommit, &[votes, next]).is_prepared());
        }
    }

    #[test]
    fn a_sentence_holds_a_change_only_in_records_without_the_field() {
        let decision = serde_json::to_string(&Record::decision(Decision::Commit, None)).unwrap();
        for (fields, is_held) in [
            (r#""no. The change is held: retry""#, true),
            (r#""no. The change is held: retry","cause":"final""#, false),
            (r#""reworded","cause":"held""#, true),
            (r#""it is lost""#, false),
        ] {
            let record = format!(
                r#"{{"record":"heuristic","store":"a","expected":"COMMIT","message":{fields}}}"#
            );
            let stored = after(CoordinationType::TwoPhaseCommit, &[&decision, &record]);
            let rejection = decide(&stored, Command::Resolve(Decision::Commit), "why").err();
            assert_eq!(rejection, is_held.then_some(Rejection::Held), "{fields}");
        }
    }
}
