//! The data of workflow runs, queues and schedules. Most of it is a stored format.

mod arguments;
pub mod census;
pub mod dispatcher;
pub mod history;
pub mod queue;
pub mod rerun;
pub mod run;
pub mod schedule;
pub mod sleep;
pub mod traceback;
