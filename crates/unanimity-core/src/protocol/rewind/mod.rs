//! The rules for a journal that has gone back in time, by a restore or a lossy failover.
//!
//! The evidence is the *marker* that a store writes atomically with each commit. A marker that is
//! kept names its [`Attempt`], so it can be compared with the journal. The journal's [`Notes`] say
//! up to which time it has removed coordinations on purpose.
//!
//! Invariants: a marker leads to a commit only if it names the attempt that the journal has.
//! Nothing is rolled back while a store has a marker that the journal cannot account for. A marker
//! that names no attempt raises no alarm, and is never taken for that of a removed coordination.

mod aborts;
mod lost;
mod notes;
#[cfg(test)]
mod simulation_test;

pub use self::aborts::AbortRule;
pub use self::lost::{LostCommit, LostCommits};
pub use self::notes::{Loss, NoteChange, Notes};

use crate::model::ids::CoordinationId;
use crate::model::time::Timestamp;

/// Identifies one coordination among those with the same id: the millisecond of its begin record.
///
/// Stores keep it in the column for the marker's time. Its microseconds are always
/// [`Attempt::MICROS`], which tells it from the times that earlier releases have written there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Attempt(Timestamp);

impl Attempt {
    /// The microseconds within the millisecond.
    pub const MICROS: i64 = 777;

    /// The attempt whose begin record has this time.
    pub fn of(began_at: Timestamp) -> Self {
        Self(Timestamp(began_at.0.div_euclid(1_000) * 1_000 + Self::MICROS))
    }

    /// The attempt that a store has kept as this time, if it is one.
    pub fn read(time: Timestamp) -> Option<Self> {
        Some(Self::of(time)).filter(|it| it.0 == time)
    }

    /// The form in which a store keeps it.
    pub fn time(self) -> Timestamp {
        self.0
    }
}

/// A store's record of a commit: a marker, or the COMMIT row of a last resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Marker {
    /// The coordination's id.
    pub id: CoordinationId,
    /// The time by which the store orders its markers.
    pub at: Timestamp,
    /// `None` if an earlier release or a copy of the journal wrote it, or it is not being kept.
    pub attempt: Option<Attempt>,
}

/// Whose commit a marker records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// That of the coordination which the journal has under the id.
    Recorded,
    /// That of a coordination which the journal has removed on purpose.
    Removed,
    /// That of a coordination which the journal has lost.
    Lost,
    /// The marker does not say.
    Unknown,
}

impl Marker {
    /// A marker whose time is its attempt, if it has one.
    pub fn new(id: CoordinationId, at: Timestamp) -> Self {
        Self { id, at, attempt: Attempt::read(at) }
    }

    /// Compares the marker with the attempt that the journal has, and with [`Notes::freed`].
    pub fn owner(&self, recorded: Option<Attempt>, freed: Option<Timestamp>) -> Owner {
        match self.attempt {
            None => Owner::Unknown,
            attempt if attempt == recorded => Owner::Recorded,
            attempt if attempt <= freed.map(Attempt::of) => Owner::Removed,
            Some(_) => Owner::Lost,
        }
    }
}

/// What the witnesses know about an id for which the journal has no decision to commit.
#[derive(Clone, Debug, Default)]
pub struct Evidence {
    /// The markers in the stores that have responded.
    pub markers: Vec<Marker>,
    /// Whether a witness has not responded.
    pub is_incomplete: bool,
    /// Whether the consensus service has a commit that a store without markers may have applied.
    pub may_have_unmarked_commit: bool,
}

/// What becomes of a prepared transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A store has committed this very attempt.
    Commit,
    /// No store is known to have committed it.
    RollBack,
    /// A store has committed some attempt with its id, so an operator must decide.
    Hold,
    /// Ask again later.
    Wait,
}

impl Evidence {
    /// Drops the markers of an attempt that is decided. They say nothing about what another attempt
    /// has prepared, so the verdict is then never to commit.
    #[must_use]
    pub fn without(mut self, decided: Option<Attempt>) -> Self {
        self.markers.retain(|it| it.owner(decided, None) != Owner::Recorded);
        self
    }

    /// Judges a prepared transaction. `recorded` is the attempt that the journal has, if any.
    /// `is_suspect` says whether the journal is known to have gone back in time.
    pub fn verdict(
        &self,
        recorded: Option<Attempt>,
        freed: Option<Timestamp>,
        is_suspect: bool,
    ) -> Verdict {
        // A removal that follows a loss also covers the lost commits, which may be half done.
        let freed = freed.filter(|_| !is_suspect);
        let has = |owner| self.markers.iter().any(|it| it.owner(recorded, freed) == owner);
        if has(Owner::Recorded) {
            Verdict::Commit
        } else if has(Owner::Lost) || has(Owner::Unknown) || self.may_have_unmarked_commit {
            Verdict::Hold
        } else if self.is_incomplete && is_suspect {
            Verdict::Wait
        } else {
            Verdict::RollBack
        }
    }
}

/// A record that the journal has confirmed to a process, as the row of its coordination showed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Confirmed {
    /// The time of the coordination's begin record.
    pub began_at: Timestamp,
    /// The number of its records.
    pub records: i64,
}

impl Confirmed {
    /// Whether the journal has lost the record. `found` is its present row for the id, and
    /// `removed` is the latest begin among the coordinations that it has removed.
    pub fn is_lost(self, found: Option<Self>, removed: Option<Timestamp>) -> bool {
        match found.filter(|it| it.began_at == self.began_at) {
            Some(found) => found.records < self.records,
            None => removed < Some(self.began_at),
        }
    }
}
