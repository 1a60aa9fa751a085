//! Executes the effects of runs, queues and schedules, and connects them to the workers.

pub(super) mod dispatchers;
mod host_copies;
pub(super) mod messages;
pub(super) mod outgoing;
mod overdue_runs;
pub(super) mod placeholders;
pub(super) mod rosters;
pub(super) mod runs;
pub(super) mod slot_deadlocks;
pub(super) mod step_outages;
pub(super) mod unattended_runs;
