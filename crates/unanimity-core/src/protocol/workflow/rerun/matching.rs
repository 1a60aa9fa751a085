//! Recognizes the original's calls, and holds all changes back until its effects are reached.
//!
//! Invariant: a call that is held back is not in the history, so a replay makes it again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::super::boundary::NewCall;
use super::super::function::PendingJob;
use super::super::{Effects, Workflow};
use super::digest::digest;
use super::facts::{lineage, task_of};
use crate::model::ids::hex;
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};
use crate::model::workflow::history::{Author, CallKind, CallNumber, Event, Origin, Scheduled};
use crate::model::workflow::rerun::{
    Cue, EarlierCall, Fate, ForeignCall, Inheritance, Names, START,
};

/// How many effects of other children a child compares its new calls with.
const ELSEWHERE_MAX: usize = 256;

/// A call of the function, and the position of the original's call that it stands for.
#[derive(Clone, Debug)]
pub(super) struct Held {
    pub(super) new: NewCall,
    pub(super) digest: Text,
    pub(super) index: Option<usize>,
}

/// How far a rerun has come. It is derived from the history again after each replay.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    is_loaded: bool,
    /// Whether calls no longer wait.
    pub(super) has_caught_up: bool,
    /// The unused calls, by name, digest and task. An empty digest or task matches any.
    unused: BTreeSet<(Text, Text, Text, usize)>,
    /// The required calls that the function has not made, each after its moment.
    pub(super) unreached: BTreeSet<(usize, usize)>,
    pub(super) held: Vec<Held>,
    /// The running call for which the held ones wait, and the time at which the rerun stops.
    pub(crate) stall: Option<(CallNumber, Timestamp)>,
    /// The names of the calls that had completed, and may run again.
    repeatable: Names,
    /// The names and digests that no new call may have.
    pub(super) taken: BTreeSet<(Text, Text)>,
    /// Likewise for the effects of children, which may have moved here.
    pub(super) of_children: BTreeSet<(Text, Text)>,
    /// The calls that no other call of their step may replace.
    pub(super) guarded: BTreeMap<Text, Vec<usize>>,
    /// The position of each call's outcome in the script, and the outcomes to deliver.
    pub(super) cues: BTreeMap<usize, usize>,
    pub(super) ready: BTreeMap<(Option<usize>, CallNumber), PendingJob>,
    /// The position in the script before which no time or message is left.
    pub(super) cursor: usize,
}

/// Identifies the arguments of a call. The order of a dict's keys does not matter.
pub fn digest_of(arguments: &Value) -> Text {
    fn sorted(value: &Value) -> Value {
        match value {
            Value::List(items) => Value::List(items.iter().map(sorted).collect()),
            Value::Map(items) => {
                let items = items.iter().map(|(key, it)| (key.clone(), sorted(it)));
                Value::Map(items.collect::<BTreeMap<_, _>>().into_iter().collect())
            }
            other => other.clone(),
        }
    }
    hex(&digest(&sorted(arguments))[..16]).into()
}

impl EarlierCall {
    /// Whether only its position identifies it, because nothing is recorded about its arguments.
    pub(super) fn is_positional(&self) -> bool {
        self.is_closure() && !self.is_internal() && self.digest == digest_of(&Value::Map(vec![]))
    }

    /// The effects of the child that it has started.
    fn inner_effects(&self) -> Vec<ForeignCall> {
        let calls = self.child.iter().flat_map(|it| &it.calls);
        let calls = calls.filter(|it| it.has_effect() && !it.is_positional() && !it.is_internal());
        let own = |it: &Self| {
            let run = it.key.as_ref().filter(|_| !it.is_cleanup)?.run.clone();
            Some(ForeignCall { name: it.target.name.clone(), digest: it.digest.clone(), run })
        };
        calls.flat_map(|it| it.inner_effects().into_iter().chain(own(it))).collect()
    }
}

impl Progress {
    pub(crate) fn holds_pivot(&self) -> bool {
        self.held.iter().any(|it| it.new.policy.target.is_pivot)
    }

    /// The entries of a call in `unused`.
    fn entries(heir: &Inheritance, index: usize) -> Vec<(Text, Text, Text, usize)> {
        let call = &heir.calls[index];
        let is_kept = heir.keep.contains(&call.target.name);
        let is_guarded = call.is_closure() && heir.guarded.contains(&call.target.name);
        let may_differ = is_kept && !is_guarded && !call.runs_again()
            || call.is_correctable
            || call.is_handled && (call.is_stale || call.is_free)
            || call.is_free && call.child.is_some() && call.fate != Fate::Reused;
        let digests = [call.digest.as_str()].into_iter().chain(may_differ.then_some(""));
        let keys = digests.flat_map(|it| [(it, task_of(&call.path)), (it, "")]);
        keys.map(|it| (call.target.name.clone(), it.0.into(), it.1.into(), index)).collect()
    }

