//! Periodically looks for deadlocks in the queues of this process's workflows, and breaks them.
//! It logs the cycles that it must not break, which `stuck` finds with the same examination.
//!
//! The examination decides; this task only reads and sends. Several processes may break the same
//! deadlock, because they choose the same victim. Invariant: a queue's history is read only while
//! tickets are waiting in it, less and less often, and for a small share of the time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use crate::base::reply::answer_of;
use crate::journal::StoredCoordination;
use crate::journal::runs::RunQuery;
use crate::locks::pace::Pace;
use crate::model::ids::CoordinationId;
use crate::model::value::Text;
use crate::model::workflow::dispatcher::queue_id;
use crate::model::workflow::run::RunLog;
use crate::protocol::workflow::dispatch::Roster;
use crate::protocol::workflow::{Examination, Findings, Need, SlotDeadlock, Stall};

use crate::engine::core::Core;
use crate::engine::error::EngineError;

/// The shortest and the longest time between two passes without a finding, in recovery intervals.
const INTERVALS: (u32, u32) = (2, 16);
/// Costly passes are followed by a pause of this many times their duration, up to a limit.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_mins(1);
/// The number of runs in one query, and the number of runs that a warning names.
const BATCH_SIZE: usize = 500;
const RUNS_NAMED: usize = 10;
/// The number of stalls that are remembered while the queues stay busy.
const STALLS_MAX: usize = 1_000;

pub(crate) async fn run(this: Weak<Core>) {
    let (mut suspected, mut intervals) = (Vec::new(), INTERVALS.0);
    let mut sightings = BTreeMap::<Stall, u64>::new();
    let mut pace = Pace::up_to(PAUSE_FACTOR, PAUSE_MAX);
    while let Some(core) = Core::running(&this) {
        let (began, interval) = (Instant::now(), core.ports.options.recovery_interval);
        let is_active = core.are_runs_enabled() && !core.is_closing.load(Ordering::SeqCst);
        let found = if is_active { core.find_slot_deadlocks().await } else { Ok(None) };
        let found = found.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot look for deadlocks in queues");
            None
        });
        intervals = match &found {
            None => INTERVALS.0,
            Some(found) if found.deadlocks.is_empty() => (2 * intervals).min(INTERVALS.1),
            Some(_) => 1,
        };
        // A pass that has failed, or has read no history, was slow only because of the journal.
        let rest = found.as_ref().map_or(Duration::ZERO, |_| pace.pause_after(began.elapsed()));
        // A suspected deadlock is confirmed soon, even on a busy machine.
        let is_urgent = found.as_ref().is_some_and(|it| !it.deadlocks.is_empty());
        let pause = (interval * intervals).max(if is_urgent { rest / PAUSE_FACTOR } else { rest });
        if found.is_none() || sightings.len() > STALLS_MAX {
            sightings.clear();
        }
        let Findings { deadlocks, stalls } = found.unwrap_or_default();
        for stall in stalls {
            // A run with a periodic timer is not waiting in every pass.
            if *sightings.entry(stall.clone()).and_modify(|it| *it += 1).or_insert(1) == 2 {
                let ends = "and no call is failed, because they are past their pivots, or a \
                    timer, a message or another worker process may still end that; if none \
                    does, raise the queue's limit with `unanimity queue override`, or start \
                    another worker if it is max_per_process; `unanimity stuck` names the limit";
                warn(&stall, ends);
            }
        }
        let (confirmed, new): (Vec<_>, _) =
            deadlocks.into_iter().partition(|it| suspected.contains(it));
        suspected = new;
        for deadlock in confirmed {
            core.break_slot_deadlock(deadlock).await;
        }
        drop(core);
        tokio::time::sleep(pause).await;
    }
}

fn warn(Stall { runs, queues }: &Stall, consequence: &str) {
    let named: Vec<_> = runs.iter().take(RUNS_NAMED).map(CoordinationId::as_str).collect();
    tracing::warn!(
        target: "unanimity::workflows",
        "{} runs wait for each other's slots in the queue {} ({}), {consequence}; give children \
         and steps a queue or a key that their callers do not use",
        runs.len(),
        queues.iter().map(Text::as_str).collect::<Vec<_>>().join(" and "),
        named.join(", ")
    );
}

impl Core {
    /// Returns `None` if no ticket is waiting.
    async fn find_slot_deadlocks(&self) -> Result<Option<Findings>, EngineError> {
        let names: BTreeSet<_> = self.declared_queues().map(|it| it.name.clone()).collect();
        let mut busy = self.find_open(names.iter().map(|name| queue_id(name)).collect()).await?;
        busy.retain(|it| {
            it.run
                .as_ref()
                .and_then(|run| run.status.load.as_ref())
                .is_some_and(|it| it.waiting > 0)
        });
        let is_busy = |name: &Text| busy.iter().any(|it| it.request.id == queue_id(name));
        let mut needs: BTreeSet<_> = names.into_iter().filter(is_busy).map(Need::Queue).collect();
        if needs.is_empty() {
            return Ok(None);
        }
        let mut examination = Examination::default();
        let roster = answer_of(|reply| self.read_roster(reply)).await?;
        loop {
            self.supply(&mut examination, needs, &roster).await?;
            match examination.result() {
                Ok(findings) => return Ok(Some(findings)),
                Err(more) => needs = more,
            }
        }
    }

    async fn supply(
        &self,
        to: &mut Examination,
        needs: BTreeSet<Need>,
        roster: &Roster,
    ) -> Result<(), EngineError> {
        let mut summaries = Vec::new();
        for need in needs {
            match need {
                Need::Queue(name) => {
                    to.add_queue(name.clone(), &self.log_of(queue_id(&name)).await?, roster);
                }
                Need::Log(id) => to.add_log(&id, self.log_of(id.clone()).await?),
                Need::Summary(id) => {
                    to.add_summary(id.clone(), None);
                    summaries.push(id);
                }
            }
        }
        for ids in summaries.chunks(BATCH_SIZE) {
            for stored in self.find_open(ids.to_vec()).await? {
                to.add_summary(stored.request.id.clone(), stored.outline());
            }
        }
        Ok(())
    }

    async fn find_open(
        &self,
        ids: Vec<CoordinationId>,
    ) -> Result<Vec<StoredCoordination>, EngineError> {
        let mut found = answer_of(|reply| self.ports.journal.find_all(ids, reply)).await?;
        found.retain(|it| it.completed_at.is_none());
        Ok(found)
    }

    async fn log_of(&self, id: CoordinationId) -> Result<RunLog, EngineError> {
        let runs = self.runs_port()?;
        Ok(answer_of(|reply| runs.read_run(id, RunQuery::ALL, reply)).await?.unwrap_or_default())
    }

    async fn break_slot_deadlock(&self, deadlock: SlotDeadlock) {
        let SlotDeadlock { stall, victim, remedy, .. } = deadlock;
        let fails =
            format!("so the calls that the run {victim} is waiting for fail with DeadlockDetected");
        warn(&stall, &fails);
        for (run, body) in remedy {
            // After an error, a later pass finds the deadlock again.
            drop(answer_of(|reply| self.send(run, Text::default(), body, reply)).await);
        }
    }
}
