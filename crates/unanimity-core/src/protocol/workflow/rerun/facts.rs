//! Reads what a finished run has done. Invariant: no effect of it or its originals is forgotten.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;
use std::sync::Arc;

use super::super::history::{Call, History};
use super::matching::digest_of;
use crate::model::ids::CoordinationId;
use crate::model::older;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::model::workflow::history::{
    CHECKPOINTS, CallKind, CallNumber, Completion, Entry, Event, Key,
};
use crate::model::workflow::rerun::{
    CANCEL, Cue, ENDING_KEY, EarlierCall, Fate, Inheritance, SEND, Seed,
};
use crate::model::workflow::run::{Message, MessageBody, RunLog};

/// Larger arguments are compared only by their digest.
const ARGUMENT_BYTES_MAX: usize = 1 << 20;

/// A finished run.
#[derive(Clone, Copy, Debug)]
pub struct Original<'a> {
    /// Its request. The operations are not used.
    pub request: &'a CoordinationRequest,
    /// Its records.
    pub log: &'a RunLog,
    /// The record of its error, or null.
    pub error: &'a Value,
}

/// The ids of the children that a run has started.
pub fn children_of(run: &CoordinationId, log: &RunLog) -> Vec<CoordinationId> {
    History::of(log).calls.values().filter_map(|call| call.child_in(run)).collect()
}

/// The paths that the error of a run lists as its "calls" or its "cleanup".
pub(super) fn paths_in<'a>(error: &'a Value, list: &str) -> BTreeSet<&'a str> {
    let paths = error.get(ENDING_KEY).and_then(|it| it.get(list)?.as_list());
    paths.into_iter().flatten().filter_map(Value::as_text).collect()
}

/// What a run has done, given the same for its children. An error says why it cannot be rerun.
pub fn facts(
    original: Original<'_>,
    children: BTreeMap<CoordinationId, Inheritance>,
) -> Result<Inheritance, String> {
    let (id, history) = (&original.request.id, History::of(original.log));
    if history.version.is_none() || history.is_too_new() {
        return Err("this release cannot read its history; start a new run instead".to_owned());
    }
    let inherited = original.request.inheritance().map_err(|error| error.to_string())?;
    let mut all = inherited.filter(|_| history.generation.is_none()).unwrap_or_else(|| {
        let carried = history
            .streams
            .carried()
            .map(|it| (it.stream.clone(), it.value.unpacked().into_owned()));
        let arguments = history.generation.as_ref().map(|it| it.arguments.clone());
        Inheritance { arguments, published: carried.collect(), ..Inheritance::empty(id.clone()) }
    });
    all.upgrade(false);
    let (numbers, mut calls): (Vec<_>, Vec<_>) =
        calls_of(original, &history, &all, children)?.into_iter().unzip();
    let is_timeout = mark_ending(&mut calls, original.error);
    mark_stale(&mut calls, &numbers, &history);
    let known: BTreeSet<_> = all.messages.iter().map(|it| it.id.clone()).collect();
    let messages = history.messages().map(|it| it.0).filter(|it| !known.contains(&it.id));
    let messages = messages.filter(|it| !history.forwarded.contains(&it.id));
    let messages = messages.filter(|it| matches!(it.body, MessageBody::Value { .. }));
    // Their starts have ended, so the rerun cannot return them.
    all.messages.extend(messages.map(|it| Arc::new(Message { lender: None, ..(**it).clone() })));
    (all.of, all.stores) = (id.clone(), history.stores.clone());
    all.dropped_topics.clear();
    let unused = all.calls.iter().enumerate().filter(|it| !history.by_origin.contains_key(&it.0));
    let unused: Vec<_> = unused.map(|it| it.1.clone()).collect();
    if unused.iter().any(|it| it.is_required) || calls.is_empty() && !unused.is_empty() {
        // This rerun has not caught up, so it passes on its inheritance with what it has added.
        for (number, call) in numbers.iter().zip(calls) {
            let own = &history.calls[number];
            match own.scheduled.origin.as_ref().and_then(|it| all.calls.get_mut(it.index?)) {
                _ if own.is_reused() || !call.has_effect() && call.is_stale => {}
                // A read that the stop has interrupted is no failure to replay.
                _ if !call.fate.keeps_key() || call.is_abandoned && call.target.is_read_only => {}
                Some(old) => *old = EarlierCall { made: old.made, ended: old.ended, ..call },
                None => all.calls.push(call),
            }
        }
        return Ok(all);
    }
    if !history.is_stopped() {
        (all.keep, all.allow, all.guarded) = Default::default();
    }
    let cleanup = calls.iter().find(|it| it.is_cleanup).map_or(history.events.len(), |it| it.made);
    let expiry = history.events[..cleanup].iter().rposition(|it| is_timeout && it.0 == Event::Time);
    let messages: BTreeMap<_, _> = all.messages.iter().map(|it| &it.id).zip(0..).collect();
    let cues = history.events.iter().map_while(|(event, at)| match event {
        Event::Result(call) => Some((Cue::Call(numbers.binary_search(call).ok()?), *at)),
        Event::Message(id) => Some((Cue::Message(*messages.get(id)?), *at)),
        Event::Time => Some((Cue::Time, *at)),
        Event::FunctionEnded => None,
    });
    all.script = cues.take(expiry.unwrap_or(usize::MAX)).collect();
    all.script_end = Timestamp::default();
    let started = original.request.incarnation().unwrap_or_default();
    let number = started.saturating_add_unsigned(history.generation_number());
    let seed = all.seed.get_or_insert(Seed { run: id.clone(), number, began_at: None });
    seed.began_at = seed.began_at.or(history.began_at).or(Some(Timestamp(started)));
    let (made, ended) = (history.events.len(), history.events.len());
    let unused = unused.into_iter().filter(|it| it.fate.keeps_key() || it.has_effect());
    calls.extend(unused.map(|it| EarlierCall { made, ended, is_skipped: true, ..it }));
    Ok(Inheritance { calls, ..all })
}

