//! Deletes the markers that are older than the period for which they are kept.
//!
//! Invariant: the markers of open coordinations stay, and so do those that may be the evidence of a
//! loss that no operator has acknowledged. A lost commit of an open run stays too, because the run
//! would otherwise repeat it. The markers of another journal stay and are reported, because only
//! that journal knows which of its coordinations are open.

use std::collections::{BTreeSet, HashSet};
use std::sync::Weak;
use std::time::Duration;

use tokio::time::Instant;

use super::IDS_PER_QUERY;
use crate::base::reply::answer_of;
use crate::engine::core::Core;
use crate::journal::{HistoryFilter, JournalError, NoteChange};
use crate::model::ids::StoreName;
use crate::model::request::CoordinationType;
use crate::model::time::Timestamp;
use crate::participants::ParticipantError;
use crate::participants::markers::{Attempt, Expiry, Markers};
use crate::protocol::store_identity::{KEY_PREFIX, name_in};

/// The longest time between two rounds, and the shortest for which a marker is kept. A
/// coordination that begins during a round is therefore not affected by it.
const INTERVAL: Duration = Duration::from_secs(60);
/// Lets the end records that were visible when the open coordinations were listed reach the disk.
const SETTLING: Duration = Duration::from_secs(1);
/// The time between two searches for the markers of other names and journals.
const SEARCH_INTERVAL: Duration = Duration::from_secs(3_600);
/// Such a marker is a stray this long after it would have expired here, because the service that
/// has written it may keep it for longer.
const STRAY_AFTER: Duration = Duration::from_secs(3 * 86_400);

pub(crate) async fn run(this: Weak<Core>, retention_interval: Duration) {
    let (mut next_search, mut reported) = (Instant::now(), BTreeSet::new());
    loop {
        tokio::time::sleep(retention_interval.clamp(SETTLING, INTERVAL)).await;
        let Some(core) = Core::running(&this) else { return };
        let expiry = core.next_expiry().await;
        let stores = core.ports.stores.clone();
        drop(core);
        let Ok(expiry) = expiry else { continue };
        tokio::time::sleep(SETTLING).await;
        let searches = Instant::now() >= next_search;
        if searches {
            next_search = Instant::now() + SEARCH_INTERVAL;
        }
        for (name, store, _) in stores {
            let Some(markers) = store.markers() else { continue };
            let stray = match expire(&this, markers, &expiry).await {
                Ok(()) if searches && markers.keeps() => stray_in(&this, markers, &expiry).await,
                done => done.map(|()| None),
            };
            match stray {
                Ok(Some(at)) if reported.insert(name.clone()) => tracing::warn!(
                    store = %name,
                    written_at = at.to_rfc3339(),
                    "the store has old commit markers of another journal, or of a store name that \
                     this journal does not know, which may need them for an open transaction; if \
                     that journal is gone or has none, delete them as \"Markers of another \
                     journal\" in the backup guide describes"
                ),
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(store = %name, %error, "cannot delete old markers yet");
                }
            }
        }
    }
}

async fn expire(
    this: &Weak<Core>,
    markers: &dyn Markers,
    expiry: &Expiry,
) -> Result<(), ParticipantError> {
    while Core::running(this).is_some() {
        let started = Instant::now();
        if !answer_of(|reply| markers.expire(expiry.clone(), reply)).await? {
            return Ok(());
        }
        // A store with one writer would otherwise make each commit wait for a batch.
        tokio::time::sleep(started.elapsed()).await;
    }
    Err(ParticipantError::new("the service has shut down"))
}

/// Deletes the strays that this journal has written under any name. Returns the time of another.
async fn stray_in(
    this: &Weak<Core>,
    markers: &dyn Markers,
    expiry: &Expiry,
) -> Result<Option<Timestamp>, ParticipantError> {
    let before = expiry.before - STRAY_AFTER;
    let expiry = Expiry { before, before_at_most: before, ..expiry.clone() };
    let find = || answer_of(|reply| markers.find_stray(expiry.clone(), reply));
    let Some(core) = find().await?.and_then(|_| Core::running(this)) else { return Ok(None) };
    let notes = answer_of(|it| core.ports.journal.notes(NoteChange::default(), KEY_PREFIX, it));
    let notes = notes.await.map_err(|error| ParticipantError::new(error.to_string()))?;
    drop(core);
    let names: BTreeSet<StoreName> = notes.iter().filter_map(|(key, _)| name_in(key)).collect();
    for name in names {
        expire(this, markers, &Expiry { name: Some(name), ..expiry.clone() }).await?;
    }
    find().await
}

impl Core {
    async fn next_expiry(&self) -> Result<Expiry, JournalError> {
        let now = self.clock.now();
        let before = now - self.ports.options.marker_period.max(INTERVAL);
        let filter = HistoryFilter {
            kind: Some(CoordinationType::TwoPhaseCommit),
            open: true,
            outline: true,
            limit: usize::MAX,
            ..HistoryFilter::default()
        };
        let open = answer_of(|reply| self.ports.journal.history(filter, reply)).await?;
        // A survey that is under way may be about to find a loss.
        drop(self.rewind.surveying.lock().await);
        let notes = self.update_notes(NoteChange::default()).await?;
        let mut kept = self.lost_commits_of_open_runs().await?;
        let over_before = if kept.is_empty() { before } else { Timestamp(0) };
        kept.extend(open.iter().map(|it| Attempt::of(it.created_at)));
        let mut change = NoteChange::default().tidied(&notes, over_before);
        if notes.are_losses_over(over_before) {
            self.rewind.lost().delete(&mut change);
        }
        if !change.is_empty() {
            self.update_notes(change).await?;
        }
        Ok(Expiry {
            after: notes.evidence_until().unwrap_or(Timestamp(0)),
            before,
            before_at_most: now - INTERVAL,
            open: kept,
            name: None,
        })
    }

    async fn lost_commits_of_open_runs(&self) -> Result<Vec<Attempt>, JournalError> {
        let (lost, mut attempts) = (self.rewind.lost(), Vec::new());
        let of_runs: Vec<_> =
            lost.sorted().iter().filter_map(|it| Some((it.run()?, it.attempt))).collect();
        for some in of_runs.chunks(IDS_PER_QUERY) {
            let ids = some.iter().map(|(run, _)| run.clone()).collect();
            let found = answer_of(|reply| self.ports.journal.find_states(ids, reply)).await?;
            let open: HashSet<_> = found
                .iter()
                .filter(|it| it.completed_at.is_none())
                .map(|it| &it.request.id)
                .collect();
            attempts.extend(some.iter().filter(|(run, _)| open.contains(run)).map(|it| it.1));
        }
        Ok(attempts)
    }
}
