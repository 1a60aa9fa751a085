//! Drives the move of a file journal, step by step. The port's module `moving` explains how.

use super::moving::{Changes, Copied, Destination, MovedCoordination, Stage};

use super::JournalError;
use super::sqlite::Departure;
use crate::base::failpoint;
use crate::db::postgres::copy::TableRows;
use crate::model::ids::{ClusterId, CoordinationId};

/// The number of rows copied per step, unless the rows are large.
const BATCH_ROWS: usize = 500;
/// The maximum bytes of requests copied per step. A single larger request is still copied.
const BATCH_BYTES: usize = 32 << 20;

/// A move in progress. Every method blocks, and can be retried after a failure.
pub struct Move {
    from: Departure,
    to: Box<dyn Destination>,
    copied: Copied,
    /// The end of the old journal when the move began. All later rows are tracked as changes.
    goal: Copied,
    round: Option<Round>,
}

/// One pass over the changes. Services keep running, so the list of changes may never be empty.
struct Round {
    /// The number of the last change when the round began.
    last_change: i64,
    /// The number of changes copied in this round.
    count: usize,
    /// The number of changes copied in the previous round.
    count_before: usize,
}

impl Move {
    /// Starts or resumes a move. `open` receives the journal's id, which the move preserves.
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
            begun.from.track_changes(begun.to.label())?;
        } else if !begun.from.tracks_changes_for(begun.to.label())? {
            // The copied rows may have changed without being tracked.
            begun.to.discard()?;
            return Err(JournalError::Unavailable {
                path: begun.to.label().to_owned(),
                reason: "it held an outdated copy of this journal, and that copy has now been \
                     removed; start the move again"
                    .to_owned(),
            });
        }
        begun.goal = begun.from.last_rows()?;
        failpoint::hit("move", "begun");
        Ok(begun)
    }

    /// The new address, for display.
    pub fn label(&self) -> &str {
        self.to.label()
    }

    /// Whether the move has finished.
    pub fn has_arrived(&self) -> bool {
        self.to.stage() == Stage::Arrived
    }

    /// Copies the next batch, and returns the number of coordinations and events in it. Returns 0
    /// when the copy has caught up as far as it can while services use the old journal.
    pub fn copy(&mut self) -> Result<usize, JournalError> {
        if self.copied.row < self.goal.row {
            match self.copy_rows()? {
                0 => self.goal.row = self.copied.row,
                count => return Ok(count),
            }
        }
        if self.copied.event < self.goal.event {
            let events = self.from.events_after(self.copied.event, BATCH_ROWS)?;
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
        let rows = self.from.finished_after(self.copied.row, BATCH_ROWS, BATCH_BYTES)?;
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

    /// Copies the next batch of changes. Starts another round as long as the rounds are large and
    /// shrinking.
    fn copy_round(&mut self) -> Result<usize, JournalError> {
        let mut round = match self.round.take() {
            Some(round) => round,
            None => self.new_round(usize::MAX)?,
        };
        let mut changes = self.from.changes(self.to.label(), round.last_change, BATCH_ROWS)?;
        if changes.through == 0 && BATCH_ROWS < round.count && round.count < round.count_before {
            round = self.new_round(round.count)?;
            changes = self.from.changes(self.to.label(), round.last_change, BATCH_ROWS)?;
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
            self.from.delete_copied_changes(changes.through)?;
        }
        Ok(count)
    }

    /// Seals the old journal, so that no process can write to it. `has_extra_tables` says whether
    /// rows of other tables will be moved too.
    pub fn end_old(&mut self, has_extra_tables: bool) -> Result<(), JournalError> {
        if has_extra_tables {
            self.to.check_extra_tables()?;
        }
        self.from.end(self.to.label())?;
        failpoint::hit("move", "ended");
        Ok(())
    }

    /// The processes that still have the old journal open, for display.
    pub fn left(&self) -> Result<Vec<String>, JournalError> {
        self.from.processes()
    }

    /// Copies the remaining data and activates the new journal. Every process must have closed the
    /// old one. Returns the ids of the open coordinations.
    pub fn hand_over(
        &mut self,
        beside: Vec<TableRows>,
    ) -> Result<Vec<CoordinationId>, JournalError> {
        self.from.complete(self.to.label())?;
        failpoint::hit("move", "completed");
        // The old journal can no longer change, so a new round covers everything.
        self.round = None;
        while self.copy()? > 0 {}
        let rest = self.from.rest(beside)?;
        let open = rest.open.iter().map(|open| open.stored.request.id.clone()).collect();
        self.to.finish(rest)?;
        Ok(open)
    }

    /// Cancels the move: removes the copied data and reopens the old journal for writes.
    pub fn cancel(&mut self) -> Result<(), JournalError> {
        // The order matters: the old journal must not resume while the new one can still be
        // activated.
        self.to.discard()?;
        failpoint::hit("move", "discarded");
        self.from.resume_writes(self.to.label())
    }
}
