//! Separates the failures that have ended a run from those that its function has handled.
//!
//! A call that the function has abandoned, after a timeout or in a race, counts as a failure.

use std::collections::BTreeMap;

use super::branches::task_of;
use super::plan::{Item, dependents, moments};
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
    let is_fatal = |item: &Item<'_>| {
        // The function has survived an error if a later call could raise it again.
        item.error().filter(|it| run_error.contains(it)).is_some_and(|error| {
            let last = latest[error];
            !moments([item], |it| it.ended).precedes((&last.earlier.path, last.made), &starts)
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

/// Reuses the failures that the function has handled by changing something else. If such a call
/// succeeded now, both it and its alternative would be in effect.
pub(super) fn keep_handled(items: &mut [Item<'_>]) {
    let (starts, is_cleanup) =
        (moments(&*items, |it| it.made), dependents(items, |it| it.is_fatal));
    let in_effect =
        items.iter().zip(is_cleanup).filter(|(it, cleans)| it.is_in_effect() && !cleans);
    let in_effect: Vec<_> = in_effect.map(|(it, _)| it).collect();
    let is_handled = |item: &Item<'_>| {
        let (task, ended) = (task_of(&item.earlier.path), moments([item], |it| it.ended));
        let is_alternative = |other: &&Item<'_>| {
            let is_retry =
                other.name() == item.name() && other.earlier.digest == item.earlier.digest;
            // A loop has only continued with its next item.
            let is_next = other.is_in_loop && task_of(&other.earlier.path) == task;
            (is_retry || !is_next) && ended.precedes((&other.earlier.path, other.made), &starts)
        };
        let later = &in_effect[in_effect.partition_point(|it| it.made <= item.ended)..];
        matches!(item.earlier.fate, Fate::Repeated | Fate::Rejected)
            && !item.is_fatal
            && later.iter().any(is_alternative)
    };
    let handled: Vec<_> = items.iter().map(is_handled).collect();
    for (item, _) in items.iter_mut().zip(handled).filter(|(_, is_handled)| *is_handled) {
        item.earlier.fate = Fate::Reused;
    }
}
