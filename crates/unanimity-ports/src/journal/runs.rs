//! The port for workflow runs: their histories, their inboxes, and the index that finds them.
//!
//! Duties of an adapter, in addition to those of a [`Journal`]:
//! 1. It accepts a run's records by the rules of [`crate::protocol::workflow::admit`]. A message
//!    needs no epoch, and gets the next number of its inbox.
//! 2. It keeps a run's history and messages until the run is removed, and removes them with it.
//!    It drops those that the run's status no longer keeps ([`Kept`]).
//! 3. [`Journal::adopt`] takes over a suspended run once it is due or has a new message.
//! 4. It reports each message through [`super::AnswerSink::message_arrived`]: to the sender's
//!    process before it acknowledges the message, and to the run's owner as soon as it can. A
//!    suspension that [`Record::offers_run`] is reported like a message.
//! 5. It reports each batch with a published value to every process, and returns such a batch only
//!    once it is on disk.

use std::sync::{Arc, Mutex};

use super::{
    Append, HistoryFilter, Journal, JournalError, JournalReply, JournalStatus, OpenCoordination,
    StoredCoordination, Texts,
};
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::model::ids::{CoordinationId, InstanceId, StoreName};
use crate::model::outcome::Decision;
use crate::model::record::Record;
use crate::model::time::Timestamp;
use crate::model::workflow::census::{CensusQuery, RunCount};
use crate::model::workflow::dispatcher;
use crate::model::workflow::queue::QueueLoad;
use crate::model::workflow::run::{Kept, RunLog, RunState};
use crate::protocol::workflow::resolve_arguments;

/// Whether a journal accepts the records of runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunSupport {
    /// It does.
    Enabled,
    /// It cannot without an administrator. The string says why, and what to do.
    Missing(String),
}

/// Which records of a run to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunQuery {
    /// The number of the first message.
    pub messages_from: u64,
    /// Whether to read the history.
    pub with_history: bool,
    /// The number of the first batch of the history.
    pub batches_from: u64,
}

impl RunQuery {
    /// All records.
    pub const ALL: Self = Self { messages_from: 0, with_history: true, batches_from: 0 };

    /// Whether the reader can rebuild the run's shared values, some of which are in its request.
    /// The reader of a stream asks for no messages, and needs no such values.
    pub fn needs_request(self) -> bool {
        self.with_history && self.batches_from == 0 && self.messages_from != u64::MAX
    }

    /// Whether a record belongs to the result.
    pub fn wants(self, record: &Record) -> bool {
        match record {
            Record::History { number, .. } => self.with_history && *number >= self.batches_from,
            Record::Message { number, .. } => *number >= self.messages_from,
            _ => false,
        }
    }
}

/// A filter for listing runs, newest first.
#[derive(Clone, Debug, Default)]
pub struct RunFilter {
    /// Only runs of the workflow with this store name.
    pub workflow: Option<StoreName>,
    /// Only these states; empty for all.
    pub states: Vec<RunState>,
    /// Only runs that have all of these labels.
    pub labels: Vec<(String, String)>,
    /// Only runs that sort before this start time and id, which are those of the previous page's
    /// last run.
    pub before: Option<(Timestamp, CoordinationId)>,
    /// Only runs whose history or messages contain one of these strings. May return a few false
    /// positives.
    pub texts: Option<Texts>,
    /// The maximum number of runs.
    pub limit: usize,
    /// Whether the journal may omit the arguments of runs, and the results of completed ones.
    pub is_summary: bool,
    /// With `is_summary`, asks a journal in PostgreSQL to keep the arguments that are small.
    pub keeps_small_arguments: bool,
}

impl RunFilter {
    /// Whether neither the caller nor the search needs arguments and results.
    pub fn omits_values(&self) -> bool {
        self.is_summary && self.texts.is_none()
    }

