//! Finds the coordinations and events that concern a person, and reads their footprints.
//!
//! Invariant: a search fails if a record cannot be read. It never skips one.

use std::collections::HashSet;
use std::sync::Arc;

use super::removal::{whole_of, with_parts};
use super::runs::{RunFilter, RunQuery};
use super::{HistoryFilter, Journal, JournalError, StoredCoordination, Texts};
use crate::base::reply::answer_of;
use crate::model::ids::CoordinationId;
use crate::model::outcome::{Decision, TransactionState};
use crate::model::record::Record;
use crate::model::request::CoordinationRequest;
use crate::model::run::RunLog;
use crate::model::stream::StreamEvent;
use crate::model::value::Value;
use crate::protocol::footprint::{
    Change, Footprint, Mention, Progress, Subject, Syntaxes, texts_in,
};
use crate::protocol::workflow::History;
use crate::protocol::workflow::dispatch::Schedule;

const PAGE: usize = 200;
const EVENTS_PER_PAGE: usize = 1000;

/// A coordination, a queue or a schedule, as an erasure sees it.
#[derive(Clone, Debug)]
pub struct Traced {
    /// The request.
    pub request: Arc<CoordinationRequest>,
    /// The run or the choreographed saga that it is a part of.
    pub whole: Option<CoordinationId>,
    /// Whether it has finished.
    pub is_finished: bool,
    /// Whether it is a run whose outcome is final.
    pub is_sealed: bool,
    /// Whether its id or any of its records mentions the subject.
    pub mention: Mention,
    /// Whether it is a schedule whose current definition may mention the subject.
    pub is_defined_by_subject: bool,
    /// The ids of the messages in its inbox.
    pub messages: Vec<String>,
    /// What its operations have written.
    pub changes: Vec<Change>,
}

/// An event that still has its data.
#[derive(Clone, Debug)]
pub struct TracedEvent {
    /// The event, without its data.
    pub event: StreamEvent,
    /// Whether its data or the id of its stream mentions the subject.
    pub mention: Mention,
}

/// A search for one person.
#[derive(Clone, Debug)]
pub struct Search {
    /// The person.
    pub subject: Subject,
    /// The syntax of each store that runs statements.
    pub syntaxes: Syntaxes,
}

impl Search {
    /// Finds the coordinations that mention the subject, or that have one of the `names` as a key,
    /// a value or a name in a statement. Queues and schedules need only contain it.
    pub async fn find(
        &self,
        journal: &dyn Journal,
        names: Vec<String>,
    ) -> Result<Vec<Traced>, JournalError> {
        let words = [self.subject.words(), names.clone()].concat();
        let texts = Texts::with_fragments(&words, &self.subject.fragments());
        let names: HashSet<String> = names.into_iter().collect();
        let is_wanted = |traced: &Traced| {
            let has_name = |change: &Change| {
                let mut all = change.fields.values().chain(&change.values).chain(&change.names);
                all.any(|it| names.contains(it))
            };
            traced.mention != Mention::None
                || traced.request.is_dispatcher()
                || traced.changes.iter().any(has_name)
                || texts_in(&traced.request.metadata).iter().any(|it| names.contains(it))
        };
        let (mut found, mut runs) = (Vec::new(), Vec::new());
        each_containing(journal, texts.clone(), |stored| match stored.run {
            Some(_) => runs.push(stored),
            None => found.extend(Some(self.trace(stored, RunLog::default())).filter(is_wanted)),
        })
        .await?;
        if let Some(port) = journal.runs() {
            let filter = RunFilter { texts, limit: usize::MAX, ..RunFilter::default() };
            runs.extend(answer_of(|reply| port.list_runs(filter, reply)).await?);
        }
        let mut seen: HashSet<_> = found.iter().map(|it| it.request.id.clone()).collect();
        for stored in runs {
            if seen.insert(stored.request.id.clone()) {
                found.extend(self.read(journal, stored).await?.filter(is_wanted));
            }
        }
        Ok(found)
    }

    /// Reads these coordinations and the parts of the finished ones, oldest first.
    pub async fn read_with_parts(
        &self,
        journal: &dyn Journal,
        ids: &[CoordinationId],
    ) -> Result<Vec<Traced>, JournalError> {
        let mut found = Vec::new();
        for stored in with_parts(journal, ids).await? {
            found.extend(self.read(journal, stored).await?);
        }
        Ok(found)
    }

