//! Stops a rerun that might repeat or lose an effect, and says which answer lets it continue.
//!
//! Invariant: a stop is an abort, which also ends the parents, so no function can catch it.

use std::time::Duration;

use super::super::boundary::RunEffect;
use super::super::function::Function;
use super::super::{Effects, Workflow};
use super::facts::{paths_in, task_of};
use super::matching::Held;
use crate::model::ids::CoordinationId;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::model::workflow::history::{Completion, Entry, Event};
use crate::model::workflow::rerun::{EarlierCall, Inheritance, Names, STOP_MARK};
use crate::protocol::Effect;
use crate::protocol::workflow::steps::open_calls::Group;

/// How much longer than the whole original one attempt may keep other calls waiting.
const STALL_MAX: Duration = Duration::from_secs(3_600);

/// Replaces the advice to keep calls.
pub(super) const RENEWED: &str =
    "; they may have used a generated id or random value that a rerun cannot get again";

pub(super) fn listed(names: &Names, before: &str, after: &str) -> String {
    names.iter().map(|it| format!("{before}{it}{after}")).collect::<Vec<_>>().join(", ")
}

/// An answer, as an argument and as a command. It is empty without names.
pub(super) fn advice(when: &str, run: &CoordinationId, option: &str, names: &Names) -> String {
    let quoted = |word: &str| {
        let is_plain = word.chars().all(|it| it.is_alphanumeric() || "_-.:/@".contains(it));
        if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
    };
    let flags = names.iter().map(|it| format!("--{} {}", option.replace('_', "-"), quoted(it)));
    let (flags, value) = (flags.collect::<Vec<_>>().join(" "), listed(names, "'", "'"));
    let value = if option == "from_step" { value } else { format!("[{value}]") };
    let run = quoted(run.as_str());
    let text = format!("; {when}, rerun with {option}={value} (`unanimity rerun {run} {flags}`)");
    if names.is_empty() { String::new() } else { text }
}

fn names_of<'a>(calls: impl IntoIterator<Item = &'a EarlierCall>) -> Names {
    calls.into_iter().map(|it| it.target.name.clone()).collect()
}

/// The booleans of a value and its words without digits, which tell "failed" from "done".
fn words_of(value: &Value) -> Vec<&str> {
    match value {
        Value::List(items) => items.iter().flat_map(words_of).collect(),
        Value::Map(items) => items.iter().flat_map(|it| words_of(&it.1)).collect(),
        Value::Typed(typed) => words_of(&typed.value),
        Value::Bool(flag) => vec![if *flag { "true" } else { "false" }],
        Value::Text(text) => {
            text.split_whitespace().filter(|it| !it.contains(char::is_numeric)).collect()
        }
        _ => Vec::new(),
    }
}

/// Whether a call may repeat a cleanup, as a `finally` block does with another time, id or number.
fn may_repeat(call: &Held, cleanup: &EarlierCall) -> bool {
    let is_alike = |it: &Value| words_of(it) == words_of(&call.new.arguments);
    let is_in_task = task_of(&cleanup.path) == task_of(&call.new.path);
    call.new.is_in_handler || is_in_task && cleanup.arguments.as_ref().is_none_or(is_alike)
}

impl Workflow {
    pub(crate) fn stop_rerun(&mut self, message: String, effects: &mut Effects) {
        if self.history.abort_reason.is_none() {
            let warning = format!("the run {}: {message}", self.assignment.request.id);
            effects.late.push(Effect::Run(RunEffect::Warn(warning)));
            self.note(Entry::Patched { name: STOP_MARK.into() });
            self.abort(message, None, effects);
        }
    }

    fn answer(&self, heir: &Inheritance, when: &str, option: &str, names: &Names) -> String {
        match &heir.root {
            Some((root, child)) if option == "from_step" => {
                advice(when, root, option, &names.iter().map(|_| child.clone()).collect())
            }
            Some((root, _)) => advice(when, root, option, names),
            None => advice(when, &self.assignment.request.id, option, names),
        }
    }