    /// Whether the run passes the filter, ignoring the limit and the strings.
    pub fn matches(&self, stored: &StoredCoordination) -> bool {
        let request = &stored.request;
        let has = |(name, value): &(String, String)| {
            request.labels().any(|label| label == (name.as_str(), value.as_str()))
        };
        request.is_workflow_run()
            && self.workflow.as_ref().is_none_or(|store| request.stores[0] == *store)
            && (self.states.is_empty() || self.states.contains(&stored.run_state()))
            && self.labels.iter().all(has)
            && self
                .before
                .as_ref()
                .is_none_or(|(at, id)| (stored.created_at, &request.id) < (*at, id))
    }

    /// Whether every run that passes is open, and not suspended.
    pub(super) fn wants_only_awake(&self) -> bool {
        use RunState::{Asleep, Completed, Failed, Joined, Queued};
        !self.states.is_empty()
            && !self
                .states
                .iter()
                .any(|it| matches!(it, Asleep | Completed | Failed | Joined | Queued))
    }

    /// Sorts the runs, and keeps the first page.
    pub fn page(&self, mut runs: Vec<StoredCoordination>) -> Vec<StoredCoordination> {
        runs.sort_unstable_by(|a, b| {
            (b.created_at, &b.request.id).cmp(&(a.created_at, &a.request.id))
        });
        runs.truncate(self.limit);
        runs
    }

    /// The filter that finds the candidates in a journal without an index of runs, whose runs are
    /// all from earlier releases. `None` if none of those can pass.
    pub fn without_index(&self) -> Option<HistoryFilter> {
        use RunState::{Parked, Retrying, Waiting};
        let is_new_state = |state: &RunState| matches!(state, Waiting | Retrying | Parked);
        let are_states_new = !self.states.is_empty() && self.states.iter().all(is_new_state);
        // A history omits queues and schedules, so it would be scanned in vain.
        let is_dispatcher = dispatcher::stores().any(|it| self.workflow.as_ref() == Some(&it));
        if self.texts.is_some() || are_states_new || is_dispatcher {
            return None;
        }
        Some(HistoryFilter {
            kind: Some(crate::model::request::CoordinationType::SagaOrchestration),
            store: self.workflow.as_ref().map(ToString::to_string),
            until: self.before.as_ref().map(|(at, _)| *at),
            open: self.wants_only_awake(),
            limit: usize::MAX,
            ..HistoryFilter::default()
        })
    }

    /// Selects the first page from the candidates of [`Self::without_index`].
    pub fn select(&self, mut candidates: Vec<StoredCoordination>) -> Vec<StoredCoordination> {
        candidates.retain(|stored| self.matches(stored));
        self.page(candidates)
    }
}

/// What monitoring reads from a journal. Its cost is bounded by the limit of the query.
#[derive(Clone, Debug, Default)]
pub struct Census {
    /// The status, without its counts.
    pub status: JournalStatus,
    /// The runs. Queues and schedules are counted under their reserved workflows.
    pub counts: Vec<RunCount>,
    /// The load of each queue.
    pub queues: Vec<(CoordinationId, QueueLoad)>,
    /// The parked sagas and transactions. The engine adds them.
    pub parked: Vec<CoordinationId>,
}

impl Census {
    /// The filter that lists the queues.
    pub fn queue_filter() -> RunFilter {
        let is_queue = |it: &StoreName| dispatcher::workflow_of(it) == Some(dispatcher::QUEUE);
        let workflow = dispatcher::stores().find(is_queue);
        RunFilter { workflow, limit: usize::MAX, ..RunFilter::default() }
    }

    /// Takes the loads from the result of [`Self::queue_filter`].
    pub fn add_queues(&mut self, queues: &[StoredCoordination]) {
        self.queues.extend(queues.iter().filter_map(|it| {
            Some((it.request.id.clone(), it.run.as_ref()?.status.load.as_deref()?.clone()))
        }));
    }
}

/// The part of a [`Journal`] that stores workflow runs. Every result reflects all earlier appends.
pub trait Runs: Journal {
    /// Whether [`Runs::enable`] has succeeded. Until then, no run may get a record.
    fn is_enabled(&self) -> bool {
        true
    }

    /// Prepares the tables of runs if that is possible now, and starts watching for messages.
    fn enable(&self, reply: JournalReply<RunSupport>) {
        reply.send(Ok(RunSupport::Enabled));
    }

