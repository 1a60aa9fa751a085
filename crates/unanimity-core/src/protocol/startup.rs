//! Decides how long a starting service waits for the commits that its stores may lack, and which of
//! them it leaves behind.
//!
//! The engine observes every open commit repeatedly, once for each of its stores:
//!
//! | driver | condition | status | the start waits |
//! | --- | --- | --- | --- |
//! | this process | the store is applying it | `Applying` | until the limit |
//! | this process | it waits for locks, its decision or an early retry | `Pending` | patiently |
//! | this process | it is parked, in doubt, or has failed repeatedly | `Failing` | no |
//! | its first owner, which is alive | it is neither stalled nor old | `Ordinary` | no |
//! | its first owner, which is alive | otherwise | `Overdue` | no |
//! | any other owner | it is stalled | `Failing` | no |
//! | an owner with a lease | the lease has not been renewed yet | `Leased` | until the limit |
//! | a later owner, which is alive | | `Pending` | patiently |
//! | a dead owner | this process can adopt it | `Pending` | patiently |
//! | a dead owner | only another process can | `Orphaned` | briefly |
//!
//! Invariants: an owner is alive or dead only if the journal says so, or has renewed its lease. No
//! start waits beyond the limit.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::ids::InstanceId;
use crate::model::time::Timestamp;

/// A store counts as failing after this many deliveries, which take about half a second.
const ATTEMPTS_MAX: u32 = 5;

/// What a journal knows about a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnerState {
    /// It is running.
    Alive,
    /// Its coordinations can be adopted.
    Dead,
    /// It counts as alive until its lease expires. Each renewal raises this time, which is that of
    /// the journal's clock.
    Leased(Timestamp),
}

/// A commit that this process has adopted, in one store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// How often the store was called.
    pub attempts: u32,
    /// Whether one of those calls has failed.
    pub has_failed: bool,
    /// Whether the commit needs an operator.
    pub is_parked: bool,
    /// Whether nothing is in flight.
    pub is_quiet: bool,
}

/// A commit that this process does not drive.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent of each other")]
pub struct ForeignCommit {
    /// Its owner.
    pub owner: InstanceId,
    /// What the journal knows about that owner.
    pub state: OwnerState,
    /// Whether it has had another owner.
    pub was_adopted: bool,
    /// Whether this process has all of its stores.
    pub is_adoptable: bool,
    /// Whether it needs an operator or an unreachable store, or no process can adopt it.
    pub is_stalled: bool,
    /// Whether its last record is old. This decides only about a warning.
    pub is_old: bool,
}

/// An open commit in one store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Observation {
    /// This process drives it.
    Here(Delivery),
    /// The journal lists it.
    Elsewhere(ForeignCommit),
}

/// A row of the module's table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the module's table describes them")]
pub enum Status {
    Applying,
    Leased,
    Pending,
    Orphaned,
    Failing,
    Overdue,
    Ordinary,
}

impl Status {
    /// Whether a start that ends now must warn that the store is behind.
    pub fn is_behind(self) -> bool {
        self != Self::Ordinary
    }

    /// Whether recovery finishes the commit, so that no running program knows about it.
    pub fn is_repair(self) -> bool {
        !matches!(self, Self::Ordinary | Self::Overdue)
    }
}

/// How long a start waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Waits {
    /// In total.
    pub limit: Duration,
    /// Without progress, for a pending commit.
    pub patiently: Duration,
    /// Without progress, for an adoption by another process.
    pub briefly: Duration,
}

/// The result of a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// The status of each observation.
    pub statuses: Vec<Status>,
    /// Whether to observe the commits again, instead of ending the start.
    pub waits: bool,
}

/// The state of one start.
#[derive(Clone, Debug)]
pub struct Startup {
    waits: Waits,
    advanced_at: Duration,
    /// The first lease that was observed for each owner.
    leases: BTreeMap<InstanceId, Timestamp>,
}

impl Startup {
    /// A start that has observed nothing.
    pub fn new(waits: Waits) -> Self {
        Self { waits, advanced_at: Duration::ZERO, leases: BTreeMap::new() }
    }

    /// Judges the commits that are open after `elapsed`.
    pub fn step(&mut self, elapsed: Duration, observations: &[Observation]) -> Verdict {
        let statuses: Vec<Status> = observations.iter().map(|it| self.status(it)).collect();
        if statuses.iter().any(|it| matches!(it, Status::Applying | Status::Leased)) {
            self.advanced_at = elapsed;
        }
        let idle = elapsed.saturating_sub(self.advanced_at);
        let is_awaited = |status: &Status| match status {
            Status::Applying | Status::Leased => true,
            Status::Pending => idle < self.waits.patiently,
            Status::Orphaned => idle < self.waits.briefly,
            Status::Failing | Status::Overdue | Status::Ordinary => false,
        };
        let waits = elapsed < self.waits.limit && statuses.iter().any(is_awaited);
        Verdict { statuses, waits }
    }

