//! The invariants of a saga, which debug builds check after every step.

use super::{Saga, State};
use crate::model::outcome::Decision;
use crate::model::step::Work;
use crate::protocol::invariants::{
    Before, Checked, Invariants, check_attempts, check_coordination, ends, require,
};
use crate::protocol::{Effect, Input};

impl Invariants for Saga {
    type Before = Before<State>;

    fn before(&self, input: &Input) -> Self::Before {
        Before::with_locks(&self.lifecycle, input)
    }

    fn check(&self, before: &Self::Before, effects: &[Effect]) -> Checked {
        let (progress, decision) = (&self.steps.progress, self.lifecycle.decision);
        check_coordination(&self.lifecycle, before, effects)?;
        before.check_decision(&self.lifecycle, effects)?;
        check_attempts(progress, |step| self.plan.steps[step].depends_on.is_empty(), effects)?;
        for (recorded, effect) in before.recorded(decision, effects) {
            if let Effect::Execute { step, work, attempt, .. } = *effect {
                let is_aborted = recorded == Some(Decision::Abort);
                require(
                    is_aborted == (work == Work::Compensate),
                    "steps precede the decision to abort, and compensations follow it",
                )?;
                self.check_order(step, work, attempt)?;
            }
        }
        if before.decision.is_none() && decision.is_some() && !before.is_told() {
            require(!self.plan.consensus, "only the consensus service decides")?;
            let is_commit = decision == Some(Decision::Commit);
            require(is_commit == self.is_past_pivot(), "the pivot decides the commit")?;
            require(
                is_commit || self.unresolved_pivot().is_none() || self.is_resolved(),
                "a pivot that is in doubt is not presumed to have failed",
            )?;
        }
        if ends(effects) {
            let is_settled = |step: usize| match decision {
                Some(Decision::Commit) => progress[step].is_done(),
                _ => !progress[step].is_in_flight() && !self.needs_compensation(step),
            };
            require(
                (0..progress.len()).all(is_settled),
                "at the end, all steps are done or all are undone",
            )?;
        }
        Ok(())
    }
}

impl Saga {
    /// Whether the decision is an operator's, who may have requested it in an earlier step.
    fn is_resolved(&self) -> bool {
        let reason = self.lifecycle.reason.as_ref();
        reason.is_some_and(|it| it.code == crate::protocol::lifecycle::RESOLVED)
    }

    fn check_order(&self, step: usize, work: Work, attempt: u32) -> Checked {
        let progress = &self.steps.progress;
        if work == Work::Execute {
            let mut dependencies = self.plan.steps[step].depends_on.iter();
            return require(
                attempt > 1 || dependencies.all(|it| progress[*it].is_done()),
                "a step starts after its dependencies are done",
            );
        }
        require(progress.in_flight().len() == 1, "a compensation runs alone")?;
        // Another release may have derived other dependencies from the request.
        let mut followers = self.steps.order.followers[step].iter();
        require(
            attempt > 1 || self.is_rebuilt || !followers.any(|it| self.needs_compensation(*it)),
            "a step is compensated after those that depend on it",
        )
    }
}
