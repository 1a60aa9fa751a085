//! Wakes the suspended runs that reach their deadlines while no process has their workflow.
//!
//! A steward then adopts them. No index has the deadlines, so the runs of such a workflow are
//! listed, and less often the more there are.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::reply::{Reply, answer_of};
use crate::base::sync::lock;
use crate::journal::runs::RunFilter;
use crate::model::ids::CoordinationId;
use crate::model::time::Timestamp;
use crate::model::value::Text;
use crate::model::workflow::dispatcher::store_of;
use crate::model::workflow::run::{MessageBody, RunState};

use crate::engine::core::Core;
use crate::engine::error::EngineError;

const PAGE: usize = 500;
/// How long each listed run delays the next listing of its workflow.
const PAUSE_PER_RUN: Duration = Duration::from_millis(20);

/// The result of listing a workflow's runs.
pub(crate) struct Listing {
    valid_until: Timestamp,
    deadlines: BTreeMap<CoordinationId, Timestamp>,
}

impl Core {
    pub(crate) async fn wake_overdue(
        &self,
        listings: &mut BTreeMap<Text, Listing>,
    ) -> Result<(), EngineError> {
        let unserved = std::mem::take(&mut *lock(&self.attendance.unserved));
        for workflow in unserved {
            if listings.get(&workflow).is_none_or(|it| it.valid_until <= self.clock.now()) {
                let listing = self.list_deadlines(&workflow).await?;
                listings.insert(workflow, listing);
            }
        }
        if let Some(roster) = self.rosters.latest() {
            listings.retain(|workflow, _| !roster.has(workflow));
        }
        let time = self.run_time();
        for listing in listings.values_mut() {
            listing.deadlines.retain(|id, deadline| {
                if *deadline <= time {
                    // After an error, the next listing finds the run again.
                    self.send(id.clone(), Text::default(), MessageBody::Compact, Reply::new(drop));
                }
                *deadline > time
            });
        }
        Ok(())
    }

    async fn list_deadlines(&self, workflow: &str) -> Result<Listing, EngineError> {
        let runs = self.runs_port()?;
        let mut listing = Listing { valid_until: self.clock.now(), deadlines: BTreeMap::new() };
        let mut filter = RunFilter {
            workflow: store_of(workflow),
            states: vec![RunState::Asleep, RunState::Queued, RunState::Retrying],
            limit: PAGE,
            ..RunFilter::default()
        };
        loop {
            let page = answer_of(|reply| runs.list_runs(filter.clone(), reply)).await?;
            for stored in &page {
                listing.valid_until = listing.valid_until + PAUSE_PER_RUN;
                let deadline = stored.run.as_ref().and_then(|run| run.status.deadline);
                listing.deadlines.extend(deadline.map(|at| (stored.request.id.clone(), at)));
            }
            let Some(last) = page.get(PAGE - 1) else { return Ok(listing) };
            filter.before = Some((last.created_at, last.request.id.clone()));
        }
    }
}
