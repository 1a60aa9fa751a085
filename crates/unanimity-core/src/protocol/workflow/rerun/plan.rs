//! Decides what a rerun must reach, from the facts of its original and the operator's answers.
//!
//! Invariant: a completed change runs again only if it was compensated, or with `from_step`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::facts::{Earliest, lineage, task_of};
use super::script::topic_of;
use super::stops::{RENEWED, advice, listed};
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};
use crate::model::workflow::history::{Author, CallKind, Completion};
use crate::model::workflow::rerun::{
    Cue, EarlierCall, Fate, Inheritance, Names, SEND, START, Seed,
};

/// The space for the arguments of all calls. The others are compared only by their digest.
const ARGUMENT_BYTES_MAX: usize = 8 << 20;

/// What the operator has decided. `keep` and `allow` also apply in children.
#[derive(Clone, Debug, Default)]
pub struct Answers {
    /// The step that runs again, with the plain steps after it.
    pub from_step: Option<Text>,
    /// See [`Inheritance::keep`].
    pub keep: Names,
    /// See [`Inheritance::allow`].
    pub allow: Names,
}

/// Plans a rerun from the facts of its original. An error says why it cannot start.
pub fn plan(
    mut all: Inheritance,
    answers: &Answers,
    arguments: &Value,
) -> Result<Inheritance, String> {
    // A new answer for a name replaces the one that a stopped rerun has passed on.
    all.keep.retain(|it| !answers.allow.contains(it) && answers.from_step.as_ref() != Some(it));
    all.allow.retain(|it| !answers.keep.contains(it));
    // The answer to a question lets the rerun start. It still stops if tasks overtake each
    // other or a cleanup may be repeated, until it gets that answer again.
    let (alike, cleanup) = (all.alike_closures(arguments), all.doubted_cleanup(arguments));
    let first =
        &(&(&answers.keep & &alike) - &all.keep) | &(&(&answers.allow & &cleanup) - &all.allow);
    all.guarded.retain(|it| !answers.keep.contains(it) && !answers.allow.contains(it));
    all.guarded.extend(first);
    all.keep.extend(answers.keep.iter().cloned());
    all.allow.extend(answers.allow.iter().cloned());
    if let Some(name) = &answers.from_step {
        all.choose(name)?;
    }
    let (mut doubts, mut room) = (Names::new(), ARGUMENT_BYTES_MAX);
    let source = all.settle(&mut doubts, &mut room, arguments);
    if doubts.is_empty() {
        return Ok(all);
    }
    let mut doubted = all.calls.iter().filter(|it| doubts.contains(&it.target.name));
    let keep = if doubted.any(|it| it.arguments.is_some() && all.has_renewed_value(it, arguments)) {
        RENEWED.to_owned()
    } else {
        advice("if they still hold", &all.of, "keep", &doubts)
    };
    Err(format!(
        "these calls or messages followed a step that was compensated, and may have been undone \
         with it: {}{keep}{}",
        listed(&doubts, "", ""),
        advice("to repeat the calls and await new messages", &all.of, "from_step", &source),
    ))
}

impl Inheritance {
    /// Marks the calls that the operator wants to run again, and those that followed them.
    fn choose(&mut self, name: &Text) -> Result<(), String> {
        let chosen: Vec<_> = self.calls.iter().filter(|it| it.target.name == *name).collect();
        if chosen.is_empty() {
            let steps = self.calls.iter().filter(|it| !it.is_internal());
            let names = listed(&steps.map(|it| it.target.name.clone()).collect(), "", "");
            let names = if names.is_empty() { "none" } else { &names };
            return Err(format!("it has no step named '{name}' (its steps: {names})"));
        }
        if !chosen.iter().all(|it| it.can_be_chosen()) {
            return Err(format!(
                "{name}() is still in effect, and never takes effect a second time; choose a later \
                 step, or start a new run"
            ));
        }
        let (chosen, all) = (Earliest::of(chosen), Earliest::of(&self.calls));
        for call in &mut self.calls {
            let is_chosen = call.target.name == *name;
            call.is_chosen |= is_chosen;
            call.is_lasting &= !(is_chosen && call.has_returned());
            call.is_free |= is_chosen || chosen.precedes(call, &all);
        }
        Ok(())
    }

