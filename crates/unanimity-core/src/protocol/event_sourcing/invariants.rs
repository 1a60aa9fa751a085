//! The invariants of event sourcing, which debug builds check after every step.

use super::{EventSourcing, State};
use crate::model::record::{Durability, Record};
use crate::protocol::invariants::{
    Before, Checked, Invariants, check_coordination, ends, require, waits_for_records,
};
use crate::protocol::{Effect, Input};

impl Invariants for EventSourcing {
    type Before = Before<State>;

    fn before(&self, input: &Input) -> Self::Before {
        Before::of(&self.lifecycle, input)
    }

    fn check(&self, before: &Self::Before, effects: &[Effect]) -> Checked {
        check_coordination(&self.lifecycle, before, effects)?;
        let needed = |record: &Record| match record {
            Record::End { .. } if !before.is_by_operator() => Durability::Lazy,
            _ => Durability::Forced,
        };
        require(
            waits_for_records(effects, |_| true, needed),
            "the events are on disk before anything follows them",
        )?;
        let is_projected = || self.projected_at.iter().all(Option::is_some);
        require(
            !ends(effects) || before.is_by_operator() || is_projected(),
            "the end waits until every store has applied the events",
        )
    }
}
