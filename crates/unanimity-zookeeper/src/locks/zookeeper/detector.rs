//! Detects deadlocks while a request in this process is waiting, and rejects the victims that
//! belong to this process.
//!
//! `protocol/deadlock` chooses the victim. All processes see the same nodes and make the same
//! choice, and each rejects only its own requests, so no process deletes another's node. The search
//! runs periodically, and whenever a new wait may have completed a cycle. It reads node names, and
//! reads node data only for requesters that may be part of a cycle. If it finds a local victim, it
//! reads everything again and considers only edges that were present both times.
//!
//! Invariants: a request is rejected only for a cycle that really existed at some instant. The
//! search uses a small fraction of the time, regardless of the number of resources.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};
use zookeeper_client::Error;

use crate::base::clock;
use crate::locks::client::Wire;
use crate::locks::pace::Pace;
use crate::model::lock::{Deadlock, LockError};
use crate::protocol::lock_table::owners::{by_names, name_of};

use super::session::Session;
use super::shared::SharedManager;
use super::snapshot::{self, Edge, QueueSnapshot};

/// Coalesces a burst of new waits into one search.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// After a search, the detector sleeps for this multiple of the search's duration.
const PAUSE_FACTOR: u32 = 10;

/// Runs until the manager is dropped.
pub(super) async fn run(weak: Weak<SharedManager>, interval: Duration) {
    let mut pace = Pace::new(PAUSE_FACTOR);
    loop {
        let Some(began) = weak.upgrade().map(|shared| shared.wait_began.clone()) else { return };
        if timeout(interval, began.notified()).await.is_ok() {
            sleep(BATCH_DELAY).await;
        }
        let Some(shared) = weak.upgrade() else { return };
        if shared.state().client.is_closed() {
            return;
        }
        if !shared.has_waits() {
            continue;
        }
        let started = Instant::now();
        if let Some(session) = shared.sessions.live()
            && let Some(Err(error)) = session.until_ended(detect(&shared, &session)).await
        {
            tracing::debug!(%error, "deadlock detection failed");
        }
        drop(shared);
        sleep(pace.pause_after(started.elapsed())).await;
    }
}

async fn detect(shared: &Arc<SharedManager>, session: &Session) -> Result<(), Error> {
    let server = &shared.sessions.server;
    let snapshots = snapshot::read_deadlock_candidates(session, server).await?;
    if victims(shared, &snapshots, None).is_empty() {
        return Ok(());
    }
    let before = snapshot::edges(&snapshots);
    let snapshots = snapshot::read_deadlock_candidates(session, server).await?;
    for deadlock in victims(shared, &snapshots, Some(&before)) {
        refuse(shared, &snapshots, &deadlock);
    }
    Ok(())
}

/// The deadlocks whose victim is waiting in this process.
fn victims(
    shared: &SharedManager,
    snapshots: &[QueueSnapshot],
    confirmed: Option<&BTreeSet<Edge>>,
) -> Vec<Deadlock> {
    let now = clock::now();
    let cycles = snapshot::graph(snapshots, confirmed).resolve().into_iter();
    let is_here = |deadlock: &Deadlock| {
        !shared.waits_of(&name_of(&deadlock.victim), &deadlock.resource).is_empty()
    };
    cycles.filter_map(|cycle| cycle.deadlock(now)).filter(is_here).collect()
}

fn refuse(shared: &SharedManager, snapshots: &[QueueSnapshot], between_holders: &Deadlock) {
    let waiting = snapshot::waiting_tags(snapshots, &between_holders.victim);
    let deadlock = by_names(between_holders);
    let waits = shared.waits_of(&deadlock.victim, &deadlock.resource);
    let mut is_refused = false;
    for (wait, tag) in waits {
        // A request that started after the snapshot is not part of this cycle.
        if waiting.contains(tag.as_str()) {
            let error = LockError::Deadlock(Box::new(deadlock.clone()));
            is_refused |= shared.state().wire.cancel(wait, error);
        }
    }
    if is_refused {
        shared.step(|state| state.client.record_deadlock(deadlock, true));
    }
}