    /// Completes the plan, and collects what needs an answer. Returns a `from_step` that is one.
    fn settle(&mut self, doubts: &mut Names, room: &mut usize, arguments: &Value) -> Names {
        self.link_messages();
        let mut source = None;
        for call in &mut self.calls {
            let (name, known) = (call.target.name.clone(), doubts.len());
            let is_kept = self.keep.contains(&name) || call.is_lasting || name == START;
            let (is_free, is_stale) = (call.is_free && !is_kept, call.is_stale && !is_kept);
            let is_optional = call.is_cleanup || call.is_skipped || self.allow.contains(&name);
            let is_undone = is_stale && (!call.has_effect() || call.is_draft(""));
            if call.fate == Fate::Reused && (is_free || is_undone) {
                call.fate = if call.is_chosen { Fate::Chosen } else { Fate::Dependent };
                (call.completion, call.published) = (None, Vec::new());
            } else if is_stale && !is_optional && call.fate == Fate::Reused && call.is_plain() {
                doubts.insert(name.clone());
            }
            if let Some(child) = call.child.as_mut().filter(|_| call.fate != Fate::Reused) {
                (child.keep, child.allow) = (self.keep.clone(), self.allow.clone());
                child.guarded.clone_from(&self.guarded);
                if is_free {
                    (child.seed, child.script, child.messages) = Default::default();
                }
                for inner in &mut child.calls {
                    inner.is_free |= is_free;
                    inner.is_stale |= is_stale;
                }
                let arguments = call.arguments.as_ref().unwrap_or(&Value::Null);
                child.settle(doubts, room, arguments);
            } else if let Some(child) = &mut call.child {
                child.shrink();
            }
            call.is_required =
                call.has_effect() && !is_optional && !(is_free && call.child.is_none());
            if call.fate == Fate::Compensated && call.runs_again() || doubts.len() > known {
                source.get_or_insert(name);
            }
        }
        self.mark_handled();
        self.choose_messages(doubts);
        self.cut_script(arguments);
        let mut tasks = BTreeMap::<Text, (usize, Names)>::new();
        for call in &self.calls {
            let (count, tasks) = tasks.entry(call.target.name.clone()).or_default();
            *count += 1;
            tasks.insert(task_of(&call.path).into());
        }
        for call in &mut self.calls {
            let (count, tasks) = &tasks[&call.target.name];
            // In a loop, a call with other arguments may be for another item.
            call.is_correctable &= call.is_fatal && *count == 1 && !call.is_free;
            // Tasks that share a list of items may divide it differently.
            call.needs_script = call.is_positional() && tasks.len() > 1 && *count > tasks.len();
            let size = call.arguments.as_ref().map_or(0, Value::json_size_bound);
            match room.checked_sub(size).filter(|_| !call.is_closure()) {
                Some(left) => *room = left,
                None => call.arguments = None,
            }
            let is_started = call.fate != Fate::Reused && !call.is_handled;
            self.taken_ids.extend(call.target.id.clone().filter(|_| is_started));
        }
        source.into_iter().collect()
    }

    /// Drops the results of a completed child that no later rerun can use.
    fn shrink(&mut self) {
        if !self.has_messages() {
            self.script.clear();
            self.calls.retain(|it| it.has_effect() || it.has_failed() || it.child.is_some());
            for call in &mut self.calls {
                (call.arguments, call.published) = (None, Vec::new());
                let is_needed = call.is_lasting || call.has_failed();
                call.completion.take_if(|_| !is_needed);
                call.child.iter_mut().for_each(|it| it.shrink());
            }
        }
    }

    /// Takes from each child the messages that this run will send again, or may not send at all.
    fn link_messages(&mut self) {
        let mut sent = BTreeMap::new();
        let free = self.calls.iter().filter(|it| it.is_free && !it.is_lasting);
        let lost: Names = free
            .flat_map(|it| &it.child)
            .flat_map(|it| &it.messages)
            .map(|it| it.id.clone())
            .collect();
        for call in self.calls.iter_mut().filter(|it| it.target.name == SEND) {
            call.is_free |= call.is_skipped || self.allow.contains(SEND);
            call.is_cleanup = false;
            // The id of the message is the idempotency key.
            let id = call.key.as_ref().map(|it| match it.generation {
                0 => format!("{}/{}", it.run, it.path),
                number => format!("{}/{number}:{}", it.run, it.path),
            });
            call.is_free |= id.as_deref().is_some_and(|it| lost.contains(it));
            sent.extend(id.map(|it| (it, call.is_free)));
        }
        for call in &mut self.calls {
            let Some(child) = &mut call.child else { continue };
            let mut withdrawn = BTreeSet::new();
            for message in &mut child.messages {
                if let Some(is_free) = sent.get(message.id.as_str()) {
                    // It is no response to a call of the child.
                    Arc::make_mut(message).sent_at = Timestamp(1);
                    withdrawn.extend(is_free.then(|| message.id.clone()));
                }
            }
            if !withdrawn.is_empty() {
                child.drop_messages(&withdrawn);
                child.calls.iter_mut().for_each(|it| it.is_skipped |= !it.is_lasting);
                call.fate = if call.is_chosen { Fate::Chosen } else { Fate::Dependent };
                (call.completion, call.is_chosen) = (None, true);
            }
        }
    }

