//! Adapts what a child inherits to changes in its input.
//!
//! Invariant: a child that has completed with an effect, or that has received a message, does not
//! run with other arguments, unless it depends on a call that no longer holds.

use super::plan::is_resumption;
use crate::model::history::Origin;
use crate::model::rerun::{Cue, EarlierCall, Fate, IfChanged, Inheritance};
use crate::model::time::Timestamp;

/// A child that runs again must be awaited again. Its messages keep their ids.
pub(super) fn await_again(calls: Vec<&mut EarlierCall>) {
    let has_child = calls.iter().any(|it| it.target.id.is_some() && it.fate != Fate::Reused);
    for call in calls {
        if has_child && call.is_internal() {
            call.fate = Fate::Repeated;
        }
        if call.fate != Fate::Reused {
            (call.completion, call.published) = (None, Vec::new());
        }
    }
}

impl EarlierCall {
    /// Makes a child run again if it has a handle, and has been sent a message since that time.
    pub(super) fn drop_messages(&mut self, since: Timestamp) {
        let has_handle = self.target.id.is_some() && !self.is_lasting;
        let Some(child) = self.child.as_mut().filter(|_| has_handle) else { return };
        if !child.has_message(since) {
            return;
        }
        self.fate = Fate::Repeated;
        child.messages.retain(|it| it.sent_at < since);
        // Until its first message, it repeats its times and random values.
        let length = child.script.iter().take_while(|it| !matches!(it.0, Cue::Message(_))).count();
        child.script.truncate(length);
        (child.script_end, child.keeps_seed) = (Timestamp::default(), false);
        for call in child.calls.iter_mut().filter(|it| !it.is_lasting) {
            call.drop_messages(since);
            if call.child.is_none() {
                // With other arguments, it depends on a call that has a new key.
                call.if_changed = IfChanged::Ignore;
            }
        }
        await_again(child.calls.iter_mut().collect());
        child.free_ids(|it| it.fate != Fate::Reused);
    }
}

impl Inheritance {
    /// Drops the results and the input of a child, and keeps the calls that may be in effect.
    pub(super) fn invalidate(&mut self) {
        if self.arguments.is_some() {
            return;
        }
        (self.seed, self.script, self.keeps_seed) = (None, Vec::new(), false);
        self.messages.clear();
        self.free_ids(|_| true);
        self.calls.iter_mut().for_each(EarlierCall::invalidate);
        self.calls
            .retain(|it| it.fate.keeps_key() || it.child.is_some() || it.is_dependent_change());
    }

    /// Gives new ids to the children that run again.
    pub(super) fn free_ids(&mut self, runs_again: impl Fn(&EarlierCall) -> bool) {
        let children = self.calls.iter().filter(|it| runs_again(it));
        self.taken_ids.extend(children.filter_map(|it| it.target.id.clone()));
        self.taken_ids.sort();
        self.taken_ids.dedup();
    }

    /// What the child that a call of the rerun starts inherits.
    pub(super) fn of_child(&self, origin: &Origin) -> Option<Self> {
        let earlier = self.calls.get(origin.index?)?;
        let mut child = *earlier.child.clone()?;
        let mut siblings = self.calls.iter().filter(|it| it.target.name == earlier.target.name);
        if origin.is_changed && siblings.nth(1).is_some() {
            child.guard();
        }
        Some(child)
    }

    /// Withholds the keys of one of several children, which may now be for another item.
    fn guard(&mut self) {
        if self.seed.is_none() {
            // It has been invalidated, so its changed calls get new keys.
            return;
        }
        for call in &mut self.calls {
            if let Some(child) = &mut call.child {
                child.guard();
            } else if call.fate.keeps_key() && call.may_change() {
                call.if_changed = IfChanged::Fail;
            }
        }
    }

    /// Whether it has been sent a message since that time.
    pub(super) fn has_message(&self, since: Timestamp) -> bool {
        self.messages.iter().any(|it| it.sent_at >= since && !is_resumption(it))
    }
}
