//! Finds what only the operator can know about a planned rerun.
//!
//! The history shows neither what a cleanup call has undone, nor what the function has computed
//! from a random value. Invariant: a rerun that depends on either starts only with an answer.

use super::stops::{advice, listed};
use crate::model::value::Value;
use crate::model::workflow::rerun::{EarlierCall, Fate, Inheritance, Names};

/// Checks that the answers in a plan suffice to start it. An error asks for the missing one.
pub fn check_answered(plan: &Inheritance, arguments: &Value) -> Result<(), String> {
    let plans = plan.with_children(arguments);
    let mut cleanup = doubted_cleanup(plans.iter().flat_map(|(plan, _)| &plan.calls));
    cleanup.retain(|it| !plan.allow.contains(it) && !plan.keep.contains(it));
    if !cleanup.is_empty() {
        return Err(format!(
            "{} cleaned up after the error; if that undid a step, name the step in from_step{}",
            listed(&cleanup, "", "()"),
            advice("otherwise", &plan.of, "allow", &cleanup)
        ));
    }
    let calls = plans.iter().flat_map(|(plan, arguments)| plan.with_old_draws(arguments));
    let drawn: Names = calls.map(|it| it.target.name.clone()).collect();
    let drawn: Names = drawn.difference(&plan.allow).cloned().collect();
    if drawn.is_empty() {
        return Ok(());
    }
    let when = "if no argument of these calls comes from a random value";
    Err(format!(
        "it needs its old random values to reach a completed call, so {} could get an id or a code \
         that it has already used; start a new run{}",
        listed(&drawn, "", "()"),
        advice(when, &plan.of, "allow", &drawn)
    ))
}

/// The cleanup calls that may have undone a change whose result would be reused.
fn doubted_cleanup<'a>(calls: impl Iterator<Item = &'a EarlierCall>) -> Names {
    // An earlier rerun has left out the skipped calls, so it has had the answer for them.
    let calls = calls.filter(|it| !it.is_internal() && !it.is_skipped);
    let (cleanup, others): (Vec<_>, Vec<_>) = calls.partition(|it| it.is_cleanup);
    let is_doubted = others.iter().any(|it| it.fate == Fate::Reused && it.has_effect())
        && !others.iter().any(|it| it.fate == Fate::Chosen && it.may_change());
    // Naming the failed step frees the cleanup calls after it, but does not take them back.
    let was_made = |it: &EarlierCall| it.fate == Fate::Dependent && it.may_change();
    let doubted = cleanup.into_iter().filter(|it| is_doubted && (it.has_effect() || was_made(it)));
    doubted.map(|it| it.target.name.clone()).collect()
}

impl Inheritance {
    /// This plan and those of the children that run again, each with the arguments of its run.
    fn with_children<'a>(&'a self, arguments: &'a Value) -> Vec<(&'a Self, &'a Value)> {
        let mut all = vec![(self, arguments)];
        for call in self.calls.iter().filter(|it| it.fate != Fate::Reused && !it.is_handled) {
            let arguments = call.arguments.as_ref().unwrap_or(&Value::Null);
            all.extend(call.child.iter().flat_map(|it| it.with_children(arguments)));
        }
        all
    }
}