fn calls_of(
    original: Original<'_>,
    history: &History,
    inherited: &Inheritance,
    mut children: BTreeMap<CoordinationId, Inheritance>,
) -> Result<BTreeMap<CallNumber, EarlierCall>, String> {
    let (run, mut calls, mut events, mut timers) = (&original.request.id, BTreeMap::new(), 0, 0);
    for entry in original.log.batches.iter().flat_map(|it| it.iter()) {
        match entry {
            Entry::Scheduled(it) if it.undoes.is_none() => {
                let replaced = it.origin.as_ref().and_then(|it| inherited.calls.get(it.index?));
                // Version 4 has recorded the calls that it refused.
                let call = history.calls.get(&it.call);
                let Some(call) = call.filter(|it| replaced.is_some() || !it.is_reused()) else {
                    continue;
                };
                let child = call.child_in(run).and_then(|id| children.remove(&id));
                let call = earlier_call(run, history, call, replaced, child).ok_or_else(|| {
                    format!(
                        "retention or an erasure has removed records of its call of {}(); start a \
                         new run",
                        it.target.name
                    )
                })?;
                let made = history.events.len().min(events);
                calls.insert(it.call, EarlierCall { made, timers, ..call });
            }
            Entry::Completed { call, .. } => {
                if let Some(it) = calls.get_mut(call) {
                    let abandoned_by = events.saturating_sub(1).max(it.made);
                    it.ended = history.calls[call].delivered_as.unwrap_or(abandoned_by);
                }
            }
            Entry::Delivered { event, .. } => {
                timers += usize::from(*event == Event::Time);
                events += 1;
            }
            Entry::Published(it) if it.stream != CHECKPOINTS => {
                if let Some(call) = it.source.as_ref().and_then(|it| calls.get_mut(&it.0)) {
                    call.published.push((it.stream.clone(), it.value.unpacked().into_owned()));
                }
            }
            _ => {}
        }
    }
    Ok(calls)
}

