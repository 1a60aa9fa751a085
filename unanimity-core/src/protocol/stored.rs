//! What a journal reports about a coordination. `fold` derives it from the records.

use std::sync::Arc;

use super::workflow::Outline;
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::outcome::{Decision, Outcome, StoreSummary, TransactionState};
use crate::model::record::Reason;
use crate::model::request::CoordinationRequest;
use crate::model::step::StepSummary;
use crate::model::time::Timestamp;
use crate::model::workflow::census::RunFacts;
use crate::model::workflow::older_texts;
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
    /// The result of each store, once finished.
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

impl StoredCoordination {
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
        self.run.as_ref().map(|run| run.status.kept).unwrap_or_default()
    }

    /// The run that a debounced run has joined.
    pub fn joined(&self) -> Option<&CoordinationId> {
        self.run.as_ref().filter(|run| run.is_sealed)?.status.joined.as_ref()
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
                older_texts::trouble(note.unwrap_or_default(), &[])
            }
        }
    }

    /// What the search for deadlocks needs to know about an open run.
    pub fn outline(&self) -> Option<Outline> {
        let summary = (**self.run.as_ref().filter(|_| self.completed_at.is_none())?).clone();
        Some(Outline { created_at: self.created_at, parent: self.request.parent(), summary })
    }
}