    /// The answers for calls of the original that the function now makes with other arguments.
    fn answers_for(&self, heir: &Inheritance, calls: &[&EarlierCall]) -> String {
        let without_id = names_of(calls.iter().copied().filter(|it| it.target.id.is_none()));
        let first = names_of(calls.first().copied().filter(|it| it.can_be_chosen()));
        let all = names_of(calls.iter().copied());
        let arguments = self.assignment.request.arguments().unwrap_or(&Value::Null);
        let keep = if calls.iter().any(|it| heir.has_renewed_value(it, arguments)) {
            RENEWED.to_owned()
        } else {
            self.answer(heir, "if the recorded calls are still the right ones", "keep", &all)
        };
        keep + &self.answer(heir, "to make the changed calls with new keys", "allow", &without_id)
            + &self.answer(heir, "to repeat the later steps too", "from_step", &first)
    }

    /// Stops before a call that may repeat an effect which the rerun need not reach.
    pub(super) fn check_new(&self, heir: &Inheritance, call: &Held) -> Result<(), String> {
        let (progress, target) = (&self.execution.rerun, &call.new.policy.target);
        let (name, is_allowed) = (&target.name, heir.allow.contains(&target.name));
        let stopped = format!("the rerun has stopped: {name}() was not called, because");
        let guarded = progress.guarded.get(name).into_iter().flatten();
        let guarded = guarded.filter(|it| !self.history.by_origin.contains_key(it));
        let is_rival = |it: &&EarlierCall| match &it.target.id {
            Some(_) => it.target.id == target.id,
            None if it.is_cleanup && heir.guarded.contains(name) && may_repeat(call, it) => true,
            None => !is_allowed && (!it.is_cleanup || it.is_presumed || may_repeat(call, it)),
        };
        let rival = match call.index.map(|it| &heir.calls[it]) {
            Some(it) if it.is_correctable && it.digest != call.digest && call.new.is_in_loop => {
                (it.has_effect() && !heir.keep.contains(name)).then_some(it)
            }
            Some(it) => (it.is_lost && !(is_allowed || it.is_free || heir.keep.contains(name)))
                .then_some(it),
            None => guarded.map(|it| &heir.calls[*it]).find(is_rival),
        };
        if let Some(rival) = rival {
            let (of, answers) = (&heir.of, self.answers_for(heir, &[rival]));
            return Err(format!(
                "{stopped} it may repeat or replace a call of the run '{of}'{answers}"
            ));
        }
        if !is_allowed && self.may_have_old_draw(heir, call) {
            let when = "if none of its arguments comes from a random value";
            return Err(format!(
                "{stopped} it could get an id or a code that it has used; start a new run{}",
                self.answer(heir, when, "allow", &[name.clone()].into())
            ));
        }
        let is_new = call.index.is_none() && !is_allowed && !target.is_read_only;
        let key = (name.clone(), call.digest.clone());
        let is_moved = || {
            progress.of_children.contains(&key)
                && self.hidden_effects(heir, "").any(|it| (it.name, it.digest) == key)
        };
        if is_new && (progress.taken.contains(&key) || is_moved()) {
            return Err(format!(
                "{stopped} an equal call may be in effect: it has moved to another workflow, or a \
                 call with other arguments has got its key{}",
                self.answer(heir, "to make it with a new key", "allow", &[name.clone()].into())
            ));
        }
        Ok(())
    }

    /// Whether a change starts afresh after random values that may be the original's. Version 0.2.0
    /// recorded no draws, so `questions` cannot know that before the rerun.
    fn may_have_old_draw(&self, heir: &Inheritance, call: &Held) -> bool {
        let is_fresh = |it: &EarlierCall| {
            it.target.name == call.new.policy.target.name && it.runs_again() && it.makes_changes()
        };
        let held = self.execution.rerun.held.iter().chain([call]).map(|it| &it.new.draws);
        let own = self.history.calls.values().map(|it| &it.scheduled.draws);
        heir.keeps_seed
            && call.index.is_none_or(|it| is_fresh(&heir.calls[it]))
            && heir.calls.iter().all(|it| it.draws.is_empty())
            && heir.calls.iter().any(is_fresh)
            && held.chain(own).flatten().any(|it| !it.is_empty())
    }

