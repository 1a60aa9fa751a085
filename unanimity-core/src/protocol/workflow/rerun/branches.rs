//! Decides which calls of a history depend on which others.
//!
//! The history does not show how values flow through the function, so a call depends on every call
//! that had ended before it was made. The exception is a parallel branch: a task that had already
//! made a call depends on nothing that ended outside of it afterwards. If such a task does use that
//! result, its arguments change, which `matching` notices.

use std::collections::BTreeMap;
use std::iter::successors;

/// The task that has made the call at this path.
pub(super) fn task_of(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(task, _)| task)
}

/// A task, and the tasks that have created it. The last one is empty, and stands for the run.
pub(super) fn lineage(task: &str) -> impl Iterator<Item = &str> {
    successors(Some(task), |task| {
        (!task.is_empty()).then(|| task.rsplit_once('.').map_or("", |(parent, _)| parent))
    })
}

/// For each task: the earliest of some moments in it, or in a task that it has created. A moment is
/// a position in the history.
#[derive(Debug, Default)]
pub(super) struct Earliest<'a>(BTreeMap<&'a str, usize>);

impl<'a> FromIterator<(&'a str, usize)> for Earliest<'a> {
    /// Collects the paths of calls, each with a moment.
    fn from_iter<I: IntoIterator<Item = (&'a str, usize)>>(calls: I) -> Self {
        let mut earliest = BTreeMap::new();
        for (path, moment) in calls {
            for task in lineage(task_of(path)) {
                earliest.entry(task).and_modify(|it| *it = moment.min(*it)).or_insert(moment);
            }
        }
        Self(earliest)
    }
}

impl Earliest<'_> {
    pub(super) fn of(&self, task: &str) -> Option<usize> {
        self.0.get(task).copied()
    }

    /// Whether a call, made at `moment`, depends on one of the calls that ended at these moments.
    /// `starts` has the moments at which all calls were made.
    pub(super) fn precedes(&self, (path, mut moment): (&str, usize), starts: &Self) -> bool {
        lineage(task_of(path)).any(|task| {
            let has_ended = self.0.get(task).is_some_and(|ended| *ended < moment);
            moment = starts.0.get(task).copied().unwrap_or(moment);
            has_ended
        })
    }
}
