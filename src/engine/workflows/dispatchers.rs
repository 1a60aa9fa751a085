//! What the engine does for queues and schedules, besides driving their state machines.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::base::sync::lock;
use crate::model::ids::CoordinationId;
use crate::model::value::Text;
use crate::model::workflow::dispatcher::{queue_id, schedule_id};
use crate::model::workflow::queue::{QueueSpec, RunOptions};
use crate::model::workflow::run::{MessageBody, RunLog};
use crate::protocol::Input;
use crate::protocol::workflow::dispatch::{Schedule, run_of_schedule};
use crate::protocol::workflow::{Capacity, Reserver, RunInput};

use crate::engine::Coordinator;
use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::error::{EngineError, EngineReply};
use crate::engine::table::SlotKey;

impl Core {
    pub(crate) fn declared_queues(&self) -> impl Iterator<Item = &QueueSpec> {
        self.own_workers().flat_map(|(_, it)| it.queue().into_iter().chain(it.step_queues()))
    }

    /// The queue of a run, as the code of this process declares it.
    pub(crate) fn declared_queue(&self, options: &RunOptions) -> Option<QueueSpec> {
        let recorded = options.queue.as_ref()?;
        self.declared_queues().find(|it| it.name == recorded.name).cloned()
    }

    /// The message with the limits of each queue. They must precede the registration, which lets
    /// a queue grant slots.
    pub(super) fn limits_to_declare(&self) -> Vec<(CoordinationId, MessageBody)> {
        let instance = self.ports.journal.instance();
        let queues: BTreeSet<_> = self.declared_queues().map(|it| (&it.name, it.limits)).collect();
        let messages = queues.into_iter().map(|(name, limits)| {
            (queue_id(name), MessageBody::Declare(instance.clone(), limits.into()))
        });
        messages.collect()
    }

    /// Sends the limits of this process's workflows to their queues, and registers them, once.
    pub(crate) fn declare_queues(&self) {
        if !self.are_runs_enabled()
            || !self.is_backlog_placed()
            || self.runs.has_declared.swap(true, Ordering::SeqCst)
        {
            return;
        }
        for (queue, body) in self.limits_to_declare() {
            let reply = self.reply(|core, sent: Result<bool, EngineError>| {
                // After an error, the next recovery pass tries again.
                core.runs.has_declared.fetch_and(sent.is_ok(), Ordering::SeqCst);
            });
            self.send(queue, Text::default(), body, reply);
        }
        self.runs.has_sent_limits.store(true, Ordering::SeqCst);
        self.register();
    }

    fn capacity_changed(&self, capacity: &Capacity) {
        let free = capacity.free_slots();
        self.runs.reserved.store(capacity.used(), Ordering::Relaxed);
        let mut known = lock(&self.runs.free);
        let has_room = known.iter().any(|(it, slots)| *slots == 0 && free.get(it) != Some(&0));
        *known = free;
        drop(known);
        if has_room && self.keeps_sleepers.load(Ordering::Relaxed) {
            self.look_for_woken();
        }
    }
}

impl EngineState {
    pub(crate) fn reserve(&mut self, core: &Core, key: SlotKey, number: u64, queue: (Text, usize)) {
        let Some(entry) = self.table.get(key) else { return };
        let workflow = &entry.machine.request().stores[0];
        let is_granted = self.capacity.reserve((key.token(), number), workflow, queue);
        core.capacity_changed(&self.capacity);
        core.post_input(key, Input::Run(RunInput::Reserved(number, is_granted)));
    }

    pub(crate) fn vacate(&mut self, core: &Core, reserver: Reserver) {
        if let Some((token, number)) = self.capacity.vacate(reserver) {
            core.post_input(
                SlotKey::from_token(token),
                Input::Run(RunInput::Reserved(number, true)),
            );
        }
        core.capacity_changed(&self.capacity);
    }

    /// Ends the reservations of a run that has left this process.
    pub(crate) fn vacate_all(&mut self, core: &Core, key: SlotKey) {
        for reserver in self.capacity.of_run(key.token()) {
            self.vacate(core, reserver);
        }
    }
}

impl Coordinator {
    /// Starts an additional run of a schedule, which does not affect its times. Responds with the
    /// id of the run.
    pub fn run_schedule_now(&self, name: &str, reply: EngineReply<CoordinationId>) {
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
