//! Delays the end of startup while the commits of dead processes are being applied, so that the
//! application does not read half of a transaction.
//!
//! The first recovery is awaited for `recovery_wait`. Beyond that, startup waits only while it can
//! see progress, up to the commit timeout. Invariants: a failing store neither prolongs nor fails
//! the start; every store that is still behind is named in a warning.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::base::reply::{Reply, answer_of};
use crate::base::tasks::SpawnBoxed;
use crate::journal::{HistoryFilter, StoredCoordination};
use crate::model::ids::{CoordinationId, InstanceId, StoreName};
use crate::model::outcome::{Decision, StoreSummary, TransactionState};
use crate::model::request::CoordinationType;

use crate::engine::RecoveryReport;
use crate::engine::core::Core;
use crate::engine::error::{EngineError, EngineReply};
use crate::engine::table::{Entry, Table};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How a commit is getting on in one store, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Progress {
    Failing,
    /// It waits for locks or for its decision, or another process is applying it.
    Unknown,
    Advancing,
}

/// A commit that a store may still lack.
struct Lag {
    id: CoordinationId,
    store: StoreName,
    progress: Progress,
    cause: String,
    is_elsewhere: bool,
}

impl Core {
    /// Passes on the report of the first recovery once the stores have caught up.
    pub(crate) fn once_caught_up(
        &self,
        reply: EngineReply<RecoveryReport>,
    ) -> EngineReply<RecoveryReport> {
        let this = self.this.clone();
        let runtime = self.ports.runtime.clone();
        let began = Instant::now();
        Reply::new(move |report: Result<RecoveryReport, EngineError>| {
            if report.is_err() {
                return reply.send(report);
            }
            runtime.spawn_boxed(async move {
                warn_of(&catch_up(&this, began).await.unwrap_or_default());
                reply.send(report);
            });
        })
    }
}

/// Returns the commits that are still missing at the end, or `None` if the engine has closed.
async fn catch_up(this: &Weak<Core>, began: Instant) -> Option<Vec<Lag>> {
    let options = Core::running(this)?.ports.options.clone();
    let deadline = began + options.commit_timeout.max(options.recovery_wait);
    let mut advanced_at = began;
    let mut abandoned = list_abandoned(this).await?;
    loop {
        let core = Core::running(this)?;
        let found = answer_of(move |reply| {
            core.post_request(reply, move |state, core, reply| {
                reply.send(Ok(lags(core, &state.table, &abandoned)));
            });
        });
        let found: Vec<Lag> = found.await.ok()?;
        match found.iter().map(|lag| lag.progress).max() {
            _ if Instant::now() >= deadline => return Some(found),
            Some(Progress::Advancing) => advanced_at = Instant::now(),
            Some(Progress::Unknown) if advanced_at.elapsed() < options.recovery_wait => {}
            _ => return Some(found),
        }
        sleep(POLL_INTERVAL).await;
        let ids: HashSet<_> = found.iter().filter(|it| it.is_elsewhere).map(|it| &it.id).collect();
        abandoned = if ids.is_empty() { Vec::new() } else { list_abandoned(this).await? };
        abandoned.retain(|stored| ids.contains(&stored.request.id));
    }
}

/// Lists the open transactions that may have committed, and have lost their first process. Another
/// process may have been quicker to adopt them.
async fn list_abandoned(this: &Weak<Core>) -> Option<Vec<StoredCoordination>> {
    let core = Core::running(this)?;
    let journal = Arc::clone(&core.ports.journal);
    let patience = core.ports.options.recovery_wait;
    let has_consensus = core.ports.consensus.is_some();
    drop(core);
    if journal.is_alone() {
        return Some(Vec::new());
    }
    let filter = HistoryFilter {
        kind: Some(CoordinationType::TwoPhaseCommit),
        open: true,
        limit: usize::MAX,
        ..HistoryFilter::default()
    };
    let listed = timeout(patience, answer_of(|reply| journal.history(filter, reply))).await;
    let Ok(Ok(mut open)) = listed else {
        Core::running(this)?;
        tracing::warn!("starting although the journal cannot tell whether a store is behind");
        return Some(Vec::new());
    };
    open.retain(|stored| {
        let may_be_committed = match stored.decision {
            Some(decision) => decision == Decision::Commit,
            None => has_consensus || stored.request.last_resource().is_some(),
        };
        may_be_committed && (stored.epoch > 1 || is_predecessor(&stored.owner, journal.instance()))
    });
    Some(open)
}

