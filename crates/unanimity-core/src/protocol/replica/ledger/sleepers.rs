//! Suspended workflow runs. They are archived like finished coordinations, and looked up by their
//! keys, which sort by wake-up time (`model::workflow::sleep`).
//!
//! Invariant: the set of due runs does not depend on which runs are archived.

use std::collections::BTreeSet;
use std::ops::Bound;

use super::super::Replica;
use super::super::archive::{Owners, Sleeper};
use super::super::command::Coordination;
use super::Ledger;
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::record::Record;
use crate::model::time::Timestamp;
use crate::model::workflow::dispatcher;
use crate::model::workflow::sleep::{ASLEEP, READY, WOKEN_MAX, due_keys, store_in_key, wake_key};

impl Ledger {
    /// The runs of these stores that are due to wake up, at most [`WOKEN_MAX`] per store.
    pub(super) fn due(&self, stores: &[StoreName], at: Timestamp) -> Vec<CoordinationId> {
        let of_store = |store| self.sleepers(&due_keys(store, at), WOKEN_MAX);
        stores.iter().flat_map(of_store).map(|(_, id)| id).collect()
    }

    /// The first `limit` runs in this owner range.
    pub(super) fn sleepers(&self, owners: &Owners, limit: usize) -> Vec<Sleeper> {
        let [first, last] = owners.each_ref().map(String::as_str);
        let recent = self.asleep.range::<str, _>((Bound::Included(first), Bound::Included(last)));
        let recent = recent.flat_map(|(owner, runs)| runs.keys().map(move |id| (owner, id)));
        let recent = recent.take(limit).map(|(owner, id)| (owner.clone(), id.clone()));
        let mut found: Vec<Sleeper> = recent.collect();
        if let Some(archive) = &self.archive {
            let page = |after: Option<&Sleeper>| archive.sleepers(after, owners, limit);
            found.extend(self.first_archived(None, limit, page));
        }
        found.sort_unstable();
        found.truncate(limit);
        found
    }
}

/// Drops the records of earlier owners and attempts from a run that is being suspended. Resuming
/// does not need them, and they would accumulate with every suspension.
pub(super) fn drop_history(run: &mut Coordination) {
    let is_start = |(_, record): &(Timestamp, Record)| matches!(record, Record::StepStarted { .. });
    let (last_start, mut place) = (run.records.iter().rposition(is_start), 0..);
    run.records.retain(|(_, record)| {
        let is_over = matches!(
            record,
            Record::Adopted { .. }
                | Record::Suspended { .. }
                | Record::StepStarted { .. }
                | Record::StepFailed { .. }
        );
        place.next() == last_start || !is_over
    });
}

impl Replica {
    /// The first store of each open coordination, and of each run that is woken or ready.
    pub fn unattended(&self) -> Vec<StoreName> {
        let mut stores: BTreeSet<_> =
            self.ledger.open().filter_map(|it| it.request.stores.first().cloned()).collect();
        // Visit the first key of each workflow, which has its earliest time.
        let mut range = ASLEEP.map(str::to_owned);
        while let Some((key, _)) = self.ledger.sleepers(&range, 1).pop()
            && let Some(store) = store_in_key(&key)
        {
            range[0] = format!("{}\u{1}", wake_key(&store, None).max(key.clone()));
            if key <= wake_key(&store, Some(READY)) {
                stores.insert(store);
            }
        }
        stores.into_iter().collect()
    }

    /// The number of queues and schedules.
    pub fn count_dispatchers(&self) -> u64 {
        let asleep = dispatcher::stores().map(|store| {
            let [first, _] = due_keys(&store, Timestamp::default());
            self.ledger.sleepers(&[first, wake_key(&store, None)], usize::MAX).len()
        });
        (asleep.sum::<usize>() + self.ledger.open().filter(|it| it.request.is_dispatcher()).count())
            as u64
    }
}
