//! Cross-store reads that see each transaction atomically (`protocol::whole_reads`).
//!
//! The journal reports which transactions, from any process, may have been seen in only some of
//! their stores. For this process's transactions the engine knows more: whether commit has been
//! sent to any store, and whether the last store has acknowledged. Invariants: the engine's mark is
//! taken before the reader reads. A transaction is treated as not yet sent only if this process
//! started it.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use crate::journal::{JournalError, WatchedRead};
use crate::protocol::whole_reads::{Conflict, OwnDelivery, ReadSet};

use crate::engine::Coordinator;
use crate::engine::admission::key_queues::{Change, change_of};
use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::error::{EngineError, EngineReply};
use crate::engine::table::SlotKey;

/// The number of finished coordinations to remember. A reader waits slightly longer for an older
/// one.
const ENDED_MAX: usize = 4_096;

/// Receives a conflict that requires the caller to retry, or `None` if the read is consistent.
pub type ConflictReply = EngineReply<Option<Conflict>>;

/// Counts the coordinations that have finished in this process, starting with the first read.
#[derive(Default)]
pub(crate) struct ReadMarks {
    has_readers: AtomicBool,
    ended: AtomicU64,
}

/// The most recent coordinations to finish in this process, with their sequence numbers.
#[derive(Default)]
pub(crate) struct EndedHere {
    numbers: HashMap<Change, u64>,
    order: VecDeque<Change>,
}

/// A read in progress. Dropping it ends the read.
pub struct WholeRead {
    core: Weak<Core>,
    journal: Box<dyn WatchedRead>,
    mark: u64,
}

impl Coordinator {
    /// Starts a read. Anything read after the response can be validated with [`WholeRead::check`].
    pub fn begin_read(&self, reply: EngineReply<WholeRead>) {
        self.core.read_marks.has_readers.store(true, Ordering::SeqCst);
        let answered = self.core.reply(|core, journal: Result<_, JournalError>| {
            let mark = core.read_marks.ended.load(Ordering::SeqCst);
            let core = Arc::downgrade(core);
            let read = journal.map(|journal| WholeRead { core, journal, mark });
            reply.send(read.map_err(EngineError::Journal));
        });
        self.core.ports.journal.begin_read(answered);
    }
}

impl WholeRead {
    /// Checks whether the reads made since the start may have seen a partial commit.
    pub fn check(&self, read: Arc<ReadSet>, reply: ConflictReply) {
        let (mark, core) = (self.mark, Core::running(&self.core));
        let Some(core) = core else { return reply.send(Err(EngineError::Closed)) };
        let answered = core.reply(move |core, found: Result<Vec<Conflict>, _>| match found {
            Ok(conflicts) if conflicts.is_empty() => reply.send(Ok(None)),
            Ok(conflicts) => core.post_request(reply, move |state, _, reply| {
                reply.send(Ok(state.choose_conflict(conflicts, mark)));
            }),
            Err(error) => reply.send(Err(EngineError::Journal(error))),
        });
        self.journal.conflicts(read, answered);
    }
}

impl EngineState {
    /// Records the end of a coordination whose stores have all acknowledged.
    pub(crate) fn note_end(&mut self, core: &Core, key: SlotKey) {
        if !core.read_marks.has_readers.load(Ordering::Relaxed) {
            return;
        }
        let Some(change) = self.table.get(key).map(change_of) else { return };
        let number = core.read_marks.ended.fetch_add(1, Ordering::SeqCst) + 1;
        let EndedHere { numbers, order } = &mut self.ended_here;
        if numbers.insert(change.clone(), number).is_none() {
            order.push_back(change);
        }
        if order.len() > ENDED_MAX
            && let Some(oldest) = order.pop_front()
        {
            numbers.remove(&oldest);
        }
    }

    /// Chooses the conflict to report to the reader, preferring one that is still listed.
    pub(crate) fn choose_conflict(&self, conflicts: Vec<Conflict>, mark: u64) -> Option<Conflict> {
        let mut over = None;
        for conflict in conflicts {
            let entry =
                conflict.id.as_ref().and_then(|id| self.table.get(self.table.recorded(id)?));
            if entry.is_some_and(|entry| entry.is_foreign) {
                continue;
            }
            let own = conflict
                .id
                .clone()
                .map_or(OwnDelivery::Unknown, |id| self.delivery_of(&(conflict.began_at, id)));
            if own.is_atomic(mark) {
                continue;
            }
            if !conflict.is_over && own == OwnDelivery::Unknown {
                return Some(conflict);
            }
            over = Some(Conflict { is_over: true, ..conflict });
        }
        over
    }

    fn delivery_of(&self, change: &Change) -> OwnDelivery {
        let entry = self.table.recorded(&change.1).and_then(|key| self.table.get(key));
        match (self.ended_here.numbers.get(change), entry.filter(|it| change_of(it) == *change)) {
            (Some(number), _) => OwnDelivery::Ended(*number),
            (None, Some(entry)) if entry.is_commit_unsent => OwnDelivery::CommitNotSent,
            _ => OwnDelivery::Unknown,
        }
    }
}
