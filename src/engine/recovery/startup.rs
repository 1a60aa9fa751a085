//! Delays the end of startup while the commits of dead processes are being applied, so that the
//! application does not read half of a transaction.
//!
//! The first recovery is awaited for `recovery_wait`. Beyond that, startup waits only while it can
//! see progress, up to the commit timeout. Invariants: a failing store never fails the start;
//! every store that is still behind is named in a warning.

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
/// A store counts as failing after this many deliveries, which take about half a second.
const ATTEMPTS_MAX: u32 = 5;

/// How a commit is getting on in one store, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Progress {
    Failing,
    /// It waits for locks, its decision or an early retry, or another process is applying it.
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
            let Ok(mut report) = report else { return reply.send(report) };
            runtime.spawn_boxed(async move {
                report.has_found_commits =
                    !(report.committed.is_empty() && report.resumed.is_empty());
                warn_of(&catch_up(&this, began, &mut report).await.unwrap_or_default());
                reply.send(Ok(report));
            });
        })
    }
}

/// Returns the commits that are still missing at the end, or `None` if the engine has closed.
async fn catch_up(
    this: &Weak<Core>,
    began: Instant,
    report: &mut RecoveryReport,
) -> Option<Vec<Lag>> {
    let options = Core::running(this)?.ports.options.clone();
    let deadline = began + options.commit_timeout.max(options.recovery_wait);
    let mut advanced_at = began;
    let mut commits = list_commits(this).await?;
    loop {
        let core = Core::running(this)?;
        let found = answer_of(move |reply| {
            core.post_request(reply, move |state, core, reply| {
                reply.send(Ok(lags(core, &state.table, &commits, began.elapsed())));
            });
        });
        let found: Vec<Lag> = found.await.ok()?;
        report.has_found_commits |= !found.is_empty();
        match found.iter().map(|lag| lag.progress).max() {
            _ if Instant::now() >= deadline => return Some(found),
            Some(Progress::Advancing) => advanced_at = Instant::now(),
            Some(Progress::Unknown) if advanced_at.elapsed() < options.recovery_wait => {}
            _ => return Some(found),
        }
        sleep(POLL_INTERVAL).await;
        let ids: HashSet<_> = found.iter().filter(|it| it.is_elsewhere).map(|it| &it.id).collect();
        commits = if ids.is_empty() { Vec::new() } else { list_commits(this).await? };
        commits.retain(|stored| ids.contains(&stored.request.id));
    }
}

/// Lists the open transactions that may have committed, whoever owns them.
async fn list_commits(this: &Weak<Core>) -> Option<Vec<StoredCoordination>> {
    let core = Core::running(this)?;
    let journal = Arc::clone(&core.ports.journal);
    let patience = core.ports.options.recovery_wait;
    let has_consensus = core.ports.consensus.is_some();
    drop(core);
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
    open.retain(|stored| match stored.decision {
        Some(decision) => decision == Decision::Commit,
        None => has_consensus || stored.request.last_resource().is_some(),
    });
    Some(open)
}

/// Whether `owner` was an earlier process of this cluster node. Its work can be adopted only once
/// its lease has expired.
fn is_predecessor(owner: &InstanceId, own: &InstanceId) -> bool {
    let nodes = owner.as_str().rsplit_once('-').zip(own.as_str().rsplit_once('-'));
    owner != own && nodes.is_some_and(|((one, _), (other, _))| one == other)
}

fn lags(core: &Core, table: &Table, commits: &[StoredCoordination], waited: Duration) -> Vec<Lag> {
    let here = table.entries().filter(|entry| {
        entry.locks.is_resumed && entry.machine.request().kind == CoordinationType::TwoPhaseCommit
    });
    let elsewhere = commits.iter().filter(|it| table.slot_of(&it.request.id).is_none());
    here.flat_map(lags_here)
        .chain(elsewhere.flat_map(|it| lags_elsewhere(core, it, waited)))
        .collect()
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
            Some(error) if store.attempts < ATTEMPTS_MAX && !entry.machine.is_parked() => {
                (Progress::Unknown, error.as_str())
            }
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

fn lags_elsewhere(core: &Core, stored: &StoredCoordination, waited: Duration) -> Vec<Lag> {
    let journal = &core.ports.journal;
    let options = &core.ports.options;
    let stores = &stored.request.stores;
    let is_own = |store: &StoreName| core.ports.store(store).is_some();
    let age = core.clock.now().since(stored.updated_at);
    let is_stalled = stored.state == TransactionState::Failed
        || stores.iter().any(|store| core.late_stores.has(store))
        || stored.owner != *journal.instance() && journal.is_alone();
    let is_newly_adopted = stored.epoch > 1 && age < options.recovery_wait;
    let may_be_adopted = age < options.commit_timeout
        && journal.takeover_delay().is_some_and(|it| waited < it + 2 * options.recovery_interval);
    let progress = if is_stalled {
        Progress::Failing
    } else if is_predecessor(&stored.owner, journal.instance()) && stores.iter().all(is_own) {
        Progress::Advancing
    } else if is_newly_adopted || may_be_adopted {
        Progress::Unknown
    } else if age < options.recovery_wait {
        // An ordinary commit of a live process.
        return Vec::new();
    } else {
        Progress::Failing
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
