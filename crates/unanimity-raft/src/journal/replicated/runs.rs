//! Implements the port for workflow runs on a cluster, which keeps all records of a run together.
//!
//! A list visits the runs of a label, state or workflow, or else all coordinations, newest first.

use std::sync::Arc;

use super::{ReplicatedJournal, SCHEMA, fold_records};
use crate::journal::runs::{self, Census, RunFilter, RunQuery, Runs};
use crate::journal::{
    JournalError, JournalReply, JournalStatus, OpenCoordination, StoredCoordination, fold,
};
use crate::model::ids::{CoordinationId, InstanceId, StoreName};
use crate::model::record::Record;
use crate::model::time::Timestamp;
use crate::model::workflow::census::CensusQuery;
use crate::model::workflow::run::{RunLog, RunState};
use crate::model::workflow::sleep::WOKEN;
use crate::protocol::replica::{Coordination, Replica, RunKey};

impl Runs for ReplicatedJournal {
    fn read_run(&self, id: CoordinationId, query: RunQuery, reply: JournalReply<Option<RunLog>>) {
        let path = self.inner.log.location();
        let reply = reply.from_answer(move |found: Result<Option<Result<RunLog, String>>, _>| {
            found?.transpose().map_err(|reason| JournalError::Damaged { path, reason })
        });
        self.query(reply, move |replica| {
            let run = replica.coordination(&id)?;
            let ((at, begin), later) = run.records.split_first()?;
            let (mut stored, later) = (fold::from_begin(*at, begin)?, needed_for(query, later));
            for (at, record) in later {
                fold::apply(&mut stored, *at, record);
            }
            let records = later.iter().map(|(_, record)| record);
            let wanted = records.filter(|record| query.wants(record)).cloned();
            Some(runs::log_of(&stored, query, wanted))
        });
    }

    fn census(&self, query: CensusQuery, reply: JournalReply<Census>) {
        let location = self.inner.log.location();
        self.query_in_background(reply, move |replica| Census {
            status: JournalStatus {
                location,
                engine: "cluster".to_owned(),
                schema: SCHEMA,
                instances_alive: replica.instances().cloned().collect(),
                ..JournalStatus::default()
            },
            counts: replica.count_runs(&query),
            queues: replica.queue_loads(),
            parked: Vec::new(),
        });
    }

    fn list_runs(&self, filter: RunFilter, reply: JournalReply<Vec<StoredCoordination>>) {
        self.query_in_background(reply, move |replica| list(replica, &filter));
    }

    fn instances(&self, reply: JournalReply<Vec<InstanceId>>) {
        self.query(reply, |replica| replica.instances().cloned().collect());
    }

    fn unattended(&self, reply: JournalReply<Vec<StoreName>>) {
        self.query_in_background(reply, Replica::unattended);
    }

    fn adopt_unattended(&self, stores: Vec<StoreName>, reply: JournalReply<Vec<OpenCoordination>>) {
        self.adopt_due(stores, WOKEN, reply);
    }
}

/// The latest records, which determine the run's summary and include all that a query wants. A
/// queue reads its inbox very often, and must not visit its entire history each time.
fn needed_for(query: RunQuery, records: &[(Timestamp, Record)]) -> &[(Timestamp, Record)] {
    let (mut has_batch, mut has_message) = (false, false);
    let is_enough = |(_, record): &(Timestamp, Record)| {
        has_batch |= matches!(record, Record::History { .. }) && !query.wants(record);
        has_message |= matches!(record, Record::Message { .. }) && !query.wants(record);
        has_batch && has_message
    };
    &records[records.iter().rposition(is_enough).unwrap_or(0)..]
}

fn list(replica: &Replica, filter: &RunFilter) -> Vec<StoredCoordination> {
    let may_contain = |record: &Record| {
        let texts = filter.texts.as_ref().filter(|_| record.is_of_run());
        texts.is_some_and(|it| {
            serde_json::to_string(record).map_or(true, |json| it.match_json(&json))
        })
    };
    let matching = |run: &Arc<Coordination>| {
        let has_text =
            || filter.texts.is_none() || run.records.iter().any(|(_, it)| may_contain(it));
        let is_candidate = run.request.is_workflow_run() && has_text();
        is_candidate.then(|| fold_records(run))?.filter(|stored| filter.matches(stored))
    };
    let workflow = filter.workflow.as_ref();
    let keys = match filter.labels.first() {
        Some((name, value)) => vec![Some(RunKey::Label(name, value))],
        None if filter.states.is_empty() => vec![workflow.map(RunKey::Workflow)],
        None => {
            let states = RunState::ALL.into_iter().filter(|it| filter.states.contains(it));
            states.map(|it| Some(RunKey::State(it, workflow))).collect()
        }
    };
    let mut all = Vec::new();
    for key in keys {
        let mut found: Vec<StoredCoordination> = Vec::new();
        let until = filter.before.as_ref().map(|(at, _)| *at);
        replica.visit_listed(key, until, filter.omits_values(), &mut |run| {
            // Runs that started at the same time are sorted by id, so take all of those.
            let began_at = run.records.first().map(|(at, _)| *at);
            if found.len() >= filter.limit && found.last().map(|it| it.created_at) != began_at {
                return false;
            }
            found.extend(matching(run));
            true
        });
        all.append(&mut found);
    }
    filter.page(all)
}