    /// Stops an idle function, unless a timer or a message may lead it on.
    pub(super) fn check_idle(&self, heir: &Inheritance) -> Result<(), String> {
        let progress = &self.execution.rerun;
        let has_topic = self.function.wait().is_some_and(|it| !it.topics.is_empty());
        let can_wait = if progress.held.is_empty() {
            has_topic || self.function.timer().is_some() || self.missing(heir).is_empty()
        } else {
            has_topic && !heir.dropped_topics.is_empty() || self.awaits_timer(heir)
        };
        if can_wait { Ok(()) } else { Err(self.reason_to_stop(heir)) }
    }

    /// Stops if an attempt does not end, because it may be waiting for a call that is held back.
    pub(crate) fn stop_if_stalled(&mut self, now: Timestamp, effects: &mut Effects) {
        let known = self.execution.rerun.stall.take();
        let is_ending = self.is_closing || self.history.abort_reason.is_some();
        if self.execution.rerun.held.is_empty() || is_ending || self.is_settling() {
            return;
        }
        let running = self.open.of(Group::Working).next();
        let Some((heir, call)) = self.heir().cloned().zip(running) else { return };
        let stall = known.filter(|it| it.0 == call).unwrap_or_else(|| {
            let times = || heir.calls.iter().map(|it| it.made_at);
            let original = times().max().unwrap_or(now).since(times().min().unwrap_or(now));
            (call, self.run_time(now) + original + STALL_MAX)
        });
        if self.run_time(now) < stall.1 {
            self.execution.rerun.stall = Some(stall);
            return;
        }
        let held = self.execution.rerun.held.iter();
        // A retry is released only when no effect is left to reach.
        let has_retry = held.clone().any(|it| it.index.is_some());
        let mut names = if has_retry { names_of(self.missing(&heir)) } else { Names::new() };
        let held: Names = held.map(|it| it.new.policy.target.name.clone()).collect();
        names.extend(held.iter().cloned());
        let message = format!(
            "the rerun has stopped: {}() does not finish, and may be waiting for {}{}",
            self.history.calls[&call].scheduled.target.name,
            listed(&held, "", "()"),
            self.answer(&heir, "if those calls repeat no effect", "allow", &names)
        );
        self.stop_rerun(message, effects);
        self.advance_calls(now, effects);
    }

