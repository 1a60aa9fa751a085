//! The invariants of eventual consistency, which debug builds check after every step.

use super::{Eventual, State, is_settled};
use crate::protocol::invariants::{
    Before, Checked, Invariants, check_attempts, check_coordination, ends, require,
};
use crate::protocol::{Effect, Input};

impl Invariants for Eventual {
    type Before = Before<State>;

    fn before(&self, input: &Input) -> Self::Before {
        Before::with_locks(&self.lifecycle, input)
    }

    fn check(&self, before: &Self::Before, effects: &[Effect]) -> Checked {
        check_coordination(&self.lifecycle, before, effects)?;
        check_attempts(&self.progress, |step| self.predecessors(step).next().is_none(), effects)?;
        let is_over = |step: usize| is_settled(&self.progress[step]);
        for effect in effects {
            match *effect {
                Effect::Execute { step, attempt, .. } => {
                    require(self.has_turn(step), "an operation runs only in its turn")?;
                    // Another release may have ordered the operations by other keys.
                    let is_inherited = self.is_rebuilt && attempt > 1;
                    require(
                        is_inherited || self.predecessors(step).all(is_over),
                        "the operations on a key run in order",
                    )?;
                }
                Effect::LeaveTurn { turn } => {
                    let queue = &self.queues[turn];
                    require(
                        queue.key.key.is_none() || queue.steps.iter().copied().all(is_over),
                        "a key's turn is kept until its operations are settled",
                    )?;
                }
                _ => {}
            }
        }
        require(
            !ends(effects) || self.progress.iter().all(is_settled),
            "the end waits until every operation is settled",
        )
    }
}

impl Eventual {
    /// The previous operation on each of its keys.
    fn predecessors(&self, step: usize) -> impl Iterator<Item = usize> {
        self.turns_of(step).filter_map(move |turn| {
            let steps = &self.queues[turn].steps;
            steps[..steps.partition_point(|it| *it < step)].last().copied()
        })
    }
}
