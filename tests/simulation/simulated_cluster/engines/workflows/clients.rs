//! The clients that start runs and send them messages, and the operator who redrives them.

use std::sync::Arc;
use std::time::Duration;

use super::super::checks::ensure;
use super::super::clients::Told;
use super::super::log::EPOCH;
use super::super::world::World;
use super::checks::{is_sealed, status};
use super::function::TOPIC;
use super::program::{Program, request};
use super::{Sending, Workflows};
use crate::model::ids::CoordinationId;
use crate::model::outcome::CoordinationResult;
use crate::model::value::Text;
use crate::model::workflow::run::{MessageBody, RunState, call_id};

/// How often the clients and the operator act, in milliseconds.
const INTERVAL: u128 = 100;
/// How long a client waits for a response before it sends a message again.
const PATIENCE: Duration = Duration::from_secs(3);

impl World {
    pub(super) fn start_run(
        &self,
        process: usize,
        id: &CoordinationId,
        program: Program,
    ) -> Told<CoordinationResult> {
        self.workflows.register(id, || Arc::new(program));
        let (workflows, same_id) = (Arc::clone(&self.workflows), id.clone());
        let parts = request(id, (0, EPOCH + self.network.now()), None);
        self.call(
            (process, "start", id),
            move |engine, _, reply| engine.coordinate(parts, None, reply),
            move |moment, result| {
                // Only a run that has not started, or has failed, has an error code.
                if result.outcome.code.is_none() {
                    workflows.with_run(&same_id, |run| run.is_acknowledged = true);
                }
                moment.result(result, Some(0))
            },
        )
    }

    /// Sends a message. `then` learns whether it was accepted.
    pub(super) fn send_body(
        &self,
        (process, run): (usize, &CoordinationId),
        (id, body): (Text, MessageBody),
        then: impl FnOnce(bool) + Send + 'static,
    ) -> Told<bool> {
        let (workflows, same_run) = (Arc::clone(&self.workflows), run.clone());
        self.call(
            (process, "send", run),
            move |engine, run, reply| engine.send(run, id, body, reply),
            move |_, is_accepted| {
                then(*is_accepted);
                let row = workflows.row(&same_run);
                let is_closed =
                    row.is_some_and(|row| is_sealed(&row) || row.request.is_withdrawn());
                ensure(*is_accepted || is_closed, "an open run rejects a message")
            },
        )
    }

    /// Sends a message whose value is its id.
    pub(in super::super) fn send(
        &self,
        process: usize,
        run: &CoordinationId,
        id: &str,
    ) -> Told<bool> {
        self.send_body((process, run), (id.into(), value_of(id)), |_| {})
    }

    pub(in super::super) fn cancel(&self, process: usize, run: &CoordinationId) -> Told<bool> {
        let body = MessageBody::cancel("a client wants it".to_owned());
        self.send_body((process, run), ("cancel".into(), body), |_| {})
    }
}

fn value_of(id: &str) -> MessageBody {
    MessageBody::Value { topic: TOPIC.into(), value: id.into() }
}

impl Workflows {
    /// Gives the workers, the clients and the operator their turn.
    pub(in super::super) fn tick(self: &Arc<Self>, world: &World) {
        let calls = std::mem::take(&mut self.state().engine_calls);
        for (instance, call) in calls {
            if let Some(process) =
                world.index_of(&instance).and_then(|it| world.processes[it].as_ref())
            {
                let engine = process.coordinator.clone();
                process.host.inbox.add(self.network.now(), move || call(&engine));
            }
        }
        if !self.network.now().as_millis().is_multiple_of(INTERVAL) {
            return;
        }
        let ids: Vec<_> = self.state().runs.keys().cloned().collect();
        for id in &ids {
            let row = self.row(id);
            if let Some(row) = row.as_ref().filter(|row| row.ended_at().is_some()) {
                self.rerun(world, row);
                continue;
            }
            let process = self.network.below(world.processes.len());
            self.send_messages(world, (process, id), row.is_some());
            let status = row.map_or_default(|row| status(&row));
            if status.state != RunState::Parked || !self.network.chance(15) {
                continue;
            }
            self.network.count("redriven runs");
            match status.parked.first() {
                Some(parked) => {
                    let operation = format!("{}:0", call_id(id, parked.call));
                    world.call(
                        (process, "redrive", id),
                        move |engine, _, reply| engine.redrive(operation, None, None, reply),
                        |_, _| Ok(()),
                    );
                }
                None => {
                    let retry = MessageBody::Retry { call: None, reason: None };
                    world.send_body((process, id), (Text::default(), retry), |_| {});
                }
            }
        }
    }

    fn send_messages(
        self: &Arc<Self>,
        world: &World,
        (process, run): (usize, &CoordinationId),
        has_started: bool,
    ) {
        let now = self.network.now();
        for (id, sending) in self.with_run(run, |run| run.messages.clone()) {
            let is_first = sending == Sending::Due;
            let is_due = match sending {
                Sending::Due => has_started && self.network.chance(5),
                Sending::Sent(again_at) => again_at <= now && has_started,
                // A repeat must not be delivered.
                Sending::Accepted => self.network.below(200) == 0,
                Sending::Rejected => false,
            };
            if !is_due {
                continue;
            }
            if sending != Sending::Accepted {
                self.with_run(run, |run| {
                    run.messages.insert(id.clone(), Sending::Sent(now + PATIENCE))
                });
            }
            let (this, same_run, same_id) = (Arc::clone(self), run.clone(), id.clone());
            let note = move |is_accepted| {
                this.with_run(&same_run, |run| {
                    let sending = run.messages.get_mut(&same_id).unwrap();
                    if is_accepted {
                        *sending = Sending::Accepted;
                    } else if is_first && *sending == Sending::Sent(now + PATIENCE) {
                        // No other attempt can have stored it.
                        *sending = Sending::Rejected;
                    }
                });
            };
            world.send_body((process, run), (id.clone(), value_of(&id)), note);
        }
    }
}
