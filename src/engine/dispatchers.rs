//! What the engine does for queues and schedules, besides driving their state machines.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::base::reply::Reply;
use crate::journal::{JournalError, JournalStatus};
use crate::model::dispatcher::{queue_id, schedule_id};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::run::{MessageBody, RunLog};
use crate::model::value::Text;
use crate::protocol::workflow::RunInput;
use crate::protocol::workflow::dispatch::{Schedule, run_of_schedule};

use super::Coordinator;
use super::core::Core;
use super::error::EngineError;
use super::table::SlotKey;

impl Core {
    /// Sends the limits of this process's workflows to their queues, once.
    pub(super) fn declare_queues(&self) {
        if !self.are_runs_enabled() || self.runs.has_declared.swap(true, Ordering::SeqCst) {
            return;
        }
        let workers = self.ports.stores.iter().filter_map(|(_, store, _)| store.workflow_worker());
        for queue in workers.filter_map(|worker| worker.queue()) {
            let body = MessageBody::Declare(self.ports.journal.instance().clone(), queue.limits);
            let reply = self.reply(|core, sent: Result<bool, EngineError>| {
                // After an error, the next recovery pass tries again.
                core.runs.has_declared.fetch_and(sent.is_ok(), Ordering::SeqCst);
            });
            self.send(queue_id(&queue.name), Text::default(), body, reply);
        }
    }

    pub(super) fn find_dead(&self, key: SlotKey, mut instances: Vec<InstanceId>) {
        let reply = self.run_reply(key, |status: Result<JournalStatus, JournalError>| {
            // After an error, the lowest limits apply until the next check.
            instances.retain(|it| {
                status.as_ref().is_ok_and(|found| !found.instances_alive.contains(it))
            });
            RunInput::FoundDead(instances)
        });
        self.ports.journal.status(reply);
    }
}

impl Coordinator {
    /// Starts an additional run of a schedule, which does not affect its times. Responds with the
    /// id of the run.
    pub fn run_schedule_now(&self, name: &str, reply: Reply<Result<CoordinationId, EngineError>>) {
        let missing = EngineError::NotFound { id: name.to_owned() };
        let start = self.core.reply(|core, log: Result<Option<RunLog>, EngineError>| {
            let now = core.run_time();
            let request = log.map(|log| {
                run_of_schedule(Schedule::of(&log?).state().definition.as_ref()?, (now, false), now)
            });
            match request.and_then(|request| request.ok_or(missing)) {
                Ok(request) => {
                    let id = request.id.clone();
                    let reply =
                        reply.from_answer(|sent: Result<bool, EngineError>| sent.map(|_| id));
                    core.start_run(Arc::new(request), reply);
                }
                Err(error) => reply.send(Err(error)),
            }
        });
        self.read_run(schedule_id(name), start);
    }
}
