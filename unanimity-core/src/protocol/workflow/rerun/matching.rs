//! Recognizes the calls of a rerun that its original has made.
//!
//! Changed code and instant results can move a call to another position, so its name and its
//! arguments identify it. The position decides between equal calls, identifies closures, and finds
//! a call whose arguments have changed.

use std::collections::{BTreeMap, BTreeSet};

use super::super::Workflow;
use super::super::boundary::NewCall;
use super::arguments::{digest_of, wording};
use super::branches::{lineage, task_of};
use crate::model::history::{CallKind, CallNumber, Completion, Origin, Scheduled};
use crate::model::rerun::{EarlierCall, Fate, ForeignCall, IfChanged, Inheritance};
use crate::model::time::Timestamp;
use crate::model::value::Text;

type Index = BTreeMap<(Text, Text), Vec<usize>>;

/// An inheritance, and the positions of its calls by their names and one more property.
#[derive(Debug)]
pub(in super::super) struct Heir {
    pub(super) inheritance: Inheritance,
    by_path: Index,
    by_digest: Index,
    by_former_digest: Index,
    /// Only the calls that must be recognized even if their position and arguments change.
    by_task: Index,
    /// The calls that may be in effect, each with its position or with that of its child.
    effects: Vec<(usize, ForeignCall)>,
    /// The positions in `effects`.
    effects_by_digest: Index,
}

/// A call of the original, and its position.
type Found<'a> = (usize, &'a EarlierCall);

impl Heir {
    pub(super) fn new(inheritance: Inheritance) -> Self {
        let [mut by_path, mut by_digest, mut by_former_digest, mut by_task, mut effects_by_digest] =
            [(); 5].map(|()| Index::new());
        let (mut counts, mut effects) = (BTreeMap::<&Text, usize>::new(), Vec::new());
        for call in &inheritance.calls {
            *counts.entry(&call.target.name).or_default() += 1;
        }
        for (position, call) in inheritance.calls.iter().enumerate() {
            let add = |index: &mut Index, key: &str| {
                index.entry((call.target.name.clone(), key.into())).or_default().push(position);
            };
            add(&mut by_path, &call.path);
            if !call.is_positional() {
                add(&mut by_digest, &call.digest);
            }
            for digest in call.former_digests.iter().filter(|_| call.fate.keeps_key()) {
                add(&mut by_former_digest, digest);
            }
            let is_only = counts[&call.target.name] == 1 || call.wording.is_some();
            let is_guarded = call.is_lasting || call.if_changed == IfChanged::Fail;
            if call.if_changed != IfChanged::Ignore && (is_only || is_guarded) {
                add(&mut by_task, if is_only { "" } else { task_of(&call.path) });
            }
            for effect in effects_of(call, false) {
                let key = (effect.name.clone(), effect.digest.clone());
                effects_by_digest.entry(key).or_default().push(effects.len());
                effects.push((position, effect));
            }
        }
        Self {
            inheritance,
            by_path,
            by_digest,
            by_former_digest,
            by_task,
            effects,
            effects_by_digest,
        }
    }
}

/// What may be in effect of a call, or of the calls that it has made as a child. `holds` says
/// whether it is a call of a child whose result is reused.
pub(super) fn effects_of(call: &EarlierCall, holds: bool) -> Vec<ForeignCall> {
    if let Some(child) = &call.child {
        let holds = holds || call.fate == Fate::Reused;
        return child.calls.iter().flat_map(|it| effects_of(it, holds)).collect();
    }
    let is_effect =
        call.has_returned() || call.fate == Fate::Repeated || holds && call.is_dependent_change();
    let effect = (is_effect && call.may_change() && !call.is_positional()).then(|| ForeignCall {
        name: call.target.name.clone(),
        digest: call.digest.clone(),
        run: call.key.run.clone(),
    });
    effect.into_iter().collect()
}

/// Whether a completed step would get a new key, but the fix has declared that its effect lasts.
fn has_become_lasting(earlier: &EarlierCall, new: &NewCall) -> bool {
    let target = &new.policy.target;
    earlier.is_dependent_change()
        && target.kind == CallKind::Step
        && (target.is_pivot || target.is_compensable)
}

/// Why a call that may repeat an effect of the original is not made.
fn conflict(earlier: &EarlierCall, is_in_child: bool) -> String {
    let (name, run) = (&earlier.target.name, &earlier.key.run);
    let is_step = earlier.target.kind == CallKind::Step && !earlier.target.is_pivot;
    let can_be_chosen = !earlier.is_lasting || !is_in_child && (is_step || !earlier.has_returned());
    let advice = if can_be_chosen {
        let choice = if is_in_child {
            "the outermost run with from_step naming the child that it has called".to_owned()
        } else {
            format!("with from_step='{name}'")
        };
        format!(
            "pass it the same arguments, or rerun {choice}, which repeats its completed and its \
             changed calls with new idempotency keys, so that their effects can happen twice"
        )
    } else {
        "if this is another call, give it another name; otherwise pass it the same arguments, for \
         example by creating times and ids inside it, or finish the work without this call"
            .to_owned()
    };
    format!(
        "{name}() was not called, because the run '{run}' has made a call of it that must not be \
         repeated, and this call has other arguments or another position; {advice}"
    )
}