    fn drop_messages(&mut self, ids: &Names) {
        let Some(first) = self.messages.iter().position(|it| ids.contains(&it.id)) else { return };
        let end = self.script.iter().position(|it| matches!(it.0, Cue::Message(at) if at >= first));
        self.script.truncate(end.unwrap_or(usize::MAX));
        let dropped = self.messages.iter().filter(|it| ids.contains(&it.id));
        self.dropped_topics.extend(dropped.filter_map(|it| topic_of(it)).cloned());
        self.messages.retain(|it| !ids.contains(&it.id));
    }

    /// A message may be a response to any call before it, so those calls must be reused.
    fn choose_messages(&mut self, doubts: &mut Names) {
        let first = |is_it: fn(&EarlierCall) -> bool| {
            let calls = self.calls.iter().filter(|it| is_it(it) && !it.is_internal());
            calls.map(|it| it.made_at).min().unwrap_or(Timestamp(i64::MAX))
        };
        let (chosen, fresh) = (first(|it| it.is_chosen), first(EarlierCall::runs_again));
        // A decision holds only for its own draft, which a compensation has withdrawn.
        let drafts = self.calls.iter().filter(|it| it.is_draft("create") && it.runs_again());
        let ids = drafts.filter_map(|it| it.arguments.as_ref()?.get("id")?.as_text());
        let decisions: Names = ids.map(|id| format!("draft {id}").into()).collect();
        let (mut dropped, mut latest) = (Names::new(), None);
        for message in &self.messages {
            let Some(topic) = topic_of(message).filter(|it| !self.keep.contains(*it)) else {
                continue;
            };
            if message.sent_at >= chosen || decisions.contains(topic) {
                dropped.insert(message.id.clone());
            } else {
                doubts.extend((message.sent_at >= fresh).then(|| topic.clone()));
                latest = latest.max(Some(message.sent_at));
            }
        }
        self.drop_messages(&dropped);
        for call in &mut self.calls {
            let is_allowed = self.allow.contains(&call.target.name) || call.is_skipped;
            let may_have_asked = latest > Some(call.made_at) && !call.is_cleanup;
            let is_read = call.fate == Fate::Reused && !call.is_internal();
            call.is_required |= may_have_asked && is_read && !is_allowed;
            let has_messages = call.child.as_ref().is_some_and(|it| it.has_messages());
            let has_state = call.has_effect() || call.child.is_some();
            call.is_correctable = has_state && !(may_have_asked || has_messages || is_allowed);
        }
    }

    /// Marks the failures that the function had to receive before it could make a change.
    fn mark_handled(&mut self) {
        let all = Earliest::of(&self.calls);
        let is_change = |it: &&EarlierCall| {
            it.is_required || it.is_free && it.may_change() && !it.is_cleanup && !it.is_skipped
        };
        let is_handled = |failed: &EarlierCall| {
            let own = Earliest::of([failed]);
            let mut others = self.calls.iter().filter(|it| it.made <= failed.ended);
            let is_above = |task| lineage(&failed.path).skip(1).any(|it| it == task);
            let later = self.calls.iter().filter(|it| it.made > failed.ended);
            // The function may not have looked at a call that ran in the background.
            later.filter(is_change).any(|it| own.precedes(it, &all))
                && !others.any(|it| it.ended >= failed.made && is_above(task_of(&it.path)))
        };
        let is_open = |it: &EarlierCall| it.has_failed() && !it.is_fatal && !it.is_chosen;
        let marks: Vec<_> = self.calls.iter().map(|it| is_open(it) && is_handled(it)).collect();
        self.calls.iter_mut().zip(marks).for_each(|(call, mark)| call.is_handled = mark);
    }