    /// Whether an accepted record is acknowledged before it is on disk.
    fn accepts_before_sync(&self) -> bool {
        false
    }

    /// Whether it supports [`Runs::append_chains`]. That suits a journal in which even an accepted
    /// record costs a commit.
    fn writes_chains(&self) -> bool {
        false
    }

    /// Like [`Journal::append`], but each record whose position is in `chained` continues the chain
    /// of the previous one. The first record of a chain is not lazy. After the rejection of one
    /// that is neither lazy nor a message, the rest of its chain gets [`super::Answer::Skipped`].
    fn append_chains(&self, _batch: &mut Vec<Append>, _chained: &[usize]) {
        unreachable!("this journal does not write chains");
    }

    /// The number of values that this process has sent to starts that had a host, counted before
    /// their responses. While it stays the same, a sender need not look for a host. `None` if the
    /// journal cannot tell.
    fn sends_to_joined_starts(&self) -> Option<u64> {
        None
    }

    /// Whether no coordination has this id. The result may not reflect lazy appends.
    fn is_unused(&self, id: CoordinationId, reply: JournalReply<bool>) {
        let is_unknown = |ids: Result<Vec<CoordinationId>, JournalError>| Ok(!ids?.is_empty());
        self.find_unknown(vec![id], reply.from_answer(is_unknown));
    }

    /// Adopts the suspended runs that were reported as woken. For each workflow, `wanted` has the
    /// number of runs that the caller can use. A journal may adopt more, and other coordinations.
    fn adopt_woken(
        &self,
        wanted: Vec<(StoreName, usize)>,
        reply: JournalReply<Vec<OpenCoordination>>,
    ) {
        let stores = wanted.into_iter().filter(|(_, most)| *most > 0).map(|(store, _)| store);
        self.adopt(stores.collect(), reply);
    }

    /// Reads a run's records. `None` if there is no such coordination.
    fn read_run(&self, id: CoordinationId, query: RunQuery, reply: JournalReply<Option<RunLog>>);

    /// Reads all records of several runs, in the order of `ids`.
    fn read_runs(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<Option<RunLog>>>) {
        let logs = ids.iter().map(|_| Ok(None)).collect();
        let gathered = Arc::new(Mutex::new(Gathered { logs, reply: Some(reply) }));
        for (position, id) in ids.into_iter().enumerate() {
            let gathered = Arc::clone(&gathered);
            let keep = move |log: Result<Option<RunLog>, JournalError>| {
                lock(&gathered).logs[position] = log;
            };
            self.read_run(id, RunQuery::ALL, Reply::new(keep));
        }
    }

    /// Lists runs, newest first.
    fn list_runs(&self, filter: RunFilter, reply: JournalReply<Vec<StoredCoordination>>);

    /// Counts the runs. Without an index of runs, a journal reports none.
    fn census(&self, query: CensusQuery, reply: JournalReply<Census>);

    /// The live instances. Unlike [`Journal::status`], this must stay cheap in a large journal.
    fn instances(&self, reply: JournalReply<Vec<InstanceId>>) {
        let alive = |status: Result<JournalStatus, JournalError>| Ok(status?.instances_alive);
        self.status(reply.from_answer(alive));
    }

    /// Whether the coordinations of a process that is alive but frozen are eventually adopted.
    fn detects_frozen_owners(&self) -> bool {
        true
    }

    /// The first store of each open coordination, except the runs that sleep beyond
    /// [`crate::model::workflow::sleep::READY`]. A store may be repeated.
    fn unattended(&self, reply: JournalReply<Vec<StoreName>>) {
        reply.send(Ok(Vec::new()));
    }

    /// Like [`Journal::adopt`], but takes a suspended run only if it has a new message.
    fn adopt_unattended(&self, _: Vec<StoreName>, reply: JournalReply<Vec<OpenCoordination>>) {
        reply.send(Ok(Vec::new()));
    }
}

/// The results of several reads. It sends them when the last read drops it.
struct Gathered {
    logs: Vec<Result<Option<RunLog>, JournalError>>,
    reply: Option<JournalReply<Vec<Option<RunLog>>>>,
}