    fn status(&mut self, observation: &Observation) -> Status {
        match observation {
            Observation::Here(delivery) => delivery.status(),
            Observation::Elsewhere(commit) => match self.owner_of(commit) {
                OwnerState::Alive if !commit.was_adopted => {
                    if commit.is_stalled || commit.is_old {
                        Status::Overdue
                    } else {
                        Status::Ordinary
                    }
                }
                _ if commit.is_stalled => Status::Failing,
                OwnerState::Leased(_) => Status::Leased,
                OwnerState::Dead if !commit.is_adoptable => Status::Orphaned,
                OwnerState::Alive | OwnerState::Dead => Status::Pending,
            },
        }
    }

    /// An owner that has renewed its lease was alive after this start began.
    fn owner_of(&mut self, commit: &ForeignCommit) -> OwnerState {
        let OwnerState::Leased(until) = commit.state else { return commit.state };
        let first = *self.leases.entry(commit.owner.clone()).or_insert(until);
        if until > first { OwnerState::Alive } else { commit.state }
    }
}

impl Delivery {
    fn status(self) -> Status {
        if self.has_failed {
            let is_early = self.attempts < ATTEMPTS_MAX && !self.is_parked;
            if is_early { Status::Pending } else { Status::Failing }
        } else if self.is_quiet {
            Status::Failing
        } else if self.attempts == 0 {
            Status::Pending
        } else {
            Status::Applying
        }
    }
}

#[cfg(test)]
mod tests {
    use super::OwnerState::{Alive, Dead, Leased};
    use super::*;

    fn commit(state: OwnerState) -> ForeignCommit {
        ForeignCommit {
            owner: InstanceId::new("other").unwrap(),
            state,
            was_adopted: false,
            is_adoptable: true,
            is_stalled: false,
            is_old: false,
        }
    }

    /// The second in which a start ends, and the last status of its commit.
    fn end_of(observe: impl Fn(i64) -> Observation) -> (i64, Status) {
        let [limit, patiently, briefly] = [60, 10, 3].map(Duration::from_secs);
        let mut startup = Startup::new(Waits { limit, patiently, briefly });
        let end = (0..100_i64).find_map(|second| {
            let elapsed = Duration::from_secs(second.unsigned_abs());
            let verdict = startup.step(elapsed, &[observe(second)]);
            (!verdict.waits).then(|| (second, verdict.statuses[0]))
        });
        end.unwrap()
    }

    #[test]
    fn a_start_waits_for_its_own_delivery_as_the_table_says() {
        let of = |attempts, has_failed, is_quiet| {
            let delivery = Delivery { attempts, has_failed, is_parked: false, is_quiet };
            end_of(|_| Observation::Here(delivery))
        };
        assert_eq!(of(1, false, false), (60, Status::Applying));
        assert_eq!(of(0, false, false), (10, Status::Pending));
        assert_eq!(of(4, true, true), (10, Status::Pending));
        assert_eq!(of(5, true, false), (0, Status::Failing));
        assert_eq!(of(0, false, true), (0, Status::Failing));
    }

    #[test]
    fn a_start_waits_for_another_owner_as_the_table_says() {
        let of = |commit: ForeignCommit| end_of(|_| Observation::Elsewhere(commit.clone()));
        assert_eq!(of(commit(Alive)), (0, Status::Ordinary));
        assert_eq!(of(ForeignCommit { is_old: true, ..commit(Alive) }), (0, Status::Overdue));
        assert_eq!(of(ForeignCommit { was_adopted: true, ..commit(Alive) }), (10, Status::Pending));
        assert_eq!(of(commit(Leased(Timestamp(5)))), (60, Status::Leased));
        assert_eq!(of(commit(Dead)), (10, Status::Pending));
        let orphan = ForeignCommit { is_adoptable: false, ..commit(Dead) };
        assert_eq!(of(orphan), (3, Status::Orphaned));
        assert_eq!(of(ForeignCommit { is_stalled: true, ..commit(Dead) }), (0, Status::Failing));
    }

    #[test]
    fn a_lease_is_awaited_until_it_is_renewed_or_has_expired() {
        let renewed = |second| Observation::Elsewhere(commit(Leased(Timestamp(second / 4))));
        assert_eq!(end_of(renewed), (4, Status::Ordinary));
        let expired = |second| {
            Observation::Elsewhere(commit(if second <= 20 { Leased(Timestamp(1)) } else { Dead }))
        };
        assert_eq!(end_of(expired), (30, Status::Pending));
    }
}