/// Judges a call by itself. In a rerun, it may have `replaced` a call of that run's original.
fn earlier_call(
    run: &CoordinationId,
    history: &History,
    call: &Call,
    replaced: Option<&EarlierCall>,
    child: Option<Inheritance>,
) -> Option<EarlierCall> {
    let (path, target) = (call.scheduled.path.clone(), Arc::clone(&call.scheduled.target));
    let arguments = history.values.get(&call.scheduled.arguments)?;
    let (completion, digest) = (history.completion_of(call)?, digest_of(&arguments));
    let is_missing = child.is_none() && call.has_child;
    let child = child.map(Box::new).or_else(|| replaced.filter(|_| !is_missing)?.child.clone());
    let undoing = call.undone_by.and_then(|it| history.calls.get(&it));
    let reused = replaced.filter(|_| call.is_reused());
    let continued = replaced.filter(|it| it.fate.keeps_key());
    // A rejection says nothing about the earlier attempts with the key, in any run.
    let is_sole = call.attempts.count <= 1 && !call.attempts.is_in_doubt && continued.is_none();
    let fate = match (&completion, reused) {
        (_, Some(reused)) => reused.fate,
        _ if undoing.is_some_and(Call::has_succeeded) => Fate::Compensated,
        // A child that runs again inherits neither of these.
        (Completion::Returned(Value::Bool(false)), _) if target.name == SEND => Fate::Rejected,
        _ if target.name == CANCEL => Fate::Rejected,
        (Completion::Returned(_), _) => Fate::Reused,
        _ if is_missing => return None,
        _ if is_sole && child.is_none() && !call.has_effect() => match target.kind {
            CallKind::Transaction => Fate::Repeated,
            _ => Fate::Rejected,
        },
        _ => Fate::Repeated,
    };
    // Nothing is known about what the earlier generations of a child have done.
    let is_opaque = target.kind == CallKind::Child
        && child.as_ref().map_or(fate == Fate::Reused, |it| it.arguments.is_some());
    let is_once = target.kind == CallKind::Transaction || target.is_pivot || target.is_compensable;
    let former = continued.into_iter().flat_map(|it| it.former_digests.iter().chain([&it.digest]));
    let key = Key { run: run.clone(), generation: history.generation_number(), path: path.clone() };
    let key = continued.and_then(|it| it.key.clone()).unwrap_or(key);
    let is_abandoned = call.delivered_as.is_none() && !call.has_succeeded();
    Some(EarlierCall {
        former_digests: former.filter(|it| **it != digest).cloned().collect(),
        arguments: Some(arguments).filter(|it| it.json_size_bound() <= ARGUMENT_BYTES_MAX),
        made_at: continued.map_or(call.scheduled.at, |it| it.made_at),
        completion: (fate != Fate::Compensated || !call.has_succeeded()).then_some(completion),
        is_lasting: is_opaque || fate == Fate::Reused && is_once,
        is_abandoned: reused.map_or(is_abandoned, |it| it.is_abandoned),
        is_fatal: reused.is_some_and(|it| it.is_fatal),
        is_cleanup: history.abort_reason.is_some() && reused.is_some_and(|it| it.is_cleanup),
        key: Some(key),
        draws: call.scheduled.draws.as_deref().cloned().unwrap_or_default(),
        if_changed: "fail".into(),
        path,
        target,
        digest,
        fate,
        child,
        ..EarlierCall::default()
    })
}

