//! Implements the port for workflow runs on a cluster, which keeps all records of a run together.
//!
//! A list visits the runs of one label or workflow, or else all coordinations, from the newest on.

use std::sync::Arc;

use super::{ReplicatedJournal, fold_records};
use crate::base::reply::Reply;
use crate::cluster::ClusterError;
use crate::journal::runs::{self, RunFilter, RunQuery, RunSupport, Runs};
use crate::journal::{JournalError, JournalReply, OpenCoordination, StoredCoordination, fold};
use crate::model::ids::{CoordinationId, InstanceId, StoreName};
use crate::model::record::Record;
use crate::model::run::RunLog;
use crate::model::sleep::WOKEN;
use crate::model::time::Timestamp;
use crate::protocol::replica::{Answer, Command, Coordination, Replica, Rules, RunKey};

impl Runs for ReplicatedJournal {
    fn is_enabled(&self) -> bool {
        self.inner.follows(Rules::RUNS)
    }

    fn enable(&self, reply: JournalReply<RunSupport>) {
        if self.is_enabled() {
            return reply.send(Ok(RunSupport::Enabled));
        }
        // A node that has just started knows the members only after a read.
        let inner = Arc::clone(&self.inner);
        let upgrade = Reply::new(move |read: Result<(), JournalError>| {
            let rules = inner.log.rules();
            if read.is_err() || rules < Rules::RUNS {
                let older = RunSupport::OlderProcess("a node of the cluster".to_owned());
                return reply.send(read.map(|()| older));
            }
            // In a new cluster, the leader may not have written the upgrade yet.
            let log = Arc::clone(&inner.log);
            let upgraded = move |answers: Result<Vec<Answer>, ClusterError>| {
                answers.map(|_| RunSupport::Enabled).map_err(|error| inner.journal_error(error))
            };
            log.propose(vec![Command::Upgrade { rules }], reply.from_answer(upgraded));
        });
        self.query(upgrade, |_| ());
    }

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
    // A parked run is never suspended, but one that is retrying may be.
    if filter.states == [crate::model::run::RunState::Parked] {
        return filter.page(replica.open_coordinations().filter_map(matching).collect());
    }
    let mut found: Vec<StoredCoordination> = Vec::new();
    let label = filter.labels.first().map(|(name, value)| RunKey::Label(name, value));
    let key = label.or(filter.workflow.as_ref().map(RunKey::Workflow));
    replica.visit_runs(key, filter.before.as_ref().map(|(at, _)| *at), &mut |run| {
        // Runs that started at the same time are sorted by id, so take all of those.
        let began_at = run.records.first().map(|(at, _)| *at);
        if found.len() >= filter.limit && found.last().map(|last| last.created_at) != began_at {
            return false;
        }
        found.extend(matching(run));
        true
    });
    filter.page(found)
}
