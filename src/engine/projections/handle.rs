//! The public methods for event streams and projections. Invariant: every wait has a timeout or
//! ends when the engine closes.
//!
//! Lists parked projections among the dead letters and restarts them.

use std::sync::Arc;
use std::time::Duration;

use crate::base::reply::{Reply, answer_of};
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::journal::JournalReply;
use crate::journal::streams::{Projection, Streams};
use crate::journal::{Journal, JournalError};
use crate::model::ids::{StoreName, StreamId};
use crate::model::step::Work;
use crate::model::stream::{Snapshot, StreamEvent};

use super::super::Coordinator;
use super::super::core::Core;
use super::super::error::{EngineError, EngineReply};
use super::{ProjectionStatus, STOPPED};
use crate::engine::operator::dead_letters::{DeadLetter, Letters};

impl Coordinator {
    /// Reads a stream's events in order, starting at version `from`. Empty if the stream does not
    /// exist.
    pub fn read_stream(
        &self,
        stream: StreamId,
        from: u64,
        limit: usize,
        reply: EngineReply<Vec<StreamEvent>>,
    ) {
        self.query_streams(reply, |streams, reply| streams.read_stream(stream, from, limit, reply));
    }

    /// Reads the version of a stream's last event, or 0 if the stream does not exist.
    pub fn stream_version(&self, stream: StreamId, reply: EngineReply<u64>) {
        self.query_streams(reply, |streams, reply| streams.stream_version(stream, reply));
    }

    /// Reads the global position of the last event, or 0 if there is none.
    pub fn last_position(&self, reply: EngineReply<u64>) {
        self.query_streams(reply, |streams, reply| streams.last_position(reply));
    }

    /// Saves a snapshot. Responds with false if the stream has not reached that version or already
    /// has a later snapshot.
    pub fn save_snapshot(&self, snapshot: Snapshot, reply: EngineReply<bool>) {
        self.query_streams(reply, |streams, reply| streams.save_snapshot(snapshot, reply));
    }

    /// Loads a stream's latest snapshot.
    pub fn load_snapshot(&self, stream: StreamId, reply: EngineReply<Option<Snapshot>>) {
        let reply = reply.from_answer(|found: Result<Option<Snapshot>, EngineError>| {
            Ok(found?.filter(|snapshot| !snapshot.is_erased()))
        });
        self.query_streams(reply, |streams, reply| streams.load_snapshot(stream, reply));
    }

    /// Reads the state of each store's projection.
    pub fn projections(&self, reply: EngineReply<Vec<ProjectionStatus>>) {
        let signals = Arc::clone(&self.core.signals);
        let status = move |status: ProjectionStatus| {
            let trouble = lock(&signals.errors).get(&status.projection.store).cloned();
            ProjectionStatus { trouble, ..status }
        };
        let reply = reply.from_answer(move |rows: Result<Vec<ProjectionStatus>, EngineError>| {
            rows.map(|rows| rows.into_iter().map(status).collect())
        });
        self.query_streams(reply, ProjectionStatus::read);
    }

    /// Waits up to `max_wait` for events after a global position, from any process.
    pub fn next_events(
        &self,
        after: u64,
        limit: usize,
        max_wait: Duration,
        reply: EngineReply<Vec<StreamEvent>>,
    ) {
        let read = move |streams: &dyn Streams, reply| streams.read_all(after, limit, reply);
        self.wait_for_events(read, max_wait, reply);
    }

    /// Like [`Coordinator::next_events`], but for one stream, starting at version `from`.
    pub fn next_events_of(
        &self,
        stream: StreamId,
        from: u64,
        limit: usize,
        max_wait: Duration,
        reply: EngineReply<Vec<StreamEvent>>,
    ) {
        let read = move |streams: &dyn Streams, reply| {
            streams.read_stream(stream.clone(), from, limit, reply);
        };
        self.wait_for_events(read, max_wait, reply);
    }

    fn wait_for_events(
        &self,
        read: impl Fn(&dyn Streams, JournalReply<Vec<StreamEvent>>) + Send + Sync + 'static,
        max_wait: Duration,
        reply: EngineReply<Vec<StreamEvent>>,
    ) {
        let core = Arc::clone(&self.core);
        self.core.ports.runtime.spawn_boxed(async move {
            let until = tokio::time::Instant::now() + max_wait;
            let signals = Arc::clone(&core.signals);
            loop {
                let woken = signals.appended.notified();
                tokio::pin!(woken);
                woken.as_mut().enable();
                let events = match core.streams() {
                    Ok(streams) => {
                        answer_of(|reply| read(streams, reply)).await.map_err(from_journal)
                    }
                    Err(error) => Err(error),
                };
                let is_late = tokio::time::Instant::now() >= until;
                if is_late || events.as_ref().map_or(true, |events| !events.is_empty()) {
                    return reply.send(events);
                }
                tokio::select! {
                    biased;
                    () = woken => {}
                    () = tokio::time::sleep(signals.max_wait()) => {}
                }
            }
        });
    }

