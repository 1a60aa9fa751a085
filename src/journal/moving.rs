//! Moves a journal in a file to a place that several machines can reach, while services use it.
//!
//! `sqlite::Departure` reads the old journal, and a [`Destination`] writes the new one. First the
//! finished coordinations and the events are copied, as often as they change. Then a mark ends the
//! old journal's log, which every process sees before it can write again. When all of them have
//! ended, the rest is copied, and the new journal begins with its last commit.
//!
//! Invariants: the two journals never take records at the same time, because the new one can be
//! opened only when the old one has ended and nobody has it open any more; a move that was
//! interrupted at any point goes on when it is begun again, and copies nothing twice.

use std::time::Duration;

use super::streams::Projection;
use super::{JournalError, StoredCoordination};
use crate::base::failpoint;
use crate::db::postgres::copy::TableRows;
use crate::model::ids::{ClusterId, CoordinationId, StreamId};
use crate::model::record::Record;
use crate::model::stream::{Snapshot, StreamEvent};
use crate::model::time::Timestamp;

pub use super::postgres::PostgresArrival;
pub use super::replicated::ClusterArrival;
pub use super::sqlite::Departure;
pub use crate::protocol::replica::Copied;

/// How many rows one step copies, unless they are large.
const PORTION: usize = 500;
/// How many bytes of requests one step copies, unless a single one has more.
const PORTION_BYTES: usize = 32 << 20;

/// How long a service waits that starts during a move: the end of a move is short.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);
/// How often it looks whether the journal has arrived.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The error for a process that opens a journal which is being moved to this place.
pub(super) fn is_arriving(label: &str) -> JournalError {
    let reason = "a journal is being moved here, and services can use it when it has arrived; if \
                  `unanimity move` does not run any more, run it again with the same arguments"
        .to_owned();
    JournalError::Open { path: label.to_owned(), reason }
}

/// A coordination that is moved.
#[derive(Clone, Debug)]
pub struct MovedCoordination {
    /// Its current state.
    pub stored: StoredCoordination,
    /// The records of one that is open, from the begin, each with its epoch and time.
    pub records: Vec<(u32, Timestamp, Record)>,
}

/// What has changed since it was copied.
#[derive(Debug, Default)]
pub struct Changes {
    /// The number of the last change; 0 if there is none.
    pub through: i64,
    /// The coordinations that have changed, or are gone.
    pub coordinations: Vec<CoordinationId>,
    /// Those that are there, and have ended.
    pub finished: Vec<MovedCoordination>,
    /// The events that have changed.
    pub events: Vec<StreamEvent>,
    /// The streams whose snapshots have changed, or are gone.
    pub streams: Vec<StreamId>,
    /// The snapshots that are there.
    pub snapshots: Vec<Snapshot>,
}

/// What is copied at the end, because it changes all the time.
#[derive(Debug)]
pub struct Rest {
    /// The open coordinations, in the order in which they began.
    pub open: Vec<MovedCoordination>,
    /// How far the stores have applied the events.
    pub projections: Vec<Projection>,
    /// The next event comes behind this position.
    pub last_event: u64,
    /// Rows for other tables in the same database, such as those of the event bus.
    pub beside: Vec<TableRows>,
}

/// How far a destination is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// It receives the journal.
    Arriving(Copied),
    /// The journal is there, and services use it.
    Arrived,
}

/// The place where a journal in a file moves to. A call that was interrupted can be repeated:
/// it has not changed how far the copy is, and the journal has not begun there.
pub trait Destination: Send {
    /// Its address, for people, without a password.
    fn label(&self) -> &str;

    /// How far it is.
    fn stage(&self) -> Stage;

    /// Writes coordinations in the place of those with these ids, and notes how far the copy is.
    fn replace(
        &mut self,
        ids: &[CoordinationId],
        by: Vec<MovedCoordination>,
        copied: Copied,
    ) -> Result<(), JournalError>;

    /// Writes events in the place of those at the same positions.
    fn put_events(&mut self, events: &[StreamEvent], copied: Copied) -> Result<(), JournalError>;

    /// Writes snapshots in the place of those of these streams.
    fn replace_snapshots(
        &mut self,
        streams: &[StreamId],
        by: &[Snapshot],
    ) -> Result<(), JournalError>;

    /// Refuses if others use the tables that [`Rest::beside`] goes to.
    fn check_beside(&mut self) -> Result<(), JournalError>;

    /// Writes the rest. The journal begins here with this call.
    fn finish(&mut self, rest: Rest) -> Result<(), JournalError>;

    /// Removes everything that has arrived. Refused once the journal has begun here.
    fn discard(&mut self) -> Result<(), JournalError>;
}

/// A move. Every method blocks, and can be repeated after a failure.
pub struct Move {
    from: Departure,
    to: Box<dyn Destination>,
    copied: Copied,
    /// Where the old journal was at the begin. All later rows are among the changes.
    goal: Copied,
    round: Option<Round>,
}

/// A round of copying changes. Services go on, so there may never be a moment without any.
struct Round {
    /// The number of the last change at its begin.
    last_change: i64,
    /// How many it has copied.
    count: usize,
    /// How many the round before it has copied.
    count_before: usize,
}