/// Why a call is not made after another call has been mistaken for it.
fn displacement(earlier: &EarlierCall) -> String {
    let (name, run) = (&earlier.target.name, &earlier.key.run);
    format!(
        "{name}() was not called, because a call with other arguments has taken the position that \
         this call had in the run '{run}' or a rerun of it, and may have got its idempotency key; \
         check which of them has had its effect, and finish the work in a new run; before you \
         rerun other runs, restore the order of the calls, and put added ones last"
    )
}

/// Why a call that a fix has moved into a child, or out of one, is not made.
fn relocation(ForeignCall { name, run, .. }: &ForeignCall) -> String {
    format!(
        "{name}() was not called, because the run '{run}' has made the same call, which may be \
         in effect; a rerun cannot reuse a call that has moved to another workflow or child, so \
         move it back, or finish the work without this call"
    )
}

impl Workflow {
    /// How a new call relates to the original, and its outcome if it needs no attempt.
    pub(in super::super) fn inherit(&self, new: &NewCall) -> Option<(Origin, Option<Completion>)> {
        let (heir, digest) = (self.heir()?, digest_of(&new.arguments));
        // A stopped call has no position. It is marked as changed if another call has its key.
        let stop = |message, is_changed| {
            let stopped = Completion::Stopped { message, cause: None };
            Some((Origin { is_reused: true, is_changed, ..Origin::default() }, Some(stopped)))
        };
        let same = self.same_call(heir, new, &digest);
        let is_changed = same.is_none();
        if is_changed && let Some(moved) = self.moved_call(heir, new, &digest) {
            return stop(relocation(moved), false);
        }
        let found = same.or_else(|| self.former_call(heir, new, &digest));
        let (index, earlier) = found.or_else(|| self.changed_call(heir, new, &digest))?;
        if self.history.by_origin.contains_key(&index) {
            return stop(displacement(earlier), true);
        }
        // In another position, it may be a further call, which must not get this key.
        let is_unclear = earlier.fate == Fate::Reused && earlier.path != new.path;
        let is_protected = has_become_lasting(earlier, new);
        if is_changed && (earlier.if_changed == IfChanged::Fail || is_unclear || is_protected) {
            return stop(conflict(earlier, self.assignment.request.parent().is_some()), false);
        }
        let completion = earlier.completion.clone().filter(|_| !is_changed);
        let key = (earlier.fate.keeps_key() || is_protected).then(|| earlier.key.clone());
        let origin =
            Origin { index: Some(index), key, is_reused: completion.is_some(), is_changed };
        Some((origin, completion))
    }

    /// The warning for a step whose arguments are unknown, or differ from those of a call that may
    /// be in effect. The history cannot show whether it is for another item.
    pub(in super::super) fn assumption(
        &self,
        new: &NewCall,
        origin: Option<&Origin>,
    ) -> Option<String> {
        let (heir, target) = (self.heir()?, &new.policy.target);
        if target.kind != CallKind::Step || origin.is_some_and(|it| it.is_reused) {
            return None;
        }
        let (id, name) = (&self.assignment.request.id, &target.name);
        if let Some(origin) = origin.filter(|it| !it.is_changed) {
            let calls = &heir.inheritance.calls;
            let earlier = calls.get(origin.index?).filter(|it| it.is_closure())?;
            let task = task_of(&earlier.path);
            let alike =
                calls.iter().filter(|it| it.target.name == *name && it.digest == earlier.digest);
            let is_in_loop = || alike.filter(|it| task_of(&it.path) == task).nth(1).is_some();
            return (origin.key.is_some() && earlier.may_change() && is_in_loop()).then(|| {
                format!(
                    "the run {id} gives a call of {name}() the idempotency key of the call in the \
                     same position; if the fix has changed the items, check each of them"
                )
            });
        }
        let digest = digest_of(&new.arguments);
        let (key, advice) = if let Some(key) = origin.and_then(|it| it.key.as_ref()) {
            (key, "the same idempotency key; if it is for another item, check that it takes effect")
        } else {
            let mut here = self.unused(heir, (&heir.by_path, &new.path), (new, &digest));
            let (_, earlier) = here.find(|(_, it)| it.fate == Fate::Repeated && it.may_change())?;
            (
                &earlier.key,
                "a new idempotency key; if it is for the same item, check for a duplicate",
            )
        };
        let run = &key.run;
        Some(format!(
            "the run {id} calls {name}() with other arguments than the run {run}, and gives it \
             {advice}"
        ))
    }