/// Whether `owner` was an earlier process of this cluster node. Its work can be adopted only once
/// its lease has expired.
fn is_predecessor(owner: &InstanceId, own: &InstanceId) -> bool {
    let nodes = owner.as_str().rsplit_once('-').zip(own.as_str().rsplit_once('-'));
    owner != own && nodes.is_some_and(|((one, _), (other, _))| one == other)
}

fn lags(core: &Core, table: &Table, abandoned: &[StoredCoordination]) -> Vec<Lag> {
    let here = table.entries().filter(|entry| {
        entry.locks.is_resumed && entry.machine.request().kind == CoordinationType::TwoPhaseCommit
    });
    let elsewhere = abandoned.iter().filter(|it| table.slot_of(&it.request.id).is_none());
    here.flat_map(lags_here).chain(elsewhere.flat_map(|it| lags_elsewhere(core, it))).collect()
}

fn lags_here(entry: &Entry) -> Vec<Lag> {
    let view = entry.machine.view();
    if entry.machine.is_aborting() {
        return Vec::new();
    }
    let is_behind = |store: &StoreSummary| {
        store.acknowledged_at.is_none() && store.vote.as_deref() != Some("READ_ONLY")
    };
    let lag = |store: StoreSummary| {
        let (progress, cause) = match &store.note {
            Some(error) => (Progress::Failing, error.as_str()),
            None if entry.machine.is_quiet() => (Progress::Failing, "the outcome is in doubt"),
            None if store.attempts == 0 => (Progress::Unknown, "waiting for locks or the decision"),
            None => (Progress::Advancing, "the store has not responded yet"),
        };
        Lag {
            id: entry.id().clone(),
            store: store.store,
            progress,
            cause: cause.to_owned(),
            is_elsewhere: false,
        }
    };
    view.stores.into_iter().filter(is_behind).map(lag).collect()
}

fn lags_elsewhere(core: &Core, stored: &StoredCoordination) -> Vec<Lag> {
    let stores = &stored.request.stores;
    let is_own = |store: &StoreName| core.ports.store(store).is_some();
    let has_failed = stored.state == TransactionState::Failed
        || stores.iter().any(|store| core.late_stores.has(store));
    let is_inherited =
        is_predecessor(&stored.owner, core.ports.journal.instance()) && stores.iter().all(is_own);
    let is_recent = core.clock.now().since(stored.updated_at) < core.ports.options.recovery_wait;
    let progress = if has_failed || !(is_inherited || is_recent) {
        Progress::Failing
    } else if is_inherited {
        Progress::Advancing
    } else {
        Progress::Unknown
    };
    let lag = |store: &StoreName| Lag {
        id: stored.request.id.clone(),
        store: store.clone(),
        progress,
        cause: "another process has not finished the commit".to_owned(),
        is_elsewhere: true,
    };
    stores.iter().filter(|store| is_own(store)).map(lag).collect()
}

fn warn_of(lags: &[Lag]) {
    let by_store: BTreeMap<_, _> = lags.iter().map(|lag| (&lag.store, lag)).collect();
    for (store, lag) in by_store {
        tracing::warn!(
            coordination = %lag.id,
            cause = %lag.cause,
            "store '{store}' is behind: until recovery has finished in the background, reads may \
             miss committed changes; see `unanimity stuck`"
        );
    }
}