    /// Finds the events that mention the subject, and those of these streams.
    pub async fn find_events(
        &self,
        journal: &dyn Journal,
        streams: &HashSet<String>,
    ) -> Result<Vec<TracedEvent>, JournalError> {
        let (mut found, mut after) = (Vec::new(), 0);
        let port = journal.streams().filter(|_| journal.lacks_streams().is_none());
        let Some(port) = port else { return Ok(found) };
        loop {
            let page = answer_of(|reply| port.read_all(after, EVENTS_PER_PAGE, reply)).await?;
            let Some(last) = page.last() else { return Ok(found) };
            after = last.position;
            for mut event in page {
                let values = [std::mem::take(&mut event.data), std::mem::take(&mut event.metadata)];
                let is_empty = |value: &Value| matches!(value, Value::Map(it) if it.is_empty());
                let [data, metadata] = values.each_ref().map(|it| self.subject.in_value(it));
                let mention = data.max(metadata).max(self.subject.in_text(event.stream.as_str()));
                let is_wanted = mention != Mention::None || streams.contains(event.stream.as_str());
                if is_wanted && !values.iter().all(is_empty) {
                    found.push(TracedEvent { event, mention });
                }
            }
        }
    }

    /// `None` if the coordination has been removed in the meantime.
    async fn read(
        &self,
        journal: &dyn Journal,
        stored: StoredCoordination,
    ) -> Result<Option<Traced>, JournalError> {
        let log = match journal.runs().filter(|_| stored.run.is_some()) {
            Some(port) => {
                let id = stored.request.id.clone();
                answer_of(|reply| port.read_run(id, RunQuery::ALL, reply)).await?
            }
            None => Some(RunLog::default()),
        };
        Ok(log.map(|log| self.trace(stored, log)))
    }

    fn trace(&self, stored: StoredCoordination, log: RunLog) -> Traced {
        let (subject, request) = (&self.subject, Arc::clone(&stored.request));
        let (history, is_finished) = (History::of(&log), stored.completed_at.is_some());
        let (mut changes, mut is_defined_by_subject) = (Vec::new(), false);
        let mut mention = Footprint::of_steps(&stored.steps).mention(subject);
        if request.is_dispatcher() {
            let schedule = Schedule::of(&log);
            let definition = schedule.state().definition.as_ref();
            is_defined_by_subject =
                definition.is_some_and(|it| it.footprint().mention(subject) != Mention::None);
        } else {
            let is_aborted = stored.state == TransactionState::Aborted;
            let (request, steps, history) = (&*request, &stored.steps[..], &history);
            let progress = Progress { request, steps, history, is_aborted, is_finished };
            changes = progress.changes(&self.syntaxes, subject);
            mention = mention.max(subject.in_id(request.id.as_str()));
        }
        let messages = log.messages.iter().map(|message| message.id.to_string()).collect();
        let is_sealed = log.summary.is_sealed;
        for record in records_of(stored, log) {
            mention = mention.max(record.footprint(&history).mention(subject));
        }
        let whole = whole_of(&request);
        Traced {
            request,
            whole,
            is_finished,
            is_sealed,
            mention,
            is_defined_by_subject,
            messages,
            changes,
        }
    }
}

/// Rebuilds records that have all the data that a journal keeps of a coordination, except its
/// steps. The patterns are exhaustive, so that a new field must be added here.
fn records_of(stored: StoredCoordination, log: RunLog) -> Vec<Record> {
    let StoredCoordination {
        request,
        owner,
        epoch,
        locks,
        decision,
        reason,
        outcome,
        stores,
        steps: _,
        run: _,
        state: _,
        created_at: _,
        updated_at: _,
        completed_at: _,
    } = stored;
    let RunLog { batches, messages, summary, abort_reason: _ } = log;
    let decision = decision.unwrap_or(Decision::Abort);
    let mut records = vec![
        Record::Begin { request, owner, epoch, locks, stores: Vec::new() },
        Record::Decision { decision, reason, read_only: Vec::new(), receipts: Vec::new() },
    ];
    records.extend(outcome.map(|outcome| Record::End { outcome, stores, steps: Vec::new() }));
    records.extend((0..).zip(batches).map(|(number, entries)| Record::History {
        number,
        entries,
        status: Arc::clone(&summary.status),
    }));
    records
        .extend((0..).zip(messages).map(|(number, message)| Record::Message { number, message }));
    records
}

/// Visits the coordinations whose rows may contain one of the strings, newest first.
pub(super) async fn each_containing(
    journal: &dyn Journal,
    texts: Option<Texts>,
    mut visit: impl FnMut(StoredCoordination),
) -> Result<(), JournalError> {
    let mut filter = HistoryFilter { texts, limit: PAGE, ..HistoryFilter::default() };
    let mut seen = HashSet::new();
    loop {
        let page = answer_of(|reply| journal.history(filter.clone(), reply)).await?;
        let until = page.last().map(|last| last.created_at);
        let is_last = page.len() < filter.limit;
        // Pages overlap, because several coordinations may begin in the same microsecond.
        let ids = page.iter().map(|stored| stored.request.id.clone()).collect();
        page.into_iter().filter(|it| !seen.contains(&it.request.id)).for_each(&mut visit);
        if is_last {
            return Ok(());
        }
        if until == filter.until {
            filter.limit *= 2;
        }
        (seen, filter.until) = (ids, until);
    }
}
