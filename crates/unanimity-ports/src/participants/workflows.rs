//! The port for the worker that runs a workflow's code.
//!
//! Each workflow is a participant, so that only a process that has its code executes its runs.
//! The worker of [`crate::model::workflow::dispatcher::OTHER_WORKFLOWS`] handles all others. It is
//! only asked to convert their records, and to inspect or stop their transactions and children.
//!
//! [`crate::protocol::workflow`] defines the requests, and the duties of a worker. No method may
//! block.

use std::sync::Arc;

use super::Attachment;
use crate::base::reply::{Lost, Reply};
use crate::model::request::CoordinationRequest;
use crate::model::value::Text;
use crate::model::workflow::history::CallNumber;
use crate::model::workflow::queue::QueueSpec;
use crate::protocol::workflow::{Activation, ActivationReply, Task, TaskAnswer};

/// A run, for as long as this process drives it without interruption.
#[derive(Clone)]
pub struct DrivenRun {
    /// Identifies the run among those of this engine. A run that is adopted again gets a new one.
    pub token: u64,
    /// The request, with the function's arguments.
    pub request: Arc<CoordinationRequest>,
    /// What the caller attached to the request, if the run was started here.
    pub attachment: Option<Attachment>,
}

/// Runs the function of a workflow, and its calls.
pub trait WorkflowWorker: Send + Sync {
    /// The queue that the workflow's code declares for its runs.
    fn queue(&self) -> Option<&QueueSpec> {
        None
    }

    /// The parameter that is the key of its runs; empty if there is none.
    fn key_parameter(&self) -> Text {
        Text::default()
    }

    /// The first queue that the runs enter with a key, unless they are debounced or replace others.
    fn keyed_queue(&self) -> Option<&Text> {
        None
    }

    /// The timeout that the workflow's code declares for its runs, in microseconds.
    fn timeout(&self) -> Option<i64> {
        None
    }

    /// Whether its runs join the open run of their key.
    fn joins(&self) -> bool {
        false
    }

    /// The position of the key parameter, unless it can only be passed by name.
    fn key_position(&self) -> Option<usize> {
        None
    }

    /// The queues that the workflow's steps are known to use.
    fn step_queues(&self) -> &[QueueSpec] {
        &[]
    }

    /// The workflow's parameters that have no default, in order.
    fn required(&self) -> &[Text] {
        &[]
    }

    /// A fingerprint of the code of the workflow's function.
    fn code(&self) -> Text {
        Text::default()
    }

    /// Runs the function until it is idle.
    fn activate(&self, run: DrivenRun, activation: Activation, reply: Reply<ActivationReply>);

    /// Works on a call.
    fn work(&self, run: DrivenRun, task: Task, reply: Reply<TaskAnswer>);

    /// Interrupts the task of a call.
    fn interrupt(&self, token: u64, call: CallNumber);

    /// Lets the next call that is suspected of crashing its process start.
    fn end_isolation(&self, token: u64, call: CallNumber);

    /// Drops the function. Its calls continue.
    fn evict(&self, token: u64);

    /// Drops the function and interrupts its calls, because the run has left this process.
    fn release(&self, token: u64);
}

impl Lost for ActivationReply {
    fn lost() -> Self {
        Self::Interrupted
    }
}

impl Lost for TaskAnswer {
    fn lost() -> Self {
        Self::Interrupted
    }
}
