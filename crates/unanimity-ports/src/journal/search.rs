//! Finds the coordinations and events that concern a person, and reads their footprints.
//!
//! Invariant: a search fails if a record cannot be read. It never skips one.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use futures_util::future::try_join_all;

use super::notices::{Forwarded, OperatorAction, Topic};
use super::removal::{parts_of, whole_of, with_parts};
use super::runs::{RunFilter, RunQuery};
use super::streams::Streams;
use super::unstarted::Unstarted;
use super::{HistoryFilter, Journal, JournalError, NoteChange, StoredCoordination, Texts};
use crate::base::reply::answer_of;
use crate::model::ids::{CoordinationId, StreamId};
use crate::model::outcome::{Decision, TransactionState};
use crate::model::privacy::SUBJECT_KEY;
use crate::model::record::Record;
use crate::model::request::CoordinationRequest;
use crate::model::stream::{Snapshot, StreamEvent};
use crate::model::value::Value;
use crate::model::workflow::run::RunLog;
use crate::protocol::footprint::{
    Change, EarlierGenerations, Footprint, Ids, Mention, Progress, Subject, Syntaxes, texts_in,
};
use crate::protocol::workflow::History;
use crate::protocol::workflow::dispatch::Schedule;

const PAGE: usize = 200;
const SNAPSHOTS_PER_PAGE: usize = 16;
const EVENTS_PER_PAGE: usize = 1000;
/// The stored name of the entry with which a later generation of a run begins.
const CONTINUED: &str = "continued";

/// A coordination, a queue or a schedule, as an erasure sees it.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent findings")]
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
    /// Whether it has one of the person's ids outside of a statement.
    pub has_id: bool,
    /// The run to which it forwards its messages, if it is a debounced run.
    pub joined: Option<CoordinationId>,
    /// Whether it is a schedule whose current definition may mention the subject.
    pub is_defined_by_subject: bool,
    /// What remains of its earlier generations, if it is a run that has continued as new.
    pub earlier: Option<EarlierGenerations>,
    /// The ids of the messages in its inbox.
    pub messages: Vec<String>,
    /// What its operations have written.
    pub changes: Vec<Change>,
}

/// What an erasure has found in an event stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamPart {
    /// The data and metadata of an event.
    Data,
    /// The stream's snapshot.
    Snapshot,
    /// The id of the stream, the type of an event or the id of its coordination. These stay.
    Names,
}

/// A part of an event stream that may be the person's.
#[derive(Clone, Debug)]
pub struct TracedEvent {
    /// Which part it is.
    pub part: StreamPart,
    /// The stream.
    pub stream: StreamId,
    /// The version of the event, or of the snapshot.
    pub version: u64,
    /// The position of the event and the coordination that appended it, for [`StreamPart::Data`].
    pub origin: Option<(u64, CoordinationId)>,
    /// Whether the part, or the id of its stream, mentions the subject.
    pub mention: Mention,
    /// Whether it has one of the person's ids.
    pub has_id: bool,
    /// The subject in the event's metadata.
    pub owner: Option<Value>,
}

