//! Recognizes the calls of a rerun that its original has made.
//!
//! Changed code and instant results can move a call to another position, so its name and its
//! arguments identify it. The position decides between equal calls, identifies closures, and finds
//! a call whose arguments have changed.

use std::collections::BTreeMap;

use super::super::Workflow;
use super::super::boundary::NewCall;
use super::branches::task_of;
use super::digest_of;
use super::loops::{AFTER_FAILURE, scalars, wording};
use crate::model::history::{CallKind, CallNumber, Completion, Origin, Scheduled};
use crate::model::rerun::{EarlierCall, Fate, IfChanged, Inheritance};
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};

type Index = BTreeMap<(Text, Text), Vec<usize>>;

/// An inheritance, and the positions of its calls by their names and one more property.
#[derive(Debug)]
pub(in super::super) struct Heir {
    pub(super) inheritance: Inheritance,
    by_path: Index,
    by_digest: Index,
    /// Only the calls that must be recognized even if their position and arguments change.
    by_task: Index,
    by_mark: Index,
}

impl Heir {
    pub(super) fn new(inheritance: Inheritance) -> Self {
        let [mut by_path, mut by_digest, mut by_task, mut by_mark] = [(); 4].map(|()| Index::new());
        let mut counts = BTreeMap::<&Text, usize>::new();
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
            for mark in &call.marks {
                add(&mut by_mark, mark);
            }
            let is_only = counts[&call.target.name] == 1;
            let is_guarded = call.is_lasting || call.if_changed == IfChanged::Fail;
            let is_found = call.if_changed == IfChanged::Ignore || !call.marks.is_empty();
            if !is_found && (is_only || is_guarded) {
                add(&mut by_task, if is_only { "" } else { task_of(&call.path) });
            }
        }
        Self { inheritance, by_path, by_digest, by_task, by_mark }
    }
}

/// Why a call that may repeat an effect of the original is not made.
fn conflict(earlier: &EarlierCall) -> String {
    let (name, run) = (&earlier.target.name, &earlier.key.run);
    let advice = if earlier.target.kind == CallKind::Step && !earlier.target.is_pivot {
        format!("to call it anyway, rerun with from_step='{name}'")
    } else {
        "if this is another call, give it another name; otherwise pass it the same arguments, for \
         example by creating times and ids inside it, or finish the work without this call"
            .to_owned()
    };
    format!(
        "{name}() was not called, because the run '{run}' has called it with an effect that still \
         holds, and this call has other arguments or another position; {advice}"
    )
}

/// Why a call is not made after another call has been mistaken for it.
fn displacement(earlier: &EarlierCall) -> String {
    let (name, run) = (&earlier.target.name, &earlier.key.run);
    format!(
        "{name}() was not called, because an added call of {name}() has taken the position that \
         this call had in the run '{run}', and has got its idempotency key; check whether the \
         added call has had its effect, and add such calls after the existing ones"
    )
}

impl Workflow {
    /// How a new call relates to the original, and its outcome if it needs no attempt.
    pub(in super::super) fn inherit(&self, new: &NewCall) -> Option<(Origin, Option<Completion>)> {
        let (heir, target) = (self.heir()?, &new.policy.target);
        let (digest, is_scripted) = (digest_of(&new.arguments), self.follows_script());
        // A call with other arguments may have come first, and have taken the key.
        let is_unused = |(position, earlier): &(usize, &EarlierCall)| {
            let user = self.history.by_origin.get(position);
            let origin = user.and_then(|it| self.history.calls.get(it)?.scheduled.origin.as_ref());
            let has_key = matches!(earlier.fate, Fate::Reused | Fate::Repeated);
            let is_own = has_key && earlier.digest == digest && !earlier.is_positional();
            earlier.target.kind == target.kind && origin.is_none_or(|it| it.is_changed && is_own)
        };
        let unused = |index: &'_ Index, key: &str| -> Vec<(usize, &EarlierCall)> {
            let found = index.get(&(target.name.clone(), key.into())).into_iter().flatten();
            found.map(|it| (*it, &heir.inheritance.calls[*it])).filter(is_unused).take(2).collect()
        };
        let is_same = |(_, it): &&(usize, &EarlierCall)| {
            // Earlier releases recorded no fingerprints of closures.
            (is_scripted || !it.needs_script) && (it.digest == digest || it.is_positional())
        };
        let here = unused(&heir.by_path, &new.path);
        let same = here
            .iter()
            .find(is_same)
            .copied()
            .or_else(|| unused(&heir.by_digest, &digest).first().copied());
        let (is_changed, (index, earlier)) = match same {
            Some(same) => (false, same),
            None => {
                let tasks = [task_of(&new.path), ""].into_iter();
                let marks = (!heir.by_mark.is_empty()).then(|| {
                    let mut marks = scalars(&new.arguments);
                    marks.insert(wording(&new.arguments));
                    let mut own = self.history.calls.values().filter(|it| !it.is_reused());
                    if !unused(&heir.by_mark, AFTER_FAILURE).is_empty()
                        && own.any(|it| it.delivered_as.is_some() && !it.has_succeeded())
                    {
                        marks.insert(AFTER_FAILURE.into());
                    }
                    marks
                });
                let mut near = (marks.iter().flatten().flat_map(|it| unused(&heir.by_mark, it)))
                    .chain(here.into_iter().filter(|(_, it)| it.marks.is_empty()))
                    .chain(tasks.flat_map(|it| unused(&heir.by_task, it)));
                (true, near.find(|(_, it)| it.if_changed != IfChanged::Ignore)?)
            }
        };
        // In another position, it may be a further call, which must not get this key.
        let is_unclear = earlier.fate == Fate::Reused && earlier.path != new.path;
        let is_taken = self.history.by_origin.contains_key(&index);
        if is_taken || is_changed && (earlier.if_changed == IfChanged::Fail || is_unclear) {
            let message = if is_taken { displacement(earlier) } else { conflict(earlier) };
            let stopped = Completion::Stopped { message, cause: None };
            return Some((Origin { is_reused: true, ..Origin::default() }, Some(stopped)));
        }
        let completion = earlier.completion.clone().filter(|_| !is_changed);
        let key =
            matches!(earlier.fate, Fate::Reused | Fate::Repeated).then(|| earlier.key.clone());
        Some((
            Origin { index: Some(index), key, is_reused: completion.is_some(), is_changed },
            completion,
        ))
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

    /// What a child inherits, in the form for its request.
    pub(in super::super) fn inheritance_of(
        &self,
        call: &Scheduled,
    ) -> serde_json::Result<Option<Value>> {
        let child = || self.heir()?.inheritance.of_child(call.origin.as_ref()?);
        child().map(|it| it.to_value()).transpose()
    }
}
