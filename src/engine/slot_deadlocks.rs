//! Periodically looks for deadlocks in the queues of this process's workflows, and breaks them.
//!
//! The examination decides; this task only reads and sends. Several processes may break the same
//! deadlock, because they choose the same victim. Invariant: a queue's history is read only while
//! tickets are waiting in it, less and less often, and for a small share of the time.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::sync::atomic::Ordering;

use tokio::time::Instant;

use crate::base::reply::answer_of;
use crate::journal::StoredCoordination;
use crate::journal::runs::RunQuery;
use crate::model::dispatcher::queue_id;
use crate::model::ids::CoordinationId;
use crate::model::run::RunLog;
use crate::model::value::Text;
use crate::protocol::workflow::{Examination, Need, SlotDeadlock};

use super::core::Core;
use super::error::EngineError;

/// The shortest and the longest time between two passes without a finding, in recovery intervals.
const INTERVALS: (u32, u32) = (2, 16);
/// A pass is followed by a pause of at least this many times its duration.
const PAUSE_FACTOR: u32 = 20;
/// The number of runs in one query, and the number of runs that a warning names.
const BATCH_SIZE: usize = 500;
const RUNS_NAMED: usize = 10;

pub(super) async fn run(this: Weak<Core>) {
    let (mut suspected, mut intervals) = (Vec::new(), INTERVALS.0);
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
            Some(found) if found.is_empty() => (2 * intervals).min(INTERVALS.1),
            Some(_) => 1,
        };
        let pause = (interval * intervals).max(began.elapsed().min(interval * 30) * PAUSE_FACTOR);
        let (confirmed, new): (Vec<_>, _) =
            found.into_iter().flatten().partition(|it| suspected.contains(it));
        suspected = new;
        for deadlock in confirmed {
            core.break_slot_deadlock(deadlock).await;
        }
        drop(core);
        tokio::time::sleep(pause).await;
    }
}

impl Core {
    /// Returns `None` if no ticket is waiting.
    async fn find_slot_deadlocks(&self) -> Result<Option<Vec<SlotDeadlock>>, EngineError> {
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
        loop {
            self.supply(&mut examination, needs).await?;
            match examination.result() {
                Ok(deadlocks) => return Ok(Some(deadlocks)),
                Err(more) => needs = more,
            }
        }
    }

    async fn supply(&self, to: &mut Examination, needs: BTreeSet<Need>) -> Result<(), EngineError> {
        let mut summaries = Vec::new();
        for need in needs {
            match need {
                Need::Queue(name) => {
                    to.add_queue(name.clone(), &self.log_of(queue_id(&name)).await?);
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
                let run = stored.run.map(|summary| (stored.created_at, *summary));
                to.add_summary(stored.request.id.clone(), run);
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
        let SlotDeadlock { runs, queues, victim, remedy } = deadlock;
        let named: Vec<_> = runs.iter().take(RUNS_NAMED).map(|(id, ..)| id.as_str()).collect();
        tracing::warn!(
            target: "unanimity::workflows",
            "{} runs wait for each other's slots in the queue {} ({}), so the calls that the run \
             {victim} is waiting for fail with DeadlockDetected; give children and steps a queue \
             or a key that their callers do not use",
            runs.len(),
            queues.iter().map(Text::as_str).collect::<Vec<_>>().join(" and "),
            named.join(", ")
        );
        for (run, body) in remedy {
            // After an error, a later pass finds the deadlock again.
            drop(answer_of(|reply| self.send(run, Text::default(), body, reply)).await);
        }
    }
}
