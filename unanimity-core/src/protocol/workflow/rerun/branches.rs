//! Decides which calls of a history followed which others.
//!
//! A call follows every call that had ended before it was made. The exception is a parallel branch:
//! a task that had already made a call follows nothing that ended outside of it afterwards.

use std::collections::BTreeMap;
use std::iter::successors;

use crate::model::rerun::EarlierCall;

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
