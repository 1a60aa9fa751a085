//! Moves a file journal to a location that several machines can reach, while services keep using
//! it.
//!
//! `sqlite::Departure` reads the old journal, and a [`Destination`] writes the new one. First, the
//! finished coordinations and the events are copied, and copied again whenever they change. Then an
//! end marker is written to the old journal's log, which every process sees before its next write.
//! Once all those processes have exited, the remaining data is copied, and the final commit
//! activates the new journal.
//!
//! Invariants: the two journals never accept records at the same time, because the new one cannot
//! be opened until the old one is sealed and closed by every process; a move that was interrupted
//! at any point resumes when it is restarted, and copies nothing twice.
//!
//! The journal keeps its id, by which stores recognize their prepared transactions.

use std::time::Duration;

use super::streams::Projection;
use super::{JournalError, NoteList, StoredCoordination};
use crate::db::postgres::copy::TableRows;
use crate::model::ids::{CoordinationId, StreamId};
use crate::model::record::Record;
use crate::model::stream::{Snapshot, StreamEvent};
use crate::model::time::Timestamp;

pub use crate::protocol::replica::Copied;

/// How long a service waits if it starts during a move. The final phase of a move is short.
pub const PATIENCE: Duration = Duration::from_secs(30);
/// How often such a service checks whether the move has finished.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The error for opening a journal that is the destination of an unfinished move.
pub fn is_arriving(label: &str) -> JournalError {
    let reason = "a journal is being moved here and cannot be used until the move finishes; if \
         `unanimity move` is no longer running, run it again with the same arguments"
        .to_owned();
    JournalError::open(label, reason)
}

/// A coordination that is being moved.
#[derive(Clone, Debug)]
pub struct MovedCoordination {
    /// Its current state.
    pub stored: StoredCoordination,
    /// If it is open, its records starting with the begin, each with its epoch and time.
    pub records: Vec<(u32, Timestamp, Record)>,
    /// If it is a workflow run, its history and its messages.
    pub run_records: Vec<(Timestamp, Record)>,
}

/// The data that has changed since it was copied.
#[derive(Debug, Default)]
pub struct Changes {
    /// The number of the last change; 0 if there is none.
    pub through: i64,
    /// The coordinations that were changed or deleted.
    pub coordinations: Vec<CoordinationId>,
    /// Of those, the ones that still exist and have finished.
    pub finished: Vec<MovedCoordination>,
    /// The events that have changed.
    pub events: Vec<StreamEvent>,
    /// The streams whose snapshots were changed or deleted.
    pub streams: Vec<StreamId>,
    /// The current snapshots of those streams.
    pub snapshots: Vec<Snapshot>,
}

/// The data that changes constantly, and is therefore copied last.
#[derive(Debug)]
pub struct FinalRows {
    /// The open coordinations, in begin order.
    pub open: Vec<MovedCoordination>,
    /// How far the stores have applied the events.
    pub projections: Vec<Projection>,
    /// The last event position used. The next event gets a higher one.
    pub last_event: u64,
    /// The notes about removals and losses, with which the stores' markers are compared.
    pub notes: NoteList,
    /// Rows for other tables in the same database, such as those of the event bus.
    pub beside: Vec<TableRows>,
}

/// The state of a destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The journal is being copied to it.
    Arriving(Copied),
    /// The move has finished, and services can use the journal.
    Arrived,
}

/// The target of a move. An interrupted call is safe to repeat, because it has neither advanced the
/// copy position nor activated the new journal.
pub trait Destination: Send {
    /// The address without its password, for display.
    fn label(&self) -> &str;

    /// The current state of the move.
    fn stage(&self) -> Stage;

    /// Replaces the coordinations with these ids, and records the copy position.
    fn replace(
        &mut self,
        ids: &[CoordinationId],
        by: Vec<MovedCoordination>,
        copied: Copied,
    ) -> Result<(), JournalError>;

    /// Writes events, replacing any at the same positions.
    fn put_events(&mut self, events: &[StreamEvent], copied: Copied) -> Result<(), JournalError>;

    /// Replaces the snapshots of these streams.
    fn replace_snapshots(
        &mut self,
        streams: &[StreamId],
        by: &[Snapshot],
    ) -> Result<(), JournalError>;

    /// Fails if the target tables of [`FinalRows::beside`] are already in use.
    fn check_extra_tables(&mut self) -> Result<(), JournalError>;

    /// Writes the remaining data and activates the new journal.
    fn finish(&mut self, rest: FinalRows) -> Result<(), JournalError>;

    /// Removes all copied data. Fails once the new journal is active.
    fn discard(&mut self) -> Result<(), JournalError>;
}
