//! Checks the invariants of a state machine after each of its steps, in debug builds.
//!
//! Each machine states its own in the `invariants` module next to it. `coordination` has those that
//! all types of coordination share. A broken invariant is a bug in the machine, and panics.
//!
//! An invariant must also hold for a machine that is rebuilt from the records of any release. The
//! cost of a check must not exceed that of its step by more than a constant, so it reads the step's
//! effects, and at most [`ITEMS_MAX`] items of a collection that the step has not visited.

mod coordination;

pub(super) use coordination::{Before, check_attempts, check_coordination};

use super::{Effect, Input, Machine, ProtocolError};
use crate::model::record::{Durability, Record};
use crate::model::time::Timestamp;

/// How many items of a large collection a check may read.
pub(super) const ITEMS_MAX: usize = 16;

/// The first invariant that is broken, if any.
pub(super) type Checked = Result<(), &'static str>;

/// The invariants of a [`Machine`].
pub(super) trait Invariants: Machine {
    /// What the checks need to know about the input, and about the state before the step.
    type Before;

    fn before(&self, input: &Input) -> Self::Before;

    /// Checks the state after a step, and the effects of that step.
    fn check(&self, before: &Self::Before, effects: &[Effect]) -> Checked;
}

/// Takes a step with `transition`, and checks it in debug builds.
#[inline]
pub(super) fn step<M: Invariants>(
    machine: &mut M,
    (now, input): (Timestamp, Input),
    transition: impl FnOnce(&mut M, Timestamp, Input) -> Result<Vec<Effect>, ProtocolError>,
) -> Result<Vec<Effect>, ProtocolError> {
    if !cfg!(debug_assertions) {
        return transition(machine, now, input);
    }
    let (name, before) = (input.name(), machine.before(&input));
    let effects = transition(machine, now, input)?;
    let context = || format!("coordination '{}' after {name}", machine.request().id);
    verify(|| machine.check(&before, &effects), context);
    Ok(effects)
}

/// Runs a check in debug builds, and panics if it fails.
#[inline]
pub(super) fn verify(check: impl FnOnce() -> Checked, context: impl FnOnce() -> String) {
    if cfg!(debug_assertions)
        && let Err(invariant) = check()
    {
        panic!("broken invariant in {}: {invariant}", context());
    }
}

/// States an invariant.
pub(super) fn require(holds: bool, invariant: &'static str) -> Checked {
    if holds { Ok(()) } else { Err(invariant) }
}

/// The records among these effects.
pub(super) fn records(effects: &[Effect]) -> impl Iterator<Item = &Record> {
    effects.iter().filter_map(|effect| match effect {
        Effect::Record { record, .. } => Some(record),
        _ => None,
    })
}

/// Whether these effects record the end.
pub(super) fn ends(effects: &[Effect]) -> bool {
    records(effects).any(|record| matches!(record, Record::End { .. }))
}

/// Whether the ordering law holds back every dependent effect until the records before it are as
/// durable as `needed` says. A record also makes the earlier ones durable.
pub(super) fn waits_for_records(
    effects: &[Effect],
    is_dependent: impl Fn(&Effect) -> bool,
    needed: impl Fn(&Record) -> Durability,
) -> bool {
    let mut lacking = Durability::Lazy;
    effects.iter().all(|effect| {
        let Effect::Record { record, durability } = effect else {
            return lacking == Durability::Lazy || !is_dependent(effect);
        };
        lacking = lacking.max(needed(record));
        if *durability >= lacking {
            lacking = Durability::Lazy;
        }
        true
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::outcome::Decision;
    use Durability::{Accepted, Forced, Lazy};

    #[test]
    fn an_effect_waits_for_a_record_only_if_that_or_a_later_one_is_durable_enough() {
        let record = |decision, durability| Effect::Record {
            record: Record::decision(decision, None),
            durability,
        };
        let needed = |it: &Record| match it {
            Record::Decision { decision: Decision::Commit, .. } => Forced,
            _ => Lazy,
        };
        let waits = |effects: &[Effect]| waits_for_records(effects, |_| true, needed);
        let (commit, other) = (Decision::Commit, Decision::Abort);
        assert!(waits(&[record(commit, Forced), Effect::Close]));
        assert!(waits(&[record(commit, Lazy), record(other, Forced), Effect::Close]));
        assert!(waits(&[record(other, Lazy), Effect::Close, record(commit, Lazy)]));
        assert!(!waits(&[record(commit, Accepted), Effect::Close, record(other, Forced)]));
        assert!(!waits(&[record(commit, Lazy), record(other, Accepted), Effect::Close]));
    }

    #[test]
    #[cfg_attr(debug_assertions, should_panic(expected = "broken invariant"))]
    fn a_broken_invariant_panics_only_in_a_debug_build() {
        verify(|| require(false, "it holds"), String::new);
    }
}
