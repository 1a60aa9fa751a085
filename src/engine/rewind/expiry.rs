//! Deletes the markers that are older than the period for which they are kept.
//!
//! Invariant: the markers of open coordinations stay, and so do those that may be the evidence of a
//! loss that no operator has acknowledged. A lost commit of an open run stays too, because the run
//! would otherwise repeat it.

use std::collections::HashSet;
use std::sync::Weak;
use std::time::Duration;

use super::IDS_PER_QUERY;
use crate::base::reply::answer_of;
use crate::engine::core::Core;
use crate::journal::{HistoryFilter, JournalError, NoteChange};
use crate::model::request::CoordinationType;
use crate::model::time::Timestamp;
use crate::participants::markers::{Attempt, Expiry};

/// The longest time between two rounds, and the shortest for which a marker is kept. A
/// coordination that begins during a round is therefore not affected by it.
const INTERVAL: Duration = Duration::from_secs(60);
/// Lets the end records that were visible when the open coordinations were listed reach the disk.
const SETTLING: Duration = Duration::from_secs(1);

pub(crate) async fn run(this: Weak<Core>, retention_interval: Duration) {
    loop {
        tokio::time::sleep(retention_interval.clamp(SETTLING, INTERVAL)).await;
        let Some(core) = Core::running(&this) else { return };
        let expiry = core.next_expiry().await;
        let stores = core.ports.stores.clone();
        drop(core);
        let Ok(expiry) = expiry else { continue };
        tokio::time::sleep(SETTLING).await;
        for (name, store, _) in stores {
            while let Some(markers) = store.markers().filter(|_| Core::running(&this).is_some()) {
                let started = tokio::time::Instant::now();
                match answer_of(|reply| markers.expire(expiry.clone(), reply)).await {
                    // A store with one writer would otherwise make each commit wait for a batch.
                    Ok(true) => tokio::time::sleep(started.elapsed()).await,
                    Ok(false) => break,
                    Err(error) => {
                        tracing::debug!(store = %name, %error, "cannot delete old markers yet");
                        break;
                    }
                }
            }
        }
    }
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
