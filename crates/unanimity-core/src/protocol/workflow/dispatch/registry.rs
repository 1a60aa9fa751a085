//! The registry of workers: which instance executes which workflows. It is stored like a queue.
//!
//! Only the journal knows which instances are alive, so a reader combines the two into a
//! [`Roster`]. Invariant: a reader needs nothing from the registry's owner, which only compacts it.

use std::collections::{BTreeMap, BTreeSet};

use super::{Rules, restored};
use crate::model::ids::InstanceId;
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};
use crate::model::workflow::dispatcher::KEYS_PREFIX;
use crate::model::workflow::history::Entry;
use crate::model::workflow::queue::{Declaration, QueueEntry, Signature};
use crate::model::workflow::run::{Message, MessageBody, RunLog, RunState, RunStatus};
use crate::model::workflow::schedule::{REMOTE_ARGUMENTS, ScheduleDefinition};

/// From this number of instances on, those that have exited are removed.
const INSTANCES_UNCHECKED: usize = 8;
/// The number of workflows that are remembered without an instance.
const NAMES_MAX: usize = 1_000;

/// The live workers of a journal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roster {
    /// The live instances, including those that execute no workflow.
    pub alive: BTreeSet<InstanceId>,
    /// The live instances that execute workflows.
    pub workers: BTreeMap<InstanceId, Declaration>,
    /// Whether a live instance may execute workflows without saying so, as this one does if it
    /// cannot manage runs.
    pub has_unlisted: bool,
    /// The workflows that an instance has had, or that one has found runs of.
    pub known: BTreeSet<Text>,
    /// The latest signature with a [`Signature::keyed_queue`] of each workflow, even of one without
    /// an instance.
    pub signatures: BTreeMap<Text, Signature>,
}

impl Roster {
    /// A roster that rules nothing out.
    #[cfg(test)]
    pub(super) fn unlisted() -> Self {
        Self { has_unlisted: true, ..Self::default() }
    }

    /// Combines the registry's records with the instances that were alive afterwards.
    pub fn of(log: &RunLog, alive: impl IntoIterator<Item = InstanceId>) -> Self {
        let (mut workers, alive) =
            (restored::<Registry>(log).instances, BTreeSet::from_iter(alive));
        let known = workers.values().flat_map(|it| &it.workflows).map(|it| it.name.clone());
        let known = known.collect();
        let mut declared: Vec<_> = workers.iter().collect();
        declared.sort_by_key(|(id, _)| (alive.contains(*id), **id != InstanceId::nobody()));
        let signatures = declared.into_iter().flat_map(|(_, it)| &it.workflows);
        let signatures = signatures.filter(|it| it.keyed_queue.is_some());
        let signatures = signatures.map(|it| (it.name.clone(), it.clone())).collect();
        workers.retain(|instance, _| alive.contains(instance));
        Self { alive, workers, has_unlisted: false, known, signatures }
    }

    /// Whether any process may execute workflows.
    pub fn has_workers(&self) -> bool {
        self.has_unlisted || !self.workers.is_empty()
    }

    /// Whether a process may have this workflow.
    pub fn has(&self, workflow: &str) -> bool {
        self.has_unlisted || self.instances_with(workflow).next().is_some()
    }

    /// Whether the latest declaration of this workflow says that its runs join each other.
    pub fn joins(&self, workflow: &str) -> bool {
        let queue = self.signatures.get(workflow).and_then(|it| it.keyed_queue.as_ref());
        queue.is_some_and(|it| it.as_str().starts_with(KEYS_PREFIX))
    }

    pub(super) fn instances_with(&self, workflow: &str) -> impl Iterator<Item = &InstanceId> {
        let has_it = move |it: &Declaration| it.workflows.iter().any(|it| it.name == workflow);
        self.workers.iter().filter(move |(_, it)| has_it(it)).map(|(instance, _)| instance)
    }

    /// Whether the runs of `other` can only use processes that have this workflow too.
    pub(super) fn competes(&self, other: &str, workflow: &str) -> bool {
        let has_both = |instance| self.instances_with(workflow).any(|it| it == instance);
        self.has(other) && self.instances_with(other).all(has_both)
    }