/// A search for one person.
#[derive(Clone, Debug)]
pub struct Search {
    /// The person.
    pub subject: Subject,
    /// The ids of the person's rows.
    pub ids: Ids,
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
        let words =
            [self.subject.words(), names.clone(), self.ids.texts().cloned().collect()].concat();
        let fragments = [self.subject.fragments(), self.ids.uuids().cloned().collect()].concat();
        let texts = Texts::with_fragments(&words, &fragments);
        let names: HashSet<String> = names.into_iter().collect();
        let is_wanted = |traced: &Traced| {
            let has_name = |change: &Change| {
                let mut all = change.fields.values().chain(&change.values).chain(&change.names);
                all.any(|it| names.contains(it))
            };
            traced.mention != Mention::None
                || traced.has_id
                || traced.request.is_dispatcher()
                || traced.joined.as_ref().is_some_and(|run| names.contains(run.as_str()))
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

    /// Deletes the notices that may be about the person, or that have one of the `names`, and
    /// returns their number. Nothing depends on a notice, so none is left for a review.
    pub async fn erase_notices(
        &self,
        journal: &dyn Journal,
        names: &HashSet<String>,
    ) -> Result<u64, JournalError> {
        let Some(port) = journal.notices() else { return Ok(0) };
        // The reason of an action has a date and a time, in which any small number may occur.
        let is_number = self.subject.words().iter().any(|it| it.parse::<u64>().is_ok());
        let least = if is_number { Mention::Certain } else { Mention::Possible };
        let is_about = |text: &str| {
            let run = text.split_once("//").map_or(text, |(run, _)| run);
            names.contains(text) || names.contains(run) || self.subject.in_text(text) >= least
        };
        let mut delete = Vec::new();
        for topic in [Topic::Refused, Topic::Waiting] {
            for (key, notice) in topic.between(None, None).read::<Unstarted>(port).await? {
                let traced = self.trace(notice.stored(), RunLog::default());
                let mut texts = texts_in(&traced.request.metadata);
                texts.extend(traced.request.operations.iter().flat_map(|it| texts_in(&it.body)));
                let is_named = names.contains(traced.request.id.as_str())
                    || texts.iter().any(|it| names.contains(it));
                delete.extend(
                    (traced.mention != Mention::None || traced.has_id || is_named).then_some(key),
                );
            }
        }
        for (key, it) in Topic::Action.between(None, None).read::<OperatorAction>(port).await? {
            delete.extend(
                it.id.iter().chain([&it.did, &it.why]).any(|it| is_about(it)).then_some(key),
            );
        }
        for (key, it) in Topic::Command.between(None, None).read::<Forwarded>(port).await? {
            let is_named = is_about(it.id.as_str()) || it.reason.as_deref().is_some_and(is_about);
            delete.extend(is_named.then_some(key));
        }
        let count = delete.len() as u64;
        if count > 0 {
            answer_of(|reply| port.post_notices(NoteChange { put: Vec::new(), delete }, reply))
                .await?;
        }
        Ok(count)
    }

    /// Finds the runs that have continued as new and have no label that says whose they are, and
    /// the transactions and children of their earlier generations.
    pub async fn find_continued(&self, journal: &dyn Journal) -> Result<Vec<Traced>, JournalError> {
        let mut found = Vec::new();
        let Some(port) = journal.runs() else { return Ok(found) };
        let texts = Texts::new(&[CONTINUED.to_owned()]);
        let filter = RunFilter { texts, limit: usize::MAX, ..RunFilter::default() };
        for stored in answer_of(|reply| port.list_runs(filter, reply)).await? {
            if !stored
                .request
                .labels()
                .any(|(name, value)| name == SUBJECT_KEY && !value.trim().is_empty())
            {
                found.extend(self.read(journal, stored).await?.filter(|it| it.earlier.is_some()));
            }
        }
        let runs = found.iter().map(|it| (it.request.id.clone(), it.request.incarnation()));
        let runs: HashMap<_, _> = runs.collect();
        let earlier: HashMap<_, _> =
            found.iter().filter_map(|it| Some((it.request.id.clone(), it.earlier?))).collect();
        for part in parts_of(journal, &runs).await? {
            let has_begun = |run: CoordinationId| {
                earlier.get(&run).is_some_and(|it| it.have_begun(run.as_str(), &part.request))
            };
            if whole_of(&part.request).is_some_and(has_begun) {
                found.extend(self.read(journal, part).await?);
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

    /// Finds the events and snapshots that mention the subject or an id, and the events of these
    /// streams.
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
            let Some(last) = page.last() else { break };
            after = last.position;
            for event in page {
                self.trace_event(event, streams, &mut found);
            }
        }
        let snapshotted = answer_of(|reply| port.streams_with_snapshots(reply)).await?;
        for some in snapshotted.chunks(SNAPSHOTS_PER_PAGE) {
            for snapshot in load_snapshots(port, some).await? {
                self.trace_snapshot(snapshot, &mut found);
            }
        }
        Ok(found)
    }

    fn trace_event(
        &self,
        event: StreamEvent,
        streams: &HashSet<String>,
        found: &mut Vec<TracedEvent>,
    ) {
        let StreamEvent {
            stream,
            version,
            kind,
            data,
            metadata,
            position,
            coordination,
            recorded_at: _,
        } = event;
        let (subject, values) = (&self.subject, [data, metadata]);
        let in_stream = subject.in_text(stream.as_str());
        let in_names = subject.in_text(&kind).max(subject.in_id(coordination.as_str()));
        if in_names != Mention::None || in_stream != Mention::None && version == 1 {
            found.push(names_of(stream.clone(), version));
        }
        let [data, metadata] = values.each_ref().map(|it| subject.in_value(it));
        let mention = data.max(metadata).max(in_stream).max(in_names.min(Mention::Possible));
        let has_id = values.iter().any(|it| self.ids.occur_in("", it));
        let is_wanted = mention != Mention::None || has_id || streams.contains(stream.as_str());
        let is_empty = |value: &Value| matches!(value, Value::Map(it) if it.is_empty());
        if is_wanted && !values.iter().all(is_empty) {
            let (part, origin) = (StreamPart::Data, Some((position, coordination)));
            let owner = values[1].get(SUBJECT_KEY).cloned();
            found.push(TracedEvent { part, stream, version, origin, mention, has_id, owner });
        }
    }

    fn trace_snapshot(&self, snapshot: Snapshot, found: &mut Vec<TracedEvent>) {
        let is_erased = snapshot.is_erased();
        let Snapshot { stream, version, state, taken_at: _ } = snapshot;
        let in_stream = self.subject.in_text(stream.as_str());
        if in_stream != Mention::None {
            found.push(names_of(stream.clone(), version));
        }
        let mention = self.subject.in_value(&state).max(in_stream);
        let has_id = self.ids.occur_in("", &state);
        if !is_erased && (mention != Mention::None || has_id) {
            let part = StreamPart::Snapshot;
            found.push(TracedEvent {
                part,
                stream,
                version,
                origin: None,
                mention,
                has_id,
                owner: None,
            });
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
        let (mut mention, mut has_id) = self.findings(&Footprint::of_steps(&stored.steps));
        if request.is_dispatcher() {
            let schedule = Schedule::of(&log);
            let definition = schedule.state().definition.as_ref();
            is_defined_by_subject = definition
                .is_some_and(|it| self.findings(&it.footprint()) != (Mention::None, false));
        } else {
            let is_aborted = stored.state == TransactionState::Aborted;
            let (request, steps, history) = (&*request, &stored.steps[..], &history);
            let progress = Progress { request, steps, history, is_aborted, is_finished };
            changes = progress.changes(&self.syntaxes, subject);
            mention = mention.max(subject.in_id(request.id.as_str()));
            mention = changes.iter().map(|change| change.mention).fold(mention, Mention::max);
            has_id |= self.ids.occur_in("", &request.id.as_str().into());
        }
        let messages = log.messages.iter().map(|message| message.id.to_string()).collect();
        let earlier = EarlierGenerations::of(log.batches.iter().flat_map(|it| it.iter()));
        let (is_sealed, joined) = (log.summary.is_sealed, stored.joined().cloned());
        for record in records_of(stored, log) {
            let found = self.findings(&record.footprint(&history));
            (mention, has_id) = (mention.max(found.0), has_id || found.1);
        }
        let whole = whole_of(&request);
        Traced {
            request,
            whole,
            is_finished,
            is_sealed,
            mention,
            has_id,
            joined,
            is_defined_by_subject,
            earlier,
            messages,
            changes,
        }
    }

    fn findings(&self, footprint: &Footprint<'_>) -> (Mention, bool) {
        (footprint.mention(&self.subject), footprint.has_any(&self.ids))
    }
}

fn names_of(stream: StreamId, version: u64) -> TracedEvent {
    let (part, mention) = (StreamPart::Names, Mention::Possible);
    TracedEvent { part, stream, version, origin: None, mention, has_id: false, owner: None }
}

async fn load_snapshots(
    port: &dyn Streams,
    streams: &[StreamId],
) -> Result<Vec<Snapshot>, JournalError> {
    let loads =
        streams.iter().map(|it| answer_of(move |reply| port.load_snapshot(it.clone(), reply)));
    let found = try_join_all(loads.collect::<Vec<_>>()).await?;
    Ok(found.into_iter().flatten().collect())
}

/// Overwrites the snapshots of these streams. Returns the streams that have since got a newer one.
pub async fn erase_snapshots(
    journal: &dyn Journal,
    streams: &[StreamId],
) -> Result<Vec<StreamId>, JournalError> {
    let mut changed = Vec::new();
    let Some(port) = journal.streams() else { return Ok(changed) };
    for some in streams.chunks(SNAPSHOTS_PER_PAGE) {
        for snapshot in load_snapshots(port, some).await? {
            let stream = snapshot.stream.clone();
            if !answer_of(|reply| port.save_snapshot(snapshot.erased(), reply)).await? {
                changed.push(stream);
            }
        }
    }
    Ok(changed)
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
    let mut records =
        vec![Record::begin(request, owner, epoch, locks), Record::decision(decision, reason)];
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