    /// The warning for a completed rerun that has not made calls that may be in effect.
    pub(in super::super) fn omission(&self) -> Option<String> {
        let inheritance = &self.heir()?.inheritance;
        let may_be_in_effect = |it: &EarlierCall| match it.child {
            Some(_) => !effects_of(it, false).is_empty(),
            None => it.may_change() && !matches!(it.fate, Fate::Rejected | Fate::Compensated),
        };
        let omitted = inheritance.calls.iter().enumerate();
        let omitted = omitted.filter(|(at, _)| !self.history.by_origin.contains_key(at));
        let omitted = omitted.map(|it| it.1).filter(|it| may_be_in_effect(it));
        let names: BTreeSet<_> = omitted.map(|it| format!("{}()", it.target.name)).collect();
        (!names.is_empty()).then(|| {
            format!(
                "the run {} has completed without some calls of its original {}; check whether \
                 their effects must be undone: {}",
                self.assignment.request.id,
                inheritance.of,
                Vec::from_iter(names).join(", ")
            )
        })
    }

    /// The calls under a key of an index that the new call could be, and that no other call is.
    fn unused<'a>(
        &'a self,
        heir: &'a Heir,
        (index, key): (&'a Index, &str),
        (new, digest): (&'a NewCall, &'a Text),
    ) -> impl Iterator<Item = Found<'a>> + use<'a> {
        let target = &new.policy.target;
        let found = index.get(&(target.name.clone(), key.into())).into_iter().flatten();
        found.map(|it| (*it, &heir.inheritance.calls[*it])).filter(move |(position, earlier)| {
            let user = self.history.by_origin.get(position);
            let origin = user.and_then(|it| self.history.calls.get(it)?.scheduled.origin.as_ref());
            // A call with other arguments may have come first, and have taken the key.
            let is_own =
                earlier.fate.keeps_key() && earlier.digest == *digest && !earlier.is_positional();
            earlier.target.kind == target.kind && origin.is_none_or(|it| it.is_changed && is_own)
        })
    }

