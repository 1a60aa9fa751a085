//! Delays the end of startup while the commits of dead processes are being applied, so that the
//! application does not read half of a transaction.
//!
//! `protocol::startup` decides how long. Invariants: a failing store never fails the start; every
//! store that is still behind is named in a warning, and every unfinished repair is reported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::base::reply::{Reply, answer_of};
use crate::base::tasks::SpawnBoxed;
use crate::journal::{HistoryFilter, JournalError, StoredCoordination};
use crate::model::ids::{CoordinationId, InstanceId, StoreName};
use crate::model::operation::Operation;
use crate::model::outcome::{Decision, StoreSummary, TransactionState};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::protocol::startup::{
    Delivery, ForeignCommit, Observation, OwnerState, Startup, Status, Waits,
};

use crate::engine::core::Core;
use crate::engine::error::{EngineError, EngineReply};
use crate::engine::table::{Entry, Table};
use crate::engine::{Coordinator, RecoveryReport, Repair};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Another process adopts a commit within this many of its recovery intervals.
const ADOPTION_INTERVALS: u32 = 3;

/// An open commit, and what the journal knows about its owner.
type Listed = (StoredCoordination, OwnerState);

/// A commit that a store may still lack.
struct Lag {
    request: Arc<CoordinationRequest>,
    store: StoreName,
    observation: Observation,
    cause: String,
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
                let left = catch_up(&this, began, &mut report).await.unwrap_or_default();
                warn_of(&left);
                let repairs = left.iter().filter(|(_, status)| status.is_repair());
                report.repairs = repairs.map(|(lag, _)| lag.repair()).collect();
                reply.send(Ok(report));
            });
        })
    }
}

impl Coordinator {
    /// Selects the coordinations that have not finished, whoever drives them.
    pub fn unfinished(&self, ids: Vec<CoordinationId>, reply: EngineReply<Vec<String>>) {
        self.core.post_request(reply, move |state, core, reply| {
            let (here, others): (Vec<_>, Vec<_>) =
                ids.into_iter().partition(|id| state.table.recorded(id).is_some());
            let mut open: Vec<String> = here.iter().map(ToString::to_string).collect();
            if others.is_empty() {
                return reply.send(Ok(open));
            }
            let then =
                core.reply(move |_, found: Result<Vec<StoredCoordination>, JournalError>| {
                    reply.send(found.map_err(EngineError::Journal).map(|found| {
                        let unfinished = found.iter().filter(|it| it.completed_at.is_none());
                        open.extend(unfinished.map(|it| it.request.id.to_string()));
                        open
                    }));
                });
            core.ports.journal.find_states(others, then);
        });
    }
}

impl Lag {
    fn repair(&self) -> Repair {
        let is_change = |operation: &&Operation| {
            operation.store == self.store && operation.kind != "check" && !operation.is_read()
        };
        let changes = self.request.operations.iter().filter(is_change);
        let keys = changes.filter_map(|it| it.keys().names().last().map(String::from)).collect();
        Repair { id: self.request.id.to_string(), store: self.store.to_string(), keys }
    }
}

/// Returns the commits that are still missing at the end, or `None` if the engine has closed.
async fn catch_up(
    this: &Weak<Core>,
    began: Instant,
    report: &mut RecoveryReport,
) -> Option<Vec<(Lag, Status)>> {
    let options = Core::running(this)?.ports.options.clone();
    let mut startup = Startup::new(Waits {
        limit: options.commit_timeout.max(options.recovery_wait),
        patiently: options.recovery_wait,
        briefly: options.recovery_wait.min(options.recovery_interval * ADOPTION_INTERVALS),
    });
    let listed = list_commits(this).await;
    if listed.is_none() {
        Core::running(this)?;
        tracing::warn!("starting although the journal cannot tell whether a store is behind");
    }
    let mut commits = listed.unwrap_or_default();
    loop {
        let (core, listed) = (Core::running(this)?, commits.clone());
        let found = answer_of(move |reply| {
            core.post_request(reply, move |state, core, reply| {
                reply.send(Ok(lags(core, &state.table, &listed)));
            });
        });
        let found: Vec<Lag> = found.await.ok()?;
        let observations: Vec<_> = found.iter().map(|lag| lag.observation.clone()).collect();
        let verdict = startup.step(began.elapsed(), &observations);
        let left = found.into_iter().zip(verdict.statuses).filter(|(_, it)| it.is_behind());
        let left: Vec<(Lag, Status)> = left.collect();
        report.has_found_commits |= !left.is_empty();
        if !verdict.waits {
            return Some(left);
        }
        let elsewhere =
            left.iter().filter(|it| matches!(it.0.observation, Observation::Elsewhere(_)));
        let ids: BTreeSet<_> = elsewhere.map(|(lag, _)| lag.request.id.clone()).collect();
        sleep(POLL_INTERVAL).await;
        if !ids.is_empty() {
            commits = list_commits(this).await.unwrap_or(commits);
        }
        commits.retain(|(stored, _)| ids.contains(&stored.request.id));
    }
}

