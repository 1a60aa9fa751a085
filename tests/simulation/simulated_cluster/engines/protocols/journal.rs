//! Wraps the journal of a process, to tell the disk which records are forced and to plant flaws.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::super::log::Cluster;
use super::super::network::Flag;
use super::chains::Chains;
use super::model::Flaw;
use super::rows;
use crate::journal::changes::NewChanges;
use crate::journal::runs::{Census, RunFilter, RunQuery, RunSupport, Runs};
use crate::journal::{
    Answer, AnswerSink, Append, HistoryFilter, Journal, JournalError, JournalReply, JournalStatus,
    OpenCoordination, Removable, ReplicatedJournal, StoredCoordination,
};
use crate::model::ids::{ClusterId, CoordinationId, InstanceId, StoreName};
use crate::model::outcome::Decision;
use crate::model::record::Record;
use crate::model::workflow::census::CensusQuery;
use crate::model::workflow::run::RunLog;

pub(in super::super) struct WrappedJournal {
    pub(super) inner: Arc<ReplicatedJournal>,
    /// Set if it writes chains, and hands runs their messages, like a journal in PostgreSQL.
    pub(super) chains: Option<Arc<Chains>>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) flaw: Option<Flaw>,
    pub(super) is_alone: bool,
    pub(super) records_votes: bool,
    pub(super) has_recovered: Flag,
}

impl WrappedJournal {
    /// A shared journal with the durability of a file. Unless it `syncs`, that is a planted flaw.
    pub(in super::super) fn on_disk(
        inner: ReplicatedJournal,
        cluster: Arc<Cluster>,
        syncs: bool,
    ) -> Self {
        let flaw = (!syncs).then_some(Flaw::NoSync);
        // Every other start of a process has chains.
        let is_even = inner.instance().as_str().bytes().last().is_some_and(|it| it % 2 == 0);
        let (inner, chains) = (Arc::new(inner), (syncs && is_even).then(Arc::default));
        let (is_alone, records_votes, has_recovered) = (false, false, Flag::default());
        Self { inner, chains, cluster, flaw, is_alone, records_votes, has_recovered }
    }

    fn note_forced(&self, batch: &[Append]) {
        let is_forced =
            |it: &&Append| it.durability.is_on_disk() && self.flaw != Some(Flaw::NoSync);
        for append in batch.iter().filter(is_forced) {
            self.cluster.leader().disk.force(&append.id, append.at, &append.record);
        }
    }
}

struct Sink {
    inner: Arc<dyn AnswerSink>,
    flaw: Option<Flaw>,
    journal: Weak<ReplicatedJournal>,
    chains: Option<Arc<Chains>>,
    cluster: Arc<Cluster>,
}

impl AnswerSink for Sink {
    fn answered(&self, mut answers: Vec<(u64, Answer)>) {
        if let Some((chains, journal)) = self.chains.as_ref().zip(self.journal.upgrade()) {
            journal.append(&mut chains.advance(&mut answers));
        }
        let distort = |(token, answer)| match (self.flaw, answer) {
            (Some(Flaw::SecondDecisionAccepted), Answer::Decided(_))
            | (Some(Flaw::ReplacedOwnerAccepted), Answer::Deposed) => (token, Answer::Recorded),
            (_, answer) => (token, answer),
        };
        self.inner.answered(answers.into_iter().map(distort).collect());
    }

    fn owner_died(&self) {
        self.inner.owner_died();
    }

    fn published(&self, run: &CoordinationId) {
        self.inner.published(run);
    }

    fn message_arrived(&self, run: &CoordinationId, messages: u64, is_suspended: bool) {
        let is_at_hand = self.chains.is_some() && !is_suspended;
        let row = is_at_hand.then(|| self.cluster.leader().replica.coordination(run)).flatten();
        let latest = row.iter().flat_map(|row| &row.records).find_map(|(_, record)| match record {
            Record::Message { number, message } if number + 1 == messages => Some(message.clone()),
            _ => None,
        });
        match latest {
            Some(message) => {
                self.cluster.network.count("messages without a read");
                self.inner.messages_written(run, messages - 1, vec![message]);
            }
            None => self.inner.message_arrived(run, messages, is_suspended),
        }
    }

    fn health_changed(&self, error: Option<JournalError>) {
        self.inner.health_changed(error);
    }
}

fn distort_recovery(flaw: Option<Flaw>, mut open: Vec<OpenCoordination>) -> Vec<OpenCoordination> {
    let is_decided = |it: &OpenCoordination| {
        it.records.iter().any(|(_, record)| matches!(record, Record::Decision { .. }))
    };
    match flaw {
        Some(Flaw::UndecidedNotRecovered) => open.retain(is_decided),
        Some(Flaw::PresumedCommit) => {
            for undecided in open.iter_mut().filter(|it| !is_decided(it)) {
                let at = undecided.records[0].0;
                undecided.records.push((at, rows::decision_record(Decision::Commit)));
            }
        }
        _ => {}
    }
    open
}

