//! Finds what only the operator can know about a planned rerun.
//!
//! The history does not show what a cleanup call has undone, what the function has computed from a
//! random value, or for which item it has called a closure. Invariant: a rerun that depends on one
//! of these starts only with an answer.

use std::collections::BTreeMap;

use super::stops::{advice, listed};
use crate::model::value::Value;
use crate::model::workflow::history::Author;
use crate::model::workflow::rerun::{EarlierCall, Fate, Inheritance, Names};

/// Checks that the answers in a plan suffice to start it. An error asks for the missing one.
pub fn check_answered(plan: &Inheritance, arguments: &Value) -> Result<(), String> {
    let answered = &plan.keep | &plan.allow;
    let cleanup = &plan.doubted_cleanup(arguments) - &answered;
    if !cleanup.is_empty() {
        return Err(format!(
            "{} cleaned up after the error; if that undid a completed step, name the step in \
             from_step, and if it undid the failed one, start a new run{}",
            listed(&cleanup, "", "()"),
            advice("if it undid nothing else", &plan.of, "allow", &cleanup)
        ));
    }
    let alike = &plan.alike_closures(arguments) - &answered;
    if !alike.is_empty() {
        return Err(format!(
            "only their order tells apart the calls of {}, because durable.call has recorded no \
             id of their items{}",
            listed(&alike, "", "()"),
            advice("if your fix keeps the items and their order", &plan.of, "keep", &alike)
        ));
    }
    let plans = plan.with_children(arguments);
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

impl Inheritance {
    /// The cleanup calls that may have undone a change whose result or key would be reused.
    pub(super) fn doubted_cleanup(&self, arguments: &Value) -> Names {
        let calls = self.with_children(arguments).into_iter().flat_map(|(plan, _)| &plan.calls);
        // An earlier rerun has left out the skipped calls, so it has had the answer for them.
        let calls = calls.filter(|it| !it.is_internal() && !it.is_skipped);
        let (cleanup, others): (Vec<_>, Vec<_>) = calls.partition(|it| it.is_cleanup);
        let is_doubted = others.iter().any(|it| it.has_effect());
        // Naming the failed step frees the cleanup calls after it, but does not take them back.
        let was_made = |it: &EarlierCall| it.fate == Fate::Dependent && it.may_change();
        let doubted =
            cleanup.into_iter().filter(|it| is_doubted && (it.has_effect() || was_made(it)));
        doubted.map(|it| it.target.name.clone()).collect()
    }

    /// The application's closures that have equal calls, of which one passes on its result or key.
    pub(super) fn alike_closures(&self, arguments: &Value) -> Names {
        let mut names = Names::new();
        for (plan, _) in self.with_children(arguments) {
            let mut groups = BTreeMap::<_, (usize, bool)>::new();
            let calls = plan.calls.iter().filter(|it| !it.is_cleanup && !it.is_skipped);
            for call in calls.filter(|it| it.is_closure() && it.target.author() == Author::User) {
                let (count, is_used) = groups.entry((&call.target.name, &call.digest)).or_default();
                *count += 1;
                *is_used |= call.fate == Fate::Reused || call.has_effect();
            }
            let alike = groups.into_iter().filter(|(_, (count, is_used))| *count > 1 && *is_used);
            names.extend(alike.map(|((name, _), _)| name.clone()));
        }
        names
    }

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