    fn find(&self, new: &NewCall, digest: &str, task: &str) -> Option<usize> {
        let key = |index| (new.policy.target.name.clone(), digest.into(), task.into(), index);
        self.unused.range(key(0)..key(usize::MAX)).next().map(|it| it.3)
    }

    /// Whether a call that only its position identifies would precede an equal, earlier one.
    fn is_out_of_turn(&self, heir: &Inheritance, index: usize) -> bool {
        let call = &heir.calls[index];
        let key = |at| (call.target.name.clone(), call.digest.clone(), "".into(), at);
        let is_expected = |it: &EarlierCall| !it.is_cleanup && !it.is_skipped;
        call.is_positional()
            && self.unused.range(key(0)..key(index)).any(|it| is_expected(&heir.calls[it.3]))
    }

    fn claim(&mut self, heir: &Inheritance, index: usize, is_changed: bool) {
        let call = &heir.calls[index];
        for entry in Self::entries(heir, index) {
            self.unused.remove(&entry);
        }
        self.unreached.remove(&(call.made, index));
        if is_changed && call.fate.keeps_key() && call.may_change() {
            self.taken.insert((call.target.name.clone(), call.digest.clone()));
        }
    }
}

impl Workflow {
    pub(super) fn load_progress(&mut self, heir: &Inheritance) {
        let (progress, history) = (&mut self.execution.rerun, &self.history);
        if std::mem::replace(&mut progress.is_loaded, true) {
            return;
        }
        // A rerun of version 4 may have made changes without reaching every effect.
        let mut own = history.calls.values().filter(|it| !it.is_reused());
        let is_late = history.version == Some(4)
            && own
                .any(|it| !it.scheduled.target.is_read_only && !it.scheduled.target.is_compensable);
        for (index, call) in heir.calls.iter().enumerate() {
            let name = &call.target.name;
            progress.unused.extend(Progress::entries(heir, index));
            progress.unreached.extend((call.is_required && !is_late).then_some((call.made, index)));
            let is_pure = call.child.is_some() && call.has_returned() && !call.has_effect();
            if call.is_chosen || call.runs_again() && call.fate != Fate::Compensated || is_pure {
                progress.repeatable.insert(name.clone());
            }
            if call.has_effect() && (call.is_cleanup || is_late || call.target.id.is_some()) {
                progress.guarded.entry(name.clone()).or_default().push(index);
            }
            progress
                .of_children
                .extend(call.inner_effects().into_iter().map(|it| (it.name, it.digest)));
            progress.taken.extend(call.former_digests.iter().map(|it| (name.clone(), it.clone())));
        }
        progress.taken.extend(heir.elsewhere.iter().map(|it| (it.name.clone(), it.digest.clone())));
        for origin in history.calls.values().filter_map(|it| it.scheduled.origin.as_ref()) {
            origin.index.into_iter().for_each(|it| progress.claim(heir, it, origin.is_changed));
        }
        for (position, (cue, _)) in heir.script.iter().enumerate() {
            if let Cue::Call(index) = cue {
                progress.cues.insert(*index, position);
            }
        }
    }

