//! Deals with a journal that has gone back in time, by the rules of `protocol::rewind`.
//!
//! This module holds what the process knows of the journal's notes. `survey` compares the stores'
//! markers with the journal, and `resume` continues after the journal has lost this process's own
//! records. `repeats` keeps a lost commit from being applied again, and `witnesses` keeps it from
//! being rolled back. `expiry` deletes old markers, and `report` serves the operator.
//!
//! Invariant: until a loss is known, a transaction that neither meets a marker nor is recovered
//! makes no call for any of this.

pub(crate) mod expiry;
pub(crate) mod repeats;
pub mod report;
mod resume;
mod survey;
pub(crate) mod witnesses;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;

use super::core::Core;
use crate::base::reply::answer_of;
use crate::base::sync::lock;
use crate::journal::{JournalError, NoteChange, Unrecorded};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::time::Timestamp;
use crate::participants::Participant;
use crate::participants::markers::{Attempt, Markers};
use crate::protocol::rewind::{LostCommits, Notes};

/// How long a silent store may delay anything, unless a loss is known.
const PATIENCE: Duration = Duration::from_secs(2);
/// How often the alert about an unacknowledged loss is repeated.
const ALERT_INTERVAL: Duration = Duration::from_secs(3_600);
const IDS_PER_QUERY: usize = 500;

/// What this process knows about the journal's losses.
#[derive(Default)]
pub(crate) struct Rewind {
    known: Mutex<Known>,
    /// Held while the notes are read, so that an older result never replaces a newer one.
    reading: tokio::sync::Mutex<()>,
    /// Whether a request could repeat a commit in `known`.
    has_lost_commits: AtomicBool,
    /// The number of surveys that requests wait for.
    awaited_surveys: watch::Sender<u32>,
    surveying: tokio::sync::Mutex<()>,
    is_polling: AtomicBool,
}

#[derive(Default)]
struct Known {
    notes: Arc<Notes>,
    lost: Arc<LostCommits>,
    /// The latest loss that has been reported, and when that was.
    alerted: Option<(Timestamp, Timestamp)>,
}

impl Rewind {
    pub(crate) fn notes(&self) -> Arc<Notes> {
        Arc::clone(&lock(&self.known).notes)
    }

    fn lost(&self) -> Arc<LostCommits> {
        Arc::clone(&lock(&self.known).lost)
    }
}

impl Core {
    /// Whether the journal is compared with the stores. A copy shares them with its original, so it
    /// can tell nothing from their markers.
    pub(crate) fn compares_markers(&self) -> bool {
        let journal = &self.ports.journal;
        journal.has_notes() && journal.unrecorded() != Unrecorded::Foreign
    }

    /// Whether any store has markers with which the journal is compared.
    pub(crate) fn has_witnesses(&self) -> bool {
        self.compares_markers() && self.ports.stores.iter().any(|it| it.1.markers().is_some())
    }

    /// The attempt for a store to write with its marker, if it is to keep the marker.
    pub(crate) fn attempt_for(&self, store: &dyn Participant, began: Timestamp) -> Option<Attempt> {
        let is_kept = !self.ports.options.marker_period.is_zero()
            && store.markers().is_some_and(Markers::keeps)
            && self.compares_markers();
        is_kept.then(|| Attempt::of(began))
    }

    fn markers_of(&self, store: &StoreName) -> Option<&dyn Markers> {
        self.ports.store(store)?.markers()
    }

    fn is_suspect(&self) -> bool {
        self.rewind.notes().is_suspect(self.clock.now(), self.ports.options.marker_period)
    }

    /// Applies a change to the journal's notes, and reads them.
    async fn update_notes(&self, change: NoteChange) -> Result<Arc<Notes>, JournalError> {
        let (journal, _turn) = (&self.ports.journal, self.rewind.reading.lock().await);
        let entries = answer_of(|reply| journal.notes(change, Notes::PREFIX, reply)).await?;
        let (notes, before) = (Arc::new(Notes::parse(&entries)), self.rewind.notes());
        let mut lost = self.rewind.lost();
        if (&notes.losses, &notes.asked) != (&before.losses, &before.asked) {
            let read = |reply| journal.notes(NoteChange::default(), LostCommits::PREFIX, reply);
            lost = Arc::new(LostCommits::parse(&answer_of(read).await?));
        }
        let has_lost_commits = !lost.is_empty() || !notes.held.is_empty();
        let (now, mut known) = (self.clock.now(), lock(&self.rewind.known));
        (known.notes, known.lost) = (Arc::clone(&notes), lost);
        self.rewind.has_lost_commits.store(has_lost_commits, Ordering::SeqCst);
        let Some(loss) = notes.open_losses().first() else { return Ok(notes) };
        if known.alerted.is_none_or(|(of, at)| of != loss.at || now.since(at) >= ALERT_INTERVAL) {
            known.alerted = Some((loss.at, now));
            drop(known);
            let message = format!(
                "the journal has lost records, probably in a failover or a restore: {}. Run \
                 `unanimity reconcile` to see what was lost",
                loss.reason
            );
            tracing::error!(code = "journal.rewound", "{message}");
            let subject = CoordinationId::new("unanimity.journal").expect("it is a valid id");
            self.raise_alert(&subject, message);
        }
        Ok(notes)
    }
}
