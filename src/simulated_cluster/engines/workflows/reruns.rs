//! The operator who runs finished runs again, and the invariants of reruns.
//!
//! A function passes all that it has received to each call. After a call that runs again, the
//! arguments of the later ones therefore differ from the original's.

use std::sync::Arc;

use super::super::checks::{Verdict, ensure};
use super::super::log::EPOCH;
use super::super::world::World;
use super::Workflows;
use super::checks::{history, returned};
use super::program::request;
use crate::base::reply::Reply;
use crate::model::history::{CallKind, Entry};
use crate::model::ids::CoordinationId;
use crate::model::notes::RERUN_KEY;
use crate::model::request::RequestParts;
use crate::model::rerun::Inheritance;
use crate::model::run::RunLog;
use crate::model::value::Value;
use crate::protocol::replica::Coordination;
use crate::protocol::workflow::{Call, Original, Task, children_of, plan};

/// The request of a run, with what it inherits.
pub(super) fn inheriting(
    mut parts: RequestParts,
    inheritance: Option<&Inheritance>,
) -> RequestParts {
    if let Value::Map(metadata) = &mut parts.metadata {
        metadata.extend(inheritance.map(|it| (RERUN_KEY.into(), it.to_value().unwrap())));
    }
    parts
}

impl Workflows {
    /// The plan for a run, unless it or one of its children is open.
    fn plan(&self, row: &Coordination) -> Option<Inheritance> {
        row.ended_at()?;
        let (id, history) = (&row.request.id, history(row));
        let entries: Arc<[Entry]> = super::checks::entries(row).cloned().collect();
        let (batches, messages) = (vec![entries], super::checks::messages(row));
        let log = RunLog { batches, messages, ..RunLog::default() };
        let children = children_of(id, &log).into_iter().filter_map(|id| self.row(&id));
        let children = children.map(|it| Some((it.request.id.clone(), self.plan(&it)?)));
        let last = history.calls.values().filter(|it| it.delivered_as.is_some());
        let last = last.max_by_key(|it| it.delivered_as).and_then(|it| history.completion_of(it));
        let error = last.as_ref().and_then(|it| it.error_message());
        let program = self.program(id);
        let is_uncaught = |call: &Call| !program.catches(&call.scheduled.path);
        let has_failed = returned(row).is_none()
            && history
                .calls
                .values()
                .any(|it| it.delivered_as.is_some() && !it.has_succeeded() && is_uncaught(it));
        let error = error.filter(|_| has_failed).unwrap_or_default();
        let original = Original { request: &row.request, log: &log, error };
        let planned = plan(original, children.collect::<Option<_>>()?, None);
        planned.map_err(|problem| self.network.fail(format!("{id}: {problem}"))).ok()
    }

    /// Reruns a finished run, unless it is a child, has a rerun, or the faults have ended.
    pub(super) fn rerun(&self, world: &World, row: &Coordination) {
        let original = &row.request.id;
        let id = CoordinationId::new(&format!("{original}+")).unwrap();
        let is_due = self.state().reruns && !self.state().runs.contains_key(&id);
        // A power failure must not undo the end of the original.
        let is_durable = !self.cluster.leader().disk.is_unsynced(original, "end");
        if !is_due || !is_durable || row.request.parent().is_some() || !self.network.chance(10) {
            return;
        }
        let process = world.processes[self.network.below(world.processes.len())].as_ref();
        let Some((process, inheritance)) = process.zip(self.plan(row)) else { return };
        let program = self.program(original);
        self.register(&id, || program);
        let parts = request(&id, (0, EPOCH + self.network.now()), None);
        let parts = inheriting(parts, Some(&inheritance));
        let engine = process.coordinator.clone();
        let start = move || engine.coordinate(parts, None, Reply::new(drop));
        process.host.inbox.add(self.network.now(), start);
    }

    /// Checks an attempt of `call`, or of its compensation, against all earlier runs of a rerun.
    pub(super) fn check_rerun(&self, row: &Coordination, call: &Call, task: &Task) -> Verdict {
        ensure(!call.is_reused(), "a reused call is attempted or compensated")?;
        let original_of = |row: &Coordination| {
            let original = self.row(&row.request.inheritance().unwrap()?.of)?;
            // A child that the original has not started names the original of its parent.
            let depth = |it: &Coordination| it.request.id.as_str().matches("//").count();
            (depth(&original) == depth(row)).then_some(original)
        };
        for earlier in std::iter::successors(original_of(row), |it| original_of(it)) {
            let history = history(&earlier);
            let same = history.call_at(&task.path).map(|it| &history.calls[&it]);
            let Some(same) = same.filter(|it| !it.is_reused()) else { continue };
            let (target, id) = (&same.scheduled.target, &earlier.request.id);
            let facts = self.with_run(id, |run| run.calls.get(&task.path).copied());
            let is_undone = facts.unwrap_or_default().is_undone;
            let is_once = target.kind == CallKind::Transaction || target.is_pivot;
            let is_in_effect = same.has_succeeded() && !is_undone;
            ensure(!(is_once && is_in_effect), "a call that is in effect takes effect again")?;
            let has_its_key =
                task.key.as_ref().is_some_and(|key| key.run == *id && key.path == task.path);
            ensure(!(is_undone && has_its_key), "a compensated call keeps its key")?;
            self.network.count(if has_its_key { "inherited keys" } else { "new keys" });
        }
        Ok(())
    }
}