    /// Whether a process that takes new work can call the workflow with a schedule's arguments.
    pub(super) fn can_run(&self, definition: &ScheduleDefinition) -> bool {
        let ScheduleDefinition { plan, arguments, .. } = definition;
        let [positional, named] = REMOTE_ARGUMENTS.map(|key| arguments.get(key));
        let given = positional.and_then(Value::as_list).map_or(0, |it| it.len() + 1);
        let is_given = |name: &Text| {
            named.unwrap_or(arguments).get(name).is_some()
                || plan.time_parameter.as_ref() == Some(name)
        };
        let fits = |it: &Signature| {
            it.name == plan.workflow && it.required.iter().skip(given).all(is_given)
        };
        let mut workers = self.workers.values().filter(|it| !it.is_closing);
        self.has_unlisted || workers.any(|it| it.workflows.iter().any(fits))
    }
}

/// The declarations. That of [`InstanceId::nobody`] has the workflows without an instance.
#[derive(Clone, Debug, Default)]
pub(super) struct Registry {
    instances: BTreeMap<InstanceId, Declaration>,
    changes: Vec<Entry>,
    has_new_declaration: bool,
}

fn entry_of(instance: &InstanceId, declaration: &Declaration) -> Entry {
    Entry::Queue(Box::new(QueueEntry::Declared(vec![(instance.clone(), declaration.clone())])))
}

impl Registry {
    fn apply(&mut self, instance: &InstanceId, declaration: Declaration) {
        if declaration.workflows.is_empty() {
            self.instances.remove(instance);
        } else {
            self.instances.insert(instance.clone(), declaration);
        }
    }

    fn note(&mut self, instance: &InstanceId, declaration: Declaration) {
        if self.instances.get(instance) != Some(&declaration) {
            self.changes.push(entry_of(instance, &declaration));
            self.apply(instance, declaration);
        }
    }

    fn remember(&mut self, workflows: &[Signature]) {
        let mut all = self.instances.get(&InstanceId::nobody()).cloned().unwrap_or_default();
        for signature in workflows {
            let new =
                Signature { required: Vec::new(), code: Text::default(), ..signature.clone() };
            match all.workflows.iter_mut().find(|it| it.name == new.name) {
                Some(known) if new.keyed_queue.is_some() => *known = new,
                Some(_) => {}
                None => all.workflows.push(new),
            }
        }
        all.workflows.drain(..all.workflows.len().saturating_sub(NAMES_MAX));
        self.note(&InstanceId::nobody(), all);
    }
}

impl Rules for Registry {
    fn load(&mut self, entries: &mut dyn Iterator<Item = &Entry>) {
        for entry in entries {
            if let Entry::Queue(entry) = entry
                && let QueueEntry::Declared(changed) = &**entry
            {
                for (instance, declaration) in changed {
                    self.apply(instance, declaration.clone());
                }
            }
        }
    }

    fn receive(&mut self, _: Timestamp, message: &Message) {
        let MessageBody::Declare(instance, declaration) = &message.body else { return };
        if *instance == InstanceId::nobody() {
            return self.remember(&declaration.workflows);
        }
        self.note(instance, declaration.clone());
        self.has_new_declaration = true;
    }

    fn take_changes(&mut self, _: bool) -> Vec<Entry> {
        std::mem::take(&mut self.changes)
    }

    fn snapshot(&self) -> Vec<Entry> {
        self.instances.iter().map(|(instance, it)| entry_of(instance, it)).collect()
    }

    fn entries_max(&self) -> usize {
        16 + 3 * self.instances.len()
    }

    fn status(&self) -> RunStatus {
        RunStatus { state: RunState::Waiting, ..RunStatus::default() }
    }

    fn take_new_declaration(&mut self) -> bool {
        std::mem::take(&mut self.has_new_declaration)
    }

    fn instances_to_check(&self, is_new: bool) -> Vec<InstanceId> {
        let matters = is_new && self.instances.len() >= INSTANCES_UNCHECKED;
        let instances = self.instances.keys().filter(|it| matters && **it != InstanceId::nobody());
        instances.cloned().collect()
    }

    fn found_workers(&mut self, dead: &[InstanceId], _: &Roster) {
        for instance in dead {
            if let Some(declaration) = self.instances.get(instance).cloned() {
                self.remember(&declaration.workflows);
                self.note(instance, Declaration::default());
            }
        }
    }
}