    /// Durably stops a projection in every process. It is parked once no call of its store is
    /// running, and only [`Coordinator::restart_projection`] resumes it.
    pub fn stop_projection(&self, store: StoreName, reply: EngineReply<()>) {
        self.restart_projection(store, STOPPED, reply);
    }

    /// Makes a projection continue with the event after this position, even if it is parked.
    pub fn restart_projection(&self, store: StoreName, position: u64, reply: EngineReply<()>) {
        let (signals, name) = (Arc::clone(&self.core.signals), store.to_string());
        let reply = reply.from_answer(move |row: Result<Option<Projection>, EngineError>| {
            signals.wake_all();
            let reason = "no process has ever run a projection for a store with this name; \
                implement apply_event() on the store, and start a service that uses it";
            let unknown = || EngineError::CannotProject { store: name, reason: reason.to_owned() };
            row?.map(drop).ok_or_else(unknown)
        });
        self.query_streams(reply, |it, reply| it.restart_projection(store, Some(position), reply));
    }

    fn query_streams<T: 'static>(
        &self,
        reply: EngineReply<T>,
        call: impl FnOnce(&dyn Streams, Reply<Result<T, JournalError>>),
    ) {
        let convert = |answer: Result<T, JournalError>| answer.map_err(from_journal);
        match self.core.streams() {
            Ok(streams) => call(streams, reply.from_answer(convert)),
            Err(error) => reply.send(Err(error)),
        }
    }

    /// Redrives a coordination's operation, or a store's projection using the id
    /// `projection:<store>`. Responds with false if nothing with this id is parked. `coordination`
    /// disambiguates if several coordinations have a parked operation with this id. `reason` is the
    /// operator's reason, which is stored in the journal.
    pub fn redrive(
        &self,
        operation_id: String,
        coordination: Option<crate::model::ids::CoordinationId>,
        reason: Option<String>,
        reply: EngineReply<bool>,
    ) {
        let redrive_step = move |core: &Core, operation_id: String, reply: EngineReply<bool>| {
            core.post_request(reply, move |state, core, reply| {
                state.redrive(core, operation_id, (coordination, reason), reply);
            });
        };
        if !operation_id.starts_with(PREFIX) {
            return redrive_step(&self.core, operation_id, reply);
        }
        let core = Arc::clone(&self.core);
        self.core.ports.runtime.spawn_boxed(async move {
            match core.redrive_projection(&operation_id).await {
                // An ordinary operation may also have such an id.
                Ok(false) => redrive_step(&core, operation_id, reply),
                answer => reply.send(answer),
            }
        });
    }
}

/// Converts a journal error. A closed journal means that the service is closed.
fn from_journal(error: JournalError) -> EngineError {
    match error {
        JournalError::Closed => EngineError::Closed,
        error => error.into(),
    }
}

impl Core {
    async fn redrive_projection(&self, operation_id: &str) -> Result<bool, EngineError> {
        let Ok(streams) = self.streams() else { return Ok(false) };
        let rows = answer_of(|reply| streams.projections(reply)).await?;
        let matches = |row: &Projection| {
            row.parked.is_some() && operation_id.strip_prefix(PREFIX) == Some(row.store.as_str())
        };
        let Some(row) = rows.into_iter().find(matches) else { return Ok(false) };
        let restarted =
            answer_of(|reply| streams.restart_projection(row.store, None, reply)).await?;
        self.signals.wake_all();
        Ok(restarted.is_some())
    }
}

/// A parked projection's operation id is this prefix followed by the store's name.
pub(super) const PREFIX: &str = "projection:";

/// The dead letter for a parked projection.
fn letter_of(projection: Projection) -> Option<DeadLetter> {
    let parked = projection.parked?;
    Some(DeadLetter {
        coordination: parked.coordination,
        operation_id: format!("{PREFIX}{}", projection.store),
        store: projection.store,
        kind: parked.kind,
        work: Work::Execute,
        attempts: parked.attempts,
        message: match parked.position {
            0 => parked.message,
            position => format!("event {position}: {}", parked.message),
        },
        parked_at: parked.at,
        call: None,
        saga: None,
    })
}

/// Whether a dead letter belongs to a projection rather than an operation.
pub(crate) fn is_projection(letter: &DeadLetter) -> bool {
    letter.operation_id.strip_prefix(PREFIX) == Some(letter.store.as_str())
}

/// Lists the dead letters of parked projections.
pub(crate) fn list_parked(journal: &dyn Journal, reply: Reply<Letters>) {
    let Some(streams) = journal.streams() else { return reply.send(Ok(Vec::new())) };
    streams.projections(reply.from_answer(|rows: Result<Vec<Projection>, JournalError>| {
        Ok(rows?.into_iter().filter_map(letter_of).collect())
    }));
}