    /// The call with the same arguments, preferably in the same position.
    fn same_call<'a>(
        &'a self,
        heir: &'a Heir,
        new: &'a NewCall,
        digest: &'a Text,
    ) -> Option<Found<'a>> {
        let is_same = |(_, it): &Found<'_>| {
            // Earlier releases recorded no fingerprints of closures.
            (it.digest == *digest || it.is_positional())
                && (!it.needs_script || self.follows_script())
        };
        let here = self.unused(heir, (&heir.by_path, &new.path), (new, digest)).find(is_same);
        here.or_else(|| self.unused(heir, (&heir.by_digest, digest), (new, digest)).next())
    }

    /// The call that has got the key of this one in an earlier rerun, preferably an unused one.
    fn former_call<'a>(&self, heir: &'a Heir, new: &NewCall, digest: &Text) -> Option<Found<'a>> {
        let found = heir.by_former_digest.get(&(new.policy.target.name.clone(), digest.clone()))?;
        let position = *found.iter().min_by_key(|it| self.history.by_origin.contains_key(it))?;
        Some((position, &heir.inheritance.calls[position]))
    }

    /// The call that a new one may be, although its arguments are different.
    fn changed_call<'a>(
        &'a self,
        heir: &'a Heir,
        new: &'a NewCall,
        digest: &'a Text,
    ) -> Option<Found<'a>> {
        let has_failure = || {
            let mut own = self.history.calls.values().filter(|it| !it.is_reused());
            own.any(|it| it.delivered_as.is_some() && !it.has_succeeded())
        };
        let is_related = |(_, it): &Found<'_>| {
            let is_like = |words: &Text| *words == wording(&new.arguments) || has_failure();
            it.if_changed != IfChanged::Ignore && it.wording.as_ref().is_none_or(is_like)
                || has_become_lasting(it, new)
        };
        let (path, task) = (new.path.as_str(), task_of(&new.path));
        let moved = self.original_path(heir, new);
        let places = moved.as_deref().into_iter().chain([path]);
        let places = places.flat_map(|it| [(&heir.by_path, it), (&heir.by_task, task_of(it))]);
        // A branch can overtake the one that has made the call in the original.
        let is_of_sibling = |(_, it): &Found<'_>| {
            let (own, other) = (moved.as_deref().map_or(task, task_of), task_of(&it.path));
            !lineage(other).any(|it| it == own)
                && !lineage(own).any(|it| it == other)
                && (moved.is_some() || self.is_same_branch(heir, task))
        };
        let places = places.chain([(&heir.by_task, "")]);
        let mut found = places.flat_map(|it| self.unused(heir, it, (new, digest)));
        found.find(|it| is_related(it) && !is_of_sibling(it))
    }

    /// The path that a call would have had in the original, if its task has moved, as it does when
    /// a fix removes another branch. The task's latest call with unique arguments shows that.
    fn original_path(&self, heir: &Heir, new: &NewCall) -> Option<String> {
        let (name, task) = (&new.policy.target.name, task_of(&new.path));
        let next = heir.by_path.range((name.clone(), Text::default())..).next();
        next.filter(|it| it.0.0 == *name)?;
        let known = self.history.by_origin.iter().filter_map(|(index, number)| {
            let call = &self.history.calls.get(number)?.scheduled;
            let earlier = &heir.inheritance.calls[*index];
            (task_of(&call.path) == task && !call.origin.as_ref()?.is_changed).then_some(())?;
            let equal =
                heir.by_digest.get(&(earlier.target.name.clone(), earlier.digest.clone()))?;
            (equal.len() == 1).then_some((call, earlier))
        });
        let (call, earlier) = known.max_by_key(|it| it.0.call)?;
        let place = |path: &str| path.rsplit_once('/')?.1.parse::<usize>().ok();
        let place = (place(&earlier.path)? + place(&new.path)?).checked_sub(place(&call.path)?)?;
        let original = task_of(&earlier.path);
        (original != task).then(|| format!("{original}/{place}"))
    }

    /// Whether a task has repeated a call of the original's task in the same position.
    fn is_same_branch(&self, heir: &Heir, task: &str) -> bool {
        let calls = self.history.calls.values().map(|it| &it.scheduled);
        calls.filter(|it| task_of(&it.path) == task).any(|call| {
            let index = call.origin.as_ref().filter(|it| !it.is_changed).and_then(|it| it.index);
            index.is_some_and(|it| heir.inheritance.calls[it].path == call.path)
        })
    }

    /// The same call in a child of this run, or in its parent.
    fn moved_call<'a>(
        &self,
        heir: &'a Heir,
        new: &NewCall,
        digest: &Text,
    ) -> Option<&'a ForeignCall> {
        let name = &new.policy.target.name;
        let found = heir.effects_by_digest.get(&(name.clone(), digest.clone()));
        let effects = found.into_iter().flatten().map(|it| &heir.effects[*it]);
        let (calls, used) = (&heir.inheritance.calls, &self.history.by_origin);
        // Beyond the point where the original ended, it may be an equal call that it never reached.
        let is_added = || used.len() < calls.len() && self.follows_script();
        let is_moved =
            |at: usize| !used.contains_key(&at) || calls[at].child.is_some() && is_added();
        let mut all =
            effects.filter(|it| is_moved(it.0)).map(|it| &it.1).chain(&heir.inheritance.elsewhere);
        all.find(|it| it.name == *name && it.digest == *digest)
    }

    /// Completes a call that was just scheduled, and repeats what it has published.
    pub(in super::super) fn reuse(&mut self, at: Timestamp, call: CallNumber, outcome: Completion) {
        let index =
            self.history.calls.get(&call).and_then(|it| it.scheduled.origin.as_ref()?.index);
        if let Some((heir, index)) = self.heir().cloned().zip(index) {
            let earlier = &heir.inheritance.calls[index];
            for item in &earlier.published {
                let source = Some((call, earlier.target.name.clone(), 1));
                self.note(self.publication(item.clone(), source));
            }
        }
        self.complete(at, call, outcome);
    }

    /// What the child that a call starts inherits.
    pub(in super::super) fn inheritance_of(&self, call: &Scheduled) -> Option<Box<Inheritance>> {
        let heir = self.heir().filter(|_| call.target.kind == CallKind::Child)?;
        let (all, origin) = (&heir.inheritance, call.origin.as_deref());
        let position = origin.and_then(|it| it.index).unwrap_or(usize::MAX);
        // Other children of the same workflow are for other items. If the arguments of this one
        // have changed, it may be for one of those.
        let is_changed = origin.is_some_and(|it| it.is_changed);
        let searched = heir.effects.iter().take_while(|it| is_changed || it.0 < position);
        let skipped = searched.filter(|(it, _)| {
            if all.calls[*it].target.name == call.target.name {
                return is_changed && *it != position;
            }
            *it < position && !self.history.by_origin.contains_key(it)
        });
        let elsewhere: Vec<_> = skipped.map(|it| &it.1).chain(&all.elsewhere).cloned().collect();
        let new = || (!elsewhere.is_empty()).then(|| Inheritance::empty(all.of.clone()));
        let mut child = origin.and_then(|it| all.of_child(it)).or_else(new)?;
        child.elsewhere.extend(elsewhere);
        child.elsewhere.sort();
        child.elsewhere.dedup();
        Some(Box::new(child))
    }
}