    /// Handles the new calls of a rerun, and keeps it moving. An error is the message of a stop.
    pub(crate) fn catch_up(
        &mut self,
        now: Timestamp,
        heir: &Inheritance,
        effects: &mut Effects,
    ) -> Result<(), String> {
        // The wait for a child's start precedes its call, but depends on whether that is held back.
        self.execution.new_calls.make_contiguous().sort_by_key(|it| it.policy.target.name == START);
        for new in std::mem::take(&mut self.execution.new_calls) {
            let (digest, task) = (digest_of(&new.arguments), task_of(&new.path));
            let (progress, empty) = (&self.execution.rerun, digest_of(&Value::Map(Vec::new())));
            let is_exact = progress.held.is_empty() && self.follows_script();
            let find = |it: &Text| progress.find(&new, it, task).or(progress.find(&new, it, ""));
            // Earlier releases recorded no fingerprints of closures.
            let old = progress.find(&new, &empty, task).filter(|it| heir.calls[*it].is_closure());
            let index = find(&digest).or_else(|| find(new.same_as.as_ref()?)).or(old);
            // A task that has overtaken another may have taken that one's item.
            let is_next = |it: usize| progress.find(&new, &heir.calls[it].digest, "") == Some(it);
            let index = index
                .filter(|it| !heir.calls[*it].needs_script || is_exact && is_next(*it))
                .filter(|it| !progress.is_out_of_turn(heir, *it));
            let digest = index.map_or(digest, |it| heir.calls[it].digest.clone());
            self.admit(now, heir, Held { new, digest, index })?;
        }
        while self.function.is_waiting() && self.follows_script() {
            if self.follow_script(now, heir, effects)? {
                return Ok(());
            }
        }
        while self.function.is_waiting() {
            let progress = &mut self.execution.rerun;
            let is_idle = self.execution.jobs.is_empty();
            progress.has_caught_up |= is_idle && progress.unreached.is_empty() && !heir.is_early;
            if progress.has_caught_up && !progress.held.is_empty() {
                self.match_changed(now, heir, true)?;
                self.match_changed(now, heir, false)?;
                let held = std::mem::take(&mut self.execution.rerun.held);
                held.iter().try_for_each(|it| self.check_new(heir, it))?;
                for call in held {
                    self.warn_of_key(heir, &call, effects);
                    self.record(now, heir, call, false);
                }
            } else if !is_idle || !self.open.is_empty() {
                break;
            } else if !self.unblock(now, heir)? {
                return self.check_idle(heir);
            }
        }
        Ok(())
    }

    /// Reuses a call, starts it, or holds it back.
    fn admit(&mut self, now: Timestamp, heir: &Inheritance, call: Held) -> Result<(), String> {
        let (progress, target) = (&mut self.execution.rerun, Arc::clone(&call.new.policy.target));
        let earlier = call.index.map(|it| &heir.calls[it]);
        if let Some((index, earlier)) = call.index.zip(earlier) {
            progress.claim(heir, index, earlier.digest != call.digest);
        }
        let is_reused = earlier.is_some_and(|it| it.fate == Fate::Reused || it.is_handled);
        let is_allowed = heir.allow.contains(&target.name);
        let is_namesake = |it: &EarlierCall| it.target.name == target.name;
        let is_early = match earlier {
            Some(it) if it.fate == Fate::Compensated && !target.is_compensable => is_allowed,
            Some(it) => it.runs_again() || it.is_chosen || it.is_lost,
            None if progress.has_caught_up || progress.find(&call.new, "", "").is_some() => false,
            None if is_allowed || target.name == START => true,
            None if progress.unreached.iter().any(|it| is_namesake(&heir.calls[it.1])) => false,
            None if progress.repeatable.contains(&target.name) => true,
            None if target.is_compensable => {
                heir.calls.iter().any(|it| is_namesake(it) && it.runs_again())
            }
            None => target.is_read_only,
        };
        // The steps of a handle would wait for a child that is held back.
        let needs_child = target.author() == Author::Handle && !target.is_read_only;
        let has_child = |it: &Held| it.new.policy.target.id.is_some();
        if is_reused || is_early && !(needs_child && progress.held.iter().any(has_child)) {
            self.check_new(heir, &call)?;
            self.record(now, heir, call, is_reused);
        } else {
            progress.held.push(call);
        }
        Ok(())
    }

    /// Schedules a call. A reused one completes at once, and repeats what it has published.
    pub(super) fn record(&mut self, now: Timestamp, heir: &Inheritance, call: Held, reuses: bool) {
        let (earlier, number) = (call.index.map(|it| &heir.calls[it]), self.history.next_call);
        let outcome = earlier.filter(|_| reuses).and_then(|it| it.completion.clone());
        let origin = earlier.map(|it| Origin {
            index: call.index,
            key: it.key.clone().filter(|_| it.fate.keeps_key()),
            is_reused: outcome.is_some(),
            is_changed: it.digest != call.digest,
        });
        self.schedule(now, call.new, origin);
        if let Some((earlier, outcome)) = earlier.zip(outcome) {
            for item in &earlier.published {
                let source = Some((number, earlier.target.name.clone(), 1));
                let entry = self.publication(item.clone(), source);
                self.note(entry);
            }
            self.complete(self.run_time(now), number, outcome);
        }
    }

    /// Matches held calls in order with those whose arguments may differ.
    fn match_changed(
        &mut self,
        now: Timestamp,
        heir: &Inheritance,
        by_task: bool,
    ) -> Result<bool, String> {
        let mut has_match = false;
        for call in std::mem::take(&mut self.execution.rerun.held) {
            let task = if by_task { task_of(&call.new.path) } else { "" };
            let index = self.execution.rerun.find(&call.new, "", task);
            if call.index.is_none() && index.is_some() {
                has_match = true;
                self.admit(now, heir, Held { index, ..call })?;
            } else {
                self.execution.rerun.held.push(call);
            }
        }
        Ok(has_match)
    }