/// Marks the failures that have ended the run, and the cleanup. Returns whether a timeout has.
fn mark_ending(calls: &mut [EarlierCall], error: &Value) -> bool {
    let (fatal, cleanup) = (paths_in(error, "calls"), paths_in(error, "cleanup"));
    let failed: Vec<_> = calls.iter().filter(|it| it.has_failed() && !it.is_abandoned).collect();
    // Earlier releases recorded no ending.
    let only = match failed[..] {
        [call @ EarlierCall { completion: Some(Completion::Raised { error: own, .. }), .. }] => {
            (error.get(ENDING_KEY).is_none() && older::texts::is_same_error(own, error))
                .then(|| call.clone())
        }
        _ => None,
    };
    for call in calls.iter_mut() {
        if let Some(only) = &only {
            let is_above = lineage(&only.path).any(|it| it == task_of(&call.path));
            call.is_fatal |= call.path == only.path;
            call.is_presumed = is_above && call.made > only.ended;
        }
        call.is_fatal |= fatal.contains(call.path.as_str());
        call.is_cleanup |= call.is_presumed || cleanup.contains(call.path.as_str());
    }
    if let Some(last) = calls.iter_mut().rfind(|it| !it.is_cleanup) {
        last.is_fatal |= last.is_abandoned;
    }
    let recorded = error.get(ENDING_KEY).map(|it| it.get("timeout") == Some(&Value::Bool(true)));
    recorded.unwrap_or_else(|| only.is_none() && older::texts::is_timeout(error))
}

/// Marks the calls that were made between a call and its compensation.
fn mark_stale(calls: &mut [EarlierCall], numbers: &[CallNumber], history: &History) {
    // The compensation of a draft does nothing once it is applied. The history does not say which.
    let applied = calls.iter().rposition(|it| it.is_draft("apply") && it.has_returned());
    let mut sources = BTreeMap::<usize, Vec<usize>>::new();
    for (index, call) in calls.iter_mut().enumerate() {
        let recorded = &history.calls[&numbers[index]];
        if call.is_draft("create") && Some(index) < applied {
            (call.fate, call.is_lasting) = (Fate::Reused, true);
            call.completion = history.completion_of(recorded);
        } else if let Some(undoing) = recorded.undone_by.filter(|_| call.runs_again()) {
            sources.entry(numbers.partition_point(|it| *it < undoing)).or_default().push(index);
        }
    }
    let all = Earliest::of(&*calls);
    for (end, sources) in sources {
        let undone = Earliest::of(sources.iter().map(|it| &calls[*it]));
        for call in &mut calls[sources[0]..end] {
            call.is_stale |= undone.precedes(call, &all);
        }
    }
}

/// The task that has made the call at this path.
pub(super) fn task_of(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(task, _)| task)
}

/// The task of a path, and the tasks that have created it. The last is empty, for the run.
pub(super) fn lineage(path: &str) -> impl Iterator<Item = &str> {
    successors(Some(task_of(path)), |task| {
        (!task.is_empty()).then(|| task.rsplit_once('.').map_or("", |(parent, _)| parent))
    })
}

/// For each task: when the first of some calls in it, or in its subtasks, was made, and ended.
///
/// A call follows every call that had ended before it was made. The exception is a parallel branch:
/// a task that had already made a call follows nothing that ended outside of it afterwards.
pub(super) struct Earliest(BTreeMap<String, (usize, usize)>);

impl Earliest {
    pub(super) fn of<'a>(calls: impl IntoIterator<Item = &'a EarlierCall>) -> Self {
        let mut earliest = BTreeMap::new();
        for call in calls {
            for task in lineage(&call.path) {
                let known = earliest.entry(task.to_owned()).or_insert((call.made, call.ended));
                *known = (call.made.min(known.0), call.ended.min(known.1));
            }
        }
        Self(earliest)
    }

    /// Whether a call followed one of these. `all` covers all calls of the run.
    pub(super) fn precedes(&self, call: &EarlierCall, all: &Self) -> bool {
        let mut moment = call.made;
        lineage(&call.path).any(|task| {
            let has_ended = self.0.get(task).is_some_and(|it| it.1 < moment);
            moment = all.0.get(task).map_or(moment, |it| it.0);
            has_ended
        })
    }
}
