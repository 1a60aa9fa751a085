//! The lock table against an oracle: every small history, and long random ones from a seed.
//!
//! `SEED=7` runs one random history and prints it; `SEEDS=100000` runs that many. Injected bugs
//! show that the comparison can fail.

mod action;
mod cycles;
mod every_history;
mod oracle;
mod random_history;

use action::{Action, Notice, RealTable, TestedTable};
use oracle::Oracle;
pub(crate) use random_history::run_all;
use unanimity_core::model::lock::LockMode;

/// A table and the oracle, side by side.
#[derive(Clone)]
struct Comparison<S> {
    subject: S,
    oracle: Oracle,
    requests: u64,
}

impl<S: TestedTable> Comparison<S> {
    fn new(subject: S, protected: Vec<usize>) -> Self {
        Self { subject, oracle: Oracle { protected, ..Oracle::default() }, requests: 0 }
    }

    /// Takes one step on both sides. The error describes the difference.
    fn play(&mut self, action: &Action) -> Result<Vec<Notice>, String> {
        self.requests += u64::from(matches!(action, Action::Acquire { .. }));
        let notices = self.subject.apply(action);
        let expected = self.oracle.apply(action, Some(&notices))?;
        let sorted = |lines: &[Notice]| {
            let mut lines = lines.to_vec();
            lines.sort();
            lines
        };
        if sorted(&notices) != sorted(&expected) {
            return Err(format!("told {notices:?}\nexpected {expected:?}"));
        }
        self.compare()?;
        Ok(notices)
    }

    fn compare(&self) -> Result<(), String> {
        let (claim_list, expected) =
            (self.subject.claim_list(), TestedTable::claim_list(&self.oracle));
        if claim_list != expected {
            return Err(format!("stands {claim_list:?}\nexpected {expected:?}"));
        }
        let (edges, expected) = (self.subject.edges(), self.oracle.edges());
        if edges != expected {
            return Err(format!("waits {edges:?}\nexpected {expected:?}"));
        }
        let held: Vec<_> = claim_list.iter().filter(|(.., is_held)| *is_held).collect();
        for (at, (on, who, mode, _)) in held.iter().enumerate() {
            let conflict = held[at + 1..].iter().find(|(other_on, other, other_mode, _)| {
                on == other_on && who != other && !mode.is_compatible_with(*other_mode)
            });
            if let Some(other) = conflict {
                return Err(format!("q{who} {mode} and {other:?} hold r{on} at once"));
            }
        }
        let waiting = edges.chunk_by(|one, other| one.0 == other.0).map(|edges| edges[0].0);
        let mut unprotected = waiting.filter(|who| !self.oracle.protected.contains(who));
        match unprotected.find(|who| Oracle::is_in_cycle(&edges, *who)) {
            Some(who) => Err(format!("q{who} is left in a circle: {edges:?}")),
            None => Ok(()),
        }
    }

    /// Releases all locks one by one, until every waiter has been granted.
    fn drain(&mut self) -> Result<(), String> {
        for _ in 0..=self.requests {
            let Some(held) = self.oracle.claims.iter().find(|claim| claim.is_held) else { break };
            let number = held.number;
            self.play(&Action::Release { number })?;
        }
        match self.subject.claim_list().first() {
            Some(left) => Err(format!("{left:?} is left for ever")),
            None => Ok(()),
        }
    }
}

impl Comparison<RealTable> {
    fn of_real_table(protected: Vec<usize>) -> Self {
        Self::new(RealTable::new(protected.clone()), protected)
    }
}

/// The possible downgrades of a claim.
fn downgrades(number: u64, mode: LockMode) -> impl Iterator<Item = Action> {
    let weaker = LockMode::ALL.into_iter().filter(move |other| *other < mode);
    weaker.map(move |mode| Action::Downgrade { number, mode })
}