    /// The unreached effects, and the calls that are waiting for a timeout.
    fn missing<'a>(&self, heir: &'a Inheritance) -> Vec<&'a EarlierCall> {
        let used = self.history.by_origin.iter().filter(|it| self.is_withheld(*it.1));
        let withheld = used.filter(|it| !self.execution.abandoned.contains(it.1)).map(|it| *it.0);
        let unreached = self.execution.rerun.unreached.iter().map(|it| it.1);
        unreached.chain(withheld).map(|it| &heir.calls[it]).collect()
    }

    fn reason_to_stop(&self, heir: &Inheritance) -> String {
        let (held, missing) = (&self.execution.rerun.held, self.missing(heir));
        let new = held.iter().filter(|it| it.index.is_none() || heir.is_early);
        let new: Names = new.map(|it| it.new.policy.target.name.clone()).collect();
        let unused =
            (0..).zip(&heir.calls).filter(|it| !self.history.by_origin.contains_key(&it.0));
        let handled = unused.map(|it| it.1).filter(|it| it.is_handled);
        let changed = missing.iter().copied().chain(handled);
        let changed: Vec<_> = changed.filter(|it| new.contains(&it.target.name)).collect();
        let run = missing.first().and_then(|it| it.key.as_ref()).map_or(&heir.of, |it| &it.run);
        let first = names_of(missing.first().copied());
        let missing = names_of(missing);
        let answers = if !changed.is_empty() {
            self.answers_for(heir, &changed)
        } else if new.is_empty() {
            self.answer(heir, "to continue without them", "allow", &missing)
        } else {
            let added = "unless a call was renamed or has moved to another workflow";
            let removed = "to leave out a removed call whose effect no other call repeats";
            self.answer(heir, added, "allow", &new) + &self.answer(heir, removed, "allow", &first)
        };
        let subject = match new.len() {
            0 => String::new(),
            _ => format!("{}, because ", listed(&new, "", "() was not called")),
        };
        let effects = match missing.len() {
            0 => "every effect of its parent".to_owned(),
            _ => format!("these calls of the run '{run}': {}", listed(&missing, "", "()")),
        };
        format!("the rerun has stopped: {subject}it has not reached {effects}{answers}")
    }

    /// Checks what the function has done since it had received this many events.
    pub(crate) fn check_reply(
        &mut self,
        now: Timestamp,
        heir: &Inheritance,
        (events, abandoned): (usize, &Names),
    ) -> Result<(), String> {
        self.load_progress(heir);
        let is_timeout = self.history.events[events..].iter().any(|it| it.0 == Event::Time);
        for path in abandoned {
            let has_caught_up = self.execution.rerun.has_caught_up;
            let held = &mut self.execution.rerun.held;
            let Some(at) = held.iter().position(|it| it.new.path == *path) else { continue };
            let earlier = held[at].index.map(|it| &heir.calls[it]);
            if is_timeout && !earlier.map_or(has_caught_up, |it| it.is_abandoned) {
                // It has timed out only because it was held back.
                return Err(self.reason_to_stop(heir));
            }
            let call = held.remove(at);
            if earlier.is_some_and(|it| it.completion.is_some()) {
                self.execution.abandoned.insert(self.history.next_call);
                self.record(now, heir, call, true);
            }
        }
        let replayed = match &self.function {
            Function::Finished { completion: Completion::Raised { error, .. }, .. } => {
                let index_at = |path| self.reused_index(self.history.call_at(path)?);
                let Some(index) = paths_in(error, "calls").into_iter().find_map(index_at) else {
                    return Ok(());
                };
                Some(&heir.calls[index])
            }
            Function::Finished { .. } | Function::Continuing(_) => None,
            _ => return Ok(()),
        };
        if !self.execution.rerun.unreached.is_empty() {
            return Err(self.reason_to_stop(heir));
        }
        let Some(failed) = replayed else { return Ok(()) };
        let later =
            names_of(heir.calls.iter().filter(|it| it.is_required && it.made > failed.ended));
        let (name, names) = (&failed.target.name, listed(&later, "", "()"));
        let note = format!(
            "{name}() was not called, because these calls followed its error: {names}{}",
            self.answer(heir, "if they are no alternative to it", "allow", &later)
        );
        if failed.is_fatal {
            // Every further rerun would end in the same way.
            return Err(format!("the rerun has stopped: {note}"));
        }
        if let Function::Finished { completion: Completion::Raised { message, .. }, .. } =
            &mut self.function
        {
            *message = format!("{message}; {note}");
        }
        Ok(())
    }

    /// Warns if a call gets a key although it may be for another item.
    pub(super) fn warn_of_key(&self, heir: &Inheritance, call: &Held, effects: &mut Effects) {
        let earlier = call.index.map(|it| &heir.calls[it]).filter(|it| it.child.is_none());
        let Some(earlier) = earlier.filter(|it| it.has_effect()) else { return };
        let (id, name, of) = (&self.assignment.request.id, &earlier.target.name, &heir.of);
        let mut equal =
            heir.calls.iter().filter(|it| it.target.name == *name && it.digest == call.digest);
        let how = if earlier.digest != call.digest {
            format!("other arguments than the run {of}, and gives it the same idempotency key")
        } else if earlier.is_closure() && equal.nth(1).is_some() {
            "the idempotency key of the call in the same position".to_owned()
        } else {
            return;
        };
        let warning =
            format!("the run {id} calls {name}() with {how}; check that it is the same item");
        effects.late.push(Effect::Run(RunEffect::Warn(warning)));
    }
}
