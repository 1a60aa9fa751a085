//! The state of a workflow run as operators see it, and the counts of runs by that state.
//!
//! Invariant: every index and every list takes the state from [`RunFacts::state`].

use super::run::RunState;
use crate::model::outcome::TransactionState;
use crate::model::time::Timestamp;

/// The facts in a run's records that determine its state.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunFacts {
    /// What its owner has last reported.
    pub reported: RunState,
    /// The final state, if it has finished.
    pub end: Option<TransactionState>,
    /// Whether a later run does its work.
    pub is_joined: bool,
    /// Whether its decision is to abort.
    pub is_aborted: bool,
    /// Whether it is suspended.
    pub is_asleep: bool,
}

impl RunFacts {
    /// The state of the run.
    pub fn state(self) -> RunState {
        match (self.end, self.reported) {
            (Some(_), _) if self.is_joined => RunState::Joined,
            (Some(TransactionState::Committed), _) => RunState::Completed,
            (Some(_), _) => RunState::Failed,
            (None, RunState::Running | RunState::Waiting) if self.is_aborted => RunState::Undoing,
            (None, RunState::Running | RunState::Waiting) if self.is_asleep => RunState::Asleep,
            (None, reported) => reported,
        }
    }
}

/// Which runs to count.
#[derive(Clone, Debug, Default)]
pub struct CensusQuery {
    /// The states.
    pub states: Vec<RunState>,
    /// Counting may stop at this number, for each workflow and state. The oldest runs come first.
    pub limit: u32,
}

/// Some runs of one workflow that have the same state. Several counts may add up to their total.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunCount {
    /// The store name of the workflow.
    pub workflow: String,
    /// The state.
    pub state: RunState,
    /// Their owner. May be empty if they need none.
    pub owner: String,
    /// The number of runs.
    pub count: u64,
    /// When the oldest was started.
    pub oldest: Timestamp,
}
