//! Publishes the values of steps, and lets readers follow the streams of runs in any process.

use std::collections::HashMap;
use std::sync::Mutex;

use crate::base::sync::lock;
use crate::journal::runs::RunQuery;
use crate::model::history::CallNumber;
use crate::model::ids::CoordinationId;
use crate::model::run::RunLog;
use crate::model::value::{Text, Value};
use crate::protocol::Input;
use crate::protocol::workflow::RunInput;

use super::Coordinator;
use super::error::EngineReply;
use super::table::SlotKey;

/// The readers that are waiting for the next value of each run.
#[derive(Default)]
pub(super) struct Watchers(Mutex<HashMap<CoordinationId, Vec<EngineReply<()>>>>);

impl Watchers {
    pub(super) fn wake(&self, run: &CoordinationId) {
        let watchers = lock(&self.0).remove(run);
        watchers.into_iter().flatten().for_each(|watcher| watcher.send(Ok(())));
    }
}

impl Coordinator {
    /// Appends a value to a stream, on behalf of an attempt of a call.
    pub fn publish(&self, token: u64, attempt: (CallNumber, u32), stream: Text, value: Value) {
        let input = RunInput::Published(attempt, Box::new((stream, value)));
        self.core.post_input(SlotKey::from_token(token), Input::Run(input));
    }

    /// Reads the records of a run from this batch and this message on, without waking the run.
    pub fn read_batches(
        &self,
        id: CoordinationId,
        (batches_from, messages_from): (u64, u64),
        reply: EngineReply<Option<RunLog>>,
    ) {
        let query = RunQuery { messages_from, with_history: true, batches_from };
        self.after_records(move |core| match core.runs_port() {
            Ok(runs) => runs.read_run(id, query, reply.from_answer(|log| Ok(log?))),
            Err(error) => reply.send(Err(error)),
        });
    }

    /// Responds when the run may have published a value. A notification can be lost, so a reader
    /// must also poll.
    pub fn watch_run(&self, id: CoordinationId, watcher: EngineReply<()>) {
        lock(&self.core.runs.watchers.0).entry(id).or_default().push(watcher);
    }

    /// Responds to all watchers of a run, so that one that has left is not kept.
    pub fn wake_watchers(&self, id: &CoordinationId) {
        self.core.runs.watchers.wake(id);
    }
}