/// Lists the open transactions that may have committed, whoever owns them. Returns `None` if the
/// journal does not respond.
async fn list_commits(this: &Weak<Core>) -> Option<Vec<Listed>> {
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
    let mut open = listed.ok()?.ok()?;
    open.retain(|stored| match stored.decision {
        Some(decision) => decision == Decision::Commit,
        None => has_consensus || stored.is_prepared() || stored.request.last_resource().is_some(),
    });
    let mut others: Vec<InstanceId> = open.iter().map(|it| it.owner.clone()).collect();
    others.retain(|owner| owner != journal.instance());
    others.sort_unstable();
    others.dedup();
    let mut states = BTreeMap::new();
    if !others.is_empty() {
        let asked = others.clone();
        let found = timeout(patience, answer_of(|reply| journal.owners(asked, reply))).await;
        states.extend(others.into_iter().zip(found.ok()?.ok()?));
    }
    let with_owner = |stored: StoredCoordination| {
        let state = states.get(&stored.owner).copied().unwrap_or(OwnerState::Alive);
        (stored, state)
    };
    Some(open.into_iter().map(with_owner).collect())
}

fn lags(core: &Core, table: &Table, commits: &[Listed]) -> Vec<Lag> {
    let here = table.entries().filter(|entry| {
        entry.locks.is_resumed && entry.machine.request().kind == CoordinationType::TwoPhaseCommit
    });
    let elsewhere = commits.iter().filter(|(it, _)| table.slot_of(&it.request.id).is_none());
    here.flat_map(lags_here).chain(elsewhere.flat_map(|it| lags_elsewhere(core, it))).collect()
}

fn lags_here(entry: &Entry) -> Vec<Lag> {
    let machine = &entry.machine;
    if machine.is_aborting() {
        return Vec::new();
    }
    let is_behind = |store: &StoreSummary| {
        store.acknowledged_at.is_none() && store.vote.as_deref() != Some("READ_ONLY")
    };
    let lag = |store: StoreSummary| {
        let delivery = Delivery {
            attempts: store.attempts,
            has_failed: store.note.is_some(),
            is_parked: machine.is_parked(),
            is_quiet: machine.is_quiet(),
        };
        let cause = match &store.note {
            Some(error) => error.as_str(),
            None if delivery.is_quiet => "the outcome is in doubt",
            None if delivery.attempts == 0 => "waiting for locks or the decision",
            None => "the store has not responded yet",
        };
        let (request, cause) = (Arc::clone(machine.request()), cause.to_owned());
        Lag { request, store: store.store, observation: Observation::Here(delivery), cause }
    };
    machine.view().stores.into_iter().filter(is_behind).map(lag).collect()
}

fn lags_elsewhere(core: &Core, (stored, state): &Listed) -> Vec<Lag> {
    let stores = &stored.request.stores;
    let is_own = |store: &StoreName| core.ports.store(store).is_some();
    let is_adoptable = stores.iter().all(is_own);
    let commit = ForeignCommit {
        owner: stored.owner.clone(),
        state: *state,
        was_adopted: stored.epoch > 1,
        is_adoptable,
        is_stalled: stored.state == TransactionState::Failed
            || stores.iter().any(|store| core.late_stores.has(store))
            || *state == OwnerState::Dead && core.ports.journal.is_alone(),
        is_old: core.clock.now().since(stored.updated_at) >= core.ports.options.recovery_wait,
    };
    let lag = |store: &StoreName| Lag {
        request: Arc::clone(&stored.request),
        store: store.clone(),
        observation: Observation::Elsewhere(commit.clone()),
        cause: "another process has not finished the commit".to_owned(),
    };
    stores.iter().filter(|store| is_own(store)).map(lag).collect()
}

fn warn_of(left: &[(Lag, Status)]) {
    let by_store: BTreeMap<_, _> = left.iter().map(|(lag, _)| (&lag.store, lag)).collect();
    for (store, lag) in by_store {
        tracing::warn!(
            coordination = %lag.request.id,
            cause = %lag.cause,
            "store '{store}' is behind: until recovery has finished in the background, reads may \
             miss committed changes; see `unanimity stuck`"
        );
    }
}
