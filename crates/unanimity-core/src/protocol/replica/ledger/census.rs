//! Counts the workflow runs in memory and in the archive, without reading their histories.

use std::collections::BTreeMap;

use super::super::Replica;
use super::super::command::Coordination;
use crate::model::ids::CoordinationId;
use crate::model::outcome::Decision;
use crate::model::record::Record;
use crate::model::workflow::census::{CensusQuery, RunCount, RunFacts};
use crate::model::workflow::queue::QueueLoad;
use crate::model::workflow::run::{MessageBody, RunState, RunStatus};

impl Coordination {
    /// What the owner of a run has last reported.
    pub fn run_status(&self) -> Option<&RunStatus> {
        self.records.iter().rev().find_map(|(_, record)| match record {
            Record::History { status, .. } => Some(&**status),
            _ => None,
        })
    }

    /// The state, if this is a workflow run.
    pub fn run_state(&self) -> Option<RunState> {
        if !self.request.is_workflow_run() {
            return None;
        }
        let decision = || {
            self.records.iter().find_map(|(_, record)| match record {
                Record::Decision { decision: it, .. } | Record::Sealed { outcome: it, .. } => {
                    Some(*it)
                }
                Record::Message { message, .. } => {
                    matches!(message.body, MessageBody::Abort { .. }).then_some(Decision::Abort)
                }
                _ => None,
            })
        };
        let status = self.run_status();
        let facts = RunFacts {
            reported: status.map_or_default(|it| it.state),
            end: self.ended_at().and_then(|_| self.inactive_state()),
            is_joined: status.is_some_and(|it| it.joined.is_some()),
            // A dispatcher is never aborted, and may have very many records.
            is_aborted: !self.request.is_dispatcher() && decision() == Some(Decision::Abort),
            is_asleep: self.owner.is_asleep(),
        };
        Some(facts.state())
    }
}

impl Replica {
    /// Counts workflow runs.
    pub fn count_runs(&self, query: &CensusQuery) -> Vec<RunCount> {
        let (ledger, mut recent) = (&self.ledger, BTreeMap::new());
        for run in ledger.coordinations.values() {
            let state = run.run_state().filter(|it| query.states.contains(it));
            let (Some(state), Some((at, _))) = (state, run.records.first()) else { continue };
            let (workflow, owner) = (run.request.stores[0].as_str(), run.owner.as_str());
            let group = recent.entry((workflow, state.as_str(), owner)).or_insert_with(|| {
                let (workflow, owner) = (workflow.to_owned(), owner.to_owned());
                RunCount { workflow, state, owner, count: 0, oldest: *at }
            });
            (group.count, group.oldest) = (group.count + 1, group.oldest.min(*at));
        }
        let archived =
            ledger.archive.iter().flat_map(|it| it.count_runs(query, &|id| !ledger.is_newer(id)));
        archived.chain(recent.into_values()).collect()
    }

    /// The load of each queue.
    pub fn queue_loads(&self) -> Vec<(CoordinationId, QueueLoad)> {
        let ledger = &self.ledger;
        let recent = ledger.coordinations.values().filter_map(|it| {
            let load = it.run_status()?.load.as_deref()?;
            Some((it.request.id.clone(), load.clone()))
        });
        let archived = ledger.archive.iter().flat_map(|it| it.queue_loads());
        archived.filter(|(id, _)| !ledger.is_newer(id)).chain(recent).collect()
    }
}