impl Journal for WrappedJournal {
    fn cluster(&self) -> &ClusterId {
        self.inner.cluster()
    }

    fn instance(&self) -> &InstanceId {
        self.inner.instance()
    }

    fn attach(&self, sink: Arc<dyn AnswerSink>) {
        let (journal, chains) = (Arc::downgrade(&self.inner), self.chains.clone());
        let (flaw, cluster) = (self.flaw, Arc::clone(&self.cluster));
        self.inner.attach(Arc::new(Sink { inner: sink, flaw, journal, chains, cluster }));
    }

    fn append(&self, batch: &mut Vec<Append>) {
        self.note_forced(batch);
        self.inner.append(batch);
    }

    fn find(&self, id: CoordinationId, reply: JournalReply<Option<StoredCoordination>>) {
        self.inner.find(id, reply);
    }

    fn find_all(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<StoredCoordination>>) {
        self.inner.find_all(ids, reply);
    }

    fn history(&self, filter: HistoryFilter, reply: JournalReply<Vec<StoredCoordination>>) {
        self.inner.history(filter, reply);
    }

    fn adopt(&self, stores: Vec<StoreName>, reply: JournalReply<Vec<OpenCoordination>>) {
        if self.flaw == Some(Flaw::RecoveryComesLate) && !self.has_recovered.is_on() {
            self.has_recovered.set(true);
            return reply.send(Ok(Vec::new()));
        }
        let flaw = self.flaw;
        let distort =
            move |open: Result<_, JournalError>| open.map(|open| distort_recovery(flaw, open));
        self.inner.adopt(stores, reply.from_answer(distort));
    }

    fn take_foreign_changes(&self) -> bool {
        self.flaw != Some(Flaw::RecoveryComesLate) && self.inner.take_foreign_changes()
    }

    fn new_changes(
        &self,
        seen: Vec<i64>,
        begun: Vec<CoordinationId>,
        reply: JournalReply<NewChanges>,
    ) {
        self.inner.new_changes(seen, begun, reply);
    }

    fn find_unknown(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<CoordinationId>>) {
        self.inner.find_unknown(ids, reply);
    }

    fn owners(&self, ids: Vec<InstanceId>, reply: JournalReply<Vec<crate::journal::OwnerState>>) {
        self.inner.owners(ids, reply);
    }

    fn is_alone(&self) -> bool {
        self.is_alone
    }

    fn records_votes(&self) -> bool {
        self.records_votes
    }

    fn keeps_sleepers(&self) -> bool {
        self.inner.keeps_sleepers()
    }

    fn runs(&self) -> Option<&dyn Runs> {
        Some(self)
    }

    fn status(&self, reply: JournalReply<JournalStatus>) {
        self.inner.status(reply);
    }

    fn retain_some(&self, age: Duration, which: Removable, at_most: u64, reply: JournalReply<u64>) {
        self.inner.retain_some(age, which, at_most, reply);
    }

    fn count_ended(&self, age: Duration, which: Removable, reply: JournalReply<u64>) {
        self.inner.count_ended(age, which, reply);
    }

    fn close(&self) {
        self.inner.close();
    }
}

impl Runs for WrappedJournal {
    fn is_enabled(&self) -> bool {
        self.inner.is_enabled()
    }

    fn enable(&self, reply: JournalReply<RunSupport>) {
        self.inner.enable(reply);
    }

    fn accepts_before_sync(&self) -> bool {
        self.chains.is_none()
    }

    fn writes_chains(&self) -> bool {
        self.chains.is_some()
    }

    fn append_chains(&self, batch: &mut Vec<Append>, chained: &[usize]) {
        self.cluster.network.count("chains");
        self.note_forced(batch);
        let chains = self.chains.as_ref().expect("it writes chains");
        self.inner.append(&mut chains.begin(std::mem::take(batch), chained));
    }

    fn read_run(&self, id: CoordinationId, query: RunQuery, reply: JournalReply<Option<RunLog>>) {
        self.inner.read_run(id, query, reply);
    }

    fn census(&self, _: CensusQuery, _: JournalReply<Census>) {
        unreachable!("the engine does not count runs for itself");
    }

    fn list_runs(&self, filter: RunFilter, reply: JournalReply<Vec<StoredCoordination>>) {
        self.inner.list_runs(filter, reply);
    }

    fn detects_frozen_owners(&self) -> bool {
        false
    }

    fn unattended(&self, reply: JournalReply<Vec<StoreName>>) {
        self.inner.unattended(reply);
    }

    fn adopt_unattended(&self, stores: Vec<StoreName>, reply: JournalReply<Vec<OpenCoordination>>) {
        self.inner.adopt_unattended(stores, reply);
    }
}