impl Move {
    /// Begins a move, or goes on with one. `open` gets the id of the journal, which it keeps.
    pub fn begin(
        from: Departure,
        open: impl FnOnce(&ClusterId) -> Result<Box<dyn Destination>, JournalError>,
    ) -> Result<Self, JournalError> {
        let to = open(from.cluster())?;
        let copied = match to.stage() {
            Stage::Arriving(copied) => copied,
            Stage::Arrived => Copied::default(),
        };
        let mut begun = Self { from, to, copied, goal: copied, round: None };
        if begun.has_arrived() {
            return Ok(begun);
        }
        if copied == Copied::default() {
            begun.from.list_changes(begun.to.label())?;
        } else if !begun.from.lists_changes_for(begun.to.label())? {
            // What was copied may have changed unseen.
            begun.to.discard()?;
            return Err(JournalError::Unavailable {
                path: begun.to.label().to_owned(),
                reason: "it had an older copy of this journal, which is removed now; begin the \
                         move again"
                    .to_owned(),
            });
        }
        begun.goal = begun.from.last_rows()?;
        failpoint::hit("move", "begun");
        Ok(begun)
    }

    /// The new address, for people.
    pub fn label(&self) -> &str {
        self.to.label()
    }

    /// Whether the journal is at its new place.
    pub fn has_arrived(&self) -> bool {
        self.to.stage() == Stage::Arrived
    }

    /// Copies the next portion. Returns how many coordinations and events it had; 0 when the copy
    /// is as close to the old journal as it gets while services use that.
    pub fn copy(&mut self) -> Result<usize, JournalError> {
        if self.copied.row < self.goal.row {
            match self.copy_rows()? {
                0 => self.goal.row = self.copied.row,
                count => return Ok(count),
            }
        }
        if self.copied.event < self.goal.event {
            let events = self.from.events_after(self.copied.event, PORTION)?;
            if let Some(last) = events.last() {
                let copied = Copied { event: last.position, ..self.copied };
                self.to.put_events(&events, copied)?;
                self.copied = copied;
                return Ok(events.len());
            }
        }
        self.copy_round()
    }

    fn copy_rows(&mut self) -> Result<usize, JournalError> {
        let rows = self.from.finished_after(self.copied.row, PORTION, PORTION_BYTES)?;
        let Some((last, _)) = rows.last() else { return Ok(0) };
        let copied = Copied { row: *last, ..self.copied };
        let found: Vec<MovedCoordination> = rows.into_iter().map(|(_, found)| found).collect();
        let ids: Vec<CoordinationId> =
            found.iter().map(|found| found.stored.request.id.clone()).collect();
        self.to.replace(&ids, found, copied)?;
        self.copied = copied;
        failpoint::hit("move", "copied");
        Ok(ids.len())
    }

    /// Copies the next changes. Another round follows as long as rounds are long and get shorter.
    fn copy_round(&mut self) -> Result<usize, JournalError> {
        let mut round = match self.round.take() {
            Some(round) => round,
            None => self.new_round(usize::MAX)?,
        };
        let mut changes = self.from.changes(self.to.label(), round.last_change, PORTION)?;
        if changes.through == 0 && PORTION < round.count && round.count < round.count_before {
            round = self.new_round(round.count)?;
            changes = self.from.changes(self.to.label(), round.last_change, PORTION)?;
        }
        let count = self.copy_changes(changes)?;
        self.round = (count > 0).then_some(Round { count: round.count + count, ..round });
        Ok(count)
    }

    fn new_round(&self, count_before: usize) -> Result<Round, JournalError> {
        Ok(Round { last_change: self.from.last_change()?, count: 0, count_before })
    }

    fn copy_changes(&mut self, changes: Changes) -> Result<usize, JournalError> {
        let count = changes.coordinations.len() + changes.events.len() + changes.streams.len();
        if count > 0 {
            if !changes.coordinations.is_empty() {
                self.to.replace(&changes.coordinations, changes.finished, self.copied)?;
            }
            if !changes.events.is_empty() {
                self.to.put_events(&changes.events, self.copied)?;
            }
            if !changes.streams.is_empty() {
                self.to.replace_snapshots(&changes.streams, &changes.snapshots)?;
            }
            failpoint::hit("move", "changes_copied");
            self.from.forget_changes(changes.through)?;
        }
        Ok(count)
    }

    /// Ends the old journal: no process can write to it any more. `has_beside`: whether rows for
    /// other tables will come with it.
    pub fn end_old(&mut self, has_beside: bool) -> Result<(), JournalError> {
        if has_beside {
            self.to.check_beside()?;
        }
        self.from.end(self.to.label())?;
        failpoint::hit("move", "ended");
        Ok(())
    }

    /// The processes that still have the old journal open, for people.
    pub fn left(&self) -> Result<Vec<String>, JournalError> {
        self.from.processes()
    }

    /// Copies the rest, and begins the new journal. Everybody must have left the old one. Returns
    /// the ids of the open coordinations.
    pub fn hand_over(
        &mut self,
        beside: Vec<TableRows>,
    ) -> Result<Vec<CoordinationId>, JournalError> {
        self.from.complete(self.to.label())?;
        failpoint::hit("move", "completed");
        // Nothing changes any more, so a new round has everything.
        self.round = None;
        while self.copy()? > 0 {}
        let rest = self.from.rest(beside)?;
        let open = rest.open.iter().map(|open| open.stored.request.id.clone()).collect();
        self.to.finish(rest)?;
        Ok(open)
    }

    /// Gives the move up: the old journal goes on, and what was copied is removed.
    pub fn cancel(&mut self) -> Result<(), JournalError> {
        // In this order: the old journal must not go on while the new one can begin.
        self.to.discard()?;
        failpoint::hit("move", "discarded");
        self.from.go_on(self.to.label())
    }
}