    /// Gives the first call with a new key the present time and new random values.
    fn cut_script(&mut self, arguments: &Value) {
        let is_fresh = |it: &&EarlierCall| it.fate.is_fresh_start() && !it.is_handled;
        let first = self.calls.iter().filter(is_fresh).map(|it| it.made).min();
        self.keeps_seed = false;
        let Some(first) = first else { return };
        if let Some((Cue::Time, at)) = first.checked_sub(1).and_then(|it| self.script.get(it)) {
            self.script_end = *at;
        }
        self.script.truncate(first.saturating_sub(1));
        self.keeps_seed = self.needs_seed(first, arguments);
        if first == 0 {
            let seed = self.seed.take().filter(|_| self.keeps_seed);
            self.seed = seed.map(|it| Seed { began_at: None, ..it });
        }
    }

    fn has_messages(&self) -> bool {
        self.messages.iter().any(|it| topic_of(it).is_some())
    }

    /// Converts an inheritance of history version 4, which has no order and keeps no errors.
    pub(super) fn upgrade(&mut self, has_consent: bool) {
        if std::mem::replace(&mut self.is_current, true) {
            return;
        }
        let has_consent = has_consent || self.calls.iter().any(|it| it.fate == Fate::Chosen);
        let has_timeout = self.calls.iter().any(|it| it.is_abandoned && it.completion.is_none());
        let times: Vec<_> = self.calls.iter().map(|it| it.made_at).collect();
        for call in &mut self.calls {
            call.child.iter_mut().for_each(|it| it.upgrade(has_consent));
            call.made = times.partition_point(|it| *it < call.made_at);
            (call.ended, call.timers) = (call.made, u32::MAX as usize);
            call.is_cleanup &= !has_timeout;
            call.is_presumed = call.is_cleanup;
            call.is_handled = call.has_failed();
            call.is_fatal = call.fate == Fate::Repeated;
            call.is_correctable = call.is_fatal && call.if_changed == "replace";
            call.is_free = has_consent && call.fate != Fate::Reused;
            let is_change = call.may_change() && call.child.is_none() && !call.is_draft("");
            call.is_lost = call.fate == Fate::Dependent && is_change && !has_consent;
            if call.is_handled || call.is_lost {
                call.fate = Fate::Repeated;
            }
            call.is_required =
                call.has_effect() && !call.is_cleanup && !call.is_free && !call.is_internal();
        }
    }
}

impl EarlierCall {
    pub(super) fn has_returned(&self) -> bool {
        matches!(self.completion, Some(Completion::Returned(_)))
    }

    pub(super) fn has_failed(&self) -> bool {
        self.completion.is_some() && !self.has_returned()
    }

    /// Whether it had completed, and its result no longer holds.
    pub(super) fn runs_again(&self) -> bool {
        self.fate.is_fresh_start() && self.completion.is_none()
    }

    pub(super) fn is_closure(&self) -> bool {
        self.target.kind == CallKind::Step && self.target.module.is_empty()
    }

    pub(super) fn is_internal(&self) -> bool {
        self.target.author() == Author::Handle
    }

    /// Whether it is this step of a draft, or with an empty name, any.
    pub(super) fn is_draft(&self, step: &str) -> bool {
        self.target.author() == Author::Draft
            && (step.is_empty() || self.target.name.as_str() == format!("draft_{step}"))
    }

    pub(super) fn can_be_chosen(&self) -> bool {
        let is_step = self.target.kind == CallKind::Step && !self.target.is_pivot;
        is_step || !(self.is_lasting && self.has_returned())
    }

    pub(super) fn may_change(&self) -> bool {
        !self.target.is_read_only && (!self.is_internal() || self.target.name == SEND)
    }

    /// Whether it has changed something, or may have, and that was not undone.
    pub(super) fn has_effect(&self) -> bool {
        let Some(child) = &self.child else {
            let is_aborted = self.target.kind == CallKind::Transaction && !self.has_returned();
            return self.fate.keeps_key() && self.may_change() && !is_aborted;
        };
        self.is_lasting
            || self.fate == Fate::Reused && self.target.id.is_some()
            || child.has_messages()
            || child.calls.iter().any(|it| it.has_effect() && (it.is_lasting || !it.is_free))
    }

    /// Whether it has an effect that the compensation of another step may have undone.
    fn is_plain(&self) -> bool {
        let has_one = self.child.as_ref().is_none_or(|it| it.calls.iter().any(Self::is_plain));
        has_one && self.has_effect() && !self.is_lasting && !self.is_internal()
    }
}
