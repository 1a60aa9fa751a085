//! The invariants of a choreographed saga, which debug builds check after every step.

use super::{Choreography, State};
use crate::model::record::Durability;
use crate::protocol::invariants::{
    Before, Checked, Invariants, check_coordination, require, waits_for_records,
};
use crate::protocol::{Effect, Input};

impl Invariants for Choreography {
    type Before = Before<State>;

    fn before(&self, input: &Input) -> Self::Before {
        Before::of(&self.lifecycle, input)
    }

    fn check(&self, before: &Self::Before, effects: &[Effect]) -> Checked {
        check_coordination(&self.lifecycle, before, effects)?;
        require(
            waits_for_records(effects, |_| true, |_| Durability::Forced),
            "the begin and the outcome are on disk before anything follows them",
        )?;
        let is_unchanged = effects.is_empty() && before.decision == self.lifecycle.decision;
        require(before.state != State::Ended || is_unchanged, "the first outcome is final")
    }
}
