//! Separates the failures that have ended a run from those that its function has handled.
//!
//! A call that the function has abandoned, after a timeout or in a race, counts as a failure.

use std::collections::{BTreeMap, BTreeSet};

use super::branches::{lineage, task_of};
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

/// Marks the failures that the error of the run quotes. Returns whether a timeout has ended the run
/// although no call was open, as in a wait for a message.
pub(super) fn mark_fatal(items: &mut [Item<'_>], run_error: &str) -> bool {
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
            // A child with a handle can fail while the function is still starting others.
            let same_step = [last_calls[item.name()], last_in_task[&place(item)]];
            let same_step = same_step.into_iter().filter(|_| item.earlier.target.id.is_none());
            !same_step.chain([latest[error]]).any(follows)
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
    is_timeout && timeout.is_none()
}

/// Marks the calls with which the function has reacted to the end of the run: those that it made
/// directly after a fatal failure or the `interruption`, and the calls that those have led to.
pub(super) fn mark_cleanup(items: &mut [Item<'_>], interruption: Option<usize>) {
    let task = |it: &Item<'_>| task_of(&it.earlier.path).to_owned();
    let fatal = items.iter().filter(|it| it.is_fatal);
    let mut causes: BTreeMap<_, _> = fatal.map(|it| (it.ended, task(it))).collect();
    let failed = moments(items.iter().filter(|it| it.is_fatal), |it| it.ended);
    let received = items.iter().filter(|it| it.call.delivered_as.is_some());
    let received: BTreeMap<_, _> = received.map(|it| (it.ended, task(it))).collect();
    // A task that waits for several branches learns of a failure with the outcome of another one.
    let is_joined = |it: &Item<'_>| {
        let own = task(it);
        let is_branch = |other: &String| *other != own && lineage(other).any(|it| it == own);
        failed.of(&own).is_some_and(|at| at < it.cause)
            && received.get(&it.cause).is_some_and(is_branch)
    };
    // A branch that the failure has cancelled abandons its call, and then runs its cleanup.
    let abandoned =
        items.iter().filter(|it| it.call.delivered_as.is_none() && it.timed_out.is_none());
    let abandoned: BTreeMap<_, _> = abandoned.map(|it| (task(it), it.made)).collect();
    let is_cancelled = |it: &Item<'_>| {
        let is_next = abandoned.get(&task(it)).is_some_and(|made| *made < it.cause);
        is_next && failed.of("").is_some_and(|at| at <= it.cause)
    };
    let joined: Vec<_> = items.iter().map(|it| is_joined(it) || is_cancelled(it)).collect();
    let (mut cleaning, mut begun) = (BTreeSet::new(), BTreeSet::new());
    for (item, is_joined) in items.iter_mut().zip(joined) {
        let own = task(item);
        // A parallel branch may just be resumed by the same event.
        let is_new = begun.insert(own.clone());
        let is_caused =
            causes.get(&item.cause).is_some_and(|it| is_new || lineage(it).any(|it| it == own));
        if is_caused || is_joined || interruption == Some(item.cause) || cleaning.contains(&own) {
            item.earlier.is_cleanup = true;
            causes.insert(item.ended, own.clone());
            cleaning.insert(own);
        }
    }
}

/// Reuses each failure after which the function has changed something. That change may be an
/// alternative to the failed call, and the history cannot tell. If the call succeeded now, both
/// would be in effect.
pub(super) fn keep_handled(items: &mut [Item<'_>]) {
    let starts = moments(&*items, |it| it.made);
    let chosen = |is_chosen: fn(&Item<'_>) -> bool| -> Vec<&Item<'_>> {
        items.iter().filter(|it| is_chosen(it)).collect()
    };
    let lasting = chosen(|it| it.earlier.lasts());
    let others = chosen(|it| it.call.has_succeeded() || it.is_in_doubt());
    // Whether the failure is kept, and if so, whether it has an alternative that lasts.
    let judged = |failed: &Item<'_>| {
        let ended = moments([failed], |it| it.ended);
        let is_alternative = |it: &&Item<'_>| {
            let is_retry = it.name() == failed.name() && it.earlier.digest == failed.earlier.digest;
            (it.is_in_effect() || it.is_in_doubt() || is_retry)
                && (!it.earlier.is_cleanup || failed.earlier.is_cleanup)
                && ended.precedes((&it.earlier.path, it.made), &starts)
        };
        let has_one = |all: &[&Item<'_>]| {
            all[all.partition_point(|it| it.made <= failed.ended)..].iter().any(is_alternative)
        };
        has_one(&others).then(|| has_one(&lasting))
    };
    let is_handled =
        |it: &Item<'_>| !it.is_fatal && !it.call.has_succeeded() && it.earlier.fate != Fate::Reused;
    let verdicts: Vec<_> =
        items.iter().map(|it| is_handled(it).then(|| judged(it)).flatten()).collect();
    for (item, is_lasting) in items.iter_mut().zip(verdicts) {
        if let Some(is_lasting) = is_lasting {
            if item.earlier.fate == Fate::Compensated {
                // A later rerun may make the call, which then needs a key that was never undone.
                item.earlier.key.path = format!("{}/again", item.earlier.key.path).into();
            }
            item.earlier.keep_failure(is_lasting);
        }
    }
}
