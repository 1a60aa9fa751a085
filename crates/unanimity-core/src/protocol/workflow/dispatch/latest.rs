//! The latest finished run of each key, for workflows with debounce or replace.
//!
//! A start can reach its queue late, for example after a crash. It must not run after a newer one
//! that has already finished. The history stores each run as a released ticket that no lane counts.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::ids::CoordinationId;
use crate::model::time::Timestamp;
use crate::model::value::Text;
use crate::model::workflow::queue::{Claim, Member, QueueEntry, Stage, TicketNumber};

/// The number of these tickets. No run uses it.
const NUMBER: TicketNumber = TicketNumber::MAX;
/// The keys with the oldest starts are dropped beyond this number.
const KEYS_MAX: usize = 10_000;
/// A key is dropped once another has a start that is this many microseconds later: a week.
const AGE_MAX: i64 = 7 * 86_400 * 1_000_000;

#[derive(Clone, Debug, Default)]
pub(super) struct LatestRuns {
    by_key: BTreeMap<Text, (Timestamp, CoordinationId)>,
    by_time: BTreeSet<(Timestamp, Text)>,
}

impl LatestRuns {
    /// The entry that records a run of this key, which was started at this time.
    pub(super) fn entry(run: CoordinationId, key: Text, at: Timestamp) -> QueueEntry {
        let claim = Claim { key, at, is_resumption: true, ..Claim::default() };
        QueueEntry::Member((run, NUMBER), Some(Member::new(claim, Stage::Released, 0)))
    }

    /// Applies an entry if it is from [`Self::entry`], and returns whether it is.
    pub(super) fn apply(&mut self, entry: &QueueEntry) -> bool {
        let QueueEntry::Member((run, NUMBER), Some(Member { claim, .. })) = entry else {
            return false;
        };
        if self.by_key.get(&claim.key).is_none_or(|(at, _)| *at <= claim.at) {
            if let Some((at, _)) = self.by_key.insert(claim.key.clone(), (claim.at, run.clone())) {
                self.by_time.remove(&(at, claim.key.clone()));
            }
            self.by_time.insert((claim.at, claim.key.clone()));
        }
        let is_old = |(at, _): &(Timestamp, Text)| at.0.saturating_add(AGE_MAX) < claim.at.0;
        while (self.len() > KEYS_MAX || self.by_time.first().is_some_and(is_old))
            && let Some((_, key)) = self.by_time.pop_first()
        {
            self.by_key.remove(&key);
        }
        true
    }

    /// The finished run that supersedes a claim. A run from the future does not, because a
    /// clock has been set back.
    pub(super) fn successor_of(&self, claim: &Claim, now: Timestamp) -> Option<CoordinationId> {
        let (at, run) = self.by_key.get(&claim.key)?;
        (claim.at < *at && *at <= now).then(|| run.clone())
    }

    pub(super) fn len(&self) -> usize {
        self.by_key.len()
    }

    pub(super) fn snapshot(&self) -> impl Iterator<Item = QueueEntry> {
        self.by_key.iter().map(|(key, (at, run))| Self::entry(run.clone(), key.clone(), *at))
    }
}
