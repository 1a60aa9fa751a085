//! Implements the `Streams` port on the replicated state: events, snapshots and projection
//! progress.
//!
//! Invariants: events are read from a state that includes every write acknowledged to any process;
//! projection progress is read from this node's state, which may lag, because progress updates are
//! validated when they are applied.

use std::sync::Arc;

use super::queue::Inner;
use super::{ReplicatedJournal, SESSION};
use crate::base::clock::now;
use crate::cluster::ClusterError;
use crate::journal::streams::{Projection, Streams};
use crate::journal::{JournalError, JournalReply};
use crate::model::ids::{InstanceId, StoreName, StreamId};
use crate::model::stream::{Snapshot, StreamEvent};
use crate::protocol::replica::{Answer, Command, EventsChange, Replica};

/// Erases the data of events.
pub(super) fn remove_data(inner: &Arc<Inner>, positions: Vec<u64>, reply: JournalReply<u64>) {
    change(inner, EventsChange::RemoveData { positions }, reply, |answer| match answer {
        Answer::Count(count) => Ok(count),
        other => Err(other),
    });
}

/// Proposes a change once all earlier appends have been written.
fn change<T: Send + 'static>(
    inner: &Arc<Inner>,
    change: EventsChange,
    reply: JournalReply<T>,
    read: impl FnOnce(Answer) -> Result<T, Answer> + Send + 'static,
) {
    let inner = Arc::clone(inner);
    Arc::clone(&inner).after_appends(reply.after(move |(), reply| {
        // A process without a session cannot own a projection.
        let commands = vec![Command::KeepAlive { lease: SESSION }, Command::Events { change }];
        inner.request(commands, reply, move |mut answers| {
            read(answers.pop().unwrap_or(Answer::Done)).map_err(|other| {
                let message = format!("unexpected response to an event change: {other:?}");
                ClusterError::Unknown { message }
            })
        });
    }));
}

fn expect_bool(answer: Answer) -> Result<bool, Answer> {
    match answer {
        Answer::Yes => Ok(true),
        Answer::No => Ok(false),
        other => Err(other),
    }
}

fn projection(answer: Answer) -> Result<Option<Projection>, Answer> {
    match answer {
        Answer::Projection(projection) => Ok(projection.map(|it| *it)),
        other => Err(other),
    }
}

/// Whether another live process is running the projection, according to this node's state.
fn is_taken(replica: &Replica, store: &StoreName, own: &InstanceId) -> bool {
    let mut projections = replica.projections();
    let owner = projections.find(|it| it.store == *store).and_then(|it| it.owner.as_ref());
    owner.is_some_and(|owner| owner != own && replica.instances().any(|it| it == owner))
}

impl ReplicatedJournal {
    /// Runs a query on this node's state.
    fn query_local<T: 'static>(&self, reply: JournalReply<T>, answer: impl Fn(&Replica) -> T) {
        if self.inner.is_shut() {
            return reply.send(Err(JournalError::Closed));
        }
        let mut found = None;
        self.inner.log.read_local(&mut |replica| found = Some(answer(replica)));
        reply.send(found.ok_or(JournalError::Closed));
    }
}

impl Streams for ReplicatedJournal {
    fn read_stream(
        &self,
        stream: StreamId,
        from: u64,
        limit: usize,
        reply: JournalReply<Vec<StreamEvent>>,
    ) {
        self.query(reply, move |replica| replica.events_of(&stream, from, limit));
    }

    fn read_all(&self, after: u64, limit: usize, reply: JournalReply<Vec<StreamEvent>>) {
        self.query(reply, move |replica| replica.events_after(after, limit));
    }

    fn stream_version(&self, stream: StreamId, reply: JournalReply<u64>) {
        self.query(reply, move |replica| replica.stream_version(&stream));
    }

    fn last_position(&self, reply: JournalReply<u64>) {
        self.query(reply, Replica::last_event);
    }

    fn save_snapshot(&self, snapshot: Snapshot, reply: JournalReply<bool>) {
        change(&self.inner, EventsChange::SaveSnapshot { snapshot }, reply, expect_bool);
    }

    fn load_snapshot(&self, stream: StreamId, reply: JournalReply<Option<Snapshot>>) {
        self.query(reply, move |replica| {
            replica.stream_snapshot(&stream).map(Arc::unwrap_or_clone)
        });
    }

    fn streams_with_snapshots(&self, reply: JournalReply<Vec<StreamId>>) {
        self.query(reply, Replica::streams_with_snapshots);
    }

    fn progress(&self, reply: JournalReply<(u64, Vec<Projection>)>) {
        self.query_local(reply, |replica| {
            (replica.last_event(), replica.projections().cloned().collect())
        });
    }

    fn claim_projection(&self, store: StoreName, reply: JournalReply<Option<Projection>>) {
        let (mut is_taken_here, own) = (false, self.inner.log.instance());
        self.inner.log.read_local(&mut |replica| {
            is_taken_here = is_taken(replica, &store, own);
        });
        if is_taken_here && !self.inner.is_shut() {
            return reply.send(Ok(None));
        }
        change(&self.inner, EventsChange::Claim { store, at: now() }, reply, projection);
    }

    fn advance_projection(&self, projection: Projection, reply: JournalReply<bool>) {
        let projection = Projection { updated_at: now(), ..projection };
        change(&self.inner, EventsChange::Advance { projection }, reply, expect_bool);
    }

    fn restart_projection(
        &self,
        store: StoreName,
        position: Option<u64>,
        reply: JournalReply<Option<Projection>>,
    ) {
        let restart = EventsChange::Restart { store, position, at: now() };
        change(&self.inner, restart, reply, projection);
    }
}