    /// Whether a timer that preceded the first unreached effect may still have to fire.
    pub(super) fn awaits_timer(&self, heir: &Inheritance) -> bool {
        let fired = || self.history.events.iter().filter(|it| it.0 == Event::Time).count();
        let next = self.execution.rerun.unreached.first();
        self.function.timer().is_some() && next.is_some_and(|it| fired() < heir.calls[it.1].timers)
    }

    /// Leads an idle function towards the first unreached effect. Returns whether it can.
    pub(super) fn unblock(&mut self, now: Timestamp, heir: &Inheritance) -> Result<bool, String> {
        let Some(&(_, next)) = self.execution.rerun.unreached.first() else { return Ok(false) };
        let has_match = self.match_changed(now, heir, true)?;
        if has_match || self.awaits_timer(heir) {
            return Ok(has_match);
        }
        let (next, progress) = (&heir.calls[next], &mut self.execution.rerun);
        let earlier = |it: &Held| it.index.map(|it| &heir.calls[it]);
        let is_in_way =
            |it: &Held| it.index.is_none() && task_of(&it.new.path) == task_of(&next.path);
        let can_fail = |it: &&EarlierCall| it.completion.is_some() && !it.is_abandoned;
        let failures = progress.held.iter().filter_map(earlier).filter(can_fail);
        let latest = failures.filter(|it| it.ended < next.made).max_by_key(|it| {
            let shared = lineage(&it.path).filter(|task| lineage(&next.path).any(|it| it == *task));
            (shared.count(), !it.is_fatal, it.ended)
        });
        let Some(latest) = latest.filter(|_| !progress.held.iter().any(is_in_way)) else {
            return self.match_changed(now, heir, false);
        };
        // The response to a cancellation or a message is true only if the child does not run.
        let is_chosen = |it: &EarlierCall| {
            std::ptr::eq(it, latest) || latest.is_internal() && it.target.id.is_some()
        };
        let chosen: Vec<_>;
        (chosen, progress.held) = std::mem::take(&mut progress.held)
            .into_iter()
            .partition(|it| earlier(it).is_some_and(|it| it.completion.is_some() && is_chosen(it)));
        progress.cursor = progress.cursor.min(latest.ended);
        for call in chosen {
            self.record(now, heir, call, true);
        }
        Ok(true)
    }

    /// The effects of the children with other names, unless a child has reached them again.
    pub(super) fn hidden_effects(
        &self,
        heir: &Inheritance,
        name: &str,
    ) -> impl Iterator<Item = ForeignCall> {
        let others = heir.calls.iter().enumerate().rev().filter(move |it| it.1.target.name != name);
        others.flat_map(move |(index, call)| {
            let own = self.history.by_origin.get(&index).map(|it| &self.history.calls[it]);
            if own.is_none_or(|it| it.is_reused() || !it.has_succeeded()) {
                return call.inner_effects();
            }
            call.child
                .iter()
                .flat_map(|it| &it.calls)
                .flat_map(EarlierCall::inner_effects)
                .collect()
        })
    }

    /// What the child that a call starts inherits.
    pub(crate) fn inheritance_of(&self, call: &Scheduled) -> Option<Box<Inheritance>> {
        let heir = self.heir().filter(|_| call.target.kind == CallKind::Child)?;
        let (name, id) = (&call.target.name, &self.assignment.request.id);
        let earlier = call.origin.as_ref().and_then(|it| heir.calls.get(it.index?));
        // Other children of the same workflow are for other items.
        let elsewhere = self.hidden_effects(heir, name).chain(heir.elsewhere.clone());
        let elsewhere: Vec<_> = elsewhere.take(ELSEWHERE_MAX).collect();
        let is_early = (heir.is_early || !self.execution.rerun.unreached.is_empty())
            && !heir.allow.contains(name)
            && !earlier.is_some_and(|it| it.is_free || it.is_chosen);
        let new = (is_early || !elsewhere.is_empty()).then(|| Inheritance::empty(heir.of.clone()));
        let child = earlier.and_then(|it| it.child.as_deref().cloned()).or(new)?;
        let root = heir.root.clone().or_else(|| Some((id.clone(), name.clone())));
        let allow = heir.allow.clone();
        Some(Box::new(Inheritance { elsewhere, allow, root, is_early, ..child }))
    }
}