impl Drop for Gathered {
    fn drop(&mut self) {
        if let Some(reply) = self.reply.take() {
            reply.send(std::mem::take(&mut self.logs).into_iter().collect());
        }
    }
}

/// Selects the workflows that have a run with a wake-up time up to `$1`. It visits one entry of the
/// index per workflow.
pub const DUE_WORKFLOWS: &str = "WITH RECURSIVE names(workflow) AS (\
         SELECT min(workflow) FROM workflow_runs WHERE wake_at IS NOT NULL \
         UNION ALL SELECT (SELECT min(r.workflow) FROM workflow_runs r \
             WHERE r.wake_at IS NOT NULL AND r.workflow > names.workflow) \
         FROM names WHERE names.workflow IS NOT NULL) \
     SELECT workflow FROM names WHERE (SELECT min(r.wake_at) FROM workflow_runs r \
         WHERE r.wake_at IS NOT NULL AND r.workflow = names.workflow) <= $1";

/// Builds the result of a read. `records` must be in order within each kind. A record beyond the
/// summary's counts is ignored, and so is a repeat.
pub fn log_of(
    stored: &StoredCoordination,
    query: RunQuery,
    records: impl IntoIterator<Item = Record>,
) -> Result<RunLog, String> {
    let summary = stored.run.as_deref().cloned().unwrap_or_default();
    let is_aborted = stored.decision == Some(Decision::Abort) && !summary.is_sealed;
    let reason = || stored.reason.as_ref().map_or("it was aborted", |reason| &reason.message);
    let mut log =
        RunLog { abort_reason: is_aborted.then(|| reason().to_owned()), ..RunLog::default() };
    let batches = if query.with_history { summary.batches } else { 0 };
    let mut next_batch = query.batches_from.max(stored.kept().first_batch);
    let mut next_message = query.messages_from.max(stored.kept().first_message);
    for record in records {
        match record {
            Record::History { number, mut entries, .. }
                if number == next_batch && number < batches =>
            {
                if query.needs_request() {
                    resolve_arguments(&mut entries, &stored.request);
                }
                log.batches.push(entries);
                next_batch += 1;
            }
            Record::Message { number, message }
                if number == next_message && number < summary.messages =>
            {
                log.messages.push(Arc::clone(&message));
                next_message += 1;
            }
            _ => {}
        }
    }
    if next_batch < batches || next_message < summary.messages {
        return Err(format!(
            "the run '{}' has {} of its {batches} history records, and {next_message} of its {} \
             messages",
            stored.request.id, next_batch, summary.messages
        ));
    }
    Ok(RunLog { summary, ..log })
}

/// The kind and number under which a SQL journal stores a record in `workflow_records`.
pub fn key_of(record: &Record) -> Option<(&'static str, i64)> {
    match record {
        Record::History { number, .. } | Record::Message { number, .. } => {
            Some((record.kind(), i64::try_from(*number).unwrap_or(i64::MAX)))
        }
        _ => None,
    }
}

/// Each kind in `workflow_records`, with the number below which its records are dropped.
pub fn first_keys(kept: Kept) -> [(&'static str, i64); 2] {
    [("history", kept.first_batch), ("message", kept.first_message)]
        .map(|(kind, number)| (kind, i64::try_from(number).unwrap_or(i64::MAX)))
}

/// Whether a run keeps the record with this kind and number.
pub fn is_kept(kept: Kept, (kind, number): (&str, i64)) -> bool {
    first_keys(kept).iter().all(|first| first.0 != kind || first.1 <= number)
}

/// Gives a message the next number of its run's inbox.
pub fn number_message(stored: &StoredCoordination, record: &mut Record) {
    if let Record::Message { number, .. } = record {
        *number = stored.run.as_ref().map_or(0, |run| run.messages);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_journal_without_an_index_is_not_scanned_for_queues_and_schedules() {
        let scans = |name: &str| {
            let filter = RunFilter { workflow: dispatcher::store_of(name), ..RunFilter::default() };
            filter.without_index().is_some()
        };
        assert!(!scans(dispatcher::QUEUE));
        assert!(!scans(dispatcher::SCHEDULE));
        assert!(scans("checkout"));
    }
}
