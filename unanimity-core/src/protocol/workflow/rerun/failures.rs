//! Separates the failures that have ended a run from those that its function has handled.
//!
//! A call that the function has abandoned, after a timeout or in a race, counts as a failure.

use std::collections::{BTreeMap, BTreeSet};

use super::super::history::History;
use super::branches::{lineage, task_of};
use super::loops::{Loop, note_scalars};
use super::plan::{Item, moments};
use crate::model::history::Completion;
use crate::model::rerun::Fate;

/// What the error of a run contains if a timeout has caused it.
const TIMEOUT: &str = "TimeoutError";

impl Item<'_> {
    /// The first line of the error that the function has received.
    fn error(&self) -> Option<&str> {
        let received =
            self.earlier.completion.as_ref().filter(|_| self.call.delivered_as.is_some());
        received.and_then(Completion::error_message)?.lines().next()
    }
}

/// Marks the failures that the error of the run quotes.
pub(super) fn mark_fatal(items: &mut [Item<'_>], run_error: &str) {
    let starts = moments(&*items, |it| it.made);
    let latest: BTreeMap<_, _> = items.iter().filter_map(|it| Some((it.error()?, it))).collect();
    let last_calls: BTreeMap<_, _> = items.iter().map(|it| (it.name(), it)).collect();
    let place = |it: &Item<'_>| (it.name().to_owned(), task_of(&it.earlier.path).to_owned());
    let last_in_task: BTreeMap<_, _> = items.iter().map(|it| (place(it), it)).collect();
    let is_quoted = |error: &&str| run_error.lines().any(|line| line.ends_with(error));
    let is_fatal = |item: &Item<'_>| {
        // The function has survived an error if it went on to the same step, or the same error.
        item.error().filter(is_quoted).is_some_and(|error| {
            let ended = moments([item], |it| it.ended);
            let follows = |it: &Item<'_>| ended.precedes((&it.earlier.path, it.made), &starts);
            ![latest[error], last_calls[item.name()], last_in_task[&place(item)]]
                .into_iter()
                .any(follows)
        })
    };
    let fatal: Vec<_> = items.iter().map(is_fatal).collect();
    let is_timeout = !fatal.contains(&true) && run_error.contains(TIMEOUT);
    let timeout = items.iter().filter_map(|it| it.timed_out).max().filter(|_| is_timeout);
    for (item, is_fatal) in items.iter_mut().zip(fatal) {
        item.is_fatal = is_fatal;
        if let Some(moment) = timeout.filter(|it| item.timed_out == Some(*it)) {
            (item.is_fatal, item.ended) = (true, moment);
        }
    }
}

/// Marks the calls with which the function has reacted to the end of the run: those that it made
/// directly after a fatal failure or a cancellation, and the calls that those have led to.
pub(super) fn mark_cleanup(items: &mut [Item<'_>], cancelled: Option<usize>) {
    let task = |it: &Item<'_>| task_of(&it.earlier.path).to_owned();
    let fatal = items.iter().filter(|it| it.is_fatal);
    let mut causes: BTreeMap<_, _> = fatal.map(|it| (it.ended, task(it))).collect();
    let (mut cleaning, mut begun) = (BTreeSet::new(), BTreeSet::new());
    for item in items {
        let own = task(item);
        // A parallel branch may just be resumed by the same event.
        let is_new = begun.insert(own.clone());
        let is_caused =
            causes.get(&item.cause).is_some_and(|it| is_new || lineage(it).any(|it| it == own));
        if is_caused || cancelled == Some(item.cause) || cleaning.contains(&own) {
            item.earlier.is_cleanup = true;
            causes.insert(item.ended, own.clone());
            cleaning.insert(own);
        }
    }
}

/// Reuses the failures that the function has handled by changing something else. If such a call
/// succeeded now, both it and its alternative would be in effect.
pub(super) fn keep_handled(items: &mut [Item<'_>], history: &History) {
    let is_handled = |it: &Item<'_>| !it.call.has_succeeded() && !it.is_fatal;
    let names: BTreeSet<_> =
        items.iter().filter(|it| is_handled(it)).map(|it| it.earlier.target.name.clone()).collect();
    if !names.is_empty() {
        note_scalars(items, history);
    }
    let loops: BTreeMap<_, _> = names.iter().map(|it| (it.as_str(), Loop::of(it, items))).collect();
    let starts = moments(&*items, |it| it.made);
    let effects = items.iter().enumerate().filter(|(_, it)| it.is_in_effect());
    let effects: Vec<_> = effects.filter(|(_, it)| !it.earlier.is_cleanup).collect();
    let first: BTreeMap<_, _> = items.iter().rev().map(|it| (it.name(), it.made)).collect();
    // An alternative may have had its effect although it has failed.
    let doubts = items
        .iter()
        .filter(|it| it.earlier.fate == Fate::Repeated && !it.earlier.target.is_read_only);
    let doubts: BTreeMap<_, _> = doubts.map(|it| (it.cause, it.name())).collect();
    let fatal: BTreeSet<_> = items.iter().filter(|it| it.is_fatal).map(Item::name).collect();
    // Whether the failure is kept, and if so, whether it has an alternative that lasts.
    let judged = |index: usize| {
        let item = &items[index];
        let (calls, ended) = (&loops[item.name()], moments([item], |it| it.ended));
        let later = &effects[effects.partition_point(|(_, it)| it.made <= item.ended)..];
        // If another step has ended the run, the loop was content with the items that it had.
        let is_accepted = fatal.iter().any(|it| *it != item.name());
        let mut alternatives = later.iter().filter(|&&(position, other)| {
            (is_accepted || !calls.separates(item, (position, other)))
                && ended.precedes((&other.earlier.path, other.made), &starts)
        });
        // A step that was first called earlier begins the next item of a loop.
        let is_later = |it: &&str| first[it] > first[item.name()] || calls.is_single();
        let is_in_doubt = doubts.get(&item.ended).is_some_and(is_later);
        match alternatives.next() {
            Some((_, it)) => Some((index, it.earlier.is_lasting)),
            None => (is_in_doubt || calls.has_retried(index, items)).then_some((index, false)),
        }
    };
    let failed = (0..items.len()).filter(|it| is_handled(&items[*it]));
    let failed =
        failed.filter(|it| matches!(items[*it].earlier.fate, Fate::Repeated | Fate::Rejected));
    for (index, is_lasting) in failed.filter_map(judged).collect::<Vec<_>>() {
        let earlier = &mut items[index].earlier;
        (earlier.fate, earlier.is_lasting) = (Fate::Reused, earlier.is_lasting || is_lasting);
    }
    for (index, marks) in loops.into_values().flat_map(|it| it.marked) {
        items[index].earlier.marks.extend(marks);
    }
}
