//! The operator who runs finished runs again, and the invariants of reruns.
//!
//! A function passes all that it has received to each call. After a call that runs again, the
//! arguments of the later ones therefore differ from the original's.

use std::sync::Arc;

use super::super::checks::{Verdict, ensure};
use super::super::log::EPOCH;
use super::super::world::World;
use super::checks::history;
use super::function::TOPIC;
use super::program::request;
use super::{Flaw, Workflows};
use crate::base::reply::Reply;
use crate::model::ids::CoordinationId;
use crate::model::notes::RERUN_KEY;
use crate::model::request::RequestParts;
use crate::model::value::{Text, Value};
use crate::model::workflow::history::{CallKind, Entry};
use crate::model::workflow::rerun::{ENDING_KEY, Fate, Inheritance};
use crate::model::workflow::run::RunLog;
use crate::protocol::replica::Coordination;
use crate::protocol::workflow::{Answers, Call, Original, Task, children_of, facts, plan};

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

/// Damages the facts of the runs at one depth, as a faulty planner would.
fn plant(flaw: Flaw, facts: &mut Inheritance) {
    let depth = facts.of.as_str().matches("//").count();
    for call in &mut facts.calls {
        match flaw {
            Flaw::EffectForgotten(at) if at == depth && call.is_lasting => {
                (call.fate, call.completion) = (Fate::Dependent, None);
            }
            Flaw::CompensatedKeyKept(at) if at == depth && call.fate == Fate::Compensated => {
                (call.fate, call.is_chosen) = (Fate::Repeated, true);
            }
            _ => {}
        }
    }
}

fn names_in(facts: &Inheritance) -> Vec<Text> {
    let inner = facts.calls.iter().filter_map(|it| it.child.as_deref()).flat_map(names_in);
    facts.calls.iter().map(|it| it.target.name.clone()).chain(inner).collect()
}

impl Workflows {
    /// The facts of a run, unless it or one of its children is open.
    fn facts(&self, row: &Coordination) -> Option<Inheritance> {
        row.ended_at()?;
        let (id, history) = (&row.request.id, history(row));
        let entries: Arc<[Entry]> = super::checks::entries(row).cloned().collect();
        let (batches, messages) = (vec![entries], super::checks::messages(row));
        let log = RunLog { batches, messages, ..RunLog::default() };
        let children = children_of(id, &log).into_iter().filter_map(|id| self.row(&id));
        let children = children.map(|it| Some((it.request.id.clone(), self.facts(&it)?)));
        let program = self.program(id);
        let failed =
            history.calls.values().filter(|it| it.delivered_as.is_some() && !it.has_succeeded());
        let fatal = failed.map(|it| it.scheduled.path.as_str()).filter(|it| !program.catches(it));
        let ending =
            Value::Map(vec![("calls".into(), Value::List(fatal.map(Value::from).collect()))]);
        let error = &Value::Map(vec![(ENDING_KEY.into(), ending)]);
        let original = Original { request: &row.request, log: &log, error };
        let found = facts(original, children.collect::<Option<_>>()?);
        let mut found =
            found.map_err(|problem| self.network.fail(format!("{id}: {problem}"))).ok()?;
        let flaw = self.state().flaw;
        if let Some(flaw) = flaw {
            plant(flaw, &mut found);
        }
        Some(found)
    }

    /// The plan for a run. If the operator is asked, everything is kept.
    fn plan(&self, row: &Coordination) -> Option<Inheritance> {
        let facts = self.facts(row)?;
        let keep = names_in(&facts).into_iter().chain([TOPIC.into()]).collect();
        let answers = Answers { keep, ..Answers::default() };
        if history(row).is_stopped() {
            self.network.count("stopped reruns");
        } else if let Ok(planned) = plan(facts.clone(), &Answers::default(), &Value::Null) {
            return Some(planned);
        }
        plan(facts, &answers, &Value::Null).map_err(|problem| self.network.fail(problem)).ok()
    }

    /// Reruns a finished run, unless it is a child, has a rerun, or the faults have ended.
    pub(super) fn rerun(&self, world: &World, row: &Coordination) {
        let original = &row.request.id;
        let id = CoordinationId::new(&format!("{original}+")).unwrap();
        // A start that was aborted before its begin is not a run, and `rerun` does not find it.
        let is_run = !row.request.is_withdrawn();
        let is_due = is_run && self.state().reruns && !self.state().runs.contains_key(&id);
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
            let is_in_effect = same.has_succeeded() && !is_undone;
            let is_child = target.kind == CallKind::Child;
            ensure(is_child || !is_in_effect, "a call that is in effect takes effect again")?;
            let has_its_key =
                task.key.as_ref().is_some_and(|key| key.run == *id && key.path == task.path);
            ensure(!(is_undone && has_its_key), "a compensated call keeps its key")?;
            self.network.count(if has_its_key { "inherited keys" } else { "new keys" });
        }
        Ok(())
    }
}
