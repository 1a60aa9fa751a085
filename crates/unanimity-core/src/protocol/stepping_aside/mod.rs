//! When a service steps aside, because it cannot reach the journal, the cluster or the lock server.
//!
//! A dependency that may be in trouble is probed until it responds. The service reports it after
//! [`REPORT_AFTER`], and steps aside after [`STEP_ASIDE_AFTER`]. In between, the services learn
//! whether the others have lost it too, in which case no work moves.
//!
//! Invariants: only the time during which the process was running counts as silence. One response
//! ends it.

pub mod leadership;
#[cfg(test)]
mod tests;

use std::time::Duration;

use crate::model::ids::StoreName;
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::time::Timestamp;

use super::service_record::ServiceRecord;

/// How often the caller must call [`SteppingAside::tick`].
pub const TICK: Duration = Duration::from_secs(1);
/// The silence after which a dependency is reported. It is longer than an election.
pub const REPORT_AFTER: Duration = Duration::from_secs(10);
/// The silence after which the service steps aside.
pub const STEP_ASIDE_AFTER: Duration = Duration::from_secs(20);
/// The most that one tick counts for. After a longer gap, the process was probably suspended.
const TICK_MAX: Duration = Duration::from_secs(2);
/// How long a probe may be unanswered before another is sent.
const PROBE_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// A server without which a service cannot finish some of its work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dependency {
    /// The journal.
    Journal,
    /// The cluster that makes the decisions.
    Consensus,
    /// The lock server.
    Locks,
}

impl Dependency {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Journal, Self::Consensus, Self::Locks];

    /// Its name in health reports and in [`ServiceRecord::lacks`].
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Journal => "journal",
            Self::Consensus => "consensus",
            Self::Locks => "lock_manager",
        }
    }

    /// Its name in messages.
    pub fn label(self) -> &'static str {
        match self {
            Self::Journal => "the journal",
            Self::Consensus => "the cluster",
            Self::Locks => "the lock server",
        }
    }

    /// Whether a request cannot finish without it.
    pub fn is_needed_by(self, request: &CoordinationRequest, has_locks: bool) -> bool {
        match (self, request.kind) {
            (Self::Journal, _) => true,
            // The journal decides the hops of a choreographed saga.
            (Self::Consensus, CoordinationType::SagaOrchestration) => request.root.is_none(),
            (Self::Consensus, CoordinationType::TwoPhaseCommit) => {
                request.last_resource().is_none()
            }
            (Self::Consensus, _) => false,
            (Self::Locks, _) => has_locks,
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Watch {
    /// How long the probes have failed or gone unanswered. `None` if the last one succeeded.
    silence: Option<Duration>,
    /// The age of the probe in flight.
    probe: Option<Duration>,
}

/// What a service knows about its dependencies.
#[derive(Clone, Copy, Debug, Default)]
pub struct SteppingAside {
    watches: [Watch; Dependency::ALL.len()],
    ticked_at: Option<Timestamp>,
}

impl SteppingAside {
    /// Advances the time, and returns the dependencies to probe. `is_doubted` says whether there is
    /// a reason to probe one that has responded so far.
    pub fn tick(
        &mut self,
        now: Timestamp,
        is_doubted: impl Fn(Dependency) -> bool,
    ) -> Vec<Dependency> {
        let passed = self.ticked_at.replace(now).map_or(TICK, |at| now.since(at).min(TICK_MAX));
        let mut due = Vec::new();
        for dependency in Dependency::ALL {
            let watch = &mut self.watches[dependency as usize];
            watch.silence = watch.silence.map(|it| it + passed);
            watch.probe = watch.probe.map(|it| it + passed).filter(|it| *it < PROBE_AGAIN_AFTER);
            if watch.probe.is_none() && (watch.silence.is_some() || is_doubted(dependency)) {
                watch.probe = Some(Duration::ZERO);
                watch.silence.get_or_insert_default();
                due.push(dependency);
            }
        }
        due
    }

    /// Handles the result of a probe.
    pub fn probed(&mut self, dependency: Dependency, has_succeeded: bool) {
        let watch = &mut self.watches[dependency as usize];
        watch.probe = None;
        if has_succeeded {
            watch.silence = None;
        }
    }

    fn silent_for(self, time: Duration) -> impl Iterator<Item = Dependency> {
        let is_silent = move |it: &Dependency| self.watches[*it as usize].silence >= Some(time);
        Dependency::ALL.into_iter().filter(is_silent)
    }

    /// The dependencies that the service reports as unreachable.
    pub fn reported(self) -> impl Iterator<Item = Dependency> {
        self.silent_for(REPORT_AFTER)
    }

    /// The dependencies for which the service has stepped aside.
    pub fn missing(self) -> impl Iterator<Item = Dependency> {
        self.silent_for(STEP_ASIDE_AFTER)
    }

    /// Whether the service has stepped aside for this dependency.
    pub fn lacks(self, dependency: Dependency) -> bool {
        self.missing().any(|it| it == dependency)
    }
}

/// Whether `other` is a healthy service that could finish the work of `own` on these stores.
pub fn can_relieve(own: &ServiceRecord, other: &ServiceRecord, stores: &[StoreName]) -> bool {
    let is_common = |name: &StoreName| {
        let both = own.stores.get(name).zip(other.stores.get(name));
        both.is_some_and(|(ours, theirs)| ours.zip(*theirs).is_none_or(|(a, b)| a == b))
    };
    other.id != own.id
        && other.lacks.is_empty()
        && !own.has_other_locks_than(other)
        && stores.iter().all(is_common)
}
