//! Schedules: their definitions, their commands and their state. This is a stored format.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::model::ids::CoordinationId;
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};

/// The keys of the positional and the keyword arguments of a remote start, whose parameters are
/// unknown.
pub const REMOTE_ARGUMENTS: [&str; 2] = ["*", "**"];

/// The times of a schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Times {
    /// The local times that match a cron expression.
    Cron {
        /// The expression.
        pattern: Text,
        /// The name of the time zone in the IANA database.
        zone: Text,
    },
    /// An interval, in microseconds.
    Every(i64),
}

/// Which of the missed times still get a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Missed {
    /// The latest.
    Last,
    /// All, one after the other.
    All,
    /// None.
    None,
}

/// The part of a schedule's definition that has no values of the application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The id that the application has chosen.
    pub id: Text,
    /// The name of the workflow.
    pub workflow: Text,
    /// The parameter that receives the scheduled time, if the workflow has one.
    pub time_parameter: Option<Text>,
    /// The times.
    pub times: Times,
    /// The policy for missed times.
    pub missed: Missed,
}

/// What a schedule starts, and when.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ScheduleDefinition {
    /// The workflow and the times.
    pub plan: Plan,
    /// The arguments of each run, as a map.
    pub arguments: Value,
    /// The labels and options of each run, as a map.
    pub metadata: Value,
}

/// A message for a schedule.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScheduleCommand {
    /// Creates the schedule, or changes its definition.
    Define(Arc<ScheduleDefinition>),
    /// Drops all times until the schedule is resumed.
    Pause,
    /// Ends a pause.
    Resume,
    /// Removes the definition.
    Delete,
    /// A run of the schedule has finished.
    RunEnded(CoordinationId),
}

/// The state of a schedule. Invariant: `position` never decreases.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ScheduleState {
    /// The definition, unless the schedule was deleted.
    pub definition: Option<Arc<ScheduleDefinition>>,
    /// Whether it is paused.
    pub is_paused: bool,
    /// Every time up to this one has got its run, or was dropped.
    pub position: Timestamp,
    /// The time of the latest run, or else of the definition. Intervals are counted from it.
    pub anchor: Timestamp,
    /// The latest run.
    pub last_run: Option<CoordinationId>,
    /// Whether that run has not finished.
    pub is_running: bool,
    /// The definition and the time of that run, until it is known to be in the journal.
    pub starting: Option<(Arc<ScheduleDefinition>, Timestamp)>,
    /// The times of earlier definitions that still have missed times, each with when it was
    /// replaced, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backlog: Vec<(Times, Timestamp)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_of_a_backlog_stays_readable() {
        let stored = concat!(
            r#"{"definition":null,"is_paused":false,"position":1,"anchor":1,"last_run":null,"#,
            r#""is_running":false,"starting":null,"backlog":[[{"every":5},9]]}"#
        );
        let state: ScheduleState = serde_json::from_str(stored).unwrap();
        assert_eq!(state.backlog, [(Times::Every(5), Timestamp(9))]);
        assert_eq!(serde_json::to_string(&state).unwrap(), stored);
    }
}
